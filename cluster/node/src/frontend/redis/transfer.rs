//! RENAME, RENAMENX and COPY: a value gets another key.
//!
//! Invariant: the new key is written before the old one is deleted, and that only if nobody has changed it meanwhile: a
//! crash leaves both, never none.

use annulus_engine::model::NamespaceId;
use annulus_net::redis::number::parse_integer;
use annulus_net::redis::reply::Reply;
use annulus_net::redis::request::Arguments;
use annulus_net::redis::table::Verb;
use annulus_net::wire::fields::{Condition, Ttl, Version};
use annulus_net::wire::response::ValueRef;

use crate::context::answer::Answer;
use crate::frontend::redis::change::{Change, Write};
use crate::frontend::redis::session::error_of;

/// See the module.
#[derive(Debug)]
pub(crate) struct Transfer {
    verb: Verb,
    from: Vec<u8>,
    to: Vec<u8>,
    /// Whether an existing value of the new key stays.
    keeps_other: bool,
    /// The value, once it was read, with its version and time of expiry.
    found: Option<(Vec<u8>, Version, u64)>,
    is_written: bool,
    /// The ID that the database had at the last step.
    namespace: Option<NamespaceId>,
}

impl Transfer {
    /// Reads the arguments.
    ///
    /// # Errors
    /// The text of the reply.
    pub(super) fn new(verb: Verb, arguments: Arguments<'_>) -> Result<Transfer, &'static str> {
        let mut keeps_other = verb != Verb::Rename;
        let mut options = arguments.from(3).iter();
        while let Some(option) = options.next() {
            match option.to_ascii_uppercase().as_slice() {
                b"REPLACE" => keeps_other = false,
                b"DB" if options.next().and_then(parse_integer).is_none() => {
                    return Err("ERR value is not an integer or out of range");
                }
                b"DB" => return Err("ERR COPY to another database is not supported"),
                _ => return Err("ERR syntax error"),
            }
        }
        let (from, to) = (arguments.get(1).to_vec(), arguments.get(2).to_vec());
        if verb == Verb::Copy && from == to {
            return Err("ERR source and destination objects are the same");
        }
        Ok(Transfer {
            verb,
            from,
            to,
            keeps_other,
            found: None,
            is_written: false,
            namespace: None,
        })
    }

    /// Begins again if the database was emptied since the value was read, so that the value does not come back.
    pub(super) fn follow(&mut self, namespace: Option<NamespaceId>) {
        if std::mem::replace(&mut self.namespace, namespace) != namespace && !self.is_written {
            self.found = None;
        }
    }

    /// The next read or write.
    pub(super) fn operation(&self) -> Change {
        let Some((value, version, expiry_ms)) = &self.found else {
            assert!(!self.is_written, "the version of the old key is kept until it is deleted");
            return Change { key: self.from.clone(), takes_all: true, ..Change::default() };
        };
        assert_ne!(self.from, self.to, "deleting the old key must not delete the new one");
        let (key, write) = if self.is_written {
            assert_ne!(self.verb, Verb::Copy, "COPY keeps the old key");
            let condition = Condition::IfVersion(*version);
            (&self.from, Write { value: None, ttl: Ttl::Never, condition })
        } else {
            let condition = if self.keeps_other { Condition::IfAbsent } else { Condition::Always };
            let ttl = if *expiry_ms == 0 { Ttl::Never } else { Ttl::At(*expiry_ms) };
            (&self.to, Write { value: Some(value.clone()), ttl, condition })
        };
        Change { key: key.clone(), write: Some(write), ..Change::default() }
    }

    fn read(&mut self, values: &[ValueRef<'_>], reply: &mut Reply<'_>) -> bool {
        let Some(value) = values.first() else {
            match self.verb {
                Verb::Copy => reply.integer(0),
                _ => reply.error("ERR no such key"),
            }
            return true;
        };
        if self.from == self.to {
            self.finish(self.verb == Verb::Rename, reply);
            return true;
        }
        self.found = Some((value.value.to_vec(), value.version, value.expiry_ms));
        false
    }

    fn finish(&self, is_done: bool, reply: &mut Reply<'_>) {
        match self.verb {
            Verb::Rename => reply.simple("OK"),
            _ => reply.integer(i64::from(is_done)),
        }
    }

    /// Takes an answer. Returns whether all is done, with the reply.
    pub(super) fn take(&mut self, answer: &Answer<'_>, reply: &mut Reply<'_>) -> bool {
        match answer {
            Answer::Read(_, values) if self.found.is_none() => return self.read(values, reply),
            Answer::Failure(failure) => reply.error(&error_of(failure)),
            // The answer may come from another node, so a mismatch with the step is an error and is not asserted.
            _ if self.found.is_none() || matches!(answer, Answer::Read(..)) => {
                reply.error("ERR unexpected response from another shard or node");
            }
            Answer::ConditionFalse(_) if !self.is_written => self.finish(false, reply),
            Answer::ConditionFalse(_) => reply.error(
                "ERR another client changed the source key during the rename: the new key has the earlier value, and \
                 the source key was not deleted",
            ),
            Answer::Written(_) if !self.is_written && self.verb != Verb::Copy => {
                self.is_written = true;
                return false;
            }
            _ => self.finish(true, reply),
        }
        true
    }
}
