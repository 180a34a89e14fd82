//! Reads TSV: a key, a tab and a value on each line, with backslash escapes.
//!
//! Invariant: every line is data, unless `--header` skips it. Formatting is removed only by an option. The key
//! is the first column, unless the skipped header row names the second column `key`.

use crate::cli::arguments::Header;
use crate::cli::import::FormatOptions;
use crate::cli::import::artifacts::ArtifactDetector;
use crate::cli::import::columns::{Column, names_key_and_value};
use crate::cli::import::error::FileError;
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
    ///
    /// # Errors
    /// Its header row names columns that only CSV supports.
    pub(super) fn new(
        sample: &[u8],
        line_end: u8,
        options: &FormatOptions,
    ) -> Result<Tsv, FileError> {
        let lines = (1..).zip(sample.split(|byte| *byte == line_end).map(<[u8]>::trim_ascii_end));
        let rows: Vec<SampleRow<'_>> = lines
            .filter(|(_, text)| !text.is_empty())
            .map(|(line, text)| SampleRow {
                line,
                last_line: line,
                fields: text.split(|byte| *byte == b'\t').collect(),
            })
            .collect();
        if let Some(header) = find_csv_header(&rows, options.header) {
            return Err(FileError::TsvColumns(header.text()));
        }
        let decision = titles::decide(&rows, options.header);
        let (skipped, data) = rows.split_at(decision.rows);
        let layout = titles::layout(skipped);
        let mut warnings = Vec::from_iter(decision.warning.into_iter().chain(layout.warnings));
        let values: Vec<&[u8]> = data.iter().map(|row| field(row, 1)).collect();
        warnings.extend(warnings::spaces(&values, options));
        Ok(Tsv {
            line_end,
            skipped: decision.lines,
            skip_space: options.skip_space,
            is_value_first: layout.is_value_first,
            warnings,
            artifacts: ArtifactDetector::new(layout.names),
        })
    }

    /// Parses the line with this number. Returns `None` if it is blank or skipped.
    pub(super) fn parse(&mut self, number: u64, text: &[u8]) -> Result<Option<Line>, LineError> {
        if number <= self.skipped {
            return Ok(None);
        }
        self.artifacts.check_tsv(number, text);
        let line = self.parse_fields(text)?;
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

/// The header row, if it names more than the two columns `key` and `value`, or other forms of them.
fn find_csv_header<'a>(
    rows: &'a [SampleRow<'a>],
    header: Option<Header>,
) -> Option<&'a SampleRow<'a>> {
    let candidates = match header {
        Some(Header::Lines(lines)) => rows.partition_point(|row| row.line <= lines),
        Some(Header::Yes) | None => rows.len().min(titles::ROWS_MAX),
    };
    let at = rows[..candidates]
        .iter()
        .position(|row| names_key_and_value(row.fields.iter().copied()))?;
    let is_plain =
        |cell: &&[u8]| matches!(Column::of_cell(cell), Some(Column::Key | Column::Value));
    // Further down, a row of two fields may be data.
    let is_csv = rows[at].fields.len() > 2 || (at == 0 && !rows[at].fields.iter().all(is_plain));
    is_csv.then(|| &rows[at])
}
