#!/usr/bin/env bash
# Installs the Debian package and then the tar file into a fresh Debian root, and runs a node from each as its user.
# tests/clients/run.sh tests the wheel.
# tests/package.sh DIRECTORY      with the programs in it; needs root or sudo
set -euo pipefail
root="$(cd "$(dirname "$0")/.." && pwd)"
source "$root/.ci/tools.sh"
source "$root/tests/debian.sh"
work="$(mktemp -d)"

# The build uses the caller's Cargo, so only the installation runs as root.
if [ "$1" != --install ]; then
    trap 'rm -rf "$work"' EXIT
    need dpkg-deb:dpkg python3 strip:binutils systemd-analyze:systemd
    base="$(debian_tar)"
    # The default compression would take a minute for programs of a debug build.
    DPKG_DEB_COMPRESSOR_LEVEL=0 "$root/tuning/package/build.sh" --only programs --out "$work/package" "$1"
    as_root "$0" --install "$work/package" "$base"
    exit
fi
package="$2"
system="$work/debian"
node=""
finish() {
    [ -z "$node" ] || kill "$node" 2>/dev/null || true
    wait 2>/dev/null || true
    umount "$system/sys" "$system/proc" 2>/dev/null || true
    rm -rf --one-file-system "$work"
}
trap finish EXIT

mkdir "$system"
tar -C "$system" --numeric-owner -xf "$3"
mount -t proc proc "$system/proc"
mount --bind /sys "$system/sys"
cp "$package"/annulus_*.deb "$system/annulus.deb"
in_system() { chroot "$system" "$@"; }
in_system dpkg --install /annulus.deb

# Licence notices: of a crate, of each C library, an Apache NOTICE file, and none of crates that are not linked.
doc="$system/usr/share/doc/annulus"
for text in '^rustls [0-9.]*: LICENSE-MIT' 'Lua.org, PUC-Rio' 'For Zstandard software' 'The OpenSSL Project' \
    'Jens Axboe' '^object_store [0-9.]*: NOTICE'; do
    grep -q "$text" "$doc/copyright" || { echo "the notices lack: $text"; exit 1; }
done
if grep -E '^(proptest|luajit-src|serde_derive) ' "$doc/copyright"; then exit 1; fi
# The image and the tar file contain the same notices.
for file in copyright rust-library.html LICENSE-APACHE LICENSE-MIT; do
    cmp "$doc/$file" "$package/doc/$file"
    tar -xOf "$package"/annulus-*.tar.gz "./usr/share/doc/annulus/$file" | cmp - "$doc/$file"
done

port=$((15000 + RANDOM % 4000))
printf 'listen = "127.0.0.1:%d"\npeer-listen = "127.0.0.1:%d"\nadmin-listen = "off"\nmemory = "256MiB"\n' \
    "$port" "$((port + 1))" >>"$system/etc/annulus.toml"
[ "$(in_system stat -c %a:%G /etc/annulus.toml)" = 640:annulus ]
# Unpacked into /, the tar file must replace neither the link /lib nor the configuration.
if tar -tf "$package"/annulus-*.tar.gz | grep -E '^\./(lib|etc)'; then exit 1; fi
mkfifo "$work/ready"
start_node() {
    chroot "$system" setpriv --reuid annulus --regid annulus --clear-groups \
        annulus serve --config /etc/annulus.toml --spin 0s >"$work/ready" 2>"$work/log" &
    node=$!
    read -r -t 120 line <"$work/ready" || { echo "the node did not start"; cat "$work/log"; exit 1; }
    echo "$line"
}
stop_node() {
    kill "$node"
    wait "$node"
    node=""
}
start_node
export ANNULUS_ADDR="127.0.0.1:$port" ANNULUS_TIMEOUT=30s
in_system annulus put greeting hello
[ "$(in_system annulus get greeting)" = hello ]
[ "$(stat -c %U "$system/var/lib/annulus")" = "$(stat -c %U "$system/var/lib/annulus/shard-000")" ]
in_system test -f /usr/share/man/man1/annulus-put.1.gz
in_system bash -n /usr/share/bash-completion/completions/annulus
grep -qx StartLimitIntervalSec=0 "$system/usr/lib/systemd/system/annulus.service"
# Options of the unit that systemd does not know. The small root lacks other units.
verified="$(systemd-analyze verify --man=no --root="$system" annulus.service 2>&1 || true)"
[[ ! "$verified" =~ Unknown|Invalid|"Failed to parse" ]] || { echo "$verified"; exit 1; }
stop_node

# An upgrade to a package with other defaults, on a host whose systemctl records its calls.
dpkg-deb --raw-extract "$system/annulus.deb" "$work/next"
find "$work/next" -name annulus.toml -exec sed -i '$a # A new option.' {} +
dpkg-deb -Znone --build "$work/next" "$system/next.deb" >/dev/null
mkdir -p "$system/run/systemd/system"
printf '#!/bin/sh\necho "$*" >>/calls\n' >"$system/usr/bin/systemctl"
printf '#!/bin/sh\nexit 101\n' >"$system/usr/sbin/policy-rc.d"
chmod +x "$system/usr/bin/systemctl" "$system/usr/sbin/policy-rc.d"
chmod 440 "$system/etc/annulus.toml"
cp "$system/etc/annulus.toml" "$work/edited.toml"
in_system dpkg --force-confnew --install /next.deb
cmp "$system/etc/annulus.toml" "$work/edited.toml"
[ "$(in_system stat -c %a /etc/annulus.toml)" = 440 ]
in_system dpkg --remove annulus
if grep -E 'start|stop' "$system/calls"; then echo "policy-rc.d was ignored"; exit 1; fi
rm "$system/usr/sbin/policy-rc.d"
in_system dpkg --install /next.deb
grep -q 'try-restart annulus.service' "$system/calls"
in_system dpkg --purge annulus
grep -q 'stop annulus.service' "$system/calls"
[ -d "$system/var/lib/annulus/shard-000" ]
[ ! -e "$system/etc/annulus.toml" ]

# A configuration that was there before the first installation.
cp "$work/edited.toml" "$system/etc/annulus.toml"
in_system dpkg --force-confnew --install /next.deb
cmp "$system/etc/annulus.toml" "$work/edited.toml"
echo "ok the package"

# The tar file, with the user and the data that the package has left.
version="$(dpkg-deb --field "$system/annulus.deb" Version)"
in_system dpkg --purge annulus
[ ! -e "$system/usr/bin/annulus" ]
tar -C "$system" -xf "$package/annulus-$version-$(uname -m).tar.gz"
cp "$work/edited.toml" "$system/etc/annulus.toml"
in_system chown root:annulus /etc/annulus.toml
for program in annulus annulus-bench; do
    in_system "$program" --version | grep -F "$program $version "
done
start_node
[ "$(in_system annulus get greeting)" = hello ]
stop_node
echo "ok the tar file"
