//! Databases: which namespace each is, and the commands on all of its keys.
//!
//! Invariant: a namespace is created when its database is first used. FLUSHDB and FLUSHALL are one change of the
//! schema. The commands that follow either on the connection wait until this shard has the new schema.

use annulus_engine::disk::Disk;
use annulus_engine::model::NamespaceId;
use annulus_engine::runtime::Runtime;
use annulus_redis::number::parse_integer;
use annulus_redis::request::Arguments;
use annulus_redis::table::{Command, Verb};

use crate::commands::{AdminRequest, Named};
use crate::frontend::access::Action;
use crate::frontend::audit::Port;
use crate::frontend::entry;
use crate::metadata::namespaces::{Level, Mode, Namespace, Schema};
use crate::metadata::redis::{DATABASES, namespace_of};
use crate::redis::changes::change::ReplyContext;
use crate::redis::changes::transfer::Transfer;
use crate::redis::commands::own_slots;
use crate::redis::commands::permissions::authorize;
use crate::redis::connection::session::RedisSession;
use crate::redis::connection::step::Step;
use crate::redis::error::CommandError;
use crate::redis::walk::{Kind, OUTDATED_MAP, Walk};
use crate::redis::{Begun, RedisHandler, cluster, refuse};
use crate::requests::conditions;

/// The namespaces of all databases. One that keeps siblings cannot be a database: its writes are not final.
pub(crate) fn databases(schema: &Schema) -> [Option<NamespaceId>; DATABASES as usize] {
    std::array::from_fn(|database| {
        let name = namespace_of(u8::try_from(database).expect("there are 16"));
        schema.by_name(&name).filter(|found| found.mode != Mode::Siblings).map(|found| found.id)
    })
}

impl<D: Disk, R: Runtime> RedisHandler<'_, D, R> {
    /// The namespace of a database, if this shard knows it.
    pub(crate) fn known_database(
        &self,
        session: &RedisSession,
        database: u8,
    ) -> Option<NamespaceId> {
        if self.awaits_schema(session) {
            return None;
        }
        self.connections.databases[usize::from(database)]
    }

    /// Fails if the database refuses conditions.
    pub(crate) fn check_exact(&self, namespace: NamespaceId) -> Result<(), CommandError> {
        conditions::check_exact(self.cx, namespace).map_err(|it| CommandError::Inexact(it.message))
    }

    /// The reply to `WAIT`: how many nodes, besides one, have every acknowledged write of every database.
    pub(crate) fn acknowledged_replicas(&self) -> usize {
        let nodes = u8::try_from(self.cx.network.topology.nodes().len()).unwrap_or(u8::MAX);
        let acknowledgements = |namespace: &Namespace| {
            let smallest_data_centre = namespace.dc.values().min().copied();
            let (level, replicas) = match (namespace.mode, namespace.w) {
                (Mode::Linearizable, _) => (Level::Quorum, namespace.n),
                (_, Level::Local) => (Level::Local, smallest_data_centre.unwrap_or(1)),
                (_, level) => (level, namespace.n),
            };
            level.of(replicas.min(nodes))
        };
        let databases = self.connections.databases.iter().flatten();
        let namespaces = databases.filter_map(|id| self.cx.schema.resolve(*id));
        usize::from(namespaces.map(acknowledgements).fold(nodes, u8::min).saturating_sub(1))
    }

    /// Whether this shard lacks a change of the schema that the connection has made.
    pub(crate) fn awaits_schema(&self, session: &RedisSession) -> bool {
        session.awaited.is_some_and(|id| self.cx.schema.is_future(id))
    }

    /// The namespace of a database. `None`: the command waits, for example while it is created.
    ///
    /// # Errors
    /// Why the database cannot be used.
    #[inline]
    pub(crate) fn database(
        &self,
        session: &mut RedisSession,
        database: u8,
    ) -> Result<Option<NamespaceId>, CommandError> {
        let failure = session.failure.take();
        if let Some(found) = self.known_database(session, database) {
            session.awaited = None;
            return Ok(Some(found));
        }
        match failure {
            Some(reply) => Err(CommandError::CreationFailed(reply)),
            None if self.awaits_schema(session) || !session.is_idle() => Ok(None),
            None => self.create_database(session, database).map(|()| None),
        }
    }

    fn create_database(
        &self,
        session: &mut RedisSession,
        database: u8,
    ) -> Result<(), CommandError> {
        let name = namespace_of(database);
        if self.cx.schema.by_name(&name).is_some() {
            return Err(CommandError::Siblings { database, namespace: name });
        }
        let create = self.authorize_creation(session, database)?;
        session.enter_alone(Step::Create(Box::new(create)));
        Ok(())
    }

    /// The command that creates a database, if the user may run it.
    pub(crate) fn authorize_creation(
        &self,
        session: &RedisSession,
        database: u8,
    ) -> Result<AdminRequest, CommandError> {
        let name = namespace_of(database);
        let create = AdminRequest::RedisCreate(Named { name: name.clone() });
        let user = session.client.user.as_ref();
        if entry::authorize(self.cx, Port::Redis, user, Action::Command(&create)).is_err() {
            return Err(CommandError::MayNotCreate { database, namespace: name });
        }
        Ok(create)
    }

    /// Begins FLUSHDB or FLUSHALL: one change of the schema, if the user may empty every database that it affects.
    pub(crate) fn flush(
        &mut self,
        session: &mut RedisSession,
        command: &Command,
        arguments: Arguments<'_>,
        out: &mut Vec<u8>,
    ) -> Begun {
        let is_mode =
            |word: &[u8]| [&b"sync"[..], b"async"].iter().any(|it| word.eq_ignore_ascii_case(it));
        if arguments.len() > 2 || !arguments.from(1).iter().all(is_mode) {
            return refuse(session, out, "ERR syntax error");
        }
        // Earlier writes of the connection are deleted too.
        if !session.is_idle() || self.awaits_schema(session) {
            return Begun::Later;
        }
        let (all, own) = (&self.connections.databases, usize::from(session.client.database));
        let databases = if command.verb == Verb::Flushall { &all[..] } else { &all[own..=own] };
        let mut names = Vec::new();
        for namespace in databases.iter().flatten().filter_map(|id| self.cx.schema.get(*id)) {
            if let Err(what) = authorize(self.cx, session, command, namespace.id) {
                return refuse(session, out, &what.to_string());
            }
            names.push(namespace.name.as_str());
        }
        if names.is_empty() {
            // This node may not have learned of a database yet; `database` asks the others by creating it.
            return match self.database(session, session.client.database) {
                Ok(_) => Begun::Later,
                Err(what) => refuse(session, out, &what.to_string()),
            };
        }
        let flush = AdminRequest::RedisFlush(Named { name: names.join(",") });
        session.enter_alone(Step::Flush(Box::new(flush)));
        Begun::Yes
    }

    /// Begins a command on all keys of a database.
    pub(crate) fn on_database(
        &mut self,
        session: &mut RedisSession,
        namespace: NamespaceId,
        command: &Command,
        arguments: Arguments<'_>,
        out: &mut Vec<u8>,
    ) -> Begun {
        // What was written before is there.
        if !session.is_idle() {
            return Begun::Later;
        }
        let mut step = match command.verb {
            Verb::Dbsize => Step::Walk(Box::new(Walk::new(command.verb, namespace, 0))),
            Verb::Randomkey => {
                let random =
                    ReplyContext::of(self.cx).random.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 12;
                Step::Walk(Box::new(Walk::new(command.verb, namespace, random)))
            }
            Verb::Keys => {
                let mut walk = Walk::new(command.verb, namespace, 0);
                walk.choose(Some(arguments.get(1)), 0, None);
                Step::Walk(Box::new(walk))
            }
            Verb::Scan => match scan(namespace, arguments, session.client.is_of_cluster) {
                Ok(walk) => Step::Walk(Box::new(walk)),
                Err(what) => return refuse(session, out, what),
            },
            Verb::Rename | Verb::Renamenx | Verb::Copy => {
                if let Err(what) = self.check_exact(namespace) {
                    return refuse(session, out, &what.to_string());
                }
                match Transfer::new(command.verb, arguments, session.client.database) {
                    Ok(transfer) => Step::Transfer(Box::new(transfer)),
                    Err(what) => return refuse(session, out, what),
                }
            }
            _ => {
                let name = command.name.to_uppercase();
                return refuse(
                    session,
                    out,
                    &format!(
                        "ERR unknown command '{name}': Annulus cannot move keys between databases"
                    ),
                );
            }
        };
        if let Step::Walk(walk) = &mut step
            && session.client.is_of_cluster
        {
            let lists_own_slots = self.cx.network.redis_behaviour.lists_own_slots;
            match command.verb {
                Verb::Randomkey => {
                    cluster::own_share(self).into_iter().for_each(|it| walk.restrict(it))
                }
                // The cursor determines the slots, even if the map has changed.
                Verb::Scan if arguments.get(1) != b"0" && lists_own_slots => walk.keep_share(),
                Verb::Scan if arguments.get(1) != b"0" => {}
                _ if self.cx.network.topology.is_alone() => {}
                _ if !cluster::has_majority(self) => {
                    return refuse(session, out, &CommandError::Minority.to_string());
                }
                _ if lists_own_slots => match own_slots::share(self, &mut session.client) {
                    Some(share) => walk.require_share(share),
                    None => return refuse(session, out, OUTDATED_MAP),
                },
                _ => walk.divide_among(self.cx.network.topology.nodes().len()),
            }
        }
        session.enter_alone(step);
        Begun::Yes
    }
}

/// Reads the arguments of SCAN.
fn scan(
    namespace: NamespaceId,
    arguments: Arguments<'_>,
    is_of_cluster: bool,
) -> Result<Walk, &'static str> {
    let cursor = parse_integer(arguments.get(1)).and_then(|it| u64::try_from(it).ok());
    let walk = cursor.and_then(|cursor| match is_of_cluster {
        true => Walk::of_cluster_cursor(namespace, cursor),
        false => Some(Walk::new(Verb::Scan, namespace, cursor)),
    });
    let mut walk = walk.ok_or("ERR invalid cursor")?;
    let (mut pattern, mut count, mut kind, mut at) = (None, 10, None, 2);
    while at < arguments.len() {
        let value = arguments.get(at + 1);
        if at + 1 >= arguments.len() {
            return Err("ERR syntax error");
        }
        match arguments.get(at).to_ascii_uppercase().as_slice() {
            b"MATCH" => pattern = Some(value),
            b"COUNT" => match parse_integer(value) {
                Some(wanted @ 1..) => count = u32::try_from(wanted).unwrap_or(u32::MAX),
                Some(_) => return Err("ERR syntax error"),
                None => return Err("ERR value is not an integer or out of range"),
            },
            b"TYPE" => {
                kind = Some(match value.to_ascii_lowercase().as_slice() {
                    b"string" => Kind::Text,
                    b"hash" => Kind::Hash,
                    _ => Kind::Other,
                });
            }
            _ => return Err("ERR syntax error"),
        }
        at += 2;
    }
    walk.choose(pattern, count, kind);
    Ok(walk)
}
