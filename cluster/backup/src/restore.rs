//! Fills namespaces of any cluster according to a plan: reads all snapshots and journals side by
//! side, merges their records of each key, and writes the result like a client.
//!
//! Invariant: every namespace is marked as incomplete before the first key is written, and until
//! the last one is. Values keep their expiry; versions and contexts are those of the new cluster.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use annulus_engine::model::{NamespaceId, TokenRange, WallMicros};
use annulus_net::wire::OperationFlags;
use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use indicatif::ProgressBar;

use super::cluster::ClusterInfo;
use super::destination::{
    self, Destination, Destinations, Item, KeyCounts, MARKER_KEY, State, occupied_error,
};
use super::history::StoredNamespace;
use super::interval::Interval;
use super::merge::live_values;
use super::plan::Plan;
use super::reader::{Sources, split};
use super::target::Target;
use super::{BackupError, Connector, Result, random_number};

/// Batches of each part of the ring that wait for their replies.
const BATCHES_MAX: usize = 3;
/// Keys and bytes of a batch.
const BATCH_COUNT: usize = 500;
const BATCH_BYTES: usize = 256 << 10;

/// What was restored.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Restored {
    pub namespaces: Vec<String>,
    pub keys: u64,
    /// Size of their keys and values.
    pub bytes: u64,
    /// Nodes some of whose files are damaged: what only they had is missing.
    pub damaged_nodes: BTreeSet<u32>,
    /// Namespaces that an earlier restore was still filling at the restored time.
    pub half_restored: Vec<String>,
    /// Namespaces that were created without their replicas per data centre, because the cluster lacks
    /// one of those data centres.
    pub without_data_centres: Vec<String>,
}

/// Carries out a plan. `dir` is for temporary files.
pub async fn restore(
    connector: &Connector,
    target: &Target,
    plan: &Plan,
    dir: &Path,
    bar: &ProgressBar,
) -> Result<Restored> {
    let client = connector.connect(None).await?;
    let states = destination::inspect(&client, &plan.namespaces).await?;
    let sources = Sources::open(target, plan, dir).await?;
    let (now, marked) = (cluster_time(connector).await?, RefCell::default());
    let walk = Walk { sources: &sources, now, marked, bar };
    let has_keys = |state| matches!(state, State::Marked | State::Occupied);
    let resumed = destination::open(&client, &plan.namespaces, &states, has_keys).await?;
    check_resumable(connector, &walk, plan, &resumed).await?;

    let without_data_centres = (plan.namespaces.iter().zip(&states))
        .filter(|(_, state)| **state == State::Missing)
        .filter(|((stored, _), _)| destination::lacks_data_centre(&client, &stored.settings))
        .map(|((_, name), _)| name.clone())
        .collect();
    let destinations = destination::open(&client, &plan.namespaces, &states, |_| true).await?;
    let run = format!("restore {:016x} of the backup {}", random_number()?, plan.backup.name);
    let to_fill = || destinations.values().filter(|it| it.state != State::Occupied);
    try_join_all(to_fill().map(|it| it.mark(&run))).await?;
    let (keys, bytes) = (Cell::new(0), Cell::new(0));
    let write = async |_, destination: &Destination, items: Vec<Item>| {
        keys.set(keys.get() + items.len() as u64);
        bytes.set(bytes.get() + items.iter().map(size_of).sum::<usize>() as u64);
        bar.set_message(format!("{} keys", keys.get()));
        if destination.state == State::Occupied {
            Ok(())
        } else {
            destination.write(&run, items).await
        }
    };
    let written = walk.all(&destinations, write).await;
    written.map_err(|error| match error {
        BackupError::Negative(_) => error,
        _ => {
            error.with_advice("the restore is incomplete; run the same command again to finish it")
        }
    })?;
    try_join_all(to_fill().map(|it| it.check_marker(&run))).await?;
    let marked = walk.marked.into_inner();
    let damaged_nodes = sources.close().await;
    let complete = plan.namespaces.iter().map(|(stored, _)| stored).filter(|stored| {
        !marked.contains(&stored.id) && survives_damage(plan, stored, &damaged_nodes)
    });
    let complete = complete.map(|stored| &destinations[&NamespaceId(stored.id)]);
    try_join_all(complete.filter(|it| it.state != State::Occupied).map(Destination::unmark))
        .await?;
    let half_restored = plan.namespaces.iter().filter(|(stored, _)| marked.contains(&stored.id));
    let namespaces = plan.namespaces.iter().map(|(_, name)| name.clone()).collect();
    Ok(Restored {
        namespaces,
        keys: keys.get(),
        bytes: bytes.get(),
        half_restored: half_restored.map(|(_, name)| name.clone()).collect(),
        damaged_nodes,
        without_data_centres,
    })
}

/// Whether the undamaged nodes had all writes of the namespace. Backups of earlier releases do not
/// record which nodes are enough.
fn survives_damage(plan: &Plan, stored: &StoredNamespace, damaged: &BTreeSet<u32>) -> bool {
    let is_covered = |base: &Interval| {
        base.check_with(&(&base.nodes - damaged), std::slice::from_ref(stored)).is_ok()
    };
    damaged.is_empty() || plan.backup.interval.as_ref().is_some_and(is_covered)
}

/// Values expire by the cluster's clock, not by that of this host.
async fn cluster_time(connector: &Connector) -> Result<WallMicros> {
    ClusterInfo::now_of(&connector.connect(None).await?).map(WallMicros)
}

/// Checks that the namespaces contain nothing but keys and values of the backup.
async fn check_resumable(
    connector: &Connector,
    walk: &Walk<'_>,
    plan: &Plan,
    resumed: &Destinations,
) -> Result<()> {
    let refusal = |id: NamespaceId| -> BackupError {
        let (stored, name) = plan.namespaces.iter().find(|it| it.0.id == id.0).expect("planned");
        occupied_error(stored, name, "has keys or values that are not part of this restore")
    };
    let mut unmatched = BTreeMap::new();
    for (id, destination) in resumed {
        unmatched.insert(*id, RefCell::new(destination.count_keys().await?));
    }
    let compare = async |id, destination: &Destination, items| {
        destination.subtract(items, &unmatched[&id]).await?.then_some(()).ok_or_else(|| refusal(id))
    };
    walk.all(resumed, compare).await?;
    // Keys may have expired between the count and the comparison.
    let alive = cluster_time(connector).await?.as_millis() / 1000 + 2..;
    let differs = |counts: &RefCell<KeyCounts>| {
        counts.borrow().range(alive.clone()).any(|(_, count)| *count > 0)
    };
    unmatched.iter().find(|(_, counts)| differs(counts)).map_or(Ok(()), |(id, _)| Err(refusal(*id)))
}

fn size_of(item: &Item) -> usize {
    item.values.iter().map(|(value, _)| item.key.len() + value.len()).sum()
}

/// A pass over all live keys of the sources.
struct Walk<'a> {
    sources: &'a Sources,
    now: WallMicros,
    /// The IDs of the namespaces in which the marker of a restore was found.
    marked: RefCell<BTreeSet<u32>>,
    bar: &'a ProgressBar,
}

impl Walk<'_> {
    /// Passes the keys of the destinations' namespaces to `consume`, in batches.
    async fn all(
        &self,
        destinations: &Destinations,
        consume: impl AsyncFn(NamespaceId, &Destination, Vec<Item>) -> Result<()>,
    ) -> Result<()> {
        let groups = destinations.keys().map(|id| id.placement_group().range());
        let groups: BTreeMap<_, TokenRange> = groups.map(|range| (range.first, range)).collect();
        let parts: Vec<TokenRange> = groups.into_values().flat_map(split).collect();
        self.bar.reset();
        self.bar.set_length(parts.len() as u64);
        try_join_all(parts.into_iter().map(|part| self.part(part, destinations, &consume)))
            .await
            .map(drop)
    }

    async fn part(
        &self,
        range: TokenRange,
        destinations: &Destinations,
        consume: &impl AsyncFn(NamespaceId, &Destination, Vec<Item>) -> Result<()>,
    ) -> Result<()> {
        let is_wanted = |id: NamespaceId| destinations.contains_key(&id);
        let mut reader = self.sources.read(range, &is_wanted);
        let mut batches = FuturesUnordered::new();
        let mut open: BTreeMap<NamespaceId, (usize, Vec<Item>)> = BTreeMap::new();
        while let Some(records) = reader.next_key().await? {
            let (id, key) = (records[0].namespace, &records[0].key);
            let destination = &destinations[&id];
            let values = live_values(&records, destination.mode, self.now);
            if values.is_empty() {
                continue;
            }
            if key == MARKER_KEY {
                self.marked.borrow_mut().insert(id.0);
                continue;
            }
            let values = values.into_iter().map(|it| (it.value, it.expiry_ms)).collect();
            let item =
                Item { key: key.clone(), flags: OperationFlags::of_record(&records[0]), values };
            let (size, items) = open.entry(id).or_default();
            *size += size_of(&item);
            items.push(item);
            if items.len() >= BATCH_COUNT || *size >= BATCH_BYTES {
                *size = 0;
                batches.push(consume(id, destination, std::mem::take(items)));
                while batches.len() >= BATCHES_MAX {
                    batches.next().await.transpose()?;
                }
            }
        }
        for (id, (_, items)) in open.into_iter().filter(|(_, (_, items))| !items.is_empty()) {
            batches.push(consume(id, &destinations[&id], items));
        }
        while let Some(consumed) = batches.next().await {
            consumed?;
        }
        self.bar.inc(1);
        Ok(())
    }
}
