# shellcheck shell=bash disable=SC2154
# The suites of run.sh that hold today's drivers and server to the release in releases.txt. run.sh sources this file.
# The tests and examples come from Git. Their assertions are never changed.

APIDIFF=golang.org/x/exp/cmd/apidiff@v0.0.0-20261211212107-2c960c75c82f
JAPICMP=com.github.siom79.japicmp:japicmp:0.23.1:jar:jar-with-dependencies
JUNIT=org.junit.platform:junit-platform-console-standalone:6.1.3
GO_MODULE=annulus.invalid/annulus

# enter_release DRIVER: changes to a new copy of the release, and sets `driver`.
enter_release() {
    local commit
    driver=$1
    commit="$(grep -v '^#' "$here/releases.txt")"
    git -C "$root" cat-file -e "$commit^{commit}" || missing "commit $commit: fetch the whole history"
    mkdir release
    git -C "$root" archive "$commit" | tar -x -C release
    cd release || exit
}

# Sets `excluded` to the tests that released_exclusions.txt lists for this driver, and prints the reasons.
read_exclusions() {
    local language test reason
    excluded=()
    while read -r language test reason; do
        [ "$language" = "$driver" ] || continue
        echo "excluded $test: $reason"
        excluded+=("$test")
    done <"$here/released_exclusions.txt"
}

# Deletes the excluded files below the current directory. A pattern that matches nothing is an error.
# Sets the array `skipped` to the other excluded tests.
delete_excluded_files() {
    local test
    read_exclusions
    skipped=()
    for test in "${excluded[@]}"; do
        # shellcheck disable=SC2086
        case $test in
            *.go | *.java) rm -- $test ;;
            *) skipped+=("$test") ;;
        esac
    done
}

# code_blocks LANGUAGE PAGE
code_blocks() { awk -v start='```'"$1" '/^```/ { inside = $0 == start; next } inside' "$2"; }

# create_namespaces PAGE [PATTERN]: runs the page's commands that create namespaces, or those whose names start so.
create_namespaces() {
    sed -En "s/^(\\$ )?annulus (ns create (${2:-})[^#]*).*/\\2/p" "$1" | sed 's/ *$//' |
        xargs -r -L 1 "$annulus" >/dev/null
}

use_go() {
    need_go
    export GOFLAGS='-buildvcs=false -gcflags=all=-dwarf=false' GOTOOLCHAIN=local CGO_ENABLED=0
}

# The release becomes another module, which requires today's driver. It keeps its own internal packages, from which the
# tests build their mock servers.
suite_released-go() {
    use_go
    enter_release go
    local docs=$PWD/docs/using test pattern=
    cd net/go
    delete_excluded_files
    for test in "${skipped[@]}"; do pattern+="${pattern:+|}^${test//\//\$/^}\$"; done
    find . -maxdepth 1 -name '*.go' ! -name '*_test.go' -delete
    find . -name '*.go' -exec sed -i "s|\"$GO_MODULE/internal/|\"released/internal/|" {} +
    go mod edit -module released -require "$GO_MODULE@v0.0.0" -replace "$GO_MODULE=$root/net/go"
    mkdir manual
    code_blocks go "$docs/go.md" >manual/main.go
    export GOPROXY=off
    # As in the manual. This raises the module's version of Go to that of the driver.
    go get "$GO_MODULE@v0.0.0"
    go build -o programs/ ./...
    ANNULUS_BIN=$annulus go test -vet=off -count=1 -timeout=10m -skip "$pattern" -v . >log || { cat log && exit 1; }
    if grep -B 1 -e '--- SKIP' log; then exit 1; fi
    echo "$(grep -c -e '--- PASS' log) tests passed"

    start_node
    create_namespaces "$docs/go.md"
    timeout 60 programs/manual | uniq | diff <(code_blocks text "$docs/go.md") -
    create_namespaces "$docs/data-modelling.md" 'counters|locks'
    (cd programs && ../examples/check.sh)
}

suite_api-go() {
    local name
    use_go
    name="apidiff-$(go version | cat - <(echo "$APIDIFF") | digest)"
    cached "$name" install_go_tool "$APIDIFF"
    PATH="$cache/$name:$PATH"
    (cd "$root/net/go" && apidiff -m -w "$work/today.api" "$GO_MODULE")
    enter_release go
    cd net/go
    apidiff -m -w released.api "$GO_MODULE"
    # apidiff exits with 0 whatever it finds.
    apidiff -m -incompatible released.api "$work/today.api" >changes 2> >(grep -v '^Ignoring internal' >&2)
    cat changes
    [ ! -s changes ]
}

# maven_jar COORDINATES: prints the path of that jar file.
maven_jar() {
    local name
    name="jar-$(digest <<<"$1")" &&
        cached "$name" locked maven download_jar "$1" &&
        ls "$cache/$name"/*.jar
}

download_jar() {
    mvn --batch-mode --quiet -Dmaven.repo.local="$cache/maven" dependency:copy -Dartifact="$1" -DoutputDirectory="$2"
}

# build_jar CHECKOUT JAR
build_jar() {
    find "$1/net/java/src/main/java" -name '*.java' -exec javac --release 25 -encoding UTF-8 -d "$2.classes" {} +
    jar --create --file "$2" -C "$2.classes" .
}

# Sets `jar` to today's driver.
use_java() {
    need_java
    jar=$PWD/today.jar
    build_jar "$root" "$jar"
}

suite_released-java() {
    use_java
    junit="$(maven_jar "$JUNIT")"
    enter_release java
    local docs=$PWD/docs/using java=(java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC) recipe
    cd net/java/src/test/java
    delete_excluded_files
    cd ../../..
    # The mock servers read their frames through this helper, which calls the internal codecs.
    cp {"$root/net/java",.}/src/test/java/annulus/internal/Vectors.java
    find src/test/java -name '*.java' -exec javac -encoding UTF-8 -proc:none -cp "$junit:$jar" -d classes {} +
    ANNULUS_BIN=$annulus timeout 900 "${java[@]}" -ea -Xmx256m -cp "$junit:$jar:classes" \
        org.junit.platform.console.ConsoleLauncher execute --scan-classpath classes --fail-if-no-tests --disable-banner \
        --disable-ansi-colors --details summary "${skipped[@]/#/--exclude-methodname=}" | tee log
    if grep -E '[1-9][0-9]* (tests|containers) (skipped|aborted)' log; then exit 1; fi

    start_node
    create_namespaces "$docs/java.md"
    code_blocks java "$docs/java.md" >Example.java
    timeout 120 "${java[@]}" -cp "$jar" Example.java "$ANNULUS_ADDR" | diff <(code_blocks text "$docs/java.md") -
    create_namespaces "$docs/data-modelling.md" 'people|accounts'
    for recipe in examples/*.java; do
        timeout 120 "${java[@]}" -cp "$jar" "$recipe" "$ANNULUS_ADDR" | diff <(sed -n 's|.*println.*; // ||p' "$recipe") -
    done
}

suite_api-java() {
    use_java
    japicmp="$(maven_jar "$JAPICMP")"
    enter_release java
    build_jar . released.jar
    # The module does not export annulus.internal.
    java -jar "$japicmp" --old released.jar --new "$jar" --old-classpath released.jar --new-classpath "$jar" \
        --exclude annulus.internal --only-incompatible --error-on-binary-incompatibility --error-on-source-incompatibility
}

suite_released-python() {
    use_wheel "$here/requirements-redis.txt"
    enter_release python
    read_exclusions
    timeout 600 python -B "$here/released_unittest.py" net/python/tests/test_annulus.py "$annulus" "${excluded[@]}"
    timeout 300 python tests/clients/pages.py "$annulus" \
        net/python/README.md docs/get-started.md docs/using/{python,data-modelling,change-feed}.md
}

# compile_rust ARGUMENT...: compiles with the libraries of today's build, as if Cargo did.
compile_rust() {
    local libraries source=$PWD
    use_libraries annulus_{client,engine,net} futures_util libc serde_json tempfile tokio
    # rustup selects the toolchain by the current directory.
    RUSTUP_TOOLCHAIN="$(cd "$root" && rustc --print sysroot)" CARGO_MANIFEST_DIR=$source CARGO_TARGET_TMPDIR=$source/tmp \
        env "CARGO_BIN_EXE_annulus=$annulus" "CARGO_BIN_EXE_annulus-bench=$built/annulus-bench" \
        rustc --edition 2024 --cap-lints allow "${libraries[@]}" "$@"
}

# The tests inside the driver's crate use its private items. Those that use it as a program does are in drivers.rs and
# loopback.rs.
suite_released-rust() {
    local example
    enter_release rust
    read_exclusions
    printf 'mod %s;\n' drivers loopback support >tests/processes/main.rs
    compile_rust --test tests/processes/main.rs -o driver-tests
    ANNULUS_BIN=$annulus timeout 900 ./driver-tests --include-ignored --test-threads 2 "${excluded[@]/#/--skip=}"

    compile_rust --emit metadata net/conformance/driver.rs
    start_node
    for example in net/examples/quickstart.rs net/client/examples/*.rs; do
        [ -f "$example" ] || continue
        compile_rust "$example" -o example
        timeout 60 ./example "$ANNULUS_ADDR" >/dev/null
        echo "ok $example"
    done
    # As in suite_rust, on a new node: the examples above create the same namespaces.
    stop_jobs
    rm -r data ready
    start_node
    create_namespaces docs/using/rust.md
    awk '/^```/ && inside { exit } inside; /^```rust/ { inside = 1 }' docs/using/rust.md |
        sed "s/127.0.0.1:7301/$ANNULUS_ADDR/" | compile_rust -o example -
    timeout 60 ./example >/dev/null
    echo "ok the first example of rust.md"
}
