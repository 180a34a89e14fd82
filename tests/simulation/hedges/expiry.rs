//! Requests for values that have expired while a node was paused together with its clocks.

use annulus_engine::model::TokenRange;
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::response::{PageRef, decode_write};
use annulus_net::wire::scan::Scan;
use annulus_node::internal::SafetyRule;

use super::*;

const PAUSED: u32 = 1;
const TTL: Ttl = Ttl::Millis(400);
const ONE: [u8; 8] = 1i64.to_le_bytes();

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Probe {
    Get,
    Scan,
    Add,
    IfAbsent,
    IfVersion,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    probe: Probe,
    coordinator: u32,
    pause_ms: u64,
    /// The request waits for the paused node, which then compares its clocks within a round trip. Otherwise only the clocks
    /// have stood still, and the node notices that with its next probes.
    waits: bool,
    /// A second write leaves the key reserved for its proposer.
    writes: usize,
    has_idempotency_key: bool,
}

impl Probe {
    const ALL: [Probe; 5] =
        [Probe::Get, Probe::Scan, Probe::Add, Probe::IfAbsent, Probe::IfVersion];

    /// Whether the reply shows that the value was live. No request may fail.
    #[track_caller]
    fn finds_live(self, status: Status, body: &[u8]) -> bool {
        match (self, status) {
            (Probe::Scan, Status::OK) => {
                !PageRef::decode(body, REGISTERS).unwrap().records.is_empty()
            }
            (Probe::Add, Status::OK) => decode_write(body).unwrap().sum().unwrap() != 1,
            (Probe::Get | Probe::IfVersion, Status::OK)
            | (Probe::IfAbsent, Status::CONDITION_FALSE) => true,
            (_, Status::OK | Status::NOT_FOUND | Status::CONDITION_FALSE) => false,
            _ => panic!("{self:?}: {status}: {}", body.escape_ascii()),
        }
    }
}

impl Script {
    fn with_rule(disabled_safety_rule: Option<SafetyRule>) -> Script {
        let cluster = start(&ClusterOptions { disabled_safety_rule, ..options(3, 3, REGISTERS) });
        Script { cluster, namespace: REGISTERS, key: "counter", writer_count: 0 }
    }

    /// The receiver proposes the write itself. Its idempotency key has the true time after `delay_ms`.
    fn request(
        &mut self,
        probe: Probe,
        version: Version,
        delay_ms: Option<u64>,
    ) -> Operation<'static> {
        let (condition, flags) = match probe {
            Probe::Get | Probe::Scan => return Operation::Get(self.get_request()),
            Probe::Add => (Condition::Always, OperationFlags::DIRECT.with(OperationFlags::ADD)),
            Probe::IfAbsent => (Condition::IfAbsent, OperationFlags::DIRECT),
            Probe::IfVersion => (Condition::IfVersion(version), OperationFlags::DIRECT),
        };
        let call = self.new_call(condition);
        let once =
            call.once.zip(delay_ms).map(|(it, ms)| OnceId { number: it.number + ms * 1000, ..it });
        let (key, value, options) =
            (self.key.as_bytes(), ONE[..].into(), WriteOptions { once, flags, ..call });
        Operation::Put(Put {
            token: Token::MIN,
            namespace: REGISTERS,
            key,
            value,
            ttl: TTL,
            options,
        })
    }

    fn increment(&mut self, node: u32) -> Version {
        let add = self.request(Probe::Add, Version::default(), Some(0));
        applied(&self.cluster.send_attempt(node, add))
    }

    fn stop_clocks(&mut self, millis: u64) {
        self.cluster.drive(millis * SECOND / 1000);
        self.cluster.move_clocks(PAUSED, -(millis * 1000).cast_signed());
    }

    /// The token of the only key.
    fn token(&mut self) -> Token {
        let mut range = TokenRange::FULL;
        loop {
            let reply = self.cluster.send_request(0, &scan(range));
            let page = PageRef::decode(&reply.body, REGISTERS).unwrap();
            match page.records.first() {
                Some(record) => return record.token,
                None => range.first = page.next.expect("the key is live").0,
            }
        }
    }
}

fn scan(range: TokenRange) -> Outgoing<'static> {
    Outgoing::Scan(Scan {
        namespace: REGISTERS,
        count_max: 0,
        bytes_max: 0,
        flags: 0,
        range,
        after: &[],
    })
}

impl Case {
    fn finds_live(self, disabled_safety_rule: Option<SafetyRule>) -> bool {
        println!("{self:?}");
        let Case { probe, coordinator, pause_ms, waits, writes, has_idempotency_key } = self;
        let mut script = Script::with_rule(disabled_safety_rule);
        let version = (0..writes).map(|_| script.increment(coordinator)).max().unwrap();
        let request = match probe {
            Probe::Scan => {
                let token = script.token();
                scan(TokenRange { first: token, last: token })
            }
            _ => Outgoing::Operation(script.request(
                probe,
                version,
                has_idempotency_key.then_some(pause_ms),
            )),
        };
        let reply = if waits {
            script.cluster.send_to_paused(coordinator, pause_ms * SECOND / 1000, &request)
        } else {
            script.stop_clocks(pause_ms);
            script.cluster.send_request(coordinator, &request)
        };
        probe.finds_live(reply.status, &reply.body)
    }
}

#[test]
fn resumed_node_treats_no_expired_value_as_live() {
    for probe in Probe::ALL {
        let case = Case {
            probe,
            coordinator: PAUSED,
            pause_ms: 1_200,
            waits: false,
            writes: 1,
            has_idempotency_key: false,
        };
        if probe == Probe::Get {
            assert!(case.finds_live(Some(SafetyRule::CompareClocks)), "the case needs no clocks");
        }
        for case in [
            case,
            Case { pause_ms: 4_000, has_idempotency_key: true, ..case },
            Case { pause_ms: 900, has_idempotency_key: true, ..case },
            Case { waits: true, ..case },
            Case { waits: true, writes: 2, ..case },
            Case { waits: true, pause_ms: 4_000, writes: 2, has_idempotency_key: true, ..case },
            Case { coordinator: 0, ..case },
            Case { coordinator: 2, pause_ms: 4_000, ..case },
        ] {
            assert!(!case.finds_live(None), "{case:?}");
        }
    }
}
