#!/usr/bin/env bash
# Builds and runs `swarm` with the given options. `cargo run` would select other features than the tests do, and compile
# the dependencies again.
set -euo pipefail
cd "$(dirname "$0")/.."
cargo test --workspace --test simulation --no-run
exec "${CARGO_TARGET_DIR:-target}/debug/swarm" "$@"
