//! Calls the Python function of an `update`.
//!
//! Invariant: a function that returns nothing never deletes a key; only `annulus.DELETE` does.

use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;

use crate::arguments::bytes;
use crate::errors::Failure;
use crate::exit::Reentry;
use crate::values::optional;

/// The function that computes a key's new value.
pub(crate) struct Change {
    function: Py<PyAny>,
    /// The caller's context variables, if the function runs later in a callback of the event loop.
    context: Option<Py<PyAny>>,
}

impl Change {
    pub(crate) fn new(function: &Bound<'_, PyAny>) -> PyResult<Change> {
        if !function.is_callable() {
            let found = function.get_type().name()?;
            return Err(PyTypeError::new_err(format!("update needs a function, not {found}")));
        }
        Ok(Change { function: function.clone().unbind(), context: None })
    }

    pub(crate) fn in_current_context(self, py: Python<'_>) -> PyResult<Change> {
        let context = py.import("contextvars")?.call_method0("copy_context")?;
        Ok(Change { context: Some(context.unbind()), ..self })
    }

    /// Runs on the thread that polls the update, which is never a thread of the driver.
    pub(crate) fn apply(&self, value: Option<&[u8]>) -> Result<Option<Vec<u8>>, Failure> {
        // An event loop already holds the interpreter's lock, and must not be stopped with it.
        let _reentry = self.context.is_none().then(Reentry::begin);
        Python::attach(|py| self.call(py, value)).map_err(Failure::Python)
    }

    fn call(&self, py: Python<'_>, value: Option<&[u8]>) -> PyResult<Option<Vec<u8>>> {
        static DELETE: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        let argument = optional(py, value);
        let new = match &self.context {
            None => self.function.bind(py).call1((argument,))?,
            Some(context) => context.bind(py).call_method1("run", (&self.function, argument))?,
        };
        let stays_absent = new.is_none() && value.is_none();
        if stays_absent || new.is(DELETE.import(py, "annulus._delete", "DELETE")?) {
            return Ok(None);
        }
        match bytes(&new) {
            Ok(new) => Ok(Some(new.into_owned())),
            Err(error) if error.is_instance_of::<PyTypeError>(py) => {
                Err(PyTypeError::new_err(format!(
                    "the function passed to update returned {}; it must return bytes, str or annulus.DELETE. \
                     Nothing was written",
                    new.get_type().name()?
                )))
            }
            Err(error) => Err(error),
        }
    }
}
