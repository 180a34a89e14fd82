//! A change: the commands that are applied to one key as a unit. Counters, APPEND, EXPIRE, hash commands and
//! transactions on one key are all changes.
//!
//! A change that writes is executed by the queue of its key (`queue.rs`). One that only reads is applied to the
//! result of a read by its own connection.
//!
//! Invariant: [`Change::apply`] has no effect besides the entry and the reply, so a change can be applied again to a
//! newer value. A transaction in which Annulus aborts or refuses a script leaves the entry as it was.

use annulus_engine::disk::Disk;
use annulus_engine::model::{NamespaceId, Timestamp};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::codec::size_u32;
use annulus_net::wire::fields::{Ttl, Version};
use annulus_net::wire::response::{ReadInfo, ValueRef};
use annulus_redis::change::{Call, Data, Entry};
use annulus_redis::expiry::to_unix_ms;
use annulus_redis::internal::script::{self, Ending};
use annulus_redis::internal::started_ttl::{StartedTtl, before_named_time};
use annulus_redis::reply::Reply;
use annulus_redis::request::{Arguments, OwnedArguments};
use annulus_redis::table::{COMMANDS, Verb};

use crate::context::Context;
use crate::redis::changes::key_command::{KeyCommand, plain_set};
use crate::redis::changes::watch;
use crate::redis::input;

/// Most bytes of one reply, which is held in memory as a whole.
pub(crate) const REPLY_BYTES_MAX: usize = 32 << 20;
/// Most pipelined commands that are combined in one change.
const COMBINED_MAX: usize = 256;
/// With [`Framing::Sized`], this takes the place of the first size if the rest is an error for the whole transaction.
pub(crate) const DISCARDED: [u8; 4] = [0xff; 4];

/// What commands need besides their key.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplyContext {
    /// In milliseconds since 2024-01-01.
    pub(crate) now_ms: u64,
    /// Set if the clocks of a majority end the key's TTL: a time that they have certainly passed.
    pub(crate) horizon_ms: Option<u64>,
    pub(crate) random: u64,
    pub(crate) size_max: usize,
}

impl ReplyContext {
    pub(crate) fn of<D: Disk, R: Runtime>(cx: &Context<D, R>) -> ReplyContext {
        ReplyContext {
            now_ms: cx.wall.as_millis(),
            horizon_ms: None,
            random: cx.now.0 ^ cx.wall.0.rotate_left(32),
            size_max: cx.server_info.welcome.limits.value_size_max as usize,
        }
    }

    /// The same for a linearizable key whose value was found live, or is absent. The time stays before the value's
    /// expiry, which only this node's clock may have reached.
    pub(crate) fn of_linearizable<D: Disk, R: Runtime>(
        cx: &Context<D, R>,
        entry: &Entry,
    ) -> ReplyContext {
        let own = ReplyContext::of(cx);
        let horizon_ms =
            (!cx.network.topology.is_alone()).then(|| cx.expiry_horizon.time().as_millis());
        ReplyContext { now_ms: own.now_ms.min(entry.expiry_ms.wrapping_sub(1)), horizon_ms, ..own }
    }

    /// Whether the value has expired by this node's clock. Its write must then end the batch.
    pub(crate) fn has_expired(self, entry: &Entry) -> bool {
        (1..=self.now_ms).contains(&entry.expiry_ms)
    }
}

/// A write that does not depend on the old value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlindSet<'a> {
    pub(crate) namespace: NamespaceId,
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    /// Never [`Ttl::Never`].
    pub(crate) ttl: Ttl,
}

/// How the replies of a change's commands are joined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Framing {
    /// One after the other.
    #[default]
    Plain = 0,
    /// As the reply to EXEC.
    Transaction = 1,
    /// Each after its size in 4 bytes, for a transaction that has other commands between them. There are none if a
    /// watched key has changed.
    Sized = 2,
}

/// A sequence of commands on one key that is applied as a unit.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub(crate) namespace: NamespaceId,
    pub(crate) key: Vec<u8>,
    pub(crate) commands: Vec<(KeyCommand, OwnedArguments)>,
    pub(crate) framing: Framing,
    pub(crate) is_resp3: bool,
    /// Whether it is a [`BlindSet`].
    pub(crate) is_blind: bool,
    /// Whether its replies are followed by 4 bytes: how much more the value has grown than the arguments account for.
    /// The client's node charges that to the byte rate of the database.
    pub(crate) is_metered: bool,
    /// Whether it returns to its connection after a conflict, to be sent to the key's first replica.
    pub(crate) yields: bool,
    /// The state of the key when the client began to watch it: see `watch.rs`.
    pub(crate) watched: Option<Version>,
}

impl Change {
    /// The name of its first command.
    #[inline]
    pub(crate) fn command_name(&self) -> &'static str {
        match self.commands.first() {
            Some((KeyCommand::Plain(verb), _)) => {
                annulus_redis::table::COMMANDS[*verb as usize].name
            }
            Some((KeyCommand::Delifeq, _)) => "delifeq",
            Some((KeyCommand::Dump, _)) => "dump",
            Some((KeyCommand::Restore, _)) => "restore",
            Some((KeyCommand::Hold { .. }, _)) => "rename",
            Some((KeyCommand::Script(_), _)) => "eval",
            None => "exec",
        }
    }

    /// The probable size of the replies of a change that only reads a value of this size.
    pub(crate) fn expected_reply_size(&self, value_size: usize) -> usize {
        let size = value_size.saturating_mul(self.commands.len()).min(REPLY_BYTES_MAX);
        // The reply of a script does not depend on the size of the value.
        if self.has_script() { size.max(input::SHORT + 1) } else { size }
    }

    /// Whether it is one command that sets or deletes the whole key, so that it rarely meets a conflict.
    pub(crate) fn replaces_value(&self) -> bool {
        matches!(
            self.commands[..],
            [(KeyCommand::Plain(Verb::Set | Verb::Setnx | Verb::Del | Verb::Unlink), _)]
        ) && self.watched.is_none()
    }

    /// Whether it writes, and does not begin by overwriting the key. The count that DEL returns needs no condition.
    pub(crate) fn needs_condition(&self, moment: ReplyContext) -> bool {
        let overwrites = |(command, arguments): &(KeyCommand, OwnedArguments)| {
            let arguments = arguments.as_ref();
            let fits = |at: usize| arguments.get(at).len() <= moment.size_max;
            match command {
                KeyCommand::Plain(Verb::Del | Verb::Unlink) => true,
                KeyCommand::Plain(Verb::Mset) => {
                    !arguments.len().is_multiple_of(2) && fits(arguments.len() - 1)
                }
                KeyCommand::Plain(verb) => plain_set(*verb, arguments, moment.now_ms)
                    .is_some_and(|(options, at)| !options.if_absent && fits(at)),
                KeyCommand::Restore => {
                    self.commands.len() == 1
                        && arguments.from(4).iter().any(|it| it.eq_ignore_ascii_case(b"replace"))
                }
                _ => false,
            }
        };
        self.watched.is_some()
            || (self.writes() && !self.is_blind && !overwrites(&self.commands[0]))
    }

    /// A change without commands.
    pub(crate) fn new(namespace: NamespaceId, key: &[u8], is_resp3: bool) -> Change {
        Change {
            namespace,
            key: key.to_vec(),
            commands: Vec::new(),
            framing: Framing::Plain,
            is_resp3,
            is_blind: false,
            is_metered: false,
            yields: false,
            watched: None,
        }
    }

    pub(crate) fn with(
        mut self,
        command: impl Into<KeyCommand>,
        arguments: OwnedArguments,
    ) -> Change {
        self.commands.push((command.into(), arguments));
        self
    }

    pub(crate) fn set(set: BlindSet<'_>) -> Change {
        let mut arguments = OwnedArguments::default();
        [&b"SET"[..], set.key, set.value].iter().for_each(|argument| arguments.push(argument));
        let option = match set.ttl {
            Ttl::At(expiry_ms) => Some(("PXAT", to_unix_ms(expiry_ms).to_string())),
            Ttl::Millis(ttl_ms) => Some(("PX", ttl_ms.to_string())),
            Ttl::Default | Ttl::Never => None,
        };
        if let Some((name, time)) = option {
            arguments.push(name.as_bytes());
            arguments.push(time.as_bytes());
        }
        let change = Change::new(set.namespace, set.key, false).with(Verb::Set, arguments);
        Change { is_blind: true, ..change }
    }

    pub(crate) fn writes(&self) -> bool {
        self.commands.iter().any(|(command, _)| command.writes())
    }

    pub(crate) fn has_script(&self) -> bool {
        self.first_script().is_some()
    }

    /// The text of its first script.
    pub(crate) fn first_script(&self) -> Option<&[u8]> {
        let script = self.commands.iter().find(|it| matches!(it.0, KeyCommand::Script(_)));
        script.map(|(_, arguments)| arguments.as_ref().get(1))
    }

    /// Whether it is a transaction that a script can end after other commands have changed the value.
    pub(crate) fn may_be_discarded(&self) -> bool {
        self.framing != Framing::Plain && self.has_script() && self.writes()
    }

    /// Whether it can add many more bytes to the value than its arguments have.
    pub(crate) fn may_generate_bytes(&self) -> bool {
        self.commands.iter().any(|(command, _)| {
            matches!(
                command,
                KeyCommand::Script(_)
                    | KeyCommand::Restore
                    | KeyCommand::Plain(Verb::Setbit | Verb::Setrange)
            )
        })
    }

    /// Bytes of its key and arguments.
    pub(crate) fn size(&self) -> usize {
        self.key.len() + self.commands.iter().map(|(_, it)| it.size()).sum::<usize>()
    }

    /// Whether it needs the value, and not only whether there is one and when it expires.
    pub(crate) fn needs_value(&self) -> bool {
        !self.commands.iter().all(|(command, _)| {
            let Some(verb) = command.verb() else { return false };
            matches!(
                verb,
                Verb::Del
                    | Verb::Unlink
                    | Verb::Exists
                    | Verb::Touch
                    | Verb::Ttl
                    | Verb::Pttl
                    | Verb::Expiretime
                    | Verb::Pexpiretime
            )
        })
    }

    /// Whether the next change of the same connection can be made a part of this one.
    pub(crate) fn can_combine(&self, next: &Change) -> bool {
        let is_simple = |it: &Change| {
            it.framing == Framing::Plain
                && it.commands.iter().all(|it| it.0.verb().is_some_and(has_short_reply))
        };
        (self.namespace, &self.key) == (next.namespace, &next.key)
            && self.commands.len() < COMBINED_MAX
            && is_simple(self)
            && is_simple(next)
    }

    /// Applies the commands and appends their replies to `out`. `version` is the [`version_of`] the read that
    /// `entry` comes from. `default_ttl_ms` is that of the namespace, 0 for none.
    pub(crate) fn apply(
        &self,
        entry: &mut Entry,
        version: Version,
        moment: ReplyContext,
        default_ttl_ms: u64,
        out: &mut Vec<u8>,
    ) -> StartedTtl {
        let before = self.is_metered.then(|| content_size(entry));
        let started = self.apply_commands(entry, version, moment, default_ttl_ms, out);
        if let Some(before) = before {
            let generated = content_size(entry).saturating_sub(before + self.argument_bytes());
            out.extend_from_slice(&size_u32(generated).to_le_bytes());
        }
        started
    }

    /// Bytes of the arguments without the texts of scripts, for which a client may send short digests.
    fn argument_bytes(&self) -> usize {
        let arguments = self.commands.iter().flat_map(|(_, it)| it.as_ref().from(1).iter());
        let texts = self.commands.iter().filter(|it| matches!(it.0, KeyCommand::Script(_)));
        let text_bytes: usize = texts.map(|(_, it)| it.as_ref().get(1).len()).sum();
        arguments.map(<[u8]>::len).sum::<usize>() - text_bytes
    }

    fn apply_commands(
        &self,
        entry: &mut Entry,
        version: Version,
        moment: ReplyContext,
        default_ttl_ms: u64,
        out: &mut Vec<u8>,
    ) -> StartedTtl {
        let mut started = StartedTtl::default();
        let (begin, reply) = (out.len(), &mut Reply { out, is_resp3: self.is_resp3 });
        if self.watched.is_some_and(|watched| entry.is_changed || !watch::holds(watched, version)) {
            if self.framing != Framing::Sized {
                reply.null_array();
            }
            return started;
        }
        if self.framing == Framing::Transaction {
            reply.array(self.commands.len());
        }
        let ReplyContext { mut now_ms, horizon_ms, random, size_max } = moment;
        let before = self.may_be_discarded().then(|| entry.clone());
        for (count, (command, arguments)) in (1..).zip(&self.commands) {
            let arguments = arguments.as_ref();
            if let Some(horizon_ms) = horizon_ms.filter(|_| count == self.commands.len()) {
                now_ms = before_named_time(arguments, horizon_ms, now_ms);
            }
            if self.framing == Framing::Sized {
                reply.out.extend_from_slice(&[0; 4]);
            }
            let (start, mut repeats) = (reply.out.len(), 1);
            // Outside of a transaction, each key of MGET is a change of its own.
            if command.verb() == Some(Verb::Mget) && self.framing != Framing::Plain {
                repeats = arguments.len() - 1;
                reply.array(repeats);
            }
            for _ in 0..repeats {
                let call = Call { arguments, now_ms, chance: random, size_max, reply };
                let ending = command.apply(entry, call, &mut started);
                if ending != Ending::Completed
                    && let Some(unchanged) = before
                {
                    *entry = unchanged;
                    let error = discarded(ending, &reply.out[start..]);
                    reply.out.truncate(begin);
                    if self.framing == Framing::Sized {
                        reply.out.extend_from_slice(&DISCARDED);
                    }
                    reply.error(&error);
                    return StartedTtl::default();
                }
                if reply.out.len() - begin > REPLY_BYTES_MAX {
                    reply.out.truncate(start);
                    reply.error("ERR the command was executed, but the reply would exceed 32 MiB");
                    break;
                }
            }
            if std::mem::take(&mut entry.has_default_expiry) && default_ttl_ms > 0 {
                entry.expiry_ms = now_ms + default_ttl_ms;
                started.note_default(entry.expiry_ms);
            }
            if self.framing == Framing::Sized {
                let size = size_u32(reply.out.len() - start);
                reply.out[start - 4..start].copy_from_slice(&size.to_le_bytes());
            }
        }
        started
    }
}

/// Bytes of the string, or of the fields and values of the hash.
fn content_size(entry: &Entry) -> usize {
    match &entry.data {
        Data::Absent => 0,
        Data::Text(text) => text.len(),
        Data::Hash(hash) => hash.iter().map(|(field, value)| field.len() + value.len()).sum(),
    }
}

/// The reply to EXEC after one of its scripts has ended like this, with this error.
fn discarded(ending: Ending, error: &[u8]) -> String {
    let reason = if ending == Ending::NotStarted {
        let steps = script::ITERATION_STEPS_MAX;
        format!("its scripts exceed {steps} steps in total; split it into smaller transactions")
    } else {
        String::from_utf8_lossy(error).trim_start_matches("-ERR ").trim_end().to_owned()
    };
    format!("EXECABORT Transaction discarded because of: {reason}")
}

/// Whether the reply to a command may be as long as a value.
pub(crate) fn returns_data(verb: Verb, arguments: Arguments<'_>) -> bool {
    match verb {
        Verb::Getdel | Verb::Getex | Verb::Getset => true,
        Verb::Set => arguments.from(3).iter().any(|option| option.eq_ignore_ascii_case(b"get")),
        _ => !COMMANDS[verb as usize].writes(),
    }
}

/// Whether a command writes and replies with a number or a status.
fn has_short_reply(verb: Verb) -> bool {
    matches!(
        verb,
        Verb::Append
            | Verb::Decr
            | Verb::Decrby
            | Verb::Expire
            | Verb::Expireat
            | Verb::Hincrby
            | Verb::Hincrbyfloat
            | Verb::Hmset
            | Verb::Hset
            | Verb::Hsetnx
            | Verb::Incr
            | Verb::Incrby
            | Verb::Incrbyfloat
            | Verb::Persist
            | Verb::Pexpire
            | Verb::Pexpireat
            | Verb::Setbit
            | Verb::Setrange
    )
}

/// Identifies the state of a key that a read has found. An absent key has the timestamp of its deletion or of its
/// expired value, or a later one if that may have been purged. The read must request a context.
pub(crate) fn version_of(info: &ReadInfo<'_>, values: &[ValueRef<'_>]) -> Version {
    if let Some(value) = values.first() {
        return value.version;
    }
    // The timestamp follows the format and the epoch of the context.
    let bytes = info.context.get(2..).and_then(<[u8]>::first_chunk::<8>);
    let timestamp = Timestamp(bytes.map_or(0, |bytes| u64::from_le_bytes(*bytes)));
    Version { timestamp, ..Version::default() }
}

/// The value that a read has found.
pub(crate) fn entry_of(values: &[ValueRef<'_>]) -> Entry {
    let stored = |found: &ValueRef<'_>| Entry::stored(found.value.to_vec(), found.expiry_ms);
    values.first().map(stored).unwrap_or_default()
}

/// A change, as its connection knows it.
#[derive(Debug)]
pub(crate) struct ChangeStep {
    /// `None` once a queue of this node has it.
    pub(crate) change: Option<Change>,
    pub(crate) writes: bool,
    pub(crate) returns_data: bool,
    /// Number of replies that the client waits for.
    pub(crate) replies: usize,
    /// It writes a value that depends on the old one, or it was held behind such a change. See `route.rs`.
    pub(crate) needs_first_replica: bool,
    /// It was sent to the queue of another node.
    pub(crate) is_forwarded: bool,
    /// See [`Change::is_metered`].
    pub(crate) is_metered: bool,
    /// With [`Framing::Sized`]: the commands of the transaction, and `None` for each one that is in the change.
    pub(crate) transaction: Vec<Option<OwnedArguments>>,
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::Token;
    use annulus_engine::model::causality::ContextSecret;
    use annulus_engine::model::context::version_context;

    use super::*;

    #[test]
    fn absent_key_has_the_timestamp_of_its_context() {
        let deleted = Timestamp(0x0102_0304_0506_0708);
        let context = &version_context(ContextSecret([1, 2]), NamespaceId(8), Token(9), deleted);
        let info = ReadInfo { context, ..ReadInfo::default() };
        assert_eq!(version_of(&info, &[]).timestamp, deleted);
    }
}
