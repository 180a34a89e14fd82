//! The memory of one connection's replies, in either protocol, and when its next read may begin.
//!
//! ```text
//! all replies fit into the allowance               begins; the usual case, which charges nothing
//! earlier replies are unsent or to come            begins if the account has room, else waits for those replies
//! none are                                         waits in line for the account
//! a reply of several parts is incomplete           goes before the line; one connection may exceed the account
//! ```
//! The last rule lets connections that each hold a part of a reply finish one after the other.
//!
//! Invariant: a connection that has a charge or waits [needs checks](ReplyMemory::needs_checks): its owner calls
//! [`ReplyMemory::settle`] and [`ReplyMemory::retry`] in each loop iteration, so the line always moves.

use annulus_net::server_connection::{
    Charge, LinePosition, MemoryBudget, Overdraft, Purpose, ReadEstimate,
};

const ALLOWANCE: usize = MemoryBudget::ALLOWANCE;
/// Bytes of unsent and expected replies of a connection at which its reads wait, unless it is one reply.
pub(crate) const WINDOW_BYTES: usize = 1 << 20;
/// Bytes of a connection's replies beyond which those that were larger than expected are read again later.
const UNEXPECTED_BYTES_MAX: usize = 4 << 20;
/// A client is slow if it reads fewer than this many bytes during this many checks, which take 3 s. Counting checks
/// instead of time does not blame the client for a pause of the node.
const PROGRESS_BYTES: usize = 256 << 10;
const SLOW_CHECKS: u32 = 6;

/// The replies of a connection, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// Those that need no further read, and are not sent.
    pub(crate) unsent: usize,
    /// Those that cannot be sent until further reads have ended.
    pub(crate) partial: usize,
    /// Those of the reads under way, as estimated.
    pub(crate) expected: usize,
}

impl Usage {
    /// The expected bytes of this many reads. No more than a window was admitted, even if the estimate has grown since.
    #[inline]
    pub(crate) fn of_reads(count: u32, estimate: ReadEstimate) -> usize {
        (count as usize * estimate.size()).min(WINDOW_BYTES.max(estimate.size()))
    }

    #[inline]
    fn total(self) -> usize {
        self.unsent + self.partial + self.expected
    }
}

/// The reply of a read that is about to begin.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Demand {
    pub(crate) bytes: usize,
    /// The reply will probably be much smaller, so it need not wait behind large ones.
    pub(crate) is_precaution: bool,
    pub(crate) kind: ReplyKind,
    pub(crate) turn: Turn,
}

/// What becomes of a reply that is larger than expected when there is no memory for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplyKind {
    /// It is dropped, and read again later.
    Droppable,
    /// It is kept, for example because its command has written.
    Final,
}

impl Demand {
    #[inline]
    pub(crate) fn of(estimate: ReadEstimate, kind: ReplyKind, turn: Turn) -> Demand {
        Demand { bytes: estimate.size(), is_precaution: estimate.is_precaution(), kind, turn }
    }
}

/// How a reply is related to the other replies of its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// The incomplete replies may be waiting for it.
    Next,
    /// It is sent after the incomplete replies.
    Later,
    /// It is a page. It does not wait for the connection's point reads, which could go on for ever.
    Page,
}

impl Turn {
    /// Bytes of existing replies that can be sent before this one.
    fn behind(self, usage: Usage) -> usize {
        usage.unsent + if self == Turn::Later { usage.partial } else { 0 }
    }
}

/// The share of a shard's memory that one connection holds for its replies.
#[derive(Debug, Default)]
pub(crate) struct ReplyMemory {
    output: Charge,
    expected: Charge,
    /// The read that waits, and the connection's place if it waits for the account.
    waiting: Option<Demand>,
    place: Option<LinePosition>,
    overdraft: Option<Overdraft>,
    /// The reply for which the overdraft was taken is complete. The overdraft ends when that reply is sent.
    is_repaying: bool,
    last: Usage,
    /// Bytes sent, and calls of [`ReplyMemory::is_slow`], since the client last made enough progress.
    sent: usize,
    slow_checks: u32,
}

impl ReplyMemory {
    /// Takes the memory for one more read, or notes that it waits.
    #[inline]
    pub(crate) fn try_read(&mut self, budget: &MemoryBudget, usage: Usage, demand: Demand) -> bool {
        ReplyMemory::is_free_of_charge(budget, usage.total() + demand.bytes)
            || self.try_large_read(budget, usage, demand)
    }

    /// Whether a read may begin without a charge, if the connection's replies then take this many bytes.
    #[inline]
    pub(crate) fn is_free_of_charge(budget: &MemoryBudget, bytes: usize) -> bool {
        bytes <= ALLOWANCE && budget.used(Purpose::Values) <= budget.total()
    }

    fn try_large_read(&mut self, budget: &MemoryBudget, usage: Usage, demand: Demand) -> bool {
        let behind = demand.turn.behind(usage);
        let expected = if demand.turn == Turn::Page { 0 } else { usage.expected };
        let has_earlier = expected > 0 || behind > ALLOWANCE;
        // A point read does not take the place of a page that waits.
        let has_place =
            demand.turn == Turn::Page || self.waiting.is_none_or(|it| it.turn != Turn::Page);
        let is_held_back = has_too_many_values(budget, demand)
            || (has_earlier && behind + expected + demand.bytes > WINDOW_BYTES);
        let charged = self.output.bytes() + self.expected.bytes();
        if !is_held_back && usage.total() + demand.bytes <= charged {
            return true;
        }
        self.settle(budget, usage);
        if !is_held_back && self.is_admitted(budget, usage, demand, has_earlier) {
            self.charge(budget, Usage { expected: usage.expected + demand.bytes, ..usage });
            if has_place {
                self.stop_waiting();
            }
            return true;
        }
        if has_place {
            let place = self.place.take();
            self.waiting = Some(demand);
            if !has_earlier {
                self.place = place.or_else(|| Some(budget.enter_line(Purpose::Expected)));
            }
        }
        false
    }

    fn is_admitted(
        &mut self,
        budget: &MemoryBudget,
        usage: Usage,
        demand: Demand,
        has_earlier: bool,
    ) -> bool {
        let bytes = demand.bytes;
        let has_room = budget.admits(Purpose::Expected, bytes);
        if demand.turn == Turn::Next && usage.partial > ALLOWANCE && !self.is_repaying {
            if !has_room && self.overdraft.is_none() {
                self.overdraft = budget.overdraft();
            }
            return has_room || self.overdraft.is_some();
        }
        let is_next = self
            .place
            .as_ref()
            .map_or_else(|| !budget.has_line(Purpose::Expected), LinePosition::is_first);
        let (expected, total) = (budget.used(Purpose::Expected), budget.total());
        // Unread replies must not hold up a read that is probably small, and is dropped if it is not.
        let is_cheap = expected + budget.used(Purpose::Output) + bytes <= total / 4 * 5
            || (demand.kind == ReplyKind::Droppable && expected <= total / 2 * 3);
        (has_room && is_next) || (demand.is_precaution && !has_earlier && is_cheap)
    }

    /// Tries again for the read that waits, if there is one. If that succeeds, the read must begin before the next
    /// [`ReplyMemory::settle`].
    pub(crate) fn retry(&mut self, budget: &MemoryBudget, usage: Usage) -> bool {
        let is_admitted = self.waiting.is_none_or(|it| self.try_read(budget, usage, it));
        if is_admitted {
            self.stop_waiting();
        }
        is_admitted
    }

    /// The expected bytes of the reads under way, as they were last charged.
    pub(crate) fn expected_bytes(&self) -> usize {
        self.last.expected
    }

    /// Whether a read waits for memory that other connections hold.
    pub(crate) fn is_in_line(&self) -> bool {
        self.place.is_some()
    }

    /// No read waits any more.
    pub(crate) fn stop_waiting(&mut self) {
        (self.waiting, self.place) = (None, None);
    }

    /// Whether the answer to a read may be kept. If not, it is dropped and the read waits like a new one.
    #[inline]
    pub(crate) fn keeps(
        &mut self,
        budget: &MemoryBudget,
        usage: Usage,
        size: usize,
        turn: Turn,
    ) -> bool {
        if usage.unsent + usage.partial + size <= ALLOWANCE || size <= ALLOWANCE / 32 {
            return true;
        }
        let earlier = turn.behind(usage);
        let keeps = (earlier <= ALLOWANCE || earlier + size <= UNEXPECTED_BYTES_MAX)
            && ((turn == Turn::Next && self.overdraft.is_some()) || budget.keeps_reply(size));
        if !keeps {
            // With its reservation, the read would be admitted and dropped again without end.
            self.settle(budget, usage);
        }
        keeps
    }

    /// Charges what the connection has now, and gives back the rest.
    #[inline]
    pub(crate) fn settle(&mut self, budget: &MemoryBudget, usage: Usage) {
        if usage.total() > ALLOWANCE || self.is_charged() {
            self.charge(budget, usage);
        }
    }

    fn charge(&mut self, budget: &MemoryBudget, usage: Usage) {
        self.sent += self.last.unsent.saturating_sub(usage.unsent);
        if self.sent >= PROGRESS_BYTES || usage.unsent <= ALLOWANCE {
            (self.sent, self.slow_checks) = (0, 0);
        }
        self.is_repaying |= usage.partial < self.last.partial || usage.partial == 0;
        if self.overdraft.is_none() || (self.is_repaying && usage.unsent <= ALLOWANCE) {
            (self.overdraft, self.is_repaying) = (None, false);
        }
        self.last = usage;
        let usage = if usage.total() > ALLOWANCE { usage } else { Usage::default() };
        // A few unsent bytes on some connection must not keep a reply as large as the account waiting.
        let output = Some(usage.unsent + usage.partial).filter(|it| *it > ALLOWANCE).unwrap_or(0);
        let purpose = if self.overdraft.is_some() { Purpose::Overdraft } else { Purpose::Output };
        self.output.set(budget, purpose, output);
        let rest = if usage.expected > 0 { usage.total() - output } else { 0 };
        self.expected.set(budget, Purpose::Expected, rest);
    }

    #[inline]
    fn is_charged(&self) -> bool {
        self.output.bytes() + self.expected.bytes() > 0 || self.overdraft.is_some()
    }

    /// Whether the connection has memory or waits for it.
    #[inline]
    pub(crate) fn needs_checks(&self) -> bool {
        self.is_charged() || self.waiting.is_some()
    }

    /// Whether the client keeps memory by reading slowly or not at all. To be called every 500 ms.
    pub(crate) fn is_slow(&mut self) -> bool {
        let has_backlog = self.is_charged() && self.last.unsent > ALLOWANCE;
        self.slow_checks = if has_backlog { self.slow_checks.saturating_add(1) } else { 0 };
        self.slow_checks > SLOW_CHECKS
    }
}

/// Whether reads under way have found values that fill the account. Those reads end without any client's help.
/// Reads that expect a large value stop earlier, so that they do not hold up the small ones.
#[inline]
fn has_too_many_values(budget: &MemoryBudget, demand: Demand) -> bool {
    let is_large = demand.bytes > ALLOWANCE && !demand.is_precaution;
    budget.used(Purpose::Values) > if is_large { budget.total() / 2 } else { budget.total() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const LARGE: Demand =
        Demand { bytes: MIB, is_precaution: false, kind: ReplyKind::Final, turn: Turn::Next };
    const IDLE: Usage = Usage { unsent: 0, partial: 0, expected: 0 };

    #[test]
    fn large_reads_wait_in_order_and_small_reads_pass() {
        let budget = MemoryBudget::new(2 * MIB);
        let [mut first, mut second, mut third] = [(); 3].map(|()| ReplyMemory::default());
        assert!(first.try_read(&budget, IDLE, LARGE));
        assert!(!second.try_read(&budget, IDLE, LARGE) && !third.try_read(&budget, IDLE, LARGE));
        for bytes in [100, MIB] {
            assert!(ReplyMemory::default().try_read(
                &budget,
                IDLE,
                Demand { bytes, is_precaution: true, ..LARGE }
            ));
        }
        first.settle(&budget, IDLE);
        assert!(!first.try_read(&budget, IDLE, LARGE) && !third.retry(&budget, IDLE));
        assert!(second.retry(&budget, IDLE));
        drop((first, second, third));
        assert!(budget.charged() == 0 && !budget.has_line(Purpose::Expected));
    }

    #[test]
    fn first_read_does_not_wait_for_unread_replies() {
        let budget = MemoryBudget::new(8 * MIB);
        let [mut stalled, mut waiting, mut new] = [(); 3].map(|()| ReplyMemory::default());
        stalled.settle(&budget, Usage { unsent: 12 * MIB, ..IDLE });
        assert!(!waiting.try_read(&budget, IDLE, LARGE));
        let first = Demand { is_precaution: true, ..LARGE };
        assert!(!new.try_read(&budget, IDLE, first));
        assert!(new.try_read(&budget, IDLE, Demand { kind: ReplyKind::Droppable, ..first }));
        assert!(new.keeps(&budget, IDLE, 100, Turn::Next));
        assert!(!new.keeps(&budget, IDLE, MIB, Turn::Next));
        assert!(!new.try_read(&budget, IDLE, LARGE), "a dropped read waits");
    }

    #[test]
    fn partial_replies_are_completed_one_at_a_time() {
        let budget = MemoryBudget::new(2 * MIB);
        let [mut first, mut second] = [(); 2].map(|()| ReplyMemory::default());
        let half = Usage { partial: MIB, ..IDLE };
        second.settle(&budget, half);
        assert!(first.try_read(&budget, half, LARGE) && !second.try_read(&budget, half, LARGE));
        first.settle(&budget, Usage { unsent: 2 * MIB, ..IDLE });
        assert!(!second.retry(&budget, half), "the first reply is not sent");
        first.settle(&budget, IDLE);
        assert!(second.retry(&budget, half));
    }

    #[test]
    fn client_is_slow_until_it_has_read_enough() {
        let (budget, mut memory) = (MemoryBudget::new(MIB), ReplyMemory::default());
        let mut is_slow = |unsent| {
            memory.settle(&budget, Usage { unsent, ..IDLE });
            memory.is_slow()
        };
        assert!((0..6).all(|check| !is_slow(MIB - check * 1000)));
        assert!(is_slow(MIB - 6000) && !is_slow(MIB / 2));
    }
}
