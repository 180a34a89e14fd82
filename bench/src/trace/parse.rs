//! Turns the lines of a trace into requests. The first line determines the separator and the columns.
//!
//! Invariant: a line is a request, is blank, is a comment, or causes an error with its number.

use std::io::Read;
use std::ops::Range;
use std::time::Duration;

use super::lines::Lines;
use super::{LineError, Operation, Request, TraceError};
use crate::sizes::VALUE_SIZE_MAX;

const OPERATIONS: [(Operation, &[&str]); 3] = [
    (Operation::Read, &["get", "gets", "read"]),
    (
        Operation::Write,
        &[
            "set", "put", "write", "add", "replace", "cas", "append", "prepend", "incr", "decr",
            "insert", "update",
        ],
    ),
    (Operation::Delete, &["delete", "del"]),
];

/// The names that a header may use for each column, in lower case and without punctuation.
const COLUMNS: [&[&str]; 4] =
    [&["operation", "op", "command"], &["key", "anonymizedkey"], &["valuesize", "size"], &["ttl"]];

#[derive(Clone, Copy, Debug)]
enum Layout {
    /// The positions of operation, key, value size and TTL among `count` fields.
    Columns { positions: [Option<usize>; 4], count: usize },
    /// Timestamp, key, key size, value size, client, operation, TTL. Keys may contain unquoted commas.
    Twitter,
}

pub(super) struct Parser {
    lines: Lines,
    /// Separator and layout, known after the first line.
    format: Option<(u8, Layout)>,
    fields: Fields,
}

impl Parser {
    pub(super) fn new(input: Box<dyn Read>) -> Result<Parser, TraceError> {
        Ok(Parser { lines: Lines::new(input)?, format: None, fields: Fields::default() })
    }

    /// The next request and its key; `None` at the end of the file.
    pub(super) fn next_request(&mut self) -> Result<Option<(Request, &[u8])>, TraceError> {
        let (separator, layout) = loop {
            if !self.lines.advance()? {
                return Ok(None);
            }
            let line = self.lines.line.trim_ascii();
            // Spreadsheets write empty rows as separators, and may name the separator first.
            let is_blank = line.iter().all(|byte| b",;\t ".contains(byte));
            if is_blank || line.starts_with(b"#") || (line.len() <= 5 && line.starts_with(b"sep="))
            {
                continue;
            }
            if let Some(format) = self.format {
                break format;
            }
            let separator = separator_of(&self.lines.line);
            let first = first_line(&self.lines.line, separator, &mut self.fields);
            let (layout, is_header) =
                first.map_err(|it| TraceError::Line(self.lines.number, it))?;
            self.format = Some((separator, layout));
            if !is_header {
                break (separator, layout);
            }
        };
        let (line, number) = (&self.lines.line, self.lines.number);
        let columns = match layout {
            Layout::Twitter => twitter_columns(line).ok_or(LineError::TooFewFields),
            Layout::Columns { positions, count } => {
                self.fields.columns(line, separator, positions, count)
            }
        };
        let parsed = columns.and_then(|columns| request(number, columns));
        parsed.map(Some).map_err(|error| TraceError::Line(number, error))
    }
}

/// A space if the line starts like `get KEY`, else the first comma, semicolon or tab.
fn separator_of(line: &[u8]) -> u8 {
    let mut words = line.split(|byte| *byte == b' ').filter(|word| !word.is_empty());
    let is_separator = |byte: &u8| b",;\t".contains(byte);
    let starts_with_command = words.next().and_then(operation).is_some()
        && words.next().is_some_and(|word| !is_separator(&word[0]));
    line.iter().copied().find(is_separator).filter(|_| !starts_with_command).unwrap_or(b' ')
}

/// The layout of a file with this first line, and whether the line is a header.
fn first_line(
    line: &[u8],
    separator: u8,
    fields: &mut Fields,
) -> Result<(Layout, bool), LineError> {
    let has_timestamp = line.first().is_some_and(u8::is_ascii_digit);
    if has_timestamp && twitter_columns(line).is_some() {
        return Ok((Layout::Twitter, false));
    }
    fields.split(line, separator)?;
    let count = fields.ranges.len();
    let name = |index: usize| -> String {
        let letters = fields.get(index).iter().filter(|byte| byte.is_ascii_alphanumeric());
        letters.map(|byte| char::from(byte.to_ascii_lowercase())).collect()
    };
    let find = |wanted: &&str| (0..count).find(|index| name(*index) == *wanted);
    let positions = COLUMNS.map(|names| names.iter().find_map(find));
    match positions {
        _ if operation(fields.get(0)).is_some() => {}
        [None, None, ..] => {}
        [None, ..] => return Err(LineError::MissingColumn("operation")),
        [_, None, ..] => return Err(LineError::MissingColumn("key")),
        _ => return Ok((Layout::Columns { positions, count }, true)),
    }
    Ok((Layout::Columns { positions: [0, 1, 2, 3].map(Some), count: 4 }, false))
}

/// Operation, key, value size and TTL; empty if absent.
type Columns<'a> = [&'a [u8]; 4];

fn twitter_columns(line: &[u8]) -> Option<Columns<'_>> {
    let after_timestamp = &line[line.iter().position(|byte| *byte == b',')? + 1..];
    let mut fields = after_timestamp.rsplitn(6, |byte| *byte == b',').map(<[u8]>::trim_ascii);
    let (ttl, operation, value_size) = (fields.next()?, fields.next()?, fields.nth(1)?);
    Some([operation, fields.nth(1)?, value_size, ttl])
}

fn operation(word: &[u8]) -> Option<Operation> {
    let matches = |name: &&str| word.eq_ignore_ascii_case(name.as_bytes());
    OPERATIONS.iter().find(|(_, names)| names.iter().any(matches)).map(|(operation, _)| *operation)
}

fn request(line: u64, columns: Columns<'_>) -> Result<(Request, &[u8]), LineError> {
    let [word, key, size, ttl] = columns;
    let shown = |field: &[u8]| String::from_utf8_lossy(&field[..field.len().min(40)]).into_owned();
    let operation = operation(word).ok_or_else(|| LineError::Operation(shown(word)))?;
    if key.is_empty() {
        return Err(LineError::MissingKey);
    }
    let value_size = match size {
        [] => None,
        _ => Some(parse_size(size).ok_or_else(|| LineError::Size(shown(size)))?),
    };
    let ttl = match ttl {
        [] => None,
        _ => Some(parse_ttl(ttl).ok_or_else(|| LineError::Ttl(shown(ttl)))?),
    };
    Ok((Request { line, index: 0, operation, value_size, ttl }, key))
}

fn parse_size(field: &[u8]) -> Option<usize> {
    let text = std::str::from_utf8(field).ok()?;
    // Data frames write the integers of a column with gaps as `100.0`.
    text.strip_suffix(".0").unwrap_or(text).parse().ok().filter(|size| *size <= VALUE_SIZE_MAX)
}

fn parse_ttl(field: &[u8]) -> Option<Duration> {
    let text = std::str::from_utf8(field).ok()?;
    match text.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => humantime::parse_duration(text).ok(),
    }
}

/// The fields of one line, without their quotes and surrounding spaces.
#[derive(Default)]
struct Fields {
    bytes: Vec<u8>,
    ranges: Vec<Range<usize>>,
}

impl Fields {
    fn get(&self, index: usize) -> &[u8] {
        self.ranges.get(index).map_or(&[], |range| &self.bytes[range.clone()])
    }

    fn columns(
        &mut self,
        line: &[u8],
        separator: u8,
        positions: [Option<usize>; 4],
        expected: usize,
    ) -> Result<Columns<'_>, LineError> {
        self.split(line, separator)?;
        let found = self.ranges.iter().rposition(|range| !range.is_empty()).map_or(0, |it| it + 1);
        if found > expected {
            return Err(LineError::TooManyFields { found, expected });
        }
        let fields = &*self;
        Ok(positions.map(|position| position.map_or(&[][..], |index| fields.get(index))))
    }

    fn split(&mut self, line: &[u8], separator: u8) -> Result<(), LineError> {
        self.bytes.clear();
        self.ranges.clear();
        let mut rest = line;
        loop {
            let start = self.bytes.len();
            rest = &rest[rest.iter().take_while(|byte| **byte == b' ').count()..];
            // A doubled quote ends one quoted part and starts the next.
            while let [b'"', quoted @ ..] = rest {
                let end =
                    quoted.iter().position(|byte| *byte == b'"').ok_or(LineError::OpenQuote)?;
                rest = &quoted[end + 1..];
                self.bytes.extend_from_slice(&quoted[..end + usize::from(rest.starts_with(b"\""))]);
            }
            let end = rest.iter().position(|byte| *byte == separator);
            self.bytes.extend_from_slice(rest[..end.unwrap_or(rest.len())].trim_ascii_end());
            self.ranges.push(start..self.bytes.len());
            let Some(end) = end else { return Ok(()) };
            rest = &rest[end + 1..];
        }
    }
}
