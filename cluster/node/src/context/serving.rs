//! What decides whether this shard may serve data.
//! `requests/admission/gate.rs` makes the decision.
//!
//! Invariant: while `is_open` is set, nothing keeps any request from beginning, so a request checks only that field.
//! Every change that may create an obstacle clears it.

use std::cell::Cell;
use std::rc::Rc;

use annulus_cluster::Topology;
use annulus_engine::disk::Disk;
use annulus_engine::model::{ClockState, Instant};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::scan::{SINGLE_REPLICA, TOMBSTONES};

use crate::context::Context;
use crate::context::pause::PauseDetector;
use crate::delivery::answer::Origin;
use crate::health::Outage;
use crate::timeouts::ALONE_NANOS;

/// What a data request does, as far as that decides whether a shard may serve it. The namespace's mode does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RequestKind {
    Get,
    /// A put or a delete.
    Write,
    /// A page of a scan or of a range read.
    Scan,
    /// The same from one replica, which is how an operator rescues data.
    SingleReplicaScan,
    /// This replica's part of a page that another node checks against a quorum.
    ReplicaPage,
    /// A request of a change feed.
    Changes,
}

impl RequestKind {
    #[inline]
    pub(crate) fn of_operation(operation: &Operation<'_>) -> RequestKind {
        match operation {
            Operation::Get(_) => RequestKind::Get,
            Operation::Put(_) | Operation::Delete(_) => RequestKind::Write,
        }
    }

    /// For a scan or a range read with these flags.
    pub(crate) fn of_scan(origin: &Origin, flags: u16) -> RequestKind {
        match origin {
            _ if flags & SINGLE_REPLICA == 0 => RequestKind::Scan,
            Origin::Forward { .. } if flags & TOMBSTONES != 0 => RequestKind::ReplicaPage,
            _ => RequestKind::SingleReplicaScan,
        }
    }
}

/// The state of the node that decides whether a shard serves data.
#[derive(Debug, Default)]
pub(crate) struct ServingState {
    is_open: Cell<bool>,
    /// Why data requests are refused, if they are.
    outage: Option<Outage>,
    clock: ClockState,
    /// When this shard started; `None` on a single node, which nobody can have removed.
    started: Option<Instant>,
    /// The newest schema epoch among the first messages of the other nodes. Their later messages bring changes that
    /// this node has not missed by being down.
    pub(crate) schema_epoch_first_reported: Option<u64>,
    /// The newest schema epoch that another node has reported.
    pub(crate) schema_epoch_reported: u64,
    /// Writes that have waited through a pause are refused.
    pub(crate) pauses: Rc<PauseDetector>,
    /// Since when `replica/completion.rs` keeps replicas incomplete that have caught up.
    pub(crate) withheld_since: Cell<Option<Instant>>,
    /// The partitions of those replicas.
    pub(crate) withheld: crate::context::withheld::Withheld,
    /// Whether this shard replaces a lost one, and no other replica of some partition is intact.
    pub(crate) has_no_source: Cell<bool>,
    /// Whether this shard may lack writes that it refused. Set by `anti_entropy/missed_writes.rs`.
    pub(crate) is_behind: bool,
}

impl<D: Disk, R: Runtime> Context<D, R> {
    /// Whether the data directory may replace a lost one, and has not caught up.
    pub(crate) fn is_replacing_lost_disk(&self) -> bool {
        self.may_lack_data() && !self.store.gaps().into_iter().all(|it| self.store.is_founded(it))
    }
}

impl ServingState {
    pub(crate) fn new(topology: &Topology, clock: ClockState, now: Instant) -> ServingState {
        let started = (!topology.is_alone()).then_some(now);
        ServingState { clock, started, ..ServingState::default() }
    }

    #[inline]
    pub(crate) fn is_open(&self) -> bool {
        self.is_open.get()
    }

    /// With `false`, the next request checks for obstacles again.
    #[inline]
    pub(crate) fn set_open(&self, is_open: bool) {
        self.is_open.set(is_open);
    }

    pub(crate) fn outage(&self) -> Option<Outage> {
        self.outage
    }

    pub(crate) fn set_outage(&mut self, outage: Option<Outage>) {
        if self.outage != outage {
            self.outage = outage;
            self.set_open(false);
        }
    }

    /// Whether the host's clock agrees with those of the other nodes.
    pub(crate) fn clock(&self) -> ClockState {
        self.clock
    }

    #[inline]
    pub(crate) fn set_clock(&mut self, clock: ClockState) {
        self.clock = clock;
        if !matches!(clock, ClockState::Right) {
            self.set_open(false);
        }
    }

    /// Whether this node started so recently that its links may still be coming up.
    #[inline]
    pub(crate) fn has_just_started(&self, now: Instant) -> bool {
        self.started.is_some_and(|started| now < started.after_nanos(ALONE_NANOS))
    }

    /// Whether this node may have been removed while it was down: since its start no other node has sent a schema that
    /// is not newer than its own, of this epoch. After [`ALONE_NANOS`] it serves all the same: it may be the only node
    /// left.
    pub(crate) fn may_be_removed(&self, now: Instant, schema_epoch: u64) -> bool {
        self.schema_epoch_first_reported.is_none_or(|reported| reported > schema_epoch)
            && self.has_just_started(now)
    }
}
