//! Everything that waits for a format version, with that version.
//!
//! Invariant: the format version of a released feature never changes.

/// Defines [`Feature`] from one list.
macro_rules! features {
    ($($(#[$doc:meta])* $name:ident = $level:literal,)*) => {
        /// A format or message that earlier releases cannot read. Nodes use it only after the cluster is finalized at its level.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Feature {
            $($(#[$doc])* $name,)*
        }

        impl Feature {
            /// The first format version with this feature.
            #[inline]
            #[must_use]
            pub const fn level(self) -> u16 {
                match self {
                    $(Feature::$name => $level,)*
                }
            }
        }

        $(const _: () = assert!($level <= super::LEVELS.highest);)*
    };
}

features! {
    /// There may be users, and the cluster has a secret.
    Users = 2,

    /// Namespaces can be truncated. Their earlier IDs are in the schema.
    Truncation = 3,
    /// A node sends one report about moving partitions for all its shards.
    NodeReports = 3,
    /// A `Settings` message may contain the schema epoch without the schema.
    SchemaNotices = 3,
    /// A node may join with another number of shards than the members have.
    MixedShards = 3,
    /// Layouts may have placement version 2.
    SecondPlacement = 3,
    /// A peer address may be longer than 255 bytes.
    LongAddresses = 3,
    /// Namespaces may have quotas.
    Quotas = 3,
    /// A request to stop another node expires.
    ExpiringStops = 3,
    /// Namespaces may have change feeds.
    Feeds = 3,
    /// Namespaces may have ordered items.
    Items = 3,
    /// A namespace may have an exclusive placement group.
    SeparateGroups = 3,
    /// Backups and archives may contain journals.
    BackupJournals = 3,

    /// A frame between nodes may contain several messages.
    PackedFrames = 4,
    /// Every release that may start on a data directory supports several drives.
    SeveralDrives = 4,
    /// The schema may contain the settings for moves and metadata nodes.
    TopologySettings = 4,
    /// The schema records forced removals.
    ForcedRemovals = 4,
    /// Every node discards a Redis transaction whose script it has aborted or refused.
    WholeTransactions = 4,
    /// Every node accepts a Redis change that is marked as metered.
    MeteredChanges = 4,
    /// Redis writes can have idempotency keys.
    WriteIds = 4,
    /// Every node accepts a single Redis SET from another node.
    ForwardedSets = 4,
    /// Reads report purged deletions, and all nodes evaluate conditions with `Dot::ABSENT`.
    Absence = 4,
    /// All nodes read the signals of a handover.
    Handovers = 4,
    /// All nodes accept `Heartbeats`.
    BundledHeartbeats = 4,
    /// Writes and reads are sent in batches.
    Batches = 4,
    /// The bounds of feeds are stored. An earlier release would keep them after a loss of data.
    FeedBounds = 4,
    /// The generation in a cursor may contain a time. An earlier release would take it for a newer schema.
    CopyStarts = 4,
    /// A report of stored bytes may include tombstones.
    TombstoneSizes = 4,
    /// Forwarded writes have deadlines.
    TimedForwards = 4,
    /// A backup may be marked as incomplete.
    IncompleteBackups = 4,
    /// A node may offer only some of its shards to a backup.
    PartialOffers = 4,

    /// Linearizable namespaces may have feeds, and nodes answer the queries of their feeds and watches.
    LinearizableFeeds = 5,
    /// Every node knows the holds of Redis keys.
    Holds = 5,
    /// A helper reports a page that it cannot read.
    SyncFailures = 5,
    /// The nodes exchange the slot maps that Redis clients have read.
    MapExchange = 5,
    /// The fault of a drive diverts only the writes of its own keys.
    DriveRouting = 5,
    /// Every node knows ADD.
    Add = 5,
    /// Tables list the blocks of each namespace.
    NamespaceIndex = 5,
    /// A read may carry a basis.
    ReadBasis = 5,
    /// All nodes read block entries in version vectors, and the first sequences of data directories.
    BlockEntries = 5,
    /// Nodes start without failed drives, and broken shards are replaced automatically.
    Breakdowns = 5,
    /// All nodes know the flags of hedged writes, and read stored refusals.
    HedgedWrites = 5,

    /// The schema records losses, and damaged members serve rebuilds.
    Losses = 6,
    /// Promises carry the clock of their replica.
    PromiseClocks = 6,
    /// Counters remember sums, and nodes answer the queries of lock queues and of feeds that need only a majority.
    Coordination = 6,
    /// The filters of tables distinguish namespaces.
    NamespaceFilters = 6,
    /// Replicas promise and accept a linearizable write in one step.
    Offers = 6,

    /// Linearizable namespaces may have ordered items.
    LinearizableItems = 7,
    /// Nodes refuse conditions that they cannot make exact.
    ExactConditions = 7,
    /// A truncation may change the mode of a namespace.
    Conversions = 7,
    /// The listings of linearizable keys carry the clock of their replica.
    ListingClocks = 7,
}
