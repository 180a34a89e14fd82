//! Parses CSV as spreadsheets write it: quoted fields, also with line ends in them, and an optional header
//! line.
//!
//! Invariant: a row is read as every CSV reader would read it, or is an error with its line number: an
//! unclosed quote and text after a closing quote are never guessed at. Memory is bounded. `csv-core` splits
//! the fields; [`Quoting`] finds the errors that it tolerates.

use std::io::{self, BufRead};

use csv_core::{ReadRecordResult, Reader, ReaderBuilder};

use crate::cli::import::FormatOptions;
use crate::cli::import::error::{FileError, TableDefect};
use crate::cli::import::input::MARK;
use crate::cli::import::warnings::{self, Warning};
use crate::cli::lines::{Document, Line, LineError};

/// Maximum number of caption rows above a header line.
const CAPTIONS_MAX: usize = 10;
/// Maximum number of fields in a row.
const FIELDS_MAX: usize = 4096;
/// Field separators that are detected.
const DELIMITERS: [u8; 4] = [b',', b';', b'\t', b'|'];

/// One row.
#[derive(Debug, Default)]
pub(super) struct Row {
    /// Line where it begins, from 1.
    pub(super) line: u64,
    text: Vec<u8>,
    ends: Vec<usize>,
    /// Why it is invalid.
    wrong: Option<LineError>,
}

impl Row {
    fn fields(&self) -> impl Iterator<Item = &[u8]> {
        let begins = std::iter::once(0).chain(self.ends.iter().copied());
        begins.zip(&self.ends).map(|(begin, end)| &self.text[begin..*end])
    }

    /// Whether it has content or an error; a line of blanks has none.
    fn is_filled(&self) -> bool {
        let is_blank = self.ends.len() == 1 && self.text.trim_ascii().is_empty();
        self.wrong.is_some() || (self.width() > 0 && !is_blank)
    }

    /// Number of fields up to the last that is not empty: spreadsheets pad rows.
    fn width(&self) -> usize {
        self.fields()
            .enumerate()
            .filter(|(_, field)| !field.is_empty())
            .map(|(at, _)| at + 1)
            .last()
            .unwrap_or(0)
    }

    fn words(&self) -> Vec<String> {
        self.fields().map(|it| String::from_utf8_lossy(it).trim().to_lowercase()).collect()
    }
}

/// Position of a byte relative to quotes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Quoting {
    #[default]
    Begin,
    Plain,
    Quoted,
    /// After a quote that ends the field, or is the first of two.
    Closing,
}

/// Reads rows.
pub(super) struct Rows {
    core: Reader,
    delimiter: u8,
    quoting: Quoting,
    line: u64,
    after_return: bool,
    size_max: usize,
}

impl Rows {
    pub(super) fn new(delimiter: u8, size_max: usize) -> Rows {
        Rows {
            core: ReaderBuilder::new().delimiter(delimiter).build(),
            delimiter,
            quoting: Quoting::Begin,
            line: 1,
            after_return: false,
            size_max,
        }
    }

    pub(super) fn set_size_max(&mut self, size_max: usize) {
        self.size_max = size_max;
    }

    /// The next row that is not empty.
    pub(super) fn next(&mut self, input: &mut impl BufRead) -> io::Result<Option<Row>> {
        loop {
            let bytes = input.fill_buf()?;
            if bytes.is_empty() {
                return Ok(None);
            }
            let blank = bytes.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
            let is_over = blank < bytes.len();
            let _ = self.track_position(&bytes[..blank]);
            input.consume(blank);
            if is_over {
                break;
            }
        }
        // Concatenated files have byte-order marks in the middle.
        if input.fill_buf()?.starts_with(MARK) {
            input.consume(MARK.len());
        }
        let mut row = Row { line: self.line, text: vec![0; 256], ends: vec![0; 8], wrong: None };
        let (mut text_len, mut ends_len) = (0, 0);
        self.quoting = Quoting::Begin;
        loop {
            let bytes = input.fill_buf()?;
            let has_ended = bytes.is_empty();
            // At the end of the file, a line end completes an unfinished row, unless a quote is open.
            let bytes = if has_ended { b"\n" } else { bytes };
            let (result, read, wrote, ended) =
                self.core.read_record(bytes, &mut row.text[text_len..], &mut row.ends[ends_len..]);
            if let Some(wrong) = self.track_position(&bytes[..read]) {
                row.wrong = Some(wrong);
            }
            input.consume(if has_ended { 0 } else { read });
            (text_len, ends_len) = (text_len + wrote, ends_len + ended);
            match result {
                ReadRecordResult::Record | ReadRecordResult::End => break,
                ReadRecordResult::InputEmpty if has_ended => {
                    row.wrong = Some(LineError::UnclosedQuote);
                    break;
                }
                ReadRecordResult::InputEmpty => {}
                ReadRecordResult::OutputFull if text_len < self.size_max => {
                    row.text.resize((2 * row.text.len()).min(self.size_max.saturating_add(1)), 0);
                }
                ReadRecordResult::OutputEndsFull if ends_len < FIELDS_MAX => {
                    row.ends.resize(2 * row.ends.len(), 0);
                }
                // The rest is skipped.
                ReadRecordResult::OutputFull | ReadRecordResult::OutputEndsFull => {
                    row.wrong = Some(LineError::RowTooLong);
                    (text_len, ends_len) = (0, 0);
                }
            }
        }
        if row.wrong.is_some() {
            (text_len, ends_len) = (0, 0);
        }
        row.text.truncate(text_len);
        row.ends.truncate(ends_len);
        Ok(Some(row))
    }

    /// Counts lines, and detects text after a closing quote.
    fn track_position(&mut self, bytes: &[u8]) -> Option<LineError> {
        let mut wrong = None;
        for byte in bytes {
            match byte {
                b'\n' if self.after_return => {}
                b'\r' | b'\n' => self.line += 1,
                _ => {}
            }
            self.after_return = *byte == b'\r';
            let is_end = *byte == self.delimiter || matches!(byte, b'\r' | b'\n');
            self.quoting = match (self.quoting, byte) {
                (Quoting::Quoted, b'"') => Quoting::Closing,
                (Quoting::Quoted, _) | (Quoting::Begin | Quoting::Closing, b'"') => Quoting::Quoted,
                _ if is_end => Quoting::Begin,
                (Quoting::Closing, _) => {
                    wrong = Some(LineError::CsvTextAfterQuote);
                    Quoting::Plain
                }
                _ => Quoting::Plain,
            };
        }
        wrong
    }
}

/// Meaning of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Column {
    Key,
    KeyBase64,
    Hashed,
    Value,
    ValueBase64,
    Ttl,
    ExpiresAt,
    Version,
    Deleted,
}

impl Column {
    fn named(word: &str) -> Option<Column> {
        Some(match word {
            "key" => Column::Key,
            "key_base64" => Column::KeyBase64,
            "hashed" => Column::Hashed,
            "value" => Column::Value,
            "value_base64" => Column::ValueBase64,
            "ttl" => Column::Ttl,
            "expires_at" => Column::ExpiresAt,
            "version" => Column::Version,
            "deleted" => Column::Deleted,
            _ => return None,
        })
    }
}

/// A table of keys.
pub(super) struct Table {
    rows: Rows,
    /// Number of rows before the first key.
    skipped: usize,
    columns: Vec<Option<Column>>,
    /// Each separator of the header line is followed by a blank; so are those of the rows.
    is_spaced: bool,
    /// Columns of the header line that `import` does not know.
    pub(super) left_out: Vec<String>,
    /// Formatting that will be stored as data.
    pub(super) warnings: Vec<Warning>,
}

impl Table {
    /// Detects the format of a table from its beginning.
    ///
    /// # Errors
    /// It is not a table of keys, or is ambiguous: names the option to give.
    pub(super) fn find(
        sample: &[u8],
        is_whole: bool,
        options: &FormatOptions,
    ) -> Result<Table, FileError> {
        let mut table = Table::detect(sample, is_whole, options)?;
        table.is_spaced |= options.skip_space;
        Ok(table)
    }

    fn detect(sample: &[u8], is_whole: bool, options: &FormatOptions) -> Result<Table, FileError> {
        let declared = sample.strip_prefix(b"sep=").and_then(|rest| match rest {
            [delimiter, b'\r' | b'\n', ..] => Some(*delimiter),
            _ => None,
        });
        let candidates: Vec<u8> = match options.delimiter.or(declared) {
            Some(delimiter) => vec![delimiter],
            None => DELIMITERS.to_vec(),
        };
        if !is_whole && first_of(b"\r\n", sample).is_none() {
            // The first value is longer than the sample.
            let delimiter = options.delimiter.or_else(|| first_of(&DELIMITERS, sample));
            return Ok(Table::plain(delimiter.unwrap_or(b','), 0));
        }
        // Rate each separator by the number of rows that are a key and a value.
        let mut best: Option<(usize, u8, usize, Vec<Row>)> = None;
        let mut is_unclear = false;
        let (mut widest, mut wrong) = (0, None);
        for delimiter in candidates {
            let mut rows = rows_of(sample, is_whole, delimiter);
            let mut skipped = usize::from(declared.is_some());
            rows.drain(..skipped.min(rows.len()));
            if let Some(table) =
                headed(&rows, delimiter, skipped).filter(|_| options.header != Some(false))
            {
                return Ok(table);
            }
            skipped += rows.iter().take_while(|row| !row.is_filled()).count();
            rows.retain(Row::is_filled);
            if rows.is_empty() {
                return Ok(Table::plain(delimiter, 0));
            }
            wrong =
                wrong.or(rows.iter().find_map(|row| row.wrong.clone().map(|why| (row.line, why))));
            let is_pair = |row: &&Row| row.ends.len() >= 2 && row.width() <= 2;
            let pairs = rows.iter().filter(is_pair).count();
            widest = widest.max(rows[0].width());
            let most = best.as_ref().map_or(0, |(pairs, ..)| *pairs);
            if 2 * pairs >= rows.len() && pairs >= most {
                is_unclear = pairs == most;
                best = Some((pairs, delimiter, skipped, rows));
            }
        }
        let (delimiter, skipped, rows) = match best {
            Some(_) if is_unclear => {
                return Err(FileError::AmbiguousDelimiter);
            }
            Some((_, delimiter, skipped, rows)) => (delimiter, skipped, rows),
            None => {
                return Err(FileError::NotKeysAndValues(match (wrong, widest) {
                    (Some((line, reason)), _) => TableDefect::InvalidRow { line, reason },
                    (None, 0 | 1) => TableDefect::SingleColumn,
                    (None, columns) => TableDefect::Columns(columns),
                }));
            }
        };
        let is_header = match options.header {
            Some(is_header) => is_header,
            None if looks_like_header(&rows) => {
                let words: Vec<String> =
                    rows[0].fields().map(|it| String::from_utf8_lossy(it).into_owned()).collect();
                let first_row = words.join(&char::from(delimiter).to_string());
                return Err(FileError::AmbiguousHeader { first_row });
            }
            None => false,
        };
        let data: Vec<Vec<&[u8]>> =
            rows.iter().skip(usize::from(is_header)).map(|row| row.fields().collect()).collect();
        let warnings = warnings::for_csv(&data, options);
        Ok(Table { warnings, ..Table::plain(delimiter, skipped + usize::from(is_header)) })
    }

    fn plain(delimiter: u8, skipped: usize) -> Table {
        Table {
            rows: Rows::new(delimiter, usize::MAX),
            skipped,
            columns: vec![Some(Column::Key), Some(Column::Value)],
            is_spaced: false,
            left_out: Vec::new(),
            warnings: Vec::new(),
        }
    }

    pub(super) fn set_size_max(&mut self, size_max: usize) {
        self.rows.set_size_max(size_max);
    }

    /// The next key, with the line where its row begins.
    pub(super) fn next(
        &mut self,
        input: &mut impl BufRead,
    ) -> io::Result<Option<(u64, Result<Line, LineError>)>> {
        while let Some(row) = self.rows.next(input)? {
            if self.skipped > 0 {
                self.skipped -= 1;
            } else if row.is_filled() {
                return Ok(Some((row.line, self.line_of(&row))));
            }
        }
        Ok(None)
    }

    fn line_of(&self, row: &Row) -> Result<Line, LineError> {
        if let Some(wrong) = &row.wrong {
            return Err(wrong.clone());
        }
        let (known, found) = (self.columns.len(), row.width());
        if found > known {
            return Err(LineError::ExtraColumns { found, expected: known });
        }
        let mut document = Document::default();
        // If two columns can hold the same, an empty field leaves it to the other one.
        let has = |column| self.columns.contains(&Some(column));
        for (at, (field, column)) in row.fields().zip(&self.columns).enumerate() {
            let field = match field.strip_prefix(b" ") {
                Some([b'"', ..]) if self.is_spaced && at > 0 => {
                    return Err(LineError::QuoteAfterSpace);
                }
                Some(rest) if self.is_spaced && at > 0 => rest,
                _ => field,
            };
            let text =
                || std::str::from_utf8(field).map(str::to_owned).map_err(|_| LineError::NotUtf8);
            let some = || if field.is_empty() { Ok(None) } else { text().map(Some) };
            // For columns that are neither key nor value.
            let word =
                || text().map(|text| Some(text.trim().to_owned()).filter(|it| !it.is_empty()));
            let flag = |field: &'static str| match text()?.trim().to_lowercase().as_str() {
                "" | "0" | "no" | "false" => Ok(false),
                "1" | "yes" | "true" => Ok(true),
                other => Err(LineError::Flag { field, text: other.to_owned() }),
            };
            match column {
                Some(Column::Key) => {
                    document.key = if has(Column::KeyBase64) { some()? } else { Some(text()?) }
                }
                Some(Column::KeyBase64) => document.key_base64 = some()?,
                Some(Column::Value) if has(Column::ValueBase64) || has(Column::Deleted) => {
                    document.value = some()?;
                }
                Some(Column::Value) => document.value = Some(text()?),
                Some(Column::ValueBase64) => document.value_base64 = some()?,
                Some(Column::Ttl) => {
                    document.ttl =
                        word()?.map(|ttl| ttl.parse()).transpose().map_err(LineError::Ttl)?
                }
                Some(Column::ExpiresAt) => document.expires_at = word()?,
                Some(Column::Version) => document.version = word()?,
                Some(Column::Hashed) => document.hashed = flag("hashed")?,
                Some(Column::Deleted) => document.deleted = flag("deleted")?,
                None => {}
            }
        }
        // An empty value, if the table also has columns for other forms of values.
        let value_at = self.columns.iter().position(|column| *column == Some(Column::Value));
        let has_field = value_at.is_some_and(|at| at < row.ends.len());
        if document.value.is_none()
            && document.value_base64.is_none()
            && !document.deleted
            && has_field
        {
            document.value = Some(String::new());
        }
        document.into_line()
    }
}

/// The first of these bytes outside of quotes.
fn first_of(wanted: &[u8], sample: &[u8]) -> Option<u8> {
    let mut is_quoted = false;
    let found = sample.iter().find(|byte| {
        is_quoted ^= **byte == b'"';
        !is_quoted && wanted.contains(byte)
    });
    found.copied()
}

/// The rows of a sample, without the last one if it may be cut.
fn rows_of(sample: &[u8], is_whole: bool, delimiter: u8) -> Vec<Row> {
    let (mut reader, mut input, mut found) =
        (Rows::new(delimiter, sample.len() + 1), sample, Vec::new());
    while let Ok(Some(row)) = reader.next(&mut input) {
        found.push(row);
    }
    if !is_whole && found.len() > 1 {
        found.pop();
    }
    found
}

/// The table, if it has a header line with nothing but captions above.
fn headed(rows: &[Row], delimiter: u8, skipped: usize) -> Option<Table> {
    for (at, row) in rows.iter().enumerate().take(CAPTIONS_MAX) {
        let words = row.words();
        let columns: Vec<Option<Column>> = words.iter().map(|word| Column::named(word)).collect();
        let has = |wanted: &[Column]| wanted.iter().any(|it| columns.contains(&Some(*it)));
        let has_value = has(&[Column::Value, Column::ValueBase64, Column::Deleted]);
        if has(&[Column::Key, Column::KeyBase64]) && has_value {
            let unknown = words.into_iter().zip(&columns).filter(|(_, column)| column.is_none());
            let left_out = unknown.map(|(word, _)| word).filter(|word| !word.is_empty()).collect();
            let rows = Rows::new(delimiter, usize::MAX);
            let is_spaced = row.fields().skip(1).all(|name| name.starts_with(b" "));
            return Some(Table {
                rows,
                skipped: skipped + at + 1,
                columns,
                is_spaced,
                left_out,
                warnings: Vec::new(),
            });
        }
        if row.width() > 1 {
            return None;
        }
    }
    None
}

/// Whether the first row may be a header or a caption: it has words where all others have something else.
fn looks_like_header(rows: &[Row]) -> bool {
    let is_word = |field: &[u8]| {
        let text = String::from_utf8_lossy(field);
        text.chars().all(|c| c.is_alphabetic() || c == ' ' || c == '_')
    };
    let has_word =
        |row: &Row| row.fields().next().is_some_and(|key| !key.is_empty() && is_word(key));
    rows.len() > 1
        && has_word(&rows[0])
        && rows[0].fields().take(2).all(is_word)
        && !rows[1..].iter().any(has_word)
}
