#!/bin/bash
# Lints and tests this module, and checks a file of `driver_faults --history` with Porcupine.
set -euo pipefail
[ $# = 1 ] || { echo "usage: $0 HISTORY_FILE" >&2; exit 2; }
history=$(realpath "$1")
cd "$(dirname "$0")"
# shellcheck source=.ci/tools.sh
source ../../.ci/tools.sh
need_go
# With the flags of the Go driver, the standard library is compiled only once.
export GOFLAGS='-buildvcs=false -gcflags=all=-dwarf=false -ldflags=-w' GOTOOLCHAIN=local CGO_ENABLED=0
need_staticcheck

unformatted=$(gofmt -l .)
[ -z "$unformatted" ] || { echo "run gofmt on: $unformatted" >&2; exit 1; }
staticcheck .
go test -vet=all .
go run . <"$history"
