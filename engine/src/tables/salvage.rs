//! Rebuilds a manifest in which a release up to format 3 has overwritten edits. Those releases
//! appended too early in the file once the sector size had fallen. Runs only if a shard does not open.
//!
//! The lost edits all precede the last successful open, which removed every table that was not live.
//! The table files therefore show which tables the lost edits added and removed. They do not show
//! which ranges of a table a lost compaction step consumed; `evidence.rs` searches for such a step.
//! If there may have been one, deleted keys could return, and the operator must accept that.
//!
//! Seen-sets may lack the writes of a lost flush, which is safe: replicas send them again.
//!
//! Invariant: no table is deleted or changed, and the old manifest is kept as `*.damaged`. The new
//! manifest is the last write, so an interrupted attempt is repeated by the next start.

mod evidence;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::edit::{AddedTable, Level, TableSetEdit, TableSummary};
use super::layout::Layout;
use super::manifest::{self, Owner, Remains, manifest_name};
use super::metadata::{LOG, Lost};
use super::store::{self, QUARANTINED, TABLE_DIR, quarantine_name};
use crate::disk::{Disk, OpenMode};
use crate::error::{Error, Result};
use crate::identity::Identity;
use crate::log::{Control, LogIdentity, Lsn, OnDamage, ReplayItem, first_kept, replay};
use crate::model::token::PARTITION_BITS_MAX;
use crate::model::{Timestamp, TokenRange, WallMicros};
use crate::sstable::{Table, TableId, TableMeta};

/// The repair of one shard's manifest.
pub(crate) struct Salvage<'a, D> {
    pub(crate) disk: &'a D,
    pub(crate) dir: &'a Path,
    pub(crate) log_dir: &'a Path,
    pub(crate) identity: &'a Identity,
    /// What to do if the result cannot be shown to be exact.
    pub(crate) on_damage: OnDamage,
    /// Whether other replicas can rebuild lost ranges.
    pub(crate) has_others: bool,
    pub(crate) now: WallMicros,
}

/// What the remaining edits and the directory show about the tables.
struct Inventory {
    /// The state before the first lost edit.
    base: Layout,
    /// The remaining edits after it.
    later: Vec<TableSetEdit>,
    /// All tables that a lost edit can name have lower IDs.
    id_end: u64,
    on_disk: BTreeSet<TableId>,
    /// Added after the last lost edit.
    recent: BTreeSet<TableId>,
    /// Removed by a remaining edit.
    removed: BTreeSet<TableId>,
    /// Added by a remaining edit.
    added: BTreeMap<TableId, TableSummary>,
}

impl Inventory {
    fn new(remains: Remains, names: &[String]) -> Option<Inventory> {
        let Remains { before, between, after } = remains;
        let base = before.iter().try_fold(Layout::default(), Layout::edited).ok()?;
        let all = || before.iter().chain(&between).chain(&after);
        let added = all().flat_map(|edit| &edit.added).map(|it| (it.summary.id, it.summary));
        Some(Inventory {
            base,
            id_end: after.iter().map(|edit| edit.next_table).find(|id| *id > 0).unwrap_or(u64::MAX),
            on_disk: names.iter().filter_map(|name| TableId::from_file_name(name)).collect(),
            recent: after.iter().flat_map(|edit| &edit.added).map(|it| it.summary.id).collect(),
            removed: all().flat_map(|edit| &edit.removed).copied().collect(),
            added: added.collect(),
            later: between.into_iter().chain(after).collect(),
        })
    }

    /// A recent table is live even without its file, so that opening it reports the loss.
    fn is_live(&self, id: TableId) -> bool {
        !self.removed.contains(&id) && (self.on_disk.contains(&id) || self.recent.contains(&id))
    }

    /// Whether only a lost edit can have added this table.
    fn is_unlisted(&self, id: TableId) -> bool {
        id.0 < self.id_end && !self.added.contains_key(&id) && !self.removed.contains(&id)
    }

    /// The layout after all edits, given the tables that the lost ones added. Those become upper
    /// tables, which may overlap any other.
    fn layout(&self, unlisted: &[TableSummary]) -> Option<Layout> {
        let is_live = |id: TableId| {
            self.is_live(id)
                && (self.added.contains_key(&id) || unlisted.iter().any(|it| it.id == id))
        };
        let mut whole = self.base.to_edit();
        let upper = |summary: &TableSummary| AddedTable {
            level: Level::Upper { order: 0 },
            summary: *summary,
        };
        whole.added.extend(unlisted.iter().map(upper));
        let mut layout = Layout::default();
        for mut edit in std::iter::once(whole).chain(self.later.iter().cloned()) {
            edit.added.retain(|table| is_live(table.summary.id));
            edit.consumed.retain(|part| is_live(part.table));
            edit.removed.clear();
            edit.shared.clear();
            split_to(&mut layout, edit.facts.splits);
            layout = layout.edited(&edit).ok()?;
        }
        let mut whole = layout.to_edit();
        // A lost edit may have recorded a snapshot of any table.
        whole.shared = layout.entries().map(|entry| entry.id()).collect();
        renumber(&mut whole.added, |id| self.is_unlisted(id));
        layout.edited(&whole).ok()
    }
}

/// Repeats the splits that only a lost edit may have recorded: each part inherits from the whole.
fn split_to(layout: &mut Layout, splits: u32) {
    if let Some(more @ 1..=PARTITION_BITS_MAX) = splits.checked_sub(layout.splits) {
        let parts = layout.replicas.iter().flat_map(|(whole, replica)| {
            whole.parts(more).map(move |part| (part, replica.clone()))
        });
        (layout.replicas, layout.splits) = (Rc::new(parts.collect()), splits);
    }
}

/// Gives each unlisted table an order above those of the tables with lower timestamps.
fn renumber(tables: &mut [AddedTable], is_unlisted: impl Fn(TableId) -> bool) {
    let listed_order = |table: &AddedTable| match table.level {
        Level::Upper { order } if !is_unlisted(table.summary.id) => Some(order),
        Level::Upper { .. } | Level::Last => None,
    };
    let rank = |table: &AddedTable| match listed_order(table) {
        Some(order) => (Some(order), None),
        None => {
            let TableSummary { id, max_timestamp, .. } = table.summary;
            let older = tables.iter().filter(|it| it.summary.max_timestamp <= max_timestamp);
            (older.filter_map(listed_order).max(), Some((max_timestamp, id)))
        }
    };
    let upper = tables.iter().enumerate().filter(|(_, table)| table.level != Level::Last);
    let mut ranks: Vec<_> = upper.map(|(index, table)| (rank(table), index)).collect();
    ranks.sort_unstable();
    for (order, same) in (0..).zip(ranks.chunk_by(|one, other| one.0 == other.0)) {
        same.iter().for_each(|(_, index)| tables[*index].level = Level::Upper { order });
    }
}

impl<D: Disk> Salvage<'_, D> {
    /// Replaces the manifest if edits in it were overwritten. Returns whether it did.
    ///
    /// # Errors
    /// `Corrupt` if the result may be inexact and that is not accepted; state: unchanged. Disk errors.
    pub(crate) async fn run(&self) -> Result<bool> {
        let (disk, dir, owner) = (self.disk, self.dir, Owner::of(self.identity));
        let Some((id, remains)) = manifest::read_overwritten(disk, dir, owner).await? else {
            return Ok(false);
        };
        let knows_released = remains.after.iter().any(|edit| edit.released.is_some());
        let knows_lost = remains.after.iter().any(|edit| edit.facts.lost.is_some());
        let names = disk.list(&self.table_dir()).await?;
        let Some(inventory) = Inventory::new(remains, &names) else { return Ok(false) };
        let (metas, unreadable) = self.read_metas(&inventory).await?;
        let unlisted = metas.values().filter(|meta| inventory.is_unlisted(meta.id));
        let unlisted: Vec<_> = unlisted.map(|meta| TableSummary::of(meta, self.now)).collect();
        let Some(layout) = inventory.layout(&unlisted) else { return Ok(false) };
        let found = evidence::search(self, &inventory, &layout, &metas).await?;

        let quarantined = names.iter().filter_map(|name| name.strip_suffix(QUARANTINED));
        let mut missing: Vec<_> = quarantined.filter_map(TableId::from_file_name).collect();
        let was_live = |id: TableId| inventory.base.entries().any(|entry| entry.id() == id);
        missing.retain(|&id| !knows_lost && (id.0 >= inventory.base.next_table || was_live(id)));
        missing.extend(&unreadable);
        let doubt = match (missing.first(), found.doubtful) {
            (Some(id), _) => Some(format!("table {} is unreadable, so keys may be missing", id.0)),
            (None, Some(id)) => Some(format!(
                "compaction may have replaced a part of table {}, so deleted keys may return",
                id.0
            )),
            (None, None) => None,
        };
        let path = dir.join(manifest_name(id));
        if let (Some(doubt), OnDamage::Refuse) = (&doubt, self.on_damage) {
            return Err(refusal(path, doubt));
        }

        let edit = TableSetEdit { consumed: found.holes, ..TableSetEdit::default() };
        let Ok(mut layout) = layout.edited(&edit) else { return Ok(false) };
        if !knows_released {
            self.join_log(&mut layout, &metas).await?;
        }
        self.raise_generations(&mut layout, &metas);
        // The next start must not count as clean: it would continue the node's own sequences from
        // the seen-sets, and reissue those of a lost flush.
        layout.logged = Lsn(layout.logged.0.saturating_sub(1));
        if self.has_others {
            let max_timestamp = Timestamp::new(self.now, 0);
            let lose = |&table| Lost { table, range: TokenRange::FULL, max_timestamp };
            // The seen-sets of a lost flush are gone too, as after the loss of a part of the log.
            let amnesia = missing.iter().take(1).map(|_| &LOG);
            layout.lost.extend(missing.iter().chain(amnesia).map(lose));
        }
        self.keep_aside(&path, &unreadable).await?;
        manifest::supersede(disk, dir, owner, id, &layout).await?;
        tracing::warn!(
            file = %path.display(),
            accepted = doubt,
            "rebuilt a manifest that an earlier release had overwritten after the sector size changed"
        );
        Ok(true)
    }

    fn table_dir(&self) -> PathBuf {
        self.dir.join(TABLE_DIR)
    }

    async fn open(&self, id: TableId) -> Result<Rc<Table<D::File>>> {
        let identity = store::identity(&self.table_dir(), Owner::of(self.identity), id);
        let file = self.disk.open(&identity.path, OpenMode::Read).await?;
        Table::open(file, identity).await.map(Rc::new)
    }

    /// The properties of the live tables, and the unlisted tables that cannot be opened.
    async fn read_metas(
        &self,
        inventory: &Inventory,
    ) -> Result<(BTreeMap<TableId, TableMeta>, Vec<TableId>)> {
        let (mut metas, mut unreadable) = (BTreeMap::new(), Vec::new());
        for &id in inventory.on_disk.difference(&inventory.removed) {
            if !inventory.is_unlisted(id) && !inventory.added.contains_key(&id) {
                continue;
            }
            match self.open(id).await {
                Ok(table) => drop(metas.insert(id, table.meta().clone())),
                // Opening the shard quarantines a listed table.
                Err(Error::Corrupt { .. }) => {
                    unreadable.extend(inventory.is_unlisted(id).then_some(id));
                }
                Err(error) => return Err(error),
            }
        }
        Ok((metas, unreadable))
    }

    /// After the last flush was lost: lets replay begin with the first record that the log still
    /// contains, and repeats the splits before that record.
    async fn join_log(
        &self,
        layout: &mut Layout,
        metas: &BTreeMap<TableId, TableMeta>,
    ) -> Result<()> {
        let log = LogIdentity { cluster: self.identity.cluster, shard: self.identity.shard };
        // The log has dropped only segments whose records are in tables.
        let first = first_kept(self.disk, self.log_dir, log).await?.unwrap_or_default();
        layout.released = layout.released.max(Lsn(first.0.saturating_sub(1)));
        let bits = metas.values().map(|meta| meta.partition_bits).max().unwrap_or(0);
        let mut splits = bits.saturating_sub(self.identity.partition_bits);
        if splits > layout.splits {
            let mut count = |_: Lsn, item: ReplayItem<'_>| {
                splits =
                    splits.saturating_sub((item == ReplayItem::Control(Control::Split)).into());
            };
            replay(self.disk, self.log_dir, log, layout.released.next(), &mut count).await?;
            split_to(layout, splits);
        }
        Ok(())
    }

    /// Repeats the drops of partitions that the tables show.
    fn raise_generations(&self, layout: &mut Layout, metas: &BTreeMap<TableId, TableMeta>) {
        let bits = self.identity.partition_bits + layout.splits;
        let replicas = Rc::make_mut(&mut layout.replicas);
        for meta in metas.values() {
            for run in meta.partitions.iter().filter(|run| run.incarnation_max > 1) {
                // A run of a coarser ring does not show which of its parts was dropped.
                if meta.partition_bits == bits {
                    let replica = replicas.entry(run.partition()).or_default();
                    if replica.incarnation < run.incarnation_max {
                        (replica.incarnation, replica.seen) = (run.incarnation_max, Rc::default());
                    }
                }
            }
        }
    }

    /// Keeps the old manifest and the unreadable tables under names that are never removed.
    async fn keep_aside(&self, manifest: &Path, unreadable: &[TableId]) -> Result<()> {
        let table_dir = self.table_dir();
        for &id in unreadable {
            let (from, to) = (table_dir.join(id.file_name()), table_dir.join(quarantine_name(id)));
            self.disk.rename(&from, &to).await?;
        }
        self.disk.sync_dir(&table_dir).await?;
        let mut aside = manifest.as_os_str().to_owned();
        aside.push(QUARANTINED);
        match self.disk.link(manifest, Path::new(&aside)).await {
            // An earlier attempt was interrupted.
            Err(Error::Io { source, .. }) if source.kind() == ErrorKind::AlreadyExists => Ok(()),
            linked => linked,
        }
    }
}

fn refusal(path: PathBuf, doubt: &str) -> Error {
    Error::Corrupt {
        path,
        offset: 0,
        what: format!(
            "an earlier release overwrote edits after the sector size had changed, and the tables \
             do not prove the lost state: {doubt}"
        ),
        remedy: crate::error::LOST_EDITS_REMEDY,
    }
}
