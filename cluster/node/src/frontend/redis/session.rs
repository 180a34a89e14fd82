//! A connection that speaks the Redis protocol: commands that are under way, and their replies in order.
//!
//! ```text
//! command -> slot: one operation, or one for each key -> replies wait here for those before them -> output
//! ```
//! Invariant: a read begins when no earlier write of the connection to its key is unfinished, a write that depends on
//! the value when nothing is. What may not begin yet stays in `input`, with all that follows. So commands on one key
//! take effect in order.

use std::collections::VecDeque;
use std::net::IpAddr;

use annulus_engine::disk::Disk;
use annulus_engine::model::{NamespaceId, Token};
use annulus_engine::runtime::Runtime;
use annulus_net::redis::change::{Data, Entry, WRONG_TYPE};
use annulus_net::redis::hash;
use annulus_net::redis::reply::Reply;
use annulus_net::redis::request::{OwnedArguments, Skip};
use annulus_net::server_connection::{Caller, Holding, User};
use annulus_net::wire::fields::Version;
use annulus_net::wire::response::{self, Failure, ReadReply, ValueRef};
use annulus_net::wire::status::{Class, Status};

use crate::commands::AdminCommand;
use crate::context::Context;
use crate::context::answer::{Answer, RedisOperationId};
use crate::frontend::redis::change::Change;
use crate::frontend::redis::output::{Output, Unsent};
use crate::frontend::redis::transfer::Transfer;
use crate::frontend::redis::walk::Walk;

/// Most commands that are under way.
const COMMANDS_MAX: usize = 1024;
/// Most operations of a connection that are under way: a shard takes some thousands.
pub(super) const OPERATIONS_MAX: u32 = 1024;
/// Most bytes of values that a connection writes at a time, unless it is one value. A shard slows writers down by late
/// answers; all at once may be more than it can ever take.
pub(super) const WRITTEN_BYTES_MAX: usize = 512 << 10;
/// Most bytes of the values in one reply, which is held in memory as a whole.
const REPLY_BYTES_MAX: usize = 32 << 20;
/// Groups of keys whose unfinished operations are counted together.
const GROUPS: usize = 64;

/// Which operations on the same key may be under way at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    /// Does not depend on the value.
    Write,
    Change,
}

/// What an answer means for its operation.
#[derive(Debug)]
pub(crate) enum Step {
    /// The reply is there.
    Done,
    /// A read whose value is the reply. `is_loose`: none instead of an error if it is no string.
    Get { is_loose: bool },
    /// A write without a condition.
    Set,
    /// A write if the key is absent, and whether the reply is a number.
    SetIfAbsent { is_number: bool },
    /// A read, and a write that depends on it.
    Change(Box<Change>),
    /// Pages of keys.
    Walk(Box<Walk>),
    /// Reads of the versions of keys, for a transaction.
    Watch { keys: Vec<Vec<u8>>, found: Vec<Version> },
    /// The same again, and the commands that follow if none has changed. They write nothing.
    Verify { keys: Vec<(Vec<u8>, Version)>, at: usize, commands: Vec<OwnedArguments> },
    /// A value that gets another key.
    Transfer(Box<Transfer>),
    /// Creates the namespace for the next command. It has no reply of its own.
    Create(Box<AdminCommand>),
    /// Empties namespaces.
    Flush(Box<AdminCommand>),
}

/// What an operation leaves behind for the commands that follow.
#[derive(Debug, Default)]
pub(crate) struct SessionEffects {
    /// The ID of a namespace that was created or emptied.
    made: Option<NamespaceId>,
    watched: Vec<(Vec<u8>, Version)>,
    /// Commands of a transaction.
    replay: Vec<OwnedArguments>,
    /// Why there is none.
    failure: Option<String>,
}

/// How the replies of a command's operations become one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    List,
    Sum,
    /// `OK`, or the first error.
    AllOk,
}

#[derive(Debug)]
struct Part {
    step: Step,
    group: u8,
    access: Access,
    reply: Vec<u8>,
}

#[derive(Debug)]
struct Slot {
    first: Part,
    /// Of a command on several keys.
    others: Vec<Part>,
    shape: Option<Shape>,
    waiting: u32,
    /// Size of the replies of its operations so far.
    bytes: usize,
}

impl Slot {
    fn part(&mut self, index: u32) -> Option<&mut Part> {
        match index {
            0 => Some(&mut self.first),
            _ => self.others.get_mut(index as usize - 1),
        }
    }
}

/// Unfinished operations on a group of keys.
#[derive(Clone, Copy, Debug, Default)]
struct Busy {
    all: u32,
    writes: u32,
    changes: u32,
}

/// What the client has said of itself.
#[derive(Debug, Default)]
pub(crate) struct Client {
    pub(crate) is_resp3: bool,
    /// Came by the port for clients of clusters.
    pub(crate) is_of_cluster: bool,
    pub(crate) database: u8,
    pub(crate) name: String,
    pub(crate) id: u64,
    pub(crate) user: Option<User>,
    pub(crate) caller: Caller,
}

/// A transaction that is being gathered.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    pub(crate) commands: Vec<OwnedArguments>,
    /// A command was refused, so none is carried out.
    pub(crate) is_broken: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct RedisSession {
    pub(crate) client: Client,
    /// Received bytes whose commands have not begun.
    pub(crate) input: Vec<u8>,
    /// The memory of a long input.
    pub(crate) holding: Option<Holding>,
    pub(crate) output: Output,
    /// What is left of a request that is too long.
    pub(crate) skip: Option<Skip>,
    slots: VecDeque<Slot>,
    /// Number of the first slot.
    first: u64,
    busy: Option<Box<[Busy; GROUPS]>>,
    /// Operations that were begun and have no answer.
    pub(crate) under_way: u32,
    /// Bytes of the values that were written since no operation was under way.
    written_bytes: usize,
    /// Operations that have their next step to do.
    pub(crate) ready: Vec<RedisOperationId>,
    /// Commands of a transaction that are carried out one after the other.
    pub(crate) replay: VecDeque<OwnedArguments>,
    pub(crate) transaction: Option<Transaction>,
    pub(crate) watched: Vec<(Vec<u8>, Version)>,
    /// The ID that a command has just given a namespace: what follows waits until this shard knows it.
    pub(crate) awaited: Option<NamespaceId>,
    /// Why the database could not be made: the reply to the command that needs it.
    pub(crate) failure: Option<String>,
    /// A command is under way beside which no other may begin.
    is_exclusive: bool,
    /// The next command waits for one that is under way, or for the schema.
    pub(crate) is_blocked: bool,
    pub(crate) is_paused: bool,
    /// Ends when all replies are sent.
    pub(crate) is_closing: bool,
}

/// What answers need besides the session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyContext {
    /// In milliseconds since 2024-01-01.
    pub(crate) now_ms: u64,
    pub(crate) random: u64,
    pub(crate) size_max: usize,
}

impl ReplyContext {
    pub(crate) fn of<D: Disk, R: Runtime>(cx: &Context<D, R>) -> ReplyContext {
        ReplyContext {
            now_ms: cx.wall.as_millis(),
            random: cx.now.0 ^ cx.wall.0.rotate_left(32),
            size_max: cx.server_info.welcome.limits.value_size_max as usize,
        }
    }
}

fn group_of(token: Token) -> usize {
    // The high bits are those of the namespace's group and the partition.
    usize::try_from(token.0 % GROUPS as u64).unwrap_or(0)
}

/// The reply for a failure: what may be repeated begins so that clients repeat it.
pub(crate) fn error_of(failure: &Failure<'_>) -> String {
    let text = failure.message;
    match (failure.status, failure.status.class()) {
        (Status::UNAVAILABLE, _) => format!("CLUSTERDOWN {text}"),
        (Status::DENIED, _) => format!("NOPERM {text}"),
        (Status::FULL, _) => format!("OOM {text}"),
        (_, Class::NotStarted) => format!("TRYAGAIN {text}"),
        (_, Class::MayBeApplied) => format!("UNCERTAIN the write may have happened: {text}"),
        _ => format!("ERR {text}"),
    }
}

impl RedisSession {
    pub(crate) fn new(id: u64, value_size_max: usize) -> RedisSession {
        let (client, output) = (Client { id, ..Client::default() }, Output::new(value_size_max));
        RedisSession { client, output, ..RedisSession::default() }
    }

    pub(crate) fn set_address(&mut self, from: IpAddr) {
        self.client.caller.from = Some(from);
    }

    /// Whether nothing is under way.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.slots.is_empty()
    }

    /// Whether the session must be resumed after an answer, without waiting for more input.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        !self.ready.is_empty() || !self.replay.is_empty() || self.is_blocked || self.is_closing
    }

    /// What is to be sent: these bytes, and the replies to the commands under way.
    #[inline]
    pub(super) fn unsent(&self, bytes: usize) -> Unsent {
        Unsent { bytes, commands: self.slots.len() }
    }

    /// The next operation with a step to do, unless too much is under way.
    #[inline]
    pub(super) fn next_ready(&mut self) -> Option<RedisOperationId> {
        let place = *self.ready.last()?;
        let bytes = match self.step(place) {
            Some(Step::Change(change)) => change.written_bytes(),
            _ => 0,
        };
        if self.under_way < OPERATIONS_MAX && self.try_write(bytes) {
            self.ready.pop()
        } else {
            None
        }
    }

    /// Counts values of this size that are about to be written, unless they have to wait for those under way.
    #[inline]
    pub(super) fn try_write(&mut self, bytes: usize) -> bool {
        let all = if self.under_way == 0 { bytes } else { self.written_bytes + bytes };
        let fits = self.under_way == 0 || all <= WRITTEN_BYTES_MAX;
        if fits {
            self.written_bytes = all;
        }
        fits
    }

    /// Whether another command may begin at all.
    #[inline]
    pub(crate) fn has_room(&self) -> bool {
        self.slots.len() < COMMANDS_MAX && !self.is_exclusive
    }

    /// Whether an operation on this key may begin. `is_alone`: writes without a condition keep their order.
    #[inline]
    pub(crate) fn admits(&self, token: Token, access: Access, is_alone: bool) -> bool {
        let Some(busy) = self.busy.as_ref().filter(|_| !self.slots.is_empty()) else { return true };
        let busy = busy[group_of(token)];
        match access {
            Access::Read => busy.writes + busy.changes == 0,
            Access::Write if is_alone => busy.changes == 0,
            Access::Write | Access::Change => busy.all == 0,
        }
    }

    fn count(&mut self, group: u8, access: Access, by: i32) {
        let busy = self.busy.get_or_insert_with(|| Box::new([Busy::default(); GROUPS]));
        let busy = &mut busy[usize::from(group)];
        let change = |count: &mut u32| {
            *count =
                count.checked_add_signed(by).expect("an operation is counted once, and ends once");
        };
        change(&mut busy.all);
        match access {
            Access::Read => {}
            Access::Write => change(&mut busy.writes),
            Access::Change => change(&mut busy.changes),
        }
    }

    fn part(&mut self, step: Step, token: Token, access: Access) -> Part {
        let group = u8::try_from(group_of(token)).unwrap_or(0);
        self.count(group, access, 1);
        Part { step, group, access, reply: Vec::new() }
    }

    /// Begins a command with one operation.
    #[inline]
    pub(crate) fn enter(&mut self, step: Step, token: Token, access: Access) -> RedisOperationId {
        debug_assert!(self.admits(token, access, true), "earlier operations on the key allow it");
        let first = self.part(step, token, access);
        self.slots.push_back(Slot { first, others: Vec::new(), shape: None, waiting: 1, bytes: 0 });
        RedisOperationId { slot: self.first + self.slots.len() as u64 - 1, part: 0 }
    }

    /// Begins a command with an operation for each key, at least one.
    pub(crate) fn enter_all(
        &mut self,
        shape: Shape,
        operations: impl Iterator<Item = (Step, Token, Access)>,
    ) -> u64 {
        let mut parts: Vec<Part> =
            operations.map(|(step, token, access)| self.part(step, token, access)).collect();
        let waiting = u32::try_from(parts.len()).unwrap_or(u32::MAX);
        let first = parts.remove(0);
        self.slots.push_back(Slot { first, others: parts, shape: Some(shape), waiting, bytes: 0 });
        self.first + self.slots.len() as u64 - 1
    }

    /// Begins a command beside which no other may begin.
    pub(crate) fn enter_alone(&mut self, step: Step) -> RedisOperationId {
        assert!(self.is_idle(), "earlier commands are complete");
        self.is_exclusive = true;
        self.enter(step, Token::MIN, Access::Change)
    }

    /// Replies to a command that needs no operation.
    pub(crate) fn reply(&mut self, out: &mut Vec<u8>, fill: impl FnOnce(&mut Reply<'_>)) {
        let is_resp3 = self.client.is_resp3;
        if self.slots.is_empty() {
            return fill(&mut Reply { out, is_resp3 });
        }
        let mut reply = Vec::new();
        fill(&mut Reply { out: &mut reply, is_resp3 });
        let first = Part { step: Step::Done, group: 0, access: Access::Read, reply };
        self.slots.push_back(Slot { first, others: Vec::new(), shape: None, waiting: 0, bytes: 0 });
    }

    /// The step of an operation, to be taken out and put back.
    pub(crate) fn step(&mut self, place: RedisOperationId) -> Option<&mut Step> {
        let index = usize::try_from(place.slot.checked_sub(self.first)?).ok()?;
        Some(&mut self.slots.get_mut(index)?.part(place.part)?.step)
    }

    /// Handles the answer to an operation. Its reply, and those that waited for it, go to `out`.
    pub(crate) fn answered(
        &mut self,
        place: RedisOperationId,
        answer: &Answer<'_>,
        out: &mut Vec<u8>,
        moment: ReplyContext,
    ) {
        assert!(self.under_way > 0, "an operation gets one answer");
        self.under_way -= 1;
        let is_resp3 = self.client.is_resp3;
        let index = place.slot.checked_sub(self.first).and_then(|it| usize::try_from(it).ok());
        let index = index.expect("a reply is not sent before all of its answers");
        let slot = &mut self.slots[index];
        let is_next = index == 0 && slot.shape.is_none();
        let (is_list, earlier) = (slot.shape == Some(Shape::List), slot.bytes);
        let part = slot.part(place.part).expect("the place is one of this command");
        assert!(!matches!(part.step, Step::Done), "a complete operation gets no answer");
        let reply = &mut Reply { out: if is_next { out } else { &mut part.reply }, is_resp3 };
        let (begin, mut after) = (reply.out.len(), SessionEffects::default());
        if !part.step.take(answer, reply, moment, &mut after) {
            return self.ready.push(place);
        }
        if is_list && earlier + reply.out.len() > REPLY_BYTES_MAX {
            *reply.out = Vec::new();
            reply.error("ERR the reply would exceed 32 MiB: request fewer keys");
        }
        let bytes = earlier + reply.out.len() - begin;
        part.step = Step::Done;
        let (group, access) = (part.group, part.access);
        (slot.waiting, slot.bytes) = (slot.waiting - 1, bytes);
        if slot.waiting == 0 && access == Access::Read {
            self.output.note_read(bytes);
        }
        self.awaited = after.made.or(self.awaited);
        self.watched.append(&mut after.watched);
        self.replay.extend(after.replay);
        self.failure = after.failure.or(self.failure.take());
        self.count(group, access, -1);
        if index == 0 {
            self.send(out);
        }
    }

    /// Appends the replies that are complete and next.
    fn send(&mut self, out: &mut Vec<u8>) {
        while let Some(slot) = self.slots.front().filter(|slot| slot.waiting == 0) {
            gather(slot, out);
            self.slots.pop_front();
            self.first += 1;
        }
        self.is_exclusive &= !self.slots.is_empty();
        assert!(self.under_way == 0 || !self.is_idle(), "an unanswered operation keeps its slot");
    }
}

/// Joins the replies of a command's operations.
fn gather(slot: &Slot, out: &mut Vec<u8>) {
    let mut parts = std::iter::once(&slot.first).chain(&slot.others).map(|part| &part.reply);
    let error = || parts.clone().find(|reply| reply.first() == Some(&b'-'));
    let reply = &mut Reply { out, is_resp3: false };
    match slot.shape {
        None => reply.out.extend_from_slice(&slot.first.reply),
        Some(Shape::List) => {
            reply.array(slot.others.len() + 1);
            parts.for_each(|part| reply.out.extend_from_slice(part));
        }
        Some(_) if error().is_some() => {
            reply.out.extend_from_slice(error().map_or(&[][..], Vec::as_slice));
        }
        Some(Shape::AllOk) => reply.simple("OK"),
        Some(Shape::Sum) => reply.count(parts.by_ref().filter(|part| *part == b":1\r\n").count()),
    }
}

/// Replies with a string that is stored as these values.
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

impl Step {
    /// The next read or write, if it is not that of a change.
    pub(super) fn operation(&self) -> Option<Change> {
        let read = |key: &[u8]| Some(Change { key: key.to_vec(), ..Change::default() });
        match self {
            Step::Watch { keys, found } => read(keys.get(found.len())?),
            Step::Verify { keys, at, .. } => read(&keys.get(*at)?.0),
            Step::Transfer(transfer) => Some(transfer.operation()),
            _ => None,
        }
    }

    /// Takes an answer. Returns whether the operation is complete, with its reply; else it has a next step.
    fn take(
        &mut self,
        answer: &Answer<'_>,
        reply: &mut Reply<'_>,
        moment: ReplyContext,
        after: &mut SessionEffects,
    ) -> bool {
        // Of another shard or node.
        if let Answer::Raw(status, body) = answer
            && (status.class() != Class::Answered
                || !matches!(self, Step::Walk(_) | Step::Create(_) | Step::Flush(_)))
        {
            let body = body.side_by_side();
            let broken =
                Failure::new(Status::UNAVAILABLE, "invalid response from another shard or node");
            let is_read = match self {
                Step::Get { .. } | Step::Watch { .. } | Step::Verify { .. } => true,
                Step::Change(change) => change.is_reading() || *status == Status::NOT_FOUND,
                Step::Transfer(transfer) => transfer.operation().is_reading(),
                _ => false,
            };
            return match *status {
                Status::CONDITION_FALSE => {
                    let info = response::decode_write(&body).unwrap_or_default();
                    self.take(&Answer::ConditionFalse(info), reply, moment, after)
                }
                status if status.class() != Class::Answered => {
                    let failure = response::decode_failure(status, &body).unwrap_or(broken);
                    self.take(&Answer::Failure(failure), reply, moment, after)
                }
                _ if is_read => match ReadReply::decode(&body) {
                    Ok(read) => {
                        self.take(&Answer::Read(read.facts, &read.values), reply, moment, after)
                    }
                    Err(_) => self.take(&Answer::Failure(broken), reply, moment, after),
                },
                // RENAME deletes the old key next, so only the response to a write may confirm the new key.
                status
                    if matches!(self, Step::Transfer(_))
                        && (status != Status::OK || response::decode_write(&body).is_err()) =>
                {
                    reply.error("ERR unexpected response from another shard or node");
                    true
                }
                _ => self.take(&Answer::Written(Default::default()), reply, moment, after),
            };
        }
        match (&mut *self, answer) {
            // Another client was faster.
            (Step::Create(_), Answer::Failure(failure)) if failure.status == Status::FAILED => {}
            (Step::Create(_), Answer::Failure(failure)) => after.failure = Some(error_of(failure)),
            (Step::Create(_), answer) => after.made = new_id(answer),
            (Step::Flush(_), Answer::Raw(..)) => {
                after.made = new_id(answer);
                reply.simple("OK");
            }
            (Step::Change(change), answer) => return change.take(answer, reply, moment),
            (Step::Transfer(transfer), answer) => return transfer.take(answer, reply),
            (Step::Verify { keys, at, commands }, Answer::Read(_, values)) => {
                let version = values.first().map(|value| value.version).unwrap_or_default();
                if keys[*at].1 != version {
                    reply.null_array();
                    return true;
                }
                *at += 1;
                if *at < keys.len() {
                    return false;
                }
                reply.array(commands.len());
                after.replay = std::mem::take(commands);
            }
            (Step::Watch { keys, found }, Answer::Read(_, values)) => {
                found.push(values.first().map(|value| value.version).unwrap_or_default());
                if found.len() < keys.len() {
                    return false;
                }
                after.watched = std::mem::take(keys).into_iter().zip(found.drain(..)).collect();
                reply.simple("OK");
            }
            (_, Answer::Failure(failure)) => reply.error(&error_of(failure)),
            (Step::Get { is_loose }, Answer::Read(_, values)) => get(values, *is_loose, reply),
            (Step::Set, _) => reply.simple("OK"),
            (Step::SetIfAbsent { is_number: true }, answer) => {
                reply.integer(i64::from(matches!(answer, Answer::Written(_))));
            }
            (Step::SetIfAbsent { .. }, Answer::Written(_)) => reply.simple("OK"),
            (Step::SetIfAbsent { .. }, _) => reply.null(),
            (Step::Walk(walk), Answer::Raw(_, body)) => {
                return walk.take(&body.side_by_side(), reply);
            }
            _ => reply.error("ERR unexpected response from another shard or node"),
        }
        true
    }
}

/// An ID that a change of the schema has given out, from its reply.
fn new_id(answer: &Answer<'_>) -> Option<NamespaceId> {
    let Answer::Raw(_, body) = answer else { return None };
    let reply: serde_json::Value = serde_json::from_slice(&body.side_by_side()).ok()?;
    let id = reply["id"].as_u64().or(reply["ids"][0].as_u64())?;
    u32::try_from(id).ok().map(NamespaceId)
}

/// The value that a read has found.
pub(crate) fn entry_of(values: &[ValueRef<'_>]) -> (Entry, Option<Version>) {
    match values.first() {
        None => (Entry { data: Data::Absent, ..Entry::default() }, None),
        Some(found) => (Entry::stored(found.value.to_vec(), found.expiry_ms), Some(found.version)),
    }
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::Timestamp;
    use annulus_net::redis::table::Verb;
    use annulus_net::wire::response::{ReadInfo, WriteInfo};

    use super::*;

    const UNEXPECTED: &str = "-ERR unexpected response from another shard or node\r\n";

    /// Passes answers to a RENAME, RENAMENX or COPY. Returns the reply, if the last answer ends the command.
    fn transfer_reply(verb: Verb, answers: &[&Answer<'_>]) -> Option<String> {
        let mut arguments = OwnedArguments::default();
        ["command", "old", "new"].iter().for_each(|it| arguments.push(it.as_bytes()));
        let mut step = Step::Transfer(Box::new(Transfer::new(verb, arguments.as_ref()).unwrap()));
        let (mut out, moment) = (Vec::new(), ReplyContext { now_ms: 0, random: 0, size_max: 0 });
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
                assert_eq!(reply.as_deref(), Some(UNEXPECTED), "{verb:?} {answers:?}");
            }
        }
    }

    /// Any successful status used to confirm the write of the new key, and RENAME then deleted the old key.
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
                assert_eq!(reply.as_deref(), Some(UNEXPECTED), "{verb:?} {answer:?}");
            }
        }
        let renamed = transfer_reply(Verb::Rename, &[&found, &written, &written]);
        assert_eq!(renamed.as_deref(), Some("+OK\r\n"));
        assert_eq!(transfer_reply(Verb::Copy, &[&found, &written]).as_deref(), Some(":1\r\n"));
    }

    #[test]
    fn rename_fails_if_the_source_changes_before_it_is_deleted() {
        let values = one_value();
        let found = Answer::Read(ReadInfo::default(), &values);
        let written = Answer::Written(WriteInfo::default());
        let changed = Answer::ConditionFalse(WriteInfo::default());
        for verb in [Verb::Rename, Verb::Renamenx] {
            let reply = transfer_reply(verb, &[&found, &written, &changed]).unwrap();
            assert!(reply.starts_with("-ERR another client changed the source key"), "{reply}");
        }
    }

    /// The body of the failure used to be decoded as a page.
    #[test]
    fn scan_reports_the_failure_of_another_node() {
        let mut step = Step::Walk(Box::new(Walk::new(Verb::Dbsize, NamespaceId(0), 0)));
        let (status, body) = Answer::Failure(Failure::new(Status::BUSY, "overloaded")).to_bytes();
        let (mut out, moment) = (Vec::new(), ReplyContext { now_ms: 0, random: 0, size_max: 0 });
        let reply = &mut Reply { out: &mut out, is_resp3: false };
        let answer = Answer::Raw(status, body.as_slice().into());
        assert!(step.take(&answer, reply, moment, &mut SessionEffects::default()));
        assert_eq!(out, b"-TRYAGAIN overloaded\r\n");
    }
}
