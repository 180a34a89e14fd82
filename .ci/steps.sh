# shellcheck shell=bash
# The steps of .ci/tiers/steps.py that need more than one command. Every step runs in a shell that has read this file.
set -euo pipefail
source .ci/tools.sh
source .ci/host.sh

target="$(realpath -m "${CARGO_TARGET_DIR:-target}")"
built="$target/debug"
releases="${RELEASES_DIR:-$PWD/../shared/released}"

# cargo_tool NAME VERSION: compiles a program from crates.io, and puts it on PATH.
cargo_tool() {
    cached "$1-$2" cargo install --quiet --locked --debug "$1@$2" --root
    PATH="$cache/$1-$2/bin:$PATH"
}

need_cargo_deny() { conda_tool cargo-deny=0.19.0 || cargo_tool cargo-deny 0.19.0; }

check_licences() {
    need_cargo_deny
    cargo deny --workspace --locked check licenses
}

# Reads a clone of the RustSec database, and never fetches it: the result must not depend on the network.
check_advisories() {
    # cargo-deny derives this name from the database's URL.
    local name=advisory-db-3157b0e258782691 parent="$target/advisories" manifest failed=0
    local database="${ADVISORY_DB:-$HOME/.cargo/advisory-dbs/$name}"
    [ -n "${ADVISORY_DB:-}" ] || [ -d "$database" ] ||
        missing "advisory database: run \`cargo deny fetch db\`, or set ADVISORY_DB to a clone of RustSec's advisory-db"
    [ -d "$database/crates" ] || { echo "$database is not a clone of the advisory database" >&2 && exit 1; }
    need_cargo_deny
    mkdir -p "$parent"
    ln -sfn "$(realpath "$database")" "$parent/$name"
    for manifest in Cargo.toml net/python/Cargo.toml; do
        echo "== $manifest"
        ADVISORY_DB_PARENT="$parent" cargo deny --manifest-path "$manifest" --workspace --locked \
            check --config .cargo/deny.toml --disable-fetch advisories || failed=1
    done
    return "$failed"
}

check_alerts() {
    need promtool:prometheus
    promtool check rules tuning/alerts.yml
    promtool test rules tuning/alerts.test.yml
    sed -n 's/^ *- alert: //p' tuning/alerts.yml | while read -r alert; do
        grep -q "alertname=\"$alert\"" tuning/alerts.test.yml || { echo "$alert has no test" >&2 && exit 1; }
    done
}

# The module of etcd only calls that server's main function, and takes minutes to compile.
check_rivals() {
    need_go
    need_staticcheck
    gofmt -l bench/rivals/{cassandra,etcd} | diff /dev/null -
    cd bench/rivals/cassandra
    export CGO_ENABLED=0 GOTOOLCHAIN=local GOFLAGS='-buildvcs=false -gcflags=all=-dwarf=false'
    staticcheck ./...
    go test -vet=all ./...
}

# A new clone starts with the compiled dependencies of an earlier one. Cargo compares the sources of the workspace only
# by their modification times, so two clones must not share the workspace's own crates.
build() {
    local name
    name="dependencies-$(rustc -vV | cat - Cargo.lock Cargo.toml | digest)"
    locked dependencies restore_dependencies "$cache/$name"
    cargo test --workspace --no-run
    locked dependencies fill_once "$cache/$name" save_dependencies
}

# The directory is renamed last, so Cargo finds no file of an interrupted extraction.
restore_dependencies() {
    [ -e "$built" ] || [ ! -e "$1/.complete" ] ||
        { mkdir -p "$built.partial" && tar -C "$built.partial" -xf "$1/debug.tar" && mv "$built.partial" "$built"; }
}

save_dependencies() (
    rm -rf "$cache"/dependencies-*/ && mkdir "$1" && cd "$built" &&
        tar --format=posix --exclude='*annulus*' -cf "$1/debug.tar" build
)

# Lists the released programs in ANNULUS_RELEASED, the oldest first, unless the caller has.
use_releases() {
    [ -z "${ANNULUS_RELEASED:-}" ] || return 0
    local format name packed
    for ((format = 1; ; format++)); do
        packed="$releases/format-$format/annulus.zst"
        [ -f "$packed" ] || break
        need zstd
        name="format-$format-$(digest <"$packed")"
        cached "$name" unpack_release "$packed"
        export ANNULUS_RELEASED+="${ANNULUS_RELEASED:+:}$cache/$name/annulus"
    done
}

unpack_release() { mkdir "$2" && zstd -dq "$1" -o "$2/annulus" && chmod +x "$2/annulus"; }

check_released_data() {
    has_released_data
    need zstd
    bash "$releases/check.sh" "$built/annulus"
}

# Runs the ignored tests of all test programs that have no step of their own.
extended_unit_tests() {
    local programs skips=()
    skip_unless io_uring has_io_uring
    skip_unless "direct I/O" has_direct_io
    programs="$(cargo metadata --no-deps --format-version 1 | python3 -c '
import json, sys
targets = [it for package in json.load(sys.stdin)["packages"] for it in package["targets"] if it["test"]]
options = {f"--{kind}=" + it["name"] for it in targets for kind in it["kind"] if kind not in ("lib", "proc-macro")}
print(*options - {"--test=processes", "--test=simulation"})')"
    # shellcheck disable=SC2086
    cargo test --workspace --no-fail-fast --lib $programs -- --ignored "${skips[@]}"
}

# extended_process_tests [FILTER...]
extended_process_tests() {
    local runner=() as_tests=() skips=()
    if [ "$(id -u)" != 0 ] && as_root true 2>/dev/null; then
        runner=(--config "target.'cfg(unix)'.runner = 'sudo -n --preserve-env'")
        as_tests=(as_root)
    fi
    skip_unless root has_root_and_its_tools
    skip_unless "user namespaces" has_user_namespaces "${as_tests[@]}"
    skip_unless ptrace has_ptrace "${as_tests[@]}"
    skip_unless io_uring has_io_uring
    skip_unless "openssl and python3" need openssl
    skip_unless redis-server need redis-server
    skip_unless "apt's package lists" has_package_lists
    skip_unless "the released programs in ANNULUS_RELEASED" has_released_programs
    use_releases
    ulimit -S -n hard
    cargo test "${runner[@]}" --workspace --test processes -- --ignored "${skips[@]}" "$@"
}

# The test upgrades from the last program in ANNULUS_RELEASED, which must be the release in releases.txt.
upgrade_from_last_release() {
    local commit version output
    has_released_programs
    use_releases
    commit="$(grep -v '^#' tests/clients/releases.txt)"
    version="$("${ANNULUS_RELEASED##*:}" --version)"
    [[ "$version" = *"commit $commit"* ]] ||
        { echo "FAILED: the newest released program is $version; add that of $commit to RELEASES_DIR" && exit 1; }
    ulimit -S -n hard
    output="$(cargo test --workspace --test processes -- --ignored released_cluster_upgrades 2>&1)" ||
        { echo "$output" && exit 1; }
    # Cargo also succeeds if no test has that name.
    grep -F "ok. 1 passed" <<<"$output" || { echo "$output" && exit 1; }
}

has_root_and_its_tools() { has_root && has_loop_devices && need curl ip:iproute2 mkfs.ext4:e2fsprogs openssl; }

# The two excluded tests examine io_uring itself.
tests_without_io_uring() {
    local skips=()
    skip_unless "direct I/O" has_direct_io
    tests/without_io_uring.py cargo test --workspace --no-fail-fast --quiet --lib --test processes -- --include-ignored \
        driver:: kill_nine:: three_nodes:: drivers:: \
        --skip sleep_counts_as_iowait --skip blocked_file_operations_leave_a_worker "${skips[@]}"
}

# A failure is a bug, but possibly an old one, so only `.ci/run release` fails for a new seed.
sample_new_seeds() {
    "$built/swarm" --seconds 15 ||
        echo "*** WARNING a new seed failed: replay it with the command in the log, and fix the fault"
}

optimized_swarm() {
    cargo run --quiet --profile swarm -p annulus-tests --bin swarm -- "$@"
}

# fuzz TARGET SECONDS. Without a sanitizer, the stable compiler suffices. New inputs stay in the build directory.
fuzz() {
    need c++:g++
    cargo_tool cargo-fuzz 0.13.2
    mkdir -p "$target/fuzz/corpus/$1"
    cargo fuzz run --fuzz-dir tests/fuzz --target-dir "$target/fuzz" --sanitizer none "$1" \
        "$target/fuzz/corpus/$1" "tests/fuzz/corpus/$1" -- -max_total_time="$2" -timeout=30 -verbosity=0 -print_final_stats=1
}
