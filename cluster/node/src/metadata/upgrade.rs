//! Rolling upgrades: the levels that this build supports, and the level that the members have agreed on.
//!
//! Two consecutive releases work side by side: each connection uses the greatest version that both ends
//! support. Formats that only the newer release can read, in messages or in shared files, are used from the
//! *level* on that the members have agreed on. It is part of the register's value, with the namespaces;
//! `annulus finalize` raises it when every member supports the new one, and so does the bootstrap of a new cluster
//! (`membership/rebalance/places.rs`). From then on a node that does not support it is refused: at its start,
//! when it joins, and when it receives the new level.
//!
//! Invariant: the level never decreases, and is raised only to one that every member reports to support.
//! Pure; the register applies it (`operator.rs`).

pub(crate) mod feature;

use annulus_net::wire::Versions;

pub(crate) use self::feature::Feature;

/// The levels that this build supports. `upgrade/feature.rs` lists what each level adds.
pub const LEVELS: Versions = Versions { lowest: 1, highest: 7 };
/// The level from which on there may be users, and the cluster has a secret.
pub const USERS_LEVEL: u16 = Feature::Users.level();
/// The level from which on namespaces can be truncated.
pub const TRUNCATE_LEVEL: u16 = Feature::Truncation.level();
/// The level from which on a node sends one report about moving partitions for all its shards.
pub const NODE_REPORTS_LEVEL: u16 = Feature::NodeReports.level();
/// The level from which on a `Settings` message may contain the schema epoch without the schema.
pub const SCHEMA_NOTICE_LEVEL: u16 = Feature::SchemaNotices.level();
/// The level from which on a node may join with another number of shards than the members have.
pub const MIXED_SHARDS_LEVEL: u16 = Feature::MixedShards.level();
/// The level from which on layouts may have placement version 2.
pub const PLACEMENT_LEVEL: u16 = Feature::SecondPlacement.level();
/// The level from which on a peer address may be longer than 255 bytes.
pub const LONG_ADDRESS_LEVEL: u16 = Feature::LongAddresses.level();
/// The level from which on namespaces may have quotas.
pub const QUOTA_LEVEL: u16 = Feature::Quotas.level();
/// The level from which on a request to stop another node expires.
pub const EXPIRING_STOP_LEVEL: u16 = Feature::ExpiringStops.level();
/// The level from which on namespaces may have change feeds.
pub const FEED_LEVEL: u16 = Feature::Feeds.level();
/// The level from which on namespaces may have ordered items.
pub const ITEMS_LEVEL: u16 = Feature::Items.level();
/// The level from which on a namespace may have an exclusive placement group.
pub const SEPARATE_GROUPS_LEVEL: u16 = Feature::SeparateGroups.level();
/// The level from which on a frame between nodes may contain several messages.
#[doc(hidden)]
pub const PACK_LEVEL: u16 = Feature::PackedFrames.level();

/// Checks whether a node that supports these levels can work at this one.
///
/// # Errors
/// Which version to start instead.
pub fn check(level: u16, done: Versions) -> Result<(), String> {
    if done.include(level) {
        return Ok(());
    }
    let remedy = match level > done.highest {
        true => "start the newer version that the other nodes run (see `annulus status`)",
        false => "start the version before this one, and run `annulus finalize` with it first",
    };
    let (lowest, highest) = (done.lowest, done.highest);
    Err(format!(
        "the cluster is finalized at level {level}, and this version of annulus supports levels \
         {lowest} to {highest}: {remedy}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_format_version_error_names_release_to_start() {
        let done = Versions { lowest: 2, highest: 3 };
        assert!(check(2, done).is_ok() && check(3, done).is_ok());
        assert!(check(4, done).unwrap_err().contains("start the newer version"));
        assert!(check(1, done).unwrap_err().contains("the version before this one"));
    }
}
