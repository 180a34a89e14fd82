//! Detects formatting that `import` would store as data: a title row, spreadsheet quotes, or a space
//! after each separator.
//!
//! Invariant: a warning never changes what is imported. Only the beginning of the file is examined.

use crate::cli::import::FormatOptions;
use crate::cli::import::input::MARK;
use crate::cli::import::titles::{self, field};

/// Formatting that will be stored as data, with the option that prevents it, or rows that are skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Warning {
    #[error("{}", title_advice(*.0, "--header yes"))]
    CsvTitle(usize),
    #[error("skipping lines 1 to {0}, which were read as titles and a header row")]
    SkippedTitles(u64),
    #[error("every value starts with a space, which is stored; use --skip-space to remove it")]
    CsvSpaces,
    #[error(
        "values have a space before their opening quote, so the quotes are stored; remove the \
         spaces after the separators from the file"
    )]
    SpacesBeforeQuotes,
    #[error("{}", title_advice(*.0, "--format csv --header yes"))]
    TsvTitle(usize),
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
    let title = if options.header.is_none() { titles::count(rows) } else { 0 };
    let spaces =
        (!options.skip_space).then(|| spaces(&values_of(rows), Warning::CsvSpaces)).flatten();
    (title > 0).then_some(Warning::CsvTitle(title)).into_iter().chain(spaces).collect()
}

/// Warnings for the beginning of a TSV file whose lines end with `line_end`.
pub(super) fn for_tsv(sample: &[u8], line_end: u8, options: &FormatOptions) -> Vec<Warning> {
    let lines = sample.strip_prefix(MARK).unwrap_or(sample).split(|byte| *byte == line_end);
    let rows: Vec<Vec<&[u8]>> = lines
        .map(<[u8]>::trim_ascii_end)
        .filter(|line| !line.is_empty())
        .map(|line| line.split(|byte| *byte == b'\t').collect())
        .collect();
    let title = if options.header == Some(false) { 0 } else { titles::count(&rows) };
    let quotes = rows.iter().flatten().any(|field| is_quoted(field));
    [
        (title > 0).then_some(Warning::TsvTitle(title)),
        quotes.then_some(Warning::TsvQuotes),
        spaces(&values_of(&rows), Warning::TsvSpaces),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn title_advice(rows: usize, options: &str) -> String {
    match rows {
        1 => format!(
            "the first row looks like a title, but is read as data; use {options} to skip it"
        ),
        _ => format!(
            "the first {rows} rows look like titles, but are read as data; use {options} to skip them"
        ),
    }
}

fn is_quoted(field: &[u8]) -> bool {
    matches!(field, [b'"', .., b'"'])
}

fn values_of<'a>(rows: &[Vec<&'a [u8]>]) -> Vec<&'a [u8]> {
    rows.iter().map(|row| field(row, 1)).collect()
}

/// The warning for a file in which every value starts with a space.
pub(super) fn spaces(values: &[&[u8]], unquoted: Warning) -> Option<Warning> {
    let values = || values.iter().filter(|value| !value.is_empty());
    if values().next().is_none() || !values().all(|value| value.starts_with(b" ")) {
        return None;
    }
    let has_quotes = values().any(|value| value.starts_with(b" \""));
    Some(if has_quotes { Warning::SpacesBeforeQuotes } else { unquoted })
}
