//! A page of a quorum scan that a simulated client sends instead of a get.
//!
//! Invariant: the history records it as a strict get of every key that the page covers, so all checkers apply to it.

use annulus_engine::model::{Instant, Token, TokenRange};
use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_net::wire::response::ReadPageRef;
use annulus_net::wire::scan::{READS, Scan};
use annulus_net::wire::status::Status;

use super::history_log::{HistoryLog, PendingCall, key_name};
use crate::calls::PlannedCall;
use crate::workload::HASH_SEED;

/// How clients use scans.
#[derive(Clone, Copy, Debug)]
pub struct ScanMix {
    /// One get in this many becomes a scan.
    pub one_in: u64,
    /// A scan covers the key of the get, and this many others on each side of its token.
    pub neighbours: usize,
}

/// A page without a reply so far.
#[derive(Debug)]
pub(super) struct PendingScan {
    /// In token order.
    reads: Vec<(Token, PendingCall)>,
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
        let token = |key| Token::of(get.namespace, &key_name(key), HASH_SEED);
        let mut all = Vec::from_iter((0..keys).map(|key| (token(key), key)));
        all.sort_unstable();
        let at = all.iter().position(|it| it.1 == get.key).expect("a key of the mix");
        let near =
            &all[at.saturating_sub(self.neighbours)..all.len().min(at + self.neighbours + 1)];
        let read =
            |&(token, key): &(Token, u32)| (token, if key == get.key { get } else { begin(key) });
        PendingScan { reads: near.iter().map(read).collect() }
    }
}

impl PendingScan {
    pub(super) fn request(&self) -> Scan<'static> {
        let ((first, call), (last, _)) = (self.reads[0], self.reads[self.reads.len() - 1]);
        let range = TokenRange { first, last };
        Scan {
            namespace: call.namespace,
            count_max: 0,
            bytes_max: 0,
            flags: READS,
            range,
            after: &[],
        }
    }

    /// Records the reply.
    pub(super) fn end(&self, log: &mut HistoryLog, now: Instant, status: Status, body: &[u8]) {
        if status != Status::OK {
            return self.reads.iter().for_each(|(_, call)| drop(log.end(call, now, status, body)));
        }
        let page = ReadPageRef::decode(body).expect("a valid page");
        for (token, call) in &self.reads {
            let name = key_name(call.key);
            let read = page.reads.iter().find(|(key, _)| *key == name);
            match page.next.is_none_or(|next| (*token, &name[..]) <= next) {
                true => log.scanned(call, now, read.map_or(&[], |(_, read)| &read.values)),
                false => log.refused(call, now),
            }
        }
    }
}
