//! Reads TSV: a key, a tab and a value on each line, with backslash escapes.
//!
//! Invariant: every line is data, unless `--header` skips it. Formatting is removed only by an option.

use crate::cli::import::FormatOptions;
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
        Tsv { line_end, skipped: decision.lines, skip_space: options.skip_space, warnings }
    }

    /// Parses the line with this number. Returns `None` if it is blank or skipped.
    pub(super) fn parse(&self, number: u64, text: &[u8]) -> Result<Option<Line>, LineError> {
        if number <= self.skipped {
            return Ok(None);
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
