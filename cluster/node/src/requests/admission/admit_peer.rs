//! Decides whether a message of another node is served, waits, or is refused or dropped. A batch is judged by its
//! requests, under the rules of single ones.
//!
//! Invariant: a message that is not served has had no effect. A request that is refused gets a reply, so that its
//! sender does not wait for a timeout.

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::internal::KeyOffers;
use annulus_cluster::message::batch::{BatchMessage, KeyAccepts, KeyPrepares, Writes};
use annulus_cluster::message::envelope::Fit;
use annulus_cluster::message::{KeyResult, PeerMessage, ReadResult, Reason, WriteResult};
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::Replication;
use crate::context::Context;
use crate::delivery::answer::{Origin, Sender};
use crate::ids::{BOOT_EPOCHS_PER_START, tracking_boot_epoch};
use crate::peers::PeerEvent;
use crate::peers::links::Lane;
use crate::requests::linearizable::offers::decline_all;
use crate::timeouts::EARLY_NANOS_MAX;

/// The contents of an envelope.
#[derive(Clone, Copy)]
pub(crate) enum Incoming<'a> {
    One(&'a PeerMessage<'a>),
    Batch(&'a BatchMessage<'a>),
    Offers(&'a KeyOffers<'a>),
}

/// The greatest verdict on its requests decides for a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PeerVerdict {
    Serve,
    Drop,
    Refuse,
    /// For at most this many nanoseconds.
    Wait(u64),
}

impl Incoming<'_> {
    /// Visits the message, or the first `count` requests of a batch that need a reply.
    #[inline(always)]
    fn visit(self, count: usize, mut visit: impl FnMut(&PeerMessage<'_>)) {
        let batch = match self {
            Incoming::One(message) => return visit(message),
            Incoming::Offers(it) => return it.messages().take(count).for_each(|it| visit(&it)),
            Incoming::Batch(batch) => batch,
        };
        let visit = |message| visit(&message);
        match batch {
            BatchMessage::Writes(it) => it.messages().take(count).for_each(visit),
            BatchMessage::KeyPrepares(it) => it.messages().take(count).for_each(visit),
            BatchMessage::KeyAccepts(it) => it.messages().take(count).for_each(visit),
            BatchMessage::Digests(_)
            | BatchMessage::DigestsDone(_)
            | BatchMessage::KeyPromises(_) => {}
        }
    }
}

impl Replication {
    /// Whether the other node is known to have restarted since boot epoch `start`.
    fn has_started_since(&self, from: PeerShard, start: u64) -> bool {
        self.replica
            .tracking
            .knows_later_boot_epoch(from, tracking_boot_epoch(start, BOOT_EPOCHS_PER_START - 1))
    }

    /// Checks the sender's membership and boot epoch, and the split, schema and fence of each request.
    #[inline(always)]
    pub(crate) fn admit_peer<D: Disk, R: Runtime>(
        &self,
        cx: &mut Context<D, R>,
        sender: Sender,
        incoming: Incoming<'_>,
    ) -> PeerVerdict {
        let Sender { from, splits, .. } = sender;
        if cx.network.topology.node(from.node).is_none() {
            // One of the topologies is outdated. The exchange of schemas decides which.
            let is_schema = matches!(incoming, Incoming::One(PeerMessage::Settings { .. }));
            return if is_schema { PeerVerdict::Serve } else { PeerVerdict::Refuse };
        }
        // Each lane has its own connection, so an envelope can arrive after the news of its sender's restart. If its
        // write was lost in that crash, only this replica would have it.
        if self.has_started_since(from, sender.boot_epoch) {
            return PeerVerdict::Drop;
        }
        cx.network.peers.note_message(cx.now, from.node);
        let (own_splits, generation) =
            (cx.map.partitioning().splits, cx.network.topology.generation());
        if splits < own_splits {
            cx.correct(from);
        } else if cx.network.peers.split_due(from.node).is_some() {
            cx.network.peers.note(cx.now, from.node, PeerEvent::SplitReported);
        }
        let count = match incoming {
            // Without a reply, the followers of a read continue by themselves.
            Incoming::Batch(BatchMessage::Digests(it)) if it.epoch > generation => {
                return PeerVerdict::Drop;
            }
            Incoming::Batch(BatchMessage::Digests(_) | BatchMessage::DigestsDone(_))
                if splits != own_splits || cx.network.peers.is_splitting() =>
            {
                return PeerVerdict::Drop;
            }
            Incoming::Offers(_) if splits != own_splits => return PeerVerdict::Refuse,
            Incoming::Batch(
                BatchMessage::Writes(Writes { epoch, .. })
                | BatchMessage::KeyPrepares(KeyPrepares { epoch, .. })
                | BatchMessage::KeyAccepts(KeyAccepts { epoch, .. }),
            )
            | Incoming::Offers(KeyOffers { epoch, .. })
                if *epoch != generation =>
            {
                usize::MAX
            }
            // A batch has one namespace, so within one topology its first request decides for all.
            _ => 1,
        };
        let mut verdict = PeerVerdict::Serve;
        incoming.visit(count, |message| match admit_request(cx, sender, message) {
            PeerVerdict::Serve => {}
            other => verdict = verdict.max(other),
        });
        if splits < own_splits && verdict == PeerVerdict::Serve {
            note_records_before_split(cx, incoming, own_splits - splits);
        }
        verdict
    }

    /// Replies to refused requests, and sends their sender this node's schema.
    #[cold]
    pub(crate) fn refuse_peer<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        incoming: Incoming<'_>,
    ) {
        if let Incoming::Offers(offers) = incoming {
            decline_all(cx, from, offers);
            return cx.correct(from);
        }
        let write = WriteResult::Refused(Status::UNAVAILABLE.0, Reason::Epoch);
        let (read, key) =
            (ReadResult::Refused(MISROUTED_READ), KeyResult::Refused(Status::UNAVAILABLE.0));
        let has_one_id = matches!(incoming, Incoming::Batch(BatchMessage::Writes(_)));
        incoming.visit(if has_one_id { 1 } else { usize::MAX }, |message| match *message {
            PeerMessage::Write { id: id @ 1.., .. } | PeerMessage::KeyAccept { id, .. } => {
                cx.network.answer_write(from, id, write)
            }
            PeerMessage::Relay { origin, id, .. } => {
                cx.network.answer_write(origin, id, write);
                cx.correct(origin);
            }
            PeerMessage::Read { id, .. } => {
                cx.network.post(
                    from,
                    Lane::Foreground,
                    &PeerMessage::ReadDone { id, result: read },
                );
            }
            PeerMessage::KeyAsk { id, ask: query, .. } => {
                let reply = PeerMessage::KeySaid { id, ballot: query.ballot, result: key };
                cx.network.post(from, Lane::Foreground, &reply);
            }
            // A decommissioned node serves clients until it learns of its removal.
            PeerMessage::Forward { id, .. } => {
                let what = "this node has just left or joined the cluster; use another node";
                cx.refuse_later(
                    Origin::Forward { from, id },
                    Failure::new(Status::UNAVAILABLE, what),
                );
            }
            // The operation that waits for such a reply uses another replica.
            PeerMessage::ReadDone { id, .. } => self.quorums.read_done(cx, from.node, id, &read),
            PeerMessage::KeySaid { id, ballot, .. } => {
                self.paxos.handle_reply(cx, from.node, id, ballot, &key)
            }
            // These have no reply, or their senders repeat them.
            PeerMessage::Write { .. }
            | PeerMessage::WriteDone { .. }
            | PeerMessage::ForwardDone { .. }
            | PeerMessage::Track { .. }
            | PeerMessage::TrackDone { .. }
            | PeerMessage::Sync { .. }
            | PeerMessage::SyncPage { .. }
            | PeerMessage::Tree { .. }
            | PeerMessage::TreeDone { .. }
            | PeerMessage::Fetch { .. }
            | PeerMessage::Probe { .. }
            | PeerMessage::ProbeDone { .. }
            | PeerMessage::ProbeFor { .. }
            | PeerMessage::ProbeForDone { .. }
            | PeerMessage::Gossip { .. }
            | PeerMessage::Settings { .. }
            | PeerMessage::Prepare { .. }
            | PeerMessage::Promise { .. }
            | PeerMessage::Accept { .. }
            | PeerMessage::Accepted { .. }
            | PeerMessage::Room { .. }
            | PeerMessage::Moving { .. } => {}
        });
        cx.correct(from);
    }
}

/// How long a message may wait.
pub(crate) fn wait_nanos(message: &PeerMessage<'_>) -> u64 {
    match message {
        PeerMessage::Write { deadline_us, .. }
        | PeerMessage::Relay { deadline_us, .. }
        | PeerMessage::Read { deadline_us, .. }
        | PeerMessage::Forward { deadline_us, .. } => {
            EARLY_NANOS_MAX.min(u64::from(*deadline_us) * 1000 / 2)
        }
        _ => EARLY_NANOS_MAX,
    }
}

fn admit_request<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    Sender { from, splits, may_wait, .. }: Sender,
    message: &PeerMessage<'_>,
) -> PeerVerdict {
    let by_split = match message.fit(splits, cx.map.partitioning().splits) {
        Fit::Taken => PeerVerdict::Serve,
        Fit::Refused => PeerVerdict::Refuse,
        Fit::Dropped => PeerVerdict::Drop,
    };
    let (epoch, token, namespace, is_write) = match message {
        PeerMessage::Write { epoch, record, .. }
        | PeerMessage::Relay { epoch, record, .. }
        | PeerMessage::KeyAccept { epoch, record, .. } => {
            (*epoch, record.token, record.namespace, true)
        }
        PeerMessage::Read { epoch, token, namespace, .. } => (*epoch, *token, *namespace, false),
        PeerMessage::KeyAsk { epoch, ask: query, .. } => {
            (*epoch, query.token, query.namespace, false)
        }
        // An announcement also states that nothing is in the sender's other partitions. Which those are depends on
        // its number of shards, which the first link to it reports.
        PeerMessage::Track { .. } if cx.network.peers.shard_count(from.node).is_none() => {
            return if may_wait { PeerVerdict::Wait(EARLY_NANOS_MAX) } else { PeerVerdict::Drop };
        }
        _ => return by_split,
    };
    let topology = &cx.network.topology;
    // The partition has reached the stage in which this node, a new replica, is sent its writes.
    let is_ahead = epoch > topology.generation()
        && topology.is_preparing(token.partition(topology.partition_bits()));
    let is_read = matches!(message, PeerMessage::Read { .. });
    if may_wait
        && (is_ahead
            || cx.schema.is_future(namespace)
            || (is_write && cx.store.has_write_backlog()))
    {
        PeerVerdict::Wait(wait_nanos(message))
    } else if cx.is_fenced(epoch, token)
        || (is_read && cx.has_missed_truncation(from.node, namespace))
    {
        PeerVerdict::Refuse
    } else {
        by_split
    }
}

#[cold]
fn note_records_before_split<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    incoming: Incoming<'_>,
    splits: u32,
) {
    incoming.visit(usize::MAX, |message| {
        if let PeerMessage::Write { record, .. }
        | PeerMessage::Relay { record, .. }
        | PeerMessage::KeyAccept { record, .. } = message
            && cx.check_peer_record(record).is_ok()
        {
            // If this fails, other nodes report it partition by partition.
            let _ = cx.store.note_pre_split_record(record, splits);
        }
    });
}

/// The status with which a replica refuses a read that was planned with another topology. Reads have no
/// [`Reason`](annulus_cluster::message::Reason), and earlier releases treat this status like any other refusal.
pub(crate) const MISROUTED_READ: u16 = Status::EXPIRED.0;
