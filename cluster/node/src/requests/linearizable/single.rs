//! Linearizable keys on a single node: reads and writes without the consensus protocol.
//!
//! The node's own replica is a majority, so a record is chosen when it is visible. A read returns the visible record,
//! and a write is appended like one of a last-write-wins namespace, with the header of a register.
//!
//! Invariant: a write takes this path only while no proposal for its key is queued or undecided, and only if the record
//! that it replaces remembers no idempotency key that a client may still retry. Every other write is proposed.

use std::collections::BTreeMap;

use annulus_cluster::internal::KeyToken;
use annulus_cluster::linearizable::once::KEPT_MS;
use annulus_cluster::linearizable::{Expect, Head, Memory, value};
use annulus_engine::disk::Disk;
use annulus_engine::log::Lsn;
use annulus_engine::model::{Instant, NamespaceId, RecordRef, Timestamp, Token, TokenRange, Value};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Probe;
use annulus_net::wire::fields::{Condition, OperationFlags};
use annulus_net::wire::operation::{Get, Operation as Request, WriteOptions};

use crate::context::Context;
use crate::context::local::{ClientWrite, ResolvedOperation};
use crate::delivery::answer::Answer;
use crate::delivery::reply::Target;
use crate::replica::voting;
use crate::requests::linearizable::Paxos;

/// Largest buffer that is kept for the next write, in bytes.
const BUFFER_SIZE_MAX: usize = 64 << 10;
/// Requests with one of these flags are left to the protocol.
const PROTOCOL_FLAGS: OperationFlags =
    OperationFlags(OperationFlags::TRACE.0 | OperationFlags::SLOPPY.0 | OperationFlags::ADD.0);

/// What a single node must know to bypass the protocol.
pub(super) struct SingleNode {
    /// Until this time any record may remember a retryable write, in milliseconds since 2024-01-01.
    all_remember_until_ms: u64,
    /// The same for the records of one namespace.
    remember_until_ms: BTreeMap<NamespaceId, u64>,
    /// The end of the log when a proposal last ended before it was visible.
    undecided: Option<Lsn>,
    /// For each partition, whether this replica is known to vote.
    voting: Vec<bool>,
    /// The stored form of the value that is being written.
    buffer: Vec<u8>,
}

impl SingleNode {
    /// `floor` is at or above the timestamps of all records from before the start.
    pub(super) fn new(floor: Timestamp) -> SingleNode {
        SingleNode {
            all_remember_until_ms: floor.wall().as_millis() + KEPT_MS,
            remember_until_ms: BTreeMap::new(),
            undecided: None,
            voting: Vec::new(),
            buffer: Vec::new(),
        }
    }

    /// Other nodes may have written records up to now.
    pub(super) fn note_cluster(&mut self, now_ms: u64) {
        self.all_remember_until_ms = self.all_remember_until_ms.max(now_ms + KEPT_MS);
        self.voting.clear();
    }

    /// A write with an idempotency key was proposed at this time.
    pub(super) fn note_retryable(&mut self, namespace: NamespaceId, now_ms: u64) {
        if self.remember_until_ms.insert(namespace, now_ms + KEPT_MS).is_none() {
            self.remember_until_ms.retain(|_, until_ms| *until_ms >= now_ms);
        }
    }

    /// A proposal has ended, and the log up to `appended` may still make it visible.
    pub(super) fn note_undecided(&mut self, appended: Lsn) {
        self.undecided = Some(appended);
    }

    /// Whether this node is a complete replica of the token. It remains one while it is alone.
    #[inline]
    fn votes<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>, token: Token) -> bool {
        let bits = cx.map.partition_bits();
        if self.voting.len() != 1 << bits {
            self.voting = vec![false; 1 << bits];
        }
        let partition = token.partition(bits);
        let votes = &mut self.voting[partition.0 as usize];
        *votes =
            *votes || (cx.network.topology.is_replica(partition) && cx.store.is_founded(partition));
        *votes && !cx.schema.may_revert(TokenRange { first: token, last: token })
    }

    fn may_remember(&self, namespace: NamespaceId, now_ms: u64) -> bool {
        now_ms <= self.all_remember_until_ms
            || self.remember_until_ms.get(&namespace).is_some_and(|until_ms| now_ms <= *until_ms)
    }
}

/// Executes a request on a single node. Returns the target if the request must be proposed instead.
#[inline]
pub(crate) fn execute<'r, 's, D: Disk, R: Runtime>(
    paxos: &mut Paxos,
    cx: &mut Context<D, R>,
    target: Target<'r, 's>,
    deadline: Instant,
    request: &Request<'_>,
) -> Option<Target<'r, 's>> {
    debug_assert!(cx.network.topology.is_alone(), "the own replica is a majority");
    if !paxos.single.votes(cx, request.token()) {
        return Some(target);
    }
    match cx.resolve_operation(request) {
        Ok(ResolvedOperation::Read(get))
            if get.flags.only(PROTOCOL_FLAGS).0 == 0 && !may_be_renewed(paxos, cx, get) =>
        {
            let as_of = cx.store.complete_up_to(cx.wall);
            cx.get(target, deadline, get, as_of);
            None
        }
        Ok(ResolvedOperation::Write(write)) if may_bypass(paxos, cx, &write) => {
            append(paxos, cx, target, deadline, &write)
        }
        _ => Some(target),
    }
}

/// Whether the visible value may have expired although a write that depends on it is unfinished.
#[inline]
fn may_be_renewed<D: Disk, R: Runtime>(paxos: &Paxos, cx: &Context<D, R>, get: &Get<'_>) -> bool {
    let is_expired =
        |found: Option<RecordRef<'_>>| found.is_some_and(|it| Head::of(&it).is_expired(cx.wall));
    (paxos.has_proposals(KeyToken::new(get.token, get.namespace, get.key))
        || (cx.store.visible() < cx.store.appended()
            && voting::is_settling(cx, get.token, get.namespace, get.key)))
        && !matches!(
            cx.store.probe(get.token, get.namespace, get.key, is_expired),
            Probe::Done(false)
        )
}

fn may_bypass<D: Disk, R: Runtime>(
    paxos: &Paxos,
    cx: &Context<D, R>,
    write: &ClientWrite<'_>,
) -> bool {
    let WriteOptions { once, context, flags, .. } = *write.options;
    // The store counts the header towards the limit.
    let size_max = cx.server_info.welcome.limits.value_size_max as usize;
    once.is_none()
        && context.is_none()
        && flags.only(PROTOCOL_FLAGS).0 == 0
        && write.value.is_none_or(|value| value.len() < size_max)
        && !paxos.has_proposals(KeyToken::new(write.token, write.namespace, write.key))
        && paxos.single.undecided.is_none_or(|lsn| lsn <= cx.store.visible())
        && !cx.store.is_unknown(write.token)
}

/// Evaluates the condition and appends the write. Returns the target if the record in memory does not suffice.
fn append<'r, 's, D: Disk, R: Runtime>(
    paxos: &mut Paxos,
    cx: &mut Context<D, R>,
    target: Target<'r, 's>,
    deadline: Instant,
    write: &ClientWrite<'_>,
) -> Option<Target<'r, 's>> {
    let ClientWrite { token, namespace, key, .. } = *write;
    let expect = match write.options.condition {
        Condition::Always => Expect::Always,
        _ if voting::is_settling(cx, token, namespace, key) => return Some(target),
        Condition::IfAbsent => Expect::Absent,
        Condition::IfVersion(version) => Expect::Version((version.timestamp, version.dot)),
    };
    let may_remember = paxos.single.may_remember(namespace, cx.wall.as_millis());
    if may_remember || expect != Expect::Always {
        let remembers =
            |it: &RecordRef<'_>| may_remember && value::memory_of(it) != Memory::default();
        let probe = cx.store.probe(token, namespace, key, |found| {
            (found.as_ref().map(Head::of), found.as_ref().is_some_and(remembers))
        });
        let Probe::Done((head, false)) = probe else { return Some(target) };
        if !expect.holds(head.as_ref(), cx.wall) {
            let live = head.filter(|head| head.is_live(cx.wall));
            cx.admission.answered();
            target.answer(&Answer::condition_false(live.map(|head| head.version)));
            return None;
        }
    }
    // The next proposal must not build on the record that this write replaces.
    paxos.recent.take_in_place(token, (namespace, key), cx.network.topology.generation());
    let buffer = &mut paxos.single.buffer;
    let value = write.value.map(|value| {
        buffer.clear();
        buffer.extend_from_slice(&value::PLAIN_HEADER);
        value.copy_to(buffer);
        Value::Whole(&buffer[..])
    });
    let options = &WriteOptions { condition: Condition::Always, ..*write.options };
    let expiry_ms = write.expiry_ms;
    cx.write(target, deadline, &ClientWrite { token, namespace, key, value, expiry_ms, options });
    if paxos.single.buffer.capacity() > BUFFER_SIZE_MAX {
        paxos.single.buffer = Vec::new();
    }
    None
}
