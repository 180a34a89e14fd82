//! `Manifest`: the durable log of edits of the live table set. Only tables named in it are live.
//!
//! A file begins with one edit that contains the full state, and grows by one durable write per
//! edit. A *roll* writes the full state to a new file under a temporary name, makes it durable,
//! renames it, syncs the directory, and only then removes the old file: at every moment the file
//! with the greatest number is complete. Small: a few KB for a shard of a few GB.
//!
//! # Format
//! Sectors of 512 bytes, which the device writes atomically. Each edit is written twice in a row,
//! in one write, so that a sector damaged later has a copy:
//!
//! | offset | size | field    | meaning                                                      |
//! |--------|------|----------|--------------------------------------------------------------|
//! | 0      | 4    | checksum | CRC32C of bytes 4..512, salted with file, shard, and offset  |
//! | 4      | 4    | magic    | "AMF1"                                                       |
//! | 8      | 8    | sequence | of the edit; one more than the edit before                   |
//! | 16     | 4    | size     | bytes of the full edit                                       |
//! | 20     | 4    | part     | which 488 bytes of it these are, from 0                      |
//! | 24     | 488  | payload  | part of the edit, then zeros                                 |
//!
//! Zeros pad each edit to the alignment of the file when it was written. Reading does not depend on
//! that alignment. A file is appended to only if its padding is that of the present alignment, and
//! is rolled otherwise: an append then shares no sector of the device with an earlier edit, and
//! releases up to format 3, which compute the end of the file from the alignment, can continue it.
//!
//! # Torn or damaged
//! A crash leaves each sector of the last write whole or zero. So a last edit that lacks sectors is
//! a torn tail, which was never acknowledged; a sector that is neither valid nor zero is damage.
//! Damage with an intact copy is repaired by a roll at open; any other is an error that names the
//! offset. A missing manifest never means an empty store: such a directory is not opened.
//!
//! Invariant: an edit for which `append` returned `Ok` is in every later state; and a state is
//! always a prefix of the appended edits.

mod sectors;

use std::fmt;
use std::path::{Path, PathBuf};

pub(super) use self::sectors::Remains;
use self::sectors::{EditSpan, Sectors};
use super::edit::TableSetEdit;
use super::layout::Layout;
use crate::buffer::AlignedBuf;
use crate::checksum;
use crate::disk::{Disk, File, OpenMode, WriteMode, remove_if_present};
use crate::error::{Error, Result};
use crate::identity::Identity;
use crate::steps::Steps;

const SECTOR: usize = 512;
const SECTOR_HEADER: usize = 24;
const PAYLOAD: usize = SECTOR - SECTOR_HEADER;
const MAGIC: [u8; 4] = *b"AMF1";
const NAME: &str = "MANIFEST-";
const TEMPORARY: &str = ".tmp";
/// A file is rolled when it is longer than this and than four full states.
const ROLL_SIZE: u64 = 1 << 20;

/// Name of manifest file `id`.
#[must_use]
pub fn manifest_name(id: u64) -> String {
    format!("{NAME}{id:010}")
}

/// Number of a manifest file; `None` for other names, temporary ones included.
#[must_use]
pub fn parse_manifest_name(name: &str) -> Option<u64> {
    let id = name.strip_prefix(NAME)?.parse().ok()?;
    (manifest_name(id) == name).then_some(id)
}

/// Whether the name is that of a manifest that was never finished.
#[must_use]
pub fn is_temporary_manifest(name: &str) -> bool {
    name.strip_suffix(TEMPORARY).is_some_and(|name| parse_manifest_name(name).is_some())
}

/// The salt of manifest file `id` of a shard.
#[must_use]
pub fn file_salt(cluster: u64, shard: u32, id: u64) -> u64 {
    const KIND: u64 = 0x4d41_4e49_4645_5354;
    [u64::from(shard), id].into_iter().fold(KIND ^ cluster, |mixed, part| {
        let mixed = (mixed ^ part).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        mixed ^ (mixed >> 29)
    })
}

/// Owner of the tables; part of every checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    /// Identity of the cluster.
    pub cluster: u64,
    /// Number of the shard in its node.
    pub shard: u32,
}

impl Owner {
    /// The owner named by an `IDENTITY`.
    #[must_use]
    pub fn of(identity: &Identity) -> Owner {
        let [low, high] = [0, 64].map(|shift| {
            u64::try_from((identity.cluster >> shift) & u128::from(u64::MAX)).expect("masked")
        });
        Owner { cluster: low ^ high.rotate_left(1), shard: identity.shard }
    }
}

/// The open manifest of a shard. One task appends at a time.
pub struct Manifest<D: Disk> {
    disk: D,
    dir: PathBuf,
    owner: Owner,
    file: D::File,
    id: u64,
    /// Offset of the next edit.
    end: u64,
    sequence: u64,
    /// Bytes of the full state at the file's start.
    whole_size: u64,
    /// An append failed: its edit may have been written or not, so the file is never written again.
    doubtful: bool,
    /// Earlier files that may not have been removed.
    stale: Vec<u64>,
}

impl<D: Disk> fmt::Debug for Manifest<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Manifest({} of {}, {} bytes)", self.id, self.dir.display(), self.end)
    }
}

impl<D: Disk> Manifest<D> {
    /// Creates the first manifest of a directory, with the state `layout`.
    ///
    /// # Errors
    /// `Mismatch` when the directory already has one, else disk errors. State: no manifest.
    pub async fn create(disk: D, dir: &Path, owner: Owner, layout: &Layout) -> Result<Manifest<D>> {
        if let Some(id) = newest(&disk.list(dir).await?) {
            return Err(Error::Mismatch {
                path: dir.join(manifest_name(id)),
                what: "a manifest exists already".to_owned(),
                remedy: "open the directory instead of creating it",
            });
        }
        let (file, size) = write_whole(&disk, dir, owner, 1, 1, layout).await?;
        Ok(Manifest {
            disk,
            dir: dir.to_owned(),
            owner,
            file,
            id: 1,
            end: size,
            sequence: 2,
            whole_size: size,
            doubtful: false,
            stale: Vec::new(),
        })
    }

    /// Opens the newest manifest of a directory and replays it. Removes what a crash has left of
    /// other manifests; rolls when the tail is torn, a sector had to be repaired, or the file was
    /// written with another alignment.
    ///
    /// # Errors
    /// `Corrupt` when there is no manifest or a damaged sector has no intact copy; `Io` of the
    /// disk. State: nothing has been removed.
    pub async fn open(disk: D, dir: &Path, owner: Owner) -> Result<(Manifest<D>, Layout)> {
        let names = disk.list(dir).await?;
        let Some(id) = newest(&names) else {
            return Err(Error::corrupt(dir.join(NAME), 0, "the directory has no manifest"));
        };
        let path = dir.join(manifest_name(id));
        let file = disk.open(&path, OpenMode::Write).await?;
        let sectors = Sectors::read(&file, &path, owner, id).await?;
        let replay = sectors.replay(&path)?;
        let alignment = file.alignment();
        let last = sectors.last_span(alignment);
        let mut manifest = Manifest {
            disk,
            dir: dir.to_owned(),
            owner,
            file,
            id,
            end: last.map_or(0, |last| last.padded_end),
            sequence: replay.sequence,
            whole_size: extent(replay.whole_size, alignment) as u64,
            doubtful: false,
            stale: Vec::new(),
        };
        for name in names {
            if is_temporary_manifest(&name) || parse_manifest_name(&name).is_some_and(|it| it < id)
            {
                manifest.disk.remove(&dir.join(name)).await?;
            }
        }
        match last {
            _ if replay.torn || replay.repaired > 0 => manifest.roll(&replay.layout).await?,
            Some(last) => manifest.confirm(&replay.edits, last).await?,
            None => match manifest.roll(&replay.layout).await {
                // The file is intact, so reads can be served. The next append rolls again.
                Err(error) if error.is_full() => manifest.file.sync().await?,
                rolled => rolled?,
            },
        }
        Ok((manifest, replay.layout))
    }

    /// Writes the last edit again in place, durably. If the append that wrote it failed, it may be
    /// readable and still be lost later, which must not happen once other edits follow. Needs no
    /// space, and a crash tears nothing: the bytes are the same.
    async fn confirm(&self, edits: &[(u64, TableSetEdit)], span: EditSpan) -> Result<()> {
        // The first edit has the full state, and was durable before the file was renamed.
        let [_, .., (_, last)] = edits else { return Ok(()) };
        let salt = file_salt(self.owner.cluster, self.owner.shard, self.id);
        let buf =
            to_sectors(&last.encode(), salt, self.sequence - 1, span.start, self.file.alignment())
                .await;
        self.file.write_at(span.start, buf, WriteMode::Durable).await.1
    }

    /// Makes an edit durable; `after` is the resulting layout. One write and one sync, or a roll
    /// when the file has grown long.
    ///
    /// # Errors
    /// Disk errors. State: it is unknown whether the edit was written, until the next append returns
    /// `Ok`, which writes a new file without it; until then keep the files named by either state.
    pub async fn append(&mut self, edit: &TableSetEdit, after: &Layout) -> Result<()> {
        if self.doubtful || self.end > ROLL_SIZE.max(4 * self.whole_size) {
            return self.roll(after).await;
        }
        let id = file_salt(self.owner.cluster, self.owner.shard, self.id);
        let bytes = edit.encode_in_steps().await;
        let buf = to_sectors(&bytes, id, self.sequence, self.end, self.file.alignment()).await;
        let size = buf.len() as u64;
        let written = extend(&self.file, self.end, buf).await;
        if written.is_err() {
            self.doubtful = true;
            return written;
        }
        self.end += size;
        self.sequence += 1;
        Ok(())
    }

    /// Starts a new file with the state `layout`, and removes the old one.
    ///
    /// # Errors
    /// Disk errors. State: the old or the new file is valid; the next append rolls again.
    pub async fn roll(&mut self, layout: &Layout) -> Result<()> {
        self.doubtful = true;
        self.stale.push(self.id);
        self.id += 1;
        let (file, size) =
            write_whole(&self.disk, &self.dir, self.owner, self.id, self.sequence, layout).await?;
        (self.file, self.end, self.whole_size) = (file, size, size);
        self.sequence += 1;
        self.doubtful = false;
        for old in std::mem::take(&mut self.stale) {
            // If this fails, the next open removes the file.
            let _ = self.disk.remove(&self.dir.join(manifest_name(old))).await;
        }
        Ok(())
    }

    /// Whether the last append failed.
    #[must_use]
    pub fn is_doubtful(&self) -> bool {
        self.doubtful
    }

    /// Number of the current file.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Bytes of the current file.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.end
    }
}

/// Contents of a manifest file.
#[derive(Clone, Debug)]
pub struct Replay {
    /// The tables after all edits.
    pub layout: Layout,
    /// The edits and their offsets; the first has the full state.
    pub edits: Vec<(u64, TableSetEdit)>,
    /// Damaged sectors with an intact copy.
    pub repaired: usize,
    /// Whether the file ends in an incomplete edit.
    pub torn: bool,
    sequence: u64,
    /// Bytes of the first edit, as encoded.
    whole_size: usize,
}

/// Reads a manifest file, for [`Manifest::open`] and for tools.
///
/// # Errors
/// `Corrupt` with the offset of the first damage without an intact copy; `Io` of the file.
pub async fn replay_file<F: File>(file: &F, path: &Path, owner: Owner, id: u64) -> Result<Replay> {
    Sectors::read(file, path, owner, id).await?.replay(path)
}

/// The newest manifest of a directory, if later edits have overwritten earlier ones in it.
pub(super) async fn read_overwritten<D: Disk>(
    disk: &D,
    dir: &Path,
    owner: Owner,
) -> Result<Option<(u64, Remains)>> {
    let Some(id) = newest(&disk.list(dir).await?) else { return Ok(None) };
    let path = dir.join(manifest_name(id));
    let file = disk.open(&path, OpenMode::Read).await?;
    Ok(Sectors::read(&file, &path, owner, id).await?.remains().map(|remains| (id, remains)))
}

/// Supersedes manifest `id` by a file with the state `layout`. The next open removes the old file.
pub(super) async fn supersede<D: Disk>(
    disk: &D,
    dir: &Path,
    owner: Owner,
    id: u64,
    layout: &Layout,
) -> Result<()> {
    write_whole(disk, dir, owner, id + 1, 1, layout).await.map(drop)
}

/// An encoded edit as stored in the file: both copies, padded.
async fn to_sectors(
    bytes: &[u8],
    salt: u64,
    sequence: u64,
    at: u64,
    alignment: usize,
) -> AlignedBuf {
    let mut steps = Steps::default();
    let size = u32::try_from(bytes.len()).expect("an edit is below 4 GiB");
    let mut buf = AlignedBuf::with_capacity(extent(bytes.len(), alignment));
    for _copy in 0..2 {
        for (part, payload) in (0u32..).zip(bytes.chunks(PAYLOAD)) {
            let mut sector = [0; SECTOR];
            sector[4..8].copy_from_slice(&MAGIC);
            sector[8..16].copy_from_slice(&sequence.to_le_bytes());
            sector[16..20].copy_from_slice(&size.to_le_bytes());
            sector[20..24].copy_from_slice(&part.to_le_bytes());
            sector[SECTOR_HEADER..SECTOR_HEADER + payload.len()].copy_from_slice(payload);
            let checksum = checksum::salted(salt, at + buf.len() as u64, &sector[4..]);
            sector[..4].copy_from_slice(&checksum.to_le_bytes());
            buf.extend_from_slice(&sector);
            steps.advance(SECTOR).await;
        }
    }
    buf.pad_to(alignment);
    buf
}

/// Bytes that an edit of `size` bytes takes in the file.
fn extent(size: usize, alignment: usize) -> usize {
    (size.div_ceil(PAYLOAD) * 2 * SECTOR).next_multiple_of(alignment)
}

/// Writes at the end of a file, durably. Linux 6.15 and early 6.16 skip the sync of a direct durable write to a new
/// extent, so the file is also synced.
async fn extend<F: File>(file: &F, offset: u64, buf: AlignedBuf) -> Result<()> {
    file.write_at(offset, buf, WriteMode::Durable).await.1?;
    file.sync().await
}

/// Writes a new manifest file; a complete one exists after each step.
async fn write_whole<D: Disk>(
    disk: &D,
    dir: &Path,
    owner: Owner,
    id: u64,
    sequence: u64,
    layout: &Layout,
) -> Result<(D::File, u64)> {
    let name = manifest_name(id);
    let (path, temporary) = (dir.join(&name), dir.join(format!("{name}{TEMPORARY}")));
    remove_if_present(disk, &temporary).await?;
    let file = disk.open(&temporary, OpenMode::Create).await?;
    let salt = file_salt(owner.cluster, owner.shard, id);
    let bytes = layout.encode_in_steps().await;
    let buf = to_sectors(&bytes, salt, sequence, 0, file.alignment()).await;
    let size = buf.len() as u64;
    let named = match extend(&file, 0, buf).await {
        Ok(()) => disk.rename(&temporary, &path).await,
        Err(error) => Err(error),
    };
    if let Err(error) = named {
        // On a full disk each attempt would leave another file.
        let _ = disk.remove(&temporary).await;
        return Err(error);
    }
    disk.sync_dir(dir).await?;
    Ok((file, size))
}

fn newest(names: &[String]) -> Option<u64> {
    names.iter().filter_map(|name| parse_manifest_name(name)).max()
}

#[cfg(test)]
#[cfg(feature = "sim")]
pub(crate) mod tests;
