//! RENAME, RENAMENX and COPY: a value gets another key.
//!
//! ```text
//! read the source -> read the target -> write the target -> delete the source, if its version is the same
//!    ^     | gone, or out of time: restore the target          | changed
//!    +---------------------------------------------------------+ from the second time, hold its writers (`hold.rs`)
//! ```
//!
//! Invariant: the new key is written before the old one is deleted, and that only if nobody has changed it meanwhile: a
//! crash leaves both, never none. A command that fails has restored the new key, or replies `UNCERTAIN`.

use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, Token};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::{Condition, OperationFlags, Version};
use annulus_net::wire::operation::{Get, Operation};
use annulus_net::wire::response::ValueRef;
use annulus_redis::number::parse_integer;
use annulus_redis::reply::Reply;
use annulus_redis::request::Arguments;
use annulus_redis::table::Verb;

use crate::context::Context;
use crate::context::idempotency::InternalWriter;
use crate::delivery::answer::Answer;
use crate::redis::changes::operation::{
    Expected, UNEXPECTED, Write, condition_level, error_of, get, idempotency_key, is_exact,
};

/// The longest time for which one hold delays the writers of the old key.
pub(crate) const HOLD_NANOS_MAX: u64 = 1_000_000_000;
/// Conflicts on the new key after which RENAME overwrites it without a condition.
const TARGET_CONFLICTS_MAX: u32 = 3;
const NO_SUCH_KEY: &str = "ERR no such key";
const TOO_BUSY: &str = "TRYAGAIN the key was not renamed: other clients kept changing it";

/// The operation that is next or in flight.
#[derive(Debug)]
enum Stage {
    ReadSource,
    /// The fields are those of the next stage.
    ReadTarget(Write, Version),
    /// With the version of the old key.
    WriteTarget(Write, Version),
    DeleteSource(Write),
    HoldSource,
    /// With the error that ends the command.
    RestoreTarget(Write, &'static str),
}

/// What a transfer needs next.
pub(crate) enum Next<'a> {
    Operation(Operation<'a>),
    Hold { key: &'a [u8], nanos: u64 },
}

/// The progress of a RENAME, RENAMENX or COPY.
#[derive(Debug)]
pub(crate) struct Transfer {
    verb: Verb,
    from: Vec<u8>,
    to: Vec<u8>,
    /// Whether an existing value of the new key stays.
    keeps_other: bool,
    /// Whether conditions are exact in the database.
    is_exact: bool,
    /// The version of this command's last write of the new key.
    written: Option<Version>,
    /// The write that restores the new key. It is known only if an exact condition has confirmed what was replaced.
    /// Otherwise it could delete the result of another rename of the same keys.
    undo: Option<Write>,
    source_conflicts: u32,
    target_conflicts: u32,
    began: Option<Instant>,
    /// Until then, the writers of the old key wait.
    held_until: Instant,
    is_overdue: bool,
    stage: Stage,
    /// The ID that the database had at the last step.
    namespace: Option<NamespaceId>,
}

impl Transfer {
    /// Reads the arguments.
    ///
    /// # Errors
    /// The text of the reply.
    pub(crate) fn new(
        verb: Verb,
        arguments: Arguments<'_>,
        database: u8,
    ) -> Result<Transfer, &'static str> {
        let mut keeps_other = verb != Verb::Rename;
        let mut options = arguments.from(3).iter();
        while let Some(option) = options.next() {
            match option.to_ascii_uppercase().as_slice() {
                b"REPLACE" => keeps_other = false,
                b"DB" => match parse_integer(options.next().ok_or("ERR syntax error")?) {
                    Some(number) if number == i64::from(database) => {}
                    Some(_) => return Err("ERR COPY to another database is not supported"),
                    None => return Err("ERR value is not an integer or out of range"),
                },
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
            is_exact: true,
            written: None,
            undo: None,
            source_conflicts: 0,
            target_conflicts: 0,
            began: None,
            held_until: Instant::default(),
            is_overdue: false,
            stage: Stage::ReadSource,
            namespace: None,
        })
    }

    /// Begins again if the database was emptied since the values were read, so that they do not come back.
    fn follow(&mut self, namespace: NamespaceId) {
        if self.namespace.replace(namespace) == Some(namespace) {
            return;
        }
        if let Some(undo) = &mut self.undo {
            undo.value = None;
        }
        match &mut self.stage {
            Stage::DeleteSource(_) => {}
            Stage::RestoreTarget(undo, _) => undo.value = None,
            stage => *stage = Stage::ReadSource,
        }
    }

    /// The next step. `timeout_nanos` limits the time for repeated attempts.
    pub(crate) fn next_step<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        namespace: NamespaceId,
        timeout_nanos: u64,
    ) -> Next<'_> {
        self.follow(namespace);
        let elapsed_nanos = cx.now.nanos_since(*self.began.get_or_insert(cx.now));
        (self.is_exact, self.is_overdue) = (is_exact(cx, namespace), elapsed_nanos > timeout_nanos);
        if matches!(self.stage, Stage::HoldSource) {
            if cx.now >= self.held_until {
                // That is the time of several attempts. Writes that are under way can still spoil the first.
                let nanos = elapsed_nanos.saturating_mul(2).min(HOLD_NANOS_MAX);
                self.held_until = cx.now.after_nanos(nanos);
                return Next::Hold { key: &self.from, nanos };
            }
            self.stage = Stage::ReadSource;
        }
        let is_source = matches!(self.stage, Stage::ReadSource | Stage::DeleteSource(_));
        let key = if is_source { &self.from } else { &self.to };
        let token = Token::of(namespace, key, cx.server_info.welcome.hash_seed);
        Next::Operation(match &self.stage {
            Stage::ReadSource | Stage::ReadTarget(..) | Stage::HoldSource => {
                let flags = OperationFlags::NO_CONTEXT
                    .with_if(!is_source && self.keeps_other, OperationFlags::VERSION_ONLY);
                let level = condition_level(cx, namespace);
                Operation::Get(Get { level, ..get(namespace, token, key, flags) })
            }
            Stage::WriteTarget(write, _)
            | Stage::DeleteSource(write)
            | Stage::RestoreTarget(write, _) => {
                assert_ne!(self.from, self.to, "deleting the old key must not delete the new one");
                let once = idempotency_key(cx, namespace, InternalWriter::Single { fence: 0 });
                write.operation(namespace, token, key, once, OperationFlags::default())
            }
        })
    }

    pub(crate) fn expected(&self) -> Expected {
        match self.stage {
            Stage::ReadSource | Stage::ReadTarget(..) => Expected::Read,
            Stage::WriteTarget(..) | Stage::DeleteSource(_) | Stage::RestoreTarget(..) => {
                Expected::Write
            }
            Stage::HoldSource => Expected::Body,
        }
    }

    /// Takes an answer. Returns whether all is done, with the reply.
    pub(crate) fn take(&mut self, answer: &Answer<'_>, reply: &mut Reply<'_>) -> bool {
        let next = match (std::mem::replace(&mut self.stage, Stage::ReadSource), answer) {
            (Stage::ReadSource, Answer::Read(_, values)) => self.source_read(values.first(), reply),
            (Stage::ReadTarget(..), Answer::Read(_, [_, ..]))
            | (Stage::WriteTarget(..), Answer::ConditionFalse(_))
                if self.keeps_other =>
            {
                match self.written {
                    None => self.finish(false, reply),
                    Some(_) => self.fail("ERR other clients changed both keys", reply),
                }
            }
            (Stage::ReadTarget(write, version), Answer::Read(_, values)) => {
                Some(Stage::WriteTarget(self.replacing(values.first(), write), version))
            }
            (Stage::WriteTarget(write, version), Answer::ConditionFalse(_)) => {
                (self.target_conflicts, self.undo) = (self.target_conflicts + 1, None);
                Some(match self.target_conflicts {
                    ..TARGET_CONFLICTS_MAX => Stage::ReadTarget(write, version),
                    _ => {
                        Stage::WriteTarget(Write { condition: Condition::Always, ..write }, version)
                    }
                })
            }
            (Stage::WriteTarget(_, version), Answer::Written(info)) if self.verb != Verb::Copy => {
                self.written = Some(info.version);
                Some(Stage::DeleteSource(Write {
                    condition: Condition::IfVersion(version),
                    ..copy_of(None)
                }))
            }
            (Stage::WriteTarget(..) | Stage::DeleteSource(_), Answer::Written(_)) => {
                self.finish(true, reply)
            }
            (Stage::DeleteSource(_), Answer::ConditionFalse(_)) if self.is_overdue => {
                self.give_up(TOO_BUSY, reply)
            }
            (Stage::DeleteSource(_), Answer::ConditionFalse(_)) => {
                self.source_conflicts += 1;
                Some(if self.source_conflicts == 1 { Stage::ReadSource } else { Stage::HoldSource })
            }
            // The next attempt is safe even if the hold has failed.
            (Stage::HoldSource, _) => Some(Stage::ReadSource),
            (Stage::RestoreTarget(_, error), Answer::Written(_)) => {
                self.written = None;
                self.fail(error, reply)
            }
            // Another client has written the new key since, possibly starting from this command's copy.
            (Stage::RestoreTarget(_, error), Answer::ConditionFalse(_)) => self.fail(error, reply),
            (_, Answer::Failure(failure)) => self.fail(&error_of(failure), reply),
            // The answer may come from another node, so a mismatch with the step is an error and is not asserted.
            _ => {
                reply.error(&format!("ERR {UNEXPECTED}"));
                None
            }
        };
        next.map(|stage| self.stage = stage).is_none()
    }

    /// This and the following functions return the next stage, or `None` after the reply.
    fn source_read(
        &mut self,
        source: Option<&ValueRef<'_>>,
        reply: &mut Reply<'_>,
    ) -> Option<Stage> {
        let version = match source {
            None if self.verb == Verb::Copy => return self.finish(false, reply),
            None => return self.give_up(NO_SUCH_KEY, reply),
            Some(_) if self.from == self.to => return self.finish(false, reply),
            Some(value) => value.version,
        };
        let write = copy_of(source);
        let write = match self.written {
            Some(own) => Write { condition: Condition::IfVersion(own), ..write },
            // Only a read of a quorum reliably finds an existing value.
            None if self.keeps_other && !self.is_exact => {
                return Some(Stage::ReadTarget(write, version));
            }
            // The new key is usually absent, so it is read only after a conflict.
            None if self.keeps_other || (self.is_exact && self.verb == Verb::Rename) => {
                self.replacing(None, write)
            }
            None => write,
        };
        Some(Stage::WriteTarget(write, version))
    }

    fn give_up(&mut self, error: &'static str, reply: &mut Reply<'_>) -> Option<Stage> {
        let Some((own, undo)) = self.written.zip(self.undo.take()) else {
            return self.fail(error, reply);
        };
        Some(Stage::RestoreTarget(Write { condition: Condition::IfVersion(own), ..undo }, error))
    }

    fn fail(&self, error: &str, reply: &mut Reply<'_>) -> Option<Stage> {
        match self.written.and(error.split_once(' ')) {
            // The advice after a semicolon applies only to the step that failed.
            Some((_, cause)) => reply.error(&format!(
                "UNCERTAIN the new key was written, but the rename may be incomplete, because a later step failed ({}); \
                 read both keys before you repeat it",
                cause.split_once("; ").map_or(cause, |(reason, _)| reason)
            )),
            None => reply.error(error),
        }
        None
    }

    fn finish(&self, is_done: bool, reply: &mut Reply<'_>) -> Option<Stage> {
        match self.verb {
            Verb::Rename => reply.simple("OK"),
            _ => reply.integer(i64::from(is_done)),
        }
        None
    }

    /// Makes the write conditional on this value of the new key, and keeps that value.
    fn replacing(&mut self, target: Option<&ValueRef<'_>>, write: Write) -> Write {
        // After an earlier attempt, the value may derive from this command's own copy.
        self.undo = (self.is_exact && self.written.is_none()).then(|| copy_of(target));
        let condition = target.map_or(Condition::IfAbsent, |it| Condition::IfVersion(it.version));
        Write { condition, ..write }
    }
}

/// The write that gives a key this value, or deletes it.
fn copy_of(value: Option<&ValueRef<'_>>) -> Write {
    let expiry_ms = value.map_or(0, |it| it.expiry_ms);
    Write {
        value: value.map(|it| it.value.to_vec()),
        expiry_ms,
        ttl_ms: 0,
        condition: Condition::Always,
    }
}
