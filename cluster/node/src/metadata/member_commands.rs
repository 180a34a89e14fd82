//! Commands that change the members of a cluster, as sent between nodes: names, and arguments and replies in
//! JSON. `commands/change.rs` implements them.

use std::collections::BTreeMap;

use annulus_cluster::NodeInfo;
use annulus_cluster::rebalance::MemberLocation;
use serde::{Deserialize, Serialize};

use crate::metadata::members::weight_of;

/// A node joins: [`Join`]. The reply is a [`Joined`].
pub const JOIN: &str = "members.join";
/// Removes a member: [`MemberArgs`].
pub const LEAVE: &str = "members.leave";
/// Replaces a member that will not come back: [`MemberArgs`].
pub const REPLACE: &str = "members.replace";
/// Like [`JOIN`], but a member that has the same address and is down is replaced. Only a node with an empty data
/// directory may send it, whereas a [`JOIN`] can be repeated at any time.
pub const REJOIN: &str = "members.rejoin";
/// Removes the lost majority of the members: `commands/recovery.rs`.
pub const RECOVER: &str = "members.recover";
/// Lists the peer addresses of the members, for a node that is about to join; no arguments.
pub const PEERS: &str = "members.peers";
/// Changes a member's share of the data: [`WeightArgs`].
pub const WEIGH: &str = "members.weight";
/// Changes a member's address: [`Readdress`].
pub const READDRESS: &str = "members.address";
/// Announces that a member will be stopped for a while, and must not be replaced meanwhile: [`Drain`]. All
/// members keep it in memory, and send it to those that start.
pub const DRAIN: &str = "members.drain";
/// Stops a member as SIGTERM does: [`MemberArgs`].
pub const STOP: &str = "members.stop";
/// Passes a planned stop on to another member: [`Planned`].
pub const PLANNED: &str = "members.planned";
/// Between nodes only: this planned stop was withdrawn: [`Planned`]. Earlier releases reply that they do not support it.
pub(crate) const WITHDRAWN: &str = "members.withdrawn";
/// Asks a member for its configured location; no arguments. The reply is a [`ConfiguredLocation`], with one
/// more field while the member is bootstrapping its cluster.
pub const GET_LOCATION: &str = "members.where";
/// Requests a member's estimates for storage quotas; no arguments. The reply has the bytes by first namespace ID.
pub(crate) const STORED_BYTES: &str = "ns.stored";
/// Requests a checksum of the nodes that a member considers up, and exchanges slot maps: `live_nodes.rs`.
pub(crate) const LIVE_NODES: &str = "members.live";

#[doc(hidden)]
pub use self::GET_LOCATION as ASK_PLACE;
/// Between nodes only: adopts the schema in the arguments, in base64.
#[doc(hidden)]
pub const ADOPT: &str = "ns.adopt";
/// Between nodes only: the sender is about to stop, and must not be forwarded any more requests. No arguments.
/// Earlier releases reply that they do not support it.
pub(crate) const STOPPING: &str = "members.stopping";
/// Between nodes only: the sender still runs requests of an older topology. No arguments. Earlier releases reply that
/// they do not support it.
pub(crate) const EXTEND_GRACE: &str = "members.grace";
/// Between nodes only: like [`STOP`], but ignored after the time in the arguments, in microseconds since 2024.
pub(crate) const STOP_BEFORE: &str = "members.stop.before";
/// Between nodes only: an operator accepts the loss of what only lost replicas had. No arguments.
pub(crate) const ACCEPT_LOSS: &str = "members.loss.accept";
/// Splits each partition in two; no arguments.
pub const SPLIT: &str = "map.split";
/// Moves partitions to the newest placement version; no arguments. The reply is a [`Rebalanced`].
pub const REBALANCE: &str = "map.rebalance";

/// Arguments of [`JOIN`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(missing_docs, reason = "the fields of a member")]
pub struct Join {
    pub peer: String,
    pub dc: String,
    pub rack: String,
    pub weight: u32,
    /// Free disk space in bytes; 0 if unknown.
    #[serde(default)]
    pub disk_free: u64,
    pub level_min: u16,
    pub level_max: u16,
}

/// The reply after the level was raised.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Raise {
    /// The level that every member supports.
    pub level: u16,
}

/// The reply of [`REBALANCE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Rebalanced {
    /// The placement version that partitions are on or move to.
    pub placement_version: u8,
    /// Whether the command changed the placement.
    pub changed: bool,
}

/// The reply of [`JOIN`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joined {
    /// The new member's id.
    pub id: u32,
    /// The schema and the topology, with the new member in it, in base64.
    pub catalogue_base64: String,
}

/// Arguments of [`LEAVE`], [`REPLACE`] and [`STOP`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberArgs {
    /// The member's id.
    pub node: u32,
}

#[doc(hidden)]
pub use self::MemberArgs as Which;

/// Arguments of [`WEIGH`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WeightArgs {
    /// The member's id.
    pub node: u32,
    /// Weight on the ring, where 1024 is the default.
    pub weight: u32,
}

#[doc(hidden)]
pub use self::WeightArgs as Weigh;

/// Arguments of [`DRAIN`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// The member's id.
    pub node: u32,
    /// How long it may be away, in milliseconds.
    pub for_ms: u64,
}

/// Arguments of [`PLANNED`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Planned {
    /// The member's id.
    pub node: u32,
    /// The latest end of the stop, in microseconds since 2024-01-01.
    pub until_us: u64,
    /// The member's boot epoch at that time, if known.
    #[serde(default)]
    pub starts: Option<u64>,
}

/// The configured location of a member; `None` where nothing is configured.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfiguredLocation {
    /// Data centre.
    pub dc: Option<String>,
    /// Rack.
    pub rack: Option<String>,
    /// As in `--weight`. Only when the member founds the cluster: later the topology has it.
    pub weight: Option<u32>,
}

#[doc(hidden)]
pub use self::ConfiguredLocation as WantedPlace;

impl ConfiguredLocation {
    /// The configured location, completed from the topology.
    #[must_use]
    pub fn or_as_in(&self, info: &NodeInfo) -> MemberLocation {
        MemberLocation {
            node: info.id,
            dc: self.dc.clone().unwrap_or_else(|| info.dc.clone()),
            rack: self.rack.clone().unwrap_or_else(|| info.rack.clone()),
            weight: self.weight.map_or(info.weight, weight_of),
        }
    }

    /// Whether the topology agrees with the configured location.
    #[must_use]
    pub fn is_as_in(&self, info: &NodeInfo) -> bool {
        let MemberLocation { node: _, dc, rack, weight } = self.or_as_in(info);
        (dc, rack, weight) == (info.dc.clone(), info.rack.clone(), info.weight)
    }
}

/// The reply to [`GET_LOCATION`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LocationReport {
    #[serde(flatten)]
    pub(crate) location: ConfiguredLocation,
    /// See `NodeServices::bootstrap_level`. Earlier releases neither send nor read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) bootstrap_level: Option<u16>,
}

/// The locations of all members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberLocations {
    /// By the members' ids.
    pub places: BTreeMap<u32, ConfiguredLocation>,
}

#[doc(hidden)]
pub use self::MemberLocations as Places;

/// Arguments of [`READDRESS`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Readdress {
    /// The member's id.
    pub node: u32,
    /// Its new peer address.
    pub peer: String,
}

/// Whether the command changes the topology, and clients may send it.
#[doc(hidden)]
#[must_use]
pub fn is_for_clients(command: &str) -> bool {
    [JOIN, LEAVE, REPLACE, WEIGH, READDRESS, SPLIT, REBALANCE].contains(&command)
}
