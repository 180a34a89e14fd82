#!/bin/bash
# Checks the Go driver, and builds its test program as OUTPUT_DIRECTORY/driver-go. With --build, only builds it.
# Most of a first run compiles the standard library and staticcheck, so keep Go's build cache (GOCACHE).
set -euo pipefail
mode=check
[ "${1:-}" != --build ] || { mode=build; shift; }
[ $# = 2 ] || { echo "usage: $0 [--build] ANNULUS_PROGRAM OUTPUT_DIRECTORY" >&2; exit 2; }
mkdir -p "$2"
ANNULUS_BIN=$(realpath "$1")
output=$(realpath "$2")
cd "$(dirname "$0")"
ANNULUS_SOURCE=$(realpath ../..)
source "$ANNULUS_SOURCE/.ci/tools.sh"
need_go
page=$ANNULUS_SOURCE/docs/using/go.md
unset ANNULUS_LOGIN ANNULUS_TLS_CA
export ANNULUS_BIN ANNULUS_SOURCE GOFLAGS='-mod=mod -buildvcs=false' GOTOOLCHAIN=local CGO_ENABLED=0

# The compiler saves a third of its time with fewer garbage collections, and without debug information.
build=(-gcflags=all=-dwarf=false -ldflags=-w)
race=(-race -gcflags=all=-dwarf=false '-gcflags=std=-dwarf=false -N -l' -ldflags=-w)
export GOGC=800

GOPROXY=off go build "${build[@]}" -o "$output/driver-go" ./cmd/conformance
[ "$mode" = check ] || exit 0

# For the race detector.
need gcc /usr/include/stdlib.h:libc6-dev
need_staticcheck
# The driver has no dependencies.
export GOPROXY=off

directory=$(mktemp -d)
node=
trap '[ -z "$node" ] || { kill "$node"; wait "$node" || true; }; rm -rf "$directory"' EXIT

# Prints the page's code blocks in one language.
blocks() { awk -v start='```'"$1" '/^```/ { inside = $0 == start; next } inside' "$page"; }
blocks go > "$directory/main.go"

unformatted=$(gofmt -l . "$directory")
[ -z "$unformatted" ] || { echo "run gofmt on: $unformatted" >&2; exit 1; }
GOFLAGS="$GOFLAGS ${build[*]}" staticcheck ./...
CGO_ENABLED=1 CC=gcc go vet "${race[@]}" ./...
CGO_ENABLED=1 CC=gcc GORACE=atexit_sleep_ms=0 go test "${race[@]}" -vet=off -count=1 -timeout=5m -v ./... \
    > "$directory/tests" || { cat "$directory/tests"; exit 1; }
grep '^ok' "$directory/tests"
if grep -B 1 -e '--- SKIP' "$directory/tests"; then echo "*** SKIPPED Go tests: see above"; exit 1; fi

# The page's commands and example, in a module outside the checkout. Git maps the URL to a local repository.
go build "${build[@]}" -o "$directory" ./examples/...
cd "$directory"
REPOSITORY=git.invalid/annulus.git
unset "${!GIT_@}"
export GIT_CONFIG_GLOBAL=$directory/gitconfig GOMODCACHE=$directory/_modules GOFLAGS='-buildvcs=false -modcacherw'
git config --global "url.file://$directory/.insteadOf" https://git.invalid/
git config --global protocol.allow never
git config --global protocol.file.allow always
git init --quiet --bare annulus.git
snapshot() { git -C "$ANNULUS_SOURCE" --git-dir "$directory/annulus.git" --work-tree . "$@"; }
snapshot add net/go
snapshot -c user.name=test -c user.email=test@git.invalid commit --quiet --message driver
COMMIT=$(snapshot rev-parse HEAD)
mkfifo ready
"$ANNULUS_BIN" serve --data-dir data --listen 127.0.0.1:0 --peer-listen 127.0.0.1:0 --admin-listen off \
    --shards 1 --memory 256MiB --spin 0s --segment-size 4MiB --log-level error > ready &
node=$!
exec 3< ready
read -r -t 60 -u 3 _ _ client _
export ANNULUS_ADDR=${client#client=}
annulus() { HOME=$directory XDG_CONFIG_HOME=$directory "$ANNULUS_BIN" "$@"; }
go mod init example 2> /dev/null
eval "$(blocks sh)" > /dev/null
go build "${build[@]}" -o example .
timeout 60 ./example | uniq | diff <(blocks text) -
module=$(go list -m -f '{{.Dir}}' annulus.invalid/annulus)
for licence in LICENSE-APACHE LICENSE-MIT; do cmp "$module/$licence" "$ANNULUS_SOURCE/$licence"; done

eval "$(grep -E '^annulus ns create (counters|locks)\b' "$ANNULUS_SOURCE/docs/using/data-modelling.md")" > /dev/null
"$ANNULUS_SOURCE/net/go/examples/check.sh"
echo "the Go driver has passed its checks"
