# shellcheck shell=bash
# Builds Debian systems for the tests of the packages. Source this file after .ci/tools.sh.

# in_new_debian RELEASE COMMAND...: installs a minimal system, runs `COMMAND... ROOT`, and deletes the system.
in_new_debian() {
    local scratch status=0
    need debootstrap && scratch="$(mktemp -d)" || return
    # The mounts of an interrupted debootstrap end with their namespace.
    {
        as_root unshare --mount debootstrap --variant=minbase --include=ca-certificates "$1" "$scratch/root" &&
            "${@:2}" "$scratch/root"
    } >"$scratch/log" 2>&1 || status=$?
    [ "$status" = 0 ] || tail "$scratch/log"
    as_root rm -rf --one-file-system "$scratch"
    return "$status"
}

# Prints the path of a tar file that contains a minimal system of Debian's stable release.
debian_tar() { cached debian-trixie in_new_debian trixie pack_root && echo "${cache:?}/debian-trixie/root.tar"; }

# pack_root DIRECTORY ROOT
pack_root() { mkdir "$1" && as_root tar -C "$2" --numeric-owner --one-file-system --exclude='*.deb' -c . >"$1/root.tar"; }
