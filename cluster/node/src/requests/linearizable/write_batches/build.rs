//! Builds the record of a batch's write on this replica's own record.
//!
//! Invariant: the record equals the one that an operation would propose if the own record were the greatest.

use std::io::Write as _;

use annulus_cluster::internal::{BatchedWrite, may_batch};
use annulus_cluster::linearizable::{Contents, Expect, Goal, value};
use annulus_engine::disk::Disk;
use annulus_engine::model::{RecordRef, Timestamp, WallMicros};
use annulus_engine::runtime::Runtime;

use super::Batch;
use crate::context::Context;
use crate::requests::linearizable::operation::{Expiry, Increment};

/// Whether the write depends on the key's value, and not only on its idempotency keys.
#[inline]
pub(super) fn reads_value(goal: &Goal, is_add: bool) -> bool {
    is_add || !matches!(goal, Goal::Write(Expect::Always, _))
}

/// An own record that a write may replace in a batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct OwnRecord {
    /// For an ADD: the sum, and when it expires.
    sum: Option<(i64, Expiry)>,
    /// If the write depends on a value with a TTL: its expiry time in milliseconds, and the clock by which it is live.
    ttl: Option<(u64, WallMicros)>,
}

impl OwnRecord {
    /// Reads the record's header into `contents`. Returns `None` if the write needs an operation.
    #[inline]
    pub(super) fn read<D: Disk, R: Runtime>(
        cx: &Context<D, R>,
        goal: &Goal,
        add: &Option<Increment>,
        record: Option<&RecordRef<'_>>,
        contents: &mut Contents,
    ) -> Option<OwnRecord> {
        let clock = || (!cx.expiry_view().is_clock_unchecked).then_some(cx.wall);
        let reads_value = reads_value(goal, add.is_some());
        if !contents.read(Timestamp::ZERO, record) || !may_batch(goal, reads_value, contents, clock)
        {
            return None;
        }
        let live = contents.accepted.head.as_ref().filter(|it| it.is_put);
        let ttl = live.filter(|it| reads_value && it.has_ttl()).map(|it| (it.expiry_ms, cx.wall));
        let Some(mut add) = *add else { return Some(OwnRecord { sum: None, ttl }) };
        let expiry = add.apply_to_record(live, record)?;
        Some(OwnRecord { sum: Some((add.sum, expiry)), ttl })
    }
}

impl Batch {
    /// `contents` is the header of the own record, and `header` is scratch space.
    #[inline]
    pub(super) fn build(
        &mut self,
        at: usize,
        own: OwnRecord,
        contents: &mut Contents,
        header: &mut Vec<u8>,
    ) {
        let (goal, sum) = (self.proposer.writes[at].payload.goal, own.sum.map(|it| it.0));
        let Some(memory) = self.proposer.take_own(at, &goal, sum, contents) else { return };
        let BatchedWrite { version, payload, .. } = &mut self.proposer.writes[at];
        let (empty, expiry) = (
            payload.write.is_put.then_some(&[][..]),
            own.sum.map_or(payload.write.expiry, |it| it.1),
        );
        (payload.kind, payload.expiry_ms) =
            value::store_into(empty, expiry.at_ms, *version, memory, header);
        payload.ttl_start = expiry.start().or(own.ttl.map(|it| it.1));
        if sum.is_some() || header.len() > payload.value.start - payload.key.end {
            let start = self.bytes.len() + header.len();
            self.bytes.resize(start, 0);
            match sum.zip(payload.add.as_mut()) {
                Some((sum, add)) => {
                    add.sum = sum;
                    write!(self.bytes, "{sum}").expect("a vector takes all");
                }
                None => self.bytes.extend_from_within(payload.value.clone()),
            }
            payload.value = start..self.bytes.len();
        }
        payload.header = payload.value.start - header.len();
        self.bytes[payload.header..payload.value.start].copy_from_slice(header);
        if let Some((expiry_ms, _)) = own.ttl {
            let (writes, earliest_ms) = self.live_ttls.unwrap_or((0, expiry_ms));
            self.live_ttls = Some((writes | 1 << at, earliest_ms.min(expiry_ms)));
            self.withdraw_expired();
        }
    }
}
