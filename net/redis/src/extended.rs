//! The commands that `table.rs` lacks, because its released types cannot gain variants.

use std::ops::Range;

use crate::number::parse_integer;
use crate::reply::Reply;
use crate::request::Arguments;
use crate::table::Class;

/// A command of this table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant is named after its command")]
pub enum ExtendedVerb {
    Delifeq,
    Dump,
    Eval,
    EvalRo,
    Evalsha,
    EvalshaRo,
    Latency,
    Restore,
    Script,
    Slowlog,
}

/// An entry of [`EXTENDED_COMMANDS`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ExtendedCommand {
    pub(crate) verb: ExtendedVerb,
    /// The name, in lower case.
    pub name: &'static str,
    /// The number of arguments, including the name. A negative number is a minimum.
    pub arity: i64,
}

/// The Redis commands that are not in `annulus_redis::table`.
pub static EXTENDED_COMMANDS: &[ExtendedCommand] = &[
    ExtendedCommand { verb: ExtendedVerb::Delifeq, name: "delifeq", arity: 3 },
    ExtendedCommand { verb: ExtendedVerb::Dump, name: "dump", arity: 2 },
    ExtendedCommand { verb: ExtendedVerb::Eval, name: "eval", arity: -3 },
    ExtendedCommand { verb: ExtendedVerb::EvalRo, name: "eval_ro", arity: -3 },
    ExtendedCommand { verb: ExtendedVerb::Evalsha, name: "evalsha", arity: -3 },
    ExtendedCommand { verb: ExtendedVerb::EvalshaRo, name: "evalsha_ro", arity: -3 },
    ExtendedCommand { verb: ExtendedVerb::Latency, name: "latency", arity: -2 },
    ExtendedCommand { verb: ExtendedVerb::Restore, name: "restore", arity: -4 },
    ExtendedCommand { verb: ExtendedVerb::Script, name: "script", arity: -2 },
    ExtendedCommand { verb: ExtendedVerb::Slowlog, name: "slowlog", arity: -2 },
];

/// Why the number of keys of EVAL is invalid. The text of each error is its reply.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error describes it")]
pub enum KeyCountError {
    #[error("ERR value is not an integer or out of range")]
    NotAnInteger,
    #[error("ERR Number of keys can't be negative")]
    Negative,
    #[error("ERR Number of keys can't be greater than number of args")]
    TooHigh,
}

/// The indices of the keys in `EVAL script count key... argument...`.
pub(crate) fn script_keys(arguments: Arguments<'_>) -> Result<Range<usize>, KeyCountError> {
    let count = parse_integer(arguments.get(2)).ok_or(KeyCountError::NotAnInteger)?;
    match usize::try_from(count) {
        Ok(count) if count <= arguments.from(3).len() => Ok(3..3 + count),
        Ok(_) => Err(KeyCountError::TooHigh),
        Err(_) => Err(KeyCountError::Negative),
    }
}

impl ExtendedVerb {
    /// The verb of a row.
    #[inline]
    pub fn of(command: &ExtendedCommand) -> ExtendedVerb {
        command.verb
    }

    /// The indices of the keys among the arguments.
    pub fn keys(self, arguments: Arguments<'_>) -> Result<Range<usize>, KeyCountError> {
        match self {
            ExtendedVerb::Delifeq | ExtendedVerb::Dump | ExtendedVerb::Restore => Ok(1..2),
            ExtendedVerb::Latency | ExtendedVerb::Script | ExtendedVerb::Slowlog => Ok(0..0),
            ExtendedVerb::Eval
            | ExtendedVerb::EvalRo
            | ExtendedVerb::Evalsha
            | ExtendedVerb::EvalshaRo => script_keys(arguments),
        }
    }
}

impl ExtendedCommand {
    /// What the command accesses. `None` if it runs or manages scripts.
    #[must_use]
    pub fn class(&self) -> Option<Class> {
        match self.verb {
            ExtendedVerb::Delifeq | ExtendedVerb::Restore => Some(Class::Key),
            ExtendedVerb::Dump => Some(Class::Read),
            ExtendedVerb::Latency | ExtendedVerb::Slowlog => Some(Class::Connection),
            ExtendedVerb::Eval
            | ExtendedVerb::EvalRo
            | ExtendedVerb::Evalsha
            | ExtendedVerb::EvalshaRo
            | ExtendedVerb::Script => None,
        }
    }

    /// Whether the command takes so many arguments.
    pub(crate) fn takes(&self, count: usize) -> bool {
        let count = i64::try_from(count).unwrap_or(i64::MAX);
        if self.arity >= 0 { count == self.arity } else { count >= -self.arity }
    }

    /// Appends the entry of COMMAND.
    pub(crate) fn describe(&self, reply: &mut Reply<'_>) {
        let (flags, key): (&[&str], i64) = match self.verb {
            ExtendedVerb::Delifeq | ExtendedVerb::Restore => (&["write"], 1),
            ExtendedVerb::Dump => (&["readonly"], 1),
            ExtendedVerb::Eval | ExtendedVerb::Evalsha => (&["noscript", "movablekeys"], 0),
            ExtendedVerb::EvalRo | ExtendedVerb::EvalshaRo => {
                (&["readonly", "noscript", "movablekeys"], 0)
            }
            ExtendedVerb::Latency | ExtendedVerb::Script | ExtendedVerb::Slowlog => {
                (&["noscript"], 0)
            }
        };
        reply.array(7);
        reply.bulk(self.name.as_bytes());
        reply.integer(self.arity);
        reply.array(flags.len());
        flags.iter().for_each(|flag| reply.simple(flag));
        // The first key, the last key, and the step between keys.
        (0..3).for_each(|_| reply.integer(key));
        reply.array(1);
        reply.simple(match self.verb {
            ExtendedVerb::Delifeq | ExtendedVerb::Restore => "@write",
            ExtendedVerb::Dump => "@read",
            ExtendedVerb::Latency | ExtendedVerb::Slowlog => "@admin",
            _ => "@scripting",
        });
    }
}
