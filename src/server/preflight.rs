//! For `annulus doctor`: whether a node would start, according to the code of the start itself.
//!
//! Invariant: creates no file and contacts no other host. Like a start, it repairs a damaged copy of the identity.

mod port_owner;

use std::ffi::CString;
use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use annulus_config::{Config, cluster_secret, data_dirs};
use annulus_engine::Error;
use annulus_engine::driver::{RingDisk, ThreadOptions, drive, start_shard};

use crate::error::NodeError;
use crate::node::Node;
use crate::settings::Source;
use crate::start::claim::{self, DirectoryState};
use crate::start::{directory, drives, probe};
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
        preflight(config, source).0
    }

    /// Returns the addresses on which another node listens.
    fn check_ports(&mut self, config: &Config) -> Vec<SocketAddr> {
        // `/proc` does not show a node behind the published ports of a container.
        let is_in_use = |error: &io::Error| error.kind() == ErrorKind::AddrInUse;
        let has_hidden_node = TcpListener::bind(config.listen).is_err_and(|it| is_in_use(&it))
            && !port_owner::is_node(config.listen.port())
            && probe::is_node(config.listen);
        // They stay open, because two options may overlap.
        let (mut listeners, mut of_node) = (Vec::new(), Vec::new());
        for (option, address) in config.listeners() {
            match TcpListener::bind(address) {
                Ok(listener) => listeners.push(listener),
                Err(error)
                    if is_in_use(&error)
                        && (has_hidden_node || port_owner::is_node(address.port())) =>
                {
                    of_node.push(address);
                }
                Err(error) => self.refusals.push(listen_error(address, option, &error)),
            }
        }
        drop(listeners);
        of_node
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

/// As [`Preflight::run`]. Also returns the addresses that another node uses, which do not count as refusals: that node
/// proves that the host can run one.
#[must_use]
pub fn preflight(config: &Config, source: Source) -> (Preflight, Vec<SocketAddr>) {
    let dirs = data_dirs::split(&config.data_dir);
    let is_running = dirs.iter().any(|dir| {
        let lock = File::open(dir.join("LOCK"));
        lock.is_ok_and(|it| matches!(it.try_lock_shared(), Err(TryLockError::WouldBlock)))
    });
    let mut found = Preflight { is_running, ..Preflight::default() };
    let mut node_addresses = Vec::new();
    if !is_running {
        node_addresses = found.check_ports(config);
        found.refusals.extend(dirs.iter().filter_map(|dir| check_permissions(dir).err()));
    }
    if let Err(error) = found.check_node(config, source) {
        found.refusals.push(ServeError::new(error));
    }
    (found, node_addresses)
}

/// Checks that this user can create the directory, or else use it and its shards. A start as root leaves files that
/// the service cannot open.
fn check_permissions(dir: &Path) -> Result<(), ServeError> {
    if let Some(parent) = dir.ancestors().find(|it| it.exists()).filter(|it| *it != dir) {
        // SAFETY: no arguments, never fails.
        let (user, place) = (unsafe { libc::geteuid() }, dir.display());
        let denied = format!(
            "user {user} may not create {place}; run `sudo mkdir -p {place}` and `sudo chown {user} {place}`. The \
             service cannot use /home or /root"
        );
        return if is_denied(parent, libc::W_OK | libc::X_OK) {
            Err(ServeError::new(denied))
        } else {
            Ok(())
        };
    }
    let mut paths = directory::shards(dir).unwrap_or_default();
    paths.extend([dir.join("LOCK"), dir.to_owned()]);
    while let Some(path) = paths.pop() {
        if is_denied(&path, if path.is_dir() { libc::R_OK | libc::W_OK } else { libc::R_OK }) {
            let error = Error::io("open", path, ErrorKind::PermissionDenied.into());
            return Err(ServeError::new(directory::explain(dir, &error)));
        }
        if path != dir {
            let entries = path.read_dir().into_iter().flatten().map_while(Result::ok);
            paths.extend(entries.map(|it| it.path()).filter(|it| !it.is_symlink()));
        }
    }
    Ok(())
}

fn is_denied(path: &Path, mode: libc::c_int) -> bool {
    let Ok(path) = CString::new(path.as_os_str().as_bytes()) else { return false };
    // SAFETY: the string ends with a zero byte, and outlives the call.
    let has_failed =
        unsafe { libc::faccessat(libc::AT_FDCWD, path.as_ptr(), mode, libc::AT_EACCESS) } != 0;
    has_failed && io::Error::last_os_error().kind() == ErrorKind::PermissionDenied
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
