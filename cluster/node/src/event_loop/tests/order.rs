//! Pipelined requests of a client on one connection.

use annulus_net::client_connection::{ClientConnection, Event};
use annulus_net::wire::hello::FEATURE_SHARES;
use annulus_net::wire::operation::Delete;
use annulus_net::wire::response::{ReadReply, decode_batch, decode_write};

use std::collections::BTreeMap;

use super::*;

mod disk_reads;
mod slow;

const CONNECTION: ConnectionKey = ConnectionKey(7);
const SECOND: u64 = 1_000_000_000;

/// The socket of one connection.
#[derive(Default)]
struct OneWire {
    out: Vec<u8>,
    /// The client does not read.
    is_stuck: bool,
}

impl Wires for OneWire {
    fn out(&mut self, _connection: ConnectionKey) -> Option<&mut Vec<u8>> {
        Some(&mut self.out)
    }
    fn unsent(&self, _connection: ConnectionKey) -> usize {
        self.out.len()
    }
    fn resume(&mut self, _connection: ConnectionKey) {}
    fn close(&mut self, _connection: ConnectionKey) {}
}

/// A client that sends all its requests at once.
struct Pipeliner {
    world: World,
    wire: OneWire,
    client: ClientConnection,
    bytes: Vec<u8>,
    answers: BTreeMap<u32, (Status, Vec<u8>)>,
    /// Request ids in the order of their replies.
    order: Vec<u32>,
}

impl Pipeliner {
    fn new(world: World) -> Pipeliner {
        Pipeliner::with_features(world, 0)
    }

    fn with_features(mut world: World, features: u64) -> Pipeliner {
        Rc::make_mut(&mut world.server.cx.server_info).welcome.features |= features;
        world.server.accepted(CONNECTION);
        let mut bytes = Vec::new();
        let client = ClientConnection::new(
            &Hello { features, ..Hello::default() },
            Instant(u64::MAX),
            &mut bytes,
        );
        let (answers, order) = (BTreeMap::new(), Vec::new());
        let mut new = Pipeliner { world, wire: OneWire::default(), client, bytes, answers, order };
        new.deliver();
        new.take();
        new
    }

    fn send(&mut self, request: &Outgoing<'_>) -> u32 {
        self.send_within(10 * SECOND, request)
    }

    fn send_within(&mut self, nanos: u64, request: &Outgoing<'_>) -> u32 {
        let now = self.world.executor.runtime().now();
        let sent = self.client.send(now, now.after_nanos(nanos), 0, request, &mut self.bytes);
        sent.expect("the window takes it")
    }

    fn put(&mut self, key: &str, value: &[u8]) -> u32 {
        self.put_if(key, value, Condition::Always)
    }

    fn put_if(&mut self, key: &str, value: &[u8], condition: Condition) -> u32 {
        self.send(&Outgoing::Operation(put(key, value, condition)))
    }

    fn get(&mut self, key: &str) -> u32 {
        self.send(&Outgoing::Operation(get(key)))
    }

    fn delete(&mut self, key: &str) -> u32 {
        self.send(&Outgoing::Operation(delete(key)))
    }

    /// Delivers all requests; long values are cut into slices, interleaved with the rest.
    fn deliver(&mut self) {
        self.client.fill_output(&mut self.bytes, usize::MAX);
        let bytes = std::mem::take(&mut self.bytes);
        let unsent = self.wire.out.len();
        self.world.server.tick(self.world.executor.runtime().now());
        let verdict = self.world.server.received(CONNECTION, &bytes, &mut self.wire.out, unsent);
        assert!(matches!(verdict, Verdict::Keep | Verdict::Pause), "{verdict:?}");
    }

    /// The client reads the replies.
    fn take(&mut self) {
        if self.wire.is_stuck {
            return;
        }
        let (answers, order) = (&mut self.answers, &mut self.order);
        let read = self.client.receive(&std::mem::take(&mut self.wire.out), &mut |event| {
            if let Event::Reply(reply) = event {
                order.push(reply.id);
                let before = answers.insert(reply.id, (reply.status, reply.body.to_vec()));
                assert!(before.is_none(), "{} was answered twice", reply.id);
            }
        });
        read.expect("the server speaks the protocol");
    }

    fn turn(&mut self) {
        let runtime = self.world.executor.runtime();
        self.world.server.tick(runtime.now());
        self.world.server.turn(&mut self.wire, &mut self.world.collector, &mut NoLinks);
        self.take();
        self.world.executor.run(runtime.sleep_until(runtime.now().after_nanos(100_000)));
    }

    /// Runs until all requests have replies.
    fn finish(&mut self) {
        self.deliver();
        for _ in 0..100_000 {
            self.take();
            if self.client.waiting() == 0 {
                let sessions = self.world.server.load();
                assert_eq!(sessions.1, 0, "nothing is left behind");
                return;
            }
            self.turn();
        }
        panic!("{} requests were not answered", self.client.waiting());
    }

    fn status(&self, id: u32) -> Status {
        self.answers[&id].0
    }

    /// The value that a read returned.
    fn value(&self, id: u32) -> Option<Vec<u8>> {
        let (status, body) = &self.answers[&id];
        assert!(matches!(*status, Status::OK | Status::NOT_FOUND), "{status}");
        let reply = ReadReply::decode(body).expect("a read's answer");
        reply.values.first().map(|found| found.value.to_vec())
    }
}

fn get(key: &str) -> Operation<'_> {
    Operation::Get(Get {
        token: Token::of_key(key.as_bytes(), 3),
        namespace: NamespaceId(0),
        key: key.as_bytes(),
        level: Level::default(),
        primary: Level::default(),
        max_staleness_ms: 0,
        flags: OperationFlags::default(),
    })
}

fn put<'a>(key: &'a str, value: &'a [u8], condition: Condition) -> Operation<'a> {
    Operation::Put(Put {
        token: Token::of_key(key.as_bytes(), 3),
        namespace: NamespaceId(0),
        key: key.as_bytes(),
        value: value.into(),
        ttl: Ttl::Never,
        options: WriteOptions { condition, ..WriteOptions::default() },
    })
}

fn delete(key: &str) -> Operation<'_> {
    Operation::Delete(Delete {
        token: Token::of_key(key.as_bytes(), 3),
        namespace: NamespaceId(0),
        key: key.as_bytes(),
        options: WriteOptions::default(),
    })
}

#[test]
fn operations_on_one_key_apply_in_send_order() {
    let mut client = Pipeliner::new(World::new());
    let first = client.get("k");
    client.put("k", b"one");
    let second = client.get("k");
    let refused = client.put_if("k", b"two", Condition::IfAbsent);
    client.delete("k");
    let third = client.get("k");
    let made = client.put_if("k", b"three", Condition::IfAbsent);
    client.put("k", b"four");
    client.put("k", b"five");
    let last = client.get("k");
    client.finish();
    assert_eq!(client.value(first), None);
    assert_eq!(client.value(second).as_deref(), Some(&b"one"[..]));
    assert_eq!(client.status(refused), Status::CONDITION_FALSE);
    assert_eq!(client.value(third), None);
    assert_eq!(client.status(made), Status::OK);
    assert_eq!(client.value(last).as_deref(), Some(&b"five"[..]));
}

#[test]
fn read_of_a_client_with_shares_passes_a_full_window_of_writes_of_its_key() {
    let mut world = World::new();
    Rc::make_mut(&mut world.server.cx.server_info).welcome.limits.in_flight_max = 2;
    let mut client = Pipeliner::with_features(world, FEATURE_SHARES);
    let writes = [b"1", b"2"].map(|value| client.put_if("k", value, Condition::IfAbsent));
    let read = client.get("k");
    client.finish();
    assert_eq!((client.order[0], client.value(read)), (read, None));
    assert_eq!(writes.map(|id| client.status(id)), [Status::OK, Status::CONDITION_FALSE]);
}

#[test]
fn large_value_is_ordered_by_its_first_slice() {
    let mut client = Pipeliner::new(World::new());
    client.put("gone", &[1; 100_000]);
    client.delete("gone");
    let gone = client.get("gone");
    client.put("short", &[2; 100_000]);
    client.put("short", b"short");
    let short = client.get("short");
    client.finish();
    assert_eq!(client.value(gone), None);
    assert_eq!(client.value(short).as_deref(), Some(&b"short"[..]));
}

#[test]
fn large_batch_is_ordered_by_its_first_slice() {
    let mut client = Pipeliner::new(World::new());
    let long = vec![3; 60_000];
    let operations = [put("other", &long, Condition::Always), put("k", b"v", Condition::Always)];
    client.send(&Outgoing::Batch(&operations));
    let read = client.get("k");
    client.finish();
    assert_eq!(client.value(read).as_deref(), Some(&b"v"[..]));
}

#[test]
fn batch_operations_on_one_key_apply_in_order() {
    let mut client = Pipeliner::new(World::new());
    let operations = [
        put("k", b"one", Condition::Always),
        get("k"),
        put("k", b"two", Condition::IfAbsent),
        delete("k"),
        get("k"),
        put("k", b"three", Condition::IfAbsent),
    ];
    let batch = client.send(&Outgoing::Batch(&operations));
    let after = client.get("k");
    client.finish();
    let mut statuses = [Status::BUSY; 6];
    decode_batch(&client.answers[&batch].1, &mut |result| {
        statuses[result.index as usize] = result.status;
        Ok(())
    })
    .expect("a batch's answer");
    use Status as S;
    assert_eq!(statuses, [S::OK, S::OK, S::CONDITION_FALSE, S::OK, S::NOT_FOUND, S::OK]);
    assert_eq!(client.value(after).as_deref(), Some(&b"three"[..]));
}

#[test]
fn hot_key_blocks_neither_itself_nor_other_keys() {
    let mut client = Pipeliner::new(World::new());
    client.put("there", b"v");
    client.finish();
    client.order.clear();
    let write = client.put("k", b"v");
    let held = client.get("k");
    let other = client.get("there");
    client.finish();
    assert_eq!(client.order, [other, write, held], "only the key's own operations wait");

    let syncs = |client: &Pipeliner| client.world.server.shard().stats().log.syncs;
    let before = syncs(&client);
    let ids: Vec<u32> = (0..500u32).map(|i| client.put("hot", &i.to_le_bytes())).collect();
    client.finish();
    let versions: Vec<_> = ids
        .iter()
        .map(|id| decode_write(&client.answers[id].1).expect("a write").version)
        .collect();
    assert!(versions.is_sorted());
    assert!(syncs(&client) - before < 20, "they share the log's writes");
}

#[test]
fn queued_request_fails_as_not_started_at_its_deadline() {
    let mut client = Pipeliner::new(World::new());
    // The log is blocked, so there are no replies.
    let stuck = Rule::nth(Op::Write, 1, Fault::Delay(2 * SECOND)).on("log/").forever();
    client.world.disk.inject(stuck);
    client.put("k", b"one");
    let late = client.send_within(SECOND / 10, &Outgoing::Operation(get("k")));
    let in_time = client.get("k");
    client.finish();
    assert_eq!(client.status(late), Status::EXPIRED);
    assert_eq!(client.value(in_time).as_deref(), Some(&b"one"[..]));
}

#[test]
fn large_reads_wait_until_the_client_consumes_replies() {
    let mut client = Pipeliner::new(World::new());
    let value = vec![5; 600_000];
    client.put("long", &value);
    client.finish();
    client.wire.is_stuck = true;
    let ids: Vec<u32> = (0..50).map(|_| client.get("long")).collect();
    client.deliver();
    (0..200).for_each(|_| client.turn());
    let held = client.world.server.snapshot(&Census::default()).gauges.request_bytes_in_flight;
    assert!(held < 4 << 20, "{held} bytes wait for a client that takes nothing");
    client.wire.is_stuck = false;
    client.finish();
    assert!(ids.iter().all(|id| client.value(*id).as_deref() == Some(&value[..])));
}

#[test]
fn batch_with_oversized_results_is_refused_permanently() {
    let mut client = Pipeliner::new(World::new());
    let value = vec![5; 900_000];
    client.put("long", &value);
    client.finish();
    let operations: Vec<Operation<'_>> = (0..20).map(|_| get("long")).collect();
    let batch = client.send(&Outgoing::Batch(&operations));
    client.finish();
    let mut statuses = Vec::new();
    decode_batch(&client.answers[&batch].1, &mut |result| {
        statuses.push(result.status);
        Ok(())
    })
    .expect("a batch's answer");
    assert_eq!(statuses.iter().filter(|status| **status == Status::OK).count(), 10);
    assert_eq!(statuses.iter().filter(|status| **status == Status::TOO_BIG).count(), 10);
}

#[test]
fn large_writes_are_charged_until_their_replies_without_checks_in_each_iteration() {
    let mut client = Pipeliner::new(World::new());
    // The read is held, and is answered at once when it begins.
    let ids = [client.put("a", &[1; 20_000]), client.put("b", &[2; 20_000]), client.get("b")];
    client.deliver();
    let charged = |it: &Pipeliner| it.world.server.connections.budget.used(Purpose::Requests);
    assert!(charged(&client) > 40_000);
    client.finish();
    assert_eq!((ids.map(|id| client.status(id)), charged(&client)), ([Status::OK; 3], 0));

    client.turn();
    client.put("c", &[3; 20_000]);
    client.deliver();
    assert!(charged(&client) > 20_000 && client.world.server.connections.attention.is_empty());
    client.finish();
    assert_eq!(charged(&client), 0);
}
