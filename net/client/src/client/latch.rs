//! An event that happens once, and for which any number of futures can wait.
//!
//! Invariant: its memory is proportional to the most futures that have waited at the same time.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::pin::{Pin, pin};
use std::sync::Mutex;
use std::task::Poll;

use futures_channel::oneshot;

use super::threads::{lock, push_waiter};

#[derive(Default)]
pub(super) struct Latch(Mutex<State>);

#[derive(Default)]
struct State {
    is_set: bool,
    /// Dropping a sender wakes its future.
    waiting: Vec<oneshot::Sender<()>>,
}

impl Latch {
    pub(super) fn set(&self) {
        let earlier =
            std::mem::replace(&mut *lock(&self.0), State { is_set: true, waiting: Vec::new() });
        // Outside the lock, because it calls the application's wakers.
        drop(earlier);
    }

    /// Runs `work` until the event happens, and then returns `None`.
    pub(super) async fn interrupt<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let (mut event, mut work) = (self.subscribe()?, pin!(work));
        std::future::poll_fn(|context| match Pin::new(&mut event).poll(context) {
            Poll::Ready(_) => Poll::Ready(None),
            Poll::Pending => work.as_mut().poll(context).map(Some),
        })
        .await
    }

    fn subscribe(&self) -> Option<oneshot::Receiver<()>> {
        let State { is_set: false, waiting } = &mut *lock(&self.0) else { return None };
        let (sender, receiver) = oneshot::channel();
        push_waiter(waiting, sender);
        Some(receiver)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latch_forgets_futures_that_have_stopped_waiting() {
        let latch = Latch::default();
        let mut kept = latch.subscribe().unwrap();
        (0..1000).for_each(|_| drop(latch.subscribe()));
        assert!(lock(&latch.0).waiting.len() < 10);
        assert_eq!(kept.try_recv(), Ok(None));
        latch.set();
        assert!(kept.try_recv().is_err() && latch.subscribe().is_none());
    }
}
