#!/usr/bin/env bash
# Builds the packages of a release in target/package: annulus_VERSION_ARCH.deb, annulus-VERSION-ARCH.tar.gz, and the programs
# and notices for Containerfile. Needs Cargo and Python 3.9.
#
#   tuning/package/build.sh                 for glibc 2.28 and newer (Debian 10, RHEL 8)
#   tuning/package/build.sh DIRECTORY       from the prebuilt programs in DIRECTORY
set -euo pipefail
here="$(cd "$(dirname "$0")" && pwd)"
root="$(cd "$here/../.." && pwd)"
out="${CARGO_TARGET_DIR:-$root/target}/package"
version="$(sed -n 's/^version = "\(.*\)"/\1/p' "$root/Cargo.toml" | head -n 1)"
machine="$(uname -m)"
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT

programs="${1:-}"
if [ -z "$programs" ]; then
    python3 -m venv "$work/python"
    "$work/python/bin/pip" install --quiet --disable-pip-version-check cargo-zigbuild ziglang
    (cd "$root" && PATH="$work/python/bin:$PATH" cargo zigbuild --profile dist --locked --bin annulus --bin annulus-bench \
        --target "$machine-unknown-linux-gnu.2.28")
    programs="${CARGO_TARGET_DIR:-$root/target}/$machine-unknown-linux-gnu/dist"
fi

rm -rf "$out"
mkdir -p "$out"
for program in annulus annulus-bench; do
    strip -o "$out/$program" "$programs/$program"
done
install "$here/annulus-entrypoint" "$out"
"$out/annulus" extras "$work/extras"
gzip -9n "$work"/extras/man/*.1

# Systems that leave out /usr/share/doc still install a file named `copyright`.
install -D -m 644 -t "$out/doc" "$root"/LICENSE-*
"$here/notices.py" "$machine-unknown-linux-gnu" >"$out/doc/copyright"
install -m 644 "$(cd "$root" && rustc --print sysroot)/share/doc/rust/COPYRIGHT-library.html" "$out/doc/rust-library.html"

# The same files for a host without packages: unpack them into / or elsewhere.
tree="$work/tree"
install -D -t "$tree/usr/bin" "$out/annulus" "$out/annulus-bench"
install -D -m 644 -t "$tree/usr/share/man/man1" "$work"/extras/man/*.gz
install -D -m 644 "$work/extras/completions/annulus.bash" "$tree/usr/share/bash-completion/completions/annulus"
install -D -m 644 -t "$tree/usr/share/zsh/vendor-completions" "$work/extras/completions/_annulus"
install -D -m 644 -t "$tree/usr/share/fish/vendor_completions.d" "$work/extras/completions/annulus.fish"
install -D -m 644 -t "$tree/usr/lib/systemd/system" "$here/annulus.service"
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
ls "$out"
