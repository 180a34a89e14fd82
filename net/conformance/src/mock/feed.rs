//! The change feed. A reply serves only one half of a namespace, so a reader needs two lanes.
//!
//! Invariant: each reply has a higher watermark than the one before, so a reader that keeps any but the minimum skips
//! writes.

use annulus_model::{NamespaceId, Timestamp, Token, TokenRange, crc};
use annulus_wire::changes::{
    ChangesHead, ChangesRequest, PRESENT, RingPosition, Watermark, divide_ranges,
};
use annulus_wire::codec::Write as _;
use annulus_wire::scan::TOMBSTONES;
use annulus_wire::{Status, hex};

use crate::mock::pages::{self, PAGE_KEYS, Row};
use crate::mock::store::{Answer, Store};
use crate::mock::topology::CLUSTER_ID;

const FEED_ID: u64 = 0xfeed_0000_0000_0001;
/// The generation of the upper half. That of the lower half is one more.
const GENERATION: u64 = 5;

pub(crate) fn serve(store: &mut Store, request: &ChangesRequest) -> Answer {
    let (namespace, since) = (request.namespace, request.since);
    let now = store.tick().timestamp;
    let Some(records) = store.records(namespace) else { return Status::NO_NAMESPACE.into() };
    if request.flags & !PRESENT != 0 {
        return Status::UNSUPPORTED.into();
    }
    if since.names_a_feed()
        && (since.cluster, since.feed, since.namespace) != (CLUSTER_ID, FEED_ID, namespace)
    {
        return Status::CURSOR_OTHER_NAMESPACE.into();
    }
    let middle = pages::middle(namespace);
    let is_lower = request.first_token() < middle;
    let half = match is_lower {
        true => TokenRange { first: Token::MIN, last: Token(middle.0 - 1) },
        false => TokenRange { first: middle, last: Token::MAX },
    };
    let (served, unserved) = divide_ranges(&request.ranges, &[half]);
    let is_due = |((token, key), record): &Row<'_>| {
        served.iter().any(|range| range.contains(*token))
            && (*token, &key[..]) > (request.from, &request.after[..])
            && key.starts_with(&request.prefix)
            && record.version.timestamp > since.timestamp
    };
    let rows: Vec<Row<'_>> = records.iter().filter(is_due).take(PAGE_KEYS).collect();
    let next = rows.get(PAGE_KEYS - 1).map(|((token, key), _)| (*token, &key[..]));
    let ends_copy = since.timestamp.0 == 0 && next.is_none();
    let head = ChangesHead {
        watermark: Watermark {
            cluster: CLUSTER_ID,
            feed: FEED_ID,
            generation: GENERATION + u64::from(is_lower),
            timestamp: now,
            namespace,
        },
        position: RingPosition { node: 1, shard: 0, ring: 1 + u64::from(is_lower), offset: now.0 },
        present: match ends_copy {
            true => Timestamp(now.0 + 1),
            false if request.flags & PRESENT != 0 => now,
            false => Timestamp(0),
        },
        slowest_node: 1,
        unserved,
    };
    Answer::ok(head.to_body(&pages::encode(&rows, TOMBSTONES, next)))
}

/// The text of the cursor of a reader that has reached `timestamp`.
pub(crate) fn cursor_text(namespace: NamespaceId, timestamp: Timestamp, prefix: &[u8]) -> String {
    let mut bytes = Vec::new();
    bytes.put_u128(CLUSTER_ID);
    bytes.put_u64(FEED_ID);
    bytes.put_u64(GENERATION);
    bytes.put_u32(namespace.0);
    bytes.put_u32(crc::of(prefix));
    let checksum = crc::append(crc::of(&timestamp.0.to_le_bytes()), &bytes);
    bytes.put_u32(checksum);
    format!("{:x}-{}", timestamp.0, hex::encode(&bytes))
}
