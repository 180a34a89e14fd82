//! Writes the keys of one share of a restore, in the restoring process or in a node.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use annulus_engine::model::NamespaceId;
use annulus_net::client::Client;
use annulus_node::commands::LoadOrder;
use indicatif::ProgressBar;
use serde::{Deserialize, Serialize};

use super::cluster::earliest_expiry_time;
use super::destination::{self, Destination, Destinations, Item, NAMED_KEYS_MAX, State};
use super::exactness::Flaws;
use super::patience::Patience;
use super::plan::Plan;
use super::reader::Sources;
use super::walk::{Walk, Walked};
use super::{Connector, Result};

/// The result of loading one or more shares.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Loaded {
    pub(super) keys: u64,
    pub(super) bytes: u64,
    /// The IDs of the namespaces that contain the marker of a restore in the backup.
    pub(super) marked: BTreeSet<u32>,
    pub(super) damaged_nodes: BTreeSet<u32>,
    /// The IDs of the namespaces that are not exact. A node of an earlier release does not report them.
    #[serde(default)]
    pub(super) damaged: Option<BTreeSet<u32>>,
    /// As in [`Destination`], by the name of the namespace.
    pub(super) overfull_keys: BTreeMap<String, BTreeSet<String>>,
    pub(super) client_keys: BTreeMap<String, BTreeSet<String>>,
}

/// What a process needs to load a share.
pub(super) struct Loading<'a> {
    pub(super) connector: &'a Connector,
    pub(super) client: &'a Client,
    pub(super) patience: &'a Rc<Patience>,
    pub(super) plan: &'a Plan,
    pub(super) bar: &'a ProgressBar,
}

impl Loaded {
    /// The IDs of the plan's namespaces that are not exact.
    pub(super) fn damaged_namespaces(&self, plan: &Plan) -> BTreeSet<u32> {
        let namespaces = plan.namespaces.iter().map(|(it, _)| it);
        match &self.damaged {
            Some(damaged) => damaged.clone(),
            None if self.damaged_nodes.is_empty() => plan
                .backup
                .damaged_among(namespaces, &Flaws::default())
                .iter()
                .map(|it| it.id)
                .collect(),
            // An earlier release may have restored deleted values beside the damage.
            None => namespaces.map(|it| it.id).collect(),
        }
    }

    pub(super) fn add(&mut self, other: Loaded, plan: &Plan) {
        self.damaged = Some(&self.damaged_namespaces(plan) | &other.damaged_namespaces(plan));
        (self.keys, self.bytes) = (self.keys + other.keys, self.bytes + other.bytes);
        self.marked.extend(other.marked);
        self.damaged_nodes.extend(other.damaged_nodes);
        for (own, other) in [
            (&mut self.overfull_keys, other.overfull_keys),
            (&mut self.client_keys, other.client_keys),
        ] {
            for (namespace, keys) in other {
                let own = own.entry(namespace).or_default();
                own.extend(keys.into_iter().take(NAMED_KEYS_MAX.saturating_sub(own.len())));
            }
        }
    }
}

impl<'a> Loading<'a> {
    /// A pass over the keys that are alive by the clock of any node.
    pub(super) async fn walk(&self, sources: &'a Arc<Sources>) -> Result<Walk<'a>> {
        let welcome = self.client.welcome();
        let shards: u32 = welcome.map_or(1, |it| it.nodes.iter().map(|it| it.shard_count).sum());
        let now = earliest_expiry_time(self.connector, self.client).await?;
        Ok(Walk::new(sources, now, shards.div_ceil(sources.share.count.into()), self.bar))
    }

    /// Writes the keys of the sources to namespaces that another part of the restore has marked.
    pub(super) async fn load_ordered(
        &self,
        sources: &'a Arc<Sources>,
        order: &LoadOrder,
    ) -> Result<Loaded> {
        let state = |name| match (order.complete.contains(name), order.resumed.contains(name)) {
            (true, _) => &State::Occupied,
            (false, true) => &State::Marked,
            (false, false) => &State::Empty,
        };
        let wanted = self.plan.namespaces.iter().map(|it| (it, state(&it.1)));
        let destinations = destination::open(self.client, self.patience, wanted).await?;
        self.load(sources, &destinations, &order.marker).await
    }

    /// Writes the keys of the sources. `run` is the value of the markers.
    pub(super) async fn load(
        &self,
        sources: &'a Arc<Sources>,
        destinations: &Destinations,
        run: &str,
    ) -> Result<Loaded> {
        let (keys, bytes) = (Cell::new(0), Cell::new(0));
        let write = async |_, destination: &Destination, items: Vec<Item>| {
            keys.set(keys.get() + items.len() as u64);
            bytes.set(bytes.get() + items.iter().map(Item::size).sum::<usize>() as u64);
            self.bar.set_message(format!("{} keys", keys.get()));
            match destination.state {
                State::Occupied => Ok(()),
                _ => destination.write(run, items).await,
            }
        };
        let Walked { marked, holes } = self.walk(sources).await?.all(destinations, write).await?;
        let (flaws, namespaces) = (sources.flaws(&holes), self.plan.namespaces.iter());
        let damaged = self.plan.backup.damaged_among(namespaces.map(|(it, _)| it), &flaws);
        let named = |keys: fn(&Destination) -> BTreeSet<String>| {
            let all = self.plan.namespaces.iter();
            let all =
                all.map(|(it, name)| (name.clone(), keys(&destinations[&NamespaceId(it.id)])));
            BTreeMap::from_iter(all.filter(|(_, keys)| !keys.is_empty()))
        };
        Ok(Loaded {
            keys: keys.get(),
            bytes: bytes.get(),
            marked,
            damaged_nodes: sources.damaged_nodes(&flaws),
            damaged: Some(damaged.iter().map(|it| it.id).collect()),
            overfull_keys: named(|it| it.overfull_keys.take()),
            client_keys: named(|it| it.client_keys.take()),
        })
    }
}
