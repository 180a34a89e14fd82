//! Searches the shard's partitions for gaps that have closed. A new node has a gap in every partition.
//!
//! Invariant: one call checks a bounded number of partitions. Each gap is judged by the state at the time of that call,
//! and the caller closes it in the same loop iteration, so dividing the search changes no rule.

use std::rc::Rc;

use annulus_cluster::Topology;
use annulus_cluster::anti_entropy::{GapClosed, Succession, Tracking};
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;

use crate::anti_entropy::renewal::FeedRenewal;
use crate::context::Context;
use crate::context::view::View;
use crate::replica::completion;
use crate::replica::succession::{self, Survival};
use crate::requests::feed::{FeedRule, Feeds, has_passed_earlier_promises};

/// Partitions of one call: some 300 us if all their gaps close.
const PARTITIONS_AT_ONCE: usize = 512;

/// The search of one shard.
#[derive(Default)]
pub(super) struct GapSearch {
    pass: Option<Pass>,
    /// The topology in which no partition of this replica has a forgotten gap. Gaps are forgotten only in
    /// partitions of other nodes, so that holds until the topology changes.
    without_held_gaps: Option<Rc<Topology>>,
    has_reported_clock: bool,
}

/// One pass over all partitions. It runs backwards, because the engine discards closed gaps from the end of its list.
struct Pass {
    /// The number of partitions that are still to be checked.
    left: usize,
    /// The topology at its beginning.
    topology: Rc<Topology>,
    has_held_gap: bool,
    has_withheld: bool,
    survival: Survival,
}

impl GapSearch {
    /// Begins a pass, unless one is under way or there can be no gap.
    pub(super) fn begin<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>, tracking: &Tracking) {
        if self.pass.is_some() {
            return;
        }
        if cx.store.lost_after().is_none() && self.has_no_held_gaps(&cx.network.topology) {
            return completion::note_withheld(cx, false);
        }
        let (left, topology) = (tracking.partition_count(), Rc::clone(&cx.network.topology));
        self.pass = Some(Pass {
            left,
            topology,
            has_held_gap: false,
            has_withheld: false,
            survival: Survival::Confirmed,
        });
    }

    pub(super) fn is_under_way(&self) -> bool {
        self.pass.is_some()
    }

    /// The generation of the last topology in which no partition of this replica had a forgotten gap.
    pub(super) fn generation_without_held_gaps(&self) -> Option<u32> {
        self.without_held_gaps.as_ref().map(|topology| topology.generation())
    }

    fn has_no_held_gaps(&self, topology: &Rc<Topology>) -> bool {
        self.without_held_gaps.as_ref().is_some_and(|known| Rc::ptr_eq(known, topology))
    }

    /// Continues the pass, if there is one. Returns the gaps to close.
    pub(super) fn check_some<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        tracking: &mut Tracking,
        feeds: &Feeds,
        renewal: &mut FeedRenewal,
    ) -> Vec<GapClosed> {
        let mut closed = Vec::new();
        let Some(mut pass) = self.pass.take() else { return closed };
        let end = pass.left.min(tracking.partition_count());
        pass.left = end.saturating_sub(PARTITIONS_AT_ONCE);
        let (view, topology) = (View { shard: &cx.store, wall: cx.wall }, &cx.network.topology);
        let is_unconfirmed = tracking.succession() == Succession::Unconfirmed;
        for position in pass.left..end {
            let partition = tracking.partition_at(position);
            if succession::is_outnumbered(cx, tracking, partition) {
                pass.survival = pass.survival.max(Survival::Unknown);
                if !std::mem::replace(&mut self.has_reported_clock, true) {
                    tracing::error!(
                        shard = cx.map.own(),
                        "cannot rebuild the shard: the clock was wrong when it was created, or at an earlier start; correct \
                         the clock and empty its drive again, or let the node join with empty drives"
                    );
                }
            } else if is_unconfirmed {
                pass.survival = pass.survival.max(succession::survival(cx, tracking, partition));
            } else if tracking.is_holder(partition) && !cx.store.is_founded(partition) {
                tracking.set_targets(partition, &view);
                if (tracking.succession() == Succession::LossAccepted
                    && topology.is_replica(partition))
                    || (tracking.has_lost(topology.own(), partition, &view)
                        && succession::has_lost_majority(cx, tracking, partition))
                {
                    renewal.note_loss(cx, tracking, partition);
                    pass.has_withheld |=
                        completion::withhold_beside_removed(cx, tracking, partition);
                }
            }
        }
        let partitions = (pass.left..end).map(|position| tracking.partition_at(position));
        if cx.store.lost_after().is_some() && !is_unconfirmed && !renewal.is_pending(&cx.schema) {
            let gaps = partitions.clone().filter(|partition| cx.store.has_gap(*partition));
            closed = tracking.closed_among(gaps.clone(), &view);
            // A directory that replaces a lost one is complete when it has what the other replicas
            // had, and votes on registers from then on.
            closed.retain(|gap| {
                !gap.is_void
                    || cx.store.is_founded(gap.partition)
                    || tracking.has_reached_targets(gap.partition, &view)
            });
            if feeds.obeys(FeedRule::EarlierPromises) {
                closed.retain(|gap| has_passed_earlier_promises(&view, tracking, gap.partition));
            }
            completion::add_joined(cx, tracking, gaps, &mut closed);
        }
        pass.has_withheld |= completion::withhold(cx, tracking, &mut closed);
        // A partition that has moved here must not look incomplete after the next start: it could
        // then vote again only when every other node is up.
        if !self.has_no_held_gaps(topology) {
            let held =
                partitions.filter(|it| tracking.is_holder(*it) && cx.store.has_forgotten_gap(*it));
            pass.has_held_gap |= held.clone().next().is_some();
            closed.extend(tracking.held_closed_among(held, &view));
        }
        closed.iter().for_each(|gap| tracking.forget_targets(gap.partition));
        if pass.left > 0 {
            self.pass = Some(pass);
            return closed;
        }
        completion::note_withheld(cx, pass.has_withheld);
        // The mounts may be corrected one node at a time, so the first intact replica must not end this state.
        let has_no_source = &cx.watched.serving.has_no_source;
        has_no_source
            .set(is_unconfirmed && (has_no_source.get() || pass.survival == Survival::Lost));
        let is_proven = pass.survival == Survival::Confirmed && !has_no_source.get();
        if is_unconfirmed && (is_proven || cx.services.is_loss_accepted()) {
            cx.services.confirm_successor(cx.map.own());
        }
        // A pass during which the topology has changed proves nothing about either topology.
        let is_proof = !pass.has_held_gap && Rc::ptr_eq(&pass.topology, topology);
        self.without_held_gaps = is_proof.then_some(pass.topology);
        closed
    }
}
