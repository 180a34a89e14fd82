//! Nodes of an `annulus dev` cluster that join it later and leave it again.
//!
//! ```text
//! DIR/node-4.added     the node is wanted; holds its client address once it is ready
//! DIR/scale-hook       program that the nodes run to get more or fewer nodes (`--scale`)
//! ```
//!
//! Invariant: the node that was added last leaves first, so numbers have no gaps. A node that has left could
//! not come back, so all its files are deleted.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use annulus_node::commands::{AdminRequest, StatusReply};
use annulus_node::metadata::member_commands::MemberArgs;
use serde_json::Value;

use crate::cli::arguments::Server;
use crate::cli::dev::{Cluster, io_failure, wait_until};
use crate::cli::{Exit, Failure, Outcome, remote, wait};

/// Maximum number of nodes on one machine.
const NODES_MAX: u32 = 64;

impl Cluster {
    pub(super) fn is_added(&self, node: u32) -> bool {
        self.file(node, "added").exists()
    }

    /// Deletes all files of the node.
    pub(super) fn forget(&self, node: u32) {
        // Some of these may not exist.
        let _ = fs::remove_dir_all(self.dir.join(format!("node-{node}")));
        for what in ["stopped", "ready", "pid", "log"] {
            let _ = fs::remove_file(self.file(node, what));
        }
    }

    fn check_kept(&self) -> Result<(), Failure> {
        match self.is_kept() {
            true => Ok(()),
            false => {
                Err(Failure::usage(format!("no cluster is running in {}", self.dir.display())))
            }
        }
    }

    /// `--add`: one more node joins, if there are fewer than `most`.
    pub(super) fn add(&self, most: Option<u32>) -> Outcome {
        self.check_kept()?;
        let is_free =
            |node: &u32| !self.dir.join(format!("node-{node}")).exists() && !self.is_added(*node);
        let most = most.unwrap_or(NODES_MAX);
        let Some(node) = (1..=most).find(is_free) else {
            return Err(Failure::negative(format!(
                "cannot add a node: the cluster already has the maximum of {most} nodes"
            )));
        };
        let marker = self.file(node, "added");
        fs::write(&marker, b"").map_err(|error| io_failure(&marker, &error))?;
        let joined =
            wait_until("the node did not join in time; see the logs of the other nodes", || {
                self.is_ready(node)
            });
        if joined.is_err() {
            let _ = fs::remove_file(&marker);
        }
        joined
    }

    /// `--remove`: the node that was added last hands its partitions over, and ends.
    pub(super) fn remove(&self) -> Outcome {
        self.check_kept()?;
        let Some(node) = (1..=NODES_MAX).rev().find(|node| self.is_added(*node)) else {
            return Err(Failure::negative(
                "cannot remove a node: only nodes added with --add can be removed",
            ));
        };
        let marker = self.file(node, "added");
        let address = fs::read_to_string(&marker).map_err(|error| io_failure(&marker, &error))?;
        let server =
            Server { addr: vec![address.clone()], timeout: None, tls_ca: None, json: false };
        let status: StatusReply = remote::command(&server, &AdminRequest::Status)?;
        let row = status.nodes.iter().find(|row| row.address.as_ref() == Some(&address));
        let id =
            row.ok_or_else(|| Failure::negative("the node is missing from the cluster status"))?.id;
        let _: Value =
            remote::command(&server, &AdminRequest::MembersLeave(MemberArgs { node: id }))?;
        wait::wait_until(&server, |status| status.nodes.iter().all(|row| row.id != id))?;
        wait_until("the node did not exit in time", || self.pid(node).is_none())?;
        fs::remove_file(&marker).map_err(|error| io_failure(&marker, &error))?;
        let dir = self.dir.join(format!("node-{node}"));
        wait_until("the running `annulus dev` did not respond", || !dir.exists())
    }

    /// Writes the scale hook, which lets the cluster grow to this many nodes, and shrink again.
    pub(super) fn write_hook(&self, most: u32) -> Result<PathBuf, Failure> {
        let path = self.dir.join("scale-hook");
        let write = || -> std::io::Result<PathBuf> {
            let (program, dir) = (std::env::current_exe()?, fs::canonicalize(&self.dir)?);
            let dev = format!("exec '{}' dev --data-dir '{}'", program.display(), dir.display());
            let script = format!(
                "#!/bin/sh\n# Run by the nodes when they want more of them, or fewer.\n\
                 case \"$ANNULUS_SCALE_WANTED\" in\n+*) {dev} --add --scale {most} ;;\n\
                 -*) {dev} --remove ;;\nesac\n"
            );
            fs::write(&path, script)?;
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
            Ok(dir.join("scale-hook"))
        };
        write().map_err(|error| io_failure(&path, &error))
    }
}

/// Checks the limit that `--scale` sets for a cluster with this many nodes.
pub(super) fn check_scale(nodes: u32, most: Option<u32>) -> Result<(), Failure> {
    match most {
        Some(most) if nodes < 2 || most <= nodes || most > NODES_MAX => Err(Failure::new(
            Exit::Usage,
            format!(
                "--scale must be greater than --nodes and at most {NODES_MAX}, and --nodes must be at \
             least 2"
            ),
        )),
        _ => Ok(()),
    }
}
