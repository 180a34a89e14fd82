//! `FrameDecoder`: bytes in, complete and checked frames out. First step of the read path.
//!
//! Invariant: the frames do not depend on how the bytes are split. A frame that is complete in the
//! given bytes is borrowed from them (no copy); only a frame cut off by the end of the bytes is
//! gathered in `partial`, which never holds more than one frame (24 bytes + 32 KiB).

use annulus_model::crc;

use super::frame::{FRAME_BODY_MAX, FrameError, FrameHeader, HEADER_SIZE};

/// A complete frame with valid checksums.
#[derive(Clone, Copy, Debug)]
pub struct Frame<'a> {
    /// The header.
    pub header: FrameHeader,
    /// The body, `header.body_size` bytes.
    pub body: &'a [u8],
    /// Header and body as received.
    pub raw: &'a [u8],
}

/// Splits one direction of a connection into frames.
#[derive(Debug)]
pub struct FrameDecoder {
    /// Stream position of the next frame: bytes of all frames taken before it.
    position: u64,
    /// The beginning of a frame that has not arrived in full.
    partial: Vec<u8>,
    /// `partial` is a frame that was handed out; it is cleared at the next call.
    handed_out: bool,
    /// Largest body accepted, in bytes; at most [`FRAME_BODY_MAX`].
    body_size_max: usize,
}

impl Default for FrameDecoder {
    #[inline]
    fn default() -> FrameDecoder {
        FrameDecoder {
            position: 0,
            partial: Vec::new(),
            handed_out: false,
            body_size_max: FRAME_BODY_MAX,
        }
    }
}

/// Capacity that an empty `partial` may keep, so that idle connections stay small.
const PARTIAL_KEPT: usize = 512;

impl FrameDecoder {
    /// A decoder at the start of a stream.
    #[must_use]
    pub fn new() -> FrameDecoder {
        FrameDecoder::default()
    }

    /// Changes the largest body accepted, for frames whose header has not been read yet.
    pub fn set_body_size_max(&mut self, bytes: usize) {
        self.body_size_max = bytes.min(FRAME_BODY_MAX);
    }

    /// Takes the next complete frame from `input`, and advances `input` past it. `None`: all bytes
    /// are consumed, and kept if they begin a frame.
    ///
    /// # Errors
    /// [`FrameError`]: the stream is corrupt; the decoder must not be used again.
    #[inline(always)]
    pub fn next<'a, 'i: 'a>(
        &'a mut self,
        input: &mut &'i [u8],
    ) -> Result<Option<Frame<'a>>, FrameError> {
        if self.handed_out {
            self.handed_out = false;
            self.partial.clear();
            self.partial.shrink_to(PARTIAL_KEPT);
        }
        let is_gathered = !self.partial.is_empty();
        if is_gathered && !self.complete_partial(input)? {
            return Ok(None);
        }
        let bytes = if is_gathered { &self.partial[..] } else { *input };
        let Some(head) = bytes.first_chunk::<HEADER_SIZE>() else {
            if !input.is_empty() {
                self.fill(input, HEADER_SIZE);
            }
            return Ok(None);
        };
        let header = self.header(head)?;
        let size = header.frame_size();
        let raw = if is_gathered {
            self.handed_out = true;
            &self.partial[..]
        } else if let Some(raw) = input.split_off(..size) {
            raw
        } else {
            self.fill(input, size);
            return Ok(None);
        };
        self.position = self.position.wrapping_add(size as u64);
        Ok(Some(checked(header, raw)?))
    }

    /// Whether a frame has begun but is incomplete.
    #[inline]
    #[must_use]
    pub fn is_inside_frame(&self) -> bool {
        !self.partial.is_empty() && !self.handed_out
    }

    /// Bytes of memory held for an unfinished frame.
    #[inline]
    #[must_use]
    pub fn memory(&self) -> usize {
        self.partial.capacity()
    }

    /// Stream position of the next frame.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Continues the stream at another position, which both ends have agreed on. Only between frames.
    pub fn set_position(&mut self, position: u64) {
        debug_assert!(!self.is_inside_frame(), "a frame has been checked already");
        self.position = position;
    }

    #[inline(always)]
    fn header(&self, head: &[u8; HEADER_SIZE]) -> Result<FrameHeader, FrameError> {
        let header = FrameHeader::decode(head, self.position)?;
        if header.body_size as usize > self.body_size_max {
            return Err(FrameError::BodyTooBig);
        }
        Ok(header)
    }

    /// Continues the frame in `partial`, taking no more bytes than it needs. Returns whether it is complete.
    #[cold]
    fn complete_partial(&mut self, input: &mut &[u8]) -> Result<bool, FrameError> {
        self.fill(input, HEADER_SIZE);
        let Some(head) = self.partial.first_chunk::<HEADER_SIZE>() else {
            return Ok(false);
        };
        // Checked again with each piece that arrives, so that a corrupt header is refused before its body has arrived.
        let size = self.header(head)?.frame_size();
        self.fill(input, size);
        Ok(self.partial.len() == size)
    }

    /// Moves bytes from the input until `partial` has `size` of them.
    #[cold]
    fn fill(&mut self, input: &mut &[u8], size: usize) {
        let len = self.partial.len();
        let (head, rest) = input.split_at(size.saturating_sub(len).min(input.len()));
        if len + head.len() > self.partial.capacity() {
            // The rest of the frame usually fits too. A header alone does not get the memory that it announces.
            self.partial.reserve_exact(size.min(2 * (len + head.len())) - len);
        }
        self.partial.extend_from_slice(head);
        *input = rest;
    }
}

/// The frame, if its body matches its checksum.
#[inline(always)]
fn checked(header: FrameHeader, raw: &[u8]) -> Result<Frame<'_>, FrameError> {
    let body = &raw[HEADER_SIZE..];
    if crc::of(body) != header.body_checksum {
        return Err(FrameError::BodyChecksum);
    }
    Ok(Frame { header, body, raw })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn stream(bodies: &[Vec<u8>]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (index, body) in bodies.iter().enumerate() {
            let header = FrameHeader {
                body_size: u32::try_from(body.len()).unwrap(),
                request_id: u32::try_from(index).unwrap(),
                body_checksum: crc32c::crc32c(body),
                opcode: 2,
                ..FrameHeader::default()
            };
            let position = bytes.len() as u64;
            bytes.extend_from_slice(&header.encode(position));
            bytes.extend_from_slice(body);
        }
        bytes
    }

    fn take_all(decoder: &mut FrameDecoder, mut input: &[u8], frames: &mut Vec<(u32, Vec<u8>)>) {
        while let Some(frame) = decoder.next(&mut input).unwrap() {
            assert_eq!(frame.raw.len(), frame.header.frame_size());
            frames.push((frame.header.request_id, frame.body.to_vec()));
        }
        assert!(input.is_empty());
    }

    proptest! {
        #[test]
        fn frames_parse_identically_at_any_split(
            bodies in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..80), 1..6),
            cuts in prop::collection::vec(0usize..600, 0..10),
        ) {
            let bytes = stream(&bodies);
            let mut whole = Vec::new();
            take_all(&mut FrameDecoder::new(), &bytes, &mut whole);
            prop_assert_eq!(whole.len(), bodies.len());

            let mut cuts: Vec<usize> = cuts.into_iter().map(|cut| cut.min(bytes.len())).collect();
            cuts.sort_unstable();
            let (mut pieces, mut decoder, mut start) = (Vec::new(), FrameDecoder::new(), 0);
            for cut in cuts.into_iter().chain([bytes.len()]) {
                take_all(&mut decoder, &bytes[start..cut], &mut pieces);
                start = cut;
            }
            prop_assert!(!decoder.is_inside_frame());
            prop_assert_eq!(pieces, whole);
        }

        #[test]
        fn random_bytes_never_panic_or_buffer_more_than_a_frame(
            pieces in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 0..20)
        ) {
            let mut decoder = FrameDecoder::new();
            'pieces: for piece in &pieces {
                let mut input = &piece[..];
                loop {
                    match decoder.next(&mut input) {
                        Ok(Some(_)) => {}
                        Ok(None) => break,
                        Err(_) => break 'pieces,
                    }
                }
            }
            prop_assert!(decoder.memory() <= 2 * (HEADER_SIZE + FRAME_BODY_MAX));
        }

        #[test]
        fn flipped_bit_in_a_stream_is_detected(bit in 0usize..(24 + 9) * 8) {
            let mut bytes = stream(&[b"nine byte".to_vec()]);
            bytes[bit / 8] ^= 1 << (bit % 8);
            let mut input = &bytes[..];
            prop_assert!(FrameDecoder::new().next(&mut input).is_err());
        }
    }

    #[test]
    fn frames_decode_one_byte_at_a_time() {
        let bytes = stream(&[b"first".to_vec(), Vec::new(), vec![7; 1000]]);
        let (mut decoder, mut frames) = (FrameDecoder::new(), Vec::new());
        for byte in &bytes {
            take_all(&mut decoder, std::slice::from_ref(byte), &mut frames);
        }
        assert_eq!(frames.len(), 3);
        assert_eq!(frames[2].1, vec![7; 1000]);
    }

    #[test]
    fn duplicated_frame_is_detected() {
        let bytes = stream(&[b"again".to_vec()]);
        let doubled = [&bytes[..], &bytes[..]].concat();
        let (mut decoder, mut input) = (FrameDecoder::new(), &doubled[..]);
        assert!(decoder.next(&mut input).unwrap().is_some());
        assert_eq!(decoder.next(&mut input).unwrap_err(), FrameError::HeaderChecksum);
    }
}
