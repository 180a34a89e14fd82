//! The change feed of a namespace, as an iterator of batches. `python/annulus/_changes.py` defines what it yields.
//!
//! Invariant: one call at a time reads from a feed. A call that is interrupted or cancelled loses no batch.

use std::sync::{Arc, Mutex};

use annulus_client::{ChangeBatch, ChangeFeed, ChangesOptions, InvalidCursor, Namespace};
use annulus_model::timestamp::EPOCH_UNIX_MICROS;
use annulus_model::{Kind, Record};
use annulus_wire::fields::{self, OperationFlags};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyTuple};

use crate::arguments::bytes;
use crate::keys;
use crate::reader::{Lease, Slot};
use crate::tasks::{OnClose, Runner, lock};
use crate::values::Version;
use crate::wait::wait;

const MODULE: &str = "annulus._changes";
const NAME: &str = "change feed";

/// Runs no bytecode, as the constructor of a named tuple would, so no signal handler can interrupt it.
fn to_python(module: &Bound<'_, PyModule>, batch: &ChangeBatch) -> PyResult<Py<PyAny>> {
    let py = module.py();
    let new_tuple = py.get_type::<PyTuple>().getattr("__new__")?;
    let class = module.getattr("Change")?;
    let change = |record: &Record| {
        let value = (record.kind != Kind::Delete).then(|| PyBytes::new(py, &record.value));
        let version = Version(fields::Version::from(record.as_ref().version()));
        let expires = (record.expiry_ms != 0)
            .then(|| (record.expiry_ms + EPOCH_UNIX_MICROS / 1000) as f64 / 1e3);
        let is_hashed = OperationFlags::of_record(record).has(OperationFlags::HASHED);
        let key = keys::shown(py, record.namespace.has_items(), &record.key)?;
        new_tuple.call1((&class, (key, value, version, expires, is_hashed)))
    };
    let records = batch.records.iter().map(change).collect::<PyResult<Vec<_>>>()?;
    let cursor = batch.cursor.map(|cursor| cursor.to_string());
    Ok(new_tuple.call1((module.getattr("ChangeBatch")?, (records, cursor)))?.unbind())
}

/// An iterator over the batches of a change feed. After `NotStarted` or an interruption it continues where it was.
#[pyclass(frozen, module = "annulus")]
pub(crate) struct Changes {
    slot: Slot<ChangeFeed>,
    /// The batch of an interrupted call.
    unread: Mutex<Option<Py<PyAny>>>,
}

impl Changes {
    pub(crate) fn open(
        namespace: &Namespace,
        since: Option<&str>,
        follow: bool,
        prefix: Option<&Bound<'_, PyAny>>,
        allow_missing_nodes: bool,
        expiry: bool,
    ) -> PyResult<Changes> {
        let mut options = ChangesOptions::default();
        let invalid = |error: InvalidCursor| PyValueError::new_err(error.to_string());
        options.since = since.map(str::parse).transpose().map_err(invalid)?;
        options.prefix = prefix.map(bytes).transpose()?.unwrap_or_default().into_owned();
        (options.follows, options.allows_missing_nodes) = (follow, allow_missing_nodes);
        options.reports_expiry = expiry;
        let slot = Arc::new(Mutex::new(Some(namespace.changes(options))));
        Ok(Changes { slot, unread: Mutex::default() })
    }

    /// The same feed as an asynchronous iterator.
    pub(crate) fn on<'py>(
        self,
        py: Python<'py>,
        runner: &Arc<Runner>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let next = NextBatch { runner: Arc::clone(runner), slot: self.slot };
        py.import("annulus._reader")?.call_method1("AsyncReader", (next, NAME))
    }
}

#[pymethods]
impl Changes {
    fn __iter__(this: PyRef<'_, Self>) -> PyRef<'_, Self> {
        this
    }

    fn __next__(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let module = py.import(MODULE)?;
        let mut lease = Lease::take(&self.slot, NAME)?;
        if lock(&self.unread).is_none() {
            let Some(batch) = wait(py, lease.reader().next_batch())? else { return Ok(None) };
            let batch = to_python(&module, &batch)?;
            *lock(&self.unread) = Some(batch);
        }
        // A signal that arrived with the batch would otherwise raise its exception in place of the batch.
        py.check_signals()?;
        Ok(lock(&self.unread).take())
    }
}

/// Starts a call that returns the next batch, or `None` at the end.
#[pyclass(frozen, module = "annulus")]
struct NextBatch {
    runner: Arc<Runner>,
    slot: Slot<ChangeFeed>,
}

#[pymethods]
impl NextBatch {
    fn __call__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let (module, mut lease) = (py.import(MODULE)?.unbind(), Lease::take(&self.slot, NAME)?);
        let next = async move { lease.reader().next_batch().await };
        self.runner.start_wait(py, OnClose::Cancel, next, move |py, batch| match batch {
            Some(batch) => to_python(module.bind(py), &batch),
            None => Ok(py.None()),
        })
    }
}
