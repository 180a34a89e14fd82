#!/usr/bin/env bash
# Turns a minimal Debian system into the guest's disk, kernel and initial RAM disk. A change here rebuilds them.
# tests/vm/system.sh DIRECTORY ROOT      as root, in a new mount namespace
set -euo pipefail
out="$1" system="$2"

mount -t proc proc "$system/proc"
# No service may start on the host.
printf '#!/bin/sh\nexit 101\n' >"$system/usr/sbin/policy-rc.d"
chmod +x "$system/usr/sbin/policy-rc.d"
DEBIAN_FRONTEND=noninteractive chroot "$system" apt-get install --yes --no-install-recommends \
    apparmor cryptsetup-bin dbus dmsetup docker-compose docker.io linux-image-cloud-amd64 systemd-sysv udev zstd
rm "$system/usr/sbin/policy-rc.d" "$system"/var/cache/apt/archives/*.deb

# The second disk is a tar file with the checks. They write to the second serial port.
cat >"$system/etc/systemd/system/checks.service" <<'UNIT'
[Unit]
After=multi-user.target
SuccessAction=poweroff-immediate
FailureAction=poweroff-immediate

[Service]
User=root
WorkingDirectory=/srv
ExecStart=/bin/sh -c 'tar -xf /dev/vdb && xargs ./checks.sh <selection 2>&1 | cat >/dev/ttyS1'
UNIT
chroot "$system" systemctl add-wants multi-user.target checks.service
# A loaded container engine enables all cgroup controllers, which would hide their effect on a running node.
chroot "$system" systemctl mask containerd.service docker.service docker.socket timers.target getty.target
umount "$system/proc"
echo annulus-guest >"$system/etc/hostname"
echo '127.0.0.1 localhost annulus-guest' >"$system/etc/hosts"
truncate --size 0 "$system/etc/resolv.conf"

install -m 644 "$system"/boot/vmlinuz-* "$out/vmlinuz"
install -m 644 "$system"/boot/initrd.img-* "$out/initrd.img"
mkfs.ext4 -q -E lazy_itable_init=0 -d "$system" "$out/root.ext4" 12G
chmod 644 "$out/root.ext4"
