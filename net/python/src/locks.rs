//! `Lock` and `AsyncLock`.
//!
//! Invariant: renewals need neither the interpreter's lock nor an event loop.

use std::sync::Arc;
use std::time::Duration;

use annulus_client::{self as client, Error};
use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;

use crate::arguments::seconds;
use crate::tasks::Runner;
use crate::wait::wait;

/// An acquired lock, which a thread of the client renews until it is lost, released or garbage-collected. A
/// forked process neither holds nor releases it.
#[pyclass(frozen, module = "annulus")]
pub(crate) struct Lock(pub(crate) client::Lock);

#[pymethods]
impl Lock {
    /// The fencing token, which is greater than those of all earlier holders. Send it with each write, and let
    /// the receiver reject lower tokens.
    #[getter]
    fn token(&self) -> u64 {
        self.0.token()
    }

    /// Whether the lock is still held. If renewals fail, this becomes false before the key expires.
    #[getter]
    fn held(&self) -> bool {
        self.0.is_held()
    }

    /// Waits until the lock is lost or released, or for `timeout` seconds. Returns `not held`.
    #[pyo3(signature = (timeout=None))]
    fn wait_lost(&self, py: Python<'_>, timeout: Option<&Bound<'_, PyAny>>) -> PyResult<bool> {
        wait(py, loss(&self.0, timeout)?)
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
        self.release(py)
    }
}

/// An acquired lock, which a thread of the client renews until it is lost, released or garbage-collected. A
/// forked process neither holds nor releases it.
#[pyclass(frozen, module = "annulus")]
pub(crate) struct AsyncLock {
    pub(crate) runner: Arc<Runner>,
    pub(crate) lock: Arc<client::Lock>,
}

#[pymethods]
impl AsyncLock {
    /// The fencing token, which is greater than those of all earlier holders. Send it with each write, and let
    /// the receiver reject lower tokens.
    #[getter]
    fn token(&self) -> u64 {
        self.lock.token()
    }

    /// Whether the lock is still held. If renewals fail, this becomes false before the key expires.
    #[getter]
    fn held(&self) -> bool {
        self.lock.is_held()
    }

    /// Waits until the lock is lost or released, or for `timeout` seconds. Returns `not held`.
    #[pyo3(signature = (timeout=None))]
    fn wait_lost<'py>(
        &self,
        py: Python<'py>,
        timeout: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.runner.start(py, loss(&self.lock, timeout)?, |py, is_lost| is_lost.into_py_any(py))
    }

    /// Releases the lock, unless it was lost or released before. After an `Error`, the key expires.
    fn release<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let lock = Arc::clone(&self.lock);
        self.runner.start_write(py, async move { lock.release().await }, |py, ()| Ok(py.None()))
    }
}

fn loss(
    lock: &client::Lock,
    timeout: Option<&Bound<'_, PyAny>>,
) -> PyResult<impl Future<Output = Result<bool, Error>> + use<>> {
    let lost = lock.lost_within(timeout.map_or(Ok(Duration::MAX), |it| seconds("timeout", it))?);
    Ok(async move { Ok(lost.await) })
}
