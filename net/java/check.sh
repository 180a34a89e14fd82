#!/bin/bash
# Usage: net/java/check.sh ANNULUS_PROGRAM OUTPUT_DIRECTORY
#
# Lints, builds and tests the Java driver, and runs the example of docs/using/java.md. Leaves annulus.jar and the
# conformance kit's test program, driver-java, in OUTPUT_DIRECTORY. Uses only loopback.
#
# Debian packages: openjdk-17-jdk-headless junit5 checkstyle
set -euo pipefail

if [ $# != 2 ]; then
    echo "usage: $0 ANNULUS_PROGRAM OUTPUT_DIRECTORY" >&2
    exit 2
fi
mkdir -p "$2"
annulus=$(realpath "$1")
out=$(realpath "$2")
cd "$(dirname "$0")"
page=$(realpath ../../docs/using/java.md)
work=$(mktemp -d)
node=
trap '[ -z "$node" ] || { kill -KILL "$node"; wait "$node"; } 2>/dev/null || true; rm -rf "$work"' EXIT

quick=(-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData)
lint=("${quick[@]/#/-J}" -encoding UTF-8 -proc:none -Werror)
junit=$(printf '/usr/share/java/%s.jar:' junit-jupiter-{api,engine} junit-platform-{commons,console,engine,launcher} \
    junit-platform-reporting opentest4j{,-reporting-events,-reporting-schema} apiguardian-api picocli)

echo "== lint and build"
JAVA_ARGS="${quick[*]}" checkstyle -c checkstyle.xml src
# Checkstyle requires Javadoc on the API. Doclint's group `missing` would also require a tag for every parameter.
mapfile -t sources < <(find src/main -name '*.java')
javac "${lint[@]}" -Xlint:all -Xdoclint:all,-missing -d "$work/main" "${sources[@]}"
jar "${quick[@]/#/-J}" --create --file "$out/annulus.jar" -C "$work/main" .
# Debian's JUnit jars name other jars that may be absent, which the lint `path` would report.
mapfile -t sources < <(find src/test -name '*.java')
javac "${lint[@]}" -Xlint:all,-path -XDstringConcat=inline -cp "$junit$out/annulus.jar" -d "$work/test" "${sources[@]}"
jar "${quick[@]/#/-J}" --create --file "$out/driver-java.jar" -C "$work/test" annulus/conformance

echo "== tests"
ANNULUS_BIN=$annulus java "${quick[@]}" -ea -Xmx256m -cp "$junit$out/annulus.jar:$work/test" \
    org.junit.platform.console.ConsoleLauncher --scan-classpath "$work/test" --fail-if-no-tests --disable-banner \
    --disable-ansi-colors

echo "== the example of the manual"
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
java "${quick[@]}" -cp "$out/annulus.jar" Example.java "$address" | diff - <(block text)

echo "== the test program"
# An archive of the classes that a run with TLS loads shortens the JVM's start.
flags=(-XX:+UseSerialGC -XX:-UsePerfData -Xlog:disable -cp "$out/annulus.jar:$out/driver-java.jar")
"$annulus" cert ca --addr "$address" >ca.pem
printf '%s\n' 'put k v' '@1 get-many k,l' 'append m v' 'scan' 'range room:7 ns=chat' 'feed ns=users' 'load 2 9 3' |
    ANNULUS_ADDRESS=$address ANNULUS_TLS_CA=ca.pem ANNULUS_TIMEOUT_MS=60000 \
        java "${quick[0]}" -XX:ArchiveClassesAtExit="$out/driver-java.jsa" "${flags[@]}" annulus.conformance.Driver |
    grep -c -E '^(@1 )?(ok|value)' | diff - <(echo 7)
printf '#!/bin/bash\nexec java%s annulus.conformance.Driver\n' \
    "$(printf ' %q' -XX:SharedArchiveFile="$out/driver-java.jsa" "${flags[@]}")" >"$out/driver-java"
chmod +x "$out/driver-java"
echo "ok"
