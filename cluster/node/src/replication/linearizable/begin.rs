//! Starts an operation on a key of a linearizable namespace.
//!
//! Invariant: a refused operation was not begun: no version was drawn, and nothing was written or sent.

use std::collections::BTreeMap;
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::quorum::majority;
use annulus_cluster::coordinator::{Health, Requirement};
use annulus_cluster::linearizable::{Expect, Goal, KeyOp, Step};
use annulus_engine::disk::Disk;
use annulus_engine::model::limits::VALUE_SIZE_CEILING;
use annulus_engine::model::{Instant, Timestamp};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Condition;
use annulus_net::server_connection::Charge;
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::operation::Operation as Request;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::context::answer::Origin;
use crate::context::local::ResolvedOperation;
use crate::context::reply::Target;
use crate::context::timing::Label;
use crate::context::trace::Trace;
use crate::context::{Context, TASKS_MAX};
use crate::metadata::namespaces::Namespace;
use crate::metrics::Stage;
use crate::replication::coordinator::defaults;
use crate::replication::ids::WriteId;
use crate::replication::linearizable::{Begun, Keys, Operation, Write};
use crate::replication::replica::Replica;

/// Limits of a shard: operations in progress, and bytes of their keys and values.
const OPERATIONS_MAX: usize = 8 << 10;
const BYTES_MAX: usize = 64 << 20;
/// Most operations that do not wait for an earlier one on their key. More would only queue at the replicas, where
/// catch-up takes a proposal that is late for a missed one, and overrules it.
const RUNNING_MAX: usize = 256;
/// The same with replicas in other data centres. Each operation may be a task on every replica.
const RUNNING_FAR_MAX: usize = TASKS_MAX / 4;
/// A value that is proposed again grows by at most this many bytes.
const HEAD_SIZE_MAX: usize = 32;

impl Keys {
    /// Whether a client's operation may begin.
    #[inline]
    pub(in crate::replication) fn has_room(&self, health: &Health) -> bool {
        let running = self.operations.len() - self.queued;
        (running < RUNNING_MAX || (running < RUNNING_FAR_MAX && health.has_far()))
            && self.operations.len() < OPERATIONS_MAX
            && self.bytes < BYTES_MAX
    }

    #[expect(clippy::too_many_arguments, reason = "all of it is one request's")]
    pub(in crate::replication) fn propose<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        target: Target<'_, '_>,
        deadline: Instant,
        request: &Request<'_>,
        namespace: &Namespace,
        replicas: &[NodeId],
    ) {
        let (levels, options) = match request {
            Request::Get(get) => ((get.level, get.primary, get.flags), None),
            Request::Put(put) => {
                let it = &put.options;
                ((it.level, it.primary, it.flags), Some(it))
            }
            Request::Delete(delete) => {
                let it = &delete.options;
                ((it.level, it.primary, it.flags), Some(it))
            }
        };
        let (level, primary, flags) = levels;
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
        let (goal, write) = match goal_of(cx, request) {
            Ok(goal) => goal,
            Err(failure) => return cx.refuse(target, failure),
        };
        let (token, namespace, key) = match request {
            Request::Get(get) => (get.token, get.namespace, get.key),
            Request::Put(put) => (put.token, put.namespace, put.key),
            Request::Delete(delete) => (delete.token, delete.namespace, delete.key),
        };
        debug_assert!(self.operations.len() < OPERATIONS_MAX, "the caller has checked for room");
        if goal == Goal::Read {
            cx.metrics.borrow_mut().counters.gets += 1;
        }
        let begun = Begun { token, namespace, key: key.to_vec(), goal, write, needed };
        let origin = cx.timings.defer(target, Stage::Replicas, Label::of(request));
        self.begin(cx, replica, begun, flags, deadline, Some(origin));
    }

    pub(super) fn begin<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        begun: Begun,
        flags: OperationFlags,
        deadline: Instant,
        origin: Option<Origin>,
    ) {
        let now = cx.now;
        let partition = begun.token.partition(cx.map.partition_bits());
        let as_of = cx.replica_freshness(&replica.tracking, partition).as_of;
        let topology = Rc::clone(&cx.network.topology);
        let own = topology.own();
        let groups = topology.voters(partition);
        self.next_id += 1;
        let id = self.next_id;
        assert_eq!(WriteId::decode(id), WriteId::Linearizable(id), "replies find it by its ID");
        assert_eq!(
            origin.is_none(),
            matches!(begun.goal, Goal::Mend(_)),
            "exactly the repairs have no client"
        );
        // So that different nodes wait for different times.
        let seed = id.rotate_left(32) ^ u64::from(own.0);
        let machine = KeyOp::new(own, &groups, begun.goal, begun.needed, deadline, seed);
        let value = begun.write.as_ref().and_then(|write| write.value.as_ref());
        let bytes = begun.key.len() + value.map_or(0, Vec::len);
        self.bytes += bytes;
        let operation = Operation {
            machine,
            origin,
            token: begun.token,
            namespace: begun.namespace,
            key: begun.key,
            write: begun.write,
            version_only: flags.has(OperationFlags::VERSION_ONLY),
            epoch: topology.generation(),
            as_of,
            version: None,
            record: None,
            until: Timestamp::ZERO,
            whole: BTreeMap::new(),
            whole_memory: Charge::default(),
            bytes,
            began: now,
            due: deadline,
            trace: Trace::wanted(flags, now),
            log_refusal: None,
            has_met_busy: false,
            has_met_restart: false,
        };
        self.timers.insert((deadline, id));
        let replaced = self.operations.insert(id, operation);
        assert!(replaced.is_none(), "an operation ID is used once");
        let earlier = self.steps.len();
        self.drive(id, |machine, out| machine.begin(out));
        // The own replica is read at once, so that a large value is charged before the next read is admitted.
        let is_own_read = |(_, step): &(u64, Step)| matches!(step, Step::Ask { to, ballot, .. } if *to == own && *ballot == Timestamp::ZERO);
        if let Some(at) = self.steps[earlier..].iter().position(is_own_read)
            && let (_, Step::Ask { to, ballot, want }) = self.steps.remove(earlier + at)
        {
            return self.send_to_replica(cx, to, id, ballot, want);
        }
        // A later write that bypasses the protocol must find this one in the queue.
        if topology.is_alone() && self.steps.last() == Some(&(id, Step::Line)) {
            self.steps.pop();
            self.join_queue(cx.moment(), id);
        }
    }
}

/// The goal of the operation, and the value to write.
fn goal_of<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    request: &Request<'_>,
) -> Result<(Goal, Option<Write>), Failure<'static>> {
    let ResolvedOperation::Write(write) = cx.resolve_operation(request)? else {
        return Ok((Goal::Read, None));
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
    let value = write.value.map(|value| value.to_vec());
    Ok((goal, Some(Write { value, expiry_ms: write.expiry_ms })))
}
