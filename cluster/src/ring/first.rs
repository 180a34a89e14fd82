//! Balances the first replicas. Clients send their requests to the first replica, and it coordinates conditional
//! writes.
//!
//! Invariant: only the order of a partition's replicas changes, and only to relieve a shard that is above its cap.
//! A shard stays above its cap only if no choice of first replicas avoids that: the search for a chain of
//! partitions to pass on is the augmenting-path search of a bipartite matching.

use std::collections::VecDeque;

use super::shards::{Limit, Shards};

/// Part of placement version 2: another value would reorder the replicas of existing clusters.
const LIMIT: Limit = Limit { of_mean: 1200, of_own: 1020 };

/// Moves one of the first `choices` replicas of each partition to the front. `replicas` contains
/// `replica_count` member indexes per partition.
pub(super) fn balance(
    shards: &Shards<'_>,
    replicas: &mut [usize],
    replica_count: usize,
    choices: usize,
) {
    let rows = (0..).zip(replicas.chunks(replica_count));
    let options = rows.flat_map(|(partition, row)| {
        row[..choices].iter().map(move |member| shards.of(*member, partition))
    });
    let mut matching = Matching::new(options.collect(), choices, shards.caps(LIMIT, replica_count));
    matching.pass_on_directly();
    for shard in 0..matching.caps.len() {
        while matching.is_overloaded(shard) && matching.pass_on_by_chain(shard) {}
    }
    for (row, chosen) in replicas.chunks_mut(replica_count).zip(matching.chosen) {
        row[..=chosen].rotate_right(1);
    }
}

struct Matching {
    /// The shards that may be first, `choices` per partition.
    options: Vec<usize>,
    choices: usize,
    /// By partition: which of its options is first.
    chosen: Vec<usize>,
    /// By shard, like all following fields.
    caps: Vec<u32>,
    loads: Vec<u32>,
    /// The partitions for which the shard is an option.
    partitions: Vec<Vec<usize>>,
    /// The index in `options` by which a search has reached the shard. It stays set after a failed search,
    /// because no later search can find room beyond that shard.
    reached_by: Vec<Option<usize>>,
}

impl Matching {
    fn new(options: Vec<usize>, choices: usize, caps: Vec<u32>) -> Matching {
        let (mut loads, mut partitions) = (vec![0; caps.len()], vec![Vec::new(); caps.len()]);
        for (partition, row) in options.chunks(choices).enumerate() {
            loads[row[0]] += 1;
            row.iter().for_each(|shard| partitions[*shard].push(partition));
        }
        let (chosen, reached_by) = (vec![0; options.len() / choices], vec![None; caps.len()]);
        Matching { options, choices, chosen, caps, loads, partitions, reached_by }
    }

    fn is_overloaded(&self, shard: usize) -> bool {
        self.loads[shard] > self.caps[shard]
    }

    fn has_room(&self, shard: usize) -> bool {
        self.loads[shard] < self.caps[shard]
    }

    fn first_of(&self, partition: usize) -> usize {
        self.options[partition * self.choices + self.chosen[partition]]
    }

    fn options_of(&self, partition: usize) -> std::ops::Range<usize> {
        partition * self.choices..(partition + 1) * self.choices
    }

    /// Makes an option the first of its partition. Returns the shard that was first before.
    fn choose(&mut self, option: usize) -> usize {
        let partition = option / self.choices;
        let before = self.first_of(partition);
        self.loads[before] -= 1;
        self.loads[self.options[option]] += 1;
        self.chosen[partition] = option % self.choices;
        before
    }

    fn pass_on_directly(&mut self) {
        for partition in 0..self.chosen.len() {
            if self.is_overloaded(self.first_of(partition))
                && let Some(option) =
                    self.options_of(partition).find(|it| self.has_room(self.options[*it]))
            {
                self.choose(option);
            }
        }
    }

    /// Relieves a shard of one partition, by the shortest chain that ends at a shard with room. Returns whether
    /// there is such a chain.
    fn pass_on_by_chain(&mut self, start: usize) -> bool {
        if self.reached_by[start].is_some() {
            return false;
        }
        self.reached_by[start] = Some(usize::MAX);
        let mut reached = vec![start];
        let Some(mut shard) = self.search(start, &mut reached) else { return false };
        while shard != start {
            shard = self.choose(self.reached_by[shard].expect("the search has reached it"));
        }
        reached.into_iter().for_each(|shard| self.reached_by[shard] = None);
        true
    }

    /// The nearest shard with room.
    fn search(&mut self, start: usize, reached: &mut Vec<usize>) -> Option<usize> {
        let mut queue = VecDeque::from([start]);
        while let Some(from) = queue.pop_front() {
            for &partition in &self.partitions[from] {
                if self.first_of(partition) != from {
                    continue;
                }
                for option in self.options_of(partition) {
                    let to = self.options[option];
                    if self.reached_by[to].is_some() {
                        continue;
                    }
                    self.reached_by[to] = Some(option);
                    reached.push(to);
                    if self.has_room(to) {
                        return Some(to);
                    }
                    queue.push_back(to);
                }
            }
        }
        None
    }
}
