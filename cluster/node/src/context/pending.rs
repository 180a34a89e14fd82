//! The replies that a service of this shard awaits to its own requests.
//!
//! Invariant: each request yields one reply. A request that is dropped unsent yields `UNAVAILABLE` without a body.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use annulus_net::wire::status::Status;
use futures_channel::oneshot;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};

use crate::delivery::answer::Origin;

/// Unanswered requests, each identified by a `T`. Dropping the set abandons them.
pub(crate) struct PendingReplies<T>(FuturesUnordered<Tagged<T>>);

/// The reply to the request with this tag.
pub(crate) struct TaggedReply<T> {
    pub(crate) tag: T,
    pub(crate) status: Status,
    pub(crate) body: Vec<u8>,
}

impl<T> Default for PendingReplies<T> {
    fn default() -> PendingReplies<T> {
        PendingReplies(FuturesUnordered::new())
    }
}

impl<T: Unpin> PendingReplies<T> {
    /// Returns the origin of a new request.
    pub(crate) fn add(&mut self, tag: T) -> Origin {
        let (sender, receiver) = oneshot::channel();
        self.0.push(Tagged { tag: Some(tag), receiver });
        Origin::Task(sender)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// A reply that has arrived. If there is none, the next one wakes `waker`.
    #[inline]
    pub(crate) fn take(&mut self, waker: &Waker) -> Option<TaggedReply<T>> {
        if self.0.is_empty() {
            return None;
        }
        match self.0.poll_next_unpin(&mut Context::from_waker(waker)) {
            Poll::Ready(reply) => reply,
            Poll::Pending => None,
        }
    }
}

struct Tagged<T> {
    tag: Option<T>,
    receiver: oneshot::Receiver<(Status, Vec<u8>)>,
}

impl<T: Unpin> Future for Tagged<T> {
    type Output = TaggedReply<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<TaggedReply<T>> {
        self.receiver.poll_unpin(context).map(|reply| {
            let (status, body) = reply.unwrap_or((Status::UNAVAILABLE, Vec::new()));
            TaggedReply { tag: self.tag.take().expect("a future ends once"), status, body }
        })
    }
}
