# shellcheck shell=bash disable=SC2154
# Probes what the host offers to the tests. Each `has_` function prints `*** MISSING` and fails if the host lacks that.
# A probe must not run code under test: a fault in that code would become a skip.

# The root user of a container often cannot mount file systems or create namespaces.
has_root() {
    as_root unshare --mount --net true 2>/dev/null || missing "root: run as root or allow \`sudo -n\`, outside a container"
}

has_loop_devices() { [ -e /dev/loop-control ] || missing "loop devices: load the kernel module \`loop\`"; }

# has_user_namespaces [COMMAND...]: the command, such as `as_root`, runs the probe.
has_user_namespaces() {
    "$@" unshare --user --map-root-user --mount --net true 2>/dev/null || missing "user namespaces: the host forbids them"
}

has_released_programs() {
    [ -n "${ANNULUS_RELEASED:-}" ] || [ -f "$releases/format-1/annulus.zst" ] ||
        missing "released programs: set RELEASES_DIR"
}

has_released_data() { [ -f "$releases/check.sh" ] || missing "released data: set RELEASES_DIR"; }

# 425 is io_uring_setup on every architecture.
has_io_uring() {
    local error
    error="$(python3 -c '
import ctypes, errno
if ctypes.CDLL(None, use_errno=True).syscall(425, 1, (ctypes.c_char * 120)()) < 0:
    print(errno.errorcode[ctypes.get_errno()])')" || return
    [[ ! "$error" =~ EACCES|ENOSYS|EPERM ]] || missing "io_uring: the host forbids it"
}

has_direct_io() {
    dd if=Cargo.lock of=/dev/null iflag=direct bs=4096 count=1 2>/dev/null ||
        missing "direct I/O: the file system of the clone does not support it"
}

# has_ptrace [COMMAND...]: as above. With Yama's scope 2, only root may trace a child, and with 3 nobody.
has_ptrace() {
    local scope
    scope="$(cat /proc/sys/kernel/yama/ptrace_scope 2>/dev/null)" || scope=0
    [[ "$scope" -lt 2 || ("$scope" = 2 && "$("$@" id -u)" = 0) ]] || missing "ptrace: the host forbids it"
}

has_package_lists() {
    compgen -G '/var/lib/apt/lists/*_Packages*' >/dev/null && return
    can_install || missing "apt's package lists: run \`apt-get update\`" || return
    locked apt as_root apt-get update -qq
}

# skip_unless REASON PROBE...: if the probe finds something missing, extends the array `skips` by the options that
# leave out the Rust tests with `#[ignore = "needs REASON"]`. Any other failure of the probe is an error.
skip_unless() {
    local status=0 name
    "${@:2}" || status=$?
    [ "$status" = "$EXIT_MISSING" ] || return "$status"
    for name in $(tests_that_need "$1"); do
        echo "skipping $name, which needs $1"
        skips+=(--skip "::$name")
    done
}

# tests_that_need REASON
tests_that_need() {
    git grep --untracked -h -A 8 -F "#[ignore = \"needs $1\"]" -- '*.rs' |
        awk -v attribute="\"needs $1\"]" '
            index($0, attribute) { wanted = 1 }
            wanted && match($0, /fn [a-z0-9_]+/) { print substr($0, RSTART + 3, RLENGTH - 3); wanted = 0 }'
}
