//! Detects traces of other programs in the rows of a CSV or TSV file, which would be stored as data.
//!
//! Invariant: every row is checked, not only the beginning of the file, and no row is changed. Each kind of artifact is
//! reported once, with the first line that contains it.

use crate::cli::import::warnings::Warning;
use crate::cli::lines::Line;

/// Something in a row that the user probably does not want to store, with a remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Artifact {
    #[error(
        "a field is in quotes, which are stored and do not join lines; use --format csv \
         --delimiter tab to remove them. In CSV, a backslash is an ordinary character, so escapes \
         such as \\n are not decoded"
    )]
    TsvQuotes,
    #[error(
        "a field looks like a Windows path, but its backslashes are read as escapes; use --format \
         csv --delimiter tab to keep them"
    )]
    TsvPath,
    #[error(
        "the line ends with two carriage returns, and one is stored; use --format csv --delimiter \
         tab to remove it"
    )]
    TsvReturn,
    #[error("the row repeats the header row, but is read as data; remove it from the file")]
    RepeatedHeader,
    #[error("the row looks like a comment, but is read as data; remove comments from the file")]
    Comment,
    #[error("the key starts or ends with a space, which is stored; remove it from the file")]
    KeySpace,
    #[error("the key is in single quotes, which are stored; only double quotes enclose a field")]
    SingleQuotes,
    #[error(
        "the key looks like a number that a spreadsheet has rounded, as in 1.23457E+15; format the \
         column as text, and save the file again"
    )]
    RoundedKey,
    #[error(
        "a field is a spreadsheet formula such as =\"007\", which is stored as written; save the \
         file again from the spreadsheet program"
    )]
    Formula,
}

/// Checks the rows of one file.
#[derive(Default)]
pub(super) struct ArtifactDetector {
    /// The names of the key column and the value column, if a header row was skipped.
    header: Option<[String; 2]>,
    /// In the order of their lines.
    found: Vec<(u64, Artifact)>,
    /// How many of `found` were returned as warnings.
    reported: usize,
}

impl ArtifactDetector {
    pub(super) fn new(header: Option<[String; 2]>) -> ArtifactDetector {
        ArtifactDetector { header, ..ArtifactDetector::default() }
    }

    /// Checks a line of a TSV file before its escapes are decoded.
    pub(super) fn check_tsv(&mut self, number: u64, text: &[u8]) {
        self.record(number, Artifact::TsvReturn, text.ends_with(b"\r\r"));
        for field in text.trim_ascii_end().split(|byte| *byte == b'\t') {
            self.record(number, Artifact::TsvQuotes, opens_quoted_cell(field));
            let is_path = matches!(field, [b'A'..=b'Z', b':', b'\\', next, ..] if *next != b'\\');
            self.record(number, Artifact::TsvPath, is_path);
        }
    }

    /// Checks the key and the value of a row.
    pub(super) fn check(&mut self, number: u64, line: &Line) {
        let Ok(key) = std::str::from_utf8(&line.key) else { return };
        let fields = [key.as_bytes(), line.value.as_deref().unwrap_or_default()];
        let is_named = |name: &String| {
            fields.iter().any(|field| field.trim_ascii().eq_ignore_ascii_case(name.as_bytes()))
        };
        let is_header = self.header.as_ref().is_some_and(|names| names.iter().all(is_named));
        self.record(number, Artifact::RepeatedHeader, is_header);
        self.record(number, Artifact::Comment, key.starts_with("# "));
        self.record(number, Artifact::KeySpace, key.trim_matches([' ', '\u{a0}']) != key);
        self.record(number, Artifact::SingleQuotes, matches!(fields[0], [b'\'', .., b'\'']));
        self.record(number, Artifact::RoundedKey, is_scientific_notation(fields[0]));
        let has_formula = fields.iter().any(|field| matches!(field, [b'=', b'"', .., b'"']));
        self.record(number, Artifact::Formula, has_formula);
    }

    /// A warning that has not been returned yet.
    pub(super) fn next_warning(&mut self) -> Option<Warning> {
        let (line, artifact) = *self.found.get(self.reported)?;
        self.reported += 1;
        Some(Warning::Artifact { line, artifact })
    }

    fn record(&mut self, number: u64, artifact: Artifact, is_present: bool) {
        if is_present && self.found.iter().all(|(_, known)| *known != artifact) {
            self.found.push((number, artifact));
        }
    }
}

/// Whether a field is a cell in the quotes of a spreadsheet, or the first line of such a cell.
fn opens_quoted_cell(field: &[u8]) -> bool {
    let Some(content) = field.strip_prefix(b"\"") else { return false };
    // Quotes inside a cell are doubled, so an even number leaves the cell open.
    content.ends_with(b"\"") || content.iter().filter(|byte| **byte == b'"').count() % 2 == 0
}

fn is_scientific_notation(field: &[u8]) -> bool {
    let [b'1'..=b'9', fraction @ .., b'E', b'+', b'0'..=b'9', b'0'..=b'9'] = field else {
        return false;
    };
    fraction.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'.' | b','))
}
