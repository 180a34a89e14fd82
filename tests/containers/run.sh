#!/usr/bin/env bash
# Installs the tools of the container tests, and runs the tests as root. __main__.py describes the arguments.
# tests/containers/run.sh DIRECTORY [SCENARIO...]
set -euo pipefail
root="$(cd "$(dirname "$0")/../.." && pwd)"
source "$root/.ci/tools.sh"

need ip:iproute2 openssl setpriv:util-linux
python_env "$root/tests/containers/requirements.txt"
# sudo resets PATH.
as_root timeout --kill-after=10 900 "$(type -P python)" -B "$root/tests/containers" "$@"
