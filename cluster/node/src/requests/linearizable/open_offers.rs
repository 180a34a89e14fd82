//! Ends the versions of offers that other replicas may have taken, but that never entered the own log.
//!
//! A void would put the offer's dot into this replica's seen-set. Anti-entropy would then skip a record that may be chosen,
//! and reads would trust an outdated one. The version therefore stays reserved, which holds back this shard's announced
//! timestamp, and the key is repaired.
//!
//! Invariant: such a version is voided only if the own log has a record of the key that is at least as great, if the
//! namespace no longer has its ID, or if this node is no longer a replica and the replicas agree on the dot.

use annulus_cluster::linearizable::{Version, value};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Kind, NamespaceId, RecordRef, Token, WallMicros};
use annulus_engine::runtime::Runtime;

use crate::context::Context;
use crate::context::done::{Done, PaxosIo};
use crate::context::late_records::LateRecord;
use crate::lifecycle::SafetyRule;
use crate::replica::Replica;
use crate::requests::linearizable::{Paxos, Slot};

/// A shard makes no further offer while this many are open.
const OPEN_OFFERS_MAX: usize = 64;
/// The time between two checks of an open offer, in nanoseconds.
const CHECK_NANOS: u64 = 100_000_000;

#[derive(Debug)]
struct OpenOffer {
    token: Token,
    namespace: NamespaceId,
    key: Vec<u8>,
    version: Version,
    value_size: usize,
    /// When it is checked next; `None` while a task reads the own record.
    due: Option<Instant>,
}

/// The open offers of a shard whose operations have ended.
#[derive(Debug, Default)]
pub(super) struct OpenOffers {
    offers: Vec<OpenOffer>,
}

impl OpenOffers {
    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.offers.len() >= OPEN_OFFERS_MAX
    }

    #[inline]
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        self.offers.iter().filter_map(|it| it.due).min()
    }

    /// How a full disk treats an own proposal or a chosen record. It must not keep an offer open.
    #[inline]
    pub(super) fn effect(&self, record: &RecordRef<'_>, wall: WallMicros) -> Kind {
        let is_open = self.offers.iter().any(|it| {
            (it.token, it.namespace, &it.key[..]) == (record.token, record.namespace, record.key)
        });
        if is_open { Kind::Delete } else { value::effect(record, wall) }
    }
}

impl Paxos {
    /// An operation has ended whose write was offered as this version.
    #[cold]
    pub(super) fn close_offer<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        slot: Slot,
        version: Version,
    ) {
        let operation = &self.operations[slot];
        let (token, namespace) = (operation.token, operation.namespace);
        if !cx.services.obeys(SafetyRule::ReserveOffered) {
            return cx.store.void_reserved(token, version);
        }
        // Even a later proposal of the operation proves nothing, because the log may have failed since.
        cx.store.park_reserved(version.0);
        let (key, value_size, due) =
            (operation.key().to_vec(), operation.value().len(), Some(cx.now));
        self.open_offers.offers.push(OpenOffer { token, namespace, key, version, value_size, due });
    }

    /// Voids the versions that need no record, and reads the own records of the others.
    #[cold]
    pub(super) fn check_open_offers<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
    ) {
        self.open_offers.offers.retain_mut(|offer| {
            if offer.due.is_none_or(|due| due > cx.now) {
                return true;
            }
            let OpenOffer { token, namespace, version, .. } = *offer;
            let partition = token.partition(cx.map.partition_bits());
            if cx.schema.get(namespace).is_none()
                || replica.tracking.may_void_offer(partition, version.1)
            {
                cx.store.void_reserved(token, version);
                return false;
            }
            offer.due =
                (!replica.tracking.is_holder(partition)).then(|| cx.now.after_nanos(CHECK_NANOS));
            if offer.due.is_none() {
                let (shard, key) = (cx.store.clone(), offer.key.clone());
                cx.spawn(async move {
                    let found = shard.get_taken(token, namespace, &key).await;
                    let is_replaced = matches!(found, Ok(Some(it)) if it.timestamp >= version.0);
                    // In the same instance of the shard, because a reopened one has a gap instead.
                    if is_replaced {
                        shard.void_reserved(token, version);
                    }
                    Done::Paxos(PaxosIo::OpenOfferRead { version, is_replaced })
                });
            }
            true
        });
    }

    /// A task has read the own record, and voided the version if that record replaces the offer.
    pub(super) fn open_offer_read(&mut self, now: Instant, version: Version, is_replaced: bool) {
        let offers = &mut self.open_offers.offers;
        let Some(at) = offers.iter().position(|it| it.version == version) else { return };
        if is_replaced {
            offers.swap_remove(at);
            return;
        }
        let offer = &mut offers[at];
        offer.due = Some(now.after_nanos(CHECK_NANOS));
        let late = LateRecord { timestamp: version.0, value_size: offer.value_size };
        self.wanted.borrow_mut().push((offer.token, offer.namespace, offer.key.clone()), late);
    }
}
