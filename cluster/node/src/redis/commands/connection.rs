//! Commands that the connection answers by itself: who the client is, transactions, and what tools ask about a server.
//!
//! Invariant: what is not offered is refused by name, and a setting is accepted only if it changes nothing.

use annulus_engine::disk::Disk;
use annulus_engine::model::NamespaceId;
use annulus_engine::runtime::Runtime;
use annulus_net::hex;
use annulus_net::login::SECRET_SIZE;
use annulus_redis::glob;
use annulus_redis::internal::lookup::{self, TableEntry};
use annulus_redis::number::parse_integer;
use annulus_redis::reply::Reply;
use annulus_redis::request::{Arguments, OwnedArguments};
use annulus_redis::table::{Command, Verb};

use crate::frontend::access::{NO_LOGIN, RedisRule, redis_rule};
use crate::frontend::audit::{AuditedClient, Port};
use crate::metadata::redis::DATABASES;
use crate::metadata::upgrade::Feature;
use crate::redis::changes::change::{Change, ChangeStep, Framing, returns_data};
use crate::redis::cluster::libraries::library_id;
use crate::redis::cluster::{self, ports};
use crate::redis::commands::info::{self, VERSION};
use crate::redis::commands::permissions::{self, authorize_read};
use crate::redis::commands::{own_slots, scripting};
use crate::redis::connection::session::{Access, RedisSession};
use crate::redis::connection::step::Step;
use crate::redis::connection::transaction::{
    NO_MEMORY, NOT_ATOMIC, Replay, Transaction, Watched, keys_to_watch,
};
use crate::redis::connection::{quota, tracking};
use crate::redis::error::{CommandError, LOG_IN};
use crate::redis::{Begun, RedisHandler, refuse};

const WRONG: &str = "WRONGPASS invalid username-password pair or user is disabled.";
/// The only subscription: a client of .NET waits for it, and nothing is ever published there.
const SUBSCRIPTION: &[u8] = b"__Booksleeve_MasterChanged";

/// Settings that tools ask for.
const SETTINGS: &[(&str, &str)] = &[
    ("appendonly", "yes"),
    ("databases", "16"),
    ("hash-max-listpack-entries", "128"),
    ("hash-max-listpack-value", "64"),
    ("hash-max-ziplist-entries", "128"),
    ("hash-max-ziplist-value", "64"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("replica-read-only", "yes"),
    ("save", ""),
    ("slave-read-only", "yes"),
    ("slowlog-log-slower-than", "10000"),
    ("slowlog-max-len", "128"),
];

fn is(argument: &[u8], word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

/// Ends the transaction with an error as the reply to EXEC.
pub(crate) fn discard(session: &mut RedisSession, out: &mut Vec<u8>, what: &str) -> Begun {
    (session.transaction, session.watched) = (None, Vec::new());
    session.reply(out, |reply| reply.error(what));
    Begun::Yes
}

fn unknown_part(arguments: &Arguments<'_>) -> String {
    let shown = |at: usize| String::from_utf8_lossy(arguments.get(at)).into_owned();
    let name = shown(0).to_uppercase();
    format!("ERR unknown subcommand '{}'. Try {name} HELP.", shown(1))
}

impl<D: Disk, R: Runtime> RedisHandler<'_, D, R> {
    /// Whether the client may send commands: it has logged in, or nobody has to. Audits a refusal of `command`.
    pub(crate) fn is_admitted(&self, session: &RedisSession, command: &str) -> bool {
        let (user, wall) = (session.client.user.as_ref(), self.cx.wall);
        let is_admitted = self.connections.gate.has_ended(user, wall).is_none();
        if !is_admitted {
            let client = AuditedClient::of(Port::Redis, user, session.client.caller.from);
            client.denied(command, "cluster", NO_LOGIN, wall);
        }
        is_admitted
    }

    /// A client that has only a password sends `name:secret`, either without a name or as the user `default`.
    fn log_in(
        &self,
        session: &mut RedisSession,
        name: &[u8],
        secret: &[u8],
    ) -> Result<(), &'static str> {
        let [name, secret] = [name, secret].map(|it| std::str::from_utf8(it).unwrap_or_default());
        let (name, secret) = secret
            .split_once(':')
            .filter(|_| ["", "default"].contains(&name))
            .unwrap_or((name, secret));
        let secret: Option<[u8; SECRET_SIZE]> = hex::decode(secret);
        let (gate, from) = (&self.connections.gate, session.client.caller.from);
        let found = gate.log_in(Port::Redis, from, name, secret.as_ref(), self.cx.wall);
        session.client.user = found.map_err(|_| WRONG)?;
        Ok(())
    }

    /// `AUTH secret`, `AUTH name secret`.
    fn auth(
        &self,
        session: &mut RedisSession,
        arguments: Arguments<'_>,
    ) -> Result<(), &'static str> {
        match arguments.len() {
            2 => self.log_in(session, b"default", arguments.get(1)),
            3 => self.log_in(session, arguments.get(1), arguments.get(2)),
            _ => Err("ERR syntax error"),
        }
    }

    fn hello(
        &self,
        session: &mut RedisSession,
        arguments: Arguments<'_>,
    ) -> Result<(), &'static str> {
        let mut at = 2;
        let version = match arguments.len() {
            1 => None,
            _ => Some(
                parse_integer(arguments.get(1))
                    .ok_or("ERR Protocol version is not an integer or out of range")?,
            ),
        };
        if version.is_some_and(|version| ![2, 3].contains(&version)) {
            return Err("NOPROTO unsupported protocol version");
        }
        while at < arguments.len() {
            let left = arguments.len() - at - 1;
            match arguments.get(at) {
                option if is(option, "auth") && left >= 2 => {
                    self.log_in(session, arguments.get(at + 1), arguments.get(at + 2))?;
                    at += 3;
                }
                option if is(option, "setname") && left >= 1 => {
                    let name = String::from_utf8_lossy(arguments.get(at + 1));
                    session.client.name = name.into_owned();
                    at += 2;
                }
                _ => return Err("ERR Syntax error in HELLO option"),
            }
        }
        if !self.is_admitted(session, "hello") {
            return Err(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> \
                 AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol \
                 version at the same time",
            );
        }
        if let Some(version) = version {
            session.client.is_resp3 = version == 3;
        }
        Ok(())
    }

    /// Carries out a command that needs no key.
    pub(crate) fn connection_command(
        &mut self,
        session: &mut RedisSession,
        command: &Command,
        arguments: Arguments<'_>,
        out: &mut Vec<u8>,
    ) -> Begun {
        let verb = command.verb;
        let is_open = redis_rule(verb) == RedisRule::Open;
        if !is_open && !self.is_admitted(session, command.name) {
            session.reply(out, |reply| reply.error(LOG_IN));
            return Begun::Yes;
        }
        let is_of_transaction = matches!(
            verb,
            Verb::Exec | Verb::Discard | Verb::Multi | Verb::Watch | Verb::Quit | Verb::Reset
        );
        let is_client =
            |part| verb == Verb::Client && arguments.len() > 2 && is(arguments.get(1), part);
        if session.transaction.is_some() && !is_of_transaction {
            // They would take effect only after the reads that follow them have been accepted.
            if is_client("tracking") || is_client("caching") {
                let what =
                    "ERR tracking cannot be changed inside MULTI: send the command before MULTI";
                return refuse(session, out, what);
            }
            return self.queue_command(session, arguments, out);
        }
        let result = match verb {
            // Commands under way belong to the old database, user and protocol version.
            Verb::Auth | Verb::Hello | Verb::Reset if !session.is_idle() => return Begun::Later,
            Verb::Cluster
                if session.client.is_of_cluster
                    && cluster::returns_map(arguments)
                    && !ports::are_current(self) =>
            {
                if session.is_idle() {
                    session.enter_alone(Step::Ports);
                }
                return Begun::Later;
            }
            Verb::Ping | Verb::Echo if !self.may_reply(session, arguments.get(1).len(), out) => {
                return Begun::Later;
            }
            Verb::Client
                if is_client("tracking") && self.cx.network.redis_behaviour.refuses_tracking =>
            {
                Err(tracking::TURNED_OFF)
            }
            Verb::Client if is_client("tracking") => {
                let result = tracking::configure(&mut session.tracking, arguments);
                if session.tracking.as_ref().is_some_and(|it| it.is_broadcast()) {
                    self.connections.start_periodic_work(self.cx.now);
                }
                result.map(|()| "OK")
            }
            Verb::Client if is_client("caching") && arguments.len() == 3 => {
                tracking::set_caching(session.tracking.as_deref_mut(), arguments.get(2))
                    .map(|()| "OK")
            }
            Verb::Exec => return self.exec(session, out),
            Verb::Watch => return self.watch(session, arguments, out),
            Verb::Auth => self.auth(session, arguments).map(|()| "OK"),
            Verb::Hello => match self.hello(session, arguments) {
                Ok(()) => {
                    let id = i64::try_from(session.client.id).unwrap_or(i64::MAX);
                    let mode = if session.client.is_of_cluster { "cluster" } else { "standalone" };
                    session.reply(out, |reply| welcome(reply, id, mode));
                    return Begun::Yes;
                }
                Err(what) => Err(what),
            },
            Verb::Select => match parse_integer(arguments.get(1)) {
                None => Err("ERR value is not an integer or out of range"),
                Some(1..) if session.client.is_of_cluster => {
                    Err("ERR SELECT is not allowed in cluster mode")
                }
                Some(number) => match u8::try_from(number).ok().filter(|it| *it < DATABASES) {
                    None => Err("ERR DB index is out of range"),
                    // Commands under way belong to the old one.
                    Some(_) if !session.is_idle() => return Begun::Later,
                    Some(database) => {
                        session.client.database = database;
                        Ok("OK")
                    }
                },
            },
            Verb::Quit => {
                session.reply(out, |reply| reply.simple("OK"));
                session.is_closing = true;
                return Begun::Yes;
            }
            Verb::Reset => {
                let client = &mut session.client;
                (client.is_resp3, client.database, client.user) = (false, 0, None);
                client.name.clear();
                (session.tracking, session.is_watch_refused) = (None, false);
                (session.transaction, session.watched) = (None, Vec::new());
                Ok("RESET")
            }
            Verb::Multi if session.transaction.is_some() => {
                Err("ERR MULTI calls can not be nested")
            }
            Verb::Multi => {
                let transaction = session.transaction.insert(Transaction::default());
                transaction.is_broken = std::mem::take(&mut session.is_watch_refused);
                Ok("OK")
            }
            Verb::Discard => match session.transaction.take() {
                None => Err("ERR DISCARD without MULTI"),
                Some(_) => {
                    session.watched.clear();
                    Ok("OK")
                }
            },
            Verb::Unwatch => {
                session.watched.clear();
                session.is_watch_refused = false;
                Ok("OK")
            }
            Verb::Readonly | Verb::Readwrite => Ok("OK"),
            _ => {
                self.server_query(session, verb, arguments, out);
                return Begun::Yes;
            }
        };
        session.reply(out, |reply| match result {
            Ok(text) => reply.simple(text),
            Err(what) => reply.error(what),
        });
        Begun::Yes
    }

    /// Remembers the versions of keys, for EXEC.
    fn watch(
        &mut self,
        session: &mut RedisSession,
        arguments: Arguments<'_>,
        out: &mut Vec<u8>,
    ) -> Begun {
        if session.transaction.is_some() {
            session.reply(out, |reply| reply.error("ERR WATCH inside MULTI is not allowed"));
            return Begun::Yes;
        }
        if !session.is_idle() || !session.ready.is_empty() || self.awaits_schema(session) {
            return Begun::Later;
        }
        let namespace = match self.database(session, session.client.database) {
            Ok(Some(namespace)) => namespace,
            Ok(None) => return Begun::Later,
            Err(what) => return refuse(session, out, &what.to_string()),
        };
        if let Err(what) = self.check_exact(namespace) {
            session.is_watch_refused = true;
            return refuse(session, out, &what.to_string());
        }
        if let Some(outcome) = quota::check_watch(self, session, out) {
            return outcome;
        }
        let tracks_absence = self.cx.schema.has(Feature::Absence);
        match keys_to_watch(&session.watched, session.client.database, namespace, arguments.from(1))
        {
            Err(what) => session.reply(out, |reply| reply.error(&what.to_string())),
            Ok(keys) if keys.is_empty() => session.reply(out, |reply| reply.simple("OK")),
            // A later UNWATCH, DISCARD or write of this connection must not overtake the reads.
            Ok(keys) if session.try_grow_transaction(self.cx.memory(), Watched::memory(&keys)) => {
                session.input.watched_bytes =
                    Watched::memory(&session.watched) + Watched::memory(&keys);
                session.enter_alone(Step::Watch { keys, at: 0, tracks_absence });
            }
            Ok(_) => session.reply(out, |reply| reply.error(NO_MEMORY)),
        }
        Begun::Yes
    }

    fn exec(&mut self, session: &mut RedisSession, out: &mut Vec<u8>) -> Begun {
        let Some(transaction) = &session.transaction else {
            session.reply(out, |reply| reply.error("ERR EXEC without MULTI"));
            return Begun::Yes;
        };
        if transaction.is_answered {
            (session.transaction, session.watched) = (None, Vec::new());
            return Begun::Yes;
        }
        if transaction.is_broken {
            return discard(
                session,
                out,
                "EXECABORT Transaction discarded because of previous errors.",
            );
        }
        if self.awaits_schema(session) {
            return Begun::Later;
        }
        // Permissions may have changed since the commands were queued.
        if let Err(what) = permissions::authorize_transaction(self, session, transaction) {
            return discard(session, out, &what.to_string());
        }
        if let Some(outcome) = quota::check_transaction(self, session, out) {
            return outcome;
        }
        let transaction = session.transaction.as_ref().expect("it was not discarded");
        let size = transaction.commands.iter().map(OwnedArguments::size).sum();
        let plan = transaction.plan(session.client.database, !session.client.is_of_cluster);
        let is_own = |it: &Watched| {
            plan.key
                .as_ref()
                .is_some_and(|(database, key)| (it.database, &it.key) == (*database, key))
        };
        let has_others = !session.watched.iter().all(is_own);
        // Other watched keys are checked before the transaction's key is accessed, not atomically with that.
        let is_atomic = !plan.has_several && (plan.key.is_none() || !has_others);
        if self.cx.network.redis_behaviour.is_multi_strict && !is_atomic {
            return discard(session, out, NOT_ATOMIC);
        }
        let database = plan.key.as_ref().map_or(session.client.database, |(database, _)| *database);
        if plan.writes && session.watched.iter().any(|it| it.database == database && !is_own(it)) {
            let what = "EXECABORT a transaction that writes after WATCH must watch and access one key only";
            return discard(session, out, what);
        }
        let databases = &self.connections.databases;
        if session
            .watched
            .iter()
            .any(|it| databases[usize::from(it.database)] != Some(it.namespace))
        {
            (session.transaction, session.watched) = (None, Vec::new());
            session.reply(out, |reply| reply.null_array());
            return Begun::Yes;
        }
        if let Some(transaction) = session.transaction.as_mut().filter(|_| !is_atomic) {
            transaction.count_as_not_atomic(&self.cx.timings);
        }
        // Only a transaction that is nothing but a change can run beside other commands.
        let is_change = plan.key.is_some() && plan.accesses.iter().all(Option::is_some);
        if (has_others || !is_change) && !session.is_idle() {
            return Begun::Later;
        }
        if has_others {
            let keys = session.watched.extract_if(.., |it| !is_own(it)).collect();
            session.enter_alone(Step::Verify { keys, at: 0 });
            return Begun::Later;
        }
        let Some((_, key)) = &plan.key else {
            let commands = session.transaction.take().map(|it| it.commands).unwrap_or_default();
            session.reply(out, |reply| reply.array(commands.len()));
            session.replay.extend(commands.into_iter().map(Replay::Command));
            return Begun::Yes;
        };
        let namespace = match self.readable_database(session, database) {
            Ok(Some(namespace)) => namespace,
            Ok(None) => return Begun::Later,
            Err(what) => return discard(session, out, &what.to_string()),
        };
        let (token, memory) = (self.token(namespace, key), &self.connections.memory);
        let access = if plan.writes { Access::Change } else { Access::Read };
        let commands = session.transaction.iter().flat_map(|it| &it.commands);
        let reads = commands.zip(&plan.accesses).filter(|(arguments, command)| {
            command.is_some_and(|command| match command {
                TableEntry::Plain(it) => returns_data(it.verb, arguments.as_ref()),
                TableEntry::Extended(_) => true,
            })
        });
        let reads = reads.count();
        if plan.writes {
            session.expect_values(reads);
        }
        if (reads > 0 && !self.may_read(session, access.reply_kind(), out))
            || !session.has_room_for_change(memory, token, access, size)
        {
            return Begun::Later;
        }
        let mut change = Change::new(namespace, key, session.client.is_resp3);
        change.framing = if is_change { Framing::Transaction } else { Framing::Sized };
        change.watched = std::mem::take(&mut session.watched).first().map(|it| it.version);
        let commands = session.transaction.take().map(|it| it.commands).unwrap_or_default();
        let mut others = Vec::new();
        quota::select(self.cx, session, namespace);
        for (arguments, command) in commands.into_iter().zip(&plan.accesses) {
            match command {
                Some(_) => {
                    session.quota.charge(|| quota::demand(1, arguments.as_ref()));
                    let arguments = session.quota.restrict(arguments);
                    let command =
                        scripting::key_command(self.cx, session, namespace, arguments.as_ref());
                    change.commands.push((command, arguments));
                    others.push(None);
                }
                None => others.push(Some(arguments)),
            }
        }
        if is_change {
            session.enter_change(token, change);
        } else {
            let mut step = ChangeStep::new(change);
            step.transaction = others;
            session.enter_alone(Step::Change(step));
        }
        Begun::Yes
    }

    /// The namespace of a transaction on one key, which always reads that key. `None`: the transaction has to wait.
    fn readable_database(
        &self,
        session: &mut RedisSession,
        database: u8,
    ) -> Result<Option<NamespaceId>, CommandError> {
        let Some(namespace) = self.database(session, database)? else { return Ok(None) };
        authorize_read(self.cx, session, namespace)?;
        Ok(Some(namespace))
    }

    /// Answers what tools ask about a server.
    fn server_query(
        &mut self,
        session: &mut RedisSession,
        verb: Verb,
        arguments: Arguments<'_>,
        out: &mut Vec<u8>,
    ) {
        let first = arguments.get(1);
        match verb {
            Verb::Ping if arguments.len() > 2 => {
                let what = "ERR wrong number of arguments for 'ping' command";
                session.reply(out, |reply| reply.error(what));
            }
            Verb::Ping if arguments.len() == 1 => session.reply(out, |reply| reply.simple("PONG")),
            Verb::Ping | Verb::Echo => session.reply(out, |reply| reply.bulk(first)),
            Verb::Client => client(session, arguments, out),
            Verb::Info => {
                let sections: Vec<&[u8]> = arguments.from(1).iter().collect();
                let text = info::text(self.cx, &mut *self.connections, session, &sections);
                session.reply(out, |reply| reply.text(&text));
            }
            Verb::Time => {
                let unix = annulus_redis::expiry::to_unix_ms(self.cx.wall.as_millis());
                let micros = i64::try_from(self.cx.wall.0 % 1000).unwrap_or(0);
                session.reply(out, |reply| {
                    reply.array(2);
                    reply.bulk((unix / 1000).to_string().as_bytes());
                    reply.bulk((unix % 1000 * 1000 + micros).to_string().as_bytes());
                });
            }
            Verb::Command => commands(session, arguments, out),
            Verb::Config => {
                let value_size_max = self.cx.server_info.welcome.limits.value_size_max.to_string();
                let timeout =
                    self.cx.server_info.options.idle_timeout_ms.div_ceil(1000).to_string();
                config(
                    session,
                    arguments,
                    &[("proto-max-bulk-len", &value_size_max), ("timeout", &timeout)],
                    out,
                );
            }
            Verb::Role => session.reply(out, |reply| {
                reply.array(3);
                reply.bulk(b"master");
                reply.integer(0);
                reply.array(0);
            }),
            Verb::Lastsave => {
                let unix = annulus_redis::expiry::to_unix_ms(self.cx.wall.as_millis());
                session.reply(out, |reply| reply.integer(unix / 1000));
            }
            // Nobody has heard it.
            Verb::Publish => session.reply(out, |reply| reply.integer(0)),
            Verb::Wait => {
                let count = self.acknowledged_replicas();
                session.reply(out, |reply| reply.count(count));
            }
            Verb::Subscribe if arguments.len() == 2 && first == SUBSCRIPTION => {
                session.reply(out, |reply| {
                    reply.array(3);
                    reply.bulk(b"subscribe");
                    reply.bulk(SUBSCRIPTION);
                    reply.integer(1);
                });
            }
            Verb::Acl if is(first, "whoami") => {
                let user = session.client.user.as_ref().map(|user| user.name.to_string());
                let name = user.unwrap_or_else(|| "default".to_owned());
                session.reply(out, |reply| reply.bulk(name.as_bytes()));
            }
            Verb::Function if is(first, "flush") => session.reply(out, |reply| reply.simple("OK")),
            Verb::Function if is(first, "list") => session.reply(out, |reply| reply.array(0)),
            Verb::Cluster if session.client.is_of_cluster => {
                if cluster::returns_map(arguments) {
                    session.client.has_read_map = true;
                    cluster::note_map_read(self, session.client.reader());
                    own_slots::note_map_read(self, &mut session.client);
                }
                let members = cluster::members(self);
                let mut is_known = true;
                session.reply(out, |reply| {
                    is_known = cluster::answer(&members, arguments, reply);
                    if !is_known {
                        reply.error(&unknown_part(&arguments));
                    }
                });
            }
            Verb::Cluster => {
                let what = "ERR This instance has cluster support disabled";
                session.reply(out, |reply| reply.error(what));
            }
            Verb::Subscribe => {
                let what = "ERR unknown command 'SUBSCRIBE': Annulus has no subscriptions";
                session.reply(out, |reply| reply.error(what));
            }
            _ => {
                let what = unknown_part(&arguments);
                session.reply(out, |reply| reply.error(&what));
            }
        }
    }
}

fn welcome(reply: &mut Reply<'_>, id: i64, mode: &str) {
    let is_resp3 = reply.is_resp3;
    reply.map(7);
    reply.bulk(b"server");
    reply.bulk(b"redis");
    reply.bulk(b"version");
    reply.bulk(VERSION.as_bytes());
    reply.bulk(b"proto");
    reply.integer(if is_resp3 { 3 } else { 2 });
    reply.bulk(b"id");
    reply.integer(id);
    reply.bulk(b"mode");
    reply.bulk(mode.as_bytes());
    reply.bulk(b"role");
    reply.bulk(b"master");
    reply.bulk(b"modules");
    reply.array(0);
}

fn client(session: &mut RedisSession, arguments: Arguments<'_>, out: &mut Vec<u8>) {
    let (part, id) = (arguments.get(1), i64::try_from(session.client.id).unwrap_or(i64::MAX));
    let client = &mut session.client;
    let name = client.name.clone();
    let is_name = |text: &[u8]| text.iter().all(|byte| (b'!'..=b'~').contains(byte));
    match (arguments.len(), part) {
        (2, part) if is(part, "id") => session.reply(out, |reply| reply.integer(id)),
        (2, part) if is(part, "getname") => {
            let name = Some(name.as_bytes()).filter(|name| !name.is_empty());
            session.reply(out, |reply| reply.optional(name));
        }
        (3, part) if is(part, "setname") => {
            if !is_name(arguments.get(2)) {
                let what =
                    "ERR Client names cannot contain spaces, newlines or special characters.";
                return session.reply(out, |reply| reply.error(what));
            }
            client.name = String::from_utf8_lossy(arguments.get(2)).into_owned();
            session.reply(out, |reply| reply.simple("OK"));
        }
        (4, part) if is(part, "setinfo") => {
            if is(arguments.get(2), "lib-name") {
                client.library = library_id(arguments.get(3));
            }
            session.reply(out, |reply| reply.simple("OK"));
        }
        (3, part) if is(part, "no-evict") || is(part, "no-touch") => {
            session.reply(out, |reply| reply.simple("OK"));
        }
        (2, part) if is(part, "info") => {
            let address = client.caller.from.map_or_else(String::new, |from| from.to_string());
            let (database, version) = (client.database, if client.is_resp3 { 3 } else { 2 });
            let text =
                format!("id={id} addr={address}:0 name={name} db={database} resp={version}\n");
            session.reply(out, |reply| reply.text(&text));
        }
        (2, part) if is(part, "trackinginfo") => {
            let state = session.tracking.take();
            session.reply(out, |reply| tracking::describe(state.as_deref(), reply));
            session.tracking = state;
        }
        (2, part) if is(part, "getredir") => {
            let redirect = tracking::redirect_of(session.tracking.as_deref());
            session.reply(out, |reply| reply.integer(redirect));
        }
        _ => {
            let what = unknown_part(&arguments);
            session.reply(out, |reply| reply.error(&what));
        }
    }
}

fn commands(session: &mut RedisSession, arguments: Arguments<'_>, out: &mut Vec<u8>) {
    let count = lookup::all().count();
    session.reply(out, |reply| match arguments.get(1) {
        b"" => {
            reply.array(count);
            lookup::all().for_each(|command| command.describe(reply));
        }
        part if is(part, "count") => reply.count(count),
        part if is(part, "docs") => reply.map(0),
        part if is(part, "list") => {
            reply.array(count);
            lookup::all().for_each(|command| reply.bulk(command.name().as_bytes()));
        }
        part if is(part, "info") => {
            reply.array(arguments.len() - 2);
            for name in arguments.from(2).iter() {
                match lookup::find(name) {
                    Some(command) => command.describe(reply),
                    None => reply.null_array(),
                }
            }
        }
        part if is(part, "getkeys") && arguments.len() > 2 => {
            let of = arguments.from(2);
            if !lookup::find(of.get(0)).is_some_and(|command| command.list_keys(of, reply)) {
                reply.error("ERR The command has no key arguments");
            }
        }
        _ => reply.error(&unknown_part(&arguments)),
    });
}

fn config(
    session: &mut RedisSession,
    arguments: Arguments<'_>,
    configured: &[(&str, &str)],
    out: &mut Vec<u8>,
) {
    let settings = || SETTINGS.iter().chain(configured).copied();
    session.reply(out, |reply| match arguments.get(1) {
        part if is(part, "get") && arguments.len() > 2 => {
            let is_requested = |name: &str| {
                let name = name.as_bytes();
                arguments.from(2).iter().any(|it| glob::matches(&it.to_ascii_lowercase(), name))
            };
            let found: Vec<_> = settings().filter(|(name, _)| is_requested(name)).collect();
            reply.map(found.len());
            for (name, value) in found {
                reply.bulk(name.as_bytes());
                reply.bulk(value.as_bytes());
            }
        }
        part if is(part, "set") && arguments.len() == 4 => {
            let (name, value) = (arguments.get(2).to_ascii_lowercase(), arguments.get(3));
            let is_same =
                settings().any(|(known, now)| known.as_bytes() == name && now.as_bytes() == value);
            // How Redis stores small values has no meaning here.
            let is_format = name.windows(4).any(|it| it == b"-max") && name.starts_with(b"hash");
            match is_same || is_format {
                true => reply.simple("OK"),
                false => reply.error(
                    "ERR CONFIG SET failed: use `annulus config set`; `annulus serve --help` lists the options",
                ),
            }
        }
        part if is(part, "resetstat") => reply.simple("OK"),
        _ => reply.error(&unknown_part(&arguments)),
    });
}
