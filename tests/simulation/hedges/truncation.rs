//! Attempts that arrive after their namespace has lost the records that remember them.

use annulus_net::wire::request::{Admin, Outgoing};

use super::*;

/// Longer than the time for which a node refuses new idempotency keys too.
const SETTLE_NANOS: u64 = 4 * SECOND;

impl Script {
    #[track_caller]
    fn admin(&mut self, command: &'static str, json: &'static str) -> Vec<u8> {
        let reply = self.cluster.send_request(0, &Outgoing::Admin(Admin { command, json }));
        assert_eq!(reply.status, Status::OK, "{}", reply.body.escape_ascii());
        reply.body
    }

    fn truncate(&mut self) {
        self.admin("ns.truncate", r#"{"name":"registers"}"#);
    }

    fn drop_namespace(&mut self) {
        self.admin("ns.drop", r#"{"name":"registers"}"#);
    }

    fn create_namespace(&mut self, json: &'static str) {
        let created: serde_json::Value =
            serde_json::from_slice(&self.admin("ns.create", json)).unwrap();
        self.namespace = NamespaceId(created["id"].as_u64().unwrap().try_into().unwrap());
    }

    fn create_registers(&mut self) {
        self.create_namespace(r#"{"name":"registers","settings":{"mode":"linearizable"}}"#);
    }

    /// A call of a client whose clock is ahead.
    fn new_early_call(&mut self, lead_ms: u64) -> WriteOptions<'static> {
        let call = self.new_call(Condition::IfAbsent);
        let once = call.once.map(|it| OnceId { number: it.number + lead_ms * 1000, ..it });
        WriteOptions { once, ..call }
    }

    #[track_caller]
    fn assert_refused(&mut self, first: WriteOptions<'_>) {
        for node in self.nodes() {
            for attempt in [first, hedge(first)] {
                let reply = self.put(node, attempt);
                assert_eq!((reply.status, reply.detail()), (Status::OLD_ID, 0), "node {node}");
            }
        }
        assert_eq!(self.get(0), None);
    }

    #[track_caller]
    fn assert_new_write_is_applied_once(&mut self) {
        let next = self.new_call(Condition::IfAbsent);
        let version = applied(&self.put(0, next));
        assert_eq!(applied(&self.put(self.last_node(), hedge(next))), version);
    }
}

#[test]
fn write_is_not_applied_again_after_a_truncation_or_a_drop() {
    let erasures: [fn(&mut Script); 6] = [
        Script::truncate,
        |it| (0..3).for_each(|_| it.truncate()),
        |it| {
            it.truncate();
            it.crash_and_restart();
        },
        |it| {
            it.drop_namespace();
            it.create_registers();
        },
        |it| {
            it.drop_namespace();
            it.crash_and_restart();
            it.create_registers();
        },
        |it| {
            it.drop_namespace();
            it.create_namespace(r#"{"name":"registers","settings":{"mode":"lww"}}"#);
        },
    ];
    for (index, erase) in erasures.into_iter().enumerate() {
        println!("erasure {index}");
        for mut script in Script::all(REGISTERS) {
            let first = WriteOptions { condition: Condition::Always, ..script.new_early_call(900) };
            applied(&script.put(0, first));
            erase(&mut script);
            script.assert_refused(first);
            script.cluster.drive(SETTLE_NANOS);
            script.assert_refused(first);
            let next = script.new_call(Condition::Always);
            applied(&script.put(0, next));
        }
    }
}

#[test]
fn node_that_was_down_during_a_truncation_or_a_drop_applies_no_write_again() {
    let erasures: [fn(&mut Script); 2] = [Script::truncate, |it| {
        it.drop_namespace();
        it.create_registers();
    }];
    for erase in erasures {
        let mut script = Script::new(REGISTERS, 3, 1);
        script.cluster.crash(2);
        script.cluster.drive(5 * SECOND);
        // The node misses the whole life of this namespace.
        script.drop_namespace();
        script.create_registers();
        script.cluster.drive(SETTLE_NANOS);
        let first = script.new_early_call(900);
        applied(&script.put(0, first));
        erase(&mut script);
        for _ in 0..2 {
            script.cluster.start(2);
            script.cluster.drive(6 * SECOND);
            script.assert_refused(first);
            script.cluster.crash(2);
        }
    }
}

/// Such a key could not be distinguished from that of a write after the next truncation.
#[test]
fn idempotency_key_from_the_future_is_refused() {
    for mut script in Script::all(REGISTERS) {
        for lead_ms in [1_500, 20_000] {
            let early = script.new_early_call(lead_ms);
            script.assert_refused(early);
        }
    }
}

#[test]
fn write_without_an_idempotency_key_succeeds_directly_after_a_truncation() {
    for mut script in Script::all(REGISTERS) {
        script.truncate();
        applied(&script.put(script.last_node(), WriteOptions::default()));
    }
}

#[test]
fn erasure_spares_the_idempotency_keys_of_other_namespaces() {
    for mut script in Script::all(REGISTERS) {
        script.truncate();
        script.drop_namespace();
        script.create_namespace(r#"{"name":"other","settings":{"mode":"linearizable"}}"#);
        script.assert_new_write_is_applied_once();
    }
}

#[test]
fn retry_is_answered_across_a_restart_long_after_a_truncation() {
    let mut script = Script::new(REGISTERS, 1, 1);
    script.truncate();
    script.cluster.drive(70 * SECOND);
    let first = script.new_call(Condition::IfAbsent);
    let version = applied(&script.put(0, first));
    script.crash_and_restart();
    assert_eq!(applied(&script.put(0, hedge(first))), version);
}
