//! Switches the requests of a truncated namespace to its new ID, at one moment for all reachable nodes.
//!
//! ```text
//! a peer sends a schema with a new ID -> requests of this shard's own clients are held while it is stored
//! the schema has a new ID -> new requests are held -> ns.adopt to all reachable nodes
//!                            all have replied, or 0.5 s -> the held requests begin under the new ID
//! requests that began before  finish under the old ID, whose records are kept for 5 s more
//! ```
//! No request begins under the new ID until no reachable node begins one under the old ID. The truncation takes
//! effect in between, so every request is entirely before it or entirely after it.
//!
//! Invariant: a replica that has switched serves an old ID only to the nodes that switched with it. Nodes that missed
//! the truncation still serve the old ID to each other, so they must not be a quorum: `quorum.rs` checks that, and
//! requests are held for up to 2 s while they are one. Namespaces that are not being truncated pay checks for empty
//! lists.

pub(crate) mod quorum;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::PeerStatus;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::status::Status;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::context::Context;
use crate::context::done::ServiceResult;
use crate::context::truncation::Switch;
use crate::context::wait_queue::{QueuedRequest, WaitReason};
use crate::forward::Forwards;
use crate::health::abilities::PRESENT;
use crate::membership::MembershipResult;
use crate::metadata::member_commands::ADOPT;
use crate::metadata::namespaces::{FILE_NAME, Namespace, Schema};
use crate::timeouts::{
    RETIRE_MARGIN_NANOS, RETIRE_NANOS, SPREAD_NANOS, SWITCH_FAR_NANOS, SWITCH_NANOS,
};

/// Most finished switches that are remembered.
const SWITCHES_MAX: usize = 4096;

/// A peer has sent its schema. If that truncates namespaces, this shard's clients wait from now on: a slow disk may
/// take longer to store the schema than the other nodes serve the old IDs.
pub(crate) fn note_announcement<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    generation: u64,
    bytes: &[u8],
) {
    let truncations = &mut cx.network.truncations;
    if generation > cx.schema.generation().max(truncations.announced_generation)
        && let Ok(newer) = Schema::decode(bytes, Path::new(FILE_NAME))
    {
        let replaced = cx.schema.iter().map(|it| it.id).filter(|id| newer.current_id(*id) != *id);
        truncations.announced_ids.extend(replaced);
        truncations.announced_generation = generation;
    }
}

/// The schema has changed: begins a switch for each namespace that was truncated since `before`.
pub(crate) fn follow_truncations<D: Disk, R: Runtime>(
    forwards: &mut Forwards,
    cx: &mut Context<D, R>,
    before: &Schema,
) {
    cx.note_erasures_since(before);
    let old_ids = |namespace: &Namespace| {
        let old = before.current_id(cx.schema.first_id(namespace.id));
        (old < namespace.id).then_some(old..namespace.id)
    };
    let truncated: Vec<_> = cx.schema.iter().filter_map(old_ids).collect();
    let announced = &mut cx.network.truncations.announced_ids;
    announced.retain(|id| cx.schema.get(*id).is_some());
    cx.queue.update(&cx.watched.memory, |QueuedRequest { attempt, key, .. }| {
        let current = cx.schema.current_id(attempt.namespace);
        *key = key.map(|(_, token)| (cx.schema.first_id(current), token));
        if attempt.waited == Some(WaitReason::NewId) && !announced.contains(&attempt.namespace) {
            (attempt.namespace, attempt.waited) = (current, Some(WaitReason::Switch));
        }
    });
    if !truncated.is_empty() {
        begin_switches(forwards, cx, truncated);
    }
    cx.store.set_dropped_namespace_ranges(cx.network.truncations.dropped_ranges(&cx.schema));
}

fn begin_switches<D: Disk, R: Runtime>(
    forwards: &mut Forwards,
    cx: &mut Context<D, R>,
    truncated: Vec<Range<NamespaceId>>,
) {
    let (generation, deadline) = (cx.schema.generation(), cx.now.after_nanos(SPREAD_NANOS));
    let peers: Vec<NodeId> =
        cx.network.peers.linked().filter(|it| cx.can(*it, PRESENT, None)).collect();
    let schema = STANDARD.encode(cx.schema.encode());
    let send = |node| Some((node, forwards.send_to_member(cx, node, deadline, ADOPT, &schema)?));
    let replies: Vec<_> = peers.into_iter().filter_map(send).collect();
    let patience_nanos = |node| match cx.health().peer_status(node) {
        PeerStatus::Healthy if cx.health().is_far(node) => SWITCH_FAR_NANOS,
        PeerStatus::Healthy => SWITCH_NANOS,
        PeerStatus::Suspected | PeerStatus::Down => 0,
    };
    let awaited: BTreeMap<NodeId, Instant> = replies
        .iter()
        .map(|(node, _)| (*node, cx.now.after_nanos(patience_nanos(*node))))
        .collect();
    for old_ids in truncated {
        assert!(!old_ids.is_empty(), "the IDs of a namespace increase");
        let mut switch = Switch {
            generation,
            old_ids,
            nodes: awaited.keys().copied().chain([cx.network.topology.own()]).collect(),
            awaited: awaited.clone(),
            decide_at: None,
            until: None,
        };
        switch.plan_decision(cx.now);
        cx.network.truncations.switches.push_back(switch);
        cx.network.truncations.unfinished += 1;
    }
    cx.network.truncations.wake_at(cx.now);
    for (node, reply) in replies {
        cx.spawn(async move {
            let is_confirmed = matches!(reply.await, Ok((Status::OK, _)));
            MembershipResult::Switched(SwitchReply { generation, node, is_confirmed }).done()
        });
    }
}

/// Records a reply. One that comes after the held requests have begun changes nothing.
pub(crate) fn note_switch_reply<D: Disk, R: Runtime>(cx: &mut Context<D, R>, reply: SwitchReply) {
    let truncations = &mut cx.network.truncations;
    for switch in truncations.switches.iter_mut().filter(|it| it.generation == reply.generation) {
        if switch.awaited.remove(&reply.node).is_some() {
            if !reply.is_confirmed {
                switch.nodes.remove(&reply.node);
            }
            switch.plan_decision(cx.now);
        }
    }
    truncations.wake_at(cx.now);
}

/// Ends the switches that need not wait for the outstanding replies any longer.
fn finish_switches<D: Disk, R: Runtime>(cx: &mut Context<D, R>) {
    let (topology, truncations) = (&cx.network.topology, &mut cx.network.truncations);
    let open = truncations.switches.iter_mut().rev().filter(|switch| switch.until.is_none());
    let (mut next, mut finished) = (None, Vec::new());
    for switch in open.take(truncations.unfinished) {
        // Its decision is not due yet.
        if switch.decide_at.take_if(|at| *at <= cx.now).is_none() {
            next = next.into_iter().chain(switch.decide_at).min();
            continue;
        }
        let mut confirmed = switch.nodes.clone();
        confirmed.retain(|node| !switch.awaited.contains_key(node));
        let lacks_quorum = |namespace| {
            let absent = quorum::absent_nodes(&cx.schema, topology, &confirmed);
            quorum::include_quorum(topology, namespace, &absent)
        };
        if switch.awaited.is_empty()
            || !cx.schema.resolve(switch.old_ids.end).is_some_and(lacks_quorum)
        {
            switch.awaited.clear();
            (switch.nodes, switch.until) = (confirmed, Some(cx.now.after_nanos(RETIRE_NANOS)));
            truncations.unfinished -= 1;
            finished.push(switch.old_ids.end);
        }
    }
    debug_assert_eq!(
        truncations.unfinished,
        truncations.switches.iter().filter(|it| it.until.is_none()).count()
    );
    if let Some(at) = next {
        truncations.wake_at(at);
    }
    finished.into_iter().for_each(|id| cx.note_switched(id));
}

/// Ends the switches that are due, and forgets old ones.
#[cold]
pub(crate) fn review_truncations<D: Disk, R: Runtime>(cx: &mut Context<D, R>) {
    cx.network.truncations.due = None;
    finish_switches(cx);
    let switches = &mut cx.network.truncations.switches;
    let count = switches.len();
    while let Some(until) = switches.front().and_then(|switch| switch.until)
        && (until <= cx.now || switches.len() > SWITCHES_MAX)
    {
        switches.pop_front();
    }
    let (is_shorter, next) = (switches.len() < count, switches.front().and_then(|it| it.until));
    if let Some(until) = next {
        cx.network.truncations.wake_at(until);
    }
    if is_shorter {
        cx.store.set_dropped_namespace_ranges(cx.network.truncations.dropped_ranges(&cx.schema));
    }
}

/// When the records of all recent truncations can be removed.
pub(crate) fn retired_at<D: Disk, R: Runtime>(cx: &Context<D, R>) -> Instant {
    let unfinished = cx.now.after_nanos(SWITCH_FAR_NANOS + RETIRE_NANOS);
    let ends = cx.network.truncations.switches.iter().map(|it| it.until.unwrap_or(unfinished));
    ends.max().map_or(cx.now, |end| end.after_nanos(RETIRE_MARGIN_NANOS))
}

/// A node's reply to the schema of this generation, or the end of the wait for it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SwitchReply {
    pub(crate) generation: u64,
    pub(crate) node: NodeId,
    pub(crate) is_confirmed: bool,
}
