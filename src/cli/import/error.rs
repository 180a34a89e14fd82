//! Why a whole file is refused before anything is stored. The message follows the name of the file.

use std::io;

use crate::cli::lines::LineError;

/// Why a file cannot be imported.
#[derive(Debug, thiserror::Error)]
pub(super) enum FileError {
    #[error("cannot be read: {0}")]
    Read(io::Error),
    #[error("is gzipped, but cannot be decompressed: {0}")]
    Gzip(io::Error),
    #[error("is {kind}, which import does not support; {remedy}")]
    Unsupported { kind: &'static str, remedy: &'static str },
    #[error("contains binary data, not text")]
    Binary,
    #[error(
        "is not UTF-8 (line {line}); save it as UTF-8, or specify the encoding, for example \
         --encoding windows-1252"
    )]
    NotUtf8 { line: usize },
    #[error("contains no JSON objects such as {{\"key\":\"k\",\"value\":\"v\"}}")]
    NoJson,
    #[error("contains no JSON objects; specify the format with --format csv, tsv or redis")]
    DelimitedNotJson,
    #[error(
        "has backslashes in quoted fields, which are data in CSV but escapes in the output of \
         redis-cli --csv; use --format csv or --format redis, or --format cqlsh if cqlsh wrote it"
    )]
    AmbiguousBackslashes,
    #[error(
        "has \\x escapes as in the output of redis-cli --csv; use --format redis to decode them, \
         or add --delimiter , to store them unchanged"
    )]
    AmbiguousHexEscapes,
    #[error("has no tabs between its columns; if it has another separator, use --format csv")]
    NoTabs,
    #[error("has more than one possible separator; use {}", delimiter_options(.0))]
    AmbiguousDelimiter(Vec<u8>),
    #[error(
        "begins with `{first_row}`, which may be a header row or data; use --header yes or \
         --header no"
    )]
    AmbiguousHeader { first_row: String },
    #[error(
        "has a header row on line {line}, below rows that may be data; use --header yes to skip \
         those rows, or --header no to store every row"
    )]
    RowsAboveHeader { line: u64 },
    #[error("has more than one column named `{0}`; rename or remove all but one")]
    DuplicateColumn(String),
    #[error(
        "is not a table of keys and values ({0}). It needs two columns, a header row that names \
         `key` and `value`, or a name for each column, as in --columns key,value,ttl or --columns \
         key,item,value. The name `-` leaves a column out"
    )]
    NotKeysAndValues(TableDefect),
    #[error(
        "is not a CSV file of keys and values ({0}). If it is the output of redis-cli --csv, use \
         --format redis"
    )]
    MayBeRedisOutput(TableDefect),
    #[error(
        "is not ordinary CSV: its quotes are escaped as by COPY TO in cqlsh; use --format cqlsh"
    )]
    CqlshOutput,
    #[error("{0}")]
    Foreign(ForeignExport),
    #[error("does not begin with JSON; export the keys with `{}`", .0.export_command())]
    NotAnExport(Store),
}

/// A database whose JSON export import can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Store {
    Etcd,
    Consul,
}

impl Store {
    /// The value of `--format`.
    pub(super) fn format(self) -> &'static str {
        match self {
            Store::Etcd => "etcd",
            Store::Consul => "consul",
        }
    }

    pub(super) fn export_command(self) -> &'static str {
        match self {
            Store::Etcd => "etcdctl get '' --prefix -w json",
            Store::Consul => "consul kv export",
        }
    }

    /// What the export encodes in Base64.
    pub(super) fn encoded_fields(self) -> &'static str {
        match self {
            Store::Etcd => "keys and values",
            Store::Consul => "values",
        }
    }
}

const DYNAMODB_KEYS: &str = "Replace PK with the name of the partition key. If the table has a sort \
    key, add `item` in the same way as `key`, and import into a namespace from `annulus ns create \
    NAME --items`";

/// The export of another database, with the way to import it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ForeignExport {
    #[error("looks like the output of `{}`; use --format {}", .0.export_command(), .0.format())]
    Readable(Store),
    /// Contains the start of the jq program, which selects the items.
    #[error(
        "looks like a DynamoDB export, which does not name its key; convert it with `gzip -dcf FILE \
         | jq -c '{0}{{key: .\"PK\"[], value: tojson}}' | annulus import -`. {DYNAMODB_KEYS}"
    )]
    DynamoDb(&'static str),
    #[error(
        "looks like an incremental DynamoDB export; convert it with `gzip -dcf FILE | jq -c \
         '{{key: .Keys.\"PK\"[]}} + if .NewImage then {{value: (.NewImage | tojson)}} else \
         {{deleted: true}} end' | annulus import -`. {DYNAMODB_KEYS}"
    )]
    DynamoDbIncrement,
    #[error(
        "looks like the manifest of a DynamoDB export; pass a file of its `data` directory to see \
         how to convert the items"
    )]
    DynamoDbManifest,
    #[error(
        "looks like a DynamoDB export in Amazon Ion; export the table as DynamoDB JSON, and pass \
         one of those files to see how to convert it"
    )]
    DynamoDbIon,
}

/// Why a CSV file is not a table of keys and values.
#[derive(Debug, thiserror::Error)]
pub(super) enum TableDefect {
    #[error("line {line}: {reason}")]
    InvalidRow { line: u64, reason: LineError },
    #[error("its rows have a single column")]
    SingleColumn,
    #[error("its rows have {0} columns")]
    Columns(usize),
}

/// The options that select these separators, quoted for a shell.
pub(super) fn delimiter_options(delimiters: &[u8]) -> String {
    let option = |delimiter: &u8| match delimiter {
        b'\t' => "--delimiter tab".to_owned(),
        other => format!("--delimiter '{}'", char::from(*other)),
    };
    delimiters.iter().map(option).collect::<Vec<_>>().join(" or ")
}
