//! The driver's mirror, behind the classes `Mirror` and `AsyncMirror` of `python/annulus/_mirror.py`.
//!
//! Invariants: the mirror is updated without the interpreter's lock or an event loop. A call that is interrupted or
//! cancelled loses no change.

use std::sync::{Arc, Mutex};

use annulus_client::{
    Error, Mirror, MirrorChange, MirrorChanges, MirrorEntry, MirrorOptions, Namespace,
};
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyTuple};

use crate::arguments::{bytes, seconds};
use crate::errors::raised;
use crate::keys::{shown, stored};
use crate::reader::{Lease, Slot};
use crate::tasks::{OnClose, Runner, closed, lock};
use crate::values::Value;
use crate::wait::wait;

pub(crate) const MODULE: &str = "annulus._mirror";
const NAME: &str = "mirror";

#[pyclass(frozen, module = "annulus")]
pub(crate) struct MirrorHandle {
    mirror: Mirror,
    namespace: Namespace,
    /// `None` for a blocking client.
    runner: Option<Arc<Runner>>,
    process: u32,
}

impl MirrorHandle {
    /// The future that waits for the first copy.
    pub(crate) fn open(
        namespace: &Namespace,
        runner: Option<Arc<Runner>>,
        prefix: Option<&Bound<'_, PyAny>>,
        timeout: Option<&Bound<'_, PyAny>>,
        allow_missing_nodes: bool,
    ) -> PyResult<impl Future<Output = Result<MirrorHandle, Error>> + use<>> {
        let prefix = prefix.map(bytes).transpose()?.unwrap_or_default().into_owned();
        let (namespace, mut options) = (namespace.clone(), MirrorOptions::default());
        options.timeout = timeout.map(|it| seconds("timeout", it)).transpose()?;
        options.allows_missing_nodes = allow_missing_nodes;
        Ok(async move {
            let mirror = namespace.mirror_with(&prefix, &options).await?;
            Ok(MirrorHandle { mirror, namespace, runner, process: std::process::id() })
        })
    }

    /// The `Mirror` or `AsyncMirror`.
    pub(crate) fn into_public(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let class = if self.runner.is_some() { "AsyncMirror" } else { "Mirror" };
        Ok(py.import(MODULE)?.call_method1(class, (self,))?.unbind())
    }

    /// A forked process would read a copy that nothing updates.
    fn local(&self, py: Python<'_>) -> PyResult<&Mirror> {
        let inherited = (self.process != std::process::id()).then(|| self.mirror.error()).flatten();
        inherited.map_or(Ok(&self.mirror), |error| Err(raised(py, &error)))
    }
}

#[pymethods]
impl MirrorHandle {
    fn get(&self, py: Python<'_>, key: &Bound<'_, PyAny>) -> PyResult<Option<Value>> {
        let key = stored(&self.namespace, key)?;
        Ok(self.local(py)?.get(&key).map(|entry| value_of(py, &entry)))
    }

    fn snapshot<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let all = PyDict::new(py);
        for (key, entry) in self.local(py)?.snapshot() {
            all.set_item(shown(py, self.namespace.has_items(), &key)?, value_of(py, &entry))?;
        }
        Ok(all)
    }

    fn count(&self, py: Python<'_>) -> PyResult<usize> {
        Ok(self.local(py)?.len())
    }

    fn staleness(&self, py: Python<'_>) -> PyResult<f64> {
        Ok(self.local(py)?.staleness().as_secs_f64())
    }

    fn error(&self, py: Python<'_>) -> Option<PyErr> {
        self.mirror.error().map(|error| raised(py, &error))
    }

    fn close(&self) {
        self.mirror.close();
    }

    fn changes<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let slot = Arc::new(Mutex::new(Some(self.local(py)?.changes())));
        let has_items = self.namespace.has_items();
        let Some(runner) = self.runner.clone() else {
            let changes = Changes { slot, has_items, unread: Mutex::default() };
            return Ok(Bound::new(py, changes)?.into_any());
        };
        let next = NextChange { runner, slot, has_items };
        py.import("annulus._reader")?.call_method1("AsyncReader", (next, NAME))
    }
}

fn value_of(py: Python<'_>, entry: &MirrorEntry) -> Value {
    Value::of(py, &entry.value, entry.version, entry.expiry_ms)
}

/// Runs no bytecode, as the constructor of a named tuple would, so no signal handler can interrupt it.
fn to_python(
    module: &Bound<'_, PyModule>,
    has_items: bool,
    change: &MirrorChange,
) -> PyResult<Py<PyAny>> {
    let py = module.py();
    let [entry, previous] =
        [&change.entry, &change.previous].map(|it| it.as_ref().map(|it| value_of(py, it)));
    let fields = (shown(py, has_items, &change.key)?, entry, previous, change.is_expired);
    let new_tuple = py.get_type::<PyTuple>().getattr("__new__")?;
    Ok(new_tuple.call1((module.getattr("MirrorChange")?, fields))?.unbind())
}

/// An iterator over the changes of a mirror. After an interruption it continues where it was.
#[pyclass(frozen, module = "annulus", name = "MirrorChanges")]
struct Changes {
    slot: Slot<MirrorChanges>,
    has_items: bool,
    /// The change of an interrupted call.
    unread: Mutex<Option<Py<PyAny>>>,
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
            let next = async { lease.reader().next_change().await.transpose() };
            let Some(change) = wait(py, next)? else { return Ok(None) };
            let change = to_python(&module, self.has_items, &change)?;
            *lock(&self.unread) = Some(change);
        }
        // A signal that arrived with the change would otherwise raise its exception in place of the change.
        py.check_signals()?;
        Ok(lock(&self.unread).take())
    }
}

/// Starts a call that returns the next change, or `None` at the end.
#[pyclass(frozen, module = "annulus")]
struct NextChange {
    runner: Arc<Runner>,
    slot: Slot<MirrorChanges>,
    has_items: bool,
}

#[pymethods]
impl NextChange {
    fn __call__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let (module, mut lease) = (py.import(MODULE)?.unbind(), Lease::take(&self.slot, NAME)?);
        let next = async move { lease.reader().next_change().await.transpose() };
        let has_items = self.has_items;
        self.runner.start_wait(py, OnClose::Return(closed), next, move |py, change| match change {
            Some(change) => to_python(module.bind(py), has_items, &change),
            None => Ok(py.None()),
        })
    }
}
