//! Divides the window of a connection, so that requests that wait at the server delay no others (rule 59). Pure.
//!
//! Invariant: the window and the reserve together hold at most twice `in_flight_max` requests, and feeds half of it.

use annulus_wire::fields::Level;
use annulus_wire::frame::Opcode;
use annulus_wire::hello::Limits;
use annulus_wire::operation::{Delete, Operation, Put};
use annulus_wire::request::Outgoing;

/// Requests that tend to wait for the same reasons.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Share {
    opcode: u8,
    namespace: u32,
    is_write: bool,
    needs_all: bool,
}

impl Share {
    pub(crate) fn of(request: &Outgoing<'_>) -> Share {
        let share = Share { opcode: request.opcode().request(), ..Share::default() };
        match request {
            Outgoing::Operation(operation) | Outgoing::Batch([operation, ..]) => {
                let (is_write, level) = match operation {
                    Operation::Get(get) => (false, get.level),
                    Operation::Put(Put { options, .. })
                    | Operation::Delete(Delete { options, .. }) => (true, options.level),
                };
                Share {
                    namespace: operation.namespace().0,
                    is_write,
                    needs_all: level == Level::All,
                    ..share
                }
            }
            Outgoing::Scan(scan) => Share { namespace: scan.namespace.0, ..share },
            _ => share,
        }
    }

    pub(crate) fn is_feed(self) -> bool {
        self.opcode == Opcode::Changes.request()
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    count: usize,
    bytes: usize,
}

/// The outstanding requests of a connection, other than WATCH.
#[derive(Debug)]
pub(crate) struct Shares {
    limit: Usage,
    feeds: Usage,
    /// The other shares that have a request, and their sum.
    active: Vec<(Share, Usage)>,
    total: Usage,
}

impl Shares {
    pub(crate) fn new(limits: &Limits) -> Shares {
        let limit = Usage {
            count: limits.in_flight_max as usize,
            bytes: limits.in_flight_bytes_max as usize,
        };
        Shares { limit, feeds: Usage::default(), active: Vec::new(), total: Usage::default() }
    }

    /// The requests that count against the window.
    pub(crate) fn in_window(&self) -> usize {
        self.total.count
    }

    pub(crate) fn admits(&self, share: Share, size: usize, window: usize) -> bool {
        let Shares { limit, total, feeds, .. } = self;
        let fits = |usage: &Usage, bytes_max| usage.count == 0 || usage.bytes + size <= bytes_max;
        if share.is_feed() {
            return self.reserve(share, window) > 0 && fits(feeds, limit.bytes);
        }
        (total.count < window && fits(total, limit.bytes))
            || (self.reserve(share, window) > 0 && fits(&self.usage(share), limit.bytes / 8))
    }

    /// How many small requests of the share may be sent even if the window is full.
    pub(crate) fn reserve(&self, share: Share, window: usize) -> usize {
        if share.is_feed() {
            return self.limit.count.div_ceil(2).saturating_sub(self.feeds.count);
        }
        if self.total.bytes >= 2 * self.limit.bytes {
            return 0;
        }
        let own = self.usage(share).count;
        let equal_part = (window / (self.active.len() + usize::from(own == 0))).max(1);
        equal_part.min((2 * self.limit.count).saturating_sub(self.total.count)).saturating_sub(own)
    }

    pub(crate) fn add(&mut self, share: Share, size: usize) {
        self.change(share, |it| Usage { count: it.count + 1, bytes: it.bytes + size });
    }

    pub(crate) fn remove(&mut self, share: Share, size: usize) {
        self.change(share, |it| Usage { count: it.count - 1, bytes: it.bytes - size });
    }

    fn usage(&self, share: Share) -> Usage {
        self.active.iter().find(|it| it.0 == share).map(|it| it.1).unwrap_or_default()
    }

    fn change(&mut self, share: Share, change: impl Fn(Usage) -> Usage) {
        if share.is_feed() {
            self.feeds = change(self.feeds);
            return;
        }
        self.total = change(self.total);
        let at = self.active.iter().position(|it| it.0 == share);
        let usage = change(at.map(|at| self.active.swap_remove(at).1).unwrap_or_default());
        self.active.extend((usage.count > 0).then_some((share, usage)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(shares: &mut Shares, share: Share, size: usize) -> usize {
        std::iter::from_fn(|| shares.admits(share, size, 1024).then(|| shares.add(share, size)))
            .count()
    }

    #[test]
    fn stalled_shares_leave_room_and_stay_within_the_limits() {
        for size in [1, 20_000, 1 << 20] {
            let shares = &mut Shares::new(&Limits::default());
            assert_eq!(fill(shares, Share::of(&Outgoing::Changes(&[])), 200), 512);
            for namespace in 0..2000 {
                let count = fill(shares, Share { namespace, ..Share::default() }, size);
                assert!(count > 0 || namespace > 8, "{size} {namespace}");
            }
            assert!(shares.total.count <= 2048 && shares.total.bytes <= 17 << 20);
        }
    }
}
