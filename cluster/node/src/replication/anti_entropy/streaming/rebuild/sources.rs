//! Decides what a rebuild requires of the other replicas, some of which may have lost data too.
//!
//! Invariant: if the lost replicas and this one are a majority, a linearizable key reverts only after an operator has
//! accepted that. A rebuild waits for a repair only if a majority can vote without this replica.

use std::collections::BTreeSet;
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::Tracking;
use annulus_cluster::member::majority;
use annulus_engine::disk::Disk;
use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{OriginId, PartitionId, Timestamp, Token, TokenRange};
use annulus_engine::runtime::Runtime;

use super::merge::LateRegister;
use crate::commands::loss::linearizable_groups;
use crate::context::Context;
use crate::context::view::View;
use crate::health::{Fault, is_replaced};
use crate::replication::anti_entropy::streaming::catch_up::SYNC_FAILED_LEVEL;

/// What a shard has learnt about its damage.
#[derive(Debug, Default)]
pub(super) struct Incident {
    /// The unreadable ranges at the last check; `None` before the first.
    known: Option<Vec<TokenRange>>,
    /// Those that were unreadable when the shard opened.
    forgotten: Vec<TokenRange>,
    /// The clock when a range was last added.
    found_at: Timestamp,
    /// How often an operator has accepted a loss, and the ranges that were unreadable the last time.
    acceptances: u64,
    accepted: Vec<TokenRange>,
    /// The replicas that could not read a range with linearizable keys either, each with its first token.
    pub(super) also_damaged: BTreeSet<(NodeId, Token)>,
    pub(super) has_repair_failed: bool,
}

/// What another replica can contribute to a rebuild.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SourceState {
    Intact,
    /// It has never voted, and its first catch-up may wait for this replica.
    Waiting,
    /// Its new data directory has not caught up.
    Successor,
    /// It cannot read the same keys.
    Damaged,
    /// It was force-removed.
    Removed,
}

/// The conditions of one attempt.
#[derive(Debug)]
pub(super) struct Terms {
    /// The writes that the helper must have seen.
    seen: Rc<SeenSet>,
    /// `seen` may lack writes that this replica has shared only with a damaged one.
    is_seen_partial: bool,
    /// If known, it replaces `seen` for the sequences of this node and of `announcers`. Others learn of skipped or
    /// forgotten sequences only from this replica's pages, which it cannot read.
    elsewhere: Option<Rc<SeenSet>>,
    announcers: Vec<NodeId>,
    /// Whether an operator must accept a helper that lacks writes.
    pub(super) may_revert: bool,
    pub(super) late: LateRegister,
}

impl Incident {
    /// Takes the result of a check: the ranges that are unreadable now.
    pub(super) fn update<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        unknown: &[TokenRange],
    ) {
        let acceptances = cx.services.accepted_losses();
        let is_new = |it: &&TokenRange| !is_within(**it, self.known.as_deref().unwrap_or_default());
        let new_count = unknown.iter().filter(is_new).count();
        // A single node counts the requests that fail. In a cluster, other replicas serve them.
        if !cx.network.topology.is_alone() {
            cx.metrics.borrow_mut().counters.corruptions += new_count as u64;
        }
        match &self.known {
            _ if unknown.is_empty() => *self = Incident::default(),
            None => self.forgotten = unknown.to_vec(),
            Some(_) if new_count == 0 => {}
            Some(_) => self.found_at = cx.store.clock_last(),
        }
        if acceptances > self.acceptances {
            (self.acceptances, self.accepted) = (acceptances, unknown.to_vec());
        }
        self.known = Some(unknown.to_vec());
    }

    /// The terms for a range of a partition. `None` until the other replicas have announced what they have.
    pub(super) fn terms<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        tracking: &Tracking,
        range: TokenRange,
        helper: NodeId,
    ) -> Option<Terms> {
        let (topology, partition) =
            (&cx.network.topology, range.first.partition(cx.map.partition_bits()));
        let state_of = |node| self.state_of(cx, tracking, node, range.first);
        let replicas = topology.replicas(partition);
        let others = || replicas.iter().copied().filter(|it| *it != topology.own());
        let count = |wanted| others().filter(|it| state_of(*it) == wanted).count();
        let has_removed = count(SourceState::Removed) > 0;
        // Before that version, a replica cannot report which keys are damaged.
        let is_damaged_too = |node: &NodeId| match state_of(*node) {
            SourceState::Intact | SourceState::Waiting => {
                cx.schema.level() < SYNC_FAILED_LEVEL && is_damaged(cx, *node, range.first)
            }
            other => other == SourceState::Damaged,
        };
        let damaged: Vec<NodeId> = others().filter(is_damaged_too).collect();
        let lost = count(SourceState::Successor) + damaged.len();
        let is_accepted = is_within(range, &self.accepted);
        let may_revert = (has_removed || (lost > 0 && lost + 1 >= majority(replicas.len())))
            && !is_accepted
            && has_linearizable_keys(cx, partition);
        let will_vote = |node: &NodeId| {
            state_of(*node) == SourceState::Intact
                && tracking.has_kept(*node, partition) != Some(false)
                && !(is_accepted
                    && cx.reported_faults(*node, range.first).contains(Fault::Incomplete))
        };
        let late = match others().filter(will_vote).count() >= majority(replicas.len()) {
            true => LateRegister::Repair,
            false => LateRegister::Merge,
        };

        let mut announcers = announcers(cx, partition);
        let elsewhere = tracking.seen_by(&announcers, partition, self.found_at).map(Rc::new);
        // Before that version, a damaged replica that has their writes would not be read.
        announcers.retain(|_| cx.schema.level() >= SYNC_FAILED_LEVEL);
        // No helper will ever have the writes that this replica shared only with a force-removed one.
        let is_seen_partial =
            self.forgotten.iter().any(|it| it.overlaps(&range)) || (has_removed && !may_revert);
        let mut seen = match is_seen_partial {
            true => elsewhere.clone()?,
            false => cx.store.seen(partition),
        };
        if may_revert {
            let all = Rc::make_mut(&mut seen);
            all.union(&cx.store.seen(partition));
            all.union(&tracking.seen_by(&damaged, partition, Timestamp::ZERO)?);
        }
        // A successor is expected to lack writes.
        let has_better_helper = state_of(helper) == SourceState::Successor
            && count(SourceState::Intact) + count(SourceState::Waiting) > 0;
        Some(Terms {
            seen,
            is_seen_partial,
            elsewhere: elsewhere.filter(|_| !may_revert),
            announcers,
            may_revert: may_revert && !has_better_helper,
            late,
        })
    }

    /// Whether this node may give up its unreadable records of a partition that it does not replicate. The replicas will
    /// then count its writes as seen, so each must already have those that exist on any other node.
    pub(super) fn may_give_up<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        tracking: &Tracking,
        partition: PartitionId,
    ) -> bool {
        let here = cx.store.seen(partition);
        if here.is_empty() {
            return true;
        }
        let topology = &cx.network.topology;
        let mut replicas = topology.holders(partition);
        replicas.retain(|it| !is_replaced(&cx.schema, *it));
        // A node that has not announced anything may have hints too. Two damaged fallbacks would wait for each other.
        let token = partition.range(topology.partition_bits()).first;
        let counts = |node: &NodeId| {
            *node != topology.own()
                && !is_replaced(&cx.schema, *node)
                && (replicas.contains(node) || !is_damaged(cx, *node, token))
        };
        let all: Vec<NodeId> = topology.nodes().iter().map(|node| node.id).filter(counts).collect();
        let Some(elsewhere) = tracking.seen_by(&all, partition, self.found_at) else {
            return false;
        };
        let is_complete = |there: SeenSet| {
            here.iter().all(|(origin, here)| {
                there.of(origin).covers(here) || there.of(origin).covers(elsewhere.of(origin))
            })
        };
        replicas
            .iter()
            .all(|it| tracking.seen_by(&[*it], partition, self.found_at).is_some_and(is_complete))
    }

    fn state_of<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        tracking: &Tracking,
        node: NodeId,
        token: Token,
    ) -> SourceState {
        let partition = token.partition(cx.map.partition_bits());
        if is_replaced(&cx.schema, node) {
            SourceState::Removed
        } else if tracking.has_lost(node, partition, &View { shard: &cx.store, wall: cx.wall }) {
            SourceState::Successor
        } else if self.also_damaged.contains(&(node, token)) && is_damaged(cx, node, token) {
            SourceState::Damaged
        } else if self.has_repair_failed && self.is_new(tracking, node, partition) {
            SourceState::Waiting
        } else {
            SourceState::Intact
        }
    }

    /// Whether the node has announced, since the damage was found, that the gap before its first sequence is open.
    fn is_new(&self, tracking: &Tracking, node: NodeId, partition: PartitionId) -> bool {
        let seen = tracking.seen_by(&[node], partition, self.found_at);
        tracking.promise_of(node, partition) == Some(Timestamp::ZERO)
            && seen.is_some_and(|it| it.of(OriginId(node.0)).base() == 0)
    }
}

fn is_within(range: TokenRange, ranges: &[TokenRange]) -> bool {
    ranges.iter().any(|it| it.contains(range.first) && it.contains(range.last))
}

impl Terms {
    /// Whether a helper that has seen `there` can show what is missing on the node `own`.
    pub(super) fn are_met_by(&self, there: &SeenSet, own: NodeId) -> bool {
        self.seen.iter().all(|(origin, here)| {
            let (node, there) = (NodeId(origin.0), there.of(origin));
            there.covers(here)
                || ((node == own || self.announcers.contains(&node))
                    && self.elsewhere.as_ref().is_some_and(|it| there.covers(it.of(origin))))
        })
    }

    /// Requires the helper to have all lost writes, because a damaged replica cannot be read. Returns false if they are
    /// not known.
    pub(super) fn require_all_writes(&mut self) -> bool {
        self.elsewhere = None;
        !self.is_seen_partial
    }
}

/// Whether the node is connected, and reports damage. The report covers the whole node.
pub(super) fn is_damaged<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    node: NodeId,
    token: Token,
) -> bool {
    cx.reported_faults(node, token).contains(Fault::Damaged) && cx.network.peers.is_linked(node)
}

pub(super) fn has_linearizable_keys<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    partition: PartitionId,
) -> bool {
    linearizable_groups(&cx.schema).contains(&partition.placement_group(cx.map.partition_bits()))
}

/// The other replicas whose announcements show what exists elsewhere. A damaged replica, including this one, cannot pass on
/// what only it has, so waiting for that could last for ever.
fn announcers<D: Disk, R: Runtime>(cx: &Context<D, R>, partition: PartitionId) -> Vec<NodeId> {
    let topology = &cx.network.topology;
    let token = partition.range(topology.partition_bits()).first;
    let counts = |node: &NodeId| {
        *node != topology.own() && !is_replaced(&cx.schema, *node) && !is_damaged(cx, *node, token)
    };
    topology.holders(partition).into_iter().filter(counts).collect()
}
