//! The WATCH requests of one call: a watch that waits for a change of its key, or a lock that waits for its turn.
//!
//! Invariants: all requests of a call in one process have the same `waiter`. CANCEL goes to the connection of the last
//! request, because it ends a request only on that shard.

use annulus_model::Instant;
use annulus_wire::fields::{OperationFlags, Version};
use annulus_wire::internal::{Watch, WatchKind};
use annulus_wire::request::Outgoing;
use annulus_wire::status::Status;
use futures_channel::oneshot;

use super::choice::Need;
use super::fork::Process;
use super::health::Kind;
use super::identity::Follower;
use super::link::{Flush, Outcome};
use super::pool::system_random;
use super::race::{RequestSpec, WatchRoute};
use super::slots::Pooled as _;
use super::target::read_of;
use super::types::{Error, Read, Result};
use super::{Client, Namespace};
use crate::hedging::Subject;

/// How long a node may hold the request of a watch, in milliseconds.
const WATCH_WAIT_MS: u32 = 30_000;

/// Dropping it cancels an unanswered request.
pub(super) struct Waiter {
    namespace: Namespace,
    key: Vec<u8>,
    /// The `waiter` of its requests, and the process that has drawn it.
    id: Option<(u64, Process)>,
    route: WatchRoute,
}

/// Whether a call must poll, or do without the queue, after this error of a WATCH.
pub(super) fn cannot_wait(error: &Error) -> bool {
    matches!(
        error,
        Error::Refused { status: Status::UNSUPPORTED, .. }
            | Error::NotStarted { status: Status::BUSY, .. }
    )
}

/// Each `client` must be the [local](Client::local) one of the namespace.
impl Waiter {
    pub(super) fn new(namespace: &Namespace, key: &[u8]) -> Waiter {
        let (namespace, key) = (namespace.clone(), key.to_vec());
        Waiter { namespace, key, id: None, route: WatchRoute::default() }
    }

    /// Waits until the key differs from `version`, but at most until `limit`. An unchanged value may be empty.
    pub(super) async fn watch(
        &mut self,
        client: &Client,
        version: Option<Version>,
        limit: Instant,
    ) -> Result<Read> {
        let kind = match client.pool.is_coordinating() {
            true => WatchKind::Change { waiter: self.id()? },
            false => WatchKind::Plain,
        };
        let wait_ms = wait_ms(client, limit).min(WATCH_WAIT_MS);
        read_of(&self.send(client, kind, version, wait_ms).await?)
    }

    /// Waits in the queue of a lock, but at most until `limit`. Returns whether the call has its turn.
    pub(super) async fn queue(
        &mut self,
        client: &Client,
        version: Option<Version>,
        waited_us: u64,
        limit: Instant,
    ) -> Result<bool> {
        let kind = WatchKind::Queue { waiter: self.id()?, waited_us };
        Ok(self.send(client, kind, version, wait_ms(client, limit)).await? == Watch::TURN)
    }

    /// Sends one CANCEL, if the call has sent a request with a `waiter`. If that fails, the wait ends by itself.
    pub(super) fn cancel(&mut self) -> Option<oneshot::Receiver<Outcome>> {
        let (waiter, _) = self.id.take().filter(|(_, process)| process.is_current())?;
        let client = self.namespace.client.local().ok()?;
        let request = self.request(WatchKind::Cancel { waiter }, None, 0).ok()?;
        let link = self.route.link.upgrade().filter(|it| it.is_usable()).or_else(|| {
            client.pool.choose(Some(request.token), Kind::Long, &[], Need::Best).map(|it| it.link)
        });
        let (link, body) = (link.filter(|it| it.is_coordinating())?, request.to_vec());
        link.send(client.deadline(None), 0, &Outgoing::Changes(&body), Flush::Writer).ok()
    }

    fn id(&mut self) -> Result<u64> {
        if let Some((id, _)) = self.id.filter(|(_, process)| process.is_current()) {
            return Ok(id);
        }
        // A forked process must neither end its parent's request nor use its connection.
        self.route = WatchRoute::default();
        Ok(self.id.insert((system_random()?, Process::current())).0)
    }

    fn request(
        &self,
        kind: WatchKind,
        version: Option<Version>,
        wait_ms: u32,
    ) -> Result<Watch<'_>> {
        let (namespace, key, flags) = (self.namespace.id(), &self.key, OperationFlags::default());
        let token = self.namespace.token(key, flags)?;
        Ok(Watch { token, namespace, key, flags, version, wait_ms, kind })
    }

    async fn send(
        &mut self,
        client: &Client,
        kind: WatchKind,
        version: Option<Version>,
        wait_ms: u32,
    ) -> Result<Vec<u8>> {
        let deadline = client.deadline(None).after_nanos(u64::from(wait_ms) * 1_000_000);
        self.namespace.connect_after_fork(client, deadline).await?;
        let mut follower = Follower::new(&self.namespace.identity, client, deadline);
        loop {
            let watch = self.request(kind, version, wait_ms)?;
            let (id, token, body) = (watch.namespace, Some(watch.token), watch.to_vec());
            let request = &Outgoing::Changes(&body);
            let spec =
                RequestSpec { token, request, subject: Subject::Query, kind: Kind::Long, deadline };
            match client.attempt_watch(&spec, &mut self.route).await {
                Ok(answer) => return Ok(answer.body),
                Err(error) if follower.should_resend(id, &error).await => {}
                Err(error) => return Err(self.namespace.explain(error)),
            }
        }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if self.route.is_unanswered {
            self.cancel();
        }
    }
}

fn wait_ms(client: &Client, limit: Instant) -> u32 {
    let left_ms = limit.nanos_since(client.pool.timer.clock.now()).div_ceil(1_000_000);
    u32::try_from(left_ms).unwrap_or(u32::MAX).min(Watch::WAIT_MS_MAX)
}
