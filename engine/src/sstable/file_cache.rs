//! A bounded cache of the descriptors of a shard's tables. On the read path after a miss in the
//! block cache.
//!
//! Invariant: at most `open_max` descriptors are open, including evicted ones that a read still
//! uses. An evicted descriptor gets no new reads and is closed when its last read ends, so every
//! waiting open proceeds, in FIFO order. A task must not hold one [`OpenFile`] while it waits for
//! another.
//!
//! A file is reopened by name. `tables/store.rs` keeps the name for as long as the table has readers.
//! Eviction follows the clock algorithm, so a read of an open file only sets a flag.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::ops::Deref;
use std::path::PathBuf;
use std::rc::{Rc, Weak};
use std::task::{Poll, Waker};

use futures_util::future::LocalBoxFuture;

use crate::disk::{Disk, OpenMode};
use crate::error::Result;

type OpenFn<F> = Box<dyn Fn(PathBuf) -> LocalBoxFuture<'static, Result<F>>>;

/// The descriptors of one shard's tables.
pub(crate) struct FileCache<F> {
    open: OpenFn<F>,
    permits: Rc<Permits>,
    /// The files with a cached descriptor, in the order in which eviction visits them.
    clock: RefCell<BTreeMap<u64, Weak<CachedFile<F>>>>,
    next_position: Cell<u64>,
    /// Opens that are in progress or wait for a permit.
    opening: Cell<usize>,
}

/// The file of a table.
pub(crate) enum TableFile<F> {
    /// Open for the lifetime of the table.
    Owned(F),
    /// Opened on demand.
    Cached(Rc<CachedFile<F>>),
}

/// A file that is opened on demand.
pub(crate) struct CachedFile<F> {
    cache: Rc<FileCache<F>>,
    path: PathBuf,
    descriptor: RefCell<Option<Rc<Descriptor<F>>>>,
    /// Key in the clock while there is a descriptor.
    position: Cell<u64>,
    /// Whether the file was used since eviction last visited it.
    is_referenced: Cell<bool>,
}

/// An open file that counts against the limit.
pub(crate) struct Descriptor<F> {
    // Declared first, so that it is closed before the permit is passed on.
    file: F,
    _permit: Permit,
}

/// Keeps a table's file open. Derefs to the file.
pub(crate) enum OpenFile<'a, F> {
    Owned(&'a F),
    Cached(Rc<Descriptor<F>>),
}

impl<F> FileCache<F> {
    /// A cache of at most `open_max` descriptors, and at least one.
    pub(crate) fn new<D: Disk<File = F>>(disk: &D, open_max: usize) -> Rc<FileCache<F>> {
        let disk = disk.clone();
        let open: OpenFn<F> = Box::new(move |path| {
            let disk = disk.clone();
            Box::pin(async move { disk.open(&path, OpenMode::Write).await })
        });
        Rc::new(FileCache {
            open,
            permits: Rc::new(Permits { count_max: open_max.max(1), ..Permits::default() }),
            clock: RefCell::default(),
            next_position: Cell::new(0),
            opening: Cell::new(0),
        })
    }

    /// The file with this name. It is opened at its first use.
    pub(crate) fn file(self: &Rc<Self>, path: PathBuf) -> TableFile<F> {
        TableFile::Cached(Rc::new(CachedFile {
            cache: Rc::clone(self),
            path,
            descriptor: RefCell::new(None),
            position: Cell::new(0),
            is_referenced: Cell::new(false),
        }))
    }

    /// Puts a file at the end of the clock.
    fn enqueue(&self, file: &Rc<CachedFile<F>>) {
        let position = self.next_position.replace(self.next_position.get() + 1);
        file.position.set(position);
        self.clock.borrow_mut().insert(position, Rc::downgrade(file));
    }

    /// Evicts descriptors until each pending open will get a permit.
    fn evict(&self) {
        while self.clock.borrow().len() + self.opening.get() > self.permits.count_max {
            let Some((_, file)) = self.clock.borrow_mut().pop_first() else { return };
            let file = file.upgrade().expect("a dropped file leaves the clock");
            if file.is_referenced.replace(false) {
                self.enqueue(&file);
            } else {
                file.descriptor.take();
            }
        }
    }
}

impl<F> TableFile<F> {
    /// The open file. Waits only if it has to be opened.
    ///
    /// # Errors
    /// Those of [`Disk::open`]. State: the next call tries again.
    #[inline]
    pub(crate) async fn open(&self) -> Result<OpenFile<'_, F>> {
        match self {
            TableFile::Owned(file) => Ok(OpenFile::Owned(file)),
            TableFile::Cached(file) => match file.cached() {
                Some(descriptor) => Ok(OpenFile::Cached(descriptor)),
                // Boxed, so that it does not enlarge the future of every read.
                None => Box::pin(file.reopen()).await.map(OpenFile::Cached),
            },
        }
    }

    /// The file, unless it belongs to a cache.
    pub(crate) fn owned(&self) -> Option<&F> {
        match self {
            TableFile::Owned(file) => Some(file),
            TableFile::Cached(_) => None,
        }
    }
}

impl<F> CachedFile<F> {
    #[inline]
    fn cached(&self) -> Option<Rc<Descriptor<F>>> {
        let descriptor = self.descriptor.borrow().clone()?;
        self.is_referenced.set(true);
        Some(descriptor)
    }

    async fn reopen(self: &Rc<Self>) -> Result<Rc<Descriptor<F>>> {
        let cache = &*self.cache;
        let pending = PendingOpen::new(&cache.opening);
        cache.evict();
        let permit = cache.permits.acquire().await;
        // Another read may have opened the file during either wait.
        if let Some(descriptor) = self.cached() {
            return Ok(descriptor);
        }
        let file = (cache.open)(self.path.clone()).await?;
        let descriptor = Rc::new(Descriptor { file, _permit: permit });
        drop(pending);
        if let Some(descriptor) = self.cached() {
            return Ok(descriptor);
        }
        self.descriptor.replace(Some(Rc::clone(&descriptor)));
        cache.enqueue(self);
        cache.evict();
        Ok(descriptor)
    }
}

impl<F> Drop for CachedFile<F> {
    fn drop(&mut self) {
        if self.descriptor.get_mut().is_some() {
            self.cache.clock.borrow_mut().remove(&self.position.get());
        }
    }
}

impl<F> Deref for OpenFile<'_, F> {
    type Target = F;

    #[inline]
    fn deref(&self) -> &F {
        match self {
            OpenFile::Owned(file) => file,
            OpenFile::Cached(descriptor) => &descriptor.file,
        }
    }
}

impl<F: fmt::Debug> fmt::Debug for TableFile<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TableFile::Owned(file) => file.fmt(f),
            TableFile::Cached(file) => file.path.fmt(f),
        }
    }
}

/// Counts an open until it ends or its future is dropped.
struct PendingOpen<'a>(&'a Cell<usize>);

impl PendingOpen<'_> {
    fn new(count: &Cell<usize>) -> PendingOpen<'_> {
        count.set(count.get() + 1);
        PendingOpen(count)
    }
}

impl Drop for PendingOpen<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

/// A FIFO semaphore. A released permit goes directly to the first waiter.
#[derive(Default)]
struct Permits {
    count_max: usize,
    taken: Cell<usize>,
    next_ticket: Cell<u64>,
    waiting: RefCell<BTreeMap<u64, Waker>>,
}

/// A permit, or a place in the queue while its ticket is in `waiting`.
struct Permit {
    permits: Rc<Permits>,
    ticket: u64,
}

impl Permits {
    async fn acquire(self: &Rc<Self>) -> Permit {
        let ticket = self.next_ticket.replace(self.next_ticket.get() + 1);
        if self.taken.get() < self.count_max {
            assert!(self.waiting.borrow().is_empty(), "no open waits while a permit is free");
            self.taken.set(self.taken.get() + 1);
        } else {
            self.waiting.borrow_mut().insert(ticket, Waker::noop().clone());
        }
        let permit = Permit { permits: Rc::clone(self), ticket };
        poll_fn(|context| match self.waiting.borrow_mut().get_mut(&ticket) {
            Some(waker) => {
                waker.clone_from(context.waker());
                Poll::Pending
            }
            None => Poll::Ready(()),
        })
        .await;
        permit
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let permits = &self.permits;
        if permits.waiting.borrow_mut().remove(&self.ticket).is_some() {
            return;
        }
        let next = permits.waiting.borrow_mut().pop_first();
        match next {
            Some((_, waker)) => waker.wake(),
            None => permits.taken.set(permits.taken.get() - 1),
        }
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use std::path::Path;

    use futures_util::FutureExt;

    use super::*;
    use crate::sim::{Fault, Op, Rule, SimDisk, SimDiskOptions, SimExecutor, SimFile};

    fn files(count: usize, open_max: usize) -> (SimExecutor, SimDisk, Vec<TableFile<SimFile>>) {
        let executor = SimExecutor::new(1);
        let disk = SimDisk::new(&executor.runtime(), SimDiskOptions::default());
        let cache = FileCache::new(&disk, open_max);
        let file = |number| {
            let path = Path::new("table").join(format!("{number}"));
            disk.write_file(&path, b"table");
            cache.file(path)
        };
        let files = (0..count).map(file).collect();
        (executor, disk, files)
    }

    #[test]
    fn frequently_read_file_stays_open() {
        let (executor, disk, files) = files(50, 4);
        for cold in &files[1..] {
            executor.run(files[0].open()).unwrap();
            executor.run(files[0].open()).unwrap();
            executor.run(cold.open()).unwrap();
        }
        assert_eq!((disk.op_count(), disk.open_files()), (50, 4));
        drop(files);
        assert_eq!(disk.open_files(), 0);
    }

    #[test]
    fn evicted_descriptor_counts_until_its_read_ends() {
        let (executor, disk, files) = files(2, 1);
        let reading = executor.run(files[0].open()).unwrap();
        let mut second = Box::pin(files[1].open());
        assert!((&mut second).now_or_never().is_none());
        // A new read of the evicted file queues behind the waiting one.
        let mut third = Box::pin(files[0].open());
        assert!((&mut third).now_or_never().is_none());
        assert_eq!((disk.op_count(), disk.open_files()), (1, 1));
        drop(reading);
        executor.run(second).unwrap();
        executor.run(third).unwrap();
        assert_eq!((disk.op_count(), disk.open_files()), (3, 1));
    }

    #[test]
    fn cancelled_and_failed_opens_return_their_permits() {
        let (executor, disk, files) = files(3, 1);
        let reading = executor.run(files[0].open()).unwrap();
        assert!(files[1].open().now_or_never().is_none());
        let mut granted = Box::pin(files[2].open());
        assert!((&mut granted).now_or_never().is_none());
        drop(reading);
        drop(granted);
        disk.inject(Rule::nth(Op::Open, 1, Fault::Eio));
        assert!(executor.run(files[1].open()).is_err());
        executor.run(files[1].open()).unwrap();
        assert_eq!(disk.open_files(), 1);
    }
}
