//! Finds the title rows and the header row above the data of a two-column table.
//!
//! Invariant: the rows that a warning calls titles are the rows that `--header yes` skips, because both use
//! [`count`]. At least one row remains as data.

/// A header row must be among this many first rows.
pub(super) const ROWS_MAX: usize = 10;
/// Words that are more likely to be the name of a column than data.
const COLUMN_NAMES: [&str; 10] =
    ["key", "value", "id", "name", "data", "code", "description", "title", "text", "email"];

/// The number of leading rows that are probably titles or column names.
pub(super) fn count(rows: &[Vec<&[u8]>]) -> usize {
    let Some(last_value) = rows.iter().rposition(|row| !field(row, 1).is_empty()) else { return 0 };
    let candidates = &rows[..ROWS_MAX.min(rows.len() - 1)];
    let is_title = |row: &Vec<&[u8]>| field(row, 1).is_empty() || is_phrase(field(row, 0));
    if let Some(at) = candidates.iter().position(|row| names_columns(row, &COLUMN_NAMES))
        && (rows[..at].iter().all(is_title) || names_columns(&rows[at], &["key", "value"]))
    {
        return at + 1;
    }
    if let Some(at) = candidates.iter().position(|row| !field(row, 1).is_empty())
        && begins_with_column_name(&rows[at])
    {
        return at + 1;
    }
    let has_caption_key = |row: &Vec<&[u8]>| is_phrase(field(row, 0)) || is_words(field(row, 0));
    let is_caption = |row: &&Vec<&[u8]>| field(row, 1).is_empty() && has_caption_key(row);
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
pub(super) fn field<'a>(row: &[&'a [u8]], column: usize) -> &'a [u8] {
    row.get(column).copied().unwrap_or_default()
}

/// Whether a field contains a space or starts with a capital letter, as a title does.
pub(super) fn is_phrase(field: &[u8]) -> bool {
    field.contains(&b' ') || String::from_utf8_lossy(field).starts_with(char::is_uppercase)
}

fn is_words(field: &[u8]) -> bool {
    let text = String::from_utf8_lossy(field);
    !text.trim().is_empty() && text.chars().all(|it| it.is_alphabetic() || " _".contains(it))
}

fn is_one_of(field: &[u8], names: &[&str]) -> bool {
    names.iter().any(|name| field.trim_ascii().eq_ignore_ascii_case(name.as_bytes()))
}

fn names_columns(row: &[&[u8]], names: &[&str]) -> bool {
    (0..2).all(|column| is_one_of(field(row, column), names))
}

/// Whether the first field is a common column name, and the second a word that is capitalized alike: `name,city`,
/// but not `name,Ada`.
fn begins_with_column_name(row: &[&[u8]]) -> bool {
    let (key, value) = (field(row, 0).trim_ascii(), field(row, 1).trim_ascii());
    is_one_of(key, &COLUMN_NAMES) && is_words(value) && is_phrase(key) == is_phrase(value)
}

/// Whether the first row contains words, and one column contains no other words.
fn starts_with_header(rows: &[Vec<&[u8]>]) -> bool {
    let [first, rest @ ..] = rows else { return false };
    let is_only_word = |column| !rest.iter().any(|row| is_words(field(row, column)));
    !rest.is_empty()
        && is_words(field(first, 0))
        && is_words(field(first, 1))
        && (is_only_word(0) || is_only_word(1))
}
