//! Keeps a mirror current: reads a full copy on the side, switches to it, and follows the feed from there. After a status
//! that begins with `CURSOR_`, it starts again.
//!
//! Invariant: the application sees only complete copies, and no change after the mirror has ended.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use annulus_model::Timestamp;
use annulus_wire::hello::Mode;
use annulus_wire::status::Status;
use futures_channel::oneshot;

use super::MirrorOptions;
use super::contents::Contents;
use crate::client::changes::{ChangeBatch, ChangeFeed, ChangesOptions};
use crate::client::fork::Process;
use crate::client::latch::Latch;
use crate::client::link::Flush;
use crate::client::threads::{contain_panic, lock};
use crate::client::timer::Clock;
use crate::client::types::{Error, Result};
use crate::client::{Client, Cursor, Namespace};

/// What a mirror shares with its task.
pub(super) struct Shared {
    pub(super) contents: Mutex<Contents>,
    pub(super) process: Process,
    pub(super) clock: Clock,
    stopped: Latch,
}

struct Follower {
    shared: Arc<Shared>,
    namespace: Namespace,
    options: ChangesOptions,
    /// Receives the end of the first copy.
    caller: Option<oneshot::Sender<Result<()>>>,
    /// The timestamp up to which the current copy is complete.
    complete_to: Timestamp,
}

impl Shared {
    /// `client` must be [local](Client::local).
    pub(super) fn start(
        namespace: &Namespace,
        client: &Client,
        prefix: &[u8],
        options: &MirrorOptions,
    ) -> Result<(Arc<Shared>, oneshot::Receiver<Result<()>>)> {
        let shared = Arc::new(Shared {
            contents: Mutex::default(),
            process: client.pool.process,
            clock: client.pool.timer.clock,
            stopped: Latch::default(),
        });
        let mut of_feed = ChangesOptions::default().with_prefix(prefix);
        of_feed.allows_missing_nodes = options.allows_missing_nodes;
        let (caller, ready) = oneshot::channel();
        let own = Client { flush: Flush::Writer, ..client.clone() };
        let follower = Follower {
            shared: Arc::clone(&shared),
            namespace: Namespace { client: own, ..namespace.unordered() },
            options: of_feed,
            caller: Some(caller),
            complete_to: Timestamp::ZERO,
        };
        client.pool.mirror_tasks.spawn(follower.run())?;
        Ok((shared, ready))
    }

    /// Ends the mirror, unless it has ended or belongs to another process.
    pub(super) fn stop(&self, error: Option<Error>) {
        if self.process.is_current() {
            self.update(|contents| contents.end(error));
            self.stopped.set();
        }
    }

    fn update(&self, change: impl FnOnce(&mut Contents)) {
        let mut contents = lock(&self.contents);
        if !contents.has_ended() {
            change(&mut contents);
        }
        let wakers = contents.take_wakers();
        drop(contents);
        wakers.into_iter().for_each(|waker| _ = contain_panic(|| waker.wake()));
    }
}

impl Follower {
    async fn run(mut self) {
        let (shared, client) = (Arc::clone(&self.shared), self.namespace.client.clone());
        let following = client.while_open(self.repeat_copies());
        if let Some(Err(error)) = shared.stopped.interrupt(following).await {
            shared.stop(Some(error.clone()));
            // A caller that is gone has stopped the mirror.
            let _ = self.caller.map(|caller| caller.send(Err(error)));
        }
    }

    async fn repeat_copies(&mut self) -> Result<Infallible> {
        loop {
            let mut feed = ChangeFeed::for_mirror(&self.namespace, self.options.clone());
            let Err(error) = self.copy_and_follow(&mut feed).await;
            match error {
                Error::Refused {
                    status: Status::CURSOR_TOO_OLD | Status::CURSOR_OTHER_NAMESPACE,
                    ..
                } => {}
                // Otherwise the client cannot connect to the cluster that now runs at its addresses.
                Error::Refused { status: Status::CURSOR_OTHER_CLUSTER, .. } if feed.has_reply() => {
                }
                _ => return Err(error),
            }
            self.shared.update(|contents| contents.set_error(Some(error)));
            self.namespace.client.pause(Duration::ZERO, 50..150).await;
        }
    }

    async fn copy_and_follow(&mut self, feed: &mut ChangeFeed) -> Result<Infallible> {
        let (mut copy, mut cursor) = (Contents::default(), None);
        while !feed.has_ended() {
            let batch = self.step(feed).await?;
            batch.records.into_iter().for_each(|record| copy.apply(record));
            cursor = batch.cursor.or(cursor);
        }
        self.complete_to = Timestamp::ZERO;
        self.publish(feed, cursor, |contents| contents.replace(copy));
        let _ = self.caller.take().map(|caller| caller.send(Ok(())));
        feed.continue_following();
        loop {
            let ChangeBatch { records, cursor } = self.step(feed).await?;
            self.publish(feed, cursor, |it| {
                records.into_iter().for_each(|record| it.apply(record))
            });
        }
    }

    /// The next batch, which may be empty. Records a temporary failure instead of returning it.
    async fn step(&self, feed: &mut ChangeFeed) -> Result<ChangeBatch> {
        yield_now().await;
        let (batch, failure) = match feed.step().await {
            Ok(batch) => (batch, feed.failure()),
            Err(error) => {
                self.namespace.client.tolerate(error.clone())?;
                (ChangeBatch::default(), Some(error))
            }
        };
        if failure.is_some() || !batch.records.is_empty() {
            self.shared.update(|contents| contents.set_error(failure));
        }
        Ok(batch)
    }

    /// Applies changes together with the cursor that covers them.
    fn publish(
        &mut self,
        feed: &ChangeFeed,
        cursor: Option<Cursor>,
        change: impl FnOnce(&mut Contents),
    ) {
        // Without either, only the missing nodes have some of the writes below the reach.
        let trusts_reach =
            self.options.allows_missing_nodes || self.namespace.mode() == Mode::Linearizable;
        let complete_to = cursor.map(|it| if trusts_reach { it.reach() } else { it.timestamp() });
        let risen = complete_to.filter(|it| *it > self.complete_to);
        self.complete_to = risen.unwrap_or(self.complete_to);
        let now = self.shared.clock.both();
        let server_us = self.namespace.client.pool.lock().hedger.server_time_us(now.monotonic);
        self.shared.update(|contents| {
            change(contents);
            if let Some(timestamp) = risen {
                let age_us = server_us.saturating_sub(timestamp.wall().0);
                contents.note_current(now, age_us.saturating_mul(1000));
                contents.set_error(feed.failure());
            }
        });
    }
}

/// Lets the client's other mirrors run, also while the replies of this one are always ready.
async fn yield_now() {
    let mut has_yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
