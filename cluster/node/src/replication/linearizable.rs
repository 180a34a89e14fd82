//! Keys of linearizable namespaces: this shard as a proposer, and as an acceptor for other proposers.
//!
//! ```text
//! get, put, del -> the first healthy replica -> KeyOp -> KeyAsk, KeyAccept -> replicas, itself included
//!                                                  <- KeySaid, WriteDone
//!                                         -> reply
//! KeyAsk     -> promise, ceiling, what the key holds   -> KeySaid
//! KeyAccept  -> the promise still holds -> the log     -> WriteDone, when it is durable
//! begin.rs      starts an operation
//! steps.rs      carries out its steps
//! answer.rs     replies to the client
//! serve.rs      replies to other proposers
//! held.rs       holds an ACCEPT until the ASK before it has finished
//! single.rs     bypasses the protocol on a single node
//! late.rs       records that arrive by catch-up, repair and rebuild
//! ```
//!
//! Invariant: steps are carried out at the end of the loop iteration, where replies find their connection.
//! A version that was drawn ends as a record or as a void, whatever becomes of its operation. Without a
//! majority of replicas an operation is refused by its deadline; what waits is bounded in number and bytes.
//! `annulus_cluster::linearizable` has the protocol and why it is correct.

pub(crate) mod answer;
pub(crate) mod begin;
pub(super) mod held;
pub(crate) mod serve;
pub(super) mod single;
pub(crate) mod steps;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::coordinator::Moment;
use annulus_cluster::linearizable::{
    Ended, Goal, Head, Kept, KeyOp, Promises, Recent, Step, Version, value,
};
use annulus_cluster::message::{KeyRequest, KeyResult, Want, WriteResult};
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, Record, RecordRef, Timestamp, Token};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Charge, Purpose};
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::context::admission::WaitStage;
use crate::context::answer::{Origin, Responder};
use crate::context::done::{Done, KeyRead};
use crate::context::late::{LateRecords, RepairQueue};
use crate::context::memory::UNCHARGED_VALUE_SIZE;
use crate::context::trace::{self, Subject, Trace};
use crate::replication::ids::WriteId;
use crate::replication::linearizable::held::{Accept, HeldAccept, HeldAccepts};
use crate::replication::linearizable::serve::{Contents, LocalReply};
use crate::replication::linearizable::single::SingleNode;

/// For how long after its start an operation is resumed while its partition moves or a replica is busy, in nanoseconds.
const RESUMING_NANOS_MAX: u64 = 3_000_000_000;
/// Pause before a proposal is sent again to a replica that was busy, in nanoseconds.
const RESEND_NANOS: u64 = 25_000_000;

/// A put or delete.
#[derive(Debug)]
struct Write {
    /// The stored value; `None` to delete.
    value: Option<Vec<u8>>,
    expiry_ms: u64,
}

/// One operation.
#[derive(Debug)]
struct Operation {
    machine: KeyOp,
    /// `None` for repairs.
    origin: Option<Origin>,
    token: Token,
    namespace: NamespaceId,
    key: Vec<u8>,
    write: Option<Write>,
    version_only: bool,
    /// The topology generation that gave its replicas.
    epoch: u32,
    /// Every write up to this timestamp was here before anything was read.
    as_of: Timestamp,
    /// The version that was drawn and not used.
    version: Option<Version>,
    /// The proposed record.
    record: Option<Record>,
    /// With this record, replicas promise this proposer's ballots up to this timestamp.
    until: Timestamp,
    /// Full records that replicas returned for it.
    whole: BTreeMap<NodeId, Option<Record>>,
    /// The memory of those records, including the ones that are still to come.
    whole_memory: Charge,
    bytes: usize,
    began: Instant,
    /// Its key in `timers`.
    due: Instant,
    trace: Option<Box<Trace>>,
    /// The error of the own log, if it was full or busy.
    log_refusal: Option<Error>,
    /// A replica or the own log was busy in the current round.
    has_met_busy: bool,
    /// A replica began a boot epoch in the current round, so its vote was discarded although it can vote again.
    has_met_restart: bool,
}

/// A key under repair.
struct Repair {
    namespace: NamespaceId,
    key: Vec<u8>,
    /// Of its late record. Each replica will probably return as many bytes.
    value_size: usize,
}

/// A proposal that a busy replica has refused. A new round would write it to the own log again.
struct Resend {
    due: Instant,
    id: u64,
    to: NodeId,
    ballot: Timestamp,
}

impl Operation {
    /// Keeps an error of the own log that tells the client more than a missing majority would.
    fn note_log_error(&mut self, error: Error) {
        self.has_met_busy |= matches!(error, Error::Busy { .. });
        self.log_refusal =
            matches!(error, Error::Full { .. } | Error::Busy { .. }).then_some(error);
    }

    /// Drops a large value that the operation neither returns nor proposes, so that it holds no memory while it waits.
    fn needed_part(&self, record: Record) -> Record {
        let is_returned = self.machine.goal() == Goal::Read && !self.version_only;
        if record.value.len() <= UNCHARGED_VALUE_SIZE || is_returned || self.machine.needs_records()
        {
            return record;
        }
        let record = value::with_header(&record.as_ref()).unwrap_or(record);
        value::without_value(&record.as_ref(), &mut Vec::new()).to_owned()
    }

    /// Whether a client's operation may have failed only because a replica is busy or has restarted, or because its
    /// partition moves: its topology is outdated, a replica has another one, or a new replica does not vote yet.
    fn should_resume<D: Disk, R: Runtime>(&self, cx: &Context<D, R>, ended: Ended) -> bool {
        if !self.machine.is_resumable() || self.origin.is_none() {
            return false;
        }
        let topology = &cx.network.topology;
        let partition = self.token.partition(topology.partition_bits());
        let is_recent = cx.now.nanos_since(self.began) < RESUMING_NANOS_MAX;
        let is_moving = topology.other_replicas(partition).is_some()
            && self.machine.has_failed_replicas()
            && is_recent;
        // A client cannot simply repeat a write with an unknown outcome, so that one waits until its deadline.
        let is_busy = self.has_met_busy && (is_recent || matches!(ended, Ended::MayBeApplied(_)));
        (is_moving || is_busy || self.has_met_restart || self.epoch != topology.generation())
            && topology.is_replica_of(partition, topology.own())
    }
}

/// An operation that is about to begin.
struct Begun {
    token: Token,
    namespace: NamespaceId,
    key: Vec<u8>,
    goal: Goal,
    write: Option<Write>,
    needed: usize,
}

/// The proposer and acceptor state of a shard.
pub(crate) struct Keys {
    promises: Rc<RefCell<Promises>>,
    held: HeldAccepts,
    wanted: Rc<RefCell<RepairQueue>>,
    recent: Recent,
    operations: BTreeMap<u64, Operation>,
    queues: BTreeMap<Token, VecDeque<u64>>,
    /// Operations that wait behind another one in `queues`.
    queued: usize,
    timers: BTreeSet<(Instant, u64)>,
    /// In the order in which they are due; at most one for each operation and replica.
    resends: VecDeque<Resend>,
    repairing: BTreeMap<u64, Repair>,
    /// Steps to carry out at the end of the loop iteration.
    steps: Vec<(u64, Step)>,
    bytes: usize,
    next_id: u64,
    single: SingleNode,
}

impl Keys {
    /// For a shard that opens. Its ids differ from those of earlier starts.
    pub(super) fn new(partition_bits: u32, floor: Timestamp, first_id: u64) -> Keys {
        Keys {
            promises: Rc::new(RefCell::new(Promises::new(partition_bits, floor))),
            held: HeldAccepts::default(),
            wanted: Rc::default(),
            recent: Recent::default(),
            operations: BTreeMap::new(),
            queues: BTreeMap::new(),
            queued: 0,
            timers: BTreeSet::new(),
            resends: VecDeque::new(),
            repairing: BTreeMap::new(),
            steps: Vec::new(),
            bytes: 0,
            next_id: WriteId::first_linearizable(first_id),
            single: SingleNode::new(floor),
        }
    }

    pub(super) fn next_timeout(&self) -> Option<Instant> {
        let resend = self.resends.front().map(|it| it.due);
        self.timers.first().map(|(due, _)| *due).into_iter().chain(resend).min()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.operations.values().all(|operation| operation.origin.is_none())
    }

    pub(super) fn late(&self) -> LateRecords {
        LateRecords::new(&self.promises, &self.wanted)
    }

    /// Partitions were split this many more times.
    pub(super) fn split(&self, splits: u32) {
        (0..splits).for_each(|_| self.promises.borrow_mut().split());
    }

    /// A replica has restarted and may have forgotten its promises. To a node that has just started, all replicas
    /// look like that, so operations that lose their majority to it get another round. That round is safe because it
    /// has a new ID and ballot, and therefore counts no earlier reply.
    pub(super) fn bar(&mut self) {
        self.promises.borrow_mut().bar();
        self.held.void();
        self.operations.values_mut().for_each(|it| it.has_met_restart = true);
    }

    /// Where the answer of an operation goes, while a client waits for it.
    pub(crate) fn origin_of(&self, id: u64) -> Option<&Origin> {
        self.operations.get(&id)?.origin.as_ref()
    }

    /// Whether operations are in the queue of this token.
    #[inline]
    pub(crate) fn has_proposals(&self, token: Token) -> bool {
        self.queues.contains_key(&token)
    }

    /// Adds an operation to the queue of its key.
    fn join_queue(&mut self, moment: Moment, id: u64) {
        // An earlier step has ended the operation.
        let Some(operation) = self.operations.get(&id) else { return };
        let token = operation.token;
        let queue = self.queues.entry(token).or_default();
        queue.push_back(id);
        if queue.len() == 1 {
            self.take_turn(moment, token);
        } else {
            self.queued += 1;
        }
    }

    /// Starts the first operation in a key's queue, with what its predecessor left in `recent`.
    fn take_turn(&mut self, moment: Moment, token: Token) {
        let first = self.queues.get(&token).and_then(VecDeque::front).copied();
        let id = first.expect("a key's queue is never empty");
        debug_assert!(
            self.operations.contains_key(&id),
            "an operation leaves the queue as it ends"
        );
        let Some(operation) = self.operations.get(&id) else { return };
        let key = (operation.namespace, operation.key.as_slice());
        let kept = self.recent.take(token, key, operation.epoch);
        self.drive(id, |machine, out| machine.begin_after_queue(moment, kept, out));
    }

    /// Keeps what a majority has accepted, for the next write of the key.
    fn keep(&mut self, operation: &Operation) {
        if let Some(record) = &operation.record
            && operation.machine.is_accepted()
            && operation.until > record.timestamp
        {
            let record = record.as_ref();
            let (head, memory) = (Head::of(&record), value::memory_of(&record));
            let kept = Kept { until: operation.until, head, memory };
            let key = (operation.namespace, operation.key.as_slice());
            self.recent.keep(operation.token, key, operation.epoch, kept);
        }
    }

    /// Adds a step to the operation's trace, if the client wants one.
    fn note(&mut self, id: u64, note: impl FnOnce(&mut Trace)) {
        if let Some(operation) = self.operations.get_mut(&id)
            && let Some(trace) = &mut operation.trace
        {
            note(trace);
        }
    }

    /// Passes an event to an operation's state machine.
    fn drive<T>(
        &mut self,
        id: u64,
        handle: impl FnOnce(&mut KeyOp, &mut Vec<Step>) -> T,
    ) -> Option<T> {
        let operation = self.operations.get_mut(&id)?;
        let mut out = Vec::new();
        let result = handle(&mut operation.machine, &mut out);
        self.steps.extend(out.into_iter().map(|step| (id, step)));
        let due = operation.machine.next_timeout();
        if due != operation.due {
            self.timers.remove(&(operation.due, id));
            self.timers.insert((due, id));
            operation.due = due;
        }
        Some(result)
    }
}

impl Keys {
    /// A proposer's request; `from` is `None` for this shard's own operation `id`.
    pub(in crate::replication) fn handle_request<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: Option<PeerShard>,
        id: u64,
        epoch: u32,
        request: &KeyRequest<'_>,
    ) {
        let (promises, held) = (&self.promises, &mut self.held);
        if let Some(reply) = serve::handle_request(cx, promises, held, from, id, epoch, request) {
            self.handle_local_reply(cx, id, request.ballot, reply);
        }
    }

    /// A key was read for a proposer.
    pub(crate) fn read_done<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, read: KeyRead) {
        let (id, token, ballot) = (read.id, read.token, read.ballot);
        if let Some(reply) = serve::read_done(cx, &self.promises, read) {
            self.handle_local_reply(cx, id, ballot, reply);
        }
        for HeldAccept { accept, record, is_void } in self.held.release(token, ballot) {
            if is_void {
                serve::refuse_ballot(cx, accept.request);
            } else {
                serve::accept(cx, &self.promises, accept, &record.as_ref());
            }
        }
    }

    /// Another proposer requests that this replica accepts a record.
    pub(in crate::replication) fn handle_accept<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        accept: Accept,
        record: &RecordRef<'_>,
    ) {
        if !self.held.hold(accept, record) {
            serve::accept(cx, &self.promises, accept, record);
        }
    }

    /// This shard has replied to its own proposer.
    fn handle_local_reply<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        id: u64,
        ballot: Timestamp,
        reply: LocalReply,
    ) {
        let own = cx.network.topology.own();
        match reply {
            LocalReply::Contents(contents, record) => {
                self.take_contents(cx, own, id, ballot, contents, Some(record));
            }
            LocalReply::Conflict(seen) => {
                self.promised_to_another(cx.moment(), own, id, ballot, seen)
            }
            LocalReply::Refused(status) => {
                self.handle_reply(cx, own, id, ballot, &KeyResult::Refused(status))
            }
        }
    }

    /// A replica has replied.
    pub(in crate::replication) fn handle_reply<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: NodeId,
        id: u64,
        ballot: Timestamp,
        result: &KeyResult<'_>,
    ) {
        let moment = cx.moment();
        match result {
            KeyResult::Shown { purged, want, record } => {
                // A late reply to an operation that has ended.
                let Some(operation) = self.operations.get(&id) else { return };
                let is_of_key = record.is_none_or(|record| {
                    record.token == operation.token
                        && record.namespace == operation.namespace
                        && record.key == operation.key.as_slice()
                        && value::is_valid(&record)
                });
                if !is_of_key {
                    cx.metrics.borrow_mut().counters.peer_refused += 1;
                    return self.replica_failed(cx, from, id);
                }
                let accepted = serve::contents_of(*purged, record.as_ref());
                let whole = (*want == Want::Full).then(|| record.map(|record| record.to_owned()));
                self.take_contents(cx, from, id, ballot, accepted, whole);
            }
            KeyResult::Conflict(seen) => {
                self.promised_to_another(moment, from, id, ballot, *seen);
            }
            KeyResult::Refused(status) => {
                if let Some(operation) = self.operations.get_mut(&id) {
                    operation.has_met_busy |= *status == Status::BUSY.0;
                }
                self.replica_failed(cx, from, id);
            }
        }
    }

    fn promised_to_another(
        &mut self,
        moment: Moment,
        from: NodeId,
        id: u64,
        ballot: Timestamp,
        seen: Timestamp,
    ) {
        self.note(id, |trace| trace.add(moment.now, trace::Step::Conflict { node: from.0 }));
        self.drive(id, |machine, out| machine.refused(moment, from, ballot, seen, out));
    }

    pub(super) fn end<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        id: u64,
        ended: Ended,
        clients: &mut impl Responder,
    ) {
        self.void_version(cx, id);
        let moment = cx.moment();
        // It has ended already, or was resumed under another ID.
        let Some(operation) = self.operations.remove(&id) else { return };
        self.timers.remove(&(operation.due, id));
        if operation.should_resume(cx, ended) {
            return self.resume(cx, id, operation);
        }
        assert!(operation.version.is_none(), "a drawn version ends as a record or as a void");
        assert!(self.bytes >= operation.bytes, "its bytes were counted when it began");
        self.repairing.remove(&id);
        self.bytes -= operation.bytes;
        self.keep(&operation);
        if operation.record.is_some() && !operation.machine.is_accepted() {
            self.single.note_undecided(cx.store.appended());
        }
        if matches!(operation.machine.goal(), Goal::Write(_, Some(_))) {
            // The timestamps of its record may run ahead of the clock.
            let stamped = operation.record.as_ref().map_or(cx.wall, |it| it.timestamp.wall());
            self.single.note_retryable(operation.namespace, stamped.max(cx.wall).as_millis());
        }
        if let Some(queue) = self.queues.get_mut(&operation.token) {
            let was_first = queue.front() == Some(&id);
            let behind_before = queue.len() - 1;
            queue.retain(|other| *other != id);
            self.queued -= behind_before - queue.len().saturating_sub(1);
            if queue.is_empty() {
                self.queues.remove(&operation.token);
            } else if was_first {
                self.take_turn(moment, operation.token);
            }
        }
        let conflicts = operation.machine.conflicts();
        cx.metrics.borrow_mut().counters.cas_conflicts += u64::from(conflicts);
        cx.admission.record_wait(WaitStage::Replicas, cx.now.nanos_since(operation.began));
        answer::answer(cx, operation, ended, clients);
    }

    /// Continues an operation with the present replicas of its key. It gets a new id, so that late replies of
    /// an earlier topology do not count.
    fn resume<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        id: u64,
        mut operation: Operation,
    ) {
        let topology = &cx.network.topology;
        let partition = operation.token.partition(topology.partition_bits());
        operation.machine.resume(cx.moment(), &topology.voters(partition));
        operation.epoch = topology.generation();
        (operation.has_met_busy, operation.has_met_restart) = (false, false);
        operation.due = operation.machine.next_timeout();
        self.next_id += 1;
        let queue = self.queues.get_mut(&operation.token);
        if let Some(place) = queue.and_then(|queue| queue.iter_mut().find(|it| **it == id)) {
            *place = self.next_id;
        }
        self.timers.insert((operation.due, self.next_id));
        let replaced = self.operations.insert(self.next_id, operation);
        assert!(replaced.is_none(), "an operation ID is used once");
    }

    /// A replica has replied with what it holds and the recent writes that the record remembers.
    fn take_contents<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: NodeId,
        id: u64,
        ballot: Timestamp,
        Contents { accepted, memory }: Contents,
        whole: Option<Option<Record>>,
    ) {
        let moment = cx.moment();
        let what = if whole.is_some() { Subject::Record } else { Subject::Head };
        let found = Some(accepted.head.is_some());
        self.note(id, |trace| trace.replied(moment.now, from, what, Timestamp::ZERO, found));
        let accepted = (accepted, memory, whole.is_some());
        let is_new = self
            .drive(id, |machine, out| machine.handle_reply(moment, from, ballot, accepted, out));
        if let (Some(true), Some(whole), Some(operation)) =
            (is_new, whole, self.operations.get_mut(&id))
        {
            let whole = whole.map(|record| operation.needed_part(record));
            let size = whole.as_ref().map_or(0, |record| record.value.len());
            if size > UNCHARGED_VALUE_SIZE {
                let partition = operation.token.partition(cx.map.partition_bits());
                let bytes = size * cx.network.topology.replicas(partition).len();
                let memory = &mut operation.whole_memory;
                memory.set(cx.memory(), Purpose::Values, bytes.max(memory.bytes()));
            }
            operation.whole.insert(from, whole);
        }
    }

    /// A replica has accepted or refused the proposal.
    pub(super) fn accepted<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: NodeId,
        id: u64,
        result: WriteResult,
    ) {
        let moment = cx.moment();
        // The operation has ended meanwhile.
        let Some(ballot) = self.proposed_ballot(id) else { return };
        self.note(id, |trace| match result {
            WriteResult::Durable => trace.acked(moment.now, from, true),
            WriteResult::Accepted(_) | WriteResult::Refused(..) => {
                trace.add(moment.now, trace::Step::Refused { node: from.0 });
            }
        });
        if matches!(result, WriteResult::Refused(status, _) if status == Status::BUSY.0)
            && self.awaits_acceptance(id, from, ballot)
        {
            let due = moment.now.after_nanos(RESEND_NANOS);
            return self.resends.push_back(Resend { due, id, to: from, ballot });
        }
        self.drive(id, |machine, out| match result {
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
        // The operation has ended meanwhile.
        let Some(ballot) = self.proposed_ballot(id) else { return };
        if !is_visible || !serve::must_sync(cx) {
            return self.stored_here(cx, id, ballot, is_visible);
        }
        let (shard, lsn) = (cx.store.clone(), cx.store.appended());
        cx.spawn(async move {
            let is_synced = shard.wait_durable(lsn).await.is_ok();
            debug_assert!(!is_synced || shard.durable() >= lsn, "a vote counts when it is durable");
            Done::ProposalSynced { id, ballot, is_synced }
        });
    }

    /// Counts this shard's own vote for the proposal with this ballot.
    pub(crate) fn stored_here<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        id: u64,
        ballot: Timestamp,
        is_stored: bool,
    ) {
        if self.proposed_ballot(id) == Some(ballot) {
            let own = cx.network.topology.own();
            let result = if is_stored { WriteResult::Durable } else { WriteResult::Accepted(0) };
            self.accepted(cx, own, id, result);
        }
    }

    fn awaits_acceptance(&self, id: u64, from: NodeId, ballot: Timestamp) -> bool {
        self.operations.get(&id).is_some_and(|it| it.machine.awaits_acceptance(from, ballot))
    }

    /// The ballot of the operation's latest proposal.
    fn proposed_ballot(&self, id: u64) -> Option<Timestamp> {
        Some(self.operations.get(&id)?.record.as_ref()?.timestamp)
    }

    /// A node cannot be reached or has restarted: its earlier replies no longer count.
    pub(super) fn replica_lost<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        node: NodeId,
    ) {
        let moment = cx.moment();
        self.recent.clear();
        let ids: Vec<u64> = self.operations.keys().copied().collect();
        for id in ids {
            self.drive(id, |machine, out| machine.failed(moment, node, out));
        }
    }

    /// The version was drawn, and a durable ceiling is above it.
    pub(crate) fn balloted(&mut self, id: u64, version: Version, is_drawn: bool) {
        match self.operations.get(&id).and_then(|operation| operation.version) {
            // Another version was drawn since, or the operation is over.
            drawn if drawn != Some(version) => {}
            _ if is_drawn => {
                self.drive(id, |machine, out| machine.balloted(version, out));
            }
            _ => {
                self.drive(id, |machine, out| machine.not_balloted(out));
            }
        }
    }

    /// The shard was reopened: promises are those of its log, and operations in progress get no replies.
    pub(super) fn forget_promises<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        let floor = cx.store.floor();
        let bits = cx.map.partition_bits();
        *self.promises.borrow_mut() = Promises::new(bits, floor);
        self.held = HeldAccepts::default();
        self.single = SingleNode::new(floor);
        self.recent.clear();
    }
}
