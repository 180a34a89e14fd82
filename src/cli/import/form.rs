//! Detects the format of a text: JSON lines, JSON values, TSV, CSV, the output of `redis-cli --csv`, or an export
//! of etcd or Consul.
//!
//! Invariant: an ambiguous or unknown format is refused with a remedy, from the beginning of the text and
//! before anything is stored. A bad JSON line is reported as such. In a valid TSV file of two columns, quotes and
//! bytes that are not text are data. Pure.

use encoding_rs::WINDOWS_1252;
use serde::de::IgnoredAny;

use crate::cli::arguments::Format;
use crate::cli::arguments::{Column, ColumnList, names_key_and_value};
use crate::cli::import::FormatOptions;
use crate::cli::import::cqlsh::Recognizer;
use crate::cli::import::error::{FileError, ForeignExport, Store, TableDefect};
use crate::cli::import::foreign;
use crate::cli::import::input::MARK;
use crate::cli::import::kv_export::KvExport;
use crate::cli::import::records::{Form, Values};
use crate::cli::import::redis::{self, FormatMatch, match_format};
use crate::cli::import::table::{self, Table};
use crate::cli::import::tsv::{self, Tsv};
use crate::cli::import::warnings::Warning;
use crate::cli::lines::{Line, LineFormat, unescape_tsv};

/// The format of a text that begins with `sample`, and a warning if the text resembles another database's export.
/// `is_whole`: nothing follows.
///
/// # Errors
/// What is wrong, as text that follows the name of the file.
pub(super) fn detect(
    sample: &[u8],
    is_whole: bool,
    options: &FormatOptions,
) -> Result<(Form, Option<Warning>), FileError> {
    let form = form_of(sample, is_whole, options);
    match (foreign::recognize(sample), options.format) {
        (None, Format::Jsonl) if !options.is_format_given => {
            Ok((form?, foreign::suspect_base64(sample).map(Warning::Base64)))
        }
        (None, _)
        | (Some(ForeignExport::Readable(Store::Etcd)), Format::Etcd)
        | (Some(ForeignExport::Readable(Store::Consul)), Format::Consul) => Ok((form?, None)),
        (Some(export), _) => match form {
            // In a table, JSON can be data, but a lone bracket is no row.
            Ok(form) if !options.is_json() && !foreign::is_indented(sample) => {
                Ok((form, Some(Warning::Foreign(export))))
            }
            _ => Err(FileError::Foreign(export)),
        },
    }
}

/// The same, without looking for the exports of other databases.
pub(super) fn form_of(
    sample: &[u8],
    is_whole: bool,
    options: &FormatOptions,
) -> Result<Form, FileError> {
    let text = sample.strip_prefix(MARK).unwrap_or(sample);
    let end = line_end(text, options.format);
    let lines = || text.split(move |byte| *byte == end);
    // The last line may be cut.
    let whole_lines =
        || lines().take(lines().count().saturating_sub(usize::from(!is_whole)).max(1));
    match options.format {
        Format::Tsv => tsv_form(text, is_whole, end, options, whole_lines),
        Format::Redis => Ok(Form::Redis { line_end: end, warning: None }),
        Format::Jsonl => json_form(text, end, whole_lines),
        Format::Etcd => export_form(text, Store::Etcd),
        Format::Consul => export_form(text, Store::Consul),
        Format::Csv | Format::ExcelTsv | Format::Cqlsh => {
            if text.contains(&0) {
                return Err(FileError::Binary);
            }
            // A single line may be cut within a character.
            let may_be_cut = !is_whole && !text.contains(&end);
            let is_foreign = |line: &[u8]| {
                std::str::from_utf8(line)
                    .is_err_and(|error| error.error_len().is_some() || !may_be_cut)
            };
            if let Some(line) = whole_lines().position(is_foreign) {
                return Err(FileError::NotUtf8 { line: line + 1 });
            }
            match options.format {
                Format::Cqlsh => table_form(text, is_whole, options),
                _ => csv_form(text, is_whole, end, options, whole_lines),
            }
        }
    }
}

/// Even an export without keys contains JSON, so empty input means that the export has failed.
fn export_form(text: &[u8], store: Store) -> Result<Form, FileError> {
    match foreign::begins_as_json(text) {
        true => Ok(Form::Export(Box::new(KvExport::new(store)))),
        false => Err(FileError::NotAnExport(store)),
    }
}

/// Reads a text as TSV with escapes, unless only the quoting of a spreadsheet explains it.
fn tsv_form<'a, L: Iterator<Item = &'a [u8]>>(
    text: &'a [u8],
    is_whole: bool,
    end: u8,
    options: &FormatOptions,
    lines: impl Fn() -> L,
) -> Result<Form, FileError> {
    let has_columns = options.columns.is_some()
        || options.has_items
        || tsv::has_named_columns(text, end, options.header);
    let is_spreadsheet = || match has_columns {
        true => {
            let mut cells = lines().flat_map(|line| line.split(|byte| *byte == b'\t'));
            cells.any(|cell| cell.starts_with(b"\"") || unescape_tsv(cell).is_err())
                && table::spreadsheet_widths(text, is_whole).is_some()
        }
        // Earlier releases store the quotes of valid lines, so those alone prove nothing.
        false => {
            lines().any(tsv::is_misshapen)
                && table::spreadsheet_widths(text, is_whole)
                    .is_some_and(|widths| widths.iter().all(|width| *width == 2))
        }
    };
    let options = FormatOptions { delimiter: Some(b'\t'), ..options.clone() };
    if !options.is_format_given && is_spreadsheet() {
        let mut form = form_of(text, is_whole, &options.for_spreadsheet_tsv())?;
        if let Form::Table(table) = &mut form {
            table.warnings.insert(0, Warning::SpreadsheetTsv);
        }
        return Ok(form);
    }
    match has_columns {
        true => table_form(text, is_whole, &options),
        false => Ok(Form::Tsv(Tsv::new(text, end, &options))),
    }
}

/// Reads a text as a table. For a namespace of ordered items, three columns need no names.
fn table_form(text: &[u8], is_whole: bool, options: &FormatOptions) -> Result<Form, FileError> {
    let table = match Table::find(text, is_whole, options) {
        Err(FileError::NotKeysAndValues(TableDefect::Columns(3)))
            if options.has_items && options.columns.is_none() =>
        {
            let columns = Some(ColumnList::of_items());
            let mut table =
                Table::find(text, is_whole, &FormatOptions { columns, ..options.clone() })?;
            table.warnings.push(Warning::ItemColumns);
            table
        }
        Err(FileError::NotKeysAndValues(TableDefect::SingleColumn))
            if options.format == Format::Tsv =>
        {
            return Err(FileError::NoTabs);
        }
        found => found?,
    };
    Ok(Form::Table(Box::new(table)))
}

/// Reads a text as CSV, unless it is the output of redis-cli and nothing indicates CSV.
fn csv_form<'a, L: Iterator<Item = &'a [u8]>>(
    text: &'a [u8],
    is_whole: bool,
    end: u8,
    options: &FormatOptions,
    lines: impl Fn() -> L,
) -> Result<Form, FileError> {
    let filled = || lines().map(<[u8]>::trim_ascii).filter(|line| !line.is_empty());
    // redis-cli quotes every string.
    let has_unquoted_key = || filled().any(|line| line[0].is_ascii_alphabetic());
    let is_csv = options.header.is_some()
        || options.delimiter.is_some()
        || options.columns.is_some()
        || filled().next().is_some_and(is_csv_header)
        || (options.is_format_given && has_unquoted_key());
    let found = match_format(lines());
    match (found, options.is_format_given) {
        _ if is_csv => {}
        (FormatMatch::No, _) | (FormatMatch::Unclear, true) => {}
        (FormatMatch::Certain, _) | (FormatMatch::Likely, false) => {
            return Ok(Form::Redis { line_end: end, warning: Some(Warning::RedisOutput) });
        }
        // Earlier releases decode these escapes, so storing them would silently change the data.
        (FormatMatch::Likely, true) => return Err(FileError::AmbiguousHexEscapes),
        (FormatMatch::Unclear, false) => return Err(FileError::AmbiguousBackslashes),
    }
    // redis-cli prints a whole reply, such as all fields of a hash, on one line.
    let is_one_reply = || {
        filled().count() == 1 && filled().all(|line| line[0] == b'"' && redis::parse(line).is_ok())
    };
    let is_from_cqlsh =
        |line| Recognizer::default().find(line, options.delimiter.unwrap_or(b',')).is_some();
    match table_form(text, is_whole, options) {
        Err(FileError::NotKeysAndValues(defect))
            if found == FormatMatch::Certain || is_one_reply() =>
        {
            Err(FileError::MayBeRedisOutput(defect))
        }
        Err(FileError::NotKeysAndValues(_)) if filled().any(is_from_cqlsh) => {
            Err(FileError::CqlshOutput)
        }
        form => form,
    }
}

/// Whether a line consists of unquoted column names, or names a key and a value in quotes.
fn is_csv_header(line: &[u8]) -> bool {
    let is_name = |it: &[u8]| it != b"NULL" && it.first().is_some_and(u8::is_ascii_alphabetic);
    let quoted =
        line.split(|byte| *byte == b',').map(|it| it.strip_prefix(b"\"")?.strip_suffix(b"\""));
    // In the reply of HGETALL, `key` and `value` may be fields, but are followed by values.
    let is_column =
        |it: &&[u8]| Column::in_header(&String::from_utf8_lossy(it).to_lowercase()).is_some();
    quoted
        .collect::<Option<Vec<_>>>()
        .is_some_and(|cells| cells.iter().all(is_column) && names_key_and_value(cells))
        || (!line.contains(&b'"') && line.split(|byte| *byte == b',').all(is_name))
}

/// The byte that ends lines: a newline, or a carriage return as on old Macs.
fn line_end(text: &[u8], format: Format) -> u8 {
    if text.contains(&b'\n') {
        return b'\n';
    }
    // In TSV a carriage return may be data, unless each part between two of them has its own tab.
    let is_line = |part: &[u8]| format != Format::Tsv || part.is_empty() || part.contains(&b'\t');
    let mut parts = text.split(|byte| *byte == b'\r');
    if text.contains(&b'\r') && parts.all(is_line) { b'\r' } else { b'\n' }
}

fn json_form<'a, L: Iterator<Item = &'a [u8]>>(
    text: &'a [u8],
    end: u8,
    lines: impl Fn() -> L,
) -> Result<Form, FileError> {
    let filled = || lines().map(<[u8]>::trim_ascii).filter(|line| !line.is_empty());
    let is_open =
        |line: &&[u8]| matches!(line.strip_prefix(MARK).unwrap_or(line), [b'{' | b'[' | 0x1e, ..]);
    let Some(first) = filled().next() else { return Ok(Form::JsonLines(end)) };
    if !filled().any(|line| is_open(&line)) {
        return Err(no_json(text, first));
    }
    // Binary data can have braces too.
    let is_odd = |byte: &&u8| **byte < b' ' && !b"\t\r\n".contains(byte);
    if text.iter().filter(is_odd).count() > text.len() / 20 {
        return Err(FileError::Binary);
    }
    if let Some(line) = lines().position(is_in_code_page) {
        return Err(FileError::NotUtf8 { line: line + 1 });
    }
    let is_over = |line: &[u8]| match serde_json::from_slice::<IgnoredAny>(line) {
        // An incomplete object: cut off if the next line begins another one, else it continues there.
        Err(error) if error.is_eof() => filled().nth(1).is_none_or(|next| next.starts_with(b"{")),
        // Several objects on a line, or separated by commas.
        Err(_) => !(line.ends_with(b"},") || line.windows(2).any(|pair| pair == b"}{")),
        Ok(IgnoredAny) => true,
    };
    if !matches!(first, [b'[' | 0x1e, ..]) && (first[0] != b'{' || is_over(first)) {
        return Ok(Form::JsonLines(end));
    }
    // Here an object may span lines.
    match lines().position(has_foreign_letters) {
        Some(line) => Err(FileError::NotUtf8 { line: line + 1 }),
        None => Ok(Form::Values(Values::new())),
    }
}

/// Whether a line is valid except for characters of a code page, such as those of Western Europe.
fn is_in_code_page(line: &[u8]) -> bool {
    has_foreign_letters(line)
        && WINDOWS_1252.decode_without_bom_handling_and_without_replacement(line).is_some_and(
            |text| matches!(Line::parse(text.as_bytes(), LineFormat::Json), Ok(Some(_))),
        )
}

/// Whether a text is not UTF-8, but has only bytes that are characters in a code page.
fn has_foreign_letters(text: &[u8]) -> bool {
    let is_letter = |byte: &u8| matches!(byte, b'\t' | b'\r' | b'\n' | b' '..=0xfd);
    std::str::from_utf8(text).is_err() && text.iter().all(is_letter)
}

/// The same for a text without its last line, which may be cut.
pub(super) fn has_foreign_lines(text: &[u8]) -> bool {
    let end = text.iter().rposition(|byte| *byte == b'\n').unwrap_or(0);
    has_foreign_letters(&text[..end])
}

/// Describes a text without a single JSON object.
fn no_json(text: &[u8], first: &[u8]) -> FileError {
    let separators = first.iter().any(|byte| b",;\t|".contains(byte));
    match first {
        _ if text.contains(&0) || std::str::from_utf8(first).is_err() => FileError::Binary,
        [b'<', ..] => FileError::Unsupported {
            kind: "XML or HTML",
            remedy: "convert it to JSON lines, CSV or TSV first",
        },
        [b'*', b'0'..=b'9', ..] if text.contains(&b'$') => FileError::Unsupported {
            kind: "a Redis log (AOF)",
            remedy: "import a snapshot (dump.rdb), or run `annulus import redis://HOST:PORT`",
        },
        _ if separators => FileError::DelimitedNotJson,
        _ => FileError::NoJson,
    }
}
