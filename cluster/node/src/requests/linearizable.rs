//! Keys of linearizable namespaces: this shard as a proposer, and as an acceptor for other proposers.
//!
//! ```text
//! get, put, del -> the first healthy replica -> KeyOp -> KeyAsk, KeyAccept -> replicas, itself included
//!                                                  <- KeySaid, WriteDone
//!                                         -> reply
//! KeyAsk     -> promise, ceiling, what the key holds   -> KeySaid
//! KeyAccept  -> the promise still holds -> the log     -> WriteDone, when it is durable
//! KeyOffers  -> nothing above the base  -> the log     -> WriteDone, when it is durable; or else KeySaid
//! begin.rs         starts an operation
//! batches.rs       lets reads share a message
//! write_batches.rs runs the first attempt of writes, usually in one round, with shared messages
//! open_offers.rs   ends the versions of offers that the own log lacks
//! operation.rs     holds the state of an operation
//! table.rs         finds operations by ID, and by timeout (timers.rs)
//! queues.rs        orders the operations of each key
//! rounds.rs        serves a whole queue with one round
//! derived.rs       computes a write from the value that it replaces
//! steps.rs         carries out their steps
//! one_disk.rs      counts the replicas that have not read the key
//! answer.rs        replies to the client
//! chosen.rs        replies to a change feed
//! failover.rs      passes operations on if the own disk breaks
//! serve.rs         replies to proposers
//! offers.rs        takes or declines their offers
//! held.rs          holds an ACCEPT until the ASK before it has finished
//! single.rs        bypasses the protocol on a single node
//! late.rs          records that arrive by catch-up, repair and rebuild
//! ```
//!
//! Invariant: an operation ends at the end of a loop iteration, where its reply finds the connection.
//! A version that was drawn ends as a record or as a void, whatever becomes of its operation. Without a
//! majority of replicas an operation is refused by its deadline; what waits is bounded in number and bytes.
//! Buffers are reused, so an operation with a small value allocates nothing unless it meets a conflict.
//! `annulus_cluster::linearizable` has the protocol and why it is correct.

pub(crate) mod answer;
mod batches;
pub(crate) mod begin;
pub(super) mod chosen;
pub(crate) mod derived;
mod failover;
mod held;
pub(crate) mod offers;
mod one_disk;
mod open_offers;
mod operation;
mod queues;
mod rounds;
pub(crate) mod serve;
pub(crate) mod single;
pub(crate) mod steps;
mod table;
mod timers;
mod write_batches;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::Moment;
use annulus_cluster::internal::KeyToken;
use annulus_cluster::linearizable::expiry::Horizon;
use annulus_cluster::linearizable::{Contents, Ended, Goal, Promises, Recent, Version};
use annulus_cluster::message::{KeyResult, Want, WriteResult};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, Record, Timestamp, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::OnceId;
use annulus_net::wire::status::Status;

use crate::accounting::trace;
use crate::context::Context;
use crate::context::admission::WaitStage;
use crate::context::done::{Done, PaxosIo};
use crate::context::late_records::{LateRecords, RepairQueue};
use crate::context::responder::Responder;
use crate::context::writes::Waiting;
use crate::delivery::answer::{Origin, Sender};
use crate::forward::Forwards;
use crate::ids::WriteId;
use crate::metrics::Stage;
use crate::replica::{Replica, voting};
use crate::requests::linearizable::batches::ReadBatches;
use crate::requests::linearizable::held::HeldAccepts;
use crate::requests::linearizable::one_disk::OwnRead;
use crate::requests::linearizable::open_offers::OpenOffers;
use crate::requests::linearizable::operation::{RecordBuffer, Write};
use crate::requests::linearizable::queues::KeyQueues;
use crate::requests::linearizable::single::SingleNode;
use crate::requests::linearizable::table::OperationTable;
use crate::requests::linearizable::write_batches::WriteBatches;
use crate::timeouts::RESEND_NANOS;

/// The position of an operation in the table. Later operations reuse it, so it never leaves this shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Slot(u16);

impl Slot {
    #[inline]
    fn index(self) -> usize {
        usize::from(self.0)
    }
}

/// A key under repair.
struct Repair {
    namespace: NamespaceId,
    key: Vec<u8>,
    /// Of its late record. Each replica will probably return as many bytes.
    value_size: usize,
    /// The change feed that waits for the chosen record.
    reader: Option<Origin>,
}

/// A proposal that a busy replica has refused. A new round would write it to the own log again.
struct Resend {
    due: Instant,
    id: u64,
    to: NodeId,
    ballot: Timestamp,
}

impl Resend {
    fn new(now: Instant, id: u64, to: NodeId, ballot: Timestamp) -> Resend {
        Resend { due: now.after_nanos(RESEND_NANOS), id, to, ballot }
    }
}

/// An operation that is about to begin.
struct Begun<'a> {
    token: Token,
    key_token: KeyToken,
    namespace: NamespaceId,
    key: &'a [u8],
    goal: Goal,
    write: Option<Write>,
    /// Empty unless the operation is a put.
    value: Value<'a>,
    needed: usize,
    /// When a request arrived that has waited in a batch without a result. A read then contacts all replicas at once.
    followed_since: Option<Instant>,
    own_read: Option<&'a OwnRead<'a>>,
}

impl<'a> Begun<'a> {
    /// Without a value, and for a majority.
    #[inline]
    fn new(token: Token, namespace: NamespaceId, key: &'a [u8], goal: Goal) -> Begun<'a> {
        let value = Value::EMPTY;
        Begun {
            token,
            key_token: KeyToken::new(token, namespace, key),
            namespace,
            key,
            goal,
            write: None,
            value,
            needed: 0,
            followed_since: None,
            own_read: None,
        }
    }
}

/// The proposer and acceptor state of a shard.
pub(crate) struct Paxos {
    promises: Rc<RefCell<Promises>>,
    held: HeldAccepts,
    /// How often a node has restarted, or this shard was reopened.
    restarts: u64,
    open_offers: OpenOffers,
    wanted: Rc<RefCell<RepairQueue>>,
    recent: Recent,
    operations: OperationTable,
    queues: KeyQueues,
    batches: ReadBatches,
    write_batches: WriteBatches,
    /// The number of operations that are reads.
    reads: usize,
    /// In the order in which they are due; at most one for each operation and replica.
    resends: VecDeque<Resend>,
    /// By the ID of the operation.
    repairing: BTreeMap<u64, Repair>,
    /// The size of all keys and values that clients have sent.
    bytes: usize,
    single: SingleNode,
    stalls_searched_at: Instant,
    /// Scratch space for the reply that is being handled.
    contents: Contents,
    /// Scratch space for a proposal, until the own log has accepted it.
    draft: RecordBuffer,
    /// The writes in that proposal, with their idempotency keys.
    included: Vec<(Slot, Option<OnceId>)>,
    /// Scratch space for a part of a queue.
    queued: Vec<Slot>,
    /// Scratch space for the proposals of another node's batch.
    appended: Vec<Waiting>,
}

impl Paxos {
    /// For a shard that opens. Its ids differ from those of earlier starts.
    pub(crate) fn new(partition_bits: u32, floor: Timestamp, first_id: u64) -> Paxos {
        Paxos {
            promises: Rc::new(RefCell::new(Promises::new(partition_bits, floor))),
            held: HeldAccepts::default(),
            restarts: 0,
            open_offers: OpenOffers::default(),
            wanted: Rc::default(),
            recent: Recent::default(),
            operations: OperationTable::new(WriteId::first_linearizable(first_id)),
            queues: KeyQueues::default(),
            batches: ReadBatches::default(),
            write_batches: WriteBatches::default(),
            reads: 0,
            resends: VecDeque::new(),
            repairing: BTreeMap::new(),
            bytes: 0,
            single: SingleNode::new(floor),
            stalls_searched_at: Instant(0),
            contents: Contents::default(),
            draft: RecordBuffer::default(),
            included: Vec::new(),
            queued: Vec::new(),
            appended: Vec::new(),
        }
    }

    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        let resend = self.resends.front().map(|it| it.due);
        self.operations
            .next_timeout()
            .into_iter()
            .chain(resend)
            .chain(self.batches.next_timeout())
            .chain(self.write_batches.next_timeout())
            .chain(self.open_offers.next_timeout())
            .min()
    }

    /// Whether no client waits for an operation.
    pub(crate) fn is_idle(&self) -> bool {
        self.operations.len() == self.repairing.len()
            && self.batches.followers() + self.write_batches.followers() == 0
    }

    pub(crate) fn late(&self) -> LateRecords {
        LateRecords::new(&self.promises, &self.wanted)
    }

    /// A namespace has a new ID, and its keys have lost their records. Fencing tokens must not fall, so their next versions
    /// must exceed all that this replica has accepted. Every majority contains a replica that has accepted the last one.
    pub(crate) fn retire_versions(&self, clock: Timestamp) {
        // The versions of a proposal lie this far below its ballot.
        self.promises.borrow_mut().retire(Timestamp(clock.0 + u64::from(rounds::RIDERS_MAX)));
    }

    /// Partitions were split this many more times.
    pub(crate) fn split(&self, splits: u32) {
        (0..splits).for_each(|_| self.promises.borrow_mut().split());
    }

    /// A replica has restarted and may have forgotten its promises. To a node that has just started, all replicas
    /// look like that, so operations that lose their majority to it get another round. That round is safe because it
    /// has a new ID and ballot, and therefore counts no earlier reply.
    pub(crate) fn bar(&mut self) {
        self.promises.borrow_mut().bar();
        self.held.void();
        self.restarts += 1;
        for slot in self.operations.occupied() {
            self.operations[slot].has_met_restart = true;
        }
    }

    /// Where the answer of an operation goes, while a client waits for it.
    #[inline]
    pub(crate) fn origin_of(&self, id: u64) -> Option<&Origin> {
        match self.operations.find(id) {
            Some(slot) => self.operations[slot].origin.as_ref(),
            None => self.write_batches.origin_of(id),
        }
    }

    /// Whether operations are in the queue of this key.
    #[inline]
    pub(crate) fn has_proposals(&self, key: KeyToken) -> bool {
        self.queues.contains(key)
    }

    /// Adds an operation to the queue of its key.
    fn join_queue(&mut self, moment: Moment, slot: Slot) {
        if self.queues.join(self.operations[slot].key_token, slot) {
            self.take_turn(moment, slot);
        }
    }

    /// Passes on the clock of a replica, before its reply.
    #[inline]
    pub(crate) fn note_clock<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        sender: Sender,
        id: u64,
        ballot: Timestamp,
    ) {
        if ballot == Timestamp::ZERO && sender.clock.is_none() {
            return;
        }
        let clock = cx.clock_of_promise(sender.clock);
        match self.operations.find(id) {
            Some(slot) => self.operations[slot].machine.note_clock(sender.from.node, ballot, clock),
            None => self.write_batches.note_clock(id, clock),
        }
    }

    /// A replica has replied.
    pub(crate) fn handle_reply<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: NodeId,
        id: u64,
        ballot: Timestamp,
        result: &KeyResult<'_>,
    ) {
        let moment = cx.moment();
        cx.network.peers.replied(moment.now, from, id);
        let Some(slot) = self.operations.find(id) else {
            return self.write_batches.handle_reply(cx, from, id, ballot, result);
        };
        let operation = &mut self.operations[slot];
        match result {
            KeyResult::Shown { purged, want, record } => {
                let record = record.as_ref();
                let is_of_key = record.is_none_or(|record| {
                    record.token == operation.token
                        && record.namespace == operation.namespace
                        && record.key == operation.key()
                });
                if is_of_key && self.contents.read(*purged, record) {
                    let whole = (*want == Want::Full).then_some(record);
                    let size = operation.take_contents(moment, from, ballot, &self.contents, whole);
                    operation.charge(cx, size);
                } else {
                    cx.metrics.borrow_mut().counters.peer_refused += 1;
                    operation.replica_failed(moment, from);
                }
            }
            KeyResult::Conflict(seen) => {
                operation.note(|it| it.add(moment.now, trace::Step::Conflict { node: from.0 }));
                operation.drive(|machine, out| machine.refused(moment, from, ballot, *seen, out));
            }
            // A busy replica may have the late record of a repair, so it does not count as lost.
            KeyResult::Refused(status)
                if *status == Status::BUSY.0
                    && operation.origin.is_none()
                    && from != operation.own => {}
            KeyResult::Refused(status) => {
                operation.has_met_busy |= *status == Status::BUSY.0;
                operation.replica_failed(moment, from);
            }
        }
        self.operations.schedule(slot);
    }

    /// Carries out the last step of an operation: replies to its client, or resumes it.
    fn end<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        forwards: &mut Forwards,
        slot: Slot,
        ended: Ended,
        clients: &mut impl Responder,
    ) {
        self.void_version(cx, slot);
        let operation = &mut self.operations[slot];
        if operation.should_resume(cx, ended) {
            return self.resume(cx, slot);
        }
        if let Some(offered) = operation.offered.take() {
            self.close_offer(cx, slot, offered);
        }
        let operation = &mut self.operations[slot];
        assert!(self.bytes >= operation.request.len(), "its bytes were counted when it began");
        self.bytes -= operation.request.len();
        self.reads -= usize::from(matches!(operation.machine.goal(), Goal::Read));
        if operation.origin.is_none() {
            chosen::answer(cx, self.repairing.remove(&operation.id), operation, ended, clients);
        }
        // What a majority has accepted is kept for the next write of the key.
        if let Some(record) = operation.record(&operation.proposal)
            && operation.machine.is_accepted()
            && operation.until > record.timestamp
        {
            self.recent.keep_record(&record, operation.epoch, operation.until);
        }
        if matches!(operation.machine.goal(), Goal::Write(_, Some(_))) {
            // The timestamps of its record may run ahead of the clock.
            let stamped = operation.proposed_ballot().map_or(cx.wall, |it| it.wall());
            self.single.note_retryable(operation.namespace, stamped.max(cx.wall).as_millis());
        }
        let is_read = matches!(ended, Ended::Read { .. });
        if operation.has_spares && is_read && !operation.machine.needs_records() {
            cx.network.peers.read_ended(cx.now, operation.id, operation.began, &operation.machine);
        }
        let conflicts = operation.machine.conflicts();
        cx.metrics.borrow_mut().counters.cas_conflicts += u64::from(conflicts);
        cx.admission.record_wait(WaitStage::Replicas, cx.now.nanos_since(operation.began));
        if matches!(ended, Ended::NotStarted { is_late: false, .. }) {
            failover::pass_on(cx, forwards, operation);
        }
        answer::answer(cx, operation, ended, clients);
        let key_token = operation.key_token;
        if operation.serves_up_to > 0 && self.queues.has_next(slot) {
            self.serve_queue(cx, slot, ended, clients);
        }
        let next = self.queues.leave(key_token, slot);
        self.operations.remove(slot);
        if let Some(next) = next {
            self.take_turn(cx.moment(), next);
        }
    }

    /// Continues an operation with the present replicas of its key. It gets a new id, so that late replies of
    /// an earlier topology do not count.
    fn resume<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>, slot: Slot) {
        let (topology, operation) = (&cx.network.topology, &mut self.operations[slot]);
        let partition = operation.token.partition(topology.partition_bits());
        operation.machine.resume(cx.moment(), &topology.voters(partition));
        operation.machine.set_expiry(cx.expiry_view());
        (operation.epoch, operation.has_spares, operation.basis) =
            (topology.generation(), false, None);
        (operation.has_met_busy, operation.has_met_restart) = (false, false);
        self.operations.renumber(slot);
        self.operations.finish_steps(slot);
    }

    /// A replica has accepted or refused the proposal.
    pub(crate) fn accepted<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: NodeId,
        id: u64,
        result: WriteResult,
    ) {
        let Some((slot, ballot)) = self.find_proposal(id) else {
            return self.resends.extend(self.write_batches.accepted(cx.now, from, id, result));
        };
        let (moment, operation) = (cx.moment(), &mut self.operations[slot]);
        operation.note(|trace| match result {
            WriteResult::Durable => trace.acked(moment.now, from, true),
            WriteResult::Accepted(_) | WriteResult::Refused(..) => {
                trace.add(moment.now, trace::Step::Refused { node: from.0 });
            }
        });
        if matches!(result, WriteResult::Refused(status, _) if status == Status::BUSY.0)
            && operation.machine.awaits_acceptance(from, ballot)
        {
            return self.resends.push_back(Resend::new(moment.now, operation.id, from, ballot));
        }
        self.operations.drive(slot, |machine, out| match result {
            WriteResult::Durable => machine.accepted(moment, from, ballot, out),
            WriteResult::Refused(status, _) if status == Status::CONDITION_FALSE.0 => {
                machine.refused(moment, from, ballot, ballot, out);
            }
            WriteResult::Accepted(_) | WriteResult::Refused(..) => {
                machine.failed(moment, from, out);
            }
        });
    }

    /// The proposal is visible on this shard, or its log failed.
    pub(crate) fn logged<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        id: u64,
        is_visible: bool,
    ) {
        let must_sync = is_visible && voting::must_sync(cx);
        let Some((_, ballot)) = must_sync.then(|| self.find_proposal(id)).flatten() else {
            // A batch does not wait for a sync.
            return self.count_own_vote(cx, id, is_visible && !must_sync);
        };
        let (shard, lsn) = (cx.store.clone(), cx.store.appended());
        cx.spawn(async move {
            let is_synced = shard.wait_durable(lsn).await.is_ok();
            debug_assert!(!is_synced || shard.durable() >= lsn, "a vote counts when it is durable");
            Done::Paxos(PaxosIo::ProposalSynced { id, ballot, is_synced })
        });
    }

    /// The own log was synced for the proposal with this ballot, or has failed.
    pub(crate) fn stored_here<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        id: u64,
        ballot: Timestamp,
        is_stored: bool,
    ) {
        if self.find_proposal(id).is_some_and(|(_, latest)| latest == ballot) {
            self.count_own_vote(cx, id, is_stored);
        }
    }

    #[inline]
    fn count_own_vote<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        id: u64,
        is_stored: bool,
    ) {
        let result = if is_stored { WriteResult::Durable } else { WriteResult::Accepted(0) };
        self.accepted(cx, cx.network.topology.own(), id, result);
    }

    /// The slot of an operation that has not ended, and the ballot of its latest proposal.
    #[inline]
    fn find_proposal(&self, id: u64) -> Option<(Slot, Timestamp)> {
        let slot = self.operations.find(id)?;
        Some((slot, self.operations[slot].proposed_ballot()?))
    }

    /// A node cannot be reached or has restarted: its earlier replies no longer count.
    pub(crate) fn replica_lost<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        node: NodeId,
    ) {
        let moment = cx.moment();
        self.recent.clear();
        self.batches.hedge_all(moment.now);
        self.write_batches.replica_lost(moment.now, node);
        for slot in self.operations.occupied() {
            self.operations.drive(slot, |machine, out| machine.failed(moment, node, out));
        }
    }

    /// The version was drawn, and a durable ceiling is above it.
    pub(crate) fn balloted(&mut self, id: u64, version: Version, is_drawn: bool) {
        // Otherwise the operation is over, or has drawn another version since.
        if let Some(slot) = self.operations.find(id)
            && self.operations[slot].version == Some(version)
        {
            self.operations.drive(slot, |machine, out| match is_drawn {
                true => machine.balloted(version, out),
                false => machine.not_balloted(out),
            });
        }
    }

    /// The shard was reopened: promises are those of its log, and operations in progress get no replies.
    pub(crate) fn forget_promises<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        let floor = cx.store.floor();
        let bits = cx.map.partition_bits();
        *self.promises.borrow_mut() = Promises::new(bits, floor);
        self.held = HeldAccepts::default();
        self.write_batches.withdraw_unsent(cx.now);
        self.restarts += 1;
        self.single = SingleNode::new(floor);
        cx.expiry_horizon = Horizon::default();
        self.recent.clear();
    }
}

impl PaxosIo {
    /// Attributes the wait to its request, and continues the operation.
    #[inline]
    pub(crate) fn finish<D: Disk, R: Runtime>(
        self,
        cx: &mut Context<D, R>,
        paxos: &mut Paxos,
        replica: &Replica,
    ) {
        match self {
            Self::KeyRead(query, found) => {
                if query.from.is_none() {
                    cx.timings.waited(paxos.origin_of(query.id), Stage::Disk);
                }
                let found = found.as_ref().map(|it| it.as_ref().map(Record::as_ref));
                paxos.read_done(cx, replica, query, found);
            }
            Self::KeyBalloted { id, version, is_drawn } => {
                cx.timings.waited(paxos.origin_of(id), Stage::LogSync);
                paxos.balloted(id, version, is_drawn);
            }
            Self::ProposalSynced { id, ballot, is_synced } => {
                cx.timings.waited(paxos.origin_of(id), Stage::LogSync);
                paxos.stored_here(cx, id, ballot, is_synced);
            }
            Self::AcceptSynced { from, id, synced } => match synced {
                Ok(()) => cx.network.answer_write(from, id, WriteResult::Durable),
                Err(error) => cx.refuse_write(from, id, &error),
            },
            Self::CeilingSynced { id, is_synced } => {
                cx.timings.waited(paxos.origin_of(id), Stage::LogSync);
                paxos.write_batches.ceiling_synced(cx.now, id, is_synced);
            }
            Self::OfferRead(offer, stored) => paxos.offer_read(cx, &offer, stored),
            Self::OpenOfferRead { version, is_replaced } => {
                paxos.open_offer_read(cx.now, version, is_replaced)
            }
        }
    }
}
