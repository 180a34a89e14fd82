//! Why an option, or a combination of options, is invalid.
//!
//! The public functions of the configuration return these errors as text, because their signatures are released.

use std::io;

use annulus_engine::model::limits::DISK_ALIGNMENT;
use annulus_node::units::Size;
use annulus_tuning::budget::BudgetError;

use crate::{FILE_SIZE_LIMIT_MIN, LISTEN_DEFAULT};

/// A text that does not have the form `HOST:PORT`.
#[derive(Debug, thiserror::Error)]
#[error("invalid address `{0}`: expected HOST:PORT, for example {LISTEN_DEFAULT}")]
pub(super) struct InvalidAddress(pub(super) String);

/// Why an option, or a combination of options, is invalid. `option` is the name of an option without dashes in front.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConfigError {
    #[error("{option}: {source}")]
    Address { option: &'static str, source: InvalidAddress },
    #[error("{option}: cannot look up {address}: {source}")]
    Lookup { option: &'static str, address: String, source: io::Error },
    #[error("{option}: {address} has no address")]
    Unresolved { option: &'static str, address: String },
    #[error(
        "advertise: invalid host `{0}`: expected a name or address, with a port if clients use a different one \
         than `listen`, such as node-a, node-a:7301 or [::1]:7301"
    )]
    Advertise(String),
    #[error("advertise: the host name has {0} characters; expected at most {max}", max = annulus_net::address::HOST_SIZE_MAX)]
    LongHost(usize),
    #[error("{option}: `{}` must be 1 to 64 letters, digits, `-`, `_` or `.`", name.escape_debug())]
    Name { option: &'static str, name: String },
    /// The values are formatted with their units.
    #[error("{option}: {value} is out of range: expected {least} to {most}")]
    OutOfRange { option: &'static str, value: String, least: String, most: String },
    #[error(
        "cluster-secret-file: cannot be combined with {0}; set only `join`, to the client addresses of the nodes"
    )]
    SecretConflict(&'static str),
    #[error("cluster-name: invalid name `{0}`: expected 1 to 64 letters, digits, `-`, `_` and `.`")]
    ClusterName(String),
    #[error("insecure-public: cannot be combined with cluster-name, which requires TLS and logins")]
    NamedButInsecure,
    #[error("{option}: required when {given} is set")]
    Required { option: &'static str, given: &'static str },
    #[error(
        "the file size limit of this process is {limit}, but a node requires {}; raise it with `ulimit -f`, or \
         LimitFSIZE= in systemd",
        Size(FILE_SIZE_LIMIT_MIN)
    )]
    FileSizeLimit { limit: Size },
    #[error("block-size: must be a multiple of {DISK_ALIGNMENT}")]
    UnalignedBlockSize,
    #[error("segment-size: must be a multiple of 4KiB")]
    UnalignedSegmentSize,
    #[error("connection-bytes-max: {limit} is too small for two values of {value}")]
    ConnectionBytes { limit: Size, value: Size },
    #[error(
        "the addresses of listen, peer-listen, admin-listen, redis-listen and redis-cluster-listen must differ"
    )]
    DuplicateListener,
    #[error("memory: {0}; raise --memory, or lower shards, cache-size or memtable-size")]
    Memory(#[from] BudgetError),
}

impl ConfigError {
    pub(super) fn out_of_range<V: ToString, B: ToString>(
        option: &'static str,
        value: V,
        least: B,
        most: B,
    ) -> ConfigError {
        let (value, least, most) = (value.to_string(), least.to_string(), most.to_string());
        ConfigError::OutOfRange { option, value, least, most }
    }
}

impl From<ConfigError> for String {
    fn from(error: ConfigError) -> String {
        error.to_string()
    }
}
