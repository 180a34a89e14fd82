//! Compression and decompression of block payloads.
//!
//! Invariant: decompression writes at most the length that the block's checked header declares, and
//! that length is compared with `RAW_LEN_MAX` before anything is allocated. Used by `block.rs`.

use std::cell::RefCell;

use lz4_flex::block::CompressTable;
use zstd::bulk::{Compressor, Decompressor};

use super::format::{Codec, Invalid, RAW_LEN_MAX};
use crate::pooled::PooledBytes;

const WRONG_LENGTH: Invalid = "a compressed block does not decompress to its declared length";
/// Divisor of the bytes that have not shrunk: so many bytes are skipped after a futile attempt.
const SKIPPED_PART: usize = 64;
/// A saved byte makes up for this many that have not shrunk.
const CREDIT_PER_BYTE: usize = 4 * SKIPPED_PART;

/// Compresses payloads; one per writer, to reuse the compressor's tables.
///
/// Attempts become rarer while they fail: about 400 of the 16,384 blocks of a random 64 MiB table are tried. When the
/// data becomes compressible, at most a 64th of the bytes before it are missed. If only a few blocks shrink, the table
/// is up to about 1% larger than with all attempts.
pub(crate) struct Packer {
    lz4: CompressTable,
    zstd: Option<Compressor<'static>>,
    zstd_level: i32,
    /// Output of the last attempt. Its length only grows, so that it is not filled with zeros again.
    packed: Vec<u8>,
    /// Bytes that have not shrunk, less a credit for those that have.
    futile_bytes: usize,
    /// Bytes that may still be skipped before the next attempt.
    skippable_bytes: usize,
}

impl std::fmt::Debug for Packer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Packer(zstd level {})", self.zstd_level)
    }
}

impl Packer {
    pub(crate) fn new(zstd_level: i32) -> Packer {
        Packer {
            lz4: CompressTable::large(),
            zstd: None,
            zstd_level,
            packed: Vec::new(),
            futile_bytes: 0,
            skippable_bytes: 0,
        }
    }

    /// The compressed form of `raw`, if an attempt is due and saves an eighth.
    pub(crate) fn pack(&mut self, codec: Codec, raw: &[u8]) -> Option<&[u8]> {
        if codec == Codec::None {
            return None;
        }
        if let Some(left) = self.skippable_bytes.checked_sub(raw.len()) {
            self.skippable_bytes = left;
            self.futile_bytes += raw.len();
            return None;
        }
        let helps = |len: &usize| *len < raw.len() && *len <= raw.len() - raw.len() / 8;
        let Some(len) = self.compress(codec, raw).filter(helps) else {
            self.futile_bytes += raw.len();
            self.skippable_bytes = self.futile_bytes / SKIPPED_PART;
            return None;
        };
        // An attempt also stands for the bytes that were skipped before it.
        let blocks = (self.futile_bytes / SKIPPED_PART / raw.len()).max(1);
        let credit = (raw.len() - len) * blocks * CREDIT_PER_BYTE;
        self.futile_bytes = self.futile_bytes.saturating_sub(credit);
        self.skippable_bytes = 0;
        Some(&self.packed[..len])
    }

    /// Compresses into `packed`, and returns the length of the result.
    fn compress(&mut self, codec: Codec, raw: &[u8]) -> Option<usize> {
        let room = lz4_flex::block::get_maximum_output_size(raw.len());
        if self.packed.len() < room {
            self.packed.resize(room, 0);
        }
        match codec {
            Codec::None => None,
            Codec::Lz4 => {
                lz4_flex::block::compress_into_with_table(raw, &mut self.packed, &mut self.lz4).ok()
            }
            Codec::Zstd => {
                if self.zstd.is_none() {
                    self.zstd = Compressor::new(self.zstd_level).ok();
                }
                self.zstd.as_mut()?.compress_to_buffer(raw, &mut self.packed[..raw.len()]).ok()
            }
        }
    }
}

thread_local! {
    /// A decompressor's tables are some 100 KiB: created once per shard.
    static UNPACKER: RefCell<Option<Decompressor<'static>>> = const { RefCell::new(None) };
}

/// Decompresses `stored` to exactly `raw_len` bytes.
///
/// # Errors
/// The violated rule, when the bytes are not a compressed payload of that length.
pub(crate) fn unpack(codec: Codec, stored: &[u8], raw_len: usize) -> Result<PooledBytes, Invalid> {
    if raw_len > RAW_LEN_MAX {
        return Err("a block's declared size exceeds the maximum");
    }
    let mut raw = PooledBytes::with_len(raw_len);
    let written = match codec {
        Codec::None => return Err("the block is not compressed"),
        Codec::Lz4 => lz4_flex::block::decompress_into(stored, &mut raw).ok(),
        Codec::Zstd => UNPACKER.with_borrow_mut(|slot| {
            if slot.is_none() {
                *slot = Decompressor::new().ok();
            }
            slot.as_mut()?.decompress_to_buffer(stored, &mut raw[..]).ok()
        }),
    };
    match written {
        Some(written) if written == raw_len => Ok(raw),
        _ => Err(WRONG_LENGTH),
    }
}

/// At least the first `len` of the `raw_len` bytes of a payload. Only zstd decompresses the rest.
///
/// # Errors
/// As [`unpack`], but only for the part that was decompressed.
pub(crate) fn unpack_front(
    codec: Codec,
    stored: &[u8],
    raw_len: usize,
    len: usize,
) -> Result<PooledBytes, Invalid> {
    let len = len.min(raw_len);
    match codec {
        Codec::None => stored.get(..len).map(PooledBytes::copy_of).ok_or(WRONG_LENGTH),
        Codec::Lz4 => {
            let mut front = PooledBytes::with_len(len);
            lz4_front(stored, &mut front).ok_or(WRONG_LENGTH)?;
            Ok(front)
        }
        Codec::Zstd => unpack(codec, stored, raw_len),
    }
}

/// Fills `front` from the start of an LZ4 block, which `lz4_flex` can only decode as a whole. The block is a series
/// of: a byte with two lengths, literal bytes, and the distance of a match.
fn lz4_front(mut stored: &[u8], front: &mut [u8]) -> Option<()> {
    const MATCH_LEN_MIN: usize = 4;
    let take_len = |nibble: u8, stored: &mut &[u8]| {
        let (mut len, mut continues) = (usize::from(nibble), nibble == 15);
        while continues {
            let byte = *stored.split_off_first()?;
            (len, continues) = (len + usize::from(byte), byte == u8::MAX);
        }
        Some(len)
    };
    let mut at = 0;
    while at < front.len() {
        let lens = *stored.split_off_first()?;
        let count = take_len(lens >> 4, &mut stored)?.min(front.len() - at);
        front[at..at + count].copy_from_slice(stored.split_off(..count)?);
        at += count;
        if at == front.len() {
            break;
        }
        let distance = usize::from(u16::from_le_bytes(*stored.split_off(..2)?.first_chunk()?));
        if !(1..=at).contains(&distance) {
            return None;
        }
        let end = (at + MATCH_LEN_MIN + take_len(lens & 15, &mut stored)?).min(front.len());
        // Byte by byte, because a match may overlap its own output.
        for index in at..end {
            front[index] = front[index - distance];
        }
        at = end;
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::rng::Rng;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn compressed_data_round_trips(
            seed in prop::collection::vec(any::<u8>(), 1..600), repeat in 1usize..20,
            len in 0usize..3000,
        ) {
            let raw = seed.repeat(repeat);
            for codec in [Codec::Lz4, Codec::Zstd] {
                if let Some(packed) = Packer::new(1).pack(codec, &raw) {
                    prop_assert!(packed.len() < raw.len());
                    let unpacked = unpack(codec, packed, raw.len()).unwrap();
                    prop_assert_eq!(&unpacked[..], &raw[..]);
                    // A wrong declared length is refused, shorter or longer.
                    prop_assert!(unpack(codec, packed, raw.len() - 1).is_err());
                    prop_assert!(unpack(codec, packed, raw.len() + 1).is_err());
                    let front = unpack_front(codec, packed, raw.len(), len).unwrap();
                    prop_assert!(front.len() >= len.min(raw.len()) && raw.starts_with(&front));
                }
            }
        }

        #[test]
        fn random_bytes_decompress_or_are_refused(
            bytes in prop::collection::vec(any::<u8>(), 0..300), raw_len in 0usize..5000,
        ) {
            let _ = unpack(Codec::Lz4, &bytes, raw_len);
            let _ = unpack(Codec::Zstd, &bytes, raw_len);
            let _ = unpack_front(Codec::Lz4, &bytes, raw_len, 100);
        }
    }

    /// Offers blocks that shrink to half or not at all. Returns the number of attempts, and of missed blocks.
    fn offer(packer: &mut Packer, shrinks: impl Iterator<Item = bool>) -> (usize, usize) {
        let mut random = [0; 512];
        Rng::new(1).fill(&mut random);
        let half = random[..256].repeat(2);
        let (mut attempts, mut missed) = (0, 0);
        for shrinks in shrinks {
            packer.packed.clear();
            let is_packed =
                packer.pack(Codec::Lz4, if shrinks { &half } else { &random }).is_some();
            attempts += usize::from(!packer.packed.is_empty());
            missed += usize::from(shrinks && !is_packed);
        }
        (attempts, missed)
    }

    #[test]
    fn packer_backs_off_on_random_data_and_resumes() {
        let mut packer = Packer::new(1);
        let (attempts, _) = offer(&mut packer, (0..16_384).map(|_| false));
        assert!(attempts < 500, "{attempts}");
        let (_, missed) = offer(&mut packer, (0..1000).map(|_| true));
        assert!(missed <= 16_384 / SKIPPED_PART, "{missed}");
        assert_eq!(offer(&mut packer, (0..1000).map(|n| n % 10 == 0)), (1000, 0));
    }

    #[test]
    fn packer_loses_under_one_percent_of_the_size_of_mixed_data() {
        for one_in in [1, 2, 10, 20, 30, 50, 100] {
            let mut rng = Rng::new(one_in);
            let (_, missed) = offer(&mut Packer::new(1), (0..5000).map(|_| rng.one_in(one_in)));
            // A missed block costs half of its size.
            assert!(missed / 2 < 50 && (one_in > 2 || missed == 0), "1 in {one_in}: {missed}");
        }
    }

    #[test]
    fn decompression_bomb_is_refused_before_allocation() {
        let bytes = vec![0; 8 << 20];
        let mut packer = Packer::new(1);
        let packed = packer.pack(Codec::Zstd, &bytes).unwrap();
        assert!(unpack(Codec::Zstd, packed, 4096).is_err());
        assert!(unpack(Codec::Zstd, packed, RAW_LEN_MAX + 1).is_err());
    }
}
