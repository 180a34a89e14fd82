//! Tests of [`assess`] for each kind of failure and of namespace.

use annulus_cluster::rebalance::{ClusterMap, PartitionPlacement, Stage};
use annulus_cluster::{NodeInfo, Weight};

use super::HealthState::{Degraded, Healthy, Unavailable};
use super::*;
use crate::lifecycle::{ClusterObservation, Observation, Phase, Readiness, Unready, Waits};
use crate::metadata::compression::Compression;
use crate::metadata::namespaces::{Availability, Level, Mode, Settings};

/// A cluster with 64 partitions per placement group. Node IDs begin at 1.
struct Cluster {
    schema: Schema,
    nodes: Vec<NodeCondition>,
}

impl Cluster {
    fn new(count: u32) -> Cluster {
        Cluster::in_data_centres(count, count)
    }

    fn in_data_centres(count: u32, nodes_per_dc: u32) -> Cluster {
        let info = |id: u32| NodeInfo {
            id: NodeId(id),
            peer: format!("h{id}:1"),
            client: String::new(),
            dc: format!("dc{}", (id - 1) / nodes_per_dc + 1),
            rack: "rack".into(),
            weight: Weight::ONE,
        };
        let map = ClusterMap::found(7, 7, 9, (1..=count).map(info).collect());
        let (reach, faults) = (Reach::Reachable, Faults::default());
        let condition = |id| NodeCondition { node: NodeId(id), reach, is_drained: false, faults };
        let nodes = (1..=count).map(condition).collect();
        Cluster { schema: Schema::new(Compression::Lz4).founded(map), nodes }
    }

    fn with(mut self, name: &str, settings: Settings) -> Cluster {
        self.schema.create(name, &settings, Compression::Lz4).unwrap();
        self
    }

    fn down(mut self, nodes: &[usize]) -> Cluster {
        nodes.iter().for_each(|node| self.nodes[node - 1].reach = Reach::Unreachable);
        self
    }

    fn drained(mut self, node: usize) -> Cluster {
        self.nodes[node - 1].is_drained = true;
        self
    }

    fn faulty(mut self, node: usize, fault: Fault) -> Cluster {
        self.nodes[node - 1].faults = self.nodes[node - 1].faults.with(fault, true);
        self
    }

    fn topology(&self) -> Topology {
        Topology::of_map(NodeId(1), self.schema.map().unwrap(), self.schema.placement_groups())
            .unwrap()
    }

    /// As node 1 sees it.
    fn assess(&self) -> Assessment {
        assess(&self.topology(), &self.schema, &self.nodes)
    }

    fn state_of(&self, name: &str) -> HealthState {
        let namespaces = self.assess().health.namespaces;
        namespaces.iter().find(|it| it.name == name).map_or(Healthy, |it| it.state)
    }

    fn unstoppable(&self) -> Vec<u32> {
        self.assess().stop_blockers.keys().map(|node| node.0).collect()
    }
}

fn levels(w: Level, r: Level) -> Settings {
    let availability = Some(Availability::Cp);
    Settings { w: Some(w), r: Some(r), availability, ..Settings::sloppy() }
}

fn linearizable() -> Settings {
    Settings { mode: Some(Mode::Linearizable), ..Settings::default() }
}

#[test]
fn three_nodes_degrade_with_one_loss_and_are_unavailable_with_two() {
    let healthy = Cluster::new(3).assess();
    assert_eq!(healthy.health.to_string(), "cluster health: healthy");
    assert!(healthy.can_serve && healthy.stop_blockers.is_empty());

    let degraded = Cluster::new(3).down(&[3]).assess();
    assert_eq!((degraded.health.state, degraded.can_serve), (Degraded, true));
    assert_eq!(degraded.health.reasons[0], "node 3 is down or unreachable");

    let lost = Cluster::new(3).down(&[2, 3]).assess();
    assert!(!lost.can_serve && !lost.health.metadata_quorum);
    assert_eq!(
        lost.health.to_string(),
        "cluster health: unavailable\n  nodes 2, 3 are down or unreachable\n  \
         namespace `default`: no quorum to read or write any key\n  \
         no metadata quorum (1 of the nodes 1, 2, 3 can vote, 2 required): nodes, namespaces and users \
         cannot be changed"
    );
}

#[test]
fn namespace_state_follows_its_replication_and_levels() {
    let cluster = Cluster::new(3)
        .with("one", Settings { n: Some(1), ..Settings::sloppy() })
        .with("all", levels(Level::All, Level::Count(1)))
        .with("cache", levels(Level::Count(1), Level::Count(1)))
        .down(&[3]);
    let states = ["default", "one", "all", "cache"].map(|name| cluster.state_of(name));
    assert_eq!(states, [Degraded, Unavailable, Unavailable, Degraded]);
    let found = cluster.assess();
    assert!(found.health.state == Unavailable && found.health.metadata_quorum && found.can_serve);
    let all = found.health.namespaces.iter().find(|it| it.name == "all").unwrap();
    assert_eq!((all.partitions_unreadable, all.partitions_unwritable), (0, 64));
    assert!(cluster.down(&[2]).assess().can_serve, "`cache` needs one replica");
}

#[test]
fn fallback_replicas_keep_only_ap_namespaces_available() {
    let cluster = Cluster::new(5)
        .with("strict", levels(Level::Quorum, Level::Quorum))
        .with("seats", linearizable())
        .down(&[4, 5]);
    let states = ["default", "strict", "seats"].map(|name| cluster.state_of(name));
    assert_eq!(states, [Degraded, Unavailable, Unavailable]);
}

#[test]
fn full_disk_costs_writes_and_a_breakdown_also_reads() {
    for (fault, unreadable) in [
        (Fault::DiskStalled, 64),
        (Fault::DiskFailed, 64),
        (Fault::DiskFull, 0),
        (Fault::ShardStalled, 64),
    ] {
        let cluster = Cluster::new(3).faulty(2, fault);
        assert_eq!(cluster.assess().health.state, Degraded, "{fault:?}");
        for cluster in [cluster.down(&[3]), Cluster::new(1).faulty(1, fault)] {
            let found = cluster.assess();
            assert_eq!(found.health.state, Unavailable, "{fault:?}");
            assert_eq!(found.can_serve, fault == Fault::DiskFull, "{fault:?}");
            let namespace = &found.health.namespaces[0];
            let counts = (namespace.partitions_unreadable, namespace.partitions_unwritable);
            assert_eq!(counts, (unreadable, 64), "{fault:?}");
        }
    }
    let full = Cluster::new(3).with("seats", linearizable()).faulty(2, Fault::DiskFull);
    assert_eq!(["default", "seats"].map(|name| full.state_of(name)), [Degraded; 2]);
    let full = Cluster::new(5).faulty(4, Fault::DiskFull).faulty(5, Fault::DiskFull);
    assert_eq!(full.state_of("default"), Degraded, "fallback replicas replace full ones");
}

#[test]
fn cluster_that_has_shrunk_below_n_is_degraded() {
    let shrunk = |count| {
        let mut cluster =
            Cluster::new(count).with("one", Settings { n: Some(1), ..Settings::sloppy() });
        assert_eq!(cluster.assess().health.state, Healthy);
        cluster
            .schema
            .set_map(ClusterMap { removed_at: 1, ..cluster.schema.map().unwrap().clone() });
        cluster
    };
    let found = shrunk(1).assess();
    assert_eq!(
        found.health.to_string(),
        "cluster health: degraded\n  namespace `default`: 2 replicas missing, so quorums are smaller; add nodes, or \
         lower n with `annulus ns set`"
    );
    assert!(found.can_serve && found.health.are_all_nodes_working());
    assert_eq!(shrunk(2).assess().health.namespaces[0].replicas_missing, 1);
    assert!(!shrunk(2).down(&[2]).assess().health.are_all_nodes_working());
    assert_eq!(shrunk(3).assess().health.state, Healthy);
}

#[test]
fn emptied_node_has_no_vote() {
    let cluster = Cluster::new(3).with("seats", linearizable());
    let cluster = cluster.faulty(2, Fault::Incomplete).faulty(2, Fault::NoMetadata);
    assert_eq!(cluster.assess().health.reasons[0], "node 2 has incomplete replicas");
    assert_eq!(cluster.unstoppable(), [1, 3]);
    let cluster = cluster.down(&[3]);
    assert_eq!(["default", "seats"].map(|name| cluster.state_of(name)), [Unavailable; 2]);
    let found = cluster.assess();
    assert!(!found.health.metadata_quorum && !found.can_serve);
    assert!(found.health.to_string().contains("`default`: no quorum to read any key"), "{found:?}");
}

#[test]
fn failed_disk_cannot_stand_in_for_an_incomplete_replica() {
    let cluster = Cluster::new(3).faulty(1, Fault::Incomplete).faulty(2, Fault::DiskFailed);
    let health = cluster.assess().health;
    assert!(health.to_string().contains("`default`: no quorum to read any key"), "{health}");
}

#[test]
fn node_that_refuses_data_requests_is_unavailable() {
    let found = Cluster::new(1).faulty(1, Fault::Conflict).assess();
    assert!(found.health.state == Unavailable && !found.can_serve, "{found:?}");
    let found = Cluster::new(1).faulty(1, Fault::AwaitingNodes).assess();
    assert!(found.can_serve && found.health.to_string().contains("no quorum to scan"), "{found:?}");
}

#[test]
fn scans_do_not_count_fallback_replicas() {
    let health = Cluster::new(5).down(&[4, 5]).assess().health;
    assert!(health.namespaces[0].partitions_unscannable > 0, "{health}");
    assert!(health.to_string().contains("no quorum to scan or export"), "{health}");
    assert!(!health.to_string().contains("fewer working replicas"), "{health}");
}

#[test]
fn node_that_a_partition_moves_to_or_from_is_no_fallback_for_writes() {
    let with_n = |n| Settings { n: Some(n), ..Settings::default() };
    for (from, to, stage) in [(3, 2, Stage::Both), (2, 3, Stage::Prepared)] {
        let mut cluster = Cluster::new(3).down(&[3]);
        let mut place_all = |n, place: &dyn Fn(u8) -> PartitionPlacement| {
            cluster.schema.set("default", &with_n(n)).unwrap();
            let mut map = cluster.schema.map().unwrap().clone();
            let place = place(map.last());
            map.places.fill(place);
            cluster.schema.set_map(map);
        };
        place_all(from, &PartitionPlacement::settled);
        place_all(to, &|last| PartitionPlacement { at: last - 1, to: last, stage });
        let namespace = cluster.assess().health.namespaces.remove(0);
        assert!(namespace.partitions_unwritable > 0, "{from} to {to}: {namespace:?}");
        assert_eq!(namespace.partitions_unreadable, 0);
    }
}

#[test]
fn local_quorums_survive_the_loss_of_another_data_centre() {
    let cluster = || {
        let dc = Some([("dc1".to_owned(), 3), ("dc2".to_owned(), 3)].into());
        Cluster::in_data_centres(6, 3)
            .with("local", Settings { dc: dc.clone(), ..levels(Level::Local, Level::Local) })
            .with("each", Settings { dc, ..levels(Level::Each, Level::Local) })
    };
    let lost = cluster().down(&[4, 5, 6]);
    assert_eq!(["local", "each"].map(|name| lost.state_of(name)), [Degraded, Unavailable]);
    assert!(lost.assess().can_serve);
    // The clients of node 6 have no local quorum.
    assert_eq!(cluster().down(&[4, 5]).state_of("local"), Unavailable);
}

#[test]
fn stop_is_unsafe_exactly_if_it_would_cost_a_quorum() {
    assert_eq!(Cluster::new(1).unstoppable(), [1]);
    assert_eq!(Cluster::new(2).unstoppable(), [1, 2]);
    assert_eq!(Cluster::new(3).down(&[3]).unstoppable(), [1, 2]);
    assert_eq!(Cluster::new(3).down(&[2, 3]).unstoppable(), [1]);
    assert_eq!(Cluster::new(5).down(&[5]).unstoppable(), [1, 2, 3, 4], "fallbacks do not count");
    assert_eq!(Cluster::new(3).faulty(3, Fault::DiskStalled).unstoppable(), [1, 2]);
    assert!(Cluster::new(3).faulty(3, Fault::DiskLow).unstoppable().is_empty());
    let single = Cluster::new(3).with("one", Settings { n: Some(1), ..Settings::sloppy() });
    assert_eq!(
        single.assess().stop_blockers[&NodeId(2)],
        "namespace `one` requires 1 of 1 replicas"
    );

    let announced = Cluster::new(3).drained(2);
    assert_eq!((announced.assess().health.state, announced.unstoppable()), (Healthy, vec![1, 3]));
    assert_eq!(
        announced.assess().stop_blockers[&NodeId(3)],
        "the cluster metadata requires 2 of 3 nodes, and node 2 is drained"
    );
    assert_eq!(announced.down(&[2]).assess().health.reasons[0], "node 2 is drained");
    assert_eq!(Cluster::new(3).drained(2).drained(3).unstoppable(), [1, 2, 3]);
}

#[test]
fn reasons_stay_short_with_a_thousand_nodes_and_namespaces() {
    let mut cluster = Cluster::new(1000).down(&(2..=1000).collect::<Vec<_>>());
    for number in 0..1000 {
        cluster = cluster.with(&format!("n{number}"), Settings::default());
    }
    let health = cluster.assess().health;
    assert_eq!((health.state, health.namespaces.len()), (Unavailable, 1001));
    assert!(health.reasons[0].ends_with("9 and 991 more are down or unreachable"), "{health}");
    assert!(health.to_string().len() < 500, "{health}");
}

#[test]
fn failed_drive_counts_only_for_the_partitions_of_its_shards() {
    let with_failed_shards = |failed: &[usize]| {
        let mut cluster = Cluster::new(3);
        for (node, shard) in cluster.nodes.iter_mut().zip(failed) {
            let mut shards = [Faults::default(); 4];
            shards[*shard] = Faults::default().with(Fault::DiskFailed, true);
            node.faults = shards[*shard].confined_to(&shards);
        }
        cluster
    };
    assert_eq!(with_failed_shards(&[1]).unstoppable(), [2, 3]);
    let different = with_failed_shards(&[1, 2]);
    assert_eq!(
        (different.assess().health.state, different.unstoppable()),
        (Degraded, vec![1, 2, 3])
    );
    let Assessment { health, can_serve, .. } = with_failed_shards(&[1]).down(&[3]).assess();
    assert!(can_serve && health.metadata_quorum);
    assert_eq!(health.namespaces[0].partitions_unwritable, 16);
    assert!(!with_failed_shards(&[0, 0]).assess().health.metadata_quorum);
}

#[test]
fn damaged_replica_does_not_complete_a_read_quorum() {
    let damaged = || Cluster::new(3).faulty(2, Fault::Damaged);
    assert_eq!(damaged().state_of("default"), Degraded);
    let found = damaged().down(&[3]).assess();
    assert!(found.health.state == Unavailable && found.can_serve, "{found:?}");
    assert!(found.health.to_string().contains("damaged ranges can fail"), "{found:?}");
}

#[test]
fn writes_need_a_node_with_a_correct_clock() {
    let cluster = Cluster::new(2).faulty(1, Fault::ClockWrong);
    assert_eq!(cluster.state_of("default"), Degraded);
    assert_eq!(cluster.faulty(2, Fault::ClockWrong).state_of("default"), Unavailable);
}

#[test]
fn moves_wait_for_broken_replicas_unless_those_are_removed() {
    let blockers = |mut cluster: Cluster, change: fn(&mut ClusterMap)| {
        let mut map = cluster.schema.map().unwrap().clone();
        change(&mut map);
        cluster.schema.set_map(map);
        Vec::from_iter(
            moves::blockers(&cluster.topology(), &cluster.schema, &cluster.nodes)
                .iter()
                .map(|it| it.0),
        )
    };
    let leave = |map: &mut ClusterMap| map.leave(NodeId(4), 3).unwrap();
    assert_eq!(blockers(Cluster::new(4).down(&[2]).faulty(4, Fault::DiskFailed), leave), [2, 4]);
    assert_eq!(
        blockers(Cluster::new(4).faulty(3, Fault::DiskFull).faulty(4, Fault::DiskFull), leave),
        [3]
    );
    assert!(blockers(Cluster::new(4).down(&[4]), |_| {}).is_empty());
    assert!(
        blockers(Cluster::new(4).down(&[4]), |map| map.replace(NodeId(4), 3).unwrap()).is_empty()
    );
}

#[test]
fn readiness_waits_only_for_damage_from_the_start_that_others_can_repair() {
    let obstacle = |readiness: &Readiness, cluster: Cluster| {
        let (topology, assessment, Cluster { schema, nodes }) =
            (&cluster.topology(), &cluster.assess(), &cluster);
        let node = Observation {
            phase: Phase::Serving,
            shards: Vec::new(),
            drives: Vec::new(),
            metadata_faults: nodes[0].faults,
            clock_off_us: 0,
            has_other_members: true,
        };
        let waits = Waits { serving: std::time::Duration::from_secs(100), ..Waits::default() };
        readiness.obstacle(
            &node,
            Some(ClusterObservation { topology, schema, nodes, assessment }),
            waits,
        )
    };
    let damaged = || Cluster::new(3).faulty(1, Fault::Damaged);
    for later in [Cluster::new(3), damaged().down(&[2]), damaged().faulty(2, Fault::Damaged)] {
        let readiness = Readiness::default();
        assert_eq!(obstacle(&readiness, damaged()), Some(Unready::Rebuilding));
        assert_eq!(obstacle(&readiness, later), None);
        assert_eq!(obstacle(&readiness, damaged()), None);
    }
}
