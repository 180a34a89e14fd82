//! The own replica's records for a batch of reads, and the message that requests the other replicas' digests of them.
//!
//! Invariant: the message lists the keys in the order in which they were added. Large values are charged to the shard.

use std::ops::Range;

use annulus_cluster::coordinator::digest;
use annulus_cluster::message::batch::Digests;
use annulus_engine::model::{Dot, Kind, NamespaceId, RecordRef, Timestamp, Token, Value};
use annulus_net::server_connection::{Charge, MemoryBudget, Purpose};

use crate::context::memory::UNCHARGED_VALUE_SIZE;
use crate::replication::batching::FOLLOWER_BYTES_MAX;

/// The keys and values of one batch. The buffers are reused.
#[derive(Debug, Default)]
pub(super) struct LocalReads {
    message: Vec<u8>,
    values: Vec<u8>,
    /// The memory of `values`, if one of them is large.
    memory: Charge,
}

/// One key of a batch.
#[derive(Debug)]
pub(super) struct LocalRead {
    pub(super) token: Token,
    /// 0 if there is no record.
    pub(super) digest: u64,
    /// In `message`.
    key: Range<usize>,
    record: Option<LocalRecord>,
}

/// A put or a tombstone, without its key.
#[derive(Debug)]
struct LocalRecord {
    kind: Kind,
    dot: Dot,
    timestamp: Timestamp,
    expiry_ms: u64,
    /// In `values`.
    value: Range<usize>,
}

impl LocalReads {
    /// Whether a batch may keep this record.
    #[inline]
    pub(super) fn admits(record: Option<&RecordRef<'_>>) -> bool {
        record.is_none_or(|it| it.kind != Kind::Siblings && it.value.len() <= FOLLOWER_BYTES_MAX)
    }

    /// Begins the message of an empty batch.
    pub(super) fn begin(&mut self, id: u64, epoch: u32, namespace: NamespaceId) {
        debug_assert!(self.message.is_empty(), "the previous batch was cleared");
        Digests::begin(&mut self.message, id, epoch, namespace);
    }

    /// Adds a key with a record that the batch [admits](Self::admits).
    #[inline]
    pub(super) fn push(
        &mut self,
        budget: &MemoryBudget,
        token: Token,
        key: &[u8],
        record: Option<&RecordRef<'_>>,
    ) -> LocalRead {
        let LocalReads { message, values, memory } = self;
        Digests::push(message, token, key);
        let digest = record.map_or(0, |it| digest(it).expect("only siblings can be invalid"));
        let record = record.map(|it| {
            let start = values.len();
            it.value.copy_to(values);
            if it.value.len() > UNCHARGED_VALUE_SIZE {
                memory.set(budget, Purpose::Values, values.len());
            }
            let RecordRef { kind, dot, timestamp, expiry_ms, .. } = *it;
            LocalRecord { kind, dot, timestamp, expiry_ms, value: start..values.len() }
        });
        LocalRead { token, digest, key: message.len() - key.len()..message.len(), record }
    }

    /// The encoded request for the digests.
    pub(super) fn message(&self) -> &[u8] {
        &self.message
    }

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.message.len() + self.values.len()
    }

    #[inline]
    pub(super) fn key(&self, read: &LocalRead) -> &[u8] {
        &self.message[read.key.clone()]
    }

    #[inline]
    pub(super) fn record(&self, namespace: NamespaceId, read: &LocalRead) -> Option<RecordRef<'_>> {
        read.record.as_ref().map(|it| RecordRef {
            token: read.token,
            namespace,
            incarnation: 0,
            kind: it.kind,
            dot: it.dot,
            timestamp: it.timestamp,
            expiry_ms: it.expiry_ms,
            key: self.key(read),
            value: Value::Whole(&self.values[it.value.clone()]),
        })
    }

    pub(super) fn clear(&mut self) {
        self.message.clear();
        self.values.clear();
        self.memory = Charge::default();
    }
}
