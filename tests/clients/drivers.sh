#!/usr/bin/env bash
# Lints and tests the Go and Java drivers, runs the conformance kit on both, and runs the Rust driver's example.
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
tests/clients/broken_drivers.py "$annulus"

# The doctests only compile this example.
page=docs/using/rust.md
deps="$(dirname "$annulus")/deps"
mkfifo "$output/ready"
"$annulus" serve --data-dir "$output/data" --listen 127.0.0.1:0 --peer-listen 127.0.0.1:0 --admin-listen off \
    --shards 1 --memory 256MiB --spin 0s --log-level error >"$output/ready" &
node=$!
trap 'kill "$node"; wait "$node" || true' EXIT
exec 3<"$output/ready"
read -r -t 60 -u 3 _ _ client _
address="${client#client=}"
sed -n 's/^annulus \(ns create .*\)/\1/p' "$page" | ANNULUS_ADDR="$address" xargs -L 1 "$annulus" >/dev/null
awk '/^```/ && inside { exit } inside; /^```rust/ { inside = 1 }' "$page" | sed "s/127.0.0.1:7301/$address/" |
    rustc --edition 2024 -L "$deps" --extern "annulus_client=$(ls -t "$deps"/libannulus_client-*.rlib | head -n 1)" \
        -o "$output/example" -
timeout 60 "$output/example"
echo "ok the first example of rust.md"
