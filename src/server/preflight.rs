//! For `annulus doctor`: whether a node would start, according to the code of the start itself.
//!
//! Invariant: creates no file and contacts no other node. Like a start, it repairs a damaged copy of the identity.

use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::net::TcpListener;
use std::path::Path;

use annulus_config::{Config, cluster_secret, data_dirs};
use annulus_engine::driver::{RingDisk, ThreadOptions, drive, start_shard};

use crate::error::NodeError;
use crate::node::Node;
use crate::settings::Source;
use crate::start::claim::{self, DirectoryState};
use crate::start::drives;
use crate::{ServeError, listen_error};

/// What a start would find.
#[derive(Debug, Default)]
pub struct Preflight {
    /// The number of shards, if the data directory fixes it.
    pub shard_count: Option<u32>,
    /// Whether a node is running in the data directory. Its ports and options are then not checked.
    pub is_running: bool,
    /// Why the start would fail.
    pub refusals: Vec<ServeError>,
}

impl Preflight {
    /// Checks the ports, the files that the options name, a shard's thread, and the data directory.
    #[must_use]
    pub fn run(config: &Config, source: Source) -> Preflight {
        let is_running = data_dirs::split(&config.data_dir).iter().any(|dir| {
            let lock = File::open(dir.join("LOCK"));
            lock.is_ok_and(|it| matches!(it.try_lock_shared(), Err(TryLockError::WouldBlock)))
        });
        let mut found = Preflight { is_running, ..Preflight::default() };
        if !is_running {
            found.check_ports(config);
        }
        if let Err(error) = found.check_node(config, source) {
            found.refusals.push(ServeError::new(error));
        }
        found
    }

    fn check_ports(&mut self, config: &Config) {
        // They stay open, because two options may overlap.
        let mut listeners = Vec::new();
        for (option, address) in config.listeners() {
            match TcpListener::bind(address) {
                Ok(listener) => listeners.push(listener),
                Err(error) => self.refusals.push(listen_error(address, option, &error)),
            }
        }
        drop(listeners);
    }

    fn check_node(&mut self, config: &Config, source: Source) -> Result<(), NodeError> {
        let (primary, data_dirs) = drives::configure(config)?;
        let node = Node::new(primary, source, config.listen, config.peer_listen)?
            .with_data_dirs(data_dirs);
        if let Some(file) = node.settings.cluster_secret_file() {
            cluster_secret::read(&file)?;
        }
        config.cluster_key(0, true)?;
        if let Some(file) = &config.audit_log {
            check_appendable(file).map_err(NodeError::file(file))?;
        }
        let state = if self.is_running { DirectoryState::InUse } else { DirectoryState::Free };
        let options =
            ThreadOptions { name: "annulus-doctor".to_owned(), ..ThreadOptions::default() };
        let thread = start_shard(options, move |ring, runtime| async move {
            let (disk, mut shard_count) = (RingDisk::new(&ring), None);
            let rehearsal = claim::rehearse(&node, &disk, state, &mut shard_count);
            let checked = drive(&ring, &runtime, rehearsal).await;
            (shard_count, checked)
        })?;
        let (shard_count, checked) = thread.join().map_err(|_| NodeError::Panicked)??;
        self.shard_count = shard_count;
        checked
    }
}

/// Checks that a file can be appended to, or else created.
fn check_appendable(file: &Path) -> io::Result<()> {
    match File::options().append(true).open(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let file = std::path::absolute(file)?;
            tempfile::tempfile_in(file.parent().unwrap_or(&file)).map(drop)
        }
        opened => opened.map(drop),
    }
}
