#!/usr/bin/env bash
# Installs the rivals that distributions lack, or package only in old versions.
# The versions are pinned in cassandra/pom.xml, cassandra/go.mod and etcd/go.mod.
set -euo pipefail
usage() {
    cat <<'USAGE'
usage: bench/rivals/install.sh DIR [cassandra] [etcd]

Installs both systems, or the named one, under DIR. annulus-bench measures them once DIR/bin is in PATH.
Requires Go 1.27 or later. Cassandra also requires Maven, and Java 17 in JAVA_HOME or PATH.
USAGE
}

require() {
    command -v "$1" >/dev/null || { echo "error: cannot find $1; install it or add it to PATH" >&2 && exit 1; }
}

# build MODULE PROGRAM
build() {
    CGO_ENABLED=0 go build -C "$here/$1" -buildvcs=false -o "$prefix/bin/$2" .
    "$prefix/bin/$2" --version | sed -n 1p
}

install_etcd() { build etcd etcd; }

install_cassandra() {
    local jars=$prefix/lib/annulus-cassandra
    require mvn
    # The jars of an earlier version must not stay on the class path.
    rm -rf "$jars.new"
    mvn --batch-mode --quiet --strict-checksums -f "$here/cassandra/pom.xml" dependency:copy-dependencies \
        -Dcpu="$(uname -m | sed s/aarch64/aarch_64/)" -DoutputDirectory="$jars.new" >&2
    rm -rf "$jars"
    mv "$jars.new" "$jars"
    build cassandra annulus-cassandra
}

case "${1:-}" in
    -h | --help) usage && exit ;;
    "" | -*) usage >&2 && exit 2 ;;
esac
here=$(dirname "$(realpath "$0")")
prefix=$(realpath -m "$1")
shift
[ $# != 0 ] || set -- cassandra etcd
for system; do
    [[ $system =~ ^(cassandra|etcd)$ ]] || { usage >&2 && exit 2; }
done
require go
for system; do "install_$system"; done
