//! Clients that speak the Redis protocol (`redis-listen`): their commands become the same operations as those of other
//! clients, on the namespaces `redis-0` to `redis-15`.
//!
//! ```text
//! bytes (input.rs) -> commands/ -> GET, SET: one operation
//!                               -> several keys: one for each                  -> connection/: replies in order
//!                               -> else changes/: a read, or the key's queue
//! ```
//! `cluster/` serves Redis Cluster clients. `walk.rs` and `slowlog.rs` hold the state of commands that run in several
//! steps, and the replication services call the port through `extension.rs`. The crate `annulus-redis` parses commands,
//! applies them to a value, and runs scripts.
//!
//! Invariant: every command gets one reply, in its order. A command that may not begin yet stays in the session.

pub(crate) mod changes;
pub(crate) mod cluster;
pub(crate) mod commands;
pub(crate) mod connection;
mod error;
mod extension;
pub(crate) mod input;
mod slowlog;
pub(crate) mod walk;

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use annulus_engine::disk::Disk;
use annulus_engine::model::limits::KEY_SIZE_MAX;
use annulus_engine::model::{Instant, NamespaceId, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::MemoryBudget;
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::operation::{Get, Operation};
use annulus_net::wire::response::{Failure, ReadInfo};
use annulus_net::wire::status::Status;
use annulus_redis::internal::lookup::{self, TableEntry};
use annulus_redis::internal::script;
use annulus_redis::internal::script::cache::ShardScripts;
use annulus_redis::request::{Arguments, OwnedArguments, Parsed, parse, protocol_error};
use annulus_redis::table::{COMMANDS, Class, Command, Verb, unknown};

use crate::Replication;
use crate::accounting::quotas::Demand;
use crate::accounting::timing::{Label, TrackingId};
use crate::context::Context;
use crate::delivery::answer::{Answer, ConnectionKey, Origin, RedisOperationId};
use crate::delivery::reply::Target;
use crate::frontend::Wires;
use crate::frontend::access::{Action, Authenticator, Denial};
use crate::frontend::audit::{AuditedClient, Port};
use crate::frontend::closed::ClosedConnections;
use crate::frontend::entry::{Router, admit};
use crate::frontend::reply_memory::ReplyKind;
use crate::frontend::sessions::Sessions;
use crate::metadata::redis::DATABASES;
use crate::metrics::Stage;
use crate::redis::changes::change::ReplyContext;
use crate::redis::changes::hold;
use crate::redis::changes::operation::{self, condition_level, get, late_write};
use crate::redis::changes::queue::{self, ChangeQueues, Finished};
use crate::redis::changes::route::{self, BegunSets};
use crate::redis::changes::transfer::Next;
use crate::redis::changes::turns::{ScriptClient, ScriptTurns, Waiter};
use crate::redis::cluster::map_readers::RedisMapReaders;
use crate::redis::cluster::ports::{self, ClusterPorts};
use crate::redis::cluster::{EarlierMaps, SeenAvailability, listing};
use crate::redis::commands::info::{self, Statistics};
use crate::redis::commands::permissions::{self, authorize};
use crate::redis::commands::{keys, script_sharing, scripting, single_key};
use crate::redis::connection::session::{OPERATIONS_MAX, RedisSession};
use crate::redis::connection::step::Step;
use crate::redis::connection::transaction::{self, Replay};
use crate::redis::connection::{memory, quota};
use crate::redis::error::CommandError;
use crate::redis::input::InputMemory;

/// Operations of all connections of a shard above which each connection has only one in flight. That keeps long
/// pipelines below the limits at which other shards and nodes refuse requests.
const SHARD_OPERATIONS_MAX: u32 = 3072;
/// Interval of the check for connections that make no progress, and of other periodic work, in nanoseconds.
const SWEEP_NANOS: u64 = 100_000_000;

/// The Redis connections of a shard.
pub(crate) struct RedisConnections {
    pub(crate) sessions: Sessions<RedisSession>,
    pub(crate) closed: ClosedConnections,
    gate: Rc<Authenticator>,
    /// Connections with something to do.
    pub(crate) unblocked: Vec<ConnectionKey>,
    turns: ScriptTurns,
    /// Connections whose input is checked in each loop iteration, the longest waiting first.
    waiting: Vec<ConnectionKey>,
    /// Connections that have memory for long replies or wait for it, the longest waiting first.
    reading: Vec<ConnectionKey>,
    memory: InputMemory,
    /// Unanswered operations of the connections, including closed ones.
    under_way: u32,
    /// The arguments of the command that is being parsed.
    ranges: Vec<Range<u32>>,
    pub(crate) queues: ChangeQueues,
    begun_sets: BegunSets,
    /// The namespace of each database, as far as this shard knows it.
    pub(crate) databases: [Option<NamespaceId>; DATABASES as usize],
    /// `None` if scripts are turned off.
    pub(crate) scripts: Option<ShardScripts>,
    pub(crate) statistics: Statistics,
    pub(crate) next_id: u64,
    pub(crate) is_draining: bool,
    pub(crate) ports: ClusterPorts,
    pub(crate) map_readers: Arc<RedisMapReaders>,
    pub(crate) earlier_maps: Rc<Cell<EarlierMaps>>,
    /// Set on the first shard of a node that has a cluster port.
    pub(crate) seen_availability: Option<SeenAvailability>,
    /// When [`RedisHandler::do_periodic_work`] is due, if there is any.
    periodic_at: Option<Instant>,
}

impl RedisConnections {
    pub(crate) fn new(budget: MemoryBudget, gate: Rc<Authenticator>) -> RedisConnections {
        RedisConnections {
            sessions: Sessions::default(),
            closed: ClosedConnections::default(),
            gate,
            unblocked: Vec::new(),
            turns: ScriptTurns::default(),
            scripts: None,
            waiting: Vec::new(),
            reading: Vec::new(),
            memory: InputMemory::new(budget),
            under_way: 0,
            ranges: Vec::new(),
            queues: ChangeQueues::default(),
            begun_sets: BegunSets::default(),
            databases: [None; DATABASES as usize],
            statistics: Statistics::default(),
            next_id: 0,
            is_draining: false,
            ports: ClusterPorts::default(),
            map_readers: Arc::default(),
            earlier_maps: Rc::default(),
            seen_availability: None,
            periodic_at: None,
        }
    }

    /// When [`RedisHandler::resume`] must be called even if nothing arrives.
    pub(crate) fn next_timeout(&self, now: Instant) -> Option<Instant> {
        let sweep = (!self.waiting.is_empty()).then(|| now.after_nanos(SWEEP_NANOS));
        [self.queues.next_timeout(now), self.statistics.next_timeout(), sweep, self.periodic_at]
            .into_iter()
            .flatten()
            .min()
    }

    /// Removes a closed connection, if it is one of these.
    pub(crate) fn close(&mut self, connection: ConnectionKey) {
        if let Some(session) = self.sessions.take(connection) {
            self.closed.keep_charged(connection, session.output.memory, session.output.reads);
        }
    }

    pub(crate) fn start_periodic_work(&mut self, now: Instant) {
        self.periodic_at.get_or_insert(now.after_nanos(SWEEP_NANOS));
    }

    /// Whether a connection can continue in the next loop iteration.
    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        !self.unblocked.is_empty() || !self.turns.is_empty()
    }
}

/// Whether a command has begun, and so is taken from the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Begun {
    Yes,
    /// It waits for an earlier one, or for the schema.
    Later,
}

/// Replies with an error, which also breaks a transaction that is being gathered.
fn refuse(session: &mut RedisSession, out: &mut Vec<u8>, what: &str) -> Begun {
    if let Some(transaction) = &mut session.transaction {
        transaction.abort();
    }
    session.reply(out, |reply| reply.error(what));
    Begun::Yes
}

#[inline]
fn check_key(key: &[u8]) -> Result<(), CommandError> {
    if (1..=KEY_SIZE_MAX).contains(&key.len()) {
        Ok(())
    } else {
        Err(CommandError::KeySize(key.len()))
    }
}

#[inline]
fn check_keys(command: &Command, arguments: Arguments<'_>) -> Result<(), CommandError> {
    match (command.first, command.last) {
        (1, 1) => check_key(arguments.get(1)),
        _ => command.keys(arguments.len()).try_for_each(|at| check_key(arguments.get(at))),
    }
}

/// Carries out the commands of these connections.
pub(crate) struct RedisHandler<'a, D: Disk, R: Runtime> {
    pub(crate) cx: &'a mut Context<D, R>,
    pub(crate) replication: &'a mut Replication,
    pub(crate) connections: &'a mut RedisConnections,
}

impl<D: Disk, R: Runtime> RedisHandler<'_, D, R> {
    #[inline]
    fn router(&mut self) -> Router<'_, D, R> {
        Router { cx: self.cx, replication: self.replication }
    }

    fn deadline(&self) -> Instant {
        self.cx
            .now
            .after_nanos(self.cx.server_info.options.default_deadline_ms.saturating_mul(1_000_000))
    }

    /// Carries out the commands in these bytes, behind those that wait in the session, as far as they may begin.
    pub(crate) fn redis_work(
        &mut self,
        connection: ConnectionKey,
        session: &mut RedisSession,
        received: &[u8],
        out: &mut Vec<u8>,
    ) {
        let received = if session.input.is_abandoned { &[] } else { received };
        let (mut held, start) = session.input.take();
        let (waiting, next) = (held.len() - start, session.next_place());
        session.lateness.check(self.cx.pauses(), self.cx.now, waiting, received.len(), next);
        let is_held = !held.is_empty();
        let bytes: &[u8] = match is_held {
            false => received,
            true => {
                held.extend_from_slice(received);
                &held
            }
        };
        let (mut at, mut ranges) = (start, std::mem::take(&mut self.connections.ranges));
        let others = self.connections.under_way - session.under_way;
        let operations_max = SHARD_OPERATIONS_MAX.saturating_sub(others).clamp(1, OPERATIONS_MAX);
        let pause_bytes = memory::pause_bytes(self.cx);
        (session.is_blocked, session.output.is_waiting) = (false, false);
        session.input.awaits_reader = false;
        loop {
            while let Some(place) =
                session.next_ready(&self.connections.memory, operations_max, out)
            {
                self.redis_step(connection, session, place, out);
                // If it was answered at once, no later answer resumes the command that waits for it.
                session.is_blocked = false;
            }
            if let Some(place) = session.next_overdue() {
                let (answer, moment) =
                    (Answer::Failure(memory::overdue()), ReplyContext::of(self.cx));
                session.answered(place, &answer, out, moment, self.cx.memory());
                (session.is_blocked, session.output.is_waiting) = (false, false);
                continue;
            }
            session.send_invalidation(out);
            let has_more = at < bytes.len() || !session.replay.is_empty();
            session.input.awaits_reader =
                has_more && session.output.in_flight + out.len() > pause_bytes;
            let is_full = !session.has_room()
                || !session.ready.is_empty()
                || session.under_way >= operations_max
                || session.input.awaits_reader;
            // A transaction whose reply has begun is completed.
            let is_over = session.is_closing && session.replay.is_empty();
            if is_over || is_full || session.is_blocked || !has_more {
                session.is_blocked |= has_more;
                break;
            }
            match session.replay.pop_front() {
                None => {}
                Some(Replay::Reply(bytes)) => {
                    session.reply(out, |reply| reply.out.extend_from_slice(&bytes));
                    continue;
                }
                Some(Replay::Command(command)) => {
                    session.quota.is_checked = true;
                    let begun = self.redis_command(connection, session, command.as_ref(), out);
                    session.quota.is_checked = false;
                    if begun == Begun::Later {
                        session.replay.push_front(Replay::Command(command));
                        session.is_blocked = true;
                    }
                    continue;
                }
            }
            if let Some(mut skip) = session.input.skip.take() {
                match skip.take(&bytes[at..]) {
                    Ok((used, is_over)) => {
                        at += used;
                        session.lateness.consume(used, session.next_place());
                        if is_over {
                            continue;
                        }
                        session.input.skip = Some(skip);
                    }
                    Err(what) => {
                        session.reply(out, |reply| reply.error(what));
                        session.is_closing = true;
                    }
                }
                break;
            }
            match self.redis_next(connection, session, &bytes[at..], &mut ranges, out) {
                Some(used) => {
                    at += used;
                    session.lateness.consume(used, session.next_place());
                    self.connections.statistics.commands += 1;
                }
                // What it waits for may have its first step to do.
                None if !session.ready.is_empty() => {}
                None => break,
            }
        }
        if at > start || !received.is_empty() {
            session.input.progress_at = self.cx.now;
        }
        match is_held {
            true => session.input.keep(held, at),
            false => session.input.keep(received[at..].to_vec(), 0),
        }
        let redis = &mut *self.connections;
        (redis.ranges, redis.under_way) = (ranges, others + session.under_way);
        session.output.is_overdue = false;
        if !session.output.is_waiting {
            session.output.memory.stop_waiting();
        }
        session.settle(&redis.memory, session.output.in_flight + out.len());
        redis.list(connection, session);
    }

    /// Begins the next command of the input. Returns its size; `None` if there is none that may begin.
    fn redis_next(
        &mut self,
        connection: ConnectionKey,
        session: &mut RedisSession,
        bytes: &[u8],
        ranges: &mut Vec<Range<u32>>,
        out: &mut Vec<u8>,
    ) -> Option<usize> {
        let limits = &self.cx.server_info.welcome.limits;
        let (value_max, total_max) = (limits.value_size_max, limits.in_flight_bytes_max);
        let size_max = value_max as usize + KEY_SIZE_MAX;
        let (used, begun) = match parse(bytes, size_max, total_max as usize, ranges) {
            Parsed::Partial => return None,
            Parsed::Whole(used) if ranges.is_empty() => return Some(used),
            Parsed::Whole(used) => {
                let arguments = Arguments::new(bytes, ranges);
                (
                    used,
                    self.received_command(connection, session, arguments, bytes.len() - used, out),
                )
            }
            Parsed::Quoted(used, words) => {
                let mut owned = OwnedArguments::default();
                words.iter().for_each(|word| owned.push(word));
                let following = bytes.len() - used;
                (used, self.received_command(connection, session, owned.as_ref(), following, out))
            }
            Parsed::TooLong(used, skip) => {
                session.input.skip = Some(skip);
                let what = format!(
                    "ERR request too large: a value may have at most {value_max} bytes (`value-size-max`), and a request \
                     {total_max} (`connection-bytes-max`)"
                );
                refuse(session, out, &what);
                return Some(used);
            }
            Parsed::Broken(what) => {
                session.reply(out, |reply| reply.error(&protocol_error(what, bytes, ranges)));
                session.is_closing = true;
                return None;
            }
        };
        session.is_blocked = begun == Begun::Later;
        (begun == Begun::Yes).then_some(used)
    }

    /// Begins a command, or refuses it if it has waited too long for the memory of its reply.
    #[inline]
    fn redis_command(
        &mut self,
        connection: ConnectionKey,
        session: &mut RedisSession,
        arguments: Arguments<'_>,
        out: &mut Vec<u8>,
    ) -> Begun {
        let begun = self.dispatch(connection, session, arguments, out);
        let output = &mut session.output;
        if begun == Begun::Yes || !(output.is_overdue && output.is_waiting) {
            return begun;
        }
        output.is_waiting = false;
        let what = operation::error_of(&memory::overdue());
        // Of the commands of an open transaction, only EXEC waits.
        match session.transaction {
            Some(_) => commands::connection::discard(session, out, &what),
            None => refuse(session, out, &what),
        }
    }

    fn dispatch(
        &mut self,
        connection: ConnectionKey,
        session: &mut RedisSession,
        arguments: Arguments<'_>,
        out: &mut Vec<u8>,
    ) -> Begun {
        let command = match lookup::find(arguments.get(0)) {
            Some(TableEntry::Plain(command)) => command,
            Some(TableEntry::Extended(command)) => {
                return scripting::begin(self, connection, session, command, arguments, out);
            }
            // MIGRATE on a Redis Cluster node sends this name. The key's replica may know only RESTORE.
            None if arguments.get(0).eq_ignore_ascii_case(b"restore-asking") => {
                let mut restore = OwnedArguments::default();
                restore.push(b"RESTORE");
                arguments.from(1).iter().for_each(|it| restore.push(it));
                return self.dispatch(connection, session, restore.as_ref(), out);
            }
            None => {
                let is_browser = [&b"POST"[..], b"Host:"].contains(&arguments.get(0));
                // A web page must not write through a browser on this host.
                session.is_closing |= is_browser;
                return refuse(session, out, &unknown(&arguments));
            }
        };
        if !command.takes(arguments.len()) {
            let name = command.name;
            let what = format!("ERR wrong number of arguments for '{name}' command");
            return refuse(session, out, &what);
        }
        if command.class == Class::Connection {
            return self.connection_command(session, command, arguments, out);
        }
        if !self.is_admitted(session, command.name) {
            return refuse(session, out, error::LOG_IN);
        }
        if session.transaction.is_some() {
            return self.queue_command(session, arguments, out);
        }
        if matches!(command.verb, Verb::Flushdb | Verb::Flushall) {
            return self.flush(session, command, arguments, out);
        }
        let namespace = match self.database(session, session.client.database) {
            Ok(Some(namespace)) => namespace,
            Ok(None) => return Begun::Later,
            Err(what) => return refuse(session, out, &what.to_string()),
        };
        if let Err(what) = authorize(self.cx, session, command, namespace) {
            return refuse(session, out, &what.to_string());
        }
        if let Err(what) = check_keys(command, arguments) {
            return refuse(session, out, &what.to_string());
        }
        if let Some(outcome) =
            quota::check(self, session, namespace, Some(TableEntry::Plain(command)), out)
        {
            return outcome;
        }
        let begun = match command.class {
            Class::Keys => {
                keys::on_keys(self, connection, session, namespace, command, arguments, out)
            }
            Class::Database => self.on_database(session, namespace, command, arguments, out),
            _ => single_key::on_key(self, connection, session, namespace, command, arguments, out),
        };
        if begun == Begun::Yes {
            session
                .quota
                .charge(|| quota::demand(command.keys(arguments.len()).count(), arguments));
        }
        begun
    }

    /// Adds a command to the transaction that is being gathered, if the user may run it.
    fn queue_command(
        &self,
        session: &mut RedisSession,
        arguments: Arguments<'_>,
        out: &mut Vec<u8>,
    ) -> Begun {
        let selected = session.transaction.as_ref().and_then(|it| it.selected);
        let database = selected.unwrap_or(session.client.database);
        if let Err(what) = permissions::authorize_queued(self, session, database, arguments) {
            return refuse(session, out, &what.to_string());
        }
        let transaction = session.transaction.as_mut().expect("MULTI has begun one");
        if !transaction.push(arguments) {
            return refuse(session, out, transaction::TOO_LARGE);
        }
        if !session.client.is_of_cluster {
            transaction.selected = transaction::selected_database(arguments).or(selected);
        }
        if !session.try_grow_transaction(self.cx.memory(), 0) {
            return refuse(session, out, transaction::NO_MEMORY);
        }
        session.reply(out, |reply| reply.simple("QUEUED"));
        Begun::Yes
    }

    fn token(&self, namespace: NamespaceId, key: &[u8]) -> Token {
        Token::of(namespace, key, self.cx.server_info.welcome.hash_seed)
    }

    /// Whether there is room for the reply of one more read.
    #[inline]
    fn may_read(&self, session: &mut RedisSession, kind: ReplyKind, out: &[u8]) -> bool {
        session.try_read(self.cx.memory(), session.next_place().slot, kind, out)
    }

    /// Whether there is room for a reply of this size.
    fn may_reply(&self, session: &mut RedisSession, bytes: usize, out: &[u8]) -> bool {
        session.expect_reply(bytes);
        bytes <= input::SHORT || self.may_read(session, ReplyKind::Final, out)
    }

    /// Does the next step of an operation that has several.
    fn redis_step(
        &mut self,
        connection: ConnectionKey,
        session: &mut RedisSession,
        place: RedisOperationId,
        out: &mut Vec<u8>,
    ) {
        let step = session.step(place).expect("an unanswered operation keeps its slot");
        let mut step = std::mem::replace(step, Step::Done);
        let key = session.kept_bytes(place);
        if let Step::ReplicatedSet(set) = step {
            step = Step::Change(set.to_change(&key));
        }
        session.under_way += 1;
        let (origin, deadline) = (Origin::Redis(connection, place), self.deadline());
        let user = session.client.user.as_ref();
        // The answer, if there is one already.
        let mut answer = None;
        let mut take = |found: &Answer<'_>| answer = Some(found.to_bytes());
        let mut begin = |handler: &mut Self, operation: &Operation<'_>| {
            admit(handler.cx, Port::Redis, user, Action::Operation(operation))
                .map_err(Denial::failure)?;
            let target = Target::Redis(&mut take, connection, place);
            handler.router().route_via_first_replica(target, deadline, operation);
            Ok::<(), Failure<'static>>(())
        };
        let mut is_absent = false;
        let is_late = session.lateness.is_late(place);
        let inexact = match &step {
            Step::Change(step)
                if step.writes
                    && let Some(change) = &step.change =>
            {
                operation::check_condition(self.cx, change).err()
            }
            _ => None,
        };
        let begun = match &mut step {
            _ if let Some(refusal) = &inexact => Err(refusal.failure()),
            Step::Change(step) if is_late && step.writes => Err(late_write()),
            Step::Flush(_) | Step::Transfer(_) if is_late => Err(late_write()),
            Step::Walk(walk) if walk.needs_contribution() => {
                let used_slots = session.slot_usage.span(self.cx);
                listing::request(
                    self,
                    origin,
                    session.client.reader(),
                    used_slots,
                    walk.listing_command(),
                );
                Ok(())
            }
            Step::Walk(walk) => {
                let scan = walk.scan();
                let label = Label::of_namespace(COMMANDS[walk.verb as usize].name, scan.namespace);
                self.cx.timings.track(&origin, Stage::Queue, label);
                admit(self.cx, Port::Redis, user, Action::Scan(scan.namespace))
                    .map(|()| self.router().route_scan(origin, deadline, &scan))
                    .map_err(Denial::failure)
            }
            Step::Ports => {
                ports::request(self, origin);
                Ok(())
            }
            Step::Slowlog(command) => {
                command.begin(self.cx, user, origin);
                Ok(())
            }
            Step::Scripts(step) => {
                script_sharing::request(self, origin, &step.request);
                Ok(())
            }
            Step::Create(command) | Step::Flush(command) => {
                admit(self.cx, Port::Redis, user, Action::Command(command))
                    .map(|()| {
                        let client =
                            AuditedClient::of(Port::Redis, user, session.client.caller.from);
                        let command = Ok((**command).clone());
                        self.router().route_audited_command(client, origin, deadline, command)
                    })
                    .map_err(Denial::failure)
            }
            Step::Change(step) if step.writes => {
                self.cx.admission.took();
                if session.quota.limits_bytes() {
                    step.meter();
                }
                route::submit(self, origin, deadline, step)
            }
            Step::Change(step) => {
                let change = step.change.as_ref().expect("a read keeps its change");
                let flags = OperationFlags::default()
                    .with_if(change.watched.is_none(), OperationFlags::NO_CONTEXT)
                    .with_if(!change.needs_value(), OperationFlags::VERSION_ONLY);
                let token = self.token(change.namespace, &change.key);
                let mut get = get(change.namespace, token, &change.key, flags);
                if change.watched.is_some() {
                    get.level = condition_level(self.cx, change.namespace);
                }
                begin(self, &Operation::Get(get))
            }
            Step::Watch { keys, at, .. } | Step::Verify { keys, at } => {
                let (key, database) = (&keys[*at].key, keys[*at].database);
                match self.connections.databases[usize::from(database)] {
                    Some(namespace) => {
                        let (token, flags) =
                            (self.token(namespace, key), OperationFlags::VERSION_ONLY);
                        let level = condition_level(self.cx, namespace);
                        let get = Get { level, ..get(namespace, token, key, flags) };
                        begin(self, &Operation::Get(get))
                    }
                    None => {
                        is_absent = true;
                        Ok(())
                    }
                }
            }
            Step::Transfer(transfer) => match self.known_database(session, session.client.database)
            {
                Some(namespace) => {
                    match transfer.next_step(self.cx, namespace, deadline.nanos_since(self.cx.now))
                    {
                        Next::Operation(operation) => begin(self, &operation),
                        Next::Hold { key, nanos } => {
                            let (token, hold) =
                                (self.token(namespace, key), hold::new(namespace, key, nanos));
                            route::queue_on_this_node(self, origin, deadline, token, hold)
                        }
                    }
                }
                None => {
                    let what = "the database was dropped during the command";
                    Err(Failure::new(Status::UNAVAILABLE, what))
                }
            },
            // It has waited for memory. Commands that change the database wait for it.
            Step::Get { .. } => match self.connections.databases
                [usize::from(session.client.database)]
            {
                Some(namespace) => {
                    let token = self.token(namespace, &key);
                    begin(
                        self,
                        &Operation::Get(get(namespace, token, &key, OperationFlags::NO_CONTEXT)),
                    )
                }
                None => Err(Failure::new(
                    Status::UNAVAILABLE,
                    "the database was dropped during the command",
                )),
            },
            Step::Done | Step::Set | Step::ReplicatedSet(_) => unreachable!("it has no next step"),
        };
        let has_read = match &step {
            Step::Walk(walk) => !walk.needs_contribution(),
            step => matches!(step, Step::Watch { .. }) && !is_absent,
        };
        if begun.is_ok() && has_read {
            session.quota.charge(|| Demand { requests: 1, ..Demand::default() });
        }
        *session.step(place).expect("an unanswered operation keeps its slot") = step;
        let (moment, budget) = (ReplyContext::of(self.cx), self.cx.memory());
        if let Err(failure) = begun {
            let answer = Answer::Failure(failure);
            let id = TrackingId::of(&Origin::Redis(connection, place));
            self.cx.timings.finish(id, Some(&answer));
            session.answered(place, &answer, out, moment, budget);
        } else if is_absent {
            session.answered(place, &Answer::Read(ReadInfo::default(), &[]), out, moment, budget);
        } else if let Some((status, body)) = answer {
            if session.must_await_turn(place) {
                let waiter = Waiter::Value { connection, place, status, body };
                return self.connections.turns.push(ScriptClient::Connection(connection), waiter);
            }
            session.answered(place, &Answer::Raw(status, Value::Whole(&body)), out, moment, budget);
        }
    }

    /// Goes on with the connections that have something to do.
    #[inline]
    pub(crate) fn resume(&mut self, wires: &mut dyn Wires) -> bool {
        cluster::note_lost_nodes(self);
        if self.connections.periodic_at.is_some_and(|at| at <= self.cx.now) {
            self.do_periodic_work(wires);
        }
        let redis = &*self.connections;
        let has_waiters =
            !(redis.reading.is_empty() && redis.waiting.is_empty() && redis.queues.is_empty());
        if has_waiters || redis.has_work() {
            return self.resume_waiters(wires);
        }
        self.note_scripts();
        script::begin_iteration();
        info::turn(self.cx, &mut *self.connections);
        false
    }

    #[cold]
    fn do_periodic_work(&mut self, wires: &dyn Wires) {
        let has_more = cluster::fetch_earlier_maps(self) | self.invalidate_broadcasts(wires);
        self.connections.periodic_at = has_more.then(|| self.cx.now.after_nanos(SWEEP_NANOS));
    }

    #[inline(never)]
    fn resume_waiters(&mut self, wires: &mut dyn Wires) -> bool {
        memory::pass_on_reply_memory(self, wires);
        let mut worked = memory::check_inputs(self, wires);
        self.note_scripts();
        script::begin_iteration();
        if !self.connections.turns.is_empty() {
            self.give_turns(wires);
            worked = true;
        }
        for connection in std::mem::take(&mut self.connections.unblocked) {
            worked |= self.resume_connection(connection, wires);
        }
        let mut finished = Vec::new();
        worked |= queue::run(self, &mut finished);
        self.deliver(finished, wires);
        info::turn(self.cx, &mut *self.connections);
        self.note_scripts();
        worked
    }

    /// Counts refused scripts, and attributes a long loop iteration to scripts if they have used up their time.
    #[inline]
    fn note_scripts(&self) {
        if let refused @ 1.. = script::take_refused_count() {
            self.cx.timings.counters().redis_refused_scripts += refused;
        }
        if script::must_yield() {
            self.cx.timings.thread.stalls.name_rest("Redis scripts");
        }
    }

    /// Continues the work that waits for scripts to run again, as far as the time of this loop iteration allows.
    fn give_turns(&mut self, wires: &mut dyn Wires) {
        self.connections.queues.expire_after_pause(self.cx);
        while let Some(waiter) = self.connections.turns.pop() {
            match waiter {
                Waiter::Command(connection) => {
                    if let Some(session) = self.connections.sessions.get_mut(connection) {
                        session.awaits_turn = false;
                    }
                    self.resume_connection(connection, wires);
                }
                Waiter::Value { connection, place, status, body } => {
                    let answer = Answer::Raw(status, Value::Whole(&body));
                    self.connections.pass_on(
                        wires,
                        ReplyContext::of(self.cx),
                        connection,
                        place,
                        &answer,
                    );
                }
                Waiter::Queue(id) => {
                    let mut finished = Vec::new();
                    queue::take_turn(self, id, &mut finished);
                    self.deliver(finished, wires);
                }
            }
        }
    }

    /// Returns false if the connection has been closed since it was listed.
    fn resume_connection(&mut self, connection: ConnectionKey, wires: &mut dyn Wires) -> bool {
        let Some(mut session) = self.connections.sessions.take(connection) else {
            return false;
        };
        let (mut nowhere, unsent) = (Vec::new(), wires.unsent(connection));
        let out = wires.out(connection).unwrap_or(&mut nowhere);
        session.output.in_flight = unsent.saturating_sub(out.len());
        self.redis_work(connection, &mut session, &[], out);
        if session.is_over() {
            wires.close(connection);
            self.connections.closed.keep_charged(connection, session.output.memory, 0);
        } else {
            self.connections.sessions.insert(connection, session);
        }
        true
    }

    fn deliver(&mut self, finished: Vec<Finished>, wires: &mut dyn Wires) {
        for change in finished {
            change
                .deliver(|origin, answer| self.connections.answer(self.cx, wires, origin, answer));
        }
    }
}
