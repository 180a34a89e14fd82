//! Runs the futures that must continue while the application polls nothing: those of locks, or of mirrors.
//!
//! Invariant: each kind of work has at most one thread. It starts with the first future, and ends with the client.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::pin::Pin;
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Wake, Waker};

use futures_channel::oneshot;

use super::threads::{self, contain_panic, lock, push_waiter};
use super::types::{Error, Result};

pub(super) struct Background {
    thread_name: &'static str,
    ready: Mutex<Option<mpsc::Sender<Arc<Task>>>>,
    unfinished: Arc<Mutex<Unfinished>>,
}

#[derive(Default)]
struct Unfinished {
    count: usize,
    /// Dropped when the count reaches zero.
    waiting: Vec<oneshot::Sender<()>>,
}

/// Its wakers own it.
struct Task {
    work: Mutex<Option<Pin<Box<dyn Future<Output = ()> + Send>>>>,
    ready: mpsc::Sender<Arc<Task>>,
    unfinished: Arc<Mutex<Unfinished>>,
}

impl Background {
    pub(super) fn new(thread_name: &'static str) -> Background {
        Background { thread_name, ready: Mutex::default(), unfinished: Arc::default() }
    }

    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) -> Result<()> {
        let ready = match &mut *lock(&self.ready) {
            Some(ready) => ready.clone(),
            unstarted @ None => {
                let (ready, tasks) = mpsc::channel();
                threads::start(self.thread_name, move || tasks.into_iter().for_each(Task::poll))
                    .map_err(|error| Error::Unreachable { what: error.to_string() })?;
                unstarted.insert(ready).clone()
            }
        };
        let unfinished = Arc::clone(&self.unfinished);
        lock(&unfinished).count += 1;
        Arc::new(Task { work: Mutex::new(Some(Box::pin(work))), ready, unfinished }).wake();
        Ok(())
    }

    /// Is cancelled when all futures have ended and were dropped.
    pub(super) fn idle(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        if let Unfinished { count: 1.., waiting } = &mut *lock(&self.unfinished) {
            push_waiter(waiting, sender);
        }
        receiver
    }
}

impl Task {
    fn poll(self: Arc<Self>) {
        let waker = Waker::from(Arc::clone(&self));
        let ended = lock(&self.work).take_if(|work| {
            contain_panic(|| work.as_mut().poll(&mut Context::from_waker(&waker)))
                .is_none_or(|polled| polled.is_ready())
        });
        let Some(work) = ended else { return };
        contain_panic(|| drop(work));
        let mut unfinished = lock(&self.unfinished);
        unfinished.count -= 1;
        let waiting = (unfinished.count == 0).then(|| std::mem::take(&mut unfinished.waiting));
        drop(unfinished);
        contain_panic(|| drop(waiting));
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        let _ = self.ready.send(Arc::clone(&self));
    }
}
