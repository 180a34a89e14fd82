//! The watch of one key, as an iterator of reads.
//!
//! Invariant: a call that is interrupted or cancelled loses no state.

use std::sync::{Arc, Mutex};

use annulus_client::{self as client, Namespace};
use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;

use crate::reader::{Lease, Slot};
use crate::tasks::{OnClose, Runner, lock};
use crate::values::Read;
use crate::wait::wait;

/// An endless iterator over the states of a key. After an error or an interruption it continues where it was.
#[pyclass(frozen, module = "annulus")]
pub(crate) struct Watch {
    slot: Slot<client::Watch>,
    /// The state of an interrupted call.
    unread: Mutex<Option<Read>>,
}

impl Watch {
    pub(crate) fn open(namespace: &Namespace, key: &[u8]) -> Watch {
        Watch { slot: Arc::new(Mutex::new(Some(namespace.watch(key)))), unread: Mutex::default() }
    }

    /// The same watch as an asynchronous iterator.
    pub(crate) fn on<'py>(
        self,
        py: Python<'py>,
        runner: &Arc<Runner>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let next = NextState { runner: Arc::clone(runner), slot: self.slot };
        py.import("annulus._reader")?.call_method1("AsyncReader", (next, "watch"))
    }
}

#[pymethods]
impl Watch {
    fn __iter__(this: PyRef<'_, Self>) -> PyRef<'_, Self> {
        this
    }

    fn __next__(&self, py: Python<'_>) -> PyResult<Option<Read>> {
        let mut lease = Lease::take(&self.slot, "watch")?;
        if lock(&self.unread).is_none() {
            let state = Read::new(py, &wait(py, lease.reader().next_state())?)?;
            *lock(&self.unread) = Some(state);
        }
        // A signal that arrived with the state would otherwise raise its exception in place of the state.
        py.check_signals()?;
        Ok(lock(&self.unread).take())
    }
}

/// Starts a call that returns the next state.
#[pyclass(frozen, module = "annulus")]
struct NextState {
    runner: Arc<Runner>,
    slot: Slot<client::Watch>,
}

#[pymethods]
impl NextState {
    fn __call__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let mut lease = Lease::take(&self.slot, "watch")?;
        let next = async move { lease.reader().next_state().await };
        self.runner.start_wait(py, OnClose::Cancel, next, |py, state| {
            Read::new(py, &state)?.into_py_any(py)
        })
    }
}
