//! Lets an operation use only this replica's disk. Its ASK carries a [basis](annulus_cluster::anti_entropy::Basis), and a
//! replica that has nothing new replies without reading the key.
//!
//! Invariant: an operation takes its basis before it reads the own record, and keeps it for the whole round.

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::Basis;
use annulus_cluster::linearizable::expiry::ExpiryView;
use annulus_cluster::message::KeyResult;
use annulus_engine::disk::Disk;
use annulus_engine::model::{RecordRef, Timestamp};
use annulus_engine::runtime::Runtime;

use crate::accounting::trace::Subject;
use crate::context::Context;
use crate::replica::{Replica, basis};
use crate::requests::linearizable::{Paxos, Slot};
use crate::requests::local_reads::next_disk_check;

/// The own record of a read that has left its batch, and what this replica knew before it read that record.
#[derive(Clone, Copy, Debug)]
pub(super) struct OwnRead<'a> {
    pub(super) record: Option<RecordRef<'a>>,
    pub(super) basis: Basis,
    pub(super) expiry: ExpiryView,
    pub(super) as_of: Timestamp,
}

impl Paxos {
    /// A replica has replied [`KeyResult::NOTHING_NEW`].
    pub(crate) fn handle_nothing_new<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        from: NodeId,
        id: u64,
        ballot: Timestamp,
    ) {
        let Some(slot) = self.operations.find(id).filter(|it| self.operations[*it].basis.is_some())
        else {
            return self.handle_reply(cx, from, id, ballot, &KeyResult::NOTHING_NEW);
        };
        let (moment, operation) = (cx.moment(), &mut self.operations[slot]);
        cx.network.peers.replied(moment.now, from, id);
        operation
            .note(|trace| trace.replied(moment.now, from, Subject::Head, Timestamp::ZERO, None));
        operation.drive(|machine, out| machine.note_nothing_new(moment, from, ballot, out));
        operation.machine.await_own_disk(next_disk_check(cx));
        operation.reads_done = cx.tasks.reads_done;
        self.count_nothing_new(cx, replica, slot);
    }

    /// Compares those replies with the own record, if that has arrived.
    pub(super) fn count_nothing_new<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        replica: &Replica,
        slot: Slot,
    ) {
        let (Some(basis), token) = (self.operations[slot].basis, self.operations[slot].token)
        else {
            return;
        };
        let has_same = |node, dot| basis::has_same(cx, &replica.tracking, basis, node, token, dot);
        self.operations
            .drive(slot, |machine, out| machine.count_nothing_new(cx.moment(), has_same, out));
    }

    /// While the disk finishes other reads, it is busy and not stalled. Using all disks would then only add load, so a
    /// read keeps waiting for half of its time.
    pub(super) fn await_busy_disk<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>, slot: Slot) {
        let operation = &mut self.operations[slot];
        if std::mem::replace(&mut operation.reads_done, cx.tasks.reads_done) != cx.tasks.reads_done
            && cx.now.nanos_since(operation.began)
                < operation.machine.deadline().nanos_since(cx.now)
        {
            operation.machine.await_own_disk(next_disk_check(cx));
        }
    }

    /// Uses the record as the own reply to the first round of a read.
    pub(super) fn reuse_own_read<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        slot: Slot,
        read: &OwnRead<'_>,
    ) {
        let (operation, record) = (&mut self.operations[slot], read.record.as_ref());
        self.contents.read(self.promises.borrow().purged_of(operation.token), record);
        let size = operation.take_contents(
            cx.moment(),
            operation.own,
            Timestamp::ZERO,
            &self.contents,
            Some(record),
        );
        operation.charge(cx, size);
    }
}
