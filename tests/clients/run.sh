#!/usr/bin/env bash
# Tests the drivers and other clients against real nodes. Each suite works alone, and installs its own tools.
set -euo pipefail
usage() {
    cat >&2 <<'USAGE'
usage: tests/clients/run.sh PROGRAM [SUITE...]

PROGRAM is the `annulus` of `cargo test --workspace --no-run`. The suites up to `restart` run by default.

  python      the wheel, its tests, the conformance kit, and a comparison of items with SQLite
  go          the Go driver's lints and tests, and the conformance kit
  java        the same for the Java driver
  rust        the first example of docs/using/rust.md
  faults      the conformance kit with broken drivers, and all four drivers and their locks while nodes fail
  redis       Redis clients and tools, and a comparison with Redis
  bucket      backups in an S3 bucket
  pages       the Python and JavaScript examples of the manual
  restart     Redis clients of Python and Node.js through a rolling restart
  frameworks  the same for Jedis, Lettuce, Spring Boot, go-redis and rueidis
  tools       only compiles the wheel and the Go linter, which later suites reuse
  soak        all four drivers, backups and repeated faults for SOAK_SECONDS (default 1800)

These suites check the last release, which releases.txt names:

  released-rust, released-python, released-go, released-java
              the release's tests and examples, with today's driver and server
  api-go, api-java
              the driver's API, compared with that of the release
USAGE
    exit 2
}

# wait_for COMMAND...: repeats the command until it succeeds.
wait_for() {
    local deadline=$((SECONDS + 120))
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || { echo "timed out: $*" >&2 && exit 1; }
        sleep 0.2
    done
}

# Starts a node, and sets ANNULUS_ADDR and `port`, its Redis port. The suite may use the ports from port + 3 to port + 5.
start_node() {
    # Below the ports of the tests that run at the same time.
    port=$((10000 + RANDOM % 4000))
    mkfifo ready
    "$annulus" serve --data-dir data --shards 2 --memory 512MiB --spin 0s --log-level error \
        --listen "127.0.0.1:$((port + 1))" --peer-listen 127.0.0.1:0 --admin-listen off \
        --redis-listen "127.0.0.1:$port" --redis-cluster-listen "127.0.0.1:$((port + 2))" >ready &
    exec 3<ready
    read -r -t 120 -u 3 _ || { echo "the node did not start" >&2 && exit 1; }
    export ANNULUS_ADDR="127.0.0.1:$((port + 1))"
}

# use_wheel REQUIREMENTS_FILE: provides a Python with these packages and the wheel, which is built once in each run and
# stays outside the shared environment.
use_wheel() {
    if [ ! -d "$work/package" ]; then
        # The wheel of a release, but compiled for this host and in half of the time.
        CARGO_PROFILE_RELEASE_OPT_LEVEL=0 CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16 \
            "$root/tuning/package/build.sh" --only wheel --out "$work/package" "$built"
    fi
    python_env "$1"
    pip install --quiet --disable-pip-version-check --no-index --target site "$work"/package/annulus-*.whl
    export PYTHONPATH="$PWD/site"
}

# Provides Node.js, and links the packages of package-lock.json into the current directory.
use_npm_packages() {
    local name
    { node -e 'process.exit(parseInt(process.versions.node) >= 26 ? 0 : 1)' && command -v npm; } &>/dev/null ||
        need_from_conda "Node.js 26 or later with npm" nodejs=26
    name="npm-$(cat "$here"/package{,-lock}.json | digest)"
    cached "$name" install_npm_packages
    ln -s "$cache/$name/node_modules" .
}

install_npm_packages() (
    mkdir "$1" && cp "$here"/package{,-lock}.json "$1" && cd "$1" && npm ci --ignore-scripts --no-audit --no-fund
)

# check_driver LANGUAGE [--build]: leaves the test program $work/drivers/driver-LANGUAGE.
check_driver() { timeout --kill-after=10 900 "$root/net/$1/check.sh" "${@:2}" "$annulus" "$work/drivers"; }

suite_tools() {
    use_wheel "$root/.ci/requirements.txt"
    need_go
    need_staticcheck
}

suite_python() {
    use_wheel "$root/.ci/requirements.txt"
    wheel_version="$(python -c 'import annulus; print(annulus.__version__)')"
    "$annulus" --version | grep -F "annulus $wheel_version "
    grep -q '^pyo3 [0-9.]*: LICENSE-MIT' site/annulus-*.dist-info/licenses/copyright
    timeout 300 python "$root/net/python/tests/test_annulus.py" "$annulus"
    python -m mypy.stubtest annulus
    timeout 300 python "$here/items_sqlite.py" "$annulus"
    "$annulus" conformance -- python "$root/net/python/tests/driver.py"
}

suite_go() {
    check_driver go
    "$annulus" conformance -- "$work/drivers/driver-go"
}

suite_java() {
    need_java
    check_driver java
    "$annulus" conformance -- "$work/drivers/driver-java"
}

# use_libraries CRATE...: sets `libraries` to the arguments with which rustc finds these crates in today's build.
use_libraries() {
    local crate file
    libraries=()
    for file in "$built"/build/*/*/out/*.{rlib,so}; do libraries+=(-L "dependency=${file%/*}"); done
    for crate in "$@"; do
        # shellcheck disable=SC2012
        file="$(ls -t "$built"/build/*/*/out/"lib$crate"-*.rlib | head -n 1)"
        libraries+=(--extern "$crate=$file" --extern "$crate=${file%.rlib}.rmeta")
    done
}

# The doctests only compile this example.
suite_rust() {
    local page=docs/using/rust.md libraries
    use_libraries annulus_client
    start_node
    # rustup selects the toolchain by the current directory.
    cd "$root"
    sed -n 's/^annulus \(ns create .*\)/\1/p' "$page" | xargs -r -L 1 "$annulus" >/dev/null
    awk '/^```/ && inside { exit } inside; /^```rust/ { inside = 1 }' "$page" | sed "s/127.0.0.1:7301/$ANNULUS_ADDR/" |
        rustc --edition 2024 "${libraries[@]}" -o "$work/example" -
    timeout 60 "$work/example"
    echo "ok the first example of rust.md"
}

# Sets `drivers` to the command lines of the four test programs.
use_drivers() {
    use_wheel "$root/.ci/requirements.txt"
    need_go
    need_java
    for language in go java; do
        [ -x "$work/drivers/driver-$language" ] || check_driver "$language" --build
    done
    drivers=("$built/examples/driver" "python $root/net/python/tests/driver.py" "$work"/drivers/driver-{go,java})
}

suite_soak() {
    use_drivers
    python -B "$here/soak.py" "${SOAK_SECONDS:-1800}" "$annulus" "${drivers[@]}"
}

suite_faults() {
    use_drivers
    "$here/broken_drivers.py" "$annulus"
    timeout --kill-after=10 900 "$built/driver_faults" --seed 1 --history history "$annulus" "${drivers[@]}"
    "$root/tests/porcupine/check.sh" history
    timeout --kill-after=10 900 "$here/lock_contest.py" "$annulus" "${drivers[@]}"
}

suite_redis() {
    need curl prometheus-redis-exporter redis-benchmark:redis-tools redis-cli:redis-tools redis-server
    python_env "$here/requirements-redis.txt"
    use_npm_packages
    cp "$here/redis_clients.mjs" .
    start_node
    timeout 120 python "$here/redis_clients.py" "$port"
    timeout 60 node redis_clients.mjs "$port"
    timeout 300 python "$here/redis_differential.py" "$port"
    "$here/redis_exporter.sh" "$port" "$((port + 5))"
    "$here/redis_scripts.sh" "$annulus" "$PWD"
    timeout 60 redis-benchmark -p "$port" -q -n 2000 -c 10 -P 4 -t ping,set,get,incr,mset,hset >/dev/null
    timeout 10 redis-cli -p "$port" --bigkeys >/dev/null
    echo "ok redis-benchmark and redis-cli"
}

# through_restart COMMAND...: see restart/run.py.
through_restart() {
    python_env "$here/requirements-redis.txt"
    timeout --kill-after=10 1200 python "$here/restart/run.py" "$annulus" "$@"
}

suite_restart() {
    # The programs of `frameworks` take long to build, but not to lint.
    need checkstyle
    need_go
    checkstyle -c "$root/net/java/checkstyle.xml" "$here/restart/java"
    gofmt -l "$here/restart/go" | diff /dev/null -
    use_npm_packages
    cp "$here"/restart/clients.{py,mjs} .
    through_restart "python clients.py" "node clients.mjs"
}

suite_frameworks() {
    local name
    need_java
    need_go
    name="jars-$(digest <"$here/restart/java/pom.xml")"
    cached "$name" locked maven install_jars
    ln -s "$cache/$name" jars
    javac -Xlint:all,-classfile,-path -Werror -proc:none -cp 'jars/*' -d classes "$here"/restart/java/*.java
    CGO_ENABLED=0 go build -C "$here/restart/go" -buildvcs=false -gcflags=all=-dwarf=false -o "$PWD/go-clients"
    through_restart ./go-clients "java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp classes:jars/* restart.Clients"
}

install_jars() {
    cp "$here/restart/java/pom.xml" . &&
        mvn --batch-mode --quiet -Dmaven.repo.local="$cache/maven" dependency:copy-dependencies -DoutputDirectory="$1"
}

# The bucket's server answers lists in pages.
suite_bucket() {
    need curl
    python_env "$here/requirements-bucket.txt"
    start_node
    unset "${!AWS_@}"
    export AWS_ENDPOINT_URL="http://127.0.0.1:$((port + 3))" AWS_ALLOW_HTTP=true AWS_REGION=us-east-1 \
        AWS_ACCESS_KEY_ID=x AWS_SECRET_ACCESS_KEY=x ANNULUS_TIMEOUT=30s
    moto_server -H 127.0.0.1 -p "$((port + 3))" >moto.log 2>&1 &
    (wait_for curl --silent --max-time 10 --fail --output /dev/null -X PUT "$AWS_ENDPOINT_URL/bucket") ||
        { tail moto.log && exit 1; }
    "$annulus" put fruit apples
    head -c 900000 /dev/urandom | "$annulus" put long -
    "$annulus" backup s3://bucket/annulus >/dev/null
    "$annulus" backup verify s3://bucket/annulus
    "$annulus" restore s3://bucket/annulus --ns default=restored >/dev/null
    [ "$("$annulus" get fruit --ns restored)" = apples ]
    [ "$("$annulus" get long --ns restored | md5sum)" = "$("$annulus" get long | md5sum)" ]
    # The same when the server is slow, refuses requests, and ends answers in the middle.
    python "$here/bad_bucket.py" "$((port + 4))" "$((port + 3))" &
    export AWS_ENDPOINT_URL="http://127.0.0.1:$((port + 4))"
    wait_for curl --silent --max-time 10 --output /dev/null "$AWS_ENDPOINT_URL"
    "$annulus" put fruit pears
    timeout 120 "$annulus" backup s3://bucket/annulus >/dev/null
    timeout 120 "$annulus" backup verify s3://bucket/annulus
    timeout 120 "$annulus" restore s3://bucket/annulus --ns default=again >/dev/null
    [ "$("$annulus" get fruit --ns again)" = pears ]
    echo "ok backup in a bucket"
}

suite_pages() {
    use_wheel "$here/requirements-redis.txt"
    use_npm_packages
    timeout 300 python "$here/pages.py" "$annulus" \
        "$root"/docs/using/{python,redis,redis-scripts,data-modelling,change-feed}.md \
        "$root/README.md,$root/docs/get-started.md" "$root/net/python/README.md"
}

stop_jobs() {
    jobs -p | xargs -r kill 2>/dev/null || true
    wait
}

# Each suite has its own directory, environment and background processes.
run_suite() (
    trap stop_jobs EXIT
    cd "$(mktemp -d -p "$work")"
    began=$SECONDS
    "suite_$1"
    echo "ok suite $1 ($((SECONDS - began)) s)"
)

here="$(cd "$(dirname "$0")" && pwd)"
source "$here/released.sh"

[ -x "${1:-}" ] || usage
annulus="$(realpath "$1")"
built="$(dirname "$annulus")"
shift
[ $# -gt 0 ] || set -- python go java rust faults redis bucket pages restart
for suite in "$@"; do declare -F "suite_$suite" >/dev/null || usage; done

root="$(realpath "$here/../..")"
source "$root/.ci/tools.sh"
[ -z "${CARGO_TARGET_DIR:-}" ] || CARGO_TARGET_DIR="$(realpath -m "$CARGO_TARGET_DIR")"
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
for suite in "$@"; do run_suite "$suite"; done
