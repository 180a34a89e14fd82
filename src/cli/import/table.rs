//! Parses CSV as spreadsheets write it: quoted fields, also with line ends in them, and an optional header
//! line. Also parses TSV with more than two columns, which has backslash escapes instead of quotes, and the
//! CSV of cqlsh, which has both.
//!
//! Invariant: a row is read as every CSV reader would read it, or is an error with its line number: an
//! unclosed quote and text after a closing quote are never guessed at. Memory is bounded. `csv-core` splits
//! the fields; [`Quoting`] finds the errors that it tolerates.

use std::cmp::Reverse;
use std::io::{self, BufRead};

use csv_core::{ReadRecordResult, Reader, ReaderBuilder};

use crate::cli::arguments::{Column, ColumnList, names_key_and_value};
use crate::cli::arguments::{Format, Header};
use crate::cli::import::FormatOptions;
use crate::cli::import::artifacts::{Artifact, ArtifactDetector};
use crate::cli::import::cqlsh;
use crate::cli::import::error::{FileError, TableDefect};
use crate::cli::import::ignored_item::IgnoredItem;
use crate::cli::import::input::{MARK, SKIP_MAX, endless};
use crate::cli::import::titles::{self, SampleRow, field};
use crate::cli::import::warnings::{self, Warning};
use crate::cli::lines::{Document, Line, LineError, TtlField, unescape_tsv};

/// Maximum number of fields in a row.
const FIELDS_MAX: usize = 4096;
/// Field separators that are detected.
const DELIMITERS: [u8; 4] = *b",;\t|";

/// One row.
#[derive(Debug, Default)]
pub(super) struct Row {
    /// Line where it begins, from 1.
    pub(super) line: u64,
    /// Line where it ends.
    last_line: u64,
    /// As in the file. Only the beginning of a row that is too long.
    raw: Vec<u8>,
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

    /// Whether a quote follows a separator and spaces, so that it does not open a quoted field.
    fn has_quote_after_space(&self) -> bool {
        let is_late =
            |field: &[u8]| field.starts_with(b" ") && field.trim_ascii().starts_with(b"\"");
        self.fields().skip(1).any(is_late)
    }

    fn to_sample(&self) -> SampleRow<'_> {
        SampleRow { line: self.line, last_line: self.last_line, fields: self.fields().collect() }
    }

    /// Replaces the fields with the result of decoding their escapes.
    fn set_decoded(&mut self, fields: Result<Vec<Vec<u8>>, LineError>) {
        match fields {
            Ok(fields) => {
                self.text.clear();
                self.ends.clear();
                for field in fields {
                    self.text.extend(field);
                    self.ends.push(self.text.len());
                }
            }
            Err(error) => self.wrong = Some(error),
        }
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
    /// After a backslash in a quoted field of cqlsh.
    Escaped,
}

/// What a backslash means.
enum Backslash {
    Data(cqlsh::Recognizer),
    TsvEscape,
    CqlshEscape(cqlsh::Decoder),
}

/// Reads rows.
pub(super) struct Rows {
    core: Reader,
    delimiter: u8,
    format: Format,
    quoting: Quoting,
    line: u64,
    /// The last line that was not empty.
    filled_line: u64,
    after_return: bool,
    size_max: usize,
}

impl Rows {
    fn new(format: Format, delimiter: u8, size_max: usize) -> Rows {
        let (has_quotes, escape) =
            (format != Format::Tsv, (format == Format::Cqlsh).then_some(b'\\'));
        Rows {
            core: ReaderBuilder::new()
                .delimiter(delimiter)
                .quoting(has_quotes)
                .escape(escape)
                .build(),
            delimiter,
            format,
            quoting: Quoting::Begin,
            line: 1,
            filled_line: 0,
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
        let mut row =
            Row { line: self.line, text: vec![0; 256], ends: vec![0; 8], ..Row::default() };
        let (mut text_len, mut ends_len, mut size) = (0, 0, 0u64);
        let mut is_too_long = false;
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
            if !is_too_long {
                row.raw.extend_from_slice(&bytes[..read]);
            }
            input.consume(if has_ended { 0 } else { read });
            size += read as u64;
            if size > (self.size_max as u64).saturating_add(SKIP_MAX) {
                return Err(endless());
            }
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
                    is_too_long = true;
                    (text_len, ends_len) = (0, 0);
                }
            }
        }
        if row.wrong.is_some() {
            (text_len, ends_len) = (0, 0);
        }
        row.last_line = self.filled_line.max(row.line);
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
                _ => self.filled_line = self.line,
            }
            self.after_return = *byte == b'\r';
            let is_end = *byte == self.delimiter || matches!(byte, b'\r' | b'\n');
            self.quoting = match (self.quoting, byte) {
                _ if self.format == Format::Tsv => Quoting::Plain,
                (Quoting::Quoted, b'\\') if self.format == Format::Cqlsh => Quoting::Escaped,
                (Quoting::Quoted, b'"') => Quoting::Closing,
                (Quoting::Quoted | Quoting::Escaped, _)
                | (Quoting::Begin | Quoting::Closing, b'"') => Quoting::Quoted,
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

/// A table of keys.
pub(super) struct Table {
    rows: Rows,
    backslash: Backslash,
    /// Number of lines before the first key.
    skipped: u64,
    columns: Vec<Option<Column>>,
    /// Each separator of the header line is followed by a blank; so are those of the rows.
    is_spaced: bool,
    ignored_item: Option<IgnoredItem>,
    /// Formatting that will be stored as data, and input that is left out.
    pub(super) warnings: Vec<Warning>,
    pub(super) artifacts: ArtifactDetector,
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
        let is_cqlsh = options.format == Format::Cqlsh;
        // `--header yes` already skips the notice, and must not skip a row in its place.
        let notice_len = cqlsh::version_notice_len(sample)
            .filter(|_| is_cqlsh && options.header != Some(Header::Yes));
        // The line end stays, so the lines keep their numbers.
        let sample = &sample[notice_len.unwrap_or(0)..];
        let mut table = Table::detect(sample, is_whole, options)?;
        let notice_lines = u64::from(notice_len.is_some());
        if is_cqlsh && options.header.is_none() && table.skipped > notice_lines {
            table.warnings.push(Warning::CqlshHeader(table.skipped));
        }
        table.skipped = table.skipped.max(notice_lines);
        table.is_spaced |= options.skip_space;
        let delimiter = table.rows.delimiter;
        table.rows = Rows::new(options.format, delimiter, usize::MAX);
        let rows = rows_of(sample, is_whole, options.format, delimiter);
        // A single row may be cut within an escape.
        let whole_rows = rows.iter().filter(|row| is_whole || row.raw.len() <= sample.len());
        let raw: Vec<&[u8]> = whole_rows.map(|row| &row.raw[..]).collect();
        table.backslash = match options.format {
            Format::Tsv => Backslash::TsvEscape,
            Format::Cqlsh => {
                Backslash::CqlshEscape(cqlsh::Decoder::new(&raw, delimiter, options.cqlsh_escapes))
            }
            _ => Backslash::Data(cqlsh::Recognizer::new(&raw, delimiter)),
        };
        if let Some(list) = &options.columns {
            table.columns = list.columns().to_vec();
        }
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
            let lines = match options.header {
                Some(Header::Lines(lines)) => lines,
                Some(Header::Yes) | None => 0,
            };
            return Ok(Table::plain(delimiter.unwrap_or(b','), lines));
        }
        let skipped = u64::from(declared.is_some());
        // Rate each separator by the number of rows that are a key and a value.
        let mut possible: Vec<(usize, u8, Vec<Row>)> = Vec::new();
        // Whether some separator splits the rows without an error.
        let mut is_well_quoted = false;
        let (mut widest, mut wrong, mut header_line) = (0, None, None);
        // The separators that split every row into the same number of columns, which is too large.
        let mut wide = Vec::new();
        let width_max = options.columns.as_ref().map_or(2, |list| list.columns().len());
        for delimiter in candidates {
            let mut rows = rows_of(sample, is_whole, options.format, delimiter);
            rows.retain(|row| row.line > skipped);
            let lines_given = match options.header {
                Some(Header::Lines(lines)) => Some(lines),
                Some(Header::Yes) | None => None,
            };
            let candidates = match lines_given {
                Some(lines) => rows.partition_point(|row| row.line <= lines),
                None => rows.len().min(titles::ROWS_MAX),
            };
            if let Some(at) = find_header(&rows[..candidates]).filter(|_| options.columns.is_none())
            {
                let (above, header) = (&rows[..at], &rows[at]);
                if options.header.is_some() || above.iter().all(|row| is_title(row, header)) {
                    let mut table = Table::headed(header, delimiter)?;
                    let filled = rows[..=at].iter().filter(|row| row.is_filled());
                    let titles: Vec<SampleRow<'_>> = filled.map(Row::to_sample).collect();
                    match lines_given {
                        Some(lines) => table.skipped = lines,
                        None if titles.len() > 1 => {
                            table.warnings.push(titles::skipped_titles(&titles));
                        }
                        None => {}
                    }
                    table.check_spaces(&rows, options);
                    return Ok(table);
                }
                header_line = Some(header.line);
            }
            let skipped = skipped.max(lines_given.unwrap_or(0));
            rows.retain(Row::is_filled);
            let above = rows.partition_point(|row| row.line <= skipped);
            let all_rows = rows;
            let rows = &all_rows[above..];
            let Some(first) = rows.first() else { return Ok(Table::plain(delimiter, skipped)) };
            if first.width() > 2 && first.has_quote_after_space() {
                wrong = wrong.or(Some((first.line, LineError::QuoteAfterSpace)));
            }
            wrong =
                wrong.or(rows.iter().find_map(|row| row.wrong.clone().map(|why| (row.line, why))));
            is_well_quoted |= rows.iter().all(|row| row.wrong.is_none())
                && rows.iter().any(|row| row.width() > 1);
            let is_pair = |row: &&Row| row.ends.len() >= 2 && row.width() <= width_max;
            let pairs = rows.iter().filter(is_pair).count();
            // Unlike the first row, the median row is not a title.
            let mut widths: Vec<usize> = rows.iter().map(Row::width).collect();
            widths.sort_unstable();
            widest = widest.max(widths[widths.len() / 2]);
            if widths[0] > width_max && widths.first() == widths.last() {
                wide.push(delimiter);
            }
            if 2 * pairs >= rows.len() {
                possible.push((pairs, delimiter, all_rows));
            }
        }
        possible.sort_by_key(|(pairs, ..)| Reverse(*pairs));
        let delimiters: Vec<u8> = possible.iter().map(|(_, delimiter, _)| *delimiter).collect();
        let (delimiter, rows) = match &possible[..] {
            [(most, ..), (second, ..), ..] if most == second => {
                return Err(FileError::AmbiguousDelimiter(delimiters));
            }
            [(_, delimiter, rows), ..] => (*delimiter, rows),
            [] => {
                if let Some(line) = header_line {
                    return Err(FileError::RowsAboveHeader { line });
                }
                // With any other separator, the real one appears as text after a closing quote.
                let wrong = wrong
                    .filter(|(_, why)| !is_well_quoted || *why != LineError::CsvTextAfterQuote);
                return Err(FileError::NotKeysAndValues(match (wrong, widest) {
                    (Some((line, reason)), _) => TableDefect::InvalidRow { line, reason },
                    (None, 0 | 1) => TableDefect::SingleColumn,
                    (None, columns) => TableDefect::Columns(columns),
                }));
            }
        };
        let mut rows: Vec<SampleRow<'_>> = rows.iter().map(Row::to_sample).collect();
        if let Some(positions) = options.columns.as_ref().map(ColumnList::key_and_value) {
            for row in &mut rows {
                row.fields = positions.map(|at| field(row, at)).into();
            }
        }
        let decision = titles::decide(&rows, options.header);
        if decision.is_ambiguous {
            return Err(FileError::AmbiguousHeader { first_row: rows[0].text() });
        }
        // No warning would report this header row.
        if let Some(line) = header_line.filter(|_| decision.warning.is_none()) {
            return Err(FileError::RowsAboveHeader { line });
        }
        let values: Vec<&[u8]> = rows[decision.rows..].iter().map(|row| field(row, 1)).collect();
        let mut layout = titles::layout(&rows[..decision.rows]);
        layout.warnings.retain(|_| options.columns.is_none());
        let mut table = Table::plain(delimiter, skipped.max(decision.lines));
        if layout.is_value_first {
            table.columns.reverse();
        }
        // A wide table may contain the chosen separator by chance. Its real one is then part of every key.
        wide.retain(|other| rows[decision.rows..].iter().all(|row| field(row, 0).contains(other)));
        let others = [&delimiters[1..], &wide].concat();
        if !others.is_empty() {
            table.warnings.push(Warning::Delimiter { chosen: delimiter, others });
        }
        table.warnings.extend(decision.warning.into_iter().chain(layout.warnings));
        table.warnings.extend(warnings::spaces(&values, options));
        Ok(Table { artifacts: ArtifactDetector::new(layout.names), ..table })
    }

    /// A table with named columns. The rows above its header are skipped.
    fn headed(header: &Row, delimiter: u8) -> Result<Table, FileError> {
        let (mut columns, mut unknown, mut warnings) = (Vec::new(), Vec::new(), Vec::new());
        let mut words = header.words();
        // Empty names at the end are padding, so a row that has data below them has too many columns.
        while words.pop_if(|word| word.is_empty()).is_some() {}
        for word in words {
            let column = Column::in_header(&word);
            match column {
                // Import ignores versions.
                Some(Column::Version) => {}
                Some(_) if columns.contains(&column) => {
                    return Err(FileError::DuplicateColumn(word));
                }
                Some(_) => {}
                None if word.is_empty() => warnings.push(Warning::UnnamedColumn(columns.len() + 1)),
                None => unknown.push(word),
            }
            columns.push(column);
        }
        if !unknown.is_empty() {
            warnings.push(Warning::UnknownColumns(unknown));
        }
        let is_spaced = header.fields().take(columns.len()).skip(1).all(|it| it.starts_with(b" "));
        let artifacts = ArtifactDetector::new(Some(["key", "value"].map(str::to_owned)));
        Ok(Table {
            ignored_item: None,
            columns,
            is_spaced,
            warnings,
            artifacts,
            ..Table::plain(delimiter, header.last_line)
        })
    }

    /// Warns if the values in these rows start with a space that will be stored.
    fn check_spaces(&mut self, rows: &[Row], options: &FormatOptions) {
        let column = self.columns.iter().position(|column| *column == Some(Column::Value));
        let Some(column) = column.filter(|_| !self.is_spaced) else { return };
        let data = rows.iter().filter(|row| row.line > self.skipped);
        let values: Vec<&[u8]> = data.filter_map(|row| row.fields().nth(column)).collect();
        self.warnings.extend(warnings::spaces(&values, options));
    }

    fn plain(delimiter: u8, skipped: u64) -> Table {
        Table {
            ignored_item: None,
            rows: Rows::new(Format::Csv, delimiter, usize::MAX),
            backslash: Backslash::Data(cqlsh::Recognizer::default()),
            skipped,
            columns: vec![Some(Column::Key), Some(Column::Value)],
            is_spaced: false,
            warnings: Vec::new(),
            artifacts: ArtifactDetector::default(),
        }
    }

    /// Treats the item columns as unknown ones, and returns the warning about them.
    pub(super) fn ignore_item_columns(&mut self) -> Option<Warning> {
        let is_item = |it: &Option<Column>| matches!(it, Some(Column::Item | Column::ItemBase64));
        self.ignored_item = self.columns.iter().position(is_item).map(IgnoredItem::new);
        let mut names = Vec::new();
        for (name, item) in Column::OF_ITEMS {
            let ignored =
                self.columns.iter_mut().filter_map(|column| column.take_if(|it| *it == item));
            names.extend(ignored.map(|_| name.to_owned()));
        }
        (!names.is_empty()).then_some(Warning::UnknownColumns(names))
    }

    pub(super) fn set_size_max(&mut self, size_max: usize) {
        self.rows.set_size_max(size_max);
    }

    /// The number of the last line with content that was read.
    pub(super) fn lines_read(&self) -> u64 {
        self.rows.filled_line
    }

    /// The next key, with the line where its row begins.
    pub(super) fn next(
        &mut self,
        input: &mut impl BufRead,
    ) -> io::Result<Option<(u64, Result<Line, LineError>)>> {
        while let Some(mut row) = self.rows.next(input)? {
            if row.line > self.skipped && row.is_filled() {
                self.unescape(&mut row);
                let mut line = self.line_of(&row);
                if let (Ok(Line { key, .. }), Some(ignored)) = (&line, &mut self.ignored_item) {
                    let item = row.fields().nth(ignored.at).unwrap_or_default();
                    line = ignored.check(key, item).and(line);
                }
                let line = line.map_err(|reason| match row.last_line > row.line {
                    true => LineError::MultilineRow {
                        reason: Box::new(reason),
                        last_line: row.last_line,
                    },
                    false => reason,
                });
                // A key in Base64 consists of exactly the bytes that were meant.
                if let Ok(line) = &line
                    && !self.columns.contains(&Some(Column::KeyBase64))
                {
                    self.artifacts.check(row.line, line);
                    if let Some(value) = line.value.as_ref().filter(|_| row.last_line > row.line) {
                        self.artifacts.check_joined(row.line, value, self.rows.delimiter);
                    }
                }
                return Ok(Some((row.line, line)));
            }
        }
        Ok(None)
    }

    /// Decodes the escapes of the format, and reports those of other formats.
    fn unescape(&mut self, row: &mut Row) {
        match &mut self.backslash {
            Backslash::Data(recognizer) => {
                if let Some(artifact) = recognizer.find(&row.raw, self.rows.delimiter) {
                    self.artifacts.record(row.line, artifact, true);
                }
            }
            _ if row.wrong.is_some() => {}
            Backslash::TsvEscape => {
                row.fields().for_each(|field| self.artifacts.check_tsv(row.line, field));
                let fields = row.fields().map(unescape_tsv).collect();
                row.set_decoded(fields);
            }
            Backslash::CqlshEscape(decoder) => {
                row.set_decoded(decoder.decode(&row.raw));
                self.artifacts.record(row.line, Artifact::CqlshGuess, decoder.has_guessed);
            }
        }
    }

    fn line_of(&self, row: &Row) -> Result<Line, LineError> {
        if let Some(wrong) = &row.wrong {
            return Err(wrong.clone());
        }
        let (known, found) = (self.columns.len(), row.width());
        // With `--skip-space`, padding may consist of spaces.
        let is_padding = |field: &[u8]| self.is_spaced && field == b" ";
        if found > known && !row.fields().take(found).skip(known).all(is_padding) {
            if row.has_quote_after_space() {
                return Err(LineError::QuoteAfterSpace);
            }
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
                Some(Column::Item) => document.item = some()?,
                Some(Column::ItemBase64) => document.item_base64 = some()?,
                Some(Column::Value) if has(Column::ValueBase64) || has(Column::Deleted) => {
                    document.value = some()?;
                }
                Some(Column::Value) => document.value = Some(text()?),
                Some(Column::ValueBase64) => document.value_base64 = some()?,
                Some(Column::Ttl) => {
                    document.ttl = word()?.as_deref().map(TtlField::parse).transpose()?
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
fn rows_of(sample: &[u8], is_whole: bool, format: Format, delimiter: u8) -> Vec<Row> {
    let (mut reader, mut input, mut found) =
        (Rows::new(format, delimiter, sample.len() + 1), sample, Vec::new());
    while let Ok(Some(row)) = reader.next(&mut input) {
        found.push(row);
    }
    let is_open = found.last().is_some_and(|row| row.wrong == Some(LineError::UnclosedQuote));
    let is_complete = matches!(sample.last(), Some(b'\r' | b'\n')) && !is_open;
    if !is_whole && !is_complete && found.len() > 1 {
        found.pop();
    }
    found
}

/// The number of columns in each row of a sample that is read as TSV from a spreadsheet, without padding after the
/// second column. `None` if its quoting is invalid.
pub(super) fn spreadsheet_widths(sample: &[u8], is_whole: bool) -> Option<Vec<usize>> {
    let rows = rows_of(sample, is_whole, Format::Csv, b'\t');
    let width = |row: &Row| row.wrong.is_none().then(|| row.width().max(row.ends.len().min(2)));
    rows.iter().filter(|row| row.is_filled()).map(width).collect()
}

/// The index of the row that names a key column and a value column.
fn find_header(rows: &[Row]) -> Option<usize> {
    rows.iter().position(|row| names_key_and_value(row.fields()))
}

/// Whether a row above a header is a title. Two cells above a header of two columns may be data.
fn is_title(row: &Row, header: &Row) -> bool {
    let (width, columns) = (row.width(), header.width());
    let is_padded = width < columns && row.ends.len() >= columns;
    let is_phrase = row.fields().next().is_some_and(titles::is_phrase);
    width <= 1 || is_padded || (is_phrase && width.max(columns) > 2)
}
