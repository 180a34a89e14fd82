//! Reads TSV: a key, a tab and a value on each line, with backslash escapes.
//!
//! A file with further columns is read by `table.rs`.
//!
//! Invariant: every line is data, unless `--header` skips it. Formatting is removed only by an option. The key
//! is the first column, unless the skipped header row names the second column `key`.

use crate::cli::arguments::Header;
use crate::cli::arguments::{Column, names_key_and_value};
use crate::cli::import::FormatOptions;
use crate::cli::import::artifacts::ArtifactDetector;
use crate::cli::import::titles::{self, SampleRow, field};
use crate::cli::import::warnings::{self, Warning};
use crate::cli::lines::{Line, LineError, LineFormat};

/// How the lines of a TSV file are read.
pub(super) struct Tsv {
    /// The byte that ends a line.
    pub(super) line_end: u8,
    /// Number of lines before the first key.
    skipped: u64,
    skip_space: bool,
    /// The header row names the second column `key`.
    is_value_first: bool,
    /// Formatting that will be stored as data, and lines that are skipped.
    pub(super) warnings: Vec<Warning>,
    pub(super) artifacts: ArtifactDetector,
}

impl Tsv {
    /// Examines the beginning of a file.
    pub(super) fn new(sample: &[u8], line_end: u8, options: &FormatOptions) -> Tsv {
        let rows = rows_of(sample, line_end);
        let decision = titles::decide(&rows, options.header);
        let (skipped, data) = rows.split_at(decision.rows);
        let layout = titles::layout(skipped);
        let mut warnings = Vec::from_iter(decision.warning.into_iter().chain(layout.warnings));
        let values: Vec<&[u8]> = data.iter().map(|row| field(row, 1)).collect();
        warnings.extend(warnings::spaces(&values, options));
        Tsv {
            line_end,
            skipped: decision.lines,
            skip_space: options.skip_space,
            is_value_first: layout.is_value_first,
            warnings,
            artifacts: ArtifactDetector::new(layout.names),
        }
    }

    /// Parses the line with this number. Returns `None` if it is blank or skipped.
    pub(super) fn parse(&mut self, number: u64, text: &[u8]) -> Result<Option<Line>, LineError> {
        if number <= self.skipped {
            return Ok(None);
        }
        self.artifacts.check_tsv(number, text);
        let line = self.parse_fields(without_padding(text))?;
        if let Some(line) = &line {
            self.artifacts.check(number, line);
        }
        Ok(line)
    }

    fn parse_fields(&self, text: &[u8]) -> Result<Option<Line>, LineError> {
        if self.is_value_first
            && let Some(tab) = text.iter().position(|byte| *byte == b'\t')
        {
            let (value, key) = (&text[..tab], &text[tab + 1..]);
            let key = key.strip_suffix(b"\r").unwrap_or(key);
            let key = key.strip_prefix(b" ").filter(|_| self.skip_space).unwrap_or(key);
            // The parser removes one final carriage return, which must not be part of the value.
            let parts: [&[u8]; 4] = [key, b"\t", value, b"\r"];
            return Line::parse(&parts.concat(), LineFormat::Tsv);
        }
        let mut line = Line::parse(text, LineFormat::Tsv)?;
        if let Some(Line { value: Some(value), .. }) = &mut line
            && self.skip_space
            && value.starts_with(b" ")
        {
            value.remove(0);
        }
        Ok(line)
    }
}

/// A line without the empty columns that follow its second column.
fn without_padding(text: &[u8]) -> &[u8] {
    let line = text.strip_suffix(b"\r").unwrap_or(text);
    match line.splitn(3, |byte| *byte == b'\t').nth(2) {
        Some(rest) if rest.iter().all(|byte| *byte == b'\t') => {
            &line[..line.len() - rest.len() - 1]
        }
        _ => text,
    }
}

fn rows_of(sample: &[u8], line_end: u8) -> Vec<SampleRow<'_>> {
    let lines = (1..).zip(sample.split(|byte| *byte == line_end).map(<[u8]>::trim_ascii_end));
    lines
        .filter(|(_, text)| !text.is_empty())
        .map(|(line, text)| SampleRow {
            line,
            last_line: line,
            fields: text.split(|byte| *byte == b'\t').collect(),
        })
        .collect()
}

/// Whether a line has no tab, or data after a second one.
pub(super) fn is_misshapen(line: &[u8]) -> bool {
    let tabs = without_padding(line).iter().filter(|byte| **byte == b'\t').count();
    tabs != 1 && !line.trim_ascii().is_empty()
}

/// Whether a header row names more than the two columns `key` and `value`, or other forms of them.
pub(super) fn has_named_columns(sample: &[u8], line_end: u8, header: Option<Header>) -> bool {
    let rows = rows_of(sample, line_end);
    let candidates = match header {
        Some(Header::Lines(lines)) => rows.partition_point(|row| row.line <= lines),
        Some(Header::Yes) | None => rows.len().min(titles::ROWS_MAX),
    };
    let is_header = |row: &SampleRow<'_>| names_key_and_value(row.fields.iter().copied());
    let Some(at) = rows[..candidates].iter().position(is_header) else { return false };
    let is_plain =
        |cell: &&[u8]| matches!(Column::of_cell(cell), Some(Column::Key | Column::Value));
    // Further down, a row of two fields may be data.
    rows[at].fields.len() > 2 || (at == 0 && !rows[at].fields.iter().all(is_plain))
}
