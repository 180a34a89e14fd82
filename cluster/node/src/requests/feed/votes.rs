//! Reports to another replica's feed whether this replica holds the same records.
//!
//! Invariant: a vote obeys the rules of a linearizable read. It comes from a complete replica of the sender's topology,
//! and the record is durable here.

use annulus_cluster::anti_entropy::Tracking;
use annulus_engine::Result;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, Record, Timestamp, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Shard;
use annulus_net::wire::status::Status;

use super::query::{RecordId, Vote};
use crate::context::done::ServiceResult;
use crate::context::responder::Responder;
use crate::context::{Context, TASKS_MAX, TaskOwner};
use crate::delivery::answer::{Answer, Origin};
use crate::delivery::mesh::overloaded;
use crate::replica::voting;
use crate::requests::feed::FeedResult;
use crate::requests::feed::poll::CastVotes;

/// Begins to read the keys. Those that cannot be read by the deadline get no vote.
pub(super) fn begin<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    origin: Origin,
    deadline: Instant,
    namespace: NamespaceId,
    generation: u32,
    records: Vec<RecordId>,
) {
    if cx.tasks.len() >= TASKS_MAX / 2 {
        return cx.refuse_later(origin, overloaded());
    }
    let floor_of = |record: &RecordId| {
        voting::check(cx, generation, record.token).ok()?;
        Some(tracking.purge_floor(record.token.partition(cx.map.partition_bits())))
    };
    let floors: Vec<Option<Timestamp>> = records.iter().map(floor_of).collect();
    let (shard, runtime) = (cx.store.clone(), cx.runtime.clone());
    cx.spawn_as(TaskOwner::Peer, "change feed", async move {
        let mut votes = Vec::with_capacity(records.len());
        for (record, floor) in records.iter().zip(floors) {
            let vote = match floor.filter(|_| runtime.now() < deadline) {
                Some(floor) => vote(&shard, namespace, record, floor).await.unwrap_or(Vote::Other),
                None => Vote::Other,
            };
            votes.push((record.token, vote as u8));
        }
        if shard.wait_durable(shard.visible()).await.is_err() {
            votes.clear();
        }
        FeedResult::VotesCast(CastVotes { origin, generation, votes }).done()
    });
}

async fn vote<D: Disk, R: Runtime>(
    shard: &Shard<D, R>,
    namespace: NamespaceId,
    record: &RecordId,
    purge_floor: Timestamp,
) -> Result<Vote> {
    let ballot_of = |found: Option<Record>| found.map(|it| it.as_ref().version());
    let mut held = ballot_of(shard.get(record.token, namespace, &record.key).await?);
    if held < Some(record.stored) {
        // The sender's sync of a new record may have ended before this replica's.
        held = ballot_of(shard.get_taken(record.token, namespace, &record.key).await?);
    }
    Ok(match held {
        Some(held) if held == record.stored => Vote::Same,
        None if record.stored.0 <= purge_floor => Vote::Purged,
        _ => Vote::Other,
    })
}

/// Sends the votes, except on keys that have moved while they were read.
pub(crate) fn reply<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    clients: &mut impl Responder,
    CastVotes { origin, generation, votes }: CastVotes,
) {
    let valid = |(token, vote): (Token, u8)| {
        voting::check(cx, generation, token).map_or(Vote::Other as u8, |()| vote)
    };
    let body: Vec<u8> = votes.into_iter().map(valid).collect();
    clients.answer(cx, origin, &Answer::Raw(Status::OK, Value::Whole(&body)));
}
