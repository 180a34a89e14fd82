//! Linearizable operations whose proposer loses its disk after they have begun.

use annulus_net::wire::fields::{Condition, Ttl};
use annulus_net::wire::operation::Delete;

use super::*;
use crate::health::{Fault as NodeFault, Faults};

const REGISTERS: u32 = 8;

/// Three nodes that have a key only in their tables. Node 1 is its first replica.
fn with_flushed_key() -> (Cluster, String) {
    let mut cluster = Cluster::new(3);
    let settings = Settings { mode: Some(namespaces::Mode::Linearizable), ..Settings::default() };
    assert_eq!(cluster.create(1, "registers", settings).0, Status::OK);
    cluster.run(2_500 * MS);
    let key = cluster.key_with_first_replica(NamespaceId(REGISTERS), 1);
    assert_eq!(cluster.put(1, REGISTERS, &key, OperationFlags::default()).0, Status::OK);
    cluster.run(500 * MS);
    for node in &cluster.nodes {
        cluster.executor.run(node.server.shard().flush()).unwrap();
    }
    (cluster, key)
}

#[test]
fn proposer_that_cannot_read_the_key_forwards_the_whole_write() {
    let Operation::Put(template) = put_of(REGISTERS, "", OperationFlags::default()) else {
        unreachable!()
    };
    let (mut cluster, name) = with_flushed_key();
    cluster.nodes[0].disk.inject(Rule::nth(Op::Read, 1, Fault::Eio).forever());
    let get = get_of(REGISTERS, &name, OperationFlags::default());
    let (token, namespace, key) = (get.token(), template.namespace, name.as_bytes());
    let expiry_ms = cluster.nodes[0].server.cx.wall.as_millis() + 3_600_000;
    let mut put = Put { token, key, value: b"new"[..].into(), ttl: Ttl::At(expiry_ms), ..template };

    put.options.condition = Condition::IfAbsent;
    let (status, body) = cluster.operation(1, &Operation::Put(put));
    assert_eq!(status, Status::CONDITION_FALSE);
    put.options.condition = Condition::IfVersion(response::decode_write(&body).unwrap().version);
    assert_eq!(cluster.operation(2, &Operation::Put(put)).0, Status::OK);
    let (_, body) = cluster.operation(3, &get);
    let found = &response::ReadReply::decode(&body).unwrap().values[0];
    assert_eq!((found.value.to_vec(), found.expiry_ms), (b"new".to_vec(), expiry_ms));

    let delete = Operation::Delete(Delete { token, namespace, key, options: template.options });
    assert_eq!(cluster.operation(1, &delete).0, Status::OK);
    assert_eq!(cluster.operation(1, &get).0, Status::NOT_FOUND);
}

#[test]
fn write_fails_at_once_if_no_replica_can_read_the_key() {
    let (mut cluster, key) = with_flushed_key();
    for node in &cluster.nodes {
        node.disk.inject(Rule::nth(Op::Read, 1, Fault::Eio).forever());
    }
    let began = cluster.nodes[0].server.cx.now;
    assert_eq!(cluster.put(1, REGISTERS, &key, OperationFlags::default()).0, Status::UNAVAILABLE);
    assert!(cluster.nodes[0].server.cx.now.nanos_since(began) < 100 * MS);
}

#[test]
fn operations_leave_a_proposer_when_its_disk_is_reported_as_stalled() {
    let (mut cluster, key) = with_flushed_key();
    cluster.nodes[0].disk.inject(Rule::nth(Op::Read, 1, Fault::Hang).forever());
    let ids = [put_of, get_of].map(|operation| {
        let operation = operation(REGISTERS, &key, OperationFlags::default());
        cluster.begin_forwarded(&operation).0
    });
    cluster.run(1_500 * MS);
    assert!(ids.iter().all(|id| !cluster.nodes[0].answers.0.contains_key(id)));
    let stalled = Faults::default().with(NodeFault::DiskStalled, true);
    cluster.nodes[0].server.note_condition(stalled, None);
    assert_eq!(ids.map(|id| cluster.wait(1, id).0), [Status::BUSY, Status::OK]);
    assert_eq!(cluster.put(1, REGISTERS, &key, OperationFlags::default()).0, Status::OK);
}
