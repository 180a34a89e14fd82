//! One command of a change.
//!
//! Invariant: the arguments of a script are those of EVAL, with its text, and their name is `eval` only if the script
//! may write. So the arguments are all that another shard or node needs to run it. The exception is the script of a user
//! without the permission `write`: it counts as a read, so its change is never sent to another shard.

use annulus_redis::change::{Call, Entry, SetOptions, apply};
use annulus_redis::expiry::Unit;
use annulus_redis::internal::extended::ExtendedVerb;
use annulus_redis::internal::lookup::{self, TableEntry};
use annulus_redis::internal::script::{self, Ending, Writes};
use annulus_redis::internal::started_ttl::StartedTtl;
use annulus_redis::internal::{compare, dump, restore};
use annulus_redis::request::Arguments;
use annulus_redis::table::{COMMANDS, Verb};

/// Replaces the name `eval` while the database is over its storage quota. Clients cannot send it.
pub(crate) const EVAL_WITHOUT_GROWTH: &[u8] = b"eval_without_growth";

/// The command of `hold.rs`. Its argument is the time in nanoseconds, in 8 bytes. Clients cannot send it.
pub(crate) const HOLD: &[u8] = b"hold";

/// The kind of a command within a change. Its arguments are stored separately.
#[derive(Clone, Debug)]
pub(crate) enum KeyCommand {
    Plain(Verb),
    Delifeq,
    Dump,
    Hold { nanos: u64 },
    Restore,
    Script(Writes),
}

impl From<Verb> for KeyCommand {
    fn from(verb: Verb) -> KeyCommand {
        KeyCommand::Plain(verb)
    }
}

impl KeyCommand {
    /// The command of a change that another shard or node has admitted. `None` if it is unknown or incomplete.
    pub(crate) fn decode(arguments: Arguments<'_>) -> Option<KeyCommand> {
        if arguments.get(0) == EVAL_WITHOUT_GROWTH {
            let is_complete = lookup::find(b"eval")?.takes(arguments.len());
            return is_complete.then_some(KeyCommand::Script(Writes::WithoutGrowth));
        }
        if arguments.get(0) == HOLD {
            let nanos = u64::from_le_bytes(arguments.get(1).try_into().ok()?);
            return Some(KeyCommand::Hold { nanos });
        }
        let verb = match lookup::find(arguments.get(0)).filter(|it| it.takes(arguments.len()))? {
            TableEntry::Plain(command) => return Some(KeyCommand::Plain(command.verb)),
            TableEntry::Extended(command) => ExtendedVerb::of(command),
        };
        match verb {
            ExtendedVerb::Delifeq => Some(KeyCommand::Delifeq),
            ExtendedVerb::Dump => Some(KeyCommand::Dump),
            ExtendedVerb::Restore => Some(KeyCommand::Restore),
            ExtendedVerb::Eval => Some(KeyCommand::Script(Writes::Allowed)),
            ExtendedVerb::EvalRo => Some(KeyCommand::Script(Writes::ReadOnly)),
            ExtendedVerb::Evalsha
            | ExtendedVerb::EvalshaRo
            | ExtendedVerb::Latency
            | ExtendedVerb::Script
            | ExtendedVerb::Slowlog => None,
        }
    }

    /// The verb, if the command is in `annulus_redis::table`.
    pub(crate) fn verb(&self) -> Option<Verb> {
        match self {
            KeyCommand::Plain(verb) => Some(*verb),
            _ => None,
        }
    }

    /// Whether the command may change its key.
    pub(crate) fn writes(&self) -> bool {
        match self {
            KeyCommand::Plain(verb) => COMMANDS[*verb as usize].writes(),
            KeyCommand::Delifeq | KeyCommand::Restore => true,
            KeyCommand::Dump | KeyCommand::Hold { .. } => false,
            KeyCommand::Script(writes) => matches!(writes, Writes::Allowed | Writes::WithoutGrowth),
        }
    }

    /// Executes the command on the value of its key, and appends one reply.
    #[inline]
    pub(crate) fn apply(
        &self,
        entry: &mut Entry,
        call: Call<'_, '_>,
        started: &mut StartedTtl,
    ) -> Ending {
        let Call { arguments, now_ms, .. } = call;
        match self {
            KeyCommand::Plain(Verb::Set) => compare::set(entry, call),
            KeyCommand::Plain(verb) => apply(*verb, entry, call),
            KeyCommand::Delifeq => compare::delete(entry, call),
            KeyCommand::Dump => dump(entry, call),
            KeyCommand::Hold { .. } => call.reply.simple("OK"),
            KeyCommand::Restore => restore(entry, call),
            KeyCommand::Script(writes) => return script::run(writes, entry, call, started),
        }
        started.note(arguments, now_ms, entry.expiry_ms);
        Ending::Completed
    }
}

/// The options of a valid command that stores a string and does not return or keep anything of the old value, and
/// the index of the string.
#[inline]
pub(crate) fn plain_set(
    verb: Verb,
    arguments: Arguments<'_>,
    now_ms: u64,
) -> Option<(SetOptions, usize)> {
    match verb {
        Verb::Set => {
            let options = SetOptions::parse(&arguments, now_ms).ok()?;
            (!options.if_present && !options.gets && !options.keeps_ttl).then_some((options, 2))
        }
        Verb::Setnx | Verb::Msetnx => {
            Some((SetOptions { if_absent: true, ..SetOptions::default() }, 2))
        }
        Verb::Setex | Verb::Psetex => {
            let unit = Unit { is_seconds: verb == Verb::Setex, is_moment: false };
            let expiry_ms = unit.moment(arguments.get(2), now_ms).ok().filter(|it| *it > now_ms)?;
            Some((SetOptions { expiry_ms: Some(expiry_ms), ..SetOptions::default() }, 3))
        }
        _ => None,
    }
}
