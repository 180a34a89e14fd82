//! Calls with several keys: builds their batches, and converts the results for Python.

use std::collections::BTreeSet;

use annulus_client::{BatchAnswer, BatchOperation, Error, Namespace, ReadOptions, WriteOptions};
use annulus_wire::status::Class;
use pyo3::prelude::*;
use pyo3::types::PyList;

use crate::errors::{KeyFailure, first_of};
use crate::values::{Pair, only, optional};

/// A batch, with the time that it may take.
pub(crate) struct Batch {
    pub(crate) operations: Vec<BatchOperation>,
    pub(crate) timeout: Option<std::time::Duration>,
    /// Whether the keys are those of items.
    has_items: bool,
}

pub(crate) type Outcomes = Vec<Result<BatchAnswer, Error>>;

pub(crate) fn gets(namespace: &Namespace, keys: Vec<Vec<u8>>, options: &ReadOptions) -> Batch {
    let get = |key| BatchOperation::Get { key, options: options.clone() };
    Batch {
        operations: keys.into_iter().map(get).collect(),
        timeout: options.timeout,
        has_items: namespace.has_items(),
    }
}

pub(crate) fn puts(namespace: &Namespace, pairs: Vec<Pair>, options: &WriteOptions) -> Batch {
    let put = |Pair { key, value }| BatchOperation::Put { key, value, options: options.clone() };
    Batch {
        operations: pairs.into_iter().map(put).collect(),
        timeout: options.timeout,
        has_items: namespace.has_items(),
    }
}

pub(crate) fn deletes(namespace: &Namespace, keys: Vec<Vec<u8>>, options: &WriteOptions) -> Batch {
    let delete = |key| BatchOperation::Delete { key, options: options.clone() };
    Batch {
        operations: keys.into_iter().map(delete).collect(),
        timeout: options.timeout,
        has_items: namespace.has_items(),
    }
}

fn key_of(operation: &BatchOperation) -> &[u8] {
    match operation {
        BatchOperation::Get { key, .. }
        | BatchOperation::Put { key, .. }
        | BatchOperation::Delete { key, .. } => key,
    }
}

fn failures<T>(
    batch: &Batch,
    outcomes: Vec<Result<T, Error>>,
) -> impl Iterator<Item = KeyFailure<'_>> {
    let keys = batch.operations.iter().map(key_of);
    keys.zip(outcomes).filter_map(|(key, outcome)| Some(KeyFailure { key, error: outcome.err()? }))
}

/// The values that a batch has read, or its errors.
pub(crate) fn values_of<'py>(
    py: Python<'py>,
    batch: &Batch,
    outcomes: Outcomes,
) -> PyResult<Bound<'py, PyList>> {
    let values: Vec<Result<Option<Vec<u8>>, Error>> = outcomes
        .into_iter()
        .map(|outcome| match outcome? {
            BatchAnswer::Read(read) => only(read),
            BatchAnswer::Written(_) => Ok(None),
        })
        .collect();
    if values.iter().any(Result::is_err) {
        return Err(
            first_of(py, batch.has_items, failures(batch, values)).expect("there is an error")
        );
    }
    let list = PyList::empty(py);
    for value in values.into_iter().flatten() {
        list.append(optional(py, value.as_deref()))?;
    }
    Ok(list)
}

/// Errors are reported by key, so the error of a key that occurs several times must hold for all of its writes.
fn merge_repeated_keys(batch: &Batch, outcomes: &mut Outcomes) {
    let class = |outcome: &Result<BatchAnswer, Error>| outcome.as_ref().err().map(Error::class);
    let (mut written, mut unknown) = (BTreeSet::new(), BTreeSet::new());
    for (operation, outcome) in batch.operations.iter().zip(&*outcomes) {
        match class(outcome) {
            None => _ = written.insert(key_of(operation)),
            Some(Class::MayBeApplied) => _ = unknown.insert(key_of(operation)),
            Some(_) => {}
        }
    }
    for (operation, outcome) in batch.operations.iter().zip(outcomes) {
        let (key, Err(error)) = (key_of(operation), outcome) else { continue };
        let understates = match error.class() {
            Class::MayBeApplied => false,
            Class::NotStarted => written.contains(key) || unknown.contains(key),
            // The caller must see that one of the writes can never succeed.
            _ => unknown.contains(key),
        };
        if understates {
            let message = format!(
                "the call has several writes of this key, and one may have been applied; another failed: {error}"
            );
            *error = Error::MayBeApplied { acks: 0, primary: 0, durable: 0, message };
        }
    }
}

pub(crate) fn all_written(py: Python<'_>, batch: &Batch, mut outcomes: Outcomes) -> PyResult<()> {
    if outcomes.iter().any(Result::is_err) {
        merge_repeated_keys(batch, &mut outcomes);
    }
    first_of(py, batch.has_items, failures(batch, outcomes)).map_or(Ok(()), Err)
}
