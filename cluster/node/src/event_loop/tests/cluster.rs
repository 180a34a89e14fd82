//! Tests of a cluster of shard servers, which `cluster/harness.rs` runs in memory.

mod batches;
mod burst;
mod data_centres;
mod full_disks;
mod gate;
mod harness;
mod hints;
mod late;
mod linearizable_batches;
mod linearizable_clocks;
mod linearizable_expiry;
mod linearizable_failover;
mod linearizable_offers;
mod linearizable_one_disk;
mod linearizable_reads;
mod linearizable_rounds;
mod linearizable_single;
mod linearizable_writes;
mod locks;
mod moves;
pub(crate) mod once;
mod order;
mod pages;
pub(crate) mod peer_input;
mod peer_refusals;
mod peers;
mod redis;
pub(crate) mod scans;
pub(crate) mod single;
mod slow;
mod split;
pub(crate) mod sync;
pub(crate) mod truncation;
mod unchosen;
mod waits;
mod watches;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::consensus::{Acceptor, RegisterId};
use annulus_cluster::message::{FORWARD_HOPS_MAX, PeerMessage, Want};
use annulus_cluster::{NodeId, NodeInfo, Topology, Weight};
use annulus_engine::model::{Dot, Kind, PartitionId, RecordRef, Timestamp, TokenRange};
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::hello::{Node as WireNode, NodeLocation};
use annulus_net::wire::response;
use annulus_net::wire::scan::Scan;
use annulus_net::wire::status::Class;
use futures_util::lock::Mutex;
use serde_json::Value;

use self::harness::{BITS, Cluster, MS, Node, get_of, put_of, topology};
use super::*;
use crate::commands::change::SchemaChange;
use crate::commands::{
    AdminCommand, Command, Named, NsChange, NsOutcome, Placement, RingQuery, RingReply, StatusReply,
};
use crate::metadata::acceptor::Registers;
use crate::metadata::namespaces::{self, Settings};
use crate::metadata::upgrade::Feature;
use crate::metrics::NodeSnapshot;

/// The node may have been removed while it was down, so its own data can lack acknowledged writes.
#[test]
fn starting_node_serves_after_receiving_the_settings() {
    let mut cluster = Cluster::apart(3);
    assert!(!cluster.answers_alone(1));
    cluster.meet();
    cluster.run(100 * MS);
    assert!(cluster.answers_alone(1));
    // Or when it must assume that it is the only node left.
    let mut cluster = Cluster::apart(3);
    cluster.fail_to_meet(1);
    cluster.run(4_900 * MS);
    assert!(!cluster.answers_alone(1));
    cluster.run(100 * MS);
    assert!(cluster.answers_alone(1));
}

/// The links of the other lane open later, and lose what was sent to a node that was away.
#[test]
fn starting_node_receives_settings_over_the_first_link() {
    let mut cluster = Cluster::apart(3);
    cluster.lossy = Some(Lane::Background);
    cluster.meet();
    cluster.run(10 * MS);
    assert!(cluster.answers_alone(1));
}

#[test]
fn namespace_is_visible_at_its_creator_and_ids_are_unique() {
    let mut cluster = Cluster::new(3);
    let mut ids = BTreeSet::new();
    for (at, name) in [(3, "a"), (1, "b"), (2, "c"), (3, "d")] {
        let (status, reply) = cluster.create(at, name, Settings::default());
        assert_eq!((status, reply["name"].as_str()), (Status::OK, Some(name)));
        let id = u32::try_from(reply["id"].as_u64().unwrap()).unwrap();
        assert!(ids.insert(id), "{ids:?}");
        // It exists at once where it was created; the write also needs a second replica that knows it.
        let (status, _) = cluster.put(at, id, "k", OperationFlags::default());
        assert_eq!(status, Status::OK, "{name}");
    }
    let (status, _) = cluster.create(2, "a", Settings::default());
    assert_eq!(status, Status::FAILED);
    let (status, _) = cluster.admin(2, &Command::NsDrop(Named { name: "a".into() }));
    assert_eq!(status, Status::OK);
    let generations: BTreeSet<u64> =
        cluster.nodes.iter().map(|node| node.services.schema.borrow().generation()).collect();
    assert_eq!(generations.len(), 1);
}

#[test]
fn namespaces_change_with_any_one_node_down() {
    for away in 1..=3u32 {
        let mut cluster = Cluster::new(3);
        cluster.cut_off(away);
        let mut ids = BTreeSet::new();
        for (at, name) in (1..=3u32).filter(|at| *at != away).zip(["a", "b"]) {
            let (status, reply) = cluster.create(at, name, Settings::default());
            assert_eq!(status, Status::OK, "without {away}, at {at}: {reply}");
            assert!(ids.insert(reply["id"].as_u64().unwrap()));
        }
    }
}

#[test]
fn metadata_minority_blocks_namespace_changes_but_not_writes() {
    let mut cluster = Cluster::new(3);
    cluster.cut_off(1);
    cluster.cut_off(3);
    let change = NsChange { name: "a".into(), settings: Settings::default() };
    let (status, body) = cluster.admin(2, &Command::NsCreate(change));
    assert_eq!(status, Status::UNAVAILABLE);
    let failure = response::decode_failure(status, &body).unwrap();
    let expected = "cannot change cluster metadata: 2 of the metadata nodes 1, 2, 3 are required; 1 can be reached";
    assert_eq!(failure.message, expected);
    let (status, _) = cluster.get(2, 0, "k", OperationFlags::default());
    assert_eq!(status, Status::UNAVAILABLE);
    assert!(cluster.nodes.iter().all(|node| node.services.schema.borrow().by_name("a").is_none()));
}

/// The coordinator's own disk does not count as that replica.
#[test]
fn strict_write_is_refused_while_its_only_replica_is_down() {
    let mut cluster = Cluster::new(3);
    let settings = Settings { n: Some(1), ..Settings::sloppy() };
    let (status, reply) = cluster.create(1, "one", settings);
    assert_eq!(status, Status::OK);
    let one = u32::try_from(reply["id"].as_u64().unwrap()).unwrap();
    cluster.run(1_000 * MS);
    cluster.cut_off(3);
    let mut statuses = std::collections::BTreeMap::new();
    for i in 0..40 {
        let (status, _) = cluster.put(1, one, &format!("key{i}"), OperationFlags::STRICT);
        *statuses.entry(status).or_insert(0) += 1;
    }
    let refused = statuses.get(&Status::UNAVAILABLE).copied().unwrap_or(0);
    assert!(refused > 0 && statuses.get(&Status::OK) == Some(&(40 - refused)), "{statuses:?}");
}

/// Nodes with different topologies could otherwise forward a request until it is refused.
#[test]
fn last_forwarding_hop_coordinates_the_request() {
    let mut cluster = Cluster::new(5);
    let is_replica = |key: &String| {
        let partition = Token::of(NamespaceId(0), key.as_bytes(), 3).partition(BITS);
        topology(5, 5).replicas(partition).contains(&NodeId(5))
    };
    let key = (0..).map(|i| format!("key{i}")).find(|key| !is_replica(key)).unwrap();
    let put = put_of(0, &key, OperationFlags::default());
    let (mut body, mut envelope) = (Vec::new(), Vec::new());
    put.encode(&mut body);
    let (hops, opcode) = (FORWARD_HOPS_MAX, put.opcode().request());
    PeerMessage::Forward { id: 1, deadline_us: 1_000_000, opcode, hops, body: &body }
        .encode(&mut envelope);
    let from = PeerShard { node: NodeId(1), shard: 0 };
    cluster.nodes[4].server.peer_message(from, 1, &envelope, &mut NoWires);
    cluster.run(100 * MS);
    let (status, _) = cluster.get(1, 0, &key, OperationFlags::default());
    assert_eq!(status, Status::OK);
}

#[test]
fn request_forwarded_to_a_lost_node_fails_immediately() {
    let flags = OperationFlags::default();
    for (is_read, expected) in [(true, Status::NOT_FOUND), (false, Status::MAY_BE_APPLIED)] {
        let mut cluster = Cluster::new(5);
        let mut ended = false;
        for key in (0..50).map(|number| format!("key{number}")) {
            let operation = if is_read { get_of(0, &key, flags) } else { put_of(0, &key, flags) };
            let (id, to) = cluster.begin_forwarded(&operation);
            let began = cluster.executor.runtime().now();
            let Some(to) = to else {
                let _ = cluster.wait(1, id);
                continue;
            };
            cluster.cut_off(to);
            assert_eq!(cluster.wait(1, id).0, expected);
            let nanos = cluster.executor.runtime().now().nanos_since(began);
            assert!(nanos < 500 * MS, "{nanos}");
            ended = true;
            break;
        }
        assert!(ended, "nothing was handed on");
    }
}

/// A node that resumed executed the writes in its sockets, which then replaced later writes of the same client.
#[test]
fn forwarded_write_is_dropped_if_its_sender_gave_up_during_a_pause() {
    let (mut cluster, flags) = (Cluster::new(5), OperationFlags::default());
    let keys: Vec<String> = (0..50).map(|number| format!("key{number}")).collect();
    let mut requests =
        keys.iter().map(|key| (key, cluster.begin_forwarded(&put_of(0, key, flags))));
    let (key, request, to) =
        requests.find_map(|(key, (id, to))| Some((key, id, to?))).expect("one is forwarded");
    cluster.paused = Some(to);
    assert_eq!(cluster.wait(1, request).0, Status::MAY_BE_APPLIED);
    cluster.run(5_000 * MS);
    cluster.paused = None;
    cluster.run(2_000 * MS);
    assert_eq!(cluster.get(1, 0, key, flags).0, Status::NOT_FOUND);
    assert_eq!(cluster.put(to, 0, key, flags).0, Status::OK);
}

/// Another replica supplies the value. A value that arrives after the answer still ends its request.
#[test]
fn read_survives_a_replica_that_pauses_between_its_digest_and_its_value() {
    let (mut cluster, flags) = (Cluster::new(3), OperationFlags::default());
    cluster.lossy = Some(Lane::Background);
    cluster.isolated.insert(1);
    assert_eq!(cluster.put(2, 0, "key", flags).0, Status::OK);
    cluster.isolated.clear();
    let (get, _) = cluster.begin_forwarded(&get_of(0, "key", flags));
    let wants_value = |(_, bytes): &(PeerShard, Vec<u8>)| {
        matches!(PeerMessage::decode(bytes), Ok(PeerMessage::Read { want: Want::Full, .. }))
    };
    let slow = (0..10).find_map(|_| {
        cluster.turn();
        (2..=3).find(|node| cluster.nodes[*node as usize - 1].inbox.iter().any(wants_value))
    });
    cluster.paused = Some(slow.expect("the digests differ"));
    assert_eq!(cluster.wait(1, get).0, Status::OK);
    cluster.paused = None;
    cluster.run(20 * MS);
    assert!(cluster.nodes[0].server.replication.is_idle());
}

/// The end of a connection can overtake the last reply, which travels on another one.
#[test]
fn stopping_node_is_idle_only_after_its_replies_were_received() {
    let mut cluster = Cluster::new(5);
    let keys: Vec<String> = (0..50).map(|number| format!("key{number}")).collect();
    let mut requests =
        keys.iter().map(|key| cluster.begin_forwarded(&put_of(0, key, OperationFlags::default())));
    let (request, to) = requests.find_map(|(id, to)| Some((id, to?))).expect("one is forwarded");
    let stopping = to as usize - 1;
    cluster.nodes[stopping].server.drain(&mut NoWires);
    for _ in 0..1_000 {
        cluster.turn();
        if cluster.nodes[stopping].server.is_idle() {
            break;
        }
    }
    assert!(cluster.nodes[stopping].server.is_idle());
    cluster.nodes[0].inbox.clear();
    cluster.cut_off(to);
    assert_eq!(cluster.wait(1, request).0, Status::OK);
}

#[test]
fn unsent_request_for_a_lost_node_goes_to_another_node() {
    let mut cluster = Cluster::new(5);
    for broken in 2..=5 {
        cluster.broken = Some(NodeId(broken));
        for key in 0..12 {
            let key = format!("key{key}-{broken}");
            let (status, _) = cluster.put(1, 0, &key, OperationFlags::default());
            assert_eq!(status, Status::OK, "{key}");
        }
    }
}

/// A replica that lacks the schema would refuse the write, whose outcome would then be unknown.
#[test]
fn write_to_new_namespace_waits_for_schema_at_its_replicas() {
    let mut cluster = Cluster::new(3);
    let mut schema = cluster.nodes[0].services.schema();
    let id = schema.create("new", &Settings::default(), Compression::Lz4).unwrap();
    cluster.isolated.insert(1);
    cluster.nodes[0].services.set(schema.clone());
    cluster.turn();
    cluster.isolated.clear();
    let (request, _) = cluster.begin_forwarded(&put_of(id.0, "k", OperationFlags::default()));
    cluster.run(100 * MS);
    assert!(cluster.nodes[1].services.schema().get(id).is_none());
    cluster.nodes[1].services.set(schema);
    assert_eq!(cluster.wait(1, request).0, Status::OK);
}

#[test]
fn request_for_unknown_namespace_is_refused_before_deadline() {
    let mut cluster = Cluster::new(3);
    let mut schema = cluster.nodes[0].services.schema();
    let lww = Settings { mode: Some(namespaces::Mode::Lww), ..Settings::default() };
    let id = schema.create("new", &lww, Compression::Lz4).unwrap();
    cluster.isolated.insert(1);
    cluster.nodes[0].services.set(schema);
    cluster.turn();
    cluster.isolated.clear();
    let began = cluster.executor.runtime().now();
    assert_eq!(cluster.put(1, id.0, "k", OperationFlags::default()).0, Status::MAY_BE_APPLIED);
    assert!(cluster.executor.runtime().now().nanos_since(began) < 2_500 * MS);
}

#[test]
fn forwarded_request_fails_immediately_on_disconnect() {
    let mut cluster = Cluster::new(5);
    let keys: Vec<String> = (0..50).map(|number| format!("key{number}")).collect();
    let mut requests =
        keys.iter().map(|key| cluster.begin_forwarded(&get_of(0, key, OperationFlags::default())));
    let (request, to) = requests.find_map(|(id, to)| Some((id, to?))).expect("one is forwarded");
    cluster.nodes[to as usize - 1].inbox.clear();
    cluster.nodes[0].server.peer_interrupted(NodeId(to));
    assert_eq!(cluster.wait(1, request).0, Status::NOT_FOUND);
}

/// Only the coordinator counts a write, not its replicas.
#[test]
fn client_requests_are_counted_once_in_a_cluster() {
    let mut cluster = Cluster::new(4);
    let flags = OperationFlags::default();
    for at in (1..=4).cycle().take(30) {
        assert_eq!(cluster.put(at, 0, &format!("key{at}"), flags).0, Status::OK);
        assert_eq!(cluster.get(at, 0, &format!("key{at}"), flags).0, Status::OK);
    }
    cluster.run(200 * MS);
    let sum = |count: fn(&crate::metrics::ShardMetrics) -> u64| -> u64 {
        cluster.nodes.iter().map(|node| count(&node.server.cx.metrics.borrow())).sum()
    };
    assert_eq!((sum(|it| it.counters.puts), sum(|it| it.counters.gets)), (30, 30));
    assert_eq!(sum(|it| it.counters.user_write_bytes), 30 * 9);
}

#[test]
fn concurrent_namespace_changes_allocate_unique_ids() {
    let mut cluster = Cluster::new(5);
    let mut requested = Vec::new();
    for at in 1..=5 {
        for name in ["same".to_owned(), format!("own-{at}")] {
            let change = NsChange { name: name.clone(), settings: Settings::default() };
            requested.push((at, name, cluster.begin_admin(at, &Command::NsCreate(change))));
        }
    }
    let mut made = BTreeMap::new();
    for (at, name, id) in requested {
        let (status, body) = cluster.wait(at, id);
        match status {
            Status::OK => {
                let reply: Value = serde_json::from_slice(&body).unwrap();
                let id = reply["id"].as_u64().unwrap();
                assert!(made.insert(id, name.clone()).is_none(), "{id} is given twice");
            }
            _ => assert_eq!((status, name.as_str()), (Status::FAILED, "same")),
        }
    }
    assert_eq!(made.len(), 6);
    for node in &cluster.nodes {
        let schema = node.services.schema.borrow();
        assert_eq!(schema.generation(), 7);
        assert_eq!(made.len(), schema.iter().filter(|it| it.id.0 > 0).count());
        assert!(schema.iter().skip(1).all(|it| made[&u64::from(it.id.0)] == it.name));
    }
}

#[test]
fn missed_schema_is_delivered_automatically() {
    let mut cluster = Cluster::new(3);
    cluster.cut_off(3);
    let (status, _) = cluster.create(2, "a", Settings::default());
    assert_eq!(status, Status::OK);
    cluster.isolated.clear();
    for node in [1, 2] {
        cluster.nodes[2].server.peer_up(NodeId(node), 1);
        cluster.nodes[node as usize - 1].server.peer_up(NodeId(3), 1);
    }
    // The first message is lost; it is sent again.
    cluster.isolated.insert(3);
    cluster.run(MS);
    cluster.isolated.clear();
    cluster.run(11_000 * MS);
    assert!(cluster.nodes[2].services.schema.borrow().by_name("a").is_some());
}

#[test]
fn status_waits_only_briefly_for_a_paused_node_that_is_known_to_be_down() {
    let mut cluster = Cluster::new(3);
    cluster.run(1_000 * MS);
    cluster.paused = Some(3);
    cluster.run(10_000 * MS);
    let began = cluster.executor.runtime().now();
    assert_eq!(cluster.admin(1, &Command::Status).0, Status::OK);
    assert!(cluster.executor.runtime().now().nanos_since(began) < 200 * MS);
}

/// A drain records this epoch. Without it, a node that restarts at once would stay drained.
#[test]
fn boot_epoch_of_a_node_is_known_before_its_gossip_arrives() {
    let mut cluster = Cluster::apart(2);
    cluster.meet();
    cluster.turn();
    let is_notice =
        |bytes: &[u8]| matches!(PeerMessage::decode(bytes), Ok(PeerMessage::Settings { .. }));
    cluster.nodes[0].inbox.retain(|(_, bytes)| is_notice(bytes));
    let known =
        |cluster: &Cluster| cluster.nodes[0].server.replication.gossip.boot_epoch_of(NodeId(2));
    assert_eq!(known(&cluster), None);
    cluster.turn();
    assert_eq!(known(&cluster), Some(1));
}

#[test]
fn schema_is_not_repeated_to_nodes_that_have_it() {
    for level in [Feature::SchemaNotices.level() - 1, Feature::SchemaNotices.level()] {
        let mut cluster = Cluster::new(3);
        for node in &cluster.nodes {
            let mut schema = node.services.schema();
            schema.raise(level);
            node.services.set(schema);
        }
        cluster.run(9_000 * MS);
        let has_schema = |(_, bytes): &(PeerShard, Vec<u8>)| match PeerMessage::decode(bytes) {
            Ok(PeerMessage::Settings { schema, .. }) => Some(!schema.is_empty()),
            _ => None,
        };
        let first = (0..100_000).find_map(|_| {
            cluster.turn();
            cluster.nodes.iter().flat_map(|node| &node.inbox).find_map(has_schema)
        });
        assert_eq!(first, Some(level < Feature::SchemaNotices.level()), "level {level}");
    }
}

#[test]
fn ring_is_identical_on_all_nodes_and_lists_fallbacks() {
    let mut cluster = Cluster::new(5);
    let (status, _) = cluster.create(1, "two", Settings { n: Some(2), ..Settings::sloppy() });
    assert_eq!(status, Status::OK);
    for (ns, first, copies) in [(None, 0, 3), (Some("two".to_owned()), 64, 2)] {
        let partition = Some(first + 17);
        let query = Command::Ring(RingQuery { ns, partition, ..RingQuery::default() });
        let rings: BTreeSet<Vec<u8>> = (1..=5).map(|at| cluster.admin(at, &query).1).collect();
        assert_eq!(rings.len(), 1);
        let ring: RingReply = serde_json::from_slice(rings.first().unwrap()).unwrap();
        let row = &ring.rows[0];
        assert_eq!((row.replicas.len(), row.fallbacks.len()), (copies, 5 - copies));
        let all = row.replicas.iter().chain(&row.fallbacks);
        let nodes: BTreeSet<u32> = all.clone().map(|copy| copy.node).collect();
        assert_eq!(nodes, BTreeSet::from([1, 2, 3, 4, 5]));
        for copy in all {
            assert_eq!(
                (copy.shard, copy.address.clone()),
                (Some(0), Some(format!("h:{}", copy.node)))
            );
        }
    }
    let query = Command::Ring(RingQuery { ns: Some("none".into()), ..RingQuery::default() });
    assert_eq!(cluster.admin(2, &query).0, Status::FAILED);
}

#[test]
fn status_has_one_row_per_node_and_omits_unknown_values() {
    let mut cluster = Cluster::new(4);
    cluster.cut_off(3);
    // The second node has lost its link to the fourth, which the first still reaches.
    cluster.nodes[1].server.peer_down(NodeId(4));
    let (status, body) = cluster.admin(2, &Command::Status);
    assert_eq!(status, Status::OK);
    let status: StatusReply = serde_json::from_slice(&body).unwrap();
    let states: Vec<&str> = status.nodes.iter().map(|row| row.state.as_str()).collect();
    assert_eq!(states, ["up", "up", "down", "unreachable"]);
    let (known, unknown) = (&status.nodes[0], &status.nodes[2]);
    assert!(known.bytes.is_some() && unknown.bytes.is_none() && unknown.p99_us.is_none());
    assert_eq!(unknown.address.as_deref(), Some("h:3"));
    let held: u32 = status.nodes.iter().map(|row| row.partitions).sum();
    assert_eq!(held, 3 * 64);
}

#[test]
fn silent_nodes_are_slow_at_first_and_then_cost_the_quorum() {
    let mut cluster = Cluster::new(3);
    cluster.run(3_000 * MS);
    let status = |cluster: &mut Cluster| {
        let (_, body) = cluster.admin(1, &Command::Status);
        let status: crate::commands::ClusterStatus = serde_json::from_slice(&body).unwrap();
        let states: Vec<&str> = status.nodes.iter().map(|row| row.state.as_str()).collect();
        format!("{} {}", states.join(" "), status.health.as_ref().unwrap().state.name())
    };
    assert_eq!(status(&mut cluster), "up up up healthy");
    // Their links stay open, but deliver nothing.
    cluster.isolated.extend([2, 3]);
    assert_eq!(status(&mut cluster), "up slow slow healthy");
    cluster.run(10_000 * MS);
    assert_eq!(status(&mut cluster), "up down down unavailable");
}

#[test]
fn status_and_coordinators_use_the_gossip_state() {
    let mut cluster = Cluster::new(4);
    cluster.run(3_000 * MS);
    let rows = |cluster: &mut Cluster| {
        let (_, body) = cluster.admin(2, &Command::Status);
        serde_json::from_slice::<StatusReply>(&body).unwrap().nodes
    };
    for row in rows(&mut cluster) {
        assert_eq!(row.gossip.as_deref(), Some("alive"), "{}", row.id);
        assert_eq!(row.incarnation, Some((1 << 32) + 1));
        assert!(row.heartbeat.is_some_and(|heartbeat| heartbeat > 3), "{row:?}");
    }
    // Its links are open, but deliver nothing.
    cluster.isolated.insert(3);
    cluster.run(15_000 * MS);
    let gossip: Vec<String> = rows(&mut cluster).into_iter().filter_map(|row| row.gossip).collect();
    assert_eq!(gossip, ["alive", "alive", "down", "alive"]);
    // No request waits for it: a write that needs all replicas is refused or uses hints.
    let before = cluster.executor.runtime().now();
    for key in ["a", "b", "c", "d", "e", "f"] {
        let (status, _) = cluster.put(1, 0, key, OperationFlags::SLOPPY);
        assert_eq!(status, Status::OK, "{key}");
    }
    assert!(cluster.executor.runtime().now().nanos_since(before) < 200 * MS);
    cluster.isolated.clear();
    cluster.run(15_000 * MS);
    assert!(rows(&mut cluster).iter().all(|row| row.gossip.as_deref() == Some("alive")));
}

fn steps(trace: &[u8]) -> Vec<(String, u64)> {
    let trace: Value = serde_json::from_slice(trace).expect("a trace is JSON");
    let step = |step: &Value| {
        assert!(step["microseconds"].is_u64(), "{step}");
        (step["step"].as_str().unwrap().to_owned(), step["node"].as_u64().unwrap_or(0))
    };
    trace["steps"].as_array().unwrap().iter().map(step).collect()
}

#[test]
fn trace_lists_contacted_and_replying_replicas() {
    let mut cluster = Cluster::new(3);
    let (status, body) = cluster.put(1, 0, "k", OperationFlags::TRACE);
    assert_eq!(status, Status::OK);
    let info = response::decode_write(&body).unwrap();
    assert!(info.acks >= 2 && info.primary >= 2 && info.durable >= 2, "{info:?}");
    let taken = steps(info.trace);
    assert_eq!(taken[0], ("stamp".to_owned(), 1));
    let count = |what: &str| taken.iter().filter(|(step, _)| step == what).count();
    // More acknowledgements than needed may arrive at the same moment.
    assert_eq!(count("ask"), 2);
    assert!(count("ack") >= usize::from(info.acks), "{taken:?}");
    // By then all replicas have announced their state.
    cluster.run(2_000 * MS);
    let (status, body) = cluster.get(2, 0, "k", OperationFlags::TRACE);
    assert_eq!(status, Status::OK);
    let read = response::ReadReply::decode(&body).unwrap();
    assert!(read.facts.primaries >= 2 && read.facts.as_of > Timestamp::ZERO);
    let taken = steps(read.facts.trace);
    assert!(taken.contains(&("reply".to_owned(), 2)) && taken.contains(&("ask".to_owned(), 2)));
    let (_, body) = cluster.get(2, 0, "k", OperationFlags::default());
    assert!(response::ReadReply::decode(&body).unwrap().facts.trace.is_empty());
}

#[test]
fn reopened_shard_queries_all_nodes_before_closing_its_gap() {
    let mut cluster = Cluster::new(3);
    let partition = Token::of(NamespaceId(0), b"k", 3).partition(BITS);
    let (status, _) = cluster.put(1, 0, "k", OperationFlags::default());
    assert_eq!(status, Status::OK);
    cluster.run(3_000 * MS);
    assert!(cluster.nodes[0].server.shard().lost_after().is_none());
    // The other nodes receive nothing and send no replies.
    cluster.isolated.insert(1);
    cluster.nodes[0].disk.inject(Rule::nth(Op::Write, 1, Fault::Eio).on(".log"));
    let (status, _) = cluster.put(1, 0, "k", OperationFlags::default());
    assert_eq!(status, Status::MAY_BE_APPLIED);
    cluster.run(3_000 * MS);
    assert_eq!(
        cluster.nodes[0].server.snapshot(&Census::default()).metrics.counters.log_reopened,
        1
    );
    // They might have the write that was lost here; their earlier announcements do not count.
    assert!(cluster.nodes[0].server.shard().lost_after().is_some());
    cluster.isolated.clear();
    cluster.run(5_000 * MS);
    assert!(cluster.nodes[0].server.shard().lost_after().is_none());
    for at in 1..=3 {
        let (status, _) = cluster.put(at, 0, "k", OperationFlags::default());
        assert_eq!(status, Status::OK, "at {at}");
    }
    cluster.run(3_000 * MS);
    let seen = |node: usize| cluster.nodes[node].server.shard().seen(PartitionId(partition.0));
    assert!(seen(0).covers(&seen(1)) && seen(2).covers(&seen(0)));
    let (server, mut census) = (&cluster.nodes[0].server, Census::default());
    while !server.count(&mut census) {}
    let lag = server.snapshot(&census).standing.as_of_lag_ms;
    assert!(lag.is_some_and(|lag| lag < 2_000), "{lag:?}");
}

/// After its restart, the origin treats the write as lost. It would stay on this replica alone.
#[test]
fn write_from_an_old_boot_epoch_is_refused() {
    let mut cluster = Cluster::new(3);
    let token = Token::of(NamespaceId(0), b"k", 3);
    let record = RecordRef {
        token,
        namespace: NamespaceId(0),
        incarnation: 1,
        kind: Kind::Put,
        dot: Dot { origin: OriginId(1), sequence: 7 },
        timestamp: Timestamp(1),
        expiry_ms: 0,
        key: b"k",
        value: b"late".into(),
    };
    let write = PeerMessage::Write { id: 0, deadline_us: 1_000_000, epoch: 1, record };
    let next_boot_epoch = PeerMessage::Track {
        base_version: 0,
        // The first of 64 tracking epochs of a shard in its node's second boot epoch.
        version: (2 * 64) << 64 | 1,
        hlc: Timestamp::ZERO,
        hint_floor: Timestamp::ZERO,
        epoch: 0,
        entries: Vec::new(),
        full: true,
    };
    let mut takes = |boot_epoch, message: &PeerMessage<'_>| {
        let (mut envelope, from) = (Vec::new(), PeerShard { node: NodeId(1), shard: 0 });
        message.encode(&mut envelope);
        cluster.nodes[1].server.peer_message(from, boot_epoch, &envelope, &mut NoWires);
        cluster.run(10 * MS);
        cluster.nodes[1].server.shard().seen(token.partition(BITS)).contains(record.dot)
    };
    assert!(!takes(2, &next_boot_epoch));
    assert!(!takes(1, &write));
    assert!(takes(2, &write), "only its life was wrong");
}

/// The next announcement follows 10 s later, and clients need the address to fail over.
#[test]
fn client_address_received_before_link_is_up_is_kept() {
    let mut cluster = Cluster::apart(2);
    cluster.nodes[0].server.peer_up(NodeId(2), 1);
    cluster.run(10 * MS);
    cluster.nodes[1].server.peer_up(NodeId(1), 1);
    cluster.run(10 * MS);
    let known = cluster.nodes[1].services.clients.borrow();
    assert_eq!(known.get(&NodeId(1)), Some(&("h:1".to_owned(), 1)));
}
