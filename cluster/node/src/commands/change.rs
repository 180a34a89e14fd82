//! Changes of the shared metadata: namespaces, members, partitions and level.
//!
//! Invariant: each change is a pure function of the schema, which includes the topology. The register applies
//! them one after the other (`consensus.rs`). A command is parsed into one of these where it arrives.

use std::collections::BTreeMap;

use annulus_cluster::member::Weight;
use annulus_cluster::rebalance::{ClusterMap, MapMember, MemberLocation, Refused};
use annulus_cluster::{NodeId, NodeInfo};
use annulus_engine::model::WallMicros;
use annulus_net::address::ADDRESS_SIZE_MAX;
use annulus_net::wire::Versions;
use annulus_net::wire::status::Status;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use crate::commands::error::AdminError;
use crate::commands::namespaces::emptied;
use crate::commands::recovery::{self, RecoveryPlan};
use crate::commands::{
    Command, NamespaceChange, NsOutcome, PermissionChange, UserChange, UserSet,
    apply_to_namespaces, permissions, user_set,
};
use crate::metadata::compression::Compression;
use crate::metadata::member_commands::{
    Join, Joined, MemberArgs, MemberLocations, Raise, Readdress, Rebalanced, WeightArgs,
};
use crate::metadata::namespaces::losses::Loss;
use crate::metadata::namespaces::{Mode, Refusal, Schema, TopologyChange};
use crate::metadata::secret::ClusterSecret;
use crate::metadata::upgrade;
use crate::metadata::upgrade::Feature;

/// Longest name of a data centre or rack, in bytes.
const TEXT_SIZE_MAX: usize = 64;

/// A change of the schema. This set is closed, because programs match on it exhaustively.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SchemaChange {
    /// Create, change or drop a namespace or a user.
    Namespaces(Command),
    /// Add a node.
    Join(Join),
    /// Remove a member after other nodes have taken over its partitions.
    Leave(MemberArgs),
    /// Replace a member that will not come back.
    Replace(MemberArgs),
    /// Change a member's share of the data.
    Weigh(WeightArgs),
    /// Change a member's address.
    Readdress(Readdress),
    /// Correct data centres, racks and weights of members.
    Place(MemberLocations),
    /// Split each partition in two.
    Split,
    /// Raise the level of formats and messages that the members use.
    Raise(u16),
    /// The next topology, in which partitions have moved one step further.
    Step(Box<ClusterMap>),
}

/// Any change that the metadata register applies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MetadataChange {
    /// Applied by the node's services, which know the node's configuration.
    Base(SchemaChange),
    /// Create or change namespaces, as requested at this time.
    Namespace(NamespaceChange, WallMicros),
    /// Truncate the namespaces with these names, separated by commas, and give them this mode.
    Truncate(String, Option<Mode>),
    /// The same for FLUSHDB and FLUSHALL. A cluster that is not finalized drops and creates them again.
    Flush(String),
    /// Add permissions to a user.
    Grant(PermissionChange),
    /// Remove permissions from a user.
    Revoke(PermissionChange),
    /// Drop or renew a user, as requested at this time.
    User(UserChange, WallMicros),
    /// Add the users that do not exist.
    Import(UserSet),
    /// Move partitions to the newest placement version, given the shard counts that are known.
    Rebalance(BTreeMap<NodeId, u32>),
    /// Change the settings for moves and metadata nodes.
    Topology(TopologyChange),
    /// Cancel the decommissioning of a member.
    Stay(NodeId),
    /// Complete a new cluster that was bootstrapped from a list.
    Bootstrap(Bootstrap),
    /// Replace a lost member with the node that joins at its address.
    Rejoin(NodeId, Join),
    /// Remove lost members, however few remain.
    Recover(RecoveryPlan),
    /// Invalidate the cursors of the feeds that still have these IDs.
    RenewFeeds(Vec<u64>),
    /// Record that acknowledged writes may be lost.
    RecordLoss(Loss),
    /// Supersede another schema with the same epoch, whose topology has this generation.
    Supersede { epoch: u64, generation: u32 },
}

/// What all members of a new cluster have reported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Bootstrap {
    pub(crate) locations: MemberLocations,
    /// The highest level that all of them support.
    pub(crate) level: u16,
    pub(crate) shard_counts: BTreeMap<NodeId, u32>,
}

impl Bootstrap {
    /// Applies the locations, raises the level and selects the newest placement version. It is one change, so that
    /// partitions move only once.
    fn apply(&self, schema: &Schema) -> Result<NsOutcome, Refusal> {
        let has_reported = |it: &MapMember| self.locations.places.contains_key(&it.info.id.0);
        // A node that has joined since the reports may run an earlier release.
        let is_due =
            |map: &ClusterMap| map.placement_version() == 1 && map.members.iter().all(has_reported);
        if !schema.map().is_some_and(is_due) {
            return Ok(NsOutcome { changed: None, reply: json!({}) });
        }
        let placed = SchemaChange::Place(self.locations.clone()).apply_to_map(schema)?;
        let mut changed = placed.changed.unwrap_or_else(|| schema.clone());
        changed.raise(self.level);
        rebalance(&self.shard_counts, &changed)
    }
}

impl From<SchemaChange> for MetadataChange {
    fn from(change: SchemaChange) -> MetadataChange {
        MetadataChange::Base(change)
    }
}

impl MetadataChange {
    /// Whether this is a join that was admitted under a cluster secret which `schema` has revoked. The node may not
    /// have known of the revocation yet, and its reply would contain the new secret.
    pub(crate) fn is_revoked_join(
        &self,
        admitted_under: Option<ClusterSecret>,
        schema: &Schema,
    ) -> bool {
        matches!(self, MetadataChange::Base(SchemaChange::Join(_)) | MetadataChange::Rejoin(..))
            && admitted_under.is_some_and(|secret| !schema.secrets().contains(&secret))
    }

    /// Applies the change to a copy of the schema. `apply_base` applies a [`MetadataChange::Base`].
    pub(crate) fn apply(
        &self,
        schema: &Schema,
        apply_base: impl FnOnce(&SchemaChange, &Schema) -> Result<NsOutcome, AdminError>,
    ) -> Result<NsOutcome, AdminError> {
        let mut changed = schema.clone();
        let with_reply = |reply, changed: Schema| {
            let changed = (changed.epoch() > schema.epoch()).then_some(changed);
            NsOutcome { changed, reply }
        };
        let outcome = match self {
            MetadataChange::Base(change) => {
                if let SchemaChange::Replace(MemberArgs { node }) = change {
                    super::loss::check_concurrent_removal(schema, NodeId(*node))?;
                    let mut outcome = apply_base(change, schema)?;
                    if let Some(changed) = &mut outcome.changed {
                        crate::metadata::namespaces::renew_feeds_after_removal(changed, schema);
                    }
                    return Ok(outcome);
                }
                return apply_base(change, schema);
            }
            MetadataChange::Rejoin(lost, join) => {
                return recovery::rejoin(*lost, join, schema, apply_base);
            }
            MetadataChange::Recover(plan) => plan.apply(schema),
            MetadataChange::Supersede { epoch, generation } => {
                if let Some(mut map) = schema.map().filter(|_| schema.epoch() == *epoch).cloned() {
                    map.generation = map.generation.max(*generation) + 1;
                    changed.set_map(map);
                }
                Ok(with_reply(json!({}), changed))
            }
            MetadataChange::RenewFeeds(ids) => {
                crate::metadata::namespaces::renew_feeds_with_ids(&mut changed, ids);
                Ok(with_reply(json!({}), changed))
            }
            MetadataChange::RecordLoss(loss) => {
                changed.record_loss(loss);
                Ok(with_reply(json!({}), changed))
            }
            MetadataChange::Namespace(change, now) => {
                change.complete(apply_base(&change.base(), schema)?, *now)
            }
            MetadataChange::Flush(names) if !schema.has(Feature::Truncation) => {
                changed.recreate(names).map(|()| emptied(names, changed))
            }
            MetadataChange::Flush(names) => {
                changed.truncate(names).map(|()| emptied(names, changed))
            }
            MetadataChange::Truncate(names, mode) => {
                changed.truncate_to(names, *mode).map(|()| emptied(names, changed))
            }
            MetadataChange::Grant(change) => {
                permissions::grant(change, &mut changed).map(|reply| with_reply(reply, changed))
            }
            MetadataChange::Revoke(change) => {
                permissions::revoke(change, &mut changed).map(|reply| with_reply(reply, changed))
            }
            MetadataChange::User(change, now) => {
                change.apply(&mut changed, *now).map(|reply| with_reply(reply, changed))
            }
            MetadataChange::Import(set) => {
                user_set::import(set, &mut changed).map(|reply| with_reply(reply, changed))
            }
            MetadataChange::Rebalance(shard_counts) => rebalance(shard_counts, schema),
            MetadataChange::Topology(change) => changed
                .change_topology_settings(change)
                .map(|()| with_reply(json!(changed.topology_settings()), changed)),
            MetadataChange::Stay(node) => stay(*node, schema),
            MetadataChange::Bootstrap(bootstrap) => bootstrap.apply(schema),
        };
        Ok(outcome?)
    }
}

/// Changes a copy of the schema to the newest placement version.
pub(crate) fn rebalance(
    shard_counts: &BTreeMap<NodeId, u32>,
    schema: &Schema,
) -> Result<NsOutcome, Refusal> {
    let refused = |why: String| Refusal::State(format!("cannot rebalance: {why}"));
    if !schema.has(Feature::SecondPlacement) {
        return Err(refused(format!(
            "the new placement requires format version {}, and the cluster has version {}; run \
             `annulus finalize` once every node runs this version",
            Feature::SecondPlacement.level(),
            schema.level()
        )));
    }
    let known = schema.map();
    let mut map =
        known.cloned().ok_or_else(|| refused("this node does not know the topology".to_owned()))?;
    map.rebalance(shard_counts).map_err(|why| refused(why.to_string()))?;
    let is_changed = known != Some(&map);
    let reply =
        json!(Rebalanced { placement_version: map.placement_version(), changed: is_changed });
    let mut changed = schema.clone();
    changed.set_map(map);
    Ok(NsOutcome { changed: is_changed.then_some(changed), reply })
}

/// Cancels the decommissioning of a member in a copy of the schema.
pub(crate) fn stay(node: NodeId, schema: &Schema) -> Result<NsOutcome, Refusal> {
    let refused = |why| Refusal::State(format!("cannot cancel the decommissioning: {why}"));
    let mut map = schema.map().cloned().ok_or(Refused::NoMember(node)).map_err(refused)?;
    map.stay(node).map_err(refused)?;
    let mut changed = schema.clone();
    changed.set_map(map);
    Ok(NsOutcome { changed: Some(changed), reply: json!({ "staying": node.0 }) })
}

fn to_reply(refusal: Refusal) -> (Status, String) {
    (refusal.status(), refusal.to_string())
}

fn text(what: &str, text: &str) -> Result<(), Refusal> {
    if (1..=TEXT_SIZE_MAX).contains(&text.len()) && !text.contains(char::is_whitespace) {
        return Ok(());
    }
    let text = text.escape_debug();
    let why = format!(
        "invalid {what} `{text}`: expected 1 to {TEXT_SIZE_MAX} characters without whitespace"
    );
    Err(Refusal::Invalid(why))
}

/// Checks a peer address for a cluster at this level.
fn address(text: &str, level: u16) -> Result<(), Refusal> {
    if !(1..=ADDRESS_SIZE_MAX).contains(&text.len()) || text.contains(char::is_whitespace) {
        let text = text.escape_debug();
        return Err(Refusal::Invalid(format!(
            "invalid address `{text}`: expected 1 to {ADDRESS_SIZE_MAX} characters without whitespace"
        )));
    }
    if text.len() > usize::from(u8::MAX) && level < Feature::LongAddresses.level() {
        return Err(Refusal::State(format!(
            "an address of more than 255 characters requires format version {}; use a shorter name, or run \
             `annulus finalize` once every node runs this version",
            Feature::LongAddresses.level()
        )));
    }
    Ok(())
}

fn weight(of_ring: u32) -> Result<Weight, Refusal> {
    match Weight(of_ring) {
        weight if weight > Weight(0) && weight <= Weight::MAX => Ok(weight),
        _ => Err(Refusal::Invalid(
            "invalid weight: expected 1 to 65536, where 1024 is the default".to_owned(),
        )),
    }
}

impl SchemaChange {
    /// The change, with the time at which this node has received it, where that counts.
    #[must_use]
    pub fn at(mut self, now: WallMicros) -> SchemaChange {
        match &mut self {
            SchemaChange::Namespaces(Command::UserRotate(user)) => {
                user.until_us = now.0.saturating_add(user.old_for_ms.saturating_mul(1000));
            }
            SchemaChange::Namespaces(Command::UserAdd(user)) => user.added_us = now.0,
            _ => {}
        }
        self
    }

    /// Whether a schema that has just been changed by it gets a new secret.
    #[must_use]
    pub fn needs_secret(&self, changed: &Schema) -> bool {
        changed.lacks_secret() || matches!(self, SchemaChange::Namespaces(Command::CertRotate(_)))
    }

    /// Applies the change to a copy of the schema. `compression` is the default of new namespaces.
    ///
    /// # Errors
    /// Why it is refused; nothing changed.
    pub fn apply(
        &self,
        schema: &Schema,
        compression: Compression,
    ) -> Result<NsOutcome, (Status, String)> {
        match self {
            SchemaChange::Namespaces(command) => apply_to_namespaces(command, schema, compression)
                .ok_or_else(|| (Status::FAILED, "not a namespace command".to_owned()))?
                .map_err(to_reply),
            SchemaChange::Raise(level) => Ok(raise(*level, schema)),
            _ => self.apply_to_map(schema).map_err(to_reply),
        }
    }

    fn apply_to_map(&self, schema: &Schema) -> Result<NsOutcome, Refusal> {
        let refused = |why: Refused| Refusal::State(why.to_string());
        let Some(known) = schema.map() else {
            return Err(Refusal::State(
                "cannot change membership: this node does not know the topology".to_owned(),
            ));
        };
        let (mut map, copies) = (known.clone(), schema.copies_max());
        let mut reply = json!({});
        let mut joined = None;
        match self {
            SchemaChange::Join(join) => {
                address(&join.peer, schema.level())?;
                text("data centre", &join.dc)?;
                text("rack", &join.rack)?;
                let done = Versions { lowest: join.level_min, highest: join.level_max };
                upgrade::check(schema.level(), done).map_err(Refusal::State)?;
                let weight = weight(join.weight)?;
                let Join { peer, dc, rack, .. } = join.clone();
                let id = NodeId(0);
                let info = NodeInfo { id, peer, client: String::new(), dc, rack, weight };
                joined = Some(map.join(info).map_err(refused)?);
            }
            SchemaChange::Leave(MemberArgs { node }) => {
                map.leave(NodeId(*node), copies).map_err(refused)?;
                reply = json!({ "leaving": node });
            }
            SchemaChange::Replace(MemberArgs { node }) => {
                map.replace(NodeId(*node), copies).map_err(refused)?;
                reply = json!({ "replaced": node });
            }
            SchemaChange::Weigh(WeightArgs { node, weight: of_ring }) => {
                map.weigh(NodeId(*node), weight(*of_ring)?).map_err(refused)?;
            }
            SchemaChange::Split => {
                map.split().map_err(refused)?;
                reply = json!({ "partitions": map.partitions().count() });
            }
            SchemaChange::Place(MemberLocations { places }) => {
                let place = |member: &MapMember| {
                    Some(places.get(&member.info.id.0)?.or_as_in(&member.info))
                };
                let places: Vec<MemberLocation> = known.members.iter().filter_map(place).collect();
                for place in &places {
                    text("data centre", &place.dc)?;
                    text("rack", &place.rack)?;
                }
                map.relocate(&places).map_err(refused)?;
            }
            SchemaChange::Readdress(Readdress { node, peer }) => {
                address(peer, schema.level())?;
                map.readdress(NodeId(*node), peer).map_err(refused)?;
            }
            SchemaChange::Step(next) => {
                map = (**next).clone();
                if map.generation != known.generation + 1 || map.founding != known.founding {
                    // Another node was faster.
                    return Ok(NsOutcome { changed: None, reply });
                }
            }
            SchemaChange::Namespaces(_) | SchemaChange::Raise(_) => {
                unreachable!("these changes do not concern the topology")
            }
        }
        let is_going = matches!(
            self,
            SchemaChange::Leave(_) | SchemaChange::Replace(_) | SchemaChange::Place(_)
        );
        if is_going {
            check_data_centres(schema, &map)?;
        }
        let mut changed = schema.clone();
        if map != *known {
            changed.set_map(map);
        }
        if let Some(id) = joined {
            let catalogue_base64 = STANDARD.encode(changed.encode());
            reply = json!(Joined { id: id.0, catalogue_base64 });
        }
        let is_changed = changed != *schema;
        Ok(NsOutcome { changed: is_changed.then_some(changed), reply })
    }
}

/// Refuses a `map` from which the last node of a data centre with replicas was removed.
pub(crate) fn check_data_centres(schema: &Schema, map: &ClusterMap) -> Result<(), Refusal> {
    let Some((dc, namespace)) = schema.missing_data_centre(map) else { return Ok(()) };
    Err(Refusal::State(format!(
        "this is the last node in `{dc}`, where namespace `{namespace}` has replicas: add another node \
         there first, or choose other data centres with `annulus ns set {namespace} --dc`"
    )))
}

/// Raises the level in a copy of the schema.
fn raise(level: u16, schema: &Schema) -> NsOutcome {
    let mut changed = schema.clone();
    changed.raise(level);
    let reply = json!(Raise { level: changed.level() });
    NsOutcome { changed: (changed != *schema).then_some(changed), reply }
}
