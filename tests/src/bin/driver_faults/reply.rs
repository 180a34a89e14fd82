//! Exchanges with test programs, and the meaning of each result for the keys of its command.
//!
//! Invariant: an entry claims no more than its result. An exchange without a result counts as `perhaps`. A version that
//! the result does not contain is zero.

use std::fmt;

use annulus_engine::model::Timestamp;
use annulus_net::wire::fields::Version;
use annulus_tests::history::{Answer, Call, Expect, Reading, Receipt, Seen, ValueId};

use crate::command::{Bounds, Command, GROUP_SIZE, Namespace};

/// Results contain no counts of replicas, but a success in these namespaces requires this many.
const QUORUM: u8 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    ConditionFalse,
    NotStarted,
    Perhaps,
    Refused,
}

impl Failure {
    pub(crate) const ALL: [Failure; 4] =
        [Self::ConditionFalse, Self::NotStarted, Self::Perhaps, Self::Refused];

    fn parse(word: &str) -> Option<Failure> {
        match word {
            "condition-false" => Some(Self::ConditionFalse),
            "not-started" => Some(Self::NotStarted),
            "perhaps" => Some(Self::Perhaps),
            "refused" => Some(Self::Refused),
            _ => None,
        }
    }

    fn answer(self) -> Answer {
        match self {
            Self::ConditionFalse => Answer::ConditionFalse,
            Self::NotStarted | Self::Refused => Answer::NotStarted,
            Self::Perhaps => Answer::Perhaps,
        }
    }
}

/// What a command did with one key. In `call`, `after` is the index of an exchange.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) key: u32,
    pub(crate) call: Call,
    pub(crate) answer: Answer,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Reply {
    /// The error of the command, or of one of its entries.
    pub(crate) failure: Option<Failure>,
    /// For the feed, each record with a value is a read that need not be current.
    pub(crate) entries: Vec<Entry>,
    /// Of `read`.
    pub(crate) context: String,
    /// The value of a key in [`Namespace::Lists`].
    pub(crate) list: Vec<ValueId>,
    /// Of `feed`: the text and its timestamp.
    pub(crate) cursor: Option<(String, Timestamp)>,
    /// Of `feed`: the keys and versions of its deletes.
    pub(crate) tombstones: Vec<(u32, Version)>,
}

/// A command, and its result once that has arrived.
#[derive(Clone, Debug)]
pub(crate) struct Exchange {
    pub(crate) driver: usize,
    pub(crate) namespace: Namespace,
    pub(crate) command: Command,
    pub(crate) timeout_ms: Option<u64>,
    pub(crate) sent_ns: u64,
    /// The greatest time while there is no result.
    pub(crate) replied_ns: u64,
    pub(crate) reply: Reply,
    result: String,
}

impl Exchange {
    pub(crate) fn new(driver: usize, namespace: Namespace, command: Command, sent_ns: u64) -> Self {
        let reply = failed(&command, Failure::Perhaps);
        let (timeout_ms, replied_ns, result) = (None, u64::MAX, "no result".to_owned());
        Exchange { driver, namespace, command, timeout_ms, sent_ns, replied_ns, reply, result }
    }

    /// Records the result, and returns whether the command can have it.
    #[must_use]
    pub(crate) fn finish(&mut self, result: &str, replied_ns: u64) -> bool {
        result.clone_into(&mut self.result);
        let Some(reply) = self.parse(result) else { return false };
        (self.reply, self.replied_ns) = (reply, replied_ns);
        true
    }

    pub(crate) fn is_answered(&self) -> bool {
        self.replied_ns < u64::MAX
    }

    /// Whether the cluster has executed the whole command.
    pub(crate) fn is_success(&self) -> bool {
        let is_write = matches!(self.command, Command::Write { .. });
        self.reply.failure.is_none_or(|it| it == Failure::ConditionFalse && is_write)
    }

    /// The line of the command, without its tag.
    pub(crate) fn line(&self) -> String {
        let timeout = self.timeout_ms.map(|it| format!(" timeout={it}")).unwrap_or_default();
        self.command.text(self.namespace) + &timeout
    }

    fn parse(&self, result: &str) -> Option<Reply> {
        let reply = match Failure::parse(result) {
            Some(failure) => failed(&self.command, failure),
            None => self.parse_success(&result.split(' ').collect::<Vec<_>>())?,
        };
        let is_conditional = match self.command {
            Command::Write { expect, .. } => expect != Expect::Always,
            Command::Append { .. } => true,
            _ => false,
        };
        (is_conditional || reply.failure != Some(Failure::ConditionFalse)).then_some(reply)
    }

    fn parse_success(&self, words: &[&str]) -> Option<Reply> {
        let mut reply = Reply::default();
        let answers = match (&self.command, words) {
            (Command::Read { .. }, ["ok", context, values @ ..]) => {
                (*context).clone_into(&mut reply.context);
                match (self.namespace, values) {
                    (Namespace::Lists, [value]) => {
                        reply.list = parse_list(value.split_once(',')?.0)?;
                        vec![quorum_read(Vec::new())]
                    }
                    (Namespace::Lists | Namespace::Registers | Namespace::Lww, [_, _, ..]) => {
                        return None;
                    }
                    _ => {
                        let values = values.iter().map(|word| parse_sibling(word));
                        vec![quorum_read(values.collect::<Option<_>>()?)]
                    }
                }
            }
            (Command::Write { .. }, ["ok", version, _]) => vec![written(version.parse().ok()?)],
            (Command::Append { value, .. }, ["value", list]) => {
                reply.list = parse_list(list).filter(|it| it.last() == Some(value))?;
                vec![written(Version::default())]
            }
            (
                Command::GetMany { .. } | Command::PutMany { .. } | Command::Pipeline { .. },
                ["ok", entries @ ..],
            ) => {
                reply.failure = entries.iter().find_map(|word| Failure::parse(word));
                entries.iter().map(|word| self.parse_entry(word)).collect::<Option<_>>()?
            }
            (Command::Range { bounds, is_reverse, limit }, ["ok", items @ ..]) => {
                let mut keys: Vec<u32> = bounds.keys().collect();
                if *is_reverse {
                    keys.reverse();
                }
                return Some(Reply { entries: parse_range(&keys, *limit, items)?, ..reply });
            }
            (Command::DeleteRange { bounds }, ["ok", count]) => {
                count.parse().ok().filter(|count: &usize| *count <= bounds.items.len())?;
                vec![written(Version::default()); bounds.items.len()]
            }
            (Command::Feed { .. }, ["ok", cursor, records @ ..]) => {
                return parse_feed(cursor, records);
            }
            _ => return None,
        };
        let calls = calls(&self.command);
        let is_complete = calls.len() == answers.len();
        let entries = calls.into_iter().zip(answers);
        reply.entries = entries.map(|((key, call), answer)| Entry { key, call, answer }).collect();
        is_complete.then_some(reply)
    }

    fn parse_entry(&self, word: &str) -> Option<Answer> {
        if let Some(failure) = Failure::parse(word) {
            return Some(failure.answer());
        }
        match (&self.command, word) {
            (Command::GetMany { .. }, "absent") => Some(quorum_read(Vec::new())),
            (Command::GetMany { .. }, _) => {
                Some(quorum_read(vec![seen(word.strip_prefix("value,")?, Version::default())?]))
            }
            (_, "ok") => Some(written(Version::default())),
            _ => None,
        }
    }
}

impl fmt::Display for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let end = self.is_answered().then_some(self.replied_ns / 1000);
        let end = end.map(|it| it.to_string()).unwrap_or_default();
        write!(f, "{}..{end} us: {} -> {:.400}", self.sent_ns / 1000, self.line(), self.result)
    }
}

/// The keys of a command, each with its call.
fn calls(command: &Command) -> Vec<(u32, Call)> {
    let each = |bounds: &Bounds, call| bounds.keys().map(|key| (key, call)).collect();
    match command {
        Command::Read { key } => vec![(*key, Call::Get)],
        Command::Write { key, value, expect, context } => {
            let (after, expect) = (context.as_ref().map(|it| it.read), *expect);
            let put = value.map(|value| Call::Put { value, ttl_ms: 0, after, expect });
            vec![(*key, put.unwrap_or(Call::Delete { after, expect }))]
        }
        Command::Append { key, value } => vec![(*key, Call::put(*value))],
        Command::GetMany { keys } => keys.iter().map(|key| (*key, Call::Get)).collect(),
        Command::PutMany { keys, values } => {
            keys.iter().zip(values).map(|(key, value)| (*key, Call::put(*value))).collect()
        }
        Command::Pipeline { key, values } => {
            values.iter().map(|value| (*key, Call::put(*value))).collect()
        }
        Command::Range { bounds, .. } => each(bounds, Call::Get),
        Command::DeleteRange { bounds } => {
            each(bounds, Call::Delete { after: None, expect: Expect::Always })
        }
        Command::Feed { .. } => Vec::new(),
    }
}

fn failed(command: &Command, failure: Failure) -> Reply {
    let answer = match command {
        // The error does not apply to the items that were deleted before it.
        Command::DeleteRange { .. } => Answer::Perhaps,
        _ => failure.answer(),
    };
    let entry = |(key, call)| Entry { key, call, answer: answer.clone() };
    let entries = calls(command).into_iter().map(entry).collect();
    Reply { failure: Some(failure), entries, ..Reply::default() }
}

fn quorum_read(values: Vec<Seen>) -> Answer {
    Answer::Values(Reading { values, answers: QUORUM, primaries: QUORUM, ..Reading::default() })
}

fn written(version: Version) -> Answer {
    Answer::Written(Receipt { version, acks: QUORUM, primary: QUORUM, durable: QUORUM })
}

fn seen(value: &str, version: Version) -> Option<Seen> {
    Some(Seen { version, value: value.parse().ok()?, expiry_ms: 0 })
}

/// The workload sets no TTLs.
fn parse_sibling(word: &str) -> Option<Seen> {
    let (value, version) = word.strip_suffix(",0")?.split_once(',')?;
    seen(value, version.parse().ok()?)
}

fn parse_list(text: &str) -> Option<Vec<ValueId>> {
    text.strip_suffix('.')?.split('.').map(|value| value.parse().ok()).collect()
}

/// A read of each key up to the limit. `None` if the items are out of order, out of bounds or too many.
fn parse_range(keys: &[u32], limit: usize, words: &[&str]) -> Option<Vec<Entry>> {
    let (mut words, mut entries, mut item_count) = (words.iter().peekable(), Vec::new(), 0);
    for &key in keys {
        if item_count == limit {
            break;
        }
        let (prefix, mut values) = (format!("{},", key % GROUP_SIZE), Vec::new());
        while let Some(word) = words.next_if(|word| word.starts_with(&prefix)) {
            values.push(seen(&word[prefix.len()..], Version::default())?);
        }
        item_count += usize::from(!values.is_empty());
        entries.push(Entry { key, call: Call::Get, answer: quorum_read(values) });
    }
    words.next().is_none().then_some(entries)
}

fn parse_feed(cursor: &str, records: &[&str]) -> Option<Reply> {
    let timestamp = Timestamp(u64::from_str_radix(cursor.split_once('-')?.0, 16).ok()?);
    let mut reply = Reply { cursor: Some((cursor.to_owned(), timestamp)), ..Reply::default() };
    for record in records {
        let mut parts = record.splitn(3, ',');
        let (key, version) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        match parts.next() {
            Some(value) => {
                let reading = Reading { values: vec![seen(value, version)?], ..Reading::default() };
                reply.entries.push(Entry { key, call: Call::Get, answer: Answer::Values(reading) });
            }
            None => reply.tombstones.push((key, version)),
        }
    }
    Some(reply)
}
