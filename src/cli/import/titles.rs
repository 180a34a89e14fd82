//! Decides which rows above the data of a CSV or TSV file are titles or column names, and which column is the key.
//!
//! Invariant: [`count`] is the only detector, so the rows that a warning calls titles are the rows that
//! `--header yes` skips. A row that may be data is never skipped without a warning, and a row that looks like a
//! title is never stored without one, unless the user gave the exact number of lines. A column that is named
//! `key` is the key. Unless the names are `key` and `value`, a change of the order is reported, and so is a field name
//! that is not followed.

use crate::cli::arguments::Header;
use crate::cli::arguments::{Column, names_key_and_value};
use crate::cli::import::warnings::Warning;

/// Number of characters of a row that a message shows.
const SHOWN_MAX: usize = 40;
/// A header row must be among this many first rows.
pub(super) const ROWS_MAX: usize = 10;
/// Words that are more likely to be the name of a column than data.
const COLUMN_NAMES: [&str; 10] =
    ["key", "value", "id", "name", "data", "code", "description", "title", "text", "email"];
/// Further words that occur in the names of columns. They cause a warning, but never a refusal.
const LABEL_WORDS: &str = "account address age amount category city col column comment company cost \
    count country customer date field first item label last login mail note number order phone price \
    product qty quantity score sku status surname time timestamp token type url user username uuid val";

/// A row from the beginning of a file.
pub(super) struct SampleRow<'a> {
    /// Line where it begins, from 1.
    pub(super) line: u64,
    /// Line where it ends.
    pub(super) last_line: u64,
    pub(super) fields: Vec<&'a [u8]>,
}

impl SampleRow<'_> {
    /// The beginning of the row, for a message.
    pub(super) fn text(&self) -> String {
        let bytes = self.fields.join(&b',');
        let text = String::from_utf8_lossy(&bytes);
        let mut characters = text.chars();
        let shown: String = characters.by_ref().take(SHOWN_MAX).collect();
        shown + if characters.next().is_some() { "..." } else { "" }
    }
}

/// What is skipped at the beginning of a two-column table.
pub(super) struct Decision {
    /// Number of rows of the sample to skip.
    pub(super) rows: usize,
    /// Number of lines to skip.
    pub(super) lines: u64,
    /// Reports a doubtful row that is skipped or stored.
    pub(super) warning: Option<Warning>,
    /// Without `--header`, the first row is stored although it is very likely a title.
    pub(super) is_ambiguous: bool,
}

/// How the two columns of a table are read.
#[derive(Default)]
pub(super) struct Layout {
    pub(super) is_value_first: bool,
    /// The cells of the header row, unless one is empty.
    pub(super) names: Option<[String; 2]>,
    pub(super) warnings: Vec<Warning>,
}

/// Finds the key column of a two-column table from the rows above its data.
pub(super) fn layout(skipped: &[SampleRow<'_>]) -> Layout {
    let named = skipped.iter().find(|row| names_key_and_value(row.fields.iter().copied()));
    let Some(header) = named.or(skipped.last()) else { return Layout::default() };
    let mut cells = [field(header, 0), field(header, 1)];
    let is_key = |cell| Column::of_cell(cell) == Some(Column::Key);
    let is_value_first = is_key(cells[1]) && !is_key(cells[0]);
    let mut warnings = Vec::new();
    if is_value_first {
        cells.reverse();
        if named.is_none() {
            warnings.push(Warning::KeyInSecondColumn(header.text()));
        }
    }
    let names = cells.map(|cell| String::from_utf8_lossy(cell).trim().to_owned());
    for (name, (column, role)) in names.iter().zip([(Column::Key, "key"), (Column::Value, "value")])
    {
        // Import ignores versions, so a column of that name is ordinary data here.
        if Column::of_cell(name.as_bytes()).is_some_and(|it| it != column && it != Column::Version)
        {
            warnings.push(Warning::MisleadingName { name: name.clone(), role });
        }
    }
    let names = Some(names).filter(|names| names.iter().all(|name| !name.is_empty()));
    Layout { is_value_first, names, warnings }
}

/// Decides what to skip in a table that does not name its columns `key` and `value`.
pub(super) fn decide(rows: &[SampleRow<'_>], header: Option<Header>) -> Decision {
    let titles = count(rows);
    let keep_all = Decision { rows: 0, lines: 0, warning: None, is_ambiguous: false };
    match header {
        Some(Header::Lines(lines)) => {
            Decision { rows: rows.partition_point(|row| row.line <= lines), lines, ..keep_all }
        }
        Some(Header::Yes) if !rows.is_empty() => {
            let (skipped, data) = rows.split_at(titles.max(1));
            let warning = match (skipped, data) {
                ([_, _, ..], _) => Some(skipped_titles(skipped)),
                ([first], [next, ..])
                    if !names_columns(first, &COLUMN_NAMES) && count(data) > 0 =>
                {
                    Some(Warning::TitleBelowHeader { line: next.line, text: next.text() })
                }
                ([first], _)
                    if titles == 0
                        && !first.fields.iter().all(|it| is_name(it))
                        && !starts_with_labels(rows) =>
                {
                    Some(Warning::SkippedData { line: first.line, text: first.text() })
                }
                _ => None,
            };
            let lines = skipped[skipped.len() - 1].last_line;
            Decision { rows: skipped.len(), lines, warning, ..keep_all }
        }
        None if titles > 0 => Decision {
            warning: Some(stored_titles(&rows[..titles])),
            is_ambiguous: has_only_first_key_in_words(rows),
            ..keep_all
        },
        None if starts_with_labels(rows) => {
            Decision { warning: Some(Warning::Titles(1)), ..keep_all }
        }
        Some(Header::Yes) | None => keep_all,
    }
}

/// The warning for these stored rows, which `--header yes` would skip. A row above the header row is not called a
/// title if it has a value, as the data does.
fn stored_titles(rows: &[SampleRow<'_>]) -> Warning {
    match rows {
        [above @ .., header] if above.iter().any(|row| !field(row, 1).is_empty()) => {
            Warning::HeaderBelowData { line: header.line, text: header.text() }
        }
        _ => Warning::Titles(rows.len()),
    }
}

/// The warning that lists these skipped rows, of which the last is the header row.
pub(super) fn skipped_titles(rows: &[SampleRow<'_>]) -> Warning {
    let shown: Vec<String> = rows.iter().map(|row| format!("`{}`", row.text())).collect();
    let last_line = rows.last().map_or(0, |row| row.last_line);
    Warning::SkippedTitles { last_line, rows: shown.join(", ") }
}

/// The number of leading rows that are probably titles or column names. At least one row remains as data, unless
/// the only row consists of column names.
fn count(rows: &[SampleRow<'_>]) -> usize {
    let Some(last_value) = rows.iter().rposition(|row| !field(row, 1).is_empty()) else {
        return usize::from(has_only_first_key_in_words(rows));
    };
    let candidates = &rows[..ROWS_MAX.min(rows.len() - 1)];
    if matches!(rows, [only] if names_columns(only, &COLUMN_NAMES)) {
        return 1;
    }
    let is_title = |row: &SampleRow<'_>| field(row, 1).is_empty() || is_phrase(field(row, 0));
    if let Some(at) = candidates.iter().position(|row| names_columns(row, &COLUMN_NAMES))
        && (rows[..at].iter().all(is_title) || names_columns(&rows[at], &["key", "value"]))
    {
        return at + 1;
    }
    if let Some(at) = candidates.iter().position(|row| !field(row, 1).is_empty())
        && (begins_with_column_name(&rows[at]) || names_second_column_key(&rows[at]))
    {
        return at + 1;
    }
    let has_caption_key = |row: &SampleRow<'_>| is_phrase(field(row, 0)) || is_words(field(row, 0));
    let is_caption = |row: &&SampleRow<'_>| field(row, 1).is_empty() && has_caption_key(row);
    let captions = candidates.iter().take(last_value).take_while(is_caption).count();
    if starts_with_header(&rows[captions..]) {
        captions + 1
    } else if rows[captions..].iter().any(has_caption_key) {
        // Further captions cannot be distinguished from keys with an empty value.
        captions.min(1)
    } else {
        captions
    }
}

/// A field of a row; empty if the row is shorter.
pub(super) fn field<'a>(row: &SampleRow<'a>, column: usize) -> &'a [u8] {
    row.fields.get(column).copied().unwrap_or_default()
}

/// Whether a field contains a space or starts with a capital letter, as a title does.
pub(super) fn is_phrase(field: &[u8]) -> bool {
    field.contains(&b' ') || String::from_utf8_lossy(field).starts_with(char::is_uppercase)
}

fn is_words(field: &[u8]) -> bool {
    let text = String::from_utf8_lossy(field);
    !text.trim().is_empty() && text.chars().all(|it| it.is_alphabetic() || " _".contains(it))
}

/// Whether a field can be the name of a column, or is empty.
fn is_name(field: &[u8]) -> bool {
    field.is_empty() || is_words(field)
}

/// Whether the first row contains only words, and no later key is a word.
fn has_only_first_key_in_words(rows: &[SampleRow<'_>]) -> bool {
    has_word_only_in_first_row(rows, 0) && is_name(field(&rows[0], 1))
}

/// Whether a column starts with a word, and continues with something else.
fn has_word_only_in_first_row(rows: &[SampleRow<'_>], column: usize) -> bool {
    rows.len() > 1
        && is_words(field(&rows[0], column))
        && !rows[1..].iter().any(|row| is_words(field(row, column)))
}

fn is_one_of(field: &[u8], names: &[&str]) -> bool {
    names.iter().any(|name| field.trim_ascii().eq_ignore_ascii_case(name.as_bytes()))
}

fn names_columns(row: &SampleRow<'_>, names: &[&str]) -> bool {
    (0..2).all(|column| is_one_of(field(row, column), names))
}

/// Whether the first field is a common column name, and the second a word that is capitalized alike: `name,city`,
/// but not `name,Ada`.
fn begins_with_column_name(row: &SampleRow<'_>) -> bool {
    let (key, value) = (field(row, 0).trim_ascii(), field(row, 1).trim_ascii());
    is_one_of(key, &COLUMN_NAMES) && is_words(value) && is_phrase(key) == is_phrase(value)
}

fn names_second_column_key(row: &SampleRow<'_>) -> bool {
    is_name(field(row, 0)) && is_one_of(field(row, 1), &["key"])
}

/// Whether the first row looks like the names of columns, although they contain punctuation or resemble the data:
/// `first,last`, or `Part-No,Weight (kg)` above numbers.
fn starts_with_labels(rows: &[SampleRow<'_>]) -> bool {
    let [first, data @ ..] = rows else { return false };
    let is_label = |cell: &[u8]| {
        let text = String::from_utf8_lossy(cell);
        text.trim().starts_with(char::is_alphabetic)
            && text.chars().all(|it| it.is_alphabetic() || " _-.()[]/#%$€£".contains(it))
    };
    let has_label_word = |cell: &[u8]| {
        let is_known = |word: &[u8]| {
            let mut known = LABEL_WORDS.split(' ').chain(COLUMN_NAMES);
            known.any(|name| word.eq_ignore_ascii_case(name.as_bytes()))
        };
        // The second form splits camel case.
        cell.split(|byte| !byte.is_ascii_alphabetic()).any(is_known)
            || cell.chunk_by(|_, next| next.is_ascii_lowercase()).any(is_known)
    };
    let names_column = |column| {
        has_label_word(field(first, column))
            && !data.first().is_some_and(|next| {
                is_label(field(next, column)) && has_label_word(field(next, column))
            })
    };
    let is_above_digits = |column| {
        data.len() >= 2 && data.iter().all(|row| field(row, column).iter().any(u8::is_ascii_digit))
    };
    (0..2).all(|column| is_label(field(first, column)))
        && ((0..2).all(names_column) || (0..2).any(is_above_digits))
}

/// Whether the first row contains words, and one column contains no other words.
fn starts_with_header(rows: &[SampleRow<'_>]) -> bool {
    (0..2).any(|column| has_word_only_in_first_row(rows, column))
        && (0..2).all(|column| is_words(field(&rows[0], column)))
}
