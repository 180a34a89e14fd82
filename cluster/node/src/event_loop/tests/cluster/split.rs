//! Requests of an `ap` namespace at a shard that has split its partitions, and waits for the other nodes to do so.

use super::*;

/// Four nodes, of which the first waits for the split of both other replicas of a key. Their messages are lost
/// until `isolated` is cleared. Returns the key and those replicas.
fn cluster_awaiting_splits() -> (Cluster, String, Vec<NodeId>) {
    let mut cluster = Cluster::new(4);
    let now = cluster.executor.runtime().now();
    let server = &mut cluster.nodes[0].server;
    let replicas_of = |key: &str| {
        let partition = Token::of(NamespaceId(0), key.as_bytes(), 3).partition(BITS);
        server.topology().replicas(partition).to_vec()
    };
    let mut keys = (0..100).map(|number| format!("key{number}"));
    let key = keys.find(|key| replicas_of(key).contains(&NodeId(1))).expect("a key of node 1");
    let mut others = replicas_of(&key);
    others.retain(|node| *node != NodeId(1));
    for node in &others {
        server.cx.network.peers.note(now, *node, crate::peers::PeerEvent::SplitAwaited);
    }
    cluster.nodes[0].inbox.clear();
    cluster.isolated.extend(others.iter().map(|node| node.0));
    (cluster, key, others)
}

/// The coordinator and a fallback replica acknowledged the write, and a quorum of the other replicas lacked it.
#[test]
fn splitting_replicas_are_not_replaced_by_fallbacks() {
    let (mut cluster, key, _) = cluster_awaiting_splits();
    let flags = OperationFlags::default();
    assert_eq!(cluster.put(1, 0, &key, flags).0, Status::UNAVAILABLE);
    assert_eq!(cluster.get(1, 0, &key, flags).0, Status::UNAVAILABLE);
    cluster.isolated.clear();
    cluster.run(1_500 * MS);
    assert!(!cluster.nodes[0].server.cx.network.peers.is_splitting());
    assert_eq!(cluster.put(1, 0, &key, flags).0, Status::OK);
}

#[test]
fn replicas_that_are_down_during_a_split_are_replaced_by_fallbacks() {
    let (mut cluster, key, others) = cluster_awaiting_splits();
    for node in others {
        cluster.cut_off(node.0);
    }
    assert_eq!(cluster.put(1, 0, &key, OperationFlags::default()).0, Status::OK);
}

#[test]
fn replicas_that_never_report_their_split_are_replaced_by_fallbacks() {
    let (mut cluster, key, _) = cluster_awaiting_splits();
    cluster.run(crate::timeouts::SPLIT_WAIT_NANOS);
    assert_eq!(cluster.put(1, 0, &key, OperationFlags::default()).0, Status::OK);
}
