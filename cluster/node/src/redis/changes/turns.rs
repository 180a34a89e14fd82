//! The line in which clients wait for the time that a shard gives to scripts in each loop iteration.
//!
//! An iteration serves the line before any other script. The first client runs its scripts until it has none left or
//! the time is used up, and then goes to the end. Requests without a script never join the line.
//!
//! Invariant: work joins the line only when the iteration's time is used up, and time is left only when the line is
//! empty. So no script overtakes the line, and a client waits for at most one turn of each other client.

use std::collections::{BTreeMap, VecDeque};

use annulus_engine::model::{NamespaceId, Token, crc};
use annulus_net::wire::status::Status;
use annulus_redis::internal::script;

use crate::delivery::answer::{ConnectionKey, Origin, RedisOperationId};

/// Whose turn a script uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ScriptClient {
    Connection(ConnectionKey),
    /// Another shard or node does not name the connection, so the checksum of the script's text stands for it.
    Remote(u32),
}

impl ScriptClient {
    pub(crate) fn of(origin: &Origin, text: &[u8]) -> ScriptClient {
        match origin {
            Origin::Redis(connection, _) => ScriptClient::Connection(*connection),
            _ => ScriptClient::Remote(crc::append(0, text)),
        }
    }
}

/// Work that needs time for scripts. Each connection, read and queue is in the line at most once, which bounds it.
#[derive(Debug)]
pub(crate) enum Waiter {
    /// The next command of the connection may compile or run a script.
    Command(ConnectionKey),
    /// The encoded answer to the read of a script that does not write.
    Value { connection: ConnectionKey, place: RedisOperationId, status: Status, body: Vec<u8> },
    /// The next change of this queue contains a script.
    Queue((Token, NamespaceId)),
}

/// The line of a shard.
#[derive(Debug, Default)]
pub(crate) struct ScriptTurns {
    /// The keys of `waiters`, in the order of their turns.
    order: VecDeque<ScriptClient>,
    waiters: BTreeMap<ScriptClient, VecDeque<Waiter>>,
    /// Whether the first client has been served in this loop iteration.
    has_begun: bool,
}

impl ScriptTurns {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    pub(crate) fn push(&mut self, client: ScriptClient, waiter: Waiter) {
        assert!(script::must_yield(), "work waits only when the time is used up");
        let waiters = self.waiters.entry(client).or_insert_with(|| {
            self.order.push_back(client);
            VecDeque::new()
        });
        waiters.push_back(waiter);
    }

    /// The work to do now. `None` when the line is empty or the time of this loop iteration is used up.
    pub(crate) fn pop(&mut self) -> Option<Waiter> {
        loop {
            let client = *self.order.front()?;
            let waiters = self.waiters.get_mut(&client).expect("a client in line has an entry");
            let has_begun = std::mem::take(&mut self.has_begun);
            if waiters.is_empty() {
                self.waiters.remove(&client);
                self.order.pop_front();
            } else if script::must_yield() {
                self.order.rotate_left(usize::from(has_begun));
                return None;
            } else {
                self.has_begun = true;
                return waiters.pop_front();
            }
        }
    }
}
