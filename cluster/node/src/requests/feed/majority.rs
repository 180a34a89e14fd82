//! Lets the readers of a linearizable feed catch up while nodes are missing. It runs the rounds of
//! `anti_entropy/majority.rs`, and answers those of other replicas.
//!
//! Invariant: rounds run only while such a reader sends requests, and begin again when the partitions or their replicas
//! change. A reply with the flag [`MAJORITY`] has no reach beyond their result.

use std::collections::{BTreeMap, BTreeSet};
use std::task::Waker;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::{MajorityRounds, PeerShard, Tracking, Voters};
use annulus_cluster::member::majority;
use annulus_engine::disk::Disk;
use annulus_engine::model::placement_group::PlacementGroup;
use annulus_engine::model::{Instant, NamespaceId, PartitionId, Timestamp, TokenRange};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::changes::{ChangesRequest, MAJORITY};
use annulus_net::wire::status::Status;

use super::is_linearizable;
use super::query::FeedQuery;
use crate::context::Context;
use crate::context::pending::{PendingReplies, TaggedReply};
use crate::context::view::View;
use crate::forward::{Forwards, Route};
use crate::replica::voting;
use crate::timeouts::{REPLY_NANOS, WATERMARK_NANOS};

/// The rounds of each placement group that has had such a reader.
#[derive(Default)]
pub(super) struct Majorities(BTreeMap<PlacementGroup, GroupRounds>);

struct GroupRounds {
    /// The topology generation, the sum of the partition generations, and the reopenings of the shard.
    instance: (u32, u64, u64),
    served: Vec<TokenRange>,
    rounds: MajorityRounds,
    queried: BTreeSet<PeerShard>,
    replies: PendingReplies<(PeerShard, u64)>,
    next_step: Instant,
}

/// Whether the reader expects the acknowledged writes of missing nodes too.
pub(super) fn is_requested<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    request: &ChangesRequest,
) -> bool {
    request.flags & MAJORITY != 0 && is_linearizable(cx, cx.schema.current_id(request.namespace))
}

/// Whether every partition of these ranges has a majority of replicas that are not `left_out`.
pub(super) fn remains<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    ranges: &[TokenRange],
    left_out: &[u32],
) -> bool {
    partitions(cx, ranges).all(|partition| {
        let replicas = cx.network.topology.replicas(partition);
        replicas.iter().filter(|it| !left_out.contains(&it.0)).count() >= majority(replicas.len())
    })
}

/// The reply to [`FeedQuery::Clock`], if this shard votes wherever it is a replica in the namespace.
pub(super) fn own_clock<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &mut Tracking,
    namespace: NamespaceId,
    generation: u32,
) -> Option<Timestamp> {
    let (topology, group) = (&cx.network.topology, [namespace.placement_group().range()]);
    let mut own =
        partitions(cx, &group).filter(|it| cx.map.is_own(*it) && topology.is_replica(*it));
    (generation == topology.generation() && own.all(|it| votes(cx, it)))
        .then(|| tracking.announce_soon(&View { shard: &cx.store, wall: cx.wall }))
}

fn votes<D: Disk, R: Runtime>(cx: &Context<D, R>, partition: PartitionId) -> bool {
    let range = partition.range(cx.map.partition_bits());
    voting::check(cx, cx.network.topology.generation(), range.first).is_ok()
        && !cx.schema.may_revert(range)
        && cx.store.unknown_ranges().is_empty()
}

fn partitions<'a, D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    ranges: &'a [TokenRange],
) -> impl Iterator<Item = PartitionId> + use<'a, D, R> {
    let bits = cx.map.partition_bits();
    ranges
        .iter()
        .flat_map(move |it| it.first.partition(bits).0..=it.last.partition(bits).0)
        .map(PartitionId)
}

impl Majorities {
    /// Takes the next step of the rounds if that is due, and returns their result for the served tokens.
    pub(super) fn confirmed<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &Tracking,
        forwards: &mut Forwards,
        namespace: NamespaceId,
        served: &[TokenRange],
        incarnations: u64,
    ) -> Timestamp {
        let reopenings = cx.metrics.borrow().counters.log_reopened;
        let instance = (cx.network.topology.generation(), incarnations, reopenings);
        let group = namespace.placement_group();
        let known = self.0.get(&group).filter(|it| it.instance == instance && it.served == served);
        if let Some(known) = known.filter(|it| cx.now < it.next_step) {
            return known.rounds.confirmed();
        }
        let voters_of = |partition| Voters {
            partition,
            replicas: cx.network.topology.replicas(partition).to_vec(),
            counts_own: votes(cx, partition),
        };
        let voters: Vec<Voters> = partitions(cx, served).map(voters_of).collect();
        if known.is_none_or(|it| it.rounds.voters() != voters) {
            let fresh = GroupRounds {
                instance,
                served: served.to_vec(),
                rounds: MajorityRounds::new(voters),
                queried: BTreeSet::new(),
                replies: PendingReplies::default(),
                next_step: cx.now,
            };
            self.0.insert(group, fresh);
        }
        let state = self.0.get_mut(&group).expect("it was inserted");
        state.step(cx, tracking, forwards, namespace);
        state.rounds.confirmed()
    }
}

impl GroupRounds {
    fn step<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &Tracking,
        forwards: &mut Forwards,
        namespace: NamespaceId,
    ) {
        self.next_step = cx.now.after_nanos(WATERMARK_NANOS / 2);
        // The requests that wait are served again soon, so nothing needs to be woken.
        while let Some(TaggedReply { tag: (peer, round), status, body }) =
            self.replies.take(Waker::noop())
        {
            self.queried.remove(&peer);
            if let (Status::OK, Ok(clock)) = (status, body.try_into()) {
                self.rounds.take_clock(round, peer, Timestamp(u64::from_le_bytes(clock)));
            }
        }
        self.rounds.advance(tracking, &View { shard: &cx.store, wall: cx.wall });
        let replicas: BTreeSet<NodeId> =
            self.rounds.voters().iter().flat_map(|it| it.replicas.iter().copied()).collect();
        let query = FeedQuery::Clock { generation: self.instance.0 };
        for peer in tracking.peer_shards().filter(|it| replicas.contains(&it.node)) {
            let count = cx.network.peers.link(peer.node).filter(|count| peer.shard < *count);
            if let Some((count, round)) = count.zip(self.rounds.awaits(peer))
                && self.queried.insert(peer)
            {
                let partition = PartitionId(cx.map.partitioning().run_of(peer.shard, count).0);
                let (to, deadline) =
                    (Route { node: peer.node, partition }, cx.now.after_nanos(REPLY_NANOS));
                query.send(cx, forwards, namespace, to, deadline, self.replies.add((peer, round)));
            }
        }
    }
}
