//! Opening of the data directory: the identity of this node comes from its contents, or, if it is new, from
//! the cluster that it creates or joins.
//!
//! Invariant: an interrupted first start is completed or repeated by the next.

use std::io::ErrorKind;
use std::path::Path;

use annulus_cluster::NodeId;
use annulus_cluster::map::Refused;
use annulus_config::boots::Boots;
use annulus_config::cluster_key::{ClusterKey, SECRET_NAME, read_secret};
use annulus_config::durable;
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::driver::RingDisk;
use annulus_engine::identity::Identity;
use annulus_engine::model::WallMicros;
use annulus_engine::model::causality::ContextSecret;
use annulus_engine::model::limits::MEMBER_SEQUENCE_MIN;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::boots::Boot;
use annulus_node::internal::Stage;
use annulus_node::metadata::acceptor::Registers;
use annulus_node::metadata::members::new_address;
use annulus_node::metadata::namespaces::Schema;
use annulus_node::start::{Refusal, Start, decide};

use crate::error::NodeError;
use crate::loopback;
use crate::node::data_directory::DataDirectory;
use crate::node::exclusion::{Exclusion, refusal};
use crate::node::replacement;
use crate::node::{Node, NodeIdentity};
use crate::pinning::Pinning;
use crate::start::directory;
use crate::start::formation::{self, Formed, Listeners, NewDirectory};
use crate::start::initial::{Begun, random_numbers};
use crate::start::survey::{self, Survey};
use crate::start::{drives, first_start, options, recycle, single_node, standalone};

/// Locks the data directory and executes the decisions of the start, until the directory belongs to a node.
pub(crate) async fn claim(
    node: &Node,
    disk: &RingDisk,
    runtime: &impl Runtime,
    listeners: Listeners<'_>,
    pinning: &Pinning,
) -> Result<(Vec<<RingDisk as Disk>::Lock>, NodeIdentity), NodeError> {
    let dir = &node.config().data_dir;
    loop {
        let (locks, locked) = drives::lock(node, disk).await?;
        if let Some(mut identity) = claim_locked(node, disk, runtime, listeners, &locked).await? {
            drives::place_shards(node, &mut identity, locked, pinning)?;
            return Ok((locks, identity));
        }
        tracing::info!(dir = %dir.display(), "the data directory was replaced; opening the new one");
    }
}

/// Returns `None` if the directory was replaced while the node waited.
async fn claim_locked(
    node: &Node,
    disk: &RingDisk,
    runtime: &impl Runtime,
    listeners: Listeners<'_>,
    locked: &[DataDirectory],
) -> Result<Option<NodeIdentity>, NodeError> {
    let (dir, options) = (&node.config().data_dir, options::of(node));
    let total = disk.space(dir).await?.total;
    recycle::complete(&node.data_dirs)?;
    drives::recover(node, disk, runtime.wall()).await?;
    if first_start::has_failed(dir) && survey::read_files(node, disk).await?.should_start_over(node)
    {
        first_start::discard(dir)?;
    }
    drives::discard_first_start(node)?;
    let mut survey = survey::read(node, disk, runtime, total).await?;
    let mut start = decide(survey.evidence, options, None);
    if let (Start::SetAside, Some((found, _)), Some(stored)) =
        (start, &survey.stored, survey.evidence.stored)
    {
        recycle::run(dir, &node.data_dirs, found, stored.eligibility)?;
        survey = survey::read(node, disk, runtime, total).await?;
        start = decide(survey.evidence, options, None);
    }
    if let Start::Refuse(why) = start {
        return Err(explain(node, &survey, why));
    }
    if let Some(point) = &survey.missing_mount {
        tracing::warn!(
            "/etc/fstab lists a volume at {}, which is not mounted; with `cluster-name`, the node would not start",
            point.display()
        );
    }
    if start == Start::Open
        && node.settings.cluster_secret_file().is_some()
        && survey.evidence.stored.is_some_and(|stored| !stored.has_secret)
    {
        tracing::warn!(
            "cluster-secret-file does not contain this cluster's secret, so the node could not rejoin after losing \
             its data; replace the file with the output of `annulus cert secret --data-dir {}`",
            dir.display()
        );
    }
    let (stored, starts) = (survey.stored, survey.starts);
    let existing = stored.as_ref().map(|(found, _)| *found);
    // A release without `BOOTS` has counted its starts in `LIFE` only.
    let new_boots = || Boots::new(runtime.wall().0 / 1_000_000);
    let mut boots =
        survey.boots.unwrap_or_else(|| starts.map_or_else(new_boots, |_| Boots::default()));
    let form = |free_bytes| {
        let directory = NewDirectory { evidence: survey.evidence, locked, free_bytes };
        formation::run(node, directory, options, listeners)
    };
    let begun = match stored {
        Some((found, mut schema)) => {
            check_shard_count(node, &found)?;
            if start == Start::Probe && !matches!(form(disk.space(dir).await?.free)?, Formed::Kept)
            {
                return Ok(None);
            }
            if start == Start::OpenStandalone {
                let (own, peer) = (NodeId(found.node.0), node.peer_name());
                schema = standalone::open_apart(disk, dir, schema, own, peer, &mut boots).await?;
            }
            let schema = update_schema(node, disk, runtime, &found, schema, total).await?;
            Begun { schema, own: found.node, shard_count: None }
        }
        None => {
            let free_bytes = drives::check_room(node)?;
            let Formed::New(begun) = form(free_bytes)? else { return Ok(None) };
            begun.schema.save(disk, dir).await?;
            if starts.is_none() {
                // A join may have waited for a later second.
                boots = new_boots();
            }
            *begun
        }
    };
    let boot = BootState { boots, starts, now: runtime.wall() };
    begin_boot(node, disk, existing, begun, boot).await.map(Some)
}

/// The checks of [`claim`] that need neither the lock nor other nodes. Sets `shard_count` if the directory fixes it.
/// The options of a running node may differ from these, so only its number of shards is read.
pub(crate) async fn rehearse(
    node: &Node,
    disk: &RingDisk,
    state: DirectoryState,
    shard_count: &mut Option<u32>,
) -> Result<(), NodeError> {
    let (config, dir) = (node.config(), &node.config().data_dir);
    if dir.symlink_metadata().is_ok() && !dir.is_dir() {
        let error = Error::io("create directory", dir, ErrorKind::AlreadyExists.into());
        return Err(NodeError::Directory(directory::explain(dir, &error)));
    }
    // The start fills a new primary drive from the others, so it cannot be read yet.
    if let Some(found) = drives::identity_without_primary(node)? {
        *shard_count = Some(found.shard_count);
        return check_shard_count(node, &found);
    }
    let mut survey = survey::read_files(node, disk).await?;
    let starts_over = first_start::has_failed(dir) && survey.should_start_over(node);
    if starts_over {
        (survey.stored, survey.evidence.stored) = (None, None);
    }
    *shard_count = survey.stored.as_ref().map(|(found, _)| found.shard_count);
    if state == DirectoryState::InUse {
        return Ok(());
    }
    let existing = dir.ancestors().find(|it| it.is_dir()).unwrap_or(Path::new("."));
    let space = disk.space(existing).await?;
    match (decide(survey.evidence, options::of(node), None), &survey.stored) {
        (Start::Refuse(_), _) if survey.may_be_unused(node) => Ok(()),
        (Start::Refuse(why), _) => Err(explain(node, &survey, why)),
        (Start::SetAside, _) | (_, None) => {
            *shard_count = None;
            drives::check_room(node).map(drop)
        }
        (_, Some((found, schema))) => {
            check_shard_count(node, found)?;
            config.engine_options(found.shard_count, space.total)?;
            // The start converts a schema of the first release before it checks the rest.
            if schema.map().is_none() {
                return Ok(());
            }
            let key = config.cluster_key(schema.origin(), schema.is_origin_drawn())?;
            check_key(found, &key, schema, dir)?;
            check_guard(node, schema)?;
            check_peer_address(node, schema, NodeId::from(found.node)).map(drop)
        }
    }
}

/// Whether a node holds the lock of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DirectoryState {
    Free,
    InUse,
}

fn check_shard_count(node: &Node, identity: &Identity) -> Result<(), NodeError> {
    let (config, found) = (node.config(), identity.shard_count);
    match config.shards.filter(|wanted| *wanted != found) {
        Some(wanted) => Err(NodeError::ShardCount { dir: config.data_dir.clone(), found, wanted }),
        None => Ok(()),
    }
}

/// The error for a refused directory.
fn explain(node: &Node, survey: &Survey, why: Refusal) -> NodeError {
    let dir = node.config().data_dir.clone();
    let own = NodeId(survey.stored.as_ref().map_or(0, |(found, _)| found.node.0));
    let wanted = node.settings.cluster_name();
    match why {
        Refusal::NotMounted => {
            NodeError::NotMounted { dir, point: survey.missing_mount.clone().unwrap_or_default() }
        }
        Refusal::EmptyStandalone => NodeError::EmptyStandalone(dir),
        Refusal::Standalone => NodeError::Separated(dir),
        Refusal::Snapshot => refusal(&[dir], own, "it is a snapshot"),
        Refusal::Copy(by) => Exclusion::Copy(by).error(&node.data_dirs, own),
        Refusal::Removed => Exclusion::Removed.error(&[dir], own),
        Refusal::OwnCluster if wanted.is_some() => {
            NodeError::UnnamedCluster(dir.display().to_string())
        }
        Refusal::OwnCluster => {
            NodeError::AlreadyBootstrapped { dir, address: node.client_address() }
        }
        Refusal::ClusterExists => NodeError::ClusterExists(dir),
        Refusal::DirectoryName | Refusal::MemberName => {
            NodeError::DirectoryName { dir, found: survey.cluster_name.clone().unwrap_or_default() }
        }
    }
}

/// Converts a schema of the first release, and updates the address of a node that is alone.
async fn update_schema(
    node: &Node,
    disk: &RingDisk,
    runtime: &impl Runtime,
    found: &Identity,
    kept: Schema,
    disk_total: u64,
) -> Result<Schema, NodeError> {
    let (dir, stored) = (&node.config().data_dir, kept.encode());
    let schema = match kept.map() {
        // It belongs to a cluster already.
        Some(_) => kept,
        None => single_node::convert(node, disk, runtime, found, kept, disk_total).await?,
    };
    let schema = move_alone(node, schema);
    // A usual start needs no free space. The last process may have ended before it synced the name.
    let saved = match schema.encode() == stored {
        true => disk.sync_dir(dir).await,
        false => schema.save(disk, dir).await,
    };
    saved.map_err(|error| NodeError::Directory(directory::explain(dir, &error)))?;
    Ok(schema)
}

/// What a boot is counted from.
struct BootState {
    boots: Boots,
    /// The last boot epoch.
    starts: Option<u64>,
    now: WallMicros,
}

/// Checks the options against the cluster, counts the boot, and gives the node its schema and votes.
async fn begin_boot(
    node: &Node,
    disk: &RingDisk,
    existing: Option<Identity>,
    Begun { schema, own, shard_count }: Begun,
    BootState { mut boots, starts, now }: BootState,
) -> Result<NodeIdentity, NodeError> {
    let (config, dir, founding) = (node.config(), &node.config().data_dir, schema.origin());
    if schema.map().is_some_and(|map| map.members.len() > 1) {
        // Before the first timestamp: the clock must be compared with those of the others.
        node.clock().doubt();
    }
    let key = config.cluster_key(founding, schema.is_origin_drawn())?;
    if let Some(found) = &existing {
        check_key(found, &key, &schema, dir)?;
    }
    check_guard(node, &schema)?;
    if !boots.is_standalone {
        options::store_name(node)?;
    }
    let new_peer = check_peer_address(node, &schema, NodeId::from(own))?;
    if node.is_new_list_member() {
        replacement::write(dir, Stage::Unknown)?;
    }
    let is_standalone = boots.is_standalone;

    let secret = secret(dir, existing.is_some(), &key)?;
    let boot_epoch = boots.count_start(starts, existing.map_or(0, |found| found.shard_count));
    boots.save(dir)?;
    node.set_provisional(first_start::write_boot_epoch(dir, boot_epoch)?);
    node.admission.begin(boots, Boot { epoch: boot_epoch, number: random_numbers()?[0] | 1 });
    let identity = existing.unwrap_or_else(|| Identity {
        cluster: key.cluster(),
        node: own,
        shard: 0,
        shard_count: shard_count.unwrap_or_else(|| config.shard_count(None)),
        hash_seed: key.hash_seed(),
        partition_bits: schema
            .map()
            .map_or(config.partition_bits, |map| map.partition_bits - map.splits),
        // The clock may be years behind; sequences of members begin here.
        created: now.max(WallMicros(MEMBER_SEQUENCE_MIN)),
    });
    if let Some(address) = new_peer {
        node.note_new_peer_address(address);
    }
    node.set_schema(schema);
    let registers = Registers::load(disk, dir, NodeId::from(own)).await?;
    *node.registers.lock().await = Some(registers.unwrap_or_else(|| Registers::new(own.into())));
    Ok(NodeIdentity {
        cluster: identity.cluster,
        node: identity.node,
        hash_seed: identity.hash_seed,
        partition_bits: identity.partition_bits,
        shard_count: identity.shard_count,
        created: identity.created,
        secret,
        founding,
        boot_epoch,
        is_standalone,
    })
}

/// The peer address of this node, if the topology has another one. Refuses one that other members cannot reach,
/// or that belongs to another member: a copy of a directory on that member's host would displace its original.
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
        if let Err(Refused::AddressTaken { address, node: owner }) = map.clone().readdress(own, now)
        {
            let dir = node.config().data_dir.clone();
            let error = NodeError::AddressTaken { dir, node: own, address, owner };
            match node.settings.cluster_name() {
                Some(_) => return Err(error),
                // Released versions start in this case.
                None => tracing::warn!("{error}"),
            }
        }
        tracing::info!(known, now, "this node has a new address; announcing it to the other nodes");
    }
    Ok(now)
}

/// A node that requires logins needs certificates, which follow from the cluster's secret.
fn check_guard(node: &Node, schema: &Schema) -> Result<(), NodeError> {
    match node.config().guarded() {
        _ if !schema.secrets().is_empty() => Ok(()),
        Some((option, address)) => Err(NodeError::Unprotected { option, address }),
        None if node.settings.cluster_name().is_some() => Err(NodeError::NamedWithoutSecret),
        None => Ok(()),
    }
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

/// Refuses a directory that was created with another cluster key.
fn check_key(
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
    Ok(())
}
