//! Makes a full copy end with a usable cursor, or fail as soon as that has become impossible.
//!
//! The cursor of a full copy is the watermark of its first page, but the requests for its further pages contain no
//! timestamp. Readers of every release repeat the *generation* of the first reply in them, so that field carries the time
//! at which the copy began:
//!
//! | bits     | meaning                                                |
//! |----------|--------------------------------------------------------|
//! | 63       | 1: the field contains a time                           |
//! | 32 to 62 | the first watermark, in seconds since 2024, rounded up |
//! | 0 to 31  | the generation                                         |
//!
//! Invariant: a reader that ends has presented the cursor of its full copy once, after it has received the last page.

use crate::metadata::upgrade::Feature;
use annulus_engine::model::{Timestamp, WallMicros};
use annulus_net::wire::changes::{ChangesHead, ChangesRequest, Exceptions};

const HAS_TIME: u64 = 1 << 63;
const GENERATION_BITS: u32 = 32;
const SECOND_US: u64 = 1_000_000;

/// Divides the field of a request into the generation, and a timestamp at or above the first watermark of the full copy.
pub(super) fn split_generation(field: u64) -> (u64, Option<Timestamp>) {
    if field & HAS_TIME == 0 {
        return (field, None);
    }
    let seconds = (field & !HAS_TIME) >> GENERATION_BITS;
    (field & u64::from(u32::MAX), Some(Timestamp::new(WallMicros(seconds * SECOND_US), 0)))
}

/// Completes the head of a page, if the page is part of a full copy. `is_last`: it ends its pass.
pub(super) fn complete_head(
    head: &mut ChangesHead,
    exceptions: Exceptions,
    request: &ChangesRequest,
    is_last: bool,
    level: u16,
) {
    if request.since.timestamp > Timestamp::ZERO {
        return;
    }
    if is_last {
        // The reader then sends another request, which renews its cursor or is refused.
        head.present =
            head.present.max(Timestamp(exceptions.reach(head.watermark.timestamp).0 + 1));
    }
    // A cursor has the least generation of its pages, so a second page keeps the time out of it.
    let has_second_page = !is_last || !head.unserved.is_empty();
    let watermark = &mut head.watermark;
    let seconds = watermark.timestamp.wall().0 / SECOND_US + 1;
    let fits = watermark.generation >> GENERATION_BITS == 0 && seconds < 1 << 31;
    if !request.since.names_a_feed()
        && has_second_page
        && fits
        && level >= Feature::CopyStarts.level()
    {
        watermark.generation |= HAS_TIME | seconds << GENERATION_BITS;
    }
}

#[cfg(test)]
mod tests {
    use annulus_net::wire::changes::Watermark;

    use super::*;

    #[test]
    fn start_of_a_copy_is_sent_only_when_all_nodes_can_read_it() {
        let at = |micros| Timestamp::new(WallMicros(micros), 0);
        let generation_at = |level| {
            let watermark =
                Watermark { generation: 7, timestamp: at(5_200_000), ..Watermark::default() };
            let mut head = ChangesHead { watermark, ..ChangesHead::default() };
            complete_head(
                &mut head,
                Exceptions::default(),
                &ChangesRequest::default(),
                false,
                level,
            );
            head.watermark.generation
        };
        assert_eq!(generation_at(3), 7);
        assert_eq!(split_generation(generation_at(4)), (7, Some(at(6_000_000))));
    }
}
