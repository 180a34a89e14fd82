//! `annulus status --check backups`: whether the nodes' scheduled backups and their archive are up to date.
//!
//! Invariant: the check fails unless a node reports evidence of a recent backup.

use std::time::Duration;

use annulus_node::commands::ClusterStatus;
use annulus_node::units::Span;

/// How long a backup may take beyond `backup-every`. Its age counts from its beginning.
const BACKUP_GRACE_SECONDS: u64 = 60;
/// The threshold of the alert `AnnulusArchiveLagging`.
const ARCHIVE_AGE_SECONDS_MAX: u64 = 120;

/// Why the check fails.
pub(super) fn problem(status: &ClusterStatus) -> Option<String> {
    if let Some((id, error)) =
        status.details.iter().find_map(|(id, it)| Some((id, it.backup_error.as_ref()?)))
    {
        return Some(format!("backups fail on node {id}: {error}"));
    }
    let nodes = || status.details.values().filter_map(|it| it.backup.as_ref());
    let Some(every) = nodes().filter_map(|it| it.every_seconds).max() else {
        let what = "no running node reports scheduled backups; set `backup`, or upgrade the nodes";
        return Some(what.to_owned());
    };
    let Some(age) = nodes().filter_map(|it| it.age_seconds).min() else {
        return Some("the target contains no complete backup yet".to_owned());
    };
    let span = |seconds| Span(Duration::from_secs(seconds));
    if age > every.saturating_mul(2).saturating_add(BACKUP_GRACE_SECONDS) {
        let (age, every) = (span(age), span(every));
        return Some(format!(
            "the newest complete backup is {age} old, but `backup-every` is {every}"
        ));
    }
    nodes().find(|it| it.has_archive)?;
    match nodes().filter_map(|it| it.archive_age_seconds).min() {
        None => Some("nothing was archived since the nodes started".to_owned()),
        Some(age) => {
            (age > ARCHIVE_AGE_SECONDS_MAX).then(|| format!("the archive is {} behind", span(age)))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn backup_check_requires_a_recent_backup_and_archive() {
        let check = |field: &str, value: Value| {
            let mut node = json!({ "id": 1, "dc": "", "rack": "", "state": "up", "weight": 1, "partitions": 8,
                "backup_error": null,
                "backup": { "archive": true, "every_seconds": 100, "age_seconds": 5, "archive_age_seconds": 5 } });
            *node.pointer_mut(field).unwrap() = value;
            problem(&serde_json::from_value(json!({ "cluster": "c", "nodes": [node] })).unwrap())
        };
        assert_eq!(check("/backup/age_seconds", json!(260)), None);
        assert_eq!(check("/backup", json!({ "every_seconds": 9, "age_seconds": 5 })), None);
        for (field, value, expected) in [
            ("/backup_error", json!("no space"), "no space"),
            ("/backup", json!({}), "set `backup`"),
            ("/backup/age_seconds", Value::Null, "no complete backup"),
            ("/backup/age_seconds", json!(261), "old"),
            ("/backup/archive_age_seconds", Value::Null, "nothing was archived"),
            ("/backup/archive_age_seconds", json!(121), "behind"),
        ] {
            assert!(check(field, value).unwrap().contains(expected), "{expected}");
        }
    }
}
