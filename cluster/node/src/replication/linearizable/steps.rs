//! Carries out the steps of operations on registers: request promises, draw versions, propose, merge.
//!
//! Invariant: a record is in this shard's log before another replica is asked to accept it, and only if the
//! promise still holds here.

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::Moment;
use annulus_cluster::linearizable::{Goal, Step, Version, value};
use annulus_cluster::message::{KeyRequest, PeerMessage, Want};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Kind, Record, Timestamp, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Applied;
use annulus_net::wire::fields::OperationFlags;

use crate::context::Context;
use crate::context::answer::Responder;
use crate::context::done::Done;
use crate::context::links::Lane;
use crate::context::trace::{self, Subject};
use crate::context::writes::{Waiting, WriteOrigin, WriteSample};
use crate::replication::linearizable::{Begun, Keys, Operation, Repair, Resend, Write};
use crate::replication::replica::Replica;

/// Most keys under repair at a time, and the timeout of a repair in nanoseconds.
const KEY_REPAIRS_MAX: usize = 64;
const KEY_REPAIR_NANOS: u64 = 2_000_000_000;
/// No further repair starts while the values under repair have this many bytes.
const KEY_REPAIR_BYTES_MAX: usize = 1 << 20;
/// How long replicas promise a key to its last writer, in microseconds: further writes within that time need
/// one round. A proposer that overrules it uses timestamps that are this much further ahead.
const PROMISED_US: u64 = 150_000;

impl Keys {
    /// Handles timeouts and carries out pending steps.
    pub(in crate::replication) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        clients: &mut impl Responder,
    ) -> bool {
        let moment = cx.moment();
        if !cx.network.topology.is_alone() {
            self.single.note_cluster(cx.wall.as_millis());
        }
        while let Some((due, id)) = self.timers.first().copied()
            && due <= moment.now
        {
            self.timers.remove(&(due, id));
            self.drive(id, |machine, out| machine.handle_timeout(moment, out));
            if let Some(operation) = self.operations.get(&id) {
                self.timers.insert((operation.due, id));
                if operation.due <= moment.now {
                    break;
                }
            }
        }
        while let Some(Resend { id, to, ballot, .. }) =
            self.resends.pop_front_if(|it| it.due <= moment.now)
        {
            if self.awaits_acceptance(id, to, ballot) {
                self.send_accept(cx, to, id);
            }
        }
        let mut worked = self.start_key_repairs(cx, replica);
        while !self.steps.is_empty() {
            worked = true;
            for (id, step) in std::mem::take(&mut self.steps) {
                self.step(cx, id, step, clients);
            }
        }
        debug_assert_eq!(self.timers.len(), self.operations.len(), "one timer for each operation");
        debug_assert!(
            !self.operations.is_empty()
                || (self.bytes == 0 && self.queues.is_empty() && self.repairing.is_empty()),
            "operations leave nothing behind"
        );
        worked
    }

    /// Starts the repair of keys whose late records could not be merged.
    fn start_key_repairs<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
    ) -> bool {
        let deadline = cx.now.after_nanos(KEY_REPAIR_NANOS);
        let mut worked = false;
        while !self.wanted.borrow().is_empty() && self.has_room_for_repair() {
            let wanted = self.wanted.borrow_mut().take();
            let ((token, namespace, key), late) = wanted.expect("the queue is not empty");
            // The key is being repaired already.
            if self.repairing.values().any(|it| it.namespace == namespace && it.key == key) {
                continue;
            }
            worked = true;
            cx.metrics.borrow_mut().counters.keys_mended += 1;
            let (goal, write) = (Goal::Mend(late.timestamp), None);
            let begun = Begun { token, namespace, key: key.clone(), goal, write, needed: 0 };
            self.begin(cx, replica, begun, OperationFlags::default(), deadline, None);
            self.repairing
                .insert(self.next_id, Repair { namespace, key, value_size: late.value_size });
        }
        worked
    }

    fn has_room_for_repair(&self) -> bool {
        self.repairing.len() < KEY_REPAIRS_MAX
            && self.repairing.values().map(|it| it.value_size).sum::<usize>() < KEY_REPAIR_BYTES_MAX
    }

    fn step<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        id: u64,
        step: Step,
        clients: &mut impl Responder,
    ) {
        let moment = cx.moment();
        match step {
            Step::Ask { to, ballot, want } => self.send_to_replica(cx, to, id, ballot, want),
            Step::Line => self.join_queue(moment, id),
            Step::Ballot => self.draw_version(cx, id),
            Step::Void => self.void_version(cx, id),
            Step::ProposeOwn => self.propose_record(cx, id, None),
            Step::ProposeSame(of) => self.propose_record(cx, id, Some(of)),
            Step::Accept(to) => self.send_accept(cx, to, id),
            Step::Observe(seen) => {
                // A timestamp too far ahead is passed when this clock has reached it.
                let _ = cx.store.clock_observe(seen, cx.wall);
            }
            Step::Learn(from) => self.learn(cx, id, from),
            Step::End(ended) => self.end(cx, id, ended, clients),
        }
    }

    pub(super) fn send_to_replica<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        to: NodeId,
        id: u64,
        ballot: Timestamp,
        want: Want,
    ) {
        let now = cx.now;
        let what = if ballot == Timestamp::ZERO { Subject::State } else { Subject::Promise };
        self.note(id, |trace| trace.request_sent(now, to, what));
        // An earlier step has ended the operation.
        let Some(operation) = self.operations.get(&id) else { return };
        let (token, namespace, epoch) = (operation.token, operation.namespace, operation.epoch);
        let key = operation.key.clone();
        let request = KeyRequest { ballot, token, namespace, key: &key, want };
        if to == cx.network.topology.own() {
            return self.handle_request(cx, None, id, epoch, &request);
        }
        let partition = token.partition(cx.network.topology.partition_bits());
        // A node that has not split its partitions would promise, and then refuse the write.
        let is_behind = cx.network.fence.behind.contains(&to);
        match cx.network.peer_shard(to, partition).filter(|_| !is_behind) {
            Some(to) => {
                let message = PeerMessage::KeyAsk { id, epoch, ask: request };
                cx.network.post(to, Lane::Foreground, &message);
            }
            None => self.replica_failed(cx, to, id),
        }
    }

    pub(super) fn replica_failed<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        node: NodeId,
        id: u64,
    ) {
        let moment = cx.moment();
        self.note(id, |trace| trace.add(moment.now, trace::Step::NoAnswer { node: node.0 }));
        self.drive(id, |machine, out| machine.failed(moment, node, out));
    }

    fn draw_version<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, id: u64) {
        self.void_version(cx, id);
        let (wall, shard) = (cx.wall, cx.store.clone());
        // An earlier step has ended the operation.
        let Some(operation) = self.operations.get_mut(&id) else { return };
        if operation.write.is_some() && cx.pauses().has_interrupted(operation.began, cx.now) {
            // Its client may have given up before the deadline, and written the key through another node.
            let timeout = Moment { now: operation.machine.deadline(), wall };
            self.drive(id, |machine, out| machine.handle_timeout(timeout, out));
            return;
        }
        let drawn = shard.reserve_version(operation.token, wall);
        let version = match drawn {
            Ok(version) => version,
            Err(error) => {
                operation.note_log_error(error);
                self.drive(id, |machine, out| machine.not_balloted(out));
                return;
            }
        };
        assert!(operation.version.is_none(), "the previous version was voided");
        operation.version = Some(version);
        match shard.ceiling_above(version.0, wall) {
            Ok(None) => self.balloted(id, version, true),
            Ok(Some(lsn)) => cx.spawn(async move {
                let is_drawn = shard.wait_durable(lsn).await.is_ok();
                Done::KeyBalloted { id, version, is_drawn }
            }),
            Err(error) => {
                operation.note_log_error(error);
                self.balloted(id, version, false);
            }
        }
    }

    pub(super) fn void_version<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, id: u64) {
        if let Some(operation) = self.operations.get_mut(&id)
            && let Some(version) = operation.version.take()
        {
            cx.store.void_reserved(operation.token, version);
        }
    }

    /// Appends the client's write, or a record that a replica returned, if the promise still holds here.
    fn propose_record<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        id: u64,
        same: Option<NodeId>,
    ) {
        let (moment, wall) = (cx.moment(), cx.runtime.stamping(cx.wall));
        let (own, confirmed) = (cx.network.topology.own(), cx.network.fence.confirmed);
        // An earlier step has ended the operation.
        let Some(operation) = self.operations.get_mut(&id) else { return };
        // An earlier step has voided the version.
        let Some(version) = operation.version else { return };
        if operation.machine.is_over() {
            // After a long pause of the node, its deadline has passed in this iteration.
            return;
        }
        if operation.epoch < confirmed {
            // Its replicas are no longer those of the key.
            self.drive(id, |machine, out| machine.not_proposed(moment, false, out));
            return;
        }
        if !self.promises.borrow().accepts(operation.token, version.0, own) {
            self.drive(id, |machine, out| machine.not_proposed(moment, true, out));
            return;
        }
        let record = operation.proposal(version, same);
        // Writes that use the promise do not extend it, so that other proposers get their turn.
        let until = operation.machine.promised_until();
        let until = until.unwrap_or(Timestamp::new(WallMicros(wall.0 + PROMISED_US), 0));
        let ceiling = cx.store.ceiling_before(until, wall);
        let effect = value::effect(&record.as_ref(), wall);
        let append = |()| cx.store.apply_reserved_as(effect, &record.as_ref(), wall);
        let lsn = match ceiling.and_then(append) {
            Ok(lsn) => lsn,
            Err(error) => {
                tracing::debug!(%error, "cannot append a linearizable write to the log");
                operation.note_log_error(error);
                self.drive(id, |machine, out| machine.not_proposed(moment, false, out));
                return;
            }
        };
        (operation.version, operation.until) = (None, until);
        self.promises.borrow_mut().accepted(record.token, version.0, own, until);
        let sample = WriteSample::of_record(cx.now, &record.as_ref());
        let deadline = operation.machine.deadline();
        let namespace = record.namespace;
        if let Some(trace) = &mut operation.trace {
            trace.stamped(moment.now, &record.as_ref());
        }
        operation.record = Some(record);
        self.drive(id, |machine, out| machine.proposed(out));
        let not_before = cx.throttle(sample.bytes);
        cx.writes.push(Waiting {
            applied: Applied { lsn, timestamp: version.0, dot: version.1 },
            deadline,
            not_before,
            sample,
            namespace,
            origin: Some(WriteOrigin::Proposal(id)),
            trace: false,
        });
    }
}

impl Operation {
    /// The proposed record: the client's, or that of a replica once more.
    fn proposal(&self, version: Version, same: Option<NodeId>) -> Record {
        let (timestamp, dot) = version;
        let returned = same.and_then(|of| self.whole.get(&of)).and_then(Option::as_ref);
        let (kind, expiry_ms, value) = match (same, returned, &self.write) {
            (Some(_), Some(returned), _) => {
                let returned = returned.as_ref();
                (returned.kind, returned.expiry_ms, value::again(&returned))
            }
            (None, _, Some(Write { value, expiry_ms })) => {
                let memory = self.machine.memory(version);
                value::stored(value.as_deref(), *expiry_ms, version, &memory)
            }
            _ => (Kind::Delete, 0, Vec::new()),
        };
        Record {
            token: self.token,
            namespace: self.namespace,
            incarnation: 0,
            kind,
            dot,
            timestamp,
            expiry_ms,
            key: self.key.clone(),
            value,
        }
    }
}

impl Keys {
    fn send_accept<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, to: NodeId, id: u64) {
        let now = cx.now;
        self.note(id, |trace| trace.request_sent(now, to, Subject::Accept));
        // An earlier step has ended the operation.
        let Some(operation) = self.operations.get(&id) else { return };
        debug_assert!(operation.record.is_some(), "a proposal is logged here before it is sent");
        let Some(record) = &operation.record else { return };
        let partition = record.token.partition(cx.network.topology.partition_bits());
        let (epoch, until) = (operation.epoch, operation.until);
        let message = PeerMessage::KeyAccept { id, epoch, until, record: record.as_ref() };
        match cx.network.peer_shard(to, partition) {
            Some(to) => cx.network.post(to, Lane::Foreground, &message),
            None => self.replica_failed(cx, to, id),
        }
    }

    /// A record that a replica returned is known to be chosen, and is merged here.
    fn learn<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, id: u64, from: NodeId) {
        let wall = cx.wall;
        // An earlier step has ended the operation.
        let Some(operation) = self.operations.get(&id) else { return };
        // That replica has no record of the key.
        let Some(Some(record)) = operation.whole.get(&from) else { return };
        match cx.store.merge_as(value::effect(&record.as_ref(), wall), &record.as_ref(), wall) {
            Ok(_) => {
                self.promises.borrow_mut().merged(record.token, record.timestamp);
                cx.metrics.borrow_mut().counters.keys_learned += 1;
            }
            Err(error) => tracing::debug!(%error, "cannot merge a chosen linearizable record"),
        }
    }
}
