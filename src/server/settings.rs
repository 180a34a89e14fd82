//! The options of a running node, and how they change: `annulus config set`, or SIGHUP after the file was changed.
//!
//! Invariant: what is invalid changes nothing. A change holds until the file is read again, at a start or a reload.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock};

use annulus_engine::options::CompactionOptions;
use annulus_node::Changes;
use annulus_node::internal::RedisBehaviour;
use annulus_node::metadata::namespaces::Mode;
use annulus_node::units::Span;

use annulus_config::logging;
use annulus_config::{Config, Durability, Flags, Setting, months};

/// Where the options of a node come from.
#[derive(Clone, Debug, Default)]
pub struct Source {
    /// Those of the command line and the environment.
    pub given: Flags,
    /// The configuration file, for the others.
    pub file: Option<PathBuf>,
}

/// Why the options of a running node cannot be changed. Each text comes from a released function.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SettingsError {
    /// The configuration file cannot be read or parsed.
    #[error("{0}")]
    File(String),
    /// An option is unknown, cannot be changed at run time, or has an invalid value.
    #[error("{0}")]
    InvalidOption(String),
    /// The log level cannot be applied.
    #[error("{0}")]
    Logging(String),
}

/// The current options, and the source from which they are reloaded.
pub(super) struct Settings {
    source: Source,
    now: RwLock<(Flags, Arc<Config>)>,
    /// What [`Settings::set`] has changed since the file was read.
    overrides: RwLock<BTreeMap<String, String>>,
}

impl Settings {
    pub(super) fn new(config: &Arc<Config>, source: Source) -> Settings {
        let flags = source.given.clone().over_file(source.file.as_deref());
        // It was read before, and may have gone meanwhile.
        let flags = flags.unwrap_or_else(|_| source.given.clone());
        flags.backup_warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
        Settings {
            source,
            overrides: RwLock::default(),
            now: RwLock::new((flags, Arc::clone(config))),
        }
    }

    /// The configuration with all changes.
    pub(super) fn config(&self) -> Arc<Config> {
        Arc::clone(&self.now.read().unwrap_or_else(PoisonError::into_inner).1)
    }

    /// Whether backups include users. The released [`Config`] has no field for this option.
    pub(super) fn backup_users(&self) -> bool {
        self.now.read().unwrap_or_else(PoisonError::into_inner).0.backup_users == Some(true)
    }

    /// The options whose difference between nodes would stay unnoticed until a node fails, with their values.
    pub(super) fn common_options(&self) -> BTreeMap<String, String> {
        let config = self.config();
        let is_set = |is_set| if is_set { "set" } else { "not set" }.to_owned();
        let span = |duration| Span(duration).to_string();
        let durability = match config.durability {
            Durability::Sync => "sync",
            Durability::Periodic => "periodic",
        };
        let mut options = vec![
            ("durability", durability.to_owned()),
            ("backup", is_set(config.backup.is_some())),
        ];
        if config.redis_cluster_listen.is_some() {
            options
                .push(("redis-cluster-own-slots", is_set(self.redis_behaviour().lists_own_slots)));
        }
        if let Some(backups) = &config.backup {
            options.extend([
                ("backup-archive", is_set(backups.archive)),
                ("backup-every", span(backups.every)),
                ("backup-keep", backups.keep.map_or_else(|| is_set(false), span)),
                ("backup-key-file", is_set(backups.key_file.is_some())),
                ("backup-users", is_set(self.backup_users())),
            ]);
        }
        options.into_iter().map(|(option, value)| (option.to_owned(), value)).collect()
    }

    /// The mode of new Redis databases, unless it is chosen automatically. [`Config`] has no field for this option.
    pub(super) fn redis_mode(&self) -> Option<Mode> {
        self.now.read().unwrap_or_else(PoisonError::into_inner).0.redis_mode?.fixed()
    }

    /// Whether this node runs Redis scripts. The released [`Config`] has no field for this option.
    pub(super) fn redis_scripts(&self) -> bool {
        self.now.read().unwrap_or_else(PoisonError::into_inner).0.redis_scripts != Some(false)
    }

    /// How this node treats its Redis clients. [`Config`] has no fields for these options.
    pub(super) fn redis_behaviour(&self) -> RedisBehaviour {
        let flags = &self.now.read().unwrap_or_else(PoisonError::into_inner).0;
        RedisBehaviour {
            is_multi_strict: flags.redis_strict_multi == Some(true),
            refuses_tracking: flags.redis_tracking == Some(false),
            never_redirects: flags.redis_cluster_redirect == Some(false),
            lists_own_slots: flags.redis_cluster_own_slots == Some(true),
        }
    }

    /// Whether `/metrics` has series for each shard. [`Config`] has no field for this option.
    pub(super) fn metrics_per_shard(&self) -> bool {
        self.now.read().unwrap_or_else(PoisonError::into_inner).0.metrics_per_shard != Some(false)
    }

    /// Whether this node creates a cluster if it finds none to join. [`Config`] has no field for this option.
    pub(super) fn may_bootstrap(&self) -> bool {
        self.now.read().unwrap_or_else(PoisonError::into_inner).0.bootstrap == Some(true)
    }

    /// The option `cluster-secret-file`. [`Config`] has no field for it.
    pub(super) fn cluster_secret_file(&self) -> Option<PathBuf> {
        self.now.read().unwrap_or_else(PoisonError::into_inner).0.cluster_secret_file.clone()
    }

    /// The option `cluster-name`. [`Config`] has no field for it.
    pub(super) fn cluster_name(&self) -> Option<String> {
        self.now.read().unwrap_or_else(PoisonError::into_inner).0.cluster_name.clone()
    }

    /// Whether a listener requires a login, and TLS from other hosts. In a named cluster, all listeners do.
    pub(super) fn is_guarded(&self, address: SocketAddr) -> bool {
        self.cluster_name().is_some() || self.config().is_guarded(address)
    }

    /// Whether the option `cores` was given. [`Config`] contains the cores, but not where they came from.
    pub(super) fn is_cores_set(&self) -> bool {
        self.now.read().unwrap_or_else(PoisonError::into_inner).0.cores.is_some()
    }

    pub(super) fn shown(&self) -> Vec<Setting> {
        self.now.read().unwrap_or_else(PoisonError::into_inner).0.settings()
    }

    fn take(&self, flags: &Flags) -> Result<(), SettingsError> {
        let config = self.config().changed_by(flags).map_err(SettingsError::InvalidOption)?;
        logging::set_levels(&config.log_level).map_err(SettingsError::Logging)?;
        let mut now = self.now.write().unwrap_or_else(PoisonError::into_inner);
        let known = now.0.backup_warnings();
        *now = (now.0.with_changes_of(flags), Arc::new(config));
        for warning in now.0.backup_warnings().iter().filter(|it| !known.contains(it)) {
            tracing::warn!("{warning}");
        }
        Ok(())
    }

    /// Changes an option until the file is read again.
    ///
    /// # Errors
    /// Why it cannot be changed.
    pub(super) fn set(&self, name: &str, value: &str) -> Result<(), SettingsError> {
        let flags = {
            let now = self.now.read().unwrap_or_else(PoisonError::into_inner);
            now.0.set(name, value).map_err(SettingsError::InvalidOption)?
        };
        self.take(&flags)?;
        self.overrides
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(name.to_owned(), value.to_owned());
        tracing::info!(option = name, value, "changed an option");
        months::in_option(name, value).iter().for_each(|warning| tracing::warn!("{warning}"));
        Ok(())
    }

    pub(super) fn overrides(&self) -> BTreeMap<String, String> {
        self.overrides.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Repeats the changes from before a restart that no operator has requested.
    pub(super) fn restore_overrides(&self) {
        for (option, value) in crate::restart::inherited_options() {
            if let Err(error) = self.set(option, value) {
                tracing::warn!(option, %error, "cannot restore an option");
            }
        }
    }

    /// Reads the configuration file again, and takes over what may change while the node runs.
    pub(super) fn reload(&self) {
        let Source { given, file } = self.source.clone();
        let Some(file) = file else {
            return tracing::info!("no configuration file to reload");
        };
        months::in_file(&file).iter().for_each(|warning| tracing::warn!("{warning}"));
        let before = self.now.read().unwrap_or_else(PoisonError::into_inner).0.clone();
        let read = given.over_file(Some(&file)).map_err(SettingsError::File).and_then(|flags| {
            self.take(&flags)?;
            Ok(flags)
        });
        match read {
            Ok(flags) => {
                self.overrides.write().unwrap_or_else(PoisonError::into_inner).clear();
                let left = Config::left_for_a_restart(&before, &flags).join(", ");
                match left.is_empty() {
                    true => tracing::info!("reloaded the configuration"),
                    false => tracing::warn!(
                        options = left,
                        "reloaded the configuration; some options require a restart"
                    ),
                }
            }
            Err(error) => {
                let what = error.to_string();
                tracing::error!(what, "cannot reload the configuration; keeping the previous one")
            }
        }
    }
}

/// What shards take over.
pub(super) fn changes(config: &Config) -> Changes {
    let millis = |time: std::time::Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let nanos = |time: std::time::Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    Changes {
        connection_timeout_ms: millis(config.connection_timeout),
        request_timeout_ms: millis(config.request_timeout),
        idle_timeout_ms: config.idle_timeout.map_or(0, millis),
        replace_after_nanos: config.replace_after.map(nanos),
        background_rate: config.background_rate.unwrap_or(CompactionOptions::default().rate_max),
    }
}
