//! Which replicas a linearizable read contacts, and what an impaired replica costs.

use annulus_cluster::message::Want;

use super::*;

const REGISTERS: u32 = 8;
/// The least hedge delay, in loop iterations of the harness.
const HEDGE_TURNS: u64 = 4;

/// Three nodes that store the key `k`.
fn with_key(data_centres: u32) -> Cluster {
    let mut cluster = Cluster::in_data_centres(3, data_centres);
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
fn paused_replica_delays_one_read_and_is_avoided_until_it_replies_to_a_probe() {
    let mut cluster = with_key(1);
    let (first, spare, usual_turns) = usual_read(&mut cluster);
    cluster.paused = Some(first);
    assert_eq!(read(&mut cluster), (vec![first, spare], usual_turns + HEDGE_TURNS));
    let mut probes = 0;
    for _ in 0..40 {
        let (contacted, turns) = read(&mut cluster);
        assert!(contacted.contains(&spare) && turns == usual_turns, "{contacted:?}, {turns} turns");
        probes += contacted.len() - 1;
    }
    assert_eq!(probes, 2);
    // Its late replies do not count.
    cluster.paused = None;
    cluster.run(2 * MS);
    assert_eq!(read(&mut cluster).0, [spare]);
    cluster.run(25 * MS);
    assert_eq!(read(&mut cluster).0, [2, 3]);
    assert_eq!(read(&mut cluster).0, [first]);
}

#[test]
fn avoided_replica_is_used_again_when_the_other_one_pauses() {
    let mut cluster = with_key(1);
    let (first, spare, usual_turns) = usual_read(&mut cluster);
    for (paused, other) in [(first, spare), (spare, first)] {
        cluster.paused = Some(paused);
        assert_eq!(read(&mut cluster), (vec![paused, other], usual_turns + HEDGE_TURNS));
        assert_eq!(read(&mut cluster), (vec![other], usual_turns));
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
