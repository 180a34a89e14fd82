//! Backups of a whole cluster, in a directory or a bucket, from which any other cluster can be filled.
//!
//! ```text
//! TARGET/
//!   backups/2026-12-22T12-00-00Z.5f3a9c01.json   one backup; its checksum is in the name, and it is written last
//!   tables/9c2f01ab/n1-s0-18f3a00c/0000000012.sst  sorted tables: they never change, and backups share them
//!   logs/2026-12-22T12-00-00Z/n1-s0/...          what belongs to one backup only
//!   archive/..., tails/...                       the writes between backups, if they are wanted
//!   ANNULUS-CLUSTER                              the cluster that may write here
//!   LOCK                                         the process that is making a backup
//!   PARTIAL                                      the tables that it has copied, for the next attempt
//!   ANNULUS-PENDING                              objects that retention deletes unless a document names them
//! ```
//!
//! `create` asks each node for a snapshot that ends at one moment for all ([`crate::commands`]), and copies the files that
//! the target lacks. `restore` opens these files as the shards that they were (`source`), merges what they hold of each
//! key, and writes it like a client.
//!
//! Invariant: a backup is in the list only when all its files are in the target. Neither secrets nor identities of nodes are
//! stored, only what the files need to be read.

pub(crate) mod archive;
mod bucket;
pub(crate) mod catalog;
pub(crate) mod cluster;
mod copy;
pub(crate) mod create;
mod directory;
mod location;
mod lock;
pub(crate) mod manifest;
pub(crate) mod marker;
pub mod merge;
mod nodes;
pub(crate) mod restore;
mod retention;
pub(crate) mod schedule;
mod seal;
mod source;
pub(crate) mod target;
mod upload;
pub(crate) mod users;
pub(crate) mod verify;

use std::time::Duration;

use annulus_net::client::{Access, Client, ClientOptions, Error};
use serde::de::DeserializeOwned;

use crate::commands::Command;

/// Why something failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    /// What was asked for makes no sense.
    Usage(String),
    /// It is not there, or damaged.
    Negative(String),
    /// No node can be reached.
    Unreachable(String),
    /// The target or a node has failed. A backup is then not in the list.
    Failed(String),
}

impl std::fmt::Display for Trouble {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Trouble::Usage(what)
        | Trouble::Negative(what)
        | Trouble::Unreachable(what)
        | Trouble::Failed(what)) = self;
        f.write_str(what)
    }
}

pub(crate) type Result<T> = std::result::Result<T, Trouble>;

/// How the nodes are reached.
#[derive(Clone, Debug)]
pub(crate) struct Connector {
    pub(crate) options: ClientOptions,
    pub(crate) access: Access,
}

impl Connector {
    /// A client of the cluster, or of the node at this address.
    pub(crate) async fn connect(&self, address: Option<&str>) -> Result<Client> {
        let own = || vec![address.unwrap_or_default().to_owned()];
        let addresses = address.map_or_else(|| self.options.addresses.clone(), |_| own());
        let options = ClientOptions { addresses, ..self.options.clone() };
        Client::connect_with(options, self.access.clone()).await.map_err(trouble)
    }
}

fn trouble(error: Error) -> Trouble {
    match error {
        Error::Unreachable { .. } => Trouble::Unreachable(error.to_string()),
        Error::Refused { message, .. } => Trouble::Failed(message),
        _ => Trouble::Failed(error.to_string()),
    }
}

/// Lets other threads of this host go first. Threads that this one starts do the same.
pub(crate) fn give_way() {
    // SAFETY: plain numbers; without effect where they are refused.
    unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, 10) };
}

/// Lets a file over the limit of its size be an error, and not the end of the process.
pub(crate) fn survive_full_files() {
    // SAFETY: ignoring a signal installs no handler and touches no memory of ours.
    unsafe { libc::signal(libc::SIGXFSZ, libc::SIG_IGN) };
}

/// Sends a command to a node and reads its reply.
async fn ask<T: DeserializeOwned>(client: &Client, command: &Command, most: Duration) -> Result<T> {
    let reply = client.admin(command.name(), &command.arguments(), Some(most)).await;
    serde_json::from_str(&reply.map_err(trouble)?)
        .map_err(|error| Trouble::Failed(format!("a node's answer cannot be read: {error}")))
}
