//! The WATCH requests of a shard's connections: gets of linearizable keys that wait until their key changes, and
//! calls that wait for their turn at a lock.
//!
//! ```text
//! sources.rs  which keys may have changed -> table.rs  which keys to read, and whom a read answers
//!                                                  `watching.rs` admits the requests, runs the reads and replies
//! queues.rs   the oldest call for each lock  -> turns.rs  on the key's first replica: which call is next
//!                                                  `queueing.rs` connects the two, and replies
//! ```
//! Invariant: a request waits on the shard of its connection, wherever its key is stored. So it occupies no other shard,
//! ends with its connection, and survives moves and failovers. Waiters take at most half of the memory for requests,
//! which the namespaces share equally when it is full.

pub(super) mod queues;
pub(super) mod sources;
pub(super) mod table;
pub(super) mod turns;

use std::collections::BTreeMap;
use std::rc::Rc;

use annulus_engine::model::{Instant, NamespaceId, WallMicros};
use annulus_net::server_connection::{Charge, ReadEstimate};
use annulus_net::wire::response::Failure;

use self::queues::Queues;
use self::sources::Sources;
use self::table::{KeyName, WatchTable};
use self::turns::Turns;
use crate::context::pending::PendingReplies;
use crate::delivery::answer::{ConnectionKey, Origin};

/// The state of a shard that has watches.
pub(crate) struct Watches {
    pub(super) table: WatchTable,
    pub(super) sources: Sources,
    pub(super) queues: Queues,
    pub(super) turns: Turns,
    /// The requests that others have displaced or cancelled in this loop iteration.
    pub(super) ended: Vec<(Origin, Failure<'static>)>,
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
            queues: Queues::default(),
            turns: Turns::default(),
            ended: Vec::new(),
            reads: PendingReplies::default(),
            read_size: ReadEstimate::new(value_size_max as usize),
            memory: Charge::default(),
            has_new_schema: false,
        }
    }

    pub(crate) fn next_timeout(&self, now: Instant, wall: WallMicros) -> Instant {
        let sources = if self.has_new_schema || !self.table.changed_queues.is_empty() {
            now
        } else {
            self.sources.next_timeout()
        };
        let timers = [
            self.table.next_timeout(now, wall.as_millis()),
            self.queues.next_timeout(),
            self.turns.next_timeout(),
        ];
        timers.into_iter().flatten().fold(sources, Instant::min)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.table.is_empty()
            && self.sources.is_empty()
            && self.queues.is_empty()
            && self.turns.is_empty()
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
