//! Who writes to a target: one backup at a time, because each removes what no other needs.
//!
//! Invariant: whoever has the lock rewrites it every few seconds. One that stays the same for longer belongs to a process that
//! has died; no clocks are compared.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use serde::{Deserialize, Serialize};

use super::target::Target;
use super::{BackupError, Result};

pub(super) const PATH: &str = "LOCK";
/// How often the lock is rewritten.
const BEAT: Duration = Duration::from_secs(5);
/// How long the lock of a dead process keeps others out.
const SILENCE: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Holder {
    /// For people.
    host: String,
    /// Random.
    number: u64,
    beat: u64,
}

impl Holder {
    fn bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("text and numbers")
    }
}

/// A running process has the lock.
pub(super) struct Busy {
    host: String,
}

impl From<Busy> for BackupError {
    fn from(Busy { host }: Busy) -> BackupError {
        BackupError::Failed(format!("another backup to this target is in progress on {host}"))
    }
}

/// The lock of a target, which this process has.
pub(super) struct Lock<'a> {
    target: &'a Target,
    own: Holder,
}

impl Lock<'_> {
    /// Waits until nobody else writes to the target.
    pub(super) async fn take(target: &Target) -> Result<Lock<'_>> {
        Ok(Lock::try_take(target).await??)
    }

    /// The same, but distinguishes a running holder from a fault.
    pub(super) async fn try_take(target: &Target) -> Result<std::result::Result<Lock<'_>, Busy>> {
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let number = super::random_number()?;
        let own = Holder { host: host.trim().to_owned(), number, beat: 0 };
        while !target.put_new(PATH, own.bytes()).await? {
            if let Some(busy) = wait_for_end(target).await? {
                return Ok(Err(busy));
            }
        }
        Ok(Ok(Lock { target, own }))
    }

    /// Distinguishes this lock from all others.
    pub(super) fn number(&self) -> u64 {
        self.own.number
    }

    /// Fails if another process has taken the lock over while this one stood still, even if it has ended since: it may have
    /// removed what was copied here.
    pub(super) async fn check(&self) -> Result<()> {
        match is_held_with(self.target, self.own.number).await? {
            true => Ok(()),
            false => Err(BackupError::Negative(
                "another backup to this target started while this one was stalled".to_owned(),
            )),
        }
    }

    /// Does `work`, and gives the lock back. The work is dropped if the lock is lost.
    pub(super) async fn hold<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let beats = async {
            let mut own = self.own.clone();
            loop {
                tokio::time::sleep(BEAT).await;
                // If the target is gone the work fails too, with a better reason.
                match self.check().await {
                    Err(lost @ BackupError::Negative(_)) => return lost,
                    Err(_) => continue,
                    Ok(()) => own.beat += 1,
                }
                let _ = self.target.put(PATH, own.bytes()).await;
            }
        };
        let ended = match select(pin!(work), pin!(beats)).await {
            Either::Left((done, _)) => done,
            Either::Right((lost, _)) => return Err(lost),
        };
        // Others take it over if this fails.
        if self.check().await.is_ok() {
            let _ = self.target.delete(PATH).await;
        }
        ended
    }
}

/// Whether the target has the lock with this number.
pub(super) async fn is_held_with(target: &Target, number: u64) -> Result<bool> {
    let found = target.get(PATH).await?;
    let found = found.and_then(|bytes| serde_json::from_slice::<Holder>(&bytes).ok());
    Ok(found.is_some_and(|found| found.number == number))
}

/// Whether the object with the lock's name is a lock of Annulus, or gone.
pub(super) async fn is_valid(target: &Target) -> Result<bool> {
    Ok(target.get(PATH).await?.is_none_or(|bytes| serde_json::from_slice::<Holder>(&bytes).is_ok()))
}

/// Returns `None` when the lock is gone or was removed because its owner is.
async fn wait_for_end(target: &Target) -> Result<Option<Busy>> {
    let Some(first) = target.get(PATH).await? else { return Ok(None) };
    if serde_json::from_slice::<Holder>(&first).is_err() {
        return Err(BackupError::Usage(format!(
            "cannot lock {target}: its file {PATH} is damaged or belongs to another program; remove the file, or choose \
             another target"
        )));
    }
    let mut waited = Duration::ZERO;
    while waited < SILENCE {
        tokio::time::sleep(BEAT / 2).await;
        waited += BEAT / 2;
        match target.get(PATH).await? {
            None => return Ok(None),
            Some(found) if found == first => {}
            Some(found) => {
                let host =
                    serde_json::from_slice::<Holder>(&found).map_or(String::new(), |it| it.host);
                return Ok(Some(Busy { host }));
            }
        }
    }
    target.delete(PATH).await.map(|()| None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_loss_during_a_pause_is_detected_after_release() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::open(dir.path().to_str().unwrap(), None, false).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let first = Lock::take(&target).await.unwrap();
            first.check().await.unwrap();
            // Somebody else has taken it over, and has ended.
            target.delete(PATH).await.unwrap();
            assert!(matches!(first.check().await, Err(BackupError::Negative(_))));
            let second = Lock::take(&target).await.unwrap();
            assert!(matches!(first.check().await, Err(BackupError::Negative(_))));
            assert_eq!(first.hold(async { Ok(1) }).await, Ok(1));
            second.check().await.expect("the first does not take it from the second");
            second.hold(async { Ok(()) }).await.unwrap();
            assert_eq!(target.get(PATH).await, Ok(None));
        });
    }
}
