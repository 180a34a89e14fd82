//! Serves coordinators on other nodes: merges their writes and returns records.
//!
//! Invariant: everything from a peer is validated (token, partition, sizes, timestamp). A write is
//! acknowledged only when it is visible here, which in `sync` mode means durable. A damaged range is
//! reported as unknown, never as absent.

mod batches;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::{Census, PeerShard, Tracking};
use annulus_cluster::coordinator::read::digest;
use annulus_cluster::linearizable::value;
use annulus_cluster::message::{PeerMessage, ReadResult, Reason, Want, WriteResult};
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::KeyState;
use annulus_engine::model::{Instant, Kind, NamespaceId, Record, RecordRef, Token, VersionVector};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Applied, Found, MergedIn, Probe, Shard};
use annulus_net::server_connection::{Charge, Purpose};
use annulus_net::wire::status::Status;

use crate::context::answer::{Origin, PeerRequest};
use crate::context::done::{Done, Reader};
use crate::context::links::Lane;
use crate::context::memory::UNCHARGED_VALUE_SIZE;
use crate::context::reply::failure_of;
use crate::context::view::{ReplicaStatus, View};
use crate::context::writes::{Waiting, WriteOrigin, WriteSample};
use crate::context::{Context, TASKS_MAX};
use crate::metadata::namespaces::{Mode, Namespace, Schema};
use crate::replication::hints::{Hint, Hints, QuotaFull};
use crate::replication::succession;

/// Partitions counted in one step, between requests.
const COUNTED_AT_ONCE: usize = 64;

/// This shard as a replica of its partitions.
pub(crate) struct Replica {
    /// What each replica has seen.
    pub(crate) tracking: Tracking,
    /// Records kept here for other replicas.
    pub(super) hints: Hints,
    /// Memory for the reply to a batch of reads.
    pub(super) reply: Vec<u8>,
}

impl Replica {
    /// Merges a coordinator's write. `id` 0: no reply is expected.
    pub(super) fn write<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        id: u64,
        deadline: Instant,
        record: &RecordRef<'_>,
    ) {
        let origin = (id != 0).then_some(PeerRequest { from, id });
        let mode = match cx.check_written_record(from.node, record) {
            // Registers have messages of their own.
            Ok(Mode::Linearizable) => {
                let (status, reason) = (Status::BAD_REQUEST, Reason::Namespace);
                return self.refuse_peer(cx, from, id, status, reason);
            }
            Ok(mode) => mode,
            Err((status, reason)) => return self.refuse_peer(cx, from, id, status, reason),
        };
        if record.kind == Kind::Siblings && !self.may_merge_state(cx, from.node, record) {
            let result = WriteResult::Refused(Status::UNAVAILABLE.0, Reason::Status);
            return origin.map_or((), |_| cx.network.answer_write(from, id, result));
        }
        match self.hints.admit_record(&cx.network.topology, &self.tracking, record) {
            Ok(hint) => self.merge(cx, mode, origin, deadline, record, hint),
            Err(QuotaFull) if id != 0 => {
                let result = WriteResult::Refused(Status::FULL.0, Reason::Status);
                cx.network.answer_write(from, id, result);
            }
            // Read repair: the replicas have the record, or get it by catch-up.
            Err(QuotaFull) => {}
        }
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

    fn merge<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        mode: Mode,
        origin: Option<PeerRequest>,
        deadline: Instant,
        record: &RecordRef<'_>,
        hint: Option<Hint>,
    ) {
        if mode == Mode::Siblings || record.kind == Kind::Siblings {
            return self.merge_state(cx, origin, record, hint);
        }
        self.merge_blind(cx, origin, deadline, record, hint);
    }

    fn refuse_peer<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        id: u64,
        status: Status,
        reason: Reason,
    ) {
        cx.metrics.borrow_mut().counters.peer_refused += 1;
        tracing::warn!(node = from.node.0, ?reason, "refused an invalid record from a peer");
        if id != 0 {
            let result = WriteResult::Refused(status.0, reason);
            cx.network.answer_write(from, id, result);
        }
    }

    /// Merges a record that a read found on another replica and not here.
    pub(super) fn merge_here<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        record: &RecordRef<'_>,
    ) {
        let mode = match cx.check_peer_record(record) {
            Ok(mode) => mode,
            // For example, its namespace was dropped during the read.
            Err((_, reason)) => return tracing::debug!(?reason, "read repair was skipped"),
        };
        if let Ok(hint) = self.hints.admit_record(&cx.network.topology, &self.tracking, record) {
            self.merge(cx, mode, None, cx.now, record, hint);
        }
    }

    fn merge_blind<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Option<PeerRequest>,
        deadline: Instant,
        record: &RecordRef<'_>,
        hint: Option<Hint>,
    ) {
        match cx.store.merge_in(record, cx.wall) {
            Ok(MergedIn::Applied(lsn)) => {
                self.hints.keep(hint);
                let applied = Applied { lsn, timestamp: record.timestamp, dot: record.dot };
                let sample = WriteSample::of_record(cx.now, record);
                acknowledge_when_visible(cx, origin, deadline, applied, record.namespace, sample);
            }
            Ok(MergedIn::Duplicate) => {
                if let Some(PeerRequest { from, id }) = origin {
                    cx.acknowledge(from, id);
                }
            }
            Err(error) => match origin {
                Some(PeerRequest { from, id }) => cx.refuse_write(from, id, &error),
                None => tracing::debug!(%error, "read repair failed"),
            },
        }
    }

    fn merge_state<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Option<PeerRequest>,
        record: &RecordRef<'_>,
        hint: Option<Hint>,
    ) {
        if cx.tasks.len() >= TASKS_MAX {
            // A read repair is dropped: catch-up brings the record later.
            if let Some(PeerRequest { from, id }) = origin {
                let result = WriteResult::Refused(Status::BUSY.0, Reason::Status);
                cx.network.answer_write(from, id, result);
            }
            return;
        }
        self.hints.keep(hint);
        let (shard, record) = (cx.store.clone(), record.to_owned());
        let (token, mut memory) = (cx.merge_token(), Charge::default());
        if record.value.len() > UNCHARGED_VALUE_SIZE {
            // The task also holds the stored record and the result. New reads wait while such values fill the account.
            memory.set(cx.memory(), Purpose::Values, 3 * record.value.len());
        }
        cx.spawn(async move {
            let merged = match shard.merge_in_state(&record.as_ref()).await {
                Ok(MergedIn::Applied(lsn)) if origin.is_some() => shard.wait_visible(lsn).await,
                // Nothing waits for a read repair.
                merged => merged.map(drop),
            };
            drop((token, memory));
            Done::Merged { origin, merged }
        });
    }

    pub(super) fn read<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        request: PeerRequest,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
        want: Want,
    ) {
        let PeerRequest { from, id } = request;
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

/// Queues the reply to writes of another coordinator, the last of which is `applied`.
fn acknowledge_when_visible<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    origin: Option<PeerRequest>,
    deadline: Instant,
    applied: Applied,
    namespace: NamespaceId,
    sample: WriteSample,
) {
    // The other replicas can be a quorum, so the coordinator's own delay would slow no client down.
    let not_before = cx.throttle(sample.bytes);
    let origin =
        origin.map(|PeerRequest { from, id }| WriteOrigin::Request(Origin::Replica { from, id }));
    let trace = false;
    cx.writes.push(Waiting { applied, deadline, not_before, sample, namespace, origin, trace });
}

/// A record as other nodes see it: a siblings state complete with its partition's version vector, a
/// register with its header.
pub(super) enum OutgoingRecord<'a> {
    Plain(RecordRef<'a>),
    Filled(Record),
}

impl OutgoingRecord<'_> {
    pub(super) fn as_ref(&self) -> RecordRef<'_> {
        match self {
            OutgoingRecord::Plain(record) => *record,
            OutgoingRecord::Filled(record) => record.as_ref(),
        }
    }
}

/// A record that was read just now.
pub(super) fn outgoing<'a, D: Disk, R: Runtime>(
    shard: &Shard<D, R>,
    record: &RecordRef<'a>,
) -> OutgoingRecord<'a> {
    if record.kind != Kind::Siblings {
        return OutgoingRecord::Plain(*record);
    }
    outgoing_with_base(shard, &shard.base(record.token), record)
}

/// A record in the format of a cluster: registers written by a single node have no header.
pub(super) fn with_header<'a>(schema: &Schema, record: &RecordRef<'a>) -> OutgoingRecord<'a> {
    if value::is_of_single_node(record.dot)
        && let Some(Namespace { mode: Mode::Linearizable, .. }) = schema.get(record.namespace)
        && let Some(record) = value::with_header(record)
    {
        return OutgoingRecord::Filled(record);
    }
    OutgoingRecord::Plain(*record)
}

/// A record that was read after `base` was taken.
pub(super) fn outgoing_with_base<'a, D: Disk, R: Runtime>(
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
