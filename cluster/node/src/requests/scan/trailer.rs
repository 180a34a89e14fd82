//! The bytes that a replica appends to a page to make it a listing.

use annulus_engine::disk::Disk;
use annulus_engine::model::{NamespaceId, WallMicros};
use annulus_engine::runtime::Runtime;

use crate::context::Context;
use crate::metadata::namespaces::Mode;
use crate::metadata::upgrade::Feature;

/// The bits of a listing's last byte.
const OMITS_SEEN: u8 = 1;
const HAS_CLOCK: u8 = 2;

/// What follows the page of a listing.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Trailer {
    pub(super) omits_seen: bool,
    pub(super) clock: Option<WallMicros>,
}

impl Trailer {
    /// Turns the page of this replica into a listing.
    pub(super) fn append<D: Disk, R: Runtime>(
        cx: &Context<D, R>,
        namespace: NamespaceId,
        omits_seen: bool,
        body: &mut Vec<u8>,
    ) {
        let mut bits = if omits_seen { OMITS_SEEN } else { 0 };
        if cx.schema.has(Feature::ListingClocks)
            && cx.schema.resolve(namespace).is_some_and(|it| it.mode == Mode::Linearizable)
        {
            body.extend_from_slice(&cx.wall.0.to_le_bytes());
            bits |= HAS_CLOCK;
        }
        body.push(bits);
    }

    /// Returns the page of a listing, and the rest.
    pub(super) fn split(body: &[u8]) -> Option<(&[u8], Trailer)> {
        let (bits, page) = body.split_last().filter(|it| *it.0 <= OMITS_SEEN | HAS_CLOCK)?;
        let omits_seen = bits & OMITS_SEEN != 0;
        if bits & HAS_CLOCK == 0 {
            return Some((page, Trailer { omits_seen, clock: None }));
        }
        let (page, clock) = page.split_last_chunk()?;
        Some((page, Trailer { omits_seen, clock: Some(WallMicros(u64::from_le_bytes(*clock))) }))
    }
}
