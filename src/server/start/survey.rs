//! Reads a locked data directory, and reduces it to the evidence from which the start is decided.
//!
//! Invariant: a directory with foreign or missing files is refused before any decision.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use annulus_backup::mounts::{Mount, mount_of};
use annulus_backup::volume::is_of_volume;
use annulus_cluster::NodeId;
use annulus_config::boots::{self, Boots};
use annulus_config::cluster_key::SECRET_NAME;
use annulus_config::{cluster_name, cluster_secret, durable, init};
use annulus_engine::driver::RingDisk;
use annulus_engine::identity::Identity;
use annulus_engine::runtime::Runtime;
use annulus_node::metadata::acceptor;
use annulus_node::metadata::namespaces::{self, Schema};
use annulus_node::metadata::upgrade;
use annulus_node::start::{Directory, Eligibility, History, Name, Stored, Volume};

use crate::error::NodeError;
use crate::layout::{BOOT_EPOCH_NAME, SNAPSHOT_DIR, dir_name};
use crate::node::exclusion::Exclusion;
use crate::node::{Node, drive_table, replacement};
use crate::start::{directory, first_start, options, recycle, single_node};

/// The contents of a data directory.
pub(super) struct Survey {
    pub(super) evidence: Directory,
    /// The identity and the schema of its node.
    pub(super) stored: Option<(Identity, Schema)>,
    pub(super) boots: Option<Boots>,
    /// The last boot epoch; `None` in a new directory, and in a snapshot.
    pub(super) starts: Option<u64>,
    pub(super) cluster_name: Option<String>,
    /// The mount point above the directory, if its volume is not mounted.
    pub(super) missing_mount: Option<PathBuf>,
}

/// Reads the directory of the node, on a disk of `disk_total` bytes.
pub(super) async fn read(
    node: &Node,
    disk: &RingDisk,
    runtime: &impl Runtime,
    disk_total: u64,
) -> Result<Survey, NodeError> {
    let mut survey = read_files(node, disk).await?;
    if survey.may_be_unused(node)
        && let (Some((identity, schema)), Some(stored)) =
            (&survey.stored, &mut survey.evidence.stored)
        && single_node::is_unused(node, disk, runtime, identity, schema, disk_total).await?
    {
        stored.history = History::Unused;
    }
    Ok(survey)
}

/// Like [`read`], but opens no shard, and so never finds a single node to be unused.
pub(super) async fn read_files(node: &Node, disk: &RingDisk) -> Result<Survey, NodeError> {
    let (config, dir) = (node.config(), &node.config().data_dir);
    let identity = match Identity::open(disk, &dir.join(dir_name(0)), None).await {
        Ok(identity) => Some(identity),
        Err(error) if error.is_not_found() => None,
        Err(error) => return Err(NodeError::Directory(directory::explain(dir, &error))),
    };
    if identity.is_none() {
        refuse_foreign(dir)?;
    }
    let schema = Schema::load(disk, dir).await?;
    if let Some(schema) = &schema {
        upgrade::check(schema.level(), config.levels())
            .map_err(|what| format!("{}: {what}", dir.display()))?;
    }
    let stored = match (identity, schema) {
        (Some(_), None) => return Err(NodeError::MissingSchema(dir.join(namespaces::FILE_NAME))),
        // An interrupted start that had no identity yet begins again.
        (identity, schema) => identity.zip(schema),
    };
    let (volume, missing_mount) = match mount_of(dir) {
        Mount::Volume => (Volume::Mounted, None),
        Mount::Root => (Volume::Root, None),
        Mount::Missing(point) => (Volume::NotMounted, Some(point)),
    };
    let name_file = dir.join(cluster_name::FILE_NAME);
    let mut survey = Survey {
        evidence: Directory { stored: None, volume },
        stored,
        starts: read_boot_epoch(dir)?,
        boots: Boots::load(dir)?,
        cluster_name: cluster_name::load(dir).map_err(NodeError::file(&name_file))?,
        missing_mount,
    };
    if let Some((identity, schema)) = &survey.stored {
        let name = match options::compare_name(node, survey.cluster_name.as_deref()) {
            Name::Unknown if survey.cluster_name.is_some() => Name::Other,
            name => name,
        };
        let eligibility = survey.eligibility(dir, NodeId(identity.node.0), schema)?;
        let history = match schema.map() {
            Some(map) if map.members.len() > 1 || map.next_id > 2 => History::Shared,
            _ => History::Alone,
        };
        let has_secret = has_configured_secret(node, schema)?;
        survey.evidence.stored = Some(Stored { eligibility, history, name, has_secret });
    }
    Ok(survey)
}

impl Survey {
    /// Whether the decision depends on whether the node was ever used. Finding that out opens every shard.
    pub(super) fn may_be_unused(&self, node: &Node) -> bool {
        let formation = options::of(node).formation;
        let has_map = self.stored.as_ref().is_some_and(|(_, schema)| schema.map().is_some());
        self.evidence.stored.is_some_and(|stored| {
            has_map
                && node.skipped.drives.is_empty()
                && stored.history == History::Alone
                && formation.is_named()
                && !(formation.may_init() && stored.name == Name::Same)
                && stored.name != Name::Other
                && stored.eligibility == Eligibility::Member
        })
    }

    /// Whether to create the directory again after a failed first start. That requires another join or `annulus init`,
    /// so such a node keeps its directory unless the number of shards has changed.
    pub(super) fn should_start_over(&self, node: &Node) -> bool {
        let (Some((found, _)), Some(stored)) = (&self.stored, self.evidence.stored) else {
            return true;
        };
        let config = node.config();
        match node.settings.cluster_name() {
            Some(_) => config.shard_count(None) != found.shard_count || stored.name != Name::Same,
            None if stored.history == History::Alone => true,
            None => config.shards.is_some_and(|wanted| wanted != found.shard_count),
        }
    }

    fn eligibility(
        &self,
        dir: &Path,
        own: NodeId,
        schema: &Schema,
    ) -> Result<Eligibility, NodeError> {
        if self.boots.as_ref().is_some_and(|boots| boots.is_standalone) {
            return Ok(Eligibility::Standalone);
        }
        Ok(match (Exclusion::load(dir)?, schema.map()) {
            (Some(Exclusion::Removed), _) => Eligibility::Removed,
            (_, Some(map)) if map.member(own).is_none() => Eligibility::Removed,
            (Some(Exclusion::Copy(by)), _) => Eligibility::Copy(by),
            // A snapshot has no boot epoch, because no node has ever used it.
            (None, Some(map)) if self.starts.is_none() && map.members.len() > 1 => {
                Eligibility::Snapshot
            }
            (None, _) => Eligibility::Member,
        })
    }
}

/// Whether the directory's cluster has the secret in `cluster-secret-file`.
fn has_configured_secret(node: &Node, schema: &Schema) -> Result<bool, NodeError> {
    match node.settings.cluster_secret_file() {
        Some(file) => Ok(schema.secrets().contains(&cluster_secret::read(&file)?)),
        None => Ok(false),
    }
}

/// A directory without identity may contain only the files of an interrupted first start.
pub(super) fn refuse_foreign(dir: &Path) -> Result<(), NodeError> {
    let ours = |name: &str| {
        let name = durable::replaced_by(name).unwrap_or(name);
        [
            SECRET_NAME,
            "LOCK",
            namespaces::FILE_NAME,
            BOOT_EPOCH_NAME,
            first_start::FILE_NAME,
            acceptor::FILE_NAME,
            boots::FILE_NAME,
            drive_table::FILE_NAME,
            replacement::FILE_NAME,
            cluster_name::FILE_NAME,
            init::SOCKET_NAME,
            annulus_node::durable::SPARE_DIR,
        ]
        .contains(&name)
            || name.starts_with("shard-")
            || recycle::is_set_aside(name)
            || name == SNAPSHOT_DIR
    };
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(NodeError::file(dir))?,
    };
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

pub(super) fn read_boot_epoch(dir: &Path) -> Result<Option<u64>, NodeError> {
    let path = dir.join(BOOT_EPOCH_NAME);
    match std::fs::read_to_string(&path) {
        Ok(text) => text.trim().parse::<u64>().map(Some).map_err(|_| NodeError::BootEpoch(path)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(source) => Err(NodeError::File { path, source }),
    }
}
