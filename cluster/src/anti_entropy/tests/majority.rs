//! A model of feeds that need only a majority: real tracking and rounds, with delayed and lost messages, skewed clocks,
//! restarts, and writes that reach a bare majority. A reader that ends must have every write acknowledged before it began.

use annulus_engine::model::rng::Rng;

use super::*;
use crate::member::majority;

/// A step that the model leaves out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Omission {
    /// A round uses the announcements that it already has.
    ClockRequests,
    /// A round confirms its own clocks.
    SecondRound,
    /// The reader takes the clock of one replica.
    ReaderMajority,
}

/// A request for a clock, or with the clock its reply.
struct Query {
    from: u32,
    to: u32,
    round: u64,
    clock: Option<Timestamp>,
}

struct World {
    net: Net,
    rng: Rng,
    omission: Option<Omission>,
    rounds: BTreeMap<u32, MajorityRounds>,
    queries: Vec<Query>,
    acknowledged: u64,
    boot_epoch: u64,
    /// The timestamp that each reader waits for, and the writes that were acknowledged before it began.
    readers: Vec<(Timestamp, u64)>,
    ended_readers: u64,
}

fn shard_of(node: u32) -> PeerShard {
    PeerShard { node: NodeId(node), shard: 0 }
}

fn first_round(count: u32) -> MajorityRounds {
    let replicas = (1..=count).map(NodeId).collect();
    MajorityRounds::new(vec![Voters { partition: P, replicas, counts_own: true }])
}

impl World {
    fn any_node(&mut self) -> u32 {
        1 + u32::try_from(self.rng.below(self.net.count.into())).unwrap()
    }

    fn any_majority(&mut self) -> BTreeSet<u32> {
        let mut nodes = BTreeSet::new();
        while nodes.len() < majority(self.net.count as usize) {
            nodes.insert(self.any_node());
        }
        nodes
    }

    fn step(&mut self) {
        let (node, other) = (self.any_node(), self.any_node());
        match self.rng.below(100) {
            0..2 => {
                self.acknowledged += 1;
                self.any_majority()
                    .into_iter()
                    .for_each(|it| self.net.see(it, 1, self.acknowledged));
            }
            2..8 => {
                let theirs = Rc::clone(&self.net.tracking(other).1.seen);
                Rc::make_mut(&mut self.net.tracking(node).1.seen).union(&theirs);
            }
            8..12 => {
                let nodes = if self.omission == Some(Omission::ReaderMajority) {
                    [node].into()
                } else {
                    self.any_majority()
                };
                let clocks = nodes.into_iter().map(|it| self.net.tracking(it).1.clock());
                self.readers.push((clocks.max().unwrap(), self.acknowledged));
            }
            12..14 => self.net.tracking(node).1.clock.update(|it| it + self.rng.below(300)),
            14 if self.rng.one_in(10) => {
                self.boot_epoch += 1;
                self.net.restart(node, self.boot_epoch);
                self.rounds.insert(node, first_round(self.net.count));
                self.queries.retain(|it| it.from != node);
            }
            14..20 => {
                self.net.now = self.net.now.after_nanos(200 * MS);
                self.net.poll();
            }
            20..60 if !self.net.wire.is_empty() => {
                let sent = self.net.wire.remove(self.rng.index(self.net.wire.len().min(4)));
                if !self.rng.one_in(20) {
                    self.net.deliver(&sent);
                }
            }
            60..70 if node != other => self.request_clock(node, other),
            70..90 if !self.queries.is_empty() => {
                let query = self.queries.swap_remove(self.rng.index(self.queries.len()));
                self.deliver(query);
            }
            _ => {
                let (tracking, replica) = self.net.tracking(node);
                self.rounds.get_mut(&node).unwrap().advance(tracking, replica);
            }
        }
    }

    fn request_clock(&mut self, from: u32, to: u32) {
        let Some(round) = self.rounds[&from].awaits(shard_of(to)) else { return };
        let announced = self.net.tracking(from).0.peers[&shard_of(to)].clock;
        let is_omitted = self.omission == Some(Omission::ClockRequests);
        let clock = is_omitted.then_some(Timestamp(announced.0.saturating_sub(1)));
        self.queries.push(Query { from, to, round, clock });
    }

    fn deliver(&mut self, query: Query) {
        let Query { from, to, round, clock } = query;
        if let Some(clock) = clock {
            return self.rounds.get_mut(&from).unwrap().take_clock(round, shard_of(to), clock);
        }
        let (tracking, replica) = self.net.tracking(to);
        self.queries.push(Query { clock: Some(tracking.announce_soon(replica)), ..query });
    }

    /// Whether each reader has its writes at every replica at which it could end now.
    fn is_exact(&mut self) -> bool {
        let mut least = Timestamp::MAX;
        for (node, rounds) in &self.rounds {
            let is_hasty = self.omission == Some(Omission::SecondRound);
            let reach = if is_hasty { rounds.candidate } else { rounds.confirmed() };
            let writes = self.readers.iter().filter(|it| it.0 <= reach).map(|it| it.1).max();
            if self.net.nodes[node].0.seen.of(OriginId(1)).base() < writes.unwrap_or(0) {
                return false;
            }
            least = least.min(reach);
        }
        self.ended_readers += self.readers.extract_if(.., |it| it.0 <= least).count() as u64;
        true
    }
}

/// The number of readers that have ended everywhere, or `None` if one has missed a write.
fn run(seed: u64, omission: Option<Omission>) -> Option<u64> {
    let count = [3, 3, 4, 5][usize::try_from(seed % 4).unwrap()];
    let mut world = World {
        net: Net::new(count, count),
        rng: Rng::new(seed),
        omission,
        rounds: (1..=count).map(|node| (node, first_round(count))).collect(),
        queries: Vec::new(),
        acknowledged: 0,
        boot_epoch: 1,
        readers: Vec::new(),
        ended_readers: 0,
    };
    let mut steps = std::iter::repeat_with(|| {
        world.step();
        world.is_exact()
    });
    steps.by_ref().take(5_000).all(|is_exact| is_exact).then_some(world.ended_readers)
}

#[test]
fn reader_that_ends_has_every_acknowledged_write() {
    let ended: u64 =
        (0..300).map(|seed| run(seed, None).unwrap_or_else(|| panic!("seed {seed}"))).sum();
    assert!(ended > 3_000, "{ended}");
}

#[test]
fn reader_misses_a_write_without_any_of_the_steps() {
    for omission in [Omission::ClockRequests, Omission::SecondRound, Omission::ReaderMajority] {
        assert!((0..3_000).any(|seed| run(seed, Some(omission)).is_none()), "{omission:?}");
    }
}
