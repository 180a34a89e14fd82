//! The target of a simulated cluster's backups: real files, which production code checks, verifies and restores.
//!
//! Invariant: what a backup or a restore may report follows from the injected faults. A namespace is damaged only if a
//! write quorum of nodes was absent, had lost a disk, or was damaged. A backup that was exact and verifies is restored
//! without a marker, and retention keeps the last such backup before any that is not.

use std::collections::BTreeSet;
use std::path::Path;

use annulus_backup::history::StoredNamespace;
use annulus_backup::internal::{Contents, Extent, OfflineTarget, Snapshot};
use annulus_backup::manifest::Backup;
use annulus_backup::sorter::Run;
use annulus_engine::Result;
use annulus_engine::disk::{Disk as _, File as _, OpenMode};
use annulus_engine::model::{NamespaceId, WallMicros};
use annulus_engine::sim::Rng;
use annulus_node::commands::is_file_of_backup;

use super::SimCluster;
use super::backups::Part;
use crate::checker::Violation;
use crate::history::Mark;

/// The unit in which a backup reads around a bad sector, in bytes.
const PAGE_SIZE: usize = 4096;

#[derive(Default)]
pub(super) struct BackupTarget {
    files: Option<OfflineTarget>,
    /// By backup.
    faults: Vec<BackupFaults>,
    /// Draws the damage of backups. Without it, none is injected.
    rng: Option<Rng>,
    pub(super) stats: BackupStats,
}

/// What has become of the backups of a scenario.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupStats {
    /// Restores of a namespace that were exact, although they met damage.
    pub exact_beside_damage: u64,
    /// Restores of a namespace that kept their marker.
    pub marked: u64,
    /// Old backups that retention has kept.
    pub kept: u64,
}

/// The faults that were injected into one backup. Nodes have their IDs.
struct BackupFaults {
    /// The nodes that had lost a disk or were damaged, whether or not they knew it.
    on_nodes: BTreeSet<u32>,
    /// The nodes whose files were damaged in the target afterwards.
    in_target: BTreeSet<u32>,
    /// See [`SimCluster::write_quorum`].
    quorum: usize,
}

/// The result of a restore.
pub(super) struct Restored {
    pub(super) contents: Contents,
    /// The nodes of the backup that had lost a disk, or were damaged anywhere.
    pub(super) impaired: BTreeSet<u32>,
}

impl SimCluster {
    /// From now on, backups meet damage that the nodes have not found, and the target damages some of their files.
    pub fn damage_backups(&mut self, seed: u64) {
        self.archive.target.rng = Some(Rng::new(seed));
    }

    /// What has become of the backups.
    #[must_use]
    pub fn backup_stats(&self) -> BackupStats {
        self.archive.target.stats
    }

    /// The shards, by node, that have lost their disk and not caught up.
    pub(super) fn shards_with_amnesia(&self) -> BTreeSet<(u32, u32)> {
        let of_node = |node| self.rebuilding_shards(node).into_iter().map(move |it| (node, it));
        (0..self.node_count()).flat_map(of_node).collect()
    }

    /// Reads the snapshots in the directories of `parts`, and removes the nodes that fail. Also returns the IDs of the nodes
    /// whose reads were wrong.
    pub(super) fn read_snapshots(
        &mut self,
        parts: &mut Vec<Part>,
        amnesia: &BTreeSet<(u32, u32)>,
    ) -> (Vec<Snapshot>, BTreeSet<u32>) {
        let read = self.on_all(parts, read_snapshot);
        let (mut snapshots, mut misread) = (Vec::new(), BTreeSet::new());
        for (part, files) in parts.iter().zip(read) {
            let identity = *part.shard.identity();
            let is_wrong = |(name, bytes): &(String, Vec<u8>)| {
                part.disk.read_file(&part.dir.join(name)).as_ref() != Some(bytes)
            };
            misread.extend(files.iter().any(is_wrong).then_some(identity.node.0));
            let has_amnesia = amnesia.contains(&(part.address.node, part.address.shard));
            snapshots.push(Snapshot { identity, files, has_amnesia });
        }
        (snapshots, misread)
    }

    /// Stores a backup, and checks its verdict, its verification and retention. Returns its index.
    pub(super) fn store_backup(
        &mut self,
        (mut snapshots, mut on_nodes): (Vec<Snapshot>, BTreeSet<u32>),
        extent: Extent<'_>,
    ) -> usize {
        let nodes =
            Vec::from_iter(BTreeSet::from_iter(snapshots.iter().map(|it| it.identity.node.0)));
        let was_damaged = |mark: &Mark| match *mark {
            Mark::Damaged { node, .. } => Some(node + 1),
            _ => None,
        };
        on_nodes.extend(self.history_log.marks().iter().filter_map(was_damaged));
        on_nodes.extend(snapshots.iter().filter(|it| it.has_amnesia).map(|it| it.identity.node.0));
        let quorum = self.write_quorum();
        let BackupTarget { files, faults, rng, .. } = &mut self.archive.target;
        let files =
            files.get_or_insert_with(|| OfflineTarget::new().expect("a temporary directory"));
        let mut in_target = BTreeSet::new();
        if let Some(rng) = rng {
            let victims = choose_victims(rng, &nodes);
            for snapshot in snapshots.iter_mut().filter(|it| victims.contains(&it.identity.node.0))
            {
                let mut tables =
                    Vec::from_iter(snapshot.files.iter_mut().filter(|it| it.0.ends_with(".sst")));
                if let Some(index) = choose_table(rng, tables.len()) {
                    damage(rng, &mut tables[index].1);
                    on_nodes.insert(snapshot.identity.node.0);
                }
            }
        }
        let (index, is_stored) = (faults.len(), files.store(snapshots, extent).map(drop));
        is_stored.expect("the target has room");
        for node in rng.iter_mut().flat_map(|rng| choose_victims(rng, &nodes)).collect::<Vec<_>>() {
            let mut paths = files.files(index);
            paths.retain(|(owner, _)| *owner == node);
            let paths = Vec::from_iter(paths.iter().map(|(_, path)| path.as_path()));
            if rng.as_mut().is_some_and(|rng| damage_in_target(rng, paths)) {
                in_target.insert(node);
            }
        }
        faults.push(BackupFaults { on_nodes, in_target, quorum });
        self.check_backup(index);
        self.check_retention();
        index
    }

    /// Restores a backup with the records of its journals, and checks the markers. `None` if no shard can be read.
    pub(super) fn restore_backup(
        &mut self,
        index: usize,
        namespaces: &[StoredNamespace],
        journals: Vec<Run>,
        now: WallMicros,
    ) -> Option<Restored> {
        let (files, faults) = (self.target_files(), &self.archive.target.faults[index]);
        let (backup, impaired) = (&files.backups()[index], &faults.on_nodes | &faults.in_target);
        let is_excused = faults.excuse_damage(backup, &faults.in_target);
        let contents = match files.restore(index, namespaces, journals, now) {
            Ok(contents) => contents,
            Err(_) if is_excused => return None,
            Err(error) => {
                self.report_backup(index, &format!("cannot be restored: {error}"));
                return None;
            }
        };
        let own = backup.namespaces.iter().filter(|it| namespaces.iter().any(|of| of.id == it.id));
        let own = Vec::from_iter(own.map(|it| (it.name.clone(), NamespaceId(it.id))));
        let verified = files.verify(index).expect("the target can be read").damaged_namespaces;
        let has_holes = !(backup.damaged_nodes.is_empty() && faults.in_target.is_empty());
        if !contents.damaged.is_empty() && !is_excused {
            self.report_backup(
                index,
                &format!("is restored with markers in {:?}", contents.damaged),
            );
        }
        for (name, id) in own {
            let (is_marked, stats) =
                (contents.damaged.contains(&id), &mut self.archive.target.stats);
            stats.marked += u64::from(is_marked);
            stats.exact_beside_damage += u64::from(has_holes && !is_marked);
            if is_marked && !verified.contains(&name) {
                self.report_backup(index, &format!("verifies, but `{name}` keeps its marker"));
            }
        }
        Some(Restored { contents, impaired })
    }

    pub(super) fn namespaces_of_backup(&self, index: usize) -> Vec<StoredNamespace> {
        self.target_files().backups()[index].namespaces.clone()
    }

    fn target_files(&self) -> &OfflineTarget {
        self.archive.target.files.as_ref().expect("a backup was stored")
    }

    fn check_backup(&mut self, index: usize) {
        let (files, faults) = (self.target_files(), &self.archive.target.faults[index]);
        let backup = &files.backups()[index];
        let verified = files.verify(index).expect("the target can be read");
        let what = format!(
            "backup {index} is damaged for {:?}; faults on nodes {:?}, and in the target for {:?}",
            backup.damaged_namespaces, faults.on_nodes, faults.in_target
        );
        let checks = [
            (backup.damaged_nodes.is_subset(&faults.on_nodes), "names an intact node as damaged"),
            (
                backup.damaged_namespaces.is_empty()
                    || faults.excuse_damage(backup, &BTreeSet::new()),
                "is damaged, although enough nodes were intact",
            ),
            (verified.wrong.is_empty() == faults.in_target.is_empty(), "is verified wrongly"),
            (
                !faults.in_target.is_empty()
                    || verified.damaged_namespaces == backup.damaged_namespaces,
                "has other damaged namespaces when it is verified",
            ),
        ];
        self.note(what);
        for (_, what) in checks.into_iter().filter(|(holds, _)| !holds) {
            self.report_backup(index, &format!("{what}; verify reports {:?}", verified.wrong));
        }
    }

    /// Applies retention to the backups so far, as if all were too old.
    fn check_retention(&mut self) {
        let files = self.target_files();
        let (backups, expired) =
            (files.backups(), files.expired().expect("the target can be read"));
        let is_damaged = |backup: &Backup, name: &String| backup.damaged_namespaces.contains(name);
        let is_exact = |backup: &Backup, name: &String| {
            !is_damaged(backup, name) && !backup.incomplete_namespaces().contains(name)
        };
        let mut needed = BTreeSet::from([backups.len() - 1]);
        for (index, backup) in backups.iter().enumerate() {
            // Later backups may be exact copies of what the damage has left.
            let is_lacking = |name: &&String| {
                is_damaged(backup, name) || (index + 1 == backups.len() && !is_exact(backup, name))
            };
            for name in backup.namespaces.iter().map(|it| &it.name).filter(is_lacking) {
                needed.extend(backups[..index].iter().rposition(|it| is_exact(it, name)));
            }
        }
        self.archive.target.stats.kept += needed.len() as u64 - 1;
        for index in needed.into_iter().filter(|index| expired[*index]) {
            self.report_backup(index, "expires, although no later backup can replace it");
        }
    }

    fn report_backup(&mut self, index: usize, what: &str) {
        let what = format!("backup {index} {what}");
        self.broken.push(Violation { checker: "backup", key: 0, event: None, what });
    }
}

impl BackupFaults {
    /// Whether a write may have been only on nodes that are absent, impaired, or among `further`.
    fn excuse_damage(&self, backup: &Backup, further: &BTreeSet<u32>) -> bool {
        let mut lacking = &self.on_nodes | further;
        let is_impaired = !lacking.is_empty();
        lacking.extend(&backup.missing_nodes);
        is_impaired && lacking.len() >= self.quorum
    }
}

/// The files of a snapshot. Like a backup, it reads a page of a table with a bad sector as zeros.
fn read_snapshot(part: &Part) -> impl Future<Output = Result<Vec<(String, Vec<u8>)>>> + use<> {
    let (disk, dir) = (part.disk.clone(), part.dir.clone());
    async move {
        let mut files = Vec::new();
        for (path, size) in disk.files() {
            let name = path.strip_prefix(&dir).ok().and_then(Path::to_str);
            let Some(name) = name.filter(|name| is_file_of_backup(name)) else { continue };
            let (file, size) =
                (disk.open(&path, OpenMode::Read).await?, usize::try_from(size).expect("small"));
            let mut bytes = Vec::new();
            match file.read_at(0, size.next_multiple_of(PAGE_SIZE)).await {
                Err(_) if name.ends_with(".sst") && !disk.is_dead() => {
                    for offset in (0..size).step_by(PAGE_SIZE) {
                        let page = file.read_at(offset as u64, PAGE_SIZE).await;
                        bytes.extend_from_slice(page.as_deref().unwrap_or(&[0; PAGE_SIZE]));
                    }
                }
                whole => bytes.extend_from_slice(&whole?),
            }
            bytes.truncate(size);
            files.push((name.to_owned(), bytes));
        }
        files.sort();
        Ok(files)
    }
}

/// Usually no node or one.
fn choose_victims(rng: &mut Rng, nodes: &[u32]) -> BTreeSet<u32> {
    let count = [0, 0, 0, 0, 1, 1, 1, 2][rng.index(8)];
    (0..count).map(|_| nodes[rng.index(nodes.len())]).collect()
}

/// Often the newest of a shard's tables, whose records hide older ones.
fn choose_table(rng: &mut Rng, count: usize) -> Option<usize> {
    count.checked_sub(1).map(|newest| if rng.one_in(3) { rng.index(count) } else { newest })
}

/// Changes a table: usually its first block, and otherwise any bit, its footer or a whole page.
fn damage(rng: &mut Rng, table: &mut [u8]) {
    let size = table.len();
    match rng.below(8) {
        0 => table[rng.index(size)] ^= 1,
        1 => table[size - 1 - rng.index(512)] ^= 1,
        2 => table[..size.min(PAGE_SIZE)].fill(0),
        _ => table[rng.index(48)] ^= 1 << rng.below(8),
    }
}

/// Damages or removes a table of each of a node's shards, or rarely any other file. Returns whether a file has changed.
fn damage_in_target(rng: &mut Rng, paths: Vec<&Path>) -> bool {
    let is_table = |path: &&Path| path.extension().is_some_and(|it| it == "sst");
    let (tables, others): (Vec<_>, Vec<_>) = paths.into_iter().partition(is_table);
    if rng.one_in(8) {
        std::fs::write(others[rng.index(others.len())], "damaged").expect("it exists");
        return true;
    }
    let shard_of = |path: &Path| Some(path.to_str()?.rsplit_once('-')?.0.to_owned());
    let mut has_changed = false;
    for of_shard in tables.chunk_by(|a, b| shard_of(a) == shard_of(b)) {
        let path = of_shard[choose_table(rng, of_shard.len()).expect("a chunk is not empty")];
        let before = std::fs::read(path).expect("it exists");
        let mut bytes = before.clone();
        damage(rng, &mut bytes);
        let is_removed = rng.one_in(8);
        has_changed |= is_removed || bytes != before;
        let changed =
            if is_removed { std::fs::remove_file(path) } else { std::fs::write(path, bytes) };
        changed.expect("it exists");
    }
    has_changed
}
