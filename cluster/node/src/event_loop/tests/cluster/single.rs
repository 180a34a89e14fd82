//! Registers that a single node wrote before it founded a cluster: their values have no header.

use annulus_cluster::linearizable::value::{SINGLE_NODE, with_header};
use annulus_engine::model::Record;
use annulus_net::wire::fields::{Condition, Version};

use super::*;

const REGISTERS: NamespaceId = NamespaceId(8);
/// Each could be the beginning of a header, except the last.
const VALUES: [&[u8]; 6] = [b"", b"\0", b"\x01 value", b"\x02 value", &[0; 100], b"value"];

fn name(at: usize) -> String {
    format!("key-{at}")
}

/// A record as a single node stores it.
fn stored(at: usize, timestamp: Timestamp) -> Record {
    let key = name(at).into_bytes();
    Record {
        token: Token::of(REGISTERS, &key, 3),
        namespace: REGISTERS,
        incarnation: 0,
        kind: Kind::Put,
        dot: Dot { origin: SINGLE_NODE, sequence: 1 + at as u64 },
        timestamp,
        expiry_ms: 0,
        key,
        value: VALUES[at].to_vec(),
    }
}

fn read(cluster: &mut Cluster, at: u32, key: &str) -> (Vec<u8>, Version) {
    let (status, body) = cluster.get(at, REGISTERS.0, key, OperationFlags::default());
    assert_eq!(status, Status::OK, "{key} at node {at}");
    let reply = response::ReadReply::decode(&body).expect("an answer");
    let value = reply.values.first().unwrap_or_else(|| panic!("{key} at node {at} is absent"));
    (value.value.to_vec(), value.version)
}

/// A value of a single node has no header, so its first bytes must not be taken for one.
#[test]
fn single_node_data_is_readable_and_writable_on_all_nodes() {
    let mut cluster = Cluster::new(3);
    let settings = Settings { mode: Some(namespaces::Mode::Linearizable), ..Settings::default() };
    assert_eq!(cluster.create(1, "registers", settings).0, Status::OK);
    cluster.run(3_000 * MS);
    let wall = cluster.executor.runtime().wall();
    let stamp = Timestamp::new(WallMicros(wall.0 - 60_000_000), 0);
    for at in 0..VALUES.len() {
        let record = stored(at, stamp);
        // The first node has the record unchanged, the second got it from a node of this release, and the
        // third from a node of a release that sent it unchanged.
        let sent = with_header(&record.as_ref()).expect("it has none");
        for (node, record) in [&record, &sent, &record].into_iter().enumerate() {
            let shard = cluster.nodes[node].server.shard();
            let lsn = shard.merge_again(&record.as_ref(), wall).expect("taken");
            cluster.executor.run(shard.wait_visible(lsn)).expect("a disk that works");
        }
    }
    cluster.run(1_000 * MS);
    for (at, value) in VALUES.iter().enumerate() {
        let version = Version { timestamp: stamp, dot: stored(at, stamp).dot };
        for node in 1..=3 {
            assert_eq!(read(&mut cluster, node, &name(at)), (value.to_vec(), version), "{at}");
        }
        let key = name(at);
        let put = Put {
            token: Token::of(REGISTERS, key.as_bytes(), 3),
            namespace: REGISTERS,
            key: key.as_bytes(),
            value: b"later".into(),
            ttl: Ttl::Never,
            options: WriteOptions {
                condition: Condition::IfVersion(version),
                ..WriteOptions::default()
            },
        };
        let node = 1 + u32::try_from(at % 3).expect("one of three");
        assert_eq!(cluster.operation(node, &Operation::Put(put)).0, Status::OK, "{at}");
        assert_eq!(read(&mut cluster, 1, &key).0, b"later");
    }
}
