#!/usr/bin/env bash
# Runs the libraries that need Lua scripts against one node, and then against three.
# tests/clients/redis_scripts.sh PROGRAM DIRECTORY      `run.sh` has installed the Node packages in DIRECTORY
set -euo pipefail
annulus="$1" work="$2"
here="$(cd "$(dirname "$0")" && pwd)"
data="$(mktemp -d)"
nodes=()
trap 'kill "${nodes[@]}" 2>/dev/null || true; wait; rm -rf "$data"' EXIT
cp "$here/redis_scripts.mjs" "$work"

for count in 1 3; do
    # Each node has four ports: for native clients, peers, Redis clients and Redis Cluster clients.
    # `run.sh` uses lower ports at the same time, and `package.sh` higher ones.
    base=$((14100 + RANDOM % 800))
    bases=$(seq "$base" 4 $((base + 4 * count - 1)))
    peers="" ports=()
    for first in $bases; do
        peers+="${peers:+,}127.0.0.1:$((first + 1))"
        ports+=($((first + 2)))
    done
    for first in $bases; do
        "$annulus" serve --data-dir "$data/$count-$first" --shards 2 --memory 512MiB --partition-bits 6 --join "$peers" \
            --listen "127.0.0.1:$first" --peer-listen "127.0.0.1:$((first + 1))" --admin-listen off --log-level error \
            --redis-listen "127.0.0.1:$((first + 2))" --redis-cluster-listen "127.0.0.1:$((first + 3))" \
            --spin 0s >>"$data/ready-$count" &
        nodes+=($!)
    done
    export ANNULUS_ADDR="127.0.0.1:$base"
    # shellcheck disable=SC2016
    timeout 120 bash -c '
        until [ "$(grep -c "^annulus ready" "$1")" = "$2" ]; do sleep 0.2; done
        # An attempt can fail and still take effect.
        until "$0" ns list | grep -q redis-0; do "$0" ns create redis-0 || sleep 0.2; done
        for key in {1..64}; do until "$0" put "warm$key" v --ns redis-0 --w all; do sleep 0.2; done; done
    ' "$annulus" "$data/ready-$count" "$count" >"$data/log" 2>&1 ||
        { echo "the cluster of $count did not become ready"; tail "$data/log"; exit 1; }
    timeout 180 python "$here/redis_scripts.py" $((base + 3)) "${ports[@]}"
    timeout 180 node "$work/redis_scripts.mjs" "${ports[@]}"
    kill "${nodes[@]}"
    wait
    nodes=()
done
