//! Scans, range reads and change feeds as a [`Stream`].
//!
//! Invariant: the stream owns the request of its next page, so dropping a `next()` future loses nothing. That page is
//! requested only when the previous one is used up.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use annulus_model::Record;
use futures_core::Stream;

use super::changes::{ChangeBatch, ChangeFeed};
use super::range::{Item, RangeReader};
use super::scan::Scanner;
use super::types::{Read, Result};

/// Returns the reader with its next page.
type Fetch<R, T> = Pin<Box<dyn Future<Output = (R, Result<Option<Vec<T>>>)> + Send>>;

/// The results `T` of a reader `R` as a [`Stream`]. It ends after an error, unless you [resume](PageStream::resume) it.
#[must_use = "a stream does nothing unless it is polled"]
pub struct PageStream<R, T> {
    /// `None` while `fetching` has it.
    reader: Option<R>,
    fetching: Option<Fetch<R, T>>,
    fetch: fn(R) -> Fetch<R, T>,
    page: std::vec::IntoIter<T>,
    has_ended: bool,
}

impl<R, T> PageStream<R, T> {
    /// Lets the stream continue after an error, with the page that failed.
    pub fn resume(&mut self) {
        self.has_ended = false;
    }

    /// The reader, for example for [`Scanner::has_met_older_node`]; `None` while a page is being read.
    #[must_use]
    pub fn reader(&self) -> Option<&R> {
        self.reader.as_ref()
    }

    pub(super) fn new(reader: R, fetch: fn(R) -> Fetch<R, T>) -> Self {
        let page = Vec::new().into_iter();
        PageStream { reader: Some(reader), fetching: None, fetch, page, has_ended: false }
    }
}

impl<R, T> Unpin for PageStream<R, T> {}

impl<R, T> Stream for PageStream<R, T> {
    type Item = Result<T>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<T>>> {
        let this = self.get_mut();
        while this.page.len() == 0 && !this.has_ended {
            let fetching = this.fetching.get_or_insert_with(|| {
                (this.fetch)(this.reader.take().expect("the reader is idle"))
            });
            let (reader, page) = ready!(fetching.as_mut().poll(context));
            (this.reader, this.fetching) = (Some(reader), None);
            this.has_ended = !matches!(page, Ok(Some(_)));
            this.page = page?.unwrap_or_default().into_iter();
        }
        Poll::Ready(this.page.next().map(Ok))
    }
}

impl Scanner {
    /// The remaining records, one by one.
    pub fn into_stream(self) -> PageStream<Scanner, Record> {
        PageStream::new(self, |mut scanner| {
            Box::pin(async move {
                let page = scanner.next_page().await;
                (scanner, page)
            })
        })
    }

    /// The remaining keys with their reads, as [`Scanner::next_reads`] returns them.
    pub fn into_read_stream(self) -> PageStream<Scanner, (Vec<u8>, Read)> {
        PageStream::new(self, |mut scanner| {
            Box::pin(async move {
                let page = scanner.next_reads().await;
                (scanner, page)
            })
        })
    }
}

impl RangeReader {
    /// The remaining items, one by one.
    pub fn into_stream(self) -> PageStream<RangeReader, Item> {
        PageStream::new(self, |mut reader| {
            Box::pin(async move {
                let page = reader.next_page().await;
                (reader, page)
            })
        })
    }
}

impl ChangeFeed {
    /// The remaining batches. [`ChangeFeed::next_batch`] lists the errors after which you can resume.
    pub fn into_stream(self) -> PageStream<ChangeFeed, ChangeBatch> {
        PageStream::new(self, |mut feed| {
            Box::pin(async move {
                let page = feed.next_batch().await.map(|batch| batch.map(|batch| vec![batch]));
                (feed, page)
            })
        })
    }
}
