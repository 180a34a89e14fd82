//! The changes of users between backups, so that a point-in-time restore does not bring back removed secrets.
//!
//! The archiver fetches the users in each step. If they have changed, it stores all of them as
//! `users/CLUSTER/TIME.json`, where `TIME` is that of the fetch in hexadecimal microseconds since 2024. Each record names
//! the previous one, and a head names the last, so a missing record is noticed. A node that stops adds its users to its
//! stop, because no further step may follow.
//!
//! Invariant: a change counts from the fetch before it, so a restore may apply it one step early, but never late.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::time::Duration;

use annulus_node::commands::UserSet;
use futures_util::future::OptionFuture;
use serde::{Deserialize, Serialize};

use super::cluster::{micros, short_id};
use super::heads::HEADS;
use super::interval::{ARCHIVE_STEP, Interval};
use super::manifest::{Author, Backup};
use super::target::Target;
use super::{BackupError, Result};

/// How far the time of a fetch may be raised to keep the records in order.
const LEAD_MAX: Duration = Duration::from_secs(60);
const ADVICE: &str = "restore the data without --users. Then --users-only without --at restores the users of the backup, \
     including those that were removed later";

/// The users from some time on. Times are in microseconds since 2024. Earlier releases omit the optional fields.
#[derive(Serialize, Deserialize)]
struct Record {
    since_us: u64,
    users: UserSet,
    /// The users are at least as new as this schema.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    schema_epoch: Option<u64>,
    /// The time in the name of the previous record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    previous_us: Option<u64>,
    /// See [`Backup::transferred_us`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    transferred_us: Option<u64>,
}

/// Replaced after each fetch. Earlier releases neither write nor read it.
#[derive(Serialize, Deserialize)]
struct UsersHead {
    /// The time in the name of the last record.
    record_us: u64,
    fetched_us: u64,
}

/// What this process has last fetched and stored.
#[derive(Default)]
pub(super) struct UserRecorder {
    last: RefCell<Option<(UsersHead, UserSet)>>,
}

/// The users as a record, a backup or a stop has them.
#[derive(Clone)]
pub(super) struct Sample {
    /// A time at which they were valid.
    pub(super) at_us: u64,
    pub(super) users: UserSet,
    /// They are at least as new as the schema of this epoch.
    pub(super) epoch: Option<u64>,
}

/// The samples around the time of a restore.
pub(super) struct UsersAt {
    pub(super) before: Sample,
    /// `None` if the archive has not recorded the users up to that time.
    pub(super) after: Option<Sample>,
    /// The newest users, if they were recorded after that time.
    pub(super) newest: Option<Sample>,
}

impl UsersAt {
    /// Chooses the newest users, because the latest state can contain writes from after its time.
    pub(super) fn choose_newest(&mut self, time_us: u64) {
        let newest = self.newest.take().filter(|it| it.epoch >= self.before.epoch);
        self.after = newest.or(self.after.take()).map(|it| Sample { at_us: time_us, ..it });
    }

    /// Uses the stops that are closer to the restored time, unless their nodes lacked an earlier change.
    pub(super) fn add_stops(&mut self, stops: Vec<Backup>, backup: &Backup, time_us: u64) {
        let mut samples = Vec::new();
        for stop in stops {
            let (at_us, epoch) = (stop.wall().0, stop.users_epoch);
            let is_own = |it: &Interval| {
                backup
                    .interval
                    .as_ref()
                    .is_some_and(|base| base.anchor(&it.position.series).is_some())
            };
            let Some((own, users)) = stop.interval.filter(is_own).zip(stop.users) else { continue };
            let sample =
                Sample { at_us: own.times.map_or(at_us, |it| it.complete_us), users, epoch };
            // A node that has not checked its clock since its start has no times, but may have the newest users.
            let newest_epoch = self.newest.as_ref().and_then(|it| it.epoch).max(self.before.epoch);
            if own.times.is_none_or(|it| it.ended_us >= time_us) && epoch > newest_epoch {
                self.newest = Some(sample.clone());
            }
            samples.extend(own.times.map(|times| (times, sample)));
        }
        samples.sort_by_key(|(times, _)| times.ended_us);
        for (times, mut sample) in samples {
            match sample.epoch.cmp(&self.before.epoch) {
                Ordering::Less => continue,
                Ordering::Equal => sample.users.clone_from(&self.before.users),
                Ordering::Greater => {}
            }
            // If the users have not changed, `after` is the last of many fetches, and only a stop in that step is closer.
            // A node that reports no change may have been cut off, unless the cluster stopped with it.
            let margin_us =
                if sample.epoch == self.before.epoch { 2 * micros(ARCHIVE_STEP) } else { 0 };
            let is_closer = |after: &Sample| {
                sample.at_us + margin_us < after.at_us
                    && (times.began_us <= time_us || after.users != self.before.users)
            };
            if times.ended_us < time_us && sample.at_us > self.before.at_us {
                self.before = sample;
            } else if times.ended_us >= time_us && self.after.as_ref().is_none_or(is_closer) {
                self.after = Some(sample);
            }
        }
    }
}

impl UserRecorder {
    /// Stores the users that were fetched from `now_us` on, if they have changed.
    pub(super) async fn store(
        &self,
        target: &Target,
        author: Author,
        now_us: u64,
        users: UserSet,
        schema_epoch: Option<u64>,
    ) -> Result<()> {
        // Another process may have stood in for this one unnoticed.
        let stored = load_head(target, &author).await?;
        let last = self
            .last
            .take()
            .filter(|(own, _)| stored.as_ref().is_none_or(|it| it.fetched_us <= own.fetched_us));
        let (own, known) = last.unzip();
        let head = own.or(stored);
        // The cluster's clock stands still after it was set back. One that was far ahead is not followed.
        let recent_us = head
            .as_ref()
            .map(|it| it.fetched_us.saturating_add(1))
            .filter(|it| *it < now_us + micros(LEAD_MAX));
        let now_us = now_us.max(recent_us.unwrap_or(0));
        let previous_us = head.as_ref().map(|it| it.record_us);
        let since_us = head.map_or(now_us.saturating_sub(micros(ARCHIVE_STEP)), |it| it.fetched_us);
        let (since_us, transferred_us) = (since_us.min(now_us), author.transferred_us);
        let record = Record { since_us, users, schema_epoch, previous_us, transferred_us };
        let unchanged_us = previous_us.filter(|_| known.as_ref() == Some(&record.users));
        if unchanged_us.is_none() {
            let bytes = serde_json::to_vec(&record).expect("text and numbers");
            target.put(&path(&author.cluster, now_us), bytes).await?;
        }
        let head = UsersHead { record_us: unchanged_us.unwrap_or(now_us), fetched_us: now_us };
        let bytes = serde_json::to_vec(&head).expect("text and numbers");
        // A target may forbid replacing objects. The archive's own head then causes a warning.
        let _ = target.put(&head_path(&author), bytes).await;
        self.last.replace(Some((head, record.users)));
        Ok(())
    }

    /// Another process takes over, and may record other users.
    pub(super) fn forget(&self) {
        self.last.take();
    }
}

/// The users at a time after the backup, which contains users.
pub(super) async fn at(target: &Target, backup: &Backup, time_us: u64) -> Result<UsersAt> {
    let History { head, times_us } = History::load(target, backup).await?;
    let load = async |fetched_us| load(target, &path(&backup.cluster, fetched_us)).await;
    // Only the first record that was fetched after that time can count from before it.
    let (earlier, later) = times_us.split_at(times_us.partition_point(|it| *it <= time_us));
    let next = OptionFuture::from(later.first().map(|it| load(*it))).await.transpose()?;
    let last = earlier.last().filter(|it| backup.begun_us.is_none_or(|begun_us| **it >= begun_us));
    let sample =
        |at_us, record: Record| Sample { at_us, users: record.users, epoch: record.schema_epoch };
    let users = backup.users.clone().unwrap_or_default();
    let of_backup = Sample { at_us: backup.wall().0, users, epoch: backup.users_epoch };
    let before = match last {
        Some(at_us) => load(*at_us).await.map(|it| sample(*at_us, it)),
        None => Ok(of_backup.clone()),
    };
    // It is needed only for a warning.
    let newest = OptionFuture::from(later.last().map(|it| load(*it))).await;
    let newest = newest.and_then(|it| Some(sample(*later.last()?, it.ok()?)));
    let (link, until_us) = match (next, head) {
        (Some(next), _) if next.since_us <= time_us => {
            let before = Sample { at_us: next.since_us, ..before.unwrap_or(of_backup) };
            return Ok(UsersAt { before, after: Some(sample(later[0], next)), newest });
        }
        (Some(next), _) => (next.previous_us, earlier.last().map(|_| next.since_us)),
        (None, Some(head)) => (Some(head.record_us), Some(head.fetched_us)),
        // An earlier release does not record when it last fetched the users.
        (None, None) => (None, earlier.last().map(|_| time_us)),
    };
    check_exists(target, backup, &times_us, link)?;
    let before = before?;
    let last = Sample { at_us: until_us.unwrap_or(0).max(before.at_us), ..before.clone() };
    Ok(match last.at_us >= time_us {
        true => UsersAt { before, after: Some(last), newest },
        false => UsersAt { before: last, after: None, newest },
    })
}

/// Reads the records that follow the backup. Returns their number, and an error for each damaged or missing one.
pub(super) async fn verify(target: &Target, backup: &Backup) -> Result<(usize, Vec<BackupError>)> {
    let History { head, times_us } = History::load(target, backup).await?;
    let later = &times_us[times_us.partition_point(|it| *it < backup.begun_us())..];
    let mut links = vec![Ok(head.map(|it| it.record_us))];
    for fetched_us in later {
        let record = load(target, &path(&backup.cluster, *fetched_us)).await;
        // Of the records before the backup's end, retention keeps only the last.
        links.push(record.map(|it| it.previous_us.filter(|_| *fetched_us >= backup.wall().0)));
    }
    let checks = links.into_iter().map(|link| check_exists(target, backup, &times_us, link?));
    Ok((later.len(), checks.filter_map(Result::err).collect()))
}

/// The paths of the records within `times_us`, except the last one, which shows that users are recorded.
pub(super) async fn expired(
    target: &Target,
    cluster: &str,
    times_us: std::ops::Range<u64>,
) -> Result<Vec<String>> {
    let mut records = list(target, cluster).await?;
    records.retain(|fetched_us| times_us.contains(fetched_us));
    records.pop();
    Ok(records.into_iter().map(|fetched_us| path(cluster, fetched_us)).collect())
}

/// The head of a backup's cluster, and the times of its records and of those of former clusters with its ID.
struct History {
    head: Option<UsersHead>,
    times_us: Vec<u64>,
}

impl History {
    async fn load(target: &Target, backup: &Backup) -> Result<History> {
        // The head is read first, so that it is never ahead of a complete list.
        let head = load_head(target, &backup.author()).await?;
        let mut times_us = list(target, &backup.cluster).await?;
        while let Some(&newest_us) = times_us.last()
            && let Ok(Record { transferred_us, .. }) =
                load(target, &path(&backup.cluster, newest_us)).await
            && !backup.owns(&Author { transferred_us, ..backup.author() })
        {
            times_us.retain(|it| *it < newest_us && Some(*it) < transferred_us);
        }
        Ok(History { head, times_us })
    }
}

/// Fails if the record of this time follows the backup, and is not `listed`.
fn check_exists(
    target: &Target,
    backup: &Backup,
    listed: &[u64],
    fetched_us: Option<u64>,
) -> Result<()> {
    let is_missing = |it: &u64| *it >= backup.begun_us() && listed.binary_search(it).is_err();
    let Some(missing) = fetched_us.filter(is_missing) else { return Ok(()) };
    let path = path(&backup.cluster, missing);
    Err(BackupError::Negative(format!("{target}/{path}: it is missing; {ADVICE}")))
}

fn dir(cluster: &str) -> String {
    format!("users/{}", short_id(cluster))
}

fn path(cluster: &str, fetched_us: u64) -> String {
    format!("{}/{fetched_us:016x}.json", dir(cluster))
}

fn head_path(author: &Author) -> String {
    let (id, transferred_us) = (short_id(&author.cluster), author.transferred_us.unwrap_or(0));
    format!("{HEADS}/users-{id}-{transferred_us:x}")
}

/// A damaged head proves nothing, and the next fetch replaces it.
async fn load_head(target: &Target, author: &Author) -> Result<Option<UsersHead>> {
    target.get_hint(&head_path(author)).await
}

/// The times of the records, oldest first.
async fn list(target: &Target, cluster: &str) -> Result<Vec<u64>> {
    let dir = dir(cluster);
    let time_of = |path: &str| {
        let name = path.strip_prefix(&dir)?.strip_prefix('/')?.strip_suffix(".json")?;
        u64::from_str_radix(name, 16).ok().filter(|_| name.len() == 16)
    };
    Ok(target.list(&dir).await?.iter().filter_map(|it| time_of(&it.path)).collect())
}

async fn load(target: &Target, path: &str) -> Result<Record> {
    let record = target.get(path).await.and_then(|bytes| {
        let record = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        record.ok_or_else(|| BackupError::Negative(format!("{target}/{path}: it is damaged")))
    });
    record.map_err(|error| error.with_advice(ADVICE))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{open_target, run};

    const SECOND: u64 = 1_000_000;

    fn users(name: &str) -> UserSet {
        UserSet { users_base64: name.to_owned(), ..UserSet::default() }
    }

    /// A backup that was begun at second 25.
    fn backup() -> Backup {
        let mut backup = Backup::new(String::new());
        (backup.cluster, backup.begun_us) = ("a".to_owned(), Some(25 * SECOND));
        backup.users = Some(users("of the backup"));
        backup
    }

    /// Another process takes over before the last fetch.
    async fn record_changes(target: &Target) {
        let recorder = UserRecorder::default();
        for (second, name) in [(10, "a"), (20, "b"), (30, "b"), (40, "c"), (50, "c"), (70, "d")] {
            if name == "d" {
                recorder.forget();
            }
            let stored =
                recorder.store(target, backup().author(), second * SECOND, users(name), None);
            stored.await.unwrap();
        }
    }

    #[test]
    fn change_of_users_counts_from_the_step_before_it() {
        let dir = tempfile::tempdir().unwrap();
        let (target, backup) = (open_target(dir.path(), true), backup());
        run(async {
            assert!(at(&target, &backup, 30 * SECOND).await.unwrap().after.is_none());
            record_changes(&target).await;
            assert_eq!(list(&target, "a").await.unwrap().len(), 4);
            for (second, before, after) in [
                (29, "of the backup", Some("of the backup")),
                (31, "of the backup", Some("c")),
                (49, "c", Some("c")),
                (51, "c", Some("d")),
                (70, "d", Some("d")),
                (99, "d", None),
            ] {
                let found = at(&target, &backup, second * SECOND).await.unwrap();
                assert_eq!(found.before.users, users(before), "{second}");
                assert_eq!(found.after.map(|it| it.users), after.map(users), "{second}");
                assert_eq!(
                    found.newest.map(|it| it.users),
                    (second < 70).then(|| users("d")),
                    "{second}"
                );
            }
            assert_eq!(expired(&target, "a", 0..25 * SECOND).await.unwrap().len(), 1);
        });
    }

    #[test]
    fn records_of_the_next_cluster_with_the_same_id_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let (target, backup) = (open_target(dir.path(), true), backup());
        run(async {
            record_changes(&target).await;
            let recorder = UserRecorder::default();
            for (second, name) in [(81, "e"), (91, "f")] {
                let author = Author { transferred_us: Some(80 * SECOND), ..backup.author() };
                recorder.store(&target, author, second * SECOND, users(name), None).await.unwrap();
            }
            target.delete(&path("a", 81 * SECOND)).await.unwrap();
            let found = at(&target, &backup, 75 * SECOND).await.unwrap();
            assert_eq!((found.before.users, found.newest.is_some()), (users("d"), false));
            assert_eq!((found.before.at_us, found.after.is_some()), (70 * SECOND, false));
            assert_eq!(verify(&target, &backup).await, Ok((2, Vec::new())));
        });
    }

    #[test]
    fn last_fetch_counts_after_an_unnoticed_handover_and_while_the_clock_stands_still() {
        let dir = tempfile::tempdir().unwrap();
        let (target, backup) = (open_target(dir.path(), true), backup());
        let recorders = [UserRecorder::default(), UserRecorder::default()];
        run(async {
            for (index, second, name) in [(0, 30, "a"), (1, 40, "b"), (0, 50, "a"), (0, 49, "c")] {
                let stored = recorders[index].store(
                    &target,
                    backup.author(),
                    second * SECOND,
                    users(name),
                    None,
                );
                stored.await.unwrap();
                assert_eq!(
                    at(&target, &backup, 99 * SECOND).await.unwrap().before.users,
                    users(name)
                );
            }
        });
    }

    #[test]
    fn missing_or_damaged_record_is_noticed_if_it_follows_the_backup() {
        for (second, restored, is_needed) in [(20, 29, false), (40, 45, true), (70, 70, true)] {
            for is_deleted in [true, false] {
                let dir = tempfile::tempdir().unwrap();
                let (target, backup) = (open_target(dir.path(), true), backup());
                run(async {
                    record_changes(&target).await;
                    match is_deleted {
                        true => target.delete(&path("a", second * SECOND)).await.unwrap(),
                        false => target.put(&path("a", second * SECOND), vec![0]).await.unwrap(),
                    }
                    assert_eq!(at(&target, &backup, restored * SECOND).await.is_err(), is_needed);
                    assert_eq!(
                        verify(&target, &backup).await.unwrap().1.len(),
                        usize::from(is_needed)
                    );
                });
            }
        }
    }
}
