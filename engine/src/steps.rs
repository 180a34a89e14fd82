//! Divides work that grows with a table or with the number of partitions into steps, between which requests are served.
//!
//! Invariant: work is counted and no clock is read, so a simulation yields at the same places in every run. Work below
//! [`STEP_BYTES`] never yields.

use std::future::Future;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use crate::checksum;

/// The work of one step, in bytes copied to memory that has not been touched yet: about 100 us.
pub(crate) const STEP_BYTES: usize = 128 << 10;
/// The work of following a pointer to memory that is not in the CPU's cache, in such bytes.
pub(crate) const POINTER_BYTES: usize = 512;

/// Counts the work since the last yield.
#[derive(Debug, Default)]
pub(crate) struct Steps {
    bytes: usize,
}

impl Steps {
    /// Counts work that was done, and yields if it completes a step.
    #[inline]
    pub(crate) async fn advance(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= STEP_BYTES {
            self.bytes = 0;
            YieldOnce::default().await;
        }
    }

    /// Passes the items to `work` in parts of one step.
    pub(crate) async fn each_part<T>(&mut self, items: &[T], mut work: impl FnMut(&[T])) {
        for part in items.chunks(STEP_BYTES / size_of::<T>()) {
            work(part);
            self.advance(size_of_val(part)).await;
        }
    }

    /// Extends the checksum `sum` by these bytes.
    pub(crate) async fn checksum(&mut self, mut sum: u32, bytes: &[u8]) -> u32 {
        self.each_part(bytes, |part| sum = checksum::proceed(sum, part)).await;
        sum
    }

    /// Drops items that each own other memory.
    pub(crate) async fn discard(&mut self, items: impl IntoIterator) {
        for item in items {
            drop(item);
            self.advance(POINTER_BYTES).await;
        }
    }
}

/// Runs all steps of a computation that waits for nothing else.
pub(crate) fn at_once<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        if let Poll::Ready(output) = work.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return output;
        }
    }
}

/// Yields to other tasks once.
#[derive(Default)]
pub(crate) struct YieldOnce {
    yielded: bool,
}

impl Future for YieldOnce {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if std::mem::replace(&mut self.yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
#[cfg(feature = "sim")]
mod tests;
