//! Local pages of a shard on the simulated disk.

use std::path::Path;
use std::rc::Rc;

use annulus_cluster::member::{NodeInfo, Weight};
use annulus_cluster::{NodeId, Topology};
use annulus_engine::identity::Identity;
use annulus_engine::model::{Dot, NamespaceId, OriginId, PartitionId, Record};
use annulus_engine::options::Options;
use annulus_engine::sim::{SimDisk, SimDiskOptions, SimExecutor, SimRuntime};
use annulus_engine::sstable::{TableOptions, TableWriter};
use annulus_engine::tables::{
    AddedTable, Level as TableLevel, Owner, TableSetEdit, TableSummary, Tables,
};
use annulus_net::wire::status::Status;

use super::*;
use crate::delivery::reply::failure_of;
use crate::metadata::namespaces::{Level, QuorumRule};

const BITS: u32 = 8;
/// Partitions of the namespace's placement group.
const PARTITIONS: u32 = 32;
const NAMESPACE: NamespaceId = NamespaceId(0);

struct Fixture {
    executor: SimExecutor,
    shard: Shard<SimDisk, SimRuntime>,
}

impl Fixture {
    /// A shard with one key in each partition. The key of partition `invalid` has siblings that cannot be decoded.
    fn new(invalid: Option<u32>) -> Fixture {
        let record = |partition: u32| Record {
            token: PartitionId(partition).range(BITS).first,
            namespace: NAMESPACE,
            incarnation: 1,
            kind: if invalid == Some(partition) { Kind::Siblings } else { Kind::Put },
            dot: Dot { origin: OriginId(2), sequence: 1 },
            timestamp: Timestamp(1),
            expiry_ms: 0,
            key: b"key".to_vec(),
            value: vec![0xff; 3],
        };
        let executor = SimExecutor::new(1);
        let disk = SimDisk::new(&executor.runtime(), SimDiskOptions::default());
        let identity = Identity {
            cluster: 7,
            node: OriginId(1),
            shard: 0,
            shard_count: 1,
            hash_seed: 3,
            partition_bits: BITS,
            created: WallMicros(0),
        };
        let mut options = Options { partition_bits: BITS, ..Options::default() };
        options.log.segment_size = 256 << 10;
        let dir = Path::new("shard");
        let open = || Shard::open(disk.clone(), executor.runtime(), dir, &identity, options, None);
        // A shard refuses invalid siblings, so they are written to a table while it is closed.
        let shard = executor.run(async {
            open().await?.close().await?;
            let tables = Tables::open(disk.clone(), dir, Owner::of(&identity)).await?;
            add_table(&tables, (0..PARTITIONS).map(record)).await?;
            drop(tables);
            open().await
        });
        Fixture { executor, shard: shard.expect("the shard opens") }
    }

    fn page(&self, scan: &Scan<'_>, replicas: &PageReplicas) -> Result<(LocalPage, Token)> {
        let (secret, wall) = (ContextSecret([1, 2]), WallMicros(0));
        let format = PageFormat {
            flags: scan.flags,
            register: None,
            is_listing: false,
            compares_ballots: false,
            secret,
            wall,
        };
        self.executor.run(read(
            &self.shard,
            scan,
            replicas,
            &format,
            None,
            Page::new(scan, 1000, 1 << 20),
        ))
    }
}

async fn add_table(tables: &Tables<SimDisk>, records: impl Iterator<Item = Record>) -> Result<()> {
    let id = tables.next_table_id();
    let file = tables.create_file(id).await?;
    let mut writer = TableWriter::new(file, tables.identity(id), TableOptions::default());
    for record in records {
        writer.append(&record.as_ref(), &async || ()).await?;
    }
    let meta = writer.finish().await?;
    let summary = TableSummary {
        id,
        size: meta.size,
        span: TokenRange { first: meta.first_token, last: meta.last_token },
        record_count: meta.record_count,
        tombstone_count: 0,
        expiring_count: 0,
        min_expiry_ms: 0,
        max_expiry_ms: 0,
        max_timestamp: meta.max_timestamp,
        written_ms: 0,
    };
    let added = vec![AddedTable { level: TableLevel::Last, summary }];
    let edit = TableSetEdit { added, ..TableSetEdit::default() };
    tables.commit(vec![tables.open_file(id).await?], |_| edit).await
}

/// Nodes 1 and 2 as a quorum of three replicas, in a cluster of `nodes` nodes.
fn replicas(nodes: u32) -> PageReplicas {
    let node = |id: u32| NodeInfo {
        id: NodeId(id),
        peer: format!("h:{id}"),
        client: String::new(),
        dc: "dc1".to_owned(),
        rack: "rack1".to_owned(),
        weight: Weight::ONE,
    };
    let topology = Topology::new(NodeId(1), BITS, (1..=nodes).map(node).collect(), [3]);
    PageReplicas {
        requires_complete: false,
        withheld: None,
        states: None,
        topology: Rc::new(topology.expect("a valid ring")),
        partition_bits: BITS,
        level: Some(Level::Quorum),
        rule: QuorumRule { n: 3, w: Level::Quorum, r: Level::Quorum },
        peers: vec![NodeId(2)],
        has_spare: true,
        requires_chosen: false,
        limit: NAMESPACE.placement_group().range().last,
    }
}

fn scan_from(partition: u32, count_max: u32, flags: u16) -> Scan<'static> {
    let first = PartitionId(partition).range(BITS).first;
    let range = TokenRange { first, ..NAMESPACE.placement_group().range() };
    Scan { namespace: NAMESPACE, count_max, bytes_max: 0, flags, range, after: &[] }
}

#[test]
fn page_with_undecodable_siblings_fails_as_corrupt() {
    let fixture = Fixture::new(Some(10));
    for flags in [0, KEYS_ONLY, READS] {
        let error =
            fixture.page(&scan_from(0, 0, flags), &replicas(3)).expect_err("no key is skipped");
        assert_eq!(failure_of(&error, "").status, Status::CORRUPT, "{error}");
        let (before, _) = fixture.page(&scan_from(0, 10, flags), &replicas(3)).expect("valid keys");
        assert_eq!(before.page.count(), 10);
    }
}

#[test]
fn short_page_checks_only_its_first_partitions() {
    let (local, last) = Fixture::new(None).page(&scan_from(0, 2, 0), &replicas(3)).expect("a page");
    assert_eq!(local.next, Some((PartitionId(1).range(BITS).first, b"key".to_vec())));
    assert_eq!(last, PartitionId(3).range(BITS).last);
}

#[test]
fn page_ends_exactly_where_its_replicas_are_no_quorum() {
    let fixture = Fixture::new(None);
    for nodes in 3..=5 {
        let replicas = replicas(nodes);
        let is_served = |partition: &u32| {
            let all = replicas.topology.replicas(PartitionId(*partition));
            all.contains(&NodeId(1)) && all.contains(&NodeId(2))
        };
        assert!((0..PARTITIONS).any(|it| is_served(&it)));
        for first in (0..PARTITIONS).filter(is_served) {
            let end = (first..PARTITIONS).find(|it| !is_served(it));
            let (local, last) = fixture.page(&scan_from(first, 0, 0), &replicas).expect("a page");
            assert_eq!(local.next, end.map(|it| (PartitionId(it).range(BITS).first, Vec::new())));
            let end = end.unwrap_or(PARTITIONS);
            assert_eq!(
                (local.page.count(), last),
                (end - first, PartitionId(end - 1).range(BITS).last)
            );
        }
    }
}
