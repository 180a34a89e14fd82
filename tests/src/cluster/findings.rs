//! Checks after a run of a simulated cluster: the data that its nodes hold, and what is wrong with
//! it.
//!
//! Invariant: checks change nothing, though time passes while a disk is read.

use std::collections::BTreeSet;
use std::rc::Rc;

use annulus_cluster::membership::{MemberView, Status};
use annulus_cluster::{NodeId, Topology};
use annulus_engine::model::{Instant, NamespaceId, PartitionId, RecordRef, Timestamp};
use annulus_engine::shard::ScanRequest;
use annulus_node::metadata::namespaces::Schema;

use super::{SimCluster, history_log, host, operator};
use crate::checker::{self, Dump, Share, Tally, Violation};

impl SimCluster {
    /// The data of a partition on a node's shards, as a reader at `now` would see it.
    ///
    /// # Errors
    /// Any error of the scan.
    ///
    /// # Panics
    /// When the node is not running.
    pub fn dump(&self, node: u32, partition: PartitionId) -> Result<Dump, String> {
        let partitioning = self.partitioning();
        let range = partition.range(partitioning.bits);
        let shard = partitioning.shard_of(partition, self.shard_count(node));
        let host = &self.nodes[node as usize].hosts[shard as usize];
        let shard = host.shard().expect("a node that serves");
        let now = self.executor.runtime().true_wall();
        let mut dump = Dump::default();
        let mut wrong = None;
        let request =
            ScanRequest { range, after: None, namespace: None, newer_than: Timestamp::ZERO };
        let mut visit = |record: &RecordRef<'_>| {
            wrong = dump.add(record, now).err();
            wrong.is_none()
        };
        let scanned = self.executor.run(shard.scan(&request, &mut visit));
        scanned.map_err(|error| error.to_string())?;
        wrong.map_or(Ok(dump), Err)
    }

    /// Placement by the newest topology and namespaces that any node has; none in a cluster of one.
    fn topology(&self, newest: &Schema) -> Option<Topology> {
        let topology = Topology::of_map(host::node_id(0), newest.map()?, newest.placement_groups());
        Some(topology.expect("a few equal members have a ring"))
    }

    /// The partitions whose replicas differ now.
    #[must_use]
    pub fn differences(&self) -> Vec<Violation> {
        let mut found = Vec::new();
        let newest = self.common.generations.borrow().newest().expect("they began with one");
        let topology = self.topology(&newest);
        let numbers = |nodes: &[NodeId]| nodes.iter().map(|node| node.0 - 1).collect::<Vec<_>>();
        for partition in newest.placement_groups().partitions(self.partitioning()) {
            let holders = topology.as_ref().map_or(vec![0], |it| numbers(&it.holders(partition)));
            let mut dumps = Vec::new();
            for node in &holders {
                match self.dump(*node, partition) {
                    Ok(dump) => dumps.push((*node, dump)),
                    Err(error) => found.push(Violation {
                        checker: "converge",
                        key: partition.0,
                        event: None,
                        what: format!("node {node} cannot be scanned: {error}"),
                    }),
                }
            }
            for namespace in newest.iter() {
                let dumps: Vec<_> =
                    dumps.iter().map(|(node, dump)| (*node, dump.of(namespace.id))).collect();
                found.extend(checker::converge::check(partition, &dumps));
            }
            found.extend(self.unequally_seen(partition, &holders));
            found.extend(self.left_overs(partition, &holders));
        }
        let schemas = self.schemas();
        if schemas.windows(2).any(|pair| pair[0] != pair[1]) {
            let generations: Vec<u64> = schemas.iter().map(|it| it.epoch()).collect();
            let (generations, hosts) = (format!("{generations:?}"), self.describe_moves());
            let what = format!("the nodes have namespaces of generations {generations}\n{hosts}");
            found.push(Violation { checker: "namespaces", key: 0, event: None, what });
        }
        found
    }

    /// Finds a replica that lacks a write that another has, even if readers find the same on both:
    /// a delete that is refused while its timestamp is ahead of the clock shows only here.
    fn unequally_seen(&self, partition: PartitionId, holders: &[u32]) -> Option<Violation> {
        let partitioning = self.partitioning();
        let seen = holders.iter().map(|node| {
            let shard_index = partitioning.shard_of(partition, self.shard_count(*node)) as usize;
            let shard =
                self.nodes[*node as usize].hosts[shard_index].shard().expect("a node that serves");
            (node, shard.seen(partition))
        });
        let seen: Vec<_> = seen.collect();
        let pairs = seen.iter().flat_map(|one| seen.iter().map(move |other| (one, other)));
        let mut lacks = pairs.filter(|((_, one), (_, other))| !one.covers(other));
        let ((node, one), (from, other)) = lacks.next()?;
        let what = format!("node {node} lacks {} writes that node {from} has", one.lacked(other));
        Some(Violation { checker: "converge", key: partition.0, event: None, what })
    }

    /// Data on nodes that are not replicas of the partition: they should have handed it over.
    fn left_overs(&self, partition: PartitionId, holders: &[u32]) -> Vec<Violation> {
        let fallbacks =
            (0..self.node_count()).filter(|node| !holders.contains(node) && self.is_up(*node));
        fallbacks
            .filter_map(|node| {
                let held = self.dump(node, partition).ok()?.keys.len();
                let what = format!("node {node} holds {held} keys that are not its own");
                let checker = "converge";
                (held > 0).then_some(Violation { checker, key: partition.0, event: None, what })
            })
            .collect()
    }

    /// A shard's view of the members, by node; empty in a cluster of one.
    ///
    /// # Panics
    /// When the shard is not running.
    #[must_use]
    pub fn members(&self, node: u32, shard: u32) -> Vec<MemberView> {
        self.numbers(node, shard).members
    }

    /// Shards of running nodes that consider any member not alive.
    #[must_use]
    pub fn doubts(&self) -> Vec<Violation> {
        let nodes = self.member_numbers().into_iter().filter(|node| self.is_up(*node));
        let places =
            nodes.flat_map(|node| (0..self.shard_count(node)).map(move |shard| (node, shard)));
        places
            .flat_map(|(node, shard)| {
                let members = self.members(node, shard);
                let doubted = members.into_iter().filter(|view| view.status != Status::Alive);
                doubted.map(move |view| Violation {
                    checker: "gossip",
                    key: view.node.0,
                    event: None,
                    what: format!("to shard {shard} of node {node}: {view:?}"),
                })
            })
            .collect()
    }

    /// The running members that have lost their disks and not yet caught up in every partition.
    #[must_use]
    pub fn incomplete_nodes(&self) -> Vec<u32> {
        let is_incomplete =
            |node: &u32| self.nodes[*node as usize].hosts.iter().any(host::Host::is_incomplete);
        self.member_numbers().into_iter().filter(is_incomplete).collect()
    }

    /// The namespaces as stored on each running node.
    #[must_use]
    pub fn schemas(&self) -> Vec<Rc<Schema>> {
        self.nodes.iter().filter_map(|node| node.hosts[0].schema()).collect()
    }

    /// Whether a node has voted for a change of the schema whose outcome it has not received.
    #[must_use]
    pub fn has_open_vote(&self) -> bool {
        self.nodes.iter().any(|node| node.hosts[0].has_open_vote())
    }

    /// How often the replicas of all namespaces were moved to other nodes.
    #[must_use]
    pub fn moves_of_copies(&self) -> u64 {
        self.common.generations.borrow().moves_of_copies()
    }

    /// Number of namespace changes that operators know to be made, and of those with an unknown
    /// outcome.
    #[must_use]
    pub fn changes_of_namespaces(&self) -> (u64, u64) {
        operator::counts(&self.operators)
    }

    /// Writes of the restricted user that were accepted, and those that were refused.
    #[must_use]
    pub fn restricted_writes(&self) -> (u64, u64) {
        operator::restricted_writes(&self.operators)
    }

    /// Namespace changes that were lost, made twice, or made although they were answered
    /// `NOT_STARTED`. Valid when all nodes are running and have the same schema.
    #[must_use]
    pub fn wrong_changes(&self) -> Vec<Violation> {
        let wrong = self
            .schemas()
            .first()
            .map_or_else(Vec::new, |schema| operator::check(&self.operators, schema));
        let violation = |what| Violation { checker: "namespaces", key: 0, event: None, what };
        wrong.into_iter().map(violation).collect()
    }

    /// All violations of the run so far.
    #[must_use]
    pub fn violations(&self) -> Vec<Violation> {
        let mut found = self.broken.clone();
        found.extend(self.feed_violations());
        found.extend(self.holders.violations());
        found.extend(self.common.generations.borrow().forks.iter().map(|what| Violation {
            checker: "namespaces",
            key: 0,
            event: None,
            what: what.clone(),
        }));
        found.extend(self.history_log.wrong.iter().map(|what| Violation {
            checker: "bytes",
            key: 0,
            event: None,
            what: what.clone(),
        }));
        for (namespace, history) in self.histories() {
            found.extend(checker::check(history).into_iter().map(|it| Violation {
                what: format!("namespace {}: {}", namespace.0, it.what),
                ..it
            }));
        }
        found
    }

    /// Counts the reads of an audit that began at this time.
    pub(super) fn count_repeated_reads(&mut self, began: Instant) {
        for (_, history) in self.history_log.histories() {
            let mut repeating = BTreeSet::new();
            for event in history.events.iter().filter(|it| it.invoked > began.0) {
                match event.reading() {
                    Some(_) => self.audits.repeated_reads.count(repeating.remove(&event.client)),
                    None => _ = repeating.insert(event.client),
                }
            }
        }
    }

    /// The results of the run so far that passed without being proved correct.
    #[must_use]
    pub fn tally(&self) -> Tally {
        let keys = self.histories().map(|(_, history)| Tally::of(history));
        let schemas = self.common.generations.borrow();
        let reverted_schemas =
            Share { unproved: schemas.reverted.len() as u64, total: schemas.count() as u64 };
        keys.chain([Tally { reverted_schemas, ..self.audits }]).sum()
    }

    /// The namespace and key that a violation is about.
    #[must_use]
    pub fn subject(&self, violation: &Violation) -> Option<(NamespaceId, u32)> {
        let keys = self
            .mix
            .targets
            .iter()
            .flat_map(|target| (0..target.keys).map(move |key| (target.namespace, key)));
        let mut keys = keys.filter(|(namespace, key)| {
            let prefix = match violation.event {
                // Checkers of a history name its key by number.
                Some(_) if *key != violation.key => return false,
                Some(_) => format!("namespace {}:", namespace.0),
                // Comparisons of replicas name the key as the store does.
                None => {
                    let name = String::from_utf8_lossy(&history_log::key_name(*namespace, *key))
                        .into_owned();
                    format!("namespace {} key {name:?}", namespace.0)
                }
            };
            violation.what.starts_with(&prefix)
        });
        keys.next()
    }
}
