//! The operator's settings for changes of the topology: whether and how fast partitions move, and where the metadata
//! nodes are. They are part of the schema, so they survive restarts and reach nodes that are down.
//!
//! Invariant: below [`Feature::TopologySettings`] they have their defaults, which earlier releases follow and which are not encoded.

use annulus_cluster::consensus::holders::MAJORITY_DC_MEMBERS_MIN;
use annulus_cluster::rebalance::MemberState;
use annulus_cluster::rebalance::plan::Policy;
use annulus_net::wire::codec::{Reader, Write as _};
use serde::{Deserialize, Serialize};

use crate::metadata::namespaces::{NAME_SIZE_MAX, Refusal, Schema};
use crate::metadata::upgrade::Feature;

/// The largest encoding, in bytes.
pub(super) const TOPOLOGY_SETTINGS_SIZE_MAX: usize = 10 + NAME_SIZE_MAX;

/// The settings of a cluster. They are also the reply of `map.set`.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TopologySettings {
    /// No partition moves unless a forced removal is in progress, and no node is removed automatically.
    pub moves_paused: bool,
    /// The limit for the partitions that one node receives; 0 if there is none.
    pub move_bytes_per_second: u64,
    /// The data centre for the majority of the metadata nodes; empty if none is chosen.
    pub metadata_dc: String,
}

/// Arguments of `map.set`: the fields of [`TopologySettings`] to change.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TopologyChange {
    pub moves_paused: Option<bool>,
    pub move_bytes_per_second: Option<u64>,
    pub metadata_dc: Option<String>,
}

impl TopologySettings {
    /// Whether nothing is set.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == TopologySettings::default()
    }

    /// Paused 1, bytes per second 8, length of the data centre's name 1, that name.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(u8::from(self.moves_paused));
        out.put_u64(self.move_bytes_per_second);
        out.put_u8(u8::try_from(self.metadata_dc.len()).expect("the data centre of a member"));
        out.extend_from_slice(self.metadata_dc.as_bytes());
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Option<TopologySettings> {
        let moves_paused = reader.u8().ok().filter(|flag| *flag <= 1)? == 1;
        let move_bytes_per_second = reader.u64().ok()?;
        let len = reader.u8().ok()?;
        let metadata_dc = String::from_utf8(reader.bytes(len.into()).ok()?.to_vec()).ok()?;
        Some(TopologySettings { moves_paused, move_bytes_per_second, metadata_dc })
    }
}

impl Schema {
    pub(crate) fn topology_settings(&self) -> &TopologySettings {
        &self.topology_settings
    }

    /// What the planner must follow. A pause never delays the rebuild of lost replicas.
    pub(crate) fn planner_policy(&self) -> Policy<'_> {
        let TopologySettings { moves_paused, metadata_dc, .. } = &self.topology_settings;
        let mut members = self.map.iter().flat_map(|map| &map.members);
        Policy {
            is_paused: *moves_paused && members.all(|it| it.state != MemberState::Dead),
            metadata_dc: (!metadata_dc.is_empty()).then_some(metadata_dc),
            full_nodes: &[],
        }
    }

    /// Whether the topology differs from what its members and these settings require.
    pub(crate) fn has_topology_steps(&self, cluster: u128) -> bool {
        let metadata_dc = self.planner_policy().metadata_dc;
        self.map.as_ref().is_some_and(|map| map.has_steps_with(cluster, metadata_dc))
    }

    /// Changes the settings. The epoch stays the same if they do.
    pub(crate) fn change_topology_settings(
        &mut self,
        change: &TopologyChange,
    ) -> Result<(), Refusal> {
        let old = &self.topology_settings;
        let new = TopologySettings {
            moves_paused: change.moves_paused.unwrap_or(old.moves_paused),
            move_bytes_per_second: change
                .move_bytes_per_second
                .unwrap_or(old.move_bytes_per_second),
            metadata_dc: change.metadata_dc.as_ref().unwrap_or(&old.metadata_dc).clone(),
        };
        if !self.has(Feature::TopologySettings) && !new.is_default() {
            return Err(Refusal::State(format!(
                "this command requires format version {required}, and the cluster has version {}; run \
                 `annulus finalize` once every node runs this version",
                self.level,
                required = Feature::TopologySettings.level()
            )));
        }
        if let Some(dc) = change.metadata_dc.as_ref().filter(|dc| !dc.is_empty()) {
            let nodes = self.map.iter().flat_map(|map| map.carriers());
            let count = nodes.filter(|node| node.dc == *dc).count();
            if count < MAJORITY_DC_MEMBERS_MIN {
                return Err(Refusal::State(format!(
                    "data centre `{}` cannot hold the majority of the metadata nodes: that requires \
                     {MAJORITY_DC_MEMBERS_MIN} nodes, and it has {count}; `annulus status` lists the data centres",
                    dc.escape_debug()
                )));
            }
        }
        self.epoch += u64::from(new != *old);
        self.topology_settings = new;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use annulus_cluster::NodeInfo;
    use annulus_cluster::rebalance::ClusterMap;

    use super::*;
    use crate::metadata::compression::Compression;

    #[test]
    fn settings_require_finalize_and_are_stored() {
        let info = |id| NodeInfo { dc: format!("dc{}", id % 2), ..crate::metadata::test_node(id) };
        let map = ClusterMap::found(7, 1, 6, (1..=3).map(info).collect());
        let mut schema = Schema::new(Compression::Lz4).founded(map);
        let change = |dc: &str| TopologyChange {
            moves_paused: Some(true),
            move_bytes_per_second: Some(5),
            metadata_dc: Some(dc.into()),
        };
        schema.raise(Feature::TopologySettings.level() - 1);
        let refusal = schema.change_topology_settings(&change("dc1")).unwrap_err();
        assert!(refusal.to_string().contains("annulus finalize"), "{refusal}");
        schema.raise(Feature::TopologySettings.level());
        let refusal = schema.change_topology_settings(&change("dc0")).unwrap_err();
        assert!(refusal.to_string().contains("it has 1"), "{refusal}");
        let epoch = schema.epoch();
        for _ in 0..2 {
            schema.change_topology_settings(&change("dc1")).unwrap();
            assert_eq!(schema.epoch(), epoch + 1);
        }
        assert_eq!(Schema::decode(&schema.encode(), "file".as_ref()).unwrap(), schema);
    }
}
