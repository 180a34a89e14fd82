//! A local, current copy of the keys under a prefix: what an application sees. `mirror/contents.rs` holds the keys and the
//! undelivered changes, and `mirror/follower.rs` feeds them on a thread of the client.
//!
//! Invariants: an application receives a mirror only once its first copy is complete. The mirror stops when its last
//! handle or stream is dropped. A forked process never waits for its mutex.

mod contents;
mod follower;

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll};
use std::time::Duration;

use annulus_wire::status::Status;
use futures_core::Stream;

use self::contents::{ConsumerId, Contents};
pub use self::contents::{MirrorChange, MirrorEntry};
use self::follower::Shared;
use super::persistent::NEVER;
use super::types::{Error, Result};
use super::{BlockingNamespace, Namespace, block_on};

/// Options of [`Namespace::mirror_with`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct MirrorOptions {
    /// How long to wait for the first copy. `None`, the default, waits through any outage.
    pub timeout: Option<Duration>,
    /// See [`MirrorOptions::allow_missing_nodes`].
    pub allows_missing_nodes: bool,
}

impl MirrorOptions {
    /// These options with a [`timeout`](MirrorOptions::timeout).
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> MirrorOptions {
        MirrorOptions { timeout: Some(timeout), ..self }
    }

    /// Counts the mirror as current without the writes that only a crashed or unreachable node may have. Otherwise the
    /// first copy and the [staleness](Mirror::staleness) of an `lww` namespace wait for that node. A linearizable
    /// namespace needs only a majority from format version 6, and no such option.
    #[must_use]
    pub fn allow_missing_nodes(self) -> MirrorOptions {
        MirrorOptions { allows_missing_nodes: true, ..self }
    }
}

/// A local copy of the keys under a prefix, which a thread of the client keeps current. Cheap to clone.
///
/// It removes expired keys, and continues through outages. After a truncation or an expired cursor, it serves the old
/// keys until a new copy is complete, whose versions may be lower. Changes of different keys can arrive in any order, so
/// the mirror can show a combination of values that the namespace never had.
///
/// In a forked process, the mirror has ended with an [error](Mirror::error). Its lookups there panic if the fork has
/// interrupted an update.
#[derive(Clone)]
pub struct Mirror(Arc<Handle>);

/// The changes of a [`Mirror`] as a [`Stream`]. Dropping a `next()` future loses nothing.
#[must_use = "a stream does nothing unless it is polled"]
pub struct MirrorChanges {
    mirror: Mirror,
    /// `None` if the stream was created in a forked process.
    consumer: Option<ConsumerId>,
    has_ended: bool,
}

/// The changes of a [`Mirror`] as an iterator.
#[must_use = "an iterator does nothing unless it is consumed"]
pub struct BlockingMirrorChanges(MirrorChanges);

/// The application's share of a mirror.
struct Handle(Arc<Shared>);

impl Namespace {
    /// Copies the keys that begin with `prefix`, and keeps the copy current in the background. The namespace needs a
    /// [change feed](Namespace::changes). With ordered items, the prefix applies to the group.
    ///
    /// The call returns when the mirror contains every write that was acknowledged before it, and no key that is known to
    /// have expired. It waits through outages.
    ///
    /// # Errors
    /// A refusal such as [`Status::NO_FEED`], a rejected login, or a closed client.
    pub async fn mirror(&self, prefix: &[u8]) -> Result<Mirror> {
        self.mirror_with(prefix, &MirrorOptions::default()).await
    }

    /// As [`Namespace::mirror`], with options.
    ///
    /// # Errors
    /// As [`Namespace::mirror`], and [`Error::NotStarted`] after the timeout.
    pub async fn mirror_with(&self, prefix: &[u8], options: &MirrorOptions) -> Result<Mirror> {
        let client = self.client.local()?;
        let limit = options.timeout.map_or(NEVER, |timeout| client.deadline(Some(timeout)));
        let (shared, ready) = Shared::start(self, &client, prefix, options)?;
        let mirror = Mirror(Arc::new(Handle(shared)));
        let ready = async { Ok(client.within(limit, ready).await) };
        client.while_open(ready).await?.unwrap_or_else(|| {
            let cause =
                mirror.error().map_or("see `annulus status`".to_owned(), |it| it.to_string());
            let message = format!("the mirror's first copy was not complete in time: {cause}");
            Err(Error::not_started(Status::UNAVAILABLE, message))
        })?;
        Ok(mirror)
    }
}

impl BlockingNamespace {
    /// As [`Namespace::mirror`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn mirror(&self, prefix: &[u8]) -> Result<Mirror> {
        block_on(self.namespace.mirror(prefix))
    }

    /// As [`Namespace::mirror_with`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn mirror_with(&self, prefix: &[u8], options: &MirrorOptions) -> Result<Mirror> {
        block_on(self.namespace.mirror_with(prefix, options))
    }
}

impl Mirror {
    /// The entry of a key. With ordered items, pass its [`item_key`](crate::item_key).
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<MirrorEntry> {
        self.contents().entries().get(key).cloned()
    }

    /// All keys with their entries. The values are shared, not copied.
    #[must_use]
    pub fn snapshot(&self) -> BTreeMap<Vec<u8>, MirrorEntry> {
        self.contents().entries().clone()
    }

    /// The number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.contents().entries().len()
    }

    /// Whether there is no key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// One change for each present key, and then the later changes, except renewals of a TTL with the same value.
    ///
    /// The changes of one key are in order, but those of different keys can arrive in any order. A slow consumer does not
    /// delay the mirror: it receives one change for each key that has changed meanwhile. The stream ends when the mirror
    /// is closed, or after the [error](Mirror::error) that has ended the mirror.
    pub fn changes(&self) -> MirrorChanges {
        let consumer = self.is_inherited().is_none().then(|| self.contents().add_consumer());
        MirrorChanges { mirror: self.clone(), consumer, has_ended: false }
    }

    /// As [`Mirror::changes`], for blocking code.
    pub fn blocking_changes(&self) -> BlockingMirrorChanges {
        BlockingMirrorChanges(self.changes())
    }

    /// How old the mirror may be: it contains every write that was acknowledged earlier than this. The result is about
    /// 1 to 2 s on a healthy cluster, although changes arrive sooner. It grows during an outage or a new copy.
    #[must_use]
    pub fn staleness(&self) -> Duration {
        let contents = self.contents();
        Duration::from_nanos(contents.staleness_nanos(self.shared().clock.both()))
    }

    /// The error that has ended the mirror, or else the last temporary one since it has made progress. A refusal, a
    /// rejected login or a closed client ends a mirror. Its lookups then keep the last state.
    #[must_use]
    pub fn error(&self) -> Option<Error> {
        self.is_inherited().or_else(|| self.contents().error())
    }

    /// Stops the mirror and its clones, and ends their streams. Lookups keep the last state.
    pub fn close(&self) {
        self.shared().stop(None);
    }

    fn shared(&self) -> &Shared {
        &self.0.0
    }

    fn is_inherited(&self) -> Option<Error> {
        let what = "the mirror belongs to the parent process; create another one after a fork";
        (!self.shared().process.is_current()).then(|| Error::bad_request(what))
    }

    fn contents(&self) -> MutexGuard<'_, Contents> {
        let Shared { process, contents, .. } = self.shared();
        process
            .lock_for_drop(contents)
            .expect("the process was forked during an update of the mirror")
    }
}

impl fmt::Debug for Mirror {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mirror").field("error", &self.error()).finish_non_exhaustive()
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.stop(None);
    }
}

impl MirrorChanges {
    /// Waits for the next change; `None` at the end.
    pub async fn next_change(&mut self) -> Option<Result<MirrorChange>> {
        std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl Stream for MirrorChanges {
    type Item = Result<MirrorChange>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = match (self.mirror.is_inherited(), self.consumer) {
            _ if self.has_ended => None,
            (None, Some(id)) => std::task::ready!(self.mirror.contents().poll_change(id, context)),
            (inherited, _) => inherited.map(Err),
        };
        self.has_ended = !matches!(next, Some(Ok(_)));
        Poll::Ready(next)
    }
}

impl Drop for MirrorChanges {
    fn drop(&mut self) {
        if let (None, Some(id)) = (self.mirror.is_inherited(), self.consumer) {
            self.mirror.contents().remove_consumer(id);
        }
    }
}

impl Iterator for BlockingMirrorChanges {
    type Item = Result<MirrorChange>;

    fn next(&mut self) -> Option<Result<MirrorChange>> {
        block_on(self.0.next_change())
    }
}
