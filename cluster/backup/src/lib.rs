//! Backups of a whole cluster, in a directory or a bucket, from which any other cluster can be filled.
//!
//! ```text
//! TARGET/
//!   backups/2026-12-22T12-00-00Z.5f3a9c01.json   one backup; its checksum is in the name, and it is written last
//!   tables/9c2f01ab/n1-s0-18f3a00c/0000000012.sst  sorted tables: they never change, and backups share them
//!   logs/2026-12-22T12-00-00Z/n1-s0/...          what belongs to one backup only
//!   logs/proofs/...                              written by the nodes during a backup, to prove their target
//!   archive/..., tails/...                       the writes between backups, if they are wanted
//!   users/9c2f01ab/...                           the changes of users between backups
//!   stops/...                                    the last writes of nodes that were stopped
//!   heads/...                                    the names of the newest documents in archive/ and stops/
//!   ANNULUS-CLUSTER                              the cluster that may write here
//!   ANNULUS-CATALOG                              a cache of what is needed to choose among the backups
//!   LOCK                                         the process that is making a backup
//!   PARTIAL                                      the tables that it has copied, for the next attempt
//!   ANNULUS-PENDING                              objects that retention deletes unless a document names them
//!   ANNULUS-CHECKED                              which tables were read back, so that backups can reuse them
//!   ANNULUS-HELD                                 the tables that a damaged document may name
//! ```
//!
//! `create` takes a snapshot and a journal of every shard (`snapshots`), and copies the files that the target lacks.
//! Nodes that have the same target upload their own tables (`delegate`, `uploader`).
//! The copy checks all blocks (`table_check`). The backup then finds its holes (`survey`), and records for which
//! namespaces it is exact (`holes`, `exactness`).
//! `archive` copies the journals that follow. A restore chooses among them (`plan`, `selection`), divides the ring
//! (`reader`), merges the records of each key on several threads (`walk`, `merger`), and writes the result like a client
//! (`destination`). It sets quotas and change feeds last (`settings`). Nodes that can read the backup each load a
//! share of it (`share`, `loaders`, `loader`).
//!
//! Invariant: a backup is in the list only when all its files are in the target. Neither secrets nor identities of nodes are
//! stored, only what the files need to be read.
//!
//! A future is compiled in the crate that polls it. The largest ones are therefore returned in a box, so that they are
//! compiled once, with this crate's optimization.

#[doc(hidden)]
pub mod archive;
mod bad_pages;
mod bad_ranges;
mod bucket;
#[doc(hidden)]
pub mod catalog;
#[doc(hidden)]
pub mod chain;
#[doc(hidden)]
pub mod cluster;
mod compat;
mod completeness;
mod continuation;
mod copy;
mod coverage;
#[doc(hidden)]
pub mod create;
mod cursor;
mod damage;
mod delegate;
#[doc(hidden)]
pub mod delete;
mod destination;
mod directory;
mod exactness;
mod expiry;
#[doc(hidden)]
pub mod heads;
#[doc(hidden)]
pub mod history;
mod holes;
#[doc(hidden)]
pub mod internal;
#[doc(hidden)]
pub mod interval;
mod legacy;
#[doc(hidden)]
pub mod loader;
mod loaders;
mod loading;
mod local;
mod location;
mod lock;
mod loss;
#[doc(hidden)]
pub mod manifest;
#[doc(hidden)]
pub mod marker;
#[doc(hidden)]
pub mod memory;
pub mod merge;
mod merger;
#[doc(hidden)]
pub mod mounts;
#[doc(hidden)]
pub mod nodes;
#[doc(hidden)]
mod observer;
mod pacing;
mod patience;
#[doc(hidden)]
pub mod plan;
mod ranges;
mod reader;
#[doc(hidden)]
pub mod recorder;
#[doc(hidden)]
pub mod reply;
#[doc(hidden)]
pub mod restore;
mod retention;
mod reuse;
mod salvage;
#[doc(hidden)]
pub mod schedule;
mod seal;
#[doc(hidden)]
pub mod selection;
#[doc(hidden)]
pub mod session;
#[doc(hidden)]
pub mod settings;
mod share;
mod snapshots;
#[doc(hidden)]
pub mod sorter;
mod source;
mod spool;
mod stop_join;
#[doc(hidden)]
pub mod stops;
mod survey;
mod table;
mod table_check;
#[doc(hidden)]
pub mod target;
#[cfg(test)]
mod testing;
mod upload;
#[doc(hidden)]
pub mod uploader;
mod user_history;
#[doc(hidden)]
pub mod users;
#[doc(hidden)]
pub mod verify;
#[doc(hidden)]
pub mod volume;
mod walk;

use std::rc::Rc;
use std::time::Duration;

use annulus_net::client::{Access, Client, ClientOptions, Error};
use annulus_node::commands::AdminCommand;
use serde::de::DeserializeOwned;

#[doc(hidden)]
pub use crate::cluster::expiry_time;
#[doc(hidden)]
pub use crate::destination::marker_key as restore_marker_key;
#[doc(hidden)]
pub use crate::local::read_blocking;

/// Why something failed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
#[non_exhaustive]
pub enum BackupError {
    /// What was asked for makes no sense.
    Usage(String),
    /// It is not there, or damaged.
    Negative(String),
    /// No node can be reached.
    Unreachable(String),
    /// The target or a node has failed. A backup is then not in the list.
    Failed(String),
    /// A change of the cluster may or may not have been applied.
    Uncertain(String),
}

impl std::fmt::Display for BackupError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (BackupError::Usage(what)
        | BackupError::Negative(what)
        | BackupError::Unreachable(what)
        | BackupError::Uncertain(what)
        | BackupError::Failed(what)) = self;
        f.write_str(what)
    }
}

impl BackupError {
    /// Appends what the user can do.
    fn with_advice(mut self, advice: &str) -> BackupError {
        let (BackupError::Usage(what)
        | BackupError::Negative(what)
        | BackupError::Unreachable(what)
        | BackupError::Uncertain(what)
        | BackupError::Failed(what)) = &mut self;
        *what = format!("{what}; {advice}");
        self
    }
}

pub(crate) type Result<T> = std::result::Result<T, BackupError>;

/// How the nodes are reached.
#[derive(Clone)]
#[doc(hidden)]
#[non_exhaustive]
pub struct Connector {
    pub options: ClientOptions,
    pub access: Access,
    pub session: Rc<session::Session>,
}

impl Connector {
    #[must_use]
    pub fn new(options: ClientOptions, access: Access, session: Rc<session::Session>) -> Connector {
        Connector { options, access, session }
    }

    /// A client of the cluster, or of the node at this address.
    pub(crate) async fn connect(&self, address: Option<&str>) -> Result<Client> {
        let addresses = match address {
            Some(address) => vec![address.to_owned()],
            None => {
                let (named, learned) = (&self.options.addresses, self.session.addresses.borrow());
                named
                    .iter()
                    .chain(learned.iter().filter(|it| !named.contains(it)))
                    .cloned()
                    .collect()
            }
        };
        let options = ClientOptions { addresses, ..self.options.clone() };
        Client::connect_with(options, self.access.clone()).await.map_err(backup_error)
    }
}

fn backup_error(error: Error) -> BackupError {
    match error {
        Error::Unreachable { .. } => BackupError::Unreachable(error.to_string()),
        // A command that was not answered may have run, but the backup or restore has failed either way.
        Error::Refused { message, .. } | Error::MayBeApplied { message, .. } => {
            BackupError::Failed(message)
        }
        _ => BackupError::Failed(error.to_string()),
    }
}

fn random_number() -> Result<u64> {
    let mut bytes = [0; 8];
    let filled = aws_lc_rs::rand::fill(&mut bytes);
    filled
        .map_err(|_| BackupError::Failed("cannot get random bytes from the system".to_owned()))?;
    Ok(u64::from_le_bytes(bytes))
}

/// Lets other threads of this host go first. Threads that this one starts do the same.
#[doc(hidden)]
pub fn lower_thread_priority() {
    // SAFETY: plain numbers; without effect where they are refused.
    unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, 10) };
}

/// Lets a file over the limit of its size be an error, and not the end of the process.
#[doc(hidden)]
pub fn survive_full_files() {
    // SAFETY: ignoring a signal installs no handler and touches no memory of ours.
    unsafe { libc::signal(libc::SIGXFSZ, libc::SIG_IGN) };
}

/// Sends a command to a node and reads its reply.
async fn send_command<T: DeserializeOwned>(
    client: &Client,
    command: &(impl Clone + Into<AdminCommand>),
    most: Duration,
) -> Result<T> {
    let command: AdminCommand = command.clone().into();
    let reply = client.admin(command.name(), &command.arguments(), Some(most)).await;
    parse_reply(&reply.map_err(backup_error)?)
}

fn parse_reply<T: DeserializeOwned>(reply: &str) -> Result<T> {
    serde_json::from_str(reply)
        .map_err(|error| BackupError::Failed(format!("invalid response from a node: {error}")))
}
