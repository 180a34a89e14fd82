//! `Lock` and `AsyncLock`.
//!
//! Invariant: renewals need neither the interpreter's lock nor an event loop.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use annulus_client::{self as client, Error};
use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;

use crate::arguments::{OnLoss, seconds};
use crate::errors::LockLost;
use crate::tasks::{OnClose, Runner};
use crate::wait::wait;

/// An acquired lock, which a thread of the client renews until it is lost, released or garbage-collected. A
/// forked process neither holds nor releases it.
#[pyclass(frozen, module = "annulus")]
pub(crate) struct Lock(pub(crate) Acquired);

#[pymethods]
impl Lock {
    /// The fencing token, which is greater than those of all earlier holders. Send it with each write, and let
    /// the receiver reject lower tokens.
    #[getter]
    fn token(&self) -> u64 {
        self.0.lock.token()
    }

    /// Whether the lock is still held. If renewals fail, this becomes false before the key expires.
    #[getter]
    fn held(&self) -> bool {
        self.0.lock.is_held()
    }

    /// Raises `LockLost` unless the lock is still held.
    fn check(&self) -> PyResult<()> {
        self.0.check()
    }

    /// Waits until the lock is lost or released, or for `timeout` seconds. Returns `not held`.
    #[pyo3(signature = (timeout=None))]
    fn wait_lost(&self, py: Python<'_>, timeout: Option<&Bound<'_, PyAny>>) -> PyResult<bool> {
        wait(py, self.0.loss(timeout)?)
    }

    /// Releases the lock, unless it was lost or released before. After an `Error`, the key expires.
    fn release(&self, py: Python<'_>) -> PyResult<()> {
        wait(py, self.0.release())
    }

    fn __enter__(this: PyRef<'_, Self>) -> PyRef<'_, Self> {
        this
    }

    #[pyo3(signature = (*_raised))]
    fn __exit__(&self, py: Python<'_>, _raised: &Bound<'_, PyAny>) -> PyResult<()> {
        self.release(py)?;
        self.0.report_loss(py, _raised.get_item(0).is_ok_and(|kind| !kind.is_none()))
    }
}

/// An acquired lock, which a thread of the client renews until it is lost, released or garbage-collected. A
/// forked process neither holds nor releases it.
#[pyclass(frozen, module = "annulus")]
pub(crate) struct AsyncLock {
    pub(crate) runner: Arc<Runner>,
    pub(crate) acquired: Acquired,
}

#[pymethods]
impl AsyncLock {
    /// The fencing token, which is greater than those of all earlier holders. Send it with each write, and let
    /// the receiver reject lower tokens.
    #[getter]
    fn token(&self) -> u64 {
        self.acquired.lock.token()
    }

    /// Whether the lock is still held. If renewals fail, this becomes false before the key expires.
    #[getter]
    fn held(&self) -> bool {
        self.acquired.lock.is_held()
    }

    /// Raises `LockLost` unless the lock is still held.
    fn check(&self) -> PyResult<()> {
        self.acquired.check()
    }

    /// Waits until the lock is lost or released, or for `timeout` seconds. Returns `not held`.
    #[pyo3(signature = (timeout=None))]
    fn wait_lost<'py>(
        &self,
        py: Python<'py>,
        timeout: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let (loss, on_close) =
            (self.acquired.loss(timeout)?, OnClose::Return(|py| true.into_py_any(py)));
        self.runner.start_wait(py, on_close, loss, |py, is_lost| is_lost.into_py_any(py))
    }

    /// Releases the lock, unless it was lost or released before. After an `Error`, the key expires.
    fn release<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let releasing = self.acquired.release();
        if self.runner.is_closed() {
            return self.runner.done(py, Ok(py.None()));
        }
        self.runner.start_write(py, releasing, |py, ()| Ok(py.None()))
    }

    /// Starts the release in the background. It needs no event loop.
    #[pyo3(name = "_abandon")]
    fn abandon(&self) {
        drop(self.acquired.release());
    }

    /// Ends an `async with` block after the release.
    #[pyo3(name = "_report_loss")]
    fn report_loss(&self, py: Python<'_>, has_raised: bool) -> PyResult<()> {
        self.acquired.report_loss(py, has_raised)
    }
}

/// What both kinds of lock contain.
pub(crate) struct Acquired {
    lock: Arc<client::Lock>,
    on_loss: OnLoss,
    /// The application has released the lock while it was held.
    was_released: AtomicBool,
}

impl Acquired {
    pub(crate) fn new(lock: client::Lock, on_loss: OnLoss) -> Acquired {
        Acquired { lock: Arc::new(lock), on_loss, was_released: AtomicBool::new(false) }
    }

    fn check(&self) -> PyResult<()> {
        if self.lock.is_held() { Ok(()) } else { Err(LockLost::new_err(self.describe_end())) }
    }

    fn describe_end(&self) -> String {
        let end = if self.was_released.load(Ordering::Relaxed) { "released" } else { "lost" };
        format!(
            "the lock with the token {} was {end}; another client may hold it",
            self.lock.token()
        )
    }

    fn loss(
        &self,
        timeout: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<impl Future<Output = Result<bool, Error>> + use<>> {
        let timeout = timeout.map_or(Ok(Duration::MAX), |it| seconds("timeout", it))?;
        let lost = self.lock.lost_within(timeout);
        Ok(async move { Ok(lost.await) })
    }

    /// The release begins at once, so that a signal or a cancellation cannot leave the lock held.
    fn release(&self) -> impl Future<Output = Result<(), Error>> + use<> {
        self.was_released.fetch_or(self.lock.is_held(), Ordering::Relaxed);
        let lock = Arc::clone(&self.lock);
        let mut releasing = Box::pin(async move { lock.release().await });
        let first = releasing.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        async move { if let Poll::Ready(result) = first { result } else { releasing.await } }
    }

    /// Reports a loss before the release. `LockLost` never replaces an exception of the block.
    fn report_loss(&self, py: Python<'_>, has_raised: bool) -> PyResult<()> {
        if self.was_released.load(Ordering::Relaxed) {
            return Ok(());
        }
        if self.on_loss == OnLoss::Raise && !has_raised {
            return self.check();
        }
        let logger = py.import("logging")?.call_method1("getLogger", ("annulus",))?;
        logger.call_method1("warning", (self.describe_end(),)).map(drop)
    }
}
