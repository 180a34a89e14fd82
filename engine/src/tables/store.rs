//! `Tables`: the live tables with their files. Commits edits, opens tables at start, removes files
//! and frees ranges that have no readers, makes snapshots.
//!
//! Invariant: an edit is in the manifest before any reader sees it, and before any file that it
//! removes is touched. So a crash leaves either files that no edit names yet (written, not
//! committed) or files that no edit names any more (committed, not removed); both are removed at
//! the next open, after every named file was found with its full length.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};

use futures_util::StreamExt;
use futures_util::lock::Mutex;

use super::buffer_limits::BufferLimits;
use super::edit::{Consumed, TableSetEdit, TableSummary};
use super::layout::Layout;
use super::manifest::{Manifest, Owner};
use super::metadata::{EditMetadata, Lost, Replica};
use super::pool::{DamagePolicy, Resources, TableLimits, TablePool};
use super::ranges::Ranges;
use super::rescue::Rescue;
use super::residency::Arrival;
use super::set::{LiveTable, TableSet};
use crate::disk::{Disk, File, OpenMode};
use crate::error::{Error, Result};
use crate::log::Lsn;
use crate::model::{PartitionId, Token, TokenRange};
use crate::sstable::bad_sectors::is_unreadable;
use crate::sstable::format::SECTOR;
use crate::sstable::{Table, TableFile, TableId, TableIdentity, TableOptions, file_salt};
use crate::steps::Steps;

/// Directory of the tables inside a shard's directory.
pub const TABLE_DIR: &str = "table";
/// Most tables opened at the same time.
const OPENS_IN_FLIGHT: usize = 16;
/// Most tables that one call of [`Tables::balance_memory`] loads parts of.
const LOADS_PER_ROUND: usize = 4;
/// Suffix of a quarantined table's file name.
pub(super) const QUARANTINED: &str = ".damaged";

/// What to free once no reader can reach it. In the order of the edits.
enum Garbage<F> {
    /// The file of a removed table; when no reader has the table open.
    Remove { id: TableId, watch: Weak<Table<F>> },
    /// The tokens of `gone` are consumed, those from `fresh` on by the latest edit; when no reader has the
    /// table's previous entry nor, because the entries of a table are processed in order, an older one.
    Punch { watch: Weak<LiveTable<F>>, table: Rc<Table<F>>, gone: TokenRange, fresh: Token },
}

impl<F: File> Garbage<F> {
    fn table(&self) -> TableId {
        match self {
            Garbage::Remove { id, .. } => *id,
            Garbage::Punch { table, .. } => table.id(),
        }
    }

    fn is_unreachable(&self) -> bool {
        match self {
            Garbage::Remove { watch, .. } => watch.strong_count() == 0,
            Garbage::Punch { watch, .. } => watch.strong_count() == 0,
        }
    }
}

type RemovalHook = Box<dyn Fn(TableId)>;

struct Inner<D: Disk> {
    disk: D,
    dir: PathBuf,
    owner: Owner,
    /// Without it, each table keeps its file open, and its filter and index in memory.
    resources: Option<Rc<Resources<D::File>>>,
    current: RefCell<Rc<TableSet<D::File>>>,
    manifest: Mutex<Manifest<D>>,
    next_table: Cell<u64>,
    next_order: Cell<u64>,
    garbage: RefCell<Vec<Garbage<D::File>>>,
    /// The partitions of earlier layouts. They are freed in steps, not at once by their last reader.
    superseded: RefCell<Vec<Rc<BTreeMap<PartitionId, Replica>>>>,
    /// Tables of failed edits: the manifest may name one of them until it rolls.
    doubtful: RefCell<Vec<TableId>>,
    on_removed: RefCell<Option<RemovalHook>>,
    /// Returns whether files must be kept unchanged, for readers that this set does not know.
    held: RefCell<Option<Box<dyn Fn() -> bool>>>,
    /// Another `Tables` uses or will use the directory: no more commits here.
    retired: Cell<bool>,
    /// The position of the last [`Tables::mark_logged`].
    marked: Cell<Lsn>,
}

/// File name of a table that was quarantined because it cannot be opened. It is never removed.
#[must_use]
pub fn quarantine_name(id: TableId) -> String {
    format!("{}{QUARANTINED}", id.file_name())
}

/// The live tables of a shard. Clones share them.
pub struct Tables<D: Disk> {
    inner: Rc<Inner<D>>,
}

impl<D: Disk> Clone for Tables<D> {
    fn clone(&self) -> Tables<D> {
        Tables { inner: Rc::clone(&self.inner) }
    }
}

impl<D: Disk> Tables<D> {
    /// Creates an empty set in a new shard directory. The caller has just created `IDENTITY`.
    ///
    /// # Errors
    /// `Mismatch` when there is a manifest already, else disk errors.
    pub async fn create(disk: D, dir: &Path, owner: Owner) -> Result<Tables<D>> {
        Tables::create_in(disk, dir, owner, None).await
    }

    /// As [`Tables::create`], within the limits of a pool.
    pub(crate) async fn create_in(
        disk: D,
        dir: &Path,
        owner: Owner,
        pool: Option<&TablePool<D::File>>,
    ) -> Result<Tables<D>> {
        disk.create_dir(&dir.join(TABLE_DIR)).await?;
        // Durable before the manifest is renamed: a manifest without the directory beside it is
        // refused.
        disk.sync_dir(dir).await?;
        let mut layout = Layout::default();
        layout.next_table = 1;
        let manifest = Manifest::create(disk.clone(), dir, owner, &layout).await?;
        Ok(Tables::start(disk, dir, owner, pool, manifest, TableSet::new(layout, &BTreeMap::new())))
    }

    /// Opens the set of a shard directory: replays the manifest, opens every table it names, then
    /// removes the table files that it does not name.
    ///
    /// A table whose footer or index is damaged is quarantined: it is removed from the set, its
    /// file is renamed and kept, and the manifest records which tokens are lost with it.
    ///
    /// # Errors
    /// `Corrupt` when the manifest is missing or damaged, or a file that it names is missing. State:
    /// no table file has been removed.
    pub async fn open(disk: D, dir: &Path, owner: Owner) -> Result<Tables<D>> {
        Tables::open_in(disk, dir, owner, None).await
    }

    /// As [`Tables::open`], within the limits of a pool. The tables that the pool has inherited are
    /// not opened again, and their files stay until they have no readers.
    pub(crate) async fn open_in(
        disk: D,
        dir: &Path,
        owner: Owner,
        pool: Option<&TablePool<D::File>>,
    ) -> Result<Tables<D>> {
        let resources = pool.map(|pool| &*pool.resources);
        let inherited = |id| pool.and_then(|pool| pool.inherited.get(&id));
        let (mut manifest, mut layout) = Manifest::open(disk.clone(), dir, owner).await?;
        let table_dir = dir.join(TABLE_DIR);
        let names = disk.list(&table_dir).await?;
        let ids: BTreeSet<TableId> =
            names.iter().filter_map(|name| TableId::from_file_name(name)).collect();
        let mut edit = TableSetEdit::default();
        let mut lost = layout.lost.clone();
        let policy = pool.map(|pool| pool.damage.clone()).unwrap_or_default();
        let is_damage = |error: &Error| {
            matches!(error, Error::Corrupt { .. }) || (is_unreadable(error) && policy.has_replicas)
        };
        let mut opened = {
            let opens = layout.entries().map(|entry| {
                let id = entry.id();
                let (disk, table_dir) = (&disk, &table_dir);
                let is_there = ids.contains(&id);
                async move {
                    let (identity, size) = (identity(table_dir, owner, id), entry.summary.size);
                    let table = match inherited(id).filter(|_| is_there) {
                        Some(table) => Ok(Rc::clone(table)),
                        None => open_table(disk, resources, identity, Some(size)).await,
                    };
                    (entry, is_there, table)
                }
            });
            let largest = layout.entries().map(|entry| section_bytes_max(&entry.summary)).max();
            let fitting =
                resources.zip(largest).map(|(it, bytes)| it.memory.concurrent_opens(bytes));
            let in_flight = fitting.unwrap_or(OPENS_IN_FLIGHT).min(OPENS_IN_FLIGHT);
            let mut opens = futures_util::stream::iter(opens).buffer_unordered(in_flight);
            let mut opened = BTreeMap::new();
            while let Some((entry, is_there, table)) = opens.next().await {
                match table {
                    Ok(table) => drop(opened.insert(table.id(), table)),
                    Err(error) if (is_there || policy.accepts_missing) && is_damage(&error) => {
                        tracing::error!(%error, "cannot open a table; quarantining it");
                        edit.removed.push(entry.id());
                        let max_timestamp = entry.summary.max_timestamp;
                        let lose = |range| Lost { table: entry.id(), range, max_timestamp };
                        lost.extend(entry.live.iter().map(lose));
                    }
                    Err(error) => return Err(error),
                }
            }
            opened
        };
        // The number of an orphaned file is not reused either.
        let mut next_table = layout.next_table.max(ids.last().map_or(0, |id| id.0 + 1));
        let quarantined =
            layout.entries().filter(|it| edit.removed.contains(&it.id()) && ids.contains(&it.id()));
        for entry in Vec::from_iter(quarantined) {
            let Some(options) = policy.rescue.clone() else { break };
            let partition_bits = options.partition_bits + layout.splits;
            let (old, new) = (
                identity(&table_dir, owner, entry.id()),
                identity(&table_dir, owner, TableId(next_table)),
            );
            next_table += 1;
            let rescue = Rescue { disk: &disk, layout: &layout, entry, old, new };
            if let Some(table) =
                run_rescue(&rescue, TableOptions { partition_bits, ..options }, resources).await?
            {
                disk.sync_dir(&table_dir).await?;
                rescue.add_to(&mut edit, table.meta());
                opened.insert(table.id(), table);
            }
        }
        if !edit.removed.is_empty() {
            // The edit comes first: a file that the manifest names must exist.
            (edit.facts.lost, edit.next_table) = (Some(lost), next_table);
            layout = layout
                .apply(&edit)
                .map_err(|what| Error::Invalid { what: format!("table set edit: {what}") })?;
            manifest.append(&edit, &layout).await?;
        }
        let mut in_use = Vec::new();
        for name in &names {
            let id = TableId::from_file_name(name);
            let path = table_dir.join(name);
            match id {
                Some(id) if opened.contains_key(&id) => {}
                Some(id) if layout.lost.iter().any(|lost| lost.table == id) => {
                    disk.rename(&path, &table_dir.join(quarantine_name(id))).await?;
                    disk.sync_dir(&table_dir).await?;
                }
                Some(id) if inherited(id).is_some() => {
                    let watch = inherited(id).map_or_else(Weak::new, Rc::downgrade);
                    in_use.push(Garbage::Remove { id, watch });
                }
                None if name.ends_with(QUARANTINED) => {}
                _ => {
                    tracing::info!(file = %path.display(), "removing a table that is not in the manifest");
                    disk.remove(&path).await?;
                }
            }
        }
        layout.next_table = next_table;
        for (table, offset) in layout.condemned_blocks() {
            opened.get(&table).inspect(|table| table.condemn(offset));
        }
        let tables =
            Tables::start(disk, dir, owner, pool, manifest, TableSet::new(layout, &opened));
        tables.inner.garbage.replace(in_use);
        tables.free_ranges_after_open();
        if let Some(resources) = resources {
            while resources.memory.balance(tables.current(), usize::MAX).await {}
        }
        Ok(tables)
    }

    fn start(
        disk: D,
        dir: &Path,
        owner: Owner,
        pool: Option<&TablePool<D::File>>,
        manifest: Manifest<D>,
        set: TableSet<D::File>,
    ) -> Tables<D> {
        let layout = set.layout();
        Tables {
            inner: Rc::new(Inner {
                disk,
                dir: dir.to_owned(),
                owner,
                resources: pool.map(|pool| Rc::clone(&pool.resources)),
                next_table: Cell::new(layout.next_table),
                next_order: Cell::new(layout.next_order),
                current: RefCell::new(Rc::new(set)),
                manifest: Mutex::new(manifest),
                garbage: RefCell::new(Vec::new()),
                superseded: RefCell::new(Vec::new()),
                doubtful: RefCell::new(Vec::new()),
                on_removed: RefCell::new(None),
                held: RefCell::new(None),
                retired: Cell::new(false),
                marked: Cell::new(Lsn::ZERO),
            }),
        }
    }

    /// The current set. Hold it for as long as tables of it are read.
    #[must_use]
    pub fn current(&self) -> Rc<TableSet<D::File>> {
        Rc::clone(&self.inner.current.borrow())
    }

    /// Sets a function that is called with each removed table: for the block cache.
    pub fn on_removed(&self, hook: impl Fn(TableId) + 'static) {
        *self.inner.on_removed.borrow_mut() = Some(Box::new(hook));
    }

    /// Keeps all files and ranges while `held` returns true: for readers of another `Tables` of the
    /// same directory.
    pub fn hold_files(&self, held: impl Fn() -> bool + 'static) {
        *self.inner.held.borrow_mut() = Some(Box::new(held));
    }

    /// Ends the commits of this object, after the one in progress: the directory is about to be
    /// reopened in this process. Reads continue.
    pub async fn retire(&self) {
        let _manifest = self.inner.manifest.lock().await;
        self.inner.retired.set(true);
    }

    /// The pool for the next instance of the directory, with every table that may still be read.
    pub(crate) fn hand_over(&self) -> TablePool<D::File> {
        let (set, garbage) = (self.current(), self.inner.garbage.borrow());
        let removed = garbage.iter().filter_map(|garbage| match garbage {
            Garbage::Remove { watch, .. } => watch.upgrade(),
            Garbage::Punch { .. } => None,
        });
        let tables = set.tables().map(|live| Rc::clone(live.table())).chain(removed);
        TablePool {
            damage: DamagePolicy::default(),
            resources: Rc::clone(self.resources()),
            inherited: tables.map(|table| (table.id(), table)).collect(),
        }
    }

    fn resources(&self) -> &Rc<Resources<D::File>> {
        self.inner.resources.as_ref().expect("a shard's tables have a pool")
    }

    /// Evicts filters and indexes that no longer fit, and loads some that fit again. Returns whether
    /// there may be more to load.
    pub(crate) async fn balance_memory(&self) -> bool {
        let Some(resources) = &self.inner.resources else { return false };
        resources.memory.balance(self.current(), LOADS_PER_ROUND).await
    }

    /// Bytes that filters and indexes leave for the block cache.
    pub(crate) fn cache_budget(&self) -> usize {
        self.resources().memory.cache_budget()
    }

    /// Limits on the buffers with which tables are read and written.
    pub(crate) fn buffer_limits(&self) -> BufferLimits {
        let resources = self.inner.resources.as_ref();
        resources.map_or_else(|| BufferLimits::new(usize::MAX, 0), |it| it.buffers)
    }

    /// Gives all later tables a namespaces section.
    pub(crate) fn index_namespaces(&self) {
        self.resources().indexes_namespaces.set(true);
    }

    /// Gives all later tables a filter that distinguishes namespaces.
    pub(crate) fn filter_by_namespace(&self) {
        self.resources().filters_by_namespace.set(true);
    }

    pub(crate) fn filters_by_namespace(&self) -> bool {
        self.inner.resources.as_ref().is_some_and(|it| it.filters_by_namespace.get())
    }

    pub(crate) fn indexes_namespaces(&self) -> bool {
        self.inner.resources.as_ref().is_some_and(|it| it.indexes_namespaces.get())
    }

    /// The limits that the tables were opened with.
    pub(crate) fn limits(&self) -> TableLimits {
        self.inner.resources.as_ref().map_or_else(TableLimits::default, |it| it.limits)
    }

    /// The disk.
    #[must_use]
    pub fn disk(&self) -> &D {
        &self.inner.disk
    }

    /// An id for a new table; never reused.
    #[must_use]
    pub fn next_table_id(&self) -> TableId {
        TableId(self.inner.next_table.replace(self.inner.next_table.get() + 1))
    }

    /// The order of a new flush, above all earlier ones. Flushes take it in the order in which
    /// their memtables were sealed.
    #[must_use]
    pub fn next_order(&self) -> u64 {
        self.inner.next_order.replace(self.inner.next_order.get() + 1)
    }

    /// Identity of a table of this shard: its path and salt.
    #[must_use]
    pub fn identity(&self, id: TableId) -> TableIdentity {
        identity(&self.inner.dir.join(TABLE_DIR), self.inner.owner, id)
    }

    /// Creates the file of a new table.
    ///
    /// # Errors
    /// Disk errors.
    pub async fn create_file(&self, id: TableId) -> Result<D::File> {
        self.inner.disk.open(&self.identity(id).path, OpenMode::Create).await
    }

    /// Opens a table that was just written.
    ///
    /// # Errors
    /// `Corrupt` when it does not read back, else disk errors.
    pub async fn open_file(&self, id: TableId) -> Result<Rc<Table<D::File>>> {
        open_table(&self.inner.disk, self.inner.resources.as_deref(), self.identity(id), None).await
    }

    /// Makes the names of new tables durable: before the edit that names them.
    ///
    /// # Errors
    /// Disk errors.
    pub async fn sync_dir(&self) -> Result<()> {
        self.inner.disk.sync_dir(&self.inner.dir.join(TABLE_DIR)).await
    }

    /// After a failed commit: determines which tables the manifest names, and removes those of
    /// failed edits. Call it before more tables are written, so that a manifest that cannot be
    /// written does not fill the disk with unnamed tables.
    ///
    /// # Errors
    /// Disk errors. State: unchanged.
    pub async fn settle(&self) -> Result<()> {
        let inner = &self.inner;
        let mut manifest = inner.manifest.lock().await;
        if inner.doubtful.borrow().is_empty() || inner.retired.get() {
            return Ok(());
        }
        if manifest.is_doubtful() {
            let layout = self.current();
            manifest.roll(layout.layout()).await?;
        }
        let doubtful = inner.doubtful.take();
        drop(manifest);
        self.abandon(&doubtful).await;
        Ok(())
    }

    /// Removes table files that were never committed. Best effort: the next open does it too.
    pub async fn abandon(&self, ids: &[TableId]) {
        for &id in ids {
            let _ = self.inner.disk.remove(&self.identity(id).path).await;
        }
    }

    /// Makes one change durable and then visible. `opened` are the tables that it adds, written,
    /// synced, and with durable names. `make` gets the layout that the edit is applied to.
    ///
    /// # Errors
    /// Disk errors; state: unchanged, and the new tables' files are removed once the manifest is
    /// known not to name them. `Invalid` when the edit is inconsistent; state: unchanged.
    pub async fn commit(
        &self,
        opened: Vec<Rc<Table<D::File>>>,
        make: impl FnOnce(&Layout) -> TableSetEdit,
    ) -> Result<()> {
        self.commit_to(opened, async |layout| make(layout)).await.map(drop)
    }

    /// As [`Tables::commit`]. If `make` returns `None`, it removes the files of `opened` instead, and returns false.
    pub(crate) async fn commit_if(
        &self,
        opened: Vec<Rc<Table<D::File>>>,
        make: impl FnOnce(&Layout) -> Option<TableSetEdit>,
    ) -> Result<bool> {
        let ids: Vec<_> = opened.iter().map(|table| table.id()).collect();
        let mut is_made = false;
        self.commit(opened, |layout| make(layout).inspect(|_| is_made = true).unwrap_or_default())
            .await?;
        if !is_made {
            self.abandon(&ids).await;
        }
        Ok(is_made)
    }

    /// [`Tables::commit`], returning the resulting set. No other edit is committed while `make` runs.
    pub(crate) async fn commit_to(
        &self,
        opened: Vec<Rc<Table<D::File>>>,
        make: impl AsyncFnOnce(&Layout) -> TableSetEdit,
    ) -> Result<Rc<TableSet<D::File>>> {
        let inner = &self.inner;
        // Not after the commit: the caller acts on the new set before any other task runs.
        self.free_superseded().await;
        let mut manifest = inner.manifest.lock().await;
        if inner.retired.get() {
            inner.doubtful.borrow_mut().extend(opened.iter().map(|table| table.id()));
            return Err(Error::Busy { what: "the shard is being reopened" });
        }
        let before = self.current();
        let mut edit = make(before.layout()).await;
        edit.next_table = edit.next_table.max(inner.next_table.get());
        edit.next_order = edit.next_order.max(inner.next_order.get());
        edit.facts.logged = edit.facts.logged.max(inner.marked.get());
        let opened: BTreeMap<_, _> = opened.into_iter().map(|table| (table.id(), table)).collect();
        let layout = match before.layout().apply_in_steps(&mut edit).await {
            Ok(layout) => layout,
            Err(error) => {
                inner.doubtful.borrow_mut().extend(opened.keys());
                return Err(error);
            }
        };
        if let Err(error) = manifest.append(&edit, &layout).await {
            inner.doubtful.borrow_mut().extend(opened.keys());
            return Err(error);
        }
        Steps::default().discard(std::mem::take(&mut edit.facts.replicas)).await;
        let after = Rc::new(before.with(layout, &opened));
        *inner.current.borrow_mut() = Rc::clone(&after);
        self.note_garbage(&before, &after, &edit);
        if !Rc::ptr_eq(&before.layout().replicas, &after.layout().replicas) {
            inner.superseded.borrow_mut().push(Rc::clone(&before.layout().replicas));
        }
        drop(before);
        if let Some(resources) = &inner.resources {
            resources.memory.committed(&after, &opened);
        }
        // The manifest's content is certain again, and names none of these.
        let doubtful = inner.doubtful.take();
        drop(manifest);
        self.abandon(&doubtful).await;
        Ok(after)
    }

    /// Frees the partitions of earlier layouts that have no readers any more.
    pub(crate) async fn free_superseded(&self) {
        let mut steps = Steps::default();
        for partitions in self.inner.superseded.take() {
            match Rc::try_unwrap(partitions) {
                Ok(unused) => steps.discard(unused).await,
                Err(in_use) => self.inner.superseded.borrow_mut().push(in_use),
            }
        }
    }

    /// Records in the manifest that the log was durable up to `logged`.
    ///
    /// # Errors
    /// Disk errors. State: unchanged.
    pub async fn note_logged(&self, logged: Lsn) -> Result<()> {
        if self.current().layout().logged >= logged {
            return Ok(());
        }
        let metadata = EditMetadata { logged, ..EditMetadata::default() };
        self.commit(Vec::new(), |_| TableSetEdit { facts: metadata, ..TableSetEdit::default() })
            .await
    }

    /// The same without building a new table set. The next commit adds the position to the layout.
    pub(crate) async fn mark_logged(&self, logged: Lsn) -> Result<()> {
        let mut manifest = self.inner.manifest.lock().await;
        let (current, mut edit) = (self.current(), TableSetEdit::default());
        edit.facts.logged = logged;
        let mut id = None;
        // An append that rolls the manifest writes only the layout.
        while !self.inner.retired.get() && id.replace(manifest.id()) != Some(manifest.id()) {
            manifest.append(&edit, current.layout()).await?;
        }
        self.inner.marked.set(logged);
        Ok(())
    }

    fn note_garbage(
        &self,
        before: &TableSet<D::File>,
        after: &TableSet<D::File>,
        edit: &TableSetEdit,
    ) {
        let mut garbage = self.inner.garbage.borrow_mut();
        for Consumed { table, range, .. } in &edit.consumed {
            let (Some(old), Some(new)) = (before.table(*table), after.table(*table)) else {
                continue;
            };
            garbage.push(Garbage::Punch {
                watch: Rc::downgrade(old),
                table: Rc::clone(old.table()),
                gone: with_gone_around(&new.entry().live, new.entry().summary.span, *range),
                fresh: range.first,
            });
        }
        for &id in &edit.removed {
            let live = before.table(id).expect("the edit was applied to this set");
            // The whole file is removed, so its ranges need not be freed.
            garbage.retain(|it| it.table() != id);
            garbage.push(Garbage::Remove { id, watch: Rc::downgrade(live.table()) });
            if let Some(hook) = &*self.inner.on_removed.borrow() {
                hook(id);
            }
        }
    }

    /// After an open: a crash may have occurred between an edit and freeing its ranges.
    fn free_ranges_after_open(&self) {
        let mut garbage = self.inner.garbage.borrow_mut();
        for live in self.current().upper() {
            let mut gone = Ranges::of(live.entry().summary.span);
            live.entry().live.iter().for_each(|range| gone.subtract(&range));
            garbage.extend(gone.iter().map(|gone| Garbage::Punch {
                watch: Weak::new(),
                table: Rc::clone(live.table()),
                gone,
                fresh: gone.first,
            }));
        }
    }

    /// Removes files and frees ranges that no reader can reach any more. Best effort: what fails is
    /// done at the next open. Returns the number of remaining items.
    pub async fn collect_garbage(&self) -> usize {
        let inner = &self.inner;
        if inner.held.borrow().as_ref().is_some_and(|held| held()) {
            return inner.garbage.borrow().len();
        }
        let mut blocked = BTreeSet::new();
        let (ready, waiting): (Vec<_>, Vec<_>) = inner.garbage.take().into_iter().partition(|it| {
            let ready = it.is_unreachable() && !blocked.contains(&it.table());
            if !ready {
                blocked.insert(it.table());
            }
            ready
        });
        *inner.garbage.borrow_mut() = waiting;
        for garbage in ready {
            match garbage {
                Garbage::Remove { id, .. } => self.abandon(&[id]).await,
                Garbage::Punch { table, gone, fresh, .. } => {
                    // While the manifest is locked no snapshot can start to share the file.
                    let _lock = inner.manifest.lock().await;
                    let shared = self.current().table(table.id()).map(|live| live.entry().shared);
                    if shared == Some(false) {
                        punch(&table, gone, fresh).await;
                    }
                }
            }
        }
        inner.garbage.borrow().len()
    }

    /// Writes the set into a new directory: hard links of all tables, and a manifest. The caller
    /// has created `to`, adds its other files, and syncs the parent directory. Returns the set.
    ///
    /// # Errors
    /// Disk errors. State: the live set is unchanged; `to` may hold part of the snapshot.
    pub async fn snapshot(&self, to: &Path) -> Result<Rc<TableSet<D::File>>> {
        self.snapshot_with(to, None).await
    }

    /// The same; its log begins behind `released` instead of where the live one will be replayed from.
    pub(crate) async fn snapshot_with(
        &self,
        to: &Path,
        released: Option<Lsn>,
    ) -> Result<Rc<TableSet<D::File>>> {
        let inner = &self.inner;
        let shared = async |layout: &Layout| TableSetEdit {
            shared: layout.entries().filter(|e| !e.shared).map(|e| e.id()).collect(),
            ..TableSetEdit::default()
        };
        // From here on no byte of these files changes, even after a restart; holding the set keeps
        // their names.
        let set = self.commit_to(Vec::new(), shared).await?;
        let table_dir = to.join(TABLE_DIR);
        inner.disk.create_dir(&table_dir).await?;
        for live in set.tables() {
            let name = live.id().file_name();
            inner.disk.link(&inner.dir.join(TABLE_DIR).join(&name), &table_dir.join(&name)).await?;
        }
        inner.disk.sync_dir(&table_dir).await?;
        let mut layout = set.layout().clone();
        // The snapshot has a separate log.
        layout.logged = Lsn::ZERO;
        layout.released = released.unwrap_or(layout.released);
        Manifest::create(inner.disk.clone(), to, inner.owner, &layout).await?;
        Ok(set)
    }

    /// Number and bytes of the current manifest file.
    pub async fn manifest_size(&self) -> (u64, u64) {
        let manifest = self.inner.manifest.lock().await;
        (manifest.id(), manifest.size())
    }
}

pub(super) fn identity(table_dir: &Path, owner: Owner, id: TableId) -> TableIdentity {
    let salt = file_salt(owner.cluster, owner.shard, id);
    TableIdentity { id, salt, path: table_dir.join(id.file_name()) }
}

/// An upper estimate of a table's filter and index: 4 bytes per record, and 12 per block.
fn section_bytes_max(summary: &TableSummary) -> u64 {
    let blocks = summary.record_count.min(summary.size / SECTOR as u64);
    summary.record_count.saturating_mul(4).saturating_add(blocks * 12)
}

/// Opens a table whose `size` is in the manifest, or else one that was just written.
async fn open_table<D: Disk>(
    disk: &D,
    resources: Option<&Resources<D::File>>,
    identity: TableIdentity,
    size: Option<u64>,
) -> Result<Rc<Table<D::File>>> {
    let path = identity.path.clone();
    let opening = async {
        let file = match resources {
            Some(resources) => resources.files.file(path.clone()),
            None => TableFile::Owned(disk.open(&path, OpenMode::Write).await?),
        };
        let len = file.open().await?.len().await?;
        Result::Ok((file, len))
    };
    let (file, len) = match opening.await {
        Err(error) if error.is_not_found() => {
            return Err(Error::Corrupt {
                path,
                offset: 0,
                what: "the table is in the manifest, but its file is missing".to_owned(),
                remedy: crate::error::MISSING_TABLE_REMEDY,
            });
        }
        opened => opened?,
    };
    if let Some(size) = size.filter(|&size| size != len) {
        let what = format!("the file has {len} bytes, but the manifest records {size}");
        return Err(Error::corrupt(path, len.min(size), what));
    }
    let memory = resources.map(|resources| &resources.memory);
    let table = Table::open_from(file, identity, memory.map(|memory| memory.account())).await?;
    if let Some(memory) = memory {
        memory.admit(&table, if size.is_some() { Arrival::Recovered } else { Arrival::Written });
    }
    Ok(Rc::new(table))
}

/// Returns the new table, if there is one. A failure leaves the records in the quarantined file.
async fn run_rescue<D: Disk>(
    rescue: &Rescue<'_, D>,
    options: TableOptions,
    resources: Option<&Resources<D::File>>,
) -> Result<Option<Rc<Table<D::File>>>> {
    let (disk, new) = (rescue.disk, &rescue.new);
    let table = match rescue.copy(options).await {
        Ok(Some(meta)) => open_table(disk, resources, new.clone(), Some(meta.size)).await.map(Some),
        copied => copied.map(|_| None),
    };
    match table {
        Ok(Some(table)) => return Ok(Some(table)),
        Ok(None) => {}
        Err(error) => tracing::error!(%error, "cannot keep the intact blocks of a damaged table"),
    }
    match disk.remove(&new.path).await {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(None),
    }
}

/// `range`, with the consumed tokens on both sides: the blocks at its ends may now be consumed too.
fn with_gone_around(live: &Ranges, span: TokenRange, range: TokenRange) -> TokenRange {
    let first = live
        .iter()
        .filter(|part| part.last < range.first)
        .last()
        .map_or(span.first, |part| Token(part.last.0 + 1));
    let next = live.iter().find(|part| part.first > range.last);
    TokenRange { first, last: next.map_or(span.last, |part| Token(part.first.0 - 1)) }
}

/// Frees the bytes of a consumed range, in whole file system blocks; those before `fresh` were
/// freed earlier.
async fn punch<F: File>(table: &Table<F>, gone: TokenRange, fresh: Token) {
    let std::ops::Range { start, end } = table.bytes_to_punch(gone, fresh);
    if start < end
        && let Err(error) = table.punch(start, end - start).await
    {
        tracing::warn!(%error, table = table.id().0, "cannot free the disk space of a compacted range");
    }
}
