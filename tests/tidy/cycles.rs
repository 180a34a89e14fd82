//! The rule against import cycles: whoever reads a module has to know the siblings below it, and none above.
//!
//! The modules of one folder are siblings. A module imports a sibling if it, or a module within it,
//! names a path from `crate` or `super` that leads into the sibling. A module may use the items of its
//! parents, including those that they re-export.

use std::collections::{BTreeMap, BTreeSet};

use crate::{Source, assert_none, code_of, sources};

/// The cycles that remain to be removed, each as its folder and its members. Do not add to the list.
const KNOWN_CYCLES: &[&str] = &[
    "cluster/backup/src/: destination settings",
    "cluster/backup/src/: target upload",
    "cluster/node/src/commands/: change error recovery",
    "cluster/node/src/metadata/: namespaces secret users",
    "cluster/node/src/requests/feed/: cursor history present",
    "cluster/src/message/: codec keys",
    "cluster/src/repair/: merkle reading",
    "engine/src/driver/: executor fallback files ledger task_queue uring",
    "engine/src/log/: large prepare state task wait writer",
    "engine/src/log/: loss replay",
    "engine/src/sstable/: pages rebuild resident table",
    "engine/src/tables/: arcs layout",
    "net/python/src/: arguments errors keys values",
    "net/client/src/client/: connect fork link map nodes order pool workers",
    "net/src/driver/: connection connections tcp",
    "net/src/server_connection/: deadlines replies",
    "net/wire/src/: batch changes hello operation plain range request response scan",
    "src/cli/: admin data handover import lines login range remote user wait",
    "src/cli/import/: artifacts warnings",
];

/// Modules that are outside of the order. `compat` wraps the modules that re-export it under the
/// released paths, and the simulated disk and runtime serve the tests of every module.
const UNORDERED: &[&str] = &["compat", "sim"];

/// The segments of a path, from the root of its crate.
type ModulePath = Vec<String>;

/// What a file refers to.
#[derive(Default)]
struct Scanned {
    /// The paths that its code names outside of tests.
    paths: Vec<ModulePath>,
    /// Its child modules that only tests compile.
    test_modules: Vec<ModulePath>,
}

/// Splits code into words, `::`, and other single characters.
fn tokens_of(code: &str) -> Vec<&str> {
    let (mut tokens, mut rest) = (Vec::new(), code.trim_start());
    while !rest.is_empty() {
        let word = rest.find(|it: char| !it.is_alphanumeric() && it != '_').unwrap_or(rest.len());
        let length = if rest.starts_with("::") { 2 } else { word.max(1) };
        tokens.push(&rest[..length]);
        rest = rest[length..].trim_start();
    }
    tokens
}

/// Reads the path or the tree of a `use` at the start of `tokens`. Returns the remaining tokens.
fn read_paths<'a>(
    mut tokens: &'a [&'a str],
    mut path: ModulePath,
    paths: &mut Vec<ModulePath>,
) -> &'a [&'a str] {
    while let [segment, rest @ ..] = tokens {
        tokens = rest;
        match *segment {
            "{" => loop {
                match tokens {
                    ["}", rest @ ..] => return rest,
                    [",", rest @ ..] | ["as", _, rest @ ..] => tokens = rest,
                    _ => tokens = read_paths(tokens, path.clone(), paths),
                }
            },
            "crate" => path.clear(),
            "super" => drop(path.pop()),
            name => path.push(name.to_owned()),
        }
        let ["::", rest @ ..] = tokens else { break };
        tokens = rest;
    }
    paths.push(path);
    tokens
}

fn scan(module: &[String], text: &str) -> Scanned {
    let code = code_of(text);
    let all = tokens_of(&code);
    let (mut tokens, mut scanned) = (&all[..], Scanned::default());
    // For each open brace: the module inside it, and whether only tests compile that.
    let mut scopes = vec![(module.to_vec(), false)];
    let mut is_test_item = false;
    while let [first, rest @ ..] = tokens {
        let (module, is_test) = scopes.last().expect("braces are balanced");
        let is_test = *is_test || is_test_item;
        let child = |name: &str| [module, &[name.to_owned()][..]].concat();
        tokens = match tokens {
            ["#", "[", "cfg", "(", "test", ")", "]", rest @ ..] => {
                is_test_item = true;
                rest
            }
            // A visibility imports nothing.
            ["pub", "(", "in", rest @ ..] => read_paths(rest, Vec::new(), &mut Vec::new()),
            ["crate" | "super", "::", ..] => {
                let mut paths = Vec::new();
                let rest = read_paths(tokens, module.clone(), &mut paths);
                scanned.paths.extend(paths.into_iter().filter(|_| !is_test));
                rest
            }
            ["mod", name, ";", ..] if is_test => {
                scanned.test_modules.push(child(name));
                rest
            }
            ["mod", name, "{", rest @ ..] => {
                scopes.push((child(name), is_test));
                is_test_item = false;
                rest
            }
            ["'", "{" | "}", "'", rest @ ..] => rest,
            _ => {
                match *first {
                    "{" => scopes.push((module.clone(), is_test)),
                    "}" => drop(scopes.pop()),
                    _ => {}
                }
                is_test_item &= !["{", "}", ";", ","].contains(first);
                rest
            }
        };
    }
    scanned
}

/// The cycles among the files of the crate in this folder, in the form of [`KNOWN_CYCLES`].
fn cycles_in(root: &str, files: &[&Source]) -> BTreeSet<String> {
    let mut modules = BTreeMap::new();
    for file in files {
        let name = file.path[root.len()..].trim_end_matches(".rs");
        let segments = name.split('/').filter(|_| name != "lib");
        let module: ModulePath = segments.map(str::to_owned).collect();
        modules.insert(module.clone(), scan(&module, &file.text));
    }
    let tests: Vec<_> = modules.values().flat_map(|it| it.test_modules.clone()).collect();
    modules.retain(|module, _| {
        !tests.iter().any(|test| module.starts_with(test))
            && !module.iter().any(|name| UNORDERED.contains(&name.as_str()))
    });
    let mut imports: BTreeMap<&[String], BTreeSet<&[String]>> = BTreeMap::new();
    for (module, scanned) in &modules {
        for path in &scanned.paths {
            // Where the two paths part, they name siblings, unless the target is an item of a parent.
            if let Some(at) = module.iter().zip(path).position(|(own, other)| own != other)
                && modules.contains_key(&path[..=at])
            {
                imports.entry(&module[..=at]).or_default().insert(&path[..=at]);
            }
        }
    }
    let reachable: BTreeMap<_, _> =
        imports.keys().map(|module| (*module, reachable_from(module, &imports))).collect();
    let mut cycles = BTreeSet::new();
    for (module, others) in reachable.iter().filter(|(module, others)| others.contains(*module)) {
        let at = module.len() - 1;
        let leads_back =
            |other: &&&[String]| reachable.get(*other).is_some_and(|it| it.contains(module));
        let members: Vec<&str> = others.iter().filter(leads_back).map(|it| &*it[at]).collect();
        let folder: String = module[..at].iter().flat_map(|name| [name, "/"]).collect();
        cycles.insert(format!("{root}{folder}: {}", members.join(" ")));
    }
    cycles
}

fn reachable_from<'a>(
    module: &'a [String],
    imports: &BTreeMap<&'a [String], BTreeSet<&'a [String]>>,
) -> BTreeSet<&'a [String]> {
    let (mut reached, mut pending) = (BTreeSet::new(), vec![module]);
    while let Some(module) = pending.pop() {
        pending.extend(imports.get(module).into_iter().flatten().filter(|it| reached.insert(**it)));
    }
    reached
}

#[test]
fn sibling_modules_have_no_import_cycles() {
    let sources = sources();
    let roots = sources.iter().filter_map(|source| source.path.strip_suffix("lib.rs"));
    let roots: Vec<&str> =
        roots.filter(|it| it.ends_with('/') && !it.starts_with("tests/")).collect();
    assert!(
        ["src/server/", "cluster/backup/src/"].iter().all(|it| roots.contains(it)),
        "{roots:?}"
    );
    let root_of = |source: &Source| roots.iter().filter(|root| source.is_in(&[root])).max();
    let mut cycles = BTreeSet::new();
    for root in &roots {
        let files: Vec<&Source> = sources.iter().filter(|it| root_of(it) == Some(root)).collect();
        cycles.extend(cycles_in(root, &files));
    }
    let outdated = KNOWN_CYCLES.iter().filter(|known| !cycles.remove(**known));
    let mut found: Vec<_> = outdated.map(|it| format!("remove from KNOWN_CYCLES: {it}")).collect();
    found.extend(cycles);
    assert_none("modules that import each other", &found);
}

#[test]
fn cycle_scanner_reports_only_the_members_of_a_cycle() {
    let cycles = |files: &[(&str, &str)]| -> Vec<String> {
        let source = |(path, text): &(&str, &str)| Source {
            path: format!("src/{path}.rs"),
            text: (*text).to_owned(),
        };
        let files: Vec<Source> = files.iter().map(source).collect();
        cycles_in("src/", &files.iter().collect::<Vec<_>>()).into_iter().collect()
    };
    let nested = [
        ("above", "use crate::a::A;"),
        ("a", "use crate::{below as other, b::{self, B},};"),
        ("b", ""),
        ("b/x", "fn f() { super::y::g::<u8>('}'); super::super::a::h(); }"),
        ("b/y", "mod inline { use super::super::{Item, x::*}; }"),
        ("b/z", "use super::Item; use crate::b::x;"),
        ("below", "use crate::c;"),
        ("c", "use super::d::D;"),
        ("d", "#[cfg(test)]\nuse crate::a;\nuse crate::c::C;"),
    ];
    assert_eq!(cycles(&nested), ["src/: a b", "src/: c d", "src/b/: x y"]);
    let exempt = [
        "// crate::a\nconst B: &str = \"crate::a\";",
        "pub(in crate::a) fn f() {}",
        "mod inline { use super::a; }",
        "#[cfg(test)]\nmod tests { fn f() {} use crate::a; }",
        "#[cfg(test)]\npub(crate) mod child;",
    ];
    for text in exempt {
        let child = if text.contains("child") { "use crate::a;" } else { "" };
        let files = [("a", "use crate::b;"), ("b", text), ("b/child", child)];
        assert_eq!(cycles(&files), [""; 0], "{text}");
    }
}
