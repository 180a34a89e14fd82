//! The position of a scan, which hands out the keys of its pages one at a time.
//!
//! Invariant: the position moves only when a page has arrived. A request that fails, is cancelled
//! or is interrupted loses no key, and concurrent callers each get different keys.

use std::sync::Mutex;

use annulus_net::client::{Error, Namespace, ScanOptions, Scanner};
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::tasks::lock;
use crate::values::{Pair, pairs};

/// What a scan yields.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Yield {
    Keys,
    Items,
}

/// Its methods are called under the interpreter's lock, so a fork never finds the mutex locked.
pub(crate) struct Pages {
    position: Mutex<Position>,
    yields: Yield,
}

struct Position {
    /// `None` after the last page.
    scanner: Option<Scanner>,
    page: std::vec::IntoIter<Pair>,
    page_number: u64,
}

pub(crate) enum Step {
    Pair(Pair),
    End,
    /// Fetch this, pass it to [`Pages::store`], and try again.
    Fetch(PageRequest),
}

pub(crate) struct PageRequest {
    scanner: Scanner,
    page_number: u64,
}

/// The position after a [`PageRequest`].
pub(crate) struct Fetched(Position);

impl PageRequest {
    pub(crate) async fn fetch(mut self) -> Result<Fetched, Error> {
        let page = self.scanner.next_page().await?;
        Ok(Fetched(Position {
            scanner: page.is_some().then_some(self.scanner),
            page: pairs(page.unwrap_or_default()).into_iter(),
            page_number: self.page_number,
        }))
    }
}

impl Pages {
    pub(crate) fn new(namespace: &Namespace, yields: Yield) -> Pages {
        let options = match yields {
            Yield::Keys => ScanOptions::default().keys_only(),
            Yield::Items => ScanOptions::default(),
        };
        let scanner = Some(namespace.scan(options));
        let position = Position { scanner, page: Vec::new().into_iter(), page_number: 0 };
        Pages { position: Mutex::new(position), yields }
    }

    pub(crate) fn step(&self) -> Step {
        let mut position = lock(&self.position);
        if let Some(pair) = position.page.next() {
            return Step::Pair(pair);
        }
        let page_number = position.page_number + 1;
        let request = |scanner| Step::Fetch(PageRequest { scanner, page_number });
        position.scanner.clone().map_or(Step::End, request)
    }

    /// Moves to a page, unless another caller has already fetched it.
    pub(crate) fn store(&self, Fetched(fetched): Fetched) {
        let mut position = lock(&self.position);
        if fetched.page_number > position.page_number {
            *position = fetched;
        }
    }

    pub(crate) fn item(&self, py: Python<'_>, Pair { key, value }: &Pair) -> PyResult<Py<PyAny>> {
        let key = PyBytes::new(py, key);
        Ok(match self.yields {
            Yield::Keys => key.into_any().unbind(),
            Yield::Items => (key, PyBytes::new(py, value)).into_pyobject(py)?.into_any().unbind(),
        })
    }
}
