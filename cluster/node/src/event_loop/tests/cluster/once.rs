//! Writes to keys of a linearizable namespace that are repeated with the same id, at any node.

use annulus_net::wire::fields::{Condition, OnceId, Version};
use annulus_net::wire::operation::Delete;

use super::*;

const REGISTERS: u32 = 8;

struct Registers {
    cluster: Cluster,
}

impl Registers {
    fn new() -> Registers {
        Registers::on(3)
    }

    fn on(nodes: u32) -> Registers {
        let mut cluster = Cluster::new(nodes);
        let settings =
            Settings { mode: Some(namespaces::Mode::Linearizable), ..Settings::default() };
        assert_eq!(cluster.create(1, "registers", settings).0, Status::OK);
        cluster.run(3_000 * MS);
        Registers { cluster }
    }

    /// An id of this client for a write that begins now.
    fn id(&self, client: u64) -> Option<OnceId> {
        Some(OnceId { client, number: self.cluster.executor.runtime().wall().0 })
    }

    /// Puts a value with this time to live if the key is absent.
    fn add(&mut self, at: u32, value: &str, ttl: Ttl, once: Option<OnceId>) -> (Status, Version) {
        let options = WriteOptions { once, condition: Condition::IfAbsent, ..Default::default() };
        let put = Put {
            token: Token::of(NamespaceId(REGISTERS), b"k", 3),
            namespace: NamespaceId(REGISTERS),
            key: b"k",
            value: value.as_bytes().into(),
            ttl,
            options,
        };
        self.write(at, &Operation::Put(put))
    }

    fn delete(&mut self, at: u32, once: Option<OnceId>) -> (Status, Version) {
        let options = WriteOptions { once, ..WriteOptions::default() };
        let (token, namespace) =
            (Token::of(NamespaceId(REGISTERS), b"k", 3), NamespaceId(REGISTERS));
        self.write(at, &Operation::Delete(Delete { token, namespace, key: b"k", options }))
    }

    fn write(&mut self, at: u32, operation: &Operation<'_>) -> (Status, Version) {
        let (status, body) = self.cluster.operation(at, operation);
        let info = response::decode_write(&body);
        (status, info.map(|info| info.version).unwrap_or_default())
    }

    fn value(&mut self, at: u32) -> Option<String> {
        let (_, body) = self.cluster.get(at, REGISTERS, "k", OperationFlags::default());
        let reply = response::ReadReply::decode(&body).expect("an answer");
        let value = reply.values.first()?.value.to_vec();
        Some(String::from_utf8(value).unwrap())
    }
}

#[test]
fn duplicate_gets_the_original_reply_despite_later_writes() {
    let mut keys = Registers::new();
    let (first, second, third) = (keys.id(1), keys.id(2), keys.id(3));
    let added = keys.add(1, "first", Ttl::Never, first);
    assert_eq!(added.0, Status::OK);
    // Its condition is false by now, but was true at the first attempt.
    assert_eq!(keys.add(2, "first", Ttl::Never, first), added);
    let deleted = keys.delete(3, second);
    assert_eq!(keys.add(3, "first", Ttl::Never, first), added);
    assert_eq!(keys.value(1), None);
    assert_eq!(keys.add(1, "later", Ttl::Never, third).0, Status::OK);
    assert_eq!(keys.delete(2, second), deleted);
    assert_eq!(keys.value(3).as_deref(), Some("later"));
}

/// Writes without an id bypass the protocol on a single node, and must not make the key forget the others.
#[test]
fn single_node_remembers_a_write_across_writes_without_an_id() {
    let mut keys = Registers::on(1);
    // Until records from before the start no longer count.
    keys.cluster.run(100_000 * MS);
    assert_eq!(keys.add(1, "plain", Ttl::Never, None).0, Status::OK);
    assert_eq!(keys.add(1, "other", Ttl::Never, None).0, Status::CONDITION_FALSE);
    assert_eq!(keys.value(1).as_deref(), Some("plain"));
    assert_eq!(keys.delete(1, None).0, Status::OK);
    let once = keys.id(1);
    let added = keys.add(1, "first", Ttl::Never, once);
    assert_eq!(added.0, Status::OK);
    assert_eq!(keys.delete(1, None).0, Status::OK);
    assert_eq!(keys.add(1, "first", Ttl::Never, once), added);
    assert_eq!(keys.value(1), None);
}

#[test]
fn idempotency_key_outlives_the_expired_value() {
    let mut keys = Registers::new();
    let once = keys.id(1);
    let added = keys.add(1, "short", Ttl::Millis(10), once);
    assert_eq!(keys.value(2).as_deref(), Some("short"));
    keys.cluster.run(20_000 * MS);
    assert_eq!(keys.value(2), None);
    assert_eq!(keys.add(3, "short", Ttl::Millis(10), once), added);
    assert_eq!(keys.value(2), None);
}

#[test]
fn late_duplicate_and_id_without_timestamp_are_refused() {
    let mut keys = Registers::new();
    let once = keys.id(1);
    assert_eq!(keys.add(1, "first", Ttl::Never, once).0, Status::OK);
    assert_eq!(keys.delete(1, None).0, Status::OK);
    keys.cluster.run(31_000 * MS);
    assert_eq!(keys.add(2, "first", Ttl::Never, once).0, Status::OLD_ID);
    let counted = Some(OnceId { client: 2, number: u64::MAX });
    assert_eq!(keys.add(2, "first", Ttl::Never, counted).0, Status::OLD_ID);
    assert_eq!(keys.value(3), None);
}
