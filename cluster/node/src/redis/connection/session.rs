//! A connection that speaks the Redis protocol: commands that are under way, and their replies in order.
//!
//! ```text
//! command -> slot: one operation, or one for each key -> replies wait here for those before them -> output
//! ```
//! Invariant: a read begins when no earlier write of the connection to its key is unfinished, a write that depends on
//! the value when nothing is. A short command on one key is held in its slot until then, and later commands on other
//! keys go ahead. Any other command stays in `input`, with all that follows. So commands on one key take effect in
//! order.

mod accounting;

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::net::IpAddr;
use std::ops::Range;
use std::rc::Rc;

use ahash::AHashMap;
use annulus_engine::model::{Instant, NamespaceId, Token};
use annulus_net::server_connection::{Caller, MemoryBudget, User};
use annulus_net::wire::status::Status;
use annulus_redis::internal::error_code::ErrorCode;
use annulus_redis::internal::script::{self, Digest};
use annulus_redis::reply::Reply;
use annulus_redis::request::OwnedArguments;

use crate::accounting::quotas::{Account, Demand};
use crate::delivery::answer::{Answer, ConnectionKey, RedisOperationId};
use crate::frontend::reply_memory::{ReplyKind, WINDOW_BYTES};
use crate::redis::changes::change::{Change, ChangeStep, REPLY_BYTES_MAX, ReplyContext};
use crate::redis::changes::key_command::EVAL_WITHOUT_GROWTH;
use crate::redis::cluster::MapVersion;
use crate::redis::cluster::map_readers::Reader;
use crate::redis::cluster::redirect::SlotUsage;
use crate::redis::connection::output::Output;
use crate::redis::connection::step::{SessionEffects, Step, reply_to_get};
use crate::redis::connection::tracking::KeyTracking;
use crate::redis::connection::transaction::{Replay, Transaction, Watched, add_watched};
use crate::redis::input::Input;

/// Most commands that are under way.
const COMMANDS_MAX: usize = 1024;
/// Most operations of a connection that are under way: a shard takes some thousands.
pub(crate) const OPERATIONS_MAX: u32 = 1024;
/// Most bytes of values that a connection writes at a time, unless it is one value. A shard slows writers down by late
/// answers; all at once may be more than it can ever take. Held commands have the same limit.
pub(crate) const WRITTEN_BYTES_MAX: usize = 512 << 10;
/// Memory of one operation of a command, apart from its key and arguments, in bytes.
pub(crate) const PART_BYTES: usize = 512;

/// Which operations on the same key may be under way at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    /// Does not depend on the value.
    Write,
    Change,
}

impl Access {
    /// Only a read can be repeated.
    pub(crate) fn reply_kind(self) -> ReplyKind {
        if self == Access::Read { ReplyKind::Droppable } else { ReplyKind::Final }
    }
}

/// How the replies of a command's operations become one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    List,
    Sum,
    /// `OK`, or the first error.
    AllOk,
}

/// Whether an operation is in the count of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tracking {
    /// No: it has just begun, and may be answered at once.
    Untracked,
    /// No: it waits for earlier operations on the key.
    Held,
    Counted,
}

/// Whether an operation is in the count of the reads under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reading {
    No,
    Counted,
    /// No: it is among the ready operations, and waits for memory.
    Waiting,
}

#[derive(Debug)]
struct Part {
    reading: Reading,
    /// Where the output keeps the key of a GET, or the key and the value of a replicated SET.
    key: Range<usize>,
    step: Step,
    token: Token,
    access: Access,
    tracking: Tracking,
    reply: Vec<u8>,
}

impl Part {
    #[inline]
    fn new(step: Step, token: Token, access: Access) -> Part {
        Part {
            reading: Reading::No,
            key: 0..0,
            step,
            token,
            access,
            tracking: Tracking::Untracked,
            reply: Vec::new(),
        }
    }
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
    /// Bytes of its keys in the output.
    key_bytes: usize,
    /// Memory of a command on several keys, in bytes.
    cost: usize,
}

impl Slot {
    #[inline]
    fn new(first: Part, waiting: u32) -> Slot {
        Slot { first, others: Vec::new(), shape: None, waiting, bytes: 0, key_bytes: 0, cost: 0 }
    }

    fn part(&mut self, index: u32) -> Option<&mut Part> {
        match index {
            0 => Some(&mut self.first),
            _ => self.others.get_mut(index as usize - 1),
        }
    }
}

/// Unfinished operations on a key.
#[derive(Debug, Default)]
struct Busy {
    all: u32,
    writes: u32,
    changes: u32,
    /// Whether one of the ended operations has needed the key's first replica. Held writes follow it there.
    needs_first_replica: bool,
    /// The slots of the commands that begin one after the other when `all` is zero.
    held: VecDeque<u64>,
}

impl Busy {
    fn count(&mut self, access: Access, by: i32) {
        let change = |count: &mut u32| {
            *count =
                count.checked_add_signed(by).expect("an operation is counted once, and ends once");
        };
        change(&mut self.all);
        match access {
            Access::Read => {}
            Access::Write => change(&mut self.writes),
            Access::Change => change(&mut self.changes),
        }
    }
}

/// What the client has said of itself.
#[derive(Debug, Default)]
pub(crate) struct Client {
    pub(crate) is_resp3: bool,
    /// Came by the port for clients of clusters.
    pub(crate) is_of_cluster: bool,
    /// This connection has read the slot map.
    pub(crate) has_read_map: bool,
    /// The slot map when the client connected, last read the map, or was last asked to reload it.
    pub(crate) map_version: MapVersion,
    /// Whether `map_version` describes the client's map, and not merely the time of its connection.
    pub(crate) is_map_checked: bool,
    /// See [`Reader::library`].
    pub(crate) library: u32,
    pub(crate) database: u8,
    pub(crate) name: String,
    pub(crate) id: u64,
    pub(crate) user: Option<User>,
    pub(crate) caller: Caller,
}

impl Client {
    pub(crate) fn reader(&self) -> Option<Reader> {
        Some(Reader { address: self.caller.from?, library: self.library })
    }
}

/// The state of one Redis connection: its input, its unfinished commands and their replies.
#[derive(Debug, Default)]
pub(crate) struct RedisSession {
    pub(crate) client: Client,
    pub(crate) input: Input,
    pub(crate) output: Output,
    pub(crate) quota: SessionQuota,
    pub(crate) lateness: super::lateness::Lateness,
    pub(crate) slot_usage: SlotUsage,
    /// `None` unless CLIENT TRACKING is on.
    pub(crate) tracking: Option<Box<KeyTracking>>,
    slots: VecDeque<Slot>,
    /// Number of the first slot.
    first: u64,
    busy: AHashMap<Token, Busy>,
    /// Operations that were begun and have no answer.
    pub(crate) under_way: u32,
    /// Bytes of the values that were written since no operation was under way.
    written_bytes: usize,
    /// Bytes of the held commands, and of the commands on several keys.
    entered_bytes: usize,
    /// Operations that have their next step to do.
    pub(crate) ready: Vec<RedisOperationId>,
    /// The rest of a transaction, which is carried out one command after the other.
    pub(crate) replay: VecDeque<Replay>,
    pub(crate) transaction: Option<Transaction>,
    pub(crate) watched: Vec<Watched>,
    /// WATCH was refused as inexact. The next transaction may have been sent already, and must not run without it.
    pub(crate) is_watch_refused: bool,
    /// The ID that a command has just given a namespace: what follows waits until this shard knows it.
    pub(crate) awaited: Option<NamespaceId>,
    /// Why the database could not be made: the reply to the command that needs it.
    pub(crate) failure: Option<String>,
    /// A command is under way beside which no other may begin.
    is_exclusive: bool,
    /// The next command waits for one that is under way, or for the schema.
    pub(crate) is_blocked: bool,
    /// The next command is in the line of `turns.rs`.
    pub(crate) awaits_turn: bool,
    /// The script of the next command, if the other nodes were asked for it already.
    pub(crate) requested_script: Option<Digest>,
    /// Ends when all replies are sent.
    pub(crate) is_closing: bool,
    /// When it was opened, or last found with unfinished commands or unsent replies.
    pub(crate) busy_at: annulus_engine::model::Instant,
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

    /// Whether the connection is to be closed now.
    #[inline]
    pub(crate) fn is_over(&self) -> bool {
        self.is_closing && self.is_idle() && self.replay.is_empty()
    }

    /// Whether the session must be resumed after an answer, without waiting for more input.
    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        !self.ready.is_empty()
            || !self.replay.is_empty()
            || self.is_blocked
            || self.is_closing
            || self.has_invalidation()
    }

    #[inline]
    fn has_invalidation(&self) -> bool {
        self.tracking.as_ref().is_some_and(|it| it.has_invalidation())
    }

    /// Sends a pending invalidation after the replies to all earlier commands, unless a transaction is incomplete.
    #[inline]
    pub(crate) fn send_invalidation(&mut self, out: &mut Vec<u8>) {
        if self.has_invalidation()
            && self.has_room()
            && self.replay.is_empty()
            && self.transaction.is_none()
            && let Some(mut tracking) = self.tracking.take()
        {
            self.reply(out, |reply| tracking.push_invalidation(reply));
            self.tracking = Some(tracking);
        }
    }

    /// Whether another command may begin at all.
    #[inline]
    pub(crate) fn has_room(&self) -> bool {
        self.slots.len() < COMMANDS_MAX && !self.is_exclusive && self.output.partial <= WINDOW_BYTES
    }

    /// Whether an operation on this key may begin. `is_alone`: writes without a condition keep their order.
    #[inline]
    pub(crate) fn admits(&self, token: Token, access: Access, is_alone: bool) -> bool {
        if self.busy.is_empty() {
            return true;
        }
        self.busy.get(&token).is_none_or(|busy| {
            busy.held.is_empty()
                && match access {
                    Access::Read => busy.writes + busy.changes == 0,
                    Access::Write if is_alone => busy.changes == 0,
                    Access::Write | Access::Change => false,
                }
        })
    }

    /// Begins a command with one operation. Unless it is answered at once, the caller must [`RedisSession::track`] it.
    #[inline]
    pub(crate) fn enter(&mut self, step: Step, token: Token, access: Access) -> RedisOperationId {
        let (first, place) = (Part::new(step, token, access), self.next_place());
        self.slots.push_back(Slot::new(first, 1));
        place
    }

    /// The place that [`RedisSession::enter`] returns next.
    #[inline]
    pub(crate) fn next_place(&self) -> RedisOperationId {
        RedisOperationId { slot: self.first + self.slots.len() as u64, part: 0 }
    }

    /// Makes later commands on the key of an operation wait for it, unless it is complete.
    #[inline]
    pub(crate) fn track(&mut self, place: RedisOperationId) {
        let Some(part) = self.part(place).filter(|it| !matches!(it.step, Step::Done)) else {
            return;
        };
        assert_ne!(part.tracking, Tracking::Counted, "an operation is counted once");
        part.tracking = Tracking::Counted;
        let (token, access) = (part.token, part.access);
        self.busy.entry(token).or_default().count(access, 1);
    }

    /// Begins a change, or holds it until the earlier operations on its key have ended.
    pub(crate) fn enter_change(&mut self, token: Token, mut change: Change) {
        let access = if change.writes() { Access::Change } else { Access::Read };
        if self.admits(token, access, false) {
            let place = self.enter(Step::Change(ChangeStep::new(change)), token, access);
            self.track(place);
            return self.ready.push(place);
        }
        if let Some(Part { step: Step::Change(last), tracking: Tracking::Held, .. }) =
            self.slots.back_mut().map(|slot| &mut slot.first)
        {
            let before = last.size();
            if last.combine(&mut change) {
                self.entered_bytes += last.size() - before;
                return;
            }
        }
        self.entered_bytes += change.size();
        let place = self.enter(Step::Change(ChangeStep::new(change)), token, access);
        self.part(place).expect("it was just entered").tracking = Tracking::Held;
        self.busy.get_mut(&token).expect("the key is busy").held.push_back(place.slot);
    }

    /// Begins a command with an operation for each key, at least one. `cost` has passed [`Self::try_enter`].
    pub(crate) fn enter_all(
        &mut self,
        shape: Shape,
        cost: usize,
        operations: impl Iterator<Item = (Step, Token, Access)>,
    ) -> u64 {
        let mut parts: Vec<Part> =
            operations.map(|(step, token, access)| Part::new(step, token, access)).collect();
        let waiting = u32::try_from(parts.len()).unwrap_or(u32::MAX);
        let first = parts.remove(0);
        self.entered_bytes += cost;
        self.slots.push_back(Slot {
            others: parts,
            shape: Some(shape),
            cost,
            ..Slot::new(first, waiting)
        });
        self.first + self.slots.len() as u64 - 1
    }

    /// Begins a command beside which no other may begin.
    pub(crate) fn enter_alone(&mut self, step: Step) {
        assert!(self.is_idle(), "earlier commands are complete");
        self.is_exclusive = true;
        let place = self.enter(step, Token::MIN, Access::Change);
        self.ready.push(place);
    }

    /// Replies to a command that needs no operation.
    pub(crate) fn reply(&mut self, out: &mut Vec<u8>, fill: impl FnOnce(&mut Reply<'_>)) {
        let is_resp3 = self.client.is_resp3;
        if self.slots.is_empty() {
            return fill(&mut Reply { out, is_resp3 });
        }
        let mut first = Part::new(Step::Done, Token::MIN, Access::Read);
        fill(&mut Reply { out: &mut first.reply, is_resp3 });
        let bytes = first.reply.len();
        self.output.partial += bytes;
        self.slots.push_back(Slot { bytes, ..Slot::new(first, 0) });
    }

    #[inline]
    fn part(&mut self, place: RedisOperationId) -> Option<&mut Part> {
        let index = usize::try_from(place.slot.checked_sub(self.first)?).ok()?;
        self.slots.get_mut(index)?.part(place.part)
    }

    /// The step of an operation, to be taken out and put back.
    pub(crate) fn step(&mut self, place: RedisOperationId) -> Option<&mut Step> {
        Some(&mut self.part(place)?.step)
    }

    /// Whether an operation lists the keys of a database.
    pub(crate) fn is_walking(&mut self, place: RedisOperationId) -> bool {
        matches!(self.step(place), Some(Step::Walk(_)))
    }

    /// Whether a failure of an operation leads to a second attempt, instead of a reply.
    pub(crate) fn is_retried_after(&mut self, place: RedisOperationId, status: Status) -> bool {
        self.step(place).is_some_and(|step| step.is_retried_after(status))
    }

    /// Whether the answer to an operation would run a script, although scripts have used up this loop iteration.
    #[inline]
    pub(crate) fn must_await_turn(&mut self, place: RedisOperationId) -> bool {
        script::must_yield()
            && matches!(self.step(place), Some(Step::Change(step))
                if !step.writes && step.change.as_ref().is_some_and(Change::has_script))
    }

    /// Handles the answer to an operation. Its reply, and those that waited for it, go to `out`.
    pub(crate) fn answered(
        &mut self,
        place: RedisOperationId,
        answer: &Answer<'_>,
        out: &mut Vec<u8>,
        moment: ReplyContext,
        budget: &MemoryBudget,
    ) {
        assert!(self.under_way > 0, "an operation gets one answer");
        self.under_way -= 1;
        let part = self.part(place).expect("a reply is not sent before all of its answers");
        let was_counted = std::mem::replace(&mut part.reading, Reading::No) == Reading::Counted;
        let repeatable_size = match &part.step {
            _ if matches!(answer, Answer::Failure(_)) => 0,
            Step::Get { .. } => answer.read_size(),
            Step::Change(step) if !step.writes => {
                step.change.as_ref().map_or(0, |it| it.expected_reply_size(answer.read_size()))
            }
            _ => 0,
        };
        self.output.reads -= u32::from(was_counted);
        if !self.keeps(budget, place.slot, repeatable_size, out) {
            return self.postpone_read(place);
        }
        let is_resp3 = self.client.is_resp3;
        let index = place.slot.checked_sub(self.first).and_then(|it| usize::try_from(it).ok());
        let index = index.expect("a reply is not sent before all of its answers");
        let slot = &mut self.slots[index];
        let slot_is_single = slot.shape.is_none();
        let is_next = index == 0 && slot_is_single;
        // A value that the limit of a reply leaves out was read all the same.
        let answer_size = if slot.shape.is_some() { repeatable_size } else { 0 };
        let (is_list, earlier) = (slot.shape == Some(Shape::List), slot.bytes);
        let part = slot.part(place.part).expect("the place is one of this command");
        assert!(!matches!(part.step, Step::Done), "a complete operation gets no answer");
        if !is_next && slot_is_single && part.reply.capacity() == 0 {
            part.reply = self.output.buffers.take();
        }
        let reply = &mut Reply { out: if is_next { out } else { &mut part.reply }, is_resp3 };
        let (begin, mut after) = (reply.out.len(), SessionEffects::default());
        let is_complete = part.step.take(answer, reply, moment, &mut after);
        if let Some(account) = &self.quota.account
            && !matches!(part.step, Step::Set | Step::ReplicatedSet(_))
        {
            account.charge_response(after.charged_bytes.unwrap_or_else(|| answer.read_size()));
        }
        if let Step::Walk(walk) = &part.step {
            self.output.names = if is_complete { 0 } else { walk.memory() };
        }
        if !is_complete {
            return self.ready.push(place);
        }
        if is_list && earlier + reply.out.len() > REPLY_BYTES_MAX {
            *reply.out = Vec::new();
            reply.error("ERR the reply would exceed 32 MiB: request fewer keys");
        }
        let bytes = earlier + reply.out.len() - begin;
        let is_read = part.access == Access::Read
            || matches!(&part.step, Step::Change(step) if step.returns_data);
        let needs_first_replica = matches!(&part.step, Step::Change(it) if it.needs_first_replica);
        part.step = Step::Done;
        let (token, access, tracking) = (part.token, part.access, part.tracking);
        (slot.waiting, slot.bytes) = (slot.waiting - 1, bytes);
        self.output.partial += bytes - earlier;
        if is_read && !matches!(answer, Answer::Failure(_)) {
            self.output.estimate.note(answer_size.max(bytes - earlier));
        }
        if self.is_exclusive {
            self.take_effects(after);
        }
        if tracking == Tracking::Counted {
            self.release(token, access, needs_first_replica);
        }
        if index == 0 {
            self.send(out);
        }
    }

    /// Handles the immediate answer to a GET that has not been entered. Returns false if there is no memory for it.
    #[inline]
    pub(crate) fn answered_without_slot(
        &mut self,
        answer: &Answer<'_>,
        out: &mut Vec<u8>,
        budget: &MemoryBudget,
    ) -> bool {
        assert!(self.is_idle(), "no earlier reply is pending");
        if !self.keeps(budget, self.first, answer.read_size(), out) {
            return false;
        }
        if let Some(account) = &self.quota.account {
            account.charge_response(answer.read_size());
        }
        let begin = out.len();
        reply_to_get(answer, &mut Reply { out, is_resp3: self.client.is_resp3 });
        self.output.estimate.note(out.len() - begin);
        true
    }

    fn take_effects(&mut self, after: SessionEffects) {
        self.awaited = after.made.or(self.awaited);
        add_watched(&mut self.watched, after.watched);
        self.replay.extend(after.replay);
        self.failure = after.failure.or(self.failure.take());
        if let Some(transaction) = &mut self.transaction {
            transaction.is_answered |= after.has_answered_exec;
        }
    }

    /// An operation has ended. If it was the last one on its key, the next held command is ready.
    fn release(&mut self, token: Token, access: Access, needs_first_replica: bool) {
        let Entry::Occupied(mut busy) = self.busy.entry(token) else {
            unreachable!("the operation was counted");
        };
        busy.get_mut().count(access, -1);
        busy.get_mut().needs_first_replica |= needs_first_replica;
        if busy.get().all > 0 {
            return;
        }
        let Some(slot) = busy.get_mut().held.pop_front() else {
            busy.remove();
            return;
        };
        let (place, must_follow) =
            (RedisOperationId { slot, part: 0 }, busy.get().needs_first_replica);
        let Some(Step::Change(step)) = self.step(place) else {
            unreachable!("only changes are held");
        };
        step.needs_first_replica |= must_follow;
        let size = step.size();
        self.entered_bytes -= size;
        self.track(place);
        self.ready.push(place);
    }

    /// Appends the replies that are complete and next.
    fn send(&mut self, out: &mut Vec<u8>) {
        while let Some(slot) = self.slots.pop_front_if(|slot| slot.waiting == 0) {
            self.output.partial -= slot.bytes;
            self.output.pop_keys(slot.key_bytes);
            self.entered_bytes -= slot.cost;
            match slot.shape {
                Some(shape) => gather(shape, slot, out),
                None => {
                    out.extend_from_slice(&slot.first.reply);
                    self.output.buffers.recycle(slot.first.reply);
                }
            }
            self.first += 1;
        }
        if self.slots.is_empty() {
            assert!(self.under_way == 0, "an unanswered operation keeps its slot");
            debug_assert_eq!(self.output.reads, 0, "a counted read keeps its slot");
            debug_assert!(self.busy.is_empty() && self.entered_bytes == 0, "no key is busy");
            self.is_exclusive = false;
            // Only a command with very many keys needs more.
            if self.busy.capacity() > 4 * COMMANDS_MAX {
                self.busy = AHashMap::new();
            }
        }
    }
}

/// Joins the replies of a command's operations.
fn gather(shape: Shape, slot: Slot, out: &mut Vec<u8>) {
    let reply = &mut Reply { out, is_resp3: false };
    if shape == Shape::List {
        reply.array(slot.others.len() + 1);
        reply.out.reserve(slot.bytes);
        // Each part is freed once it is copied, so that a long list is not in memory twice.
        let parts = std::iter::once(slot.first).chain(slot.others);
        return parts.for_each(|part| reply.out.extend_from_slice(&part.reply));
    }
    let parts = std::iter::once(&slot.first).chain(&slot.others).map(|part| part.reply.as_slice());
    let may_have_written = |part: &[u8]| match ErrorCode::of(part) {
        Some(code) => code == ErrorCode::Uncertain,
        None => slot.first.access != Access::Read && part != b":0\r\n",
    };
    match (shape, parts.clone().find(|part| ErrorCode::of(part).is_some())) {
        // Any other error tells the client that the command has had no effect.
        (_, Some(error)) if !may_have_written(error) && parts.clone().any(may_have_written) => {
            let error = String::from_utf8_lossy(&error[1..]);
            let cause = error.trim_end().split_once(' ').map_or("", |(_, cause)| cause);
            reply.error(&format!("UNCERTAIN the command was applied to only some keys: {cause}"));
        }
        (_, Some(error)) => reply.out.extend_from_slice(error),
        (Shape::AllOk, None) => reply.simple("OK"),
        (_, None) => reply.count(parts.filter(|part| *part == b":1\r\n").count()),
    }
}

/// The quota state of a connection.
#[derive(Debug, Default)]
pub(crate) struct SessionQuota {
    pub(crate) connection: Option<ConnectionKey>,
    /// The account of the database that the commands under way use, if it has a limit.
    pub(crate) account: Option<Rc<Account>>,
    /// The command is part of a transaction that was checked as a whole.
    pub(crate) is_checked: bool,
    /// No command on a limited database begins before this time: `throttle.rs`.
    pub(crate) paused_until: Instant,
}

impl SessionQuota {
    /// Charges a command that has begun.
    #[inline]
    pub(crate) fn charge(&self, demand: impl FnOnce() -> Demand) {
        if let Some(account) = &self.account {
            account.charge(demand());
        }
    }

    /// Whether the database of the commands under way has a limit on bytes per second.
    #[inline]
    pub(crate) fn limits_bytes(&self) -> bool {
        self.account.as_ref().is_some_and(|account| account.quota.bytes_per_second > 0)
    }

    /// Over the storage quota, turns a script that may write into one that may only delete.
    pub(crate) fn restrict(&self, arguments: OwnedArguments) -> OwnedArguments {
        let is_full = self.account.as_ref().is_some_and(|account| account.is_full());
        if !is_full || !arguments.as_ref().get(0).eq_ignore_ascii_case(b"eval") {
            return arguments;
        }
        let mut restricted = OwnedArguments::default();
        restricted.push(EVAL_WITHOUT_GROWTH);
        arguments.as_ref().from(1).iter().for_each(|argument| restricted.push(argument));
        restricted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_of_a_partly_applied_command_is_uncertain() {
        const DOWN: &str = "-CLUSTERDOWN down\r\n";
        const PARTLY: &str = "-UNCERTAIN the command was applied to only some keys: down\r\n";
        for (access, other, expected) in [
            (Access::Change, ":1\r\n", PARTLY),
            (Access::Write, "+OK\r\n", PARTLY),
            (Access::Write, "-UNCERTAIN late\r\n", PARTLY),
            (Access::Change, ":0\r\n", DOWN),
            (Access::Write, DOWN, DOWN),
            (Access::Read, ":1\r\n", DOWN),
        ] {
            let part = |text: &str| Part {
                reply: text.as_bytes().to_vec(),
                ..Part::new(Step::Done, Token::MIN, access)
            };
            let (first, others, mut out) = (part(DOWN), vec![part(other)], Vec::new());
            gather(Shape::Sum, Slot { others, ..Slot::new(first, 0) }, &mut out);
            assert_eq!(String::from_utf8(out).unwrap(), expected, "{access:?} {other}");
        }
    }
}
