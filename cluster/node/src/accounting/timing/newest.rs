//! The newest slow requests of a shard's clients, for the Redis command SLOWLOG.
//!
//! Invariant: the size is bounded, and a new entry always displaces the oldest one. Entries do not expire.

use std::collections::VecDeque;
use std::net::IpAddr;

use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_engine::model::{Instant, NamespaceId, WallMicros};

use crate::accounting::timing::request::{Label, Sample};
use crate::commands::{NewestRequest, SLOW_ROWS_MAX};
use crate::delivery::mesh::ShardMap;

/// Faster requests are not listed. This is the default of Redis.
pub(super) const LISTED_NANOS_MIN: u64 = 10_000_000;
/// Bytes of a client's name that are kept.
const NAME_PREFIX_SIZE: usize = 64;

/// Who has sent a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientLabel {
    address: Option<IpAddr>,
    name_prefix: [u8; NAME_PREFIX_SIZE],
    name_size: usize,
}

impl ClientLabel {
    pub(crate) fn new(address: Option<IpAddr>, name: &str) -> ClientLabel {
        let (mut name_prefix, name_size) =
            ([0; NAME_PREFIX_SIZE], name.len().min(NAME_PREFIX_SIZE));
        name_prefix[..name_size].copy_from_slice(&name.as_bytes()[..name_size]);
        ClientLabel { address, name_prefix, name_size }
    }
}

#[derive(Default)]
pub(super) struct NewestRequests {
    entries: VecDeque<Entry>,
    /// Follows the monotonic clock in microseconds, so that the entries of all shards have one order.
    tick: u64,
}

struct Entry {
    tick: u64,
    wall: WallMicros,
    nanos: u64,
    label: Label,
    client: Option<ClientLabel>,
}

impl NewestRequests {
    #[cold]
    pub(super) fn add(
        &mut self,
        sample: &Sample,
        client: Option<ClientLabel>,
        ended: Instant,
        wall: WallMicros,
    ) {
        if self.entries.len() == SLOW_ROWS_MAX {
            self.entries.pop_front();
        }
        self.tick = (ended.0 / 1000).max(self.tick + 1);
        self.entries.push_back(Entry {
            tick: self.tick,
            wall,
            nanos: sample.nanos,
            label: sample.label,
            client,
        });
    }

    pub(super) fn clear(&mut self) {
        self.entries.clear();
    }

    /// `name_of` returns the name of a namespace that exists.
    pub(super) fn report(
        &self,
        map: ShardMap,
        name_of: impl Fn(NamespaceId) -> Option<String>,
    ) -> Vec<NewestRequest> {
        let row = |Entry { tick, wall, nanos, label, client }: &Entry| NewestRequest {
            id: tick * u64::from(map.count()) + u64::from(map.own()),
            ended_unix_us: wall.0 + EPOCH_UNIX_MICROS,
            duration_us: nanos / 1000,
            command: label.command,
            ns: label.namespace.and_then(&name_of),
            key_prefix: label.key_prefix().to_vec(),
            key_size: label.key_size,
            address: client.and_then(|it| it.address),
            client_name: client
                .map(|it| it.name_prefix[..it.name_size].to_vec())
                .unwrap_or_default(),
        };
        self.entries.iter().map(row).collect()
    }
}
