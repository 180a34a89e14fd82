//! The tasks of a shard: its reads from disk, and all other work that outlives a loop iteration.
//!
//! Invariant: each task yields one [`Done`], and a task that wakes itself continues in a later loop
//! iteration. A read from disk allocates nothing: it runs in a slot that keeps the memory of its
//! future and its waker for the next read. Other tasks are boxed.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use annulus_engine::Result;
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Found, PendingRead, Shard};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use futures_util::task::AtomicWaker;

use crate::context::done::KeyQuery;
use crate::context::done::{Done, Reader, Task};
use crate::context::{TASKS_MAX, TaskOwner};

/// Slots that are kept while no read is in progress.
const IDLE_SLOTS_MAX: usize = 256;

/// All tasks of one shard.
pub(crate) struct Tasks<D: Disk, R: Runtime> {
    others: FuturesUnordered<OwnedTask>,
    /// Each of those with [`TaskOwner::Peer`] has a clone.
    of_peers: Rc<()>,
    slots: Vec<Slot<D, R>>,
    free: Vec<usize>,
    /// Slots to poll in this loop iteration.
    runnable: VecDeque<usize>,
    woken: Arc<WokenSlots>,
    /// Each [`ReadWait`] has a clone.
    read_waits: Rc<()>,
    /// Counts the reads that have ended in a slot.
    pub(crate) reads_done: u64,
}

/// Counts a task as waiting in the read stage of admission control, until it is dropped. A task holds one if, and only
/// if, its time is recorded for that stage. The stage's throughput does not predict when any other task ends.
#[derive(Debug)]
pub(crate) struct ReadWait {
    _count: Rc<()>,
}

impl<D: Disk, R: Runtime> Tasks<D, R> {
    pub(crate) fn new() -> Tasks<D, R> {
        let bits = [const { AtomicU64::new(0) }; TASKS_MAX / 64];
        Tasks {
            others: FuturesUnordered::new(),
            of_peers: Rc::default(),
            slots: Vec::new(),
            free: Vec::new(),
            runnable: VecDeque::new(),
            woken: Arc::new(WokenSlots { bits, event_loop: AtomicWaker::new() }),
            read_waits: Rc::default(),
            reads_done: 0,
        }
    }

    /// Number of unfinished tasks, reads included.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.others.len() + self.slots.len() - self.free.len()
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Number of tasks that wait in the read stage.
    #[inline]
    pub(crate) fn read_waits(&self) -> usize {
        Rc::strong_count(&self.read_waits) - 1
    }

    /// For a task that begins to wait in the read stage.
    #[inline]
    pub(crate) fn begin_read_wait(&self) -> ReadWait {
        ReadWait { _count: Rc::clone(&self.read_waits) }
    }

    pub(crate) fn push(&self, owner: TaskOwner, task: Task) {
        let _peer = matches!(owner, TaskOwner::Peer).then(|| Rc::clone(&self.of_peers));
        self.others.push(OwnedTask { task, _peer });
    }

    /// Whether any task has [`TaskOwner::Client`].
    pub(crate) fn serves_clients(&self) -> bool {
        let mut readers = self.slots.iter().filter_map(|it| it.reader.as_ref());
        self.others.len() >= Rc::strong_count(&self.of_peers)
            || readers.any(|(reader, _)| {
                !matches!(
                    reader,
                    Reader::Peer { .. } | Reader::Proposer(KeyQuery { from: Some(_), .. })
                )
            })
    }

    /// Adds a read from disk.
    pub(crate) fn read(
        &mut self,
        shard: &Shard<D, R>,
        read: Box<PendingRead<D::File>>,
        reader: Reader,
    ) {
        let shard = shard.clone();
        if self.free.is_empty() {
            if self.slots.len() == TASKS_MAX {
                // A coordinator's own read is not refused at the limit.
                let task = async { Done::Read(reader, finish(shard, read).await) };
                return self.push(TaskOwner::Client, Box::pin(task));
            }
            let (index, woken) = (self.slots.len(), Arc::clone(&self.woken));
            self.slots.push(Slot {
                future: Box::new(Reusable { start: finish::<D, R>, future: Box::pin(None) }),
                waker: Waker::from(Arc::new(SlotWaker { woken, index })),
                reader: None,
            });
            self.free.push(index);
        }
        let index = self.free.pop().expect("a slot is free or was added");
        let wait = matches!(reader, Reader::Client { .. }).then(|| self.begin_read_wait());
        let slot = &mut self.slots[index];
        assert!(slot.reader.replace((reader, wait)).is_none(), "a free slot has no read");
        slot.future.start(shard, read);
        self.runnable.push_back(index);
    }

    /// Makes the reads that were woken runnable. Called once per loop iteration; `waker` requests
    /// the next iteration.
    pub(crate) fn collect_woken(&mut self, waker: &Waker) {
        self.woken.event_loop.register(waker);
        for (word, bits) in self.woken.bits[..self.slots.len().div_ceil(64)].iter().enumerate() {
            let mut bits = bits.swap(0, Ordering::AcqRel);
            while bits != 0 {
                self.runnable.push_back(word * 64 + bits.trailing_zeros() as usize);
                bits &= bits - 1;
            }
        }
    }

    /// Polls runnable tasks until one of them finishes.
    pub(crate) fn next_done(&mut self, waker: &Waker) -> Option<Done> {
        while let Some(index) = self.runnable.pop_front() {
            // A late wake-up may name a slot that is free or gone.
            let Some(slot) = self.slots.get_mut(index).filter(|it| it.reader.is_some()) else {
                continue;
            };
            if let Poll::Ready(found) = slot.future.poll(&mut Context::from_waker(&slot.waker)) {
                self.free.push(index);
                self.reads_done += 1;
                return slot.reader.take().map(|(reader, _)| Done::Read(reader, found));
            }
        }
        if self.slots.len() > IDLE_SLOTS_MAX && self.free.len() == self.slots.len() {
            self.slots.truncate(IDLE_SLOTS_MAX);
            self.free.retain(|index| *index < IDLE_SLOTS_MAX);
        }
        match self.others.poll_next_unpin(&mut Context::from_waker(waker)) {
            Poll::Ready(done) => done,
            Poll::Pending => None,
        }
    }
}

async fn finish<D: Disk, R: Runtime>(
    shard: Shard<D, R>,
    read: Box<PendingRead<D::File>>,
) -> Result<Found> {
    read.finish(&shard).await
}

struct OwnedTask {
    task: Task,
    _peer: Option<Rc<()>>,
}

impl Future for OwnedTask {
    type Output = Done;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Done> {
        self.task.as_mut().poll(context)
    }
}

struct Slot<D: Disk, R: Runtime> {
    future: Box<dyn ReadFuture<D, R>>,
    waker: Waker,
    /// `None` while the slot is free.
    reader: Option<(Reader, Option<ReadWait>)>,
}

/// Hides the type of the future of [`finish`], which has no name.
trait ReadFuture<D: Disk, R: Runtime> {
    fn start(&mut self, shard: Shard<D, R>, read: Box<PendingRead<D::File>>);
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<Found>>;
}

/// A function that creates futures, and the memory for one of them.
struct Reusable<S, F> {
    start: S,
    future: Pin<Box<Option<F>>>,
}

impl<D: Disk, R: Runtime, S, F> ReadFuture<D, R> for Reusable<S, F>
where
    S: Fn(Shard<D, R>, Box<PendingRead<D::File>>) -> F,
    F: Future<Output = Result<Found>>,
{
    fn start(&mut self, shard: Shard<D, R>, read: Box<PendingRead<D::File>>) {
        self.future.set(Some((self.start)(shard, read)));
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<Found>> {
        self.future.as_mut().as_pin_mut().expect("the read was started").poll(context)
    }
}

/// One bit for each slot that was woken.
struct WokenSlots {
    bits: [AtomicU64; TASKS_MAX / 64],
    event_loop: AtomicWaker,
}

struct SlotWaker {
    woken: Arc<WokenSlots>,
    index: usize,
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.woken.bits[self.index / 64].fetch_or(1 << (self.index % 64), Ordering::AcqRel);
        self.woken.event_loop.wake();
    }
}
