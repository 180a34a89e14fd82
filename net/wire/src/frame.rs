//! The frame header: 24 bytes before every body, in both directions.
//!
//! Invariant: the header's checksum covers the position of the frame in the stream as well as its
//! bytes, so a lost, duplicated or moved frame fails like a flipped bit; and the header is checked
//! by itself, so the body's size is valid before the body has arrived. The body's checksum is in
//! the header and covered by it.

use annulus_model::crc;

use super::codec::Malformed;
use super::status::Status;

/// Size of the header of a frame, in bytes.
pub const HEADER_SIZE: usize = 24;
/// Largest body of one frame, in bytes. Longer messages are cut into slices.
pub const FRAME_BODY_MAX: usize = 32 << 10;
/// Size of the fields before the data of a slice: total size and offset, 4 bytes each.
pub const SLICE_HEADER_SIZE: usize = 8;
/// Largest piece of a message in one slice, in bytes.
pub const SLICE_SIZE: usize = FRAME_BODY_MAX - SLICE_HEADER_SIZE;
/// Set in the opcode of every reply.
pub const REPLY: u8 = 0x80;

/// Flags of a frame. Bits without a name must be zero.
pub mod flag {
    /// The body is a slice of a longer message.
    pub const SLICE: u8 = 1 << 0;
    /// Reply: the client's partition map is old; another HELLO returns the new one.
    pub const OLD_MAP: u8 = 1 << 1;
    /// The body is compressed with LZ4. Reserved: refused until the feature exists.
    pub const COMPRESSED: u8 = 1 << 2;
    /// Reply: the key is hot; the client should coalesce its concurrent reads.
    pub const HOT: u8 = 1 << 3;
    /// Request: the time in the header is a deadline in the server's clock (`deadline.rs`).
    pub const ABSOLUTE: u8 = 1 << 4;
    /// Request: an earlier attempt of the same call is unanswered, so a quota has been charged already.
    pub const HEDGED: u8 = 1 << 5;
    /// The flags that this version understands.
    pub const KNOWN: u8 = SLICE | OLD_MAP | HOT | ABSOLUTE | HEDGED;
}

/// Opcode of what a server tells by itself, as one frame with the request id 0, to clients with the feature GROWTH.
/// They may ignore it.
pub const EVENT: u8 = 0xfe;

/// Type of a request. A reply carries its request's opcode with [`REPLY`] set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Opcode {
    /// First message of a connection: versions, features, limits, the partition map.
    Hello = 1,
    /// Liveness check. The reply repeats the body.
    Ping = 2,
    /// Read a key.
    Get = 3,
    /// Write a key.
    Put = 4,
    /// Delete a key.
    Delete = 5,
    /// Several of the three above, each with its own result.
    Batch = 6,
    /// Records of a token range, page by page.
    Scan = 7,
    /// Counters, as JSON.
    Stats = 8,
    /// A named command with JSON both ways.
    Admin = 9,
    /// The records above a cursor of a change feed.
    Changes = 12,
    /// Server to client only, request id 0: the connection is closed, with the reason.
    Close = 0x7f,
}

impl Opcode {
    /// The opcode with this number, ignoring the reply bit.
    #[inline]
    #[must_use]
    pub fn from_u8(byte: u8) -> Option<Opcode> {
        Some(match byte & !REPLY {
            1 => Opcode::Hello,
            2 => Opcode::Ping,
            3 => Opcode::Get,
            4 => Opcode::Put,
            5 => Opcode::Delete,
            6 => Opcode::Batch,
            7 => Opcode::Scan,
            8 => Opcode::Stats,
            9 => Opcode::Admin,
            12 => Opcode::Changes,
            0x7f => Opcode::Close,
            _ => return None,
        })
    }

    /// The number of a request.
    #[inline]
    #[must_use]
    pub fn request(self) -> u8 {
        self as u8
    }

    /// The number of a reply.
    #[inline]
    #[must_use]
    pub fn reply(self) -> u8 {
        self as u8 | REPLY
    }
}

/// Header of a frame.
///
/// | offset | size | field           | meaning                                                            |
/// |--------|------|-----------------|--------------------------------------------------------------------|
/// | 0      | 4    | body_size       | bytes after this header, at most 32 KiB                            |
/// | 4      | 4    | request_id      | chosen by the client, unique among its unanswered ones             |
/// | 8      | 4    | time_or_window  | request: microseconds left, 0 = server's default; reply: requests the client may have unanswered |
/// | 12     | 2    | code            | request: hint of the client's map; reply: [`Status`]               |
/// | 14     | 1    | opcode          | [`Opcode`], with [`REPLY`] set in replies                          |
/// | 15     | 1    | flags           | [`flag`]                                                           |
/// | 16     | 4    | body_checksum   | CRC32C of the body; 0 when it is empty                             |
/// | 20     | 4    | header_checksum | CRC32C of these 24 bytes, with the low 32 bits of the frame's stream position in this field's place |
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct FrameHeader {
    /// Bytes of the body that follows.
    pub body_size: u32,
    /// Id of the request that this frame carries or answers.
    pub request_id: u32,
    /// Request: microseconds left until its deadline, 0 for the server's default, or an
    /// [absolute](flag::ABSOLUTE) deadline. Reply: how many
    /// requests the client may have unanswered on this connection.
    pub time_or_window: u32,
    /// Request: the hint of the partition map that the client has (`map_hint` of `hello.rs`).
    /// Reply: [`Status`].
    pub code: u16,
    /// See [`Opcode`].
    pub opcode: u8,
    /// See [`flag`].
    pub flags: u8,
    /// CRC32C of the body.
    pub body_checksum: u32,
}

impl FrameHeader {
    /// The header's bytes for a frame that starts at `position` of its stream.
    #[inline]
    #[must_use]
    pub fn encode(&self, position: u64) -> [u8; HEADER_SIZE] {
        let mut words = [
            u64::from(self.body_size) | u64::from(self.request_id) << 32,
            u64::from(self.time_or_window)
                | u64::from(self.code) << 32
                | u64::from(self.opcode) << 48
                | u64::from(self.flags) << 56,
            u64::from(self.body_checksum),
        ];
        words[2] |= u64::from(checksum(words, position)) << 32;
        let mut bytes = [0; HEADER_SIZE];
        for (part, word) in bytes.as_chunks_mut().0.iter_mut().zip(words) {
            *part = word.to_le_bytes();
        }
        bytes
    }

    /// Checks and reads the header of the frame that starts at `position` of its stream.
    ///
    /// # Errors
    /// [`FrameError`]: the rest of the stream cannot be trusted; the connection must be closed.
    #[inline(always)]
    pub fn decode(bytes: &[u8; HEADER_SIZE], position: u64) -> Result<FrameHeader, FrameError> {
        let four = |at: usize| {
            u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
        };
        let word = |at: usize| u64::from_le_bytes(bytes.as_chunks().0[at]);
        if checksum([word(0), word(1), four(16).into()], position) != four(20) {
            return Err(FrameError::HeaderChecksum);
        }
        let header = FrameHeader {
            body_size: four(0),
            request_id: four(4),
            time_or_window: four(8),
            code: u16::from_le_bytes([bytes[12], bytes[13]]),
            opcode: bytes[14],
            flags: bytes[15],
            body_checksum: four(16),
        };
        if header.body_size as usize > FRAME_BODY_MAX {
            return Err(FrameError::BodyTooBig);
        }
        if header.flags & !flag::KNOWN != 0 {
            return Err(FrameError::UnknownFlags);
        }
        Ok(header)
    }

    /// The status of a reply.
    #[inline]
    #[must_use]
    pub fn status(&self) -> Status {
        Status(self.code)
    }

    /// Whether the body is a slice of a longer message.
    #[inline]
    #[must_use]
    pub fn is_slice(&self) -> bool {
        self.flags & flag::SLICE != 0
    }

    /// Size of the frame, header and body, in bytes.
    #[inline]
    #[must_use]
    pub fn frame_size(&self) -> usize {
        HEADER_SIZE + self.body_size as usize
    }
}

/// The checksum of a header whose last four bytes are zero. The position takes their place, so that the sum is over
/// three whole words.
#[inline]
fn checksum([first, second, third]: [u64; 3], position: u64) -> u32 {
    crc::of_header([first, second, third | position << 32])
}

/// The stream of frames is corrupt: the rest cannot be trusted, the connection is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The header, or its position in the stream, does not match its checksum.
    #[error("frame header checksum mismatch")]
    HeaderChecksum,
    /// The body does not match its checksum.
    #[error("frame body checksum mismatch")]
    BodyChecksum,
    /// The header announces more than a frame may hold.
    #[error("frame body is larger than the limit")]
    BodyTooBig,
    /// The header has flags that this version does not know.
    #[error("frame has unknown flags")]
    UnknownFlags,
    /// A slice does not match the slices before it, or its message's announced size.
    #[error("slice does not continue its message")]
    BadSlice,
    /// A request where a reply is expected, or the reverse.
    #[error("frame sent in the wrong direction")]
    WrongDirection,
    /// The first frame is not a HELLO.
    #[error("the first frame must be HELLO")]
    NoHello,
    /// The HELLO is malformed, or of another protocol.
    #[error("the HELLO is malformed")]
    BadHello,
}

impl From<Malformed> for FrameError {
    fn from(_: Malformed) -> FrameError {
        FrameError::BadSlice
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn header() -> FrameHeader {
        FrameHeader {
            body_size: 36,
            request_id: 7,
            time_or_window: 1_000_000,
            code: 0x12,
            opcode: Opcode::Get.request(),
            flags: 0,
            body_checksum: 0xdead_beef,
        }
    }

    proptest! {
        #[test]
        fn header_round_trips(body_size in 0..=FRAME_BODY_MAX, request_id: u32, time: u32, code: u16,
                               opcode: u8, flags: u8, body_checksum: u32, position: u64) {
            let body_size = u32::try_from(body_size).unwrap();
            let header = FrameHeader { body_size, request_id, time_or_window: time, code, opcode,
                flags: flags & flag::KNOWN, body_checksum };
            prop_assert_eq!(FrameHeader::decode(&header.encode(position), position), Ok(header));
        }

        #[test]
        fn flipped_bit_is_detected(bit in 0usize..HEADER_SIZE * 8) {
            let mut bytes = header().encode(99);
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(FrameHeader::decode(&bytes, 99), Err(FrameError::HeaderChecksum));
        }

        #[test]
        fn frame_at_the_wrong_position_is_detected(a: u32, b: u32) {
            prop_assume!(a != b);
            let bytes = header().encode(u64::from(a));
            prop_assert_eq!(FrameHeader::decode(&bytes, u64::from(b)), Err(FrameError::HeaderChecksum));
        }
    }

    #[test]
    fn limits_apply_despite_a_valid_checksum() {
        let large = FrameHeader { body_size: 1 + (32 << 10), ..header() };
        assert_eq!(FrameHeader::decode(&large.encode(0), 0), Err(FrameError::BodyTooBig));
        let strange = FrameHeader { flags: flag::COMPRESSED, ..header() };
        assert_eq!(FrameHeader::decode(&strange.encode(0), 0), Err(FrameError::UnknownFlags));
    }

    #[test]
    fn checksum_matches_the_specification() {
        assert_eq!(crc32c::crc32c(b"123456789"), 0xe306_9283);
        assert_eq!(crc32c::crc32c(b""), 0);
        // By hand: the position takes the place of the checksum.
        let bytes = header().encode(0x1_0000_0007);
        let mut by_hand = bytes;
        by_hand[20..].copy_from_slice(&7u32.to_le_bytes());
        assert_eq!(bytes[20..], crc32c::crc32c(&by_hand).to_le_bytes());
    }

    #[test]
    fn opcodes_round_trip() {
        for byte in 0..=u8::MAX {
            if let Some(opcode) = Opcode::from_u8(byte) {
                assert_eq!(opcode.request(), byte & !REPLY);
                assert_eq!(opcode.reply(), byte | REPLY);
            }
        }
    }
}
