//! Runs the futures that must continue while the application polls nothing: the renewals and releases of locks.
//!
//! Invariant: a client has at most one such thread. It starts with the first future, and ends with the client.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Wake, Waker};

use super::threads::{self, contain_panic, lock};

#[derive(Default)]
pub(super) struct Background(Mutex<Option<mpsc::Sender<Arc<Task>>>>);

/// Its wakers own it.
struct Task {
    work: Mutex<Option<Pin<Box<dyn Future<Output = ()> + Send>>>>,
    ready: mpsc::Sender<Arc<Task>>,
}

impl Background {
    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
        let ready = match &mut *lock(&self.0) {
            Some(ready) => ready.clone(),
            unstarted @ None => {
                let (ready, tasks) = mpsc::channel();
                threads::start("annulus-locks", move || tasks.into_iter().for_each(Task::poll))?;
                unstarted.insert(ready).clone()
            }
        };
        Arc::new(Task { work: Mutex::new(Some(Box::pin(work))), ready }).wake();
        Ok(())
    }
}

impl Task {
    fn poll(self: Arc<Self>) {
        let waker = Waker::from(Arc::clone(&self));
        lock(&self.work).take_if(|work| {
            contain_panic(|| work.as_mut().poll(&mut Context::from_waker(&waker)))
                .is_none_or(|polled| polled.is_ready())
        });
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        let _ = self.ready.send(Arc::clone(&self));
    }
}
