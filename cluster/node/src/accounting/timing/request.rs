//! Divides the time of one request into stages.
//!
//! A request may wait for several things at once, such as its own log and two replicas. Each interval between two
//! events belongs to the event that ends it. The part of an interval in which the shard stalled counts as queueing.
//!
//! Invariant: the stages of a sample add up to its time.

use annulus_cluster::NodeId;
use annulus_engine::model::items::split_item_key;
use annulus_engine::model::{Instant, NamespaceId};
use annulus_engine::shard::Mutation;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::scan::Scan;
use annulus_net::wire::status::Status;

use crate::delivery::answer::{Origin, PeerRequest};
use crate::metrics::Stage;

/// Bytes of a key that are kept.
const KEY_PREFIX_SIZE: usize = 48;

/// Nanoseconds by [`Stage`].
pub(super) type Stages = [u64; Stage::ALL.len()];

/// Identifies a waiting request by where its answer goes. The top byte is the kind of origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct RequestId(u64, u64);

impl RequestId {
    #[inline]
    pub(super) fn of(origin: &Origin) -> Option<RequestId> {
        let new = |kind: u64, number: u64, id: u64| Some(RequestId(kind << 56 ^ number, id));
        match origin {
            Origin::Connection(connection, ticket) => {
                new(1, ticket.request_id().into(), connection.0)
            }
            Origin::Batch { batch, index, .. } => new(2, (*index).into(), *batch as u64),
            Origin::Shard { shard, id } => new(3, (*shard).into(), *id),
            Origin::Forward { from, id } => {
                new(4, u64::from(from.shard) << 32 | u64::from(from.node.0), *id)
            }
            // An odd factor spreads the slots, so that they cannot cancel a difference between the small parts.
            Origin::Redis(connection, place) => new(
                5,
                place.slot.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ u64::from(place.part),
                connection.0,
            ),
            Origin::Replica { .. } | Origin::Task(_) => None,
        }
    }

    pub(super) fn of_replica_read(PeerRequest { from, id }: PeerRequest) -> RequestId {
        RequestId(6 << 56 | u64::from(from.shard) << 32 | u64::from(from.node.0), id)
    }
}

/// What the slow log shows of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Label {
    pub(super) operation: &'static str,
    /// The Redis command if it is known, and else the operation.
    pub(super) command: &'static str,
    pub(super) namespace: Option<NamespaceId>,
    pub(super) key_size: usize,
    key_prefix: [u8; KEY_PREFIX_SIZE],
}

impl Label {
    /// Of an ordered item, only the group is kept.
    #[inline(never)]
    pub(crate) fn new(operation: &'static str, namespace: NamespaceId, key: &[u8]) -> Label {
        let group = namespace.has_items().then(|| split_item_key(key)).flatten();
        Label::with_whole_key(operation, namespace, group.map_or(key, |(group, _)| group))
    }

    #[inline]
    fn with_whole_key(operation: &'static str, namespace: NamespaceId, key: &[u8]) -> Label {
        let (mut key_prefix, size) = ([0; KEY_PREFIX_SIZE], key.len().min(KEY_PREFIX_SIZE));
        key_prefix[..size].copy_from_slice(&key[..size]);
        Label {
            operation,
            command: operation,
            namespace: Some(namespace),
            key_size: key.len(),
            key_prefix,
        }
    }

    pub(crate) fn without_key(operation: &'static str) -> Label {
        Label {
            operation,
            command: operation,
            namespace: None,
            key_size: 0,
            key_prefix: [0; KEY_PREFIX_SIZE],
        }
    }

    #[inline]
    pub(crate) fn with_command(self, command: &'static str) -> Label {
        Label { command, ..self }
    }

    pub(crate) fn of(operation: &Operation<'_>) -> Label {
        let (namespace, key) = operation.key();
        let name = match operation {
            Operation::Get(_) => "get",
            Operation::Put(_) => "put",
            Operation::Delete(_) => "delete",
        };
        Label::new(name, namespace, key)
    }

    pub(crate) fn of_mutation(mutation: &Mutation<'_>) -> Label {
        let name = if mutation.value.is_some() { "put" } else { "delete" };
        Label::new(name, mutation.namespace, mutation.key)
    }

    pub(crate) fn of_scan(scan: &Scan<'_>) -> Label {
        match scan.selection() {
            Some(selection) => Label::with_whole_key("range", scan.namespace, selection.group),
            None => Label::of_namespace("scan", scan.namespace),
        }
    }

    /// A request that reads a whole namespace, or a part of it.
    pub(crate) fn of_namespace(operation: &'static str, namespace: NamespaceId) -> Label {
        Label::with_whole_key(operation, namespace, &[])
    }

    pub(super) fn has_same_key(&self, other: &Label) -> bool {
        self.key_prefix == other.key_prefix
            && (self.namespace, self.key_size) == (other.namespace, other.key_size)
    }

    pub(super) fn key_prefix(&self) -> &[u8] {
        &self.key_prefix[..self.key_size.min(KEY_PREFIX_SIZE)]
    }
}

/// For whom a shard has worked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// A client that is connected to it.
    Client,
    /// A client of another shard or node.
    Forwarded,
    /// The coordinator on another node.
    Replica,
    /// A connection that was slow to accept replies, which were counted already.
    Send,
}

impl Role {
    pub(super) fn of(origin: &Origin) -> Role {
        match origin {
            Origin::Shard { .. } | Origin::Forward { .. } => Role::Forwarded,
            _ => Role::Client,
        }
    }
}

/// What a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Blocker {
    stage: Stage,
    node: Option<NodeId>,
}

impl From<Stage> for Blocker {
    fn from(stage: Stage) -> Blocker {
        Blocker { stage, node: None }
    }
}

impl From<NodeId> for Blocker {
    fn from(node: NodeId) -> Blocker {
        Blocker { stage: Stage::Replicas, node: Some(node) }
    }
}

/// The time of a request, or of several that took equally long.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) label: Label,
    pub(super) role: Role,
    pub(super) count: u64,
    pub(super) nanos: u64,
    pub(super) stages: Stages,
    /// The node of the longest wait for a replica, if it is known.
    pub(super) replica: Option<NodeId>,
    pub(super) error: Option<Status>,
}

impl Sample {
    #[inline]
    pub(super) fn new(label: Label, role: Role) -> Sample {
        let stages = Stages::default();
        Sample { label, role, count: 1, nanos: 0, stages, replica: None, error: None }
    }

    #[inline]
    pub(super) fn add(&mut self, stage: Stage, nanos: u64) {
        self.stages[stage as usize] += nanos;
        self.nanos += nanos;
    }
}

/// The time of a loop iteration.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    pub(super) now: Instant,
    /// The sum of all earlier stalls.
    pub(super) stalled_nanos: u64,
}

/// A request that waits.
#[derive(Clone, Debug)]
pub(super) struct Tracked {
    pub(super) sample: Sample,
    pub(super) began: Instant,
    /// The time up to here is in the sample.
    last_event: Clock,
    /// What gets the time if the request ends or enters another stage, for example at its deadline.
    blocker: Blocker,
    /// A read of the own replica is under way, besides the waits for other replicas.
    is_reading: bool,
    replica_nanos_max: u64,
}

impl Tracked {
    pub(super) fn new(sample: Sample, clock: Clock, stage: Stage) -> Tracked {
        let (began, blocker) = (clock.now, stage.into());
        Tracked {
            sample,
            began,
            last_event: clock,
            blocker,
            is_reading: false,
            replica_nanos_max: 0,
        }
    }

    pub(super) fn enter(&mut self, clock: Clock, blocker: Blocker) {
        self.charge(clock, self.blocker);
        self.is_reading |= self.blocker.stage == Stage::Disk && blocker.node.is_some();
        self.blocker = blocker;
    }

    pub(super) fn waited(&mut self, clock: Clock, blocker: Blocker) {
        self.charge(clock, blocker);
        self.is_reading &= blocker.stage != Stage::Disk;
        if blocker == self.blocker {
            self.blocker = if self.is_reading { Stage::Disk } else { Stage::Replicas }.into();
        }
    }

    /// Takes over the stages of an operation that ran for this request and has just ended.
    pub(super) fn absorb(&mut self, clock: Clock, inner: &Tracked) {
        self.charge(Clock { now: inner.began, ..clock }, self.blocker);
        for stage in Stage::ALL.into_iter().filter(|it| *it != Stage::Socket) {
            self.sample.add(stage, inner.sample.stages[stage as usize]);
        }
        self.note_replica(inner.sample.replica, inner.replica_nanos_max);
        self.last_event = clock;
    }

    /// Charges the time since the last event to the stages of the request that this one has waited for, in proportion.
    pub(super) fn inherit(&mut self, clock: Clock, earlier: &Sample) {
        let waited = u128::from(clock.now.nanos_since(self.last_event.now));
        let share = |nanos: u64| {
            let share = waited * u128::from(nanos) / u128::from(earlier.nanos.max(1));
            u64::try_from(share).expect("a stage is no longer than its request")
        };
        for stage in Stage::ALL {
            let own = if stage == Stage::Socket { Stage::Queue } else { stage };
            self.sample.add(own, share(earlier.stages[stage as usize]));
        }
        self.note_replica(earlier.replica, share(earlier.stages[Stage::Replicas as usize]));
        self.last_event = clock;
    }

    pub(super) fn end(mut self, clock: Clock) -> Sample {
        self.charge(clock, self.blocker);
        self.sample
    }

    #[inline]
    fn charge(&mut self, clock: Clock, blocker: Blocker) {
        let nanos = clock.now.nanos_since(self.last_event.now);
        if nanos == 0 {
            return;
        }
        let stalled_nanos = (clock.stalled_nanos - self.last_event.stalled_nanos).min(nanos);
        self.last_event.now = clock.now;
        self.last_event.stalled_nanos += stalled_nanos;
        self.sample.add(Stage::Queue, stalled_nanos);
        self.sample.add(blocker.stage, nanos - stalled_nanos);
        if blocker.stage == Stage::Replicas {
            self.note_replica(blocker.node, nanos - stalled_nanos);
        }
    }

    fn note_replica(&mut self, node: Option<NodeId>, nanos: u64) {
        if nanos > self.replica_nanos_max {
            (self.sample.replica, self.replica_nanos_max) = (node, nanos);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(nanos: u64) -> Clock {
        Clock { now: Instant(nanos), stalled_nanos: 0 }
    }

    fn read() -> Tracked {
        Tracked::new(Sample::new(Label::without_key("get"), Role::Client), at(0), Stage::Replicas)
    }

    #[test]
    fn hedged_read_names_the_replica_that_did_not_reply() {
        let mut read = read();
        read.enter(at(0), NodeId(2).into());
        read.enter(at(50), NodeId(3).into());
        read.waited(at(52), NodeId(3).into());
        let sample = read.end(at(52));
        assert_eq!((sample.replica, sample.nanos), (Some(NodeId(2)), 52));
    }

    #[test]
    fn hedged_read_names_its_own_disk() {
        let mut read = read();
        read.enter(at(0), Stage::Disk.into());
        read.enter(at(0), NodeId(2).into());
        read.waited(at(2), NodeId(2).into());
        read.enter(at(50), NodeId(3).into());
        assert_eq!(read.end(at(52)).stages[Stage::Disk as usize], 48);
    }

    #[test]
    fn request_behind_another_names_the_replica_that_delayed_it() {
        let mut earlier = read();
        earlier.enter(at(20), Stage::LogSync.into());
        earlier.enter(at(40), NodeId(2).into());
        let mut later = Tracked::new(read().sample, at(50), Stage::Queue);
        later.inherit(at(100), &earlier.end(at(100)));
        let Sample { replica, nanos, stages, .. } = later.end(at(100));
        assert_eq!((replica, nanos, stages[Stage::Replicas as usize]), (Some(NodeId(2)), 50, 40));
    }

    #[test]
    fn stall_during_a_wait_counts_as_queueing() {
        let stages = read().end(Clock { now: Instant(100), stalled_nanos: 90 }).stages;
        assert_eq!((stages[Stage::Queue as usize], stages[Stage::Replicas as usize]), (90, 10));
    }
}
