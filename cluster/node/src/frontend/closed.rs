//! Closed connections whose reads are under way, or whose sockets still have replies to send.
//!
//! Invariant: the memory of those replies stays charged.

use annulus_net::server_connection::MemoryBudget;

use crate::delivery::answer::ConnectionKey;
use crate::frontend::Wires;
use crate::frontend::reply_memory::{ReplyMemory, Usage};

/// Checks after which a closed connection's reads count as ended: the answers of its batches no longer find it.
const SWEEPS_MAX: u32 = 2;

/// Those of one protocol.
#[derive(Debug, Default)]
pub(crate) struct ClosedConnections(Vec<ClosedConnection>);

#[derive(Debug)]
struct ClosedConnection {
    connection: ConnectionKey,
    memory: ReplyMemory,
    /// Its reads that are still under way. Their replies stay reserved.
    reads: u32,
    /// Checks of the connections since it was closed.
    sweeps: u32,
}

impl ClosedConnections {
    /// Keeps the replies of a closed connection charged until its reads have ended and its socket is empty.
    pub(crate) fn keep_charged(
        &mut self,
        connection: ConnectionKey,
        mut memory: ReplyMemory,
        reads: u32,
    ) {
        memory.stop_waiting();
        if memory.needs_checks() {
            self.0.push(ClosedConnection { connection, memory, reads, sweeps: 0 });
        }
    }

    /// A request of a closed connection has ended.
    #[cold]
    pub(crate) fn note_abandoned(&mut self, connection: ConnectionKey) {
        if let Some(closed) = self.0.iter_mut().find(|it| it.connection == connection) {
            closed.reads = closed.reads.saturating_sub(1);
        }
    }

    pub(crate) fn note_sweep(&mut self) {
        self.0.iter_mut().for_each(|closed| closed.sweeps += 1);
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn slow_readers(&mut self) -> impl Iterator<Item = ConnectionKey> {
        self.0.iter_mut().filter_map(|it| it.memory.is_slow().then_some(it.connection))
    }

    /// Gives back the memory that they no longer need.
    #[cold]
    pub(crate) fn settle(&mut self, budget: &MemoryBudget, wires: &dyn Wires) {
        self.0.retain_mut(|ClosedConnection { connection, memory, reads, sweeps }| {
            let is_reading = *reads > 0 && *sweeps < SWEEPS_MAX;
            let expected = if is_reading { memory.expected_bytes() } else { 0 };
            memory
                .settle(budget, Usage { unsent: wires.unsent(*connection), partial: 0, expected });
            memory.needs_checks()
        });
    }
}
