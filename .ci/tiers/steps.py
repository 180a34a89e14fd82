"""The steps of each tier, and the paths that select each one after a change."""

from .runner import Lane, Step


def crates(*directories: str) -> tuple[str, ...]:
    return tuple(f"{directory}/{name}" for directory in directories for name in ("*.rs", "*Cargo.toml"))


def client_suite(name: str, *paths: str) -> Step:
    command = f'tests/clients/run.sh "$built/annulus" {name}'
    return Step(f"clients-{name}", Lane.MAIN, command, ("tests/clients/*", *paths))


RUST = ("*.rs", "*/Cargo.toml")
SIMULATED = (
    *crates("engine", "net/wire", "net/redis", "net/client", "cluster"),
    "net/src/*",
    "net/Cargo.toml",
    "tests/src/*",
    "tests/Cargo.toml",
)
STORAGE = crates("engine", "cluster", "src/server")
PROTOCOL = (*crates("net/wire", "net/conformance"), "net/vectors.json")
RUST_DRIVER = (*PROTOCOL, *crates("net/client", "engine/model"))
WHEEL = (*RUST_DRIVER, "net/python/*", "tuning/package/*")
DRIVERS = (*WHEEL, "net/go/*", "net/java/*")
REDIS = ("net/redis/*", "cluster/node/*redis*")
FUZZED = (*crates("engine", "net"), "cluster/src/*", "cluster/Cargo.toml", "tests/fuzz/*")
LEDGER = (*SIMULATED, "bench/ledger.txt", "*/build.rs")
UPGRADE = (*STORAGE, *crates("src", "net/wire"), "net/src/*", "tests/processes/released.rs", "tests/processes/support*")
DRIVER_INPUTS = ("docs/using/data-modelling.md", "LICENSE-*")
# Rust tests read these files.
TEST_INPUTS = (
    "engine/*",
    "cluster/*",
    "src/*",
    "docs/reference/*",
    "docs/internals/peer-protocol.md",
    "docs/operating/*",
    "docs/using/rust.md",
    "net/vectors.json",
    "net/redis/*",
    "net/wire/*",
    "tests/fuzz/*",
    "tests/released/*",
    "tuning/alerts.yml",
    "tuning/dashboard.json",
)
# No step of the full run reads these files. Any other path that matches no step, such as Cargo.lock, selects all steps.
UNCHECKED = (
    ".gitignore",
    "bench/rivals/Cargo.lock",
    "bench/rivals/install.sh",
    "bench/ycsb/*",
    "tests/vm/*",
)
# These paths select all steps, although they match some.
SHARED = (".ci/tiers/steps.py", ".ci/tiers/runner.py", ".ci/tiers/skips.py")

BUILD = Step("build", Lane.FIRST, "build")
TIDY = Step(
    "tidy",
    Lane.MAIN,
    "cargo test --workspace --test tidy",
    ("*.md", "docs/*", "net/go/*", "net/java/*", "net/python/*", "tuning/package/*"),
    needs_build=False,
)
EXTENDED_PROCESSES = Step(
    "extended-processes",
    Lane.MAIN,
    "extended_process_tests",
    (*crates("src", "cluster/backup"), "tests/processes/main.rs", "tests/processes/support*"),
)
# These paths select only some modules of that step. The file of a module selects that module and its users.
PROCESS_MODULES = {
    "README.md": ("manual",),
    "docs/get-started.md": ("manual",),
    "docs/operating/*": ("manual", "secured", "backup", "troubleshooting"),
    "bench/corpus.sh": ("real_input",),
    "bench/src/*": ("bench", "compare", "overload"),
    "cluster/*.rs": ("released", "three_nodes"),
    "cluster/node/src/redis*": ("redis",),
    "engine/*.rs": ("released", "disk_full", "kill_nine"),
    "net/redis/*": ("redis", "released", "connections", "hostile"),
    "net/src/*": ("released", "connections", "hostile"),
    "net/wire/*.rs": ("released",),
    "net/client/src/*": ("drivers", "failover"),
    "net/examples/sqlite_mirror.py": ("changes",),
    "tests/released/*": ("released",),
    "tests/without_io_uring.py": ("io_backend",),
}

# The full run.
STEPS = (
    Step("format", Lane.FIRST, "cargo fmt --all -- --check", (*RUST, "rustfmt.toml"), needs_build=False),
    BUILD,
    # The steps that call Cargo come first in this lane and last in the idle lane, so they rarely wait for its lock.
    TIDY,
    # With the descriptor limit of a new user.
    Step("tests", Lane.MAIN, "ulimit -S -n 1024; cargo test --workspace --no-fail-fast", (*RUST, *TEST_INPUTS)),
    Step("extended-units", Lane.MAIN, "extended_unit_tests", RUST),
    Step(
        "without-io-uring",
        Lane.MAIN,
        "tests_without_io_uring",
        ("engine/src/driver*", "net/src/driver*", "tests/without_io_uring.py"),
    ),
    EXTENDED_PROCESSES,
    Step("released-data", Lane.MAIN, "check_released_data", STORAGE),
    client_suite("python", *WHEEL),
    client_suite("go", *PROTOCOL, "net/go/*", "docs/using/go.md", *DRIVER_INPUTS),
    client_suite("java", *PROTOCOL, "net/java/*", "docs/using/java.md", *DRIVER_INPUTS),
    client_suite("rust", *RUST_DRIVER, "docs/using/rust.md"),
    client_suite("faults", *DRIVERS, "tests/src/bin/driver_faults/*", "tests/porcupine/*"),
    client_suite("redis", *REDIS),
    client_suite("restart", *REDIS),
    client_suite("bucket", *crates("cluster/backup")),
    client_suite("pages", *WHEEL, "docs/using/*.md", "docs/get-started.md", "README.md"),
    Step(
        "containers",
        Lane.MAIN,
        'has_root; tests/containers/run.sh "$built"',
        (
            "tests/containers/*",
            "tests/src/bin/verified_load.rs",
            "tests/without_io_uring.py",
            "tuning/package/*",
            "src/server/start*",
            "src/cli/pre_stop.rs",
        ),
    ),
    Step("console", Lane.MAIN, 'need chromium; tests/console.py "$built/annulus"', ("tests/console.py", "src/admin/*")),
    Step(
        "package",
        Lane.MAIN,
        'has_root; tests/package.sh "$built"',
        ("tests/package.sh", "tests/debian.sh", "tuning/package/*", "src/cli/extras.rs", "LICENSE-*"),
    ),
    # In the build directory: the checks count reads from a disk, and TMPDIR may be in memory.
    Step(
        "growth",
        Lane.MAIN,
        'need ip:iproute2; has_user_namespaces || true; '
        'python3 -B bench/scripts/growth --check --bin "$built" --dir "$built"',
        ("bench/scripts/growth/*.py", "bench/scripts/launcher.py"),
    ),
    # Compiles while the tests wait, so that the drivers' suites need not.
    Step("client-tools", Lane.IDLE, 'tests/clients/run.sh "$built/annulus" tools'),
    Step(
        "extended-simulation",
        Lane.IDLE,
        "cargo test --workspace --test simulation -- --ignored",
        (*SIMULATED, "tests/simulation/*"),
    ),
    Step("ledger", Lane.IDLE, 'need valgrind; "$built/ledger" --check', LEDGER),
    Step("python-lints", Lane.IDLE, ".ci/python", ("*.py", "*.pyi"), needs_build=False),
    Step("licences", Lane.IDLE, "check_licences", ("*/Cargo.toml", ".cargo/deny.toml"), needs_build=False),
    Step(
        "advisories",
        Lane.IDLE,
        "check_advisories",
        ("*/Cargo.toml", "net/python/Cargo.lock", ".cargo/deny.toml"),
        needs_build=False,
    ),
    Step("rivals", Lane.IDLE, "check_rivals", ("bench/rivals/cassandra/*", "bench/rivals/etcd/*"), needs_build=False),
    Step(
        "c-lints",
        Lane.IDLE,
        "cc -std=c23 -Wall -Wextra -Werror -fsyntax-only bench/scripts/published/*.c",
        ("bench/scripts/published/*.c",),
        needs_build=False,
    ),
    Step("alerts", Lane.IDLE, "check_alerts", ("tuning/alerts*",), needs_build=False),
    Step(
        "tiers",
        Lane.MAIN,
        "PYTHONPATH=.ci python3 -B -m unittest discover --start-directory .ci/tests",
        (".ci/*.py",),
        needs_build=False,
    ),
    Step(
        "clippy",
        Lane.IDLE,
        "cargo clippy --workspace --all-targets --all-features -- -D warnings",
        (*RUST, "clippy.toml"),
        needs_build=False,
    ),
    Step(
        "no-default-features",
        Lane.IDLE,
        "cargo check --workspace --exclude annulus-bench --no-default-features",
        RUST,
        needs_build=False,
    ),
    Step("rustdoc", Lane.IDLE, 'RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps', RUST, needs_build=False),
    # Runs each benchmark once, without measuring it.
    Step(
        "benches",
        Lane.IDLE,
        "BENCH_SMOKE=1 cargo test --quiet --workspace --bench '*'",
        (*crates("engine", "net/wire"), "bench/benches/*", "bench/Cargo.toml"),
    ),
    Step("new-seeds", Lane.IDLE, "sample_new_seeds", ("tests/swarm.sh", "tests/src/bin/swarm.rs")),
)

# The full run also contains the test of `upgrade`, but accepts any releases. The other steps are too slow for it. The
# VM is emulated.
RELEASE_ONLY = (
    Step("upgrade", Lane.MAIN, "upgrade_from_last_release", (*UPGRADE, "tests/clients/releases.txt")),
    client_suite("frameworks", *REDIS),
    *(client_suite(f"api-{driver}", f"net/{driver}/*") for driver in ("go", "java")),
    client_suite("released-rust", *RUST_DRIVER, "net/src/*"),
    client_suite("released-python", *WHEEL),
    *(client_suite(f"released-{driver}", *PROTOCOL, f"net/{driver}/*") for driver in ("go", "java")),
    Step(
        "release-ledger",
        Lane.IDLE,
        'need valgrind; cargo build --release --workspace --bin ledger; "$target/release/ledger" --check',
        LEDGER,
    ),
    Step(
        "vm",
        Lane.MAIN,
        'has_root; tests/vm/run.sh "$built"',
        (*crates("src"), "engine/src/driver*", "net/src/driver*", "tests/vm/*", "tests/debian.sh", "tuning/package/*"),
    ),
    Step("ycsb", Lane.MAIN, 'bench/ycsb/check.sh "$built/annulus"', (*PROTOCOL, "net/java/*", "bench/ycsb/*")),
)


def named(*names: str) -> tuple[Step, ...]:
    """These steps of the full run, in its order."""
    order = [step.name for step in STEPS]
    return tuple(STEPS[index] for index in sorted(map(order.index, names)))


# Must end within 45 minutes on two slow cores, of which the first build takes 24.
DEFAULT = named(
    *("format", "clippy", "tidy", "rustdoc", "python-lints", "tiers", "licences"),
    *("build", "tests", "released-data", "client-tools"),
    *(f"clients-{driver}" for driver in ("python", "go", "java", "rust")),
)

QUICK = (
    *named("format", "clippy", "tidy"),
    Step("units", Lane.MAIN, "cargo test --workspace --quiet --lib", needs_build=False),
)
