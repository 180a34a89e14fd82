//! Lends a change feed, a watch or the changes of a mirror to the call that reads from it.
//!
//! Invariant: one call at a time has the reader, and returns it even if the call is dropped.

use std::sync::{Arc, Mutex};

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;

use crate::tasks::lock;

/// Empty while a call reads from it. The mutex is held only to move the reader, and is never waited for.
pub(crate) type Slot<R> = Arc<Mutex<Option<R>>>;

pub(crate) struct Lease<R> {
    slot: Slot<R>,
    reader: Option<R>,
}

impl<R> Lease<R> {
    pub(crate) fn take(slot: &Slot<R>, name: &str) -> PyResult<Lease<R>> {
        match slot.try_lock().ok().and_then(|mut slot| slot.take()) {
            Some(reader) => Ok(Lease { slot: Arc::clone(slot), reader: Some(reader) }),
            None => {
                Err(PyRuntimeError::new_err(format!("another call is reading from this {name}")))
            }
        }
    }

    pub(crate) fn reader(&mut self) -> &mut R {
        self.reader.as_mut().expect("it is returned only on drop")
    }
}

impl<R> Drop for Lease<R> {
    fn drop(&mut self) {
        *lock(&self.slot) = self.reader.take();
    }
}
