//! Scans at nodes whose replica has missed writes, or that reach too few other replicas.

use annulus_net::wire::operation::Delete;
use annulus_net::wire::response::{PageRef, ReadPageRef};
use annulus_net::wire::scan::{KEYS_ONLY, READS, SINGLE_REPLICA, TOMBSTONES};

use super::*;
use crate::metadata::namespaces::Mode;

const STRICT: OperationFlags = OperationFlags::STRICT;

/// Keys with their values, in scan order. A deleted key has the value `deleted`.
type Listing = Vec<(String, String)>;

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Scans a namespace in pages of 20 records.
pub(super) fn scan(
    cluster: &mut Cluster,
    at: u32,
    namespace: u32,
    flags: u16,
) -> Result<Listing, Status> {
    let namespace = NamespaceId(namespace);
    let (mut listing, mut next) = (Vec::new(), Some((Token::MIN, Vec::new())));
    while let Some((first, after)) = next {
        let range = TokenRange { first, ..namespace.placement_group().range() };
        let mut body = Vec::new();
        Scan { namespace, count_max: 20, bytes_max: 0, flags, range, after: &after }
            .encode(&mut body);
        let (status, body) = cluster.request(at, Opcode::Scan, body);
        if status != Status::OK {
            return Err(status);
        }
        let position = if flags & READS != 0 {
            let page = ReadPageRef::decode(&body).unwrap();
            for (key, read) in &page.reads {
                assert!(!read.facts.context.is_empty());
                listing.extend(read.values.iter().map(|it| (text(key), text(&it.value.to_vec()))));
            }
            page.next
        } else {
            let page = PageRef::decode(&body, namespace).unwrap();
            listing.extend(page.records.iter().map(|record| match record.kind {
                Kind::Delete => (text(record.key), "deleted".to_owned()),
                _ => (text(record.key), text(&record.value.to_vec())),
            }));
            page.next
        };
        next = position.map(|(token, key)| (token, key.to_vec()));
    }
    Ok(listing)
}

fn sorted(mut listing: Listing) -> Listing {
    listing.sort();
    listing
}

/// Writes or deletes a key through node 1.
fn write(cluster: &mut Cluster, namespace: u32, key: &str, value: Option<&str>) {
    let Operation::Put(put) = put_of(namespace, key, STRICT) else { unreachable!() };
    let Put { token, namespace, key, options, .. } = put;
    let operation = match value {
        Some(value) => Operation::Put(Put { value: value.as_bytes().into(), ..put }),
        None => Operation::Delete(Delete { token, namespace, key, options }),
    };
    assert_eq!(cluster.operation(1, &operation).0, Status::OK);
}

/// Node 3 has missed overwrites, deletes and new keys, and cannot catch up. Returns the cluster, the ID of the
/// namespace and its contents.
fn with_stale_replica(mode: Mode) -> (Cluster, u32, Listing) {
    let mut cluster = Cluster::new(3);
    let settings = Settings { mode: Some(mode), ..Settings::default() };
    assert_eq!(cluster.create(1, "data", settings).0, Status::OK);
    cluster.run(3_000 * MS);
    let id = cluster.nodes[0].server.cx.schema.by_name("data").unwrap().id.0;
    (0..60).for_each(|number| write(&mut cluster, id, &format!("key{number}"), Some("old")));
    cluster.run(200 * MS);
    cluster.lossy = Some(Lane::Background);
    cluster.cut_off(3);
    let mut expected = Vec::new();
    for number in 0..120 {
        let key = format!("key{number}");
        let is_kept = number < 20;
        let is_deleted = (20..40).contains(&number);
        if is_kept || (mode == Mode::Siblings && (40..60).contains(&number)) {
            expected.push((key.clone(), "old".to_owned()));
        }
        if !is_kept {
            write(&mut cluster, id, &key, (!is_deleted).then_some("new"));
        }
        if !is_kept && !is_deleted {
            expected.push((key, "new".to_owned()));
        }
    }
    cluster.isolated.clear();
    cluster.meet();
    (cluster, id, sorted(expected))
}

#[test]
fn scan_at_a_stale_replica_returns_every_acknowledged_write() {
    for mode in [Mode::Lww, Mode::Siblings, Mode::Linearizable] {
        for flags in [0, READS, KEYS_ONLY] {
            let (mut cluster, id, mut expected) = with_stale_replica(mode);
            assert_eq!(scan(&mut cluster, 3, id, SINGLE_REPLICA).unwrap().len(), 60, "{mode:?}");
            if flags == KEYS_ONLY {
                expected.iter_mut().for_each(|(_, value)| value.clear());
            }
            let found = scan(&mut cluster, 3, id, flags).map(sorted);
            assert_eq!(found, Ok(expected), "{mode:?}, flags {flags}");
        }
    }
}

/// The empty replica and the stale one must not form a majority.
#[test]
fn linearizable_scan_does_not_count_a_replica_that_lost_its_disk() {
    let (mut cluster, id, expected) = with_stale_replica(Mode::Linearizable);
    cluster.cut_off(2);
    cluster.replace_disk(2);
    cluster.isolated.clear();
    cluster.meet();
    cluster.cut_off(1);
    for at in [2, 3] {
        assert_eq!(scan(&mut cluster, at, id, 0), Err(Status::UNAVAILABLE), "node {at}");
    }
    assert_eq!(scan(&mut cluster, 2, id, SINGLE_REPLICA), Ok(Vec::new()));
    cluster.isolated.clear();
    cluster.meet();
    cluster.run(3_000 * MS);
    for at in [2, 3] {
        assert_eq!(scan(&mut cluster, at, id, 0).map(sorted).as_ref(), Ok(&expected), "node {at}");
    }
}

#[test]
fn scan_with_tombstones_lists_deletes_the_replica_missed() {
    let (mut cluster, id, mut expected) = with_stale_replica(Mode::Lww);
    expected.extend((20..40).map(|number| (format!("key{number}"), "deleted".to_owned())));
    assert_eq!(scan(&mut cluster, 3, id, TOMBSTONES).map(sorted), Ok(sorted(expected)));
}

#[test]
fn scan_uses_another_replica_if_one_does_not_reply() {
    for silent in [1, 2] {
        let (mut cluster, id, expected) = with_stale_replica(Mode::Lww);
        // Its links stay up.
        cluster.isolated.insert(silent);
        assert_eq!(scan(&mut cluster, 3, id, 0).map(sorted), Ok(expected));
    }
}

#[test]
fn scan_without_a_quorum_fails_unless_one_replica_is_enough() {
    let (mut cluster, id, expected) = with_stale_replica(Mode::Lww);
    cluster.cut_off(1);
    assert_eq!(scan(&mut cluster, 1, id, 0), Err(Status::UNAVAILABLE));
    assert_eq!(scan(&mut cluster, 1, id, SINGLE_REPLICA).map(sorted), Ok(expected));
}

#[test]
fn scan_at_any_of_five_nodes_covers_the_whole_ring() {
    let mut cluster = Cluster::new(5);
    let all: Listing = (0..150).map(|number| (format!("key{number}"), "v".to_owned())).collect();
    all.iter().for_each(|(key, value)| write(&mut cluster, 0, key, Some(value)));
    let orders: BTreeSet<Listing> =
        (1..=5).map(|at| scan(&mut cluster, at, 0, 0).unwrap()).collect();
    assert_eq!(orders.len(), 1, "in token order everywhere");
    let listing = orders.into_iter().next().unwrap();
    assert_eq!(sorted(listing.clone()), sorted(all));
    cluster.cut_off(2);
    assert_eq!(scan(&mut cluster, 5, 0, 0).as_ref(), Ok(&listing));
    // Three of five nodes have one replica of every partition, but no quorum of each.
    cluster.cut_off(4);
    assert_eq!(scan(&mut cluster, 5, 0, 0), Err(Status::UNAVAILABLE));
    assert_eq!(scan(&mut cluster, 5, 0, SINGLE_REPLICA), Ok(listing));
}

#[test]
fn scan_waits_for_a_slow_replica_if_no_other_is_left() {
    let (mut cluster, id, _) = with_stale_replica(Mode::Lww);
    cluster.cut_off(2);
    let (namespace, mut body) = (NamespaceId(id), Vec::new());
    let range = namespace.placement_group().range();
    Scan { namespace, count_max: 1, bytes_max: 0, flags: 0, range, after: &[] }.encode(&mut body);
    let request = cluster.begin(3, Opcode::Scan, body);
    let is_request = |(_, bytes): &(PeerShard, Vec<u8>)| {
        matches!(
            PeerMessage::decode(annulus_cluster::message::envelope::open(bytes).1),
            Ok(PeerMessage::Forward { .. })
        )
    };
    let at = (0..100).find_map(|_| {
        cluster.turn();
        cluster.nodes[0].inbox.iter().position(is_request)
    });
    let delayed = cluster.nodes[0].inbox.remove(at.unwrap());
    cluster.run(3_000 * MS);
    cluster.nodes[0].inbox.push(delayed);
    assert_eq!(cluster.wait(3, request).0, Status::OK);
}
