//! Tests of blocks that a merge carries as they are stored: contents, codecs, damage and crashes.

use std::path::PathBuf;

use super::*;
use crate::buffer::AlignedBuf;
use crate::disk::File;
use crate::error::Result;
use crate::model::{Piece, Pieces};
use crate::sstable::stored::StoredBytes;
use crate::sstable::{MergeBlock, TableId, file_salt};

/// Records of [`records`] that are carried.
const LARGE_COUNT: usize = 7;

/// Text that LZ4 compresses to about half.
fn text(seed: u64, len: usize) -> Vec<u8> {
    let mut text = noise(seed, len);
    text.chunks_mut(64).for_each(|line| line.iter_mut().skip(32).for_each(|byte| *byte = b' '));
    text
}

/// Large records of every layout between small ones. A merge drops the first, so that all offsets change.
fn records(value: fn(u64, usize) -> Vec<u8>) -> Vec<Record> {
    let mut siblings = record(6, b"siblings", &value(6, 20_000));
    siblings.kind = Kind::Siblings;
    let mut expiring = record(8, b"expiring", &value(8, 65_536));
    expiring.expiry_ms = 1 << 40;
    vec![
        record(1, b"dropped", &noise(1, 100)),
        record(2, b"a", b"small"),
        record(2, b"b", &value(2, 16 << 10)),
        record(2, b"c", b"small"),
        record(3, &[b'k'; 300], &value(3, 17_001)),
        record(3, &[b'l'; 4096], &value(4, 16_003)),
        record(4, b"few parts", &value(5, 70_001)),
        siblings,
        record(7, b"many parts", &value(7, 300_007)),
        expiring,
        record(9, b"last", b"small"),
    ]
}

fn target() -> TableIdentity {
    let id = TableId(8);
    TableIdentity { id, salt: file_salt(1, 2, id), path: PathBuf::from("0000000008.sst") }
}

/// Merges all records of `source` but the first into `file`. Returns the number of carried blocks.
async fn merge<F: File>(
    source: &Rc<Table<MemFile>>,
    file: F,
    options: &TableOptions,
    mut tamper: impl FnMut(&mut StoredBytes),
) -> Result<usize> {
    let range = TokenRange { first: Token(2), last: Token(u64::MAX) };
    let mut scan = TableScan::new(Rc::clone(source), range, 100_000);
    let (mut writer, mut carried) = (TableWriter::new(file, target(), options.clone()), 0);
    while let Some(mut block) = scan.next_for_merge(options).await? {
        if let MergeBlock::Stored(stored) = &mut block {
            tamper(&mut stored.bytes);
            carried += 1;
        }
        for index in block.positions(range) {
            match block.stored() {
                Some(stored) => writer.carry(stored, &async || ()).await?,
                None => writer.append(&block.record(index), &async || ()).await?,
            }
        }
        writer.flush().await?;
    }
    writer.finish().await?;
    Ok(carried)
}

/// The result of [`merge`] in memory.
fn merged(
    source: &Rc<Table<MemFile>>,
    options: &TableOptions,
    tamper: impl FnMut(&mut StoredBytes),
) -> Result<(Rc<Table<MemFile>>, usize)> {
    let file = MemFile::new(512);
    let carried = block_on(merge(source, file.clone(), options, tamper))?;
    Ok((Rc::new(block_on(Table::open(file, target()))?), carried))
}

fn large(records: &[Record]) -> impl Iterator<Item = &Record> {
    records.iter().filter(|record| record.value.len() > 4096)
}

fn stored_lens(table: &Table<MemFile>, records: &[Record]) -> Vec<u32> {
    let handle = |record: &Record| table.locate(record.token, record.namespace, &record.key);
    large(records).map(|record| handle(record).unwrap().len).collect()
}

#[test]
fn carried_blocks_keep_their_records_and_their_stored_size() {
    for codec in Codec::ALL {
        for records in [records(text), records(noise)] {
            // Compressing again at the default level would give other sizes.
            let (_, source) = table_of(&records, TableOptions { zstd_level: 5, ..options(codec) });
            let (table, carried) = merged(&source, &options(codec), |_| ()).unwrap();
            assert_eq!(carried, LARGE_COUNT);
            assert_eq!(stored_lens(&table, &records), stored_lens(&source, &records));
            assert_eq!(scan(&table, TokenRange::FULL, 1 << 20), records[1..]);
            for record in &records[1..] {
                assert_eq!(get(&table, record).unwrap().as_ref(), Some(record));
            }
            let (_, direct) = table_of(&records[1..], options(codec));
            assert_eq!(table.meta().partitions, direct.meta().partitions);
            let footer = block_on(crate::sstable::table::read_footer(table.file(), &target()));
            assert_eq!(footer.unwrap().version, crate::sstable::format::FORMAT_VERSION_PARTS);
        }
    }
}

#[test]
fn merge_applies_a_changed_codec_to_large_values() {
    let records = records(text);
    let tables = Codec::ALL.map(|codec| table_of(&records, options(codec)).1);
    for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 1)] {
        let (table, _) = merged(&tables[from], &options(Codec::ALL[to]), |_| ()).unwrap();
        assert_eq!(stored_lens(&table, &records), stored_lens(&tables[to], &records));
        assert_eq!(scan(&table, TokenRange::FULL, 1 << 20), records[1..]);
    }
}

#[test]
fn merge_sees_the_value_of_carried_siblings() {
    let records = records(text);
    for codec in Codec::ALL {
        let (_, source) = table_of(&records, options(codec));
        let mut scan = TableScan::new(source, TokenRange { first: Token(6), last: Token(6) }, 1);
        let block = std::iter::from_fn(|| block_on(scan.next_for_merge(&options(codec))).unwrap())
            .find(|block| block.token(0) == Token(6));
        assert_eq!(block.unwrap().record(0), records[7].as_ref());
    }
}

#[test]
fn damaged_large_block_fails_the_merge() {
    let records = records(text);
    for codec in [Codec::None, Codec::Lz4] {
        let (file, source) = table_of(&records, options(codec));
        for record in large(&records) {
            let handle = source.locate(record.token, record.namespace, &record.key).unwrap();
            let (start, len) = (usize::try_from(handle.offset).unwrap(), handle.len as usize);
            for at in [0, 14, 30, len / 2, len - 1] {
                file.bytes.borrow_mut()[start + at] ^= 1;
                let mut scan = TableScan::new(Rc::clone(&source), TokenRange::FULL, 100_000);
                let next = || block_on(scan.next_for_merge(&options(codec))).transpose();
                let error = std::iter::from_fn(next).find_map(Result::err);
                assert!(matches!(error, Some(Error::Corrupt { .. })), "byte {at} of {len}");
                file.bytes.borrow_mut()[start + at] ^= 1;
            }
        }
    }
}

#[test]
fn damage_during_a_merge_gets_no_valid_checksum() {
    let flip = |bytes: &mut StoredBytes| match bytes {
        StoredBytes::Whole(buf, range) => {
            Rc::<AlignedBuf>::make_mut(buf)[range.start.midpoint(range.end)] ^= 1;
        }
        StoredBytes::InParts(_, parts) => {
            let mut list = parts.list().to_vec();
            let mut damaged = list[1].bytes().to_vec();
            damaged[100] ^= 1;
            list[1] = Piece::new(damaged);
            *parts = Pieces::new(list);
        }
    };
    for (codec, records) in
        [(Codec::None, records(text)), (Codec::Lz4, records(text)), (Codec::Lz4, records(noise))]
    {
        let (_, source) = table_of(&records, options(codec));
        let (table, _) = merged(&source, &options(codec), flip).unwrap();
        for record in large(&records) {
            assert!(matches!(get(&table, record), Err(Error::Corrupt { .. })), "{}", record.token);
        }
    }
}

#[cfg(feature = "sim")]
#[test]
fn crash_during_a_merge_leaves_correct_records_or_an_error() {
    use std::path::Path;

    use crate::disk::{Disk, OpenMode};
    use crate::sim::{SimDisk, SimDiskOptions, SimExecutor};

    let records = records(text);
    let (_, source) = table_of(&records, options(Codec::Lz4));
    let write = async |disk: &SimDisk| {
        let file = disk.open(&target().path, OpenMode::Create).await?;
        disk.sync_dir(Path::new("")).await?;
        merge(&source, file, &options(Codec::Lz4), |_| ()).await
    };
    let read = async |disk: &SimDisk| {
        let table = Table::open(disk.open(&target().path, OpenMode::Read).await?, target()).await?;
        for record in &records[1..] {
            let found = table.get(record.token, record.namespace, &record.key).await?;
            assert_eq!(found.as_ref(), Some(record));
        }
        Result::Ok(())
    };
    for cut in 1.. {
        let executor = SimExecutor::new(cut);
        let disk = SimDisk::new(&executor.runtime(), SimDiskOptions::seeded(cut));
        disk.cut_power_at(cut);
        let is_finished = matches!(executor.try_run(write(&disk)), Ok(Ok(LARGE_COUNT)));
        executor.kill_tasks();
        let survived = executor.run(read(&disk.crash(cut)));
        if is_finished {
            survived.expect("the table was synced");
            assert!(cut > 10, "the sweep met {cut} operations");
            break;
        }
        assert!(cut < 100, "the merge never finishes");
    }
}
