//! The steps of an operation, for `get --trace` and `put --trace`: requests and replies of each node, with
//! their time in microseconds.
//!
//! Invariant: without the flag nothing is recorded and nothing allocated. Replies that arrive after the
//! client's are not included.

use annulus_cluster::NodeId;
use annulus_engine::model::{Instant, RecordRef, Timestamp};
use annulus_net::wire::fields::OperationFlags;
use serde::Serialize;

/// What a node was asked for, or has replied with.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Subject {
    Write,
    Relay,
    Repair,
    State,
    Digest,
    Promise,
    Accept,
    Record,
    Head,
}

/// One step. The serialized names are part of the output of `--trace`.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(tag = "step", rename_all = "lowercase")]
pub(crate) enum Step {
    Stamp {
        #[serde(skip_serializing_if = "Option::is_none")]
        node: Option<u32>,
        timestamp: u64,
        sequence: u64,
    },
    Log {
        record: u64,
        synced: bool,
        sync_window_ms: u32,
    },
    Memtable,
    Ask {
        node: u32,
        r#for: Subject,
    },
    Ack {
        node: u32,
        durable: bool,
    },
    Reply {
        node: u32,
        with: Subject,
        found: Option<bool>,
        as_of: u64,
    },
    Refused {
        node: u32,
    },
    Damaged {
        node: u32,
    },
    Unreadable {
        node: u32,
    },
    #[serde(rename = "promised to another")]
    Conflict {
        node: u32,
    },
    #[serde(rename = "no answer")]
    NoAnswer {
        node: u32,
    },
    Answer,
}

#[derive(Debug, Serialize)]
struct TimedStep {
    #[serde(flatten)]
    step: Step,
    #[serde(skip_serializing_if = "Option::is_none")]
    microseconds: Option<u64>,
}

/// The steps recorded so far.
#[derive(Debug)]
pub(crate) struct Trace {
    began: Instant,
    steps: Vec<TimedStep>,
}

impl Trace {
    /// A trace that begins now, if the request has the flag.
    pub(crate) fn wanted(flags: OperationFlags, now: Instant) -> Option<Box<Trace>> {
        flags.has(OperationFlags::TRACE).then(|| Trace::begun(now))
    }

    pub(crate) fn begun(began: Instant) -> Box<Trace> {
        Box::new(Trace { began, steps: Vec::new() })
    }

    pub(crate) fn add(&mut self, now: Instant, step: Step) {
        let microseconds = Some(now.nanos_since(self.began) / 1000);
        self.steps.push(TimedStep { step, microseconds });
    }

    /// Adds a step whose time was not measured.
    pub(crate) fn add_untimed(&mut self, step: Step) {
        self.steps.push(TimedStep { step, microseconds: None });
    }

    /// The write has its version, and is in this node's log.
    pub(crate) fn stamped(&mut self, now: Instant, record: &RecordRef<'_>) {
        let (timestamp, sequence) = (record.timestamp.0, record.dot.sequence);
        self.add(now, Step::Stamp { node: Some(record.dot.origin.0), timestamp, sequence });
    }

    /// A request was sent to a node, or to this one.
    pub(crate) fn request_sent(&mut self, now: Instant, node: NodeId, subject: Subject) {
        self.add(now, Step::Ask { node: node.0, r#for: subject });
    }

    /// A node has acknowledged the write.
    pub(crate) fn acked(&mut self, now: Instant, node: NodeId, durable: bool) {
        self.add(now, Step::Ack { node: node.0, durable });
    }

    /// A node has returned what it holds.
    pub(crate) fn replied(
        &mut self,
        now: Instant,
        node: NodeId,
        with: Subject,
        as_of: Timestamp,
        found: Option<bool>,
    ) {
        self.add(now, Step::Reply { node: node.0, with, found, as_of: as_of.0 });
    }

    /// The JSON document for the reply to the client.
    pub(crate) fn end(mut self, now: Instant) -> String {
        self.add(now, Step::Answer);
        serde_json::json!({ "steps": self.steps }).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_keeps_its_released_json() {
        let mut trace = Trace::begun(Instant(0));
        trace.add_untimed(Step::Stamp { node: None, timestamp: 7, sequence: 8 });
        trace.request_sent(Instant(1000), NodeId(2), Subject::Digest);
        trace.add(Instant(2000), Step::NoAnswer { node: 2 });
        let expected = serde_json::json!({ "steps": [
            { "step": "stamp", "timestamp": 7, "sequence": 8 },
            { "step": "ask", "node": 2, "for": "digest", "microseconds": 1 },
            { "step": "no answer", "node": 2, "microseconds": 2 },
            { "step": "answer", "microseconds": 3 },
        ]});
        assert_eq!(trace.end(Instant(3000)), expected.to_string());
    }
}
