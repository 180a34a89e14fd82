//! Settles the records of a page of a linearizable feed. A record on one replica may never be chosen, or may be chosen
//! after the cursor has passed it, so it can be neither sent nor skipped.
//!
//! ```text
//! candidates -> votes of a bare majority -> votes of the other replicas -> a majority holds it: it is chosen
//!                                                                       -> otherwise a repair returns the chosen record
//! ```
//! A repair runs in the queue of the key's first replica, where it overrules no write. It runs here if that fails.
//!
//! Invariant: for each candidate, the reader receives a chosen record with the same ballot or a greater one. This replica
//! has every ballot up to the watermark, so whatever is chosen later lies above the watermark.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll as TaskPoll;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::member::majority;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, RecordRef, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::changes::ChangesRequest;
use annulus_net::wire::response::PageRef;
use annulus_net::wire::status::Status;

use super::FeedRule;
use super::query::{FeedQuery, RecordId, VOTES_MAX, Vote};
use crate::Replication;
use crate::context::Context;
use crate::context::done::ServiceResult;
use crate::context::pending::TaggedReply;
use crate::forward::Route;
use crate::metrics::Stage;
use crate::replica::voting;
use crate::requests::feed::FeedResult;
use crate::requests::feed::candidates::{Audience, Candidate, CandidateState, Candidates, Inquiry};
use crate::requests::feed::poll::{ChangesPage, Poll, PollStep};
use crate::requests::linearizable::chosen::ChosenQuery;
use crate::timeouts::{HEDGE_NANOS_MAX, PAGE_WAIT_NANOS, VOTE_NANOS};

/// Keys of a page that are repaired at the same time; bounds the memory for their values.
const REPAIRS_AT_ONCE: usize = 8;
/// After this many failed repairs, a page begins no further ones.
const FAILED_REPAIRS_MAX: usize = 3 * REPAIRS_AT_ONCE;

/// The result of [`advance`].
pub(super) enum Progress {
    /// The page can be sent.
    Settled,
    /// The caller must [`wait`].
    Waiting,
    /// Not even its first record could be settled.
    Failed,
}

/// Counts the replies that have arrived, and sends the next requests.
pub(super) fn advance<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    poll: &Poll,
    page: &mut ChangesPage,
) -> Progress {
    let Some(candidates) = &mut page.records.candidates else { return Progress::Settled };
    if candidates.audience == Audience::Nobody {
        begin(replication, cx, candidates, poll.deadline);
    }
    for reply in std::mem::take(&mut candidates.replies) {
        count(candidates, &reply, cx.wall);
    }
    if cx.now < candidates.until && !candidates.list.iter().all(Candidate::is_settled) {
        let is_next_due = |it: &Candidates, now| !awaits_votes(it) || now >= it.late_at;
        while candidates.audience != Audience::All && is_next_due(candidates, cx.now) {
            request_votes(replication, cx, candidates);
        }
        if is_next_due(candidates, cx.now) {
            begin_repairs(replication, cx, candidates);
        }
        if candidates.pending.len() > 0 {
            return Progress::Waiting;
        }
    }
    if candidates.list.first().is_some_and(|first| !first.is_settled()) {
        return Progress::Failed;
    }
    finish(page, &poll.request);
    Progress::Settled
}

/// Continues the request when a reply arrives, or the outstanding ones are late.
pub(super) fn wait<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    poll: Poll,
    mut page: Box<ChangesPage>,
    incarnations: u64,
) {
    cx.timings.enter(Some(&poll.origin), Stage::Replicas);
    let timer = cx.pause_for(HEDGE_NANOS_MAX);
    cx.spawn(async move {
        let candidates = page.records.candidates.as_mut().expect("only candidates wait");
        let (Candidates { pending, replies, .. }, mut timer) = (&mut **candidates, pin!(timer));
        poll_fn(|task| {
            replies.extend(std::iter::from_fn(|| pending.take(task.waker())));
            if replies.is_empty() { timer.as_mut().poll(task) } else { TaskPoll::Ready(()) }
        })
        .await;
        FeedResult::Step(poll, PollStep::PageRead { page: Ok(page), incarnations }).done()
    });
}

/// Counts this replica's own votes.
fn begin<D: Disk, R: Runtime>(
    replication: &Replication,
    cx: &Context<D, R>,
    candidates: &mut Candidates,
    deadline: Instant,
) {
    // Half of the time is left for another replica.
    candidates.until = cx.now.after_nanos(PAGE_WAIT_NANOS.min(deadline.nanos_since(cx.now) / 2));
    let topology = &candidates.topology;
    for candidate in &mut candidates.list {
        candidate.contacted.push(topology.own());
        if !replication.feeds.obeys(FeedRule::ChosenRecords) {
            candidate.state = CandidateState::Chosen;
        } else if voting::check(cx, topology.generation(), candidate.record.token).is_ok() {
            candidate.add_holder(topology, topology.own());
        }
    }
}

fn awaits_votes(candidates: &Candidates) -> bool {
    candidates.pending.len() > candidates.running_repairs
}

fn id_of(candidate: &Candidate) -> RecordId {
    let Candidate { record, stored, .. } = candidate;
    RecordId { token: record.token, stored: *stored, key: record.key.clone() }
}

/// Sends the unsettled candidates to the next larger audience.
fn request_votes<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    candidates: &mut Candidates,
) {
    let Candidates { list, topology, audience, pending, late_at, until, .. } = candidates;
    *audience = if *audience == Audience::Nobody { Audience::Majority } else { Audience::All };
    let (bits, mut count) = (cx.map.partition_bits(), 0);
    let mut by_shard: BTreeMap<PeerShard, Vec<usize>> = BTreeMap::new();
    for (at, candidate) in list.iter_mut().enumerate().filter(|(_, it)| !it.is_settled()) {
        count += 1;
        for group in topology.voters(candidate.partition(topology)) {
            let mut others: Vec<NodeId> =
                group.iter().copied().filter(|it| !candidate.contacted.contains(it)).collect();
            let wanted =
                if *audience == Audience::All { group.len() } else { majority(group.len()) };
            let lacking = wanted.saturating_sub(group.len() - others.len());
            cx.health().order(cx.now, &mut others);
            let partition = candidate.record.token.partition(bits);
            let linked = others.into_iter().filter_map(|it| cx.network.peer_shard(it, partition));
            for peer in linked.take(lacking) {
                candidate.contacted.push(peer.node);
                by_shard.entry(peer).or_default().push(at);
            }
        }
    }
    *late_at = cx.now.after_nanos(HEDGE_NANOS_MAX + count * VOTE_NANOS);
    for (peer, indexes) in by_shard {
        for part in indexes.chunks(VOTES_MAX) {
            let records = part.iter().map(|at| id_of(&list[*at])).collect();
            let query = FeedQuery::Votes { generation: topology.generation(), records };
            let first = &list[part[0]].record;
            let to = Route { node: peer.node, partition: first.token.partition(bits) };
            let origin = pending.add(Inquiry::Votes(peer.node, part.to_vec()));
            query.send(cx, &mut replication.forwards, first.namespace, to, *until, origin);
        }
    }
}

/// Repairs the first candidates that votes are unlikely to settle.
fn begin_repairs<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    candidates: &mut Candidates,
) {
    if candidates.failed_repairs >= FAILED_REPAIRS_MAX {
        return;
    }
    // Chosen values can be larger than their candidates. A page needs only its first record.
    let count = if candidates.size > 2 * candidates.size_max { 1 } else { candidates.list.len() };
    let awaits_votes = awaits_votes(candidates);
    let needs_repair = |it: &Candidate| {
        it.state == CandidateState::Disputed || (it.state == CandidateState::Open && !awaits_votes)
    };
    let Candidates { list, pending, running_repairs, failed_repairs, until, .. } = candidates;
    let next = list[..count].iter_mut().enumerate().filter(|(_, it)| needs_repair(it));
    for (at, candidate) in next.take(REPAIRS_AT_ONCE - *running_repairs) {
        candidate.state = CandidateState::Repairing;
        *running_repairs += 1;
        let RecordRef { namespace, token, key, .. } = candidate.record.as_ref();
        let origin = pending.add(Inquiry::Repair(at));
        match replication.first_replica(cx, namespace, token).filter(|_| *failed_repairs == 0) {
            Some(to) => {
                let deadline = cx.now.after_nanos(until.nanos_since(cx.now) / 2);
                let query = FeedQuery::Repair(id_of(candidate));
                query.send(cx, &mut replication.forwards, namespace, to, deadline, origin);
            }
            None => {
                let query = ChosenQuery { namespace, token, key, ballot: candidate.stored.0 };
                replication.paxos.find_chosen(cx, &replication.replica, query, *until, origin);
            }
        }
    }
}

fn count(candidates: &mut Candidates, reply: &TaggedReply<Inquiry>, wall: WallMicros) {
    let body = (reply.status == Status::OK).then_some(&reply.body[..]);
    match &reply.tag {
        Inquiry::Repair(at) => count_repair(candidates, *at, body),
        Inquiry::Votes(node, indexes) => {
            for (at, vote) in indexes.iter().zip(body.unwrap_or_default()) {
                let candidate = &mut candidates.list[*at];
                let is_purged =
                    *vote == Vote::Purged as u8 && !candidate.record.as_ref().is_live(wall);
                if *vote == Vote::Same as u8 || is_purged {
                    candidate.add_holder(&candidates.topology, *node);
                } else if candidate.state == CandidateState::Open {
                    candidate.state = CandidateState::Disputed;
                }
            }
        }
    }
}

fn count_repair(candidates: &mut Candidates, at: usize, body: Option<&[u8]>) {
    candidates.running_repairs -= 1;
    let candidate = &mut candidates.list[at];
    if candidate.is_settled() {
        return;
    }
    let page = body.and_then(|it| PageRef::decode(it, candidate.record.namespace).ok());
    candidate.state = match page.as_ref().map(|it| &it.records[..]) {
        Some([]) => CandidateState::Purged,
        Some([chosen])
            if (chosen.token, chosen.key) == (candidate.record.token, &candidate.record.key) =>
        {
            candidates.size = candidates.size - candidate.record.value.len() + chosen.value.len();
            candidates.memory.adjust(candidates.size);
            candidate.record = RecordRef::to_owned(chosen);
            CandidateState::Chosen
        }
        _ => {
            candidates.failed_repairs += 1;
            CandidateState::Disputed
        }
    };
}

/// Turns the candidates into the page's records, and ends the page before the first one that is left out.
fn finish(page: &mut ChangesPage, request: &ChangesRequest) {
    let candidates = page.records.candidates.take().expect("the page has candidates");
    match candidates.fill(&mut page.records.encoded) {
        None => {}
        Some(last) if page.is_from_ring => page.end_within_ring(request, last.ring_offset),
        Some(last) => page.next = Some((last.record.token, last.record.key.clone())),
    }
}
