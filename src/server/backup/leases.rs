//! Releases the snapshots and journals of backups whose process has died.
//!
//! A backup's directory is leased: each request for it changes its modification time. Only changes
//! of that time count, so a step of the wall clock ends no lease.
//!
//! Invariant: only directories that a backup created are deleted. Their names contain `@`, which
//! the name of an operator's snapshot cannot.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use annulus_net::client::block_on;
use annulus_node::commands::JOURNAL_DIR;
use annulus_node::metadata::namespaces::FILE_NAME;

use crate::backup::archive::is_configured;
use crate::backup::files::release;
use crate::layout::{BACKUP_PREFIX, SNAPSHOT_DIR};
use crate::node::requests::request_files;
use crate::node::{FilesStep, Node, State};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// `annulus backup` renews its leases several times within this time.
const LEASE: Duration = Duration::from_secs(90);
/// Earlier releases of `annulus backup` renew nothing. They end a tail within this time,
const OLD_TAIL_LEASE: Duration = Duration::from_secs(300);
/// and read a snapshot within this time.
const OLD_SNAPSHOT_LEASE: Duration = Duration::from_secs(86_400);

/// Starts the thread that ends leases.
#[expect(clippy::disallowed_methods, reason = "this thread is no shard")]
pub(crate) fn start(node: &Arc<Node>) -> io::Result<()> {
    let node = Arc::clone(node);
    let work = move || {
        let mut renewals = BTreeMap::new();
        while node.state() != State::Draining {
            renewals = check(&node, &renewals, Instant::now());
            std::thread::sleep(CHECK_INTERVAL);
        }
    };
    std::thread::Builder::new().name("annulus-leases".into()).spawn(work).map(drop)
}

/// By directory: the modification times of its parts, and since when they have been unchanged.
type Renewals = BTreeMap<String, (Vec<SystemTime>, Instant)>;

fn check(node: &Node, before: &Renewals, now: Instant) -> Renewals {
    let mut renewals = Renewals::new();
    let dirs = crate::snapshots::dirs_of(node).into_iter();
    let entries = dirs.filter_map(|dir| std::fs::read_dir(dir).ok()).flatten().flatten();
    // A request renews the part on any drive. The first part identifies the directory.
    let mut found = BTreeMap::new();
    for entry in entries {
        let Ok(modified) = entry.metadata().and_then(|it| it.modified()) else { continue };
        let (_, times) = found.entry(entry.file_name()).or_insert((entry.path(), Vec::new()));
        times.push(modified);
    }
    for (file_name, (first, modified)) in found {
        let dir = node.config().data_dir.join(SNAPSHOT_DIR).join(&file_name);
        let (file_name, is_orphan) = (file_name.to_string_lossy().into_owned(), first != dir);
        let name = file_name.strip_prefix(BACKUP_PREFIX);
        if name.is_none() && !is_of_earlier_release(&first) {
            continue;
        }
        let unchanged = before.get(&file_name).filter(|(known, _)| *known == modified);
        // While the target fails or hangs, the archive can be without a node that renews its journals.
        let is_needed =
            is_configured(node) && name.is_some_and(|it| node.backups().progress.is_current(it));
        let since = unchanged.filter(|_| !is_needed).map_or(now, |(_, since)| *since);
        let lease =
            if is_orphan || dir.join(JOURNAL_DIR).exists() { LEASE } else { OLD_SNAPSHOT_LEASE };
        if now - since > lease {
            let released = block_on(release(node, name.unwrap_or_default(), dir));
            let error = released.err().map(|error| error.to_string());
            tracing::warn!(
                snapshot = file_name,
                error,
                "releasing the files of an abandoned backup"
            );
            continue;
        }
        if now - since > OLD_TAIL_LEASE {
            // It fails only while the node stops.
            let _ = block_on(request_files(node, FilesStep::Abandon, &dir));
        }
        renewals.insert(file_name, (modified, since));
    }
    renewals
}

/// Whether an earlier release left this directory for a backup. An operator's snapshot may have
/// such a name too, but contains the schema.
fn is_of_earlier_release(dir: &Path) -> bool {
    let name = dir.file_name().and_then(|name| name.to_str()?.strip_prefix("backup-"));
    let is_generated = |name: &str| match name.strip_prefix("tail-") {
        Some(millis) => u64::from_str_radix(millis, 16).is_ok(),
        None => name.replace(|it: char| it.is_ascii_digit(), "0") == "0000-00-00T00-00-00Z",
    };
    name.is_some_and(is_generated) && !dir.join(FILE_NAME).exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_never_apply_to_operator_snapshots() {
        let root = tempfile::tempdir().unwrap();
        for (name, has_schema, is_leftover) in [
            ("backup-tail-19b3f0a1c2d", false, true),
            ("backup-2026-12-22T12-00-00Z", false, true),
            ("backup-2026-12-23T12-00-00Z", true, false),
            ("backup-monday", false, false),
        ] {
            let dir = root.path().join(name);
            std::fs::create_dir(&dir).unwrap();
            if has_schema {
                std::fs::write(dir.join(FILE_NAME), b"").unwrap();
            }
            assert_eq!(is_of_earlier_release(&dir), is_leftover, "{name}");
        }
    }
}
