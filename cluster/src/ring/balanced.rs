//! Placement version 2: hosts are failure domains, and the load of each shard is bounded.
//!
//! It has three passes. The first is the walk of version 1, with hosts in the place of nodes. The second passes
//! replicas of overloaded shards on to fallback replicas. The third balances the first replicas (`first.rs`).
//! Version 2 therefore differs from version 1 only where hosts or shards require it.
//!
//! Invariant: every pass keeps the rules for data centres, racks and hosts. All arithmetic is in integers. Any
//! change of the result needs a new placement version, because existing clusters compute it at every start.

use std::collections::BTreeMap;

use annulus_engine::model::PartitionId;
use annulus_engine::model::placement_group::bits_within;

use super::capacity::FreeCapacity;
use super::shards::{Limit, ShardedNode, Shards};
use super::spread::Spread;
use super::{Ring, RingError, first};
use crate::hardware::HardwareByNode;
use crate::member::{Member, NodeId, Weight};
use crate::partitioning::Partitioning;

/// The cap of a shard. A lower one makes joins move more data.
const LIMIT: Limit = Limit { of_mean: 1125, of_own: 1020 };
/// How many points of the walk are searched for a shard with room, before all members are.
const WALK_POINTS_MAX: usize = 256;

impl Ring {
    /// As [`Ring::new`], with placement version 2, for one placement group of `partitioning`.
    pub(crate) fn balanced(
        partitioning: Partitioning,
        replica_count: usize,
        members: &[Member],
        hardware: &HardwareByNode,
    ) -> Result<Ring, RingError> {
        Ok(place(partitioning, replica_count, members, hardware)?.0)
    }

    /// As [`Ring::in_data_centres`], with placement version 2. Clients prefer their own data centre, so the
    /// first replicas are balanced within each data centre, and then among the data centres.
    pub(crate) fn balanced_in_data_centres(
        partitioning: Partitioning,
        copies: &[(&str, usize)],
        members: &[Member],
        hardware: &HardwareByNode,
    ) -> Result<Ring, RingError> {
        let (mut rings, mut nodes) = (Vec::new(), BTreeMap::new());
        for (dc, copies) in copies {
            let there: Vec<Member> = members.iter().filter(|it| it.dc == *dc).cloned().collect();
            let (ring, sharded) = place(partitioning, *copies, &there, hardware)?;
            nodes.extend(ring.members.iter().map(|member| member.id).zip(sharded));
            rings.push(ring);
        }
        let mut joined = Ring::unassigned_union(bits_within(partitioning.bits), &rings)?;
        let mut replicas = Vec::new();
        for partition in (0..joined.partition_count()).map(PartitionId) {
            let mut row: Vec<NodeId> = rings.iter().map(|it| it.replicas(partition)[0]).collect();
            joined.sort_by_walk(partition, &mut row);
            row.extend(rings.iter().flat_map(|ring| &ring.replicas(partition)[1..]));
            replicas.extend(row.into_iter().map(|node| joined.index_of(node)));
        }
        let nodes: Vec<ShardedNode> = nodes.into_values().collect();
        let shards = Shards::new(partitioning, &nodes);
        first::balance(&shards, &mut replicas, joined.replica_count, rings.len());
        joined.replicas = replicas.into_iter().map(|member| joined.members[member].id).collect();
        Ok(joined)
    }
}

/// The ring, and the share and the shards of each of its members.
fn place(
    partitioning: Partitioning,
    replica_count: usize,
    members: &[Member],
    hardware: &HardwareByNode,
) -> Result<(Ring, Vec<ShardedNode>), RingError> {
    let mut ring = Ring::unassigned(bits_within(partitioning.bits), replica_count, members)?;
    let hosts = Hosts::new(&ring, hardware);
    let sharded = |(member, share): (&Member, &u128)| ShardedNode {
        share: *share,
        shard_count: hardware.get(&member.id).map_or(1, |it| it.shard_count.into()),
    };
    let nodes: Vec<ShardedNode> = ring.members.iter().zip(&hosts.shares).map(sharded).collect();
    let shards = Shards::new(partitioning, &nodes);
    let mut replicas = hosts.walk(&ring);
    relieve_shards(&ring, &hosts, &shards, &mut replicas);
    first::balance(&shards, &mut replicas, replica_count, replica_count);
    ring.replicas = replicas.into_iter().map(|member| ring.members[member].id).collect();
    Ok((ring, nodes))
}

/// The hosts of a ring's members. A host holds at most one replica of a partition.
struct Hosts {
    /// The failure domains, whose leaves are the hosts.
    spread: Spread,
    /// By member, like the following fields: the index of its host.
    host_of: Vec<usize>,
    shares: Vec<u128>,
    /// The caps of a host's members add up to at least the cap of the host.
    caps: Vec<u64>,
}

impl Hosts {
    /// With fewer hosts than replicas, each member counts as a host. So do members of one host that are in
    /// different racks.
    fn new(ring: &Ring, hardware: &HardwareByNode) -> Hosts {
        let (mut hosts, mut host_of) = (Vec::<Member>::new(), Vec::new());
        let mut indexes = BTreeMap::new();
        for member in &ring.members {
            let host = hardware.get(&member.id).map_or(member.id, |it| it.host);
            let index = *indexes.entry((host, &member.dc, &member.rack)).or_insert(hosts.len());
            if index == hosts.len() {
                hosts.push(Member { weight: Weight(0), ..member.clone() });
            }
            hosts[index].weight.0 += member.weight.0;
            host_of.push(index);
        }
        if hosts.len() < ring.replica_count {
            (hosts, host_of) = (ring.members.clone(), (0..ring.members.len()).collect());
        }
        let spread = Spread::new(&hosts, ring.partition_count().into(), ring.replica_count as u64);
        let (host_caps, mut shares, mut caps) = (spread.caps(), Vec::new(), Vec::new());
        for (member, &host) in ring.members.iter().zip(&host_of) {
            let (weight, total) = (member.weight.0, hosts[host].weight.0);
            shares.push(spread.share(host) * u128::from(weight) / u128::from(total));
            caps.push((host_caps[host] * u64::from(weight)).div_ceil(total.into()));
        }
        Hosts { spread, host_of, shares, caps }
    }

    /// The first pass. Returns the member indexes of each partition's replicas.
    fn walk(&self, ring: &Ring) -> Vec<usize> {
        let (partitions, mut room) = (ring.partition_count(), self.caps.clone());
        let mut capacity = FreeCapacity::new(&self.spread);
        let mut replicas = Vec::with_capacity(partitions as usize * ring.replica_count);
        for partition in 0..partitions {
            capacity.begin(u64::from(partitions - partition));
            let members = ring.walk(PartitionId(partition)).map(|node| ring.index_of(node));
            let take = |&member: &usize| {
                let is_taken = room[member] > 0 && capacity.take(self.host_of[member]);
                room[member] -= u64::from(is_taken);
                is_taken
            };
            replicas.extend(members.filter(take).take(ring.replica_count));
        }
        let expected = partitions as usize * ring.replica_count;
        assert_eq!(replicas.len(), expected, "a host with capacity has a member with room");
        replicas
    }

    /// Whether the replica at `slot` of a partition may move to this member.
    fn allow(&self, row: &[usize], slot: usize, to: usize) -> bool {
        let hosts = row.iter().map(|member| self.host_of[*member]);
        row[slot] != to && self.spread.allows_move(hosts, self.host_of[row[slot]], self.host_of[to])
    }
}

/// The second pass. A replica on an overloaded shard moves to the first node of the walk that has room, on the
/// shard and in total. If there is none, the cap of a node yields to that of a shard.
fn relieve_shards(ring: &Ring, hosts: &Hosts, shards: &Shards<'_>, replicas: &mut [usize]) {
    let caps = shards.caps(LIMIT, 1);
    // The totals omit the replicas that have yet to move.
    let (mut loads, mut totals) = (vec![0; caps.len()], vec![0u64; ring.members.len()]);
    for (partition, row) in (0..).zip(replicas.chunks(ring.replica_count)) {
        for &member in row {
            let shard = shards.of(member, partition);
            totals[member] += u64::from(loads[shard] < caps[shard]);
            loads[shard] += 1;
        }
    }
    for is_last_round in [false, true] {
        // Last replicas move first, because a join displaces those too.
        for slot in (0..ring.replica_count).rev() {
            for (partition, row) in (0..).zip(replicas.chunks_mut(ring.replica_count)) {
                let from = shards.of(row[slot], partition);
                if loads[from] <= caps[from] {
                    continue;
                }
                let fits = |&member: &usize| {
                    let shard = shards.of(member, partition);
                    loads[shard] < caps[shard] && hosts.allow(row, slot, member)
                };
                let receiver = if is_last_round {
                    let fullness = |it: &usize| (totals[*it] << 20) / hosts.caps[*it].max(1);
                    (0..ring.members.len()).filter(fits).min_by_key(fullness)
                } else {
                    let walk = ring.walk(PartitionId(partition)).take(WALK_POINTS_MAX);
                    let members = walk.map(|node| ring.index_of(node));
                    members.filter(|member| totals[*member] < hosts.caps[*member]).find(fits)
                };
                if let Some(member) = receiver {
                    loads[from] -= 1;
                    loads[shards.of(member, partition)] += 1;
                    totals[member] += 1;
                    row[slot] = member;
                }
            }
        }
    }
}
