//! The position of a scan or a range read, which hands out the keys of its pages one at a time.
//!
//! Invariant: the position moves only when a page has arrived. A request that fails, is cancelled
//! or is interrupted loses no key, and concurrent callers each get different keys.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use annulus_client::{Error, Item, Namespace, RangeReader, ScanOptions, Scanner};
use pyo3::exceptions::PyRuntimeWarning;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::keys::shown;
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
    /// Whether each key consists of a group and an item.
    splits_keys: bool,
    /// Whether the scan has several nodes, and has not warned of an older one yet.
    may_warn: AtomicBool,
}

/// Where the pages come from.
#[derive(Clone)]
enum Source {
    Scan(Scanner),
    /// Its pairs are items and their values.
    Range(RangeReader),
}

impl Source {
    async fn next_page(&mut self) -> Result<Option<Vec<Pair>>, Error> {
        let pairs_of = |Item { item, values, .. }| {
            values.into_iter().map(move |it| Pair { key: item.clone(), value: it.value })
        };
        Ok(match self {
            Source::Scan(scanner) => scanner.next_page().await?.map(pairs),
            Source::Range(reader) => {
                reader.next_page().await?.map(|page| page.into_iter().flat_map(pairs_of).collect())
            }
        })
    }
}

struct Position {
    /// `None` after the last page.
    source: Option<Source>,
    page: std::vec::IntoIter<Pair>,
    page_number: u64,
    has_met_older_node: bool,
}

pub(crate) enum Step {
    /// [`Pages::take`] has a key.
    Ready,
    End,
    /// Fetch this, pass it to [`Pages::store`], and try again.
    Fetch(PageRequest),
}

pub(crate) struct PageRequest {
    source: Source,
    page_number: u64,
}

/// The position after a [`PageRequest`].
pub(crate) struct Fetched(Position);

impl PageRequest {
    pub(crate) async fn fetch(mut self) -> Result<Fetched, Error> {
        let page = self.source.next_page().await?;
        Ok(Fetched(Position {
            has_met_older_node: matches!(&self.source, Source::Scan(it) if it.has_met_older_node()),
            source: page.is_some().then_some(self.source),
            page: page.unwrap_or_default().into_iter(),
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
        // A single node has every write, whatever its release.
        let is_single = namespace.client().welcome().is_some_and(|it| it.nodes.len() == 1);
        let pages = Pages::of(Source::Scan(namespace.scan(options)), yields, namespace.has_items());
        Pages { may_warn: AtomicBool::new(!is_single), ..pages }
    }

    pub(crate) fn of_range(reader: RangeReader) -> Pages {
        Pages::of(Source::Range(reader), Yield::Items, false)
    }

    fn of(source: Source, yields: Yield, splits_keys: bool) -> Pages {
        let position = Position {
            source: Some(source),
            page: Vec::new().into_iter(),
            page_number: 0,
            has_met_older_node: false,
        };
        Pages {
            position: Mutex::new(position),
            yields,
            splits_keys,
            may_warn: AtomicBool::new(false),
        }
    }

    /// Warns once if a node of an earlier release may have served a page.
    pub(crate) fn warn_of_older_node(&self, py: Python<'_>) -> PyResult<()> {
        let has_met_older_node = lock(&self.position).has_met_older_node;
        if !has_met_older_node || !self.may_warn.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        let what = c"the scan may miss acknowledged writes, because a node of an earlier release reads only its own \
            replica. Repeat the scan when all nodes are upgraded";
        PyErr::warn(py, &py.get_type::<PyRuntimeWarning>(), what, 1)
    }

    pub(crate) fn step(&self) -> Step {
        let position = lock(&self.position);
        if position.page.len() > 0 {
            return Step::Ready;
        }
        let page_number = position.page_number + 1;
        let request = |source| Step::Fetch(PageRequest { source, page_number });
        position.source.clone().map_or(Step::End, request)
    }

    /// Moves to a page, unless another caller has already fetched it.
    pub(crate) fn store(&self, Fetched(fetched): Fetched) {
        let mut position = lock(&self.position);
        if fetched.page_number > position.page_number {
            *position = fetched;
        }
    }

    /// Removes the next key of the current page. Nothing may interrupt its way to the application.
    pub(crate) fn take(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        // A signal that arrived with the page would otherwise raise its exception in place of the key.
        py.check_signals()?;
        let Some(Pair { key, value }) = lock(&self.position).page.next() else { return Ok(None) };
        let key = shown(py, self.splits_keys, &key)?;
        Ok(Some(match self.yields {
            Yield::Keys => key.unbind(),
            Yield::Items => (key, PyBytes::new(py, &value)).into_pyobject(py)?.into_any().unbind(),
        }))
    }
}
