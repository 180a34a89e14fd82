//! The options of a node, as given on the command line, in the environment and in the configuration file.
//!
//! Invariant: an option is declared once, here; its flag, variable, key and help come from that declaration.
//! Only the syntax is checked; `Config::resolve` validates the rest.

use std::path::{Path, PathBuf};

use annulus_net::login::{LOGIN_SCHEME, Login};
use annulus_node::metadata::compression::Compression;
use annulus_node::units::{Part, Size, Span};
use annulus_tuning::host::parse_core_list;
use serde::{Deserialize, Serialize};

use crate::logging::LogFormat;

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
    /// When it is on disk: a power failure loses no acknowledged write.
    #[default]
    Sync,
    /// When it is in memory: a power failure loses up to one periodic window.
    Periodic,
}

/// A list of core ids: `0,2-5` in a flag; the same or an array in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CoreList(pub Vec<usize>);

impl std::str::FromStr for CoreList {
    type Err = String;

    fn from_str(text: &str) -> Result<CoreList, String> {
        parse_core_list(text)
            .map(CoreList)
            .ok_or_else(|| format!("`{text}` is not a list of cores; write for example 0,2-5"))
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
            check_address(part.split_once('@').map_or(part, |(address, _)| address))?;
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
                "`{host}` is not a host; write names or addresses without a port, such as \
                 db1.example.com,10.0.0.7"
            )),
        }
    }
}

/// Whether the text has the form `HOST:PORT`; the host is not looked up.
pub(super) fn check_address(text: &str) -> Result<(), String> {
    let refuse =
        || format!("`{text}` is not an address; write HOST:PORT, for example {LISTEN_DEFAULT}");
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

/// Formats an option's value as on the command line.
trait Written {
    fn written(&self) -> String;
}

macro_rules! written {
    ($($type:ty: $write:expr;)+) => {
        $(impl Written for $type {
            fn written(&self) -> String {
                let write: fn(&$type) -> String = $write;
                write(self)
            }
        })+
    };
}

written! {
    String: Clone::clone;
    PathBuf: |path| path.display().to_string();
    bool: ToString::to_string;
    u32: ToString::to_string;
    Size: ToString::to_string;
    Span: |span| span.to_string().replace(' ', "");
    Part: ToString::to_string;
    AddressList: |list| match list.0.iter().any(|it| it.starts_with(LOGIN_SCHEME)) {
        true => "(an invitation)".to_owned(),
        false => list.0.join(","),
    };
    HostList: |list| list.0.join(",");
    CoreList: |list| list.0.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    Durability: value_name;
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
        $(, [$($clap:tt)+])?;)+) => {
        /// The options as given; each may be absent.
        #[derive(Clone, Debug, Default, PartialEq, clap::Args, Deserialize)]
        #[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
        pub struct Flags {
            $($(#[doc = $doc])+
            #[arg(long, env = $env, value_name = $unit $(, $($clap)+)?)]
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
                    each.push((stringify!($name), value.written(), alone));
                })+
                each
            }
        }
    };
}

options! {
    /// Data directory of this node [default: ./annulus-data].
    /// Put it on the fastest local disk, with direct I/O (ext4, xfs)
    data_dir: PathBuf, "ANNULUS_DATA_DIR", "DIR";
    /// Address for clients; port 0 picks a free one [default: 127.0.0.1:7301]
    listen: String, "ANNULUS_LISTEN", "H:P";
    /// Address for other nodes [default: 127.0.0.1:7302]
    peer_listen: String, "ANNULUS_PEER_LISTEN", "H:P";
    /// Address for clients and tools of Redis, such as 127.0.0.1:6379; `off` for none [default: off]
    redis_listen: String, "ANNULUS_REDIS_LISTEN", "H:P";
    /// The same for clients that know Redis clusters: they find the other nodes by themselves. On all nodes as far
    /// from the port of `listen` [default: off]
    redis_cluster_listen: String, "ANNULUS_REDIS_CLUSTER_LISTEN", "H:P";
    /// HTTP address for /metrics, /health, /ready, /stats; `off` for none [default: 127.0.0.1:7303]
    admin_listen: String, "ANNULUS_ADMIN_LISTEN", "H:P";
    /// More host names or addresses that requests to the admin address may use, besides its own, those of
    /// `advertise` and, on this machine, localhost. Set it for a proxy or monitor that uses another name
    /// [default: none]
    admin_hosts: HostList, "ANNULUS_ADMIN_HOSTS", "HOST,...";
    /// On addresses other than loopback, ask neither for TLS nor for a login. Anyone who reaches the port can
    /// read and change all data: use it only on a private network [default: false]
    insecure_public: bool, "ANNULUS_INSECURE_PUBLIC", "BOOL",
        [num_args = 0..=1, default_missing_value = "true", require_equals = true];
    /// To join a cluster: what `annulus invite` has printed, in the environment or the file, as it is a secret;
    /// or, where no login is asked for, client addresses of any of its nodes. To create a cluster of several nodes: the
    /// peer addresses of all of them, including this one, with the same list on each node; an entry may add
    /// location and weight: H:P@DC/RACK/100.
    /// Read at the first start only [default: none, a single node that others can join]
    join: AddressList, "ANNULUS_JOIN", "H:P,...";
    /// File with a secret that only the nodes of the cluster share, 16 bytes or more, for a cluster that is
    /// created from the list in `join` with insecure-public. Its identity is derived from it [default: from a
    /// random number, or from that list]
    cluster_key_file: PathBuf, "ANNULUS_CLUSTER_KEY_FILE", "FILE";
    /// File with a certificate chain for this node in PEM form, for clients that trust its authority and not the
    /// cluster's own. Replace it and `tls-key` at any time; new connections get the new certificate
    /// [default: none]
    tls_cert: PathBuf, "ANNULUS_TLS_CERT", "FILE";
    /// File with the private key of `tls-cert` in PEM form: ECDSA, Ed25519 or RSA with 2,048 bits
    /// [default: none]
    tls_key: PathBuf, "ANNULUS_TLS_KEY", "FILE";
    /// Host name or address at which others reach this node.
    /// Set it if the listen address is a wildcard or behind NAT [default: the listen address]
    advertise: String, "ANNULUS_ADVERTISE", "HOST";
    /// Data centre of this node; replicas are spread over data centres [default: dc1]
    dc: String, "ANNULUS_DC", "NAME";
    /// Rack or zone of this node; replicas are spread over racks [default: rack1]
    rack: String, "ANNULUS_RACK", "NAME";
    /// Share of the data relative to other nodes, 1 to 1000 [default: 100].
    /// Double it on a machine with twice the disk and cores
    weight: u32, "ANNULUS_WEIGHT", "W";
    /// Number of shards, one thread each; fixed when the data directory is created [default: one per usable
    /// core]. Use fewer to leave cores to other programs
    shards: u32, "ANNULUS_SHARDS", "N";
    /// Cores for the shards, such as 0,2-5 [default: those the process may use].
    /// Set it if the host runs other pinned work
    cores: CoreList, "ANNULUS_CORES", "LIST";
    /// Memory for the whole node [default: 3/4 of the cgroup's limit, or half of the machine's].
    /// Raise it on a dedicated host: what the node does not need otherwise is cache
    memory: Size, "ANNULUS_MEMORY", "SIZE";
    /// When a write is acknowledged: sync = once on disk, periodic = once in memory [default: sync]
    durability: Durability, "ANNULUS_DURABILITY", "LEVEL", [value_enum];
    /// Maximum time between syncs to disk under `periodic`, 5ms to 1s: a power failure loses up to this much
    /// [default: 1s]
    periodic_window: Span, "ANNULUS_PERIODIC_WINDOW", "TIME";
    /// How long an idle shard polls for work before it sleeps, 0 to 1ms [default: 50us].
    /// Use 0 on shared hosts; longer polling costs CPU and reduces the latency of isolated requests
    spin: Span, "ANNULUS_SPIN", "TIME";
    /// How long requests may run before background work is scheduled, 10us to 10ms [default: 200us]
    slice: Span, "ANNULUS_SLICE", "TIME";
    /// Size of one memtable of one shard [default: from --memory, at most 256MiB].
    /// A larger one means fewer, larger flushes and a longer restart
    memtable_size: Size, "ANNULUS_MEMTABLE_SIZE", "SIZE";
    /// Block cache of the whole node [default: the rest of --memory]
    cache_size: Size, "ANNULUS_CACHE_SIZE", "SIZE";
    /// Size of one commit-log segment, 64KiB to 1GiB [default: 64MiB, less on a small disk].
    /// Small segments free disk space sooner, and are switched more often, which helps tests
    segment_size: Size, "ANNULUS_SEGMENT_SIZE", "SIZE";
    /// Target size of a table block, 512B to 64KiB, a multiple of 512 [default: 4KiB].
    /// Larger blocks compress better, but each read transfers more
    block_size: Size, "ANNULUS_BLOCK_SIZE", "SIZE";
    /// Target size of a table, 64KiB to 4GiB [default: 256MiB, less on a small disk].
    /// Small tables are moved in smaller steps, but there are more files
    table_size: Size, "ANNULUS_TABLE_SIZE", "SIZE";
    /// Compression of namespaces that do not set their own [default: lz4]
    compression: Compression, "ANNULUS_COMPRESSION", "NAME", [value_enum];
    /// Bloom filter bits per key in the last level, 0 to 24 [default: 10].
    /// Each 1.44 bits halve the disk reads for absent keys; 0 disables the filters and saves their memory
    filter_bits: u32, "ANNULUS_FILTER_BITS", "BITS";
    /// Maximum size of a value, up to 16MiB [default: 1MiB]
    value_size_max: Size, "ANNULUS_VALUE_SIZE_MAX", "SIZE";
    /// Disk space reserved for log and compaction. With less than 4 times as much free, new data is refused
    /// (deletes never are); with less than 16 times, writes slow down.
    /// Raise it on a disk shared with others [default: 1/64 of the disk, at most 256MiB]
    disk_reserve: Size, "ANNULUS_DISK_RESERVE", "SIZE";
    /// Maximum size of the hints that this node keeps for unavailable nodes, in bytes or percent of the disk;
    /// 0 keeps none. Beyond it only the available replicas take a write; with sloppy quorums and PW=0, a
    /// write without any available replica is refused. Raise it for outages of days [default: 10%]
    hint_size_max: Part, "ANNULUS_HINT_SIZE_MAX", "SIZE|N%";
    /// Back up the whole cluster to this directory or bucket (s3://, gs://, az://), whose credentials come from the
    /// environment. Set the same on all nodes: one of them does it [default: none]
    backup: String, "ANNULUS_BACKUP", "TARGET";
    /// Time between two backups, 10s or more [default: 24h]
    backup_every: Span, "ANNULUS_BACKUP_EVERY", "TIME";
    /// Remove backups that are older, but never the newest [default: none is removed]
    backup_keep: Span, "ANNULUS_BACKUP_KEEP", "TIME";
    /// Also keep all writes between backups, so that `annulus restore --at` can stop at any time [default: false]
    backup_archive: bool, "ANNULUS_BACKUP_ARCHIVE", "BOOL",
        [num_args = 0..=1, default_missing_value = "true", require_equals = true];
    /// Encrypt backups with the key in this file [default: they are not encrypted]
    backup_key_file: PathBuf, "ANNULUS_BACKUP_KEY_FILE", "FILE";
    /// Include users and their permissions in backups; requires backup-key-file [default: false]
    backup_users: bool, "ANNULUS_BACKUP_USERS", "BOOL",
        [num_args = 0..=1, default_missing_value = "true", require_equals = true];
    /// Maximum bytes per second that a backup reads from all nodes together [default: 32MiB for each node].
    /// Raise it if nodes have time to spare, lower it if backups disturb other work
    backup_rate: Size, "ANNULUS_BACKUP_RATE", "SIZE";
    /// Maximum rate of background work except flushes, in bytes per second per shard [default: limited by
    /// latency alone]. Set it on a shared disk
    background_rate: Size, "ANNULUS_BACKGROUND_RATE", "SIZE";
    /// Maximum number of client connections of the node [default: from --memory, at most 12000]
    connections_max: u32, "ANNULUS_CONNECTIONS_MAX", "N";
    /// Maximum number of requests in flight per connection, 1 to 65536 [default: 1024]
    connection_requests_max: u32, "ANNULUS_CONNECTION_REQUESTS_MAX", "N";
    /// Maximum size of requests and replies in flight per connection [default: 8MiB]
    connection_bytes_max: Size, "ANNULUS_CONNECTION_BYTES_MAX", "SIZE";
    /// Time within which a client must complete the handshake and finish a frame it began, 100ms to 10m
    /// [default: 5s]
    connection_timeout: Span, "ANNULUS_CONNECTION_TIMEOUT", "TIME";
    /// Close a connection that has been idle for this time; 0s never does [default: 0s]
    idle_timeout: Span, "ANNULUS_IDLE_TIMEOUT", "TIME";
    /// Timeout of requests that do not set their own, 1ms to 1h [default: 10s]
    request_timeout: Span, "ANNULUS_REQUEST_TIMEOUT", "TIME";
    /// How long a stopping node waits for requests in flight, at most 9s [default: 5s]
    drain_timeout: Span, "ANNULUS_DRAIN_TIMEOUT", "TIME";
    /// For tests on one machine: simulated round-trip time to nodes of other data centres, 0 to 10s. Messages
    /// to them are delayed by half of it [default: 0s]
    wan_delay: Span, "ANNULUS_WAN_DELAY", "TIME";
    /// The ring has 2^N partitions, N from 3 to 19; namespaces with the same replica placement share an
    /// eighth of them. `annulus split` raises N by one. Use more for clusters of more than 100 nodes
    /// [default: 15]
    partition_bits: u32, "ANNULUS_PARTITION_BITS", "N";
    /// Remove a node that has been down for this time, as seen by all others, like `annulus replace`; 0s
    /// never does. Raise it if nodes come back after longer outages [default: 30m]
    replace_after: Span, "ANNULUS_REPLACE_AFTER", "TIME";
    /// Program to run when the cluster should have more or fewer nodes. Its environment says how many, and
    /// which node to contact. Set the same on all nodes: one of them runs it [default: none]
    scale_hook: PathBuf, "ANNULUS_SCALE_HOOK", "PROGRAM";
    /// How long a reason for more nodes must persist, 1s or more [default: 5m].
    /// Make it longer than it takes to start a machine
    scale_after: Span, "ANNULUS_SCALE_AFTER", "TIME";
    /// Recommend more nodes if disks will be full within this time, and one fewer if the load has been low
    /// for this time, 1s or more [default: 24h]
    scale_horizon: Span, "ANNULUS_SCALE_HORIZON", "TIME";
    /// A node whose 99th percentile latency is above this is overloaded, 10us to 1h [default: 10ms]
    scale_latency: Span, "ANNULUS_SCALE_LATENCY", "TIME";
    /// Capacity of a node in requests per second, as measured with annulus-bench; 0 uses only CPU time and
    /// latency [default: 0]
    scale_rate: u32, "ANNULUS_SCALE_RATE", "N";
    /// Log level on stderr: error, warn, info, debug, trace, or per module such as info,annulus_engine=debug
    /// [default: info]
    log_level: String, "ANNULUS_LOG_LEVEL", "LEVEL";
    /// File for the audit log, as JSON lines: logins, refused requests, changes of the cluster
    /// [default: part of the log]
    audit_log: PathBuf, "ANNULUS_AUDIT_LOG", "FILE";
    /// Log format: text, or json = one object per line [default: text]
    log_format: LogFormat, "ANNULUS_LOG_FORMAT", "FORMAT", [value_enum];
}

impl Flags {
    /// Parses the text of a configuration file.
    ///
    /// # Errors
    /// The first error, with line and column; unknown names are errors.
    pub fn from_toml(text: &str) -> Result<Flags, String> {
        toml::from_str(text).map_err(|error| error.to_string())
    }

    /// These options, completed by those of the file, if one is given.
    ///
    /// # Errors
    /// The file cannot be read, or is not a valid configuration.
    pub fn over_file(self, file: Option<&Path>) -> Result<Flags, String> {
        let Some(path) = file else { return Ok(self) };
        let text = std::fs::read_to_string(path).map_err(|error| {
            format!("cannot read the configuration {}: {error}", path.display())
        })?;
        let file =
            Flags::from_toml(&text).map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(self.or(file))
    }
}
