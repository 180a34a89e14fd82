//! Keys between Python and the driver. In a namespace of ordered items, a key is a tuple of a group and an item.

use std::borrow::Cow;

use annulus_client::{Namespace, split_item_key};
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyTuple};

use crate::arguments::bytes;
use crate::errors::raised;

/// The key that the driver takes.
pub(crate) fn stored<'a>(
    namespace: &Namespace,
    key: &'a Bound<'_, PyAny>,
) -> PyResult<Cow<'a, [u8]>> {
    match key.cast::<PyTuple>() {
        Ok(pair) if pair.len() == 2 => {
            let (group, item) = (pair.get_item(0)?, pair.get_item(1)?);
            let joined = namespace.item_key(&bytes(&group)?, &bytes(&item)?);
            joined.map(Cow::Owned).map_err(|error| raised(key.py(), &error))
        }
        _ if namespace.has_items() => Err(match namespace.note_mismatch() {
            Some(outdated) => raised(key.py(), &outdated),
            None => PyTypeError::new_err(
                "a key in a namespace of ordered items must be a tuple (group, item)",
            ),
        }),
        _ => bytes(key),
    }
}

/// The inverse of [`stored`], with `bytes`.
pub(crate) fn shown<'py>(
    py: Python<'py>,
    has_items: bool,
    key: &[u8],
) -> PyResult<Bound<'py, PyAny>> {
    Ok(match split_item_key(key).filter(|_| has_items) {
        Some((group, item)) => {
            (PyBytes::new(py, group), PyBytes::new(py, item)).into_pyobject(py)?.into_any()
        }
        None => PyBytes::new(py, key).into_any(),
    })
}
