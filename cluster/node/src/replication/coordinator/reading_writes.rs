//! The writes that read their key on this shard first: those with a condition, and those of siblings.
//!
//! Such a write waits for the read, and for earlier writes of its key to become durable here. If the disk stalls
//! meanwhile, the write returns to its sender as `BUSY`, and `writable.rs` chooses another replica for the next attempt.
//!
//! Invariant: a write is either withdrawn or appended to the log, never both.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Token};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::health::Fault;
use crate::replication::conditions::faults_of;
use crate::replication::coordinator::forward::Forwards;

/// An operation of this age is taken to wait for a stalled disk, in nanoseconds. Younger ones may use another drive.
pub(in crate::replication) const STALLED_NANOS: u64 = 1_000_000_000;
/// The message for a write that was withdrawn.
pub(in crate::replication) const WITHDRAWN: &str =
    "the disk of the coordinating node does not work, so the write was not started; send it again";

/// The state that a write shares with its task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteProgress {
    Reading,
    Withdrawn,
    Logged,
}

#[derive(Debug)]
struct ReadingWrite {
    began: Instant,
    token: Token,
    progress: Rc<Cell<WriteProgress>>,
}

/// The writes whose tasks have not ended, by task ID and thus by age.
#[derive(Debug, Default)]
pub(in crate::replication) struct ReadingWrites(BTreeMap<u64, ReadingWrite>);

impl ReadingWrites {
    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    pub(super) fn add(
        &mut self,
        task: u64,
        began: Instant,
        token: Token,
    ) -> Rc<Cell<WriteProgress>> {
        let progress = Rc::new(Cell::new(WriteProgress::Reading));
        self.0.insert(task, ReadingWrite { began, token, progress: Rc::clone(&progress) });
        progress
    }

    pub(super) fn remove(&mut self, task: u64) {
        self.0.remove(&task);
    }

    /// Refuses the writes that wait for a stalled disk, if another replica can run them.
    #[inline]
    pub(in crate::replication) fn withdraw_stalled<D: Disk, R: Runtime>(
        &self,
        cx: &mut Context<D, R>,
        forwards: &mut Forwards,
    ) {
        if !self.0.is_empty()
            && faults_of(cx, cx.network.topology.own()).contains(Fault::DiskStalled)
        {
            self.withdraw_old(cx, forwards);
        }
    }

    #[cold]
    fn withdraw_old<D: Disk, R: Runtime>(&self, cx: &mut Context<D, R>, forwards: &mut Forwards) {
        let now = cx.now;
        for (task, write) in
            self.0.iter().take_while(|it| now.nanos_since(it.1.began) >= STALLED_NANOS)
        {
            if write.progress.get() == WriteProgress::Reading
                && has_substitute(cx, write.token)
                && let Some(origin) = cx.waiting.take(*task)
            {
                write.progress.set(WriteProgress::Withdrawn);
                forwards.refuse_later(origin, Status::BUSY, WITHDRAWN);
            }
        }
    }
}

fn has_substitute<D: Disk, R: Runtime>(cx: &Context<D, R>, token: Token) -> bool {
    let topology = &cx.network.topology;
    let mut replicas = topology.replicas(token.partition(topology.partition_bits())).iter();
    replicas.any(|node| cx.network.peers.contains_key(node) && faults_of(cx, *node).stores_data())
}
