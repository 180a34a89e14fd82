//! Reopening of a shard whose log is poisoned, while its reads continue.
//!
//! A failed write or sync poisons the log. Waiting writes are answered with `MAY_BE_APPLIED`, later ones are
//! refused as not started. The shard is reopened at once the first time, then after increasing pauses while
//! the disk keeps failing.
//!
//! Invariant: at most one attempt is under way, and the shard server switches to the new shard between two
//! requests; tasks that began on the old shard end on it.

use std::future::Future;
use std::pin::Pin;
use std::task::{self, Poll, Waker};

use annulus_engine::Result;
use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::{Class, Runtime};
use annulus_engine::shard::Shard;
use futures_channel::oneshot;

use crate::Replication;
use crate::context::Context;
use crate::event_loop::clients::Clients;
use crate::event_loop::writes;

/// Pause after the first failure, in nanoseconds; doubled after each further one.
const PAUSE_NANOS: u64 = 100_000_000;
/// Longest pause, in nanoseconds.
const PAUSE_NANOS_MAX: u64 = 10_000_000_000;
/// A shard that has worked for this long is reopened without a pause when it fails again.
const HEALTHY_NANOS: u64 = 30_000_000_000;

type Attempt<D, R> = oneshot::Receiver<Result<Shard<D, R>>>;

/// State of the reopening.
enum Stage<D: Disk, R: Runtime> {
    /// The log works, or its failure was not noticed yet.
    Well,
    /// The next attempt is made at this time.
    Pause(Instant),
    /// An attempt is under way.
    Opening(Attempt<D, R>),
}

/// Reopens a shard after its log was poisoned.
pub(crate) struct Reopener<D: Disk, R: Runtime> {
    stage: Stage<D, R>,
    /// Attempts since the shard last worked for [`HEALTHY_NANOS`].
    attempts: u32,
    /// When the shard was last reopened.
    since: Option<Instant>,
}

impl<D: Disk, R: Runtime> Default for Reopener<D, R> {
    fn default() -> Reopener<D, R> {
        Reopener { stage: Stage::Well, attempts: 0, since: None }
    }
}

impl<D: Disk, R: Runtime> Reopener<D, R> {
    /// When the next attempt is due.
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        match self.stage {
            Stage::Pause(until) => Some(until),
            // A finished attempt wakes the shard server.
            Stage::Well | Stage::Opening(_) => None,
        }
    }

    fn pause(&self) -> u64 {
        match self.attempts {
            0 => 0,
            failures => (PAUSE_NANOS << (failures - 1).min(10)).min(PAUSE_NANOS_MAX),
        }
    }

    /// Takes the next step to reopen the shard. To be called while the log is poisoned.
    #[cold]
    pub(crate) fn turn(
        &mut self,
        cx: &mut Context<D, R>,
        replication: &mut Replication,
        clients: &mut Clients<'_>,
        waker: &Waker,
    ) -> bool {
        debug_assert!(cx.store.is_poisoned(), "only a failed shard is reopened");
        match &mut self.stage {
            Stage::Well => {
                let since = self.since.take();
                if since.is_none_or(|since| cx.now.nanos_since(since) >= HEALTHY_NANOS) {
                    self.attempts = 0;
                }
                self.stage = Stage::Pause(cx.now.after_nanos(self.pause()));
                let what = cx.store.poisoned().map_or(String::new(), |error| error.to_string());
                tracing::error!(
                    shard = cx.map.own(),
                    %what,
                    "log failed: writes are refused until the shard is reopened; reads continue"
                );
                true
            }
            Stage::Pause(until) if *until > cx.now => false,
            Stage::Pause(_) => {
                let (sender, attempt) = oneshot::channel();
                let shard = cx.store.clone();
                cx.runtime.spawn(Class::Background, async move {
                    let opened = shard.reopen().await;
                    drop(shard);
                    // If the node has stopped, the receiver is gone, and the shard is dropped here.
                    let _ = sender.send(opened);
                });
                self.attempts += 1;
                self.stage = Stage::Opening(attempt);
                true
            }
            Stage::Opening(attempt) => {
                let mut context = task::Context::from_waker(waker);
                // The attempt wakes the loop when it ends.
                let Poll::Ready(result) = Pin::new(attempt).poll(&mut context) else {
                    return false;
                };
                match result {
                    Ok(Ok(shard)) => self.change_over(cx, replication, clients, shard),
                    Ok(Err(error)) => self.note_failed_attempt(cx, &error.to_string()),
                    Err(oneshot::Canceled) => {
                        self.note_failed_attempt(cx, "the attempt was dropped")
                    }
                }
                true
            }
        }
    }

    fn note_failed_attempt(&mut self, cx: &Context<D, R>, error: &str) {
        let pause = self.pause();
        tracing::error!(
            shard = cx.map.own(),
            error,
            retry_in_ms = pause / 1_000_000,
            "cannot reopen the shard; reads continue and writes are still refused"
        );
        self.stage = Stage::Pause(cx.now.after_nanos(pause));
    }

    fn change_over(
        &mut self,
        cx: &mut Context<D, R>,
        replication: &mut Replication,
        clients: &mut Clients<'_>,
        shard: Shard<D, R>,
    ) {
        // No write waits for the old log any more: this only makes sure.
        writes::abandon(
            cx,
            replication,
            clients,
            "the shard was reopened before the write was confirmed",
        );
        debug_assert!(cx.writes.is_empty(), "the positions of two logs must not meet in the queue");
        // The dropped namespaces may have changed meanwhile.
        shard.set_dropped_namespace_ranges(cx.network.truncations.dropped_ranges(&cx.schema));
        cx.store = shard;
        replication.replicate_anew(cx);
        replication.rebuild.forget(cx);
        replication.repair.rebuild_trees(cx);
        self.stage = Stage::Well;
        self.since = Some(cx.now);
        cx.metrics.borrow_mut().counters.log_reopened += 1;
        tracing::warn!(
            shard = cx.map.own(),
            attempts = self.attempts,
            "shard reopened on a new log segment; writes are accepted again"
        );
    }
}
