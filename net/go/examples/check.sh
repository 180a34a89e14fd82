#!/bin/bash
# Usage: check.sh, in a directory with the built examples. ANNULUS_ADDR names a node with the recipes' namespaces.
set -euo pipefail
trap 'jobs -p | xargs -r kill -KILL; wait 2>/dev/null' EXIT

# await NAME PATTERN: waits until a candidate has printed a matching line.
await() {
    local deadline=$((SECONDS + 120))
    until grep -qs "$2" "$1.out"; do
        [ "$SECONDS" -lt "$deadline" ] || { echo "$1 did not print: $2" && tail ./*.out && exit 1; }
        sleep 0.1
    done
}
first_token() { awk '/^leading/ { print $NF; exit }' "$1.out"; }

./ratelimit "$ANNULUS_ADDR" ada | xargs | diff - <(echo allowed allowed allowed denied denied)

./election "$ANNULUS_ADDR" ada > ada.out &
ada=$!
await ada '^leading'
./election "$ANNULUS_ADDR" bob > bob.out &
bob=$!
await bob '^leader: ada'
kill "$ada"
wait "$ada"
await ada '^no longer leading'
await bob '^leading'
await bob '^leader: bob'
[ "$(first_token bob)" -gt "$(first_token ada)" ]
kill "$bob"
wait "$bob"
