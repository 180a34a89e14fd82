//! The steps of an operation over replicas, for `get --trace` and `put --trace`: requests and replies of each
//! node, with their time in microseconds.
//!
//! Invariant: without the flag nothing is recorded and nothing allocated. Replies that arrive after the
//! client's are not included.

use annulus_cluster::NodeId;
use annulus_engine::model::{Instant, RecordRef, Timestamp};
use annulus_net::wire::fields::OperationFlags;
use serde_json::{Value, json};

/// The steps recorded so far.
#[derive(Debug)]
pub(in crate::replication) struct Trace {
    began: Instant,
    steps: Vec<Value>,
}

impl Trace {
    /// A trace that begins now, if the request has the flag.
    pub(in crate::replication) fn wanted(
        flags: OperationFlags,
        now: Instant,
    ) -> Option<Box<Trace>> {
        flags.has(OperationFlags::TRACE).then(|| Trace::begun(now))
    }

    pub(in crate::replication) fn begun(began: Instant) -> Box<Trace> {
        Box::new(Trace { began, steps: Vec::new() })
    }

    fn micros(&self, now: Instant) -> u64 {
        now.nanos_since(self.began) / 1000
    }

    /// The write has its version, and is in this node's log.
    pub(in crate::replication) fn stamped(&mut self, now: Instant, record: &RecordRef<'_>) {
        let step = json!({
            "step": "stamp",
            "node": record.dot.origin.0,
            "timestamp": record.timestamp.0,
            "sequence": record.dot.sequence,
            "microseconds": self.micros(now),
        });
        self.steps.push(step);
    }

    /// A request was sent to a node, or to this one.
    pub(in crate::replication) fn asked(&mut self, now: Instant, node: NodeId, what: &str) {
        let micros = self.micros(now);
        self.steps.push(json!({
            "step": "ask", "node": node.0, "for": what, "microseconds": micros,
        }));
    }

    /// A node has acknowledged the write.
    pub(in crate::replication) fn acked(&mut self, now: Instant, node: NodeId, is_durable: bool) {
        let micros = self.micros(now);
        self.steps.push(json!({
            "step": "ack", "node": node.0, "durable": is_durable, "microseconds": micros,
        }));
    }

    /// A node has returned what it holds.
    pub(in crate::replication) fn replied(
        &mut self,
        now: Instant,
        node: NodeId,
        what: &str,
        as_of: Timestamp,
        found: Option<bool>,
    ) {
        let micros = self.micros(now);
        self.steps.push(json!({
            "step": "reply", "node": node.0, "with": what, "found": found,
            "as_of": as_of.0, "microseconds": micros,
        }));
    }

    /// A node has failed or refused.
    pub(in crate::replication) fn failed(&mut self, now: Instant, node: NodeId, why: &str) {
        let micros = self.micros(now);
        self.steps.push(json!({
            "step": why, "node": node.0, "microseconds": micros,
        }));
    }

    /// The JSON document for the reply to the client.
    pub(in crate::replication) fn end(mut self, now: Instant) -> String {
        let micros = self.micros(now);
        self.steps.push(json!({ "step": "answer", "microseconds": micros }));
        json!({ "steps": self.steps }).to_string()
    }
}
