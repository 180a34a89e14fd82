//! Full backups and the archive of a simulated cluster, recorded while clients write and nodes fail.
//!
//! Invariant: the recorders, intervals and journal files are those of production. Only the requests
//! to the nodes are replaced. `point_in_time.rs` restores from what is stored here and in `backup_target.rs`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use annulus_backup::internal::Extent;
use annulus_backup::interval::{Interval, NodeReport, Position};
use annulus_backup::recorder::{ARCHIVE_PREFIX, Rotated, ShardReport};
use annulus_engine::Result;
use annulus_engine::disk::{Disk as _, File as _, OpenMode};
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime as _;

use super::SimCluster;
use super::archive_faults::RotationFaults;
use super::backup_target::BackupTarget;
use super::backups::Part;
use super::host::journal_dir;
use super::point_in_time::RestorePoint;
use crate::checker::Violation;

/// The longest delay between the requests to two nodes, in nanoseconds.
const REQUEST_NANOS_MAX: [u64; 4] = [10_000, 1_000_000, 20_000_000, 200_000_000];

/// A journal file in the target.
pub(super) struct StoredJournal {
    pub(super) node: u32,
    pub(super) began_us: u64,
    pub(super) bytes: Vec<u8>,
}

/// A backup, or a document of the archive.
pub(super) struct Stored {
    pub(super) interval: Interval,
    /// The same without the shards that have lost their disk and not caught up.
    intact: Interval,
    pub(super) journals: Vec<StoredJournal>,
}

/// A complete backup.
pub(super) struct StoredBackup {
    pub(super) stored: Stored,
    /// Its index in the target.
    pub(super) index: usize,
    /// When it began and ended.
    pub(super) period: (Instant, Instant),
}

/// The content of the target, and the restores that are still to be checked.
#[derive(Default)]
pub(super) struct Archive {
    pub(super) target: BackupTarget,
    pub(super) rotations: Vec<RotationFaults>,
    pub(super) backups: Vec<StoredBackup>,
    pub(super) documents: Vec<Stored>,
    /// Number of the open journal; 0 before the archive begins.
    sequence: u64,
    /// Whether the newest backup is followed by a gap.
    needs_backup: bool,
    /// The largest error of a clock that a recorder had to believe, because it knew no other.
    pub(super) clock_error_us: u64,
    pub(super) points: Vec<RestorePoint>,
    /// Restores that were checked, and those that were refused.
    pub(super) outcomes: (u64, u64),
}

/// Whether nodes stand still after their rotation, until all have rotated.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pause {
    Yes,
    No,
}

pub(super) fn archive_name() -> String {
    format!("{ARCHIVE_PREFIX}1")
}

impl SimCluster {
    /// Ends the archive's journals and stores them. Makes a backup if there is a gap.
    pub fn archive(&mut self) {
        self.archive.sequence += 1;
        let (name, sequence) = (archive_name(), self.archive.sequence);
        let (mut parts, rotated, round_us) =
            self.rotate(&name, self.parts(&name), sequence, Pause::No);
        let position = Position::new(name.clone(), sequence - 1);
        let all: Vec<u32> = rotated.keys().copied().collect();
        let mut stored = self.collect(&mut parts, position, &rotated, round_us);
        for node in all {
            let hosts = &mut self.nodes[node as usize].hosts;
            hosts.iter_mut().for_each(|host| host.recorder.discard(&name, sequence - 1));
            if parts.iter().all(|part| part.address.node != node) {
                self.note_first_accepted_clock(node);
            }
        }
        let previous = self.archive.documents.last();
        stored.interval.continue_from(previous.map(|it| &it.interval));
        let namespaces = stored.interval.namespaces();
        let is_complete = !namespaces.is_empty()
            && stored.interval.check(&namespaces).is_ok()
            && previous
                .is_some_and(|it| it.interval.check_until(&stored.interval, &namespaces).is_ok());
        if let Some(previous) = previous
            && previous.journals.is_empty()
            && stored.journals.is_empty()
            && stored.interval.absorb(&previous.interval)
        {
            self.archive.documents.pop();
        }
        let missing = stored.interval.missing_nodes();
        self.note(format!("journal {} is archived without nodes {missing:?}", sequence - 1));
        self.archive.documents.push(stored);
        if self.archive.needs_backup || !is_complete {
            self.archive.needs_backup = !self.back_up_with_journals();
        }
    }

    /// A recorder that has just started believes the first clock that its node accepts.
    fn note_first_accepted_clock(&mut self, node: u32) {
        let runtime = &self.nodes[node as usize].hosts[0].runtime;
        let wall = if runtime.node_clock().is_some_and(|clock| clock.is_known()) {
            runtime.wall()
        } else {
            runtime.host_clocks().wall
        };
        let error_us = wall.0.abs_diff(runtime.true_wall().0);
        self.archive.clock_error_us = self.archive.clock_error_us.max(error_us);
    }

    /// Makes a full backup of the nodes that reply. Returns whether they were enough.
    pub fn back_up_with_journals(&mut self) -> bool {
        let name = format!("backup-{}", self.turns);
        let began = self.now();
        let (mut parts, ..) = self.rotate(&name, self.parts(&name), 1, Pause::No);
        let amnesia = self.shards_with_amnesia();
        self.on_all(&mut parts, |part| {
            let (shard, dir) = (part.shard.clone(), part.dir.join("snapshot"));
            async move { shard.snapshot(&dir).await }
        });
        let mut point = self.begin_point(0);
        let (mut parts, rotated, round_us) = self.rotate(&name, parts, 2, Pause::Yes);
        point.latest = self.now();
        let position = Position::new(name.clone(), 1);
        let stored = self.collect(&mut parts, position, &rotated, round_us);
        let hosts = self.nodes.iter_mut().flat_map(|node| &mut node.hosts);
        hosts.for_each(|host| host.recorder.stop(&name));
        let count = parts.len();
        parts.iter_mut().for_each(|part| part.dir.push("snapshot"));
        let snapshots = self.read_snapshots(&mut parts, &amnesia);
        let namespaces = stored.interval.namespaces();
        let missing = stored.interval.missing_nodes();
        // As in production, a node that has lost a disk cannot stand in for a missing one.
        let counted = if missing.is_empty() { &stored.interval } else { &stored.intact };
        let is_complete = count > 0 && parts.len() == count && counted.check(&namespaces).is_ok();
        self.note(format!("a backup without nodes {missing:?}; complete: {is_complete}"));
        if is_complete {
            let index = self.store_backup(snapshots, Extent::Journals(&stored.interval));
            self.archive.backups.push(StoredBackup {
                stored,
                index,
                period: (began, point.latest),
            });
            point.backup = Some(self.archive.backups.len() - 1);
            self.archive.points.push(point);
        } else if parts.len() == count
            && !self.may_refuse_backup(began, amnesia.iter().map(|(node, _)| *node))
        {
            let what =
                format!("the backup at {began:?} is refused, although enough nodes were healthy");
            self.broken.push(Violation { checker: "backup", key: 0, event: None, what });
        }
        is_complete
    }

    /// The shards of all running nodes, with the directory of a series.
    fn parts(&self, name: &str) -> Vec<Part> {
        let members = self.member_numbers().into_iter().filter(|node| self.is_up(*node));
        let hosts = members.flat_map(|node| &self.nodes[node as usize].hosts);
        hosts.filter_map(|host| Part::of(host, journal_dir(name))).collect()
    }

    /// Rotates one node after the other. Returns the shards that did, the replies by node, and how
    /// many microseconds it took.
    fn rotate(
        &mut self,
        series: &str,
        mut parts: Vec<Part>,
        sequence: u64,
        pause: Pause,
    ) -> (Vec<Part>, BTreeMap<u32, Rotated>, u64) {
        parts.retain(|part| !self.nodes[part.address.node as usize].paused);
        self.on_all(&mut parts, |part| {
            let (disk, dir) = (part.disk.clone(), part.dir.clone());
            async move { disk.create_dir(&dir).await }
        });
        let mut nodes: Vec<u32> = parts.iter().map(|part| part.address.node).collect();
        nodes.dedup();
        let (began, mut rotated) = (self.now(), BTreeMap::new());
        let delay_max = REQUEST_NANOS_MAX[self.rng.index(REQUEST_NANOS_MAX.len())];
        while !nodes.is_empty() {
            let node = nodes.swap_remove(self.rng.index(nodes.len()));
            let delay = self.rng.below(delay_max);
            self.drive(delay);
            // Sometimes the request is lost.
            if !self.is_up(node) || (self.common.has_random_losses && self.rng.one_in(40)) {
                continue;
            }
            for part in parts.iter().filter(|part| part.address.node == node) {
                let host = &mut self.nodes[node as usize].hosts[part.address.shard as usize];
                rotated.insert(node, host.rotate(series, &part.dir, sequence));
            }
            if pause == Pause::Yes {
                self.pause(node);
            }
        }
        if pause == Pause::Yes {
            rotated.keys().for_each(|node| self.resume(*node));
        }
        parts.retain(|part| rotated.contains_key(&part.address.node));
        self.note_rotation(began, series == archive_name(), &rotated.keys().copied().collect());
        (parts, rotated, self.now().nanos_since(began) / 1000 + 1)
    }

    /// Reads the journal at a position from all shards. Nodes without it are removed from `parts`.
    fn collect(
        &mut self,
        parts: &mut Vec<Part>,
        position: Position,
        rotated: &BTreeMap<u32, Rotated>,
        round_us: u64,
    ) -> Stored {
        let collecting = parts.iter().map(|part| {
            let host = &self.nodes[part.address.node as usize].hosts[part.address.shard as usize];
            let sequences = position.sequence..=position.sequence;
            (part.address, host.recorder.collect(&position.series, sequences))
        });
        let collecting = std::cell::RefCell::new(collecting.collect::<BTreeMap<_, _>>());
        let collected = self.on_all(parts, |part| {
            let collecting = collecting.borrow_mut().remove(&part.address).expect("one for each");
            let (disk, dir) = (part.disk.clone(), part.dir.clone());
            async move {
                let (report, files) = collecting.await?;
                let paths = files.iter().map(|file| (dir.join(&file.name), file.size));
                Ok((report, read_files(&disk, paths.collect()).await?))
            }
        });
        let mut shards: BTreeMap<u32, Vec<ShardReport>> = BTreeMap::new();
        let mut journals = Vec::new();
        for (part, (report, files)) in parts.iter().zip(collected) {
            let (node, began_us) = (part.address.node + 1, report.began_us);
            journals.extend(files.into_iter().map(|bytes| StoredJournal { node, began_us, bytes }));
            shards.entry(node).or_default().push(report);
        }
        let report = |(node, shards)| NodeReport::new(node, rotated[&(node - 1)], shards);
        let mut reports: Vec<NodeReport> = shards.into_iter().map(report).collect();
        let interval = Interval::new(position.clone(), &reports, round_us);
        reports.iter_mut().for_each(|it| it.leave_out(self.rebuilding_shards(it.node - 1)));
        Stored { interval, intact: Interval::new(position, &reports, round_us), journals }
    }
}

async fn read_files(
    disk: &annulus_engine::sim::SimDisk,
    files: Vec<(PathBuf, u64)>,
) -> Result<Vec<Vec<u8>>> {
    let mut read = Vec::new();
    for (path, size) in files {
        let file = disk.open(&path, OpenMode::Read).await?;
        let size = usize::try_from(size).expect("a small file");
        read.push(file.read_at(0, size.next_multiple_of(file.alignment())).await?[..size].to_vec());
    }
    Ok(read)
}
