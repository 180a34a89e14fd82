#!/usr/bin/env bash
# Lints and tests the Go and Java drivers, and runs the conformance kit on both.
# tests/clients/drivers.sh PROGRAM DIRECTORY      leaves the test programs driver-go and driver-java in the directory
# Requires Debian's openjdk-17-jdk-headless, junit5 and checkstyle, and either Go 1.23 or micromamba.
set -euo pipefail
annulus="$(realpath "$1")"
mkdir -p "$2"
output="$(realpath "$2")"
cd "$(dirname "$0")/../.."

has_go() { go list iter >/dev/null 2>&1; }
if ! has_go && command -v micromamba >/dev/null; then
    micromamba create --quiet --yes -p "$output/go" -c conda-forge 'go-nocgo>=1.23'
    PATH="$output/go/bin:$PATH"
fi
has_go || { echo "cannot test the Go driver: install Go 1.23 or later, or micromamba" >&2 && exit 1; }

for language in go java; do
    timeout --kill-after=10 900 "net/$language/check.sh" "$annulus" "$output"
    "$annulus" conformance -- "$output/driver-$language"
done
