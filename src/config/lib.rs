//! Configuration of a node: flags, environment, file and defaults, in that order of precedence.
//!
//! Invariant: every option has one name (`data-dir`), which is the flag `--data-dir`, the variable
//! `ANNULUS_DATA_DIR` and the key `data-dir` of the TOML file. Every [`Config`] is valid. Unit, default and
//! purpose of an option are documented only in [`Flags`], whose comments are the `--help` texts.

pub mod boots;
mod changes;
pub mod cluster_key;
#[doc(hidden)]
pub mod cluster_name;
#[doc(hidden)]
pub mod cluster_secret;
#[doc(hidden)]
pub mod data_dirs;
#[doc(hidden)]
pub mod durable;
mod error;
mod flags;
#[doc(hidden)]
pub mod init;
#[doc(hidden)]
pub mod internal;
pub mod logging;
#[doc(hidden)]
pub mod months;
mod ratio;
#[doc(hidden)]
pub mod version;

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

use annulus_engine::model::limits::{
    BLOCK_SIZE_DEFAULT, DISK_ALIGNMENT, VALUE_SIZE_CEILING, VALUE_SIZE_DEFAULT,
};
use annulus_engine::model::placement_group::PLACEMENT_GROUP_BITS;
use annulus_engine::model::token::PARTITION_BITS_MAX;
use annulus_engine::options::{self, CompactionOptions, LogOptions, Options, SpaceOptions};
use annulus_engine::tables::TableLimits;
use annulus_net::address;
use annulus_net::login::{Login, is_user_name};
use annulus_net::wire::Versions;
use annulus_net::wire::peer::PEER_VERSIONS;
pub use annulus_node::metadata::compression::{Compression, ZSTD_LEVEL};
use annulus_node::metadata::member_commands::ConfiguredLocation;
use annulus_node::metadata::upgrade::LEVELS;
use annulus_node::units::{Part, Size, Span};
use annulus_tuning::host::Host;
use annulus_tuning::{Budget, BudgetInput, Descriptors};

pub use crate::changes::{CHANGEABLE, Setting};
use crate::cluster_key::ClusterKey;
use crate::error::ConfigError;
use crate::flags::check_address;
pub use crate::flags::{
    ADMIN_LISTEN_DEFAULT, AddressList, CoreList, Durability, Flags, HostList, LISTEN_DEFAULT,
    PEER_LISTEN_DEFAULT, RedisMode,
};
use crate::logging::{LogFormat, check_levels};
pub use crate::ratio::{InvalidRatio, UpperRatio};

/// Default data directory.
#[doc(hidden)]
pub const DATA_DIR_DEFAULT: &str = "./annulus-data";

/// When to recommend more or fewer nodes: the options that begin with `scale-`.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "each option is documented in Flags")]
pub struct Scale {
    pub hook: Option<PathBuf>,
    pub after: Duration,
    pub horizon: Duration,
    pub latency: Duration,
    /// Capacity of a node in requests per second; 0 ignores the request rate.
    pub rate: u32,
}

/// Where backups go, and when: the options that begin with `backup`.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "each option is documented in Flags")]
pub struct Backups {
    pub target: String,
    pub every: Duration,
    /// None keeps all.
    pub keep: Option<Duration>,
    pub archive: bool,
    pub key_file: Option<PathBuf>,
    pub rate: Option<u64>,
}

/// A validated configuration: [`Flags`], completed with defaults and properties of the host. Fields are
/// documented there; comments here only add differences.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "each option is documented in Flags")]
pub struct Config {
    pub data_dir: PathBuf,
    pub listen: SocketAddr,
    pub peer_listen: SocketAddr,
    /// None if disabled.
    pub redis_listen: Option<SocketAddr>,
    /// The same for clients that know Redis clusters.
    pub redis_cluster_listen: Option<SocketAddr>,
    /// None if disabled.
    pub admin_listen: Option<SocketAddr>,
    /// Additional host names that requests to the admin address may use.
    pub admin_hosts: Vec<String>,
    pub join: Vec<String>,
    /// How this node logs in to join, if `join` is an invitation.
    pub invitation: Option<Login>,
    pub cluster_key_file: Option<PathBuf>,
    pub insecure_public: bool,
    /// Certificate chain and key for clients.
    pub tls: Option<(PathBuf, PathBuf)>,
    pub tls_names: Vec<String>,
    /// Command line only, never a file or variable: it is meant for a single start.
    pub accept_loss: bool,
    /// Opens a copy of a node's directory as a separate single node. Command line only.
    pub standalone: bool,
    /// Whether this node also supports the next level, as the next release would: for tests.
    pub speak_next: bool,
    pub advertise: Option<String>,
    pub dc: String,
    pub rack: String,
    pub weight: u32,
    /// Which of `dc`, `rack` and `weight` were given; the others have their defaults.
    pub place: ConfiguredLocation,
    /// The requested number of shards. None takes that of the directory, or the number of cores for a new
    /// one. See [`Config::shard_count`].
    pub shards: Option<u32>,
    /// Cores for the shards, at least one. If shards are pinned, shard i goes to core
    /// `cores[i % cores.len()]`.
    pub cores: Vec<usize>,
    pub memory: u64,
    /// Memory of the machine or of the cgroup; none if unknown.
    pub memory_limit: Option<u64>,
    /// Maximum size of a file that the process may write; none is unlimited.
    pub file_size_max: Option<u64>,
    pub durability: Durability,
    pub periodic_window: Duration,
    pub spin: Duration,
    pub slice: Duration,
    pub memtable_size: Option<u64>,
    pub cache_size: Option<u64>,
    /// None chooses by the size of the disk; the same holds for `table_size`.
    pub segment_size: Option<u64>,
    pub block_size: u32,
    pub table_size: Option<u64>,
    pub upper_ratio: UpperRatio,
    pub compression: Compression,
    pub filter_bits: u32,
    pub value_size_max: u32,
    /// None chooses by the size of the disk, see [`Config::disk_reserve`].
    pub disk_reserve: Option<u64>,
    /// See [`Config::hint_size_max`].
    pub hint_size_max: Part,
    /// None makes no backups.
    pub backup: Option<Backups>,
    /// Bytes per second; none is limited by latency alone.
    pub background_rate: Option<u64>,
    pub connections_max: Option<u32>,
    /// Limit of open files and connections; none is unlimited. Not an option: it is the hard limit, to which
    /// the soft one is raised at the start.
    pub open_files: Option<u64>,
    pub connection_requests_max: u32,
    pub connection_bytes_max: u64,
    pub connection_timeout: Duration,
    /// None keeps idle connections.
    pub idle_timeout: Option<Duration>,
    pub request_timeout: Duration,
    pub drain_timeout: Duration,
    pub wan_delay: Duration,
    pub partition_bits: u32,
    /// None never removes a node automatically.
    pub replace_after: Option<Duration>,
    pub scale: Scale,
    pub log_level: String,
    pub log_format: LogFormat,
    /// None: part of the log.
    pub audit_log: Option<PathBuf>,
}

/// Certificate and key are given together.
fn tls_files(
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
) -> Result<Option<(PathBuf, PathBuf)>, ConfigError> {
    match (cert, key) {
        (Some(cert), Some(key)) => Ok(Some((cert, key))),
        (None, None) => Ok(None),
        (Some(_), None) => Err(ConfigError::Required { option: "tls-key", given: "tls-cert" }),
        (None, Some(_)) => Err(ConfigError::Required { option: "tls-cert", given: "tls-key" }),
    }
}

impl Config {
    /// The levels of formats and messages that this node supports.
    #[must_use]
    pub fn levels(&self) -> Versions {
        if self.speak_next { LEVELS.and_next() } else { LEVELS }
    }

    /// The versions of the peer protocol that this node supports.
    #[must_use]
    pub fn peer_versions(&self) -> Versions {
        if self.speak_next { PEER_VERSIONS.and_next() } else { PEER_VERSIONS }
    }

    /// Fills in defaults, resolves host names and validates all options.
    ///
    /// # Errors
    /// The first invalid option, with the allowed values.
    pub fn resolve(flags: Flags, host: &Host) -> Result<Config, String> {
        let public = flags.insecure_public.unwrap_or(false);
        let listen = address("listen", flags.listen.as_deref().unwrap_or(LISTEN_DEFAULT))?;
        let peer_listen =
            address("peer-listen", flags.peer_listen.as_deref().unwrap_or(PEER_LISTEN_DEFAULT))?;
        let optional = |option, text: &Option<String>, default| match text.as_deref() {
            Some("off" | "none") => Ok(None),
            text => text.or(default).map(|text| address(option, text)).transpose(),
        };
        let admin_listen =
            optional("admin-listen", &flags.admin_listen, Some(ADMIN_LISTEN_DEFAULT))?;
        let redis_listen = optional("redis-listen", &flags.redis_listen, None)?;
        let redis_cluster_listen =
            optional("redis-cluster-listen", &flags.redis_cluster_listen, None)?;
        let cores = match flags.cores {
            Some(CoreList(cores)) if cores.is_empty() => {
                return Err("cores: the list is empty".into());
            }
            Some(CoreList(cores)) => {
                let allowed = &host.cores_allowed;
                if let Some(core) =
                    cores.iter().find(|core| !allowed.is_empty() && !allowed.contains(core))
                {
                    return Err(format!(
                        "cores: core {core} is not available to this process (available: \
                         {allowed:?})"
                    ));
                }
                cores
            }
            None => host.cores_usable(),
        };
        let shards =
            flags.shards.map(|shards| range("shards", shards, 1, SHARDS_MAX)).transpose()?;
        let place = ConfiguredLocation {
            dc: flags.dc.clone(),
            rack: flags.rack.clone(),
            weight: flags.weight,
        };
        let mut join = flags.join.map(|list| list.0).unwrap_or_default();
        let invitation = join.first().and_then(|first| first.parse::<Login>().ok());
        if let Some(login) = &invitation {
            if login.addresses.is_empty() {
                return Err("join: the invitation contains no node address".to_owned());
            }
            join.clone_from(&login.addresses);
        }
        if flags.cluster_secret_file.is_some() {
            if invitation.is_some() {
                return Err(ConfigError::SecretConflict("an invitation in `join`").into());
            }
            if flags.bootstrap == Some(true) {
                return Err(ConfigError::SecretConflict("`bootstrap`").into());
            }
        }
        if let Some(name) = &flags.cluster_name {
            if !is_user_name(name) {
                return Err(ConfigError::ClusterName(name.escape_debug().to_string()).into());
            }
            if flags.cluster_secret_file.is_none() {
                let (option, given) = ("cluster-secret-file", "cluster-name");
                return Err(ConfigError::Required { option, given }.into());
            }
            if flags.insecure_public == Some(true) {
                return Err(ConfigError::NamedButInsecure.into());
            }
        }
        let every = time("backup-every", flags.backup_every, "24h", "10s", "365days")?;
        if flags.backup_users == Some(true) && flags.backup_key_file.is_none() {
            return Err(
                "backup-users: users are only stored in encrypted backups; set backup-key-file"
                    .to_owned(),
            );
        }
        let backup = flags.backup.map(|target| Backups {
            target,
            every,
            keep: flags.backup_keep.map(|span| span.0),
            archive: flags.backup_archive.unwrap_or(false),
            key_file: flags.backup_key_file,
            rate: flags.backup_rate.map(|size| size.0),
        });
        let config = Config {
            place,
            backup,
            data_dir: flags.data_dir.unwrap_or_else(|| DATA_DIR_DEFAULT.into()),
            listen,
            peer_listen,
            admin_listen,
            redis_listen,
            redis_cluster_listen,
            admin_hosts: flags.admin_hosts.map(|list| list.0).unwrap_or_default(),
            join,
            invitation,
            cluster_key_file: flags.cluster_key_file,
            insecure_public: public,
            tls: tls_files(flags.tls_cert, flags.tls_key)?,
            tls_names: flags.tls_names.map(|list| list.0).unwrap_or_default(),
            accept_loss: false,
            standalone: false,
            speak_next: false,
            advertise: flags.advertise.map(advertised).transpose()?,
            dc: name("dc", flags.dc.unwrap_or_else(|| "dc1".to_owned()))?,
            rack: name("rack", flags.rack.unwrap_or_else(|| "rack1".to_owned()))?,
            weight: range("weight", flags.weight.unwrap_or(100), 1, 1000)?,
            shards,
            cores,
            memory: flags.memory.map_or_else(|| host.memory_proposed(), |size| size.0),
            memory_limit: host.memory_limit(),
            file_size_max: host.file_size_max,
            durability: flags.durability.unwrap_or_default(),
            periodic_window: time("periodic-window", flags.periodic_window, "1s", "5ms", "1s")?,
            spin: time("spin", flags.spin, "50us", "0s", "1ms")?,
            slice: time("slice", flags.slice, "200us", "10us", "10ms")?,
            memtable_size: flags
                .memtable_size
                .map(|size| bytes("memtable-size", size, 64 << 10, 16 << 30))
                .transpose()?,
            cache_size: flags
                .cache_size
                .map(|size| bytes("cache-size", size, 0, 1 << 50))
                .transpose()?,
            segment_size: flags
                .segment_size
                .map(|size| bytes("segment-size", size, 64 << 10, 1 << 30))
                .transpose()?,
            block_size: narrow(sized(
                "block-size",
                flags.block_size,
                BLOCK_SIZE_DEFAULT as u64,
                DISK_ALIGNMENT as u64,
                64 << 10,
            )?),
            table_size: flags
                .table_size
                .map(|size| bytes("table-size", size, 64 << 10, 4 << 30))
                .transpose()?,
            upper_ratio: flags.upper_ratio.unwrap_or_default(),
            compression: flags.compression.unwrap_or_default(),
            filter_bits: range("filter-bits", flags.filter_bits.unwrap_or(10), 0, 24)?,
            value_size_max: narrow(sized(
                "value-size-max",
                flags.value_size_max,
                VALUE_SIZE_DEFAULT as u64,
                1,
                VALUE_SIZE_CEILING as u64,
            )?),
            disk_reserve: flags
                .disk_reserve
                .map(|size| bytes("disk-reserve", size, 0, 1 << 50))
                .transpose()?,
            hint_size_max: flags.hint_size_max.unwrap_or(Part::Percent(10)),
            background_rate: flags
                .background_rate
                .map(|size| bytes("background-rate", size, 1 << 20, 1 << 40))
                .transpose()?,
            connections_max: flags
                .connections_max
                .map(|count| range("connections-max", count, 1, 1_000_000))
                .transpose()?,
            open_files: None,
            connection_requests_max: range(
                "connection-requests-max",
                flags.connection_requests_max.unwrap_or(1024),
                1,
                65_536,
            )?,
            connection_bytes_max: sized(
                "connection-bytes-max",
                flags.connection_bytes_max,
                8 << 20,
                64 << 10,
                1 << 30,
            )?,
            connection_timeout: time(
                "connection-timeout",
                flags.connection_timeout,
                "5s",
                "100ms",
                "10m",
            )?,
            idle_timeout: Some(time("idle-timeout", flags.idle_timeout, "0s", "0s", "365d")?)
                .filter(|time| !time.is_zero()),
            request_timeout: time("request-timeout", flags.request_timeout, "10s", "1ms", "1h")?,
            drain_timeout: time("drain-timeout", flags.drain_timeout, "5s", "0s", "9s")?,
            wan_delay: time("wan-delay", flags.wan_delay, "0s", "0s", "10s")?,
            partition_bits: range(
                "partition-bits",
                flags.partition_bits.unwrap_or(15),
                PLACEMENT_GROUP_BITS,
                PARTITION_BITS_MAX,
            )?,
            replace_after: Some(time("replace-after", flags.replace_after, "30m", "0s", "365d")?)
                .filter(|time| !time.is_zero()),
            scale: Scale {
                hook: flags.scale_hook,
                after: time("scale-after", flags.scale_after, "5m", "1s", "30d")?,
                horizon: time("scale-horizon", flags.scale_horizon, "24h", "1s", "365d")?,
                latency: time("scale-latency", flags.scale_latency, "10ms", "10us", "1h")?,
                rate: flags.scale_rate.unwrap_or(0),
            },
            log_level: check_levels(flags.log_level.as_deref().unwrap_or("info"))?,
            log_format: flags.log_format.unwrap_or_default(),
            audit_log: flags.audit_log,
        };
        config.check_relations()?;
        Ok(config)
    }

    /// The options that differ from the defaults, as `name=value`, for the log. Options hold no secrets, only
    /// the names of files with them.
    #[must_use]
    pub fn differences(flags: &Flags, host: &Host) -> String {
        let defaults = Config::resolve(Flags::default(), host);
        // An option that is invalid alone differs too: it needs another one with it.
        let differs = |alone: Flags| defaults.is_err() || Config::resolve(alone, host) != defaults;
        let each = flags.each().into_iter();
        // The data directory is logged separately, as an absolute path.
        let given = each.filter(|(name, _, alone)| *name != "data_dir" && differs(alone.clone()));
        let shown = given.map(|(name, value, _)| format!("{}={value}", name.replace('_', "-")));
        shown.collect::<Vec<_>>().join(" ")
    }

    /// Validates combinations of options.
    fn check_relations(&self) -> Result<(), ConfigError> {
        if let Some(max) = self.file_size_max.filter(|max| *max < FILE_SIZE_LIMIT_MIN) {
            return Err(ConfigError::FileSizeLimit { limit: Size(max) });
        }
        if !(self.block_size as usize).is_multiple_of(DISK_ALIGNMENT) {
            return Err(ConfigError::UnalignedBlockSize);
        }
        let value = u64::from(self.value_size_max);
        if self.connection_bytes_max < 2 * value.min(VALUE_SIZE_DEFAULT as u64) {
            return Err(ConfigError::ConnectionBytes {
                limit: Size(self.connection_bytes_max),
                value: Size(value),
            });
        }
        if self.segment_size.is_some_and(|size| !size.is_multiple_of(4096)) {
            return Err(ConfigError::UnalignedSegmentSize);
        }
        let fixed: Vec<_> =
            self.listeners().map(|(_, address)| address).filter(|it| it.port() != 0).collect();
        if (1..fixed.len()).any(|i| fixed[..i].contains(&fixed[i])) {
            return Err(ConfigError::DuplicateListener);
        }
        self.memory_budget(self.shard_count(None)).map(drop)
    }

    /// Whether other hosts can reach this address, so that the node requires TLS and a login on it.
    #[must_use]
    pub fn is_guarded(&self, address: SocketAddr) -> bool {
        !self.insecure_public && !address.ip().to_canonical().is_loopback()
    }

    /// The first address that requires TLS and a login, with the name of its option.
    #[must_use]
    pub fn guarded(&self) -> Option<(&'static str, SocketAddr)> {
        self.listeners().find(|(_, address)| self.is_guarded(*address))
    }

    /// All addresses on which the node listens, with their options.
    #[doc(hidden)]
    pub fn listeners(&self) -> impl Iterator<Item = (&'static str, SocketAddr)> + use<> {
        let all = [
            ("listen", Some(self.listen)),
            ("peer-listen", Some(self.peer_listen)),
            ("admin-listen", self.admin_listen),
            ("redis-listen", self.redis_listen),
            ("redis-cluster-listen", self.redis_cluster_listen),
        ];
        all.into_iter().filter_map(|(option, address)| Some((option, address?)))
    }

    /// Number of shards to run. `existing`: that of an existing directory.
    #[must_use]
    pub fn shard_count(&self, existing: Option<u32>) -> u32 {
        let by_cores = || u32::try_from(self.cores.len()).unwrap_or(SHARDS_MAX).min(SHARDS_MAX);
        existing.or(self.shards).unwrap_or_else(by_cores)
    }

    /// The cluster key. Without a file it is derived from the number with which the cluster was founded: a
    /// random number, or the digest of a list of nodes.
    ///
    /// # Errors
    /// The file cannot be used, or is missing although other hosts may know the list of nodes.
    pub fn cluster_key(&self, founding: u64, is_drawn: bool) -> Result<ClusterKey, String> {
        match &self.cluster_key_file {
            Some(path) => ClusterKey::read(path),
            None if self.insecure_public && !is_drawn => {
                Err("cluster-key-file: required to create a cluster from a `join` list with \
                 insecure-public"
                    .to_owned())
            }
            None => Ok(ClusterKey::of_members(founding)),
        }
    }

    /// Disk space to keep free on a disk of this size, in bytes.
    #[must_use]
    pub fn disk_reserve(&self, disk_total: u64) -> u64 {
        self.disk_reserve.unwrap_or((disk_total / 64).min(256 << 20))
    }

    /// Free space below which the node warns and slows writes, in bytes.
    fn pace_below(&self, disk_total: u64) -> u64 {
        let by_disk = if self.disk_reserve.is_none() { disk_total / 50 } else { 0 };
        self.disk_reserve(disk_total).saturating_mul(16).max(by_disk)
    }

    /// A warning if `memory` exceeds the memory of the machine or cgroup.
    #[must_use]
    pub fn memory_warning(&self) -> Option<String> {
        let limit = self.memory_limit.filter(|limit| *limit < self.memory)?;
        Some(format!(
            "memory: {} is more than the {} available to this machine or cgroup, so the kernel \
             may kill the node; lower --memory",
            Size(self.memory).rounded(),
            Size(limit).rounded()
        ))
    }

    /// Refuses a new data directory if the disk is too small even for an empty node.
    ///
    /// # Errors
    /// The space that is needed, and what to change.
    pub fn check_room(&self, disk_free: u64, disk_total: u64) -> Result<(), String> {
        let shards = self.shard_count(None);
        let needed = room_needed(&self.engine_options(shards, disk_total)?, shards);
        if needed <= disk_free {
            return Ok(());
        }
        Err(format!(
            "data-dir: the disk has {} free, but an empty node with {shards} shards needs {}; \
             free some space, use another disk, or lower shards, segment-size or memtable-size",
            Size(disk_free).rounded(),
            Size(needed).rounded()
        ))
    }

    /// Sizes of files and memtables of one shard. They are smaller on a small disk, so that free log segments
    /// and compaction output do not fill it.
    fn sizes(&self, memtable_size: u64, shards: u32, disk_total: u64) -> Sizes {
        // An unknown disk size limits nothing.
        let disk = if disk_total == 0 { u64::MAX } else { disk_total };
        let part = (disk / 64 / u64::from(shards.max(1))).max(1 << 20);
        let file_max = self.file_size_max.map_or(u64::MAX, |max| (max / 2) & !4095);
        let by_disk = |decided: Option<u64>, default: u64| {
            decided.unwrap_or(default.min(1 << part.ilog2())).min(file_max)
        };
        let segment = by_disk(self.segment_size, SEGMENT_SIZE);
        let memtable = match self.memtable_size {
            // A flush must fit, whatever is configured.
            Some(decided) => decided.min(part.saturating_mul(8)),
            None => memtable_size.min(part & !((1 << 20) - 1)),
        };
        let ballast = memtable + memtable / 4 + segment;
        Sizes {
            segment,
            segments_free: part.saturating_mul(4) / segment,
            memtable,
            table: by_disk(self.table_size, TABLE_SIZE),
            ballast: ballast.min(part.saturating_mul(16)).min(file_max).next_multiple_of(4096),
        }
    }

    /// Maximum size of the node's hints on a disk of this size, in bytes.
    #[must_use]
    pub fn hint_size_max(&self, disk_total: u64) -> u64 {
        self.hint_size_max.of(disk_total)
    }

    /// Engine options of a shard, for this number of shards and disk size in bytes.
    ///
    /// # Errors
    /// The configured sizes do not fit into `memory`, or the engine refuses a value.
    pub fn engine_options(&self, shards: u32, disk_total: u64) -> Result<Options, String> {
        let options = self.engine_options_on_disk(&self.budget(shards)?, shards, disk_total);
        options.map_err(|error| error.to_string())
    }

    /// The same for a shard of a node with this budget, on a disk that contains `shards` of its shards.
    #[doc(hidden)]
    pub fn engine_options_on_disk(
        &self,
        budget: &Budget,
        shards: u32,
        disk_total: u64,
    ) -> annulus_engine::Result<Options> {
        let defaults = Options::default();
        let window_ms = Span(self.periodic_window).as_millis();
        let reserve = self.disk_reserve(disk_total);
        let record = u64::from(self.value_size_max) + (64 << 10);
        let batch = defaults.log.batch_size as u64;
        let pending = (budget.requests_per_shard() / 2)
            .min(defaults.log.pending_size_max as u64)
            .max(record.max(batch));
        let host = |size: u64| usize::try_from(size).expect("64-bit host");
        let sizes = self.sizes(budget.memtable_size, shards, disk_total);
        let options = Options {
            log: LogOptions {
                durability: match self.durability {
                    Durability::Sync => options::Durability::Sync,
                    Durability::Periodic => options::Durability::Periodic { window_ms },
                },
                segment_size: sizes.segment,
                segments_free_max: host(sizes.segments_free)
                    .clamp(1, defaults.log.segments_free_max),
                pending_size_max: host(pending),
                write_delay_ms: defaults.log.write_delay_ms.min(window_ms),
                ..defaults.log
            },
            memtable_size: host(sizes.memtable),
            memtables_sealed_max: host(annulus_tuning::budget::MEMTABLES_PER_SHARD - 1),
            cache_size: host(budget.cache_per_shard()),
            block_size: host(u64::from(self.block_size)),
            compression: self.compression.into(),
            filter_bits_last: self.filter_bits,
            // Every read checks the newer runs, so a false positive there costs more. The default of
            // `Options` is 18 for 10 too: see there for why.
            filter_bits_upper: if self.filter_bits == 0 { 0 } else { self.filter_bits + 8 },
            value_size_max: host(u64::from(self.value_size_max)),
            space: SpaceOptions {
                reserve,
                refuse_below: reserve.saturating_mul(4),
                pace_below: self.pace_below(disk_total),
            },
            ballast_size: if reserve == 0 { 0 } else { sizes.ballast },
            compaction: CompactionOptions {
                space_target: self.upper_ratio.fixed().unwrap_or(defaults.compaction.space_target),
                table_size: sizes.table,
                rate_min: defaults
                    .compaction
                    .rate_min
                    .min(DISK_COMPACTION_RATE_MIN / u64::from(shards.max(1)))
                    .min(self.background_rate.unwrap_or(u64::MAX)),
                rate_max: self.background_rate.unwrap_or(defaults.compaction.rate_max),
                ..defaults.compaction
            },
            partition_bits: self.partition_bits,
            // Set by the node.
            replicated: defaults.replicated,
            alone: defaults.alone,
        };
        options.validate()?;
        Ok(options)
    }

    /// Divides the file descriptors between clients and everything else.
    #[must_use]
    pub fn descriptors(&self, shards: u32) -> Descriptors {
        Descriptors::divide(self.open_files, shards)
    }

    /// The limits on the tables of each shard.
    #[doc(hidden)]
    pub fn table_limits(&self, budget: &Budget) -> TableLimits {
        let mut limits = TableLimits::default();
        let (shards, memory) = (budget.shards, budget.pinned_per_shard());
        limits.memory_size = usize::try_from(memory).unwrap_or(usize::MAX);
        limits.buffer_size = usize::try_from(budget.buffers_per_shard()).unwrap_or(usize::MAX);
        limits.uses_spare_space = self.upper_ratio.fixed().is_none();
        if let Some(count) = self.descriptors(shards).tables_per_shard(shards) {
            limits.open_files_max = usize::try_from(count).unwrap_or(usize::MAX);
        }
        limits
    }

    /// Divides the memory among this number of shards. Connections are limited by the file descriptors too.
    ///
    /// # Errors
    /// The configured sizes do not fit into `memory`.
    pub fn budget(&self, shards: u32) -> Result<Budget, String> {
        let mut budget = self.memory_budget(shards)?;
        let clients = u32::try_from(self.descriptors(shards).clients).unwrap_or(u32::MAX);
        budget.connections_max = budget.connections_max.min(clients.max(1));
        // Backups never prevent a start, and never change a size that is set.
        let part = if self.cache_size.is_some() { &mut budget.pinned } else { &mut budget.cache };
        *part -= self.backup_memory().min(*part / 2);
        Ok(budget)
    }

    /// The part of `memory` for the buffers of backups and the archive, in bytes.
    #[doc(hidden)]
    #[must_use]
    pub fn backup_memory(&self) -> u64 {
        self.backup.as_ref().map_or(0, |_| (self.memory / 16).min(1 << 30))
    }

    fn memory_budget(&self, shards: u32) -> Result<Budget, ConfigError> {
        Budget::divide(&BudgetInput {
            memory: self.memory,
            shards,
            value_size_max: u64::from(self.value_size_max),
            memtable_size: self.memtable_size,
            cache_size: self.cache_size,
            connections_max: self.connections_max,
        })
        .map_err(ConfigError::Memory)
    }
}

/// The bytes that this number of empty shards need on one disk.
#[doc(hidden)]
#[must_use]
pub fn room_needed(options: &Options, shards: u32) -> u64 {
    let shard = 2 * options.log.segment_size
        + 3 * options.memtable_size as u64
        + options.ballast_size
        + (1 << 20);
    shard.saturating_mul(u64::from(shards)).saturating_add(options.space.reserve)
}

/// Sizes of one shard that depend on the size of the disk, in bytes.
struct Sizes {
    segment: u64,
    /// Number of free segments to keep.
    segments_free: u64,
    memtable: u64,
    table: u64,
    ballast: u64,
}

/// Default size of a commit-log segment on a large disk.
const SEGMENT_SIZE: u64 = 64 << 20;
/// Default size of a table on a large disk.
const TABLE_SIZE: u64 = 256 << 20;
/// Compaction rate that the shards of a disk together may use however slow reads are, in bytes per second.
const DISK_COMPACTION_RATE_MIN: u64 = 128 << 20;
/// Minimum limit of file sizes with which a node starts, in bytes.
const FILE_SIZE_LIMIT_MIN: u64 = 8 << 20;

/// Maximum number of shards of a node.
pub const SHARDS_MAX: u32 = annulus_tuning::budget::SHARDS_MAX;

fn address(option: &'static str, text: &str) -> Result<SocketAddr, ConfigError> {
    check_address(text).map_err(|source| ConfigError::Address { option, source })?;
    text.to_socket_addrs()
        .map_err(|source| ConfigError::Lookup { option, address: text.to_owned(), source })?
        .next()
        .ok_or_else(|| ConfigError::Unresolved { option, address: text.to_owned() })
}

fn advertised(text: String) -> Result<String, ConfigError> {
    match address::split(&text).filter(|_| text.bytes().all(is_plain)) {
        Some((host, _)) if host.len() <= address::HOST_SIZE_MAX => Ok(text),
        Some((host, _)) => Err(ConfigError::LongHost(host.len())),
        None => Err(ConfigError::Advertise(text.escape_debug().to_string())),
    }
}

fn is_plain(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-_.:[]".contains(&byte)
}

fn name(option: &'static str, text: String) -> Result<String, ConfigError> {
    if !text.is_empty() && text.len() <= 64 && text.bytes().all(is_plain) {
        return Ok(text);
    }
    Err(ConfigError::Name { option, name: text })
}

fn range(option: &'static str, value: u32, least: u32, most: u32) -> Result<u32, ConfigError> {
    if (least..=most).contains(&value) {
        return Ok(value);
    }
    Err(ConfigError::out_of_range(option, value, least, most))
}

fn bytes(option: &'static str, size: Size, least: u64, most: u64) -> Result<u64, ConfigError> {
    if (least..=most).contains(&size.0) {
        return Ok(size.0);
    }
    Err(ConfigError::out_of_range(option, size, Size(least), Size(most)))
}

fn sized(
    option: &'static str,
    size: Option<Size>,
    default: u64,
    least: u64,
    most: u64,
) -> Result<u64, ConfigError> {
    bytes(option, size.unwrap_or(Size(default)), least, most)
}

fn narrow(size: u64) -> u32 {
    u32::try_from(size).expect("checked against a limit below 4 GiB")
}

fn time(
    option: &'static str,
    value: Option<Span>,
    default: &str,
    least: &str,
    most: &str,
) -> Result<Duration, ConfigError> {
    let parse = |text: &str| text.parse::<Span>().expect("a time in the source is well formed");
    let value = value.unwrap_or_else(|| parse(default));
    if (parse(least)..=parse(most)).contains(&value) {
        return Ok(value.0);
    }
    Err(ConfigError::out_of_range(option, value, least, most))
}

#[cfg(test)]
mod tests;
