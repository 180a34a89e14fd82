//! Transactions: the commands between MULTI and EXEC, the watched keys, and how a transaction can be executed.
//!
//! Invariant: if the commands of a transaction access one key only, all of these accesses are one change. The
//! watched keys of a connection are sorted and distinct, and there are at most [`WATCHED_MAX`].

use std::collections::BTreeSet;

use annulus_engine::model::NamespaceId;
use annulus_net::wire::fields::Version;
use annulus_redis::internal::extended::ExtendedVerb;
use annulus_redis::internal::lookup::{self, TableEntry};
use annulus_redis::number::parse_integer;
use annulus_redis::request::{Arguments, OwnedArguments};
use annulus_redis::table::{Class, Verb};

use crate::accounting::timing::Timings;
use crate::metadata::redis::DATABASES;
use crate::redis::changes::key_command::KeyCommand;
use crate::redis::check_key;
use crate::redis::error::{CommandError, WATCHED_MAX};

/// Most bytes of the queued commands, counting [`COMMAND_BYTES`] for each and 8 for each argument.
const BYTES_MAX: usize = 64 << 20;
const COMMAND_BYTES: usize = 64;
pub(crate) const TOO_LARGE: &str =
    "ERR the transaction exceeds 64 MiB: split it into smaller transactions";
pub(crate) const NO_MEMORY: &str = "ERR not enough memory: the open transactions and watched keys on this shard have \
reached their share of `memory`; use smaller or fewer transactions, or raise `memory`";

pub(crate) const NOT_ATOMIC: &str = "EXECABORT Transaction discarded because it uses several keys, so it would not be \
atomic (`redis-strict-multi`): access and watch one key only, or send the commands without MULTI";

/// A transaction that is being gathered.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    pub(crate) commands: Vec<OwnedArguments>,
    bytes: usize,
    /// The database of the last queued SELECT that will succeed.
    pub(crate) selected: Option<u8>,
    /// A command was refused, so none is carried out.
    pub(crate) is_broken: bool,
    /// The check of the watched keys has failed, and has replied to EXEC.
    pub(crate) is_answered: bool,
    /// It was counted as not atomic. EXEC may begin several times.
    is_counted: bool,
}

/// A key that a connection watches.
#[derive(Debug)]
pub(crate) struct Watched {
    pub(crate) database: u8,
    /// The ID that the database had at WATCH. FLUSHDB changes it.
    pub(crate) namespace: NamespaceId,
    pub(crate) key: Vec<u8>,
    pub(crate) version: Version,
}

impl Watched {
    /// Memory of these keys, in bytes.
    pub(crate) fn memory(keys: &[Watched]) -> usize {
        keys.iter().map(|it| it.key.len() + 2 * size_of::<Watched>()).sum()
    }

    fn id(&self) -> (u8, &[u8]) {
        (self.database, &self.key)
    }
}

/// The arguments of WATCH that are not in `watched`, each once. A key that is watched again keeps its first version.
///
/// # Errors
/// A key is invalid, or the connection would watch too many keys.
pub(crate) fn keys_to_watch(
    watched: &[Watched],
    database: u8,
    namespace: NamespaceId,
    keys: Arguments<'_>,
) -> Result<Vec<Watched>, CommandError> {
    let mut new = BTreeSet::new();
    for key in keys.iter() {
        check_key(key)?;
        if watched.binary_search_by_key(&(database, key), Watched::id).is_err() {
            new.insert(key);
        }
        if watched.len() + new.len() > WATCHED_MAX {
            return Err(CommandError::TooManyWatched);
        }
    }
    let version = Version::default();
    Ok(new
        .into_iter()
        .map(|key| Watched { database, namespace, key: key.to_vec(), version })
        .collect())
}

/// Adds the result of [`keys_to_watch`], whose versions have been read.
pub(crate) fn add_watched(watched: &mut Vec<Watched>, new: Vec<Watched>) {
    if !new.is_empty() {
        watched.extend(new);
        watched.sort_by(|one, other| one.id().cmp(&other.id()));
    }
    assert!(watched.len() <= WATCHED_MAX, "WATCH has checked the limit");
    debug_assert!(watched.is_sorted_by(|one, next| one.id() < next.id()), "keys are distinct");
}

/// The database that a command selects, if it is a valid SELECT.
pub(crate) fn selected_database(arguments: Arguments<'_>) -> Option<u8> {
    if !arguments.get(0).eq_ignore_ascii_case(b"select") {
        return None;
    }
    u8::try_from(parse_integer(arguments.get(1))?).ok().filter(|it| *it < DATABASES)
}

/// The rest of the reply to EXEC.
#[derive(Debug)]
pub(crate) enum Replay {
    /// A command to execute now.
    Command(OwnedArguments),
    /// The reply of one that was part of the transaction's change.
    Reply(Vec<u8>),
}

/// What the commands of a transaction access.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// The database and the key, if there is exactly one.
    pub(crate) key: Option<(u8, Vec<u8>)>,
    /// Whether there are several keys. A command on a whole database counts as that.
    pub(crate) has_several: bool,
    /// For each command, its entry in the table if it accesses data.
    pub(crate) accesses: Vec<Option<TableEntry>>,
    pub(crate) writes: bool,
}

impl Transaction {
    /// Queues a command, unless the transaction would become too large.
    pub(crate) fn push(&mut self, arguments: Arguments<'_>) -> bool {
        let size: usize = arguments.iter().map(|argument| argument.len() + 8).sum();
        self.bytes = self.bytes.saturating_add(COMMAND_BYTES + size);
        if self.bytes <= BYTES_MAX && !self.is_broken {
            self.commands.push(arguments.to_owned());
        }
        self.bytes <= BYTES_MAX
    }

    /// Memory of the queued commands, in bytes.
    pub(crate) fn memory(&self) -> usize {
        if self.is_broken { 0 } else { self.bytes + self.commands.len() * COMMAND_BYTES }
    }

    /// Counts it as not atomic, and logs the shard's first such transaction.
    pub(crate) fn count_as_not_atomic(&mut self, timings: &Timings) {
        if std::mem::replace(&mut self.is_counted, true) {
            return;
        }
        let count = &mut timings.counters().redis_non_atomic_transactions;
        *count += 1;
        if *count == 1 {
            tracing::warn!(
                "a Redis transaction uses several keys, so it is not atomic; set `redis-strict-multi` to refuse such \
transactions"
            );
        }
    }

    /// A command was refused, so EXEC fails and the others are not needed.
    pub(crate) fn abort(&mut self) {
        (self.is_broken, self.commands) = (true, Vec::new());
    }

    /// `database` is the one that is selected at EXEC. `may_select` is whether SELECT can change it.
    pub(crate) fn plan(&self, mut database: u8, may_select: bool) -> Plan {
        let (mut plan, mut only, mut has_several) = (Plan::default(), None, false);
        for arguments in self.commands.iter().map(OwnedArguments::as_ref) {
            let entry = lookup::find(arguments.get(0)).expect("only known commands are queued");
            let command = match entry {
                TableEntry::Plain(command) => command,
                TableEntry::Extended(command) => {
                    let first =
                        ExtendedVerb::of(command).keys(arguments).unwrap_or_default().next();
                    let key =
                        first.map(|at| arguments.get(at)).filter(|key| check_key(key).is_ok());
                    if let Some(key) = key {
                        has_several |= *only.get_or_insert((database, key)) != (database, key);
                        plan.writes |= KeyCommand::decode(arguments).is_some_and(|it| it.writes());
                    }
                    plan.accesses.push(key.map(|_| entry));
                    continue;
                }
            };
            database = selected_database(arguments).filter(|_| may_select).unwrap_or(database);
            let keys = || command.keys(arguments.len()).map(|at| arguments.get(at));
            // A command with an invalid key is refused when it is executed separately.
            if command.class == Class::Connection || keys().any(|key| check_key(key).is_err()) {
                plan.accesses.push(None);
                continue;
            }
            let is_rename = matches!(command.verb, Verb::Rename | Verb::Renamenx);
            has_several |= (command.class == Class::Database && !is_rename)
                || keys().next().is_none()
                || keys().any(|key| *only.get_or_insert((database, key)) != (database, key));
            plan.writes |= command.writes();
            plan.accesses.push(Some(entry));
        }
        plan.has_several = has_several;
        plan.key = only.filter(|_| !has_several).map(|(database, key)| (database, key.to_vec()));
        plan
    }
}
