//! The commands of the workload, and their text for a test program.
//!
//! Invariant: keys and values are numbers, so no word but a context needs encoding.

use std::ops::Range;

use annulus_tests::history::{Expect, ValueId};

/// In [`Namespace::Items`], key `k` is item `k % GROUP_SIZE` of group `k / GROUP_SIZE`. Items and bounds have one digit,
/// so they sort like their numbers.
pub(crate) const GROUP_SIZE: u32 = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Namespace {
    /// Linearizable.
    Registers,
    /// Linearizable. Values only grow, by `append`.
    Lists,
    /// Last-write-wins, with a feed. Written only by commands that return versions, which the checkers must compare.
    Lww,
    /// A put that is applied twice appears as two siblings.
    Siblings,
    /// Ordered items with siblings.
    Items,
}

impl Namespace {
    pub(crate) const ALL: [Namespace; 5] =
        [Self::Registers, Self::Lists, Self::Lww, Self::Siblings, Self::Items];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Registers => "registers",
            Self::Lists => "lists",
            Self::Lww => "lww",
            Self::Siblings => "siblings",
            Self::Items => "items",
        }
    }

    pub(crate) fn key_text(self, key: u32) -> String {
        match self {
            Self::Items => format!("{}/{}", key / GROUP_SIZE, key % GROUP_SIZE),
            _ => key.to_string(),
        }
    }
}

/// A context, and the index of the exchange that returned it.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    pub(crate) read: usize,
    pub(crate) text: String,
}

/// Some items of a group.
#[derive(Clone, Debug)]
pub(crate) struct Bounds {
    pub(crate) group: u32,
    pub(crate) items: Range<u32>,
}

impl Bounds {
    pub(crate) fn keys(&self) -> Range<u32> {
        self.group * GROUP_SIZE + self.items.start..self.group * GROUP_SIZE + self.items.end
    }

    fn text(&self) -> String {
        format!("{} from={} to={}", self.group, self.items.start, self.items.end)
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Command {
    Read {
        key: u32,
    },
    /// Without a value, it is `remove`.
    Write {
        key: u32,
        value: Option<ValueId>,
        expect: Expect,
        context: Option<Context>,
    },
    Append {
        key: u32,
        value: ValueId,
    },
    GetMany {
        keys: Vec<u32>,
    },
    PutMany {
        keys: Vec<u32>,
        values: Vec<ValueId>,
    },
    Pipeline {
        key: u32,
        values: Vec<ValueId>,
    },
    Range {
        bounds: Bounds,
        is_reverse: bool,
        limit: usize,
    },
    DeleteRange {
        bounds: Bounds,
    },
    Feed {
        since: Option<String>,
    },
}

impl Command {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Command::Read { .. } => "read",
            Command::Write { value: Some(_), .. } => "write",
            Command::Write { value: None, .. } => "remove",
            Command::Append { .. } => "append",
            Command::GetMany { .. } => "get-many",
            Command::PutMany { .. } => "put-many",
            Command::Pipeline { .. } => "pipeline",
            Command::Range { .. } => "range",
            Command::DeleteRange { .. } => "delete-range",
            Command::Feed { .. } => "feed",
        }
    }

    /// The line, without a tag and a timeout.
    pub(crate) fn text(&self, namespace: Namespace) -> String {
        let key_text = |key: &u32| namespace.key_text(*key);
        let key_list = |keys: &[u32]| keys.iter().map(key_text).collect::<Vec<_>>().join(",");
        let value_list =
            |values: &[ValueId]| values.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
        let mut words = vec![self.name().to_owned()];
        match self {
            Command::Read { key } => words.push(key_text(key)),
            Command::Write { key, value, expect, context } => {
                words.push(key_text(key));
                words.extend(value.map(|it| it.to_string()));
                words.extend(context.as_ref().map(|it| format!("context={}", it.text)));
                match expect {
                    Expect::Always => {}
                    Expect::Absent => words.push("if=absent".to_owned()),
                    Expect::Version(version) => words.push(format!("if={version}")),
                }
            }
            Command::Append { key, value } => words.extend([key_text(key), format!("{value}.")]),
            Command::GetMany { keys } => words.push(key_list(keys)),
            Command::PutMany { keys, values } => words.extend([key_list(keys), value_list(values)]),
            Command::Pipeline { key, values } => words.extend([key_text(key), value_list(values)]),
            Command::Range { bounds, is_reverse, limit } => {
                words.extend([bounds.text(), format!("limit={limit}")]);
                words.extend(is_reverse.then(|| "reverse=1".to_owned()));
            }
            Command::DeleteRange { bounds } => words.push(bounds.text()),
            Command::Feed { since } => words.extend(since.as_ref().map(|it| format!("since={it}"))),
        }
        format!("{} ns={}", words.join(" "), namespace.name())
    }
}
