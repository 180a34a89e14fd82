#!/usr/bin/env bash
# Usage: bench/ycsb/check.sh ANNULUS_PROGRAM
#
# Runs the workloads A to F against three nodes, tests what YCSB does not verify, and lints the binding.
set -euo pipefail
annulus=$(realpath "$1")
cd "$(dirname "$0")"
# shellcheck source=.ci/tools.sh
source ../../.ci/tools.sh
need_java
need checkstyle
work=$(mktemp -d)
trap 'jobs -p | xargs -r kill -KILL; wait 2>/dev/null; rm -rf "$work"' EXIT
unset "${!ANNULUS_@}"
quick=(-XX:TieredStopAtLevel=1 -XX:+UseSerialGC)
export JAVA_OPTS="${quick[*]}" MAVEN_OPTS="${MAVEN_OPTS:-} ${quick[*]}"

for node in 1 2 3; do
    mkfifo "$work/ready-$node"
    "$annulus" serve --data-dir "$work/$node" --listen 127.0.0.1:0 --peer-listen 127.0.0.1:0 --admin-listen off \
        --shards 1 --memory 256MiB --spin 0s --segment-size 4MiB --partition-bits 7 --disk-reserve 16MiB \
        --log-level error ${ANNULUS_ADDR:+--join "$ANNULUS_ADDR"} >"$work/ready-$node" &
    exec {ready}<"$work/ready-$node"
    read -r -t 120 -u "$ready" _ _ client _
    export ANNULUS_ADDR=${ANNULUS_ADDR:-${client#client=}}
done
timeout 300 "$annulus" status --wait >/dev/null

# expect EXIT_CODE TEXT ARGUMENT...
expect() {
    local code=0
    ./run.sh "$ANNULUS_ADDR" "${@:3}" -p recordcount=300 -p operationcount=500 -p annulus.timeout_ms=60000 \
        >"$work/output" 2>&1 || code=$?
    if [ "$code" != "$1" ] || ! grep -qF "$2" "$work/output"; then cat "$work/output" && exit 1; fi
    echo "ok ${*:3}"
}

expect 0 '[UPDATE], Return=OK' a
for workload in b c d f; do expect 0 '[VERIFY], Return=OK' "$workload" run; done
expect 0 '[SCAN], Return=OK' e
expect 1 '[VERIFY], Return=UNEXPECTED_STATE' c run -p fieldlength=99
expect 2 'invalid `fieldlength=2k`' c run -p fieldlength=2k
expect 1 'has no ordered items' e run -p table=ycsb

libraries='target/classes:target/dependency/*'
javac "${quick[@]/#/-J}" -Werror -Xlint:all -cp "$libraries" -d "$work" src/annulus/ycsb/*.java BindingTest.java
java "${quick[@]}" -ea -cp "$work:$libraries" BindingTest
JAVA_ARGS="${quick[*]}" checkstyle -c ../../net/java/checkstyle.xml src BindingTest.java
