//! Requests that are in flight while the topology changes.

use annulus_cluster::rebalance::ClusterMap;
use annulus_engine::sim::{Fault, Op, Rule};

use super::peer_input::intercept;
use super::*;
use crate::metadata::member_commands::Drain;
use crate::metadata::namespaces::Mode;

const PLAIN: OperationFlags = OperationFlags(0);

/// Gives these nodes the next topology generation, with only themselves as members.
fn set_members(nodes: &mut [Node], ids: std::ops::RangeInclusive<u32>) {
    let topology = nodes[0].server.topology();
    let members = ids.map(|id| topology.node(NodeId(id)).unwrap().clone()).collect();
    let mut map = ClusterMap::found(7, 0, BITS, members);
    map.generation = topology.generation() + 1;
    let schema = nodes[0].services.schema().founded(map);
    nodes.iter().for_each(|node| node.services.set(schema.clone()));
}

/// Without a reply, the last writes through a decommissioned node would have an unknown outcome.
#[test]
fn request_forwarded_by_a_removed_node_is_refused_at_once() {
    let is_forwarded = |key: &String| {
        let partition = Token::of(NamespaceId(0), key.as_bytes(), 3).partition(BITS);
        !topology(1, 4).replicas(partition).contains(&NodeId(1))
    };
    let key = (0..).map(|number| format!("key{number}")).find(is_forwarded).unwrap();
    for operation in [put_of(0, &key, PLAIN), get_of(0, &key, PLAIN)] {
        let mut cluster = Cluster::new(4);
        set_members(&mut cluster.nodes[1..], 2..=4);
        let began = cluster.executor.runtime().now();
        assert_eq!(cluster.operation(1, &operation).0, Status::UNAVAILABLE);
        assert!(cluster.executor.runtime().now().nanos_since(began) < 50 * MS);
    }
}

/// A write can wait for a flush for longer than the change of the topology takes.
#[test]
fn replicas_accept_the_old_topology_until_slow_writes_have_ended() {
    for (mode, slow) in [(Mode::Lww, 1..3), (Mode::Siblings, 1..3), (Mode::Siblings, 0..1)] {
        println!("{mode:?}, slow: {slow:?}");
        let mut cluster = Cluster::new(3);
        let settings = Settings { mode: Some(mode), ..Settings::default() };
        assert_eq!(cluster.create(1, "slow", settings).0, Status::OK);
        set_members(&mut cluster.nodes, 1..=3);
        cluster.run(2_500 * MS);
        for node in &cluster.nodes[slow] {
            node.disk.inject(Rule::nth(Op::Sync, 1, Fault::Delay(1_500 * MS)).on("table"));
        }
        let begin = |number| {
            let (key, value, mut body) = (format!("key{number}"), [7; 20_000], Vec::new());
            let Operation::Put(put) = put_of(8, &key, PLAIN) else { unreachable!("it is a put") };
            Operation::Put(Put { value: value[..].into(), ..put }).encode(&mut body);
            cluster.begin(1, Opcode::Put, body)
        };
        let puts: Vec<u64> = (0..100).map(begin).collect();
        cluster.run(300 * MS);
        assert!(cluster.nodes[0].answers.0.len() < puts.len(), "some writes are in flight");
        set_members(&mut cluster.nodes, 1..=3);
        for id in puts {
            assert_eq!(cluster.wait(1, id).0, Status::OK);
        }
        cluster.run(500 * MS);
        for Node { server, .. } in &cluster.nodes {
            assert_eq!(server.cx.network.fence.confirmed, server.topology().generation());
        }
    }
}

#[test]
fn withdrawn_drain_is_repeated_to_other_nodes() {
    let mut cluster = Cluster::new(3);
    set_members(&mut cluster.nodes, 1..=3);
    cluster.run(100 * MS);
    for for_ms in [3_600_000, 1] {
        let drain = Command::MembersDrain(Drain { node: 3, for_ms });
        assert_eq!(cluster.admin(1, &drain).0, Status::OK);
    }
    intercept(&mut cluster, NodeId(2), |message| {
        let PeerMessage::Forward { body, .. } = message else { return false };
        String::from_utf8_lossy(body).contains("members.withdrawn")
    });
}
