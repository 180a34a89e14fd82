//! Splits Rust source into items, as far as the list of public items requires. The source must compile.

use crate::code_of;

/// A token, or the contents of a pair of brackets with the opening one.
#[derive(Clone, Debug)]
pub(crate) enum Tree {
    Token(String),
    Group(char, Vec<Tree>),
}

impl Tree {
    /// Empty for a group.
    pub(crate) fn text(&self) -> &str {
        if let Tree::Token(text) = self { text } else { "" }
    }

    /// The contents of a group that opens with this bracket.
    pub(crate) fn within(&self, bracket: char) -> Option<&[Tree]> {
        match self {
            Tree::Group(opening, trees) if *opening == bracket => Some(trees),
            _ => None,
        }
    }
}

/// An item, a field or a variant.
pub(crate) struct Item<'a> {
    pub(crate) is_public: bool,
    /// What follows the attributes, the visibility and qualifiers such as `async`.
    pub(crate) trees: &'a [Tree],
}

impl<'a> Item<'a> {
    /// `None` if there are only attributes, or if only tests compile the item.
    fn read(mut trees: &'a [Tree]) -> Option<Item<'a>> {
        let mut is_public = false;
        loop {
            let (first, rest) = trees.split_first()?;
            let next = rest.first().map_or("", Tree::text);
            trees = match first.text() {
                "#" if next == "!" => &rest[2..],
                "#" if rest[0].within('[').is_some_and(is_test_attribute) => return None,
                "#" => &rest[1..],
                "pub" if rest.len() > 1 && rest[0].within('(').is_some() => &rest[1..],
                "pub" => {
                    is_public = true;
                    rest
                }
                "async" | "unsafe" | "extern" => rest,
                "const" if ["fn", "unsafe"].contains(&next) => rest,
                _ => return Some(Item { is_public, trees }),
            };
        }
    }

    pub(crate) fn word(&self, index: usize) -> &'a str {
        self.trees.get(index).map_or("", Tree::text)
    }

    /// The contents of the braces with which the item ends.
    pub(crate) fn body(&self) -> Option<&'a [Tree]> {
        self.trees.last()?.within('{')
    }
}

fn is_test_attribute(attribute: &[Tree]) -> bool {
    let [name, Tree::Group('(', conditions)] = attribute else { return false };
    ["cfg", "all"].contains(&name.text())
        && (conditions.iter().any(|it| it.text() == "test") || is_test_attribute(conditions))
}

/// Splits code into words, `::`, and other single characters.
pub(crate) fn tokens_of(code: &str) -> Vec<&str> {
    let (mut tokens, mut rest) = (Vec::new(), code.trim_start());
    while !rest.is_empty() {
        let word = rest.find(|it: char| !it.is_alphanumeric() && it != '_').unwrap_or(rest.len());
        let length = if rest.starts_with("::") { 2 } else { word.max(1) };
        tokens.push(&rest[..length]);
        rest = rest[length..].trim_start();
    }
    tokens
}

pub(crate) fn parse(text: &str) -> Vec<Tree> {
    let unpaired = ["'('", "')'", "'['", "']'", "'{'", "'}'", "->", "r#"];
    let code = unpaired.iter().fold(code_of(text), |code, it| code.replace(it, " "));
    let (mut trees, mut outer) = (Vec::new(), Vec::new());
    for token in tokens_of(&code) {
        match token.chars().next() {
            Some(bracket @ ('(' | '[' | '{')) => outer.push((bracket, std::mem::take(&mut trees))),
            Some(')' | ']' | '}') => {
                let (bracket, before) = outer.pop().expect("brackets are balanced");
                let group = Tree::Group(bracket, std::mem::replace(&mut trees, before));
                trees.push(group);
            }
            _ => trees.push(Tree::Token(token.to_owned())),
        }
    }
    assert!(outer.is_empty(), "brackets are balanced");
    trees
}

/// The items of a module, a trait or an `impl`. What follows a block in the value of a constant becomes an item
/// without meaning.
pub(crate) fn items(trees: &[Tree]) -> impl Iterator<Item = Item<'_>> {
    trees.split_inclusive(|it| it.text() == ";" || it.within('{').is_some()).filter_map(Item::read)
}

/// The fields or variants in a list.
pub(crate) fn fields(trees: &[Tree]) -> impl Iterator<Item = Item<'_>> {
    trees.split(|it| it.text() == ",").filter_map(Item::read)
}

/// Removes everything in angle brackets.
pub(crate) fn without_generics(trees: &[Tree]) -> Vec<Tree> {
    let mut depth = 0;
    let is_outside = |tree: &&Tree| {
        depth += i32::from(tree.text() == "<") - i32::from(tree.text() == ">");
        depth == 0 && tree.text() != ">"
    };
    trees.iter().filter(is_outside).cloned().collect()
}

/// The names that the tree of a `use` introduces, each with its path. A glob has the name `*` and its module's path.
pub(crate) fn imports(trees: &[Tree], mut path: Vec<String>) -> Vec<(String, Vec<String>)> {
    for (index, tree) in trees.iter().enumerate() {
        if let Some(list) = tree.within('{') {
            return fields(list).flat_map(|it| imports(it.trees, path.clone())).collect();
        }
        match tree.text() {
            "::" | ";" | "self" => {}
            "*" => return vec![("*".to_owned(), path)],
            "as" => return vec![(trees[index + 1].text().to_owned(), path)],
            segment => path.push(segment.to_owned()),
        }
    }
    vec![(path.last().expect("a path is not empty").clone(), path)]
}

/// Expands a macro far enough to find the names that it declares.
///
/// Such macros take a table, in which each row begins with a name and ends with `;`. If the macro's caller names the
/// type, that name is in the first row.
pub(crate) fn expand(rules: &[Tree], table: &[Tree]) -> Vec<Tree> {
    let bodies = rules.iter().filter_map(|it| it.within('{'));
    let template: Vec<Tree> = bodies.flatten().cloned().collect();
    let is_named = |it: Item<'_>| it.is_public && it.word(1) == "$";
    let rows = row_names(table);
    let (name, rows) =
        rows.split_at(usize::from(items(&substitute(&template, "$", &[])).any(is_named)));
    substitute(&template, name.first().unwrap_or(&"_"), rows)
}

/// Rows may be grouped in sections of the form `name { rows }`.
fn row_names(table: &[Tree]) -> Vec<&str> {
    let names = items(table).flat_map(|row| match row.trees {
        [_, Tree::Group('{', section)] => row_names(section),
        _ => vec![row.word(0)],
    });
    names.filter(|name| name.starts_with(char::is_alphabetic)).collect()
}

/// Replaces each variable with `name`, and each repetition with one copy for each row.
fn substitute(template: &[Tree], name: &str, rows: &[&str]) -> Vec<Tree> {
    let (mut template, mut trees) = (template.iter(), Vec::new());
    while let Some(tree) = template.next() {
        match tree {
            Tree::Group(bracket, inner) => {
                trees.push(Tree::Group(*bracket, substitute(inner, name, rows)))
            }
            _ if tree.text() != "$" => trees.push(tree.clone()),
            _ => match template.next().and_then(|it| it.within('(')) {
                None => trees.push(Tree::Token(name.to_owned())),
                Some(repeated) => {
                    let is_separator = |it: &&Tree| !["*", "+", "?"].contains(&it.text());
                    let separator = template.by_ref().take_while(is_separator).last();
                    for row in rows {
                        trees.extend(substitute(repeated, row, &[]));
                        trees.extend(separator.cloned());
                    }
                }
            },
        }
    }
    trees
}
