//! The rule that every public item of a library is recorded, because a release freezes it.
//!
//! The list contains each path that a program can name, hidden or not and with any features, except those through a
//! crate's `internal` module. A type is followed by its public fields, variants and associated items. Further paths
//! to an item refer to its first one. Signatures and trait implementations are not listed.
//!
//! Invariant: the list does not depend on the private modules in which items are defined.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;

use crate::syntax::{Item, Tree, expand, fields, imports, items, parse, without_generics};
use crate::{Source, assert_none, member_manifests, package_name, root, sources};

const LIST: &str = "tests/tidy/public_items.txt";
const RECORD: &str = "ANNULUS_BLESS=1 cargo test --workspace --test tidy public_items";
const KINDS: &[&str] =
    &["const", "enum", "fn", "mod", "static", "struct", "trait", "type", "union"];

/// The segments of a path. That of a definition begins with its crate.
type Path = Vec<String>;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Definition {
    path: Path,
    kind: &'static str,
}

/// A name in a module; `*` for a glob.
struct Binding {
    name: String,
    is_public: bool,
    origin: Origin,
}

enum Origin {
    Defined(Definition),
    Imported(Path),
}

#[derive(Clone, Copy, PartialEq)]
enum Visibility {
    Any,
    Public,
}

#[derive(Default)]
struct Libraries {
    modules: BTreeMap<Path, Vec<Binding>>,
    /// The names within a type or trait, after the module that declares them and the type's path from there.
    members: Vec<(Path, Path, Vec<String>)>,
}

fn child(path: &[String], name: &str) -> Path {
    [path, &[name.to_owned()]].concat()
}

fn read_file(files: &[Source], path: &str) -> Vec<Tree> {
    let file = files.iter().find(|it| it.path == path);
    parse(&file.unwrap_or_else(|| panic!("{path} not found")).text)
}

/// The names that programs can use within a type, a trait or an `impl`.
fn members_of(item: &Item<'_>) -> Vec<String> {
    let body = item.body().unwrap_or_default();
    match item.word(0) {
        "impl" | "trait" => items(body)
            .filter(|it| KINDS.contains(&it.word(0)) && (it.is_public || item.word(0) == "trait"))
            .map(|it| format!("{}{}", it.word(1), if it.word(0) == "fn" { "()" } else { "" }))
            .collect(),
        "enum" => fields(body)
            .flat_map(|variant| {
                let (name, named) =
                    (variant.word(0), without_generics(variant.body().unwrap_or_default()));
                let named = fields(&named).map(|it| format!("{name}.{}", it.word(0)));
                Vec::from_iter(named.chain([name.to_owned()]))
            })
            .collect(),
        "struct" | "union" => {
            let header = without_generics(item.trees);
            let tuple = without_generics(header[2].within('(').unwrap_or_default());
            let numbered = fields(&tuple).enumerate().filter(|(_, it)| it.is_public);
            let named = fields(body).filter(|it| it.is_public).map(|it| format!(".{}", it.word(0)));
            named.chain(numbered.map(|(index, _)| format!(".{index}"))).collect()
        }
        _ => Vec::new(),
    }
}

impl Libraries {
    /// Adds items to a module, whose children have their files in `dir`.
    fn add(&mut self, files: &[Source], module: &Path, dir: &str, trees: &[Tree]) {
        let (mut bindings, mut macros) = (Vec::new(), BTreeMap::new());
        for item in items(trees) {
            let (keyword, name, is_public) = (item.word(0), item.word(1), item.is_public);
            if let Some(kind) = KINDS.iter().find(|it| **it == keyword) {
                let origin = Origin::Defined(Definition { path: child(module, name), kind });
                bindings.push(Binding { name: name.to_owned(), is_public, origin });
                self.members.push((module.clone(), vec![name.to_owned()], members_of(&item)));
            }
            match keyword {
                "mod" => {
                    let from_file = || read_file(files, &format!("{dir}{name}.rs"));
                    let trees = item.body().map_or_else(from_file, <[Tree]>::to_vec);
                    self.add(files, &child(module, name), &format!("{dir}{name}/"), &trees);
                }
                "use" => {
                    for (name, path) in imports(&item.trees[1..], Vec::new()) {
                        bindings.push(Binding { name, is_public, origin: Origin::Imported(path) });
                    }
                }
                // The items of a trait's implementation lack `pub`, so they add nothing.
                "impl" => {
                    let header = without_generics(&item.trees[1..]);
                    let words =
                        header.iter().map(Tree::text).take_while(|it| !["", "where"].contains(it));
                    let path = words.filter(|it| !["::", "dyn"].contains(it)).map(str::to_owned);
                    self.members.push((module.clone(), path.collect(), members_of(&item)));
                }
                "macro_rules" => macros.extend(item.body().map(|rules| (item.word(2), rules))),
                _ => {
                    if let (Some(rules), Some(Tree::Group(_, table))) =
                        (macros.get(keyword), item.trees.get(2))
                    {
                        self.add(files, module, dir, &expand(rules, table));
                    }
                }
            }
        }
        self.modules.entry(module.clone()).or_default().extend(bindings);
    }

    /// What a path means in a module; nothing if it leaves the workspace. `open` are the imports being followed.
    fn resolve(
        &self,
        module: &[String],
        path: &[String],
        visibility: Visibility,
        open: &[&Binding],
    ) -> Vec<Definition> {
        let as_module = |path: &[String]| vec![Definition { path: path.to_vec(), kind: "mod" }];
        let Some((name, parent)) = path.split_last() else { return as_module(module) };
        let parents = self.resolve(module, parent, Visibility::Any, open);
        let Some(Definition { path: scope, .. }) = parents.iter().find(|it| it.kind == "mod")
        else {
            return Vec::new();
        };
        match name.as_str() {
            "crate" => return as_module(&scope[..1]),
            "super" => return as_module(&scope[..scope.len() - 1]),
            _ if parent.is_empty() && self.modules.contains_key(path) => return as_module(path),
            _ => {}
        }
        let follow = |wanted: &str| -> Vec<Definition> {
            let bindings = self.modules[scope].iter().filter(|it| {
                it.name == wanted
                    && (it.is_public || visibility == Visibility::Any)
                    && !open.iter().any(|other| std::ptr::eq(*other, *it))
            });
            let definitions = bindings.flat_map(|binding| match &binding.origin {
                Origin::Defined(definition) => vec![definition.clone()],
                Origin::Imported(path) => {
                    let path = if wanted == "*" { &child(path, name) } else { path };
                    self.resolve(scope, path, visibility, &[open, &[binding]].concat())
                }
            });
            definitions.collect()
        };
        let named = follow(name);
        if named.is_empty() { follow("*") } else { named }
    }

    /// The public names of a module, including those of its globs.
    fn public_names(&self, module: &Path) -> BTreeSet<&str> {
        let (mut names, mut seen, mut pending) =
            (BTreeSet::new(), BTreeSet::new(), vec![module.clone()]);
        while let Some(module) = pending.pop() {
            for binding in self.modules[&module].iter().filter(|it| it.is_public) {
                match &binding.origin {
                    Origin::Imported(path) if binding.name == "*" => {
                        let found = self.resolve(&module, path, Visibility::Any, &[]);
                        let source = found.into_iter().find(|it| it.kind == "mod");
                        let source = source
                            .unwrap_or_else(|| panic!("export the items of {path:?} by name"));
                        pending.extend(seen.insert(source.path.clone()).then_some(source.path));
                    }
                    _ => drop(names.insert(binding.name.as_str())),
                }
            }
        }
        names
    }

    fn members_by_type(&self) -> BTreeMap<Definition, BTreeSet<&str>> {
        let mut members = BTreeMap::<_, BTreeSet<_>>::new();
        for (module, path, names) in self.members.iter().filter(|it| !it.2.is_empty()) {
            let found = self.resolve(module, path, Visibility::Any, &[]).pop();
            let owner = found.unwrap_or_else(|| panic!("cannot find {path:?} in {module:?}"));
            members.entry(owner).or_default().extend(names.iter().map(String::as_str));
        }
        members
    }

    /// One line for each public path.
    fn list(&self) -> BTreeSet<String> {
        let (members, mut lines, mut first_paths) =
            (self.members_by_type(), BTreeSet::new(), BTreeMap::new());
        let crates = self.modules.keys().filter(|it| it.len() == 1);
        let crates = crates.map(|it| (it.clone(), Definition { path: it.clone(), kind: "mod" }));
        // The first path of an item is the shortest one in its own crate.
        let (mut own, mut foreign) = (VecDeque::from_iter(crates), VecDeque::new());
        while let Some((path, definition)) = own.pop_front().or_else(|| foreign.pop_front()) {
            let text = path.join("::");
            if let Some(first) = first_paths.get(&definition) {
                lines.extend((*first != text).then(|| format!("{text} = {first}")));
                continue;
            }
            let mut words = vec![text.as_str(), definition.kind];
            words.extend(members.get(&definition).into_iter().flatten());
            lines.insert(words.join(" "));
            let names = (definition.kind == "mod").then(|| self.public_names(&definition.path));
            for name in names.into_iter().flatten().filter(|it| path.len() > 1 || *it != "internal")
            {
                let found =
                    self.resolve(&definition.path, &[name.to_owned()], Visibility::Public, &[]);
                lines.extend(found.is_empty().then(|| format!("{text}::{name} use")));
                for inner in found {
                    let queue = if inner.path[0] == path[0] { &mut own } else { &mut foreign };
                    queue.push_back((child(&path, name), inner));
                }
            }
            first_paths.insert(definition, text);
        }
        lines
    }
}

/// Each word of a list, after the path on its line.
fn entries(list: &str) -> BTreeSet<String> {
    let lines = list.lines().filter_map(|line| line.split_once(' '));
    lines.flat_map(|(path, rest)| rest.split(' ').map(move |it| format!("{path} {it}"))).collect()
}

#[test]
fn public_items_are_recorded() {
    let (files, mut libraries) = (sources(), Libraries::default());
    for (path, manifest) in member_manifests().iter().filter(|it| !it.0.starts_with("tests/")) {
        let file = manifest.get("lib").and_then(|it| it.get("path")?.as_str());
        let file = path.replace("Cargo.toml", file.unwrap_or("src/lib.rs"));
        let module = vec![package_name(manifest).replace('-', "_")];
        libraries.add(&files, &module, file.trim_end_matches("lib.rs"), &read_file(&files, &file));
    }
    let list: String = libraries.list().into_iter().map(|line| line + "\n").collect();
    if std::env::var_os("ANNULUS_BLESS").is_some() {
        fs::write(root().join(LIST), &list).unwrap();
    }
    let (recorded, actual) =
        (entries(&fs::read_to_string(root().join(LIST)).unwrap()), entries(&list));
    let removed = recorded.difference(&actual).map(|it| format!("removed: {it}"));
    let added = actual.difference(&recorded).map(|it| format!("added: {it}"));
    let rule = format!(
        "the public items differ from {LIST}. Restore released items, and keep new ones private or in `internal`. \
         To record an intended change, run `{RECORD}`"
    );
    assert_none(&rule, &Vec::from_iter(removed.chain(added)));
}

#[test]
fn public_item_scanner_lists_what_programs_can_name() {
    let text = "
        mod run {
            pub const fn run() { '}'; }
            pub struct Job<T>(Map<T, T>, pub T);
            pub struct Shared { pub field: u8 }
            pub fn unreachable() {}
        }
        mod more {
            use super::*;
            impl<T: Fn() -> u8> Job<T> where T: Copy { pub async fn new() {} pub(crate) fn own() {} }
            pub enum State { #[cfg(test)] Test, Busy { by: Map<u8, u8> }, Low = 1 << 2, Idle }
        }
        pub mod open {
            pub use crate::{more::*, run::{Job as Task}};
            pub use std::io::Error;
            pub trait Step { const N: u8; fn step() {} }
            #[cfg(all(test, unix))] pub fn fixture() {}
        }
        #[doc(hidden)] pub mod internal { pub use crate::run::{Job, Shared}; }
        pub use run::{Job, run};
        macro_rules! table { ($name:ident; $($row:ident;)*) => { pub struct $name { $(pub $row: u8),* } }; }
        table! { Counts; gets; puts; }";
    let mut libraries = Libraries::default();
    libraries.add(&[], &vec!["a".to_owned()], "", &parse(text));
    libraries.add(&[], &vec!["b".to_owned()], "", &parse("pub use a::open;"));
    let expected = [
        "a mod",
        "a::Counts struct .gets .puts",
        "a::Job struct .1 new()",
        "a::open mod",
        "a::open::Error use",
        "a::open::State enum Busy Busy.by Idle Low",
        "a::open::Step trait N step()",
        "a::open::Task = a::Job",
        "a::run fn",
        "b mod",
        "b::open = a::open",
    ];
    assert_eq!(Vec::from_iter(libraries.list()), expected);
}
