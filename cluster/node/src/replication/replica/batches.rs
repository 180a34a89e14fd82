//! Serves the batches of other coordinators. Each request passes the same checks as a single one.
//!
//! Invariant: writes are acknowledged only when all of them are visible. One refused write refuses the batch, although
//! the writes before it stay applied, as they may after any lost reply.

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::coordinator::digest;
use annulus_cluster::message::batch::{Digests, DigestsDone, KeyDigest, Writes};
use annulus_cluster::message::{Reason, WriteResult};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Kind, RecordRef, Timestamp};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Applied, MergedIn, Probe};
use annulus_net::wire::status::Status;

use super::Replica;
use crate::context::Context;
use crate::context::answer::PeerRequest;
use crate::context::links::Lane;
use crate::context::view::ReplicaStatus;
use crate::context::writes::WriteSample;
use crate::metadata::namespaces::Mode;
use crate::replication::hints::QuotaFull;
use crate::replication::voting;

/// The batch was refused, and its coordinator has been sent the reason.
struct Refused;

impl Replica {
    /// Merges the writes of a batch, and replies once.
    pub(in crate::replication) fn write_batch<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        writes: &Writes<'_>,
    ) {
        let request = PeerRequest { from, id: writes.id };
        let mut sample = WriteSample { began: cx.now, bytes: 0, count: 0, is_put: true };
        let (mut last, mut origin) = (None, Some(request));
        for record in writes.records() {
            let merged = match &record {
                Ok(record) => self.merge_of_batch(cx, request, writes.epoch, record),
                Err(_) => {
                    self.refuse_peer(cx, from, writes.id, Status::BAD_REQUEST, Reason::Size);
                    Err(Refused)
                }
            };
            match (merged, record) {
                (Ok(MergedIn::Applied(lsn)), Ok(record)) => {
                    let RecordRef { timestamp, dot, namespace, key, value, .. } = record;
                    sample.add(key.len() + value.len());
                    last = Some((Applied { lsn, timestamp, dot }, namespace));
                }
                (Ok(_), _) => {}
                (Err(Refused), _) => {
                    origin = None;
                    break;
                }
            }
        }
        match last {
            Some((applied, namespace)) => {
                let deadline = cx.deadline_in(writes.deadline_us);
                super::acknowledge_when_visible(cx, origin, deadline, applied, namespace, sample);
            }
            None if origin.is_some() => cx.acknowledge(from, writes.id),
            None => {}
        }
    }

    #[inline]
    fn merge_of_batch<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        PeerRequest { from, id }: PeerRequest,
        epoch: u32,
        record: &RecordRef<'_>,
    ) -> Result<MergedIn, Refused> {
        if cx.is_fenced(epoch, record.token) {
            cx.refuse_fenced_write(from, id);
            return Err(Refused);
        }
        let (status, reason) = match cx.check_written_record(from.node, record) {
            Ok(Mode::Lww) if record.kind != Kind::Siblings => {
                let hint = self.hints.admit_record(&cx.network.topology, &self.tracking, record);
                let hint = hint.map_err(|QuotaFull| {
                    let result = WriteResult::Refused(Status::FULL.0, Reason::Status);
                    cx.network.answer_write(from, id, result);
                    Refused
                })?;
                let merged = cx.store.merge_in(record, cx.wall).map_err(|error| {
                    cx.refuse_write(from, id, &error);
                    Refused
                })?;
                self.hints.keep(hint.filter(|_| merged != MergedIn::Duplicate));
                return Ok(merged);
            }
            Ok(_) => (Status::BAD_REQUEST, Reason::Namespace),
            Err(refusal) => refusal,
        };
        self.refuse_peer(cx, from, id, status, reason);
        Err(Refused)
    }

    /// Replies with the digests of the keys that this shard holds as a replica and can read without the disk.
    pub(in crate::replication) fn read_digests<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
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
            let mut found = None;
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
            if let Some(as_of) = as_of
                && let Probe::Done(Ok(digest)) =
                    cx.store.probe(token, namespace, key, |it| it.as_ref().map_or(Ok(0), digest))
            {
                found = Some(KeyDigest { as_of, digest });
            }
            DigestsDone::push(reply, found);
        }
        cx.network.outbox.post_bytes(from, Lane::Foreground, reply);
    }
}
