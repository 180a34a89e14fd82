//! Division of a node's file descriptors between clients and everything else. Pure arithmetic.
//!
//! Invariant: clients and tables together never reach the limit. The number of other nodes grows,
//! and flushes and the admin port must work when clients and tables use all that they may.

/// Descriptors of an idle node: standard streams and their copies, the lock, the admin port.
const PROCESS: u64 = 16;
/// The same per shard: rings and their wake-ups, listeners, the log's segments, the manifest.
const SHARD: u64 = 10;
/// Descriptors kept free: connections of the admin port, and tables that are being merged.
const FREE: u64 = 64;
/// The same per shard.
const FREE_SHARD: u64 = 24;

/// A division; all numbers are counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Descriptors {
    /// Limit of the process; `None` if unlimited.
    pub limit: Option<u64>,
    /// A client connection whose descriptor would have this number or a higher one is refused.
    pub clients_below: u64,
    /// Clients that fit on a node without data.
    pub clients: u64,
}

impl Descriptors {
    /// Divides the limit of a node with `shards` shards. A quarter stays free for tables and other
    /// nodes, more if the limit is low, and half of it at most.
    #[must_use]
    pub fn divide(limit: Option<u64>, shards: u32) -> Descriptors {
        let free =
            |limit: u64| (limit / 4).max((limit / 2).min(FREE + u64::from(shards) * FREE_SHARD));
        let clients_below = limit.map_or(u64::MAX, |limit| limit - free(limit));
        let own = PROCESS + u64::from(shards) * SHARD;
        Descriptors { limit, clients_below, clients: clients_below.saturating_sub(own) }
    }

    /// Descriptors with which each of `shards` shards reads its tables: together half of what
    /// clients leave free, and at least one each. `None` if unlimited.
    #[must_use]
    pub fn tables_per_shard(&self, shards: u32) -> Option<u64> {
        let free = self.limit?.saturating_sub(self.clients_below);
        Some((free / 2 / u64::from(shards.max(1))).max(1))
    }

    /// The limit needed for this many clients.
    #[must_use]
    pub fn limit_for(clients: u64, shards: u32) -> u64 {
        let used = clients + PROCESS + u64::from(shards) * SHARD;
        let free = (FREE + u64::from(shards) * FREE_SHARD).min(used);
        (used.saturating_mul(4).div_ceil(3)).max(used + free)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_get_half_of_what_clients_leave_free() {
        let of = |limit, shards| Descriptors::divide(limit, shards).tables_per_shard(shards);
        assert_eq!(of(Some(1024), 1), Some(128));
        assert_eq!(of(Some(1 << 20), 32), Some(4096));
        assert_eq!(of(Some(64), 64), Some(1));
        assert_eq!(of(None, 4), None);
    }

    #[test]
    fn clients_get_the_remaining_descriptors() {
        let of = |limit, shards| Descriptors::divide(Some(limit), shards).clients;
        assert_eq!((of(1024, 1), of(256, 1), of(64, 1), of(40, 1)), (742, 142, 6, 0));
        assert!(of(524_288, 256) > 300_000);
        assert_eq!(Descriptors::divide(None, 4).clients_below, u64::MAX);
        for (clients, shards) in [(1, 1), (16, 1), (100, 2), (1_000, 4), (12_000, 64)] {
            let limit = Descriptors::limit_for(clients, shards);
            assert!(of(limit, shards) >= clients, "{limit}");
            assert!(of(limit - limit / 8, shards) < clients + 16, "{limit}");
        }
    }
}
