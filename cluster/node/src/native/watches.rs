//! The WATCH requests of a shard's connections: gets of linearizable keys that wait until their key changes.
//!
//! ```text
//! sources.rs  which keys may have changed -> table.rs  which keys to read, and whom a read answers
//!                                                  `watching.rs` admits the requests, runs the reads and replies
//! ```
//! Invariant: a request waits on the shard of its connection, wherever its key is stored. So it occupies no other shard,
//! ends with its connection, and survives moves and failovers. Waiters take at most half of the memory for requests.

pub(super) mod sources;
pub(super) mod table;

use std::collections::BTreeMap;
use std::rc::Rc;

use annulus_engine::model::{Instant, NamespaceId, WallMicros};
use annulus_net::server_connection::{Charge, ReadEstimate};

use self::sources::Sources;
use self::table::{KeyName, WatchTable};
use crate::context::pending::PendingReplies;
use crate::delivery::answer::ConnectionKey;

/// The state of a shard that has watches.
pub(crate) struct Watches {
    pub(super) table: WatchTable,
    pub(super) sources: Sources,
    pub(super) reads: PendingReplies<Rc<KeyName>>,
    pub(super) read_size: ReadEstimate,
    pub(super) memory: Charge,
    /// The waiters were not checked against the present schema yet.
    pub(crate) has_new_schema: bool,
}

impl Watches {
    pub(super) fn new(value_size_max: u32) -> Watches {
        Watches {
            table: WatchTable::default(),
            sources: Sources::default(),
            reads: PendingReplies::default(),
            read_size: ReadEstimate::new(value_size_max as usize),
            memory: Charge::default(),
            has_new_schema: false,
        }
    }

    pub(crate) fn next_timeout(&self, now: Instant, wall: WallMicros) -> Instant {
        let sources = if self.has_new_schema { now } else { self.sources.next_timeout() };
        self.table.next_timeout(now, wall.as_millis()).map_or(sources, |at| at.min(sources))
    }

    /// The number of waiting requests of each namespace.
    pub(crate) fn counts(&self) -> &BTreeMap<NamespaceId, u64> {
        &self.table.counts
    }

    /// Drops the requests of a closed connection.
    pub(super) fn forget(&mut self, connection: ConnectionKey) {
        self.table.remove_connection(connection);
    }
}
