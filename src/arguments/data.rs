//! Arguments of the commands that read and write keys.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use annulus_net::client::{RangeOptions, ScanOptions};
use annulus_net::wire::Level;
use annulus_node::units::Span;
use clap::Args;

use crate::columns::ColumnList;
use crate::common::{Expected, InNamespace, Server};
use annulus_config::LISTEN_DEFAULT;

/// Consistency level and context of a write.
#[derive(Clone, Debug, Args)]
pub struct WriteLevel {
    /// Write consistency level: a number of replicas, one, quorum, all, local (a quorum in the
    /// coordinator's data centre) or each (a quorum in every data centre) [default: the namespace's
    /// setting].
    #[arg(long, env = "ANNULUS_W", value_name = "LEVEL")]
    pub w: Option<Level>,
    /// The `context` from an earlier `get --json`. The write replaces the values that this read
    /// returned.
    #[arg(long, value_name = "HEX")]
    pub context: Option<String>,
}

#[derive(Debug, Args)]
pub struct PutArguments {
    /// The key, 1 to 4096 bytes. In a namespace of ordered items, the group.
    pub key: OsString,
    /// The value, or `-` to read it from stdin.
    #[arg(required_unless_present = "file", conflicts_with = "file")]
    pub value: Option<OsString>,
    /// The item within the group, in a namespace of ordered items.
    #[arg(long, allow_negative_numbers = true)]
    pub item: Option<OsString>,
    /// Read the value from a file.
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Time to live (TTL); 0s means no expiry [default: the namespace's setting].
    #[arg(long, value_name = "TIME")]
    pub ttl: Option<Span>,
    /// Store only if the key has this version. Use a linearizable namespace: in a last-write-wins
    /// namespace, such as `default`, a condition can lose updates when a node pauses.
    #[arg(long, value_name = "VERSION", conflicts_with = "if_absent")]
    pub if_version: Option<String>,
    /// Store only if the key does not exist. Use a linearizable namespace, as for --if-version.
    #[arg(long)]
    pub if_absent: bool,
    /// Print each step of the write to stderr.
    #[arg(long)]
    pub trace: bool,
    #[command(flatten)]
    pub write: WriteLevel,
    #[command(flatten)]
    pub namespace: InNamespace,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct GetArguments {
    /// The key, 1 to 4096 bytes. In a namespace of ordered items, the group.
    pub key: OsString,
    /// The item within the group, in a namespace of ordered items.
    #[arg(long, allow_negative_numbers = true)]
    pub item: Option<OsString>,
    /// Read consistency level: a number of replicas, one, quorum, all, local or each [default: the
    /// namespace's setting].
    #[arg(long, env = "ANNULUS_R", value_name = "LEVEL")]
    pub r: Option<Level>,
    /// Require a result that is at most this far out of date. The consistency level still applies,
    /// and the read fails if no replica is fresh enough.
    #[arg(long, value_name = "TIME")]
    pub max_staleness: Option<Span>,
    /// Print each step of the read to stderr.
    #[arg(long)]
    pub trace: bool,
    #[command(flatten)]
    pub namespace: InNamespace,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct DelArguments {
    /// The key, 1 to 4096 bytes. In a namespace of ordered items, the group.
    pub key: OsString,
    /// Delete only this item of the group, in a namespace of ordered items.
    #[arg(long, allow_negative_numbers = true, conflicts_with_all = ["from", "to", "prefix"])]
    pub item: Option<OsString>,
    #[command(flatten)]
    pub bounds: ItemBounds,
    /// Read consistency level at which several items are listed before they are deleted [default:
    /// the namespace's setting].
    #[arg(long, env = "ANNULUS_R", value_name = "LEVEL")]
    pub r: Option<Level>,
    /// Do not ask before deleting all items of a group. The command asks only when it runs on a
    /// terminal.
    #[arg(long, short)]
    pub yes: bool,
    /// Delete only if the key has this version. Use a linearizable namespace: in a last-write-wins
    /// namespace, such as `default`, a condition can lose updates when a node pauses.
    #[arg(long, value_name = "VERSION")]
    pub if_version: Option<String>,
    #[command(flatten)]
    pub write: WriteLevel,
    #[command(flatten)]
    pub namespace: InNamespace,
    #[command(flatten)]
    pub server: Server,
}

/// Which items of a group a command selects.
#[derive(Debug, Args)]
pub struct ItemBounds {
    /// Only this item and greater ones.
    #[arg(long, value_name = "ITEM", allow_negative_numbers = true)]
    from: Option<OsString>,
    /// Only items less than this one.
    #[arg(long, value_name = "ITEM", allow_negative_numbers = true)]
    to: Option<OsString>,
    /// Only items that start with this prefix.
    #[arg(long, allow_negative_numbers = true)]
    prefix: Option<OsString>,
}

impl ItemBounds {
    /// The bounds that were given.
    pub fn given(&self) -> impl Iterator<Item = &OsString> {
        [&self.from, &self.to, &self.prefix].into_iter().flatten()
    }

    /// The options of a range read of these items.
    pub fn range_options(&self) -> RangeOptions {
        let [from, prefix] = [&self.from, &self.prefix].map(|it| it.as_deref().unwrap_or_default());
        let options = RangeOptions::default().from(from.as_bytes()).with_prefix(prefix.as_bytes());
        match &self.to {
            Some(to) => options.to(to.as_bytes()),
            None => options,
        }
    }
}

#[derive(Debug, Args)]
pub struct RangeArguments {
    /// The group whose items are printed.
    pub group: OsString,
    #[command(flatten)]
    pub bounds: ItemBounds,
    /// Print the greatest item first. --from is still the lower bound.
    #[arg(long)]
    pub reverse: bool,
    /// Maximum number of items to print.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,
    /// Read consistency level: a number of replicas, one, quorum, all, local or each [default: the
    /// namespace's setting].
    #[arg(long, env = "ANNULUS_R", value_name = "LEVEL")]
    pub r: Option<Level>,
    #[command(flatten)]
    pub namespace: InNamespace,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct ScanArguments {
    /// Prefix of the keys [default: all keys].
    #[arg(default_value = "", hide_default_value = true)]
    pub prefix: OsString,
    /// Maximum number of keys to list.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,
    #[command(flatten)]
    pub replicas: ScanReplicas,
    #[command(flatten)]
    pub namespace: InNamespace,
    #[command(flatten)]
    pub server: Server,
}

/// Which replicas a scan reads.
#[derive(Debug, Args)]
pub struct ScanReplicas {
    /// Read each key from one replica instead of a read quorum. Works without a quorum, but can miss
    /// acknowledged writes.
    #[arg(long)]
    single_replica: bool,
}

impl ScanReplicas {
    /// The options of a scan of these replicas.
    pub fn scan_options(&self) -> ScanOptions {
        let options = ScanOptions::default();
        if self.single_replica { options.single_replica() } else { options }
    }
}

#[derive(Debug, Args)]
pub struct ShellArguments {
    #[command(flatten)]
    pub namespace: InNamespace,
    /// Addresses of nodes. The first node that replies is used.
    #[arg(long, env = "ANNULUS_ADDR", value_name = "H:P,...", default_value = LISTEN_DEFAULT)]
    pub addr: String,
    /// Timeout of each request, unless a command sets its own.
    #[arg(long, env = "ANNULUS_TIMEOUT", value_name = "TIME")]
    pub timeout: Option<Span>,
    /// Connect with TLS, and trust the certificate authorities in this PEM file.
    #[arg(long, env = "ANNULUS_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// Do not run a command that causes a warning about its quotes, comment or durations, and stop
    /// a script there.
    #[arg(long)]
    pub fail_on_warning: bool,
}

/// Format of a file to import.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// JSON objects, one per line or in an array.
    #[value(alias = "json")]
    Jsonl,
    /// A key, a tab and a value on each line. Quotes are treated as data.
    Tsv,
    /// Tab-separated text from a spreadsheet, with the quoted fields of CSV and no escapes.
    ExcelTsv,
    /// CSV as written by spreadsheets, with quoted fields and an optional header row.
    Csv,
    /// Output of `redis-cli --csv`: keys and values alternate.
    Redis,
    /// CSV from `COPY TO` in cqlsh.
    Cqlsh,
    /// Output of `etcdctl get -w json`.
    Etcd,
    /// Output of `consul kv export`.
    Consul,
}

/// How often cqlsh has escaped the backslashes of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum CqlshEscapes {
    /// Before Python 3.10.
    Once,
    /// Since Python 3.10.
    Twice,
}

/// Which rows at the start of a CSV or TSV file are titles or column names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Header {
    /// At least the first row; import detects how many.
    Yes,
    /// Exactly the rows that begin in this many first lines. `no` is 0.
    Lines(u64),
}

impl std::str::FromStr for Header {
    type Err = Expected;

    fn from_str(text: &str) -> Result<Header, Expected> {
        match text {
            "yes" => Ok(Header::Yes),
            "no" => Ok(Header::Lines(0)),
            _ => text.parse().map(Header::Lines).or(Err(Expected("yes, no or a number of lines"))),
        }
    }
}

/// A field separator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delimiter(pub u8);

impl std::str::FromStr for Delimiter {
    type Err = Expected;

    fn from_str(text: &str) -> Result<Delimiter, Expected> {
        match text.as_bytes() {
            b"tab" | b"\\t" => Ok(Delimiter(b'\t')),
            [byte]
                if byte.is_ascii()
                    && !byte.is_ascii_alphanumeric()
                    && !b"\"\r\n".contains(byte) =>
            {
                Ok(Delimiter(*byte))
            }
            _ => Err(Expected("a single character such as `;`, or `tab`")),
        }
    }
}

/// A character encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TextEncoding(pub &'static encoding_rs::Encoding);

impl std::str::FromStr for TextEncoding {
    type Err = Expected;

    fn from_str(text: &str) -> Result<TextEncoding, Expected> {
        let found = encoding_rs::Encoding::for_label_no_replacement(text.as_bytes());
        found
            .map(TextEncoding)
            .ok_or(Expected("an encoding such as windows-1252, shift_jis or utf-16le"))
    }
}

/// A Redis database to import, and the namespace for it if that is not the usual one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatabaseChoice {
    pub number: u64,
    pub namespace: Option<String>,
}

impl std::str::FromStr for DatabaseChoice {
    type Err = Expected;

    fn from_str(text: &str) -> Result<DatabaseChoice, Expected> {
        let (number, name) = text.split_once('=').map_or((text, None), |it| (it.0, Some(it.1)));
        match number.parse() {
            Ok(number) if name != Some("") => {
                Ok(DatabaseChoice { number, namespace: name.map(str::to_owned) })
            }
            _ => Err(Expected("a database number, or NUMBER=NAMESPACE")),
        }
    }
}

/// Options for a Redis snapshot or server as the source of an import.
#[derive(Debug, Args)]
pub struct RedisSourceArguments {
    /// Redis databases to import, each optionally with its namespace [default: every database N,
    /// into redis-N].
    #[arg(long, value_name = "N[=NS],...", value_delimiter = ',')]
    pub db: Vec<DatabaseChoice>,
    /// PEM file with the certificate authorities of a rediss:// server [default: those of the
    /// system].
    #[arg(long, value_name = "FILE")]
    pub source_tls_ca: Option<PathBuf>,
    /// PEM file with a client certificate for a rediss:// server.
    #[arg(long, value_name = "FILE", requires = "source_tls_key")]
    pub source_tls_cert: Option<PathBuf>,
    /// PEM file with the private key of --source-tls-cert.
    #[arg(long, value_name = "FILE", requires = "source_tls_cert")]
    pub source_tls_key: Option<PathBuf>,
}

impl RedisSourceArguments {
    pub fn has_tls_option(&self) -> bool {
        self.source_tls_ca.is_some() || self.source_tls_cert.is_some()
    }
}

#[derive(Debug, Args)]
pub struct ImportArguments {
    /// File to import, `-` for stdin, or the URL of a Redis server. The file may be compressed with
    /// gzip.
    pub file: PathBuf,
    /// Format of the file [default: from the file extension, otherwise jsonl].
    #[arg(long, value_enum)]
    pub format: Option<Format>,
    /// Whether a CSV or TSV file starts with a header row, or the exact number of lines above the
    /// data [default: detected in CSV, no in TSV].
    #[arg(long, value_name = "yes|no|LINES")]
    pub header: Option<Header>,
    /// Field separator of a CSV file, such as `;` or tab [default: detected].
    #[arg(long, value_name = "CHARACTER")]
    pub delimiter: Option<Delimiter>,
    /// Meaning of each column of a CSV or TSV file, such as key,item,value or key,-,value,ttl. `-`
    /// leaves a column out [default: from the header row, otherwise key,value].
    #[arg(long, value_name = "NAME,...", allow_hyphen_values = true)]
    pub columns: Option<ColumnList>,
    /// Ignore a space after each separator of a CSV or TSV file.
    #[arg(long)]
    pub skip_space: bool,
    /// How often cqlsh has escaped backslashes [default: detected].
    #[arg(long, value_name = "TIMES")]
    pub cqlsh_escapes: Option<CqlshEscapes>,
    /// Character encoding, such as windows-1252 [default: UTF-8, or UTF-16 if detected].
    #[arg(long, value_name = "NAME")]
    pub encoding: Option<TextEncoding>,
    /// Skip the keys that exist. Outside a linearizable namespace, the import can still overwrite a concurrent write.
    #[arg(long)]
    pub if_absent: bool,
    /// Maximum number of keys per second.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub rate: Option<u64>,
    /// Stop at the first invalid line. Refuse Redis data that cannot be copied completely.
    #[arg(long)]
    pub strict: bool,
    /// Exit with code 2 if there is a warning, unless it only reports a resemblance to another format. A regular file is checked before anything is stored.
    #[arg(long)]
    pub fail_on_warning: bool,
    /// Save the progress in this file. The same command then continues an interrupted import.
    #[arg(long, value_name = "FILE")]
    pub checkpoint: Option<PathBuf>,
    #[command(flatten)]
    pub redis: RedisSourceArguments,
    #[command(flatten)]
    pub namespace: InNamespace,
    #[command(flatten)]
    pub server: Server,
}

/// Format of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum ExportFormat {
    /// One JSON object per line, for `annulus import`.
    #[value(alias = "json")]
    Jsonl,
    /// Redis commands that restore strings, hashes and TTLs, for `redis-cli --pipe`.
    #[value(alias = "redis")]
    Resp,
}

#[derive(Debug, Args)]
pub struct ExportArguments {
    /// Format of the output.
    #[arg(long, value_enum, default_value = "jsonl")]
    pub format: ExportFormat,
    /// Print each Redis hash as a JSON object in `fields`, instead of one encoded value.
    #[arg(long)]
    pub hash_fields: bool,
    /// Export only this partition.
    #[arg(long, value_name = "P")]
    pub partition: Option<u32>,
    /// Include versions and deleted keys.
    #[arg(long)]
    pub versions: bool,
    /// Print only the remaining time (`ttl`), without the expiry time (`expires_at`). Use this for
    /// an older `import` that does not support `expires_at`.
    #[arg(long)]
    pub time_left: bool,
    #[command(flatten)]
    pub replicas: ScanReplicas,
    #[command(flatten)]
    pub namespace: InNamespace,
    #[command(flatten)]
    pub server: Server,
}
