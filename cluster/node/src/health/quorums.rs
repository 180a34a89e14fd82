//! Counts the working replicas of each partition and of the metadata, and compares them with the consistency levels.
//!
//! It follows the coordinator's rules: `annulus_cluster::coordinator` for `lww` and `siblings` namespaces, and a
//! majority of [`Topology::voters`] for linearizable ones. A fault counts for all partitions of its node, except for the
//! slices on its other drives (`faults.rs`).
//!
//! As in the coordinator, an incomplete replica accepts writes but counts for no read, and scans use no fallback replicas.
//!
//! Invariant: fallback replicas never make a stop safe, because a read that uses them can miss an acknowledged write.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use annulus_cluster::rebalance::{ClusterMap, MemberState, Stage};
use annulus_cluster::{NodeId, Topology};
use annulus_engine::model::{PartitionId, PlacementGroup};

use crate::health::abilities::{
    self, Abilities, HAS_SPACE, INTACT, PRESENT, READS, RELIABLE, SCANS, STAMPS, UNIMPAIRED,
    VOTES_ON_KEYS, VOTES_ON_METADATA, WORKS, WRITES, only_if,
};
use crate::health::faults::SLICES;
use crate::health::{Fault, Impairment, Member, describe_all, list};
use crate::metadata::namespaces::{Availability, Level, Mode, Namespace, Schema};

/// What the partitions of a namespace can do.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outcome {
    pub(super) partitions: u32,
    pub(super) unreadable: u32,
    pub(super) unwritable: u32,
    pub(super) unscannable: u32,
    /// Partitions that the observing node cannot read or cannot delete from.
    pub(super) unserved_here: u32,
    /// Whether some read quorum needs a replica with damaged data. Nodes do not report which ranges are damaged.
    pub(super) needs_damaged: bool,
    /// Whether some replica is impaired.
    pub(super) is_impaired: bool,
    /// The fewest replicas that the topology gives a partition.
    pub(super) replicas_min: u8,
}

/// A quorum that a node's stop would break.
#[derive(Debug)]
pub(super) struct Blocker<'a> {
    /// `None` for the metadata.
    namespace: Option<&'a str>,
    needed: u8,
    replicas: u8,
    /// The other replicas that cannot be relied on.
    unreliable: Vec<(NodeId, Impairment)>,
}

/// A group of metadata nodes without a majority.
#[derive(Debug)]
pub(super) struct MetadataShortage {
    nodes: Vec<NodeId>,
    needed: u8,
    voting: u8,
}

/// One evaluation of a cluster.
pub(super) struct Quorums<'a> {
    topology: &'a Topology,
    members: &'a [Member],
    /// In the order of `members`.
    nodes: Vec<Replica>,
    /// The data centres with a running node, where clients can send requests.
    live_dcs: Vec<usize>,
    own_dc: usize,
    /// By index into `members`; the first one that was found.
    blockers: BTreeMap<usize, Blocker<'a>>,
}

#[derive(Clone, Copy, Debug)]
struct Replica {
    /// Index into the members.
    at: usize,
    dc: usize,
    abilities: Abilities,
}

/// The settings that decide whether a namespace is available.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Rules {
    group: PlacementGroup,
    read: Level,
    write: Level,
    is_linearizable: bool,
    uses_fallbacks: bool,
}

/// What one kind of request needs of a set of replicas.
struct Need {
    level: Level,
    abilities: Abilities,
    /// The nodes with these abilities in each data centre; empty if fallback replicas do not count.
    capable_by_dc: Vec<usize>,
}

impl<'a> Quorums<'a> {
    /// `members` are those of the topology, in its order.
    pub(super) fn new(topology: &'a Topology, members: &'a [Member]) -> Quorums<'a> {
        assert_eq!(members.len(), topology.nodes().len(), "one member for each node");
        let mut dcs: BTreeMap<&str, usize> = BTreeMap::new();
        let mut nodes = Vec::with_capacity(members.len());
        for (at, (info, member)) in topology.nodes().iter().zip(members).enumerate() {
            let next = dcs.len();
            let dc = *dcs.entry(&info.dc).or_insert(next);
            nodes.push(Replica { at, dc, abilities: abilities_of(member) });
        }
        let live: BTreeSet<usize> =
            nodes.iter().filter(|it| it.can(PRESENT)).map(|it| it.dc).collect();
        let own_dc = topology.node(topology.own()).map_or(0, |own| dcs[own.dc.as_str()]);
        let (live_dcs, blockers) = (live.into_iter().collect(), BTreeMap::new());
        Quorums { topology, members, nodes, live_dcs, own_dc, blockers }
    }

    pub(super) fn check_metadata(&mut self, schema: &Schema) -> Option<MetadataShortage> {
        let (mut set, mut shortage) = (Vec::new(), None);
        for nodes in schema.map().map(ClusterMap::voters).unwrap_or_default() {
            self.fill(&mut set, &nodes);
            self.apply_slice(&mut set, 0);
            self.note_blockers(None, &set, Level::Quorum, RELIABLE | VOTES_ON_METADATA);
            let needed = Level::Quorum.of(count(&set, None, 0));
            let voting = count(&set, None, VOTES_ON_METADATA);
            if voting < needed {
                shortage = Some(MetadataShortage { nodes, needed, voting });
            }
        }
        shortage
    }

    /// The outcome for each namespace. Namespaces with equal rules are evaluated once.
    pub(super) fn check_namespaces(&mut self, schema: &'a Schema) -> Vec<(&'a str, Outcome)> {
        let mut known: Vec<(Rules, Outcome)> = Vec::new();
        let check = |namespace: &'a Namespace| {
            let (name, rules) = (namespace.name.as_str(), Rules::of(namespace));
            let found = known.iter().find(|(other, _)| *other == rules).map(|(_, it)| *it);
            let outcome = found.unwrap_or_else(|| {
                let outcome = self.check_partitions(schema.map(), name, rules);
                known.push((rules, outcome));
                outcome
            });
            (name, outcome)
        };
        schema.iter().map(check).collect()
    }

    pub(super) fn into_blockers(self) -> impl Iterator<Item = (NodeId, Blocker<'a>)> {
        let members = self.members;
        self.blockers.into_iter().map(move |(at, blocker)| (members[at].condition.node, blocker))
    }

    fn check_partitions(
        &mut self,
        map: Option<&ClusterMap>,
        name: &'a str,
        rules: Rules,
    ) -> Outcome {
        let votes = if rules.is_linearizable { VOTES_ON_KEYS } else { 0 };
        let read = self.need(rules.read, READS | votes, rules);
        let intact_read = self.need(rules.read, READS | INTACT | votes, rules);
        let write = self.need(rules.write, WRITES | HAS_SPACE | votes, rules);
        let delete = self.need(rules.write, WRITES | votes, rules);
        let strict = Rules { uses_fallbacks: false, ..rules };
        let scan = self.need(rules.read, READS | SCANS | INTACT | votes, strict);
        let (mut outcome, mut sets) =
            (Outcome { replicas_min: u8::MAX, ..Outcome::default() }, [Vec::new(), Vec::new()]);
        let members = map.into_iter().flat_map(|map| &map.members);
        let leaving: Vec<NodeId> =
            members.filter(|it| it.state == MemberState::Leaving).map(|it| it.info.id).collect();
        let mut barred = Vec::new();
        for partition in self.topology.partitioning().partitions_of(rules.group) {
            self.fill(&mut barred, &self.nodes_without_hints(map, partition, &leaving));
            let written = self.fill_sets(&mut sets, partition, rules);
            let slice = self.topology.partitioning().shard_of(partition, SLICES);
            sets[..written].iter_mut().for_each(|set| self.apply_slice(set, slice));
            let written = &sets[..written];
            // While a partition moves, only linearizable reads involve both sets.
            let read_from = if rules.is_linearizable { written } else { &written[..1] };
            let is_readable = read.is_met(read_from, &[], &self.live_dcs);
            // Only a replica proposes a linearizable write, whereas any node can coordinate another one.
            let others = self.nodes.iter().filter(|_| !rules.is_linearizable);
            let is_writable = write.is_met(written, &barred, &self.live_dcs)
                && written[0].iter().chain(others).any(|it| it.can(WRITES | STAMPS));
            // While disks are full, reads still succeed, and deletes free space.
            let here = [self.own_dc];
            let is_served_here = (is_readable && is_writable)
                || (read.is_met(read_from, &[], &here) && delete.is_met(written, &barred, &here));
            outcome.replicas_min = outcome.replicas_min.min(count(&written[0], None, 0));
            outcome.partitions += 1;
            outcome.unreadable += u32::from(!is_readable);
            outcome.unwritable += u32::from(!is_writable);
            outcome.unscannable += u32::from(!scan.is_met(read_from, &[], &self.live_dcs));
            outcome.unserved_here += u32::from(!is_served_here);
            outcome.needs_damaged |= !intact_read.is_met(read_from, &[], &self.live_dcs);
            outcome.is_impaired |= written.iter().flatten().any(|it| !it.can(UNIMPAIRED));
            for set in written {
                self.note_blockers(Some(name), set, rules.write, RELIABLE);
            }
            if rules.read != rules.write {
                self.note_blockers(Some(name), &written[0], rules.read, RELIABLE);
            }
        }
        outcome
    }

    /// The nodes that are not read for the partition and keep no hints of it: those that leave the cluster, and those
    /// that it moves to or from.
    fn nodes_without_hints(
        &self,
        map: Option<&ClusterMap>,
        partition: PartitionId,
        leaving: &[NodeId],
    ) -> Vec<NodeId> {
        let moving = match map.map(|map| map.placement(partition)) {
            Some(it) if it.stage == Stage::Prepared => self.topology.replicas_on(partition, it.to),
            _ => self.topology.other_replicas(partition).unwrap_or_default(),
        };
        let nodes = moving.iter().chain(leaving.iter().filter(|it| !moving.contains(it)));
        nodes.filter(|it| !self.topology.replicas(partition).contains(it)).copied().collect()
    }

    fn need(&self, level: Level, abilities: Abilities, rules: Rules) -> Need {
        let mut capable_by_dc = Vec::new();
        for node in self.nodes.iter().filter(|_| rules.uses_fallbacks) {
            capable_by_dc.resize(capable_by_dc.len().max(node.dc + 1), 0);
            capable_by_dc[node.dc] += usize::from(node.can(abilities));
        }
        Need { level, abilities, capable_by_dc }
    }

    /// Stores the sets of replicas that a write of the partition must reach. Returns their number, 1 or 2.
    fn fill_sets(
        &self,
        sets: &mut [Vec<Replica>; 2],
        partition: PartitionId,
        rules: Rules,
    ) -> usize {
        let others = self.topology.other_replicas(partition);
        if others.is_some() && rules.is_linearizable {
            let voters = self.topology.voters(partition);
            sets.iter_mut().zip(&voters).for_each(|(set, nodes)| self.fill(set, nodes));
            return voters.len();
        }
        self.fill(&mut sets[0], self.topology.replicas(partition));
        others.inspect(|others| self.fill(&mut sets[1], others)).map_or(1, |_| 2)
    }

    /// A node that is no longer a member counts as absent.
    fn fill(&self, set: &mut Vec<Replica>, nodes: &[NodeId]) {
        let replica = |node: &NodeId| {
            let at = self.topology.nodes().binary_search_by_key(node, |info| info.id);
            at.map_or(Replica { at: usize::MAX, dc: 0, abilities: 0 }, |at| self.nodes[at])
        };
        set.clear();
        set.extend(nodes.iter().map(replica));
    }

    /// Restores the abilities of replicas whose faults are on other drives than this slice.
    fn apply_slice(&self, set: &mut [Replica], slice: u32) {
        for replica in set {
            if let Some(mut member) = self.members.get(replica.at).copied()
                && let Some(faults) = member.condition.faults.of_intact_slice(slice)
            {
                // A failed drive explains the damage that its node reports.
                let intact = only_if(member.condition.faults.contains(Fault::DiskFailed), INTACT);
                member.condition.faults = faults;
                replica.abilities = abilities_of(&member) | intact;
            }
        }
    }

    /// Records the replicas without which too few of the set have these abilities.
    fn note_blockers(
        &mut self,
        namespace: Option<&'a str>,
        set: &[Replica],
        level: Level,
        abilities: Abilities,
    ) {
        for dc in scopes(level, set, &self.live_dcs) {
            let (replicas, reliable) = (count(set, dc, 0), count(set, dc, abilities));
            let needed = level.of(replicas).min(replicas);
            if reliable > needed {
                continue;
            }
            let in_scope = || set.iter().filter(|it| it.is_in(dc));
            for stopped in in_scope().filter(|it| it.can(WORKS)) {
                if reliable - u8::from(stopped.can(abilities)) >= needed {
                    continue;
                }
                let members = self.members;
                self.blockers.entry(stopped.at).or_insert_with(|| {
                    let others = in_scope().filter(|it| it.at != stopped.at && !it.can(abilities));
                    let unreliable = others.filter_map(|it| members.get(it.at)).map(|it| {
                        let reason = it.unreliability();
                        (it.condition.node, reason.unwrap_or(Impairment::Fault(Fault::NoMetadata)))
                    });
                    Blocker { namespace, needed, replicas, unreliable: unreliable.collect() }
                });
            }
        }
    }
}

impl Outcome {
    /// Whether a replica is impaired, or a quorum is lacking.
    pub(super) fn is_affected(&self) -> bool {
        self.is_impaired || self.unreadable > 0 || self.unwritable > 0
    }
}

impl Rules {
    fn of(namespace: &Namespace) -> Rules {
        let is_linearizable = namespace.mode == Mode::Linearizable;
        let level = |level| if is_linearizable { Level::Quorum } else { level };
        Rules {
            group: namespace.id.placement_group(),
            read: level(namespace.r),
            write: level(namespace.w),
            is_linearizable,
            uses_fallbacks: !is_linearizable && namespace.availability == Availability::Ap,
        }
    }
}

impl Replica {
    fn can(self, abilities: Abilities) -> bool {
        self.abilities & abilities == abilities
    }

    fn is_in(self, dc: Option<usize>) -> bool {
        dc.is_none_or(|dc| dc == self.dc)
    }
}

impl Need {
    /// Whether requests to nodes in each of these data centres succeed in each of the sets. The `barred` nodes are not
    /// in the first set, but cannot be fallback replicas.
    fn is_met(&self, sets: &[Vec<Replica>], barred: &[Replica], dcs: &[usize]) -> bool {
        let spare = |dc: Option<usize>| {
            let capable_nodes = match dc {
                Some(dc) => self.capable_by_dc.get(dc).copied().unwrap_or(0),
                None => self.capable_by_dc.iter().sum(),
            };
            let taken = sets[0].iter().chain(barred);
            capable_nodes
                .saturating_sub(taken.filter(|it| it.is_in(dc) && it.can(self.abilities)).count())
        };
        sets.iter().all(|set| {
            scopes(self.level, set, dcs).all(|dc| {
                let (replicas, capable) = (count(set, dc, 0), count(set, dc, self.abilities));
                let needed = self.level.of(replicas).min(replicas);
                // A fallback replica also replaces one that refuses the write for lack of space.
                let absent =
                    usize::from(replicas - count(set, dc, PRESENT | (self.abilities & HAS_SPACE)));
                capable >= needed
                    || (capable > 0 && spare(dc).min(absent) >= usize::from(needed - capable))
            })
        })
    }
}

fn abilities_of(member: &Member) -> Abilities {
    if member.absence().is_some() {
        return 0;
    }
    abilities::with_faults(member.condition.faults)
        | PRESENT
        | only_if(member.impairments().next().is_none(), UNIMPAIRED)
        | only_if(member.unreliability().is_none(), RELIABLE)
}

/// The replicas in this data centre, or in all, that have these abilities.
fn count(set: &[Replica], dc: Option<usize>, abilities: Abilities) -> u8 {
    set.iter().map(|it| u8::from(it.is_in(dc) && it.can(abilities))).sum()
}

/// The data centres in each of which a level must be met, for requests to nodes in `dcs`. `None` is the whole set.
fn scopes(level: Level, set: &[Replica], dcs: &[usize]) -> impl Iterator<Item = Option<usize>> {
    let scope_count = match level {
        Level::Local => dcs.len(),
        Level::Each => set.len(),
        Level::Count(_) | Level::Quorum | Level::All | Level::Global => 1,
    };
    (0..scope_count).map(move |at| match level {
        Level::Local => Some(dcs[at]).filter(|dc| set.iter().any(|it| it.dc == *dc)),
        Level::Each => Some(set[at].dc),
        Level::Count(_) | Level::Quorum | Level::All | Level::Global => None,
    })
}

impl fmt::Display for Blocker<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Blocker { needed, replicas, .. } = self;
        match self.namespace {
            Some(name) => write!(f, "namespace `{name}` requires {needed} of {replicas} replicas")?,
            None => write!(f, "the cluster metadata requires {needed} of {replicas} nodes")?,
        }
        let others = describe_all(self.unreliable.iter().copied());
        others.iter().try_for_each(|sentence| write!(f, ", and {sentence}"))
    }
}

impl fmt::Display for MetadataShortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "no metadata quorum ({} of the nodes {} can vote, {} required): nodes, namespaces and users \
             cannot be changed",
            self.voting,
            list(self.nodes.iter()),
            self.needed
        )
    }
}
