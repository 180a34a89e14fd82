//! Checks that the steps of flushes and snapshots do not grow with a table or with the number of partitions.

use std::future::poll_fn;
use std::path::Path;
use std::rc::Rc;

use super::*;
use crate::disk::Disk;
use crate::model::{Dot, OriginId, PartitionId, Timestamp, Token};
use crate::replicas::set_of;
use crate::sim::{SimDisk, SimDiskOptions, SimExecutor};
use crate::sstable::BlockedBloom;
use crate::sstable::index::{IndexBuilder, TokenIndex};
use crate::tables::store::Tables;
use crate::tables::{Owner, Replica, TableSetEdit};

/// The output of `work`, and the most that `progress` has changed within one poll.
async fn longest_step<T>(
    work: impl Future<Output = T>,
    progress: impl Fn() -> usize,
) -> (T, usize) {
    let (mut work, mut longest) = (pin!(work), 0);
    let output = poll_fn(|context| {
        let before = progress();
        let polled = work.as_mut().poll(context);
        longest = longest.max(progress().abs_diff(before));
        polled
    })
    .await;
    (output, longest)
}

/// The output of `work`, and how often it has yielded.
fn count_yields<T>(work: impl Future<Output = T>) -> (T, usize) {
    let (mut work, mut yields) = (pin!(work), 0);
    let output = at_once(poll_fn(|context| {
        let polled = work.as_mut().poll(context);
        yields += usize::from(polled.is_pending());
        polled
    }));
    (output, yields)
}

#[test]
fn each_pass_over_a_large_filter_yields() {
    let (mut filter, created) = count_yields(BlockedBloom::with_capacity_in_steps(1 << 20, 16));
    filter.insert(Token(7));
    let (section, encoded) = count_yields(filter.encode_in_steps(1, 512));
    let (read, decoded) = count_yields(BlockedBloom::decode_in_steps(&section, 1, 512));
    assert!(read.unwrap().may_contain(Token(7)));
    // The section is copied and checksummed.
    let pass = filter.size() / STEP_BYTES;
    assert!(created >= pass && encoded.min(decoded) >= 2 * pass, "{created} {encoded} {decoded}");
}

#[test]
fn each_pass_over_a_large_index_yields() {
    const BLOCKS: u32 = 1 << 16;
    let mut builder = IndexBuilder::default();
    (0..BLOCKS).for_each(|block| builder.push(Token(u64::from(block) << 40), block * 256));
    let data_len = u64::from(BLOCKS) * 4096;
    let (section, encoded) =
        count_yields(builder.encode(BLOCKS * 256, Token(u64::MAX), 1, data_len));
    let (index, decoded) =
        count_yields(TokenIndex::decode_in_steps(&section, 1, data_len, data_len));
    let index = index.unwrap();
    for block in (0..BLOCKS).step_by(1023) {
        let touched = index.position(Token((u64::from(block) << 40) + 1), Default::default(), b"k");
        assert_eq!(touched, Some(block as usize));
    }
    let pass = section.len() / STEP_BYTES;
    assert!(encoded >= 2 * pass - 1 && decoded >= 3 * pass, "{encoded} {decoded}");
}

/// All partitions share one seen-set, so its reference count shows how many were copied or dropped.
#[test]
fn commit_and_snapshot_handle_few_partitions_in_each_step() {
    const PARTITIONS: u32 = 4096;
    const OWNER: Owner = Owner { cluster: 1, shard: 0 };
    let executor = SimExecutor::new(1);
    let disk = SimDisk::new(&executor.runtime(), SimDiskOptions::seeded(1));
    let (dir, copy) = (Path::new("shard"), Path::new("copy"));
    let dot = |sequence| (Dot { origin: OriginId(1), sequence }, Timestamp(sequence));
    let sets = [1, 2].map(|sequence| Rc::new(set_of([dot(sequence)])));
    let references = || sets.iter().map(Rc::strong_count).sum::<usize>();
    let step_max = 2 * STEP_BYTES / POINTER_BYTES;
    executor.run(async {
        disk.create_dir(dir).await.unwrap();
        disk.create_dir(copy).await.unwrap();
        let tables = Tables::create(disk.clone(), dir, OWNER).await.unwrap();
        for (seen, stride) in sets.iter().zip([1, 2]) {
            let replica = Replica { incarnation: 1, seen: Rc::clone(seen) };
            let mut edit = TableSetEdit::default();
            let changed = (0..PARTITIONS).step_by(stride).map(PartitionId);
            edit.facts.replicas = changed.map(|partition| (partition, replica.clone())).collect();
            let (committed, longest) =
                longest_step(tables.commit(Vec::new(), |_| edit), references).await;
            committed.unwrap();
            assert!(longest <= step_max, "{longest}");
        }
        let ((), longest) = longest_step(tables.free_superseded(), references).await;
        assert!(longest <= step_max, "{longest}");
        assert_eq!(references(), sets.len() + PARTITIONS as usize, "earlier states are freed");
        let (set, longest) = longest_step(tables.snapshot(copy), references).await;
        assert!(longest <= step_max, "{longest}");
        for dir in [dir, copy] {
            let opened = Tables::open(disk.clone(), dir, OWNER).await.unwrap().current();
            assert_eq!(opened.layout().replicas, set.as_ref().unwrap().layout().replicas);
        }
    });
}
