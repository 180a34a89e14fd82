//! Reads a backup back, and compares every file with its checksum.

use std::io::Read as _;

use flate2::read::GzDecoder;
use indicatif::ProgressBar;

use super::chain::Chain;
use super::manifest::{Backup, StoredFile};
use super::target::Target;
use super::{BackupError, Result};

/// Bytes that are read at a time.
const PART_SIZE: u64 = 8 << 20;

/// A short file of a backup, as it was on its node.
pub(super) async fn load(target: &Target, file: &StoredFile) -> Result<Vec<u8>> {
    let damaged = |what: &str| BackupError::Negative(format!("{}: {what}", file.object));
    let packed = target.get(&file.object).await?.ok_or_else(|| damaged("it is missing"))?;
    let mut bytes = Vec::new();
    // One byte more tells that it is too long.
    let read = GzDecoder::new(&packed[..]).take(file.size + 1).read_to_end(&mut bytes);
    read.map_err(|error| damaged(&error.to_string()))?;
    match bytes.len() as u64 == file.size && crc32c::crc32c(&bytes) == file.crc32c {
        true => Ok(bytes),
        false => Err(damaged("it is damaged")),
    }
}

/// Checks the files of a backup, and of the archive that continues it. Returns their number, and what is wrong.
pub async fn verify(
    target: &Target,
    backup: &Backup,
    bar: &ProgressBar,
) -> Result<(usize, Vec<String>)> {
    let chain = match backup.interval {
        Some(_) => Chain::load(target, backup, |_, _| false).await?,
        None => Chain::default(),
    };
    let files = || [backup].into_iter().chain(&chain.documents).flat_map(Backup::files);
    bar.set_length(files().map(|file| file.size).sum());
    let mut wrong: Vec<String> = chain.damage.iter().map(BackupError::to_string).collect();
    for file in files() {
        let checked = match file.object.ends_with(".gz") {
            true => load(target, file).await.map(drop),
            false => check_table(target, file).await,
        };
        bar.inc(file.size);
        wrong.extend(checked.err().map(|error| error.to_string()));
    }
    Ok((files().count(), wrong))
}

async fn check_table(target: &Target, file: &StoredFile) -> Result<()> {
    let (mut offset, mut crc32c) = (0, 0);
    while offset < file.size {
        let part = target.read(&file.object, file.size, offset..offset + PART_SIZE).await?;
        if part.is_empty() {
            break;
        }
        crc32c = crc32c::crc32c_append(crc32c, &part);
        offset += part.len() as u64;
    }
    match (offset, crc32c) == (file.size, file.crc32c) {
        true => Ok(()),
        false => Err(BackupError::Negative(format!("{}: it is damaged", file.object))),
    }
}
