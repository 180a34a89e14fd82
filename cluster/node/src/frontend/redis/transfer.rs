//! RENAME, RENAMENX and COPY: a value gets another key.
//!
//! Invariant: the new key is written before the old one is deleted, and that only if nobody has changed it meanwhile: a
//! crash leaves both, never none.

use annulus_engine::disk::Disk;
use annulus_engine::model::{NamespaceId, Token};
use annulus_engine::runtime::Runtime;
use annulus_net::redis::number::parse_integer;
use annulus_net::redis::reply::Reply;
use annulus_net::redis::request::Arguments;
use annulus_net::redis::table::Verb;
use annulus_net::wire::fields::{Condition, OperationFlags, Version};
use annulus_net::wire::operation::{Get, Operation};
use annulus_net::wire::response::ValueRef;

use crate::context::Context;
use crate::context::answer::Answer;
use crate::context::idempotency::InternalWriter;
use crate::frontend::redis::operation::{
    Expected, UNEXPECTED, Write, condition_level, error_of, get, idempotency_key,
};

/// The operation that is next or in flight.
#[derive(Debug)]
enum Stage {
    ReadSource,
    /// Whether the new key exists, by a quorum. The fields are those of the next stage.
    ReadTarget(Write, Version),
    /// With the version of the old key.
    WriteTarget(Write, Version),
    DeleteSource(Write),
}

/// The progress of a RENAME, RENAMENX or COPY.
#[derive(Debug)]
pub(crate) struct Transfer {
    verb: Verb,
    from: Vec<u8>,
    to: Vec<u8>,
    /// Whether an existing value of the new key stays.
    keeps_other: bool,
    /// Whether the condition of a write is not enough to find such a value.
    reads_target: bool,
    stage: Stage,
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
            reads_target: false,
            stage: Stage::ReadSource,
            namespace: None,
        })
    }

    /// Reads the new key first, if its existence matters. For databases in which conditions are not exact.
    pub(super) fn check_target(&mut self) {
        self.reads_target = self.keeps_other;
    }

    /// Begins again if the database was emptied since the value was read, so that the value does not come back.
    pub(super) fn follow(&mut self, namespace: NamespaceId) {
        let is_written = matches!(self.stage, Stage::DeleteSource(_));
        if self.namespace.replace(namespace) != Some(namespace) && !is_written {
            self.stage = Stage::ReadSource;
        }
    }

    /// The next read or write.
    pub(super) fn operation<D: Disk, R: Runtime>(
        &self,
        cx: &mut Context<D, R>,
        namespace: NamespaceId,
    ) -> Operation<'_> {
        let is_source = matches!(self.stage, Stage::ReadSource | Stage::DeleteSource(_));
        let key = if is_source { &self.from } else { &self.to };
        let token = Token::of(namespace, key, cx.server_info.welcome.hash_seed);
        match &self.stage {
            Stage::ReadSource | Stage::ReadTarget(..) => {
                let flags =
                    OperationFlags::NO_CONTEXT.with_if(!is_source, OperationFlags::VERSION_ONLY);
                let level = condition_level(cx, namespace);
                Operation::Get(Get { level, ..get(namespace, token, key, flags) })
            }
            Stage::WriteTarget(write, _) | Stage::DeleteSource(write) => {
                assert_ne!(self.from, self.to, "deleting the old key must not delete the new one");
                let once = idempotency_key(cx, namespace, InternalWriter::Single { fence: 0 });
                write.operation(namespace, token, key, once)
            }
        }
    }

    pub(super) fn expected(&self) -> Expected {
        match self.stage {
            Stage::ReadSource | Stage::ReadTarget(..) => Expected::Read,
            Stage::WriteTarget(..) | Stage::DeleteSource(_) => Expected::Write,
        }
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
        let condition = if self.keeps_other { Condition::IfAbsent } else { Condition::Always };
        let write =
            Write { value: Some(value.value.to_vec()), expiry_ms: value.expiry_ms, condition };
        let next = if self.reads_target { Stage::ReadTarget } else { Stage::WriteTarget };
        self.stage = next(write, value.version);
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
        match (std::mem::replace(&mut self.stage, Stage::ReadSource), answer) {
            (Stage::ReadSource, Answer::Read(_, values)) => return self.read(values, reply),
            (Stage::ReadTarget(write, version), Answer::Read(_, [])) => {
                self.stage = Stage::WriteTarget(write, version);
                return false;
            }
            (Stage::ReadTarget(..), Answer::Read(..))
            | (Stage::WriteTarget(..), Answer::ConditionFalse(_)) => self.finish(false, reply),
            (Stage::WriteTarget(_, version), Answer::Written(_)) if self.verb != Verb::Copy => {
                let condition = Condition::IfVersion(version);
                self.stage = Stage::DeleteSource(Write { value: None, expiry_ms: 0, condition });
                return false;
            }
            (Stage::WriteTarget(..) | Stage::DeleteSource(_), Answer::Written(_)) => {
                self.finish(true, reply);
            }
            (Stage::DeleteSource(_), Answer::ConditionFalse(_)) => reply.error(
                "ERR another client changed the source key during the rename: the new key has the earlier value, and \
                 the source key was not deleted",
            ),
            (Stage::DeleteSource(_), Answer::Failure(failure)) => reply.error(&format!(
                "UNCERTAIN the new key was written, but the source key may still exist: {}",
                failure.message
            )),
            (_, Answer::Failure(failure)) => reply.error(&error_of(failure)),
            // The answer may come from another node, so a mismatch with the step is an error and is not asserted.
            _ => reply.error(&format!("ERR {UNEXPECTED}")),
        }
        true
    }
}
