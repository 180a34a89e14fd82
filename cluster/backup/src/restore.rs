//! Fills namespaces of any cluster according to a plan: takes the live keys of the backup from a
//! `Walk`, and writes them like a client.
//!
//! Invariant: every namespace is marked as incomplete before the first key is written, and until
//! the last one is. Values keep their expiry; versions and contexts are those of the new cluster.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use annulus_engine::model::{NamespaceId, WallMicros};
use annulus_net::client::Client;
use futures_util::future::LocalBoxFuture;
use futures_util::future::try_join_all;
use indicatif::ProgressBar;

use super::cluster::ClusterInfo;
use super::destination::{
    self, Destination, Destinations, Inspection, Item, KeyCounts, State, lacks_data_centre,
    marker_value, occupied_error,
};
use super::history::StoredNamespace;
use super::interval::Interval;
use super::patience::Patience;
use super::plan::Plan;
use super::reader::Sources;
use super::settings::{self, UnappliedSettings};
use super::target::Target;
use super::walk::Walk;
use super::{BackupError, Connector, Result, random_number};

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
    /// Namespaces that may lack writes because of those files.
    pub damaged_namespaces: Vec<String>,
    /// Namespaces for which the backup is incomplete.
    pub incomplete_namespaces: Vec<String>,
    /// Namespaces that an earlier restore was still filling at the restored time.
    pub half_restored: Vec<String>,
    /// By namespace, up to 100 keys that have more siblings than a client may write. The [`Observer`] has the values
    /// that are missing.
    pub overfull_keys: BTreeMap<String, BTreeSet<String>>,
    /// By namespace, up to 100 keys that clients have written during the restore. They keep the clients' values.
    pub client_keys: BTreeMap<String, BTreeSet<String>>,
    /// Namespaces that were created without their replicas per data centre, because the cluster lacks
    /// one of those data centres.
    pub without_data_centres: Vec<String>,
    /// Namespaces whose quota, change feed, TTL or compression differs from that of the backup.
    pub unapplied_settings: Vec<UnappliedSettings>,
}

/// Receives what cannot wait for the end of a restore.
pub trait Observer {
    /// A message for the operator.
    fn notice(&self, message: &str);

    /// Stores a sibling that the cluster has refused, because its key has as many as a client may write.
    fn keep_surplus(&self, surplus: &SurplusValue<'_>) -> std::io::Result<()>;
}

/// See [`Observer::keep_surplus`].
#[non_exhaustive]
pub struct SurplusValue<'a> {
    /// Its name in the cluster.
    pub namespace: &'a str,
    /// With an item, its group.
    pub key: &'a [u8],
    pub item: Option<&'a [u8]>,
    pub is_hashed: bool,
    pub value: &'a [u8],
    /// In milliseconds since 2024; 0: never.
    pub expiry_ms: u64,
}

/// Carries out a plan. `dir` is for temporary files.
pub fn restore<'a>(
    connector: &'a Connector,
    target: &'a Target,
    plan: &'a Plan,
    dir: &'a Path,
    bar: &'a ProgressBar,
    observer: Rc<dyn Observer>,
) -> LocalBoxFuture<'a, Result<Restored>> {
    Box::pin(execute_plan(connector, target, plan, dir, bar, observer))
}

async fn execute_plan(
    connector: &Connector,
    target: &Target,
    plan: &Plan,
    dir: &Path,
    bar: &ProgressBar,
    observer: Rc<dyn Observer>,
) -> Result<Restored> {
    let patience = &Rc::new(Patience::new(observer));
    let client = connector.connect(None).await?;
    let Inspection { states, created } =
        destination::inspect(&client, patience, &plan.namespaces).await?;
    let sources = Arc::new(Sources::open(target, plan, dir).await?);
    let shard_count =
        client.welcome().map_or(1, |it| it.nodes.iter().map(|it| it.shard_count).sum());
    let walk = Walk::new(&sources, cluster_time(connector).await?, shard_count, bar);
    let with_keys = (plan.namespaces.iter().zip(&states))
        .filter(|(_, state)| matches!(state, State::Marked | State::Occupied));
    let resumed = destination::open(&client, patience, with_keys).await?;
    check_resumable(connector, &walk, plan, &resumed).await?;

    let run = format!("restore {:016x} of the backup {}", random_number()?, plan.backup.name);
    let size_max = client.welcome().map_or(usize::MAX, |it| it.limits.value_size_max as usize);
    let run = marker_value(run, &created, size_max);
    settings::configure_new_default(&client, &plan.namespaces, &*patience.observer).await?;
    let marking = create_and_mark(&client, patience, plan, &states, &run);
    let destinations = marking.await.map_err(with_resume_advice)?;
    let to_fill = || destinations.values().filter(|it| it.state != State::Occupied);
    let (keys, bytes) = (Cell::new(0), Cell::new(0));
    let write = async |_, destination: &Destination, items: Vec<Item>| {
        keys.set(keys.get() + items.len() as u64);
        bytes.set(bytes.get() + items.iter().map(Item::size).sum::<usize>() as u64);
        bar.set_message(format!("{} keys", keys.get()));
        if destination.state == State::Occupied {
            Ok(())
        } else {
            destination.write(&run, items).await
        }
    };
    let marked = walk.all(&destinations, write).await.map_err(with_resume_advice)?;
    try_join_all(to_fill().map(|it| it.check_marker(&run))).await.map_err(with_resume_advice)?;
    let listed = settings::list(&client).await.map_err(with_resume_advice)?;
    let damaged_nodes = sources.damaged_nodes();
    let named = |keys: fn(&Destination) -> &RefCell<BTreeSet<String>>| {
        let all = plan.namespaces.iter().map(|(stored, name)| {
            (name.clone(), keys(&destinations[&NamespaceId(stored.id)]).take())
        });
        BTreeMap::from_iter(all.filter(|(_, keys)| !keys.is_empty()))
    };
    let lacking = plan.backup.incomplete_namespaces();
    let (incomplete, others): (Vec<_>, Vec<_>) =
        plan.namespaces.iter().partition(|(it, _)| lacking.contains(&it.name));
    let (intact, damaged): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|(it, _)| survives_damage(plan, it, &damaged_nodes));
    let complete = intact.iter().filter(|(stored, _)| !marked.contains(&stored.id));
    let complete = complete.map(|(stored, _)| &destinations[&NamespaceId(stored.id)]);
    let complete = Vec::from_iter(complete.filter(|it| it.state != State::Occupied));
    // The markers go last, so that any interruption can be resumed.
    let finish = async {
        let contexts = try_join_all(complete.iter().map(|it| it.marker_context())).await?;
        let unapplied = settings::apply(&client, &plan.namespaces, &created, &listed).await?;
        try_join_all(complete.iter().zip(contexts).map(|(it, context)| it.unmark(context))).await?;
        Ok(unapplied)
    };
    let unapplied_settings = finish.await.map_err(with_resume_advice)?;
    let half_restored = plan.namespaces.iter().filter(|(stored, _)| marked.contains(&stored.id));
    let damaged_namespaces = damaged.iter().map(|(_, name)| name.clone()).collect();
    let namespaces = plan.namespace_names();
    let without_data_centres = (plan.namespaces.iter()).filter(|(stored, name)| {
        created.contains(name) && lacks_data_centre(&client, &stored.settings)
    });
    Ok(Restored {
        namespaces,
        keys: keys.get(),
        bytes: bytes.get(),
        half_restored: half_restored.map(|(_, name)| name.clone()).collect(),
        overfull_keys: named(|it| &it.overfull_keys),
        client_keys: named(|it| &it.client_keys),
        damaged_nodes,
        damaged_namespaces,
        incomplete_namespaces: incomplete.iter().map(|(_, name)| name.clone()).collect(),
        without_data_centres: without_data_centres.map(|(_, name)| name.clone()).collect(),
        unapplied_settings,
    })
}

/// Opens or creates all namespaces, and marks those that will be filled.
///
/// Only markers record which namespaces a restore has created, so the first markers are written as early as possible:
/// into the namespaces that exist, or else into the first one that is created.
async fn create_and_mark(
    client: &Client,
    patience: &Rc<Patience>,
    plan: &Plan,
    states: &[State],
    run: &str,
) -> Result<Destinations> {
    let (mut first, mut rest): (Vec<_>, Vec<_>) =
        plan.namespaces.iter().zip(states).partition(|(_, state)| **state != State::Missing);
    // Separate namespaces can do without a free set of partitions, so they choose last.
    rest.sort_by_key(|((stored, _), _)| stored.separate);
    if first.is_empty() && !rest.is_empty() {
        first.push(rest.remove(0));
    }
    let mut destinations = Destinations::new();
    for wanted in [first, rest] {
        let opened = destination::open(client, patience, wanted).await?;
        let to_fill = opened.values().filter(|it| it.state != State::Occupied);
        try_join_all(to_fill.map(|it| it.mark(run))).await?;
        destinations.extend(opened);
    }
    Ok(destinations)
}

fn with_resume_advice(error: BackupError) -> BackupError {
    match error {
        BackupError::Negative(_) => error,
        _ => {
            error.with_advice("the restore is incomplete; run the same command again to finish it")
        }
    }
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
