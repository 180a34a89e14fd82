//! Blocks that are fitted to sectors: the bytes that a GET reads, and the size of the table.

use std::path::Path;

use super::*;
use crate::disk::{Disk, OpenMode};
use crate::sim::{Op, Rng, SimDisk, SimDiskOptions, SimExecutor};

/// About 1 MiB of records whose values are random, or text that LZ4 compresses to about half.
fn records(value_len: usize, is_text: bool) -> Vec<Record> {
    let mut rng = Rng::new(1);
    let fields: Vec<String> =
        (0..24).map(|_| format!("\"{:012x}\":", rng.below(1 << 48))).collect();
    let mut records = spread((1 << 20) / value_len as u64, value_len);
    for record in &mut records {
        record.timestamp.0 += rng.below(1 << 40);
        rng.fill(&mut record.value);
        if is_text {
            record.value.clear();
            while record.value.len() < value_len {
                let field = &fields[rng.index(fields.len())];
                record.value.extend(format!("{field}{},", rng.below(1 << 20)).bytes());
            }
            record.value.truncate(value_len);
        }
    }
    records
}

/// Mean bytes that a GET reads from the simulated disk, if the table's file is on 4 KiB sectors.
fn bytes_per_get(file: &MemFile, records: &[Record]) -> u64 {
    use crate::disk::{File, WriteMode};
    let executor = SimExecutor::new(1);
    let options = SimDiskOptions { alignment: 4096, ..SimDiskOptions::default() };
    let disk = SimDisk::new(&executor.runtime(), options);
    executor.run(async {
        let copy = disk.open(Path::new("table"), OpenMode::Create).await.unwrap();
        let mut buf = crate::buffer::AlignedBuf::with_capacity(0);
        buf.extend_from_slice(&file.bytes.borrow());
        let len = buf.len() as u64;
        buf.pad_to(4096);
        copy.write_at(0, buf, WriteMode::Cached).await.1.unwrap();
        copy.set_len(len).await.unwrap();
        let table = Table::open(copy, identity()).await.unwrap();
        let (before, mut rng) = (disk.op_count(), Rng::new(2));
        for _ in 0..1000 {
            let record = &records[rng.index(records.len())];
            let found = table.get(record.token, record.namespace, &record.key).await.unwrap();
            assert_eq!(found.as_ref(), Some(record));
        }
        let log = disk.op_log();
        let reads = log.iter().filter(|it| it.number > before && it.op == Op::Read);
        assert_eq!(reads.clone().count(), 1000);
        reads.map(|it| it.len).sum::<u64>() / 1000
    })
}

#[test]
fn gets_on_large_sectors_read_less_at_little_cost_in_space() {
    let mut failed = Vec::new();
    for (codec, is_text, reads_max) in [
        (Codec::None, false, [4400, 5400, 7400]),
        (Codec::Lz4, false, [4400, 5400, 7400]),
        (Codec::Lz4, true, [5400, 6200, 7400]),
        (Codec::Zstd, true, [5400, 6200, 7400]),
    ] {
        for (value_len, read_max) in [100, 1 << 10, 3 << 10].into_iter().zip(reads_max) {
            let records = records(value_len, is_text);
            let [(plain, read_plain), (fitted, read)] = [512, 4096].map(|sector| {
                let file = MemFile::new(sector);
                (write(&file, &records, options(codec)), bytes_per_get(&file, &records))
            });
            let case = format!(
                "{codec:?}, text {is_text}, {value_len} B: {read_plain} -> {read} B per GET, {} -> {} \
                 B of blocks, {} -> {} blocks",
                plain.data_bytes, fitted.data_bytes, plain.block_count, fitted.block_count
            );
            println!("{case}");
            let is_small = fitted.data_bytes * 100 <= plain.data_bytes * 107
                && fitted.block_count * 10 <= plain.block_count * 21;
            failed.extend((read > read_max || !is_small).then_some(case));
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");
}

#[test]
fn gets_on_small_sectors_read_one_page() {
    for (codec, is_text, percent_min) in
        [(Codec::None, false, 100), (Codec::Lz4, false, 100), (Codec::Lz4, true, 90)]
    {
        for value_len in [100, 224, 1 << 10] {
            let file = MemFile::new(512);
            let count =
                write(&file, &records(value_len, is_text), options(codec)).block_count as usize;
            let table = open(&file).unwrap();
            let reads =
                Vec::from_iter((0..count).map(|it| table.read_range(table.index().handle(it)).1));
            let (within, mean) = (
                reads.iter().filter(|it| **it <= 4096).count(),
                reads.iter().sum::<usize>() / count,
            );
            let case =
                format!("{codec:?}, text {is_text}, {value_len} B: {within} of {count}, {mean} B");
            assert!(within * 100 >= count * percent_min && mean > 3500, "{case}");
        }
    }
}

#[test]
fn index_of_sector_fitted_blocks_is_rebuilt_from_them() {
    let records = records(100, true);
    let file = MemFile::new(4096);
    write(&file, &records, options(Codec::Lz4));
    let footer = block_on(crate::sstable::table::read_footer(&file, &identity())).unwrap();
    assert_eq!(footer.version, crate::sstable::format::FORMAT_VERSION_PLAIN);
    file.bytes.borrow_mut()[usize::try_from(footer.index_offset()).unwrap() + 40] ^= 1;
    let table = Rc::new(open(&file).unwrap());
    assert_eq!(scan(&table, TokenRange::FULL, 64 << 10), records);
}
