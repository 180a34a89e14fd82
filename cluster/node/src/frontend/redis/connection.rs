//! Commands that the connection answers by itself: who the client is, transactions, and what tools ask about a server.
//!
//! Invariant: what is not offered is refused by name, and a setting is accepted only if it changes nothing.

use std::fmt::Write as _;

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::PeerStatus;
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::login::{Login, SECRET_SIZE};
use annulus_net::redis::glob;
use annulus_net::redis::number::parse_integer;
use annulus_net::redis::reply::Reply;
use annulus_net::redis::request::Arguments;
use annulus_net::redis::table::{self, COMMANDS, Class, Command, Verb};
use annulus_net::wire::hello::Node;
use annulus_net::{address, hex};

use crate::frontend::access::{RedisRule, redis_rule};
use crate::frontend::redis::change::Change;
use crate::frontend::redis::cluster::{self, Member};
use crate::frontend::redis::database::DATABASES;
use crate::frontend::redis::permissions::{authorize, is_permitted_on_cluster};
use crate::frontend::redis::session::{Access, RedisSession, Step, Transaction};
use crate::frontend::redis::{Begun, RedisHandler, check_key};
use crate::metadata::users::cluster_right;

/// The version that clients see: below 6 they would leave out RESP3.
const VERSION: &str = "7.2.4";
pub(super) const LOG_IN: &str = "NOAUTH Authentication required.";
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
    ("timeout", "0"),
];

fn is(argument: &[u8], word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

/// Whether a command with this many arguments can be part of a [`Change`] of one key.
fn has_one_key(command: &Command, count: usize) -> bool {
    let takes_list = matches!(command.verb, Verb::Del | Verb::Unlink | Verb::Exists | Verb::Touch);
    matches!(command.class, Class::Key | Class::Read) || (takes_list && count == 2)
}

fn unknown_part(arguments: &Arguments<'_>) -> String {
    let shown = |at: usize| String::from_utf8_lossy(arguments.get(at)).into_owned();
    let name = shown(0).to_uppercase();
    format!("ERR unknown subcommand '{}'. Try {name} HELP.", shown(1))
}

impl<D: Disk, R: Runtime> RedisHandler<'_, D, R> {
    /// Whether the client may send commands: it has logged in, or nobody has to.
    pub(super) fn is_admitted(&self, session: &RedisSession) -> bool {
        let wall = self.cx.wall;
        self.connections.gate.has_ended(session.client.user.as_ref(), wall).is_none()
    }

    fn log_in(
        &self,
        session: &mut RedisSession,
        name: &[u8],
        secret: &[u8],
    ) -> Result<(), &'static str> {
        let text = |bytes: &[u8]| std::str::from_utf8(bytes).unwrap_or_default().to_owned();
        let secret: Option<[u8; SECRET_SIZE]> = hex::decode(&text(secret));
        let login = secret.map(|secret| Login {
            name: text(name),
            secret,
            addresses: Vec::new(),
            authority: None,
        });
        // What is no secret at all is refused like a wrong one.
        let credential = login.map_or_else(|| vec![0], |login| login.credential());
        let wall = self.cx.wall.0;
        let gate = self.cx.server_info.gate.as_ref();
        let found = gate.map(|gate| gate.admit(&session.client.caller, &credential, wall));
        session.client.user = found.transpose().map_err(|_| WRONG)?.flatten();
        Ok(())
    }

    /// `AUTH secret`, `AUTH name secret`; the first with `name:secret`, for clients that only know a password.
    fn auth(
        &self,
        session: &mut RedisSession,
        arguments: Arguments<'_>,
    ) -> Result<(), &'static str> {
        match arguments.len() {
            2 => {
                let whole = arguments.get(1);
                let at = whole.iter().position(|byte| *byte == b':').unwrap_or(0);
                self.log_in(session, &whole[..at], &whole[(at + 1).min(whole.len())..])
            }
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
        if !self.is_admitted(session) {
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
    pub(super) fn connection_command(
        &mut self,
        session: &mut RedisSession,
        command: &Command,
        arguments: Arguments<'_>,
        out: &mut Vec<u8>,
    ) -> Begun {
        let verb = command.verb;
        let is_open = redis_rule(verb) == RedisRule::Open;
        if !is_open && !self.is_admitted(session) {
            session.reply(out, |reply| reply.error(LOG_IN));
            return Begun::Yes;
        }
        let is_of_transaction = matches!(
            verb,
            Verb::Exec | Verb::Discard | Verb::Multi | Verb::Watch | Verb::Quit | Verb::Reset
        );
        if let Some(transaction) = session.transaction.as_mut().filter(|_| !is_of_transaction) {
            transaction.commands.push(arguments.to_owned());
            session.reply(out, |reply| reply.simple("QUEUED"));
            return Begun::Yes;
        }
        let result = match verb {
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
            // Commands under way belong to the old database and user.
            Verb::Reset if !session.is_idle() => return Begun::Later,
            Verb::Reset => {
                let client = &mut session.client;
                (client.is_resp3, client.database, client.user) = (false, 0, None);
                client.name.clear();
                (session.transaction, session.watched) = (None, Vec::new());
                Ok("RESET")
            }
            Verb::Multi if session.transaction.is_some() => {
                Err("ERR MULTI calls can not be nested")
            }
            Verb::Multi => {
                session.transaction = Some(Transaction::default());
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
        if let Err(what) = arguments.from(1).iter().try_for_each(check_key) {
            session.reply(out, |reply| reply.error(&what.to_string()));
            return Begun::Yes;
        }
        if !session.is_idle() || !session.ready.is_empty() || self.awaits_schema(session) {
            return Begun::Later;
        }
        if self.known_database(session).is_none() {
            // An empty database: the keys are absent.
            let absent = arguments.from(1).iter().map(|key| (key.to_vec(), Default::default()));
            session.watched.extend(absent);
            session.reply(out, |reply| reply.simple("OK"));
            return Begun::Yes;
        }
        let keys = arguments.from(1).iter().map(<[u8]>::to_vec).collect();
        // A later UNWATCH, DISCARD or write of this connection must not overtake the reads.
        let place = session.enter_alone(Step::Watch { keys, found: Vec::new() });
        session.ready.push(place);
        Begun::Yes
    }

    fn exec(&mut self, session: &mut RedisSession, out: &mut Vec<u8>) -> Begun {
        let Some(transaction) = &session.transaction else {
            session.reply(out, |reply| reply.error("ERR EXEC without MULTI"));
            return Begun::Yes;
        };
        if transaction.is_broken {
            (session.transaction, session.watched) = (None, Vec::new());
            let what = "EXECABORT Transaction discarded because of previous errors.";
            session.reply(out, |reply| reply.error(what));
            return Begun::Yes;
        }
        // All of it follows what was sent before.
        if !session.is_idle() {
            return Begun::Later;
        }
        let commands = &transaction.commands;
        let of_keys = commands.iter().filter_map(|owned| {
            let arguments = owned.as_ref();
            let command = table::find(arguments.get(0))?;
            let key = arguments.get(usize::try_from(command.first).unwrap_or(1));
            // An invalid key is refused when its command is executed separately.
            let is_single = has_one_key(command, arguments.len()) && check_key(key).is_ok();
            Some((is_single, key.to_vec(), command))
        });
        let of_keys: Vec<(bool, Vec<u8>, &Command)> = of_keys.collect();
        let is_all = commands.len() == of_keys.len();
        let first = of_keys.first().map(|(_, key, _)| key.clone()).unwrap_or_default();
        let is_one_key = !of_keys.is_empty()
            && is_all
            && of_keys.iter().all(|(is_single, key, _)| *is_single && *key == first);
        let writes = of_keys.iter().any(|(_, _, command)| command.writes());
        if is_one_key || !session.watched.is_empty() {
            let permitted = self.database(session).and_then(|found| {
                let Some(namespace) = found else { return Ok(false) };
                let mut checked = of_keys.iter().filter(|_| is_one_key);
                checked.try_for_each(|(_, _, it)| authorize(self.cx, session, it, namespace))?;
                Ok(true)
            });
            match permitted {
                Ok(true) => {}
                Ok(false) => return Begun::Later,
                Err(what) => {
                    (session.transaction, session.watched) = (None, Vec::new());
                    session.reply(out, |reply| reply.error(&what.to_string()));
                    return Begun::Yes;
                }
            }
        }
        let watched = std::mem::take(&mut session.watched);
        let watches_own_key_only = is_one_key && watched.iter().all(|(key, _)| *key == first);
        let is_exact = watched.is_empty() || watches_own_key_only || !writes;
        if !is_exact {
            session.transaction = None;
            let what = "EXECABORT a transaction that writes after WATCH must watch and access one key only";
            session.reply(out, |reply| reply.error(what));
            return Begun::Yes;
        }
        if !watched.is_empty() && !watches_own_key_only {
            let commands = session.transaction.take().map(|it| it.commands).unwrap_or_default();
            let step = Step::Verify { keys: watched, at: 0, commands };
            let place = session.enter_alone(step);
            session.ready.push(place);
            return Begun::Yes;
        }
        let commands = session.transaction.take().map(|it| it.commands).unwrap_or_default();
        if is_one_key {
            let namespace = self.known_database(session).expect("it was found for the permissions");
            let token = self.token(namespace, &first);
            let verbs = of_keys.iter().map(|(_, _, command)| command.verb);
            let change = Change {
                key: first,
                commands: verbs.zip(commands).collect(),
                is_transaction: true,
                watched: watched.first().map(|(_, version)| *version),
                ..Change::default()
            };
            let place = session.enter(Step::Change(Box::new(change)), token, Access::Change);
            session.ready.push(place);
            return Begun::Yes;
        }
        session.reply(out, |reply| reply.array(commands.len()));
        session.replay.extend(commands);
        Begun::Yes
    }

    /// Answers what tools ask about a server.
    fn server_query(
        &self,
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
                let text = self.info(first, session);
                session.reply(out, |reply| reply.text(&text));
            }
            Verb::Time => {
                let unix = annulus_net::redis::expiry::to_unix_ms(self.cx.wall.as_millis());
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
                config(session, arguments, &value_size_max, out);
            }
            Verb::Role => session.reply(out, |reply| {
                reply.array(3);
                reply.bulk(b"master");
                reply.integer(0);
                reply.array(0);
            }),
            Verb::Lastsave => {
                let unix = annulus_net::redis::expiry::to_unix_ms(self.cx.wall.as_millis());
                session.reply(out, |reply| reply.integer(unix / 1000));
            }
            // Nobody has heard it.
            Verb::Publish => session.reply(out, |reply| reply.integer(0)),
            Verb::Wait => {
                let others = self.cx.network.topology.nodes().len().saturating_sub(1);
                let copies = usize::from(self.cx.schema.copies_max()) / 2;
                session.reply(out, |reply| reply.count(copies.min(others)));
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
                let members = self.members();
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

    /// The nodes that are up.
    fn members(&self) -> Vec<Member> {
        let (welcome, health) =
            (&self.cx.server_info.welcome, self.replication.operations.health());
        let distance = self.connections.redis.port_distance;
        let member = |node: &Node| {
            let (host, port) = address::split(&node.address)?;
            let port = i32::from(port.unwrap_or(address::CLIENT_PORT)) + distance;
            let is_own = node.id == welcome.node;
            let is_up = is_own || health.peer_status(NodeId(node.id.0)) != PeerStatus::Down;
            let port = u16::try_from(port).ok().filter(|_| is_up)?;
            Some(Member { id: node.id.0, host: host.to_owned(), port, is_own })
        };
        let mut members: Vec<Member> = welcome.nodes.iter().filter_map(member).collect();
        members.sort_by_key(|member| member.id);
        members
    }

    fn info(&self, section: &[u8], session: &RedisSession) -> String {
        let is_of_cluster = session.client.is_of_cluster;
        let may_observe = is_permitted_on_cluster(self.cx, session, cluster_right::OBSERVE);
        let observed = |lines: String| if may_observe { lines } else { String::new() };
        let mode = if is_of_cluster { "cluster" } else { "standalone" };
        let enabled = u8::from(is_of_cluster);
        let clients = self.connections.redis.sessions.len() + 1;
        let stats = self.cx.store.stats();
        let counters = &self.cx.metrics.borrow().counters;
        let sections = [
            (
                "Server",
                format!(
                    "redis_version:{VERSION}\r\nredis_mode:{mode}\r\nserver_name:annulus\r\nannulus_version:{}\r\n\
                     os:Linux\r\narch_bits:64\r\n{}",
                    env!("CARGO_PKG_VERSION"),
                    observed(format!("process_id:{}\r\n", std::process::id()))
                ),
            ),
            ("Clients", observed(format!("connected_clients:{clients}\r\n"))),
            ("Memory", "maxmemory:0\r\nmaxmemory_policy:noeviction\r\n".to_owned()),
            (
                "Persistence",
                format!(
                    "loading:0\r\nasync_loading:0\r\naof_enabled:1\r\nrdb_changes_since_last_save:0\r\n{}",
                    observed(format!("annulus_disk_free_bytes:{}\r\n", stats.disk_free_bytes))
                ),
            ),
            (
                "Stats",
                observed(format!(
                    "total_connections_received:{}\r\nkeyspace_hits:{}\r\nkeyspace_misses:{}\r\n\
                     evicted_keys:0\r\n",
                    counters.connections_accepted,
                    counters.get_hits,
                    counters.gets.saturating_sub(counters.get_hits)
                )),
            ),
            (
                "Replication",
                "role:master\r\nconnected_slaves:0\r\nmaster_repl_offset:0\r\n".to_owned(),
            ),
            ("Cluster", format!("cluster_enabled:{enabled}\r\n")),
        ];
        let is_all = ["", "all", "default", "everything"].iter().any(|all| is(section, all));
        let mut text = String::new();
        for (name, lines) in sections.iter().filter(|(name, _)| is_all || is(section, name)) {
            let end = if text.is_empty() { "" } else { "\r\n" };
            write!(text, "{end}# {name}\r\n{lines}").expect("a string takes all");
        }
        text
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
        (4, part) if is(part, "setinfo") => session.reply(out, |reply| reply.simple("OK")),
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
        (2, part) if is(part, "trackinginfo") => session.reply(out, |reply| {
            reply.map(3);
            reply.bulk(b"flags");
            reply.array(1);
            reply.bulk(b"off");
            reply.bulk(b"redirect");
            reply.integer(-1);
            reply.bulk(b"prefixes");
            reply.array(0);
        }),
        _ => {
            let what = unknown_part(&arguments);
            session.reply(out, |reply| reply.error(&what));
        }
    }
}

fn describe(reply: &mut Reply<'_>, command: &Command) {
    reply.array(6);
    reply.bulk(command.name.as_bytes());
    reply.integer(command.arity);
    reply.array(1);
    reply.simple(if command.writes() { "write" } else { "readonly" });
    reply.integer(command.first);
    reply.integer(command.last);
    reply.integer(command.step);
}

fn commands(session: &mut RedisSession, arguments: Arguments<'_>, out: &mut Vec<u8>) {
    session.reply(out, |reply| match arguments.get(1) {
        b"" => {
            reply.array(COMMANDS.len());
            COMMANDS.iter().for_each(|command| describe(reply, command));
        }
        part if is(part, "count") => reply.count(COMMANDS.len()),
        part if is(part, "docs") => reply.map(0),
        part if is(part, "list") => {
            reply.array(COMMANDS.len());
            COMMANDS.iter().for_each(|command| reply.bulk(command.name.as_bytes()));
        }
        part if is(part, "info") => {
            reply.array(arguments.len() - 2);
            for name in arguments.from(2).iter() {
                match table::find(name) {
                    Some(command) => describe(reply, command),
                    None => reply.null_array(),
                }
            }
        }
        part if is(part, "getkeys") && arguments.len() > 2 => {
            let of = arguments.from(2);
            match table::find(of.get(0)).filter(|command| command.first > 0) {
                Some(command) => {
                    reply.array(command.keys(of.len()).count());
                    command.keys(of.len()).for_each(|at| reply.bulk(of.get(at)));
                }
                None => reply.error("ERR The command has no key arguments"),
            }
        }
        _ => reply.error(&unknown_part(&arguments)),
    });
}

fn config(
    session: &mut RedisSession,
    arguments: Arguments<'_>,
    value_size_max: &str,
    out: &mut Vec<u8>,
) {
    let settings = || SETTINGS.iter().copied().chain([("proto-max-bulk-len", value_size_max)]);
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
