//! The permanent threads of the clients of a process, in groups of three: timer, I/O and dialer.
//!
//! Each of the first clients gets a group of its own, so that they work in parallel. Further clients,
//! such as one per node for a backup, share those groups. A group ends with its last client.
//!
//! Invariant: a forked process never uses a group of its parent, and never waits for the list's lock.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use super::dialer::Dialer;
use super::fork::Process;
use super::reactor::Reactor;
use super::timer::Timer;

const GROUPS_MAX: usize = 4;
/// Attempts to lock the list, after which the lock is taken to have been held at a fork.
const LOCK_ATTEMPTS_MAX: usize = 1_000;

type Groups = Vec<(Process, Weak<Workers>)>;

static GROUPS: Mutex<Groups> = Mutex::new(Vec::new());

/// One group of threads.
pub(super) struct Workers {
    pub(super) timer: Timer,
    pub(super) reactor: Reactor,
    pub(super) dialer: Dialer,
}

impl Workers {
    /// The group for a new client.
    pub(super) fn get() -> io::Result<Arc<Workers>> {
        if let Some(shared) = groups().and_then(|groups| to_share(&groups)) {
            return Ok(shared);
        }
        let timer = Timer::start()?;
        let (reactor, dialer) = (Reactor::start()?, Dialer::start(timer.clock)?);
        let started = Arc::new(Workers { timer, reactor, dialer });
        let Some(mut groups) = groups() else { return Ok(started) };
        // Other threads may have started groups meanwhile.
        Ok(to_share(&groups).unwrap_or_else(|| {
            groups.push((Process::current(), Arc::downgrade(&started)));
            started
        }))
    }
}

/// The groups that run in this process.
fn groups() -> Option<MutexGuard<'static, Groups>> {
    let try_lock = |_| GROUPS.try_lock().inspect_err(|_| std::thread::yield_now()).ok();
    let process = Process::current();
    let mut groups = (0..LOCK_ATTEMPTS_MAX).find_map(try_lock)?;
    groups.retain(|(owner, group)| *owner == process && group.strong_count() > 0);
    Some(groups)
}

/// The group with the fewest clients, if no further one may be started.
fn to_share(groups: &Groups) -> Option<Arc<Workers>> {
    let least_used = groups.iter().map(|(_, group)| group).min_by_key(|it| it.strong_count());
    least_used.filter(|_| groups.len() >= GROUPS_MAX)?.upgrade()
}
