//! Completeness by origin, for the cursors of a change feed that leave out some nodes.
//!
//! A node that has crashed promises nothing until all members have replied, because any of them may have a write that it
//! has lost. While a member is down, such a node is therefore left out too, also by itself.
//!
//! Invariant: a result is at most this shard's clock, like every watermark. So a node that joins later stamps above it:
//! see `promises.rs`.

use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{PartitionId, Timestamp};

use super::{Replica, Tracking};
use crate::member::NodeId;

#[doc(hidden)]
impl Tracking {
    /// Every write that a member other than the `missing` ones has stamped at or below this is here. Removed members do
    /// not count: see [`Tracking::lacks_of_removed`].
    #[must_use]
    pub fn complete_without(
        &self,
        missing: &[NodeId],
        partition: PartitionId,
        replica: &impl Replica,
    ) -> Timestamp {
        let own = match missing.contains(&self.own) {
            true => self.visible,
            false => self.own_promise(replica),
        };
        self.bound_of_members(missing, partition, &replica.seen(partition)).min(own)
    }

    /// `Some` if writes of removed members may be missing here: all of them are later. `None` stays true until the next
    /// removal.
    #[must_use]
    pub fn lacks_of_removed(
        &self,
        partition: PartitionId,
        replica: &impl Replica,
    ) -> Option<Timestamp> {
        let seen = replica.seen(partition);
        let lacks = |theirs: &SeenSet| {
            let removed =
                theirs.iter().filter(|it| !self.shared.members.contains_key(&NodeId(it.0.0)));
            removed.filter_map(|(origin, writes)| seen.of(origin).lacks(writes)).min()
        };
        Some(self.bound_of_removed(partition, lacks)).filter(|bound| *bound < Timestamp::MAX)
    }
}
