#!/bin/bash
# Usage: net/java/check.sh [--build] ANNULUS_PROGRAM OUTPUT_DIRECTORY
#
# Lints the Java driver, builds it with Maven, tests it, and runs the examples of the manual.
# Leaves annulus.jar and the conformance kit's test program, driver-java, in OUTPUT_DIRECTORY. With --build, only builds
# those files.
set -euo pipefail

mode=check
[ "${1:-}" != --build ] || { mode=build; shift; }
if [ $# != 2 ]; then
    echo "usage: $0 [--build] ANNULUS_PROGRAM OUTPUT_DIRECTORY" >&2
    exit 2
fi
mkdir -p "$2"
annulus=$(realpath "$1")
out=$(realpath "$2")
cd "$(dirname "$0")"
# shellcheck source=.ci/tools.sh
source ../../.ci/tools.sh
root=$(realpath ../..)
page=$root/docs/using/java.md
work=$(mktemp -d)
node=
trap '[ -z "$node" ] || { kill -KILL "$node"; wait "$node"; } 2>/dev/null || true; rm -rf "$work"' EXIT

quick=(-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData)

# With a repository of its own, so that `install` does not replace the user's copy of the driver.
maven() {
    MAVEN_OPTS="${MAVEN_OPTS:-} ${quick[*]}" mvn --batch-mode --no-transfer-progress -P lint -DfailIfNoTests \
        -Dmaven.repo.local="$cache/maven" "$@" >"$work/maven" 2>&1 || { cat "$work/maven"; echo; exit 1; }
}

# run_tests OPTION...: runs the compiled tests with a server, and then requires that no report lists a skipped test.
run_tests() {
    ANNULUS_BIN=$annulus maven surefire:test "$@"
    grep -h '^Tests run' target/surefire-reports/*.txt
    if grep '<skipped' target/surefire-reports/*.xml; then echo "*** SKIPPED Java tests: see above"; exit 1; fi
}

check() {
    echo "== lint, build and test"
    need checkstyle
    JAVA_ARGS="${quick[*]}" checkstyle -c checkstyle.xml src examples
    rm -rf target
    # As in the manual, without a server, which only the cluster tests need.
    ANNULUS_BIN='' maven install
    run_tests -Dtest='*ClusterTest'
}

build() {
    if [ "$mode" = check ]; then check; else rm -f target/annulus-*.jar && maven package -DskipTests; fi
    cp target/annulus-*.jar "$out/annulus.jar"
    jar "${quick[@]/#/-J}" --create --file "$out/driver-java.jar" -C target/test-classes annulus/conformance
}

need_java
# Concurrent runs share the repository and the directory `target`.
locked maven build

cd "$work"
unset "${!ANNULUS_@}"
export HOME=$work
mkfifo ready
"$annulus" serve --data-dir node --listen 127.0.0.1:0 --peer-listen 127.0.0.1:0 --admin-listen 127.0.0.1:0 \
    --shards 1 --memory 256MiB --spin 0s --disk-reserve 16MiB --log-level error >ready &
node=$!
exec 3<ready
read -r -t 120 line <&3
address=$(grep -o '127\.0\.0\.1:[0-9]*' <<<"$line" | head -n 1)
block() { sed -n "/^\`\`\`$1\$/,/^\`\`\`\$/{//!p}" "$page"; }
block java >Example.java
block console | sed -n 's/^\$ annulus //p' | while read -r -a words; do
    "$annulus" "${words[@]}" --addr "$address" >/dev/null
done
if [ "$mode" = check ]; then
    echo "== the example of the manual"
    java "${quick[@]}" -cp "$out/annulus.jar" Example.java "$address" | diff - <(block text)
    echo "== the recipes, whose comments state their output"
    sed -En 's/^annulus (ns create (people|accounts))/\1/p' "$root/docs/using/data-modelling.md" |
        ANNULUS_ADDR=$address xargs -L 1 "$annulus" >/dev/null
    for recipe in "$root"/net/java/examples/*.java; do
        java "${quick[@]}" -cp "$out/annulus.jar" "$recipe" "$address" | diff - <(sed -n 's|.*println.*; // ||p' "$recipe")
    done
    echo "== the licences"
    jar --extract --file "$out/annulus.jar" META-INF
    for licence in LICENSE-APACHE LICENSE-MIT; do cmp "META-INF/$licence" "$root/$licence"; done
    echo "== inexact conditions are logged once per namespace"
    for name in loose unconditional; do "$annulus" ns create "$name" --mode lww --addr "$address" >/dev/null; done
    printf '%s\n' 'append a v ns=loose' 'write b v if=absent ns=loose' 'append a v' 'put a v ns=unconditional' |
        ANNULUS_ADDRESS=$address ANNULUS_TIMEOUT_MS=60000 \
            java "${quick[@]}" -cp "$out/annulus.jar:$out/driver-java.jar" annulus.conformance.Driver 2>&1 |
        grep -c 'are not exact' | diff - <(echo 1)
fi

echo "== the test program"
# An archive of the classes that a run with TLS loads shortens the JVM's start.
flags=(-XX:+UseSerialGC -XX:-UsePerfData -Xlog:disable -cp "$out/annulus.jar:$out/driver-java.jar")
"$annulus" cert ca --addr "$address" >ca.pem
printf '%s\n' 'put k v' '@1 get-many k,l' 'append m v' 'scan' 'range room:7 ns=chat' 'feed ns=users' 'load 2 9 3' |
    ANNULUS_ADDRESS=$address ANNULUS_TLS_CA=ca.pem ANNULUS_TIMEOUT_MS=60000 \
        java "${quick[0]}" -XX:ArchiveClassesAtExit="$out/driver-java.jsa" "${flags[@]}" annulus.conformance.Driver |
    grep -c -E '^(@1 )?(ok|value)' | diff - <(echo 7)
printf '#!/bin/bash\nexec%s annulus.conformance.Driver\n' \
    "$(printf ' %q' "$JAVA_HOME/bin/java" -XX:SharedArchiveFile="$out/driver-java.jsa" "${flags[@]}")" >"$out/driver-java"
chmod +x "$out/driver-java"
echo "ok"
