//! The house rules that no compiler checks: layering, headers, forbidden words, dependencies.
//!
//! Each test reads the sources as text. What is forbidden is looked for in code only: comments
//! and literals are blanked out first (`code_of`). A rule that is in your way is changed here,
//! with its reason, in the commit that needs it.

mod cycles;
mod manual;
mod public_items;
mod sizes;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Which crates of the workspace a crate may depend on. `tests` and `bench` may use all.
const LAYERS: &[(&str, &[&str])] = &[
    ("annulus-model", &[]),
    ("annulus-wire", &["annulus-model"]),
    // Only its tests use `annulus-net`, for the server's side of a connection.
    ("annulus-client", &["annulus-model", "annulus-wire", "annulus-net"]),
    ("annulus-engine", &["annulus-model"]),
    ("annulus-conformance", &["annulus-model", "annulus-wire"]),
    ("annulus-redis", &["annulus-model", "annulus-wire"]),
    // Only its tests and examples use `annulus-conformance`.
    (
        "annulus-net",
        &[
            "annulus-wire",
            "annulus-client",
            "annulus-redis",
            "annulus-engine",
            "annulus-conformance",
        ],
    ),
    ("annulus-cluster", &["annulus-engine", "annulus-net"]),
    ("annulus-node", &["annulus-engine", "annulus-net", "annulus-redis", "annulus-cluster"]),
    ("annulus-backup", &["annulus-engine", "annulus-net", "annulus-cluster", "annulus-node"]),
    ("annulus-tuning", &["annulus-engine"]),
    ("annulus-commit", &[]),
    ("annulus-admin", &["annulus-engine", "annulus-net", "annulus-node"]),
    ("annulus-config", &["annulus-engine", "annulus-net", "annulus-node", "annulus-tuning"]),
    ("annulus-arguments", &["annulus-net", "annulus-node", "annulus-config"]),
    (
        "annulus-server",
        &[
            "annulus-engine",
            "annulus-net",
            "annulus-cluster",
            "annulus-node",
            "annulus-backup",
            "annulus-tuning",
            "annulus-admin",
            "annulus-config",
        ],
    ),
    (
        "annulus",
        // The load generator is only a second program of the package.
        &[
            "annulus-engine",
            "annulus-net",
            "annulus-cluster",
            "annulus-node",
            "annulus-backup",
            "annulus-tuning",
            "annulus-admin",
            "annulus-config",
            "annulus-arguments",
            "annulus-server",
            "annulus-bench",
            "annulus-commit",
            "annulus-conformance",
            "annulus-client",
        ],
    ),
];

/// Places that may name the executor and the kernel interface. `bench/src/bare/` measures the kernel
/// without our drivers, whose overhead would otherwise be part of the limit.
const URING_PATHS: &[&str] = &["engine/src/driver/", "net/src/driver/", "bench/src/bare/"];

/// The sources of `annulus-net` and of the crates that it exports.
const NET_PATHS: &[&str] = &["net/src/", "net/wire/src/", "net/client/src/", "net/redis/src/"];

const NODE: &str = "cluster/node/src/";

/// The modules of the node, lowest layer first. A module may import only those of lower layers.
const NODE_LAYERS: &[&[&str]] = &[
    &["durable", "start", "timeouts", "units"],
    &["metadata", "metrics"],
    &["health"],
    &["commands", "lifecycle"],
    &["delivery", "peers"],
    &["accounting"],
    &["context"],
    &["forward", "ids"],
    &["replica"],
    &["membership"],
    // The struct in `lib.rs` that holds the state of all services.
    &["Replication"],
    &["operator"],
    &["requests"],
    &["anti_entropy"],
    &["frontend"],
    &["native", "redis"],
    &["event_loop"],
    &["compat", "internal"],
];

struct Source {
    /// From the workspace's root, with `/`.
    path: String,
    text: String,
}

impl Source {
    fn is_in(&self, paths: &[&str]) -> bool {
        paths.iter().any(|place| self.path.starts_with(place))
    }
}

fn root() -> PathBuf {
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest.ancestors().nth(2).expect("tests/tidy lies in the workspace").to_owned()
}

fn sources() -> Vec<Source> {
    let found = files("rs");
    assert!(found.len() > 50, "the sources are somewhere else");
    found
}

/// The files whose names end so.
fn files(ending: &str) -> Vec<Source> {
    let (root, mut found) = (root(), Vec::new());
    let mut dirs = vec![root.clone()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            if path.is_dir() {
                if name != "target" && !name.starts_with('.') {
                    dirs.push(path);
                }
            } else if path.extension().is_some_and(|extension| extension == ending) {
                let relative = path.strip_prefix(&root).unwrap().to_string_lossy().into_owned();
                found.push(Source { path: relative, text: fs::read_to_string(&path).unwrap() });
            }
        }
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    found
}

/// The text with comments and the insides of string literals blanked out, lines kept.
fn code_of(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut code = String::with_capacity(text.len());
    let mut at = 0;
    let blank = |code: &mut String, part: &[u8]| {
        code.extend(part.iter().map(|byte| if *byte == b'\n' { '\n' } else { ' ' }));
    };
    while at < bytes.len() {
        let rest = &bytes[at..];
        let skipped = if rest.starts_with(b"//") {
            rest.iter().position(|byte| *byte == b'\n').unwrap_or(rest.len())
        } else if rest.starts_with(b"/*") {
            find(rest, b"*/").map_or(rest.len(), |end| end + 2)
        } else if let Some(hashes) = raw_string(bytes, at) {
            let open = hashes + 2;
            let close = [&b"\""[..], &b"#".repeat(hashes)].concat();
            find(&rest[open..], &close).map_or(rest.len(), |end| open + end + close.len())
        } else if rest[0] == b'"' {
            string_len(rest)
        } else if rest.starts_with(b"'\\") {
            rest[2..].iter().skip(1).position(|byte| *byte == b'\'').map_or(1, |end| end + 4)
        } else if rest.starts_with(b"'\"'") {
            3
        } else {
            0
        };
        if skipped > 0 {
            blank(&mut code, &rest[..skipped]);
            at += skipped;
        } else {
            code.push(if rest[0].is_ascii() { char::from(rest[0]) } else { ' ' });
            at += 1;
        }
    }
    code
}

fn find(bytes: &[u8], wanted: &[u8]) -> Option<usize> {
    bytes.windows(wanted.len()).position(|window| window == wanted)
}

/// Number of hashes of the raw string that begins at `at`, if one does.
fn raw_string(bytes: &[u8], at: usize) -> Option<usize> {
    let after_word = at > 0 && (bytes[at - 1].is_ascii_alphanumeric() || bytes[at - 1] == b'_');
    if bytes[at] != b'r' || (after_word && bytes[at - 1] != b'b') {
        return None;
    }
    let hashes = bytes[at + 1..].iter().take_while(|byte| **byte == b'#').count();
    (bytes.get(at + 1 + hashes) == Some(&b'"')).then_some(hashes)
}

fn string_len(bytes: &[u8]) -> usize {
    let mut at = 1;
    while at < bytes.len() && bytes[at] != b'"' {
        at += if bytes[at] == b'\\' { 2 } else { 1 };
    }
    (at + 1).min(bytes.len())
}

/// Line numbers, from 1, on which the code has `word` as a whole word.
fn lines_with(code: &str, word: &str) -> Vec<usize> {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let has = |line: &str| {
        line.match_indices(word).any(|(at, found)| {
            let before = line[..at].chars().next_back();
            let after = line[at + found.len()..].chars().next();
            let goes_on_before = before.is_some_and(is_word) && word.starts_with(is_word);
            let goes_on_after = after.is_some_and(is_word) && word.ends_with(is_word);
            !goes_on_before && !goes_on_after
        })
    };
    code.lines().enumerate().filter(|(_, line)| has(line)).map(|(index, _)| index + 1).collect()
}

/// Everything found of what must not be there, one line each.
fn violations(
    chosen: impl Fn(&Source) -> bool,
    words: &[&str],
    allowed: impl Fn(&Source, usize) -> bool,
) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources().iter().filter(|source| chosen(source)) {
        let code = code_of(&source.text);
        for word in words {
            for line in lines_with(&code, word) {
                if !allowed(source, line) {
                    found.push(format!("{}:{line}: {word}", source.path));
                }
            }
        }
    }
    found
}

fn assert_none(rule: &str, found: &[String]) {
    assert!(found.is_empty(), "{rule}:\n{}", found.join("\n"));
}

fn manifest(path: &str) -> toml::Table {
    let text = fs::read_to_string(root().join(path)).unwrap();
    text.parse().unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn member_manifests() -> Vec<(String, toml::Table)> {
    let workspace = manifest("Cargo.toml");
    let members = workspace["workspace"]["members"].as_array().unwrap();
    let mut manifests = vec![("Cargo.toml".to_owned(), workspace.clone())];
    for member in members {
        let path = format!("{}/Cargo.toml", member.as_str().unwrap());
        manifests.push((path.clone(), manifest(&path)));
    }
    manifests
}

/// Dependencies of all kinds, by the table they stand in.
fn dependencies(manifest: &toml::Table) -> Vec<(String, String, toml::Value)> {
    let mut found = Vec::new();
    for table in ["dependencies", "dev-dependencies", "build-dependencies"] {
        if let Some(entries) = manifest.get(table).and_then(toml::Value::as_table) {
            found.extend(
                entries.iter().map(|(name, how)| (table.to_owned(), name.clone(), how.clone())),
            );
        }
    }
    found
}

fn package_name(manifest: &toml::Table) -> String {
    manifest["package"]["name"].as_str().unwrap().to_owned()
}

#[test]
fn crates_depend_downwards_only() {
    let layers: BTreeMap<_, _> = LAYERS.iter().copied().collect();
    let mut found = Vec::new();
    for (path, manifest) in member_manifests() {
        let Some(allowed) = layers.get(package_name(&manifest).as_str()) else { continue };
        for (table, name, _) in dependencies(&manifest) {
            if name.starts_with("annulus") && !allowed.contains(&name.as_str()) {
                found.push(format!("{path}: {table}: {name}"));
            }
        }
    }
    assert_none("a crate may use only what lies below it", &found);
}

/// A lock file lists what any feature or target needs, so the result is an upper bound.
#[test]
fn clients_build_neither_the_engine_nor_zstd() {
    // The lock file of the workspace mixes the dependencies of a member with those of its tests.
    let mut members = BTreeMap::new();
    for (_, manifest) in member_manifests() {
        let built = dependencies(&manifest).into_iter().filter(|it| it.0 != "dev-dependencies");
        members.insert(package_name(&manifest), built.map(|it| it.1).collect::<Vec<_>>());
    }
    for (path, client) in
        [("Cargo.lock", "annulus-client"), ("net/python/Cargo.lock", "annulus-python")]
    {
        let mut uses: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for package in manifest(path)["package"].as_array().unwrap() {
            let entries = package.get("dependencies").and_then(toml::Value::as_array);
            // An entry is a name, followed by a version if the file contains several.
            let names =
                entries.into_iter().flatten().filter_map(|it| it.as_str()?.split(' ').next());
            let name = package["name"].as_str().unwrap().to_owned();
            uses.entry(name).or_default().extend(names.map(str::to_owned));
        }
        uses.extend(members.clone());
        let (mut built, mut unvisited) = (BTreeSet::new(), vec![client]);
        while let Some(name) = unvisited.pop() {
            if built.insert(name) {
                unvisited.extend(uses.get(name).into_iter().flatten().map(String::as_str));
            }
        }
        assert!(built.contains("annulus-model") && built.contains("aws-lc-sys"), "{built:?}");
        for name in ["annulus-engine", "zstd-sys", "glommio", "io-uring", "mlua"] {
            assert!(!built.contains(name), "{path}: {client} builds {name}");
        }
    }
}

#[test]
fn executor_dependency_is_limited_to_driver_crates() {
    for (path, manifest) in member_manifests() {
        let name = package_name(&manifest);
        for (_, dependency, how) in dependencies(&manifest) {
            if dependency != "glommio" && dependency != "io-uring" {
                continue;
            }
            let allowed = ["annulus-engine", "annulus-net"].contains(&name.as_str())
                || (name == "annulus-bench" && dependency == "io-uring");
            assert!(allowed, "{path}: {dependency}");
            let optional = how.get("optional").and_then(toml::Value::as_bool);
            assert_eq!(optional, Some(true), "{path}: {dependency} must be optional");
        }
    }
}

#[test]
fn dependency_versions_and_reasons_are_in_the_workspace() {
    let mut found = Vec::new();
    for (path, manifest) in member_manifests() {
        for (table, name, how) in dependencies(&manifest) {
            if how.get("workspace").and_then(toml::Value::as_bool) != Some(true) {
                found.push(format!("{path}: {table}: {name} has a version of its own"));
            }
        }
    }
    let text = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let section = text.split("[workspace.dependencies]").nth(1).unwrap();
    let section = section.split("\n[").next().unwrap();
    for line in section.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let name = line.split([' ', '=']).next().unwrap();
        if name.starts_with("annulus") {
            if !line.contains("default-features = false") {
                found.push(format!("Cargo.toml: {name} needs default-features = false"));
            }
        } else if line.rsplit_once('#').is_none_or(|(_, reason)| reason.trim().len() < 10) {
            found.push(format!("Cargo.toml: {name} has no reason beside it"));
        }
    }
    assert_none("one place for versions and reasons", &found);
}

#[test]
fn drivers_and_packages_state_the_version_of_the_workspace() {
    let workspace = manifest("Cargo.toml");
    let version = workspace["workspace"]["package"]["version"].as_str().unwrap();
    for (path, before, after) in [
        ("net/python/Cargo.toml", "\nversion = \"", '"'),
        ("net/java/pom.xml", "<version>", '<'),
        ("tuning/package/kubernetes.yaml", "/annulus:", '\n'),
    ] {
        let text = fs::read_to_string(root().join(path)).unwrap();
        let stated = text.split(before).nth(1).and_then(|rest| rest.split(after).next());
        assert_eq!(stated, Some(version), "{path}");
    }
}

#[test]
fn executor_and_io_uring_appear_only_in_allowed_files() {
    let found = violations(
        |source| !source.is_in(URING_PATHS) && !source.is_in(&["bench/rivals/"]),
        &["glommio", "io_uring"],
        |_, _| false,
    );
    assert_none("only drivers and the start-up know what drives us", &found);
}

#[test]
fn pure_crates_use_no_clock_randomness_or_io() {
    let words = [
        "Instant::now",
        "SystemTime",
        "std::fs",
        "std::net",
        "std::thread",
        "std::time",
        "async",
        "rand",
        "unsafe",
    ];
    let found = violations(|source| source.is_in(&["cluster/src/"]), &words, |_, _| false);
    assert_none("cluster is state machines", &found);
}

#[test]
fn net_opens_no_file_and_awaits_only_in_allowed_files() {
    let found = violations(
        |source| source.is_in(NET_PATHS) && !source.is_in(&["net/src/driver/"]),
        &["std::fs", "SystemTime::now", "Instant::now"],
        // The blocking client is its own runtime, in its own threads.
        |source, _| source.is_in(&["net/client/src/client/"]),
    );
    assert_none("net's logic is sans-I/O", &found);
    let paths = ["net/src/driver/", "net/client/src/client.rs", "net/client/src/client/"];
    let found = violations(
        |source| source.is_in(NET_PATHS) && !source.is_in(&paths),
        &["async", "await"],
        |_, _| false,
    );
    assert_none("net awaits in the client and the I/O drivers only", &found);
}

#[test]
fn engine_uses_no_sockets_clocks_or_files() {
    let found = violations(
        |source| {
            source.is_in(&["engine/src/", "engine/model/"])
                && !source.is_in(&["engine/src/driver/"])
        },
        &["std::net", "std::fs", "std::thread", "Instant::now", "SystemTime", "thread_rng"],
        |_, _| false,
    );
    assert_none("the engine sees the world through Disk and Runtime", &found);
}

#[test]
fn net_and_cluster_import_only_allowed_lower_modules() {
    let mut found = Vec::new();
    for source in sources() {
        let allowed: &[(&str, &[&str])] = if source.is_in(&["net/src/driver/", "net/src/compat.rs"])
        {
            continue;
        } else if source.is_in(&["net/src/"]) {
            &[("annulus_engine", &["model"])]
        } else if source.is_in(&["cluster/src/"]) {
            &[("annulus_engine", &["model"]), ("annulus_net", &["wire"])]
        } else {
            continue;
        };
        for (index, line) in code_of(&source.text).lines().enumerate() {
            for (name, modules) in allowed {
                for (at, _) in line.match_indices(&format!("{name}::")) {
                    let rest = &line[at + name.len() + 2..];
                    if !modules.iter().any(|module| rest.starts_with(module)) {
                        found.push(format!("{}:{}: {}", source.path, index + 1, line.trim()));
                    }
                }
            }
        }
    }
    assert_none("a crate uses of the lower ones what its layer allows", &found);
}

#[test]
fn node_modules_import_only_lower_layers() {
    let layer_of = |name: &str| NODE_LAYERS.iter().position(|layer| layer.contains(&name));
    let (mut count, mut found) = (0, Vec::new());
    for source in sources() {
        let Some(path) = source.path.strip_prefix(NODE) else { continue };
        if path == "lib.rs"
            || path.starts_with("compat")
            || path.split('/').any(|part| ["tests", "tests.rs"].contains(&part))
        {
            continue;
        }
        let module = path.split(['/', '.']).next().unwrap();
        let own = layer_of(module).unwrap_or_else(|| panic!("add `{module}` to NODE_LAYERS"));
        let code = code_of(&source.text);
        let code = code.split("#[cfg(test)]\nmod tests {").next().unwrap();
        for rest in code.split("crate::").skip(1) {
            let name = rest.split(|it: char| !it.is_alphanumeric() && it != '_').next().unwrap();
            count += 1;
            // A name that `lib.rs` re-exports has no layer, so it is reported too.
            if ![module, "compat"].contains(&name)
                && layer_of(name).is_none_or(|layer| layer >= own)
            {
                found.push(format!("{}: crate::{name}", source.path));
            }
        }
    }
    assert!(count > 300, "{count} imports");
    assert_none("imports from the same or a higher layer", &found);
}

/// The services reach the Redis port only through the trait `Extension`.
#[test]
fn services_and_the_native_port_do_not_name_redis() {
    let folders = ["requests", "membership", "anti_entropy", "replica", "native"];
    let (mut count, mut found) = (0, Vec::new());
    for source in sources() {
        let Some(path) = source.path.strip_prefix(NODE) else { continue };
        if folders.contains(&path.split(['/', '.']).next().unwrap()) {
            count += 1;
            let lines = source.text.lines().zip(1..);
            let named = lines.filter(|(line, _)| line.to_lowercase().contains("redis"));
            found.extend(named.map(|(_, number)| format!("{}:{number}", source.path)));
        }
    }
    assert!(count > 100, "{count} files");
    assert_none("lines that name Redis", &found);
}

/// A service keeps its state and the results of its tasks in its own folder.
#[test]
fn shared_context_does_not_grow() {
    let text = |path: &str| fs::read_to_string(root().join(NODE).join(path)).unwrap();
    let modules = lines_with(&code_of(&text("context.rs")), "mod").len();
    assert!(modules <= 27, "`context/` has {modules} modules");
    let items = syn::parse_file(&text("context/done.rs")).unwrap().items;
    let variants = items.iter().find_map(|item| match item {
        syn::Item::Enum(it) if it.ident == "Done" => Some(it.variants.len()),
        _ => None,
    });
    assert!(variants.unwrap() <= 10, "implement `ServiceResult` instead of extending `Done`");
}

#[test]
fn node_uses_no_threads_sockets_clocks_or_files() {
    let words = [
        "std::thread",
        "TcpListener",
        "TcpStream",
        "UdpSocket",
        "ToSocketAddrs",
        "std::fs",
        "Instant::now",
        "SystemTime::now",
        "tokio",
        "axum",
        "object_store",
    ];
    // Released functions that only the program calls: one resolves host names, the other reads `/proc`.
    let blocking = ["cluster/node/src/metadata/members.rs", "cluster/node/src/metrics/process.rs"];
    let found = violations(
        |source| source.is_in(&[NODE, "net/redis/src/"]),
        &words,
        |source, _| source.is_in(&blocking),
    );
    assert_none("the node uses only Disk and Runtime", &found);
}

#[test]
fn simulator_does_not_import_the_program() {
    let found = violations(
        |source| source.is_in(&["tests/src/", "tests/simulation/"]),
        &["annulus::"],
        |_, _| false,
    );
    assert_none("the simulator imports annulus_node and annulus_backup", &found);
}

#[test]
fn source_files_start_with_a_module_comment() {
    let found: Vec<String> = sources()
        .into_iter()
        .filter(|source| {
            let first = source.text.lines().next().unwrap_or("");
            !first.starts_with("//! ") || first.len() < 20
        })
        .map(|source| source.path)
        .collect();
    assert_none("files without a //! sentence", &found);
}

#[test]
fn sources_have_no_todo_ignore_or_allow() {
    let words = ["todo!", "unimplemented!", "#[ignore", "#[allow(", "#![allow(", "dbg!"];
    // Compiled into each bench, which uses a part of it: what is unused differs from one to the
    // next, and `expect` would fail where nothing is.
    let shared = ["bench/benches/common/"];
    // `.ci/run full` runs every ignored test. These are the reasons why `cargo test` may leave one out.
    let is_extended_test = |source: &Source, line: usize| {
        let text = source.text.lines().nth(line - 1).unwrap().trim();
        let reason = text.strip_prefix("#[ignore = \"").and_then(|it| it.strip_suffix("\"]"));
        reason.is_some_and(|it| {
            ["slow", "measures real time"].contains(&it) || it.starts_with("needs ")
        })
    };
    let found = violations(|source| !source.is_in(&shared), &words, is_extended_test);
    assert_none("forbidden", &found);
}

/// Words of our own for what the literature has a word for: placement group, broadcast, suspect, option, shard
/// server, health, schema, fallback replica, rebuild, scenario.
#[test]
fn code_and_docs_use_standard_terms() {
    let words = [
        "octant",
        "rumour",
        "accus",
        "knob",
        "pump",
        "vitals",
        "catalogue",
        "stand-in",
        "guest",
        " story",
        "_story",
    ];
    // Names that dashboards know stay.
    let public = ["gossip_rumours", "gossip_accusations", "catalogue_base64", "\"story\""];
    // The upgrade notes and the log targets name items of the first release.
    let first_release =
        ["annulus::pump", "pumpoptions", "pump::set_catalogue", "::catalogue", "adopt_catalogue"];
    let mut found = Vec::new();
    for source in files("rs").iter().chain(&files("md")) {
        let may_name_them =
            ["docs/operating/upgrade.md", "src/config/logging/levels.rs"].contains(&&*source.path);
        for (index, line) in source.text.lines().enumerate() {
            let names = public.iter().chain(first_release.iter().filter(|_| may_name_them));
            let line = names.fold(line.to_lowercase(), |line, name| line.replace(name, ""));
            let old = words.iter().filter(|word| line.contains(**word));
            found.extend(old.map(|word| format!("{}:{}: {word}", source.path, index + 1)));
        }
    }
    found.retain(|line| !line.starts_with("tests/tidy/main.rs"));
    // Released paths keep their names.
    let aliases = ["src/lib.rs:", "tests/processes/released_paths.rs:"];
    found.retain(|line| !aliases.iter().any(|file| line.starts_with(file)));
    assert_none("not the field's words", &found);
}

/// Words that no identifier may contain: each has a standard term, such as send, receive, request,
/// reply, options, error, boot epoch or prefetch.
const RETIRED_WORDS: &str = "ask asked asker asking asks chance diary door doors facts \
    farewell farewells foresee foreseen hear heard hearing hears hopeful hopeless judge judgement \
    judges life lives mend mended mending nudge nudged said say says seat seats slanderer \
    standing steward stranger strangers tell telling tells told trouble troubles unasked unquiet \
    vain wish wishes";

/// Names that no type may have, because they do not identify its subject.
const RETIRED_TYPES: &[&str] =
    &["Book", "Cut", "Look", "Made", "More", "Place", "Places", "Question", "Which", "Whole"];

/// Released names that cannot have an alias. `.name` allows only an access, `name:` only a
/// declaration or initializer, and `name=` only a log field.
const RELEASED_NAMES: &[&str] = &[
    // Public fields and metrics.
    ".door door: .facts facts: .life life: .said said: .standing standing: .chance chance: ask:",
    "asked_again keys_mended life_after life_first",
    // Enum variants.
    "Ask KeyAsk KeySaid Life Mend Mended Stranger",
    // Methods of the trait `admin::Source`.
    "ask( ask_status",
    // Log fields.
    "said= trouble=",
];

/// The lower-case words of an identifier in snake case or camel case.
fn words_of(identifier: &str) -> Vec<String> {
    let (mut spaced, mut previous) = (String::new(), '_');
    for letter in identifier.chars() {
        if letter.is_ascii_uppercase() && previous.is_ascii_lowercase() {
            spaced.push('_');
        }
        spaced.push(letter.to_ascii_lowercase());
        previous = letter;
    }
    spaced.split('_').map(str::to_owned).collect()
}

/// The identifiers with a retired name, each with its line number. Hidden aliases, deprecated
/// wrappers and the names of test functions are exempt.
fn retired_identifiers(text: &str) -> Vec<(usize, String)> {
    let released: BTreeSet<&str> = RELEASED_NAMES.iter().flat_map(|it| it.split(' ')).collect();
    let retired: BTreeSet<&str> = RETIRED_WORDS.split(' ').collect();
    let (mut found, mut is_exempt) = (Vec::new(), false);
    for (index, line) in code_of(text).lines().map(str::trim).enumerate() {
        if line.starts_with("#[") {
            let marks = ["#[test]", "#[tokio::test", "#[deprecated"];
            is_exempt |= marks.iter().any(|mark| line.starts_with(mark));
            continue;
        }
        let is_alias = line.starts_with("pub use ") && line.contains(" as ");
        if is_alias || (line.contains("fn ") && std::mem::take(&mut is_exempt)) {
            continue;
        }
        let mut at = 0;
        for name in line.split(|it: char| !it.is_ascii_alphanumeric() && it != '_') {
            let (before, after) = (&line[..at], &line[at + name.len()..]);
            at += name.len() + 1;
            let is_type = ["struct ", "enum ", "type "].iter().any(|it| before.ends_with(it));
            let is_retired = words_of(name).iter().any(|word| retired.contains(word.as_str()))
                || (is_type && RETIRED_TYPES.contains(&name));
            let previous = before.chars().next_back().unwrap_or(' ');
            let next = after.trim_start().chars().next().unwrap_or(' ');
            let forms = [name.to_owned(), format!("{previous}{name}"), format!("{name}{next}")];
            let is_released = !is_type
                && !before.ends_with("let ")
                && forms.iter().any(|form| released.contains(form.as_str()));
            if is_retired && !is_released {
                found.push((index + 1, name.to_owned()));
            }
        }
    }
    found
}

#[test]
fn identifiers_use_standard_terms() {
    let released = ["tests/released/programs/", "tests/processes/released_paths.rs"];
    let mut found = Vec::new();
    for source in sources().iter().filter(|source| !source.is_in(&released)) {
        let names = retired_identifiers(&source.text).into_iter();
        found.extend(names.map(|(line, name)| format!("{}:{line}: {name}", source.path)));
    }
    assert_none("identifiers with a retired word", &found);
}

#[test]
fn retired_word_scanner_exempts_only_released_forms() {
    let text = "struct Place;\nlet life = hello.life;\nfn tell_all(task: Task, it: DoorTls) {}\n\
        #[deprecated]\npub fn foresee() {}\npub use self::Rng as Chance;\nlet said = 1; // told";
    let expected = [(1, "Place"), (2, "life"), (3, "tell_all"), (3, "DoorTls"), (7, "said")];
    assert_eq!(retired_identifiers(text), expected.map(|(line, name)| (line, name.to_owned())));
}

/// The functions and type aliases that may have text as their error, by file: their signatures
/// are released, or they implement or name such a signature.
const RELEASED_TEXT_ERRORS: &[(&str, &str)] = &[
    ("bench/src/annulus.rs", "new check_sizes receive"),
    ("bench/src/annulus/batches.rs", "check_sizes receive"),
    ("bench/src/bare/echo.rs", "receive"),
    ("bench/src/etcd.rs", "receive"),
    ("bench/src/items.rs", "receive"),
    ("bench/src/keys.rs", "from_str"),
    ("bench/src/load/driver/calls.rs", "receive"),
    ("bench/src/memcached.rs", "receive"),
    ("bench/src/page.rs", "runs_of"),
    ("bench/src/resp.rs", "receive"),
    ("bench/src/resp/wait.rs", "receive"),
    ("bench/src/target.rs", "check_sizes receive Parsed receive"),
    ("cluster/node/src/commands.rs", "check_snapshot_name"),
    ("cluster/node/src/commands/change.rs", "apply"),
    ("cluster/node/src/commands/finalize.rs", "agree"),
    ("cluster/node/src/commands/ring.rs", "answer"),
    ("cluster/node/src/compat/commands.rs", "parse parse apply_named_to_namespaces"),
    ("cluster/node/src/context/admin.rs", "AdminJob Vote Recalled apply"),
    ("cluster/node/src/metadata/members.rs", "resolve"),
    ("cluster/node/src/metadata/namespaces/level.rs", "from_str"),
    ("cluster/node/src/metadata/upgrade.rs", "check"),
    ("cluster/node/src/units.rs", "from_str from_str from_str"),
    ("engine/src/driver/executor.rs", "start_shard"),
    ("engine/src/identity.rs", "copies"),
    ("engine/src/tables/edit.rs", "decode"),
    ("engine/src/tables/layout.rs", "apply"),
    ("net/client/src/client/types.rs", "from_str"),
    ("net/wire/src/address.rs", "of_server"),
    ("net/wire/src/fields.rs", "from_str from_str"),
    ("src/admin/source.rs", "ready"),
    ("src/config/boots.rs", "decode load save"),
    ("src/config/cluster_key.rs", "read_secret read"),
    ("src/config/lib.rs", "resolve cluster_key check_room engine_options budget"),
    ("src/config/changes.rs", "set changed_by"),
    ("src/config/flags.rs", "from_str from_str from_str from_toml over_file"),
    ("src/config/logging.rs", "set_levels start audit_to"),
    ("src/server/lib.rs", "Thread"),
    ("src/server/node.rs", "ready"),
    ("src/server/services.rs", "apply"),
];

/// The functions and type aliases with a `Result` whose error is `String` or `(Status, String)`.
/// A `Result` elsewhere is reported with the name of the preceding item. Unit tests are exempt.
fn text_errors(text: &str) -> Vec<String> {
    let code = code_of(text);
    let code = code.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let mut found = Vec::new();
    for (at, _) in code.match_indices("Result<") {
        let (mut depth, mut arguments) = (0, vec![String::new()]);
        for letter in code[at + "Result<".len()..].replace("->", "").chars() {
            match letter {
                '>' if depth == 0 => break,
                ',' if depth == 0 => arguments.push(String::new()),
                _ if letter.is_whitespace() => {}
                _ => {
                    depth += i32::from("<([".contains(letter)) - i32::from(">)]".contains(letter));
                    arguments.last_mut().unwrap().push(letter);
                }
            }
        }
        if arguments.get(1).is_some_and(|error| error == "String" || error == "(Status,String)") {
            let words: Vec<&str> = code[..at].split_whitespace().collect();
            let is_item = |pair: &&[&str]| ["fn", "type", "struct", "enum"].contains(&pair[0]);
            let item = words.windows(2).rfind(is_item).map_or("", |pair| pair[1]);
            found.push(item.split(['(', '<']).next().unwrap().to_owned());
        }
    }
    found
}

#[test]
fn errors_are_types_except_in_released_signatures() {
    let is_test =
        |source: &&Source| source.path.split('/').any(|part| part == "tests" || part == "tests.rs");
    let mut released: BTreeMap<_, _> = RELEASED_TEXT_ERRORS.iter().copied().collect();
    let mut found = Vec::new();
    for source in sources().iter().filter(|source| !is_test(source)) {
        let allowed = released.remove(source.path.as_str()).unwrap_or("");
        let items = text_errors(&source.text).join(" ");
        if items != allowed {
            found.push(format!("{}: found `{items}`, allowed `{allowed}`", source.path));
        }
    }
    found.extend(released.keys().map(|path| format!("{path}: the file is gone")));
    assert_none("errors that are text; define an error type", &found);
}

#[test]
fn text_error_scanner_finds_only_the_error_argument() {
    let text = "fn a() -> Result<Vec<(u8, String)>, Error> {}\nfn b<T>() -> Result<\n[T; 2],\nString,\n> {}\n\
        type C = Box<Result<fn() -> u8, (Status, String)>>;\nfn d() -> io::Result<String> {}\n\
        struct E { e: Result<(), String> }\n#[cfg(test)]\nmod tests { fn f() -> Result<(), String> {} }";
    assert_eq!(text_errors(text), ["b", "C", "E"]);
}

/// One way to lay out a folder, so that nobody has to look in two places.
#[test]
fn modules_do_not_use_mod_rs() {
    let found: Vec<String> = sources()
        .into_iter()
        .map(|source| source.path)
        // Beside it, cargo would take it for a bench.
        .filter(|path| path.ends_with("/mod.rs") && !path.starts_with("bench/benches/"))
        .collect();
    assert_none("`foo/mod.rs` instead of `foo.rs`", &found);
}

#[test]
fn markdown_links_point_to_existing_files() {
    let root = root();
    let (mut found, mut count) = (Vec::new(), 0);
    for page in files("md") {
        let folder = Path::new(&page.path).parent().unwrap();
        for link in page.text.split("](").skip(1) {
            let target = link.split([')', '#', ' ']).next().unwrap();
            if target.is_empty() || target.contains(':') {
                continue;
            }
            count += 1;
            if !root.join(folder).join(target).exists() {
                found.push(format!("{}: {target}", page.path));
            }
        }
    }
    assert!(count > 100, "the pages are somewhere else");
    assert_none("links that lead nowhere", &found);
}

#[test]
fn net_has_no_unsafe_outside_its_drivers() {
    let found = violations(
        |source| source.is_in(NET_PATHS) && !source.is_in(&["net/src/driver/"]),
        &["unsafe"],
        // It declares one function of the C library.
        |source, _| source.path == "net/client/src/client/c_library.rs",
    );
    assert_none("unsafe outside net's drivers", &found);
}

#[test]
fn scanner_ignores_comments_and_literals() {
    let text =
        "let a = \"todo!\"; // todo!\n/* todo! */ let b = r#\"todo!\"#; let c = '\"'; todo!()";
    assert_eq!(lines_with(&code_of(text), "todo!"), [2]);
    assert!(lines_with("use strand::x;", "rand").is_empty());
    assert_eq!(lines_with("let q = '\\n'; rand()", "rand"), [1]);
}
