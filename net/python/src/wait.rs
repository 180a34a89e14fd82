//! Runs a future of the driver on the calling thread, without the interpreter's lock.
//!
//! Invariant: Python's signal handlers run at least every [`SIGNAL_INTERVAL`], so Ctrl-C ends any call.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use pyo3::prelude::*;

use crate::errors::Failure;
use crate::exit::detach;

const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the result of `work`, or the exception of a signal handler.
pub(crate) fn wait<T: Send, E: Into<Failure> + Send>(
    py: Python<'_>,
    work: impl Future<Output = Result<T, E>> + Send,
) -> PyResult<T> {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut work = pin!(work);
    loop {
        // Also before the first poll: `list(keys.items())` makes many short calls and runs no bytecode.
        py.check_signals()?;
        if let Poll::Ready(outcome) = detach(py, || poll_for_an_interval(work.as_mut(), &waker)) {
            return outcome.map_err(|error| error.into().raised(py));
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "a blocking call waits in real time")]
fn poll_for_an_interval<F: Future>(mut work: Pin<&mut F>, waker: &Waker) -> Poll<F::Output> {
    let began = Instant::now();
    loop {
        let polled = work.as_mut().poll(&mut Context::from_waker(waker));
        if polled.is_ready() {
            return polled;
        }
        let Some(left) = SIGNAL_INTERVAL.checked_sub(began.elapsed()) else { return polled };
        thread::park_timeout(left);
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
