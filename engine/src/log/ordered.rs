//! Runs the log's writes concurrently, and returns their results in the order in which they began.
//!
//! Invariant: a result is returned only after those of all earlier futures. The memory of a finished future is reused, so
//! a write allocates nothing. Unlike `FuturesOrdered`, a poll never wakes its own task, which would cost the shard a loop
//! iteration. Each poll visits all futures instead, so there must be few.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::future::MaybeDone;

/// A queue of running futures.
pub(super) struct OrderedFutures<F: Future> {
    running: VecDeque<Pin<Box<MaybeDone<F>>>>,
    spare: Vec<Pin<Box<MaybeDone<F>>>>,
}

impl<F: Future> OrderedFutures<F> {
    pub(super) fn new() -> OrderedFutures<F> {
        OrderedFutures { running: VecDeque::new(), spare: Vec::new() }
    }

    /// The number of results that have not been returned.
    pub(super) fn len(&self) -> usize {
        self.running.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// Adds a future, which starts at the next poll.
    pub(super) fn push_back(&mut self, future: F) {
        let mut slot = self.spare.pop().unwrap_or_else(|| Box::pin(MaybeDone::Gone));
        slot.set(MaybeDone::Future(future));
        self.running.push_back(slot);
    }

    /// Polls all futures. Returns the result of the first one, or `None` if there is no future.
    pub(super) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<F::Output>> {
        for slot in &mut self.running {
            // The slot keeps the result.
            let _ = slot.as_mut().poll(context);
        }
        let Some(first) = self.running.front_mut() else { return Poll::Ready(None) };
        let Some(output) = first.as_mut().take_output() else { return Poll::Pending };
        self.spare.extend(self.running.pop_front());
        Poll::Ready(Some(output))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::poll_fn;
    use std::task::Waker;

    use super::*;

    #[test]
    fn results_keep_their_order_while_all_futures_run() {
        let (started, finished) = (Cell::new(0), [Cell::new(false), Cell::new(false)]);
        let (started, finished) = (&started, &finished);
        let write = |index: usize| async move {
            started.set(started.get() + 1);
            poll_fn(|_| if finished[index].get() { Poll::Ready(index) } else { Poll::Pending })
                .await
        };
        let (mut futures, context) =
            (OrderedFutures::new(), &mut Context::from_waker(Waker::noop()));
        for round in 1..=2 {
            finished[0].set(false);
            finished[1].set(true);
            (0..2).for_each(|index| futures.push_back(write(index)));
            assert_eq!(futures.poll_next(context), Poll::Pending);
            assert_eq!((started.get(), futures.len()), (2 * round, 2));
            finished[0].set(true);
            let results = [(); 3].map(|()| futures.poll_next(context));
            assert_eq!(results, [Some(0), Some(1), None].map(Poll::Ready));
            assert_eq!(futures.spare.len(), 2, "the second round reuses the memory");
        }
    }
}
