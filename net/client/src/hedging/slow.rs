//! The shards that new requests avoid, because an attempt is or was *stranded* there: unanswered for too long.
//!
//! Invariant: a shard stays slow until that attempt has ended, so no other probe is needed, and then for a multiple of
//! the attempt's duration, so a shard that stutters is not used between its pauses.

use annulus_model::Instant;
use annulus_wire::hello::Replica;

use super::{Connection, MS};

const HOLD_FACTOR: u64 = 8;
const HOLD_NANOS_MAX: u64 = 2_000 * MS;

/// A request that was sent.
#[derive(Clone)]
pub(super) struct SentRequest<C> {
    pub(super) connection: C,
    pub(super) id: u32,
    pub(super) at: Instant,
}

/// The order is that of preference.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Speed {
    Normal,
    Recovering,
    Stranded,
}

struct SlowShard<C> {
    replica: Replica,
    /// One request stands for all that are stranded on the shard.
    stranded: Option<SentRequest<C>>,
    until: Instant,
}

/// Each list has at most one element for each shard.
pub(super) struct SlowShards<C> {
    shards: Vec<SlowShard<C>>,
    /// When each shard has last answered a late request, if that was recently.
    late_replies: Vec<(Replica, Instant)>,
}

impl<C: Connection> SlowShards<C> {
    pub(super) fn new() -> SlowShards<C> {
        SlowShards { shards: Vec::new(), late_replies: Vec::new() }
    }

    pub(super) fn strand(&mut self, replica: Replica, request: &SentRequest<C>) {
        match self.shards.iter_mut().find(|it| it.replica == replica) {
            Some(shard) => _ = shard.stranded.get_or_insert_with(|| request.clone()),
            None => self.shards.push(SlowShard {
                replica,
                stranded: Some(request.clone()),
                until: request.at,
            }),
        }
    }

    /// Delays differ, so every request that was sent before a stranded one counts as late.
    pub(super) fn note_reply(
        &mut self,
        replica: Replica,
        sent_at: Instant,
        delay_nanos: u64,
        now: Instant,
    ) {
        let shard = self.shards.iter().find(|it| it.replica == replica);
        let stranded = shard.and_then(|it| it.stranded.as_ref());
        if now.nanos_since(sent_at) < delay_nanos && stranded.is_none_or(|it| it.at < sent_at) {
            return;
        }
        self.late_replies
            .retain(|(it, at)| *it != replica && now.nanos_since(*at) < HOLD_NANOS_MAX);
        self.late_replies.push((replica, now));
    }

    /// A shard that answers late requests is working off a queue, which hedges would only copy to another.
    pub(super) fn is_stalled_for(&self, replica: Replica, nanos: u64, now: Instant) -> bool {
        self.speed(replica) == Speed::Stranded
            && self
                .late_replies
                .iter()
                .all(|(it, at)| *it != replica || now.nanos_since(*at) >= nanos)
    }

    /// Removes the shards that have recovered. Returns the last time at which any shard of the list was slow.
    pub(super) fn update(&mut self, now: Instant) -> Option<Instant> {
        let mut latest = None;
        self.shards.retain_mut(|shard| {
            if let Some(request) = &shard.stranded
                && let Some(ended) = request.connection.ended_at(request.id, now)
            {
                let hold = (HOLD_FACTOR * ended.nanos_since(request.at)).min(HOLD_NANOS_MAX);
                (shard.stranded, shard.until) = (None, shard.until.max(ended.after_nanos(hold)));
            }
            let is_slow = shard.stranded.is_some() || now < shard.until;
            latest = latest.max(Some(if is_slow { now } else { shard.until }));
            is_slow
        });
        latest
    }

    /// As of the last [`SlowShards::update`].
    pub(super) fn speed(&self, replica: Replica) -> Speed {
        match self.shards.iter().find(|it| it.replica == replica) {
            None => Speed::Normal,
            Some(SlowShard { stranded: None, .. }) => Speed::Recovering,
            Some(_) => Speed::Stranded,
        }
    }
}
