//! Watches one linearizable key: a GET, and then one WATCH after the other.
//!
//! Invariant: each state is a linearizable read that began after the previous one had ended, so states never go back,
//! whichever nodes serve them.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use annulus_model::{Instant, OriginId};
use annulus_wire::fields::{OperationFlags, Version};
use annulus_wire::internal::{Watch as WatchRequest, WatchKind};
use annulus_wire::request::Outgoing;
use annulus_wire::status::Status;
use futures_core::Stream;

use super::health::Kind;
use super::identity::Follower;
use super::persistent::NEVER;
use super::race::RequestSpec;
use super::target::read_of;
use super::types::{Error, Read, ReadOptions, Result};
use super::{BlockingNamespace, Client, Namespace, PageStream, block_on};
use crate::hedging::Subject;

/// How long a node may hold a request, in milliseconds. An abandoned watch occupies it for as long.
const WAIT_MS: u32 = 30_000;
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
    /// is closed. Nodes of earlier releases are polled about twice per second.
    pub fn watch(&self, key: &[u8]) -> Watch {
        Watch(PageStream::new(KeyWatcher::new(self, key, "watch"), |mut watcher| {
            Box::pin(async move {
                let state = watcher.next(NEVER).await;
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

pub(super) struct KeyWatcher {
    namespace: Namespace,
    key: Vec<u8>,
    /// The name of the application's call, for errors.
    call: &'static str,
    /// The version of the last state, which is zero for an absent key.
    last: Option<Version>,
    failed_node: Option<OriginId>,
}

impl KeyWatcher {
    pub(super) fn new(namespace: &Namespace, key: &[u8], call: &'static str) -> KeyWatcher {
        // A stream that is no longer polled must not hold back the writes of its key.
        let namespace = namespace.unordered();
        KeyWatcher { namespace, key: key.to_vec(), call, last: None, failed_node: None }
    }

    /// The next state. Once `limit` has passed, it also returns an unchanged state or a temporary error.
    pub(super) async fn next(&mut self, limit: Instant) -> Result<Read> {
        let client = self.namespace.client.local()?.into_owned();
        client.while_open(self.repeat_requests(&client, limit)).await
    }

    async fn repeat_requests(&mut self, client: &Client, limit: Instant) -> Result<Read> {
        let (timer, mut pause_ms) = (&client.pool.timer, 50);
        loop {
            let next_request = timer.clock.after(REQUEST_INTERVAL);
            match self.read(client, limit).await {
                Ok(read) => {
                    let version = read.values.first().map(|it| it.version).unwrap_or_default();
                    if self.last.replace(version) != Some(version) || timer.clock.now() >= limit {
                        return Ok(read);
                    }
                    pause_ms = 50;
                    let _ = timer.wait_until(next_request.min(limit)).await;
                }
                Err(error) => {
                    client.pause(client.tolerate(error, limit)?, 0..pause_ms, limit).await;
                    pause_ms = (2 * pause_ms).min(1000);
                }
            }
        }
    }

    async fn read(&mut self, client: &Client, limit: Instant) -> Result<Read> {
        self.namespace.require_linearizable(client, self.call, client.deadline(None)).await?;
        if self.last.is_some() {
            match self.wait_for_change(client, limit).await {
                Err(Error::Refused { status: Status::UNSUPPORTED, .. }) => {
                    client.pause(Duration::ZERO, 250..750, limit).await;
                }
                result => return result,
            }
        }
        self.namespace.read(&self.key, &ReadOptions::default()).await
    }

    async fn wait_for_change(&mut self, client: &Client, limit: Instant) -> Result<Read> {
        let KeyWatcher { namespace, key, last, failed_node, .. } = self;
        let left_ms = limit.nanos_since(client.pool.timer.clock.now()).div_ceil(1_000_000);
        let wait_ms = u32::try_from(left_ms).unwrap_or(WAIT_MS).min(WAIT_MS);
        let deadline = client.deadline(None).after_nanos(u64::from(wait_ms) * 1_000_000);
        namespace.connect_after_fork(client, deadline).await?;
        let mut follower = Follower::new(&namespace.identity, client, deadline);
        let (flags, version) = (OperationFlags::default(), last.filter(|it| !it.is_none()));
        loop {
            let (id, token) = (namespace.id(), namespace.token(key, flags)?);
            let body = WatchRequest {
                token,
                namespace: id,
                key,
                flags,
                version,
                wait_ms,
                kind: WatchKind::Plain,
            }
            .to_vec();
            let (token, request) = (Some(token), &Outgoing::Changes(&body));
            let spec =
                RequestSpec { token, request, subject: Subject::Query, kind: Kind::Long, deadline };
            match client.attempt_watch(&spec, failed_node).await {
                Ok(answer) => return read_of(&answer.body),
                Err(error) if follower.should_resend(id, &error).await => {}
                Err(error) => return Err(namespace.explain(error)),
            }
        }
    }
}
