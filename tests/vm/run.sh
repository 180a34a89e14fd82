#!/usr/bin/env bash
# Tests the Debian package under systemd, and the image under Docker, in a virtual machine without a network. The guest
# runs Debian 12, whose Linux 6.1 is the oldest kernel for io_uring, on two NUMA nodes and two NVMe drives.
# tests/vm/run.sh DIRECTORY [CHECK...]      with x86-64 programs for glibc 2.36 or older; needs root or sudo
set -euo pipefail
here="$(cd "$(dirname "$0")" && pwd)"
root="$(cd "$here/../.." && pwd)"
source "$root/.ci/tools.sh"
source "$root/tests/debian.sh"
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT

build_system() { mkdir "$1" && as_root unshare --mount "$here/system.sh" "$@"; }

need dpkg-deb:dpkg mkfs.ext4:e2fsprogs python3 qemu-system-x86_64:qemu-system-x86 strip:binutils
system="guest-$(digest <"$here/system.sh")"
cached "$system" in_new_debian bookworm build_system

input="$work/input"
DPKG_DEB_COMPRESSOR_TYPE=none "$root/tuning/package/build.sh" --only programs --out "$input/package" "$1" >/dev/null
mv "$input"/package/annulus_*.deb "$input/annulus.deb"
rm "$input"/package/*.tar.gz
cp "$here/checks.sh" "$root/tuning/package/compose.yaml" "$input"
cp "$root/tuning/package/Containerfile" "$input/package"
echo "${@:2}" >"$input/selection"
tar -C "$input" -cf "$work/input.tar" .
# Stands in for the base image. Without sources, apt is content with the installed packages.
base="$(debian_tar)"
tar --delete ./etc/apt/sources.list ./var/lib/apt/lists ./usr/share/{doc,locale,man,zoneinfo} \
    ./usr/lib/x86_64-linux-gnu/{gconv,perl-base} <"$base" >"$work/base.tar"

# Nested KVM can halt the guest with an internal error. With a thread per CPU, the emulated kernel can hang at boot.
machine=(-nodefaults -nographic -no-reboot -snapshot -accel "tcg,thread=single" -cpu Westmere -m 4G -smp "2,sockets=2")
for disk in "$cache/$system/root.ext4" "$work/input.tar" "$work/base.tar"; do
    machine+=(-drive "file=$disk,format=raw,if=virtio")
done
for n in 0 1; do
    truncate --size 2G "$work/drive$n"
    machine+=(-drive "file=$work/drive$n,format=raw,if=none,id=drive$n" -device "nvme,drive=drive$n,serial=drive$n")
    machine+=(-object "memory-backend-ram,id=ram$n,size=2G" -numa "node,nodeid=$n,memdev=ram$n")
    machine+=(-numa "cpu,node-id=$n,socket-id=$n")
done
# On a busy host, the kernel would distrust its timers. With fixed addresses, the emulator can reuse translated code.
boot="root=/dev/vda rw quiet console=ttyS0 mitigations=off norandmaps cryptomgr.notests no_timer_check tsc=reliable"
# A kernel that hangs for two minutes ends the run.
boot+=" watchdog_thresh=60 softlockup_panic=1 panic=-1"
timeout --foreground 1h qemu-system-x86_64 "${machine[@]}" -serial "file:$work/console" -serial stdio \
    -kernel "$cache/$system/vmlinuz" -initrd "$cache/$system/initrd.img" \
    -append "$boot" </dev/null |
    tee "$work/output" || true
grep -q '^all checks have passed' "$work/output" || { tail -n 20 "$work/console" && exit 1; }
