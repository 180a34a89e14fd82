//! A node that joins an existing cluster: it asks any member to add it, and receives its ID.
//!
//! Invariant: nothing is stored before a member has replied; a repeated request for the same address gets the
//! same ID, so an interrupted join is completed by the next start. A node that joins at the address of a member that
//! is down replaces it. Runs before any shard serves, and blocks the thread.

use std::time::Duration;

use annulus_engine::model::OriginId;
use annulus_net::client::{Access, BlockingClient, ClientOptions};
use annulus_node::internal::Feature;
use annulus_node::metadata::member_commands::{JOIN, Join, Joined, PEERS, REJOIN};
use annulus_node::metadata::members::weight_of;
use annulus_node::metadata::namespaces::{self, Schema};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::compat::JoinFailure;
use crate::error::JoinError;
use crate::loopback;
use crate::node::Node;
use crate::pause::pause;
use crate::start::initial::Begun;

/// Timeout for the members' replies.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Attempts while the member at this address may still be running, and the pause between them. The
/// connections of a dead host time out within 5 s.
const REPLACE_TRIES: u32 = 60;
const REPLACE_PAUSE: Duration = Duration::from_millis(250);
/// A new directory counts its boot epochs from the second of its creation. After this pause, they exceed those of a
/// lost directory that had just joined at the same address, and whose ID the node may receive again.
const REJOIN_PAUSE: Duration = Duration::from_secs(1);

/// Joins the cluster of the nodes at `addresses`, with `disk_free` free bytes on the disk.
pub(super) fn join(
    node: &Node,
    addresses: &[String],
    access: Access,
    disk_free: u64,
) -> Result<Begun, JoinError> {
    let config = node.config();
    let options = ClientOptions {
        timeout: TIMEOUT,
        name: "annulus-join".to_owned(),
        ..ClientOptions::new(addresses)
    };
    let client =
        BlockingClient::connect_with(options, access).map_err(|it| match JoinFailure::of(&it) {
            JoinFailure::Denied => JoinError::Request(it),
            _ => JoinError::Unreachable(it),
        })?;
    let theirs = client.welcome().map(|welcome| welcome.shard_count).ok_or(JoinError::NoHello)?;
    // Earlier releases do not list their members. Any other error recurs in the join itself.
    let members = client.admin(PEERS, "{}", None).ok();
    let members: Vec<String> = members.map_or(Ok(Vec::new()), |it| serde_json::from_str(&it))?;
    let peer = node.peer_name();
    loopback::check_join(&peer, addresses, &members)?;
    let command = if members.contains(&peer) { REJOIN } else { JOIN };
    if command == REJOIN {
        pause(REJOIN_PAUSE);
    }
    let join_with = |shards: u32| {
        let levels = config.levels();
        // Earlier releases replicate only between shards of the same number. The member refuses the join
        // while one of them could be in the cluster.
        let needed = if shards == theirs { 0 } else { Feature::MixedShards.level() };
        let join = Join {
            peer: peer.clone(),
            dc: config.dc.clone(),
            rack: config.rack.clone(),
            weight: weight_of(config.weight).0,
            disk_free,
            level_min: levels.lowest.max(needed),
            level_max: levels.highest,
        };
        match request(&client, command, &serde_json::to_string(&join)?) {
            Ok(reply) => Ok((reply, shards)),
            Err(error) => Err(match JoinFailure::of(&error) {
                JoinFailure::NotFinalized if shards != theirs => JoinError::ShardCount(theirs),
                JoinFailure::NotYetLost | JoinFailure::MayRevert => JoinError::Refused(error),
                JoinFailure::NoMajority => JoinError::NoMajority(error),
                _ => JoinError::Request(error),
            }),
        }
    };
    let own = config.shard_count(None);
    let is_sized_for_host = config.shards.is_some() || node.settings.cluster_name().is_some();
    let (reply, shards) = match join_with(if is_sized_for_host { own } else { theirs }) {
        Err(JoinError::ShardCount(_)) if config.shards.is_none() => join_with(theirs)?,
        joined => joined?,
    };
    let joined: Joined = serde_json::from_str(&reply)?;
    let bytes = STANDARD.decode(&joined.catalogue_base64)?;
    let schema = Schema::decode(&bytes, &config.data_dir.join(namespaces::FILE_NAME))
        .map_err(|error| JoinError::Schema(error.to_string()))?;
    tracing::info!(node = joined.id, "joined the cluster");
    if shards != own {
        tracing::warn!(
            "this node runs {shards} shards, like the node that it contacted, but has {own} cores; to use each \
             core once, replace the node with one that joins with `--shards {own}`"
        );
    }
    if command == REJOIN {
        warn_of_lost_namespaces(&schema);
    }
    Ok(Begun { schema, own: OriginId(joined.id), shard_count: Some(shards) })
}

/// A node that replaces a lost one cannot fetch the keys that had no other replica.
fn warn_of_lost_namespaces(schema: &Schema) {
    let single: Vec<&str> = schema.iter().filter(|it| it.n == 1).map(|it| &*it.name).collect();
    if !single.is_empty() {
        tracing::warn!(
            namespaces = single.join(","),
            "these namespaces have one replica, so the keys that were on the replaced node are lost; restore \
             them from a backup"
        );
    }
}

/// Sends the request to join, and repeats it until the cluster can tell that the member at this address is lost.
fn request(
    client: &BlockingClient,
    command: &str,
    join: &str,
) -> annulus_net::client::Result<String> {
    for attempt in 1..REPLACE_TRIES {
        match client.admin(command, join, None) {
            Err(error) if JoinFailure::of(&error) == JoinFailure::NotYetLost => {
                if attempt == 1 {
                    tracing::info!(%error, "waiting to replace the node that has this address");
                }
            }
            reply => return reply,
        }
        pause(REPLACE_PAUSE);
    }
    client.admin(command, join, None)
}
