//! Successive writes through one node keep their order when their coordinator changes.

use annulus_net::wire::operation::Delete;

use super::*;
use crate::metadata::namespaces::Mode;

/// Node 1 forwards a put to a replica with a fast clock, and then a delete to a replica that has missed the put.
fn delete_follows_a_put_that_its_coordinator_lacks(mode: Mode) {
    let mut cluster = Cluster::new(5);
    let (_, reply) =
        cluster.create(1, "keys", Settings { mode: Some(mode), ..Settings::default() });
    // A node that has just started would wait for its links.
    cluster.run(6_000 * MS);
    let id = u32::try_from(reply["id"].as_u64().unwrap()).unwrap();
    let topology = Rc::clone(&cluster.nodes[0].server.cx.network.topology);
    let replicas = |key: &String| {
        topology.replicas(Token::of(NamespaceId(id), key.as_bytes(), 3).partition(BITS))
    };
    let name = (0..1_000)
        .map(|it| format!("key{it}"))
        .find(|it| !replicas(it).contains(&NodeId(1)))
        .unwrap();
    let [fast, other, behind] = *replicas(&name) else { unreachable!("three replicas") };
    cluster.lossy = Some(Lane::Background);
    cluster.executor.runtime_of(fast.0).set_wall_offset(300_000);
    cluster.cut_off(behind.0);
    cluster.nodes[0].server.peer_down(other);
    let put = put_of(id, &name, OperationFlags::STRICT);
    let (status, body) = cluster.operation(1, &put);
    assert_eq!(status, Status::OK);
    let written = response::decode_write(&body).unwrap().version.timestamp;

    cluster.isolated.clear();
    cluster.meet();
    for node in [fast, other] {
        cluster.nodes[0].server.peer_down(node);
    }
    cluster.run(5 * MS);
    let Operation::Put(Put { token, namespace, key, options, .. }) = put else {
        unreachable!("it is a put")
    };
    let (status, body) =
        cluster.operation(1, &Operation::Delete(Delete { token, namespace, key, options }));
    assert_eq!(status, Status::OK);
    assert_eq!(response::decode_write(&body).unwrap().version.dot.origin.0, behind.0);
    assert!(
        written.wall() > cluster.executor.runtime().wall(),
        "the put is ahead of that replica's clock"
    );
    assert_eq!(cluster.get(fast.0, id, &name, OperationFlags::STRICT).0, Status::NOT_FOUND);
}

#[test]
fn forwarded_write_wins_over_an_earlier_one_from_a_faster_clock() {
    delete_follows_a_put_that_its_coordinator_lacks(Mode::Lww);
}

#[test]
fn forwarded_delete_removes_an_earlier_sibling_that_its_coordinator_lacks() {
    delete_follows_a_put_that_its_coordinator_lacks(Mode::Siblings);
}
