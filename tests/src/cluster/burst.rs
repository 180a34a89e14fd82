//! Operations on one key that a simulated client pipelines, without waiting for replies: they must
//! take effect in that order.
//!
//! Invariant: no other burst uses the key, so each expected reply follows from the ones before it,
//! as long as every reply states whether the operation was applied. All operations use strict quorums.

use std::collections::{BTreeMap, BTreeSet};

use annulus_engine::model::{Instant, NamespaceId, Token};
use annulus_engine::sim::Rng;
use annulus_net::client_connection::ClientConnection;
use annulus_net::wire::fields::{Condition, Level, OperationFlags, Ttl};
use annulus_net::wire::operation::{Delete, Get, Operation, Put, WriteOptions};
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::response::{ReadReply, decode_write};
use annulus_net::wire::status::{Class, Status};

use super::{REGISTERS, SIBLINGS};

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
    name: String,
    namespace: NamespaceId,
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
        let count_max = if rng.one_in(2) { 9 } else { 24 };
        for number in 0..u8::try_from(rng.between(2, count_max)).expect("a few") {
            let call = match rng.below(10) {
                0..=3 => Call::Put(number),
                4 => Call::PutIfAbsent(number),
                5 | 6 => Call::Delete,
                _ => Call::Get,
            };
            // Some values are sent in slices, and short requests sent later overtake them.
            let size = if rng.one_in(count_max - 3) { 34_000 } else { 20 };
            let value = vec![number; size];
            let (token, level, flags) = (Token::MIN, Level::Quorum, OperationFlags::STRICT);
            let options = WriteOptions { level, flags, ..WriteOptions::default() };
            let put = |condition| {
                let is_inexact = condition != Condition::Always && namespace != REGISTERS;
                let flags = flags.with_if(is_inexact, OperationFlags::STALE_OK);
                let options = WriteOptions { condition, flags, ..options };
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
                    level,
                    primary: Level::Default,
                    max_staleness_ms: 0,
                    flags,
                }),
            };
            // A busy server's window may admit no more.
            match connection.send(now, deadline, 0, &Outgoing::Operation(operation), out) {
                Ok(id) => calls.push((id, call)),
                Err(_) => break,
            }
        }
        connection.fill_output(out, usize::MAX);
        Burst { name: name.to_owned(), namespace, calls, answers: BTreeMap::new(), deadline }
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

    /// The first wrong reply, if any. `nodes` is the size of the cluster.
    pub(super) fn first_wrong_reply(&self, nodes: u32) -> Option<String> {
        let wrong = self.first_lower_version().or_else(|| self.first_wrong_value(nodes))?;
        let calls: Vec<_> = self.replies().map(|(_, call, status, _)| (call, status)).collect();
        Some(format!("{} in namespace {}: {wrong}: {calls:?}", self.name, self.namespace.0))
    }

    fn replies(&self) -> impl Iterator<Item = (usize, Call, Status, &[u8])> {
        self.calls.iter().enumerate().map(|(index, (id, call))| {
            let (status, body) = &self.answers[id];
            (index, *call, *status, &body[..])
        })
    }

    /// Each acknowledged write must win over the earlier ones, even if no read follows it.
    fn first_lower_version(&self) -> Option<String> {
        let writes = self.replies().filter(|(_, call, status, _)| {
            self.namespace != SIBLINGS && *call != Call::Get && *status == Status::OK
        });
        let versions: Vec<_> = writes
            .map(|(index, .., body)| (index, decode_write(body).expect("a write's answer").version))
            .collect();
        let pair = versions.windows(2).find(|pair| pair[1].1 <= pair[0].1)?;
        Some(format!(
            "call {} has version {}, and the earlier write {}",
            pair[1].0, pair[1].1, pair[0].1
        ))
    }

    fn first_wrong_value(&self, nodes: u32) -> Option<String> {
        // Other conditions test only the coordinator's replica.
        let are_conditions_exact = self.namespace == REGISTERS || nodes == 1;
        let mut expected = BTreeSet::new();
        for (index, call, status, body) in self.replies() {
            match (call, status.class()) {
                (Call::Get, Class::Answered) => {
                    let reply = ReadReply::decode(body).expect("a read's answer");
                    let found: BTreeSet<u8> =
                        reply.values.iter().map(|it| it.value.to_vec()[0]).collect();
                    if found != expected {
                        return Some(format!("call {index} found {found:?}, not {expected:?}"));
                    }
                }
                (Call::Get, _) | (_, Class::Refused | Class::NotStarted) => {}
                (_, Class::MayBeApplied) => return None,
                (Call::PutIfAbsent(_), _)
                    if are_conditions_exact && expected.is_empty() != (status == Status::OK) =>
                {
                    return Some(format!("call {index} ended as {status} after {expected:?}"));
                }
                _ if status == Status::CONDITION_FALSE => {}
                (Call::Put(value) | Call::PutIfAbsent(value), _) => {
                    expected.retain(|_| self.namespace == SIBLINGS);
                    expected.insert(value);
                }
                (Call::Delete, _) => expected.clear(),
            }
        }
        None
    }
}
