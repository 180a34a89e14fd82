//! A node that joins an existing cluster: it asks any member to add it, and receives its id. Unless its
//! number of shards is configured, it takes that of the member.
//!
//! Invariant: nothing is stored before a member has replied; a repeated request for the same address gets the
//! same id, so an interrupted join is completed by the next start. A node that joins at the address of a member that
//! is down replaces it. Runs once at a start, before any shard
//! serves; off every hot path.

use std::path::Path;
use std::time::Duration;

use annulus_engine::model::OriginId;
use annulus_net::client::{Access, BlockingClient, ClientOptions, Login, Tls};
use annulus_node::commands::recovery::{MAY_REVERT, NOT_YET_LOST};
use annulus_node::metadata::member_commands::{JOIN, Join, Joined, PEERS, REJOIN};
use annulus_node::metadata::members::weight_of;
use annulus_node::metadata::namespaces::Schema;
use annulus_node::metadata::upgrade::MIXED_SHARDS_LEVEL;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::error::{JoinError, NodeError};
use crate::loopback;
use crate::node::Node;
use crate::start::initial::Begun;

/// Timeout for the members' replies.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Attempts to reach a member, and the pause between them: nodes that are started together become ready one
/// after the other.
const TRIES: u32 = 40;
const PAUSE: Duration = Duration::from_millis(250);

/// Attempts while the member at this address may still be running. The connections of a dead host time out within 5 s.
const REPLACE_TRIES: u32 = 60;
/// A new directory counts its boot epochs from the second of its creation. After this pause, they exceed those of a
/// lost directory that had just joined at the same address, and whose ID the node may receive again.
const REJOIN_PAUSE: Duration = Duration::from_secs(1);
/// Attempts to find a cluster before `bootstrap` creates one.
const SEARCH_TRIES: u32 = 3;

/// Joins the cluster, with `disk_free` free bytes on its disk. Returns the schema with the topology, and the
/// id.
///
/// # Errors
/// No member replied, or the reason for the refusal.
pub(crate) fn join(node: &Node, disk_free: u64) -> Result<Begun, NodeError> {
    join_as(node, contacts(node), disk_free, node.config().invitation.clone())
}

/// The same through these addresses, and with this login, or else with that of the environment.
pub(crate) fn join_as(
    node: &Node,
    addresses: Vec<String>,
    disk_free: u64,
    invitation: Option<Login>,
) -> Result<Begun, NodeError> {
    let config = node.config();
    let named = addresses.join(",");
    let failed = |source: JoinError| match source {
        JoinError::Loopback(_) | JoinError::Refused(_) | JoinError::NoMajority(_) => {
            NodeError::JoinRefused { addresses: named.clone(), source }
        }
        source => NodeError::Join { addresses: named.clone(), source },
    };
    let (dc, rack) = (config.dc.clone(), config.rack.clone());
    let (weight, levels) = (weight_of(config.weight).0, config.levels());
    let (level_min, level_max) = (levels.lowest, levels.highest);
    let peer = node.peer_name();
    let mut join = Join { peer, dc, rack, weight, disk_free, level_min, level_max };
    let wanted = config.shards;
    // The driver blocks, and this is a shard's thread; nothing else runs on it yet.
    let join_thread = std::thread::Builder::new().name("annulus-join".into()).spawn(move || {
        let options = ClientOptions {
            timeout: TIMEOUT,
            name: "annulus-join".to_owned(),
            ..ClientOptions::new(addresses.iter().map(String::as_str))
        };
        let login = std::env::var("ANNULUS_LOGIN").ok().filter(|text| !text.is_empty());
        let login = login.map(|text| text.parse()).transpose();
        let login = login.map_err(JoinError::Login)?;
        let login = invitation.or(login);
        let authority = std::env::var_os("ANNULUS_TLS_CA").filter(|file| !file.is_empty());
        let tls = authority.map(|file| Tls::trusting(Path::new(&file))).transpose();
        let tls = tls.map_err(|error| JoinError::Authority(error.to_string()))?;
        let access = Access { tls, login };
        let client = reach(&options, &access)?;
        let theirs =
            client.welcome().map(|welcome| welcome.shard_count).ok_or(JoinError::NoHello)?;
        // Earlier releases do not list their members. Any other error recurs in the join itself.
        let members = client.admin(PEERS, "{}", None).ok();
        let members: Vec<String> =
            members.map_or(Ok(Vec::new()), |it| serde_json::from_str(&it))?;
        loopback::check_join(&join.peer, &addresses, &members)?;
        let shards = wanted.unwrap_or(theirs);
        if shards != theirs {
            // Earlier releases replicate only between shards of the same number. The member refuses the join
            // while one of them could be in the cluster.
            join.level_min = join.level_min.max(MIXED_SHARDS_LEVEL);
        }
        let command = if members.contains(&join.peer) { REJOIN } else { JOIN };
        if command == REJOIN {
            crate::pause::pause(REJOIN_PAUSE);
        }
        match request(&client, command, &serde_json::to_string(&join)?) {
            Ok(reply) => Ok((reply, shards)),
            Err(error) if shards != theirs && error.to_string().contains("`annulus finalize`") => {
                Err(JoinError::ShardCount(theirs))
            }
            Err(error)
                if [NOT_YET_LOST, MAY_REVERT].iter().any(|it| error.to_string().contains(it)) =>
            {
                Err(JoinError::Refused(error))
            }
            Err(error) if error.to_string().contains("cannot change cluster metadata") => {
                Err(JoinError::NoMajority(error))
            }
            Err(error) => Err(JoinError::Request(error)),
        }
    });
    let join_thread = join_thread.map_err(|error| failed(error.into()))?;
    let (reply, shards) =
        join_thread.join().map_err(|_| failed(JoinError::Panicked))?.map_err(failed)?;
    let joined: Joined = serde_json::from_str(&reply).map_err(|error| failed(error.into()))?;
    let bytes = STANDARD.decode(&joined.catalogue_base64).map_err(|e| failed(e.into()))?;
    let path = config.data_dir.join(annulus_node::metadata::namespaces::FILE_NAME);
    let schema = Schema::decode(&bytes, &path)
        .map_err(|error| failed(JoinError::Schema(error.to_string())))?;
    tracing::info!(node = joined.id, "joined the cluster");
    Ok(Begun { schema, own: OriginId(joined.id), shard_count: Some(shards) })
}

/// Whether a node of a cluster replies at an address in `join`. A node that is waiting to join does not reply.
pub(crate) fn finds_cluster(node: &Node) -> bool {
    let replies = |address: &str| match BlockingClient::connect(ClientOptions::new([address])) {
        Ok(_) => true,
        // The node refuses a client without a login, or has too many.
        Err(error) => ["DENIED", "BUSY"].iter().any(|status| error.to_string().contains(status)),
    };
    let (own, addresses) = (node.client_address(), contacts(node));
    let search = || {
        std::thread::scope(|scope| {
            let others = addresses.iter().filter(|address| **address != own);
            let probes: Vec<_> = others.map(|it| scope.spawn(move || replies(it))).collect();
            // After a panic nothing is known, and a join is safer than a second cluster.
            probes.into_iter().fold(false, |found, probe| probe.join().unwrap_or(true) | found)
        })
    };
    (0..SEARCH_TRIES).any(|attempt| {
        crate::pause::pause(PAUSE * attempt);
        search()
    })
}

/// The addresses in `join`.
pub(crate) fn contacts(node: &Node) -> Vec<String> {
    let entries = node.config().join.iter();
    entries
        .map(|it| it.split_once('@').map_or(it.as_str(), |(address, _)| address).to_owned())
        .collect()
}

/// Sends the request to join, and repeats it until the cluster can tell that the member at this address is lost.
fn request(
    client: &BlockingClient,
    command: &str,
    join: &str,
) -> annulus_net::client::Result<String> {
    for attempt in 1..REPLACE_TRIES {
        match client.admin(command, join, None) {
            Err(error) if error.to_string().contains(NOT_YET_LOST) => {
                if attempt == 1 {
                    tracing::info!(%error, "waiting to replace the node that has this address");
                }
            }
            reply => return reply,
        }
        crate::pause::pause(PAUSE);
    }
    client.admin(command, join, None)
}

/// Connects to the first member that replies; the members may be starting as well.
fn reach(options: &ClientOptions, access: &Access) -> annulus_net::client::Result<BlockingClient> {
    let connect = || BlockingClient::connect_with(options.clone(), access.clone());
    for _ in 1..TRIES {
        match connect() {
            Ok(client) => return Ok(client),
            // It will not get better by itself: the login is unknown, or over.
            Err(error) if error.to_string().contains("DENIED") => return Err(error),
            Err(error) => tracing::info!(%error, "waiting for a node of the cluster to respond"),
        }
        crate::pause::pause(PAUSE);
    }
    connect()
}
