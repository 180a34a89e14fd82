//! Prints the signatures of a public item and of its members.
//!
//! Invariant: a signature does not depend on formatting, parameter names or imports. A type of the workspace appears
//! under its first public path, or as `its_crate::_::Name` if it has none. An alias without a public path is replaced
//! with its type.

use std::collections::BTreeMap;

use quote::{ToTokens, format_ident, quote};
use syn::punctuated::Punctuated;
use syn::visit_mut::{self, VisitMut};
use syn::{
    Attribute, Field, Fields, FnArg, GenericArgument, Generics, ImplItem, Item, PathArguments,
    ReceiverKind, Signature, TraitItem, Type, parse_quote,
};

use super::libraries::{
    Declaration, Definition, Kind, Libraries, Path, Visibility, is_public, is_test_only,
    segments_of,
};

/// The first public path of each item that has one.
pub(super) type FirstPaths = BTreeMap<Definition, Path>;

/// The lines for a declaration. Each is to be appended to the item's path.
pub(super) fn signatures(
    libraries: &Libraries,
    first_paths: &FirstPaths,
    declaration: &Declaration,
) -> Vec<String> {
    let (module, mut item) = (&declaration.module, declaration.item.clone());
    let mut normalizer = Normalizer { libraries, first_paths, module, replacements: Vec::new() };
    if let Item::Impl(block) = &mut item {
        normalizer.visit_generics_mut(&mut block.generics);
        normalizer.visit_type_mut(&mut block.self_ty);
        normalizer.replacements.push((text(&block.self_ty), parse_quote!(Self)));
        block.items.iter_mut().for_each(|it| normalizer.visit_impl_item_mut(it));
    } else {
        normalizer.visit_item_mut(&mut item);
    }
    lines_of(&item)
}

fn lines_of(item: &Item) -> Vec<String> {
    let (own, members) = match item {
        Item::Fn(it) => (function(&it.sig), Vec::new()),
        Item::Const(it) => (format!("const: {}", text(&it.ty)), Vec::new()),
        Item::Static(syn::ItemStatic { mutability, ty, .. }) => {
            (text(&quote!(static #mutability: #ty)), Vec::new())
        }
        Item::Type(syn::ItemType { generics, ty, .. }) => {
            (generic(&quote!(type), generics, &quote!(= #ty)), Vec::new())
        }
        Item::Struct(it) => structure(&quote!(struct), &it.attrs, &it.generics, &it.fields),
        Item::Union(it) => {
            structure(&quote!(union), &it.attrs, &it.generics, &Fields::Named(it.fields.clone()))
        }
        Item::Enum(it) => {
            let variants = it.variants.iter().filter(|it| !is_test_only(&it.attrs));
            let own = generic(&quote!(enum), &it.generics, &quote!()) + exhaustiveness(&it.attrs);
            (own, variants.flat_map(variant).collect())
        }
        Item::Trait(syn::ItemTrait {
            unsafety, generics, colon_token, supertraits, items, ..
        }) => {
            let own =
                generic(&quote!(#unsafety trait), generics, &quote!(#colon_token #supertraits));
            (own, items.iter().filter_map(trait_member).collect())
        }
        Item::Impl(block) => return impl_members(block),
        _ => unreachable!("no other item is a declaration"),
    };
    [vec![format!(" {own}")], members].concat()
}

/// Private fields are mentioned if only they prevent programs from constructing the type.
fn structure(
    keyword: &impl ToTokens,
    attributes: &[Attribute],
    generics: &Generics,
    fields: &Fields,
) -> (String, Vec<String>) {
    let (public, private): (Vec<_>, Vec<_>) =
        compiled(fields).enumerate().partition(|(_, it)| is_public(&it.vis));
    let shape = match fields {
        _ if !exhaustiveness(attributes).is_empty() => exhaustiveness(attributes),
        _ if !private.is_empty() => " (private fields)",
        Fields::Unit => " (unit)",
        _ => "",
    };
    let members = public.into_iter().map(|(index, field)| {
        let name = field.ident.as_ref().map_or(index.to_string(), ToString::to_string);
        format!(".{name} field: {}", text(&field.ty))
    });
    (generic(keyword, generics, &quote!()) + shape, members.collect())
}

fn variant(variant: &syn::Variant) -> Vec<String> {
    let (name, types) = (&variant.ident, compiled(&variant.fields).map(|it| &it.ty));
    let shape = match variant.fields {
        Fields::Named(_) => "variant {..}".to_owned(),
        Fields::Unnamed(_) => text(&quote!(variant(#(#types),*))),
        Fields::Unit => "variant".to_owned(),
    };
    let named = compiled(&variant.fields)
        .filter_map(|it| Some(format!("::{name}.{} field: {}", it.ident.as_ref()?, text(&it.ty))));
    named.chain([format!("::{name} {shape}{}", exhaustiveness(&variant.attrs))]).collect()
}

fn compiled(fields: &Fields) -> impl Iterator<Item = &Field> {
    fields.iter().filter(|it| !is_test_only(&it.attrs))
}

fn exhaustiveness(attributes: &[Attribute]) -> &'static str {
    let is_open = attributes.iter().any(|it| it.path().is_ident("non_exhaustive"));
    if is_open { " (non-exhaustive)" } else { "" }
}

fn trait_member(item: &TraitItem) -> Option<String> {
    let (attributes, name, signature, is_provided) = match item {
        TraitItem::Fn(it) => (&it.attrs, &it.sig.ident, function(&it.sig), it.default.is_some()),
        TraitItem::Const(it) => {
            (&it.attrs, &it.ident, format!("const: {}", text(&it.ty)), it.default.is_some())
        }
        TraitItem::Type(syn::TraitItemType {
            attrs, ident, generics, colon_token, bounds, ..
        }) => {
            (attrs, ident, generic(&quote!(type), generics, &quote!(#colon_token #bounds)), false)
        }
        _ => return None,
    };
    let duty = if is_provided { "provided" } else { "required" };
    (!is_test_only(attributes)).then(|| format!("::{name} {signature} ({duty})"))
}

/// The header of the `impl` follows each signature if the type has generic arguments.
fn impl_members(block: &syn::ItemImpl) -> Vec<String> {
    let header = generic(&quote!(impl), &block.generics, &block.self_ty);
    let header = if header.contains('<') { format!(" in {header}") } else { String::new() };
    let members = block.items.iter().filter_map(|item| {
        let (attributes, visibility, name, signature) = match item {
            ImplItem::Fn(it) => (&it.attrs, &it.vis, &it.sig.ident, function(&it.sig)),
            ImplItem::Const(it) => {
                (&it.attrs, &it.vis, &it.ident, format!("const: {}", text(&it.ty)))
            }
            _ => return None,
        };
        let is_listed = is_public(visibility) && !is_test_only(attributes);
        is_listed.then(|| format!("::{name} {signature}{header}"))
    });
    members.collect()
}

fn function(signature: &Signature) -> String {
    let Signature { constness, asyncness, safety, abi, generics, inputs, output, .. } = signature;
    let inputs = inputs.iter().map(|input| match input {
        FnArg::Typed(it) => it.ty.to_token_stream(),
        FnArg::Receiver(it) => match &it.kind {
            ReceiverKind::Reference(_, lifetime, mutability) => quote!(&#lifetime #mutability self),
            ReceiverKind::Typed(_, ty) => quote!(self: #ty),
            _ => quote!(self),
        },
    });
    let keywords = quote!(#constness #asyncness #safety #abi fn);
    generic(&keywords, generics, &quote!((#(#inputs),*) #output))
}

/// Puts the generic parameters before `rest`, and the `where` clause after it.
fn generic(keywords: &impl ToTokens, generics: &Generics, rest: &impl ToTokens) -> String {
    let clause = &generics.where_clause;
    text(&quote!(#keywords #generics #rest #clause))
}

/// Prints tokens on one line, with about the spacing of `rustfmt`.
fn text(tokens: &impl ToTokens) -> String {
    let mut text = tokens.to_token_stream().to_string();
    for tight in [" :: ", " <", "< ", " >", " ,", " :", " ;", "& ", "? ", " ("] {
        text = text.replace(tight, tight.trim());
    }
    for spaced in ["->", ",", ":", "=", "mut"] {
        text = text.replace(&format!("{spaced}("), &format!("{spaced} ("));
    }
    text.replace("-><", "-> <")
}

/// Rewrites the syntax of an item so that equal signatures have equal tokens.
struct Normalizer<'a> {
    libraries: &'a Libraries,
    first_paths: &'a FirstPaths,
    module: &'a Path,
    /// Types to replace, by their text: that of an `impl` with `Self`, or an alias's parameters with its arguments.
    replacements: Vec<(String, Type)>,
}

impl Normalizer<'_> {
    fn resolve(&self, path: &[String]) -> Option<Definition> {
        let found = self.libraries.resolve(self.module, path, Visibility::Any);
        found.into_iter().filter(|it| it.kind != Kind::Module).min_by_key(|it| it.kind)
    }

    /// The type that `path` stands for, if it names an alias without a public path.
    fn expand_alias(&mut self, path: &syn::Path) -> Option<Type> {
        let definition = self.resolve(&segments_of(path));
        let definition = definition.filter(|it| !self.first_paths.contains_key(it))?;
        let Declaration { module, item: Item::Type(alias) } =
            self.libraries.declarations(&definition).first()?
        else {
            return None;
        };
        let mut arguments = path.segments.last()?.arguments.clone();
        self.visit_path_arguments_mut(&mut arguments);
        let mut arguments = match arguments {
            PathArguments::AngleBracketed(it) => it.args,
            _ => Punctuated::new(),
        }
        .into_iter()
        .filter_map(|it| if let GenericArgument::Type(it) = it { Some(it) } else { None });
        let mut inner = Normalizer { module, replacements: Vec::new(), ..*self };
        for parameter in alias.generics.type_params() {
            let argument =
                arguments.next().or_else(|| Some(inner.normal(&parameter.default.as_ref()?.1)))?;
            inner.replacements.push((parameter.ident.to_string(), argument));
        }
        Some(inner.normal(&alias.ty))
    }

    fn normal(&mut self, ty: &Type) -> Type {
        let mut ty = ty.clone();
        self.visit_type_mut(&mut ty);
        ty
    }
}

impl VisitMut for Normalizer<'_> {
    fn visit_type_mut(&mut self, ty: &mut Type) {
        if let Type::Path(it) = ty
            && let Some(expanded) = self.expand_alias(&it.path)
        {
            *ty = expanded;
            return;
        }
        visit_mut::visit_type_mut(self, ty);
        let text = text(ty);
        if let Some((_, replacement)) = self.replacements.iter().find(|it| it.0 == text) {
            *ty = replacement.clone();
        }
    }

    fn visit_path_mut(&mut self, path: &mut syn::Path) {
        visit_mut::visit_path_mut(self, path);
        // Associated items may follow the longest prefix that has a definition.
        let written = segments_of(path);
        let mut prefixes = (1..=written.len()).rev();
        let Some((length, definition)) =
            prefixes.find_map(|length| Some((length, self.resolve(&written[..length])?)))
        else {
            return;
        };
        let names = match self.first_paths.get(&definition) {
            Some(first) => first.clone(),
            None if definition.kind == Kind::External => definition.path,
            None => {
                let path = &definition.path;
                vec![path[0].clone(), "_".to_owned(), path[path.len() - 1].clone()]
            }
        };
        let mut segments: Punctuated<syn::PathSegment, _> =
            names.iter().map(|it| syn::PathSegment::from(format_ident!("{it}"))).collect();
        segments[names.len() - 1].arguments = path.segments[length - 1].arguments.clone();
        segments.extend(path.segments.iter().skip(length).cloned());
        *path = syn::Path { leading_colon: None, segments };
    }

    /// In `<T as Trait>::Item`, the trait's path may get another length.
    fn visit_type_path_mut(&mut self, ty: &mut syn::TypePath) {
        let length = ty.path.segments.len();
        visit_mut::visit_type_path_mut(self, ty);
        if let Some(qualified) = &mut ty.qself {
            qualified.position = qualified.position + ty.path.segments.len() - length;
        }
    }

    fn visit_block_mut(&mut self, _: &mut syn::Block) {}

    fn visit_attribute_mut(&mut self, _: &mut Attribute) {}

    fn visit_named_arg_mut(&mut self, argument: &mut syn::NamedArg) {
        argument.name = None;
        self.visit_type_mut(&mut argument.ty);
    }

    // The remaining methods remove trailing commas, which `rustfmt` adds when it wraps a list.

    fn visit_generics_mut(&mut self, generics: &mut Generics) {
        generics.params.pop_punct();
        generics.where_clause.as_mut().map(|it| it.predicates.pop_punct());
        visit_mut::visit_generics_mut(self, generics);
    }

    fn visit_path_arguments_mut(&mut self, arguments: &mut PathArguments) {
        match arguments {
            PathArguments::AngleBracketed(it) => it.args.pop_punct(),
            PathArguments::Parenthesized(it) => it.inputs.pop_punct(),
            PathArguments::None => None,
        };
        visit_mut::visit_path_arguments_mut(self, arguments);
    }

    fn visit_type_fn_ptr_mut(&mut self, function: &mut syn::TypeFnPtr) {
        function.inputs.pop_punct();
        visit_mut::visit_type_fn_ptr_mut(self, function);
    }

    /// A tuple of one element is printed with its comma regardless.
    fn visit_type_tuple_mut(&mut self, tuple: &mut syn::TypeTuple) {
        tuple.elems.pop_punct();
        visit_mut::visit_type_tuple_mut(self, tuple);
    }
}
