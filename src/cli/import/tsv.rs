//! Reads TSV: a key, a tab and a value on each line, with backslash escapes.
//!
//! Invariant: every line is data, unless `--header` skips it. Formatting is removed only by an option. The key
//! is the first column, unless a skipped row names the columns `value` and `key`.

use crate::cli::import::FormatOptions;
use crate::cli::import::titles::{self, SampleRow, field, is_one_of};
use crate::cli::import::warnings::{self, Warning};
use crate::cli::lines::{Line, LineError, LineFormat};

/// How the lines of a TSV file are read.
pub(super) struct Tsv {
    /// The byte that ends a line.
    pub(super) line_end: u8,
    /// Number of lines before the first key.
    skipped: u64,
    skip_space: bool,
    /// The header row names the columns `value` and `key`, in that order.
    is_value_first: bool,
    /// Formatting that will be stored as data, and lines that are skipped.
    pub(super) warnings: Vec<Warning>,
}

impl Tsv {
    /// Examines the beginning of a file.
    pub(super) fn new(sample: &[u8], line_end: u8, options: &FormatOptions) -> Tsv {
        let lines = (1..).zip(sample.split(|byte| *byte == line_end).map(<[u8]>::trim_ascii_end));
        let rows: Vec<SampleRow<'_>> = lines
            .filter(|(_, text)| !text.is_empty())
            .map(|(line, text)| SampleRow {
                line,
                last_line: line,
                fields: text.split(|byte| *byte == b'\t').collect(),
            })
            .collect();
        let decision = titles::decide(&rows, options.header);
        let (data, mut warnings) = (&rows[decision.rows..], Vec::from_iter(decision.warning));
        if data.iter().flat_map(|row| &row.fields).any(|field| matches!(field, [b'"', .., b'"'])) {
            warnings.push(Warning::TsvQuotes);
        }
        let values: Vec<&[u8]> = data.iter().map(|row| field(row, 1)).collect();
        warnings.extend(warnings::spaces(&values, options));
        let is_value_first = rows[..decision.rows]
            .iter()
            .any(|row| is_one_of(field(row, 0), &["value"]) && is_one_of(field(row, 1), &["key"]));
        let skip_space = options.skip_space;
        Tsv { line_end, skipped: decision.lines, skip_space, is_value_first, warnings }
    }

    /// Parses the line with this number. Returns `None` if it is blank or skipped.
    pub(super) fn parse(&self, number: u64, text: &[u8]) -> Result<Option<Line>, LineError> {
        if number <= self.skipped {
            return Ok(None);
        }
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
