//! Memory for the replies of a connection that speaks the Redis protocol: they are copied whole into its output.
//!
//! Invariant: a read begins only if the replies that the connection has not sent, and those expected from the size
//! of its last ones, are short or have their part of the shard's memory for messages. Otherwise it waits.

use annulus_net::server_connection::{Holding, MemoryBudget};

/// Bytes of replies that every connection may have; for more it needs a part of the shard's memory.
const SHORT: usize = 64 << 10;
/// Most bytes of replies of a connection, unless it is one reply.
const BYTES_MAX: usize = 1 << 20;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Output {
    /// Expected size of the next reply to a read.
    read_size: usize,
    holding: Option<Holding>,
    /// The next command is a read for which there was no room.
    pub(super) is_waiting: bool,
    /// The connection is among those that are checked in each loop iteration.
    pub(super) is_listed: bool,
    /// Bytes that the socket has not taken, besides those in the output buffer.
    pub(crate) in_flight: usize,
}

/// What a connection has not sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unsent {
    /// Bytes of complete replies.
    pub(super) bytes: usize,
    /// Commands whose replies are still to come.
    pub(super) commands: usize,
}

impl Output {
    /// The first reply is expected to be the longest value.
    pub(super) fn new(value_size_max: usize) -> Output {
        Output { read_size: value_size_max, ..Output::default() }
    }

    /// Records the size of a reply to a read.
    #[inline]
    pub(super) fn note_read(&mut self, size: usize) {
        self.read_size = size.max(self.read_size / 2);
    }

    /// Takes the memory for one more read, or notes that it waits.
    #[inline]
    pub(super) fn try_read(&mut self, budget: &MemoryBudget, unsent: Unsent) -> bool {
        let earlier = self.bytes_of(unsent);
        let all = earlier + self.read_size;
        let fits = all <= SHORT
            || ((earlier == 0 || all <= BYTES_MAX)
                && self
                    .holding
                    .get_or_insert_with(|| budget.holding())
                    .resize(all.min(budget.total())));
        if fits && all > SHORT {
            let held = self.holding.as_ref().map(|holding| holding.most() - budget.left());
            assert_eq!(held, Some(all.min(budget.total())), "a large read has its memory");
        }
        self.is_waiting = !fits;
        fits
    }

    /// Gives back the memory of replies that were sent, and takes it for those that were longer than expected.
    pub(super) fn settle(&mut self, unsent: Unsent) {
        match (self.bytes_of(unsent), &mut self.holding) {
            (bytes, Some(holding)) if bytes > SHORT => {
                let is_resized = holding.resize(bytes.min(holding.most()));
                assert!(is_resized, "a connection takes no more memory than is available");
            }
            _ => self.holding = None,
        }
    }

    /// Whether it has memory or waits for it.
    #[inline]
    pub(super) fn needs_checks(&self) -> bool {
        self.is_waiting || self.holding.is_some()
    }

    fn bytes_of(&self, unsent: Unsent) -> usize {
        unsent.bytes + unsent.commands * self.read_size
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOTHING: Unsent = Unsent { bytes: 0, commands: 0 };

    #[test]
    fn large_reads_wait_for_earlier_replies_and_for_memory() {
        let budget = MemoryBudget::new(1_500_000);
        let [mut first, mut second] = [(); 2].map(|()| Output::new(1_000_000));
        assert!(first.try_read(&budget, NOTHING));
        assert!(!first.try_read(&budget, Unsent { commands: 1, ..NOTHING }));
        assert!(!second.try_read(&budget, NOTHING));
        first.settle(Unsent { bytes: 400_000, ..NOTHING });
        assert!(second.try_read(&budget, NOTHING));
        [first, second].iter_mut().for_each(|output| output.settle(NOTHING));
        assert_eq!(budget.left(), budget.total());
    }

    #[test]
    fn small_reads_skip_the_budget_and_oversized_read_takes_it_all() {
        let (budget, mut output) = (MemoryBudget::new(100_000), Output::new(1_000_000));
        assert!(output.try_read(&budget, NOTHING));
        output.settle(NOTHING);
        (0..20).for_each(|_| output.note_read(100));
        assert!(output.try_read(&budget, Unsent { bytes: 10_000, commands: 100 }));
        assert!(!output.needs_checks());
    }
}
