//! The driver's errors as exceptions, by what has happened: nothing yet, nothing at all, or perhaps the write.

use annulus_client as client;
use pyo3::IntoPyObjectExt as _;
use pyo3::create_exception;
use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyMappingProxy};

use crate::keys::shown;
use crate::values::{Version, context};

create_exception!(
    annulus,
    Error,
    PyException,
    "An operation failed. The subclass says whether a write may have been applied.\n\nAfter a call with \
     several keys, `failed` maps each key that failed to its error; otherwise it is empty.\n\n`denied` is \
     true if a node has rejected the client's login, or the user lacks a permission. Trying again does not help then."
);
create_exception!(
    annulus,
    NotStarted,
    Error,
    "Nothing was written, and the same call may succeed later. The client has already retried.\n\n`status` \
     names the reason, and `retry_after` is the minimum time to wait, in seconds."
);
create_exception!(
    annulus,
    Unreachable,
    NotStarted,
    "No server could be reached, or the client is closed."
);
create_exception!(
    annulus,
    Refused,
    Error,
    "Nothing was written, and the same call would be refused again.\n\n`status` names the server's \
     reason, if there is one."
);
create_exception!(
    annulus,
    MayBeApplied,
    Error,
    "The write is applied once or not at all, possibly later. Read the key to find out."
);
create_exception!(
    annulus,
    ConditionFailed,
    Error,
    "The condition of a write is false. Nothing was written.\n\n`version` is the key's current \
     version, or `None` if the key is absent."
);
create_exception!(
    annulus,
    Siblings,
    Error,
    "The key has `count` concurrent values. `read` them, and `put` one value with `if_unchanged`."
);
create_exception!(
    annulus,
    LockLost,
    Error,
    "A lock is no longer held, so another client may have acquired it."
);

/// Why a call failed.
pub(crate) enum Failure {
    Driver(client::Error),
    /// The function of an update raised this.
    Python(PyErr),
    /// The deletion of a range has stopped.
    Partial(client::DeleteRangeError),
}

impl From<client::DeleteRangeError> for Failure {
    fn from(error: client::DeleteRangeError) -> Failure {
        Failure::Partial(error)
    }
}

impl From<client::Error> for Failure {
    fn from(error: client::Error) -> Failure {
        Failure::Driver(error)
    }
}

impl Failure {
    pub(crate) fn raised(self, py: Python<'_>) -> PyErr {
        match self {
            Failure::Driver(error) => raised(py, &error),
            Failure::Python(error) => error,
            Failure::Partial(stopped) => {
                let error = raised(py, &stopped.error);
                error.value(py).setattr("deleted", stopped.deleted).err().unwrap_or(error)
            }
        }
    }
}

/// Gives every documented attribute a default, for errors without it and for those that a program raises itself.
pub(crate) fn set_defaults(py: Python<'_>) -> PyResult<()> {
    let nothing = PyMappingProxy::new(py, PyDict::new(py).as_mapping());
    py.get_type::<Error>().setattr("failed", nothing)?;
    py.get_type::<Error>().setattr("deleted", 0)?;
    py.get_type::<Error>().setattr("denied", false)?;
    py.get_type::<NotStarted>().setattr("status", "UNAVAILABLE")?;
    py.get_type::<NotStarted>().setattr("retry_after", 0.0)?;
    py.get_type::<Refused>().setattr("status", py.None())?;
    py.get_type::<ConditionFailed>().setattr("version", py.None())?;
    py.get_type::<ConditionFailed>().setattr("context", py.None())?;
    py.get_type::<Siblings>().setattr("count", 0)
}

/// The exception for an error of the driver, with its details as attributes.
pub(crate) fn raised(py: Python<'_>, error: &client::Error) -> PyErr {
    let text = error.to_string();
    let (raised, mut details) = match error {
        client::Error::Unreachable { .. } => (
            Unreachable::new_err(text),
            vec![("status", "UNAVAILABLE".into_py_any(py)), ("retry_after", 0.0.into_py_any(py))],
        ),
        client::Error::NotStarted { status, retry_after, .. } => (
            NotStarted::new_err(text),
            vec![
                ("status", status.to_string().into_py_any(py)),
                ("retry_after", retry_after.as_secs_f64().into_py_any(py)),
            ],
        ),
        client::Error::Refused { status, .. } => {
            (Refused::new_err(text), vec![("status", status.to_string().into_py_any(py))])
        }
        client::Error::NoNamespace { .. } | client::Error::Protocol { .. } => {
            (Refused::new_err(text), vec![("status", py.None().into_py_any(py))])
        }
        client::Error::MayBeApplied { .. } => (MayBeApplied::new_err(text), Vec::new()),
        client::Error::ConditionFailed { current, context: seen } => {
            let version = (!current.is_none()).then_some(Version(*current));
            let details = vec![
                ("version", version.into_py_any(py)),
                ("context", context(py, seen.as_ref()).into_py_any(py)),
            ];
            (ConditionFailed::new_err(text), details)
        }
        client::Error::Siblings { count } => {
            (Siblings::new_err(text), vec![("count", count.into_py_any(py))])
        }
    };
    if error.is_denied() {
        details.push(("denied", true.into_py_any(py)));
    }
    let value = raised.value(py);
    for (name, detail) in details {
        if let Err(error) = detail.and_then(|detail| value.setattr(name, detail)) {
            return error;
        }
    }
    raised
}

/// The failure of one key in a call with several keys.
pub(crate) struct KeyFailure<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) error: client::Error,
}

/// The first error of a call with several keys, with all of them by their keys; `None` if there is none.
pub(crate) fn first_of<'a>(
    py: Python<'_>,
    has_items: bool,
    failures: impl Iterator<Item = KeyFailure<'a>>,
) -> Option<PyErr> {
    let (mut first, failed) = (None, PyDict::new(py));
    for KeyFailure { key, error } in failures {
        let error = raised(py, &error);
        if let Err(error) =
            shown(py, has_items, key).and_then(|key| failed.set_item(key, error.value(py)))
        {
            return Some(error);
        }
        first.get_or_insert(error);
    }
    let first = first?;
    first.value(py).setattr("failed", failed).err().or(Some(first))
}
