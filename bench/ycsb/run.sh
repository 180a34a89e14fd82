#!/usr/bin/env bash
# Builds the YCSB binding if necessary, and runs one of YCSB's core workloads.
set -euo pipefail
usage() {
    cat <<'USAGE'
usage: bench/ycsb/run.sh ADDRESSES a|b|c|d|e|f [load|run] [YCSB OPTION...]

Loads the records and runs the workload, or does only the named phase. Exits with 1 if any operation fails.
ADDRESSES is a comma-separated list or a login. Requires JDK 25 or later and Maven. JAVA_OPTS is passed to the JVM.

  -threads N                    callers, which share one client (16)
  -target N                     operations per second, except while loading (unlimited)
  -p recordcount=N              records; use the same number in both phases (100000)
  -p operationcount=N           operations (100000)
  -p table=NAME                 the namespace, which is created if it is missing (ycsb; for e: ycsb-items)
  -p writeallfields=true        updates replace the record without reading it
  -p annulus.timeout_ms=N       the timeout of each call (10000)
  -p annulus.repeatwrites=true  lets the driver resend and hedge plain writes
  -P FILE                       reads properties from a file
USAGE
}

build() {
    local sources
    if [ ! "$target/fetched" -nt "$here/pom.xml" ]; then
        rm -rf "$target/dependency" "$target/compiled"
        mvn --batch-mode --quiet -f "$here/pom.xml" dependency:copy-dependencies
        touch "$target/fetched"
    fi
    mapfile -t sources < <(find "$here/src" "$here/../../net/java/src/main/java/annulus" -name '*.java')
    if [ ! -e "$target/compiled" ] || [ -n "$(find "${sources[@]}" -newer "$target/compiled")" ]; then
        rm -rf "$target/classes" "$target/compiled"
        javac -J-XX:TieredStopAtLevel=1 --release 25 -encoding UTF-8 -cp "$target/dependency/*" -d "$target/classes" \
            "${sources[@]}"
        touch "$target/compiled"
    fi
}

# YCSB exits with 0 even if it could not connect, or read wrong data.
ycsb() {
    # shellcheck disable=SC2086
    java ${JAVA_OPTS:-} -cp "$target/classes:$target/dependency/*" site.ycsb.Client -db annulus.ycsb.AnnulusBinding \
        -P "$work/workload" -s "$@" -p exportfile="$work/report"
    [ ! -e "$work/report" ] || cat "$work/report"
    if ! grep -qs 'Return=OK' "$work/report" || grep 'Return=' "$work/report" | grep -v 'Return=OK' >&2; then
        echo "error: not all operations succeeded; see the messages above" >&2
        if grep -qsE 'NOT_FOUND|UNEXPECTED_STATE' "$work/report"; then
            echo "A run requires a load with the same table, recordcount, fieldcount and fieldlength." >&2
        fi
        exit 1
    fi
    rm "$work/report"
}

case "${1:-}" in -h | --help) usage && exit ;; esac
case "${2:-}" in
    [aA]) mix=(readproportion=0.5 updateproportion=0.5) ;;
    [bB]) mix=(readproportion=0.95 updateproportion=0.05) ;;
    [cC]) mix=(readproportion=1) ;;
    [dD]) mix=(readproportion=0.95 insertproportion=0.05 requestdistribution=latest) ;;
    [eE]) mix=(scanproportion=0.95 insertproportion=0.05 maxscanlength=100 table=ycsb-items) ;;
    [fF]) mix=(readproportion=0.5 readmodifywriteproportion=0.5) ;;
    *) usage >&2 && exit 2 ;;
esac
# Not a property: YCSB prints its arguments, and a login contains a secret.
export ANNULUS_ADDR=$1
shift 2
phase=both
case "${1:-}" in load | run) phase=$1 && shift ;; esac

# YCSB reports these with a stack trace.
counts='(^| )((recordcount|operationcount|threadcount|fieldcount|fieldlength)=|-threads |-target )([0-9]*[^0-9 ][^ ]*)'
if [[ $* =~ $counts ]]; then
    echo "error: invalid \`${BASH_REMATCH[2]}${BASH_REMATCH[4]}\`: expected a whole number without a suffix" >&2 && exit 2
fi

here=$(dirname "$(realpath "$0")")
target=$here/target
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$target"
(flock 9; build >&2) 9>"$target/lock"

# The last value of a property counts.
printf '%s\n' workload=site.ycsb.workloads.CoreWorkload table=ycsb recordcount=100000 operationcount=100000 \
    threadcount=16 dataintegrity=true requestdistribution=zipfian readproportion=0 updateproportion=0 "${mix[@]}" \
    >"$work/workload"
[ "$phase" = run ] || { echo "== load"; ycsb -load "$@" -target 0 -p maxexecutiontime=0; }
[ "$phase" = load ] || { echo "== run"; ycsb -t "$@"; }
