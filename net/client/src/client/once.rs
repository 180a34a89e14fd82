//! Idempotency keys of writes, by which a server recognizes a retry. See "Idempotency keys" in
//! `docs/reference/protocol.md`.
//!
//! Invariant: of the writes with the same `client` only one is in flight at a time, and each has a
//! greater `number` than the one before, so that servers need to remember only the last. Concurrent
//! writes use different `client` values; free ones are reused first, to keep their count low.

use annulus_model::Instant;
use annulus_wire::fields::OnceId;

use super::pool::Pool;

/// Allocates once-ids, and estimates the server's time.
pub(super) struct OnceIds {
    /// The first `client`, from the system's random generator; the others count up from it.
    first: u64,
    count: u64,
    free: Vec<u64>,
    last_number: u64,
    /// The clock of the server that answered the last HELLO, in microseconds, and when that was.
    server_time: (u64, Instant),
}

impl OnceIds {
    pub(super) fn new(first: u64) -> OnceIds {
        OnceIds {
            first,
            count: 0,
            free: Vec::new(),
            last_number: 0,
            server_time: (0, Instant::default()),
        }
    }

    /// Records a server's time.
    pub(super) fn set_server_time(&mut self, wall_us: u64, now: Instant) {
        self.server_time = (wall_us, now);
    }

    /// The server's time, in microseconds since 2024-01-01.
    pub(super) fn wall_us(&self, now: Instant) -> u64 {
        let (wall_us, then) = self.server_time;
        wall_us + now.nanos_since(then) / 1000
    }

    /// An id for a write that begins now.
    fn take(&mut self, now: Instant) -> OnceId {
        self.last_number = self.wall_us(now).max(self.last_number + 1);
        let client = self.free.pop().unwrap_or_else(|| {
            self.count += 1;
            self.first.wrapping_add(self.count)
        });
        OnceId { client, number: self.last_number }
    }
}

/// The id of a write in flight; free again when this is dropped.
pub(super) struct OnceGuard<'a> {
    pool: &'a Pool,
    pub(super) id: OnceId,
}

impl<'a> OnceGuard<'a> {
    pub(super) fn begin(pool: &'a Pool) -> OnceGuard<'a> {
        let id = pool.lock().ids.take(pool.timer.clock.now());
        OnceGuard { pool, id }
    }
}

impl Drop for OnceGuard<'_> {
    fn drop(&mut self) {
        if let Some(mut state) = self.pool.lock_for_drop() {
            debug_assert!(!state.ids.free.contains(&self.id.client), "two writes shared an ID");
            state.ids.free.push(self.id.client);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_carry_server_time_increase_and_are_unique_in_flight() {
        let mut ids = OnceIds::new(u64::MAX);
        ids.set_server_time(5_000, Instant(1_000_000));
        let first = ids.take(Instant(3_000_000));
        assert_eq!(first.number, 7_000);
        // A server whose clock is behind.
        ids.set_server_time(10, Instant(3_000_000));
        let second = ids.take(Instant(3_000_000));
        assert_eq!(second.number, 7_001);
        assert_ne!(first.client, second.client);
        ids.free.push(first.client);
        assert_eq!(ids.take(Instant(3_000_000)), OnceId { client: first.client, number: 7_002 });
    }
}
