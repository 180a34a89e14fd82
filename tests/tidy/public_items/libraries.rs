//! Reads the modules of the libraries, and resolves paths in them to definitions. The source must compile.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::TokenStream;
use syn::ext::IdentExt;
use syn::punctuated::Punctuated;
use syn::{Attribute, Item, Meta, Token, Type, TypeParamBound, UseTree};

use super::macros::expand;
use crate::Source;

/// The segments of a path. That of a definition begins with its crate.
pub(super) type Path = Vec<String>;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Definition {
    pub(super) path: Path,
    pub(super) kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Module,
    /// A type, a type alias or a trait.
    Type,
    /// A function, a constant or a static.
    Value,
    /// Anything that is imported from outside of the workspace.
    External,
}

/// The source of a definition, or one of its inherent `impl` blocks.
pub(super) struct Declaration {
    pub(super) module: Path,
    pub(super) item: Item,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Visibility {
    Any,
    Public,
}

#[derive(Default)]
pub(super) struct Libraries {
    modules: BTreeMap<Path, Vec<Binding>>,
    declarations: BTreeMap<Definition, Vec<Declaration>>,
    /// The inherent `impl` blocks, each after its type's path. They join `declarations` once all modules are read.
    impls: Vec<(Path, Declaration)>,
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

/// The rules of each macro in scope.
type Macros = BTreeMap<String, TokenStream>;

impl Libraries {
    /// Reads the crates, each given as its name and the path of its `lib.rs`.
    pub(super) fn read(files: &[Source], crates: &[(String, String)]) -> Libraries {
        let mut libraries = Libraries::default();
        for (name, file) in crates {
            let (dir, items) = (file.trim_end_matches("lib.rs"), parse_file(files, file));
            libraries.add(files, &vec![name.clone()], dir, items, &mut Macros::new());
        }
        for (path, block) in std::mem::take(&mut libraries.impls) {
            let found = libraries.resolve(&block.module, &path, Visibility::Any);
            let owner = found.into_iter().find(|it| it.kind == Kind::Type);
            let owner = owner.unwrap_or_else(|| panic!("{path:?} not found in {:?}", block.module));
            libraries.declarations.entry(owner).or_default().push(block);
        }
        libraries
    }

    pub(super) fn crates(&self) -> impl Iterator<Item = Definition> {
        let roots = self.modules.keys().filter(|it| it.len() == 1);
        roots.map(|it| Definition { path: it.clone(), kind: Kind::Module })
    }

    pub(super) fn declarations(&self, definition: &Definition) -> &[Declaration] {
        self.declarations.get(definition).map_or(&[], Vec::as_slice)
    }

    /// What a path means in a module; nothing if the module neither defines nor imports its first segment.
    pub(super) fn resolve(
        &self,
        module: &[String],
        path: &[String],
        visibility: Visibility,
    ) -> Vec<Definition> {
        self.follow(module, path, visibility, &[])
    }

    /// The public names of a module, including those of its globs.
    pub(super) fn public_names(&self, module: &Path) -> BTreeSet<&str> {
        let (mut names, mut seen, mut pending) =
            (BTreeSet::new(), BTreeSet::new(), vec![module.clone()]);
        while let Some(module) = pending.pop() {
            for binding in self.modules[&module].iter().filter(|it| it.is_public) {
                match &binding.origin {
                    Origin::Imported(path) if binding.name == "*" => {
                        let found = self.resolve(&module, path, Visibility::Any);
                        let source = found.into_iter().find(|it| it.kind == Kind::Module);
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

    /// Adds items to a module, whose children have their files in `dir`.
    fn add(
        &mut self,
        files: &[Source],
        module: &Path,
        dir: &str,
        items: Vec<Item>,
        macros: &mut Macros,
    ) {
        let mut bindings = Vec::new();
        for item in items {
            let (attributes, visibility, name, kind) = match &item {
                Item::Const(it) => (&it.attrs, &it.vis, &it.ident, Kind::Value),
                Item::Enum(it) => (&it.attrs, &it.vis, &it.ident, Kind::Type),
                Item::Fn(it) => (&it.attrs, &it.vis, &it.sig.ident, Kind::Value),
                Item::Mod(it) => (&it.attrs, &it.vis, &it.ident, Kind::Module),
                Item::Static(it) => (&it.attrs, &it.vis, &it.ident, Kind::Value),
                Item::Struct(it) => (&it.attrs, &it.vis, &it.ident, Kind::Type),
                Item::Trait(it) => (&it.attrs, &it.vis, &it.ident, Kind::Type),
                Item::Type(it) => (&it.attrs, &it.vis, &it.ident, Kind::Type),
                Item::Union(it) => (&it.attrs, &it.vis, &it.ident, Kind::Type),
                Item::Use(it) if !is_test_only(&it.attrs) => {
                    let is_public = is_public(&it.vis);
                    for (name, path) in imports(&it.tree, &[]) {
                        bindings.push(Binding { name, is_public, origin: Origin::Imported(path) });
                    }
                    continue;
                }
                Item::Impl(it) if it.trait_.is_none() && !is_test_only(&it.attrs) => {
                    let path = path_of_owner(&it.self_ty);
                    self.impls.push((path, Declaration { module: module.clone(), item }));
                    continue;
                }
                Item::Macro(it) if !is_test_only(&it.attrs) => {
                    let name = segments_of(&it.mac.path).join("::");
                    if let Some(defined) = &it.ident {
                        macros.insert(defined.to_string(), it.mac.tokens.clone());
                    } else if let Some(rules) = macros.get(&name) {
                        let tokens = expand(rules, &it.mac.tokens);
                        let file = tokens.and_then(|it| syn::parse2::<syn::File>(it).ok());
                        let file =
                            file.unwrap_or_else(|| panic!("cannot expand {name}! in {module:?}"));
                        self.add(files, module, dir, file.items, macros);
                    }
                    continue;
                }
                _ => continue,
            };
            if is_test_only(attributes) {
                continue;
            }
            let (name, is_public) = (name.unraw().to_string(), is_public(visibility));
            let definition = Definition { path: child(module, &name), kind };
            if let Item::Mod(it) = item {
                let from_file = || parse_file(files, &format!("{dir}{name}.rs"));
                let (dir, items) =
                    (format!("{dir}{name}/"), it.content.map_or_else(from_file, |it| it.1));
                self.add(files, &definition.path, &dir, items, &mut macros.clone());
            } else {
                let declaration = Declaration { module: module.clone(), item };
                self.declarations.entry(definition.clone()).or_default().push(declaration);
            }
            bindings.push(Binding { name, is_public, origin: Origin::Defined(definition) });
        }
        self.modules.entry(module.clone()).or_default().extend(bindings);
    }

    /// Resolves a path. `open` are the imports being followed.
    fn follow(
        &self,
        module: &[String],
        path: &[String],
        visibility: Visibility,
        open: &[&Binding],
    ) -> Vec<Definition> {
        let only = |kind, path: &[String]| vec![Definition { path: path.to_vec(), kind }];
        let Some((name, parent)) = path.split_last() else { return only(Kind::Module, module) };
        let parents = self.follow(module, parent, Visibility::Any, open);
        let scope = match parents.iter().min_by_key(|it| it.kind) {
            Some(Definition { path, kind: Kind::Module }) => path,
            Some(Definition { path, kind: Kind::External }) => {
                return only(Kind::External, &child(path, name));
            }
            _ => return Vec::new(),
        };
        match name.as_str() {
            "self" => return only(Kind::Module, scope),
            "crate" => return only(Kind::Module, &scope[..1]),
            "super" => return only(Kind::Module, &scope[..scope.len() - 1]),
            _ if parent.is_empty() && self.modules.contains_key(path) => {
                return only(Kind::Module, path);
            }
            _ => {}
        }
        let bound_to = |wanted: &str| -> Vec<Definition> {
            let bindings = self.modules[scope].iter().filter(|it| {
                it.name == wanted
                    && (it.is_public || visibility == Visibility::Any)
                    && !open.iter().any(|other| std::ptr::eq(*other, *it))
            });
            let definitions = bindings.flat_map(|binding| {
                let open = [open, &[binding]].concat();
                match &binding.origin {
                    Origin::Defined(definition) => vec![definition.clone()],
                    Origin::Imported(path) if wanted == "*" => {
                        self.follow(scope, &child(path, name), visibility, &open)
                    }
                    Origin::Imported(path) => {
                        let found = self.follow(scope, path, visibility, &open);
                        let is_external = found.is_empty()
                            && self.follow(scope, &path[..1], Visibility::Any, &open).is_empty();
                        if is_external { only(Kind::External, path) } else { found }
                    }
                }
            });
            definitions.collect()
        };
        let named = bound_to(name);
        if named.is_empty() { bound_to("*") } else { named }
    }
}

pub(super) fn child(path: &[String], name: &str) -> Path {
    [path, &[name.to_owned()]].concat()
}

pub(super) fn segments_of(path: &syn::Path) -> Path {
    path.segments.iter().map(|it| it.ident.unraw().to_string()).collect()
}

pub(super) fn is_public(visibility: &syn::Visibility) -> bool {
    matches!(visibility, syn::Visibility::Public(_))
}

pub(super) fn is_test_only(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|it| it.path().is_ident("cfg") && requires_test(&it.meta))
}

fn requires_test(condition: &Meta) -> bool {
    match condition {
        Meta::List(list) if list.path.is_ident("cfg") || list.path.is_ident("all") => {
            let conditions = list.parse_args_with(Punctuated::<Meta, Token![,]>::parse_terminated);
            conditions.unwrap().iter().any(requires_test)
        }
        _ => condition.path().is_ident("test"),
    }
}

fn parse_file(files: &[Source], path: &str) -> Vec<Item> {
    let file = files.iter().find(|it| it.path == path);
    let text = &file.unwrap_or_else(|| panic!("{path} not found")).text;
    syn::parse_file(text).unwrap_or_else(|error| panic!("cannot parse {path}: {error}")).items
}

/// The path of the type or trait to which an inherent `impl` adds items.
fn path_of_owner(owner: &Type) -> Path {
    match owner {
        Type::Path(it) => segments_of(&it.path),
        Type::TraitObject(it) if let TypeParamBound::Trait(bound) = &it.bounds[0] => {
            segments_of(&bound.path)
        }
        _ => panic!("an inherent `impl` must name a type or a trait"),
    }
}

/// The names that the tree of a `use` introduces, each with its path. A glob has the name `*` and its module's path.
fn imports(tree: &UseTree, parent: &[String]) -> Vec<(String, Path)> {
    let path_to = |name: &syn::Ident| {
        if name == "self" && !parent.is_empty() {
            parent.to_vec()
        } else {
            child(parent, &name.unraw().to_string())
        }
    };
    match tree {
        UseTree::Path(it) => imports(&it.tree, &path_to(&it.ident)),
        UseTree::Group(it) => it.items.iter().flat_map(|it| imports(it, parent)).collect(),
        UseTree::Glob(_) => vec![("*".to_owned(), parent.to_vec())],
        UseTree::Rename(it) => vec![(it.rename.unraw().to_string(), path_to(&it.ident))],
        UseTree::Name(it) => {
            let path = path_to(&it.ident);
            vec![(path.last().unwrap().clone(), path)]
        }
    }
}
