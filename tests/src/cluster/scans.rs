//! A page of a quorum scan, or of a range of ordered items, that a simulated client sends instead of a get.
//!
//! Invariant: the history records it as a strict get of every key that the page covers, so all checkers apply to it.
//! An item that a page covers and omits counts as a get that has found nothing.

use annulus_engine::model::items::split_item_key;
use annulus_engine::model::{Instant, Token, TokenRange};
use annulus_engine::sim::Rng;
use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_net::wire::range::Selection;
use annulus_net::wire::response::ReadPageRef;
use annulus_net::wire::scan::{RANGE, READS, REVERSE, Scan};
use annulus_net::wire::status::Status;

use super::history_log::{GROUP_SIZE, HistoryLog, PendingCall, key_name};
use crate::calls::PlannedCall;
use crate::workload::HASH_SEED;

/// How clients use scans.
#[derive(Clone, Copy, Debug)]
pub struct ScanMix {
    /// One get in this many becomes a scan.
    pub one_in: u64,
    /// A scan covers the key of the get, and this many others on each side of its token, or within its group.
    pub neighbours: usize,
}

/// A page without a reply so far.
#[derive(Debug)]
pub(super) struct PendingScan {
    /// In the order in which the page passes them.
    reads: Vec<(Token, PendingCall)>,
    flags: u16,
    /// 0 for no limit.
    count_max: u32,
    /// The encoded [`Selection`] of a range read, or nothing.
    selection: Vec<u8>,
}

impl ScanMix {
    /// The get that a scan amounts to.
    pub(super) fn strict(get: PlannedCall) -> PlannedCall {
        PlannedCall {
            level: Level::Default,
            primary: Level::Default,
            flags: OperationFlags::STRICT,
            ..get
        }
    }

    /// Extends a get in a namespace of `keys` keys. `begin` records the get of another key.
    pub(super) fn extend(
        self,
        get: PendingCall,
        keys: u32,
        mut begin: impl FnMut(u32) -> PendingCall,
    ) -> PendingScan {
        let token = |key| Token::of(get.namespace, &key_name(get.namespace, key), HASH_SEED);
        let is_near =
            |key: &u32| !get.namespace.has_items() || key / GROUP_SIZE == get.key / GROUP_SIZE;
        let mut all = Vec::from_iter((0..keys).filter(is_near).map(|key| (token(key), key)));
        all.sort_unstable();
        let at = all.iter().position(|it| it.1 == get.key).expect("a key of the mix");
        let near =
            &all[at.saturating_sub(self.neighbours)..all.len().min(at + self.neighbours + 1)];
        let read =
            |&(token, key): &(Token, u32)| (token, if key == get.key { get } else { begin(key) });
        let reads = near.iter().map(read).collect();
        PendingScan { reads, flags: READS, count_max: 0, selection: Vec::new() }
    }
}

impl PendingScan {
    /// Turns the scan of some items into a range read that names this level, with any direction and limit.
    pub(super) fn into_range(mut self, level: Level, rng: &mut Rng) -> PendingScan {
        let (first, last) = (self.reads[0].1, self.reads[self.reads.len() - 1].1);
        let [least, greatest] = [first, last].map(|it| key_name(it.namespace, it.key));
        let [(group, from), (_, to)] =
            [&least, &greatest].map(|it| split_item_key(it).expect("the key of an item"));
        let from: &[u8] = if first.key.is_multiple_of(GROUP_SIZE) { &[] } else { from };
        let to = [to, &[0]].concat();
        let mut selection = Selection::new(group, from, &to);
        selection.level = level;
        if rng.one_in(2) {
            self.reads.reverse();
            self.flags |= REVERSE;
        }
        let count_max = [0, 0, 1, 3][rng.index(4)];
        PendingScan { flags: self.flags | RANGE, count_max, selection: selection.to_vec(), ..self }
    }

    pub(super) fn request(&self) -> Scan<'_> {
        let ((first, call), (last, _)) = (self.reads[0], self.reads[self.reads.len() - 1]);
        let range = TokenRange { first, last };
        Scan {
            namespace: call.namespace,
            count_max: self.count_max,
            bytes_max: 0,
            flags: self.flags,
            range,
            after: &self.selection,
        }
    }

    /// Records the reply.
    pub(super) fn end(&self, log: &mut HistoryLog, now: Instant, status: Status, body: &[u8]) {
        if status != Status::OK {
            return self.reads.iter().for_each(|(_, call)| drop(log.end(call, now, status, body)));
        }
        let page = ReadPageRef::decode(body).expect("a valid page");
        let (is_reverse, mut listed) = (self.flags & REVERSE != 0, Vec::new());
        for (token, call) in &self.reads {
            let name = key_name(call.namespace, call.key);
            let position = (*token, &name[..]);
            if page
                .next
                .is_some_and(|next| if is_reverse { position < next } else { position > next })
            {
                log.refused(call, now);
                continue;
            }
            let read = page.reads.iter().find(|(key, _)| *key == name);
            log.scanned(call, now, read.map_or(&[], |(_, read)| &read.values));
            listed.extend(read.map(|(key, _)| *key));
        }
        let is_well_formed = page.reads.iter().map(|(key, _)| *key).eq(listed)
            && (self.count_max == 0 || page.reads.len() <= self.count_max as usize);
        if self.flags & RANGE != 0 && !is_well_formed {
            log.wrong.push(format!("a page breaks the order, bounds or limit of {self:?}"));
        }
    }
}
