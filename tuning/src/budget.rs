//! Division of a node's memory. Pure arithmetic; the sum is checked against the total.
//!
//! Invariant: [`Budget::sum`] never exceeds the given memory, so that resident memory stays within
//! it plus the allocator's slack (10 % at most).

use std::fmt;

/// Maximum number of shards of a node.
#[doc(hidden)]
pub const SHARDS_MAX: u32 = 256;
/// Fixed cost of the process: code, runtime, admin address, in bytes.
pub const PROCESS_BYTES: u64 = 24 << 20;
/// Fixed cost of a shard: rings, receive buffers, log batches, and the least buffers for scans,
/// flushes and compaction.
pub const SHARD_BYTES: u64 = 12 << 20;
/// The part of [`SHARD_BYTES`] that is [`Budget::buffers_per_shard`].
const BUFFER_BYTES_MIN: u64 = 4 << 20;
/// Where memory allows, a shard's buffers get its memory divided by this, within the next bounds.
const BUFFER_DIVISOR: u64 = 16;
const BUFFER_BYTES_PROPOSED_MIN: u64 = 12 << 20;
const BUFFER_BYTES_PROPOSED_MAX: u64 = 96 << 20;
/// What an idle connection may cost, in bytes.
pub const CONNECTION_BYTES: u64 = 8 << 10;
/// Memtables of a shard that exist at once: one active, two sealed.
pub const MEMTABLES_PER_SHARD: u64 = 3;
/// Smallest proposed memtable, in bytes.
pub const MEMTABLE_PROPOSED_MIN: u64 = 1 << 20;
/// Largest proposed memtable, in bytes: beyond it, flushes are no cheaper.
pub const MEMTABLE_PROPOSED_MAX: u64 = 256 << 20;
/// Proposed connections where memory allows, unless [`CONNECTIONS_PER_SHARD`] gives more.
pub const CONNECTIONS_PROPOSED: u32 = 12_000;
/// Proposed connections per shard where memory allows: a client process connects to every shard.
pub const CONNECTIONS_PER_SHARD: u32 = 1024;

/// Memory of one shard's inbox for messages from the other shards, in bytes.
#[must_use]
pub fn inbox_bytes(shards: u32) -> u64 {
    u64::from(shards.saturating_sub(1).min(4)) * (258 << 10)
}

/// Memory to divide, and sizes that are already set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BudgetInput {
    /// Memory of the node, in bytes.
    pub memory: u64,
    /// Shards of the node, at least 1.
    pub shards: u32,
    /// Longest value, in bytes.
    pub value_size_max: u64,
    /// Size of one memtable, in bytes, if set.
    pub memtable_size: Option<u64>,
    /// Block cache of the whole node, in bytes, if set.
    pub cache_size: Option<u64>,
    /// Most client connections, if set.
    pub connections_max: Option<u32>,
}

/// How the memory is divided. All sizes in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Budget {
    /// Total memory.
    pub memory: u64,
    /// Number of shards.
    pub shards: u32,
    /// Process and shards, without data; includes [`Budget::buffers_per_shard`].
    pub fixed: u64,
    /// Most client connections of the node.
    pub connections_max: u32,
    /// Memory of those connections while idle.
    pub connections: u64,
    /// Requests and replies in flight, whole node.
    pub requests: u64,
    /// Size of one memtable of one shard.
    pub memtable_size: u64,
    /// All memtables of the node.
    pub memtables: u64,
    /// Filters and indexes, whole node. Beyond this they take memory from the cache.
    pub pinned: u64,
    /// Block cache, whole node.
    pub cache: u64,
}

/// The memory is insufficient. State: nothing was decided.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BudgetError {
    /// Minimum memory, in bytes.
    pub needed: u64,
    /// Given memory, in bytes.
    pub memory: u64,
    /// The part that is too large.
    pub what: &'static str,
}

impl fmt::Display for BudgetError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} MiB of memory is not enough: {} need {} MiB in total",
            self.memory >> 20,
            self.what,
            self.needed.div_ceil(1 << 20)
        )
    }
}

impl std::error::Error for BudgetError {}

impl Budget {
    /// Divides the memory: first fixed costs, then sizes that are set, then shares of the rest.
    ///
    /// # Errors
    /// [`BudgetError`] when the sizes that are set do not fit.
    pub fn divide(input: &BudgetInput) -> Result<Budget, BudgetError> {
        let shards = u64::from(input.shards.max(1));
        let mut left = Remaining { memory: input.memory, used: 0 };

        let fixed = PROCESS_BYTES.saturating_add(shards.saturating_mul(SHARD_BYTES));
        left.take(fixed, "process and shards")?;

        let connections_max = input.connections_max.unwrap_or_else(|| {
            let affordable = left.rest() / 10 / CONNECTION_BYTES;
            u32::try_from(affordable.clamp(16, u64::from(CONNECTIONS_PROPOSED)))
                .expect("clamped to 32 bits")
        });
        let connections = u64::from(connections_max).saturating_mul(CONNECTION_BYTES);
        left.take(connections, "connections")?;

        // Each shard must be able to receive one value of the largest size and to return one.
        let least = shards.saturating_mul(input.value_size_max).saturating_mul(2);
        let requests = least.max(left.rest() / 10);
        left.take(requests, "requests in flight")?;

        let rest = left.rest();
        let memtable_size = input.memtable_size.unwrap_or_else(|| {
            let share = rest / 100 * 35 / (shards * MEMTABLES_PER_SHARD);
            // Whole MiB read better in reports, and the remainder does not matter.
            (share.min(MEMTABLE_PROPOSED_MAX) & !((1 << 20) - 1)).max(MEMTABLE_PROPOSED_MIN)
        });
        let memtables = memtable_size.saturating_mul(shards * MEMTABLES_PER_SHARD);
        left.take(memtables, "memtables")?;

        // These three parts take at most a quarter of the spare memory each, so they never prevent a
        // start. A whole inbox is less than the allowed slack of the smallest shard.
        let spare = left.rest().saturating_sub(input.cache_size.unwrap_or(0)) / 4;
        let inboxes = (shards * inbox_bytes(input.shards)).min(spare);
        let more = more_connections(input, connections_max, spare);
        let more_bytes = u64::from(more) * CONNECTION_BYTES;
        let proposed = (input.memory / shards / BUFFER_DIVISOR)
            .clamp(BUFFER_BYTES_PROPOSED_MIN, BUFFER_BYTES_PROPOSED_MAX);
        let buffers = (shards * (proposed - BUFFER_BYTES_MIN)).min(spare);
        left.take(inboxes + buffers + more_bytes, "inboxes, buffers and connections")?;
        let fixed = fixed + inboxes + buffers;
        let (connections_max, connections) = (connections_max + more, connections + more_bytes);

        let cache = input.cache_size.unwrap_or(left.rest() - left.rest() / 4);
        left.take(cache, "cache")?;
        let pinned = left.rest();
        Ok(Budget {
            memory: input.memory,
            shards: input.shards.max(1),
            fixed,
            connections_max,
            connections,
            requests,
            memtable_size,
            memtables,
            pinned,
            cache,
        })
    }

    /// Sum of all parts; at most `memory`.
    #[must_use]
    pub fn sum(&self) -> u64 {
        self.fixed + self.connections + self.requests + self.memtables + self.pinned + self.cache
    }

    /// Block cache of one shard.
    #[must_use]
    pub fn cache_per_shard(&self) -> u64 {
        self.cache / u64::from(self.shards)
    }

    /// Filters and indexes of one shard.
    #[must_use]
    pub fn pinned_per_shard(&self) -> u64 {
        self.pinned / u64::from(self.shards)
    }

    /// Buffers of one shard's scans, flushes and compaction.
    #[must_use]
    pub fn buffers_per_shard(&self) -> u64 {
        let fixed = self.fixed.saturating_sub(PROCESS_BYTES) / u64::from(self.shards);
        BUFFER_BYTES_MIN + fixed.saturating_sub(SHARD_BYTES + inbox_bytes(self.shards))
    }

    /// Requests and replies in flight of one shard.
    #[must_use]
    pub fn requests_per_shard(&self) -> u64 {
        self.requests / u64::from(self.shards)
    }

    /// The parts by name, for a report, in the order of decision.
    #[must_use]
    pub fn parts(&self) -> [(&'static str, u64, &'static str); 6] {
        [
            (
                "fixed",
                self.fixed,
                "process, rings, inboxes; log, scan, flush and compaction buffers",
            ),
            ("connections", self.connections, "8 KiB per allowed connection"),
            ("requests", self.requests, "requests and replies in flight"),
            ("memtables", self.memtables, "three per shard: one active, two sealed"),
            ("pinned", self.pinned, "filters and indexes of tables; any excess shrinks the cache"),
            ("cache", self.cache, "blocks read from tables"),
        ]
    }
}

/// Connections that a node with many shards allows in addition to `allowed`, within `spare` bytes.
fn more_connections(input: &BudgetInput, allowed: u32, spare: u64) -> u32 {
    if input.connections_max.is_some() || allowed < CONNECTIONS_PROPOSED {
        return 0;
    }
    let wanted = input.shards.saturating_mul(CONNECTIONS_PER_SHARD).saturating_sub(allowed);
    wanted.min(u32::try_from(spare / CONNECTION_BYTES).unwrap_or(u32::MAX))
}

struct Remaining {
    memory: u64,
    used: u64,
}

impl Remaining {
    fn rest(&self) -> u64 {
        self.memory - self.used
    }

    fn take(&mut self, bytes: u64, what: &'static str) -> Result<(), BudgetError> {
        let needed = self.used.saturating_add(bytes);
        if needed > self.memory {
            return Err(BudgetError { needed, memory: self.memory, what });
        }
        self.used = needed;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn input(memory: u64, shards: u32) -> BudgetInput {
        BudgetInput {
            memory,
            shards,
            value_size_max: 1 << 20,
            memtable_size: None,
            cache_size: None,
            connections_max: None,
        }
    }

    #[test]
    fn budget_parts_never_exceed_the_memory() {
        for memory_mib in [64u64, 100, 256, 1 << 10, 3 << 10, 64 << 10, 1 << 20] {
            for shards in [1, 2, 3, 16, 128] {
                let input = input(memory_mib << 20, shards);
                let Ok(budget) = Budget::divide(&input) else {
                    assert!(u64::from(shards) * (SHARD_BYTES + (4 << 20)) > memory_mib << 19);
                    continue;
                };
                assert!(budget.sum() <= input.memory, "{budget:?}");
                assert_eq!(budget.sum(), budget.parts().iter().map(|part| part.1).sum::<u64>());
                assert!(budget.memtable_size >= MEMTABLE_PROPOSED_MIN);
                assert!(budget.requests_per_shard() >= 2 * input.value_size_max);
            }
        }
    }

    #[test]
    fn inboxes_and_default_connections_grow_with_the_shards() {
        let large = Budget::divide(&input(256 << 30, 192)).unwrap();
        let buffers = (256 << 30) / 192 / BUFFER_DIVISOR - BUFFER_BYTES_MIN;
        assert_eq!(large.fixed, PROCESS_BYTES + 192 * (SHARD_BYTES + inbox_bytes(192) + buffers));
        assert_eq!(large.connections_max, 192 * CONNECTIONS_PER_SHARD);
        let small = Budget::divide(&input(4 << 30, 192)).unwrap();
        assert!((CONNECTIONS_PROPOSED..large.connections_max).contains(&small.connections_max));
        assert_eq!(small.connections, u64::from(small.connections_max) * CONNECTION_BYTES);
        let set = BudgetInput { connections_max: Some(20_000), ..input(256 << 30, 192) };
        assert_eq!(Budget::divide(&set).unwrap().connections_max, 20_000);
        // They give way to a configured cache.
        let cache_size = Some(large.cache + large.pinned + 192 * buffers + large.connections / 2);
        let tight = Budget::divide(&BudgetInput { cache_size, ..input(256 << 30, 192) }).unwrap();
        assert!(tight.connections_max < large.connections_max && tight.sum() <= tight.memory);
    }

    #[test]
    fn buffers_of_all_shards_are_part_of_the_budget() {
        for (memory_gib, buffers_mib) in [(4, 4), (16, 12), (64, 21), (256, 85), (1024, 96)] {
            let budget = Budget::divide(&input(memory_gib << 30, 192)).unwrap();
            assert_eq!(budget.buffers_per_shard() >> 20, buffers_mib, "{budget:?}");
            let shard = SHARD_BYTES - BUFFER_BYTES_MIN + budget.buffers_per_shard();
            assert!(PROCESS_BYTES + 192 * shard <= budget.fixed && budget.sum() <= budget.memory);
        }
    }

    #[test]
    fn explicit_settings_are_kept() {
        let decided = BudgetInput {
            memtable_size: Some(8 << 20),
            cache_size: Some(100 << 20),
            connections_max: Some(50),
            ..input(1 << 30, 2)
        };
        let budget = Budget::divide(&decided).unwrap();
        assert_eq!(
            (budget.memtable_size, budget.cache, budget.connections_max),
            (8 << 20, 100 << 20, 50)
        );
        assert_eq!(budget.memtables, 48 << 20);
        assert!(budget.sum() <= 1 << 30);
    }

    #[test]
    fn oversized_setting_is_named_in_the_error() {
        let error = Budget::divide(&input(16 << 20, 1)).unwrap_err();
        assert_eq!(error.what, "process and shards");
        let large = BudgetInput { cache_size: Some(2 << 30), ..input(1 << 30, 1) };
        let error = Budget::divide(&large).unwrap_err();
        assert_eq!(error.what, "cache");
        assert!(error.to_string().contains("1024 MiB of memory is not enough"));
        let absurd = BudgetInput { memtable_size: Some(u64::MAX), ..input(1 << 30, 4) };
        assert_eq!(Budget::divide(&absurd).unwrap_err().what, "memtables");
    }

    #[test]
    fn budget_of_8_gib_gives_256_mib_memtables_and_half_to_cache() {
        let budget = Budget::divide(&input(8 << 30, 2)).unwrap();
        assert_eq!(budget.memtable_size, 256 << 20);
        assert_eq!(budget.connections_max, CONNECTIONS_PROPOSED);
        assert!(budget.cache > budget.memory / 2);
    }
}
