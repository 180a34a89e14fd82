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

/// At most one element for each shard.
pub(super) struct SlowShards<C>(Vec<SlowShard<C>>);

impl<C: Connection> SlowShards<C> {
    pub(super) fn new() -> SlowShards<C> {
        SlowShards(Vec::new())
    }

    pub(super) fn strand(&mut self, replica: Replica, request: &SentRequest<C>) {
        match self.0.iter_mut().find(|it| it.replica == replica) {
            Some(shard) => _ = shard.stranded.get_or_insert_with(|| request.clone()),
            None => self.0.push(SlowShard {
                replica,
                stranded: Some(request.clone()),
                until: request.at,
            }),
        }
    }

    /// Removes the shards that have recovered. Returns the last time at which any shard of the list was slow.
    pub(super) fn update(&mut self, now: Instant) -> Option<Instant> {
        let mut latest = None;
        self.0.retain_mut(|shard| {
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
        match self.0.iter().find(|it| it.replica == replica) {
            None => Speed::Normal,
            Some(SlowShard { stranded: None, .. }) => Speed::Recovering,
            Some(_) => Speed::Stranded,
        }
    }
}
