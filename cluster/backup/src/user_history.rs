//! The changes of users between backups, so that a point-in-time restore does not bring back removed secrets.
//!
//! The archiver fetches the users before each step. If they have changed, it stores all of them as
//! `users/CLUSTER/TIME.json`, where `TIME` is that of the fetch in hexadecimal microseconds since 2024. Earlier releases
//! ignore these objects. A node that stops adds its users to its stop, because no further step may follow.
//!
//! Invariant: a change counts from the fetch before it, so a restore may apply it one step early, but never late.

use std::cell::RefCell;

use annulus_node::commands::UserSet;
use serde::{Deserialize, Serialize};

use super::cluster::{micros, short_id};
use super::interval::ARCHIVE_STEP;
use super::manifest::Backup;
use super::target::Target;
use super::{BackupError, Result};

/// The users from some time on.
#[derive(Serialize, Deserialize)]
struct Record {
    /// In microseconds since 2024.
    since_us: u64,
    users: UserSet,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    schema_epoch: Option<u64>,
}

/// What this process has last fetched and stored.
#[derive(Default)]
pub(super) struct UserRecorder {
    last: RefCell<Option<Record>>,
}

/// The users of a restore.
pub(super) struct UsersAt {
    /// `None` if nothing was recorded up to that time.
    pub(super) then: Option<UserSet>,
    /// The schema epoch of those users, or of the backup's.
    pub(super) epoch: Option<u64>,
    /// The newest record, if it is a later one.
    pub(super) newest: Option<UserSet>,
}

impl UserRecorder {
    /// Stores the users that were fetched from `now_us` on, if they have changed.
    pub(super) async fn store(
        &self,
        target: &Target,
        cluster: &str,
        now_us: u64,
        users: UserSet,
        schema_epoch: Option<u64>,
    ) -> Result<()> {
        let (since_us, is_known) = match &*self.last.borrow() {
            Some(last) => (last.since_us.min(now_us), last.users == users),
            None => (now_us.saturating_sub(micros(ARCHIVE_STEP)), false),
        };
        let record = Record { since_us, users, schema_epoch };
        if !is_known {
            let bytes = serde_json::to_vec(&record).expect("text and numbers");
            target.put(&format!("{}/{now_us:016x}.json", dir(cluster)), bytes).await?;
        }
        self.last.replace(Some(Record { since_us: now_us, ..record }));
        Ok(())
    }

    /// Another process takes over, and may record other users.
    pub(super) fn forget(&self) {
        self.last.take();
    }
}

/// The users at a time after the backup.
pub(super) async fn at(target: &Target, backup: &Backup, time_us: u64) -> Result<UsersAt> {
    let records = list(target, &backup.cluster).await?;
    // Only the first record that was fetched after that time can count from before it.
    let first_later = records.partition_point(|(fetched_us, _)| *fetched_us <= time_us);
    let mut found = UsersAt { then: None, epoch: backup.users_epoch, newest: None };
    let mut candidates = &records[..records.len().min(first_later + 1)];
    while let Some(((fetched_us, path), earlier)) = candidates.split_last() {
        if backup.begun_us.is_some_and(|begun_us| *fetched_us < begun_us) {
            found.then.clone_from(&backup.users);
            break;
        }
        let record = load(target, path).await?;
        if record.since_us <= time_us {
            (found.then, found.epoch) = (Some(record.users), record.schema_epoch);
            break;
        }
        candidates = earlier;
    }
    if let Some((_, path)) = records[candidates.len()..].last() {
        // It is needed only for a warning.
        found.newest = load(target, path).await.ok().map(|record| record.users);
    }
    Ok(found)
}

/// The paths of the records within `times_us`, except the last one, which shows that users are recorded.
pub(super) async fn expired(
    target: &Target,
    cluster: &str,
    times_us: std::ops::Range<u64>,
) -> Result<Vec<String>> {
    let mut records = list(target, cluster).await?;
    records.retain(|(fetched_us, _)| times_us.contains(fetched_us));
    records.pop();
    Ok(records.into_iter().map(|(_, path)| path).collect())
}

fn dir(cluster: &str) -> String {
    format!("users/{}", short_id(cluster))
}

/// The times and paths of the records, oldest first.
async fn list(target: &Target, cluster: &str) -> Result<Vec<(u64, String)>> {
    let dir = dir(cluster);
    let time_of = |path: &str| {
        let name = path.strip_prefix(&dir)?.strip_prefix('/')?.strip_suffix(".json")?;
        u64::from_str_radix(name, 16).ok().filter(|_| name.len() == 16)
    };
    let found = target.list(&dir).await?.into_iter();
    Ok(found.filter_map(|it| Some((time_of(&it.path)?, it.path))).collect())
}

async fn load(target: &Target, path: &str) -> Result<Record> {
    let record = target.get(path).await.and_then(|bytes| {
        let record = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        record.ok_or_else(|| BackupError::Negative(format!("{target}/{path}: it is damaged")))
    });
    record.map_err(|error| {
        error.with_advice(
            "restore the data without --users, and the users of a full backup with --users-only",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{open_target, run};

    const SECOND: u64 = 1_000_000;

    fn users(name: &str) -> UserSet {
        UserSet { users_base64: name.to_owned(), ..UserSet::default() }
    }

    #[test]
    fn change_of_users_counts_from_the_step_before_it() {
        let dir = tempfile::tempdir().unwrap();
        let (target, recorder) = (open_target(dir.path(), true), UserRecorder::default());
        let mut backup = Backup::new(String::new());
        (backup.cluster, backup.begun_us) = ("a".to_owned(), Some(25 * SECOND));
        backup.users = Some(users("of the backup"));
        run(async {
            assert!(at(&target, &backup, 30 * SECOND).await.unwrap().then.is_none());
            for (second, name) in [(10, "a"), (20, "b"), (30, "b"), (40, "c"), (50, "c"), (60, "d")]
            {
                recorder.store(&target, "a", second * SECOND, users(name), None).await.unwrap();
            }
            assert_eq!(list(&target, "a").await.unwrap().len(), 4);
            for (second, then) in
                [(29, "of the backup"), (31, "c"), (49, "c"), (51, "d"), (99, "d")]
            {
                let found = at(&target, &backup, second * SECOND).await.unwrap();
                assert_eq!(found.then, Some(users(then)), "{second}");
                assert_eq!(found.newest, (then != "d").then(|| users("d")), "{second}");
            }
            assert_eq!(expired(&target, "a", 0..25 * SECOND).await.unwrap().len(), 1);
        });
    }
}
