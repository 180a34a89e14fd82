//! Lets a flush or a compaction step compute while its reads and writes are in flight.
//!
//! A disk operation makes progress only while it is polled, and may hold up other tasks until it ends. So an
//! [`Overlap`] polls all operations that were started whenever its task runs, whichever of them the task waits for.
//!
//! Invariant: when [`Overlap::run`] returns, every operation has ended. The task can then remove its files.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;

use crate::buffer::AlignedBuf;
use crate::disk::{File, WriteMode};
use crate::error::Result;

/// The operations of one task. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Overlap(Rc<RefCell<FuturesUnordered<LocalBoxFuture<'static, ()>>>>);

impl Overlap {
    /// Runs `work`, and beside it the operations that it starts.
    pub(super) async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let output = poll_fn(|context| {
            let polled = work.as_mut().poll(context);
            let _ = self.poll_operations(context);
            polled
        })
        .await;
        poll_fn(|context| self.poll_operations(context)).await;
        output
    }

    /// Starts an operation when the work of [`Overlap::run`] next waits or yields.
    pub(super) fn start<T: 'static>(
        &self,
        operation: impl Future<Output = T> + 'static,
    ) -> Started<T> {
        let slot = Rc::new(Slot { output: Cell::new(None), waker: Cell::new(None) });
        let filled = Rc::clone(&slot);
        self.0.borrow().push(Box::pin(async move {
            filled.output.set(Some(operation.await));
            if let Some(waker) = filled.waker.take() {
                waker.wake();
            }
        }));
        Started(slot)
    }

    /// Ready if no operation is left.
    fn poll_operations(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut operations = self.0.borrow_mut();
        while std::task::ready!(operations.poll_next_unpin(context)).is_some() {}
        Poll::Ready(())
    }
}

struct Slot<T> {
    output: Cell<Option<T>>,
    waker: Cell<Option<Waker>>,
}

/// An operation that was started.
pub(super) struct Started<T>(Rc<Slot<T>>);

impl<T> Started<T> {
    /// Takes the output, if the operation has ended.
    pub(super) fn take(&self) -> Option<T> {
        self.0.output.take()
    }

    /// Waits for the output.
    pub(super) async fn wait(self) -> T {
        poll_fn(|context| match self.take() {
            Some(output) => Poll::Ready(output),
            None => {
                self.0.waker.set(Some(context.waker().clone()));
                Poll::Pending
            }
        })
        .await
    }
}

/// The buffer of a write, and its result.
type Written = (AlignedBuf, Result<()>);

/// A new table's file, of which one write may still be in flight while the next buffer is filled.
///
/// Such a write returns another buffer at once. Every later operation first waits for the write, and fails if it has
/// failed, so a sync still covers all writes.
#[derive(Clone)]
pub(super) struct WriteBehind<F> {
    file: F,
    /// Without it, there is no memory for a second buffer.
    overlap: Option<Overlap>,
    in_flight: Rc<Cell<Option<Started<Written>>>>,
}

impl<F: File> WriteBehind<F> {
    pub(super) fn new(file: F, overlap: Option<Overlap>) -> WriteBehind<F> {
        WriteBehind { file, overlap, in_flight: Rc::default() }
    }

    /// Waits for the write in flight, if there is one, and returns its buffer.
    async fn settle(&self) -> Result<Option<AlignedBuf>> {
        let Some(write) = self.in_flight.take() else { return Ok(None) };
        let (buf, result) = write.wait().await;
        result.map(|()| Some(buf))
    }

    async fn write_behind(self, offset: u64, buf: AlignedBuf) -> Written {
        let spare = match self.settle().await {
            Ok(spare) => spare,
            Err(error) => return (buf, Err(error)),
        };
        let capacity = buf.capacity();
        // A buffer that is mostly empty ends the table.
        let has_successor = buf.len() >= capacity / 2;
        let write = self.file.write_bulk(offset, buf);
        let Some(overlap) = self.overlap.as_ref().filter(|_| has_successor) else {
            return write.await;
        };
        self.in_flight.set(Some(overlap.start(write)));
        (spare.unwrap_or_else(|| self.file.bulk_buffer(capacity)), Ok(()))
    }

    async fn after_write<T>(self, operation: impl AsyncFnOnce(F) -> Result<T>) -> Result<T> {
        self.settle().await?;
        operation(self.file).await
    }
}

impl<F: File> File for WriteBehind<F> {
    fn alignment(&self) -> usize {
        self.file.alignment()
    }

    fn read_at(
        &self,
        offset: u64,
        len: usize,
    ) -> impl Future<Output = Result<AlignedBuf>> + 'static {
        self.clone().after_write(async move |file| file.read_at(offset, len).await)
    }

    fn bulk_buffer(&self, capacity: usize) -> AlignedBuf {
        self.file.bulk_buffer(capacity)
    }

    fn write_at(
        &self,
        offset: u64,
        buf: AlignedBuf,
        mode: WriteMode,
    ) -> impl Future<Output = Written> + 'static {
        let this = self.clone();
        async move {
            match this.settle().await {
                Ok(_) => this.file.write_at(offset, buf, mode).await,
                Err(error) => (buf, Err(error)),
            }
        }
    }

    fn write_bulk(&self, offset: u64, buf: AlignedBuf) -> impl Future<Output = Written> + 'static {
        self.clone().write_behind(offset, buf)
    }

    fn sync(&self) -> impl Future<Output = Result<()>> + 'static {
        self.clone().after_write(async |file| file.sync().await)
    }

    fn len(&self) -> impl Future<Output = Result<u64>> + 'static {
        self.clone().after_write(async |file| file.len().await)
    }

    fn set_len(&self, len: u64) -> impl Future<Output = Result<()>> + 'static {
        self.clone().after_write(async move |file| file.set_len(len).await)
    }

    fn allocate(&self, len: u64) -> impl Future<Output = Result<()>> + 'static {
        self.clone().after_write(async move |file| file.allocate(len).await)
    }

    fn punch(&self, offset: u64, len: u64) -> impl Future<Output = Result<()>> + 'static {
        self.clone().after_write(async move |file| file.punch(offset, len).await)
    }
}
