//! The partitions whose replica has caught up after the loss of its disk, and stays incomplete only because linearizable
//! keys could revert. `replica/completion.rs` decides that.
//!
//! Invariant: such a replica would be complete if no linearizable namespace shared the partition. It therefore counts for
//! reads of all other namespaces.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use annulus_engine::model::PartitionId;

use crate::metadata::namespaces::{Mode, Namespace};

/// The set is shared with the scans in progress.
#[derive(Debug, Default)]
pub(crate) struct Withheld(RefCell<Option<Rc<BTreeSet<PartitionId>>>>);

impl Withheld {
    pub(crate) fn insert(&self, partition: PartitionId) {
        Rc::make_mut(self.0.borrow_mut().get_or_insert_default()).insert(partition);
    }

    /// For a shard that must catch up again, or whose partitions have been split.
    pub(crate) fn clear(&self) {
        self.0.take();
    }

    /// The incomplete partitions in which this replica counts for reads of the namespace, if there are any.
    pub(crate) fn readable_in(&self, namespace: &Namespace) -> Option<Rc<BTreeSet<PartitionId>>> {
        self.0.borrow().clone().filter(|_| namespace.mode != Mode::Linearizable)
    }
}
