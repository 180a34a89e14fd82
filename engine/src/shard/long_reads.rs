//! Limits the memory of concurrent reads of long blocks.
//!
//! Invariant: at most `bytes_max` are being read, or a single block of any size. Waiting reads are
//! woken in FIFO order.

use std::cell::Cell;

use super::Notify;

/// A semaphore that counts the bytes of long blocks being read.
#[derive(Debug)]
pub(crate) struct LongReads {
    bytes_max: usize,
    taken: Cell<usize>,
    given_back: Notify,
}

/// A permit to read this many bytes.
#[derive(Debug)]
pub(crate) struct ReadPermit<'a> {
    reads: &'a LongReads,
    bytes: usize,
}

impl LongReads {
    pub(crate) fn new(bytes_max: usize) -> LongReads {
        LongReads { bytes_max, taken: Cell::new(0), given_back: Notify::default() }
    }

    /// Waits until `bytes` more may be read.
    pub(super) async fn turn(&self, bytes: usize) -> ReadPermit<'_> {
        loop {
            let ticket = self.given_back.ticket();
            let taken = self.taken.get();
            if taken == 0 || taken + bytes <= self.bytes_max {
                self.taken.set(taken + bytes);
                return ReadPermit { reads: self, bytes };
            }
            self.given_back.changed(ticket).await;
        }
    }
}

impl Drop for ReadPermit<'_> {
    fn drop(&mut self) {
        self.reads.taken.set(self.reads.taken.get() - self.bytes);
        self.reads.given_back.notify();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    #[test]
    fn reads_beyond_the_bound_are_queued() {
        let reads = LongReads::new(10);
        let mut context = Context::from_waker(Waker::noop());
        let mut large = pin!(reads.turn(50));
        let Poll::Ready(first) = large.as_mut().poll(&mut context) else {
            panic!("a lone one goes")
        };
        let mut second = pin!(reads.turn(6));
        assert!(second.as_mut().poll(&mut context).is_pending());
        drop(first);
        let Poll::Ready(second) = second.as_mut().poll(&mut context) else { panic!("its turn") };
        let third = pin!(reads.turn(4)).poll(&mut context).is_ready();
        assert!(third && pin!(reads.turn(5)).poll(&mut context).is_pending());
        drop(second);
        assert_eq!(reads.taken.get(), 0);
    }
}
