//! Why a line of an imported file is invalid. The message follows the line number.

use annulus_engine::model::items::GROUP_AND_ITEM_SIZE_MAX;
use annulus_engine::model::limits::KEY_SIZE_MAX;
use annulus_node::units::InvalidTime;

/// Why a line, a CSV row or a JSON object cannot be imported.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LineError {
    #[error("{reason}{}", column.map(|column| format!(" at column {column}")).unwrap_or_default())]
    Json { reason: String, column: Option<usize> },
    #[error("expected an object such as {{\"key\":\"k\",\"value\":\"v\"}}")]
    NotAnObject,
    #[error("the array that starts here is not closed; the file is cut off")]
    UnclosedArray,
    #[error("the object that starts here is not closed; the file is cut off")]
    UnclosedObject,
    #[error("no `{0}` field")]
    Missing(&'static str),
    #[error("both `{0}` and `{0}_base64` are set; remove one")]
    TextAndBase64(&'static str),
    #[error("both a value and `fields` are set; remove one")]
    ValueAndFields,
    #[error("`fields` is empty, but a hash needs at least one field")]
    NoFields,
    #[error("both a value and `deleted` are set; remove one")]
    ValueAndDeleted,
    #[error("`{field}_base64` is not valid base64: {reason}")]
    Base64 { field: &'static str, reason: base64::DecodeError },
    #[error(transparent)]
    Time(InvalidTime),
    #[error("{0}")]
    Ttl(String),
    #[error("invalid `{field}` value `{text}`: expected true or false")]
    Flag { field: &'static str, text: String },
    #[error("invalid key of {0} bytes: expected 1 to {KEY_SIZE_MAX} bytes")]
    KeySize(usize),
    #[error("invalid hashed key of {0} bytes: expected at least 8 bytes")]
    HashedKeySize(usize),
    #[error(
        "invalid item of {item} bytes for a key of {key} bytes: expected at least 1 byte, and at \
         most {GROUP_AND_ITEM_SIZE_MAX} for both together"
    )]
    ItemSize { key: usize, item: usize },
    #[error(
        "no `item` field, which a namespace of ordered items requires; for a table, name the columns, \
         as in --columns key,item,value"
    )]
    NoItem,
    #[error(
        "the namespace has no ordered items; import into one from `annulus ns create NAME --items`"
    )]
    UnexpectedItem,
    #[error(
        "an earlier row has the same key and another `item`, but the namespace has no ordered items; import into \
         one from `annulus ns create NAME --items`, or remove the column"
    )]
    SecondItem,
    #[error("an item cannot be `hashed`; remove that field")]
    HashedItem,
    #[error("longer than {0} bytes, so the value exceeds the node's size limit")]
    TooLong(usize),
    #[error("not UTF-8; specify the encoding, for example --encoding windows-1252")]
    NotUtf8,
    #[error("no tab between key and value; if the file has another separator, use --format csv")]
    NoTab,
    #[error(
        "more than two columns; name them, as in --columns key,value,ttl or --columns \
         key,item,value, or write a tab inside a value as \\t"
    )]
    ExtraTab,
    #[error(
        "a backslash must be followed by t, n, r or \\; if backslashes are data, as in a file from a \
         spreadsheet, use --format excel-tsv"
    )]
    TsvEscape,
    #[error("a quote is opened here and never closed")]
    UnclosedQuote,
    #[error("the row exceeds the node's size limit, or a quote is not closed")]
    RowTooLong,
    #[error(
        "text after a closing quote; write a quote inside a quoted field twice, or use --format \
         redis for the output of redis-cli --csv"
    )]
    CsvTextAfterQuote,
    #[error(
        "a quote or a backslash is not escaped as cqlsh does; for ordinary CSV, use --format csv"
    )]
    NotCqlsh,
    #[error("a backslash is not escaped twice; import the file again with --cqlsh-escapes once")]
    CqlshEscapedOnce,
    #[error("a space before an opening quote; remove the spaces after the separators")]
    QuoteAfterSpace,
    #[error(
        "{found} columns instead of {expected}; put quotes around a value that contains the \
         separator, or name all columns with --columns"
    )]
    ExtraColumns { found: usize, expected: usize },
    #[error(
        "{reason}. Because of an open quote, the following lines up to line {last_line} were part \
         of this row and were not imported"
    )]
    MultilineRow { reason: Box<LineError>, last_line: u64 },
    #[error("{0} fields, but each key must be followed by its value")]
    OddFields(usize),
    #[error("the key is NULL")]
    NullKey,
    #[error("a field is neither quoted nor a number")]
    UnquotedField,
    #[error("text after a closing quote; use --format csv for ordinary CSV")]
    RedisTextAfterQuote,
    #[error("`\\x` must be followed by two hexadecimal digits")]
    HexEscape,
    #[error("unknown escape sequence; use --format csv for ordinary CSV")]
    RedisEscape,
    #[error("`{0}` is not Base64; if the file is already decoded, use --format jsonl")]
    ExportBase64(&'static str),
    #[error("expected an object with a key and a value; skipping the text up to the next object")]
    StrayText,
    #[error("the export is cut off here, or a quote or bracket is missing; export the keys again")]
    TruncatedExport,
    #[error(
        "missing, because etcd has more keys than the export contains (`more` is true); export \
         again without --limit, or import the remaining pages too"
    )]
    LimitedExport,
    #[error("missing, because the export only counts the keys; export again without --count-only")]
    CountOnlyExport,
}

impl LineError {
    /// Converts a parser error. Its line number is dropped: it counts from the start of the object, not
    /// from the start of the file.
    pub(crate) fn of_json(error: &serde_json::Error, column: Option<usize>) -> LineError {
        let text = error.to_string();
        let position = format!(" at line {} column {}", error.line(), error.column());
        let reason = text.strip_suffix(&position).unwrap_or(&text).to_owned();
        LineError::Json { reason, column }
    }
}
