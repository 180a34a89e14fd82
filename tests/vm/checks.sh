#!/usr/bin/env bash
# The checks that run.sh runs inside its guest. Each `check_NAME` begins with a stopped service and no data.
# checks.sh [NAME...]
set -u
[ "$HOSTNAME" = annulus-guest ] || { echo "these checks erase drives; use tests/vm/run.sh" && exit 2; }
export ANNULUS_TIMEOUT=60s
drive=/dev/disk/by-id/nvme-QEMU_NVMe_Ctrl_drive
state=/var/lib/annulus
overrides=/run/systemd/system/annulus.service.d

check_late_volume() {
    add_volume 0 "$state"
    configure "data-dir = '$state'" 'shards = 1'
    # The service mounts the new volume, and takes it over from root.
    systemctl start --no-block annulus
    eventually has StatusText 'serving*'
    annulus put key value
    systemctl stop annulus
    umount "$state"
    unplug 0
    fails systemctl start annulus
    eventually has StatusText '*not mounted*'
    [ -z "$(ls "$state")" ]
    echo 1 >/sys/bus/pci/rescan
    eventually has StatusText 'serving*'
    [ "$(annulus get key)" = value ]
}

check_lost_drive() {
    start_on_two_drives
    unplug 0
    eventually has_logged 'the disk has failed'
    has ActiveState active
    has NRestarts 0
    annulus drain 1 --for 1h --force
    eventually has ActiveState inactive
    has Result success
}

# The node restarts itself twice: to use a late drive, and to continue without a lost one.
check_restart_in_place() {
    local process n
    start_on_two_drives
    for n in 4 5; do
        systemd-run --quiet --unit "peer-$n" annulus serve --config /etc/annulus.toml --data-dir "/srv/peer-$n" \
            --listen "127.0.0.1:7${n}01" --peer-listen "127.0.0.1:7${n}02" --admin-listen off \
            --shards 1 --join 127.0.0.1:7301
    done
    eventually has_healthy_cluster
    eventually annulus put key value
    systemctl stop annulus
    systemctl stop /mnt
    systemctl start annulus
    process="$(property MainPID)"
    systemctl start /mnt
    eventually has_logged 'restarting to use a drive that has returned*annulus ready'
    eventually has_healthy_cluster
    unplug 0
    eventually annulus config set replace-after 1s
    eventually has_logged 'restarting to rebuild*annulus ready'
    eventually has_healthy_cluster
    has ActiveState active
    has MainPID "$process"
    # The unit's working directory is still on the lost drive.
    systemctl restart annulus
    eventually has StatusText 'serving*'
    [ "$(eventually annulus get key)" = value ]
}

check_stalled_drive() {
    start_on_two_drives
    fsfreeze --freeze /mnt
    eventually has_logged 'the disk is stalled'
    # The command reports that the node cannot exit.
    annulus drain 1 --for 1h --force || true
    eventually has SubState '@(failed|dead)'
    has StatusText 'stopped by an operator'
    has Job ''
}

check_waiting_node() {
    openssl rand -hex 32 >/run/secret
    configure "data-dir = '$state'" 'shards = 1' 'cluster-name = "shop"' 'cluster-secret-file = "/run/secret"' \
        'join = ["127.0.0.1:7301"]'
    timeout 4m systemctl start annulus
    timeout 4m dpkg --install annulus.deb | grep 'waiting for .annulus init'
    annulus init --config /etc/annulus.toml --wait 5m
    eventually has StatusText 'serving*'
    systemctl kill --signal KILL annulus
    eventually has NRestarts 1
    eventually has StatusText 'serving*'
}

check_cores() {
    configure "data-dir = '$state'" 'shards = 2'
    systemctl start annulus
    fails grep cpuset /sys/fs/cgroup/cgroup.subtree_control
    systemd-run --quiet --wait --property AllowedCPUs=0 true
    eventually has_logged 'restored the CPU affinity'
    eventually is_pinned 0 0
    systemctl set-property --runtime annulus AllowedCPUs=0
    eventually has_logged 'moved off its cores'
    systemctl set-property --runtime annulus AllowedCPUs=0-1
    eventually is_pinned 1 1
    systemctl set-property --runtime annulus CPUQuota=30%
    # An idle node would not use up its quota.
    yes >/dev/null &
    echo $! >"/sys/fs/cgroup$(property ControlGroup)/cgroup.procs"
    eventually reports_throttling
    kill $!
    systemctl set-property --runtime annulus CPUQuota=
}

check_doctor() {
    add_volume 0 /mnt
    configure 'data-dir = "/mnt/data"' 'shards = 1'
    doctor_reports 1 'not mounted'
    mount /mnt
    doctor_reports 1 chown
    chown annulus /mnt
    override LimitNOFILE=54321
    doctor_reports 0 54321
    systemctl start annulus
    (cd /tmp && runuser -u nobody -- annulus doctor | grep 'sudo annulus doctor')
    systemctl stop annulus
    chown root /mnt/data/shard-000
    doctor_reports 1 'chown -R'
    install -d -o annulus /home/data
    configure 'data-dir = "/home/data"' 'shards = 1'
    doctor_reports 1 'cannot use /home'
}

check_encrypted_volume() {
    openssl rand 32 >/run/key
    cryptsetup luksFormat --batch-mode --pbkdf pbkdf2 --pbkdf-force-iterations 1000 "${drive}0" /run/key
    cryptsetup open --key-file /run/key "${drive}0" data
    mkfs.ext4 -q /dev/mapper/data
    configure "data-dir = '$state'" 'shards = 1'
    mount /dev/mapper/data "$state"
    systemctl start annulus
    annulus put key value
    systemctl restart annulus
    [ "$(annulus get key)" = value ]
}

check_image() {
    systemctl unmask containerd.service docker.service docker.socket
    systemctl start docker
    docker import - debian:stable-slim </dev/vdc
    docker build --quiet --network none --tag annulus --file package/Containerfile package
    mkdir -m 700 secrets
    openssl rand -hex 32 >secrets/cluster-secret
    # Debian 12 has version 1 of Compose, which takes the name from the environment.
    sed -i '/^name:/d' compose.yaml
    # Under emulation, starting a health check can take longer than its timeout, and a node of full size is slow.
    sed -i '/^  image:/a\  healthcheck: { interval: 30s, timeout: 5m }' compose.yaml
    sed -i '/^x-environment:/a\  ANNULUS_SPIN: 0s\n  ANNULUS_PARTITION_BITS: "6"\n  ANNULUS_SEGMENT_SIZE: 4MiB' compose.yaml
    trap 'docker-compose logs --no-color --tail 10' EXIT
    export COMPOSE_PROJECT_NAME=annulus COMPOSE_HTTP_TIMEOUT=600
    docker-compose up --detach
    for n in 1 2 3; do eventually is_healthy "$n"; done
    eventually in_container 1 put key value
    docker restart "$(container 3)"
    eventually is_healthy 3
    [ "$(eventually in_container 3 get key)" = value ]
    trap - EXIT
    docker kill "$(container 1)" "$(container 2)" "$(container 3)"
}

# eventually COMMAND...
eventually() {
    local deadline=$((SECONDS + 600))
    until "$@"; do
        ((SECONDS < deadline)) || { echo "timed out: $*" >&2 && return 1; }
        sleep 2
    done
}
fails() { ! "$@"; }
property() { systemctl show --value --property "$1" annulus; }
# has PROPERTY PATTERN
# shellcheck disable=SC2053
has() { [[ "$(property "$1")" = $2 ]]; }
# has_logged PATTERN
has_logged() { [[ "$(journalctl "_SYSTEMD_INVOCATION_ID=$(property InvocationID)")" = *$1* ]]; }
# is_pinned SHARD CORE
is_pinned() { grep -qsPz "(?s)\tannulus-$1\n.*Cpus_allowed_list:\t$2\n" "/proc/$(property MainPID)"/task/*/status; }
container() { echo "annulus_annulus-$1_1"; }
in_container() { docker exec --env ANNULUS_TIMEOUT "$(container "$1")" annulus "${@:2}"; }
is_healthy() { [ "$(docker inspect --format '{{.State.Health.Status}}' "$(container "$1")")" = healthy ]; }

has_healthy_cluster() {
    local status
    status="$(annulus status --check --json)" && [ "$(grep -o '"display_state": *"up"' <<<"$status" | wc -l)" = 3 ]
}

reports_throttling() {
    { printf 'GET /metrics HTTP/1.0\r\n\r\n' >&0 && grep 'stall_seconds_count.*cgroup_throttling.* [1-9]'; } \
        <>/dev/tcp/127.0.0.1/7303
}

# doctor_reports EXIT_CODE TEXT
doctor_reports() {
    local report code=0
    report="$(annulus doctor --config /etc/annulus.toml --json)" || code=$?
    [[ "$code" = "$1" && "$report" = *"$2"* ]] || { echo "expected $*; found $code $report" && return 1; }
}

configure() {
    printf '%s\n' "$@" "memory = '512MiB'" "segment-size = '4MiB'" "spin = '0s'" 'partition-bits = 6' >/etc/annulus.toml
    eventually systemctl daemon-reload
}

override() {
    mkdir -p "$overrides"
    printf '[Service]\n%s\n' "$1" >"$overrides/check.conf"
    eventually systemctl daemon-reload
}

# add_volume DRIVE MOUNT_POINT: does not mount it. systemd learns of it in `configure`.
add_volume() {
    mkfs.ext4 -q -F "$drive$1"
    echo "$drive$1 $2 ext4 nofail,x-systemd.device-timeout=3s" >>/etc/fstab
}

unplug() { echo 1 >"/sys$(udevadm info --query path "$drive$1")/device/device/remove"; }

start_on_two_drives() {
    add_volume 0 "$state"
    add_volume 1 /mnt
    configure "data-dir = ['$state', '/mnt']" 'shards = 2'
    systemctl start "$state" /mnt
    chown annulus /mnt
    systemctl start annulus
}

clean_up() {
    ! mountpoint /mnt || fsfreeze --unfreeze /mnt
    systemctl stop annulus 'peer-*'
    eventually fails grep -qx annulus /proc/[0-9]*/comm
    umount "$state" /mnt
    cryptsetup close data
    rm -rf "${state:?}"/* "$overrides" /run/systemd/system.control /etc/fstab
    echo 1 >/sys/bus/pci/rescan
    udevadm wait --timeout 300 "${drive}0"
    systemctl reset-failed
}

# Docker comes last, because it enables the cpuset controller.
[ $# -gt 0 ] ||
    set -- late_volume lost_drive stalled_drive waiting_node cores doctor encrypted_volume restart_in_place image
# Every reload of systemd runs all generators, which is slow under emulation. An empty file masks one.
mkdir -p /run/systemd/system-generators
for path in /lib/systemd/system-generators/*; do
    [[ "$path" = *fstab* ]] || : >"/run/systemd/system-generators/${path##*/}"
done
dpkg --install annulus.deb || exit
failures=0
for name in "$@"; do
    began=$SECONDS
    [ "$name" = "$1" ] || clean_up &>/dev/null
    # Not a condition, where `set -e` would have no effect.
    (
        set -Eeo pipefail
        trap 'echo "failed in line $LINENO: $BASH_COMMAND" >&2' ERR
        "check_$name"
    )
    status=$?
    if [ "$status" = 0 ]; then
        echo "ok $name ($((SECONDS - began)) s)"
    else
        echo "FAILED: $name"
        systemctl status --lines 30 --full annulus
        failures=$((failures + 1))
    fi
done
[ "$failures" = 0 ] && echo "all checks have passed"
