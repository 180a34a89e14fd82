//! Messages to other nodes, which leave at the end of the loop iteration.
//!
//! Invariant: they leave in the order in which they were added. All are in one buffer, whose memory is reused,
//! so a message allocates nothing.

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::message::{PeerMessage, envelope};
use annulus_engine::model::WallMicros;

use crate::peers::links::Lane;

/// Most buffer bytes that are kept for the next loop iteration.
const BUFFER_KEPT: usize = 1 << 20;

struct Envelope {
    to: PeerShard,
    lane: Lane,
    /// Where it ends in the buffer.
    end: usize,
}

/// The encoded messages that this loop iteration has produced for other nodes.
#[derive(Default)]
pub(crate) struct Outbox {
    /// Before each message one byte for the mark of `annulus_cluster::message::envelope`.
    buffer: Vec<u8>,
    envelopes: Vec<Envelope>,
}

impl Outbox {
    /// Adds a message for a shard of another node.
    #[inline]
    pub(crate) fn post(&mut self, to: PeerShard, lane: Lane, message: &PeerMessage<'_>) {
        self.post_with(to, lane, |buffer| message.encode(buffer));
    }

    /// Adds an encoded message.
    #[inline]
    pub(crate) fn post_bytes(&mut self, to: PeerShard, lane: Lane, bytes: &[u8]) {
        self.post_with(to, lane, |buffer| buffer.extend_from_slice(bytes));
    }

    /// Adds the read that `write` appends to the buffer, behind the version of its basis.
    #[inline]
    pub(crate) fn post_read(
        &mut self,
        to: PeerShard,
        basis: Option<u128>,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        self.post_with(to, Lane::Foreground, |buffer| {
            if let Some(basis) = basis {
                envelope::put_basis(buffer, basis);
            }
            write(buffer);
        });
    }

    /// Adds the promise that `write` appends to the buffer, behind the clock of this node.
    #[inline]
    pub(crate) fn post_promise(
        &mut self,
        to: PeerShard,
        clock: Option<WallMicros>,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        self.post_with(to, Lane::Foreground, |buffer| {
            if let Some(clock) = clock {
                envelope::put_clock(buffer, clock);
            }
            write(buffer);
        });
    }

    /// Adds the message that `write` appends to the buffer.
    pub(crate) fn post_with(
        &mut self,
        to: PeerShard,
        lane: Lane,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        self.buffer.push(0);
        write(&mut self.buffer);
        self.envelopes.push(Envelope { to, lane, end: self.buffer.len() });
    }

    /// Drops the messages of the background lane.
    pub(crate) fn drop_background(&mut self) {
        let all = std::mem::take(self);
        let mut begin = 0;
        for Envelope { to, lane, end } in all.envelopes {
            if lane == Lane::Foreground {
                self.post_bytes(to, lane, &all.buffer[begin + 1..end]);
            }
            begin = end;
        }
    }

    /// Passes all messages to `send`, each behind the mark if there is one. Returns whether there were any.
    pub(crate) fn send(
        &mut self,
        mark: Option<u8>,
        mut send: impl FnMut(PeerShard, Lane, &[u8]),
    ) -> bool {
        let any = !self.envelopes.is_empty();
        let mut begin = 0;
        for Envelope { to, lane, end } in self.envelopes.drain(..) {
            let message = &mut self.buffer[begin..end];
            match mark {
                Some(mark) => {
                    message[0] = mark;
                    send(to, lane, message);
                }
                None => send(to, lane, &message[1..]),
            }
            begin = end;
        }
        assert_eq!(begin, self.buffer.len(), "every byte belongs to a message that was sent");
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_KEPT);
        any
    }
}

#[cfg(test)]
mod tests {
    use annulus_cluster::NodeId;

    use super::*;

    fn sent(outbox: &mut Outbox, mark: Option<u8>) -> Vec<(u32, Lane, Vec<u8>)> {
        let mut sent = Vec::new();
        outbox.send(mark, |to, lane, bytes| sent.push((to.node.0, lane, bytes.to_vec())));
        sent
    }

    #[test]
    fn messages_are_sent_once_in_order_after_the_mark() {
        let mut outbox = Outbox::default();
        let to = |node| PeerShard { node: NodeId(node), shard: 0 };
        for mark in [None, Some(0x81)] {
            outbox.post_bytes(to(1), Lane::Foreground, b"one");
            outbox.post_bytes(to(2), Lane::Background, b"");
            outbox.post_bytes(to(3), Lane::Foreground, b"three");
            let marked = |bytes: &[u8]| mark.into_iter().chain(bytes.iter().copied()).collect();
            let expected = [
                (1, Lane::Foreground, marked(b"one")),
                (2, Lane::Background, marked(b"")),
                (3, Lane::Foreground, marked(b"three")),
            ];
            assert_eq!(sent(&mut outbox, mark), expected);
            assert_eq!(sent(&mut outbox, mark), []);
        }
    }

    #[test]
    fn only_the_background_lane_is_dropped() {
        let mut outbox = Outbox::default();
        let to = PeerShard { node: NodeId(1), shard: 0 };
        for (lane, bytes) in [
            (Lane::Background, "old"),
            (Lane::Foreground, "first"),
            (Lane::Background, "older"),
            (Lane::Foreground, "second"),
        ] {
            outbox.post_bytes(to, lane, bytes.as_bytes());
        }
        outbox.drop_background();
        let left = sent(&mut outbox, None);
        let texts: Vec<&[u8]> = left.iter().map(|(.., bytes)| &bytes[..]).collect();
        assert_eq!(texts, [b"first".as_slice(), b"second"]);
    }
}
