//! Tests of the level `local` for requests that the first node cannot coordinate itself.

use super::*;

#[test]
fn local_request_is_not_served_by_another_data_centre() {
    // Nodes 1 and 3 are in the first data centre, and only node 3 stores the key there.
    let mut cluster = Cluster::in_data_centres(4, 2);
    let topology = Rc::clone(&cluster.nodes[0].server.cx.network.topology);
    let is_elsewhere = |key: &String| {
        !topology.is_replica(Token::of(NamespaceId(0), key.as_bytes(), 3).partition(BITS))
    };
    let key = (0..).map(|number| format!("key-{number}")).find(is_elsewhere).unwrap();
    let flags = OperationFlags::default();
    let (Operation::Put(put), Operation::Get(get)) =
        (put_of(0, &key, flags), get_of(0, &key, flags))
    else {
        unreachable!("the functions return these operations")
    };
    let options = WriteOptions { level: Level::Local, ..put.options };
    let requests = [
        Operation::Put(Put { options, ..put }),
        Operation::Get(Get { level: Level::Local, ..get }),
    ];
    let statuses = |cluster: &mut Cluster| requests.each_ref().map(|it| cluster.operation(1, it).0);
    assert_eq!(statuses(&mut cluster), [Status::OK; 2]);

    // The requests are on their way to node 3 when it is lost, and are then sent to the other data centre.
    cluster.broken = Some(NodeId(3));
    cluster.isolated.insert(3);
    assert!(!statuses(&mut cluster).contains(&Status::OK));
    cluster.cut_off(3);
    assert_eq!(statuses(&mut cluster), [Status::UNAVAILABLE; 2]);
    assert_eq!(cluster.get(1, 0, &key, flags).0, Status::OK, "a quorum of all replicas is left");
}
