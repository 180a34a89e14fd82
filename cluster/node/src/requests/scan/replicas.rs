//! The replicas that serve a page of a scan, and the partitions for which they can serve it.
//!
//! Invariant: a page covers a partition only if this node is one of its replicas, and forms the read quorum
//! of the request there together with the chosen peers. All checks use the topology of the start of the page. A
//! replica whose data directory replaced a lost one counts only after it has caught up, and `current.rs` limits the
//! replicas that count while some are behind.

use std::collections::BTreeSet;
use std::rc::Rc;

use annulus_cluster::coordinator::Scope;
use annulus_cluster::coordinator::plan::ReplicaSets;
use annulus_cluster::{NodeId, Topology};
use annulus_engine::disk::Disk;
use annulus_engine::model::{PartitionId, Token};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Shard;
use annulus_net::wire::scan::SINGLE_REPLICA;

use crate::context::Context;
use crate::delivery::answer::Origin;
use crate::metadata::namespaces::{Level, Mode, Namespace, QuorumRule};
use crate::requests::coordinator::current::ReplicaStates;
use crate::requests::scan::page::{PageRequest, Quorum};
use crate::requests::scan::range;

/// The replicas that were chosen for one page, and the consistency level that they must meet.
pub(super) struct PageReplicas {
    pub(super) topology: Rc<Topology>,
    pub(super) partition_bits: u32,
    /// `None` if the local replica is enough.
    pub(super) level: Option<Level>,
    pub(super) rule: QuorumRule,
    pub(super) peers: Vec<NodeId>,
    /// Whether each peer could be replaced by another healthy replica.
    pub(super) has_spare: bool,
    /// Whether the page may contain only chosen records: see `range.rs`.
    pub(super) requires_chosen: bool,
    /// The end of the requested range or of this shard's tokens, whichever comes first.
    pub(super) limit: Token,
    /// Whether the local replica counts only in partitions in which it is complete.
    pub(super) requires_complete: bool,
    /// The incomplete partitions in which it counts nevertheless: see `context/withheld.rs`.
    pub(super) withheld: Option<Rc<BTreeSet<PartitionId>>>,
    /// `None` if no replica is behind.
    pub(super) states: Option<ReplicaStates>,
}

impl PageReplicas {
    /// Chooses a quorum of the first partition of a page; `None` if too few replicas are reachable.
    pub(super) fn choose<D: Disk, R: Runtime>(
        cx: &Context<D, R>,
        request: &PageRequest,
        namespace: &Namespace,
        read_level: Level,
    ) -> Option<PageReplicas> {
        let (topology, partition_bits) = (Rc::clone(&cx.network.topology), cx.map.partition_bits());
        let level = match namespace.mode {
            _ if request.flags & SINGLE_REPLICA != 0 || topology.is_alone() => None,
            Mode::Linearizable => Some(Level::Quorum),
            _ => Some(read_level),
        };
        let (own, first) = (topology.own(), request.range.first.partition(partition_bits));
        let requires_complete = (namespace.mode == Mode::Linearizable || cx.may_lack_data())
            && (level.is_some() || request.is_part_of_quorum());
        let withheld = cx.watched.serving.withheld.readable_in(namespace);
        let counts_own = !requires_complete || has_caught_up(&cx.store, withheld.as_deref(), first);
        let may_revert = namespace.mode == Mode::Linearizable
            && (requires_complete || request.flags & SINGLE_REPLICA == 0)
            && cx.schema.may_revert(request.range);
        if may_revert || (!counts_own && level.is_none()) {
            return None;
        }
        let is_linearizable_range = range::is_linearizable(request, namespace);
        // Only a force-removed node can miss a whole move, and then takes the old replicas for a majority.
        if is_linearizable_range
            && matches!(&request.origin, Origin::Forward { from, .. } if topology.has_replaced(from.node))
        {
            return None;
        }
        if let (Origin::Forward { from, .. }, Some(level)) = (&request.origin, level)
            && !Scope::of(level.into()).includes(
                &topology,
                topology.replicas(first),
                from.node,
                own,
            )
        {
            return None;
        }
        let (mut peers, mut has_spare) = (Vec::new(), true);
        let add_peers = |replicas: &[NodeId], needed: usize| {
            let needed = needed.saturating_sub(usize::from(counts_own && replicas.contains(&own)));
            let mut usable = replicas.to_vec();
            usable.retain(|it| {
                *it != own && cx.health().is_responsive(cx.now, *it) && !request.failed.contains(it)
            });
            cx.health().order(cx.now, &mut usable);
            peers.extend(usable.iter().take(needed));
            has_spare &= needed == 0 || usable.len() > needed;
            usable.len() >= needed
        };
        let rule = QuorumRule::of(namespace);
        let nodes = topology.nodes().iter().map(|node| node.id);
        let states = ReplicaStates::of(cx, namespace, nodes, None, &request.failed);
        let has_quorum =
            |level| all_replica_sets(&topology, rule, level, first, states.as_ref(), add_peers);
        if !level.is_none_or(has_quorum) {
            return None;
        }
        debug_assert!(
            peers.iter().enumerate().all(|(at, it)| *it != own && !peers[..at].contains(it)),
            "no replica counts twice"
        );
        let limit = cx.map.last_token_of_shard(request.range.first).min(request.range.last);
        Some(PageReplicas {
            topology,
            partition_bits,
            level,
            rule,
            peers,
            has_spare,
            requires_chosen: is_linearizable_range && !request.is_part_of_quorum(),
            limit,
            requires_complete,
            withheld,
            states,
        })
    }

    /// The last token up to which these replicas can serve the page from `first` on, within at most `partitions`
    /// partitions. `None` if they cannot serve `first`.
    pub(super) fn last_served<D: Disk, R: Runtime>(
        &self,
        shard: &Shard<D, R>,
        first: Token,
        partitions: usize,
    ) -> Option<Token> {
        let bits = self.partition_bits;
        let rest = (first.partition(bits).0..=self.limit.partition(bits).0).map(PartitionId);
        let counts_own =
            |it| !self.requires_complete || has_caught_up(shard, self.withheld.as_deref(), it);
        let serves = |it: &PartitionId| self.serves(*it, counts_own(*it));
        let last = rest.take(partitions).take_while(serves).last()?;
        Some(last.range(bits).last.min(self.limit)).filter(|last| first <= *last)
    }

    /// The quorum of a page that ends at `last` at the latest.
    pub(super) fn into_quorum(self, last: Token) -> Quorum {
        let generation = self.requires_chosen.then(|| self.topology.generation());
        Quorum { peers: self.peers, last, has_spare: self.has_spare, generation }
    }

    fn serves(&self, partition: PartitionId, counts_own: bool) -> bool {
        let (topology, own) = (&*self.topology, self.topology.own());
        let has_quorum = |replicas: &[NodeId], needed: usize| {
            let counts = |it: &&NodeId| (counts_own && **it == own) || self.peers.contains(it);
            replicas.iter().filter(counts).count() >= needed
        };
        topology.is_replica(partition)
            && self.level.map_or(counts_own, |it| {
                all_replica_sets(
                    topology,
                    self.rule,
                    it,
                    partition,
                    self.states.as_ref(),
                    has_quorum,
                )
            })
    }
}

fn has_caught_up<D: Disk, R: Runtime>(
    shard: &Shard<D, R>,
    withheld: Option<&BTreeSet<PartitionId>>,
    partition: PartitionId,
) -> bool {
    shard.is_founded(partition) || withheld.is_some_and(|it| it.contains(&partition))
}

/// Whether `check` accepts each set of replicas in which the level must be met, given how many of them it needs.
/// Allocates only for levels that distinguish data centres.
fn all_replica_sets(
    topology: &Topology,
    rule: QuorumRule,
    level: Level,
    partition: PartitionId,
    states: Option<&ReplicaStates>,
    mut check: impl FnMut(&[NodeId], usize) -> bool,
) -> bool {
    let (replicas, scope) = (topology.replicas(partition), Scope::of(level.into()));
    ReplicaSets::new(topology, replicas, scope, topology.own()).iter().all(|replicas| {
        let copies = u8::try_from(replicas.len()).unwrap_or(u8::MAX);
        let needed = rule.replicas_needed(level, copies);
        match states.and_then(|states| states.read_set(replicas, needed)) {
            Some(set) => check(&set.replicas, set.needed.into()),
            None => check(replicas, needed.into()),
        }
    })
}
