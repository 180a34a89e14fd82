//! Which replicas a linearizable read contacts, and what an impaired replica costs.

use annulus_cluster::message::Want;

use super::*;

const REGISTERS: u32 = 8;
/// The least hedge delay, in loop iterations of the harness.
const HEDGE_TURNS: u64 = 4;

/// Three nodes that store the key `k`.
fn with_key(data_centres: u32) -> Cluster {
    store_key(Cluster::in_data_centres(3, data_centres))
}

fn store_key(mut cluster: Cluster) -> Cluster {
    let settings = Settings { mode: Some(namespaces::Mode::Linearizable), ..Settings::default() };
    assert_eq!(cluster.create(1, "registers", settings).0, Status::OK);
    cluster.run(2_500 * MS);
    assert_eq!(cluster.put(1, REGISTERS, "k", OperationFlags::default()).0, Status::OK);
    cluster.run(10 * MS);
    cluster
}

/// Reads the key at node 1. Returns the nodes that were sent a request for the version, in order, and the number
/// of loop iterations until the reply.
fn read(cluster: &mut Cluster) -> (Vec<u32>, u64) {
    let mut body = Vec::new();
    get_of(REGISTERS, "k", OperationFlags::default()).encode(&mut body);
    let id = cluster.begin(1, Opcode::Get, body);
    let is_request = |(_, bytes): &(PeerShard, Vec<u8>)| {
        let message = PeerMessage::decode(bytes);
        matches!(message, Ok(PeerMessage::KeyAsk { ask: request, .. }) if request.want == Want::Digest)
    };
    let (mut contacted, mut turns) = (Vec::new(), 0);
    while !cluster.nodes[0].answers.0.contains_key(&id) {
        // Only a paused node keeps its messages.
        let kept = cluster.paused.map_or(0, |node| cluster.nodes[node as usize - 1].inbox.len());
        cluster.turn();
        turns += 1;
        for (number, node) in (1..).zip(&cluster.nodes) {
            let old = if cluster.paused == Some(number) { kept } else { 0 };
            contacted.extend(node.inbox[old..].iter().filter(|it| is_request(it)).map(|_| number));
        }
    }
    let (status, body) = cluster.wait(1, id);
    assert_eq!(status, Status::OK);
    assert_eq!(response::ReadReply::decode(&body).unwrap().values[0].value.to_vec(), b"value");
    (contacted, turns)
}

/// The one node that reads contact while all are healthy, the spare, and the latency.
fn usual_read(cluster: &mut Cluster) -> (u32, u32, u64) {
    let (contacted, turns) = read(cluster);
    assert_eq!(contacted.len(), 1);
    (contacted[0], 5 - contacted[0], turns)
}

#[test]
fn paused_replica_delays_one_read_and_is_avoided_for_a_multiple_of_its_pause() {
    let mut cluster = with_key(1);
    let (first, spare, usual_turns) = usual_read(&mut cluster);
    cluster.paused = Some(first);
    assert_eq!(read(&mut cluster), (vec![first, spare], usual_turns + HEDGE_TURNS));
    for _ in 0..40 {
        assert_eq!(read(&mut cluster), (vec![spare], usual_turns));
    }
    cluster.paused = None;
    cluster.run(100 * MS);
    assert_eq!(read(&mut cluster).0, [spare]);
    cluster.run(2_000 * MS);
    assert_eq!(read(&mut cluster).0, [first]);
}

/// Reads a last-write-wins key at node 1. Returns whether the paused node was sent a request for it.
fn quorum_read_contacts_paused_node(cluster: &mut Cluster) -> bool {
    let paused = cluster.paused.unwrap() as usize - 1;
    let kept = cluster.nodes[paused].inbox.len();
    let mut body = Vec::new();
    get_of(0, "k", OperationFlags::default()).encode(&mut body);
    let id = cluster.begin(1, Opcode::Get, body);
    cluster.wait(1, id);
    let is_read = |bytes| matches!(PeerMessage::decode(bytes), Ok(PeerMessage::Read { .. }));
    cluster.nodes[paused].inbox[kept..].iter().any(|it| is_read(&it.1))
}

#[test]
fn node_that_one_kind_of_request_finds_late_is_avoided_by_all() {
    for finder in ["linearizable read", "quorum read", "forwarded write"] {
        let mut cluster = store_key(super::batches::finalized(3));
        let (first, spare, usual_turns) = usual_read(&mut cluster);
        // A key whose proposer is that node.
        let proposer = |cluster: &Cluster, key: &str| {
            let topology = &cluster.nodes[0].server.cx.network.topology;
            let token = get_of(REGISTERS, key, OperationFlags::default()).token();
            topology.replicas(token.partition(topology.partition_bits()))[0]
        };
        let key =
            (0..).map(|it| it.to_string()).find(|it| proposer(&cluster, it).0 == first).unwrap();
        let begin_write = |cluster: &mut Cluster| {
            let mut body = Vec::new();
            put_of(REGISTERS, &key, OperationFlags::default()).encode(&mut body);
            cluster.begin(1, Opcode::Put, body)
        };
        cluster.paused = Some(first);
        match finder {
            "linearizable read" => _ = read(&mut cluster),
            // The first of them are hedged before the node counts as late.
            "quorum read" => assert!((0..100).any(|_| {
                quorum_read_contacts_paused_node(&mut cluster);
                let cx = &cluster.nodes[0].server.cx;
                cx.health().is_any_late(cx.now)
            })),
            _ => {
                begin_write(&mut cluster);
                cluster.run(30 * MS);
            }
        }
        assert!(!quorum_read_contacts_paused_node(&mut cluster), "{finder}");
        assert_eq!(read(&mut cluster), (vec![spare], usual_turns), "{finder}");
        let id = begin_write(&mut cluster);
        assert_eq!(cluster.wait(1, id).0, Status::OK, "{finder}");
    }
}

#[test]
fn avoided_replica_is_used_again_when_the_other_one_pauses() {
    let mut cluster = with_key(1);
    let (first, spare, usual_turns) = usual_read(&mut cluster);
    for (paused, other) in [(first, spare), (spare, first)] {
        cluster.paused = Some(paused);
        let (contacted, turns) = read(&mut cluster);
        assert!(contacted == [paused, other] && turns <= usual_turns + HEDGE_TURNS + 1, "{turns}");
        assert_eq!(read(&mut cluster).1, usual_turns);
    }
}

#[test]
fn lost_link_does_not_delay_a_read() {
    let mut cluster = with_key(1);
    let (first, spare, usual_turns) = usual_read(&mut cluster);
    cluster.cut_off(first);
    assert_eq!(read(&mut cluster), (vec![spare], usual_turns));
}

#[test]
fn read_prefers_its_data_centre_and_contacts_all_if_that_has_no_majority() {
    assert_eq!(read(&mut with_key(2)).0, [3]);
    assert_eq!(read(&mut with_key(3)).0, [2, 3]);
}
