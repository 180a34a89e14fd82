//! The rule that every public item of a library is recorded with its signature, because a release freezes both.
//!
//! The list contains each path that a program can name, hidden or not and with any features, except those through a
//! crate's `internal` module. Each public field, variant and associated item has a line of its own. Further paths to
//! an item refer to its first one. Trait implementations and the values of constants are not listed.
//!
//! Invariant: the list does not depend on formatting, or on the private modules in which items are defined.

mod libraries;
mod macros;
mod signatures;

use std::collections::{BTreeSet, VecDeque};
use std::fs;

use self::libraries::{Kind, Libraries, Visibility, child};
use self::signatures::{FirstPaths, signatures};
use crate::{Source, assert_none, member_manifests, package_name, root, sources};

const LIST: &str = "tests/tidy/public_items.txt";
const RECORD: &str = "ANNULUS_BLESS=1 cargo test --workspace --test tidy public_items";

/// One line for each public path and member.
fn list(libraries: &Libraries) -> BTreeSet<String> {
    let (mut lines, mut first_paths) = (BTreeSet::new(), FirstPaths::new());
    let crates = libraries.crates().map(|it| (it.path.clone(), it));
    // The first path of an item is the shortest one in its own crate.
    let (mut own, mut foreign) = (VecDeque::from_iter(crates), VecDeque::new());
    while let Some((path, definition)) = own.pop_front().or_else(|| foreign.pop_front()) {
        let text = path.join("::");
        let external = (definition.kind == Kind::External).then_some(&definition.path);
        if let Some(first) = first_paths.get(&definition).or(external) {
            lines.extend((*first != path).then(|| format!("{text} = {}", first.join("::"))));
            continue;
        }
        if definition.kind == Kind::Module {
            lines.insert(format!("{text} mod"));
            let names = libraries.public_names(&definition.path).into_iter();
            for name in names.filter(|it| path.len() > 1 || *it != "internal") {
                let found =
                    libraries.resolve(&definition.path, &[name.to_owned()], Visibility::Public);
                lines.extend(found.is_empty().then(|| format!("{text}::{name} use")));
                for inner in found {
                    let queue = if inner.path[0] == path[0] { &mut own } else { &mut foreign };
                    queue.push_back((child(&path, name), inner));
                }
            }
        }
        first_paths.insert(definition, path);
    }
    for (definition, path) in &first_paths {
        for declaration in libraries.declarations(definition) {
            let found = signatures(libraries, &first_paths, declaration);
            lines.extend(found.iter().map(|it| path.join("::") + it));
        }
    }
    lines
}

/// The lines that only one of the lists contains. Both forms of a changed item are adjacent.
fn differences(recorded: &BTreeSet<String>, actual: &BTreeSet<String>) -> Vec<String> {
    let label = |line| if recorded.contains(line) { "removed:" } else { "added:  " };
    recorded.symmetric_difference(actual).map(|line| format!("{} {line}", label(line))).collect()
}

#[test]
fn public_items_are_recorded() {
    let manifests = member_manifests().into_iter().filter(|it| !it.0.starts_with("tests/"));
    let crates = manifests.map(|(path, manifest)| {
        let file = manifest.get("lib").and_then(|it| it.get("path")?.as_str());
        let file = path.replace("Cargo.toml", file.unwrap_or("src/lib.rs"));
        (package_name(&manifest).replace('-', "_"), file)
    });
    let actual = list(&Libraries::read(&sources(), &Vec::from_iter(crates)));
    if std::env::var_os("ANNULUS_BLESS").is_some() {
        let text: String = actual.iter().flat_map(|line| [line, "\n"]).collect();
        fs::write(root().join(LIST), text).unwrap();
    }
    let recorded = fs::read_to_string(root().join(LIST)).unwrap();
    let rule = format!(
        "the public items differ from {LIST}. Restore released items and their signatures, and keep new items \
         private or in `internal`. To record an intended change, run `{RECORD}`"
    );
    assert_none(&rule, &differences(&recorded.lines().map(str::to_owned).collect(), &actual));
}

/// The list for crates of one file each, which are named `a` and `b`.
fn list_of(texts: &[&str]) -> BTreeSet<String> {
    let crates = ["a", "b"].map(|name| (name.to_owned(), format!("{name}/lib.rs")));
    let files = crates.iter().zip(texts);
    let files = files.map(|(it, text)| Source { path: it.1.clone(), text: (*text).to_owned() });
    list(&Libraries::read(&Vec::from_iter(files), &crates[..texts.len()]))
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
            impl<T: Fn() -> u8> Job<T> where T: Copy { pub async fn new() -> Job<T> {} pub(crate) fn own() {} }
            pub enum State { #[cfg(test)] Test, Busy { by: Map<u8, u8> }, Low = 1 << 2, Idle(run::Shared) }
        }
        pub mod open {
            pub use crate::{more::*, run::{Job as Task}};
            pub use std::io::Error;
            pub trait Step { const N: u8; fn step(&mut self, _: (u8,)) -> <u8 as Step>::Next {} }
            #[cfg(all(test, unix))] pub fn fixture() {}
        }
        #[doc(hidden)] pub mod internal { pub use crate::run::{Job, Shared}; }
        pub use run::{Job, run};
        macro_rules! table {
            ($name:ident; $($row:ident: $type:ty;)*) => { pub struct $name { $(pub $row: $type),* } };
        }
        table! { Counts; gets: u8; puts: u16; }";
    let expected = [
        "a mod",
        "a::Counts struct",
        "a::Counts.gets field: u8",
        "a::Counts.puts field: u16",
        "a::Job struct<T> (private fields)",
        "a::Job.1 field: T",
        "a::Job::new async fn() -> Self in impl<T: Fn() -> u8> a::Job<T> where T: Copy",
        "a::open mod",
        "a::open::Error = std::io::Error",
        "a::open::State enum",
        "a::open::State::Busy variant {..}",
        "a::open::State::Busy.by field: Map<u8, u8>",
        "a::open::State::Idle variant(a::_::Shared)",
        "a::open::State::Low variant",
        "a::open::Step trait",
        "a::open::Step::N const: u8 (required)",
        "a::open::Step::step fn(&mut self, (u8,)) -> <u8 as a::open::Step>::Next (provided)",
        "a::open::Task = a::Job",
        "a::run const fn()",
        "b mod",
        "b::open = a::open",
    ];
    assert_eq!(Vec::from_iter(list_of(&[text, "pub use a::open;"])), expected);
}

#[test]
fn public_parameter_with_another_type_is_reported() {
    let recorded = list_of(&["pub fn get(key: &[u8], limit: u32) {}"]);
    let actual = list_of(&["pub fn get(key: &[u8], limit: u64) {}"]);
    let expected = ["removed: a::get fn(&[u8], u32)", "added:   a::get fn(&[u8], u64)"];
    assert_eq!(differences(&recorded, &actual), expected);
}

#[test]
fn public_signature_changes_are_reported() {
    // Each source is listed with both replacements for `@`.
    let changes = [
        ("pub fn f() -> @ {}", "u8", "u16"),
        ("pub @ fn f() {}", "const", ""),
        ("pub @ fn f() {}", "", "unsafe"),
        ("pub fn f<T: @>(it: T) {}", "Copy", "Copy + Send"),
        ("pub fn f<T>(it: T) where T: @ {}", "Copy", "Send"),
        ("pub fn f(it: (u8@)) {}", "", ","),
        ("use std::@::Error; pub fn f(it: Error) {}", "io", "fmt"),
        ("mod x { pub struct S; } pub mod y { pub struct S; } pub fn f(it: @::S) {}", "x", "y"),
        ("type Private<T> = (T, @); pub fn f(it: Private<u8>) {}", "u8", "u16"),
        ("type Private<T> = (T, u8); pub fn f(it: Private<@>) {}", "u8", "u16"),
        ("pub struct S; impl S { pub fn f(@ self) {} }", "&", "&mut"),
        ("pub struct S<T>(T); impl<T: @> S<T> { pub fn f() {} }", "Copy", "Send"),
        ("pub struct S<T>(T); impl S<@> { pub fn f() {} }", "u8", "u16"),
        ("pub struct S; impl S { pub const N: @ = 0; }", "u8", "u16"),
        ("pub struct S<T = @>(T);", "u8", "u16"),
        ("pub struct S { pub field: @ }", "u8", "u16"),
        ("pub struct S { pub field: u8, @ }", "", "private: u8"),
        ("pub union U { pub field: @ }", "u8", "u16"),
        ("pub enum E { V(@) }", "u8", "u16"),
        ("pub enum E { V { field: @ } }", "u8", "u16"),
        ("@ pub enum E { V }", "", "#[non_exhaustive]"),
        ("pub const N: @ = 0;", "u8", "u16"),
        ("pub static N: @ = 0;", "u8", "u16"),
        ("pub type Alias = @;", "u8", "u16"),
        ("pub trait T@ {}", "", ": Send"),
        ("pub trait T { type Item@; }", "", ": Send"),
        ("pub trait T { fn f(it: @); }", "u8", "u16"),
        ("pub trait T { fn f() @ }", "{}", ";"),
        ("macro_rules! m { ($type:ty) => { pub fn f(it: $type) {} } } m!(@);", "u8", "u16"),
    ];
    for (text, old, new) in changes {
        let [old, new] = [old, new].map(|it| list_of(&[&text.replace('@', it)]));
        assert_ne!(old, new, "{text}");
    }
}

#[test]
fn public_signatures_ignore_formatting_names_and_private_modules() {
    let before = "
        pub struct Key { pub a: u8, pub b: u8, c: u8 }
        #[non_exhaustive] pub struct Open {}
        mod hidden { pub struct Token; }
        impl Key {
            pub fn get<T>(self, key: Key, each: fn(u8), token: hidden::Token)
                -> std::io::Result<(T, Vec<u8>)> where T: Fn(u8) {}
        }";
    let after = "
        pub use moved::Key;
        #[non_exhaustive] pub struct Open { private: u8 }
        mod moved {
            pub struct Key { d: u16, pub b: u8, pub a: u8 }
            pub struct Token;
            type Pair<A, B = Vec<u8>> = (A, B,);
            mod methods {
                use std::io::{self};
                use super::{Key as Renamed, *};
                impl Renamed {
                    /// Documented.
                    #[inline]
                    pub fn get<T,>(mut self, Key { .. }: Self, mut f: fn(byte: u8,), _: Token,)
                        -> io::Result< Pair<T>, > where T: Fn(u8,), { body() }
                }
            }
        }";
    assert_eq!(list_of(&[before]), list_of(&[after]));
}
