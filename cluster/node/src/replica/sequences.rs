//! Keeps a shard that runs on an old copy of its disk from reusing or replacing the writes that it has forgotten.
//!
//! ```text
//! start -> hold back versions -> every member announces no forgotten write -> continue
//!                             -> one does, or is silent                    -> skip by the clock, which opens a gap
//! ```
//!
//! Invariant: a shard assigns no version before that decision. A `siblings` write covers all earlier writes of this node
//! only in a partition without a gap; otherwise it covers those of its block (`annulus_engine::model::blocks`).

use annulus_cluster::anti_entropy::Tracking;
use annulus_engine::disk::Disk;
use annulus_engine::log::Lsn;
use annulus_engine::model::{ClockState, Instant, PartitionId, WallMicros};
use annulus_engine::runtime::Runtime;

use crate::context::Context;
use crate::context::view::View;
use crate::health::abilities::MAY_RUN;
use crate::lifecycle::SafetyRule;
use crate::metadata::upgrade::Feature;
use crate::timeouts::SEQUENCES_WAIT_NANOS;

/// Where the sequences of this boot epoch begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SequenceStart {
    /// With the time since which the clock can be trusted.
    Undecided(Option<Instant>),
    /// At this sequence, once it is reserved.
    Skipping(u64),
    Skipped,
    Continued,
}

impl SequenceStart {
    /// A single node has sent its writes to no other, and a new log has forgotten none.
    pub(crate) fn new<D: Disk, R: Runtime>(cx: &Context<D, R>) -> SequenceStart {
        let may_be_copy = !cx.network.topology.is_alone() && cx.store.recovered() > Lsn::ZERO;
        match may_be_copy && cx.services.obeys(SafetyRule::SkipSequences) {
            true => SequenceStart::Undecided(None),
            false => SequenceStart::Continued,
        }
    }

    /// Makes the engine hold back versions, or stop doing so.
    pub(crate) fn apply<D: Disk, R: Runtime>(self, cx: &Context<D, R>) {
        cx.store.hold_versions(matches!(
            self,
            SequenceStart::Undecided(_) | SequenceStart::Skipping(_)
        ));
    }

    #[inline]
    pub(crate) fn turn<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>, tracking: &Tracking) {
        *self = match *self {
            SequenceStart::Undecided(since) => decide(cx, tracking, since),
            SequenceStart::Skipping(next) if cx.store.is_sequence_reserved(next) => {
                SequenceStart::Skipped
            }
            _ => return,
        };
        self.apply(cx);
    }

    /// The engine was reopened, and may lack the reservation.
    pub(crate) fn reopen<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>) {
        if let SequenceStart::Skipping(_) = self {
            *self = SequenceStart::Undecided(None);
        }
        self.apply(cx);
    }

    /// Whether this node may coordinate a `siblings` write to the partition.
    pub(crate) fn may_write_siblings<D: Disk, R: Runtime>(
        self,
        cx: &Context<D, R>,
        tracking: &Tracking,
        partition: PartitionId,
    ) -> bool {
        if cx.store.has_gap(partition) {
            // Only such a replica has every write of its present block.
            return cx.schema.has(Feature::BlockEntries)
                && cx.store.is_founded(partition)
                && tracking.is_holder(partition)
                && cx.network.topology.moves_here_from(partition).is_none();
        }
        // During a handover, gaps are forgotten without the reply of the stopped node.
        let is_doubtful = self == SequenceStart::Skipped
            && cx.store.has_forgotten_gap(partition)
            && !tracking.have_all_replied();
        !is_doubtful
            && tracking.may_write_siblings(partition, &View { shard: &cx.store, wall: cx.wall })
    }
}

#[cold]
fn decide<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    since: Option<Instant>,
) -> SequenceStart {
    // Sequences that have followed a wrong clock could lie above those of a later data directory.
    if !matches!(cx.watched.serving.clock(), ClockState::Right) && !cx.network.topology.is_alone() {
        return SequenceStart::Undecided(None);
    }
    let since = since.unwrap_or(cx.now);
    if tracking.unheard_nodes().next().is_none() {
        if !has_forgotten_writes(cx, tracking) {
            return SequenceStart::Continued;
        }
    } else if cx.now.nanos_since(since) < SEQUENCES_WAIT_NANOS
        && tracking.unheard_nodes().all(|it| cx.can(it, MAY_RUN, None))
    {
        return SequenceStart::Undecided(Some(since));
    }
    // No partition receives a write every 2 us. At half the speed of the clock, the sequences stay below those of a later
    // directory unless a clock is wrong by half of this directory's age.
    let time = WallMicros(cx.store.identity().created.0.midpoint(cx.wall.0));
    cx.store
        .skip_sequences(time)
        .map_or(SequenceStart::Undecided(Some(since)), SequenceStart::Skipping)
}

fn has_forgotten_writes<D: Disk, R: Runtime>(cx: &Context<D, R>, tracking: &Tracking) -> bool {
    // After a crash, the shard has begun a new block above the writes that it may lack.
    let (own, is_clean) = (cx.store.identity().node, cx.store.lost_in_crash_after().is_none());
    tracking.announced_own_writes().any(|(partition, theirs)| {
        theirs.last() > cx.store.start_sequence(partition)
            || (is_clean
                && tracking.is_holder(partition)
                && !cx.store.seen(partition).of(own).covers(theirs))
    })
}
