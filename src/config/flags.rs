//! The options of a node, as given on the command line, in the environment and in the configuration file.
//!
//! Invariant: an option is declared once, here; its flag, variable, key and help come from that declaration.
//! Only the syntax is checked; `Config::resolve` validates the rest.

use std::path::{Path, PathBuf};

use annulus_engine::io_backend::IoMode;
use annulus_net::bounded::{self, SMALL_FILE_SIZE_MAX};
use annulus_net::login::{LOGIN_SCHEME, Login};
use annulus_node::metadata::compression::Compression;
use annulus_node::metadata::namespaces::Mode;
use annulus_node::units::{Part, Size, Span};
use annulus_tuning::host::parse_core_list;
use annulus_tuning::terminal::{path_option_text, redact};
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use serde::{Deserialize, Serialize};

use crate::error::InvalidAddress;
use crate::logging::LogFormat;
use crate::ratio::UpperRatio;

/// Default address for clients.
pub const LISTEN_DEFAULT: &str = "127.0.0.1:7301";
/// Default address for other nodes.
pub const PEER_LISTEN_DEFAULT: &str = "127.0.0.1:7302";
/// Default HTTP address for operators.
pub const ADMIN_LISTEN_DEFAULT: &str = "127.0.0.1:7303";

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, clap::ValueEnum, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// After the write is on disk: a power failure loses no acknowledged write.
    #[default]
    Sync,
    /// After the write is in memory: a power failure loses about `periodic-window` of writes.
    Periodic,
}

/// The mode of the Redis databases that a node creates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, clap::ValueEnum, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum RedisMode {
    /// Linearizable, unless another node is set to lww.
    #[default]
    Auto,
    /// Counters, locks and transactions are exact. A key needs a majority of its replicas.
    Linearizable,
    /// Last write wins. A cluster refuses writes that depend on the old value, such as INCR, SET NX and EXPIRE.
    Lww,
}

impl RedisMode {
    /// The mode, unless it is chosen automatically.
    #[doc(hidden)]
    #[must_use]
    pub fn fixed(self) -> Option<Mode> {
        match self {
            RedisMode::Auto => None,
            RedisMode::Linearizable => Some(Mode::Linearizable),
            RedisMode::Lww => Some(Mode::Lww),
        }
    }
}

/// Parses an [`IoMode`] on the command line, and lists its values in the help.
fn io_parser() -> impl TypedValueParser<Value = IoMode> {
    let value = |mode: IoMode, help: &'static str| PossibleValue::new(mode.to_string()).help(help);
    let values = [
        value(IoMode::Auto, "io_uring if the system allows it, and otherwise threads"),
        value(IoMode::Uring, "io_uring. The node refuses to start without it"),
        value(
            IoMode::Threads,
            "epoll for sockets and threads for files. Slower, but needs no io_uring",
        ),
    ];
    PossibleValuesParser::new(values).try_map(|text| text.parse::<IoMode>())
}

/// Parses an [`IoMode`] in the configuration file.
fn deserialize_io<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<IoMode>, D::Error> {
    String::deserialize(deserializer)?.parse().map(Some).map_err(serde::de::Error::custom)
}

/// Parses `data-dir` in the configuration file, where it may be an array.
fn deserialize_data_dir<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<PathBuf>, D::Error> {
    let value = match ListOrText::<String>::deserialize(deserializer) {
        Ok(ListOrText::Text(text)) => Some(text.into()),
        Ok(ListOrText::List(dirs)) => crate::data_dirs::join(&dirs),
        Err(_) => None,
    };
    let expected = "expected a directory, or an array of directories without commas in their names";
    value.map(Some).ok_or_else(|| serde::de::Error::custom(expected))
}

/// A list of core ids: `0,2-5` in a flag; the same or an array in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CoreList(pub Vec<usize>);

impl std::str::FromStr for CoreList {
    type Err = String;

    fn from_str(text: &str) -> Result<CoreList, String> {
        parse_core_list(text)
            .map(CoreList)
            .ok_or_else(|| format!("invalid core list `{text}`: expected a list such as 0,2-5"))
    }
}

/// Addresses: `H:P,H:P` in a flag; the same or an array in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressList(pub Vec<String>);

impl std::str::FromStr for AddressList {
    type Err = String;

    fn from_str(text: &str) -> Result<AddressList, String> {
        if text.trim().starts_with(LOGIN_SCHEME) {
            // An invitation to a cluster, with addresses of its nodes.
            text.parse::<Login>()?;
            return Ok(AddressList(vec![text.trim().to_owned()]));
        }
        let parts: Vec<String> =
            text.split(',').map(|part| part.trim().to_owned()).filter(|p| !p.is_empty()).collect();
        for part in &parts {
            // An entry of `join` may also have a location.
            check_address(part.split_once('@').map_or(part, |(address, _)| address))
                .map_err(|error| error.to_string())?;
        }
        Ok(AddressList(parts))
    }
}

/// Host names or addresses without ports: `a,b` in a flag; the same or an array in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostList(pub Vec<String>);

impl std::str::FromStr for HostList {
    type Err = String;

    fn from_str(text: &str) -> Result<HostList, String> {
        let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
        let hosts: Vec<String> = parts.map(str::to_owned).collect();
        let is_host = |host: &String| {
            let literal = host.trim_start_matches('[').trim_end_matches(']');
            literal.parse::<std::net::IpAddr>().is_ok()
                || host.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        };
        match hosts.iter().find(|host| !is_host(host)) {
            None => Ok(HostList(hosts)),
            Some(host) => Err(format!(
                "invalid host `{host}`: expected names or addresses without a port, such as \
                 db1.example.com,10.0.0.7"
            )),
        }
    }
}

/// Whether the text has the form `HOST:PORT`; the host is not looked up.
pub(super) fn check_address(text: &str) -> Result<(), InvalidAddress> {
    let refuse = || InvalidAddress(text.to_owned());
    let (host, port) = text.rsplit_once(':').ok_or_else(refuse)?;
    port.parse::<u16>().map_err(|_| refuse())?;
    if host.is_empty() { Err(refuse()) } else { Ok(()) }
}

#[derive(Deserialize)]
#[serde(untagged)]
enum ListOrText<T> {
    List(Vec<T>),
    Text(String),
}

impl<'de> Deserialize<'de> for CoreList {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<CoreList, D::Error> {
        match ListOrText::deserialize(deserializer)? {
            ListOrText::List(cores) => Ok(CoreList(cores)),
            ListOrText::Text(text) => text.parse().map_err(serde::de::Error::custom),
        }
    }
}

impl<'de> Deserialize<'de> for AddressList {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<AddressList, D::Error> {
        let text = match ListOrText::<String>::deserialize(deserializer)? {
            ListOrText::List(parts) => parts.join(","),
            ListOrText::Text(text) => text,
        };
        text.parse().map_err(serde::de::Error::custom)
    }
}

impl<'de> Deserialize<'de> for HostList {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<HostList, D::Error> {
        let text = match ListOrText::<String>::deserialize(deserializer)? {
            ListOrText::List(parts) => parts.join(","),
            ListOrText::Text(text) => text,
        };
        text.parse().map_err(serde::de::Error::custom)
    }
}

/// Formats an option's value as on the command line, without secrets.
trait Written {
    fn written(&self, option: &str) -> String;
}

impl Written for PathBuf {
    fn written(&self, option: &str) -> String {
        path_option_text(option, self)
    }
}

macro_rules! written {
    ($($type:ty: $write:expr;)+) => {
        $(impl Written for $type {
            fn written(&self, _: &str) -> String {
                let write: fn(&$type) -> String = $write;
                write(self)
            }
        })+
    };
}

written! {
    String: Clone::clone;
    bool: ToString::to_string;
    u32: ToString::to_string;
    Size: ToString::to_string;
    Span: |span| span.to_string().replace(' ', "");
    Part: ToString::to_string;
    UpperRatio: ToString::to_string;
    AddressList: |list| match list.0.iter().any(|it| it.starts_with(LOGIN_SCHEME)) {
        true => "(an invitation)".to_owned(),
        false => list.0.join(","),
    };
    HostList: |list| list.0.join(",");
    CoreList: |list| list.0.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    Durability: value_name;
    RedisMode: value_name;
    IoMode: ToString::to_string;
    Compression: value_name;
    LogFormat: value_name;
}

fn value_name<T: clap::ValueEnum>(value: &T) -> String {
    value.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}

/// Declares the options: one struct for flags, environment and file, how two of them are merged, and the list
/// of names.
macro_rules! options {
    ($($(#[doc = $doc:literal])+ $name:ident: $type:ty, $env:literal, $unit:literal
        $(, [$($clap:tt)+])? $(, from_file = $from_file:literal)?;)+) => {
        /// The options as given; each may be absent.
        #[derive(Clone, Debug, Default, PartialEq, clap::Args, Deserialize)]
        #[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
        pub struct Flags {
            $($(#[doc = $doc])+
            #[arg(long, env = $env, value_name = $unit $(, $($clap)+)?)]
            $(#[serde(deserialize_with = $from_file)])?
            pub $name: Option<$type>,)+
        }

        impl Flags {
            /// The names of all options, as in the struct.
            pub const NAMES: &[&str] = &[$(stringify!($name)),+];

            /// Merges two sets of options: `other` supplies what is absent here.
            #[must_use]
            pub fn or(self, other: Flags) -> Flags {
                Flags { $($name: self.$name.or(other.$name)),+ }
            }

            /// Each option that is given: its name as in the struct, its value as on the command line, and a
            /// set of options with this one only.
            #[must_use]
            pub fn each(&self) -> Vec<(&'static str, String, Flags)> {
                let mut each = Vec::new();
                $(if let Some(value) = &self.$name {
                    let alone = Flags { $name: Some(value.clone()), ..Flags::default() };
                    each.push((stringify!($name), value.written(stringify!($name)), alone));
                })+
                each
            }
        }
    };
}

options! {
    /// Data directory of this node [default: ./annulus-data]. Put it on the fastest local disk, on
    /// a file system that supports direct I/O (ext4, XFS). To use several drives, list a directory on
    /// each, as in /mnt/a,/mnt/b
    data_dir: PathBuf, "ANNULUS_DATA_DIR", "DIR", from_file = "deserialize_data_dir";
    /// Address for client connections. Port 0 selects a free port [default: 127.0.0.1:7301]
    listen: String, "ANNULUS_LISTEN", "H:P";
    /// Address for connections from other nodes [default: 127.0.0.1:7302]
    peer_listen: String, "ANNULUS_PEER_LISTEN", "H:P";
    /// Address for Redis clients, such as 127.0.0.1:6379, or `off` [default: off]
    redis_listen: String, "ANNULUS_REDIS_LISTEN", "H:P";
    /// Address for Redis Cluster clients, which discover the other nodes automatically. Set it on
    /// every node [default: off]
    redis_cluster_listen: String, "ANNULUS_REDIS_CLUSTER_LISTEN", "H:P";
    /// Mode of a Redis database that is created on first use. If nodes differ, `linearizable` takes
    /// precedence, then `lww`. Existing databases keep their mode [default: auto]
    redis_mode: RedisMode, "ANNULUS_REDIS_MODE", "MODE";
    /// Run the Lua scripts of Redis clients. With `false`, this node refuses EVAL, its variants and
    /// SCRIPT [default: true]
    redis_scripts: bool, "ANNULUS_REDIS_SCRIPTS", "BOOL",
        [num_args = 0..=1, default_missing_value = "true"];
    /// Refuse a Redis transaction that accesses or watches several keys, because it would not be
    /// atomic. EXEC then returns EXECABORT and applies nothing [default: false]
    redis_strict_multi: bool, "ANNULUS_REDIS_STRICT_MULTI", "BOOL",
        [num_args = 0..=1, default_missing_value = "true"];
    /// Accept the modes of CLIENT TRACKING in which some reads work. With `false`, every mode is refused, for
    /// clients that then read without a cache [default: true]
    redis_tracking: bool, "ANNULUS_REDIS_TRACKING", "BOOL",
        [num_args = 0..=1, default_missing_value = "true"];
    /// Reply MOVED on the cluster port to a client with an outdated slot map. With `false`, this node never
    /// replies MOVED [default: true]
    redis_cluster_redirect: bool, "ANNULUS_REDIS_CLUSTER_REDIRECT", "BOOL",
        [num_args = 0..=1, default_missing_value = "true"];
    /// On the cluster port, list and count only the keys of this node's slots, whatever slot map the client has.
    /// Set it on every node [default: false]
    redis_cluster_own_slots: bool, "ANNULUS_REDIS_CLUSTER_OWN_SLOTS", "BOOL",
        [num_args = 0..=1, default_missing_value = "true"];
    /// HTTP address for the console, metrics and health checks, or `off` [default: 127.0.0.1:7303]
    admin_listen: String, "ANNULUS_ADMIN_LISTEN", "H:P";
    /// Additional host names that HTTP requests to `admin-listen` may use. The listen address, the
    /// `advertise` host and, from this machine, localhost are always accepted. Set this if a proxy
    /// or a monitoring system uses another name [default: none]
    admin_hosts: HostList, "ANNULUS_ADMIN_HOSTS", "HOST,...";
    /// Report metrics for each shard, with the label `shard`. If false, `/metrics` reports one sum
    /// for the node instead, or the greatest value for a lag or a state [default: true]
    metrics_per_shard: bool, "ANNULUS_METRICS_PER_SHARD", "BOOL",
        [num_args = 0..=1, default_missing_value = "true"];
    /// Do not require TLS on non-loopback addresses, and require a login only once the cluster has
    /// users. Anyone who can reach the peer port can then read and change all data. Without users,
    /// so can anyone who can reach the client port. Use this only on a private network
    /// [default: false]
    insecure_public: bool, "ANNULUS_INSECURE_PUBLIC", "BOOL",
        [num_args = 0..=1, default_missing_value = "true"];
    /// The cluster to join or create. It is used when the data directory is empty or, with
    /// `cluster-secret-file`, belongs to a removed node. To join a cluster, use the
    /// output of `annulus invite`. It is a secret, so set it in the environment or the
    /// configuration file. If the cluster requires no login, the client addresses of any of its
    /// nodes also work. To create a cluster of several nodes, give every node the same list of all
    /// their peer addresses. An entry can include a location and a weight: H:P@DC/RACK/100
    /// [default: none, a single node that others can join]
    join: AddressList, "ANNULUS_JOIN", "H:P,...";
    /// Create a new cluster if the data directory is empty and no node in `join` replies. Set it on
    /// the first node only, so that the same options create the cluster and rejoin it after the
    /// loss of the disk [default: false]
    bootstrap: bool, "ANNULUS_BOOTSTRAP", "BOOL",
        [num_args = 0..=1, default_missing_value = "true"];
    /// File with the cluster secret, from `openssl rand -hex 32`, for a cluster that starts
    /// unattended. Give all nodes the same file, and the same client addresses in `join`. A node
    /// with an empty data directory, or with that of a removed node, waits until it can join. Without
    /// `cluster-name`, the node that advertises the first address creates the cluster once all listed nodes are running
    /// without data [default: none; the secret is random]
    cluster_secret_file: PathBuf, "ANNULUS_CLUSTER_SECRET_FILE", "FILE";
    /// Name of the cluster that this node belongs to: 1 to 64 letters, digits, `-`, `_` and `.`.
    /// Requires `cluster-secret-file`. The node then always requires a login, refuses the data and
    /// the nodes of other clusters, and creates a cluster only when you run `annulus init`
    /// [default: none]
    cluster_name: String, "ANNULUS_CLUSTER_NAME", "NAME";
    /// File with a secret of at least 16 bytes that all nodes share. The cluster's identity is
    /// derived from it. Required to create a cluster from a `join` list with `insecure-public`
    /// [default: none; the identity is random, or derived from the `join` list]
    cluster_key_file: PathBuf, "ANNULUS_CLUSTER_KEY_FILE", "FILE";
    /// PEM file with a certificate chain for this node, for clients that do not trust the cluster's
    /// own certificate authority. You can replace this file and `tls-key` at any time; new
    /// connections use the new certificate [default: none]
    tls_cert: PathBuf, "ANNULUS_TLS_CERT", "FILE";
    /// PEM file with the private key of `tls-cert`: ECDSA, Ed25519, or RSA with 2,048 to 8,192 bits [default: none]
    tls_key: PathBuf, "ANNULUS_TLS_KEY", "FILE";
    /// Additional host names or IP addresses for this node's built-in certificate, such as the name
    /// of a load balancer. The names in `admin-hosts` are included too [default: none]
    tls_names: HostList, "ANNULUS_TLS_NAMES", "HOST,...";
    /// Host name or address that clients and other nodes use to reach this node. Set it if the node
    /// is behind NAT, or listens on a wildcard address and the default is the wrong network. In
    /// HOST:PORT, the port replaces the `listen` port for clients; other nodes always use the
    /// `peer-listen` port [default: the hosts of `listen` and `peer-listen`; for a wildcard, the
    /// address of the host's default route]
    advertise: String, "ANNULUS_ADVERTISE", "HOST";
    /// Data centre of this node; replicas are spread over data centres [default: dc1]
    dc: String, "ANNULUS_DC", "NAME";
    /// Rack or zone of this node; replicas are spread over racks [default: rack1]
    rack: String, "ANNULUS_RACK", "NAME";
    /// Share of the data relative to other nodes, 1 to 1000 [default: 100].
    /// Double it on a machine with twice the disk and cores
    weight: u32, "ANNULUS_WEIGHT", "W";
    /// Number of shards, each with its own thread, 1 to 256. Lower it to leave cores for other
    /// programs. The number is fixed when the data directory is created, and the node refuses to
    /// start with a different one [default: that of an existing data directory; when joining
    /// without `cluster-name`, that of the contacted node; otherwise one per core in `cores`, at
    /// most 256]
    shards: u32, "ANNULUS_SHARDS", "N";
    /// CPU cores to pin the shards to, such as 0,2-5 [default: all that the process may use; shards
    /// are pinned only if they occupy all of these]. Set it if other programs on the host are pinned
    /// to cores
    cores: CoreList, "ANNULUS_CORES", "LIST";
    /// Memory budget of the node [default: 3/4 of the cgroup limit, or half of the machine's
    /// memory]. Filters and indexes that do not fit are read from disk, which slows reads.
    /// Raise it on a dedicated host: spare memory is used as cache
    memory: Size, "ANNULUS_MEMORY", "SIZE";
    /// Whether a write must be on disk before it is acknowledged [default: sync]
    durability: Durability, "ANNULUS_DURABILITY", "LEVEL", [value_enum];
    /// Maximum time between disk syncs with `periodic` durability, 5ms to 1s. A power failure can
    /// lose about this period of writes, or twice the period plus 100ms if the disk stalls
    /// [default: 1s]
    periodic_window: Span, "ANNULUS_PERIODIC_WINDOW", "TIME";
    /// I/O back end [default: auto]. Both back ends have the same guarantees and use the same data
    /// directory
    io: IoMode, "ANNULUS_IO", "BACKEND", [value_parser = io_parser()], from_file = "deserialize_io";
    /// How long an idle shard polls for work before it sleeps, 0 to 1ms [default: 50us].
    /// Use 0 on shared hosts; longer polling costs CPU and reduces the latency of isolated requests
    spin: Span, "ANNULUS_SPIN", "TIME";
    /// How long requests may run before background work is scheduled, 10us to 10ms [default: 200us]
    slice: Span, "ANNULUS_SLICE", "TIME";
    /// Size of each memtable of a shard [default: derived from memory, at most 256MiB]. Larger
    /// memtables cause fewer but larger flushes, and slower restarts
    memtable_size: Size, "ANNULUS_MEMTABLE_SIZE", "SIZE";
    /// Size of the node's cache of blocks and rows, divided equally among the shards. The cache
    /// is part of `memory`, and filters and indexes receive the memory that the cache leaves
    /// [default: 3/4 of what remains of `memory` after fixed costs, connections, requests and
    /// memtables]
    cache_size: Size, "ANNULUS_CACHE_SIZE", "SIZE";
    /// Size of a commit log segment, 64KiB to 1GiB [default: 64MiB, less on a small disk]. Smaller
    /// segments free disk space sooner, but are switched more often
    segment_size: Size, "ANNULUS_SEGMENT_SIZE", "SIZE";
    /// Target size of a table block, 512B to 64KiB, a multiple of 512 [default: 4KiB].
    /// Larger blocks compress better, but each read transfers more
    block_size: Size, "ANNULUS_BLOCK_SIZE", "SIZE";
    /// Target size of a table file, 64KiB to 4GiB [default: 256MiB, less on a small disk]. Smaller
    /// tables are moved in smaller steps, but need more files
    table_size: Size, "ANNULUS_TABLE_SIZE", "SIZE";
    /// Size of the tables that await compaction, as a multiple of the compacted ones, 0.05 to 2. A
    /// higher ratio writes less and needs more disk space. `auto` chooses 0.3 to 2 by the free
    /// space [default: auto]
    upper_ratio: UpperRatio, "ANNULUS_UPPER_RATIO", "RATIO";
    /// Compression for namespaces that do not set their own [default: lz4]
    compression: Compression, "ANNULUS_COMPRESSION", "NAME", [value_enum];
    /// Bloom filter bits per key in the last LSM level, 0 to 24 [default: 10]. Each additional 1.44
    /// bits halves the disk reads for missing keys. 0 disables the filters and saves their memory
    filter_bits: u32, "ANNULUS_FILTER_BITS", "BITS";
    /// Maximum size of a value, up to 16MiB [default: 1MiB]
    value_size_max: Size, "ANNULUS_VALUE_SIZE_MAX", "SIZE";
    /// Free disk space to keep for the commit log and compaction. When free space falls below 16
    /// times this size, writes slow down. If the option is not set, they also slow down below 2% of
    /// the disk. Below 4 times this size, new data fails with FULL, but deletes still work. Raise
    /// it on a shared disk [default: 1/64 of the disk, at most 256MiB]
    disk_reserve: Size, "ANNULUS_DISK_RESERVE", "SIZE";
    /// Maximum size of the hints (writes kept for unavailable nodes) on this node, in bytes or as a
    /// percentage of the disk; 0 disables hints. When the limit is reached, only the available
    /// replicas store a write. A write that only fallback replicas could store (PW=0) is then
    /// refused. Raise the limit to cover outages of several days [default: 10%]
    hint_size_max: Part, "ANNULUS_HINT_SIZE_MAX", "SIZE|N%";
    /// Back up the whole cluster to this directory or bucket (s3://, gs:// or az://). Bucket
    /// credentials are read from the environment. Set the same target on all nodes; one of them
    /// runs the backups [default: none]
    backup: String, "ANNULUS_BACKUP", "TARGET";
    /// Interval between backups, at least 10s [default: 24h]
    backup_every: Span, "ANNULUS_BACKUP_EVERY", "TIME";
    /// Delete backups that are older than this. The newest backup is always kept [default: keep
    /// all]
    backup_keep: Span, "ANNULUS_BACKUP_KEEP", "TIME";
    /// Archive all writes between backups, so that `annulus restore --at` can restore to a point in
    /// time [default: false]
    backup_archive: bool, "ANNULUS_BACKUP_ARCHIVE", "BOOL",
        [num_args = 0..=1, default_missing_value = "true"];
    /// Encrypt backups with the key in this file [default: no encryption]
    backup_key_file: PathBuf, "ANNULUS_BACKUP_KEY_FILE", "FILE";
    /// Include users and their permissions in backups; requires backup-key-file [default: false]
    backup_users: bool, "ANNULUS_BACKUP_USERS", "BOOL",
        [num_args = 0..=1, default_missing_value = "true"];
    /// Maximum bytes per second that a backup reads from all nodes together [default: a separate
    /// limit for each node: 16MiB per shard, at least 32MiB and at most 1GiB]. Lower it if backups
    /// slow down requests
    backup_rate: Size, "ANNULUS_BACKUP_RATE", "SIZE";
    /// Maximum rate of compaction, in bytes per second per shard [default: limited only by request
    /// latency]. It does not limit flushes or the transfer of partitions. Set it on a shared disk
    background_rate: Size, "ANNULUS_BACKGROUND_RATE", "SIZE";
    /// Maximum number of client connections to the node [default: 1024 per shard and at least
    /// 12000, as far as memory and the open-file limit allow]
    connections_max: u32, "ANNULUS_CONNECTIONS_MAX", "N";
    /// Maximum number of requests in flight per connection, 1 to 65536 [default: 1024]
    connection_requests_max: u32, "ANNULUS_CONNECTION_REQUESTS_MAX", "N";
    /// Maximum size of requests and replies in flight per connection [default: 8MiB]
    connection_bytes_max: Size, "ANNULUS_CONNECTION_BYTES_MAX", "SIZE";
    /// Time limit for a client to complete the handshake, or to finish sending a frame, 100ms to
    /// 10m [default: 5s]
    connection_timeout: Span, "ANNULUS_CONNECTION_TIMEOUT", "TIME";
    /// Close connections that are idle for this long; 0s disables the timeout [default: 0s]
    idle_timeout: Span, "ANNULUS_IDLE_TIMEOUT", "TIME";
    /// Timeout of requests that do not set their own, 1ms to 1h [default: 10s]
    request_timeout: Span, "ANNULUS_REQUEST_TIMEOUT", "TIME";
    /// How long a stopping node waits for requests in flight, at most 9s [default: 5s]
    drain_timeout: Span, "ANNULUS_DRAIN_TIMEOUT", "TIME";
    /// Simulated round-trip time to nodes in other data centres, 0 to 10s, for tests on one
    /// machine. Each message is delayed by half of this time [default: 0s]
    wan_delay: Span, "ANNULUS_WAN_DELAY", "TIME";
    /// A new cluster has 2^N partitions, where N is 3 to 19. The partitions form eight equal sets,
    /// and each namespace uses one of them. `annulus split`
    /// raises N by one. With three replicas, use a higher value for more than 768 shards in the
    /// whole cluster [default: 15]
    partition_bits: u32, "ANNULUS_PARTITION_BITS", "N";
    /// Automatically replace a node or a drive that has been down or broken for this long; 0s disables
    /// this. Raise it if nodes often return after longer outages [default: 30m]
    replace_after: Span, "ANNULUS_REPLACE_AFTER", "TIME";
    /// Program to run when the cluster needs more or fewer nodes. It receives the number of nodes
    /// and an address to contact in environment variables. Set the same program on all nodes; one
    /// of them runs it [default: none]
    scale_hook: PathBuf, "ANNULUS_SCALE_HOOK", "PROGRAM";
    /// How long the need for more nodes must last before they are recommended, at least 1s
    /// [default: 5m]. Make it longer than the time needed to start a machine
    scale_after: Span, "ANNULUS_SCALE_AFTER", "TIME";
    /// Recommend more nodes if, at the recent growth rate, the cluster's disks will be over 85% full
    /// within this time. Recommend one node fewer if load and disk usage have both been low for this
    /// long. The range is 1s to 365d [default: 24h]
    scale_horizon: Span, "ANNULUS_SCALE_HORIZON", "TIME";
    /// Consider a node overloaded if its 99th percentile latency exceeds this, 10us to 1h [default:
    /// 10ms]
    scale_latency: Span, "ANNULUS_SCALE_LATENCY", "TIME";
    /// Capacity of a node in requests per second, as measured with annulus-bench; 0 uses only CPU time and
    /// latency [default: 0]
    scale_rate: u32, "ANNULUS_SCALE_RATE", "N";
    /// Log level: error, warn, info, debug or trace. Levels can be set per module, as in
    /// info,annulus_engine=debug [default: info]
    log_level: String, "ANNULUS_LOG_LEVEL", "LEVEL";
    /// File for the audit log, which records logins, refused requests and cluster changes as JSON
    /// lines [default: part of the log]
    audit_log: PathBuf, "ANNULUS_AUDIT_LOG", "FILE";
    /// Format of the log on stderr [default: text]
    log_format: LogFormat, "ANNULUS_LOG_FORMAT", "FORMAT", [value_enum];
}

impl Flags {
    /// Parses the text of a configuration file.
    ///
    /// # Errors
    /// The first error, with line and column; unknown names are errors.
    pub fn from_toml(text: &str) -> Result<Flags, String> {
        // The error quotes a line, which may contain an invitation.
        toml::from_str(text).map_err(|error| redact(&error.to_string()))
    }

    /// These options, completed by those of the file, if one is given.
    ///
    /// # Errors
    /// The file cannot be read, or is not a valid configuration.
    pub fn over_file(self, file: Option<&Path>) -> Result<Flags, String> {
        let Some(path) = file else { return Ok(self) };
        let text = std::fs::File::open(path)
            .and_then(|file| bounded::read_text(file, SMALL_FILE_SIZE_MAX));
        let text = text.map_err(|error| {
            format!("cannot read the configuration {}: {error}", path.display())
        })?;
        let file =
            Flags::from_toml(&text).map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(self.or(file))
    }
}
