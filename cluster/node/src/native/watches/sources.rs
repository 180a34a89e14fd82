//! Finds the watched keys that may have changed. A *source* is a shard that stores some of them, and lists the tokens
//! of its new records.
//!
//! This shard's own list is read in each loop iteration. The other replicas are polled once per second, for the writes
//! that this one has missed. For keys that this shard does not store, a poll waits at each replica until it has a token.
//!
//! Invariant: a key is read after every record that one of its sources has stored. If a source has a gap, its keys are
//! read once. They are read every second while less than a majority of their sources reply.

use std::collections::BTreeMap;
use std::task::Waker;

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::member::majority;
use annulus_engine::disk::Disk;
use annulus_engine::log::Lsn;
use annulus_engine::model::{Instant, NamespaceId, Token, TokenRange};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::KeyRingPosition;
use annulus_net::wire::status::Status;
use smallvec::SmallVec;

use super::table::{Cause, WatchTable};
use crate::Replication;
use crate::context::Context;
use crate::context::pending::{PendingReplies, TaggedReply};
use crate::forward::Route;
use crate::health::abilities::STORES_PROMPTLY;
use crate::requests::feed::Feeds;
use crate::requests::feed::query::{ChangedTokens, Extent, FeedQuery};
use crate::timeouts::{REPLY_NANOS, SWEEP_NANOS, WATCH_POLL_NANOS};

/// Most polls of a shard that wait at their sources, and most polls under way.
const WAITING_POLLS_MAX: usize = 512;
const POLLS_MAX: usize = 2 * WAITING_POLLS_MAX;

type SourceId = (NamespaceId, PeerShard);

/// A partition with watched keys.
#[derive(PartialEq, Eq)]
struct WatchedPartition {
    range: TokenRange,
    replicas: SmallVec<PeerShard, 3>,
}

/// How soon the tokens of a source are needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    Unused,
    Periodic,
    Prompt,
}

/// Another shard, of this node or of another one.
struct RemoteSource {
    /// Any token of that shard.
    token: Token,
    position: KeyRingPosition,
    urgency: Urgency,
    has_failed: bool,
    polled_at: Instant,
    /// `None` while a poll is under way.
    next_poll: Option<Instant>,
}

/// The sources of all watched keys of a shard.
#[derive(Default)]
pub(crate) struct Sources {
    /// By their first token.
    partitions: BTreeMap<(NamespaceId, Token), WatchedPartition>,
    local: BTreeMap<NamespaceId, KeyRingPosition>,
    /// The position of the log when `local` was last read.
    checked: Option<Lsn>,
    remote: BTreeMap<SourceId, RemoteSource>,
    polls: PendingReplies<SourceId>,
    next_poll: Instant,
    pub(crate) next_review: Instant,
}

impl Sources {
    pub(crate) fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    pub(crate) fn next_timeout(&self) -> Instant {
        self.next_review.min(self.next_poll)
    }

    /// Follows the replicas of a key. The key must be read afterwards.
    pub(crate) fn add<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        feeds: &mut Feeds,
        namespace: NamespaceId,
        token: Token,
    ) -> TokenRange {
        let (topology, bits) = (&cx.network.topology, cx.map.partition_bits());
        let (own, partition) =
            (PeerShard { node: topology.own(), shard: cx.map.own() }, token.partition(bits));
        let range = partition.range(bits);
        if self.partitions.contains_key(&(namespace, range.first)) {
            return range;
        }
        let shard_of = |&node| {
            let count = cx.network.peers.shard_count(node).filter(|_| node != own.node);
            PeerShard {
                node,
                shard: cx.map.partitioning().shard_of(partition, count.unwrap_or(cx.map.count())),
            }
        };
        let replicas: SmallVec<_, 3> = topology.replicas(partition).iter().map(shard_of).collect();
        let is_stored_here =
            replicas.contains(&own) && cx.can(own.node, STORES_PROMPTLY, Some(token));
        let urgency = if is_stored_here { Urgency::Periodic } else { Urgency::Prompt };
        for &replica in &replicas {
            if replica == own {
                let end = || feeds.changed_tokens(cx, namespace, KeyRingPosition::default()).end;
                self.local.entry(namespace).or_insert_with(end);
                continue;
            }
            let source = self.remote.entry((namespace, replica)).or_insert(RemoteSource {
                token,
                position: KeyRingPosition::default(),
                urgency,
                has_failed: false,
                polled_at: cx.now,
                next_poll: Some(cx.now),
            });
            (source.token, source.urgency) = (token, source.urgency.max(urgency));
            if urgency == Urgency::Prompt && !source.has_failed {
                source.next_poll = source.next_poll.map(|_| cx.now);
            }
            self.next_poll = source.next_poll.map_or(self.next_poll, |at| at.min(self.next_poll));
        }
        self.partitions.insert((namespace, range.first), WatchedPartition { range, replicas });
        range
    }

    /// Makes the keys stale that may have changed. Returns whether a poll was sent.
    pub(crate) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replication: &mut Replication,
        table: &mut WatchTable,
        waker: &Waker,
    ) -> bool {
        if cx.now >= self.next_review {
            self.review(cx, &mut replication.feeds, table);
        }
        if self.checked.replace(cx.store.visible()) != self.checked {
            self.read_local(cx, &mut replication.feeds, table);
        }
        while let Some(reply) = self.polls.take(waker) {
            self.poll_ended(cx.now, table, &reply);
        }
        cx.now >= self.next_poll && self.send_polls(cx, replication)
    }

    /// Derives the sources from the keys and the topology again.
    #[cold]
    fn review<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        feeds: &mut Feeds,
        table: &mut WatchTable,
    ) {
        (self.next_review, self.checked) = (cx.now.after_nanos(WATCH_POLL_NANOS), None);
        let before = std::mem::take(&mut self.partitions);
        self.remote.values_mut().for_each(|source| source.urgency = Urgency::Unused);
        self.local.retain(|namespace, _| table.first_from(*namespace, Token::MIN).is_some());
        for namespace in table.namespaces() {
            let mut next = Some(Token::MIN);
            while let Some(name) = next.and_then(|token| table.first_from(namespace, token)) {
                next = self.add(cx, feeds, namespace, name.token).last.0.checked_add(1).map(Token);
            }
        }
        self.remote.retain(|_, it| it.urgency != Urgency::Unused || it.next_poll.is_none());
        for (id @ &(namespace, _), partition) in &self.partitions {
            let replies = |it: &&PeerShard| {
                self.remote.get(&(namespace, **it)).is_none_or(|it| !it.has_failed)
            };
            let replicas = &partition.replicas;
            if before.get(id) != Some(partition)
                || replicas.iter().filter(replies).count() < majority(replicas.len())
            {
                table.invalidate_range(namespace, partition.range, Cause::Check);
            }
        }
    }

    fn read_local<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        feeds: &mut Feeds,
        table: &mut WatchTable,
    ) {
        for (&namespace, position) in &mut self.local {
            let mut extent = Extent::Part;
            while extent == Extent::Part {
                let changed = feeds.changed_tokens(cx, namespace, *position);
                (*position, extent) = (changed.end, changed.extent);
                for token in changed.tokens {
                    table.invalidate(namespace, token, Cause::LocalWrite);
                }
            }
            if extent == Extent::Lost {
                table.invalidate_range(namespace, TokenRange::FULL, Cause::Check);
            }
        }
    }

    fn send_polls<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replication: &mut Replication,
    ) -> bool {
        let count = self.polls.len();
        for (&id @ (namespace, replica), source) in &mut self.remote {
            if self.polls.len() >= POLLS_MAX
                || source.next_poll.take_if(|at| *at <= cx.now).is_none()
            {
                continue;
            }
            source.polled_at = cx.now;
            let waits = source.urgency == Urgency::Prompt && self.polls.len() < WAITING_POLLS_MAX;
            let wait_nanos = if waits { WATCH_POLL_NANOS } else { 0 };
            let wait_ms = u32::try_from(wait_nanos / 1_000_000).expect("a second");
            let to = Route {
                node: replica.node,
                partition: source.token.partition(cx.map.partition_bits()),
            };
            let (deadline, origin) =
                (cx.now.after_nanos(wait_nanos + REPLY_NANOS), self.polls.add(id));
            let query = FeedQuery::Tokens { after: source.position, wait_ms };
            query.send(cx, &mut replication.forwards, namespace, to, deadline, origin);
        }
        let next = self.remote.values().filter_map(|it| it.next_poll).min();
        self.next_poll = next.unwrap_or(Instant(u64::MAX)).max(cx.now.after_nanos(SWEEP_NANOS));
        self.polls.len() > count
    }

    fn poll_ended(&mut self, now: Instant, table: &mut WatchTable, reply: &TaggedReply<SourceId>) {
        let (namespace, replica) = reply.tag;
        let source = self.remote.get_mut(&reply.tag).expect("a source outlives its poll");
        let changed =
            ChangedTokens::decode(&reply.body).ok().filter(|_| reply.status == Status::OK);
        let had_failed = std::mem::replace(&mut source.has_failed, changed.is_none());
        let has_gap = changed.as_ref().map_or(!had_failed, |it| it.extent == Extent::Lost);
        source.position = changed.as_ref().map(|it| it.end).unwrap_or_default();
        let mut is_hit = false;
        for token in changed.iter().flat_map(|it| &it.tokens) {
            is_hit |= table.invalidate(namespace, *token, Cause::Change);
        }
        let interval_nanos = match (&changed, source.urgency) {
            (Some(changed), _) if changed.extent == Extent::Part => 0,
            (Some(_), Urgency::Prompt) if is_hit => 0,
            // Writes of other keys must not cost a round trip each.
            (Some(changed), Urgency::Prompt) if has_gap || !changed.tokens.is_empty() => {
                SWEEP_NANOS
            }
            _ => WATCH_POLL_NANOS,
        };
        let next_poll = source.polled_at.after_nanos(interval_nanos).max(now);
        (source.next_poll, self.next_poll) = (Some(next_poll), self.next_poll.min(next_poll));
        if has_gap {
            let all =
                self.partitions.range((namespace, Token::MIN)..=(namespace, TokenRange::FULL.last));
            for (_, partition) in all.filter(|(_, it)| it.replicas.contains(&replica)) {
                table.invalidate_range(namespace, partition.range, Cause::Check);
            }
        }
    }
}
