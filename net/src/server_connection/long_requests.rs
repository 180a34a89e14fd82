//! Long requests that are still arriving: since when, and for which key.
//!
//! Invariant: a long request has its position among the requests of its connection from its first
//! slice on, though others are complete before it. Later ones on the same key wait for it: see
//! [`super::Replies`].

use annulus_engine::model::{Instant, Token};

use crate::wire::decoder::Frame;
use crate::wire::frame::{Opcode, SLICE_HEADER_SIZE};
use crate::wire::operation::token_of_head;
use crate::wire::request::DecodeContext;

/// The keys whose operations wait for a long request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Keys {
    One(Token),
    /// A batch, whose keys are not known before it is complete; or a first slice without the whole key.
    Any,
    None,
}

#[derive(Debug)]
struct LongRequest {
    id: u32,
    since: Instant,
    /// How many had begun before it.
    number: u64,
    keys: Keys,
}

/// The long requests of one connection.
#[derive(Debug, Default)]
pub(super) struct LongRequests {
    arriving: Vec<LongRequest>,
    begun: u64,
}

impl LongRequests {
    /// The first slice of a request has arrived, and others follow.
    pub(super) fn begin(&mut self, frame: &Frame<'_>, now: Instant, context: &DecodeContext) {
        let head = frame.body.get(SLICE_HEADER_SIZE..).unwrap_or_default();
        let keys = match Opcode::from_u8(frame.header.opcode) {
            Some(Opcode::Get | Opcode::Put | Opcode::Delete) => {
                token_of_head(head, context).map_or(Keys::Any, Keys::One)
            }
            Some(Opcode::Batch) => Keys::Any,
            _ => Keys::None,
        };
        let (id, number) = (frame.header.request_id, self.begun);
        self.arriving.push(LongRequest { id, since: now, number, keys });
        self.begun += 1;
    }

    /// The request is complete, or was refused. Returns when it began and how many had begun before
    /// it, if it was arriving.
    pub(super) fn end(&mut self, id: u32) -> Option<(Instant, u64)> {
        let index = self.arriving.iter().position(|long| long.id == id)?;
        let long = self.arriving.swap_remove(index);
        Some((long.since, long.number))
    }

    /// How many have begun.
    #[inline]
    pub(super) fn begun(&self) -> u64 {
        self.begun
    }

    /// When the oldest request that is still arriving began.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.arriving.iter().map(|long| long.since).min()
    }

    /// Whether one of the first `before` is still arriving and may be on this key.
    #[inline]
    pub(super) fn is_before(&self, before: u64, token: Token) -> bool {
        self.arriving.iter().any(|long| {
            let concerns = match long.keys {
                Keys::One(other) => other == token,
                Keys::Any => true,
                Keys::None => false,
            };
            concerns && long.number < before
        })
    }
}
