#!/usr/bin/env bash
# Checks that redis_exporter and `redis-cli --stat` read a node without errors.
# tests/clients/redis_exporter.sh REDIS_PORT FREE_PORT
set -euo pipefail
work="$(mktemp -d)"
prometheus-redis-exporter -redis.addr "redis://127.0.0.1:$1" -web.listen-address "127.0.0.1:$2" 2>"$work/log" &
exporter=$!
trap 'kill "$exporter"; wait; rm -rf "$work"' EXIT

curl --silent --show-error --fail --noproxy '*' --retry 60 --retry-delay 1 --retry-connrefused \
    --output "$work/metrics" "http://127.0.0.1:$2/metrics" 2>"$work/curl" || { cat "$work/curl" "$work/log"; exit 1; }
for line in 'up 1$' 'exporter_last_scrape_error{err=""} 0$' 'connected_clients [1-9]' 'memory_used_bytes [1-9]' \
    'commands_processed_total [1-9]' 'keyspace_hits_total ' 'uptime_in_seconds ' 'db_keys{db="db0"} '; do
    grep -q "^redis_$line" "$work/metrics" || { echo "missing: redis_$line"; cat "$work/log"; exit 1; }
done
if grep -v 'level=info' "$work/log"; then exit 1; fi

# The third line is the first sample. redis-cli prints a negative number for a field that INFO lacks.
sample="$(timeout 60 stdbuf -oL redis-cli -p "$1" --stat -i 0.1 | sed -n '3{p;q}' || true)"
columns='^[0-9]+ +[0-9.]+[BKMG] +[1-9][0-9]* +0 +[1-9][0-9]* \(\+0\) +[1-9][0-9]* *$'
[[ "$sample" =~ $columns ]] || { echo "unexpected output of redis-cli --stat: $sample"; exit 1; }
echo "ok redis_exporter and redis-cli --stat"
