//! Detects formatting that `import` would store as data: a title row, spreadsheet quotes, or a space
//! after each separator.
//!
//! Invariant: a warning never changes what is imported. Only the beginning of the file is examined.

use crate::cli::import::FormatOptions;
use crate::cli::import::input::MARK;

/// Words that are more likely to be the name of a column than data.
const COLUMN_NAMES: [&str; 10] =
    ["key", "value", "id", "name", "data", "code", "description", "title", "text", "email"];

/// Formatting that will be stored as data. The message names the option that prevents it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Warning {
    #[error("the first row looks like a title, but is read as data; use --header yes to skip it")]
    CsvTitle,
    #[error("every value starts with a space, which is stored; use --skip-space to remove it")]
    CsvSpaces,
    #[error(
        "values have a space before their opening quote, so the quotes are stored; remove the \
         spaces after the separators from the file"
    )]
    SpacesBeforeQuotes,
    #[error(
        "the first row looks like a title, but is read as data; use --format csv --header yes to \
         skip it"
    )]
    TsvTitle,
    #[error("some fields are in quotes, which are stored; use --format csv to remove them")]
    TsvQuotes,
    #[error(
        "every value starts with a space, which is stored; use --format csv --skip-space to \
         remove it"
    )]
    TsvSpaces,
}

/// Warnings for the rows of a CSV file whose columns are not named.
pub(super) fn for_csv(rows: &[Vec<&[u8]>], options: &FormatOptions) -> Vec<Warning> {
    let title = options.header.is_none() && has_title(rows);
    let spaces = (!options.skip_space).then(|| spaces(rows, Warning::CsvSpaces)).flatten();
    title.then_some(Warning::CsvTitle).into_iter().chain(spaces).collect()
}

/// Warnings for the beginning of a TSV file whose lines end with `line_end`.
pub(super) fn for_tsv(sample: &[u8], line_end: u8, options: &FormatOptions) -> Vec<Warning> {
    let lines = sample.strip_prefix(MARK).unwrap_or(sample).split(|byte| *byte == line_end);
    let rows: Vec<Vec<&[u8]>> = lines
        .map(<[u8]>::trim_ascii_end)
        .filter(|line| !line.is_empty())
        .map(|line| line.split(|byte| *byte == b'\t').collect())
        .collect();
    let title = options.header != Some(false) && has_title(&rows);
    let quotes = rows.iter().flatten().any(|field| is_quoted(field));
    [
        title.then_some(Warning::TsvTitle),
        quotes.then_some(Warning::TsvQuotes),
        spaces(&rows, Warning::TsvSpaces),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn field<'a>(row: &[&'a [u8]], column: usize) -> &'a [u8] {
    row.get(column).copied().unwrap_or_default()
}

fn is_quoted(field: &[u8]) -> bool {
    matches!(field, [b'"', .., b'"'])
}

/// The warning for a file in which every value starts with a space.
fn spaces(rows: &[Vec<&[u8]>], unquoted: Warning) -> Option<Warning> {
    let values = || rows.iter().map(|row| field(row, 1)).filter(|value| !value.is_empty());
    if values().next().is_none() || !values().all(|value| value.starts_with(b" ")) {
        return None;
    }
    let has_quotes = values().any(|value| value.starts_with(b" \""));
    Some(if has_quotes { Warning::SpacesBeforeQuotes } else { unquoted })
}

/// Whether the first row differs from the others as a caption or a row of column names does.
fn has_title(rows: &[Vec<&[u8]>]) -> bool {
    let [first, rest @ ..] = rows else { return false };
    let is_words = |field: &[u8]| {
        let text = String::from_utf8_lossy(field);
        !text.trim().is_empty() && text.chars().all(|it| it.is_alphabetic() || " _".contains(it))
    };
    let is_column_name = |column| {
        let text = field(first, column).trim_ascii();
        COLUMN_NAMES.iter().any(|name| text.eq_ignore_ascii_case(name.as_bytes()))
    };
    let is_only_word = |column| !rest.iter().any(|row| is_words(field(row, column)));
    let is_caption = field(first, 1).is_empty()
        && field(first, 0).contains(&b' ')
        && rest.iter().any(|row| !field(row, 1).is_empty());
    let is_header = is_words(field(first, 0))
        && is_words(field(first, 1))
        && ((is_column_name(0) && is_column_name(1)) || is_only_word(0) || is_only_word(1));
    !rest.is_empty() && (is_caption || is_header)
}
