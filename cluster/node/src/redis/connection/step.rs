//! The state of one operation of a Redis command, and what each answer means for it.
//!
//! Invariant: an operation that is complete has written exactly the replies of its commands.

use annulus_engine::model::NamespaceId;
use annulus_net::wire::codec::Reader;
use annulus_net::wire::fields::Ttl;
use annulus_net::wire::response::{Failure, ValueRef};
use annulus_net::wire::status::Status;
use annulus_redis::change::WRONG_TYPE;
use annulus_redis::hash;
use annulus_redis::reply::Reply;

use crate::commands::AdminRequest;
use crate::commands::redis::ScriptRequest;
use crate::delivery::answer::Answer;
use crate::frontend::reply_memory::ReplyKind;
use crate::redis::changes::change::{
    BlindSet, Change, ChangeStep, DISCARDED, Framing, ReplyContext, entry_of, returns_data,
    version_of,
};
use crate::redis::changes::operation::{Expected, UNEXPECTED, error_of, with_decoded};
use crate::redis::changes::transfer::Transfer;
use crate::redis::changes::watch;
use crate::redis::connection::transaction::{Replay, Watched};
use crate::redis::slowlog::Slowlog;
use crate::redis::walk::Walk;

/// What one operation of a Redis command does next.
#[derive(Debug)]
pub(crate) enum Step {
    /// The reply is there.
    Done,
    /// A read whose value is the reply. `is_loose`: none instead of an error if it is no string.
    Get {
        is_loose: bool,
    },
    /// A write without a condition.
    Set,
    /// The same in a consensus round. The connection keeps its key and value, for a second attempt as a change.
    ReplicatedSet(KeptSet),
    Change(Box<ChangeStep>),
    /// Pages of keys.
    Walk(Box<Walk>),
    /// Reads the versions of keys for a transaction; `at` is the next one.
    Watch {
        keys: Vec<Watched>,
        at: usize,
        /// Whether all nodes know the version that `watch.rs` gives an absent key.
        tracks_absence: bool,
    },
    /// Reads them again before EXEC. It replies in place of EXEC if one has changed, and not at all otherwise.
    Verify {
        keys: Vec<Watched>,
        at: usize,
    },
    /// A value that gets another key.
    Transfer(Box<Transfer>),
    /// Creates the namespace for the next command. It has no reply of its own.
    Create(Box<AdminRequest>),
    /// Requests the other nodes' ports for the next command. It has no reply of its own.
    Ports,
    /// Empties namespaces.
    Flush(Box<AdminRequest>),
    Scripts(Box<ScriptsStep>),
    /// Its answer is the encoded reply.
    Slowlog(Slowlog),
}

/// A SET without its key and value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeptSet {
    namespace: NamespaceId,
    key_size: usize,
    ttl: Ttl,
    /// Another node has refused it, or could not be reached.
    has_returned: bool,
}

impl KeptSet {
    fn is_retried_after(status: Status) -> bool {
        matches!(status, Status::BUSY | Status::UNSUPPORTED | Status::OLD_ID)
    }

    #[inline]
    pub(crate) fn of(set: &BlindSet<'_>) -> KeptSet {
        let BlindSet { namespace, key, ttl, .. } = *set;
        KeptSet { namespace, key_size: key.len(), ttl, has_returned: false }
    }

    /// The change for the second attempt. `bytes` are the key and the value.
    pub(crate) fn to_change(self, bytes: &[u8]) -> Box<ChangeStep> {
        let KeptSet { namespace, key_size, ttl, has_returned } = self;
        let (key, value) = bytes.split_at(key_size);
        let mut step = ChangeStep::new(Change::set(BlindSet { namespace, key, value, ttl }));
        step.is_forwarded = has_returned;
        step
    }
}

/// A request to the script caches of the other nodes.
#[derive(Debug)]
pub(crate) struct ScriptsStep {
    pub(crate) request: ScriptRequest,
    /// The encoded reply, whatever the other nodes answer. It is empty if the step only prepares the next command.
    pub(crate) reply: Vec<u8>,
}

/// The memory that an operation needs before its next step begins.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StepMemory {
    /// The kind of its reply, if the reply contains data.
    pub(crate) read: Option<ReplyKind>,
    /// The size of its reply if that is known in advance, or 0.
    pub(crate) reply_bytes: usize,
    pub(crate) written_bytes: usize,
}

/// What an operation leaves behind for the commands that follow.
#[derive(Debug, Default)]
pub(crate) struct SessionEffects {
    /// The ID of a namespace that was created or emptied.
    pub(crate) made: Option<NamespaceId>,
    pub(crate) watched: Vec<Watched>,
    /// The rest of a transaction.
    pub(crate) replay: Vec<Replay>,
    /// Why the namespace was not created.
    pub(crate) failure: Option<String>,
    /// The operation has replied to the EXEC that follows.
    pub(crate) has_answered_exec: bool,
    /// The bytes to charge to the quota, if they are not the size of the answer.
    pub(crate) charged_bytes: Option<usize>,
}

impl ChangeStep {
    pub(crate) fn new(change: Change) -> Box<ChangeStep> {
        let (writes, transaction) = (change.writes(), Vec::new());
        let returns_data = change
            .commands
            .iter()
            .any(|(command, it)| command.verb().is_none_or(|verb| returns_data(verb, it.as_ref())));
        let (needs_first_replica, change) = (writes && !change.is_blind, Some(change));
        Box::new(ChangeStep {
            change,
            writes,
            returns_data,
            replies: 1,
            needs_first_replica,
            is_forwarded: false,
            is_metered: false,
            transaction,
        })
    }

    /// Appends the next command of the connection, if it can share this change.
    pub(crate) fn combine(&mut self, next: &mut Change) -> bool {
        let Some(change) = self.change.as_mut().filter(|it| it.can_combine(next)) else {
            return false;
        };
        self.replies += next.commands.len();
        change.commands.append(&mut next.commands);
        true
    }

    /// Makes a change that writes report the bytes that it generates, if it can generate any.
    pub(crate) fn meter(&mut self) {
        if let Some(change) = self.change.as_mut().filter(|it| it.may_generate_bytes()) {
            (change.is_metered, self.is_metered) = (true, true);
        }
    }

    fn is_retried_after(&self, status: Status) -> bool {
        status == Status::UNSUPPORTED && self.is_forwarded
    }

    pub(crate) fn size(&self) -> usize {
        self.change.as_ref().map_or(0, Change::size)
    }

    fn take(
        &mut self,
        answer: &Answer<'_>,
        reply: &mut Reply<'_>,
        moment: ReplyContext,
        after: &mut SessionEffects,
    ) -> bool {
        match (answer, &self.change) {
            (Answer::Failure(failure), _) => {
                if self.is_retried_after(failure.status) {
                    return false;
                }
                (0..self.replies).for_each(|_| reply.error(&error_of(failure)));
            }
            (Answer::Read(info, values), Some(change)) if !self.writes => {
                let (entry, version) = (&mut entry_of(values), version_of(info, values));
                if change.framing == Framing::Sized {
                    let mut replies = Vec::new();
                    change.apply(entry, version, moment, 0, &mut replies);
                    self.interleave(&replies, reply, after);
                } else {
                    change.apply(entry, version, moment, 0, reply.out);
                }
            }
            (Answer::Raw(status, body), _) if self.is_metered => {
                self.is_metered = false;
                let body = body.side_by_side();
                let Some((replies, generated)) = body.split_last_chunk() else {
                    let failure = Failure::new(Status::MAY_BE_APPLIED, UNEXPECTED);
                    return self.take(&Answer::Failure(failure), reply, moment, after);
                };
                after.charged_bytes = Some(replies.len() + u32::from_le_bytes(*generated) as usize);
                return self.take(&Answer::Raw(*status, replies.into()), reply, moment, after);
            }
            (Answer::Raw(_, body), _) if self.transaction.is_empty() => body.copy_to(reply.out),
            (Answer::Raw(_, body), _) => self.interleave(&body.side_by_side(), reply, after),
            _ => (0..self.replies).for_each(|_| unexpected(reply)),
        }
        true
    }

    /// Begins the reply to EXEC, and leaves its elements to the session.
    fn interleave(&mut self, replies: &[u8], reply: &mut Reply<'_>, after: &mut SessionEffects) {
        if replies.is_empty() {
            return reply.null_array();
        }
        if let Some(error) = replies.strip_prefix(&DISCARDED) {
            return reply.out.extend_from_slice(error);
        }
        let mut reader = Reader::new(replies);
        let mut next = || {
            let size = reader.u32().ok()? as usize;
            Some(Replay::Reply(reader.bytes(size).ok()?.to_vec()))
        };
        let all = self.transaction.drain(..).map(|it| it.map(Replay::Command).or_else(&mut next));
        match all.collect::<Option<Vec<Replay>>>() {
            Some(all) => {
                reply.array(all.len());
                after.replay = all;
            }
            None => reply.error(&format!("UNCERTAIN {UNEXPECTED}")),
        }
    }
}

impl Step {
    #[inline]
    pub(crate) fn memory(&self) -> StepMemory {
        let (read, reply_bytes, written_bytes) = match self {
            Step::Get { .. } => (Some(ReplyKind::Droppable), 0, 0),
            Step::Walk(walk) => (Some(ReplyKind::Final), walk.expected_bytes(), 0),
            Step::Change(step) if step.writes => {
                (step.returns_data.then_some(ReplyKind::Final), 0, step.size())
            }
            Step::Change(step) => (step.returns_data.then_some(ReplyKind::Droppable), 0, 0),
            _ => (None, 0, 0),
        };
        StepMemory { read, reply_bytes, written_bytes }
    }

    /// Whether a failure with this status leads to a second attempt, instead of a reply.
    pub(crate) fn is_retried_after(&self, status: Status) -> bool {
        match self {
            Step::ReplicatedSet(_) => KeptSet::is_retried_after(status),
            Step::Change(step) => step.is_retried_after(status),
            _ => false,
        }
    }

    /// Takes an answer. Returns whether the operation is complete, with its reply; else it has a next step.
    #[inline]
    pub(crate) fn take(
        &mut self,
        answer: &Answer<'_>,
        reply: &mut Reply<'_>,
        moment: ReplyContext,
        after: &mut SessionEffects,
    ) -> bool {
        let expected = match self {
            Step::Get { .. } | Step::Watch { .. } | Step::Verify { .. } => Expected::Read,
            Step::Change(step) if !step.writes => Expected::Read,
            Step::Transfer(transfer) => transfer.expected(),
            // A SET is confirmed by the response to its write or by the reply from a queue, which cannot be an error
            // because its size and expiry were checked on this node.
            _ => Expected::Body,
        };
        with_decoded(answer, expected, |answer| self.take_decoded(answer, reply, moment, after))
    }

    fn take_decoded(
        &mut self,
        answer: &Answer<'_>,
        reply: &mut Reply<'_>,
        moment: ReplyContext,
        after: &mut SessionEffects,
    ) -> bool {
        after.has_answered_exec = matches!(self, Step::Verify { .. });
        match (self, answer) {
            (Step::Get { is_loose }, Answer::Read(_, values)) => get(values, *is_loose, reply),
            (Step::Set | Step::ReplicatedSet(_), Answer::Written(_) | Answer::Raw(..)) => {
                reply.simple("OK")
            }
            (Step::ReplicatedSet(set), Answer::Failure(failure))
                if KeptSet::is_retried_after(failure.status) =>
            {
                set.has_returned = failure.status == Status::UNSUPPORTED;
                return false;
            }
            (Step::Ports, _) => {}
            (Step::Slowlog(_), Answer::Raw(_, body)) => body.copy_to(reply.out),
            (Step::Scripts(step), _) => reply.out.append(&mut step.reply),
            // Another client was faster.
            (Step::Create(_), Answer::Failure(failure)) if failure.status == Status::FAILED => {}
            (Step::Create(_), Answer::Failure(failure)) => after.failure = Some(error_of(failure)),
            (Step::Create(_), answer) => after.made = new_id(answer),
            (Step::Flush(_), Answer::Raw(..)) => {
                after.made = new_id(answer);
                reply.simple("OK");
            }
            (Step::Change(step), answer) => return step.take(answer, reply, moment, after),
            (Step::Transfer(transfer), answer) => return transfer.take(answer, reply),
            (Step::Verify { keys, at }, Answer::Read(info, values)) => {
                if !watch::holds(keys[*at].version, version_of(info, values)) {
                    reply.null_array();
                    return true;
                }
                (*at, after.has_answered_exec) = (*at + 1, false);
                return *at == keys.len();
            }
            (Step::Watch { keys, at, tracks_absence }, Answer::Read(info, values)) => {
                let found = version_of(info, values);
                keys[*at].version = if *tracks_absence {
                    watch::version_to_watch(found, watch::seen_up_to(info.as_of, moment.now_ms))
                } else {
                    found
                };
                *at += 1;
                if *at < keys.len() {
                    return false;
                }
                after.watched = std::mem::take(keys);
                reply.simple("OK");
            }
            (Step::Walk(walk), Answer::Failure(failure)) if walk.needs_contribution() => {
                return walk.take_contribution(Err(failure), reply);
            }
            (Step::Walk(walk), Answer::Raw(_, body)) if walk.needs_contribution() => {
                return walk.take_contribution(Ok(&body.side_by_side()), reply);
            }
            (Step::Walk(_), Answer::Failure(failure)) if failure.status == Status::UNSUPPORTED => {
                reply.error(
                    "ERR cannot list keys: a node of an earlier release would read only its own replica, and could \
                     miss writes; finish the upgrade, or use `annulus scan`",
                );
            }
            (_, Answer::Failure(failure)) => reply.error(&error_of(failure)),
            (Step::Walk(walk), Answer::Raw(_, body)) => {
                return walk.take(&body.side_by_side(), reply);
            }
            _ => unexpected(reply),
        }
        true
    }
}

/// Writes the reply of a [`Step::Get`] that is not loose.
#[inline]
pub(crate) fn reply_to_get(answer: &Answer<'_>, reply: &mut Reply<'_>) {
    with_decoded(answer, Expected::Read, |answer| match answer {
        Answer::Read(_, values) => get(values, false, reply),
        Answer::Failure(failure) => reply.error(&error_of(failure)),
        _ => unexpected(reply),
    });
}

fn unexpected(reply: &mut Reply<'_>) {
    reply.error(&format!("ERR {UNEXPECTED}"));
}

/// Replies with a string that is stored as these values.
#[inline]
fn get(values: &[ValueRef<'_>], is_loose: bool, reply: &mut Reply<'_>) {
    let Some(value) = values.first().map(|found| found.value) else { return reply.null() };
    let begins = |with: &[u8]| value.parts().next().is_some_and(|part| part.starts_with(with));
    if begins(&hash::MAGIC) {
        return if is_loose { reply.null() } else { reply.error(WRONG_TYPE) };
    }
    reply.out.reserve(value.len() + 16);
    reply.bulk_head(value.len());
    value.copy_to(reply.out);
    reply.out.extend_from_slice(b"\r\n");
}

/// An ID that a change of the schema has given out, from its reply.
fn new_id(answer: &Answer<'_>) -> Option<NamespaceId> {
    let Answer::Raw(_, body) = answer else { return None };
    let reply: serde_json::Value = serde_json::from_slice(&body.side_by_side()).ok()?;
    let id = reply["id"].as_u64().or(reply["ids"][0].as_u64())?;
    u32::try_from(id).ok().map(NamespaceId)
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::Timestamp;
    use annulus_net::wire::fields::Version;
    use annulus_net::wire::response::{ReadInfo, WriteInfo};
    use annulus_redis::request::OwnedArguments;
    use annulus_redis::table::Verb;

    use super::*;

    const MISMATCH: &str = "-ERR unexpected response from another shard or node\r\n";
    const UNKNOWN: &str = "-UNCERTAIN the write may have happened: unexpected response from another shard or node\r\n";

    /// Passes answers to a RENAME, RENAMENX or COPY. Returns the reply, if the last answer ends the command.
    fn transfer_reply(verb: Verb, answers: &[&Answer<'_>]) -> Option<String> {
        let mut arguments = OwnedArguments::default();
        ["command", "old", "new"].iter().for_each(|it| arguments.push(it.as_bytes()));
        let mut step =
            Step::Transfer(Box::new(Transfer::new(verb, arguments.as_ref(), 0).unwrap()));
        let (mut out, moment) = (Vec::new(), ReplyContext::default());
        let mut is_done = false;
        for answer in answers {
            assert!(!is_done, "{verb:?} ended before {answer:?}");
            let reply = &mut Reply { out: &mut out, is_resp3: false };
            is_done = step.take(answer, reply, moment, &mut SessionEffects::default());
        }
        is_done.then(|| String::from_utf8(out).unwrap())
    }

    fn one_value() -> [ValueRef<'static>; 1] {
        let version = Version { timestamp: Timestamp(1 << 60), ..Version::default() };
        [ValueRef { version, expiry_ms: 0, value: b"value".into() }]
    }

    #[test]
    fn copy_accepts_only_the_current_database() {
        for (options, error) in [
            ("DB 3 REPLACE", None),
            ("DB", Some("ERR syntax error")),
            ("DB x", Some("ERR value is not an integer or out of range")),
            ("db 0", Some("ERR COPY to another database is not supported")),
        ] {
            let mut arguments = OwnedArguments::default();
            format!("COPY old new {options}")
                .split(' ')
                .for_each(|it| arguments.push(it.as_bytes()));
            assert_eq!(Transfer::new(Verb::Copy, arguments.as_ref(), 3).err(), error, "{options}");
        }
    }

    #[test]
    fn transfer_fails_on_an_answer_that_does_not_match_its_step() {
        let values = one_value();
        let found = Answer::Read(ReadInfo::default(), &values);
        let absent = Answer::Read(ReadInfo::default(), &[]);
        let written = Answer::Written(WriteInfo::default());
        let condition_false = Answer::ConditionFalse(WriteInfo::default());
        for verb in [Verb::Rename, Verb::Renamenx, Verb::Copy] {
            let mut cases = vec![
                vec![&written],
                vec![&condition_false],
                vec![&found, &found],
                vec![&found, &absent],
            ];
            if verb != Verb::Copy {
                cases.push(vec![&found, &written, &found]);
            }
            for answers in cases {
                let reply = transfer_reply(verb, &answers);
                assert_eq!(reply.as_deref(), Some(MISMATCH), "{verb:?} {answers:?}");
            }
        }
    }

    /// RENAME deletes the old key after this response.
    #[test]
    fn transfer_accepts_only_a_write_response_from_another_node() {
        let values = one_value();
        let encoded = [
            Answer::Read(ReadInfo::default(), &values).to_bytes(),
            Answer::Read(ReadInfo::default(), &[]).to_bytes(),
            Answer::Written(WriteInfo::default()).to_bytes(),
        ];
        let [found, absent, written] =
            encoded.each_ref().map(|(status, body)| Answer::Raw(*status, body.as_slice().into()));
        for verb in [Verb::Rename, Verb::Renamenx, Verb::Copy] {
            for answer in [&absent, &found] {
                let reply = transfer_reply(verb, &[&found, answer]);
                assert_eq!(reply.as_deref(), Some(UNKNOWN), "{verb:?} {answer:?}");
            }
        }
        let renamed = transfer_reply(Verb::Rename, &[&found, &written, &written]);
        assert_eq!(renamed.as_deref(), Some("+OK\r\n"));
        assert_eq!(transfer_reply(Verb::Copy, &[&found, &written]).as_deref(), Some(":1\r\n"));
    }

    #[test]
    fn rename_begins_again_if_the_source_changes_before_it_is_deleted() {
        let values = one_value();
        let found = Answer::Read(ReadInfo::default(), &values);
        let written = Answer::Written(WriteInfo::default());
        let changed = Answer::ConditionFalse(WriteInfo::default());
        let answers = [&found, &written, &changed, &found, &written, &written];
        assert_eq!(transfer_reply(Verb::Rename, &answers).as_deref(), Some("+OK\r\n"));
    }

    #[test]
    fn rename_that_has_written_does_not_invite_a_retry() {
        let values = one_value();
        let found = Answer::Read(ReadInfo::default(), &values);
        let written = Answer::Written(WriteInfo::default());
        let down = Answer::Failure(Failure::new(Status::UNAVAILABLE, "down"));
        assert!(
            transfer_reply(Verb::Rename, &[&found, &down]).unwrap().starts_with("-CLUSTERDOWN")
        );
        let reply = transfer_reply(Verb::Rename, &[&found, &written, &down]).unwrap();
        assert!(reply.starts_with("-UNCERTAIN"), "{reply}");
    }

    #[test]
    fn write_is_not_confirmed_by_the_response_to_a_read() {
        let (status, body) = Answer::Read(ReadInfo::default(), &[]).to_bytes();
        let mut arguments = OwnedArguments::default();
        ["INCR", "k"].iter().for_each(|it| arguments.push(it.as_bytes()));
        let change = Change::new(NamespaceId(0), b"k", false).with(Verb::Incr, arguments);
        for mut step in [Step::Set, Step::Change(ChangeStep::new(change))] {
            let (mut out, moment) = (Vec::new(), ReplyContext::default());
            let reply = &mut Reply { out: &mut out, is_resp3: false };
            let answer = Answer::Raw(status, body.as_slice().into());
            assert!(step.take(&answer, reply, moment, &mut SessionEffects::default()));
            assert_eq!(out, UNKNOWN.as_bytes(), "{step:?}");
        }
    }

    /// The body of a failure must not be decoded as a page.
    #[test]
    fn scan_reports_the_failure_of_another_node() {
        let mut step = Step::Walk(Box::new(Walk::new(Verb::Dbsize, NamespaceId(0), 0)));
        let (status, body) = Answer::Failure(Failure::new(Status::BUSY, "overloaded")).to_bytes();
        let (mut out, moment) = (Vec::new(), ReplyContext::default());
        let reply = &mut Reply { out: &mut out, is_resp3: false };
        let answer = Answer::Raw(status, body.as_slice().into());
        assert!(step.take(&answer, reply, moment, &mut SessionEffects::default()));
        assert_eq!(out, b"-TRYAGAIN overloaded\r\n");
    }
}
