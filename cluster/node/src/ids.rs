//! The IDs of peer messages that several services share. On the wire, bit 63 of such an ID selects the
//! service; it is decoded here on receipt.

use annulus_cluster::coordinator::OpId;

const KIND_BIT: u64 = 1 << 63;
/// Bits of [`RepairId::request`].
const REQUEST_BITS: u32 = 48;
const REQUEST_MASK: u64 = (1 << REQUEST_BITS) - 1;

/// The operation that a `WriteDone` or `DigestsDone` replies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteId {
    Replicated(OpId),
    /// The key of an operation in `linearizable.rs`.
    Linearizable(u64),
}

impl WriteId {
    #[inline]
    pub(crate) fn decode(id: u64) -> WriteId {
        if id & KIND_BIT == 0 { WriteId::Replicated(OpId(id)) } else { WriteId::Linearizable(id) }
    }

    /// Where linearizable operations begin to count, given the first ID of the boot epoch.
    pub(crate) fn first_linearizable(first_id: u64) -> u64 {
        first_id | KIND_BIT
    }
}

/// The request that a `SyncPage` replies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PageId {
    /// A session of catch-up or rebuild.
    Session(u64),
    Repair(RepairId),
}

impl PageId {
    pub(crate) fn decode(id: u64) -> PageId {
        if id & KIND_BIT == 0 {
            return PageId::Session(id);
        }
        let trees = u16::try_from((id & !KIND_BIT) >> REQUEST_BITS).expect("15 bits");
        PageId::Repair(RepairId { trees, request: id & REQUEST_MASK })
    }
}

/// A request of repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RepairId {
    /// The instance of the Merkle trees that sent it; 15 bits.
    pub(crate) trees: u16,
    /// That instance's number for the request; 48 bits.
    pub(crate) request: u64,
}

impl RepairId {
    /// A page that was not requested.
    pub(crate) const PUSHED: RepairId = RepairId { trees: 0, request: 0 };

    pub(crate) fn encode(self) -> u64 {
        assert!(self.trees < 1 << 15, "the instance number leaves the kind bit free");
        KIND_BIT | u64::from(self.trees) << REQUEST_BITS | self.request & REQUEST_MASK
    }
}

/// First request id of a boot epoch. Ids of earlier epochs are never reused.
pub(crate) fn first_id(boot_epoch: u64) -> u64 {
    boot_epoch << 32
}

/// Most reopenings of a shard in one boot epoch that get a tracking epoch of their own.
pub(crate) const BOOT_EPOCHS_PER_START: u64 = 64;

/// Tracking epoch of a shard: grows with each reopening and with each start of the node.
pub(crate) fn tracking_boot_epoch(start: u64, reopenings: u64) -> u64 {
    // `start` may come from a peer.
    start
        .saturating_mul(BOOT_EPOCHS_PER_START)
        .saturating_add(reopenings.min(BOOT_EPOCHS_PER_START - 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_keep_their_released_encoding() {
        let repair = RepairId { trees: 0x7FFF, request: 5 };
        assert_eq!(repair.encode(), 0xFFFF_0000_0000_0005);
        assert_eq!(PageId::decode(repair.encode()), PageId::Repair(repair));
        assert_eq!(PageId::decode(1 << 63), PageId::Repair(RepairId::PUSHED));
        assert_eq!(PageId::decode(9), PageId::Session(9));
        assert_eq!(WriteId::decode(9), WriteId::Replicated(OpId(9)));
        assert_eq!(WriteId::decode(1 << 63 | 9), WriteId::Linearizable(1 << 63 | 9));
    }
}
