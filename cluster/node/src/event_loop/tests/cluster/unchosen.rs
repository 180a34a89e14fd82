//! Neither a feed nor a scan shows a linearizable value that no get can return.

use annulus_cluster::linearizable::value;
use annulus_engine::model::Record;
use annulus_net::changes_reader::{ChangesReader, Until};
use annulus_net::wire::changes::Watermark;

use super::batches::{finalized, keys};
use super::linearizable_batches::with_namespace;
use super::scans::scan;
use super::watches::change_schema;
use super::*;
use crate::FeedRule;

const REGISTERS: NamespaceId = NamespaceId(8);

/// Three nodes with a feed, which no longer catch up with each other.
fn with_feed() -> Cluster {
    let mut cluster = with_namespace(finalized(3));
    change_schema(&mut cluster, |it| it.set_feed("registers", 60_000, WallMicros(1)).unwrap());
    cluster.run(1_500 * MS);
    cluster.lossy = Some(Lane::Background);
    cluster
}

/// Stores a proposal of the first of these nodes that has reached only them. An empty value is a tombstone.
fn plant(cluster: &mut Cluster, nodes: &[usize], key: &str, value: Vec<u8>) -> Record {
    let (cx, token) =
        (&cluster.nodes[nodes[0] - 1].server.cx, Token::of(REGISTERS, key.as_bytes(), 3));
    let (timestamp, dot) = cx.store.reserve_version(token, cx.wall).unwrap();
    let kind = if value.is_empty() { Kind::Delete } else { Kind::Put };
    let (namespace, key) = (REGISTERS, key.into());
    let record =
        Record { token, namespace, incarnation: 0, kind, dot, timestamp, expiry_ms: 0, key, value };
    cx.store.apply_reserved_as(kind, &record.as_ref(), cx.wall).unwrap();
    for node in &nodes[1..] {
        cluster.nodes[node - 1].server.cx.store.merge_as(kind, &record.as_ref(), cx.wall).unwrap();
    }
    cluster.run(5 * MS);
    record
}

fn stored(text: &str) -> Vec<u8> {
    [&value::PLAIN_HEADER, text.as_bytes()].concat()
}

/// The value that the two other nodes return, or an empty one.
fn get_without(cluster: &mut Cluster, absent: u32, key: &str) -> String {
    cluster.isolated.clear();
    cluster.meet();
    cluster.cut_off(absent);
    let (_, body) = cluster.get(3, REGISTERS.0, key, OperationFlags::default());
    let values = response::ReadReply::decode(&body).unwrap().values;
    values.iter().map(|it| String::from_utf8(it.value.to_vec()).unwrap()).collect()
}

fn new_reader() -> ChangesReader {
    ChangesReader::new(REGISTERS, Watermark::default(), Vec::new(), Until::Stopped)
}

/// The keys and values of the next page of the first node.
fn page(cluster: &mut Cluster, reader: &mut ChangesReader) -> Result<Vec<[String; 2]>, Status> {
    let (lane, request) = reader.next_request().unwrap();
    let (status, body) = cluster.request(1, Opcode::Changes, request.to_vec());
    if status != Status::OK {
        return Err(status);
    }
    let text = |it: &RecordRef<'_>| {
        [it.key.to_vec(), it.value.to_vec()].map(|it| String::from_utf8(it).unwrap())
    };
    Ok(reader.accept(lane, &body).unwrap().iter().map(text).collect())
}

#[test]
fn record_that_a_feed_has_sent_survives_its_only_replica() {
    for (first, rule) in [(1, None), (2, None), (1, Some(FeedRule::ChosenRecords))] {
        let cluster = &mut with_feed();
        cluster.nodes[0].server.disable_feed_rule(rule);
        let key = cluster.key_with_first_replica(REGISTERS, first);
        plant(cluster, &[1, 2, 3], &key, stored("old"));
        plant(cluster, &[1], &key, stored("new"));
        let sent = page(cluster, &mut new_reader()).unwrap();
        assert_eq!(sent[0][1] == get_without(cluster, 1, &key), rule.is_none(), "{sent:?}");
    }
}

#[test]
fn feed_sends_chosen_records_without_a_write_and_none_without_a_majority() {
    let cluster = &mut with_feed();
    let put = plant(cluster, &[1, 2], "k", stored("v"));
    let delete = plant(cluster, &[1, 3], "l", Vec::new());
    let mut sent = page(cluster, &mut new_reader()).unwrap();
    sent.sort();
    assert_eq!(sent, [["k", "v"], ["l", ""]]);
    for record in [put, delete] {
        let read = cluster.nodes[0].server.cx.store.get(record.token, REGISTERS, &record.key);
        assert_eq!(cluster.executor.run(read).unwrap().unwrap().timestamp, record.timestamp);
    }
    cluster.isolated.insert(1);
    assert_eq!(page(cluster, &mut new_reader()), Err(Status::UNAVAILABLE));
}

#[test]
fn page_ends_early_if_its_chosen_values_are_larger_than_its_candidates() {
    for is_current in [false, true] {
        let (cluster, mut reader, large) = (&mut with_feed(), new_reader(), "x".repeat(5_000));
        reader.limit_pages(8_000);
        if is_current {
            assert_eq!(page(cluster, &mut reader), Ok(Vec::new()));
        }
        let mut unsent = BTreeSet::from_iter(keys(20));
        for key in &unsent {
            plant(cluster, &[1], key, stored("overruled"));
            plant(cluster, &[2, 3], key, stored(&large));
        }
        for _ in 0..10 {
            let sent = page(cluster, &mut reader).unwrap();
            assert_eq!(sent.len(), 2);
            assert!(sent.iter().all(|[key, value]| *value == large && unsent.remove(key)));
        }
    }
}

/// Two replicas have the same value or deletion under different ballots. The third has a ballot between them.
#[test]
fn scan_does_not_take_equal_states_under_different_ballots_as_chosen() {
    for first in [stored("first"), Vec::new()] {
        let cluster = &mut with_namespace(finalized(3));
        cluster.lossy = Some(Lane::Background);
        let first = plant(cluster, &[1], "k", first);
        plant(cluster, &[3], "k", stored("second"));
        plant(cluster, &[2], "k", value::again(&first.as_ref()));
        cluster.cut_off(3);
        let listed: String =
            scan(cluster, 1, REGISTERS.0, 0).unwrap().into_iter().map(|it| it.1).collect();
        assert_eq!(listed, get_without(cluster, 2, "k"));
    }
}

#[test]
fn scan_does_not_take_a_delete_as_chosen_that_the_other_replica_lacks() {
    for at in [1, 2] {
        let cluster = &mut with_feed();
        plant(cluster, &[1, 3], "k", stored("chosen"));
        plant(cluster, &[1], "k", Vec::new());
        cluster.cut_off(3);
        assert_eq!(scan(cluster, at, REGISTERS.0, 0), Ok(Vec::new()));
        assert_eq!(get_without(cluster, 1, "k"), "");
    }
}

#[test]
fn linearizable_feed_requires_format_version_5() {
    let mut schema = with_namespace(Cluster::new(1)).nodes[0].services.schema();
    schema.raise(4);
    assert!(schema.set_feed("registers", 60_000, WallMicros(1)).is_err());
    schema.raise(5);
    schema.set_feed("registers", 60_000, WallMicros(1)).unwrap();
    assert!(Schema::decode(&schema.encode(), Path::new("")).unwrap().feed("registers").is_some());
}
