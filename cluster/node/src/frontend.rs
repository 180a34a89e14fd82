//! What both client ports need: permissions, the audit log, the entrance to the services, and the memory of replies.
//!
//! `native/` and `redis/` pass each request to `entry.rs`, which counts, authorizes, audits, limits and routes it.
//! `event_loop/clients.rs` returns its answer to the port.

pub(crate) mod access;
pub(crate) mod audit;
pub(crate) mod closed;
pub(crate) mod entry;
pub(crate) mod prefetch;
pub(crate) mod reply_memory;
pub(crate) mod sessions;
pub(crate) mod shards;

use annulus_engine::model::Instant;

use crate::delivery::answer::ConnectionKey;

/// Most bytes in the results of a batch: its later reads are refused as too big.
pub(crate) const BATCH_RESULT_BYTES_MAX: usize = 8 << 20;

/// The output buffers of the connections. Implemented by the sockets.
pub trait Wires {
    /// The output buffer of a connection, if it still exists. Whatever is appended is sent.
    fn out(&mut self, connection: ConnectionKey) -> Option<&mut Vec<u8>>;
    /// Bytes of output that the socket has not accepted yet.
    fn unsent(&self, connection: ConnectionKey) -> usize;
    /// When the client last accepted some of the output, if that is known while a send is under way.
    fn taken_at(&self, _connection: ConnectionKey) -> Option<Instant> {
        None
    }
    /// Resumes receiving from a connection whose verdict was [`Verdict::Pause`].
    fn resume(&mut self, connection: ConnectionKey);
    /// Sends the pending output, then closes the connection.
    fn close(&mut self, connection: ConnectionKey);
    /// Discards the pending output, and closes the connection.
    fn abort(&mut self, connection: ConnectionKey) {
        self.close(connection);
    }
}

/// What to do with a connection after its bytes were processed.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Keep it open.
    Keep,
    /// Keep it open, but receive no more bytes until answers have been sent.
    Pause,
    /// Close it after its output was sent.
    Close,
    /// Move its socket and these bytes to another shard.
    HandOver {
        /// That shard.
        shard: u32,
        /// Everything received so far.
        bytes: Vec<u8>,
    },
}
