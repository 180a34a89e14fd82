//! The free capacity of each node, and whether one more replica on it still lets all be placed.
//!
//! Invariant: all remaining partitions can be placed within the caps and bounds of [`Spread`].
//!
//! # Why the walk never gets stuck
//! Let `T` partitions remain, this one included. Suppose there are integers `x`, one for each domain of the
//! tree and adding up along it, with `T least <= x <= T most` and no more than the capacity of each node.
//! Then `x / T` replicas of this partition, and `x (T-1) / T` of the later ones, are within all bounds.
//! Sums along a tree with integer bounds have an integer solution if they have any, so there is also a
//! choice of whole nodes that leaves such an `x` for `T - 1`. It starts with the shares, which the caps
//! exceed. Each step picks nodes in the order of the walk, and only those that such a choice has along with
//! all picked before.
//!
//! Whether it has is computed exactly. Picking a *tight* node, one with capacity for all remaining
//! partitions, loses nothing, since it could not use that capacity otherwise; any other costs one. A domain
//! loses what its parts lose, less the excess of their capacity over `most`, and it may lose no more than
//! leaves `least` for every later partition. So the loss by the number of picks inside a domain is always
//! flat first, then rises by one each: a [`Loss`].

use super::spread::Spread;

/// The loss for each possible number of replicas of this partition in a domain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Loss {
    /// The fewest possible replicas.
    least: u64,
    /// The most possible replicas.
    most: u64,
    /// The loss at the fewest.
    base: u64,
    /// How many more are free; each further one loses one more.
    free: u64,
}

impl Loss {
    /// The loss of two domains together.
    fn and(self, other: Loss) -> Loss {
        Loss {
            least: self.least + other.least,
            most: self.most + other.most,
            base: self.base + other.base,
            free: self.free + other.free,
        }
    }

    /// The inverse of [`Loss::and`].
    fn without(self, other: Loss) -> Loss {
        Loss {
            least: self.least - other.least,
            most: self.most - other.most,
            base: self.base - other.base,
            free: self.free - other.free,
        }
    }
}

/// A domain in this step.
#[derive(Clone, Copy, Debug, Default)]
struct State {
    /// The loss of the parts together.
    parts: Loss,
    /// The loss of the domain.
    own: Loss,
    /// The capacity of the parts for the later partitions, if nothing is lost.
    capacity: u64,
    /// How much of the parts' loss does not matter.
    excess: u64,
    /// How much may be lost.
    budget: u64,
    least: u64,
    most: u64,
}

impl State {
    /// The loss of the domain, from that of its parts. None if nothing is possible.
    fn bound(&self, parts: Loss) -> Option<Loss> {
        let Loss { mut least, mut base, mut free, .. } = parts;
        let absorbed = self.excess.min(base);
        base -= absorbed;
        free += self.excess - absorbed;
        let more = self.least.saturating_sub(least);
        least += more;
        base += more.saturating_sub(free);
        free = free.saturating_sub(more);
        let affordable = least + free + self.budget.checked_sub(base)?;
        let most = parts.most.min(self.most).min(affordable);
        free = free.min(most.checked_sub(least)?);
        Some(Loss { least, most, base, free })
    }
}

/// A node as its rack counts it.
#[derive(Clone, Copy, Debug, Default)]
struct Server {
    /// Its capacity.
    room: u64,
    /// Whether that is enough for all remaining partitions. It stays so: both decrease by at most one a partition.
    is_tight: bool,
}

/// The nodes of a rack together, before one of them has a replica of this partition.
#[derive(Clone, Copy, Debug, Default)]
struct Sum {
    /// Nodes with capacity.
    open: u64,
    tight: u64,
    /// Capacity of the nodes that are not tight.
    room: u64,
}

impl Sum {
    fn change(&mut self, old: Server, new: Server) {
        let room = |server: Server| if server.is_tight { 0 } else { server.room };
        self.open = self.open + u64::from(new.room > 0) - u64::from(old.room > 0);
        self.tight = self.tight + u64::from(new.is_tight) - u64::from(old.is_tight);
        self.room = self.room + room(new) - room(old);
    }
}

/// How many more replicas each node and failure domain can take while a ring is built.
pub(super) struct FreeCapacity<'a> {
    spread: &'a Spread,
    free_slots: Vec<u64>,
    states: Vec<State>,
    /// The nodes as they are in `sums`.
    counted: Vec<Server>,
    /// By the index of the rack.
    sums: Vec<Sum>,
    /// Nodes that have got a replica since they were counted.
    taken: Vec<usize>,
    /// The greatest capacity at first: before so few partitions remain, no node gets tight.
    room_max: u64,
}

impl<'a> FreeCapacity<'a> {
    /// Without replicas.
    pub(super) fn new(spread: &'a Spread) -> FreeCapacity<'a> {
        let states = spread
            .domains
            .iter()
            .map(|domain| State { least: domain.least, most: domain.most, ..State::default() })
            .collect();
        let free_slots = spread.caps();
        let (counted, sums) =
            (vec![Server::default(); free_slots.len()], vec![Sum::default(); spread.servers]);
        let (taken, room_max) =
            ((0..free_slots.len()).collect(), free_slots.iter().copied().max().unwrap_or(0));
        FreeCapacity { spread, free_slots, states, counted, sums, taken, room_max }
    }

    /// Counts a node again, for this many remaining partitions.
    fn count(&mut self, server: usize, to_come: u64) {
        let room = self.free_slots[server];
        let (old, new) = (self.counted[server], Server { room, is_tight: room >= to_come });
        self.counted[server] = new;
        let index = self.spread.servers + server;
        self.sums[self.spread.domains[index].parent].change(old, new);
        self.states[index].own =
            Loss { least: 0, most: room.min(1), base: 0, free: u64::from(new.is_tight) };
    }

    /// Starts the next partition; `to_come` counts it and the later ones.
    pub(super) fn begin(&mut self, to_come: u64) {
        let later = to_come - 1;
        if to_come <= self.room_max {
            (0..self.free_slots.len()).for_each(|server| self.count(server, to_come));
            self.taken.clear();
        }
        while let Some(server) = self.taken.pop() {
            self.count(server, to_come);
        }
        for (state, sum) in self.states.iter_mut().zip(&self.sums) {
            state.parts = Loss { least: 0, most: sum.open, base: 0, free: sum.tight };
            state.capacity = sum.room + sum.tight * later;
        }
        for index in (0..self.spread.servers).rev() {
            let state = &mut self.states[index];
            let capacity = state.capacity.min(state.most * later);
            state.excess = state.capacity - capacity;
            state.budget = capacity - state.least * later;
            state.capacity = capacity;
            state.own = state.bound(state.parts).expect("a choice remains, see the module");
            if index > 0 {
                let State { own, capacity, .. } = *state;
                let parent = &mut self.states[self.spread.domains[index].parent];
                parent.parts = parent.parts.and(own);
                parent.capacity += capacity;
            }
        }
    }

    /// Places a replica of this partition on the node, if it has none yet and all others can still be placed.
    pub(super) fn take(&mut self, server: usize) -> bool {
        let mut index = self.spread.servers + server;
        let own = self.states[index].own;
        if own.least == 1 || own.most == 0 {
            return false;
        }
        let mut new = Loss { least: 1, most: 1, base: 1 - own.free, free: 0 };
        // Node, rack, data centre, cluster: nothing is changed before all have been checked.
        let mut path = [(index, Loss::default(), new); 4];
        for step in &mut path[1..] {
            let old = self.states[index].own;
            index = self.spread.domains[index].parent;
            let state = &self.states[index];
            let parts = state.parts.without(old).and(new);
            let Some(bound) = state.bound(parts) else { return false };
            new = bound;
            *step = (index, parts, new);
        }
        for (index, parts, own) in path {
            self.states[index].parts = parts;
            self.states[index].own = own;
        }
        self.free_slots[server] -= 1;
        self.taken.push(server);
        true
    }
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::rng::Rng;
    use proptest::prelude::*;

    use super::*;
    use crate::member::{Member, NodeId, Weight};

    /// The states at the start of a partition, from every node anew.
    fn counted_anew(free_slots: &FreeCapacity<'_>, to_come: u64) -> Vec<State> {
        let (later, mut states) = (to_come - 1, free_slots.states.clone());
        for state in &mut states {
            (state.parts, state.capacity) = (Loss::default(), 0);
        }
        for index in (0..states.len()).rev() {
            let state = &mut states[index];
            if let Some(server) = index.checked_sub(free_slots.spread.servers) {
                let room = free_slots.free_slots[server];
                let free = u64::from(room >= to_come);
                state.own = Loss { least: 0, most: room.min(1), base: 0, free };
                state.capacity = room.min(later);
            } else {
                let capacity = state.capacity.min(state.most * later);
                state.excess = state.capacity - capacity;
                state.budget = capacity - state.least * later;
                state.capacity = capacity;
                state.own = state.bound(state.parts).unwrap();
            }
            if index > 0 {
                let State { own, capacity, .. } = *state;
                let parent = &mut states[free_slots.spread.domains[index].parent];
                parent.parts = parent.parts.and(own);
                parent.capacity += capacity;
            }
        }
        states
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn cached_node_capacity_matches_recomputation(
            nodes in prop::collection::vec((1u32..3000, 0u8..3, 0u8..3), 1..14),
            bits in 0u32..=7,
            copies in 1usize..=4,
            seed: u64,
        ) {
            let member = |(id, (weight, dc, rack)): (u32, &(u32, u8, u8))| Member {
                id: NodeId(id),
                weight: Weight(*weight),
                dc: dc.to_string(),
                rack: rack.to_string(),
            };
            let members: Vec<Member> = (1..).zip(&nodes).map(member).collect();
            let copies = copies.min(members.len());
            let spread = Spread::new(&members, 1 << bits, copies as u64);
            let (mut free_slots, mut rng) = (FreeCapacity::new(&spread), Rng::new(seed));
            for to_come in (1..=1u64 << bits).rev() {
                free_slots.begin(to_come);
                let anew = counted_anew(&free_slots, to_come);
                for (index, (kept, anew)) in free_slots.states.iter().zip(&anew).enumerate() {
                    prop_assert_eq!(kept.own, anew.own, "{} with {} to come", index, to_come);
                    if index < spread.servers {
                        let of = |it: &State| (it.parts, it.capacity, it.excess, it.budget);
                        prop_assert_eq!(of(kept), of(anew), "{} with {} to come", index, to_come);
                    }
                }
                let mut placed = 0;
                while placed < copies {
                    placed += usize::from(free_slots.take(rng.index(members.len())));
                }
            }
        }
    }
}
