#!/usr/bin/env bash
# Builds the packages of a release: annulus_VERSION_ARCH.deb, annulus-VERSION-ARCH.tar.gz, the Python wheel, and the
# programs and notices for Containerfile. Needs Cargo and Python 3.15, and installs its other tools into ~/.cache.
set -euo pipefail
usage() {
    cat >&2 <<'USAGE'
usage: tuning/package/build.sh [--only programs|wheel] [--out DIRECTORY] [PROGRAMS]

  --only     build only the packages that contain the programs, or only the wheel
  --out      where to write the packages [default: target/package]
  PROGRAMS   package the prebuilt programs in this directory, and compile the wheel for this host only
             [default: compile everything for glibc 2.28 and newer (Debian 10, RHEL 8)]
USAGE
    exit 2
}

here="$(cd "$(dirname "$0")" && pwd)"
root="$(cd "$here/../.." && pwd)"
source "$root/.ci/tools.sh"
built="$(realpath -m "${CARGO_TARGET_DIR:-$root/target}")"
out="$built/package"
only="" prebuilt=""
while [ $# -gt 0 ]; do
    case "$1 ${2:-}" in
    "--only programs" | "--only wheel") only="$2" && shift ;;
    "--out "?*) out="$2" && shift ;;
    -*) usage ;;
    *) if [ -z "$prebuilt" ]; then prebuilt="$1"; else usage; fi ;;
    esac
    shift
done
version="$(sed -n 's/^version = "\(.*\)"/\1/p' "$root/Cargo.toml" | head -n 1)"
machine="$(uname -m)"
target="$machine-unknown-linux-gnu"
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT

# write_notices PACKAGE DIRECTORY: the licences of Annulus and of the code that is linked into the Cargo package.
write_notices() {
    install -D -m 644 -t "$2" "$root"/LICENSE-*
    # Systems that leave out /usr/share/doc still install a file named `copyright`.
    "$here/notices.py" "$target" "$1" >"$2/copyright"
    install -m 644 "$(cd "$root" && rustc --print sysroot)/share/doc/rust/COPYRIGHT-library.html" "$2/rust-library.html"
}

build_programs() {
    local programs="$prebuilt"
    if [ -z "$programs" ]; then
        python_env "$here/requirements-zig.txt"
        (cd "$root" && cargo zigbuild --profile dist --locked --bin annulus --bin annulus-bench --target "$target.2.28")
        programs="${CARGO_TARGET_DIR:-$root/target}/$target/dist"
    fi

    rm -f "$out"/annulus_*.deb "$out"/annulus-*.tar.gz
    for program in annulus annulus-bench; do
        strip -o "$out/$program" "$programs/$program"
    done
    install "$here/annulus-entrypoint" "$out"
    "$out/annulus" extras "$work/extras"
    gzip -9n "$work"/extras/man/*.1

    write_notices annulus "$out/doc"

    # The same files for a host without packages: unpack them into / or elsewhere.
    tree="$work/tree"
    install -D -t "$tree/usr/bin" "$out/annulus" "$out/annulus-bench"
    install -D -m 644 -t "$tree/usr/share/man/man1" "$work"/extras/man/*.gz
    install -D -m 644 "$work/extras/completions/annulus.bash" "$tree/usr/share/bash-completion/completions/annulus"
    install -D -m 644 -t "$tree/usr/share/zsh/vendor-completions" "$work/extras/completions/_annulus"
    install -D -m 644 -t "$tree/usr/share/fish/vendor_completions.d" "$work/extras/completions/annulus.fish"
    install -D -m 644 -t "$tree/usr/lib/systemd/system" "$here/annulus.service"
    install -D -t "$tree/usr/lib/annulus" "$here/service-hook"
    install -D -m 644 -t "$tree/usr/share/doc/annulus" "$out"/doc/* "$root/tuning/alerts.yml" "$root/tuning/dashboard.json"
    # Only an example: neither unpacking nor dpkg may replace /etc/annulus.toml.
    mkdir "$tree/usr/share/annulus"
    sed 's|^#data-dir = .*|data-dir = "/var/lib/annulus"|' "$here/cluster.toml" "$work/extras/annulus.toml" \
        >"$tree/usr/share/annulus/annulus.toml"
    tar -C "$tree" --owner=0 --group=0 -czf "$out/annulus-$version-$machine.tar.gz" .

    if command -v dpkg-deb >/dev/null; then
        architecture="$(dpkg --print-architecture)"
        install -D -m 755 -t "$tree/DEBIAN" "$here"/debian/*
        cat >"$tree/DEBIAN/control" <<CONTROL
Package: annulus
Version: $version
Architecture: $architecture
Maintainer: The authors of Annulus <annulus@localhost>
Installed-Size: $(du -sk "$tree" | cut -f 1)
Depends: libc6 (>= 2.28), passwd, init-system-helpers, ca-certificates
Section: database
Priority: optional
Description: distributed key-value store for NVMe disks
 A server that replicates keys and values over several hosts, with its tools:
 administration, backups and a load generator.
CONTROL
        dpkg-deb --root-owner-group --build "$tree" "$out/annulus_${version}_$architecture.deb" >/dev/null
    fi
}

build_wheel() {
    local platform=(--compatibility linux)
    python_env "$here/requirements-wheel.txt"
    if [ -z "$prebuilt" ]; then
        # maturin runs `python3 -m ziglang`, so this environment must come first on PATH.
        python_env "$here/requirements-zig.txt"
        platform=(--zig --target "$target" --compatibility manylinux_2_28)
    fi
    (cd "$root/net/python" &&
        CARGO_TARGET_DIR="$built/wheel" maturin build --quiet --release --locked "${platform[@]}" --out "$work/wheel")

    # maturin includes only files below net/python.
    wheel unpack --dest "$work/unpacked" "$work"/wheel/*.whl >/dev/null
    local content="$work/unpacked/annulus-$version"
    write_notices annulus-python "$content/annulus-$version.dist-info/licenses"
    rm -f "$out"/annulus-*.whl
    wheel pack --dest-dir "$out" "$content" >/dev/null
}

mkdir -p "$out"
[ "$only" = wheel ] || build_programs
[ "$only" = programs ] || build_wheel
ls "$out"
