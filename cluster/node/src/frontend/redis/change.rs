//! A change: read one key, compute, write if it is still of that version, else again. Counters, APPEND, EXPIRE, hashes
//! and transactions on one key are all changes.
//!
//! Invariant: the value that was read is the one that is replaced, so no other client's write is lost. A transaction on
//! one key is one write.

use annulus_net::redis::change::{Call, apply};
use annulus_net::redis::reply::Reply;
use annulus_net::redis::request::OwnedArguments;
use annulus_net::redis::table::Verb;
use annulus_net::wire::fields::{Condition, Ttl, Version};

use crate::context::answer::Answer;
use crate::frontend::redis::session::{ReplyContext, entry_of, error_of};

/// What to write after the read.
#[derive(Debug)]
pub(crate) struct Write {
    /// `None` deletes the key.
    pub(crate) value: Option<Vec<u8>>,
    pub(crate) ttl: Ttl,
    pub(crate) condition: Condition,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Change {
    pub(crate) key: Vec<u8>,
    pub(crate) commands: Vec<(Verb, OwnedArguments)>,
    /// Whether the replies are those of a transaction.
    pub(crate) is_transaction: bool,
    /// The version that the key must have, if a client watches it; the default: it must be absent.
    pub(crate) watched: Option<Version>,
    /// Whether it needs the value in any case.
    pub(crate) takes_all: bool,
    /// The write that is next, or under way.
    pub(crate) write: Option<Write>,
    /// The reply, once the write is done.
    pub(crate) result: Vec<u8>,
}

impl Change {
    /// A write that depends on nothing.
    pub(crate) fn set(key: &[u8], value: &[u8]) -> Change {
        let (value, ttl) = (Some(value.to_vec()), Ttl::Default);
        let write = Some(Write { value, ttl, condition: Condition::Always });
        Change { key: key.to_vec(), write, result: b"+OK\r\n".to_vec(), ..Change::default() }
    }

    /// Whether the next answer is that of a read.
    pub(crate) fn is_reading(&self) -> bool {
        self.write.is_none()
    }

    /// Size of the value that its next step writes.
    pub(super) fn written_bytes(&self) -> usize {
        self.write.as_ref().and_then(|write| write.value.as_ref()).map_or(0, Vec::len)
    }

    /// Whether it needs the value, and not only whether there is one, until when.
    pub(crate) fn needs_value(&self) -> bool {
        self.takes_all
            || self.commands.iter().any(|(verb, _)| {
                !matches!(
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

    /// Takes an answer. Returns whether the change is complete, with its reply.
    pub(super) fn take(
        &mut self,
        answer: &Answer<'_>,
        reply: &mut Reply<'_>,
        moment: ReplyContext,
    ) -> bool {
        match answer {
            Answer::Read(_, values) => {
                let (mut entry, version) = entry_of(values);
                if self.watched.is_some_and(|watched| watched != version.unwrap_or_default()) {
                    reply.null_array();
                    return true;
                }
                self.result.clear();
                let inner = &mut Reply { out: &mut self.result, is_resp3: reply.is_resp3 };
                if self.is_transaction {
                    inner.array(self.commands.len());
                }
                for (verb, arguments) in &self.commands {
                    let ReplyContext { now_ms, random, size_max } = moment;
                    let arguments = arguments.as_ref();
                    apply(
                        *verb,
                        &mut entry,
                        Call { arguments, now_ms, chance: random, size_max, reply: inner },
                    );
                }
                if !entry.is_changed {
                    reply.out.append(&mut self.result);
                    return true;
                }
                let ttl = match (entry.has_default_expiry, entry.expiry_ms) {
                    (true, _) => Ttl::Default,
                    (false, 0) => Ttl::Never,
                    (false, moment) => Ttl::At(moment),
                };
                let condition = version.map_or(Condition::IfAbsent, Condition::IfVersion);
                let value = entry.into_stored();
                if value.is_none() && version.is_none() {
                    reply.out.append(&mut self.result);
                    return true;
                }
                self.write = Some(Write { value, ttl, condition });
                false
            }
            Answer::Written(_) => {
                reply.out.append(&mut self.result);
                true
            }
            // Somebody else has written meanwhile: again, with that value.
            Answer::ConditionFalse(_) => {
                self.write = None;
                false
            }
            Answer::Failure(failure) => {
                reply.error(&error_of(failure));
                true
            }
            Answer::Raw(..) => {
                reply.error("ERR unexpected response from another shard or node");
                true
            }
        }
    }
}
