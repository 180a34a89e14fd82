//! Lists the tokens that this replica has stored since a position in its ring of changed keys. Shards with watches use
//! them to decide which keys to read again. An item is listed by its own token (`Token::for_key`), not that of its group.
//!
//! Invariant: consecutive replies contain the token of every record that has become visible, or report the gap.

use annulus_engine::disk::Disk;
use annulus_engine::log::Lsn;
use annulus_engine::model::{Instant, NamespaceId, Value};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::KeyRingPosition;
use annulus_net::wire::status::Status;

use super::query::{ChangedTokens, Extent};
use super::{Feeds, WAITING_MAX};
use crate::context::Context;
use crate::context::responder::Responder;
use crate::delivery::answer::{Answer, Origin};

/// A request for tokens that has not been answered.
pub(super) struct TokenPoll {
    pub(super) origin: Origin,
    pub(super) namespace: NamespaceId,
    pub(super) after: KeyRingPosition,
    /// Until when it may wait for a token.
    pub(super) until: Instant,
}

/// The requests of a shard that wait.
pub(super) struct TokenPolls {
    waiting: Vec<TokenPoll>,
    /// The position of the log at the last check.
    checked: Lsn,
    /// The time of the next check; `None` if no request waits.
    pub(super) due: Option<Instant>,
}

impl TokenPolls {
    pub(super) fn new() -> TokenPolls {
        TokenPolls { waiting: Vec::new(), checked: Lsn::ZERO, due: None }
    }

    /// Adds a request, which is first checked at the end of this loop iteration.
    pub(super) fn push(&mut self, now: Instant, poll: TokenPoll) {
        let until = if self.waiting.len() < WAITING_MAX { poll.until } else { now };
        self.waiting.push(TokenPoll { until, ..poll });
        self.due = Some(now);
    }
}

impl Feeds {
    /// The first tokens after a position. The namespace is followed from now on.
    pub(crate) fn changed_tokens<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        namespace: NamespaceId,
        after: KeyRingPosition,
    ) -> ChangedTokens {
        let last = self.follow(cx, namespace);
        let last = KeyRingPosition::new(last.ring, last.offset);
        let Some(keys) = cx.store.changed_keys(namespace, after) else {
            return ChangedTokens { end: last, extent: Extent::Lost, tokens: Vec::new() };
        };
        let (mut end, mut tokens) = (after, Vec::new());
        for (token, key, offset) in keys.iter() {
            let token = token.for_key(namespace, key);
            end.offset = offset;
            if tokens.last() != Some(&token) {
                tokens.push(token);
            }
        }
        ChangedTokens { end, extent: if end == last { Extent::All } else { Extent::Part }, tokens }
    }

    /// Answers the requests that have news or no time left. Returns whether there were any.
    #[inline(never)]
    pub(super) fn answer_token_polls<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        clients: &mut impl Responder,
    ) -> bool {
        let (polls, is_draining) = (&mut self.token_polls, self.is_draining);
        let visible = cx.store.visible();
        if std::mem::replace(&mut polls.checked, visible) == visible
            && polls.due.is_none_or(|due| cx.now < due)
            && !is_draining
        {
            return false;
        }
        let is_ready = |it: &mut TokenPoll| {
            is_draining
                || it.until <= cx.now
                || cx.store.key_ring_end(it.namespace) != Some(it.after)
        };
        let ready: Vec<TokenPoll> = polls.waiting.extract_if(.., is_ready).collect();
        polls.due = polls.waiting.iter().map(|it| it.until).min();
        let worked = !ready.is_empty();
        for TokenPoll { origin, namespace, after, .. } in ready {
            let body = self.changed_tokens(cx, namespace, after).encode();
            clients.answer(cx, origin, &Answer::Raw(Status::OK, Value::Whole(&body)));
        }
        worked
    }
}
