//! Memory for the pages that a shard reads, for its own clients, for other shards and for other nodes.
//!
//! Invariant: a page is charged to the shard's account from before its first record until it is passed on, whether or
//! not its client still waits. A page that waits for memory holds none. A page may wait for other replicas' pages, but
//! those have a purpose of their own and wait only for their disk, so nodes cannot deadlock.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;

use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Charge, MemoryBudget, Purpose};

use crate::context::Context;

/// Values up to this size are not charged while they wait for other replicas: the limits on operations bound them.
pub(crate) const UNCHARGED_VALUE_SIZE: usize = 512;

/// The message for a request whose deadline passes while it waits for memory.
pub(crate) const NO_MEMORY: &str = "the deadline passed while the request waited for memory";

/// Takes memory for a page, if no other page waits and the account admits it.
pub(crate) fn try_reserve(budget: &MemoryBudget, purpose: Purpose, bytes: usize) -> Option<Charge> {
    let mut charge = Charge::default();
    (!budget.has_line(purpose) && charge.try_set(budget, purpose, bytes)).then_some(charge)
}

/// Waits for the memory of a page, behind earlier pages. `None` if the deadline passes first.
pub(crate) fn reserve<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    purpose: Purpose,
    bytes: usize,
    deadline: Instant,
) -> impl Future<Output = Option<Charge>> + use<D, R> {
    let (budget, runtime) = (cx.memory().clone(), cx.runtime.clone());
    async move {
        let (place, mut charge) = (budget.enter_line(purpose), Charge::default());
        let mut timeout = pin!(runtime.sleep_until(deadline));
        let is_reserved = poll_fn(|task| {
            if place.is_first() && charge.try_set(&budget, purpose, bytes) {
                return Poll::Ready(true);
            }
            place.set_waker(task.waker());
            timeout.as_mut().poll(task).map(|()| false)
        });
        is_reserved.await.then_some(charge)
    }
}
