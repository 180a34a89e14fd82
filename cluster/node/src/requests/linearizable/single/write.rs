//! The writes of a single node that need no round.
//!
//! ```text
//! the key's last record: unsynced, or in memory -> the condition holds, and the write is new -> the log -> reply
//!                                               -> the condition is false for a synced record           -> reply
//!                                               -> anything else, such as a retry: an operation
//! ```
//! `annulus_cluster::linearizable` (`single.rs`) has the rules.
//!
//! Invariant: no proposal for the key is queued. A reply that depends on an unsynced record waits for a later record of
//! the log. A write that is left to an operation has changed nothing.

use std::io::Write as _;

use annulus_cluster::internal::{KeyToken, conclusion, is_crowded, may_replace, remember};
use annulus_cluster::linearizable::{Ended, Expect, Goal, Version, value};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Kind, NamespaceId, RecordRef, Timestamp, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Applied, Probe};
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::operation::Operation as Request;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::accounting::timing::Label;
use crate::context::Context;
use crate::context::writes::{Waiting, WriteSample};
use crate::delivery::answer::Answer;
use crate::delivery::reply::{Target, client_message, failure_of};
use crate::lifecycle::SafetyRule;
use crate::requests::linearizable::Paxos;
use crate::requests::linearizable::begin::goal_of;
use crate::requests::linearizable::derived::INTEGER_SIZE_MAX;
use crate::requests::linearizable::offers::has_only_forgotten;
use crate::requests::linearizable::operation::{Increment, Write};

/// Largest buffer that is kept for the next write, in bytes.
const BUFFER_SIZE_MAX: usize = 64 << 10;

/// A client's put, delete or ADD.
struct DirectWrite<'a> {
    token: Token,
    namespace: NamespaceId,
    key: &'a [u8],
    goal: Goal,
    write: Write,
    value: Value<'a>,
    add: Option<Increment>,
}

/// The state of the record on which a write is built.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Base {
    Visible,
    Unsynced,
}

/// Returns the target if the write needs an operation.
pub(super) fn execute<'r, 's, D: Disk, R: Runtime>(
    paxos: &mut Paxos,
    cx: &mut Context<D, R>,
    target: Target<'r, 's>,
    deadline: Instant,
    request: &Request<'_>,
    flags: OperationFlags,
) -> Option<Target<'r, 's>> {
    let (token, (namespace, key)) = (request.token(), request.key());
    if paxos.has_proposals(KeyToken::new(token, namespace, key)) || cx.store.is_unknown(token) {
        return Some(target);
    }
    let (goal, once, write, value) = match goal_of(cx, request) {
        Ok(_) if deadline <= cx.now => {
            cx.refuse(target, Failure::new(Status::EXPIRED, "the deadline had passed"));
            return None;
        }
        Ok((goal @ Goal::Write(_, once), Some(write), value)) => (goal, once, write, value),
        Ok(_) => unreachable!("it is a write"),
        Err(failure) => {
            cx.refuse(target, failure);
            return None;
        }
    };
    let add = flags.has(OperationFlags::ADD).then(|| Increment::new(value, write.expiry, once));
    let direct = &mut DirectWrite { token, namespace, key, goal, write, value, add };
    let Some(base) = direct.read_base(paxos, cx) else { return Some(target) };
    if !may_replace(&goal, &paxos.contents, cx.wall) {
        let is_repeated = flags.has(OperationFlags::REPEATED);
        let ended = conclusion(goal, is_repeated, &paxos.contents, cx.expiry_view(), cx.wall);
        let (Base::Visible, Some(Ended::ConditionFalse(found))) = (base, ended) else {
            return Some(target);
        };
        cx.admission.answered();
        target.answer(&Answer::condition_false(found));
        return None;
    }
    let synced = || cx.store.complete_up_to(cx.wall);
    // A round lets the writes of a busy key share one record.
    if base == Base::Unsynced && once.is_some() && is_crowded(&paxos.contents.memory, synced) {
        return Some(target);
    }
    let sum = direct.add.map(|it| it.sum);
    let appended = match cx.store.next_version(token, cx.wall) {
        Ok(version) if remember(&mut paxos.contents, &goal, version, sum) => {
            direct.append(paxos, cx, version)
        }
        Ok(_) => return Some(target),
        Err(error) => Err(error),
    };
    let (applied, size) = match appended {
        Ok(appended) => appended,
        Err(error) => {
            cx.refuse(target, failure_of(&error, &client_message(&error)));
            return None;
        }
    };
    // The next proposal must not build on the record that this write replaces.
    paxos.recent.take_in_place(token, (namespace, key), cx.network.topology.generation());
    if let Some(once) = once {
        paxos.promises.borrow_mut().note_number(once.number, applied.timestamp);
        paxos.single.note_retryable(namespace, applied.timestamp.wall().max(cx.wall).as_millis());
    }
    cx.earlier_writes.last = applied.timestamp;
    let (bytes, is_put) = (key.len() + value.len(), write.is_put);
    let sample = WriteSample { began: cx.now, bytes, count: 1, is_put };
    let (not_before, origin, trace) = (cx.throttle(size), None, false);
    let logged = Waiting { applied, deadline, not_before, sample, namespace, origin, trace };
    cx.answer_when_visible(target, logged, sum.map(i64::to_le_bytes), || Label::of(request));
    None
}

impl DirectWrite<'_> {
    /// Reads the header of the key's last record into `paxos.contents`, and computes an ADD. A record that cannot affect
    /// the write counts as absent. Returns `None` if the write needs an operation, for example to read the disk.
    #[inline]
    fn read_base<D: Disk, R: Runtime>(
        &mut self,
        paxos: &mut Paxos,
        cx: &Context<D, R>,
    ) -> Option<Base> {
        let DirectWrite { token, namespace, key, goal, .. } = *self;
        let Paxos { single, contents, promises, .. } = paxos;
        let is_blind = matches!(goal, Goal::Write(Expect::Always, _)) && self.add.is_none();
        let mut read = |record: Option<RecordRef<'_>>| {
            contents.read(Timestamp::ZERO, record.as_ref()).then_some(())?;
            let head = contents.accepted.head.as_ref();
            let uses_clock = self.write.expiry.ttl_ms > 0
                || (!is_blind && head.is_some_and(|it| it.expiry_ms != 0));
            if uses_clock && cx.expiry_view().is_clock_unchecked {
                return None;
            }
            if let Some(add) = &mut self.add {
                let live = head.filter(|it| it.is_live(cx.wall));
                self.write.expiry = add.apply_to_record(live, record.as_ref())?;
            }
            Some(())
        };
        if is_blind
            && matches!(goal, Goal::Write(_, None))
            && !single.may_remember(namespace, cx.wall.as_millis())
        {
            return read(None).map(|()| Base::Visible);
        }
        if let Some(lsn) = cx.store.last_unsettled(token, namespace, key)
            && cx.services.obeys(SafetyRule::BuildOnUnsynced)
        {
            let record = single.unsynced.get(lsn, token, namespace, key)?;
            return read(Some(record)).map(|()| Base::Unsynced);
        }
        // The version will be later than the clock.
        let forgotten = || promises.borrow().forgotten_at(cx.store.clock_last());
        let skips_tables =
            || is_blind && has_only_forgotten(cx, token, namespace, key, forgotten());
        match cx.store.probe_unless(token, namespace, key, skips_tables, &mut read) {
            Some(Probe::Done(result)) => result?,
            Some(Probe::Pending(_)) => return None,
            None => read(None)?,
        }
        Some(Base::Visible)
    }

    /// Appends the record that remembers the writes in `paxos.contents`. Also returns its size in bytes.
    #[inline]
    fn append<D: Disk, R: Runtime>(
        &self,
        Paxos { single, contents, .. }: &mut Paxos,
        cx: &Context<D, R>,
        version @ (timestamp, dot): Version,
    ) -> annulus_engine::Result<(Applied, usize)> {
        let DirectWrite { token, namespace, key, write: Write { is_put, expiry }, .. } = *self;
        let (empty, buffer) = (is_put.then_some(&[][..]), &mut single.buffer);
        let (kind, expiry_ms) =
            value::store_into(empty, expiry.at_ms, version, &contents.memory, buffer);
        // The next write needs the header, and enough of the value to tell whether that is an integer.
        let needed = buffer.len() + INTEGER_SIZE_MAX + 1;
        match &self.add {
            Some(add) => write!(buffer, "{}", add.sum).expect("a vector takes all"),
            None => self.value.copy_to(buffer),
        }
        let (value, incarnation, size) = (Value::Whole(buffer), 0, key.len() + buffer.len());
        let record = RecordRef {
            token,
            namespace,
            incarnation,
            kind,
            dot,
            timestamp,
            expiry_ms,
            key,
            value,
        };
        let applied = cx.store.apply_next(if is_put { Kind::Put } else { Kind::Delete }, &record);
        let visible = cx.store.visible();
        if let Ok(Applied { lsn, .. }) = applied
            && lsn > visible
        {
            let value = Value::Whole(&buffer[..needed.min(buffer.len())]);
            single.unsynced.push(lsn, &RecordRef { value, ..record }, visible);
        }
        if buffer.capacity() > BUFFER_SIZE_MAX {
            *buffer = Vec::new();
        }
        Ok((applied?, size))
    }
}
