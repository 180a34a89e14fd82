//! Backups and archives in the form of earlier releases: snapshots with *tails*, which end at a
//! timestamp. Such a backup is still made while the cluster runs an earlier release, or may return to one.
//!
//! `snapshots/legacy.rs` makes such a backup, and `plan/legacy.rs` plans its restore.

use std::collections::BTreeSet;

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

/// The same for a backup whose `damaged` nodes count as missing.
pub(super) fn survives_damage(
    backup: &Backup,
    namespace: &StoredNamespace,
    damaged: &BTreeSet<u32>,
) -> bool {
    let missing = BTreeSet::from_iter(backup.missing_nodes.iter().copied());
    let members = &BTreeSet::from_iter(backup.shards.iter().map(|it| it.node)) | &missing;
    let lacking = Vec::from_iter(missing.union(damaged).copied());
    check_missing(std::slice::from_ref(namespace), &lacking, members.len()).is_ok()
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
    use crate::manifest::StoredShard;

    fn namespace(n: u8, w: Level) -> StoredNamespace {
        StoredNamespace {
            id: 0,
            name: "users".to_owned(),
            settings: Settings { n: Some(n), w: Some(w), ..Settings::default() },
            quota: Default::default(),
            changes_ms: None,
            separate: false,
        }
    }

    #[test]
    fn damaged_node_counts_as_missing() {
        let survives = |missing: &[u32], damaged: &[u32], w| {
            let present = (1..=3).filter(|node| !missing.contains(node));
            let mut backup = Backup::new(String::new());
            backup.shards =
                present.map(|node| StoredShard { node, ..StoredShard::default() }).collect();
            backup.missing_nodes = missing.to_vec();
            survives_damage(&backup, &namespace(3, w), &damaged.iter().copied().collect())
        };
        assert!(survives(&[], &[1], Level::Quorum));
        assert!(survives(&[1], &[1], Level::Quorum));
        assert!(survives(&[2], &[1], Level::All));
        assert!(!survives(&[2], &[1], Level::Quorum));
        assert!(!survives(&[], &[1, 2], Level::Quorum));
        assert!(!survives(&[], &[1], Level::Count(1)));
    }

    #[test]
    fn node_may_be_missing_only_if_others_have_its_writes() {
        let check = |missing: &[u32], n, w| check_missing(&[namespace(n, w)], missing, 3);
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
