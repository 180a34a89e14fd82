//! Watches one linearizable key: a GET, and then one WATCH after the other.
//!
//! Invariant: each state is a linearizable read that began after the previous one had ended, so states never go back,
//! whichever nodes serve them.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use annulus_wire::fields::Version;
use futures_core::Stream;

use super::persistent::NEVER;
use super::types::{Read, ReadOptions, Result};
use super::waiter::{Waiter, cannot_wait};
use super::{BlockingNamespace, Client, Namespace, PageStream, block_on};

/// The least time between two requests that find no change.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// The states of a key as a [`Stream`], which ends only after an error. Dropping a `next()` future loses nothing.
#[must_use = "a stream does nothing unless it is polled"]
pub struct Watch(PageStream<KeyWatcher, Read>);

/// The states of a key as an iterator, which ends only after an error.
#[must_use = "an iterator does nothing unless it is consumed"]
pub struct BlockingWatch(Watch);

impl Namespace {
    /// The present state of a linearizable key, and then its state after each write, delete or expiry. A state without
    /// values means that the key is absent. If the key changes faster than you read, states are skipped.
    ///
    /// The watch waits through failovers and outages. It fails if a node refuses it, the login is rejected, or the client
    /// is closed. Nodes of earlier releases, and nodes with too many watches, are polled about twice per second.
    pub fn watch(&self, key: &[u8]) -> Watch {
        Watch(PageStream::new(KeyWatcher::new(self, key), |mut watcher| {
            Box::pin(async move {
                let state = watcher.next().await;
                (watcher, state.map(|state| Some(vec![state])))
            })
        }))
    }
}

impl BlockingNamespace {
    /// As [`Namespace::watch`].
    pub fn watch(&self, key: &[u8]) -> BlockingWatch {
        BlockingWatch(self.namespace.watch(key))
    }
}

impl Watch {
    /// Waits for the next state. Unlike the stream, it tries again if it is called after an error.
    ///
    /// # Errors
    /// See [`Namespace::watch`].
    pub async fn next_state(&mut self) -> Result<Read> {
        loop {
            match std::future::poll_fn(|context| Pin::new(&mut self.0).poll_next(context)).await {
                Some(state) => return state,
                None => self.0.resume(),
            }
        }
    }
}

impl Stream for Watch {
    type Item = Result<Read>;

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Read>>> {
        Pin::new(&mut self.0).poll_next(context)
    }
}

impl Iterator for BlockingWatch {
    type Item = Result<Read>;

    fn next(&mut self) -> Option<Result<Read>> {
        block_on(std::future::poll_fn(|context| Pin::new(&mut self.0).poll_next(context)))
    }
}

struct KeyWatcher {
    namespace: Namespace,
    key: Vec<u8>,
    /// The version of the last state, which is zero for an absent key.
    last: Option<Version>,
    waiter: Waiter,
}

impl KeyWatcher {
    fn new(namespace: &Namespace, key: &[u8]) -> KeyWatcher {
        // A stream that is no longer polled must not hold back the writes of its key.
        let (namespace, waiter) = (namespace.unordered(), Waiter::new(namespace, key));
        KeyWatcher { namespace, key: key.to_vec(), last: None, waiter }
    }

    async fn next(&mut self) -> Result<Read> {
        let client = self.namespace.client.local()?.into_owned();
        client.while_open(self.repeat_requests(&client)).await
    }

    async fn repeat_requests(&mut self, client: &Client) -> Result<Read> {
        let (timer, mut pause_ms) = (&client.pool.timer, 50);
        loop {
            let next_request = timer.clock.after(REQUEST_INTERVAL);
            match self.read(client).await {
                Ok(read) => {
                    let version = read.values.first().map(|it| it.version).unwrap_or_default();
                    // An unchanged reply may lack its value.
                    if self.last.replace(version) != Some(version) {
                        return Ok(read);
                    }
                    pause_ms = 50;
                    let _ = timer.wait_until(next_request).await;
                }
                Err(error) => {
                    client.pause(client.tolerate(error)?, 0..pause_ms).await;
                    pause_ms = (2 * pause_ms).min(1000);
                }
            }
        }
    }

    async fn read(&mut self, client: &Client) -> Result<Read> {
        self.namespace.require_linearizable(client, "watch", client.deadline(None)).await?;
        if let Some(last) = self.last {
            match self.waiter.watch(client, Some(last).filter(|it| !it.is_none()), NEVER).await {
                Err(error) if cannot_wait(&error) => client.pause(Duration::ZERO, 250..750).await,
                result => return result,
            }
        }
        self.namespace.read(&self.key, &ReadOptions::default()).await
    }
}
