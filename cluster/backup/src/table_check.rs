//! Checks the blocks of a table while its bytes pass by: from a node to the target, or back from the target.
//!
//! The checksum of a stored file proves only that the target has what was read from the node. The checksums of its
//! blocks prove that the node's disk returned what was written to it.
//!
//! Invariant: the index is read first, and every other byte once. A table without a readable index fails as a whole.

use std::ops::Range;
use std::path::{Path, PathBuf};

use annulus_engine::Error;
use annulus_engine::identity::Identity;
use annulus_engine::internal::BlockCheck;
use annulus_engine::model::{OriginId, TokenRange, WallMicros};
use annulus_engine::sstable::format::{Footer, SECTOR, decode_partitions};
use annulus_engine::sstable::{TableId, TableIdentity, TokenIndex, file_salt};
use annulus_engine::tables::Owner;

use super::bad_ranges::BadRanges;
use super::ranges::to_usize;
use super::target::Target;
use super::{BackupError, Result};

/// The result of reading a whole table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Checked {
    pub(super) crc32c: u32,
    /// `None` if the blocks were not checked.
    pub(super) bad_ranges: Option<BadRanges>,
}

/// A check in progress. The default checks nothing.
#[derive(Default)]
pub(super) struct TableCheck {
    blocks: Option<BlockCheck>,
    bad_ranges: Option<BadRanges>,
}

/// The sections of a table that locate its records.
pub(super) struct Sections {
    pub(super) index: TokenIndex,
    /// The token ranges of the partitions that have records.
    pub(super) partitions: Vec<TokenRange>,
}

/// The owner of a shard's files, on which their checksums depend.
pub(super) fn owner_of(cluster: u128, shard: u32) -> Owner {
    Owner::of(&Identity {
        cluster,
        node: OriginId(0),
        shard,
        shard_count: shard + 1,
        hash_seed: 0,
        partition_bits: 0,
        created: WallMicros(0),
    })
}

/// The identity of a shard's file, which is stored as `object`; `None` unless it is a table.
pub(super) fn table_identity(owner: Owner, file: &str, object: &str) -> Option<TableIdentity> {
    let id = TableId::from_file_name(Path::new(file).file_name()?.to_str()?)?;
    let salt = file_salt(owner.cluster, owner.shard, id);
    Some(TableIdentity { id, salt, path: PathBuf::from(object) })
}

impl Sections {
    /// Reads them from a table of `size` bytes. `None` if they or the footer are damaged.
    ///
    /// # Errors
    /// Those of `read`, and [`BackupError::Negative`] if the footer is that of another table or a newer format.
    pub(super) async fn read(
        identity: &TableIdentity,
        size: u64,
        read: impl AsyncFn(Range<u64>) -> Result<Vec<u8>>,
    ) -> Result<Option<Sections>> {
        let sector = read(size.saturating_sub(SECTOR as u64)..size).await?;
        let footer = match Footer::parse(&sector, size, identity) {
            Ok(footer) => footer,
            Err(Error::Corrupt { .. }) => return Ok(None),
            Err(error) => return Err(BackupError::Negative(error.to_string())),
        };
        let (index_at, partitions_at) = (footer.index_offset(), footer.partitions_offset());
        let bytes = read(index_at..partitions_at + footer.partitions_len).await?;
        let decode = || {
            let (index, partitions) = bytes.split_at_checked(to_usize(footer.index_len))?;
            let (salt, bits) = (identity.salt, footer.partition_bits);
            let runs = decode_partitions(partitions, salt, partitions_at).ok()?;
            let ranges = runs
                .iter()
                .map(|it| (it.partition >> bits == 0).then(|| it.partition().range(bits)));
            let index = TokenIndex::decode(index, salt, index_at, footer.data_len).ok()?;
            Some(Sections { index, partitions: ranges.collect::<Option<_>>()? })
        };
        Ok(decode())
    }
}

impl TableCheck {
    /// Reads the index of a table of `size` bytes. Without an identity, the check does nothing.
    pub(super) async fn begin(
        identity: Option<&TableIdentity>,
        size: u64,
        read: impl AsyncFn(Range<u64>) -> Result<Vec<u8>>,
    ) -> Result<TableCheck> {
        let Some(identity) = identity else { return Ok(TableCheck::default()) };
        Ok(match Sections::read(identity, size, read).await {
            Ok(Some(Sections { index, .. })) => TableCheck {
                blocks: Some(BlockCheck::new(index, identity.salt)),
                bad_ranges: Some(BadRanges::default()),
            },
            Ok(None) | Err(BackupError::Negative(_)) => {
                TableCheck { blocks: None, bad_ranges: Some(BadRanges::all()) }
            }
            Err(error) => return Err(error),
        })
    }

    /// Checks the next bytes of the table on another thread, and returns them.
    pub(super) async fn update(&mut self, target: &Target, bytes: Vec<u8>) -> Result<Vec<u8>> {
        let (Some(mut blocks), Some(mut bad_ranges)) = (self.blocks.take(), self.bad_ranges) else {
            return Ok(bytes);
        };
        let check = move |_: &str| {
            blocks.update(&bytes, |range| bad_ranges.push(range));
            Ok((blocks, bad_ranges, bytes))
        };
        let (blocks, bad_ranges, bytes) = target.blocking("", check).await?;
        (self.blocks, self.bad_ranges) = (Some(blocks), Some(bad_ranges));
        Ok(bytes)
    }

    /// Ends the check after the last byte. `crc32c` is the checksum of all bytes.
    pub(super) fn finish(self, crc32c: u32) -> Checked {
        assert!(self.blocks.is_none_or(|it| it.is_complete()), "the blocks end before the file");
        Checked { crc32c, bad_ranges: self.bad_ranges }
    }
}

/// Reads a table back from the target. `next_size` receives the offset of each read, and returns its greatest size.
pub(super) async fn read_back(
    target: &Target,
    (object, size): (&str, u64),
    identity: Option<&TableIdentity>,
    next_size: impl AsyncFn(u64) -> Result<u64>,
) -> Result<Checked> {
    let read = async |range| target.read(object, size, range).await;
    let mut check = TableCheck::begin(identity, size, read).await?;
    let (mut offset, mut crc32c) = (0, 0);
    while offset < size {
        let end = size.min(offset + next_size(offset).await?.min(target.read_size_max()));
        let part = target.read(object, size, offset..end).await?;
        if part.len() as u64 != end - offset {
            return Err(BackupError::Negative(format!("{target}/{object}: it is damaged")));
        }
        let part = check.update(target, part).await?;
        let append = move |_: &str| Ok(crc32c::crc32c_append(crc32c, &part));
        (offset, crc32c) = (end, target.blocking(object, append).await?);
    }
    Ok(check.finish(crc32c))
}
