//! The body of a PEER_PACK: short messages that share one frame, and so one header and one pair of checksums.
//!
//! | size   | field   | meaning                        |
//! |--------|---------|--------------------------------|
//! | 2      | size    | bytes of the following message |
//! | `size` | message | the body of a PEER_MESSAGE     |
//!
//! Both fields repeat until the body ends.
//!
//! Invariant: a pack is equivalent to its messages in separate frames, in the same order. The layers above never see it.

use crate::wire::frame::FRAME_BODY_MAX;
use crate::wire::peer::{PEER_MESSAGE, PEER_PACK, PeerRefusal};
use crate::wire::slices::{FrameWriter, Head};

/// A longer message gets its own frame: packing would copy it once more, which costs as much as a header.
pub(super) const PACKED_MESSAGE_SIZE_MAX: usize = 2 << 10;
/// Largest pack that is sent. The receiver handles none of its messages before all have arrived.
const PACK_SIZE_MAX: usize = 16 << 10;
const SIZE_FIELD: usize = size_of::<u16>();

const _: () = assert!(SIZE_FIELD + PACKED_MESSAGE_SIZE_MAX <= PACK_SIZE_MAX);
const _: () = assert!(PACK_SIZE_MAX <= FRAME_BODY_MAX);

/// The messages for the next frame. Its memory is reused.
#[derive(Debug, Default)]
pub(super) struct Pack {
    body: Vec<u8>,
    count: usize,
}

impl Pack {
    /// Bytes of the body.
    #[inline]
    pub(super) fn size(&self) -> usize {
        self.body.len()
    }

    #[inline]
    pub(super) fn has_room(&self, message: &[u8]) -> bool {
        self.body.len() + SIZE_FIELD + message.len() <= PACK_SIZE_MAX
    }

    /// Adds a message of at most [`PACKED_MESSAGE_SIZE_MAX`] bytes, for which there is room.
    #[inline]
    pub(super) fn push(&mut self, message: &[u8]) {
        debug_assert!(self.has_room(message));
        let size = u16::try_from(message.len()).expect("only short messages are packed");
        self.body.extend_from_slice(&size.to_le_bytes());
        self.body.extend_from_slice(message);
        self.count += 1;
    }

    /// Appends the messages to `out` as one frame, if there are any. A single message becomes a PEER_MESSAGE.
    pub(super) fn flush(&mut self, writer: &mut FrameWriter, head: Head, out: &mut Vec<u8>) {
        let (opcode, body) = match std::mem::take(&mut self.count) {
            0 => return,
            1 => (PEER_MESSAGE, &self.body[SIZE_FIELD..]),
            _ => (PEER_PACK, &self.body[..]),
        };
        writer.message(out, Head { opcode, ..head }, body.len(), |out| out.extend_from_slice(body));
        self.body.clear();
    }
}

/// Passes the messages of a body to `handler`, in order.
///
/// # Errors
/// [`PeerRefusal::Unexpected`] at the first message that the body does not contain completely.
#[inline]
pub(super) fn unpack(mut body: &[u8], mut handler: impl FnMut(&[u8])) -> Result<(), PeerRefusal> {
    while !body.is_empty() {
        let (size, rest) = body.split_first_chunk().ok_or(PeerRefusal::Unexpected)?;
        let parts = rest.split_at_checked(usize::from(u16::from_le_bytes(*size)));
        let message;
        (message, body) = parts.ok_or(PeerRefusal::Unexpected)?;
        handler(message);
    }
    Ok(())
}
