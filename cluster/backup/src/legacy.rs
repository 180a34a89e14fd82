//! Backups and archives in the form of earlier releases: snapshots with *tails*, which end at a
//! timestamp. Such a backup is still made while the cluster runs an earlier release, or may return to one.
//!
//! `snapshots/legacy.rs` makes such a backup, and `plan/legacy.rs` plans its restore.

use annulus_node::metadata::namespaces::{Level, Settings};

use super::history::StoredNamespace;
use super::interval::Gap;
use super::manifest::{Backup, list_archive, load};
use super::target::Target;
use super::{BackupError, Result};

/// Whether the other nodes have all that was acknowledged.
pub(super) fn check_missing(
    namespaces: &[StoredNamespace],
    missing: &[u32],
    members: usize,
) -> std::result::Result<(), Gap> {
    let is_short =
        |it: &&StoredNamespace| copies_of_a_write(&it.settings, members) <= missing.len();
    match namespaces.iter().find(is_short).filter(|_| !missing.is_empty()) {
        Some(short) => Err(Gap { namespace: short.name.clone(), nodes: missing.to_vec() }),
        None => Ok(()),
    }
}

/// Least number of nodes that have an acknowledged write.
fn copies_of_a_write(settings: &Settings, members: usize) -> usize {
    let copies = usize::from(settings.n.unwrap_or(1)).min(members);
    match settings.w.unwrap_or(Level::Quorum) {
        Level::Count(count) => usize::from(count).min(copies),
        Level::All => copies,
        Level::Quorum | Level::Global | Level::Each => copies / 2 + 1,
        // Of one data centre only.
        Level::Local => 1,
    }
}

/// The documents that continue a backup without a gap, until they reach the timestamp `until`.
pub(super) async fn chain(target: &Target, backup: &Backup, until: u64) -> Result<Vec<Backup>> {
    let (mut documents, mut reached) = (Vec::new(), backup.moment);
    for entry in list_archive(target).await? {
        if reached >= until || entry.moment() <= Some(backup.moment) {
            continue;
        }
        let document = match load(target, &entry).await {
            Err(BackupError::Negative(_)) => continue,
            document => document?,
        };
        if document.cluster != backup.cluster {
            continue;
        }
        if document.interval.is_some()
            || document.link.as_ref().is_none_or(|link| link.since > reached)
        {
            break;
        }
        reached = document.moment;
        documents.push(document);
    }
    Ok(documents)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_may_be_missing_only_if_others_have_its_writes() {
        let check = |missing: &[u32], n, w| {
            let settings = Settings { n: Some(n), w: Some(w), ..Settings::default() };
            check_missing(
                &[StoredNamespace {
                    id: 0,
                    name: "users".to_owned(),
                    settings,
                    quota: Default::default(),
                    changes_ms: None,
                    separate: false,
                }],
                missing,
                3,
            )
        };
        check(&[], 1, Level::Count(1)).unwrap();
        check(&[2], 3, Level::Quorum).unwrap();
        check(&[2, 3], 3, Level::All).unwrap();
        for (missing, n, w) in
            [(&[2, 3][..], 3, Level::Quorum), (&[2], 3, Level::Count(1)), (&[2], 1, Level::All)]
        {
            assert_eq!(
                check(missing, n, w),
                Err(Gap { namespace: "users".to_owned(), nodes: missing.to_vec() })
            );
        }
    }
}
