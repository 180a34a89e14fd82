//! The table of all Redis commands that the node knows. Every name is looked up here.
//!
//! The rows come from `table.rs`, whose released types cannot gain variants, and from `extended.rs`.
//!
//! Invariant: no name has two rows.

use crate::extended::{EXTENDED_COMMANDS, ExtendedCommand};
use crate::reply::Reply;
use crate::request::Arguments;
use crate::table::{self as plain, COMMANDS, Class, Command};

/// A row of the table.
#[derive(Clone, Copy, Debug)]
pub enum TableEntry {
    /// From `table.rs`.
    Plain(&'static Command),
    /// From `extended.rs`.
    Extended(&'static ExtendedCommand),
}

/// The command with this name, in any case.
#[inline]
pub fn find(name: &[u8]) -> Option<TableEntry> {
    plain::find(name)
        .map(TableEntry::Plain)
        .or_else(|| find_extended(name).map(TableEntry::Extended))
}

fn find_extended(name: &[u8]) -> Option<&'static ExtendedCommand> {
    EXTENDED_COMMANDS.iter().find(|command| name.eq_ignore_ascii_case(command.name.as_bytes()))
}

/// All commands, in the order in which COMMAND lists them.
pub fn all() -> impl Iterator<Item = TableEntry> {
    COMMANDS.iter().map(TableEntry::Plain).chain(EXTENDED_COMMANDS.iter().map(TableEntry::Extended))
}

impl TableEntry {
    /// The name, in lower case.
    pub fn name(self) -> &'static str {
        match self {
            TableEntry::Plain(command) => command.name,
            TableEntry::Extended(command) => command.name,
        }
    }

    /// Whether the command accepts this number of arguments, including its name.
    #[inline]
    pub fn takes(self, count: usize) -> bool {
        match self {
            TableEntry::Plain(command) => command.takes(count),
            TableEntry::Extended(command) => command.takes(count),
        }
    }

    /// Whether the command changes data. False for scripts, whose commands are checked when they run.
    pub fn writes(self) -> bool {
        match self {
            TableEntry::Plain(command) => command.writes(),
            TableEntry::Extended(command) => command.class() == Some(Class::Key),
        }
    }

    /// The row, if it comes from `table.rs`.
    pub fn plain(self) -> Option<&'static Command> {
        match self {
            TableEntry::Plain(command) => Some(command),
            TableEntry::Extended(_) => None,
        }
    }

    /// Appends an entry of COMMAND with the seven fields of Redis 6. Redis 7 adds key specifications, which clients
    /// would prefer to the key positions.
    pub fn describe(self, reply: &mut Reply<'_>) {
        let command = match self {
            TableEntry::Plain(command) => command,
            TableEntry::Extended(command) => return command.describe(reply),
        };
        reply.array(7);
        reply.bulk(command.name.as_bytes());
        reply.integer(command.arity);
        reply.array(1);
        reply.simple(if command.writes() { "write" } else { "readonly" });
        reply.integer(command.first);
        reply.integer(command.last);
        reply.integer(command.step);
        reply.array(1);
        reply.simple(match command.class {
            Class::Connection => "@connection",
            _ if command.writes() => "@write",
            _ => "@read",
        });
    }

    /// The indices of the keys among these arguments.
    pub fn keys(self, arguments: Arguments<'_>) -> impl Iterator<Item = usize> + use<> {
        let (plain, extended) = match self {
            TableEntry::Plain(command) => (Some(command.keys(arguments.len())), 0..0),
            TableEntry::Extended(command) => {
                (None, command.verb.keys(arguments).unwrap_or_default())
            }
        };
        plain.into_iter().flatten().chain(extended)
    }

    /// Appends the reply of COMMAND GETKEYS for these arguments. Returns false if the command never has keys.
    pub fn list_keys(self, arguments: Arguments<'_>, reply: &mut Reply<'_>) -> bool {
        if self.plain().is_some_and(|command| command.first == 0) {
            return false;
        }
        reply.array(self.keys(arguments).count());
        self.keys(arguments).for_each(|at| reply.bulk(arguments.get(at)));
        true
    }
}

/// Whether the command with this name, which writes, may add stored bytes.
pub fn may_grow(name: &str) -> bool {
    !matches!(
        name,
        "del"
            | "delifeq"
            | "expire"
            | "expireat"
            | "flushall"
            | "flushdb"
            | "getdel"
            | "getex"
            | "hdel"
            | "persist"
            | "pexpire"
            | "pexpireat"
            | "rename"
            | "renamenx"
            | "unlink"
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_command_is_found_under_its_own_name() {
        let mut names = BTreeSet::new();
        for name in all().map(TableEntry::name) {
            assert!(names.insert(name), "{name} has two rows");
            assert_eq!(find(name.to_uppercase().as_bytes()).map(TableEntry::name), Some(name));
        }
    }
}
