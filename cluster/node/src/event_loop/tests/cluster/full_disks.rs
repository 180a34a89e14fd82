//! Clusters in which some nodes refuse new data because their disks are full.

use annulus_net::wire::operation::Delete;

use super::harness::FULL_DISK_BYTES;
use super::scans::scan;
use super::*;
use crate::health::Fault as NodeFault;
use crate::metadata::namespaces::Mode;

const KEYS: usize = 24;

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("key{number}"))
}

fn set_capacity(cluster: &Cluster, nodes: &[usize], bytes: u64) {
    nodes.iter().for_each(|node| cluster.nodes[node - 1].disk.set_capacity(bytes));
}

/// Also returns the IDs of a namespace in each mode.
fn three_nodes() -> (Cluster, [u32; 3]) {
    let mut cluster = Cluster::new(3);
    let ids = [Mode::Lww, Mode::Siblings, Mode::Linearizable].map(|mode| {
        let name = format!("{mode:?}").to_lowercase();
        let settings = Settings { mode: Some(mode), ..Settings::default() };
        assert_eq!(cluster.create(1, &name, settings).0, Status::OK);
        cluster.run(50 * MS);
        cluster.nodes[0].server.cx.schema.by_name(&name).unwrap().id.0
    });
    cluster.run(3_000 * MS);
    (cluster, ids)
}

/// Checks gets and scans of the default namespace through each node.
fn assert_all_keys_are_read(cluster: &mut Cluster) {
    for at in 1..=5 {
        for key in keys() {
            let (status, body) = cluster.get(at, 0, &key, OperationFlags::default());
            assert_eq!(status, Status::OK, "{key} through node {at}");
            assert_eq!(response::ReadReply::decode(&body).unwrap().values.len(), 1);
        }
        assert_eq!(scan(cluster, at, 0, 0).map(|listing| listing.len()), Ok(KEYS), "node {at}");
    }
}

#[test]
fn one_full_disk_of_three_fails_no_write_through_any_node() {
    let (mut cluster, namespaces) = three_nodes();
    set_capacity(&cluster, &[1], FULL_DISK_BYTES);
    // The other nodes may not know yet.
    cluster.run(200 * MS);
    for _ in ["before gossip", "after gossip"] {
        for (namespace, at) in namespaces.into_iter().flat_map(|id| [1, 2, 3].map(|at| (id, at))) {
            for key in keys().take(8) {
                let statuses = [put_of, get_of].map(|operation| {
                    cluster.operation(at, &operation(namespace, &key, OperationFlags::default())).0
                });
                assert_eq!(statuses, [Status::OK; 2], "{key} of {namespace} through node {at}");
            }
        }
        cluster.run(1_500 * MS);
    }
}

#[test]
fn two_full_disks_of_three_refuse_puts_as_not_started_and_accept_deletes() {
    let (mut cluster, namespaces) = three_nodes();
    set_capacity(&cluster, &[1, 2], FULL_DISK_BYTES);
    cluster.run(2_500 * MS);
    for (namespace, at) in namespaces.into_iter().flat_map(|id| [1, 3].map(|at| (id, at))) {
        let put = put_of(namespace, "key", OperationFlags::default());
        assert_eq!(cluster.operation(at, &put).0, Status::FULL, "{namespace} through node {at}");
        let Operation::Put(Put { token, namespace, key, options, .. }) = put else {
            unreachable!()
        };
        let delete = Operation::Delete(Delete { token, namespace, key, options });
        assert_eq!(cluster.operation(at, &delete).0, Status::OK, "{namespace:?} through node {at}");
    }
}

#[test]
fn two_full_disks_of_five_hide_no_write_until_they_have_caught_up() {
    let mut cluster = Cluster::new(5);
    cluster.run(2_000 * MS);
    set_capacity(&cluster, &[4, 5], FULL_DISK_BYTES);
    cluster.run(2_500 * MS);
    for (key, at) in keys().zip((1..=5).cycle()) {
        assert_eq!(cluster.put(at, 0, &key, OperationFlags::default()).0, Status::OK, "{key}");
    }
    cluster.run(500 * MS);
    assert_all_keys_are_read(&mut cluster);

    // The space returns, but catch-up makes no progress.
    cluster.lossy = Some(Lane::Background);
    set_capacity(&cluster, &[4, 5], 1 << 40);
    cluster.run(6_000 * MS);
    let is_behind = |node: &Node| node.server.faults().contains(NodeFault::Behind);
    assert!(cluster.nodes[3..].iter().all(is_behind));
    assert_all_keys_are_read(&mut cluster);

    cluster.lossy = None;
    let has_caught_up = (0..120).any(|_| {
        cluster.run(500 * MS);
        !cluster.nodes.iter().any(is_behind)
    });
    assert!(has_caught_up);
    assert_all_keys_are_read(&mut cluster);
}

#[test]
fn full_replica_reports_no_lag_of_a_feed_that_the_others_serve() {
    let mut cluster = Cluster::new(3);
    for node in &cluster.nodes {
        let mut schema = node.services.schema();
        schema.raise(crate::metadata::upgrade::LEVELS.highest);
        schema.set_feed("default", 3_600_000, WallMicros(1)).unwrap();
        node.services.set(schema);
    }
    let reporting = |cluster: &Cluster| {
        [0, 1, 2].map(|at| {
            let server = &cluster.nodes[at].server;
            !server.replication.feeds.lags(&server.cx).is_empty()
        })
    };
    cluster.run(3_000 * MS);
    assert_eq!(reporting(&cluster), [true; 3]);
    set_capacity(&cluster, &[1], FULL_DISK_BYTES);
    cluster.run(2_500 * MS);
    assert_eq!(reporting(&cluster), [false, true, true]);
}

#[test]
fn node_that_cannot_store_a_topology_is_not_the_planner() {
    let mut cluster = Cluster::new(3);
    for (is_outdated, planner) in [(true, 2), (false, 1)] {
        let faults =
            crate::health::Faults::default().with(NodeFault::MetadataOutdated, is_outdated);
        cluster.nodes[0].server.note_condition(faults, None);
        cluster.run(3_000 * MS);
        for Node { server, .. } in &cluster.nodes {
            assert_eq!(
                server.replication.gossip.planner(&server.cx.network),
                Some(NodeId(planner))
            );
        }
    }
}
