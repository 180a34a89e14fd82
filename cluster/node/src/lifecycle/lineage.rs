//! Decides which directory may serve as a shard of a node with several drives. Each drive records that for all shards.
//!
//! Invariant: a directory is disowned only when its replacement is proven. A copy is proven when the node has been
//! admitted with it, and an empty successor when other replicas are known to have its data.

use serde::{Deserialize, Serialize};

/// Identifies a shard's directory, and how recently it was used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardDirectory {
    /// As in the shard's identity. It distinguishes a successor from the lost shard.
    pub created_us: u64,
    /// The last boot epoch in which it was used; 0 if unknown.
    pub boot_epoch: u64,
}

/// The directories that may serve as one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The one of the last start, as of the last start that was admitted.
    #[serde(flatten)]
    pub current: ShardDirectory,
    /// The missing one, while `current` is its unconfirmed successor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<ShardDirectory>,
}

/// What a directory is to its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Provenance {
    /// The shard.
    Current,
    /// The missing shard has returned before its successor has stored anything.
    Returned,
    /// The node has since served with a copy or a successor.
    Outdated,
}

impl Lineage {
    /// For a shard that is created at this time.
    #[must_use]
    pub fn new(created_us: u64) -> Lineage {
        Lineage { current: ShardDirectory { created_us, boot_epoch: 0 }, original: None }
    }

    /// Judges a directory that a start has found.
    #[must_use]
    pub fn provenance(&self, found: ShardDirectory) -> Provenance {
        let continues = |it: ShardDirectory| {
            it.created_us == found.created_us && it.boot_epoch <= found.boot_epoch
        };
        match self.original {
            _ if continues(self.current) => Provenance::Current,
            Some(original) if continues(original) => Provenance::Returned,
            _ => Provenance::Outdated,
        }
    }

    /// For a start with this directory, which must not be outdated.
    #[must_use]
    pub fn with_found(self, found: ShardDirectory) -> Lineage {
        match (self.provenance(found), self.original) {
            (Provenance::Returned, Some(current)) => Lineage { current, original: None },
            _ => self,
        }
    }

    /// For a start that creates an empty successor at this time.
    #[must_use]
    pub fn with_successor(self, created_us: u64) -> Lineage {
        Lineage { original: self.original.or(Some(self.current)), ..Lineage::new(created_us) }
    }

    /// For a node whose successors are confirmed, or whose operator accepts the loss.
    #[must_use]
    pub fn without_original(self) -> Lineage {
        Lineage { original: None, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::Provenance::{Current, Outdated, Returned};
    use super::*;

    #[test]
    fn original_may_return_until_a_successor_is_confirmed() {
        let [original, old_copy, first, second] = [(1, 5), (1, 4), (2, 6), (3, 7)]
            .map(|(created_us, boot_epoch)| ShardDirectory { created_us, boot_epoch });
        let classify =
            |lineage: Lineage| [original, old_copy, first, second].map(|it| lineage.provenance(it));
        let twice =
            Lineage { current: original, original: None }.with_successor(2).with_successor(3);
        assert_eq!(classify(twice), [Returned, Outdated, Outdated, Current]);
        assert_eq!(classify(twice.with_found(original)), [Current, Outdated, Outdated, Outdated]);
        assert_eq!(classify(twice.without_original()), [Outdated, Outdated, Outdated, Current]);
    }
}
