//! The state of one operation on a linearizable key: the request, the state machine, and the records that it needs.
//!
//! Invariant: [`Operation::clear`] leaves nothing of an operation but small empty buffers, and fields that the next
//! operation in the slot overwrites when it begins.

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::Basis;
use annulus_cluster::coordinator::Moment;
use annulus_cluster::internal::KeyToken;
use annulus_cluster::internal::starts_too_early;
use annulus_cluster::linearizable::{
    Contents, Ended, Expect, Goal, KeyOp, Memory, Step, Version, value,
};
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::model::{
    Instant, Kind, NamespaceId, RecordRef, Timestamp, Token, Value, WallMicros,
};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Charge, Purpose};
use annulus_net::wire::fields::Ttl;
use smallvec::SmallVec;

use crate::accounting::trace::{self, Subject, Trace};
use crate::context::Context;
use crate::context::memory::UNCHARGED_VALUE_SIZE;
use crate::delivery::answer::Origin;
use crate::timeouts::RESUMING_NANOS_MAX;

/// Largest buffer that is kept for the next operation, in bytes.
const BUFFER_SIZE_MAX: usize = 2 << 10;

/// A put or delete.
#[derive(Clone, Copy, Debug)]
pub(super) struct Write {
    pub(super) is_put: bool,
    pub(super) expiry: Expiry,
}

/// When the value of a write expires.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Expiry {
    /// In milliseconds since 2024-01-01; 0 is never.
    pub(super) at_ms: u64,
    /// The TTL that ends then, if the write starts one; otherwise 0.
    pub(super) ttl_ms: u64,
}

impl Expiry {
    /// When the TTL starts, if the write starts one.
    #[inline]
    pub(super) fn start(self) -> Option<WallMicros> {
        (self.ttl_ms > 0).then(|| WallMicros((self.at_ms - self.ttl_ms).saturating_mul(1000)))
    }

    /// Starts a new TTL at the time that the replicas agree on, if that is later. Returns false if that time is needed
    /// and unknown.
    #[inline]
    #[must_use]
    pub(super) fn confirm(&mut self, agreed: Option<WallMicros>) -> bool {
        let Some(start) = self.start() else { return true };
        if let Some(agreed) = agreed.filter(|it| starts_too_early(start, *it)) {
            self.at_ms = agreed.as_millis() + self.ttl_ms;
        }
        agreed.is_some()
    }

    /// For a request to another replica, which starts a new TTL by its own clock.
    pub(super) fn to_ttl(self) -> Ttl {
        match self {
            Expiry { at_ms: 0, .. } => Ttl::Never,
            Expiry { at_ms, ttl_ms: 0 } => Ttl::At(at_ms),
            Expiry { ttl_ms, .. } => Ttl::Millis(ttl_ms),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct RecordFields {
    kind: Kind,
    incarnation: u32,
    version: Version,
    expiry_ms: u64,
}

/// A record of the operation's key, or none.
#[derive(Debug, Default)]
pub(super) struct RecordBuffer {
    fields: Option<RecordFields>,
    value: Vec<u8>,
}

/// How a write is computed. To its state machine, it has no condition.
#[derive(Clone, Copy, Debug)]
pub(super) enum Derived {
    Add(Increment),
    /// A port has computed the value for a record that meets this condition.
    Changes(Expect),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Increment {
    /// As in the request.
    pub(super) delta: [u8; 8],
    /// Applies if the key has no live value.
    pub(super) expiry: Expiry,
    /// The last result, and whether the last value that gave none was an integer.
    pub(super) sum: i64,
    pub(super) has_overflowed: bool,
    /// The client can repeat it, so the key must remember the result.
    pub(super) is_repeatable: bool,
}

/// A proposal that includes a write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Inclusion {
    pub(super) proposal: Version,
    /// The version of the write itself.
    pub(super) version: Version,
    /// The result of an ADD.
    pub(super) sum: Option<i64>,
}

impl RecordBuffer {
    #[inline]
    fn set(&mut self, record: Option<&RecordRef<'_>>) {
        self.value.clear();
        self.fields = record.map(|record| {
            record.value.copy_to(&mut self.value);
            let RecordRef { kind, incarnation, expiry_ms, .. } = *record;
            RecordFields { kind, incarnation, version: record.version(), expiry_ms }
        });
    }

    #[inline]
    pub(super) fn clear(&mut self) {
        self.fields = None;
        recycle(&mut self.value);
    }
}

#[inline]
fn recycle(buffer: &mut Vec<u8>) {
    buffer.clear();
    if buffer.capacity() > BUFFER_SIZE_MAX {
        *buffer = Vec::new();
    }
}

/// One operation, or the buffers that the previous one has left in its slot.
#[derive(Debug)]
pub(super) struct Operation {
    pub(super) id: u64,
    pub(super) machine: KeyOp,
    /// What the machine has requested, of which `steps_done` have been taken.
    steps: Vec<Step>,
    steps_done: usize,
    /// It is in the list of operations that have steps, or its steps are being carried out.
    pub(super) is_ready: bool,
    /// The time of its timer.
    pub(super) due: Option<Instant>,
    /// `None` for repairs.
    pub(super) origin: Option<Origin>,
    pub(super) own: NodeId,
    pub(super) token: Token,
    pub(super) key_token: KeyToken,
    pub(super) namespace: NamespaceId,
    /// The key, followed by the client's value.
    pub(super) request: Vec<u8>,
    pub(super) key_size: usize,
    pub(super) write: Option<Write>,
    pub(super) derived: Option<Derived>,
    /// The short value that the previous write of the key has left.
    pub(super) kept_value: Option<SmallVec<u8, 24>>,
    /// Operations with greater IDs have arrived too late for its round; 0 until it is the first in its queue.
    pub(super) serves_up_to: u64,
    /// The same for its last ASK, whose replies carry the clocks of the replicas; 0 if it has sent none.
    pub(super) clocks_up_to: u64,
    /// Its proposal that has riders.
    pub(super) shared: Option<Version>,
    pub(super) inclusions: SmallVec<Inclusion, 1>,
    /// A later write has taken its turn, which happens at most once.
    pub(super) is_overtaken: bool,
    pub(super) version_only: bool,
    /// A read that began with a bare majority.
    pub(super) has_spares: bool,
    /// The topology generation that gave its replicas.
    pub(super) epoch: u32,
    /// For a read: every write up to this timestamp was here before anything was read.
    pub(super) as_of: Timestamp,
    /// `None` if the other replicas must read the key in this round.
    pub(super) basis: Option<Basis>,
    /// The shard's count of finished disk reads when the operation last checked for a stall.
    pub(super) reads_done: u64,
    pub(super) began: Instant,
    pub(super) trace: Option<Box<Trace>>,
    /// The version that was drawn and not used.
    pub(super) version: Option<Version>,
    /// The version under which a batch has offered the write, if the own log lacks that record.
    pub(super) offered: Option<Version>,
    /// The latest proposal that is in the own log.
    pub(super) proposal: RecordBuffer,
    /// With the proposal, replicas promise this proposer's ballots up to this timestamp.
    pub(super) until: Timestamp,
    /// The full records that this replica and the others returned, if the operation may need them.
    own_record: RecordBuffer,
    /// Otherwise only the header of the own record was kept.
    has_own_value: bool,
    other_records: Vec<(NodeId, RecordBuffer)>,
    /// The memory of those records, including the ones that are still to come.
    records_memory: Charge,
    /// The error of the own log, if it was full or busy.
    pub(super) log_refusal: Option<Box<Error>>,
    /// A replica or the own log was busy in the current round.
    pub(super) has_met_busy: bool,
    /// A replica began a boot epoch in the current round, so its vote was discarded although it can vote again.
    pub(super) has_met_restart: bool,
    /// The own replica could not read the key from its disk.
    pub(super) has_read_failed: bool,
}

impl Operation {
    /// The contents of a new slot.
    pub(super) fn vacant() -> Operation {
        let own = NodeId(0);
        Operation {
            id: 0,
            machine: KeyOp::new(own, &[[own]], Goal::Read, 0, Instant(0), 0),
            steps: Vec::new(),
            steps_done: 0,
            is_ready: false,
            due: None,
            origin: None,
            own,
            token: Token::MIN,
            key_token: KeyToken::new(Token::MIN, NamespaceId(0), &[]),
            namespace: NamespaceId(0),
            request: Vec::new(),
            key_size: 0,
            write: None,
            derived: None,
            kept_value: None,
            serves_up_to: 0,
            clocks_up_to: 0,
            shared: None,
            inclusions: SmallVec::new(),
            is_overtaken: false,
            version_only: false,
            has_spares: false,
            epoch: 0,
            as_of: Timestamp::ZERO,
            basis: None,
            reads_done: 0,
            began: Instant(0),
            trace: None,
            version: None,
            offered: None,
            proposal: RecordBuffer::default(),
            until: Timestamp::ZERO,
            own_record: RecordBuffer::default(),
            has_own_value: false,
            other_records: Vec::new(),
            records_memory: Charge::default(),
            log_refusal: None,
            has_met_busy: false,
            has_met_restart: false,
            has_read_failed: false,
        }
    }

    /// The operation has ended.
    pub(super) fn clear(&mut self) {
        assert!(
            self.version.or(self.offered).is_none(),
            "a drawn version ends as a record or as a void"
        );
        debug_assert!(self.origin.is_none() && !self.has_steps(), "its end is its last step");
        (self.is_ready, self.due, self.trace, self.log_refusal) = (false, None, None, None);
        (self.has_met_busy, self.has_met_restart, self.has_read_failed) = (false, false, false);
        (self.serves_up_to, self.shared, self.is_overtaken) = (0, None, false);
        self.clocks_up_to = 0;
        self.inclusions = SmallVec::new();
        recycle(&mut self.request);
        self.proposal.clear();
        self.own_record.clear();
        self.other_records.clear();
        self.records_memory = Charge::default();
    }

    #[inline]
    pub(super) fn key(&self) -> &[u8] {
        &self.request[..self.key_size]
    }

    /// The value to write.
    #[inline]
    pub(super) fn value(&self) -> &[u8] {
        &self.request[self.key_size..]
    }

    /// Whether it is the read before a recomputed write, which reads the key again.
    pub(super) fn precedes_write(&self) -> bool {
        self.write.is_none() && self.origin.as_ref().is_some_and(Origin::is_recomputed)
    }

    /// Passes an event to the state machine. Outside of its own steps, the operation must be scheduled afterwards.
    #[inline]
    pub(super) fn drive(&mut self, handle: impl FnOnce(&mut KeyOp, &mut Vec<Step>)) {
        handle(&mut self.machine, &mut self.steps);
    }

    #[inline]
    pub(super) fn has_steps(&self) -> bool {
        !self.steps.is_empty()
    }

    /// Removes and returns the oldest step, if it is a wanted one.
    #[inline]
    pub(super) fn pop_step_if(&mut self, is_wanted: impl FnOnce(&Step) -> bool) -> Option<Step> {
        let step = *self.steps.get(self.steps_done).filter(|step| is_wanted(step))?;
        self.steps_done += 1;
        if self.steps_done == self.steps.len() {
            self.steps.clear();
            self.steps_done = 0;
        }
        Some(step)
    }

    /// Adds a step to the trace, if the client wants one.
    #[inline]
    pub(super) fn note(&mut self, note: impl FnOnce(&mut Trace)) {
        if let Some(trace) = &mut self.trace {
            note(trace);
        }
    }

    /// The record in a buffer, with this operation's key.
    #[inline]
    pub(super) fn record<'a>(&'a self, buffer: &'a RecordBuffer) -> Option<RecordRef<'a>> {
        let RecordFields { kind, incarnation, version: (timestamp, dot), expiry_ms } =
            buffer.fields?;
        let (token, namespace, key) = (self.token, self.namespace, self.key());
        let value = Value::Whole(&buffer.value);
        Some(RecordRef {
            token,
            namespace,
            incarnation,
            kind,
            dot,
            timestamp,
            expiry_ms,
            key,
            value,
        })
    }

    /// The ballot of the latest proposal.
    #[inline]
    pub(super) fn proposed_ballot(&self) -> Option<Timestamp> {
        self.proposal.fields.as_ref().map(|fields| fields.version.0)
    }

    /// The full record that a replica has returned last, if it has one.
    #[inline]
    pub(super) fn returned_by(&self, node: NodeId) -> Option<RecordRef<'_>> {
        if node == self.own {
            return self.record(&self.own_record);
        }
        self.record(&self.other_records.iter().find(|(from, _)| *from == node)?.1)
    }

    /// Whether that record includes the client's value.
    pub(super) fn has_value_of(&self, node: NodeId) -> bool {
        if node == self.own { self.has_own_value } else { self.machine.needs_records() }
    }

    /// A write without a condition needs no record, unless it has to propose that record again.
    #[inline]
    fn keeps_record_of(&self, node: NodeId) -> bool {
        let is_blind =
            self.derived.is_none() && matches!(self.machine.goal(), Goal::Write(Expect::Always, _));
        self.machine.needs_records() || (node == self.own && !is_blind)
    }

    /// If it was kept: the chosen record with which the operation has ended, and whether that includes the value. It is the
    /// proposal, or else the record of the replica `from`.
    pub(super) fn chosen_record(
        &self,
        from: Option<NodeId>,
    ) -> Option<(Option<RecordRef<'_>>, bool)> {
        if self.machine.is_accepted() {
            return Some((self.record(&self.proposal), true));
        }
        from.filter(|it| self.keeps_record_of(*it))
            .map(|from| (self.returned_by(from), self.has_value_of(from)))
    }

    /// Builds the record of the client's write in `out`.
    pub(super) fn build_write(&self, version: Version, memory: &Memory, out: &mut RecordBuffer) {
        let Write { is_put, expiry } = self.write.expect("it is a write");
        let (kind, expiry_ms) = value::store_into(
            is_put.then(|| self.value()),
            expiry.at_ms,
            version,
            memory,
            &mut out.value,
        );
        out.fields = Some(RecordFields { kind, incarnation: 0, version, expiry_ms });
    }

    /// Builds the record of a replica once more in `out`, perhaps with a higher fence.
    pub(super) fn build_again(
        &self,
        version: Version,
        of: NodeId,
        fence: Option<u64>,
        out: &mut RecordBuffer,
    ) {
        let (kind, expiry_ms);
        (kind, (out.value, expiry_ms)) = match (self.returned_by(of), fence) {
            (None, _) => (Kind::Delete, (Vec::new(), 0)),
            (Some(it), Some(fence)) => (Kind::Put, value::with_refusal(&it, fence, version.0)),
            (Some(it), None) if self.machine.proposes_expiry() => {
                (it.kind, (value::expired(&it), it.expiry_ms))
            }
            (Some(it), None) => (it.kind, (value::again(&it), it.expiry_ms)),
        };
        out.fields = Some(RecordFields { kind, incarnation: 0, version, expiry_ms });
    }

    /// A replica has replied with what it holds. `whole` is its record, unless it has returned only the header. Returns
    /// the size of the value that is kept, for [`Operation::charge`].
    pub(super) fn take_contents(
        &mut self,
        moment: Moment,
        from: NodeId,
        ballot: Timestamp,
        contents: &Contents,
        whole: Option<Option<&RecordRef<'_>>>,
    ) -> usize {
        self.note(|trace| {
            let what = if whole.is_some() { Subject::Record } else { Subject::Head };
            let found = Some(contents.accepted.head.is_some());
            trace.replied(moment.now, from, what, Timestamp::ZERO, found);
        });
        let reply = (contents, whole.is_some());
        let is_new = self.machine.take_reply(moment, from, ballot, reply, &mut self.steps);
        let Some(record) = whole.filter(|_| is_new && self.keeps_record_of(from)) else { return 0 };
        let is_large = record.is_some_and(|it| it.value.len() > BUFFER_SIZE_MAX);
        let has_value = self.machine.needs_records()
            || !(self.version_only || (self.write.is_some() && is_large));
        let buffer = if from == self.own {
            self.has_own_value = has_value;
            &mut self.own_record
        } else {
            self.other_records.retain(|(node, _)| *node != from);
            self.other_records.push((from, RecordBuffer::default()));
            &mut self.other_records.last_mut().expect("just pushed").1
        };
        match record {
            Some(record) if !has_value => {
                buffer.set(Some(&value::header_only(record, &mut Vec::new())));
            }
            _ => buffer.set(record),
        }
        buffer.value.len()
    }

    /// Charges the memory of a large value that a replica has returned, once for each replica.
    #[inline]
    pub(super) fn charge<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>, value_size: usize) {
        if value_size > UNCHARGED_VALUE_SIZE {
            let partition = self.token.partition(cx.map.partition_bits());
            let bytes = value_size * cx.network.topology.replicas(partition).len();
            let memory = &mut self.records_memory;
            memory.set(cx.memory(), Purpose::Values, bytes.max(memory.bytes()));
        }
    }

    /// A replica cannot be reached, or does not vote.
    pub(super) fn replica_failed(&mut self, moment: Moment, node: NodeId) {
        self.note(|trace| trace.add(moment.now, trace::Step::NoAnswer { node: node.0 }));
        self.machine.failed(moment, node, &mut self.steps);
    }

    /// Keeps an error of the own log that tells the client more than a missing majority would.
    pub(super) fn note_log_error(&mut self, error: Error) {
        self.has_met_busy |= matches!(error, Error::Busy { .. });
        self.log_refusal =
            matches!(error, Error::Full { .. } | Error::Busy { .. }).then(|| Box::new(error));
    }

    /// Whether a client's operation may have failed only because a replica is busy or has restarted, or because its
    /// partition moves: its topology is outdated, a replica has another one, or a new replica does not vote yet. An
    /// undecided expiry gets another round too.
    pub(super) fn should_resume<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        ended: Ended,
    ) -> bool {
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
        (is_moving
            || is_busy
            || self.has_met_restart
            || self.machine.is_expiry_undecided()
            || self.epoch != topology.generation())
            && topology.is_replica_of(partition, topology.own())
    }
}
