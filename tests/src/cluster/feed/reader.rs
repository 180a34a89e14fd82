//! A simulated reader of a change feed: production's `ChangesReader`, a connection to a random shard, and a mirror.
//!
//! Invariant: like an application, it keeps only the mirror and the last cursor when it restarts, and empties the mirror
//! before a full copy. The seed decides when it restarts, sleeps, changes its node, or changes the retention.

use std::collections::BTreeMap;

use annulus_engine::model::{Instant, Kind, NamespaceId, Record, RecordRef, Timestamp};
use annulus_engine::sim::Rng;
use annulus_net::changes_reader::{ChangesReader, LaneId, Until};
use annulus_net::client_connection::{ClientConnection, Event as WireEvent};
use annulus_net::wire::changes::{Exceptions, Watermark};
use annulus_net::wire::fields::Version;
use annulus_net::wire::hello::{FEATURE_ITEMS, Hello};
use annulus_net::wire::request::{Admin, Outgoing};
use annulus_net::wire::response::decode_failure;
use annulus_net::wire::status::{Class, Status};
use annulus_node::ConnectionKey;

use super::FeedOptions;
use crate::checker::feed::Checkpoint;
use crate::cluster::client::ClientAction;
use crate::cluster::history_log::{key_name, value_of};
use crate::cluster::wires::Output;
use crate::history::Seen;

const MS: u64 = 1_000_000;
/// Deadline of a request, and of a connection's HELLO.
const REQUEST_NANOS: u64 = 2_500 * MS;

struct Connection {
    key: ConnectionKey,
    wire: ClientConnection,
    is_open: bool,
    /// By request ID.
    lanes: BTreeMap<u32, LaneId>,
    /// When it is given up, unless a reply arrives.
    until: Instant,
}

pub(super) struct Reader {
    number: u32,
    nodes: u32,
    rng: Rng,
    options: FeedOptions,
    pub(super) namespace: NamespaceId,
    name: String,
    credential: Vec<u8>,
    connection: Option<Connection>,
    connections_made: u64,
    reader: ChangesReader,
    /// When `reader` was created.
    started: Instant,
    cursor: Option<Watermark>,
    exceptions: Exceptions,
    /// The record with the greatest version, by key.
    pub(super) mirror: BTreeMap<Vec<u8>, Record>,
    /// A retention to set with the next requests, in milliseconds.
    next_retention_ms: Option<u64>,
    next_at: Instant,
    /// It ends when it has caught up, and causes no faults of its own.
    is_finishing: bool,
    pub(super) is_stopped: bool,
    pub(super) checkpoints: Vec<(Checkpoint, Exceptions)>,
    /// When it first received each linearizable value.
    pub(super) deliveries: BTreeMap<Seen, u64>,
    /// Cursors that were refused, by status.
    pub(super) refusals: BTreeMap<Status, u64>,
    pub(super) last_failure: String,
    pub(super) wrong: Vec<String>,
}

impl Reader {
    pub(super) fn new(
        number: u32,
        nodes: u32,
        seed: u64,
        options: FeedOptions,
        (namespace, name): (NamespaceId, String),
        credential: Vec<u8>,
    ) -> Reader {
        let mut reader = Reader {
            number,
            nodes,
            rng: Rng::new(seed),
            options,
            namespace,
            name,
            credential,
            connection: None,
            connections_made: 0,
            reader: ChangesReader::new(namespace, Watermark::default(), Vec::new(), Until::Stopped),
            started: Instant(0),
            cursor: None,
            exceptions: Exceptions::default(),
            mirror: BTreeMap::new(),
            next_retention_ms: None,
            next_at: Instant(0),
            is_finishing: false,
            is_stopped: false,
            checkpoints: Vec::new(),
            deliveries: BTreeMap::new(),
            refusals: BTreeMap::new(),
            last_failure: String::new(),
            wrong: Vec::new(),
        };
        reader.restart(Instant(0), &mut Vec::new());
        reader
    }

    pub(super) fn next_at(&self) -> Option<Instant> {
        (!self.is_stopped).then_some(self.next_at)
    }

    /// Restarts from its cursor. If `is_finishing`, it stops when it has caught up.
    pub(super) fn resume(
        &mut self,
        now: Instant,
        is_finishing: bool,
        actions: &mut Vec<ClientAction>,
    ) {
        (self.is_stopped, self.is_finishing) = (false, is_finishing);
        self.restart(now, actions);
    }

    pub(super) fn stop(&mut self, now: Instant, actions: &mut Vec<ClientAction>) {
        self.disconnect(now, actions);
        self.is_stopped = true;
    }

    pub(super) fn begin_copy(&mut self, now: Instant, actions: &mut Vec<ClientAction>) {
        self.cursor = None;
        self.restart(now, actions);
    }

    fn is_erratic(&self) -> bool {
        self.options.is_erratic && !self.is_finishing
    }

    fn restart(&mut self, now: Instant, actions: &mut Vec<ClientAction>) {
        self.disconnect(now, actions);
        if self.cursor.is_none() {
            self.mirror.clear();
            self.exceptions = Exceptions::default();
        }
        let ends = self.is_finishing
            || self.options.catches_up
            || (self.is_erratic() && self.rng.one_in(3));
        let until = if ends { Until::CaughtUp } else { Until::Stopped };
        self.reader =
            ChangesReader::new(self.namespace, self.cursor.unwrap_or_default(), Vec::new(), until);
        match self.options.allows_missing_nodes && !self.is_finishing {
            true if self.options.needs_majority => self.reader.use_majority(self.exceptions),
            true => self.reader.allow_missing_nodes(self.exceptions),
            false => {}
        }
        self.reader.limit_pages([1, 300, 1 << 20][self.rng.index(3)]);
        self.started = now;
    }

    fn disconnect(&mut self, now: Instant, actions: &mut Vec<ClientAction>) {
        if let Some(connection) = self.connection.take() {
            actions.push(ClientAction::Close(connection.key));
            let forgets = self.rng.one_in(2);
            for lane in connection.lanes.into_values() {
                if forgets { self.reader.retry_elsewhere(lane) } else { self.reader.retry(lane) }
            }
        }
        self.next_at = now.after_nanos(self.rng.between(MS, 50 * MS));
    }

    pub(super) fn act(&mut self, now: Instant, is_quiet: bool, actions: &mut Vec<ClientAction>) {
        let Some(connection) = &self.connection else { return self.connect(now, actions) };
        if now >= connection.until || !connection.is_open {
            return self.disconnect(now, actions);
        }
        let fault = if self.is_erratic() && !is_quiet { self.rng.below(120) } else { u64::MAX };
        match fault {
            0..8 => self.disconnect(now, actions),
            8..11 => self.restart(now, actions),
            11 => {
                // A new copy, or a sleep that may outlast the retention.
                let sleeps = self.rng.one_in(2);
                self.cursor.take_if(|_| !sleeps);
                self.restart(now, actions);
                self.next_at =
                    now.after_nanos(self.rng.below(if sleeps { 12_000 * MS } else { MS }));
            }
            12 if self.options.changes_retention => {
                self.next_retention_ms = Some([0, 10_000, 15_000, 40_000][self.rng.index(4)]);
            }
            _ => self.send(now, is_quiet, actions),
        }
    }

    fn connect(&mut self, now: Instant, actions: &mut Vec<ClientAction>) {
        let node = u32::try_from(self.rng.below(u64::from(self.nodes))).expect("a few nodes");
        self.connections_made += 1;
        let key = ConnectionKey(self.connections_made << 32 | u64::from(self.number));
        let mut out = Vec::new();
        let hello = Hello {
            name: "mirror",
            features: FEATURE_ITEMS,
            credential: &self.credential,
            ..Hello::default()
        };
        let wire = ClientConnection::new(&hello, Instant(u64::MAX), &mut out);
        self.next_at = now.after_nanos(REQUEST_NANOS);
        self.connection = Some(Connection {
            key,
            wire,
            is_open: false,
            lanes: BTreeMap::new(),
            until: self.next_at,
        });
        actions.extend([ClientAction::Connect(key, node), ClientAction::Send(key, out)]);
    }

    fn send(&mut self, now: Instant, is_quiet: bool, actions: &mut Vec<ClientAction>) {
        let Some(connection) = &mut self.connection else { return };
        let (deadline, mut out) = (now.after_nanos(REQUEST_NANOS), Vec::new());
        if let Some(retention_ms) =
            self.next_retention_ms.take().filter(|_| !is_quiet || self.is_finishing)
        {
            let json = format!(r#"{{"name":"{}","changes_ms":{retention_ms}}}"#, self.name);
            let command = Outgoing::Admin(Admin { command: "ns.set", json: &json });
            // The reader must be exact whether the change is made or not.
            let _ = connection.wire.send(now, deadline, 0, &command, &mut out);
        }
        self.next_at = connection.until;
        while let Some((lane, request)) = self.reader.next_request() {
            match connection.wire.send(
                now,
                deadline,
                0,
                &Outgoing::Changes(&request.to_vec()),
                &mut out,
            ) {
                Ok(id) => drop(connection.lanes.insert(id, lane)),
                Err(_) => {
                    self.reader.retry(lane);
                    self.next_at = now.after_nanos(50 * MS);
                    break;
                }
            }
        }
        connection.wire.fill_output(&mut out, usize::MAX);
        if !out.is_empty() {
            actions.push(ClientAction::Send(connection.key, out));
        }
    }

    pub(super) fn deliver(
        &mut self,
        key: ConnectionKey,
        output: Output,
        now: Instant,
        actions: &mut Vec<ClientAction>,
    ) {
        let Some(connection) = self.connection.as_mut().filter(|it| it.key == key) else { return };
        let Output::Bytes(bytes) = output else { return self.disconnect(now, actions) };
        let (mut replies, mut is_ending, was_open) = (Vec::new(), false, connection.is_open);
        let mut visit = |event: WireEvent<'_>| match event {
            WireEvent::Welcome(_) => connection.is_open = true,
            WireEvent::Reply(reply) => replies.push((reply.id, reply.status, reply.body.to_vec())),
            WireEvent::Goodbye { .. } => is_ending = true,
            WireEvent::OldMap { .. } | WireEvent::TimedOut { .. } => {}
        };
        is_ending |= connection.wire.receive(&bytes, &mut visit).is_err();
        if !replies.is_empty() || connection.is_open != was_open {
            connection.until = now.after_nanos(REQUEST_NANOS + 500 * MS);
            let pause = if replies.iter().all(|it| it.1 == Status::OK) {
                self.options.pause_max
            } else {
                300 * MS
            };
            self.next_at = self.next_at.min(now.after_nanos(self.rng.between(0, pause)));
        }
        for (id, status, body) in replies {
            if let Some(lane) = self.connection.as_mut().and_then(|it| it.lanes.remove(&id)) {
                self.answered(lane, status, &body, now, actions);
            }
        }
        if is_ending {
            self.disconnect(now, actions);
        }
    }

    fn answered(
        &mut self,
        lane: LaneId,
        status: Status,
        body: &[u8],
        now: Instant,
        actions: &mut Vec<ClientAction>,
    ) {
        if status == Status::OK {
            return match self.reader.accept(lane, body) {
                Ok(records) => self.apply(&records, now, actions),
                Err(malformed) => self.wrong.push(malformed.to_string()),
            };
        }
        self.last_failure =
            format!("{status}: {}", decode_failure(status, body).map_or("?", |it| it.message));
        self.reader.retry_elsewhere(lane);
        match status {
            Status::CURSOR_TOO_OLD | Status::CURSOR_OTHER_NAMESPACE => {
                *self.refusals.entry(status).or_default() += 1;
                self.begin_copy(now, actions);
            }
            Status::NO_FEED if self.options.changes_retention => {
                self.next_retention_ms = Some(self.options.retention_ms)
            }
            _ if status.class() == Class::NotStarted => {}
            _ => self.wrong.push(self.last_failure.clone()),
        }
    }

    fn apply(&mut self, records: &[RecordRef<'_>], now: Instant, actions: &mut Vec<ClientAction>) {
        for record in records {
            let known = self.mirror.get(record.key).map(|it| it.as_ref().version());
            let is_new = known < Some(record.version());
            // A linearizable record keeps its version under a new ballot. A full copy can lack one that was purged.
            let may_be_purged =
                known.is_none() && (record.kind == Kind::Delete || record.expiry_ms > 0);
            let may_repeat = self.options.is_linearizable && (!is_new || may_be_purged);
            if !may_repeat
                && record.timestamp <= self.cursor.map_or(Timestamp::ZERO, |it| it.timestamp)
            {
                self.wrong.push(format!(
                    "a record of {:?} follows cursor {:?}",
                    record.timestamp, self.cursor
                ));
            }
            if self.options.is_linearizable && record.kind == Kind::Put {
                let (version, expiry_ms) = (record.version().into(), record.expiry_ms);
                match value_of(&record.value.side_by_side()) {
                    Ok(value) => {
                        _ = self
                            .deliveries
                            .entry(Seen { version, value, expiry_ms })
                            .or_insert(now.0)
                    }
                    Err(wrong) => self.wrong.push(wrong),
                }
            }
            if is_new {
                self.mirror.insert(record.key.to_vec(), record.to_owned());
            }
        }
        let (is_finished, exceptions) = (self.reader.is_finished(), self.reader.exceptions());
        let is_new = |it: &Watermark| (Some(*it), exceptions) != (self.cursor, self.exceptions);
        let Some(cursor) = self.reader.cursor().filter(|it| is_finished || is_new(it)) else {
            return;
        };
        (self.cursor, self.exceptions) = (Some(cursor), exceptions);
        let version_of = |key| {
            Some((
                key,
                Version::from(self.mirror.get(&key_name(self.namespace, key))?.as_ref().version()),
            ))
        };
        let checkpoint = Checkpoint {
            at: now.0,
            cursor: cursor.timestamp,
            caught_up_since: is_finished.then_some(self.started.0),
            has_majority: self.options.needs_majority,
            versions: (0..self.options.keys).filter_map(version_of).collect(),
        };
        self.checkpoints.push((checkpoint, exceptions));
        match is_finished {
            true if self.is_finishing => self.stop(now, actions),
            true => self.restart(now, actions),
            false => {}
        }
    }
}
