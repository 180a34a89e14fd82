//! Opening of the data directory: the identity of this node comes from its contents, or, if it is new, from
//! the system's random generator or the cluster key.
//!
//! Invariant: a directory with data never gets another identity; an interrupted first start is completed by
//! the next.

use std::net::TcpListener;
use std::path::Path;

use annulus_backup::volume::is_of_volume;
use annulus_cluster::NodeId;
use annulus_cluster::linearizable::value::SINGLE_NODE;
use annulus_cluster::rebalance::ClusterMap;
use annulus_engine::disk::Disk;
use annulus_engine::driver::RingDisk;
use annulus_engine::identity::{self, Identity};
use annulus_engine::model::causality::ContextSecret;
use annulus_engine::model::limits::MEMBER_SEQUENCE_MIN;
use annulus_engine::model::{OriginId, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::boots::Boot;
use annulus_node::metadata::acceptor::{self, Registers};
use annulus_node::metadata::members::{Members, new_address};
use annulus_node::metadata::namespaces::{self, Schema};
use annulus_node::metadata::secret::ClusterSecret;
use annulus_node::metadata::upgrade;

use crate::error::NodeError;
use crate::layout::dir_name;
use crate::loopback;
use crate::node::exclusion;
use crate::node::replacement::{self, Replacement};
use crate::node::{Node, NodeIdentity};
use crate::service_error::ServiceError;
use crate::start::directory;
use crate::start::initial::{Begun, bootstrap_single_node, initial_members, random_numbers};
use crate::start::join;
use crate::start::single_node;
use crate::start::standalone;
use crate::start::unattended::{self, Start, recycle};
use annulus_config::Config;
use annulus_config::boots::{self, Boots};
use annulus_config::cluster_key::{ClusterKey, SECRET_NAME, random_bytes, read_secret};
use annulus_config::durable;

/// File of the boot epoch, as text.
const BOOT_EPOCH_NAME: &str = "LIFE";

/// Copies the secret into a snapshot.
pub(crate) fn copy_secret(from: &Path, to: &Path) -> Result<(), ServiceError> {
    std::fs::copy(from.join(SECRET_NAME), to.join(SECRET_NAME))
        .map(drop)
        .map_err(|source| ServiceError::File { path: SECRET_NAME.into(), source })
}

/// Opens the data directory: lock, identity, secret, namespaces. Creates what a new one lacks.
pub(crate) async fn claim(
    node: &Node,
    disk: &RingDisk,
    runtime: &impl Runtime,
    listener: Option<&TcpListener>,
) -> Result<(<RingDisk as Disk>::Lock, NodeIdentity), NodeError> {
    let config = node.config();
    let dir = &config.data_dir;

    let lock = directory::take(disk, dir).await?;
    recycle::run(node, disk).await?;
    let first = dir.join(dir_name(0));
    let existing = match Identity::open(disk, &first, None).await {
        Ok(identity) => Some(identity),
        Err(error) if error.is_not_found() => None,
        Err(error) => return Err(NodeError::Directory(directory::explain(dir, &error))),
    };
    if let (Some(found), Some(wanted)) = (&existing, config.shards)
        && found.shard_count != wanted
    {
        return Err(NodeError::ShardCount { dir: dir.clone(), found: found.shard_count, wanted });
    }
    let space = disk.space(dir).await?;
    if existing.is_none() {
        refuse_foreign(dir)?;
        config.check_room(space.free, space.total)?;
    }
    let kept = Schema::load(disk, dir).await?;
    if kept.is_none() && has_data(&first) {
        return Err(NodeError::MissingSchema(dir.join(namespaces::FILE_NAME)));
    }
    if let Some(kept) = &kept {
        upgrade::check(kept.level(), config.levels())
            .map_err(|what| format!("{}: {what}", dir.display()))?;
    }
    let (starts, new_boots) = (read_boot_epoch(dir)?, || Boots::new(runtime.wall().0 / 1_000_000));
    let mut boots = match (Boots::load(dir)?, starts) {
        (Some(boots), _) => boots,
        // From a release without this file.
        (None, Some(_)) => Boots::default(),
        (None, None) => new_boots(),
    };
    let kept = match (kept, &existing) {
        (Some(kept), Some(found)) if config.standalone || boots.is_standalone => {
            let own = NodeId(found.node.0);
            Some(standalone::open_apart(disk, dir, kept, own, node.peer_name(), &mut boots).await?)
        }
        (_, None) if config.standalone => {
            return Err(NodeError::EmptyStandalone(dir.clone()));
        }
        (kept, _) => kept,
    };
    if let (Some(map), Some(found), None) = (kept.as_ref().and_then(Schema::map), &existing, starts)
    {
        standalone::refuse_snapshot(dir, map, NodeId(found.node.0))?;
    }
    if let Some(found) = existing.as_ref().filter(|_| !boots.is_standalone) {
        exclusion::check(dir, NodeId(found.node.0))?;
    }
    let Begun { schema, own, shard_count } = match (kept, &existing) {
        (Some(kept), Some(found)) => {
            let stored = kept.encode();
            let schema = match kept.map() {
                // It belongs to a cluster already.
                Some(_) => kept,
                None => single_node::convert(node, disk, runtime, found, kept, space.total).await?,
            };
            refuse_to_join(node, &schema)?;
            let schema = move_alone(node, schema);
            // A usual start needs no free space. The last process may have ended before it synced the name.
            let saved = match schema.encode() == stored {
                true => disk.sync_dir(dir).await,
                false => schema.save(disk, dir).await,
            };
            saved.map_err(|error| NodeError::Directory(directory::explain(dir, &error)))?;
            Begun { schema, own: found.node, shard_count: None }
        }
        // An interrupted start that had no identity yet begins again.
        _ => {
            let begun = begin(node, listener, space.free)?;
            begun.schema.save(disk, dir).await?;
            if starts.is_none() {
                // A join may have waited for a later second.
                boots = new_boots();
            }
            begun
        }
    };
    let founding = schema.origin();
    if schema.map().is_some_and(|map| map.members.len() > 1) {
        // Before the first timestamp: the clock must be compared with those of the others.
        node.clock().doubt();
    }
    let key = config.cluster_key(founding, schema.is_origin_drawn())?;
    if let Some(found) = &existing {
        check_member(found, &key, &schema, dir)?;
    }
    check_guard(config, &schema)?;
    let new_peer = check_peer_address(node, &schema, NodeId::from(own))?;
    if node.is_new_list_member() {
        Replacement::mark_new(dir)?;
    }
    if !boots.is_standalone {
        node.admission.replacement.load(dir)?;
    }
    let secret = secret(dir, existing.is_some(), &key)?;
    let shards = existing.as_ref().map_or(0, |found| found.shard_count);
    let boot_epoch = boots.count_start(starts, shards);
    boots.save(dir)?;
    write_boot_epoch(dir, boot_epoch)?;
    let is_standalone = boots.is_standalone;
    node.admission.begin(boots, Boot { epoch: boot_epoch, number: random_numbers()?[0] | 1 });
    let node_identity = match existing {
        Some(found) => NodeIdentity {
            cluster: found.cluster,
            node: found.node,
            hash_seed: found.hash_seed,
            partition_bits: found.partition_bits,
            shard_count: found.shard_count,
            created: found.created,
            secret,
            disk_total: space.total,
            founding,
            boot_epoch,
            is_standalone,
        },
        None => NodeIdentity {
            cluster: key.cluster(),
            node: own,
            hash_seed: key.hash_seed(),
            partition_bits: schema
                .map()
                .map_or(config.partition_bits, |map| map.partition_bits - map.splits),
            shard_count: shard_count.unwrap_or_else(|| config.shard_count(None)),
            // The clock may be years behind; sequences of members begin here.
            created: runtime.wall().max(WallMicros(MEMBER_SEQUENCE_MIN)),
            secret,
            disk_total: space.total,
            founding,
            boot_epoch,
            is_standalone,
        },
    };
    if let Some(address) = new_peer {
        node.note_new_peer_address(address);
    }
    node.set_schema(schema);
    let own = NodeId::from(node_identity.node);
    let registers = Registers::load(disk, dir, own).await?;
    *node.registers.lock().await = Some(registers.unwrap_or_else(|| Registers::new(own)));
    Ok((lock, node_identity))
}

/// The peer address of this node, if the topology has another one. Refuses one that other members cannot reach.
fn check_peer_address(
    node: &Node,
    schema: &Schema,
    own: NodeId,
) -> Result<Option<String>, NodeError> {
    let Some((map, member)) = schema.map().and_then(|map| Some((map, map.member(own)?))) else {
        return Ok(None);
    };
    let advertised = node.config().advertise.as_ref().map(|_| node.peer_name());
    let known = &member.info.peer;
    let now = new_address(known, node.peer_address(), advertised.as_deref());
    let others = map.carriers().filter(|it| it.id != own).map(|it| &it.peer);
    loopback::check_own(now.as_ref().unwrap_or(known), others)?;
    if let Some(now) = &now {
        tracing::info!(known, now, "this node has a new address; announcing it to the other nodes");
    }
    Ok(now)
}

/// An address that strangers may reach needs certificates, which follow from the cluster's secret.
fn check_guard(config: &Config, schema: &Schema) -> Result<(), NodeError> {
    let Some((option, address)) = config.guarded().filter(|_| schema.secrets().is_empty()) else {
        return Ok(());
    };
    Err(NodeError::Unprotected { option, address })
}

/// A directory without identity may contain only the files of an interrupted first start.
fn refuse_foreign(dir: &Path) -> Result<(), NodeError> {
    let ours = |name: &str| {
        let name = durable::replaced_by(name).unwrap_or(name);
        [
            SECRET_NAME,
            "LOCK",
            namespaces::FILE_NAME,
            BOOT_EPOCH_NAME,
            acceptor::FILE_NAME,
            boots::FILE_NAME,
            replacement::FILE_NAME,
        ]
        .contains(&name)
            || name.starts_with("shard-")
            || recycle::is_set_aside(name)
            || name == crate::layout::SNAPSHOT_DIR
    };
    let entries = std::fs::read_dir(dir).map_err(NodeError::file(dir))?;
    for entry in entries {
        let entry = entry.map_err(NodeError::file(dir))?;
        let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if !ours(&name) && !is_of_volume(&name, is_dir) {
            return Err(NodeError::ForeignFile { dir: dir.to_owned(), name: name.into_owned() });
        }
    }
    Ok(())
}

/// Whether the first shard's directory contains more than an interrupted first start leaves.
fn has_data(first: &Path) -> bool {
    first.join(identity::FILE_NAME).exists()
}

/// Reads the secret, or creates it in a new directory.
fn secret(dir: &Path, must_exist: bool, key: &ClusterKey) -> Result<ContextSecret, NodeError> {
    if let Some(found) = read_secret(dir)? {
        return Ok(found);
    }
    if must_exist {
        tracing::warn!("the context secret is missing; contexts issued earlier will be rejected");
    }
    let secret = key.secret();
    let bytes = [secret[0].to_le_bytes(), secret[1].to_le_bytes()].concat();
    durable::replace(dir, SECRET_NAME, &bytes, durable::SECRET)
        .map_err(NodeError::file(&dir.join(SECRET_NAME)))?;
    Ok(ContextSecret(secret))
}

/// The initial schema of a new directory, and the id of its node: it founds a cluster, alone or with the
/// others of its list, or joins an existing one.
fn begin(node: &Node, listener: Option<&TcpListener>, disk_free: u64) -> Result<Begun, NodeError> {
    let mut secret = None;
    if let Some(file) = node.settings.cluster_secret_file() {
        match unattended::start(node, &file, listener, disk_free)? {
            Start::Joined(begun) => return Ok(*begun),
            Start::Create(given) => secret = Some(given),
        }
    }
    let config = node.config();
    let (join, advertise) = (config.join.as_slice(), config.advertise.as_deref());
    let schema = Schema::new(config.compression);
    let is_listed = !join.is_empty() && Members::names(join, node.peer_address(), advertise);
    let finds_none = || !is_listed && node.settings.may_bootstrap() && !join::finds_cluster(node);
    if secret.is_some() || join.is_empty() || finds_none() {
        let schema = schema.with_origin(random_numbers()?[0] | 1);
        let schema = schema.with_secret(secret.unwrap_or(ClusterSecret(random_bytes()?)));
        let cluster = config.cluster_key(schema.origin(), true)?.cluster();
        let schema = bootstrap_single_node(node, schema, cluster, config.partition_bits)?;
        return Ok(Begun { schema, own: SINGLE_NODE, shard_count: None });
    }
    if !is_listed {
        return join::join(node, disk_free);
    }
    let members = Members::resolve(join, node.peer_address(), advertise)?;
    let key = config.cluster_key(members.digest(), false)?;
    let nodes = initial_members(node, &members);
    let map = ClusterMap::found(key.cluster(), members.digest(), config.partition_bits, nodes);
    if map.members.len() > 1 {
        node.note_list_member();
    }
    let own = OriginId(members.own().0);
    Ok(Begun { schema: schema.founded(map), own, shard_count: None })
}

/// A node with data cannot join another cluster: fails if one that was always alone is configured to.
fn refuse_to_join(node: &Node, schema: &Schema) -> Result<(), NodeError> {
    let config = node.config();
    let was_alone = schema.map().is_some_and(|map| map.members.len() == 1 && map.next_id == 2);
    let names_others =
        !Members::names(&config.join, node.peer_address(), config.advertise.as_deref());
    let may_bootstrap = node.settings.may_bootstrap() || unattended::is_first(node);
    if config.join.is_empty() || may_bootstrap || !was_alone || !names_others {
        return Ok(());
    }
    Err(NodeError::AlreadyBootstrapped {
        dir: config.data_dir.clone(),
        address: node.client_address(),
    })
}

/// Updates the peer address of a node that is alone, which needs no agreement.
fn move_alone(node: &Node, mut schema: Schema) -> Schema {
    let advertised = node.config().advertise.as_ref().map(|_| node.peer_name());
    if let Some([only]) = schema.map().map(|map| map.members.as_slice())
        && let Some(now) = new_address(&only.info.peer, node.peer_address(), advertised.as_deref())
        && let (id, Some(mut map)) = (only.info.id, schema.map().cloned())
        && map.readdress(id, &now).is_ok()
    {
        schema.set_map(map);
    }
    schema
}

/// Refuses a directory of another cluster, or of a removed node.
fn check_member(
    found: &Identity,
    key: &ClusterKey,
    schema: &Schema,
    dir: &Path,
) -> Result<(), NodeError> {
    let is_other = found.cluster != key.cluster() || found.hash_seed != key.hash_seed();
    if is_other && schema.map().is_some_and(|map| map.members.len() == 1) {
        tracing::warn!(
            "the data was created with a different cluster key or without one; joining nodes need the original \
             cluster-key-file"
        );
    } else if is_other {
        return Err(NodeError::ClusterKey(dir.to_owned()));
    }
    if schema.map().is_some_and(|map| map.member(NodeId(found.node.0)).is_none()) {
        return Err(NodeError::Removed { dir: dir.to_owned(), node: NodeId(found.node.0) });
    }
    Ok(())
}

/// The last boot epoch; `None` in a new directory, and in a snapshot.
fn read_boot_epoch(dir: &Path) -> Result<Option<u64>, NodeError> {
    let path = dir.join(BOOT_EPOCH_NAME);
    match std::fs::read_to_string(&path) {
        Ok(text) => text.trim().parse::<u64>().map(Some).map_err(|_| NodeError::BootEpoch(path)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(NodeError::File { path, source }),
    }
}

/// Stores the boot epoch of this start. Durable when it returns, so that no two starts have the same one. The
/// count of a new directory begins at the second in which it is created: a node that has lost its directory
/// has a later boot epoch than any that its peers remember.
fn write_boot_epoch(dir: &Path, boot_epoch: u64) -> Result<(), NodeError> {
    durable::replace(dir, BOOT_EPOCH_NAME, format!("{boot_epoch}\n").as_bytes(), durable::READABLE)
        .map_err(NodeError::file(&dir.join(BOOT_EPOCH_NAME)))
}
