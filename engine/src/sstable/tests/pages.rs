//! Tables whose filter and index are evicted: the same results, and damage found in a page.

use super::*;
use crate::sstable::table::read_footer;
use crate::sstable::{IndexResidency, Located, MemoryAccount, Residency, TableFile};

const POSITIONS: Residency = Residency { has_filter: false, index: IndexResidency::Positions };

fn small_blocks() -> TableOptions {
    TableOptions { block_size: 512, ..TableOptions::default() }
}

fn evicted(file: &MemFile, kept: Residency, account: &MemoryAccount) -> Rc<Table<MemFile>> {
    let opening = Table::open_from(TableFile::Owned(file.clone()), identity(), Some(account));
    let table = block_on(opening).unwrap();
    table.evict(kept);
    Rc::new(table)
}

fn locate(
    table: &Table<MemFile>,
    record: &Record,
) -> crate::Result<Option<crate::sstable::BlockHandle>> {
    Ok(match table.find(record.token, record.namespace, &record.key) {
        Located::Block(handle) => handle,
        Located::Page(page) => {
            block_on(table.read_page(page))?.locate(record.token, record.namespace, &record.key)
        }
    })
}

/// The offsets of the blocks that a scan returns, and its errors.
fn scanned(table: &Rc<Table<MemFile>>, range: TokenRange) -> (Vec<u64>, Vec<Error>) {
    let mut scan = TableScan::new(Rc::clone(table), range, 4096);
    let (mut offsets, mut errors) = (Vec::new(), Vec::new());
    loop {
        match block_on(scan.next_block()) {
            Ok(Some(block)) => offsets.push(block.handle().offset),
            Ok(None) => return (offsets, errors),
            Err(error) => errors.push(error),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn pages_agree_with_the_whole_index(
        // Few tokens give runs across blocks and pages.
        tokens in prop_oneof![Just(3u64), Just(40), Just(100_000)],
        keys in prop::collection::vec((any::<u64>(), any::<u16>()), 1..400),
        bounds in prop::collection::vec((any::<u64>(), any::<u64>()), 8),
        alignment in prop_oneof![Just(512usize), Just(4096)],
    ) {
        let one = |&(token, key): &(u64, u16)| record(1 + token % tokens, &key.to_be_bytes(), &[1; 200]);
        let records = sorted(keys.iter().map(one).collect());
        let file = MemFile::new(alignment);
        write(&file, &records, small_blocks());
        let whole = Rc::new(open(&file).unwrap());
        let token = |any: u64| Token(any % (tokens + 2));
        for (kept, reads_max) in [(Residency::NONE, 4), (POSITIONS, 1)] {
            let paged = evicted(&file, kept, &MemoryAccount::default());
            let absent = keys.iter().map(|it| record(token(it.0).0, &[it.1.to_le_bytes()[0]], b""));
            for record in records.iter().cloned().chain(absent) {
                let expected = whole.locate(record.token, record.namespace, &record.key);
                let reads = file.reads.get();
                prop_assert_eq!(locate(&paged, &record).unwrap(), expected);
                prop_assert!(file.reads.get() - reads <= reads_max);
            }
            for &(a, b) in &bounds {
                let range = TokenRange { first: token(a).min(token(b)), last: token(a).max(token(b)) };
                prop_assert_eq!(scanned(&paged, range).0, scanned(&whole, range).0);
                let (coarse, fine) = (paged.bytes_to_punch(range, range.first), whole.bytes_inside(range));
                prop_assert!(coarse.is_empty() || (fine.start <= coarse.start && coarse.end <= fine.end));
            }
        }
    }
}

#[test]
fn account_follows_eviction_loading_and_drop() {
    let (file, _) = table_of(&spread(5_000, 300), small_blocks());
    let account = MemoryAccount::default();
    let table = evicted(&file, Residency::ALL, &account);
    let all = account.get();
    table.evict(Residency::NONE);
    assert!(account.get() < all / 20, "{} of {all}", account.get());
    block_on(table.load(POSITIONS)).unwrap();
    assert_eq!(table.residency(), POSITIONS);
    assert!(account.get() < all / 4, "{} of {all}", account.get());
    block_on(table.load(Residency::ALL)).unwrap();
    assert_eq!((table.residency(), table.memory(), account.get()), (Residency::ALL, all, all));
    drop(table);
    assert_eq!(account.get(), 0);
}

/// Flips a bit in the first token of the first page.
fn damage_first_page(file: &MemFile) {
    let offset = block_on(read_footer(file, &identity())).unwrap().index_offset();
    file.bytes.borrow_mut()[usize::try_from(offset).unwrap() + 32] ^= 1;
}

#[test]
fn damaged_page_is_rebuilt_once() {
    for records in [spread(300, 300), one_token(300, 300)] {
        let (file, whole) = table_of(&records, small_blocks());
        let table = evicted(&file, POSITIONS, &MemoryAccount::default());
        damage_first_page(&file);
        for record in &records {
            let expected = whole.locate(record.token, record.namespace, &record.key);
            assert_eq!(locate(&table, record).unwrap(), expected);
        }
        let reads = file.reads.get();
        locate(&table, &records[0]).unwrap();
        assert_eq!(file.reads.get(), reads);
        assert!(matches!(block_on(table.load(Residency::ALL)), Err(Error::Corrupt { .. })));
        assert_eq!(table.residency().index, IndexResidency::Positions);
    }
}

#[test]
fn page_that_cannot_be_rebuilt_is_an_error_for_its_tokens_only() {
    let records = spread(256, 300);
    let (file, _) = table_of(&records, small_blocks());
    let table = evicted(&file, POSITIONS, &MemoryAccount::default());
    damage_first_page(&file);
    file.bytes.borrow_mut()[100] ^= 1;
    let (offsets, errors) = scanned(&table, TokenRange::FULL);
    let [Error::Corrupt { offset, .. }] = errors[..] else { panic!("{errors:?}") };
    assert_eq!(offsets.len(), 256 - 16);
    let lost = TokenRange { first: records[0].token, last: records[16].token };
    assert_eq!((table.tokens_at(offset), table.tokens_at(0)), (Some(lost), Some(lost)));
    for (position, record) in records.iter().enumerate() {
        assert_eq!(locate(&table, record).is_err(), position < 16);
    }
}
