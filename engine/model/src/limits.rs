//! All limits, and the relations between them, checked at compile time.

/// Maximum key size in bytes. The minimum is 1.
pub const KEY_SIZE_MAX: usize = 4096;
/// Maximum value size that can be configured, in bytes.
pub const VALUE_SIZE_CEILING: usize = 16 << 20;
/// Default maximum value size, in bytes.
pub const VALUE_SIZE_DEFAULT: usize = 1 << 20;
/// Maximum number of live siblings of one key; beyond it a write without context is refused.
pub const SIBLINGS_MAX: usize = 64;
/// Maximum total size of the sibling values of one key, in bytes; beyond it a write without context
/// is refused.
pub const SIBLING_BYTES_MAX: usize = 4 << 20;
/// Maximum number of entries of a version vector; beyond it the oldest entry that is safe to drop
/// is removed.
pub const VECTOR_ENTRIES_MAX: usize = 24;
/// Smallest write sequence of a cluster member: its sequences start at the microsecond in which its
/// data directory was created. They are smaller only if its clock was years behind at that time.
/// The sequences of a single node of the first release start at 1; a partition with 100,000 writes
/// per second reaches this value after four months: see `annulus_cluster::linearizable::value`.
pub const MEMBER_SEQUENCE_MIN: u64 = 1 << 40;
/// Maximum that a timestamp may be ahead of this node's clock, in microseconds.
pub const CLOCK_OFFSET_MAX_US: u64 = 500_000;
/// Maximum TTL in milliseconds. Expiry is milliseconds since 2024-01-01 in a u64, so sums cannot
/// overflow.
pub const TTL_MS_MAX: u64 = 1 << 45;
/// Target size of an SSTable block, in bytes, before compression.
pub const BLOCK_SIZE_DEFAULT: usize = 4096;
/// Device alignment assumed for offsets and lengths of direct I/O, in bytes.
pub const DISK_ALIGNMENT: usize = 512;

// A key and its record header fit in one target block, so one index entry per block suffices.
const _: () = assert!(KEY_SIZE_MAX <= BLOCK_SIZE_DEFAULT);
// A block is a whole number of device sectors.
const _: () = assert!(BLOCK_SIZE_DEFAULT.is_multiple_of(DISK_ALIGNMENT));
// The default is within the configurable range.
const _: () = assert!(VALUE_SIZE_DEFAULT <= VALUE_SIZE_CEILING);
// One value of the default maximum size always fits the sibling limit.
const _: () = assert!(VALUE_SIZE_DEFAULT <= SIBLING_BYTES_MAX);
