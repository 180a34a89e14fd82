//! Detects traces of other programs in the rows of a file, which would be stored as data, and doubtful expiry times.
//!
//! Invariant: every row is checked, not only the beginning of the file, and no row is changed. Each kind of artifact is
//! reported once, with the first line that contains it.

use crate::cli::import::warnings::Warning;
use crate::cli::lines::{Expiry, Line};

/// Number of significant digits that a spreadsheet keeps.
const SPREADSHEET_DIGITS: usize = 15;
/// Labels of a row with totals, in lower case.
const TOTALS: [&str; 10] = [
    "total",
    "totals",
    "subtotal",
    "grand total",
    "sum",
    "summe",
    "gesamt",
    "gesamtergebnis",
    "totale",
    "totaal",
];

/// Something in a row that the user probably does not want to store, with a remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Artifact {
    #[error(
        "a field is in quotes, which are stored and do not join lines; use --format excel-tsv to \
         remove them. In that format, a backslash is an ordinary character, so escapes \
         such as \\n are not decoded"
    )]
    TsvQuotes,
    #[error(
        "a field looks like a Windows path or account name, but its backslashes are read as escapes; \
         use --format excel-tsv to keep them"
    )]
    TsvPath,
    #[error(
        "the line ends with two carriage returns, and one is stored; use --format excel-tsv to \
         remove it"
    )]
    TsvReturn,
    #[error(
        "a field has escaped quotes as from COPY TO in cqlsh, which are not decoded; use \
         --format cqlsh to decode them"
    )]
    CqlshEscapes,
    #[error(
        "a field has backslashes, which are stored; if COPY TO in cqlsh wrote the file, use --format \
         cqlsh to decode them"
    )]
    CqlshBackslashes,
    #[error(
        "the file does not show whether cqlsh has escaped its backslashes twice, as it does since \
         Python 3.10; use --cqlsh-escapes twice to confirm that, or --cqlsh-escapes once"
    )]
    CqlshGuess,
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
        "every long number among the keys has only zeros after its 15th digit, as if a spreadsheet \
         had rounded it; enter the column as text, and save the file again"
    )]
    ZeroedDigits,
    #[error(
        "a field is a spreadsheet formula such as =\"007\", which is stored as written; save the \
         file again from the spreadsheet program"
    )]
    Formula,
    #[error("the row looks like a spreadsheet total, but is read as data; remove it from the file")]
    Total,
    #[error("the last row looks like a footer, but is read as data; remove it from the file")]
    Footer,
    #[error(
        "the value spans several lines that look like rows, so they are not imported as keys; if \
         that is wrong, remove or double the stray quotes around them"
    )]
    JoinedRows,
    #[error("the TTL is read as months; for minutes, write a lower-case `m`")]
    Months,
    #[error(
        "`expires_at` is in the past, so the value is absent after the import; to keep such keys, \
         remove that field. The row also deletes an existing value, except with --if-absent or \
         in a namespace with siblings"
    )]
    Expired,
}

/// Checks the rows of one file.
#[derive(Default)]
pub(super) struct ArtifactDetector {
    /// The names of the key column and the value column, if a header row was skipped.
    header: Option<[String; 2]>,
    found: Vec<(u64, Artifact)>,
    /// How many of `found` were returned as warnings.
    reported: usize,
    /// What the latest row is, if no other row follows it.
    if_last: Option<(u64, Artifact)>,
    /// Whether a key so far contains a space.
    has_spaced_key: bool,
    long_numbers: LongNumbers,
}

/// The keys that are numbers of more than [`SPREADSHEET_DIGITS`] digits.
#[derive(Default)]
struct LongNumbers {
    first_line: u64,
    /// How many have only zeros after the last digit that a spreadsheet keeps, and not in that digit. Round numbers,
    /// such as times with a coarse resolution, end with more zeros.
    zeroed: u64,
    /// Whether one has more significant digits than a spreadsheet keeps.
    has_exact: bool,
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
            self.record(number, Artifact::TsvPath, is_path || is_account_name(field));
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
        for part in std::iter::once(&line.key).chain(&line.item) {
            self.record(number, Artifact::RoundedKey, is_scientific_notation(part));
            self.long_numbers.add(number, part);
        }
        let has_formula = fields.iter().any(|field| matches!(field, [b'=', b'"', .., b'"']));
        self.record(number, Artifact::Formula, has_formula);
        let label = key.trim_end_matches([':', ' ']);
        let is_total = TOTALS.iter().any(|total| label.eq_ignore_ascii_case(total))
            || label.ends_with(" Total")
            || label.starts_with("Total (");
        self.record(number, Artifact::Total, is_total && label.starts_with(char::is_uppercase));
        let is_spaced = key.trim().contains(' ');
        let is_note = fields[1].is_empty() || label.starts_with("Total ");
        // Elsewhere in the file, such rows are usually data.
        self.if_last = match () {
            () if is_total => Some((number, Artifact::Total)),
            () if is_spaced && is_note && !self.has_spaced_key => Some((number, Artifact::Footer)),
            () => None,
        };
        self.has_spaced_key |= is_spaced;
    }

    /// Checks what only the end of the file shows.
    pub(super) fn finish(&mut self) {
        let LongNumbers { first_line, zeroed, has_exact } = self.long_numbers;
        // One number in ten ends with a zero by chance.
        self.record(first_line, Artifact::ZeroedDigits, zeroed >= 2 && !has_exact);
        if let Some((number, artifact)) = self.if_last {
            self.record(number, artifact, true);
        }
    }

    /// Checks a CSV value for rows that two stray quotes have enclosed.
    pub(super) fn check_joined(&mut self, number: u64, value: &[u8], delimiter: u8) {
        let is_row = |line: &[u8]| {
            let mut fields = line.split(|byte| *byte == delimiter);
            let is_key = |key: &[u8]| !key.is_empty() && !key.contains(&b' ');
            fields.next().is_some_and(is_key) && fields.next().is_some_and(|it| !it.is_empty())
        };
        let mut later_lines = value.split(|byte| *byte == b'\n').skip(1);
        // A single such line is too common in ordinary text.
        let are_rows = later_lines.clone().count() >= 2 && later_lines.all(is_row);
        self.record(number, Artifact::JoinedRows, are_rows);
    }

    /// Checks the expiry of a row. `now_ms` counts from 2024-01-01.
    pub(super) fn check_expiry(&mut self, number: u64, line: &Line, now_ms: u64) {
        self.record(number, Artifact::Months, line.has_ttl_in_months);
        let has_expired = matches!(line.expiry, Expiry::At(time_ms) if time_ms <= now_ms);
        self.record(number, Artifact::Expired, has_expired);
    }

    /// A warning that has not been returned yet.
    pub(super) fn next_warning(&mut self) -> Option<Warning> {
        let (line, artifact) = *self.found.get(self.reported)?;
        self.reported += 1;
        Some(Warning::Artifact { line, artifact })
    }

    pub(super) fn record(&mut self, number: u64, artifact: Artifact, is_present: bool) {
        if is_present && self.found.iter().all(|(_, known)| *known != artifact) {
            self.found.push((number, artifact));
        }
    }
}

impl LongNumbers {
    fn add(&mut self, number: u64, key: &[u8]) {
        if key.len() <= SPREADSHEET_DIGITS || !key.iter().all(u8::is_ascii_digit) {
            return;
        }
        if self.first_line == 0 {
            self.first_line = number;
        }
        let digits = key.iter().rposition(|digit| *digit != b'0').map_or(0, |at| at + 1);
        self.zeroed += u64::from(digits == SPREADSHEET_DIGITS);
        self.has_exact |= digits > SPREADSHEET_DIGITS;
    }
}

/// Whether a field is a cell in the quotes of a spreadsheet, or the first line of such a cell.
fn opens_quoted_cell(field: &[u8]) -> bool {
    let Some(content) = field.strip_prefix(b"\"") else { return false };
    // Quotes inside a cell are doubled, so an even number leaves the cell open.
    content.ends_with(b"\"") || content.iter().filter(|byte| **byte == b'"').count() % 2 == 0
}

/// Whether a field has the form `DOMAIN\user`, where the user's first letter would be read as an escape.
fn is_account_name(field: &[u8]) -> bool {
    let (domain, rest) =
        field.split_at(field.iter().take_while(|byte| byte.is_ascii_uppercase()).count());
    let [b'\\', b'n' | b'r' | b't', user @ ..] = rest else { return false };
    domain.len() >= 2 && !user.is_empty() && user.iter().all(u8::is_ascii_lowercase)
}

fn is_scientific_notation(field: &[u8]) -> bool {
    let field = field.strip_prefix(b"-").unwrap_or(field);
    let Some(at) = field.iter().position(|byte| *byte == b'+') else { return false };
    let ([b'1'..=b'9', fraction @ .., b'E' | b'e'], [_, exponent @ ..]) = field.split_at(at) else {
        return false;
    };
    fraction.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'.' | b','))
        && (2..=3).contains(&exponent.len())
        && exponent.iter().all(u8::is_ascii_digit)
}
