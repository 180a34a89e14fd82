//! Operations on one key that a simulated client pipelines, without waiting for replies: they must
//! take effect in that order.
//!
//! Invariant: no other burst uses the key, so each expected reply follows from the ones before it,
//! as long as every reply states whether the operation was applied.

use std::collections::BTreeMap;

use annulus_engine::model::{Instant, NamespaceId, Token};
use annulus_engine::sim::Rng;
use annulus_net::client_connection::ClientConnection;
use annulus_net::wire::fields::{Condition, Level, OperationFlags, Ttl};
use annulus_net::wire::operation::{Delete, Get, Operation, Put, WriteOptions};
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::response::ReadReply;
use annulus_net::wire::status::{Class, Status};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Call {
    Get,
    Put(u8),
    PutIfAbsent(u8),
    Delete,
}

/// A pipelined sequence of operations; see the module.
#[derive(Debug)]
pub(super) struct Burst {
    what: String,
    /// In the order in which they were sent.
    calls: Vec<(u32, Call)>,
    answers: BTreeMap<u32, (Status, Vec<u8>)>,
    pub(super) deadline: Instant,
}

impl Burst {
    /// Draws a burst and sends it.
    pub(super) fn send(
        namespace: NamespaceId,
        name: &str,
        rng: &mut Rng,
        connection: &mut ClientConnection,
        now: Instant,
        out: &mut Vec<u8>,
    ) -> Burst {
        let deadline = now.after_nanos(rng.between(200, 2_000) * 1_000_000);
        let key = name.as_bytes();
        let mut calls = Vec::new();
        for number in 0..u8::try_from(rng.between(2, 9)).expect("a few") {
            let call = match rng.below(10) {
                0..=3 => Call::Put(number),
                4 => Call::PutIfAbsent(number),
                5 => Call::Delete,
                _ => Call::Get,
            };
            // Some values are sent in slices, and short requests sent later overtake them.
            let size = if rng.one_in(6) { 34_000 } else { 20 };
            let value = vec![number; size];
            let (token, options) = (Token::MIN, WriteOptions::default());
            let put = |condition| {
                let options = WriteOptions { condition, ..options };
                let value = (&value[..]).into();
                Operation::Put(Put { token, namespace, key, value, ttl: Ttl::Default, options })
            };
            let operation = match call {
                Call::Put(_) => put(Condition::Always),
                Call::PutIfAbsent(_) => put(Condition::IfAbsent),
                Call::Delete => Operation::Delete(Delete { token, namespace, key, options }),
                Call::Get => Operation::Get(Get {
                    token,
                    namespace,
                    key,
                    level: Level::Default,
                    primary: Level::Default,
                    max_staleness_ms: 0,
                    flags: OperationFlags::default(),
                }),
            };
            // A busy server's window may admit no more.
            match connection.send(now, deadline, 0, &Outgoing::Operation(operation), out) {
                Ok(id) => calls.push((id, call)),
                Err(_) => break,
            }
        }
        connection.fill_output(out, usize::MAX);
        let what = format!("{name} in namespace {}", namespace.0);
        Burst { what, calls, answers: BTreeMap::new(), deadline }
    }

    /// Records a reply; returns whether it belongs to this burst.
    pub(super) fn answered(&mut self, id: u32, status: Status, body: &[u8]) -> bool {
        let is_own = self.calls.iter().any(|(call, _)| *call == id);
        if is_own {
            self.answers.insert(id, (status, body.to_vec()));
        }
        is_own
    }

    pub(super) fn is_over(&self) -> bool {
        self.answers.len() == self.calls.len()
    }

    /// The first wrong reply, if any.
    pub(super) fn first_wrong_reply(&self) -> Option<String> {
        // The number of the current value; the outer `None`: unknown.
        let mut there: Option<Option<u8>> = Some(None);
        for (index, (id, call)) in self.calls.iter().enumerate() {
            let (status, body) = &self.answers[id];
            let wrong = |found: &dyn std::fmt::Debug| {
                let calls: Vec<_> =
                    self.calls.iter().map(|(id, call)| (call, self.answers[id].0)).collect();
                let what = &self.what;
                Some(format!("{what}: call {index} found {found:?}, not {there:?}: {calls:?}"))
            };
            match (call, status.class()) {
                (Call::Get, Class::Answered) => {
                    let reply = ReadReply::decode(body).expect("a read's answer");
                    let value = reply.values.first().map(|found| found.value.to_vec()[0]);
                    if there.is_some_and(|there| there != value) {
                        return wrong(&value);
                    }
                }
                (Call::Get, _) | (_, Class::Refused | Class::NotStarted) => {}
                (_, Class::MayBeApplied) => return None,
                (Call::Put(value), Class::Answered) => there = Some(Some(*value)),
                (Call::Delete, Class::Answered) => there = Some(None),
                (Call::PutIfAbsent(value), Class::Answered) => {
                    let was_absent = *status == Status::OK;
                    if there.is_some_and(|there| there.is_none() != was_absent) {
                        return wrong(status);
                    }
                    if was_absent {
                        there = Some(Some(*value));
                    }
                }
            }
        }
        None
    }
}
