//! Changes of the shared metadata: namespaces, members, partitions and level.
//!
//! Invariant: each change is a pure function of the schema, which includes the topology. The register applies
//! them one after the other (`consensus.rs`). A command is parsed into one of these where it arrives.

use annulus_cluster::member::Weight;
use annulus_cluster::rebalance::{ClusterMap, MapMember, MemberPlace, Refused};
use annulus_cluster::{NodeId, NodeInfo};
use annulus_engine::model::WallMicros;
use annulus_net::wire::Versions;
use annulus_net::wire::status::Status;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::commands::namespaces::emptied;
use crate::commands::{Command, NsOutcome, apply_to_namespaces};
use crate::metadata::compression::Compression;
use crate::metadata::member_commands::{
    JOIN, Join, Joined, LEAVE, Places, READDRESS, REPLACE, Raise, Readdress, SPLIT, WEIGH, Weigh,
    Which,
};
use crate::metadata::namespaces::Schema;
use crate::metadata::upgrade;

/// Longest name or address, in bytes.
const TEXT_SIZE_MAX: usize = 64;

/// A change of the schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SchemaChange {
    /// Create, change or drop a namespace or a user.
    Namespaces(Command),
    /// Empty the namespaces with these names, separated by commas, for FLUSHDB and FLUSHALL: truncate them, or
    /// drop and create them again in a cluster that is not finalized.
    Flush(String),
    /// Add a node.
    Join(Join),
    /// Remove a member after other nodes have taken over its partitions.
    Leave(Which),
    /// Replace a member that will not come back.
    Replace(Which),
    /// Change a member's share of the data.
    Weigh(Weigh),
    /// Change a member's address.
    Readdress(Readdress),
    /// Correct data centres, racks and weights of members.
    Place(Places),
    /// Split each partition in two.
    Split,
    /// Raise the level of formats and messages that the members use.
    Raise(u16),
    /// The next topology, in which partitions have moved one step further.
    Step(Box<ClusterMap>),
}

fn read<T: DeserializeOwned>(arguments: &str) -> Result<T, (Status, String)> {
    serde_json::from_str(arguments).map_err(|error| (Status::BAD_REQUEST, error.to_string()))
}

fn text(what: &str, text: &str) -> Result<(), (Status, String)> {
    if (1..=TEXT_SIZE_MAX).contains(&text.len()) && !text.contains(char::is_whitespace) {
        return Ok(());
    }
    let text = text.escape_debug();
    let why = format!("`{text}` is no {what}: 1 to {TEXT_SIZE_MAX} letters without blanks");
    Err((Status::BAD_REQUEST, why))
}

fn weight(of_ring: u32) -> Result<Weight, (Status, String)> {
    match Weight(of_ring) {
        weight if weight > Weight(0) && weight <= Weight::MAX => Ok(weight),
        _ => Err((Status::BAD_REQUEST, "a weight is 1 to 64 times 1024".to_owned())),
    }
}

impl SchemaChange {
    /// Reads a command as a client sends it.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn parse(command: &str, arguments: &str) -> Result<SchemaChange, (Status, String)> {
        Ok(match command {
            JOIN => SchemaChange::Join(read(arguments)?),
            LEAVE => SchemaChange::Leave(read(arguments)?),
            REPLACE => SchemaChange::Replace(read(arguments)?),
            WEIGH => SchemaChange::Weigh(read(arguments)?),
            READDRESS => SchemaChange::Readdress(read(arguments)?),
            SPLIT => SchemaChange::Split,
            _ => {
                let command = Command::parse(command, arguments);
                SchemaChange::Namespaces(command.map_err(|what| (Status::BAD_REQUEST, what))?)
            }
        })
    }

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
                .map_err(|refusal| (refusal.status(), refusal.to_string())),
            SchemaChange::Flush(names) => flush(names, schema),
            SchemaChange::Raise(level) => Ok(raise(*level, schema)),
            _ => self.apply_to_map(schema),
        }
    }

    fn apply_to_map(&self, schema: &Schema) -> Result<NsOutcome, (Status, String)> {
        let refused = |why: Refused| (Status::FAILED, why.to_string());
        let Some(known) = schema.map() else {
            return Err((Status::FAILED, "the members are not known here".to_owned()));
        };
        let (mut map, copies) = (known.clone(), schema.copies_max());
        let mut reply = json!({});
        let mut joined = None;
        match self {
            SchemaChange::Join(join) => {
                text("address", &join.peer)?;
                text("data centre", &join.dc)?;
                text("rack", &join.rack)?;
                let done = Versions { lowest: join.level_min, highest: join.level_max };
                upgrade::check(schema.level(), done).map_err(|what| (Status::FAILED, what))?;
                let weight = weight(join.weight)?;
                let Join { peer, dc, rack, .. } = join.clone();
                let id = NodeId(0);
                let info = NodeInfo { id, peer, client: String::new(), dc, rack, weight };
                joined = Some(map.join(info).map_err(refused)?);
            }
            SchemaChange::Leave(Which { node }) => {
                map.leave(NodeId(*node), copies).map_err(refused)?;
                reply = json!({ "leaving": node });
            }
            SchemaChange::Replace(Which { node }) => {
                map.replace(NodeId(*node), copies).map_err(refused)?;
                reply = json!({ "replaced": node });
            }
            SchemaChange::Weigh(Weigh { node, weight: of_ring }) => {
                map.weigh(NodeId(*node), weight(*of_ring)?).map_err(refused)?;
            }
            SchemaChange::Split => {
                map.split().map_err(refused)?;
                reply = json!({ "partitions": map.partitions().count() });
            }
            SchemaChange::Place(Places { places }) => {
                let place = |member: &MapMember| {
                    Some(places.get(&member.info.id.0)?.or_as_in(&member.info))
                };
                let places: Vec<MemberPlace> = known.members.iter().filter_map(place).collect();
                for place in &places {
                    text("data centre", &place.dc)?;
                    text("rack", &place.rack)?;
                }
                map.relocate(&places).map_err(refused)?;
            }
            SchemaChange::Readdress(Readdress { node, peer }) => {
                text("address", peer)?;
                map.readdress(NodeId(*node), peer).map_err(refused)?;
            }
            SchemaChange::Step(next) => {
                map = (**next).clone();
                if map.generation != known.generation + 1 || map.founding != known.founding {
                    // Another node was faster.
                    return Ok(NsOutcome { changed: None, reply });
                }
            }
            SchemaChange::Namespaces(_) | SchemaChange::Flush(_) | SchemaChange::Raise(_) => {}
        }
        let is_going = matches!(
            self,
            SchemaChange::Leave(_) | SchemaChange::Replace(_) | SchemaChange::Place(_)
        );
        if let Some((dc, namespace)) = schema.missing_data_centre(&map).filter(|_| is_going) {
            let why = format!(
                "it is the last node in `{dc}`, where namespace `{namespace}` has copies: let another node \
                 join there first, or name other data centres with `annulus ns set {namespace} --dc`"
            );
            return Err((Status::FAILED, why));
        }
        let mut changed = schema.clone();
        if map != *known {
            changed.set_map(map);
        }
        if let Some(id) = joined {
            let catalogue_base64 = STANDARD.encode(changed.encode());
            reply = json!(Joined { id: id.0, catalogue_base64 });
        }
        let is_news = changed != *schema;
        Ok(NsOutcome { changed: is_news.then_some(changed), reply })
    }
}

/// Empties namespaces in a copy of the schema, in the best way that its level allows.
fn flush(names: &str, schema: &Schema) -> Result<NsOutcome, (Status, String)> {
    let mut changed = schema.clone();
    let done = match schema.level() >= upgrade::TRUNCATE_LEVEL {
        true => changed.truncate(names),
        false => changed.recreate(names),
    };
    done.map_err(|refusal| (refusal.status(), refusal.to_string()))?;
    Ok(emptied(names, changed))
}

/// Raises the level in a copy of the schema.
fn raise(level: u16, schema: &Schema) -> NsOutcome {
    let mut changed = schema.clone();
    changed.raise(level);
    let reply = json!(Raise { level: changed.level() });
    NsOutcome { changed: (changed != *schema).then_some(changed), reply }
}
