//! Results of the driver as Python objects. They are immutable, compare by value, and can be pickled.

use annulus_client as client;
use annulus_model::causality::KeyState;
use annulus_model::timestamp::EPOCH_UNIX_MICROS;
use annulus_model::{Kind, Record, WallMicros};
use annulus_wire::fields;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyTuple, PyType};

use crate::errors;

/// A class, and the arguments with which `pickle` and `copy` construct an equal object.
type Reduced<'py> = (Bound<'py, PyType>, Bound<'py, PyTuple>);

/// The version of a value. `str(version)` can be stored, and `Version(text)` parses it.
#[pyclass(frozen, eq, ord, module = "annulus", from_py_object)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd)]
pub(crate) struct Version(pub(crate) fields::Version);

#[pymethods]
impl Version {
    #[new]
    fn new(text: &str) -> PyResult<Version> {
        text.parse().map(Version).map_err(PyValueError::new_err)
    }

    fn __hash__(&self) -> u64 {
        self.0.timestamp.0 ^ self.0.dot.sequence.rotate_left(32)
    }

    fn __reduce__<'py>(&self, py: Python<'py>) -> PyResult<Reduced<'py>> {
        Ok((py.get_type::<Self>(), (self.__str__(),).into_pyobject(py)?))
    }

    fn __str__(&self) -> String {
        self.0.to_string()
    }

    fn __repr__(&self) -> String {
        format!("Version('{}')", self.0)
    }
}

/// One value of a key.
#[pyclass(frozen, get_all, module = "annulus")]
pub(crate) struct Value {
    /// The stored bytes.
    value: Py<PyBytes>,
    /// The version of the write that stored them.
    version: Version,
    /// The expiry time in seconds since 1970, or `None` if the value does not expire.
    expires: Option<f64>,
}

#[pymethods]
impl Value {
    #[new]
    fn new(value: Py<PyBytes>, version: Version, expires: Option<f64>) -> Value {
        Value { value, version, expires }
    }

    fn __repr__(&self, py: Python<'_>) -> PyResult<String> {
        Ok(format!("Value({}, version='{}')", self.value.bind(py).repr()?, self.version.0))
    }

    fn __eq__(&self, py: Python<'_>, other: &Self) -> PyResult<bool> {
        self.fields(py)?.eq(other.fields(py)?)
    }

    fn __hash__(&self, py: Python<'_>) -> PyResult<isize> {
        self.fields(py)?.hash()
    }

    fn __reduce__<'py>(&self, py: Python<'py>) -> PyResult<Reduced<'py>> {
        Ok((py.get_type::<Self>(), self.fields(py)?))
    }
}

impl Value {
    pub(crate) fn of(
        py: Python<'_>,
        value: &[u8],
        version: fields::Version,
        expiry_ms: u64,
    ) -> Value {
        let since_1970 = EPOCH_UNIX_MICROS / 1000 + expiry_ms;
        Value {
            value: PyBytes::new(py, value).unbind(),
            version: Version(version),
            expires: (expiry_ms != 0).then(|| since_1970 as f64 / 1000.0),
        }
    }

    fn fields<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyTuple>> {
        (&self.value, self.version, self.expires).into_pyobject(py)
    }
}

/// The result of `read`: the state of a key.
#[pyclass(frozen, module = "annulus")]
pub(crate) struct Read {
    /// The values: none if the key is absent, and several after concurrent writes.
    #[pyo3(get)]
    values: Vec<Py<Value>>,
    /// The causal context. A write with this context replaces all values that were read.
    #[pyo3(get)]
    context: Option<Py<PyBytes>>,
    /// A time up to which the result reflects every acknowledged write, in seconds since 1970, or `None` if that is
    /// unknown. Comparisons ignore it.
    #[pyo3(get)]
    as_of: Option<f64>,
}

#[pymethods]
impl Read {
    #[new]
    #[pyo3(signature = (values, context, as_of=None))]
    fn from_fields(
        values: Vec<Py<Value>>,
        context: Option<Py<PyBytes>>,
        as_of: Option<f64>,
    ) -> Read {
        Read { values, context, as_of }
    }

    /// The value, or `None` if the key is absent. Raises `Siblings` if there are several.
    #[getter]
    fn value(&self, py: Python<'_>) -> PyResult<Option<Py<PyBytes>>> {
        Ok(self.only(py)?.map(|only| only.value.clone_ref(py)))
    }

    /// The version of the value, or `None` if the key is absent. For a compare-and-set, pass the whole
    /// result as `if_unchanged`.
    #[getter]
    fn version(&self, py: Python<'_>) -> PyResult<Option<Version>> {
        Ok(self.only(py)?.map(|only| only.version))
    }

    fn __repr__(&self, py: Python<'_>) -> PyResult<String> {
        let values: PyResult<Vec<String>> =
            self.values.iter().map(|value| value.get().__repr__(py)).collect();
        Ok(format!("Read([{}])", values?.join(", ")))
    }

    fn __eq__(&self, py: Python<'_>, other: &Self) -> PyResult<bool> {
        self.fields(py)?.eq(other.fields(py)?)
    }

    fn __hash__(&self, py: Python<'_>) -> PyResult<isize> {
        self.fields(py)?.hash()
    }

    fn __reduce__<'py>(&self, py: Python<'py>) -> PyResult<Reduced<'py>> {
        let arguments = (PyTuple::new(py, &self.values)?, &self.context, self.as_of);
        Ok((py.get_type::<Self>(), arguments.into_pyobject(py)?))
    }
}

impl Read {
    fn fields<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyTuple>> {
        (PyTuple::new(py, &self.values)?, &self.context).into_pyobject(py)
    }

    /// The versions and the context, from which the driver derives a condition.
    pub(crate) fn without_values(&self, py: Python<'_>) -> client::Read {
        let sibling = |value: &Py<Value>| client::Sibling {
            value: Vec::new(),
            version: value.get().version.0,
            expiry_ms: 0,
        };
        client::Read {
            values: self.values.iter().map(sibling).collect(),
            context: self.context.as_ref().map(|it| client::Context(it.as_bytes(py).to_vec())),
            ..client::Read::default()
        }
    }

    pub(crate) fn new(py: Python<'_>, read: &client::Read) -> PyResult<Read> {
        let value =
            |it: &client::Sibling| Py::new(py, Value::of(py, &it.value, it.version, it.expiry_ms));
        let values = read.values.iter().map(value).collect::<PyResult<_>>()?;
        let as_of_us = read.as_of.wall().0;
        let as_of = (as_of_us != 0).then(|| (EPOCH_UNIX_MICROS + as_of_us) as f64 / 1e6);
        Ok(Read { values, context: context(py, read.context.as_ref()), as_of })
    }

    fn only(&self, py: Python<'_>) -> PyResult<Option<&Value>> {
        match &self.values[..] {
            [] => Ok(None),
            [only] => Ok(Some(only.get())),
            several => Err(errors::raised(py, &client::Error::Siblings { count: several.len() })),
        }
    }
}

/// The result of a successful write.
#[pyclass(frozen, get_all, module = "annulus")]
pub(crate) struct Written {
    /// The version of the write.
    version: Version,
    /// The causal context for the next write of the key.
    context: Option<Py<PyBytes>>,
    /// The number of nodes that acknowledged the write.
    acks: u8,
    /// The number of nodes that have synced the write to disk.
    durable: u8,
}

#[pymethods]
impl Written {
    #[new]
    fn from_fields(
        version: Version,
        context: Option<Py<PyBytes>>,
        acks: u8,
        durable: u8,
    ) -> Written {
        Written { version, context, acks, durable }
    }

    fn __repr__(&self) -> String {
        format!(
            "Written(version='{}', acks={}, durable={})",
            self.version.0, self.acks, self.durable
        )
    }

    fn __eq__(&self, py: Python<'_>, other: &Self) -> PyResult<bool> {
        self.fields(py)?.eq(other.fields(py)?)
    }

    fn __hash__(&self, py: Python<'_>) -> PyResult<isize> {
        self.fields(py)?.hash()
    }

    fn __reduce__<'py>(&self, py: Python<'py>) -> PyResult<Reduced<'py>> {
        Ok((py.get_type::<Self>(), self.fields(py)?))
    }
}

impl Written {
    fn fields<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyTuple>> {
        (self.version, &self.context, self.acks, self.durable).into_pyobject(py)
    }

    pub(crate) fn new(py: Python<'_>, written: &client::Written) -> Written {
        Written {
            version: Version(written.version),
            context: context(py, written.context.as_ref()),
            acks: written.acks,
            durable: written.durable,
        }
    }
}

pub(crate) fn context(py: Python<'_>, context: Option<&client::Context>) -> Option<Py<PyBytes>> {
    context.map(|context| PyBytes::new(py, &context.0).unbind())
}

/// The value of a key that has at most one.
pub(crate) fn only(mut read: client::Read) -> Result<Option<Vec<u8>>, client::Error> {
    match read.values.len() {
        0 | 1 => Ok(read.values.pop().map(|sibling| sibling.value)),
        count => Err(client::Error::Siblings { count }),
    }
}

pub(crate) fn optional(py: Python<'_>, value: Option<&[u8]>) -> Py<PyAny> {
    value.map_or_else(|| py.None(), |value| PyBytes::new(py, value).into_any().unbind())
}

/// The result of an administrative command.
pub(crate) fn from_json(py: Python<'_>, answer: &str) -> PyResult<Py<PyAny>> {
    Ok(py.import("json")?.call_method1("loads", (answer,))?.unbind())
}

/// A key with one of its live values.
pub(crate) struct Pair {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
}

/// The records of a page, each concurrent value by itself.
pub(crate) fn pairs(page: Vec<Record>) -> Vec<Pair> {
    let mut pairs = Vec::with_capacity(page.len());
    for record in page {
        if record.kind == Kind::Siblings {
            // The server leaves expired ones out.
            if let Ok(state) = KeyState::of_record(&record.as_ref()) {
                let live = state.live(WallMicros(0));
                pairs.extend(
                    live.map(|it| Pair { key: record.key.clone(), value: it.value.to_vec() }),
                );
            }
        } else {
            pairs.push(Pair { key: record.key, value: record.value });
        }
    }
    pairs
}

/// An `annulus.Metrics`.
pub(crate) fn metrics(py: Python<'_>, of: client::ClientMetrics) -> PyResult<Bound<'_, PyAny>> {
    let fields = PyDict::new(py);
    fields.set_item("answered", of.answered)?;
    fields.set_item("refused", of.refused)?;
    fields.set_item("not_started", of.not_started)?;
    fields.set_item("may_be_applied", of.may_be_applied)?;
    fields.set_item("answered_time", (of.answered_time - of.feed_time).as_secs_f64())?;
    fields.set_item("resends", of.resends)?;
    fields.set_item("rate_limited", of.rate_limited)?;
    fields.set_item("connections_opened", of.connections_opened)?;
    fields.set_item("connect_failures", of.connect_failures)?;
    fields.set_item("connections", of.connections)?;
    fields.set_item("nodes_down", of.nodes_down)?;
    py.import("annulus._metrics")?.call_method("Metrics", (), Some(&fields))
}
