//! Reads the keys of a text one by one, in any format.
//!
//! Invariant: each line or entry is returned once, as a key or as an error, with its line number. One that is
//! too long is skipped, so memory is bounded.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader};

use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;

use crate::cli::import::artifacts::ArtifactDetector;
use crate::cli::import::input::{MARK, Peeked, SKIP_MAX, endless};
use crate::cli::import::kv_export::KvExport;
use crate::cli::import::migrate::now_unix_ms;
use crate::cli::import::redis;
use crate::cli::import::splitter::is_separator;
use crate::cli::import::table::Table;
use crate::cli::import::tsv::Tsv;
use crate::cli::import::warnings::Warning;
use crate::cli::lines::{Line, LineError, LineFormat, parse_json};

/// Format of a text.
pub(super) enum Form {
    /// One JSON object per line; lines end with this byte.
    JsonLines(u8),
    /// A key, a tab and a value on each line.
    Tsv(Tsv),
    /// JSON objects over several lines, or in an array.
    Values(Values),
    /// An export of etcd or Consul.
    Export(Box<KvExport>),
    /// CSV.
    Table(Box<Table>),
    /// Output of `redis-cli --csv`. `warning` is set unless the user specified this format.
    Redis { line_end: u8, warning: Option<Warning> },
}

impl Form {
    /// What the user should know about the beginning of the text.
    pub(super) fn warnings(&self) -> &[Warning] {
        match self {
            Form::Table(table) => &table.warnings,
            Form::Tsv(tsv) => &tsv.warnings,
            Form::Redis { warning, .. } => warning.as_slice(),
            Form::JsonLines(_) | Form::Values(_) | Form::Export(_) => &[],
        }
    }
}

/// The number of a line or of an export's entry, with the parsed line or an error.
pub(super) type Found = (u64, Result<Line, LineError>);

/// Reads keys.
pub(super) struct Records {
    input: BufReader<Peeked>,
    form: Form,
    /// Number of the last line that was read.
    number: u64,
    size_max: usize,
    bytes: Vec<u8>,
    /// Further keys of the same line.
    more: VecDeque<Found>,
    /// Checks the expiry times of every format.
    expiries: ArtifactDetector,
    /// When the import began, in milliseconds since 2024-01-01.
    began_ms: u64,
    /// What the user should know about the beginning of the text.
    pub(super) warnings: Vec<Warning>,
}

impl Records {
    pub(super) fn new(input: Peeked, form: Form, warnings: Vec<Warning>) -> Records {
        let input = BufReader::with_capacity(1 << 20, input);
        let (bytes, more) = (Vec::new(), VecDeque::new());
        let expiries = ArtifactDetector::default();
        let began_ms = now_unix_ms().unsigned_abs().saturating_sub(EPOCH_UNIX_MICROS / 1000);
        Records {
            input,
            form,
            number: 0,
            size_max: usize::MAX,
            bytes,
            more,
            expiries,
            began_ms,
            warnings,
        }
    }

    /// Sets the maximum length of a line or entry.
    pub(super) fn set_size_max(&mut self, size_max: usize) {
        self.size_max = size_max;
        if let Form::Table(table) = &mut self.form {
            table.set_size_max(size_max);
        }
    }

    /// Treats the item columns of a table as unknown ones, and returns the warning about them.
    pub(super) fn ignore_item_columns(&mut self) -> Option<Warning> {
        match &mut self.form {
            Form::Table(table) => table.ignore_item_columns(),
            _ => None,
        }
    }

    /// A warning about the rows read so far that has not been returned yet.
    pub(super) fn next_warning(&mut self) -> Option<Warning> {
        if let Form::Export(export) = &mut self.form {
            return export.next_difference().map(Warning::Export);
        }
        self.expiries.next_warning().or_else(|| self.artifacts()?.next_warning())
    }

    fn artifacts(&mut self) -> Option<&mut ArtifactDetector> {
        match &mut self.form {
            Form::Table(table) => Some(&mut table.artifacts),
            Form::Tsv(tsv) => Some(&mut tsv.artifacts),
            Form::JsonLines(_) | Form::Values(_) | Form::Export(_) | Form::Redis { .. } => None,
        }
    }

    /// The number of lines read so far, if the format can have a header.
    pub(super) fn table_lines(&self) -> Option<u64> {
        match &self.form {
            Form::Table(table) => Some(table.lines_read()),
            Form::Tsv(_) => Some(self.number),
            Form::JsonLines(_) | Form::Values(_) | Form::Export(_) | Form::Redis { .. } => None,
        }
    }

    /// The next key; none at the end.
    pub(super) fn next(&mut self) -> io::Result<Option<Found>> {
        let found = self.read_next()?;
        match &found {
            Some((number, Ok(line))) => self.expiries.check_expiry(*number, line, self.began_ms),
            Some((_, Err(_))) => {}
            None => self.artifacts().into_iter().for_each(ArtifactDetector::finish),
        }
        Ok(found)
    }

    fn read_next(&mut self) -> io::Result<Option<Found>> {
        loop {
            if let Some(found) = self.more.pop_front() {
                return Ok(Some(found));
            }
            let end = match &mut self.form {
                Form::Table(table) => return table.next(&mut self.input),
                Form::Values(values) => return values.next(&mut self.input, self.size_max),
                Form::Export(export) => return export.next(&mut self.input, self.size_max),
                Form::Tsv(tsv) => tsv.line_end,
                Form::JsonLines(end) | Form::Redis { line_end: end, .. } => *end,
            };
            let read = read_line(&mut self.input, end, self.size_max, &mut self.bytes)?;
            if matches!(read, Read::End) {
                return Ok(None);
            }
            self.number += 1;
            let number = self.number;
            if matches!(read, Read::TooLong) {
                return Ok(Some((number, Err(LineError::TooLong(self.size_max)))));
            }
            // Concatenated files have byte-order marks in the middle.
            let line = self.bytes.strip_prefix(MARK).unwrap_or(&self.bytes);
            // The end-of-file character of DOS.
            if line == b"\x1a" {
                continue;
            }
            let made = match &mut self.form {
                Form::JsonLines(_) => Line::parse(line, LineFormat::Json).map(Vec::from_iter),
                Form::Tsv(tsv) => tsv.parse(number, line).map(Vec::from_iter),
                _ => redis::parse(line),
            };
            match made {
                Ok(lines) => self.more.extend(lines.into_iter().map(|line| (number, Ok(line)))),
                Err(wrong) => return Ok(Some((number, Err(wrong)))),
            }
        }
    }
}

enum Read {
    Line,
    TooLong,
    End,
}

/// Reads a line, without its end.
fn read_line(
    input: &mut impl BufRead,
    end: u8,
    size_max: usize,
    line: &mut Vec<u8>,
) -> io::Result<Read> {
    line.clear();
    line.shrink_to(1 << 20);
    let kept = io::Read::take(&mut *input, size_max as u64).read_until(end, line)?;
    if line.pop_if(|last| *last == end).is_some() {
        return Ok(Read::Line);
    }
    if kept < size_max {
        return Ok(if kept == 0 { Read::End } else { Read::Line });
    }
    let mut skipped = 0u64;
    loop {
        let bytes = input.fill_buf()?;
        let at = bytes.iter().position(|byte| *byte == end);
        let (is_over, read) =
            (at.is_some() || bytes.is_empty(), at.map_or(bytes.len(), |at| at + 1));
        input.consume(read);
        skipped += read as u64;
        match () {
            // It has exactly the maximum length, at the end of the file.
            () if is_over && skipped <= 1 => return Ok(Read::Line),
            () if is_over => return Ok(Read::TooLong),
            () if skipped > SKIP_MAX => return Err(endless()),
            () => {}
        }
    }
}

/// Consecutive JSON objects, in arrays or not, that may span lines.
pub(super) struct Values {
    line: u64,
    /// Number of open arrays, and the line where the last one began.
    open: u32,
    open_line: u64,
}

impl Values {
    pub(super) fn new() -> Values {
        Values { line: 1, open: 0, open_line: 0 }
    }

    fn next(&mut self, input: &mut impl BufRead, size_max: usize) -> io::Result<Option<Found>> {
        loop {
            let Some(&byte) = input.fill_buf()?.first() else {
                let is_cut = std::mem::take(&mut self.open) > 0;
                return Ok(is_cut.then_some((self.open_line, Err(LineError::UnclosedArray))));
            };
            match byte {
                b'{' => return self.object(input, size_max).map(Some),
                b'[' => (self.open, self.open_line) = (self.open + 1, self.line),
                b']' => self.open = self.open.saturating_sub(1),
                b'\n' => self.line += 1,
                _ if is_separator(byte) => {}
                _ => return self.stray(input).map(Some),
            }
            input.consume(1);
        }
    }

    /// Reads an object, from `{` to its `}`.
    fn object(&mut self, input: &mut impl BufRead, size_max: usize) -> io::Result<Found> {
        let (begin, mut text, mut size) = (self.line, Vec::new(), 0u64);
        let (mut depth, mut in_string, mut is_escaped) = (0u32, false, false);
        loop {
            let bytes = input.fill_buf()?;
            if bytes.is_empty() {
                self.open = 0;
                return Ok((begin, Err(LineError::UnclosedObject)));
            }
            let mut is_over = false;
            let end = bytes.iter().position(|byte| {
                match byte {
                    // A string cannot contain a newline: its closing quote is missing, and the object ends
                    // here.
                    b'\n' if in_string => is_over = true,
                    b'\n' => self.line += 1,
                    _ if is_escaped => is_escaped = false,
                    b'\\' if in_string => is_escaped = true,
                    b'"' => in_string = !in_string,
                    _ if in_string => {}
                    b'{' => depth += 1,
                    b'}' => depth -= 1,
                    _ => {}
                }
                is_over || depth == 0
            });
            // The newline after a broken string is left in the input, to be counted like others.
            let read = end.map_or(bytes.len(), |at| if is_over { at } else { at + 1 });
            size += read as u64;
            if size <= size_max as u64 {
                text.extend_from_slice(&bytes[..read]);
            }
            input.consume(read);
            if end.is_some() {
                let made = if size > size_max as u64 {
                    Err(LineError::TooLong(size_max))
                } else {
                    parse_json(&text)
                };
                return Ok((begin, made));
            }
            if size > size_max as u64 + SKIP_MAX {
                return Err(endless());
            }
        }
    }

    /// Skips text outside of objects, up to the next object or the end of the line.
    fn stray(&mut self, input: &mut impl BufRead) -> io::Result<Found> {
        let mut skipped = 0u64;
        loop {
            let bytes = input.fill_buf()?;
            let end = bytes.iter().position(|byte| matches!(byte, b'\n' | b'{' | b']' | b','));
            let read = end.unwrap_or(bytes.len());
            let is_over = end.is_some() || bytes.is_empty();
            input.consume(read);
            skipped += read as u64;
            if is_over {
                return Ok((self.line, Err(LineError::NotAnObject)));
            }
            if skipped > SKIP_MAX {
                return Err(endless());
            }
        }
    }
}
