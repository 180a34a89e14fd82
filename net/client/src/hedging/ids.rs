//! Idempotency keys whose `client` is the lowest one that is free on the key, so that a process takes few of the 16
//! writers that a key remembers.
//!
//! Without the feature `HEDGE`, the protocol requires different values also on different keys, so such a call has a *shared*
//! one for all its writes.
//!
//! Invariant: calls in progress on one key have different `client` values, and the numbers of each value increase.

use ahash::AHashSet;
use annulus_model::Token;
use annulus_wire::fields::OnceId;

/// How far one key's fence may advance the numbers of all keys beyond the clock, in microseconds.
const LEAD_US_MAX: u64 = 250_000;

pub(super) struct WriterIds {
    first: u64,
    /// The values below `first` are shared, or used only once.
    lowest: u64,
    last_number: u64,
    in_use: AHashSet<(Token, u64)>,
    free_shared: Vec<u64>,
}

impl WriterIds {
    pub(super) fn new(first: u64) -> WriterIds {
        WriterIds {
            first,
            lowest: first,
            last_number: 0,
            in_use: AHashSet::default(),
            free_shared: Vec::new(),
        }
    }

    /// A number for the writes of one request.
    pub(super) fn next_number(&mut self, wall_us: u64) -> u64 {
        self.last_number = wall_us.max(self.last_number + 1);
        self.last_number
    }

    pub(super) fn take(&mut self, key: Token, number: u64) -> OnceId {
        let mut client = self.first;
        while !self.in_use.insert((key, client)) {
            client = client.wrapping_add(1);
        }
        OnceId { client, number }
    }

    pub(super) fn take_above(&mut self, key: Token, fence: u64, wall_us: u64) -> OnceId {
        if fence < wall_us + LEAD_US_MAX {
            let number = self.next_number(wall_us.max(fence + 1));
            return self.take(key, number);
        }
        OnceId { client: self.take_unused(), number: fence.saturating_add(1) }
    }

    pub(super) fn take_shared(&mut self, number: u64) -> OnceId {
        OnceId { client: self.free_shared.pop().unwrap_or_else(|| self.take_unused()), number }
    }

    pub(super) fn release_shared(&mut self, id: OnceId) {
        self.free_shared.push(id.client);
    }

    fn take_unused(&mut self) -> u64 {
        self.lowest = self.lowest.wrapping_sub(1);
        self.lowest
    }

    pub(super) fn release(&mut self, key: Token, id: OnceId) {
        self.in_use.remove(&(key, id.client));
    }
}
