//! Clients that speak the Redis protocol (`redis-listen`): their commands become the same operations as those of other
//! clients, on the namespaces `redis-0` to `redis-15`.
//!
//! ```text
//! bytes -> command -> GET, SET: one operation, the fast path
//!                  -> several keys: an operation for each      -> replies in order: session.rs
//!                  -> else a change: read, compute, write if nobody else did meanwhile: change.rs
//! ```
//! `connection.rs` has the commands that need no key, `database.rs` those on whole databases, `walk.rs` their pages,
//! `cluster.rs` what clients of clusters ask, `output.rs` the memory for replies, `permissions.rs` who may run what,
//! `error.rs` why a command is refused.
//!
//! Invariant: every command gets one reply, in its order. A command that may not begin yet stays in the session's
//! input.

pub(crate) mod change;
pub(crate) mod cluster;
mod connection;
pub(crate) mod database;
mod error;
pub(crate) mod output;
mod permissions;
pub(crate) mod session;
mod transfer;
pub(crate) mod walk;

use std::cmp::Reverse;
use std::ops::Range;
use std::rc::Rc;

use annulus_engine::disk::Disk;
use annulus_engine::model::limits::KEY_SIZE_MAX;
use annulus_engine::model::{Instant, NamespaceId, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::redis::change::SetOptions;
use annulus_net::redis::request::{Arguments, OwnedArguments, Parsed, parse};
use annulus_net::redis::table::{self, Class, Command, Verb};
use annulus_net::server_connection::Holding;
use annulus_net::wire::fields::{Condition, Level, OperationFlags, Ttl};
use annulus_net::wire::operation::{Delete, Get, Operation, Put, WriteOptions};
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::context::answer::{Answer, ConnectionKey, Origin, RedisOperationId};
use crate::context::reply::Target;
use crate::frontend::Wires;
use crate::frontend::access::{Action, Denial};
use crate::frontend::clients::Clients;
use crate::frontend::entry::{RequestHandler, admit};
use crate::frontend::native::connections::Connections;
use crate::frontend::native::sessions::Sessions;
use crate::frontend::redis::change::{Change, Write};
use crate::frontend::redis::cluster::VisiblePartitions;
use crate::frontend::redis::database::DATABASES;
use crate::frontend::redis::error::CommandError;
use crate::frontend::redis::permissions::authorize;
use crate::frontend::redis::session::{
    Access, OPERATIONS_MAX, RedisSession, ReplyContext, Shape, Step, WRITTEN_BYTES_MAX,
};
use crate::replication::Replication;

/// Received bytes that wait for earlier commands, above which no more are received.
pub(crate) const INPUT_BYTES_MAX: usize = 64 << 10;

/// Received bytes that every connection may hold; for more it needs a part of the shard's memory for messages.
const INPUT_SHORT: usize = 16 << 10;

/// Most arguments of a command on several keys, each of which is an operation.
const KEYS_MAX: usize = 1 << 17;

/// The Redis connections of a shard.
#[derive(Debug, Default)]
pub(crate) struct RedisConnections {
    pub(crate) sessions: Sessions<RedisSession>,
    /// Connections with something to do.
    pub(crate) unblocked: Vec<ConnectionKey>,
    /// Connections that receive nothing until they have sent more.
    pub(crate) paused: Vec<ConnectionKey>,
    /// Connections that have memory for long replies or wait for it, the longest waiting first.
    reading: Vec<ConnectionKey>,
    /// The namespace of each database, as far as this shard knows it.
    pub(crate) databases: [Option<NamespaceId>; DATABASES as usize],
    pub(crate) next_id: u64,
    pub(crate) is_draining: bool,
    /// Port for clients of clusters less that for other clients, the same on all nodes.
    pub(crate) port_distance: i32,
    /// When they were looked up, and which.
    shown: ((u32, u64), Rc<VisiblePartitions>),
}

/// Whether a command has begun, and so is taken from the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Begun {
    Yes,
    /// It waits for an earlier one, or for the schema.
    Later,
}

/// Replies with an error, which also breaks a transaction that is being gathered.
fn refuse(session: &mut RedisSession, out: &mut Vec<u8>, what: &str) -> Begun {
    if let Some(transaction) = &mut session.transaction {
        transaction.is_broken = true;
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

/// Carries out the commands of these connections.
pub(crate) struct RedisHandler<'a, D: Disk, R: Runtime> {
    pub(crate) cx: &'a mut Context<D, R>,
    pub(crate) replication: &'a mut Replication,
    pub(crate) connections: &'a mut Connections,
}

fn get(namespace: NamespaceId, token: Token, key: &[u8], flags: OperationFlags) -> Get<'_> {
    let (level, primary) = (Level::Default, Level::Default);
    Get { token, namespace, key, level, primary, max_staleness_ms: 0, flags }
}

impl<D: Disk, R: Runtime> RedisHandler<'_, D, R> {
    fn requests(&mut self) -> RequestHandler<'_, D, R> {
        let RedisHandler { cx, replication, connections } = self;
        RequestHandler { cx, replication, connections }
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
        let mut held = std::mem::take(&mut session.input);
        let bytes: &[u8] = match held.is_empty() {
            true => received,
            false => {
                held.extend_from_slice(received);
                &held
            }
        };
        let (mut at, mut ranges) = (0, Vec::new());
        (session.is_blocked, session.output.is_waiting) = (false, false);
        loop {
            while let Some(place) = session.next_ready() {
                self.redis_step(connection, session, place, out);
            }
            let is_full = !session.has_room() || !session.ready.is_empty();
            if session.is_closing || is_full || session.is_blocked {
                session.is_blocked |= at < bytes.len() || !session.replay.is_empty();
                break;
            }
            if let Some(command) = session.replay.pop_front() {
                if self.redis_command(connection, session, command.as_ref(), out) == Begun::Later {
                    session.replay.push_front(command);
                    session.is_blocked = true;
                }
                continue;
            }
            if let Some(mut skip) = session.skip.take() {
                match skip.take(&bytes[at..]) {
                    Ok((used, is_over)) => {
                        at += used;
                        if is_over {
                            continue;
                        }
                        session.skip = Some(skip);
                    }
                    Err(what) => {
                        session.reply(out, |reply| reply.error(what));
                        session.is_closing = true;
                    }
                }
                break;
            }
            match self.redis_next(connection, session, &bytes[at..], &mut ranges, out) {
                Some(used) => at += used,
                // What it waits for may have its first step to do.
                None if !session.ready.is_empty() => {}
                None => break,
            }
        }
        if session.output.needs_checks() && !std::mem::replace(&mut session.output.is_listed, true)
        {
            self.connections.redis.reading.push(connection);
        }
        session.input = match at {
            0 if !held.is_empty() => held,
            _ => bytes[at..].to_vec(),
        };
        let wanted = if session.input.len() > INPUT_SHORT { session.input.len() } else { 0 };
        if wanted == 0 {
            session.holding = None;
        } else if let Some(holding) = &mut session.holding {
            // If others have taken the rest, the command is refused when more of it arrives.
            holding.resize(wanted);
        } else {
            session.holding.insert(self.connections.budget.holding()).resize(wanted);
        }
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
        let left = session.holding.as_ref().map_or(self.connections.budget.left(), Holding::most);
        let room = left.max(INPUT_SHORT);
        let (used, begun) = match parse(
            bytes,
            size_max.min(room),
            room.min(total_max as usize),
            ranges,
        ) {
            Parsed::Partial => return None,
            Parsed::Whole(used) if ranges.is_empty() => return Some(used),
            Parsed::Whole(used) => {
                let arguments = Arguments::new(bytes, ranges);
                (used, self.redis_command(connection, session, arguments, out))
            }
            Parsed::Quoted(used, words) => {
                let mut owned = OwnedArguments::default();
                words.iter().for_each(|word| owned.push(word));
                (used, self.redis_command(connection, session, owned.as_ref(), out))
            }
            Parsed::TooLong(used, skip) => {
                session.skip = Some(skip);
                let is_allowed = !matches!(
                    parse(bytes, size_max, total_max as usize, ranges),
                    Parsed::TooLong(..)
                );
                if is_allowed {
                    let what = "TRYAGAIN too many large commands are arriving at once";
                    refuse(session, out, what);
                    return Some(used);
                }
                let what = format!(
                    "ERR request too large: a value may have at most {value_max} bytes (`value-size-max`), and a request \
                     {total_max} (`connection-bytes-max`)"
                );
                refuse(session, out, &what);
                return Some(used);
            }
            Parsed::Broken(what) => {
                session.reply(out, |reply| reply.error(what));
                session.is_closing = true;
                return None;
            }
        };
        session.is_blocked = begun == Begun::Later;
        (begun == Begun::Yes).then_some(used)
    }

    fn redis_command(
        &mut self,
        connection: ConnectionKey,
        session: &mut RedisSession,
        arguments: Arguments<'_>,
        out: &mut Vec<u8>,
    ) -> Begun {
        let Some(command) = table::find(arguments.get(0)) else {
            let is_browser = [&b"POST"[..], b"Host:"].contains(&arguments.get(0));
            // A web page must not write through a browser on this host.
            session.is_closing |= is_browser;
            return refuse(session, out, &table::unknown(&arguments));
        };
        if !command.takes(arguments.len()) {
            let name = command.name;
            let what = format!("ERR wrong number of arguments for '{name}' command");
            return refuse(session, out, &what);
        }
        if command.class == Class::Connection {
            return self.connection_command(session, command, arguments, out);
        }
        if !self.is_admitted(session) {
            return refuse(session, out, connection::LOG_IN);
        }
        if let Some(transaction) = &mut session.transaction {
            transaction.commands.push(arguments.to_owned());
            session.reply(out, |reply| reply.simple("QUEUED"));
            return Begun::Yes;
        }
        if matches!(command.verb, Verb::Flushdb | Verb::Flushall) {
            return self.flush(session, command, arguments, out);
        }
        let namespace = match self.database(session) {
            Ok(Some(namespace)) => namespace,
            Ok(None) => return Begun::Later,
            Err(what) => return refuse(session, out, &what.to_string()),
        };
        if let Err(what) = authorize(self.cx, session, command, namespace) {
            return refuse(session, out, &what.to_string());
        }
        if let Err(what) =
            command.keys(arguments.len()).try_for_each(|at| check_key(arguments.get(at)))
        {
            return refuse(session, out, &what.to_string());
        }
        match command.class {
            Class::Keys => self.on_keys(connection, session, namespace, command, arguments, out),
            Class::Database => self.on_database(session, namespace, command, arguments, out),
            _ => self.on_key(connection, session, namespace, command, arguments, out),
        }
    }

    fn token(&self, namespace: NamespaceId, key: &[u8]) -> Token {
        Token::of(namespace, key, self.cx.server_info.welcome.hash_seed)
    }

    /// Whether there is room for the reply of one more read.
    #[inline]
    fn may_read(&self, session: &mut RedisSession, out: &[u8]) -> bool {
        let unsent = session.unsent(session.output.in_flight + out.len());
        session.output.try_read(&self.connections.budget, unsent)
    }

    /// Begins a command on one key.
    fn on_key(
        &mut self,
        connection: ConnectionKey,
        session: &mut RedisSession,
        namespace: NamespaceId,
        command: &Command,
        arguments: Arguments<'_>,
        out: &mut Vec<u8>,
    ) -> Begun {
        let key = arguments.get(usize::try_from(command.first).unwrap_or(1));
        let token = self.token(namespace, key);
        let is_alone = self.cx.network.topology.is_alone();
        if command.verb == Verb::Get {
            if !session.admits(token, Access::Read, is_alone) || !self.may_read(session, out) {
                return Begun::Later;
            }
            let place = session.enter(Step::Get { is_loose: false }, token, Access::Read);
            let get = get(namespace, token, key, OperationFlags::NO_CONTEXT);
            self.redis_begin(connection, session, place, &Operation::Get(get), out);
            return Begun::Yes;
        }
        let set = match command.verb {
            Verb::Set => SetOptions::parse(&arguments, self.cx.wall.as_millis()).ok(),
            Verb::Setnx | Verb::Msetnx => {
                Some(SetOptions { if_absent: true, ..SetOptions::default() })
            }
            _ => None,
        };
        // Everything else depends on the old value.
        let set = set.filter(|it| !it.if_present && !it.gets && !it.keeps_ttl);
        let size_max = self.cx.server_info.welcome.limits.value_size_max as usize;
        if let Some(options) = set.filter(|_| arguments.get(2).len() <= size_max) {
            let (access, step, condition) = match options.if_absent {
                false => (Access::Write, Step::Set, Condition::Always),
                true => {
                    let is_number = command.verb != Verb::Set;
                    (Access::Change, Step::SetIfAbsent { is_number }, Condition::IfAbsent)
                }
            };
            if !session.admits(token, access, is_alone)
                || !session.try_write(arguments.get(2).len())
            {
                return Begun::Later;
            }
            let place = session.enter(step, token, access);
            let (value, ttl) =
                (Value::Whole(arguments.get(2)), options.expiry_ms.map_or(Ttl::Default, Ttl::At));
            let options = WriteOptions { condition, ..WriteOptions::default() };
            let put = Put { token, namespace, key, value, ttl, options };
            self.redis_begin(connection, session, place, &Operation::Put(put), out);
            return Begun::Yes;
        }
        let access = if command.writes() { Access::Change } else { Access::Read };
        if !session.admits(token, access, is_alone)
            || (access == Access::Read && !self.may_read(session, out))
        {
            return Begun::Later;
        }
        let commands = vec![(command.verb, arguments.to_owned())];
        let change = Change { key: key.to_vec(), commands, ..Change::default() };
        let place = session.enter(Step::Change(Box::new(change)), token, access);
        session.ready.push(place);
        Begun::Yes
    }

    /// Begins a command on several keys: an operation for each.
    fn on_keys(
        &mut self,
        connection: ConnectionKey,
        session: &mut RedisSession,
        namespace: NamespaceId,
        command: &Command,
        arguments: Arguments<'_>,
        out: &mut Vec<u8>,
    ) -> Begun {
        let (verb, count) = (command.verb, arguments.len());
        let is_pairs = matches!(verb, Verb::Mset | Verb::Msetnx);
        if is_pairs && count.is_multiple_of(2) {
            let name = command.name;
            let what = format!("ERR wrong number of arguments for '{name}' command");
            return refuse(session, out, &what);
        }
        if verb == Verb::Msetnx {
            if count > 3 {
                let what =
                    "ERR MSETNX supports only one key: writes to several keys are not atomic";
                return refuse(session, out, what);
            }
            return self.on_key(connection, session, namespace, command, arguments, out);
        }
        if count > KEYS_MAX {
            let what =
                format!("ERR too many arguments: the limit is {KEYS_MAX}; split the command");
            return refuse(session, out, &what);
        }
        let (access, shape) = match verb {
            Verb::Mget => (Access::Read, Shape::List),
            Verb::Exists | Verb::Touch => (Access::Read, Shape::Sum),
            Verb::Mset => (Access::Write, Shape::AllOk),
            _ => (Access::Change, Shape::Sum),
        };
        let is_alone = self.cx.network.topology.is_alone();
        let mut keys: Vec<(usize, Token)> =
            command.keys(count).map(|at| (at, self.token(namespace, arguments.get(at)))).collect();
        let mut written_bytes = 0;
        if verb == Verb::Mset {
            // The writes take effect in any order, so of a repeated key only the last is made.
            keys.sort_unstable_by_key(|&(at, token)| (token, arguments.get(at), Reverse(at)));
            keys.dedup_by_key(|(at, _)| arguments.get(*at));
            written_bytes = keys.iter().map(|(at, _)| arguments.get(at + 1).len()).sum();
        }
        if !keys.iter().all(|(_, token)| session.admits(*token, access, is_alone)) {
            return Begun::Later;
        }
        // The others are begun one after the other.
        let is_short = keys.len() <= OPERATIONS_MAX as usize && written_bytes <= WRITTEN_BYTES_MAX;
        if (is_short && !session.try_write(written_bytes))
            || (verb == Verb::Mget && !self.may_read(session, out))
        {
            return Begun::Later;
        }
        let step = |at: usize| match verb {
            Verb::Mget if is_short => Step::Get { is_loose: true },
            Verb::Mset if is_short => Step::Set,
            Verb::Mset => {
                Step::Change(Box::new(Change::set(arguments.get(at), arguments.get(at + 1))))
            }
            _ => {
                // Of its own key only: a copy of all keys for each would take a command's square of memory.
                let mut own = OwnedArguments::default();
                own.push(arguments.get(0));
                own.push(arguments.get(at));
                let commands = vec![(verb, own)];
                Step::Change(Box::new(Change {
                    key: arguments.get(at).to_vec(),
                    commands,
                    ..Change::default()
                }))
            }
        };
        let operations = keys.iter().map(|(at, token)| (step(*at), *token, access));
        let slot = session.enter_all(shape, operations);
        for (part, (at, token)) in (0u32..).zip(keys) {
            let (place, key) = (RedisOperationId { slot, part }, arguments.get(at));
            let operation = match verb {
                Verb::Mget if is_short => {
                    Operation::Get(get(namespace, token, key, OperationFlags::NO_CONTEXT))
                }
                Verb::Mset if is_short => {
                    let options = WriteOptions::default();
                    let (value, ttl) = (Value::Whole(arguments.get(at + 1)), Ttl::Default);
                    Operation::Put(Put { token, namespace, key, value, ttl, options })
                }
                _ => {
                    session.ready.push(place);
                    continue;
                }
            };
            self.redis_begin(connection, session, place, &operation, out);
        }
        Begun::Yes
    }

    /// Begins an operation whose answer completes it.
    #[inline]
    fn redis_begin(
        &mut self,
        connection: ConnectionKey,
        session: &mut RedisSession,
        place: RedisOperationId,
        operation: &Operation<'_>,
        out: &mut Vec<u8>,
    ) {
        let (moment, deadline) = (ReplyContext::of(self.cx), self.deadline());
        session.under_way += 1;
        let admitted = admit(self.cx, session.client.user.as_ref(), Action::Operation(operation));
        if let Err(denial) = admitted {
            return session.answered(place, &Answer::Failure(denial.failure()), out, moment);
        }
        let mut answer = |answer: &Answer<'_>| session.answered(place, answer, out, moment);
        let target = Target::Redis(&mut answer, connection, place);
        self.requests().route_via_first_replica(target, deadline, operation);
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
        session.under_way += 1;
        let (origin, deadline) = (Origin::Redis(connection, place), self.deadline());
        let user = session.client.user.as_ref();
        // The answer, if there is one already.
        let mut answer = None;
        let admitted = match &mut step {
            Step::Walk(walk) => {
                let scan = walk.scan();
                admit(self.cx, user, Action::Scan(scan.namespace))
                    .map(|()| self.requests().route_scan(origin, deadline, &scan))
            }
            Step::Create(command) | Step::Flush(command) => {
                admit(self.cx, user, Action::Command(command)).map(|()| {
                    self.requests().route_command(origin, deadline, Ok((**command).clone()))
                })
            }
            Step::Change(change) => {
                self.change_step(connection, session, place, change, &mut answer)
            }
            step => {
                if let Step::Transfer(transfer) = step {
                    transfer.follow(self.known_database(session));
                }
                // A WATCH has at least one key, and the other steps without a next operation are never ready.
                let operation = step.operation().expect("a ready step has a next operation");
                self.change_step(connection, session, place, &operation, &mut answer)
            }
        };
        *session.step(place).expect("an unanswered operation keeps its slot") = step;
        if let Err(denial) = admitted {
            session.answered(
                place,
                &Answer::Failure(denial.failure()),
                out,
                ReplyContext::of(self.cx),
            );
        } else if let Some((status, body)) = answer {
            let answer = Answer::Raw(status, Value::Whole(&body));
            session.answered(place, &answer, out, ReplyContext::of(self.cx));
        }
    }

    /// The read or the write of a change. `at_once` gets the answer if there is one now.
    fn change_step(
        &mut self,
        connection: ConnectionKey,
        session: &RedisSession,
        place: RedisOperationId,
        change: &Change,
        at_once: &mut Option<(Status, Vec<u8>)>,
    ) -> Result<(), Denial> {
        let Some(namespace) = self.known_database(session) else {
            let what = "the database was dropped during the command";
            let failure = Failure::new(Status::UNAVAILABLE, what);
            *at_once = Some(Answer::Failure(failure).to_bytes());
            return Ok(());
        };
        let (key, token) = (change.key.as_slice(), self.token(namespace, &change.key));
        let operation = match &change.write {
            None => {
                let all = OperationFlags::NO_CONTEXT;
                let flags = all.with_if(!change.needs_value(), OperationFlags::VERSION_ONLY);
                Operation::Get(get(namespace, token, key, flags))
            }
            Some(Write { value, ttl, condition }) => {
                let options = WriteOptions { condition: *condition, ..WriteOptions::default() };
                match value {
                    Some(value) => {
                        let (value, ttl) = (Value::Whole(value), *ttl);
                        Operation::Put(Put { token, namespace, key, value, ttl, options })
                    }
                    None => Operation::Delete(Delete { token, namespace, key, options }),
                }
            }
        };
        admit(self.cx, session.client.user.as_ref(), Action::Operation(&operation))?;
        let mut answer = |answer: &Answer<'_>| *at_once = Some(answer.to_bytes());
        let (target, deadline) = (Target::Redis(&mut answer, connection, place), self.deadline());
        self.requests().route_via_first_replica(target, deadline, &operation);
        Ok(())
    }

    /// Gives back the memory of replies that were sent, and lets the reads go on that have waited longest.
    fn pass_on_reply_memory(&mut self, wires: &dyn Wires) {
        let Connections { redis, budget, .. } = self.connections;
        for connection in &redis.reading {
            if let Some(session) = redis.sessions.get_mut(*connection) {
                session.output.settle(session.unsent(wires.unsent(*connection)));
            }
        }
        redis.reading.retain(|connection| {
            let Some(session) = redis.sessions.get_mut(*connection) else { return false };
            let unsent = session.unsent(wires.unsent(*connection));
            let goes_on = session.output.is_waiting && session.output.try_read(budget, unsent);
            if goes_on {
                redis.unblocked.push(*connection);
            }
            // One that goes on is listed again, behind the others.
            session.output.is_listed = !goes_on && session.output.needs_checks();
            session.output.is_listed
        });
    }

    /// Goes on with the connections that have something to do.
    pub(crate) fn resume(&mut self, wires: &mut dyn Wires) -> bool {
        self.pass_on_reply_memory(wires);
        let redis = &mut self.connections.redis;
        let mut worked = false;
        let mut index = 0;
        while index < redis.paused.len() {
            let connection = redis.paused[index];
            let session = redis.sessions.get_mut(connection);
            let is_over = session.is_none_or(|session| {
                let is_free = !session.is_blocked || session.input.len() < INPUT_BYTES_MAX;
                let may_go_on =
                    is_free && wires.unsent(connection) <= self.cx.server_info.options.pause_bytes;
                session.is_paused &= !may_go_on;
                may_go_on
            });
            if is_over {
                worked = true;
                wires.resume(connection);
                redis.paused.swap_remove(index);
            } else {
                index += 1;
            }
        }
        for connection in std::mem::take(&mut self.connections.redis.unblocked) {
            // The connection may have been closed since it was listed.
            let Some(mut session) = self.connections.redis.sessions.take(connection) else {
                continue;
            };
            worked = true;
            let (mut nowhere, unsent) = (Vec::new(), wires.unsent(connection));
            let out = wires.out(connection).unwrap_or(&mut nowhere);
            session.output.in_flight = unsent.saturating_sub(out.len());
            self.redis_work(connection, &mut session, &[], out);
            if session.is_closing && session.is_idle() {
                wires.close(connection);
                continue;
            }
            self.connections.redis.sessions.insert(connection, session);
        }
        worked
    }
}

impl Clients<'_> {
    /// Passes the answer to an operation of a Redis connection on.
    pub(crate) fn answer_redis(
        &mut self,
        moment: ReplyContext,
        connection: ConnectionKey,
        place: RedisOperationId,
        answer: &Answer<'_>,
    ) {
        let redis = &mut self.connections.redis;
        // The connection may have been closed since the operation began.
        let Some(session) = redis.sessions.get_mut(connection) else { return };
        let mut nowhere = Vec::new();
        let out = self.wires.out(connection).unwrap_or(&mut nowhere);
        session.answered(place, answer, out, moment);
        if session.has_work() {
            redis.unblocked.push(connection);
        }
    }
}
