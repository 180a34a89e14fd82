//! Anti-entropy with the other replicas: what each has seen, who catches up from whom, what may be purged,
//! and what a node reports of itself.
//!
//! Invariant: it runs every [`EXCHANGE_NANOS`], or every [`REST_NANOS`] when idle, and costs nothing in
//! between. Messages may be lost, duplicated or late, because each round repeats everything that matters.

mod gaps;
pub(crate) mod handover;
pub(crate) mod heartbeats;
mod losses;
pub(crate) mod missed_writes;
mod renewal;
pub(crate) mod streaming;

use annulus_cluster::anti_entropy::{Census, Tracking};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, PartitionId, Timestamp};
use annulus_engine::runtime::Runtime;

use crate::anti_entropy::gaps::GapSearch;
use crate::anti_entropy::renewal::FeedRenewal;
use crate::anti_entropy::streaming::catch_up::CatchUp;
use crate::anti_entropy::streaming::rebuild::Rebuild;
use crate::context::view::View;
use crate::context::{Context, Network};
use crate::health::Fault;
use crate::lifecycle::SafetyRule;
use crate::membership::rebalance::moves::Moves;
use crate::metadata::upgrade::Feature;
use crate::metrics::ReplicationLag;
use crate::peers::links::Lane;
use crate::replica::{Replica, succession};
use crate::requests::feed::Feeds;
use crate::timeouts::{EXCHANGE_NANOS, REST_NANOS, ROUND_NANOS};

/// Most partitions whose hints one loop iteration checks, and perhaps drops.
const FALLBACKS_AT_ONCE: usize = 64;

/// Timers of anti-entropy.
pub(crate) struct AntiEntropy {
    pub(crate) next_exchange: Instant,
    /// For gaps, hints and splits.
    next_check: Instant,
    /// Where the search for hints to drop continues, while it is under way.
    next_fallback: Option<PartitionId>,
    gaps: GapSearch,
    pub(crate) renewal: FeedRenewal,
    /// The generation of the last topology in which this shard has reported that it can vote.
    can_vote: Option<u32>,
}

impl AntiEntropy {
    pub(crate) fn new(now: Instant) -> AntiEntropy {
        AntiEntropy {
            next_exchange: now,
            next_check: now,
            next_fallback: None,
            gaps: GapSearch::default(),
            renewal: FeedRenewal::default(),
            can_vote: None,
        }
    }

    /// Runs what is due; messages leave with the other envelopes. Returns whether partitions are to be
    /// split as the known topology demands.
    pub(crate) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &mut Replica,
        moves: &Moves,
        catch_up: &mut CatchUp,
        rebuild: &mut Rebuild,
        feeds: &mut Feeds,
    ) -> bool {
        if cx.now < self.next_exchange {
            return false;
        }
        if cx.schema.has(Feature::NamespaceIndex) {
            cx.store.index_namespaces();
        }
        if cx.schema.has(Feature::NamespaceFilters) {
            cx.store.filter_by_namespace();
        }
        feeds.retain_deletes(cx, &replica.tracking);
        cx.limit_compaction_to_agreed_time();
        cx.advance_expiry_horizon(&replica.tracking);
        let mut view = View { shard: &cx.store, wall: cx.wall };
        let AntiEntropy { next_exchange, next_check, next_fallback, gaps, renewal, can_vote } =
            self;
        let tracking = &mut replica.tracking;
        succession::follow(cx, tracking);
        let Network { outbox, peers, .. } = &mut cx.network;
        tracking.poll(cx.now, &mut view, &mut |to, message| {
            let is_up = peers.is_linked(to.node);
            if is_up {
                outbox.post(to, Lane::Background, message);
            }
            is_up
        });
        let wanted = tracking.sync_wanted_from(cx.now, &view, &|tracking, node, partition| {
            cx.network.peers.is_linked(node) && succession::may_copy(cx, tracking, node, partition)
        });
        let floors = tracking.take_floors(cx.now);
        let is_moving = cx.schema.map().is_some_and(|map| !map.is_settled());
        let pause = match tracking.is_under_way() {
            true => ROUND_NANOS,
            false if tracking.is_at_rest() && !is_moving && moves.is_confirmed() => REST_NANOS,
            false => EXCHANGE_NANOS,
        };
        *next_exchange = cx.now.after_nanos(pause);
        // These may scan every partition, and none is urgent.
        let is_check_due = cx.now >= *next_check;
        if is_check_due {
            *next_check = cx.now.after_nanos(REST_NANOS);
            next_fallback.get_or_insert(PartitionId(0));
            gaps.begin(cx, tracking);
            end_back_offs(cx, tracking);
        }
        let mut done = Vec::new();
        if let Some(first) = *next_fallback {
            let mut fallbacks = tracking.fallbacks_from(first);
            let checked = fallbacks.by_ref().take(FALLBACKS_AT_ONCE);
            done.extend(checked.filter(|partition| tracking.fallback_done(*partition, &view)));
            *next_fallback = fallbacks.next();
        }
        let closed = gaps.check_some(cx, tracking, feeds, renewal);
        if replica.hints.count_moved(cx, &replica.tracking)
            || next_fallback.is_some()
            || gaps.is_under_way()
        {
            *next_exchange = cx.now.after_nanos(ROUND_NANOS);
        }
        for floor in floors {
            // A hint that is older than a purged tombstone could be the only readable record of its key in a rebuild.
            if replica.tracking.fallbacks(floor.partition).next().is_none()
                || !cx.services.obeys(SafetyRule::DistrustHints)
            {
                cx.set_floor(floor);
            }
        }
        for gap in closed {
            match gap.is_void {
                // Retried in the next round if the log cannot take it.
                true => drop(cx.store.declare_own_void(gap.partition)),
                false => cx.store.forget_gap(gap.partition),
            }
        }
        for partition in done {
            tracing::debug!(partition = partition.0, "dropping hints: all replicas have them");
            let _ = cx.store.drop_partition(partition);
        }
        if is_check_due {
            replica.hints.forget_gone(cx);
            replica.hints.count_some(cx);
        }
        // Gaps of other nodes' partitions count too: one of those may move here while a member is down.
        let generation = gaps.generation_without_held_gaps();
        if let Some(generation) = generation.filter(|it| Some(*it) != *can_vote)
            && replica.tracking.have_all_replied()
            && cx.store.lost_after().is_none()
        {
            *can_vote = Some(generation);
            cx.services.note_can_vote(cx.map.own(), generation);
        }
        replica.hints.announce(cx, &replica.tracking);
        for wanted in wanted {
            catch_up.begin(cx, wanted.partition, wanted.helper);
        }
        catch_up.expire(cx, &mut replica.tracking);
        rebuild.turn(cx, &replica.tracking);
        // The log could not take the split when the topology arrived.
        is_check_due && cx.schema.map().is_some_and(|map| map.splits > cx.map.partitioning().splits)
    }
}

/// Catch-ups fail while either side is damaged. Their back-off would otherwise outlast the rebuild by up to a minute.
fn end_back_offs<D: Disk, R: Runtime>(cx: &Context<D, R>, tracking: &mut Tracking) {
    let has_holes = !cx.store.unknown_ranges().is_empty();
    tracking.follow_damage(&|partition, helper| {
        let token = partition.range(cx.map.partition_bits()).first;
        has_holes || cx.reported_faults(helper, token).contains(Fault::Damaged)
    });
}

/// Hints that this shard still holds for others, and how far behind the present it is complete.
pub(crate) fn replication_lag<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    census: &Census,
) -> ReplicationLag {
    let lag_of = |as_of: Timestamp| cx.wall.0.saturating_sub(as_of.wall().0) / 1000;
    let as_of_lag_ms = match census.as_of {
        None => Some(0),
        // Some replica has not announced anything since the start.
        Some(Timestamp::ZERO) => None,
        Some(as_of) => Some(lag_of(as_of)),
    };
    ReplicationLag { hints_owed: Some(census.hints_owed), as_of_lag_ms }
}
