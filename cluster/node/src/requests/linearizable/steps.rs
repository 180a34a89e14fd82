//! Carries out the steps of operations on registers: request promises, draw versions, propose, merge.
//!
//! Invariant: a record is in this shard's log before another replica is asked to accept it, and only if the
//! promise still holds here. The steps of one operation are carried out in order, and without interruption.

use std::cell::RefCell;

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::Moment;
use annulus_cluster::internal::KeyToken;
use annulus_cluster::linearizable::{Goal, Promises, Step, Version};
use annulus_cluster::message::{KeyRequest, PeerMessage, Want};
use annulus_engine::disk::Disk;
use annulus_engine::log::Lsn;
use annulus_engine::model::{Kind, RecordRef, Timestamp, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Applied;
use annulus_net::wire::fields::OperationFlags;

use crate::accounting::trace::Subject;
use crate::context::Context;
use crate::context::done::{Done, PaxosIo};
use crate::context::late_records::merge_record;
use crate::context::responder::Responder;
use crate::context::writes::{Waiting, WriteOrigin, WriteSample};
use crate::forward::Forwards;
use crate::peers::links::Lane;
use crate::replica::{Replica, basis};
use crate::requests::linearizable::rounds::RIDERS_MAX;
use crate::requests::linearizable::{Begun, Paxos, Repair, Resend, Slot};
use crate::timeouts::{KEY_REPAIR_NANOS, PROMISED_US};

/// Most keys under repair at a time.
const KEY_REPAIRS_MAX: usize = 64;
/// No further repair starts while the values under repair have this many bytes.
const KEY_REPAIR_BYTES_MAX: usize = 1 << 20;

/// The timestamp up to which a proposal reserves the key's further ballots. `base` is the version that it replaces.
/// It shows that the key is hot if it is at most `base_age_us_max` old.
#[inline]
pub(super) fn reserved_until(
    ballot: Timestamp,
    base: Option<Version>,
    base_age_us_max: u64,
    has_next_write: bool,
    wall: WallMicros,
) -> Timestamp {
    // A promise for a cold key would only fill the tables of all replicas.
    let is_recent = |(stamp, _): Version| stamp.wall().0 + base_age_us_max >= wall.0;
    let is_hot = has_next_write || base.is_some_and(is_recent);
    if is_hot { Timestamp::new(WallMicros(wall.0 + PROMISED_US), 0) } else { ballot }
}

/// Why a proposal is not in the own log.
pub(super) enum NotAppended {
    /// The replicas of its topology generation are no longer those of the key.
    Fenced,
    /// The promise no longer holds here.
    Overruled,
    Log(annulus_engine::Error),
}

/// Accepts an own proposal of the topology generation `epoch`. A full disk treats it as a write of the kind `effect`.
#[inline]
pub(super) fn append_proposal<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    promises: &RefCell<Promises>,
    epoch: u32,
    record: &RecordRef<'_>,
    effect: Kind,
    until: Timestamp,
    wall: WallMicros,
) -> Result<Lsn, NotAppended> {
    let own = cx.network.topology.own();
    if epoch < cx.network.fence.confirmed {
        return Err(NotAppended::Fenced);
    } else if !promises.borrow().accepts(KeyToken::of(record), record.timestamp, own) {
        return Err(NotAppended::Overruled);
    }
    cx.store.ceiling_before(until, wall).map_err(NotAppended::Log)?;
    let lsn = cx.store.apply_reserved_as(effect, record, wall).map_err(NotAppended::Log)?;
    promises.borrow_mut().accepted_record(record, own, until);
    Ok(lsn)
}

impl Paxos {
    /// Handles timeouts and carries out pending steps.
    pub(crate) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        forwards: &mut Forwards,
        clients: &mut impl Responder,
    ) -> bool {
        let moment = cx.moment();
        if !cx.network.topology.is_alone() {
            self.single.note_cluster(cx.wall.as_millis());
        }
        while let Some(slot) = self.operations.pop_expired(moment.now) {
            self.await_busy_disk(cx, slot);
            self.operations.drive(slot, |machine, out| machine.handle_timeout(moment, out));
        }
        while let Some(Resend { id, to, ballot, .. }) =
            self.resends.pop_front_if(|it| it.due <= moment.now)
        {
            match self.operations.find(id) {
                Some(slot) if self.operations[slot].machine.awaits_acceptance(to, ballot) => {
                    self.send_accept(cx, slot, to);
                    self.operations.schedule(slot);
                }
                Some(_) => {}
                None => self.write_batches.resend(&mut cx.network, id, to),
            }
        }
        if self.open_offers.next_timeout().is_some_and(|it| it <= moment.now) {
            self.check_open_offers(cx, replica);
        }
        let mut worked = self.turn_batches(cx, replica, clients);
        worked |= self.turn_write_batches(cx, replica, clients);
        self.withdraw_stalled(cx, replica, clients);
        worked |= self.start_key_repairs(cx, replica);
        while let Some(slot) = self.operations.pop_ready() {
            worked = true;
            self.run_steps(cx, replica, forwards, slot, clients);
        }
        debug_assert!(
            self.operations.len() > 0
                || (self.bytes + self.reads == 0
                    && self.queues.is_empty() == (self.write_batches.followers() == 0)
                    && self.repairing.is_empty()),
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
            let begun = Begun::new(token, namespace, &key, Goal::Mend(late.timestamp));
            let id = self.begin(cx, replica, &begun, OperationFlags::default(), deadline, None);
            self.repairing
                .insert(id, Repair { namespace, key, value_size: late.value_size, reader: None });
        }
        worked
    }

    fn has_room_for_repair(&self) -> bool {
        self.repairing.len() < KEY_REPAIRS_MAX
            && self.repairing.values().map(|it| it.value_size).sum::<usize>() < KEY_REPAIR_BYTES_MAX
    }

    /// Carries out the steps of an operation, including those that follow from them.
    fn run_steps<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        forwards: &mut Forwards,
        slot: Slot,
        clients: &mut impl Responder,
    ) {
        while let Some(step) = self.operations[slot].pop_step_if(|_| true) {
            match step {
                Step::Ask { to, ballot, want } => self.send_to_replica(cx, slot, to, ballot, want),
                Step::Line | Step::Ballot if self.pass_to_writer(cx, forwards, slot) => {}
                Step::Line => self.join_queue(cx.moment(), slot),
                Step::Ballot => self.draw_version(cx, replica, slot),
                Step::Void => self.void_version(cx, slot),
                Step::ProposeOwn => self.propose_record(cx, slot, None, clients),
                Step::ProposeSame(of) => self.propose_record(cx, slot, Some(of), clients),
                Step::Accept(to) => self.send_accept(cx, slot, to),
                Step::Observe(seen) => {
                    // A timestamp too far ahead is passed when this clock has reached it.
                    let _ = cx.store.clock_observe(seen, cx.wall);
                }
                Step::Learn(from) => self.learn(cx, slot, from),
                Step::End(ended) => return self.end(cx, forwards, slot, ended, clients),
            }
        }
        self.operations.finish_steps(slot);
    }

    pub(super) fn send_to_replica<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        slot: Slot,
        to: NodeId,
        ballot: Timestamp,
        want: Want,
    ) {
        let (last_id, operation) = (self.operations.last_id(), &mut self.operations[slot]);
        // The first operation of a queue sends all requests of a round at once.
        if operation.serves_up_to > 0 {
            (operation.serves_up_to, operation.clocks_up_to) = (last_id, last_id);
        }
        let what = if ballot == Timestamp::ZERO { Subject::State } else { Subject::Promise };
        operation.note(|trace| trace.request_sent(cx.now, to, what));
        let (id, epoch) = (operation.id, operation.epoch);
        let (token, namespace) = (operation.token, operation.namespace);
        if to == operation.own {
            // The reply of the own replica changes the operation while the key is borrowed, but does not read the key.
            let bytes = std::mem::take(&mut operation.request);
            let key = &bytes[..operation.key_size];
            self.handle_own_request(
                cx,
                id,
                epoch,
                &KeyRequest { ballot, token, namespace, key, want },
            );
            self.operations[slot].request = bytes;
            return;
        }
        let partition = token.partition(cx.network.topology.partition_bits());
        // A node that has not split its partitions would promise, and then refuse the write.
        let is_behind = cx.network.peers.split_due(to).is_some();
        match cx.network.peer_shard(to, partition).filter(|_| !is_behind) {
            Some(to) => {
                let request = KeyRequest { ballot, token, namespace, key: operation.key(), want };
                let message = PeerMessage::KeyAsk { id, epoch, ask: request };
                cx.network.peers.note_round(cx.now, to.node);
                cx.network
                    .outbox
                    .post_read(to, operation.basis.map(|it| it.version), |out| message.encode(out));
            }
            None => operation.replica_failed(cx.moment(), to),
        }
    }

    fn draw_version<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        slot: Slot,
    ) {
        self.void_version(cx, slot);
        // The reply to a proposal names no ballot, so a late one must not find the next round.
        if self.operations[slot].proposed_ballot().is_some() {
            let repair = self.repairing.remove(&self.operations[slot].id);
            self.operations.renumber(slot);
            self.repairing.extend(repair.map(|it| (self.operations[slot].id, it)));
        }
        self.operations[slot].serves_up_to = self.operations.last_id();
        let (wall, operation) = (cx.wall, &mut self.operations[slot]);
        if operation.write.is_some() && cx.pauses().has_interrupted(operation.began, cx.now) {
            // Its client may have given up before the deadline, and written the key through another node.
            let timeout = Moment { now: operation.machine.deadline(), wall };
            return operation.drive(|machine, out| machine.handle_timeout(timeout, out));
        }
        operation.basis = basis::take(cx, &replica.tracking);
        self.recent.take_in_place(
            operation.token,
            (operation.namespace, operation.key()),
            operation.epoch,
        );
        let drawn = cx.store.reserve_span(operation.token, RIDERS_MAX, wall).and_then(|version| {
            operation.version = Some(version);
            Ok((version, cx.store.ceiling_above(version.0, wall)?))
        });
        match drawn {
            Ok((version, None)) => operation.drive(|machine, out| machine.balloted(version, out)),
            Ok((version, Some(lsn))) => {
                let (shard, id) = (cx.store.clone(), operation.id);
                cx.spawn(async move {
                    let is_drawn = shard.wait_durable(lsn).await.is_ok();
                    Done::Paxos(PaxosIo::KeyBalloted { id, version, is_drawn })
                });
            }
            Err(error) => {
                operation.note_log_error(error);
                operation.drive(|machine, out| machine.not_balloted(out));
            }
        }
    }

    #[inline]
    pub(super) fn void_version<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>, slot: Slot) {
        let operation = &mut self.operations[slot];
        if let Some(version) = operation.version.take() {
            cx.store.void_reserved(operation.token, version);
        }
    }

    /// Appends the queued writes, or a record that a replica returned, if the promise still holds here.
    fn propose_record<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        slot: Slot,
        same: Option<NodeId>,
        clients: &mut impl Responder,
    ) {
        let (moment, wall) = (cx.moment(), cx.runtime.stamping(cx.wall));
        let operation = &mut self.operations[slot];
        // An earlier step has voided the version.
        let Some(version) = operation.version else { return };
        if operation.machine.is_over() {
            // After a long pause of the node, its deadline has passed in this iteration.
            return;
        }
        self.included.clear();
        match same {
            Some(of) => {
                let fence = self.fence_to_store(slot, version.0);
                self.operations[slot].build_again(version, of, fence, &mut self.draft);
            }
            None if self.compute_first(cx, slot, clients) => {
                self.gather_writes(cx, slot, version, clients);
                self.draft_writes(version);
            }
            None => return,
        }
        let operation = &self.operations[slot];
        // Writes that use the promise do not extend it, so that other proposers get their turn.
        let until = operation.machine.promised_until().unwrap_or_else(|| {
            let (base, has_next) = (operation.machine.base(), self.queues.has_next(slot));
            reserved_until(version.0, base, PROMISED_US, has_next, wall)
        });
        let append = |paxos: &Paxos| {
            let operation = &paxos.operations[slot];
            let record = operation.record(&paxos.draft).expect("a proposal is a record");
            let (epoch, effect) = (operation.epoch, paxos.open_offers.effect(&record, wall));
            let lsn = append_proposal(cx, &paxos.promises, epoch, &record, effect, until, wall)?;
            Ok((lsn, WriteSample::of_record(cx.now, &record)))
        };
        let mut appended = append(self);
        if self.included.len() > 1 && matches!(appended, Err(NotAppended::Log(_))) {
            // For example, a full disk still accepts the first write if that is a delete.
            self.included.truncate(1);
            self.draft_writes(version);
            appended = append(self);
        }
        let (lsn, sample) = match appended {
            Ok(appended) => appended,
            Err(reason) => {
                let operation = &mut self.operations[slot];
                self.draft.clear();
                let is_overruled = matches!(reason, NotAppended::Overruled);
                if let NotAppended::Log(error) = reason {
                    tracing::debug!(%error, "cannot append a linearizable write to the log");
                    operation.note_log_error(error);
                }
                return operation.drive(|it, out| it.not_proposed(moment, is_overruled, out));
            }
        };
        self.note_included(slot, version);
        self.operations[slot].serves_up_to = self.operations.last_id();
        let operation = &mut self.operations[slot];
        (operation.version, operation.until) = (None, until);
        std::mem::swap(&mut operation.proposal, &mut self.draft);
        self.draft.clear();
        if let Some(mut trace) = operation.trace.take() {
            trace.stamped(
                moment.now,
                &operation.record(&operation.proposal).expect("it was logged"),
            );
            operation.trace = Some(trace);
        }
        operation.drive(|machine, out| machine.proposed(out));
        let not_before = cx.throttle(sample.bytes);
        cx.writes.push(Waiting {
            applied: Applied { lsn, timestamp: version.0, dot: version.1 },
            deadline: operation.machine.deadline(),
            not_before,
            sample,
            namespace: operation.namespace,
            origin: Some(WriteOrigin::Proposal(operation.id)),
            trace: false,
        });
    }

    fn send_accept<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, slot: Slot, to: NodeId) {
        let operation = &mut self.operations[slot];
        operation.note(|trace| trace.request_sent(cx.now, to, Subject::Accept));
        let partition = operation.token.partition(cx.network.topology.partition_bits());
        let Some(peer) = cx.network.peer_shard(to, partition) else {
            return operation.replica_failed(cx.moment(), to);
        };
        let record = operation.record(&operation.proposal);
        let record = record.expect("a proposal is logged here before it is sent");
        let (id, epoch, until) = (operation.id, operation.epoch, operation.until);
        cx.network.peers.note_round(cx.now, to);
        cx.network.post(
            peer,
            Lane::Foreground,
            &PeerMessage::KeyAccept { id, epoch, until, record },
        );
    }

    /// A record that a replica returned is known to be chosen, and is merged here.
    fn learn<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, slot: Slot, from: NodeId) {
        // That replica has no record of the key.
        let Some(record) = self.operations[slot].returned_by(from) else { return };
        let effect = self.open_offers.effect(&record, cx.wall);
        match merge_record(&cx.store, &self.promises, &record, effect, cx.wall) {
            Ok(_) => cx.metrics.borrow_mut().counters.keys_learned += 1,
            Err(error) => tracing::debug!(%error, "cannot merge a chosen linearizable record"),
        }
    }
}
