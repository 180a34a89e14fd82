//! The topology without a cluster: joins, leaves and replacements, step by step, with nodes that are
//! healthy, silent or not ready.

use std::collections::{BTreeMap, BTreeSet};

use annulus_engine::model::{PartitionId, PlacementGroup};
use annulus_net::wire::codec::Reader;

use super::plan::{MoveStatus, Policy, Rules, next, next_under, next_within};
use super::window::{BYTES_PER_SHARD, Window};
use super::*;
use crate::consensus::holders;
use crate::copies::{Copies, PlacementGroups};
use crate::member::{NodeId, NodeInfo, Weight};
use crate::topology::Topology;

const CLUSTER: u128 = 7;
/// 16 partitions in each placement group.
const BITS: u32 = 7;

pub(super) fn info(id: u32) -> NodeInfo {
    NodeInfo {
        id: NodeId(id),
        peer: format!("node-{id}:1"),
        client: String::new(),
        dc: "dc".into(),
        rack: "rack".into(),
        weight: Weight::ONE,
    }
}

pub(super) fn founded(count: u32) -> ClusterMap {
    ClusterMap::found(CLUSTER, 5, BITS, (1..=count).map(info).collect())
}

pub(super) fn topology(map: &ClusterMap, own: u32) -> Topology {
    Topology::of_map(NodeId(own), map, [3]).unwrap()
}

fn all() -> impl Iterator<Item = PartitionId> {
    (0..16).map(PartitionId)
}

/// The reports of all nodes that are healthy, ready with everything.
fn well(map: &ClusterMap, silent: &[u32]) -> BTreeMap<NodeId, MoveStatus> {
    let ready = map.partitions().collect();
    let status = MoveStatus { confirmed: map.generation, ready, is_empty: true };
    let members = map.members.iter().map(|member| member.info.id);
    members.filter(|id| !silent.contains(&id.0)).map(|id| (id, status.clone())).collect()
}

/// Applies steps until there are none; `look` sees each.
pub(super) fn settle(
    map: &mut ClusterMap,
    silent: &[u32],
    look: impl FnMut(&ClusterMap, &ClusterMap),
) {
    settle_by(Rules::ALL, map, silent, look);
}

fn settle_by(
    rules: Rules,
    map: &mut ClusterMap,
    silent: &[u32],
    mut look: impl FnMut(&ClusterMap, &ClusterMap),
) {
    for _ in 0..200 {
        let move_statuses = well(map, silent);
        let Some(after) = next(map, CLUSTER, &topology(map, 1), &move_statuses, rules) else {
            return;
        };
        assert_eq!(read_back(&after), after);
        look(map, &after);
        *map = after;
    }
    panic!("it goes on for ever");
}

fn read_back(map: &ClusterMap) -> ClusterMap {
    let mut bytes = Vec::new();
    map.encode(&mut bytes);
    let mut reader = Reader::new(&bytes);
    let read = ClusterMap::decode(&mut reader).unwrap();
    assert_eq!(reader.remaining(), 0);
    for cut in 0..bytes.len() {
        assert!(ClusterMap::decode(&mut Reader::new(&bytes[..cut])).is_err());
    }
    read
}

#[test]
fn join_moves_partitions_in_small_staged_batches() {
    let mut map = founded(3);
    assert!(map.is_settled());
    let id = map.join(info(9)).unwrap();
    assert_eq!((id, map.join(NodeInfo { id: NodeId(0), ..info(9) })), (NodeId(4), Ok(NodeId(4))));
    let mut stages = [0; 4];
    settle(&mut map, &[], |before, after| {
        assert_eq!(after.generation, before.generation + 1);
        let moving = after.places.iter().filter(|place| place.stage != Stage::Settled).count();
        assert!(moving <= 4, "{moving}");
        let many = before.layouts.len() == after.layouts.len();
        for (one, other) in before.places.iter().zip(&after.places).filter(|_| many) {
            let step = (one.stage as u8, other.stage as u8);
            assert!(step.0 == step.1 || (step.0 + 1) % 4 == step.1, "{step:?}");
            stages[usize::from(step.1)] += 1;
        }
    });
    assert!(stages.iter().all(|count| *count > 0));
    assert!(map.is_settled() && map.members.iter().all(|it| it.state == MemberState::Up));
    let share = all().filter(|it| topology(&map, 1).holders(*it).contains(&NodeId(4))).count();
    assert!((10..=14).contains(&share), "{share}");
}

/// Applies one step in a cluster whose nodes have `shard_count` shards, and `data_bytes` on node 1.
fn step_within(map: &mut ClusterMap, shard_count: u32, data_bytes: u64) {
    let topology = topology(map, 1);
    let shard_counts = map.members.iter().map(|member| (member.info.id, shard_count)).collect();
    let data_bytes = BTreeMap::from([(NodeId(1), data_bytes)]);
    let window = || Window::new(&topology, shard_counts, &data_bytes, BYTES_PER_SHARD);
    *map = next_within(map, CLUSTER, &topology, &well(map, &[]), Rules::ALL, window).unwrap();
}

/// A node with 4,096 partitions, which a second one joins.
fn large_join() -> ClusterMap {
    let mut map = ClusterMap::found(CLUSTER, 5, 15, vec![info(1)]);
    map.join(info(2)).unwrap();
    map
}

/// The partitions with the lowest numbers moved first, and all of them belong to the first few shards.
#[test]
fn all_shards_receive_partitions_at_once() {
    const GIB: u64 = 1 << 30;
    // A sixteenth of the partitions, two for each shard, and as many as fit the budget.
    for (shard_count, data_bytes, each) in
        [(16, 10_000 * GIB, 16), (192, 10_000 * GIB, 2), (16, 16 * GIB, 64)]
    {
        let mut map = large_join();
        step_within(&mut map, shard_count, data_bytes);
        step_within(&mut map, shard_count, data_bytes);
        let mut by_shard = vec![0; shard_count as usize];
        for partition in map.partitions().filter(|it| map.placement(*it).stage != Stage::Settled) {
            assert_eq!(map.placement(partition).stage, Stage::Both);
            by_shard[map.partitioning().shard_of(partition, shard_count) as usize] += 1;
        }
        assert_eq!(by_shard, vec![each; shard_count as usize]);
    }
}

#[test]
fn moves_that_wait_for_a_full_disk_do_not_delay_those_that_relieve_it() {
    let mut map = ClusterMap::found(CLUSTER, 5, 10, (1..=5).map(info).collect());
    let (full, new) = (NodeId(1), map.join(info(6)).unwrap());
    let first = topology(&map, 1);
    let relieves = |partition: &PartitionId| {
        let [old, last] = [0, 1].map(|layout| first.replicas_on(*partition, layout));
        old.iter().filter(|it| !last.contains(it)).eq([&full])
            && last.iter().filter(|it| !old.contains(it)).eq([&new])
    };
    let relieving: BTreeSet<PartitionId> = map.partitions().filter(relieves).collect();
    assert!(relieving.len() > 8, "more than one window");
    let policy = Policy { full_nodes: &[full], ..Policy::default() };
    loop {
        let (mut statuses, topology) = (well(&map, &[]), topology(&map, 1));
        statuses.values_mut().for_each(|status| status.ready.clone_from(&relieving));
        match next_under(&map, CLUSTER, &topology, &statuses, Rules::ALL, policy, Window::default) {
            Some(after) => map = after,
            None => break,
        }
    }
    assert!(relieving.iter().all(|it| map.placement(*it).at == map.last()));
}

#[test]
fn small_partitions_all_move_together() {
    let mut map = large_join();
    for stage in [Stage::Prepared, Stage::Both, Stage::New, Stage::Settled] {
        step_within(&mut map, 1, 1 << 20);
        assert!(map.partitions().all(|partition| map.placement(partition).stage == stage));
    }
    assert_eq!(map.partitions_left(), 0);
}

#[test]
fn leaving_node_is_drained_and_its_id_is_not_reused() {
    let mut map = founded(4);
    map.leave(NodeId(2), 3).unwrap();
    let mut last = Vec::new();
    settle(&mut map, &[], |before, after| {
        if after.member(NodeId(2)).is_none() && before.member(NodeId(2)).is_some() {
            assert!(all().all(|it| !topology(before, 1).holders(it).contains(&NodeId(2))));
            assert!(!before.holders.contains(&NodeId(2)) && !before.former.contains(&NodeId(2)));
            assert_eq!(after.removed_at, after.generation);
        }
        last.clone_from(&after.holders);
    });
    assert!(map.is_settled() && map.is_removed(NodeId(2)) && !map.is_removed(NodeId(5)));
    assert_eq!(last, [NodeId(1), NodeId(3), NodeId(4)]);
    assert_eq!(map.join(NodeInfo { id: NodeId(0), ..info(2) }), Ok(NodeId(5)));
}

/// Whether the remaining members can change the topology without this one.
fn can_change_without(map: &ClusterMap, gone: NodeId) -> bool {
    let is_left = |group: &Vec<NodeId>| {
        let left = group.iter().filter(|node| **node != gone).count();
        left >= crate::consensus::majority(group.len())
    };
    map.voters().iter().all(is_left)
}

fn can_lose_any(map: &ClusterMap) -> bool {
    map.members.iter().all(|member| can_change_without(map, member.info.id))
}

#[test]
fn metadata_placement_is_correct_after_membership_change() {
    let mut map = founded(1);
    for id in 2..=9 {
        map.join(info(id)).unwrap();
        settle(&mut map, &[], |_, after| assert!(!after.is_settled() || !after.has_steps(CLUSTER)));
        assert!(map.is_settled() && map.holders == holders(CLUSTER, &map.nodes()));
        assert!(id == 2 || can_lose_any(&map));
    }
    for id in (4..=9).rev() {
        map.leave(NodeId(id), 3).unwrap();
        settle(&mut map, &[], |_, after| assert!(!after.is_settled() || !after.has_steps(CLUSTER)));
        assert!(map.holders == holders(CLUSTER, &map.nodes()) && can_lose_any(&map));
    }
}

/// A replacement also takes over the metadata replica of the lost node.
#[test]
fn successively_lost_machines_are_replaced() {
    let lose_three = |rules| {
        let mut map = founded(3);
        (1..=3).all(|gone| {
            let joined = gone + 3;
            if !can_change_without(&map, NodeId(gone)) {
                return false;
            }
            map.join(info(joined)).unwrap();
            map.replace(NodeId(gone), 3).unwrap();
            settle_by(rules, &mut map, &[gone], |before, after| {
                // After the first steps any two of the three live nodes are enough.
                let is_early = before.holders.contains(&NodeId(gone)) || !after.former.is_empty();
                assert!(is_early || !rules.metadata_follows || can_lose_any(after));
            });
            map.is_settled()
        })
    };
    assert!(lose_three(Rules::ALL));
    assert!(!lose_three(Rules { metadata_follows: false, ..Rules::ALL }), "the rule does it");
}

/// As left by earlier releases.
#[test]
fn metadata_on_the_initial_nodes_is_rebalanced() {
    let mut map = founded(5);
    map.holders = vec![NodeId(1)];
    assert!(map.is_settled() && map.has_steps(CLUSTER));
    let mut groups = Vec::new();
    settle(&mut map, &[], |_, after| groups.push(after.voters().len()));
    assert_eq!((groups, map.holders.len()), (vec![2, 1], 5));
}

#[test]
fn node_with_pending_hints_does_not_leave() {
    let mut map = founded(4);
    map.leave(NodeId(2), 3).unwrap();
    for _ in 0..200 {
        let mut move_statuses = well(&map, &[]);
        move_statuses.get_mut(&NodeId(2)).unwrap().is_empty = false;
        match next(&map, CLUSTER, &topology(&map, 1), &move_statuses, Rules::ALL) {
            Some(after) => map = after,
            None => break,
        }
    }
    assert!(map.member(NodeId(2)).is_some() && map.partitions_left() == 0);
}

#[test]
fn silent_old_replica_blocks_a_move_until_replaced() {
    let mut map = founded(5);
    map.join(info(9)).unwrap();
    settle(&mut map, &[3], |_, _| {});
    assert!(!map.is_settled() && map.partitions_left() > 0);
    let trusting = Rules { old_replicas_confirm: false, ..Rules::ALL };
    let at =
        |map: &ClusterMap, rules| next(map, CLUSTER, &topology(map, 1), &well(map, &[3]), rules);
    assert!(at(&map, Rules::ALL).is_none() && at(&map, trusting).is_some(), "the rule does it");
    map.replace(NodeId(3), 3).unwrap();
    settle(&mut map, &[3], |_, _| {});
    assert!(map.is_settled() && map.is_removed(NodeId(3)));
    let replicas = |it| topology(&map, 1).holders(it);
    assert!(all().all(|it| replicas(it).len() == 3 && !replicas(it).contains(&NodeId(3))));
}

/// Two of three replicas are replaced shortly after one another. The move of the partition must end without their
/// votes.
#[test]
fn survivors_agree_when_most_replicas_are_replaced() {
    let mut map = founded(6);
    let is_replica = |it: &PartitionId| {
        let topology = topology(&map, 1);
        [4, 5].iter().all(|node| topology.replicas(*it).contains(&NodeId(*node)))
    };
    let partition = all().find(is_replica).unwrap();
    let third = topology(&map, 1).replicas(partition).iter().copied().find(|it| it.0 < 4).unwrap();
    let voters = |map: &ClusterMap| {
        let topology = topology(map, 1);
        let groups = topology.voters(partition);
        groups.into_iter().map(std::borrow::Cow::into_owned).collect::<Vec<_>>()
    };
    map.replace(NodeId(4), 3).unwrap();
    map.replace(NodeId(5), 3).unwrap();
    assert_eq!(voters(&map)[0].len(), 3, "one copy is not enough where nothing moves");
    let gone = [4, 5];
    let is_under_way = |map: &ClusterMap| map.placement(partition).stage == Stage::Both;
    while !is_under_way(&map) {
        let move_statuses = well(&map, &gone);
        map = next(&map, CLUSTER, &topology(&map, 1), &move_statuses, Rules::ALL).unwrap();
    }
    let new = topology(&map, 1).replicas_on(partition, map.last()).to_vec();
    assert_eq!(voters(&map), [vec![third], new]);
}

#[test]
fn unready_new_owner_is_awaited_and_lost_one_abandoned() {
    let mut map = founded(3);
    map.join(info(9)).unwrap();
    let step = |map: &ClusterMap, move_statuses: &BTreeMap<NodeId, MoveStatus>| {
        next(map, CLUSTER, &topology(map, 1), move_statuses, Rules::ALL)
    };
    while !map.places.iter().any(|place| place.stage == Stage::Both) {
        map = step(&map, &well(&map, &[])).unwrap();
    }
    let mut move_statuses = well(&map, &[]);
    move_statuses.get_mut(&NodeId(4)).unwrap().ready.clear();
    let both = |map: &ClusterMap| map.places.iter().filter(|it| it.stage == Stage::Both).count();
    let after = step(&map, &move_statuses).unwrap_or_else(|| map.clone());
    assert_eq!(both(&after), both(&map), "it is not ready");
    let after = step(&map, &well(&map, &[4])).unwrap();
    assert_eq!(both(&after), 0, "it is gone");
    assert!(after.places.iter().all(|place| place.stage == Stage::Settled));
}

#[test]
fn weight_change_alters_the_partition_share() {
    let mut map = founded(6);
    let before = map.clone();
    map.weigh(NodeId(2), Weight::ONE).unwrap();
    assert_eq!(map, before, "nothing changes");
    map.weigh(NodeId(2), Weight(2 * Weight::ONE.0)).unwrap();
    assert!(map.partitions_left() > 0);
    settle(&mut map, &[], |_, _| {});
    assert!(map.is_settled());
    let share = |node| all().filter(|it| topology(&map, 1).holders(*it).contains(&node)).count();
    // 48 replicas on six nodes, one of which has double weight.
    assert!(share(NodeId(2)) >= 12 && share(NodeId(1)) <= 8);
    map.leave(NodeId(2), 3).unwrap();
    assert!(matches!(map.weigh(NodeId(2), Weight::ONE), Err(Refused::State { .. })));
}

#[test]
fn impossible_changes_are_refused() {
    let mut map = founded(3);
    let before = map.clone();
    let taken = Refused::AddressTaken { address: "node-2:1".into(), node: NodeId(2) };
    assert_eq!(map.join(info(2)), Err(taken));
    assert_eq!(map.leave(NodeId(1), 3), Err(Refused::TooFew { left: 2, copies: 3 }));
    assert_eq!(map.replace(NodeId(9), 3), Err(Refused::NoMember(NodeId(9))));
    assert_eq!(map, before);
    map.leave(NodeId(1), 2).unwrap();
    assert!(matches!(map.leave(NodeId(1), 2), Err(Refused::State { .. })));
    assert!(map.replace(NodeId(1), 2).is_ok(), "it may die on its way");
}

#[test]
fn changes_during_a_move_accumulate_up_to_a_bound() {
    let mut map = founded(3);
    let mut refused = false;
    for id in 10..30 {
        let before = map.clone();
        if map.join(info(id)).is_err() {
            assert_eq!(map, before);
            refused = true;
        }
        let move_statuses = well(&map, &[]);
        if let Some(after) = next(&map, CLUSTER, &topology(&map, 1), &move_statuses, Rules::ALL) {
            map = after;
        }
        assert!(map.layouts.len() <= LAYOUTS_MAX);
        assert_eq!(read_back(&map), map);
    }
    settle(&mut map, &[], |_, _| {});
    assert!(map.is_settled() && map.layouts.len() == 1);
    assert!(refused || map.members.len() == 23);
}

/// A write under one of two consecutive topologies reaches its consistency level on the replicas that reads
/// use under the other.
#[test]
fn adjacent_stages_agree_on_required_write_replicas() {
    let mut map = founded(3);
    map.join(info(9)).unwrap();
    settle(&mut map, &[], |before, after| {
        let (one, other) = (topology(before, 1), topology(after, 1));
        for partition in all() {
            let reads = |it: &Topology| it.replicas(partition).to_vec();
            let groups = |it: &Topology| {
                let mut groups = vec![reads(it)];
                groups.extend(it.other_replicas(partition).map(<[NodeId]>::to_vec));
                groups
            };
            // Prepared -> Both adds a group and changes no reader; Both -> New has both groups.
            assert!(groups(&one).contains(&reads(&other)) || before.layouts != after.layouts);
            assert!(groups(&other).contains(&reads(&one)) || one.stage(partition) == Stage::New);
        }
    });
}

/// A second data centre gets replicas of everything, then the first one loses its own before all have moved.
#[test]
fn replication_change_moves_partitions_in_stages() {
    let by_dc = |copies: &[(&str, u8)]| Copies {
        n: copies.iter().map(|(_, count)| count).sum(),
        by_dc: copies.iter().map(|(dc, count)| ((*dc).to_owned(), *count)).collect(),
    };
    let (near, both, far) = (by_dc(&[("a", 3)]), by_dc(&[("a", 3), ("b", 3)]), by_dc(&[("b", 3)]));
    let node = |id| NodeInfo { dc: if id < 4 { "a" } else { "b" }.into(), ..info(id) };
    let mut map = ClusterMap::found(CLUSTER, 5, BITS, (1..=6).map(node).collect());
    let members = map.members.clone();
    let at = |map: &ClusterMap, copies: &Copies| {
        Topology::of_map(NodeId(1), map, [copies.clone()]).unwrap()
    };
    let replicas = |map: &ClusterMap, copies: &Copies, partition| -> BTreeSet<u32> {
        let topology = at(map, copies);
        topology.replicas(partition).iter().map(|node| node.0).collect()
    };
    map.change_copies(PlacementGroup::default(), &near).unwrap();
    assert!(
        all().all(|it| replicas(&map, &both, it) == BTreeSet::from([1, 2, 3])),
        "nothing moved"
    );
    let step = |map: &ClusterMap, copies: &Copies| {
        let after = next(map, CLUSTER, &at(map, copies), &well(map, &[]), Rules::ALL);
        after.inspect(|after| assert_eq!(read_back(after), *after))
    };
    let mut stages = BTreeSet::new();
    while map.partitions_left() > 8 {
        map = step(&map, &both).unwrap();
        stages.extend(map.places.iter().map(|place| place.stage));
    }
    assert_eq!(stages.len(), 4);
    let wide = |map: &ClusterMap| all().filter(|it| replicas(map, &both, *it).len() == 6).count();
    assert!((1..16).contains(&wide(&map)));
    map.change_copies(PlacementGroup::default(), &both).unwrap();
    while let Some(after) = step(&map, &far) {
        map = after;
    }
    assert!(map.is_settled() && map.members == members);
    assert!(all().all(|it| replicas(&map, &far, it) == BTreeSet::from([4, 5, 6])));
}

/// Members that were created in one rack report that they are in two: partitions move there stage by stage,
/// and are read from their old replicas meanwhile.
#[test]
fn rack_change_moves_partitions_to_match_the_racks() {
    let in_racks = |id: u32| NodeInfo { rack: format!("r{}", id % 2), ..info(id) };
    let at = |map: &ClusterMap| Topology::of_map(NodeId(1), map, [2]).unwrap();
    let mut map = founded(4);
    let before = at(&map);
    let place = |id| {
        let NodeInfo { id: node, dc, rack, weight, .. } = in_racks(id);
        MemberLocation { node, dc, rack, weight }
    };
    map.relocate(&[]).unwrap();
    assert_eq!(map, founded(4));
    map.relocate(&[place(1), place(3)]).unwrap();
    map.relocate(&[place(1), place(2), place(4), place(9)]).unwrap();
    assert!(all().all(|it| at(&map).replicas(it) == before.replicas(it)), "nothing has moved");
    let mut stages = BTreeSet::new();
    while let Some(after) = next(&map, CLUSTER, &at(&map), &well(&map, &[]), Rules::ALL) {
        assert_eq!(read_back(&after), after);
        stages.extend(after.places.iter().map(|place| place.stage));
        map = after;
    }
    assert!(map.is_settled() && stages.len() == 4);
    let wanted = Topology::new(NodeId(1), BITS, (1..=4).map(in_racks).collect(), [2]).unwrap();
    for partition in all() {
        assert_eq!(at(&map).replicas(partition), wanted.replicas(partition));
        let racks = wanted.replicas(partition).iter().map(|node| node.0 % 2);
        assert_eq!(racks.collect::<BTreeSet<_>>().len(), 2);
    }
}

/// A split moves no data. Then the halves move to where the finer ring has them, all others stay.
#[test]
fn split_halves_start_in_place_and_move_to_the_finer_ring() {
    let mut map = founded(6);
    let before = topology(&map, 1);
    let mut moving = map.clone();
    moving.join(info(9)).unwrap();
    assert_eq!(moving.split(), Err(Refused::Unsettled));
    map.split().unwrap();
    assert_eq!(read_back(&map), map);
    let after = topology(&map, 1);
    assert_eq!((after.partition_bits(), after.partitioning().splits), (BITS + 1, 1));
    for whole in all() {
        for part in whole.parts(1) {
            assert_eq!(after.replicas(part), before.replicas(whole));
            assert_eq!(after.preference(part), before.preference(whole));
            assert_eq!(after.stage(part), Stage::Settled);
        }
    }
    // A node joins meanwhile.
    map.join(info(9)).unwrap();
    settle(&mut map, &[], |_, _| {});
    assert!(map.is_settled() && !map.coarse_first && map.partition_bits == BITS + 1);
    let same = Topology::new(NodeId(1), BITS + 1, map.nodes(), [3]).unwrap();
    for part in (0..32).map(PartitionId) {
        assert_eq!(topology(&map, 1).replicas(part), same.replicas(part));
    }
}

#[test]
fn fully_replicated_split_is_instant_and_splits_are_bounded() {
    let mut map = founded(3);
    for splits in 1..=SPLITS_MAX {
        map.split().unwrap();
        let mut steps = 0;
        settle(&mut map, &[], |_, after| {
            assert!(after.places.iter().all(|place| place.stage == Stage::Settled));
            steps += 1;
        });
        assert_eq!((steps, map.splits, map.is_settled()), (1, splits, true));
    }
    assert_eq!(map.split(), Err(Refused::TooFine(16 << SPLITS_MAX)));
}

/// A second placement group with one replica starts while partitions of the first one move, moves like it,
/// and a third one takes the place of the second.
#[test]
fn placement_groups_keep_their_replica_count_during_moves() {
    let mut map = founded(4);
    map.join(info(9)).unwrap();
    let placement_groups: Vec<PlacementGroup> = PlacementGroup::all().collect();
    let step = |map: &ClusterMap, copies: [u8; 2]| {
        let topology = Topology::of_map(NodeId(1), map, copies).unwrap();
        let is_as_requested = map.layouts.iter().all(|it| it.copies == PlacementGroups::default());
        for partition in map.partitions().filter(|_| is_as_requested) {
            let n = copies[partition.placement_group(BITS).index()];
            assert_eq!(topology.replicas(partition).len(), usize::from(n));
        }
        next(map, CLUSTER, &topology, &well(map, &[]), Rules::ALL)
    };
    while !map.places.iter().any(|place| place.stage == Stage::Both) {
        map = step(&map, [3, 3]).unwrap();
    }
    map.begin_placement_group(placement_groups[1]);
    assert_eq!((map.placement_groups, map.places.len()), (2, 32));
    assert!(map.places[16..].iter().all(|place| *place == PartitionPlacement::settled(map.last())));
    assert_eq!(read_back(&map), map);
    map.join(info(10)).unwrap();
    let mut moved = BTreeSet::new();
    while let Some(after) = step(&map, [3, 1]) {
        let is_moving = |it: &PartitionId| after.placement(*it).stage != Stage::Settled;
        moved.extend(after.partitions().filter(is_moving).map(|it| it.placement_group(BITS)));
        assert_eq!(read_back(&after), after);
        map = after;
    }
    assert!(map.is_settled() && moved.len() == 2);
    map.change_copies(placement_groups[1], &1.into()).unwrap();
    while !map.places.iter().any(|place| place.stage == Stage::Both) {
        let before = map.clone();
        map = step(&map, [3, 2]).unwrap_or_else(|| panic!("{before:?}"));
        assert!(map.places[..16].iter().all(|place| place.stage == Stage::Settled));
    }
    // Its namespaces are dropped, and it is used for new ones.
    map.begin_placement_group(placement_groups[1]);
    while let Some(after) = step(&map, [3, 5]) {
        map = after;
    }
    assert!(map.is_settled());
}

fn shard_counts(count: u32) -> BTreeMap<NodeId, u32> {
    (1..=9).map(|node| (NodeId(node), count)).collect()
}

#[test]
fn placement_version_changes_only_on_request_and_by_stages() {
    let on_two_per_host =
        |id: u32| NodeInfo { peer: format!("host-{}:{id}", id.div_ceil(2)), ..info(id) };
    let mut map = ClusterMap::found(CLUSTER, 5, BITS, (1..=5).map(on_two_per_host).collect());
    map.join(on_two_per_host(6)).unwrap();
    assert_eq!(map.with_corrected_shard_counts(&shard_counts(4)), None);
    settle(&mut map, &[], |_, _| {});
    let shared = |map: &ClusterMap| {
        let topology = topology(map, 1);
        let hosts = |it| BTreeSet::from_iter(topology.replicas(it).iter().map(|n| n.0.div_ceil(2)));
        all().filter(|partition| hosts(*partition).len() < 3).count()
    };
    assert!(map.placement_version() == 1 && shared(&map) > 0);

    let before = topology(&map, 1);
    map.rebalance(&shard_counts(4)).unwrap();
    assert!(all().all(|it| topology(&read_back(&map), 1).replicas(it) == before.replicas(it)));
    let mut stages = BTreeSet::new();
    settle(&mut map, &[], |_, after| stages.extend(after.places.iter().map(|it| it.stage)));
    assert_eq!((stages.len(), map.placement_version(), shared(&map)), (4, 2, 0));

    let settled = map.clone();
    map.rebalance(&BTreeMap::new()).unwrap();
    assert_eq!(map, settled);
    assert_eq!(read_back(&settled.apart(NodeId(4)).unwrap()).placement_version(), 2);
}

#[test]
fn version_2_keeps_replicas_in_place_at_a_split_and_an_address_change() {
    let mut map = founded(6).with_newest_placement(&shard_counts(3));
    for _ in 0..2 {
        let before = topology(&map, 1);
        map.readdress(NodeId(2), &format!("node-1:{}", 2 + map.splits)).unwrap();
        map.split().unwrap();
        let after = topology(&read_back(&map), 1);
        assert!(after.partitions().all(|it| after.replicas(it) == before.replicas(it.whole(1))));
        settle(&mut map, &[], |_, _| {});
    }
    map.rebalance(&BTreeMap::new()).unwrap();
    assert_eq!(map.layouts[1].hardware()[&NodeId(2)].host, NodeId(1));
}

#[test]
fn shard_count_of_a_joining_node_is_corrected_in_one_step() {
    let mut map = founded(4).with_newest_placement(&shard_counts(2));
    let id = map.join(info(5)).unwrap();
    assert_eq!(map.with_corrected_shard_counts(&shard_counts(2)), None);
    let next = map.with_corrected_shard_counts(&[(id, 8)].into()).unwrap();
    assert_eq!((next.generation, next.layouts.len()), (map.generation + 1, 2));
    let counts: Vec<u16> = next.layouts[1].hardware().values().map(|it| it.shard_count).collect();
    assert_eq!(counts, [2, 2, 2, 2, 8]);
    assert_eq!(next.with_corrected_shard_counts(&[(id, 8)].into()), None);
}

#[test]
fn invalid_hardware_is_not_decoded() {
    let mut bytes = Vec::new();
    founded(1).with_newest_placement(&shard_counts(2)).encode(&mut bytes);
    // The version, the host and the shards precede one metadata replica, no previous ones and no places.
    let at = bytes.len() - 14;
    assert_eq!(bytes[at..at + 7], [2, 1, 0, 0, 0, 2, 0]);
    for (offset, byte) in [(0, 3), (1, 2), (5, 0), (6, 17)] {
        let mut damaged = bytes.clone();
        damaged[at + offset] = byte;
        assert!(ClusterMap::decode(&mut Reader::new(&damaged)).is_err(), "{offset}");
    }
}

/// Changes the replication of the first placement group, and applies steps until partitions are in `Both`.
fn in_both(mut map: ClusterMap, before: &Copies, after: &Copies) -> (ClusterMap, Topology) {
    map.change_copies(PlacementGroup::default(), before).unwrap();
    loop {
        let topology = Topology::of_map(NodeId(1), &map, [after.clone()]).unwrap();
        if map.places.iter().any(|place| place.stage == Stage::Both) {
            return (map, topology);
        }
        map = next(&map, CLUSTER, &topology, &well(&map, &[]), Rules::ALL).unwrap();
    }
}

#[test]
fn fewer_replicas_are_read_only_after_each_remaining_one_has_caught_up() {
    let by_dc =
        |a: u8, b: u8| Copies { n: a + b, by_dc: [("a".into(), a), ("b".into(), b)].into() };
    let node = |id| NodeInfo { dc: if id < 4 { "a" } else { "b" }.into(), ..info(id) };
    let two_centres = ClusterMap::found(CLUSTER, 5, BITS, (1..=6).map(node).collect());
    for (map, before, after, waits) in [
        (founded(3), 3.into(), 1.into(), true),
        (founded(5), 5.into(), 3.into(), true),
        // The total stays the same, but a local quorum in `a` shrinks.
        (two_centres.clone(), by_dc(3, 1), by_dc(1, 3), true),
        (two_centres, by_dc(1, 1), by_dc(3, 1), false),
    ] {
        let (map, topology) = in_both(map, &before, &after);
        let partition = all().find(|it| topology.stage(*it) == Stage::Both).unwrap();
        let stage_after = |statuses: &BTreeMap<NodeId, MoveStatus>| {
            let next = next(&map, CLUSTER, &topology, statuses, Rules::ALL);
            next.as_ref().unwrap_or(&map).placement(partition).stage
        };
        assert_eq!(stage_after(&well(&map, &[])), Stage::New);
        let stays = |node: &&NodeId| topology.replicas(partition).contains(node);
        for node in topology.other_replicas(partition).unwrap().iter().filter(stays) {
            let mut behind = well(&map, &[]);
            behind.get_mut(node).unwrap().ready.clear();
            let found = [stage_after(&behind), stage_after(&well(&map, &[node.0]))];
            let expected = if waits { [Stage::Both, Stage::Settled] } else { [Stage::New; 2] };
            assert_eq!(found, expected, "{before:?} to {after:?}, node {node}");
        }
    }
}
