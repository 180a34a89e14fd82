//! Serves coordinators on other nodes: merges their writes and returns records.
//!
//! Invariant: everything from a peer is validated (token, partition, sizes, timestamp). A write is
//! acknowledged only when it is visible here, which in `sync` mode means durable. A damaged range is
//! reported as unknown, never as absent.

pub(crate) mod basis;
pub(crate) mod completion;
mod fence;
pub(crate) mod hints;
pub(crate) mod overtaken;
pub(crate) mod sequences;
pub(crate) mod succession;
pub(crate) mod voting;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::{Census, PeerShard, Tracking};
use annulus_cluster::coordinator::read::{NOTHING_NEW, digest};
use annulus_cluster::linearizable::value;
use annulus_cluster::message::batch::{Digests, DigestsDone, KeyDigest};
use annulus_cluster::message::{PeerMessage, ReadResult, Reason, Want, WriteResult};
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::KeyState;
use annulus_engine::model::{
    Kind, NamespaceId, Record, RecordRef, Timestamp, Token, TokenRange, VersionVector,
};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Applied, Found, MergedIn, Probe, Shard};
use annulus_net::server_connection::{Charge, Purpose};
use annulus_net::wire::codec::Malformed;
use annulus_net::wire::status::Status;

use crate::context::done::{Done, Reader};
use crate::context::memory::UNCHARGED_VALUE_SIZE;
use crate::context::view::{ReplicaStatus, View};
use crate::context::writes::{Waiting, WriteOrigin, WriteSample};
use crate::context::{Context, TASKS_MAX, TaskOwner};
use crate::delivery::answer::{Origin, PeerRequest, Sender};
use crate::delivery::reply::failure_of;
use crate::metadata::namespaces::{Mode, Namespace, Schema};
use crate::peers::links::Lane;
use crate::replica::hints::{Hints, QuotaFull};
use crate::replica::overtaken::OvertakenWrites;

/// Partitions counted in one step, between requests.
const COUNTED_AT_ONCE: usize = 64;

/// This shard as a replica of its partitions.
pub(crate) struct Replica {
    /// What each replica has seen.
    pub(crate) tracking: Tracking,
    /// Records kept here for other replicas.
    pub(crate) hints: Hints,
    pub(crate) overtaken: OvertakenWrites,
    /// Memory for the reply to a batch of reads.
    pub(crate) reply: Vec<u8>,
}

/// What a coordinator requests of a key.
#[derive(Clone, Copy)]
pub(crate) struct KeyRead<'a> {
    pub(crate) token: Token,
    pub(crate) namespace: NamespaceId,
    pub(crate) key: &'a [u8],
    pub(crate) want: Want,
}

impl Replica {
    /// Merges a coordinator's records, and replies once, when all are visible. One refusal ends the request, although the
    /// records before it stay applied, as they may after any lost reply. `id` 0 is a read repair, which has no reply.
    pub(crate) fn write<'a, D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        id: u64,
        deadline_us: u32,
        records: impl IntoIterator<Item = Result<RecordRef<'a>, Malformed>>,
    ) {
        let (request, records) = (PeerRequest { from, id }, records.into_iter());
        let is_alone = records.size_hint().1 == Some(1);
        let mut sample = WriteSample { began: cx.now, bytes: 0, count: 0, is_put: true };
        let (mut last, mut must_reply) = (None, id != 0);
        for record in records {
            let merged = match &record {
                Ok(record) => self.merge(cx, request, record, is_alone),
                Err(_) => Err(invalid(cx, from, (Status::BAD_REQUEST, Reason::Size))),
            };
            match (merged, record) {
                (Ok(Some(MergedIn::Applied(lsn))), Ok(record)) => {
                    let RecordRef { timestamp, dot, namespace, key, value, .. } = record;
                    sample.add(key.len() + value.len());
                    last = Some((Applied { lsn, timestamp, dot }, namespace));
                }
                (Ok(merged), _) => must_reply &= merged.is_some(),
                (Err(refusal), _) => {
                    if std::mem::take(&mut must_reply) {
                        cx.network.answer_write(from, id, refusal);
                    }
                    break;
                }
            }
        }
        if let Some((applied, namespace)) = last {
            // The other replicas can be a quorum, so the coordinator's own delay would slow no client down.
            let (not_before, deadline) = (cx.throttle(sample.bytes), cx.deadline_in(deadline_us));
            let (origin, trace) =
                (must_reply.then_some(WriteOrigin::Request(Origin::Replica { from, id })), false);
            let waiting =
                Waiting { applied, deadline, not_before, sample, namespace, origin, trace };
            cx.writes.push(waiting);
        } else if must_reply {
            cx.acknowledge(from, id);
        }
    }

    /// Returns `None` if a task merges the record and replies, which only a request of one record allows.
    #[inline(always)]
    fn merge<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        request @ PeerRequest { from, .. }: PeerRequest,
        record: &RecordRef<'_>,
        is_alone: bool,
    ) -> Result<Option<MergedIn>, WriteResult> {
        let refused = |status: Status| WriteResult::Refused(status.0, Reason::Status);
        let mode =
            cx.check_written_record(from.node, record).map_err(|it| invalid(cx, from, it))?;
        let is_state = mode == Mode::Siblings || record.kind == Kind::Siblings;
        // Registers have messages of their own.
        if mode == Mode::Linearizable || (is_state && !is_alone) {
            return Err(invalid(cx, from, (Status::BAD_REQUEST, Reason::Namespace)));
        }
        if (record.kind == Kind::Siblings && !self.may_merge_state(cx, from.node, record))
            || self.overtaken.contains(record, cx.map.partition_bits(), cx.now)
        {
            return Err(refused(Status::UNAVAILABLE));
        }
        let hint = self.hints.admit_record(&cx.network.topology, &self.tracking, record);
        let hint = hint.map_err(|QuotaFull| refused(Status::FULL))?;
        let merged = match is_state {
            true if cx.tasks.len() >= TASKS_MAX => return Err(refused(Status::BUSY)),
            true => {
                merge_state(cx, Some(request).filter(|it| it.id != 0), record);
                None
            }
            false => {
                let merged = cx.store.merge_unseen(record, cx.wall);
                Some(merged.map_err(|error| refused(failure_of(&error, "").status))?)
            }
        };
        self.hints.keep(hint.filter(|_| merged != Some(MergedIn::Duplicate)));
        Ok(merged)
    }

    /// Besides its write, a state contains the earlier siblings that its coordinator has.
    fn may_merge_state<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        from: NodeId,
        record: &RecordRef<'_>,
    ) -> bool {
        let count_new = |state: KeyState<'_>| {
            state.siblings().iter().filter(|it| !cx.store.has_seen(record.token, it.dot)).count()
        };
        succession::may_copy(
            cx,
            &self.tracking,
            from,
            record.token.partition(cx.map.partition_bits()),
        ) || KeyState::of_record(record).map_or(0, count_new) <= 1
    }

    /// Merges a record that a read found on another replica and not here.
    pub(crate) fn merge_here<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        record: &RecordRef<'_>,
    ) {
        match cx.check_peer_record(record) {
            Ok(_) => {
                let own = PeerShard { node: cx.network.topology.own(), shard: cx.map.own() };
                self.write(cx, own, 0, 0, [Ok(*record)]);
            }
            // For example, its namespace was dropped during the read.
            Err((_, reason)) => tracing::debug!(?reason, "read repair was skipped"),
        }
    }

    pub(crate) fn read<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        sender @ Sender { from, .. }: Sender,
        id: u64,
        KeyRead { token, namespace, key, want }: KeyRead<'_>,
    ) {
        let request = PeerRequest { from, id };
        let partition = token.partition(cx.map.partition_bits());
        // This shard would report the keys of another as absent.
        if !cx.map.is_own(partition) {
            cx.count_peer_refusal(from);
            let result = ReadResult::Refused(Status::BAD_REQUEST.0);
            return cx.network.post(from, Lane::Foreground, &PeerMessage::ReadDone { id, result });
        }
        if cx.lacks_data_of(partition, namespace) {
            let result = ReadResult::Refused(Status::UNAVAILABLE.0);
            return cx.network.post(from, Lane::Foreground, &PeerMessage::ReadDone { id, result });
        }
        let status = cx.replica_freshness(&self.tracking, partition);
        if want == Want::Digest
            && basis::has_nothing_new(cx, &self.tracking, sender, token, namespace, key)
        {
            let ReplicaStatus { as_of, is_primary } = status;
            let result = ReadResult::Digest { as_of, is_primary, digest: NOTHING_NEW };
            return cx.network.post(from, Lane::Foreground, &PeerMessage::ReadDone { id, result });
        }
        let (shard, outbox) = (&cx.store, &mut cx.network.outbox);
        let probe = shard.probe(token, namespace, key, |found| {
            let found = found.map(|record| outgoing(shard, &record));
            let record = found.as_ref().map(OutgoingRecord::as_ref);
            let result = read_result(record.as_ref(), want, status);
            outbox.post(from, Lane::Foreground, &PeerMessage::ReadDone { id, result });
        });
        match probe {
            Probe::Done(()) => {}
            Probe::Pending(_) if cx.tasks.len() >= TASKS_MAX => {
                let result = ReadResult::Refused(Status::BUSY.0);
                cx.network.post(from, Lane::Foreground, &PeerMessage::ReadDone { id, result });
            }
            Probe::Pending(read) => {
                let base = cx.read_base(namespace, token);
                cx.timings.track_replica_read(request);
                cx.tasks.read(&cx.store, read, Reader::Peer { request, want, status, base });
            }
        }
    }

    /// Replies with the digests of the keys that this shard holds as a replica and can read without the disk.
    pub(crate) fn read_digests<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        sender @ Sender { from, .. }: Sender,
        request: &Digests<'_>,
    ) {
        let Digests { id, epoch, namespace, .. } = *request;
        let is_linearizable = match cx.served_namespace(from.node, namespace).map(|it| it.mode) {
            Some(Mode::Lww) => false,
            Some(Mode::Linearizable) => true,
            Some(Mode::Siblings) | None => return,
        };
        let reply = &mut self.reply;
        reply.clear();
        DigestsDone::begin(reply, id);
        for element in request.keys() {
            let Ok((token, key)) = element else { return cx.count_peer_refusal(from) };
            let partition = token.partition(cx.map.partition_bits());

            let as_of = if is_linearizable {
                voting::votes_at_once(cx, epoch, token).then_some(Timestamp::ZERO)
            } else if cx.map.is_own(partition)
                && !cx.is_fenced(epoch, token)
                && !cx.lacks_data_of(partition, namespace)
            {
                let ReplicaStatus { as_of, is_primary } =
                    cx.replica_freshness(&self.tracking, partition);
                is_primary.then_some(as_of)
            } else {
                None
            };
            let found = as_of.and_then(|as_of| {
                if let Some(Ok(digest)) = cx.store.probe_memtables(token, namespace, key, digest) {
                    return Some(KeyDigest { as_of, digest });
                }
                if basis::has_nothing_new(cx, &self.tracking, sender, token, namespace, key) {
                    return Some(KeyDigest { as_of, digest: NOTHING_NEW });
                }
                match cx.store.probe(token, namespace, key, |it| it.as_ref().map_or(Ok(0), digest))
                {
                    Probe::Done(Ok(digest)) => Some(KeyDigest { as_of, digest }),
                    _ => None,
                }
            });
            DigestsDone::push(reply, found);
        }
        let clock = cx.clock_for_promise().filter(|_| is_linearizable);
        cx.network.outbox.post_promise(from, clock, |out| out.extend_from_slice(reply));
    }

    /// A read from disk for another node is done.
    pub(crate) fn read_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        PeerRequest { from, id }: PeerRequest,
        want: Want,
        status: ReplicaStatus,
        base: &VersionVector,
        found: Result<Found, Error>,
    ) {
        let shard = cx.store.clone();
        let record = match &found {
            Ok(found) => found.record().map(|record| outgoing_with_base(&shard, base, &record)),
            Err(_) => None,
        };
        let record = record.as_ref().map(OutgoingRecord::as_ref);
        let result = match &found {
            Ok(_) => read_result(record.as_ref(), want, status),
            Err(Error::Corrupt { .. }) => ReadResult::Unknown,
            Err(error) => ReadResult::Refused(failure_of(error, "").status.0),
        };
        cx.network.post(from, Lane::Foreground, &PeerMessage::ReadDone { id, result });
    }

    /// Continues a census of the partitions, for about 100 us. Returns whether it is complete.
    pub(crate) fn count<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        census: &mut Census,
    ) -> bool {
        self.tracking.count(census, COUNTED_AT_ONCE, &View { shard: &cx.store, wall: cx.wall })
    }
}

#[cold]
fn invalid<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    from: PeerShard,
    (status, reason): (Status, Reason),
) -> WriteResult {
    cx.metrics.borrow_mut().counters.peer_refused += 1;
    tracing::warn!(node = from.node.0, ?reason, "refused an invalid record from a peer");
    WriteResult::Refused(status.0, reason)
}

#[inline(never)]
fn merge_state<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    origin: Option<PeerRequest>,
    record: &RecordRef<'_>,
) {
    let (shard, record) = (cx.store.clone(), record.to_owned());
    let (token, mut memory) = (cx.merge_token(), Charge::default());
    if record.value.len() > UNCHARGED_VALUE_SIZE {
        // The task also holds the stored record and the result. New reads wait while such values fill the account.
        memory.set(cx.memory(), Purpose::Values, 3 * record.value.len());
    }
    cx.spawn_for(TaskOwner::Peer, async move {
        let merged = match shard.merge_in_state(&record.as_ref()).await {
            Ok(MergedIn::Applied(lsn)) if origin.is_some() => shard.wait_visible(lsn).await,
            // Nothing waits for a read repair.
            merged => merged.map(drop),
        };
        drop((token, memory));
        Done::Merged { origin, merged }
    });
}

/// A record as other nodes see it: a siblings state complete with its partition's version vector, a
/// register with its header.
pub(crate) enum OutgoingRecord<'a> {
    Plain(RecordRef<'a>),
    Filled(Record),
}

impl OutgoingRecord<'_> {
    pub(crate) fn as_ref(&self) -> RecordRef<'_> {
        match self {
            OutgoingRecord::Plain(record) => *record,
            OutgoingRecord::Filled(record) => record.as_ref(),
        }
    }
}

/// A record that was read just now.
pub(crate) fn outgoing<'a, D: Disk, R: Runtime>(
    shard: &Shard<D, R>,
    record: &RecordRef<'a>,
) -> OutgoingRecord<'a> {
    if record.kind != Kind::Siblings {
        return OutgoingRecord::Plain(*record);
    }
    outgoing_with_base(shard, &shard.base(record.token), record)
}

/// A record in the format of a cluster: registers written by a single node have no header.
pub(crate) fn with_header<'a>(schema: &Schema, record: &RecordRef<'a>) -> OutgoingRecord<'a> {
    if value::is_of_single_node(record.dot)
        && let Some(Namespace { mode: Mode::Linearizable, .. }) = schema.get(record.namespace)
        && let Some(record) = value::with_header(record)
    {
        return OutgoingRecord::Filled(record);
    }
    OutgoingRecord::Plain(*record)
}

/// A record that was read after `base` was taken.
pub(crate) fn outgoing_with_base<'a, D: Disk, R: Runtime>(
    shard: &Shard<D, R>,
    base: &VersionVector,
    record: &RecordRef<'a>,
) -> OutgoingRecord<'a> {
    if record.kind != Kind::Siblings {
        return OutgoingRecord::Plain(*record);
    }
    // A record that cannot be decoded is sent unchanged; the receiver refuses it.
    let owned = record.to_owned();
    OutgoingRecord::Filled(shard.filled_by(&owned, base).unwrap_or(owned))
}

fn read_result<'a>(
    found: Option<&RecordRef<'a>>,
    want: Want,
    ReplicaStatus { as_of, is_primary }: ReplicaStatus,
) -> ReadResult<'a> {
    match want {
        Want::Full => ReadResult::Full { as_of, is_primary, record: found.copied() },
        Want::Digest => match found.map_or(Ok(0), digest) {
            Ok(digest) => ReadResult::Digest { as_of, is_primary, digest },
            Err(_) => ReadResult::Unknown,
        },
    }
}

/// Whether records of the range may be missing.
pub(crate) fn is_damaged<D: Disk, R: Runtime>(shard: &Shard<D, R>, range: TokenRange) -> bool {
    shard.unknown_ranges().iter().any(|unknown| unknown.overlaps(&range))
}
