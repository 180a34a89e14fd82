//! Expands the project's `macro_rules!` macros, because some of them declare public items.
//!
//! The source must compile. A repetition takes as much input as it can, and there is no hygiene.

use proc_macro2::{Delimiter, Group, Ident, TokenStream, TokenTree};
use quote::{ToTokens, quote};
use syn::ext::IdentExt;
use syn::parse::discouraged::Speculative;
use syn::parse::{ParseStream, Parser};

/// An element of a rule's pattern or template.
enum Part {
    Token(TokenTree),
    Group(Delimiter, Vec<Part>),
    /// In a pattern, the next two parts are `:` and the kind of fragment.
    Variable(String),
    Repetition {
        parts: Vec<Part>,
        separator: Option<TokenTree>,
        operator: char,
    },
}

/// The input that a variable matched.
struct Capture {
    variable: String,
    /// The iteration of each repetition around the variable, outermost first.
    iterations: Vec<usize>,
    tokens: TokenStream,
}

/// Applies the first rule that matches `input`, if any. Macro calls in the result are not expanded.
pub(super) fn expand(rules: &TokenStream, input: &TokenStream) -> Option<TokenStream> {
    // A rule consists of a pattern, `=`, `>`, a template and `;`.
    parts_of(rules.clone()).chunks(5).find_map(|rule| {
        let [Part::Group(_, pattern), _, _, Part::Group(_, template), ..] = rule else {
            return None;
        };
        let mut captures = Vec::new();
        let parser = |input: ParseStream<'_>| capture(pattern, input, &[], &mut captures);
        parser.parse2(input.clone()).ok()?;
        Some(substitute(template, &[], &captures))
    })
}

fn parts_of(tokens: TokenStream) -> Vec<Part> {
    let operator_of = |token: &TokenTree| match token {
        TokenTree::Punct(it) if "*+?".contains(it.as_char()) => Some(it.as_char()),
        _ => None,
    };
    let (mut tokens, mut parts) = (tokens.into_iter(), Vec::new());
    while let Some(token) = tokens.next() {
        parts.push(match token {
            TokenTree::Group(group) => Part::Group(group.delimiter(), parts_of(group.stream())),
            TokenTree::Punct(it) if it.as_char() == '$' => match tokens.next().unwrap() {
                TokenTree::Group(group) => {
                    let next = tokens.next().unwrap();
                    let (separator, operator) = match operator_of(&next) {
                        Some(operator) => (None, operator),
                        None => (Some(next), operator_of(&tokens.next().unwrap()).unwrap()),
                    };
                    Part::Repetition { parts: parts_of(group.stream()), separator, operator }
                }
                TokenTree::Ident(name) if name == "crate" => Part::Token(name.into()),
                name => Part::Variable(name.to_string()),
            },
            token => Part::Token(token),
        });
    }
    parts
}

/// Matches the start of `input` with a pattern.
fn capture(
    pattern: &[Part],
    input: ParseStream<'_>,
    iterations: &[usize],
    captures: &mut Vec<Capture>,
) -> syn::Result<()> {
    let mut pattern = pattern.iter();
    while let Some(part) = pattern.next() {
        match part {
            Part::Token(token) => skip_token(token, input)?,
            Part::Group(delimiter, parts) => match input.parse()? {
                TokenTree::Group(group) if group.delimiter() == *delimiter => {
                    let parser = |it: ParseStream<'_>| capture(parts, it, iterations, captures);
                    parser.parse2(group.stream())?;
                }
                _ => return Err(input.error("expected a group")),
            },
            Part::Variable(variable) => {
                let Some(Part::Token(kind)) = pattern.nth(1) else {
                    panic!("${variable} lacks a fragment specifier")
                };
                let tokens = parse_fragment(&kind.to_string(), input)?;
                let (variable, iterations) = (variable.clone(), iterations.to_vec());
                captures.push(Capture { variable, iterations, tokens });
            }
            Part::Repetition { parts, separator, operator } => {
                for index in 0..if *operator == '?' { 1 } else { usize::MAX } {
                    let (ahead, mut found) = (input.fork(), Vec::new());
                    let separator = separator.as_ref().filter(|_| index > 0);
                    let result =
                        separator.map_or(Ok(()), |it| skip_token(it, &ahead)).and_then(|()| {
                            capture(parts, &ahead, &[iterations, &[index]].concat(), &mut found)
                        });
                    match result {
                        Ok(()) => input.advance_to(&ahead),
                        Err(error) if *operator == '+' && index == 0 => return Err(error),
                        Err(_) => break,
                    }
                    captures.extend(found);
                }
            }
        }
    }
    Ok(())
}

fn skip_token(expected: &TokenTree, input: ParseStream<'_>) -> syn::Result<()> {
    let is_expected = input.parse::<TokenTree>()?.to_string() == expected.to_string();
    if is_expected { Ok(()) } else { Err(input.error("unexpected token")) }
}

fn parse_fragment(kind: &str, input: ParseStream<'_>) -> syn::Result<TokenStream> {
    Ok(match kind {
        "expr" => input.parse::<syn::Expr>()?.into_token_stream(),
        "ident" => Ident::parse_any(input)?.into_token_stream(),
        "literal" => input.parse::<syn::Lit>()?.into_token_stream(),
        "meta" => input.parse::<syn::Meta>()?.into_token_stream(),
        "tt" => input.parse::<TokenTree>()?.into_token_stream(),
        "ty" => input.parse::<syn::Type>()?.into_token_stream(),
        "vis" => input.parse::<syn::Visibility>()?.into_token_stream(),
        _ => panic!("unsupported macro fragment `{kind}`: add it to `parse_fragment`"),
    })
}

fn substitute(template: &[Part], iterations: &[usize], captures: &[Capture]) -> TokenStream {
    let tokens_of = |part: &Part| match part {
        Part::Token(token) => token.to_token_stream(),
        Part::Group(delimiter, parts) => {
            Group::new(*delimiter, substitute(parts, iterations, captures)).into_token_stream()
        }
        Part::Variable(variable) => {
            let is_current =
                |it: &&Capture| it.variable == *variable && iterations.starts_with(&it.iterations);
            let capture = captures.iter().find(is_current);
            capture.unwrap_or_else(|| panic!("${variable} matched nothing")).tokens.clone()
        }
        Part::Repetition { parts, separator, .. } => {
            let is_repeated = |it: &&Capture| {
                it.iterations.starts_with(iterations) && mentions(parts, &it.variable)
            };
            let repeated = captures.iter().filter(is_repeated);
            let last = repeated.filter_map(|it| it.iterations.get(iterations.len())).max();
            let copies = (0..last.map_or(0, |it| it + 1)).map(|index| {
                let separator = separator.as_ref().filter(|_| index > 0);
                let copy = substitute(parts, &[iterations, &[index]].concat(), captures);
                quote!(#separator #copy)
            });
            copies.collect()
        }
    };
    template.iter().map(tokens_of).collect()
}

fn mentions(template: &[Part], variable: &str) -> bool {
    template.iter().any(|part| match part {
        Part::Token(_) => false,
        Part::Variable(name) => name == variable,
        Part::Group(_, parts) | Part::Repetition { parts, .. } => mentions(parts, variable),
    })
}

#[test]
fn macro_expansion_follows_rules_and_nested_repetitions() {
    let rules = quote! {
        (@first $($rest:tt)+) => { $crate::first($($rest)+) };
        ($table:ident: $($row:ident $(($($type:ty),*))?);*) => { $($table::$row [$($($type)|*)?]),* }
    };
    let expanded = |input| expand(&rules, &input).map(|it| it.to_string().replace(' ', ""));
    assert_eq!(expanded(quote!(@first 1 + 2)).unwrap(), "crate::first(1+2)");
    assert_eq!(expanded(quote!(T: A; B(Map<u8, u8>, u8))).unwrap(), "T::A[],T::B[Map<u8,u8>|u8]");
    assert_eq!(expanded(quote!(@first)), None);
}
