//! Warnings about a file: formatting that `import` would store as data, rows and columns that it leaves out, and
//! its choices between several readings.
//!
//! Invariant: a warning never changes what is imported, and its advice changes nothing else about how the file is
//! read, unless the warning states that.

use crate::cli::import::FormatOptions;
use crate::cli::import::artifacts::Artifact;
use crate::cli::import::error::{ForeignExport, Store, delimiter_options};
use crate::cli::import::kv_export::Difference;
use crate::cli::import::overwrites::Overwrites;

/// Formatting that will be stored as data, or input that is left out, with the option that prevents it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Warning {
    #[error("{}", title_advice(*.0))]
    Titles(usize),
    #[error(
        "line {line} (`{text}`) looks like a title, but is read as data; use --header {line} to \
         skip it"
    )]
    TitleBelowHeader { line: u64, text: String },
    #[error(
        "line {line} (`{text}`) looks like a header row, but the rows above it may be data, so \
         every row is read as data. To keep the rows above it, remove line {line} from the file. \
         Use --header yes only if those rows must not be imported"
    )]
    HeaderBelowData { line: u64, text: String },
    #[error(
        "skipping lines 1 to {last_line}, which were read as titles and a header row: {rows}; if \
         that is wrong, give the number of lines above the data, as in --header 1"
    )]
    SkippedTitles { last_line: u64, rows: String },
    #[error("skipping line {line} (`{text}`), which looks like data; use --header no to store it")]
    SkippedData { line: u64, text: String },
    #[error("ignoring unknown columns: {}", .0.join(", "))]
    UnknownColumns(Vec<String>),
    #[error("ignoring column {0}, which has no name")]
    UnnamedColumn(usize),
    #[error("every value starts with a space, which is stored; use --skip-space to remove it")]
    Spaces,
    #[error(
        "values have a space before their opening quote, so the quotes are not removed; remove the \
         spaces after the separators from the file"
    )]
    SpacesBeforeQuotes,
    #[error(
        "reading column 2 as the key and column 1 as the value, because the header row is `{0}`; \
         if that is wrong, name the columns `key` and `value`"
    )]
    KeyInSecondColumn(String),
    #[error(
        "the column `{name}` is read as the {role}; if that is wrong, name the columns `key` and \
         `value`"
    )]
    MisleadingName { name: String, role: &'static str },
    #[error(
        "more than one separator is possible; reading the file as with {}. If that is wrong, use {}",
        delimiter_options(&[*.chosen]),
        delimiter_options(.others)
    )]
    Delimiter { chosen: u8, others: Vec<u8> },
    #[error(
        "reading the file as the output of redis-cli --csv, so backslash escapes are decoded, and \
         keys and values alternate within each line; use --delimiter , to read it as ordinary CSV, \
         --format cqlsh if cqlsh wrote it, or --format redis to confirm this format"
    )]
    RedisOutput,
    #[error(
        "reading the file as TSV from a spreadsheet, so quotes enclose cells and backslashes are \
         data; use --format excel-tsv to confirm this format, or --format tsv to store the quotes"
    )]
    SpreadsheetTsv,
    #[error(
        "reading the three columns as key, item and value; use --columns key,item,value to confirm \
         this order, or to change it"
    )]
    ItemColumns,
    #[error(
        "the file is not UTF-8, and its bytes are stored unchanged; to convert them, specify the \
         encoding, for example --encoding windows-1252"
    )]
    NotUtf8,
    #[error("{0}")]
    Overwrites(Overwrites),
    #[error(
        "the key of an earlier row is repeated in {0} of the rows; --if-absent stores only the first row of a key"
    )]
    RepeatedKeys(u64),
    #[error("cannot check whether rows overwrite each other: {0}")]
    UncheckedOverwrites(String),
    #[error("{0} has no effect on this format; for a CSV file, add --format csv")]
    IgnoredOption(&'static str),
    #[error("--cqlsh-escapes has no effect without --format cqlsh")]
    IgnoredCqlshEscapes,
    #[error("line {line}: {artifact}")]
    Artifact { line: u64, artifact: Artifact },
    #[error("nothing was imported, because there are no rows below the header")]
    OnlyHeader,
    #[error("nothing was imported, because the input contains no records")]
    NoRecords,
    #[error("the input {0}")]
    Foreign(ForeignExport),
    #[error(
        "the {} look like Base64, as in the output of `{}`, but are stored as text; use --format {} \
         to decode them, or --format jsonl to confirm this format",
        .0.encoded_fields(),
        .0.export_command(),
        .0.format()
    )]
    Base64(Store),
    #[error(
        "skipping line {0} as a header row, which cqlsh writes only with HEADER = TRUE; use --header \
         no to store it, or --header yes to confirm"
    )]
    CqlshHeader(u64),
    #[error("{0}")]
    Export(Difference),
}

impl Warning {
    /// Whether `--fail-on-warning` stops the import. A mere resemblance to another format does not, because earlier
    /// releases have imported such files with that option.
    pub(super) fn is_fatal(&self) -> bool {
        !matches!(
            self,
            Warning::Base64(_)
                | Warning::CqlshHeader(_)
                | Warning::Artifact { artifact: Artifact::CqlshBackslashes, .. }
        )
    }
}

fn title_advice(rows: usize) -> String {
    match rows {
        1 => "the first row looks like a title, but is read as data; use --header yes to skip it"
            .to_owned(),
        _ => format!(
            "the first {rows} rows look like titles, but are read as data; use --header yes to \
             skip them"
        ),
    }
}

/// The warning for a file in which every value starts with a space.
pub(super) fn spaces(values: &[&[u8]], options: &FormatOptions) -> Option<Warning> {
    let values = || values.iter().filter(|value| !value.is_empty());
    if values().next().is_none() || !values().all(|value| value.starts_with(b" ")) {
        return None;
    }
    match values().any(|value| value.starts_with(b" \"")) {
        true => Some(Warning::SpacesBeforeQuotes),
        false => (!options.skip_space).then_some(Warning::Spaces),
    }
}
