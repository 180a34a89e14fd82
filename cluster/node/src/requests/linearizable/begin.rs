//! Starts an operation on a key of a linearizable namespace.
//!
//! Invariant: a refused operation was not begun: no version was drawn, and nothing was written or sent.

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::quorum::majority;
use annulus_cluster::coordinator::{Health, Requirement};
use annulus_cluster::internal::ClockUse;
use annulus_cluster::linearizable::{Expect, Goal, Step};
use annulus_engine::disk::Disk;
use annulus_engine::model::limits::VALUE_SIZE_CEILING;
use annulus_engine::model::{Instant, Timestamp, Value};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Condition;
use annulus_net::wire::fields::{OperationFlags, Ttl};
use annulus_net::wire::operation::{Delete, Operation as Request, Put};
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::accounting::timing::Label;
use crate::accounting::trace::Trace;
use crate::context::local::ResolvedOperation;
use crate::context::{Context, TASKS_MAX};
use crate::delivery::answer::Origin;
use crate::delivery::reply::Target;
use crate::ids::WriteId;
use crate::metadata::namespaces::Namespace;
use crate::metrics::Stage;
use crate::replica::{Replica, basis};
use crate::requests::levels::defaults;
use crate::requests::linearizable::batches::Leader;
use crate::requests::linearizable::operation::{Derived, Expiry, Increment, Write};
use crate::requests::linearizable::table::INDEX_LEN;
use crate::requests::linearizable::{Begun, Paxos};

/// Limits of a shard: operations in progress, and bytes of their keys and values.
const OPERATIONS_MAX: usize = 8 << 10;
const _: () = assert!(2 * OPERATIONS_MAX <= INDEX_LEN);
const BYTES_MAX: usize = 64 << 20;
/// Most operations that do not wait for an earlier one on their key. Each may be a task on every replica.
const RUNNING_MAX: usize = TASKS_MAX / 4;
/// Most writes among them, unless replicas are in other data centres. More would only queue at the replicas, where
/// catch-up takes a proposal that is late for a missed one, and overrules it. A write of a batch counts half, because it
/// takes the replicas half as long.
const WRITES_MAX: usize = 256;
/// A value that is proposed again grows by at most this many bytes.
const HEAD_SIZE_MAX: usize = 32;

impl Paxos {
    /// Whether a client's operation may begin.
    #[inline]
    pub(crate) fn has_room(&self, health: &Health, request: &Request<'_>) -> bool {
        let running = self.operations.len() - self.queues.waiting();
        let followers = self.batches.followers() + self.write_batches.followers();
        (matches!(request, Request::Get(_))
            || running + self.write_batches.followers() / 2 < WRITES_MAX + self.reads
            || health.has_far())
            && running + followers < RUNNING_MAX
            && self.operations.len() + followers < OPERATIONS_MAX
            && self.bytes < BYTES_MAX
    }

    #[expect(clippy::too_many_arguments, reason = "all of it is one request's")]
    pub(crate) fn propose<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        target: Target<'_, '_>,
        deadline: Instant,
        request: &Request<'_>,
        namespace: &Namespace,
        replicas: &[NodeId],
    ) {
        let (level, primary, flags, options) = match request {
            Request::Get(get) => (get.level, get.primary, get.flags, None),
            Request::Put(Put { options, .. }) | Request::Delete(Delete { options, .. }) => {
                (options.level, options.primary, options.flags, Some(options))
            }
        };
        if flags.has(OperationFlags::SLOPPY) {
            let what = "`sloppy` is not supported in a linearizable namespace";
            return cx.refuse(target, Failure::new(Status::BAD_REQUEST, what));
        }
        let defaults = defaults(cx, namespace, u8::try_from(replicas.len()).unwrap_or(u8::MAX));
        let requirement = match options {
            None => Requirement::read(&defaults, level, primary, flags),
            Some(it) => Requirement::write(&defaults, level, primary, it.durable, flags),
        };
        let needed = match requirement {
            // Each replica set of a moving partition has a majority of its own, which the protocol requires anyway.
            Ok(requirement) if requirement.needed() <= majority(defaults.copies) => 0,
            Ok(requirement) => usize::from(requirement.needed()),
            Err(refusal) => return cx.refuse(target, refusal.into()),
        };
        let (goal, write, value) = match goal_of(cx, request) {
            Ok(goal) => goal,
            Err(failure) => return cx.refuse(target, failure),
        };
        let (token, (namespace, key)) = (request.token(), request.key());
        debug_assert!(self.operations.len() < OPERATIONS_MAX, "the caller has checked for room");
        let begun = Begun { write, value, needed, ..Begun::new(token, namespace, key, goal) };
        let mut target = Some(target);
        if let Request::Get(get) = request {
            cx.metrics.borrow_mut().counters.gets += 1;
            if !self.queues.contains(begun.key_token) {
                self.batches.join(cx, replica, &mut target, deadline, get);
            }
        } else {
            self.follow_write(cx, replica, &mut target, deadline, &begun, flags);
        }
        let Some(target) = target else { return };
        let origin = cx.timings.defer(target, Stage::Replicas, Label::of(request));
        self.begin(cx, replica, &begun, flags, deadline, Some(origin));
        if write.is_some() {
            self.write_batches.lead(cx);
        }
    }

    /// Returns the ID of the operation.
    pub(super) fn begin<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        begun: &Begun<'_>,
        flags: OperationFlags,
        deadline: Instant,
        origin: Option<Origin>,
    ) -> u64 {
        let Begun { token, needed, .. } = *begun;
        let (goal, derived) = match (begun.goal, begun.write, &origin) {
            (goal @ Goal::Write(_, once), Some(write), _) if flags.has(OperationFlags::ADD) => {
                (goal, Some(Derived::Add(Increment::new(begun.value, write.expiry, once))))
            }
            (Goal::Write(expect, once), _, Some(origin))
                if origin.is_recomputed() && expect != Expect::Always =>
            {
                (Goal::Write(Expect::Always, once), Some(Derived::Changes(expect)))
            }
            (goal, ..) => (goal, None),
        };
        let (now, topology) = (cx.now, &cx.network.topology);
        let (own, partition) = (topology.own(), token.partition(cx.map.partition_bits()));
        let is_read = matches!(goal, Goal::Read);
        let slot = self.operations.insert();
        let operation = &mut self.operations[slot];
        let id = operation.id;
        assert_eq!(WriteId::decode(id), WriteId::Linearizable(id), "replies find it by its ID");
        assert_eq!(
            origin.is_none(),
            matches!(goal, Goal::Mend(_)),
            "exactly the repairs have no client"
        );
        (operation.origin, operation.derived) = (origin, derived);
        (operation.own, operation.epoch, operation.began) =
            (own, topology.generation(), begun.followed_since.unwrap_or(now));
        (operation.token, operation.key_token) = (token, begun.key_token);
        operation.namespace = begun.namespace;
        (operation.key_size, operation.write) = (begun.key.len(), begun.write);
        operation.request.reserve(begun.key.len() + begun.value.len());
        operation.request.extend_from_slice(begun.key);
        begun.value.copy_to(&mut operation.request);
        self.bytes += operation.request.len();
        self.reads += usize::from(is_read);
        operation.version_only = flags.has(OperationFlags::VERSION_ONLY);
        operation.trace = Trace::wanted(flags, now);
        let mut expiry = cx.expiry_view();
        match begun.own_read {
            Some(read) => {
                (operation.as_of, operation.basis, expiry) =
                    (read.as_of, Some(read.basis), read.expiry)
            }
            None if is_read => {
                operation.as_of = cx.replica_freshness(&replica.tracking, partition).as_of;
                // A read that has left its batch without its record must not depend on the own disk.
                operation.basis =
                    basis::take(cx, &replica.tracking).filter(|_| begun.followed_since.is_none());
            }
            None => {
                (operation.as_of, operation.basis) =
                    (Timestamp::ZERO, basis::take(cx, &replica.tracking))
            }
        }
        // So that different nodes wait for different times.
        let seed = id.rotate_left(32) ^ u64::from(own.0);
        let mut targets = None;
        if topology.other_replicas(partition).is_some() {
            operation.machine.reset(own, &topology.voters(partition), goal, needed, deadline, seed);
        } else {
            let replicas = topology.replicas(partition);
            operation.machine.reset(own, &[replicas], goal, needed, deadline, seed);
            // While the key is being written, its replicas are likely to differ.
            if is_read && begun.followed_since.is_none() && !self.queues.contains(begun.key_token) {
                targets = cx.network.peers.choose_readers(own, replicas, now);
            }
        }
        operation.machine.set_expiry(expiry);
        let starts_ttl = begun.write.is_some_and(|it| it.expiry.ttl_ms > 0);
        operation.machine.set_clock_use(ClockUse { starts_ttl, is_derived: derived.is_some() });
        if matches!(goal, Goal::Write(_, Some(once)) if cx.is_key_early(once)) {
            operation.machine.set_early_key(now);
        }
        operation.machine.set_repeated(flags.has(OperationFlags::REPEATED));
        let replicas = topology.replicas(partition);
        operation
            .machine
            .set_yielding(replicas.first() != Some(&own) && cx.is_consensus_distant(replicas));
        operation.has_spares = targets.is_some();
        let leader = match &targets {
            &Some((ref others, hedge_at)) if let [other] = others[..] => {
                cx.network.peer_shard(other, partition).map(|to| {
                    let (namespace, epoch) = (begun.namespace, operation.epoch);
                    Leader { id, namespace, epoch, to, began: now, hedge_at, expiry }
                })
            }
            _ => None,
        };
        operation.drive(|machine, out| match targets {
            Some((others, hedge_at)) => machine.begin_read(&others, hedge_at, out),
            None => machine.begin(out),
        });
        // Later writes must find this one in the queue, and a round that proposes in this iteration should include it.
        if begun.followed_since.is_none()
            && operation.pop_step_if(|it| matches!(it, Step::Line)).is_some()
        {
            self.join_queue(cx.moment(), slot);
        }
        // A read sends its requests at once, so that a large value is charged before the next read is admitted.
        let is_request = |step: &Step| is_read && matches!(step, Step::Ask { .. });
        while let Some(Step::Ask { to, ballot, want }) =
            self.operations[slot].pop_step_if(is_request)
        {
            match begun.own_read {
                Some(read) if to == own => self.reuse_own_read(cx, slot, read),
                _ => self.send_to_replica(cx, slot, to, ballot, want),
            }
        }
        let operation = &self.operations[slot];
        if let Some(leader) =
            leader.filter(|_| operation.basis.is_some() || operation.machine.has_own_reply())
        {
            self.batches.open(cx, leader);
        }
        self.operations.schedule(slot);
        id
    }
}

/// The goal of the operation, and the value to write.
#[inline]
pub(super) fn goal_of<'a, D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    request: &'a Request<'a>,
) -> Result<(Goal, Option<Write>, Value<'a>), Failure<'static>> {
    let ResolvedOperation::Write(write) = cx.resolve_operation(request)? else {
        return Ok((Goal::Read, None, Value::EMPTY));
    };
    let size_max = VALUE_SIZE_CEILING - HEAD_SIZE_MAX;
    if write.value.is_some_and(|value| value.len() > size_max) {
        let what = "the value is too long for a linearizable namespace";
        return Err(Failure::new(Status::TOO_BIG, what).detail(size_max as u64));
    }
    let (mutation, context) = cx.mutation(&write)?;
    if let Some(context) = context {
        // The replicas order the versions. A timestamp too far ahead is not needed for that.
        let _ = cx.store.clock_observe(context.timestamp, cx.wall);
    }
    let expect = match mutation.condition {
        Condition::None => Expect::Always,
        Condition::Absent => Expect::Absent,
        Condition::Version(timestamp, dot) => Expect::Version((timestamp, dot)),
    };
    let goal = Goal::Write(expect, write.options.once);
    let ttl_ms = match request {
        Request::Put(Put { ttl: Ttl::At(_), .. }) => 0,
        _ => write.expiry_ms.saturating_sub(cx.wall.as_millis()),
    };
    let kind =
        Write { is_put: write.value.is_some(), expiry: Expiry { at_ms: write.expiry_ms, ttl_ms } };
    Ok((goal, Some(kind), write.value.unwrap_or_default()))
}
