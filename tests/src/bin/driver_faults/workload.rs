//! Chooses the commands of all callers.
//!
//! Invariant: no value is written twice. The callers share a few keys of each namespace, and these change as the run
//! goes on. Calls therefore conflict, and each key's history stays short enough for the checkers.

use annulus_engine::model::rng::Rng;
use annulus_tests::history::{Answer, Expect, ValueId};

use crate::command::{Bounds, Command, Context, GROUP_SIZE, Namespace};
use crate::reply::Exchange;

/// The names of the commands that [`Workload::next`] returns.
pub(crate) const COMMAND_NAMES: [&str; 9] = [
    "read",
    "write",
    "remove",
    "append",
    "get-many",
    "put-many",
    "pipeline",
    "range",
    "delete-range",
];

/// Keys of a namespace that are in use at a time.
const WINDOW_SIZE: u32 = 4;
/// After this many commands, a new key replaces the oldest one of the window.
const COMMANDS_PER_KEY: u32 = 150;

pub(crate) struct Workload {
    rng: Rng,
    command_count: u32,
    last_value: ValueId,
}

impl Workload {
    pub(crate) fn new(rng: Rng) -> Workload {
        Workload { rng, command_count: 0, last_value: 0 }
    }

    /// The next command of a caller, given the caller's previous exchange and its index.
    pub(crate) fn next(&mut self, previous: Option<(usize, &Exchange)>) -> (Namespace, Command) {
        use Namespace::{Items, Lists, Lww, Registers, Siblings};
        self.command_count += 1;
        if let Some((index, read)) = previous
            && let Some(write) = self.write_after(index, read)
        {
            return (read.namespace, write);
        }
        match self.rng.below(24) {
            0..=7 => {
                let namespace =
                    self.one_of(&[Registers, Registers, Lists, Lww, Siblings, Siblings, Items]);
                (namespace, Command::Read { key: self.key_to_read(namespace) })
            }
            8..=10 => {
                let namespace = self.one_of(&[Registers, Lww, Lww, Lww, Siblings, Items]);
                let (key, value) = (self.key(namespace), self.value_or_delete(8));
                (namespace, Command::Write { key, value, expect: Expect::Always, context: None })
            }
            11..=12 => (Lists, Command::Append { key: self.key(Lists), value: self.value() }),
            13..=14 => {
                let namespace = self.one_of(&[Registers, Lww]);
                let keys = (0..4).map(|_| self.key_to_read(namespace)).collect();
                (namespace, Command::GetMany { keys })
            }
            15..=16 => {
                let namespace = self.one_of(&[Registers, Siblings, Items, Items]);
                let (keys, values) = (0..3).map(|_| (self.key(namespace), self.value())).unzip();
                (namespace, Command::PutMany { keys, values })
            }
            17 => {
                let values = (0..3).map(|_| self.value()).collect();
                (Registers, Command::Pipeline { key: self.key(Registers), values })
            }
            18 => {
                let (key, is_reverse) = (self.key_to_read(Items), self.rng.one_in(2));
                let limit = 1 + self.rng.index(GROUP_SIZE as usize);
                (Items, Command::Range { bounds: self.bounds_around(key), is_reverse, limit })
            }
            // Locks: most of these conditions are false, and become true while a hedged attempt is still in flight.
            19..=22 => {
                let (key, value) = (self.key(Registers), self.value_or_delete(2));
                let expect = if value.is_some() { Expect::Absent } else { Expect::Always };
                (Registers, Command::Write { key, value, expect, context: None })
            }
            _ => {
                let key = self.key(Items);
                (Items, Command::DeleteRange { bounds: self.bounds_around(key) })
            }
        }
    }

    /// Usually follows a read with a write that depends on its result.
    fn write_after(&mut self, index: usize, read: &Exchange) -> Option<Command> {
        let Command::Read { key } = read.command else { return None };
        let Answer::Values(reading) = &read.reply.entries[0].answer else { return None };
        let (expect, context) = match read.namespace {
            _ if self.rng.one_in(4) => return None,
            Namespace::Lists => return None,
            Namespace::Registers => {
                (reading.winner().map_or(Expect::Absent, |it| Expect::Version(it.version)), None)
            }
            _ => (Expect::Always, Some(Context { read: index, text: read.reply.context.clone() })),
        };
        let value = match expect {
            Expect::Absent => Some(self.value()),
            _ => self.value_or_delete(4),
        };
        Some(Command::Write { key, value, expect, context })
    }

    fn key(&mut self, namespace: Namespace) -> u32 {
        let (first, count) = self.window(namespace);
        first + self.below(count)
    }

    /// Sometimes a key that was written before earlier faults.
    fn key_to_read(&mut self, namespace: Namespace) -> u32 {
        let (first, count) = self.window(namespace);
        if self.rng.one_in(6) { self.below(first + count) } else { first + self.below(count) }
    }

    /// The first key in use, and the number of keys.
    fn window(&self, namespace: Namespace) -> (u32, u32) {
        let first = self.command_count / COMMANDS_PER_KEY;
        match namespace {
            Namespace::Items => (first / 2 * GROUP_SIZE, 2 * GROUP_SIZE),
            // Each node should be the first replica of a key, for the goal of writing through every node.
            Namespace::Lww => (first, 3 * WINDOW_SIZE),
            _ => (first, WINDOW_SIZE),
        }
    }

    fn bounds_around(&mut self, key: u32) -> Bounds {
        let item = key % GROUP_SIZE;
        let items = self.below(item + 1)..item + 1 + self.below(GROUP_SIZE - item);
        Bounds { group: key / GROUP_SIZE, items }
    }

    fn value(&mut self) -> ValueId {
        self.last_value += 1;
        self.last_value
    }

    fn value_or_delete(&mut self, delete_one_in: u64) -> Option<ValueId> {
        (!self.rng.one_in(delete_one_in)).then(|| self.value())
    }

    fn below(&mut self, bound: u32) -> u32 {
        u32::try_from(self.rng.below(bound.into())).expect("it is below a u32")
    }

    fn one_of(&mut self, namespaces: &[Namespace]) -> Namespace {
        namespaces[self.rng.index(namespaces.len())]
    }
}
