//! The followers whose local records are on disk. They are read while the digests are on their way, and may outlast the
//! replies and the leader.
//!
//! Invariant: a follower reads the disk once, unless the disk stalls. It then continues without its record, so that its
//! operation can hedge or time out.

use std::collections::VecDeque;

use annulus_cluster::anti_entropy::Tracking;
use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Found, PendingRead};

use super::{ContinuedRead, LocalReads};
use crate::Replication;
use crate::accounting::timing::{Label, Timings};
use crate::context::Context;
use crate::context::done::Reader;
use crate::ids::WriteId;
use crate::metrics::Stage;
use crate::timeouts::{HEDGE_NANOS_MAX, HEDGE_NANOS_MIN};

impl Replication {
    /// The disk read of a follower has ended. Its operation repeats a read that has failed, and handles the error.
    #[inline]
    pub(crate) fn follower_read<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        batch: u64,
        at: usize,
        found: Option<&Found>,
    ) {
        match WriteId::decode(batch) {
            WriteId::Replicated(op) => self.quorums.follower_read(cx, &self.replica, op, at, found),
            WriteId::Linearizable(_) => {
                self.paxos.follower_read(cx, &self.replica, batch, at, found)
            }
        }
    }
}

impl LocalReads {
    /// The last follower, which was pushed without a record, gets it from this read.
    #[inline]
    pub(crate) fn read_last<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        read: Box<PendingRead<D::File>>,
    ) {
        let at = self.reads.len() - 1;
        (self.reads[at].is_reading, self.reading) = (true, self.reading + 1);
        cx.tasks.read(&cx.store, read, Reader::Follower { batch: self.id, at });
    }

    /// That read has ended, with `None` if it has failed. Compares the record with the replies so far.
    pub(crate) fn read_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &Tracking,
        at: usize,
        found: Option<&Found>,
        continue_alone: impl FnOnce(&mut Context<D, R>, ContinuedRead<'_>),
    ) {
        assert!(std::mem::take(&mut self.reads[at].is_reading), "a follower is read once");
        self.reading -= 1;
        let (found, count) = (found.map(Found::record), self.reads.len());
        if let Some(record) =
            found.filter(|it| !self.is_released && LocalReads::admits(it.as_ref()))
        {
            self.keep(cx, at, record.as_ref());
            let mut replies = 0..self.replied.len();
            if replies.all(|it| {
                self.confirm(cx, tracking, at, self.replied[it], self.digests[it * count + at])
            }) {
                return;
            }
        }
        let known = self.replied.first().and_then(|node| Some((*node, self.digests[at]?)));
        if let Some(read) = self.take(&cx.timings, at) {
            continue_alone(cx, ContinuedRead { found, known, ..read });
        }
    }

    /// The remaining followers continue without their records.
    #[cold]
    pub(crate) fn abandon<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        mut continue_alone: impl FnMut(&mut Context<D, R>, ContinuedRead<'_>),
    ) {
        for at in 0..self.reads.len() {
            if let Some(read) = self.take(&cx.timings, at) {
                continue_alone(cx, read);
            }
        }
        self.reading = 0;
        self.clear_if_done();
    }

    /// The timed request is about to end, so a follower that still waits takes its place.
    #[inline]
    pub(super) fn time_by_reading(&mut self, timings: &Timings) {
        if self.reading > 0
            && let Some(read) = self.reads.iter_mut().rfind(|it| it.is_reading)
            && let Some(follower) = &mut read.follower
        {
            let label = Label::new("get", self.namespace, &self.message[read.key.clone()]);
            self.timed = timings.track_like(self.timed, follower, label);
        }
    }
}

/// The batches that wait for nothing but the disk, oldest first.
#[derive(Debug)]
pub(crate) struct ReadingBatches<B> {
    batches: VecDeque<Reading<B>>,
    due: Option<Instant>,
}

#[derive(Debug)]
struct Reading<B> {
    id: u64,
    batch: B,
    has_new_records: bool,
    /// The disk has stalled if the shard's count of finished reads is still `reads_done` at this time.
    check_at: Instant,
    reads_done: u64,
    /// With this count, later reads have long overtaken those of the batch.
    overtaken_at: u64,
    /// Leaves half of the time for other replicas.
    until: Instant,
}

impl<B> Default for ReadingBatches<B> {
    fn default() -> ReadingBatches<B> {
        ReadingBatches { batches: VecDeque::new(), due: None }
    }
}

impl<B: AsMut<LocalReads>> ReadingBatches<B> {
    #[inline]
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.due
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &B> {
        self.batches.iter().map(|it| &it.batch)
    }

    /// Keeps a batch that was answered or released, or returns it if it has ended.
    #[inline]
    pub(crate) fn keep<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        mut batch: B,
    ) -> Option<B> {
        let LocalReads { id, began, reads, .. } = batch.as_mut();
        let Some(deadline) = reads.iter().map(|it| it.deadline).min() else { return Some(batch) };
        let (id, until) = (*id, began.after_nanos(deadline.nanos_since(*began) / 2));
        let (check_at, reads_done) = (next_disk_check(cx).min(until), cx.tasks.reads_done);
        self.batches.push_back(Reading {
            id,
            batch,
            has_new_records: false,
            check_at,
            reads_done,
            overtaken_at: reads_done + 8 * cx.tasks.len() as u64,
            until,
        });
        self.due = Some(self.due.map_or(check_at, |due| due.min(check_at)));
        None
    }

    /// The batch for which a disk read has ended.
    #[inline]
    pub(crate) fn wake(&mut self, now: Instant, id: u64) -> Option<&mut B> {
        let reading = self.batches.iter_mut().find(|it| it.id == id)?;
        (reading.has_new_records, self.due) = (true, Some(now));
        Some(&mut reading.batch)
    }

    /// Passes on each batch that can be answered further, and whether it must then be abandoned. Those that have ended
    /// go to `reuse`.
    pub(crate) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        mut advance: impl FnMut(&mut Context<D, R>, &mut B, bool),
        mut reuse: impl FnMut(B),
    ) {
        let mut at = 0;
        while let Some(it) = self.batches.get_mut(at) {
            let mut is_stalled = false;
            if it.check_at <= cx.now {
                is_stalled = !(it.reads_done + 1..it.overtaken_at).contains(&cx.tasks.reads_done)
                    || it.until <= cx.now;
                (it.check_at, it.reads_done) =
                    (next_disk_check(cx).min(it.until), cx.tasks.reads_done);
            }
            if std::mem::take(&mut it.has_new_records) || is_stalled {
                cx.timings.followers_waited(it.batch.as_mut().timed, Stage::Disk);
                advance(cx, &mut it.batch, is_stalled);
                if it.batch.as_mut().len() == 0 {
                    reuse(self.batches.remove(at).expect("it was just visited").batch);
                    continue;
                }
            }
            at += 1;
        }
        self.due = self.batches.iter().map(|it| it.check_at).min();
    }
}

/// When a read that waits only for the own disk next checks whether that has stalled.
pub(crate) fn next_disk_check<D: Disk, R: Runtime>(cx: &Context<D, R>) -> Instant {
    let usual_nanos = cx.health().hedge_delay(cx.network.topology.own());
    cx.now.after_nanos((2 * usual_nanos.max(HEDGE_NANOS_MIN)).min(HEDGE_NANOS_MAX))
}

impl AsMut<LocalReads> for LocalReads {
    fn as_mut(&mut self) -> &mut LocalReads {
        self
    }
}
