//! `annulus init`: tells the waiting node of this host to create its cluster, or to replace its lost predecessor.
//!
//! Invariant: exit code 0 means that the data directory belongs to a named cluster. If this command has created
//! the cluster, all nodes in `join` have also joined it, so that writes have their replicas.

use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};

use annulus_config::init::{self, Outcome as NodeOutcome};
use annulus_config::internal::shard_dir_name;
use annulus_config::{DATA_DIR_DEFAULT, cluster_name};
use annulus_engine::identity;
use annulus_node::metadata::namespaces::{self, Schema};
use annulus_node::start::Request;

use crate::cli::arguments::InitArguments;
use crate::cli::output::print_to_stderr;
use crate::cli::{Exit, Failure, Outcome};
use crate::config::Flags;

const PAUSE: Duration = Duration::from_millis(100);
/// A node that was started just before this command usually waits by then.
const QUIET_WAIT: Duration = Duration::from_secs(2);

#[expect(clippy::disallowed_methods, reason = "a command, on no shard's thread")]
pub(super) fn run(arguments: InitArguments) -> Outcome {
    let flags = Flags { data_dir: arguments.data_dir, ..Flags::default() };
    let flags = flags.over_file(arguments.config.as_deref()).map_err(Failure::usage)?;
    let dir = annulus_config::data_dirs::primary(
        &flags.data_dir.unwrap_or_else(|| DATA_DIR_DEFAULT.into()),
    );
    let request = if arguments.replace { Request::Replace } else { Request::Create };
    let (begin, place) = (Instant::now(), dir.display());
    let (mut done, mut reason, mut is_quiet) = (None, None, true);
    loop {
        let is_formed = match done {
            Some(NodeOutcome::Created { nodes }) => has_settled_members(&dir, nodes),
            _ => true,
        };
        if let Some(name) = stored_name(&dir)?.filter(|_| is_formed) {
            print_to_stderr(&match done {
                Some(NodeOutcome::Created { .. }) => format!("created the cluster `{name}`\n"),
                Some(_) => format!("the node has joined the existing cluster `{name}`\n"),
                None => format!("{place} already belongs to the cluster `{name}`\n"),
            });
            return Ok(Exit::Success);
        }
        let Some(left) = arguments.wait.0.checked_sub(begin.elapsed()) else { break };
        match init::request(&dir, request, left.max(PAUSE)) {
            Ok(NodeOutcome::Refused(why)) => return Err(Failure::new(Exit::NotStarted, why)),
            Ok(NodeOutcome::Waiting(why)) if reason.as_ref() != Some(&why) => {
                print_to_stderr(&format!("{why}\n"));
                reason = Some(why);
            }
            Ok(NodeOutcome::Waiting(_)) => {}
            Ok(outcome) => done = Some(outcome),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Err(denied(&dir)),
            // The node may be deciding with this request.
            Err(error) if error.kind() == ErrorKind::WouldBlock && reason.is_none() => {
                return Err(Failure::new(
                    Exit::MayBeApplied,
                    "the node has not replied in time; check its log, and run the command again",
                ));
            }
            Err(_)
                if is_quiet
                    && done.is_none()
                    && reason.is_none()
                    && begin.elapsed() > QUIET_WAIT =>
            {
                print_to_stderr(&format!("waiting for a node to start in {place}\n"));
                is_quiet = false;
            }
            // The node may be starting.
            Err(_) => {}
        }
        std::thread::sleep(PAUSE);
    }
    Err(match (done, reason) {
        (Some(NodeOutcome::Created { .. }), _) => Failure::new(
            Exit::MayBeApplied,
            "the cluster was created, but not all nodes in `join` have joined it, so writes would have too few \
             replicas; check the logs of the nodes, and wait until `annulus status` lists them all",
        ),
        (Some(_), _) => Failure::new(
            Exit::MayBeApplied,
            "the node has accepted the request, but has not opened its data directory; check its log",
        ),
        (None, Some(reason)) => {
            Failure::new(Exit::NotStarted, format!("timed out, and the node is still {reason}"))
        }
        (None, None) => Failure::new(
            Exit::Unreachable,
            format!(
                "no node is waiting in {place}; start a node with `cluster-name` on this host, and pass its \
                 --config or --data-dir to this command"
            ),
        ),
    })
}

/// Whether the stored topology has this many members, and no partition is moving.
fn has_settled_members(dir: &Path, count: usize) -> bool {
    let path = dir.join(namespaces::FILE_NAME);
    let schema = std::fs::read(&path).ok().and_then(|bytes| Schema::decode(&bytes, &path).ok());
    schema
        .as_ref()
        .and_then(Schema::map)
        .is_some_and(|map| map.members.len() >= count && map.is_settled())
}

/// The cluster name of a directory that contains a node.
fn stored_name(dir: &Path) -> Result<Option<String>, Failure> {
    let has_node = dir.join(shard_dir_name(0)).join(identity::FILE_NAME).try_exists();
    let name =
        has_node.and_then(|has_node| if has_node { cluster_name::load(dir) } else { Ok(None) });
    name.map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => denied(dir),
        _ => Failure::usage(format!("{}: {error}", dir.display())),
    })
}

fn denied(dir: &Path) -> Failure {
    Failure::usage(format!(
        "{}: permission denied; run this command as root, or as the node's user",
        dir.display()
    ))
}
