# shellcheck shell=bash
# Functions that install the tools of the checks. Source this file.
# The tools outlive the clone, so a second run installs nothing. Delete the cache directory to start afresh.
# A caller may use a function as a condition, where `set -e` has no effect, so each one returns its errors explicitly.

cache="${XDG_CACHE_HOME:-$HOME/.cache}/annulus-ci"
EXIT_MISSING=77

# missing 'WHAT: ADVICE': reports that the host lacks something. Never use it for an attempt that failed, such as a
# download: outside CI, .ci/run accepts a step that ends with this status.
missing() {
    echo "*** MISSING $1" >&2
    return "$EXIT_MISSING"
}

# as_root COMMAND...
as_root() {
    if [ "$(id -u)" = 0 ]; then "$@"; else sudo -n "$@"; fi
}

can_install() { command -v apt-get >/dev/null && as_root true 2>/dev/null; }

# locked NAME COMMAND...: runs the command in a subshell, while no other process runs one under that name.
locked() (
    mkdir -p "$cache" && exec 9>"$cache/$1.lock" || exit
    flock --timeout 1800 9 || { echo "timed out waiting for $cache/$1.lock" >&2 && exit 1; }
    "${@:2}"
)

# need PROGRAM...: installs Debian's packages of the missing programs or files. `program:package` if the names differ.
need() {
    local program packages=()
    for program in "$@"; do
        PATH="$PATH:/usr/sbin" command -v "${program%:*}" >/dev/null || [[ "$program" = /* && -e "${program%:*}" ]] ||
            packages+=("${program#*:}")
    done
    [ "${#packages[@]}" != 0 ] || return 0
    can_install || missing "${packages[*]}: install Debian's packages with these names, or their equivalents" || return
    locked apt install_packages "${packages[@]}"
}

install_packages() {
    as_root apt-get update -qq >&2 &&
        as_root apt-get install -qq -y --no-install-recommends -o DPkg::Lock::Timeout=600 "$@" >&2
}

# cached NAME COMMAND...: fills the directory $cache/NAME by running `COMMAND... DIRECTORY`, unless that has succeeded
# before. NAME must change whenever the content should.
cached() { locked "$1" fill_once "$cache/$1" "${@:2}"; }

# Virtual environments cannot be renamed, so a marker tells a complete directory from an interrupted one.
fill_once() {
    [ -e "$1/.complete" ] || { rm -rf "$1" && "${@:2}" "$1" >&2 && touch "$1/.complete"; }
}

# Prints a short hash of the standard input.
digest() { sha256sum | cut -c 1-16; }

# python_env REQUIREMENTS_FILE: puts a virtual environment with these packages on PATH. The file must not include other
# files. The environment is shared: install nothing else into it.
python_env() {
    local name
    need_python || return
    name="python-$(python3 -c 'import sys; print(sys.version, sys.base_prefix)' | cat - "$1" | digest)" &&
        cached "$name" install_python_env "$1" &&
        PATH="$cache/$name/bin:$PATH"
}

install_python_env() {
    # Debian's Python makes no virtual environments without that package.
    { python3 -c 'import ensurepip' 2>/dev/null || need none:python3-venv; } &&
        python3 -m venv "$2" &&
        "$2/bin/pip" install --quiet --disable-pip-version-check --no-compile --requirement "$1"
}

# conda_tool SPEC: puts a package of conda-forge, such as `cargo-deny=0.19.0`, on PATH. Fails without micromamba.
conda_tool() {
    local name
    command -v micromamba >/dev/null &&
        name="conda-${1%%[<=>]*}-$(digest <<<"$1")" &&
        cached "$name" micromamba create "$1" --quiet --yes --channel conda-forge --prefix &&
        PATH="$cache/$name/bin:$PATH"
}

# need_from_conda NAME SPEC: the same for a tool that has no other source.
need_from_conda() {
    command -v micromamba >/dev/null || missing "$1: install it, or micromamba" || return
    conda_tool "$2"
}

# Puts Python 3.15 or later on PATH.
need_python() {
    python3 -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null ||
        need_from_conda "Python 3.15 or later" python=3.15
}

# Puts Java 25 or later on PATH, and Maven 3.10 or later. Maven then uses that Java.
need_java() {
    local version
    version="$(javac -version 2>/dev/null | grep -oE '[0-9]+' | head -n 1)" || true
    [ "${version:-0}" -ge 25 ] || need_from_conda "JDK 25 or later" openjdk=25 || return
    JAVA_HOME="$(java -XshowSettings:properties -version 2>&1 | sed -n 's/^ *java.home = //p')"
    export JAVA_HOME
    [[ "$(mvn --version 2>/dev/null)" =~ Maven\ (3\.[1-9][0-9]|[4-9]) ]] || need_from_conda "Maven 3.10 or later" 'maven>=3.10' || return
    PATH="$JAVA_HOME/bin:$PATH"
}

# Puts Go 1.27 or later on PATH.
need_go() {
    [[ "$(go list -f '{{context.ReleaseTags}}' unsafe 2>/dev/null)" = *go1.27* ]] ||
        need_from_conda "Go 1.27 or later" go-nocgo=1.27
}

# Puts staticcheck on PATH. It cannot read the packages of a newer Go than the one that compiled it.
need_staticcheck() {
    local version=v0.8.2 name
    name="staticcheck-$version-$(go version | digest)" &&
        cached "$name" install_go_tool "honnef.co/go/tools/cmd/staticcheck@$version" &&
        PATH="$cache/$name:$PATH"
}

install_go_tool() { GOBIN=$2 go install -gcflags=all=-dwarf=false -ldflags=-w "$1"; }
