//! Fills namespaces of any cluster according to a plan: takes the live keys of the backup from a
//! `Walk`, and writes them like a client.
//!
//! Invariant: every namespace is marked as incomplete before the first key is written, and until
//! the last one is. Values keep their expiry; versions and contexts are those of the new cluster.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::model::NamespaceId;
use annulus_net::client::Client;
use annulus_node::commands::LoadOrder;
use futures_util::future::{LocalBoxFuture, join_all, try_join_all};
use indicatif::ProgressBar;

use super::cluster::expiry_time;
use super::destination::{
    self, Destination, Destinations, Inspection, KeyCounts, State, lacks_data_centre, marker_value,
    occupied_error,
};
use super::loader::PAUSE_AFTER;
use super::loaders::Loaders;
use super::loading::{Loaded, Loading};
pub use super::observer::{Observer, SurplusValue};
use super::patience::Patience;
use super::plan::Plan;
use super::reader::Sources;
use super::settings::{self, UnappliedSettings};
use super::share::Share;
use super::target::Target;
use super::walk::Walk;
use super::{BackupError, Connector, Result, backup_error, random_number};

/// For the check of the markers after a restore has failed. The cluster may be unavailable.
const LAST_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// What was restored.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Restored {
    pub namespaces: Vec<String>,
    pub keys: u64,
    /// The part of `keys` that the nodes have read and written themselves.
    pub keys_loaded_by_nodes: u64,
    /// Size of their keys and values.
    pub bytes: u64,
    /// Nodes some of whose files are damaged. The backup has recorded those whose disks were the cause.
    pub damaged_nodes: BTreeSet<u32>,
    /// Namespaces that may lack writes because of damaged files or lost drives.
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
    // Later connections must not depend on the nodes that the operator has named.
    if let Some(welcome) = client.welcome() {
        connector
            .session
            .addresses
            .replace(welcome.nodes.iter().map(|it| it.address.clone()).collect());
    }
    let Inspection { states, created } =
        destination::inspect(&client, patience, &plan.namespaces).await?;
    let loading = &Loading { connector, client: &client, patience, plan, bar };
    let open = async |share| Sources::open(target, plan, share, dir).await.map(Arc::new);
    let (loaders, mut sources) = (Loaders::find(loading).await, None);
    let with_keys = (plan.namespaces.iter().zip(&states))
        .filter(|(_, state)| matches!(state, State::Marked | State::Occupied));
    let resumed = destination::open(&client, patience, with_keys).await?;
    if !resumed.is_empty() {
        if loaders.is_some() {
            // The nodes of the interrupted restore stop writing.
            tokio::time::sleep(2 * PAUSE_AFTER).await;
        }
        let walk = loading.walk(sources.insert(open(Share::ALL).await?)).await?;
        check_resumable(&client, &walk, plan, &resumed).await?;
        patience.observer.notice(
            "resuming an interrupted restore; keys that clients have deleted since it began are restored again",
        );
    }
    // Damage that prevents the restore is found here, before anything is written.
    let loaders = match loaders {
        Some(loaders) => loaders.prepare().await,
        None => None,
    };
    let mut workers = match (loaders, sources) {
        (Some(loaders), _) => Workers::Nodes(loaders),
        (None, Some(sources)) => Workers::ThisProcess(sources),
        (None, None) => Workers::ThisProcess(open(Share::ALL).await?),
    };

    let run = format!("restore {:016x} of the backup {}", random_number()?, plan.backup.name);
    let size_max = client.welcome().map_or(usize::MAX, |it| it.limits.value_size_max as usize);
    let run = marker_value(run, &created, size_max);
    let marking = async {
        settings::configure_new_default(&client, &plan.namespaces, patience).await?;
        create_and_mark(&client, patience, plan, &states, &run).await.map_err(with_resume_advice)
    };
    let destinations = match &mut workers {
        Workers::Nodes(loaders) => loaders.during(marking).await?,
        Workers::ThisProcess(_) => marking.await?,
    };
    let to_fill = || destinations.values().filter(|it| it.state != State::Occupied);
    let loaded = match workers {
        Workers::ThisProcess(sources) => {
            loading.load(&sources, &destinations, &run).await.map(|loaded| (loaded, 0))
        }
        Workers::Nodes(loaders) => {
            to_fill().for_each(Destination::note_written);
            load_on_nodes(loading, loaders, &states, &run, open).await
        }
    };
    // After an error, requests may still have arrived, also for other namespaces.
    let checking = destination::check_markers(to_fill(), &run);
    if loaded.is_ok() {
        checking.await.map_err(with_resume_advice)?;
    } else if let Ok(Err(error @ BackupError::Negative(_))) =
        tokio::time::timeout(LAST_CHECK_TIMEOUT, checking).await
    {
        return Err(error);
    }
    let (loaded, keys_loaded_by_nodes) = loaded.map_err(with_resume_advice)?;
    let inexact = loaded.damaged_namespaces(plan);
    let Loaded { keys, bytes, marked, damaged_nodes, overfull_keys, client_keys, .. } = loaded;
    let listed = settings::list(&client).await.map_err(with_resume_advice)?;
    let lacking = plan.backup.incomplete_namespaces();
    let (incomplete, others): (Vec<_>, Vec<_>) =
        plan.namespaces.iter().partition(|(it, _)| lacking.contains(&it.name));
    let (intact, damaged): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|(it, _)| !inexact.contains(&it.id));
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
        keys,
        keys_loaded_by_nodes,
        bytes,
        half_restored: half_restored.map(|(_, name)| name.clone()).collect(),
        overfull_keys,
        client_keys,
        damaged_nodes,
        damaged_namespaces,
        incomplete_namespaces: incomplete.iter().map(|(_, name)| name.clone()).collect(),
        without_data_centres: without_data_centres.map(|(_, name)| name.clone()).collect(),
        unapplied_settings,
    })
}

/// Who reads and writes the keys.
enum Workers<'a> {
    ThisProcess(Arc<Sources>),
    Nodes(Loaders<'a>),
}

/// Lets the nodes load their shares, and then loads those of the nodes that have failed. Also returns the number of keys
/// that the nodes have loaded.
async fn load_on_nodes(
    loading: &Loading<'_>,
    loaders: Loaders<'_>,
    states: &[State],
    run: &str,
    open: impl AsyncFn(Share) -> Result<Arc<Sources>>,
) -> Result<(Loaded, u64)> {
    let named = |wanted: State| {
        let all = loading.plan.namespaces.iter().zip(states);
        all.filter(|(_, state)| **state == wanted).map(|((_, name), _)| name.clone()).collect()
    };
    let (resumed, complete) = (named(State::Marked), named(State::Occupied));
    let mut order = LoadOrder { marker: run.to_owned(), resumed, complete };
    let (mut loaded, left) = loaders.write(&order).await;
    let by_nodes = loaded.keys;
    order.resumed = loading.plan.namespace_names();
    for share in left {
        loaded.add(loading.load_ordered(&open(share).await?, &order).await?, loading.plan);
    }
    Ok((loaded, by_nodes))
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
    let marking = async {
        for wanted in [first, rest] {
            let opened = destination::open(client, patience, wanted).await?;
            let to_fill = opened.values().filter(|it| it.state != State::Occupied);
            // A request that was cancelled could still write its marker.
            let results = join_all(to_fill.map(|it| it.mark(run))).await;
            destinations.extend(opened);
            results.into_iter().try_for_each(|result| result)?;
        }
        Ok(())
    };
    let marked = marking.await;
    // The namespaces may be complete, and a marker would let a later restore write to them.
    if let Err(BackupError::Negative(_)) = marked {
        try_join_all(destinations.values().map(|it| it.withdraw(run))).await?;
    }
    marked.map(|()| destinations)
}

fn with_resume_advice(error: BackupError) -> BackupError {
    match error {
        BackupError::Negative(_) => error,
        _ => {
            error.with_advice("the restore is incomplete; run the same command again to finish it")
        }
    }
}

/// Checks that the namespaces contain nothing but keys and values of the backup.
async fn check_resumable(
    client: &Client,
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
    let alive = expiry_time(client).await.map_err(backup_error)?.as_millis() / 1000 + 2..;
    let differs = |counts: &RefCell<KeyCounts>| {
        counts.borrow().range(alive.clone()).any(|(_, count)| *count > 0)
    };
    unmatched.iter().find(|(_, counts)| differs(counts)).map_or(Ok(()), |(id, _)| Err(refusal(*id)))
}
