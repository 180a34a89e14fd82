//! Compares the rules with the truth, in random histories of one key on three replicas and a fallback replica.

use annulus_engine::model::causality::Sibling;
use annulus_engine::model::rng::Rng;
use annulus_engine::model::{Context, NamespaceId, Value};

use super::*;

const TOKEN: Token = Token(5);
const REPLICAS: usize = 3;
/// Each origin's sequences up to this one were skipped when its directory was created.
const SKIPPED: u64 = 10;

/// A shard that never compacts, except when it purges the key.
#[derive(Default)]
struct Shard {
    seen: SeenSet,
    /// Every record of the key that it has stored, oldest first.
    records: Vec<Record>,
}

struct History {
    mode: Mode,
    /// The replicas, and then the fallback replica. The ID of each node is its position.
    shards: Vec<Shard>,
    /// Each write, as its coordinator has sent it.
    writes: Vec<Record>,
    rng: Rng,
}

fn like(timestamp: Timestamp, dot: Dot) -> RecordRef<'static> {
    let (namespace, kind, key, value) = (NamespaceId(0), Kind::Put, b"key", Value::EMPTY);
    RecordRef {
        token: TOKEN,
        namespace,
        incarnation: 1,
        kind,
        dot,
        timestamp,
        expiry_ms: 0,
        key,
        value,
    }
}

fn node_id(index: usize) -> u32 {
    u32::try_from(index).unwrap()
}

fn versions(values: Vec<Found>) -> BTreeSet<(Timestamp, Dot)> {
    values.into_iter().map(|it| it.version).collect()
}

impl Shard {
    fn state(&self) -> KeyState<'_> {
        let state = self.records.last().map(|it| KeyState::of_borrowed(it).unwrap());
        let mut state = state.unwrap_or_default();
        state.fill(&self.seen.base());
        state
    }

    /// The latest record, as it would be sent.
    fn filled(&self) -> Option<Record> {
        let last = self.records.last()?;
        Some(if last.kind == Kind::Siblings {
            self.state().to_record(&last.as_ref())
        } else {
            last.clone()
        })
    }

    fn apply(&mut self, write: &Record) {
        if self.seen.contains(write.dot) {
            return;
        }
        let (mut record, mut seen) = (write.clone(), self.seen.clone());
        seen.see(write.dot, write.timestamp);
        if write.kind == Kind::Siblings {
            let mut state = self.state().merge(&KeyState::of_borrowed(write).unwrap());
            state.siblings().iter().for_each(|it| _ = seen.see(it.dot, it.timestamp));
            state.strip(&self.seen.base());
            record = state.to_record(&write.as_ref());
        }
        self.seen = seen;
        if self.records.last().is_none_or(|last| last.timestamp <= record.timestamp) {
            self.records.push(record);
        }
    }
}

impl History {
    fn new(seed: u64) -> History {
        let mut shards = Vec::from_iter((0..=REPLICAS).map(|_| Shard::default()));
        for (shard, origin) in (0..REPLICAS).flat_map(|it| (0..=REPLICAS).map(move |of| (it, of))) {
            shards[shard].seen.void_up_to(OriginId(node_id(origin)), SKIPPED, Timestamp::ZERO);
        }
        let mode = if seed.is_multiple_of(2) { Mode::Lww } else { Mode::Siblings };
        let mut history = History { mode, shards, writes: Vec::new(), rng: Rng::new(seed) };
        for _ in 0..history.rng.below(7) {
            if history.rng.one_in(3) { history.catch_up_and_purge() } else { history.write() }
        }
        history
    }

    /// A write that two nodes acknowledge.
    fn write(&mut self) {
        let origin = self.rng.index(REPLICAS + usize::from(self.mode == Mode::Lww));
        let timestamp = Timestamp(self.writes.len() as u64 + 1);
        let earlier = self.writes.iter().filter(|it| it.dot.origin.0 == node_id(origin)).count();
        let dot = Dot { origin: OriginId(node_id(origin)), sequence: SKIPPED + 1 + earlier as u64 };
        let (is_delete, like) = (self.rng.one_in(3), like(timestamp, dot));
        let write = if self.mode == Mode::Lww {
            RecordRef { kind: if is_delete { Kind::Delete } else { Kind::Put }, ..like }.to_owned()
        } else {
            let mut state = self.shards[origin].state();
            let context = if self.rng.one_in(3) { Context::default() } else { state.context() };
            let value = Value::EMPTY;
            let sibling =
                Sibling { dot, timestamp, is_delete, is_blind: false, expiry_ms: 0, value };
            state.write(sibling, &context).unwrap();
            state.to_record(&like)
        };
        let second = (origin + 1 + self.rng.index(REPLICAS - 1)) % REPLICAS;
        let third = self.rng.index(REPLICAS);
        [origin, second, third].into_iter().for_each(|it| self.shards[it].apply(&write));
        self.writes.push(write);
    }

    /// The fallback replica drops its hints, but still claims its own writes.
    fn catch_up_and_purge(&mut self) {
        let (replicas, fallback) = self.shards.split_at_mut(REPLICAS);
        for shard in replicas {
            self.writes.iter().for_each(|write| shard.apply(write));
            let latest = Vec::from_iter(shard.filled());
            if merge::live_values(&latest, self.mode, WallMicros(0)).is_empty()
                && !self.rng.one_in(3)
            {
                shard.records.clear();
            }
        }
        fallback[0] = Shard::default();
        for write in self.writes.iter().filter(|it| it.dot.origin.0 == node_id(REPLICAS)) {
            fallback[0].seen.void_up_to(write.dot.origin, write.dot.sequence, write.timestamp);
        }
    }

    /// Makes some consecutive records of a shard unreadable.
    fn damage(&mut self, index: usize) -> Hole {
        let records = &mut self.shards[index].records;
        let start = self.rng.index(records.len() + 1);
        let end = start + self.rng.index(records.len() - start + 1);
        let lost = records.drain(start..end).map(|it| it.timestamp).max().unwrap_or_default();
        // The table contains other keys too.
        Hole::new(TokenRange::FULL, lost.max(Timestamp(self.rng.below(8))))
    }

    fn page(&self, index: usize, holes: Vec<Hole>) -> Page {
        let (range, seen) = (TokenRange::FULL, self.shards[index].seen.clone());
        let partitions = vec![Partition { range, incarnation: 1, base: seen.base(), seen }];
        Page { node: node_id(index), partitions, holes }
    }
}

#[test]
fn restore_beside_holes_is_exact_unless_two_nodes_fail_to_count() {
    let (mut exact_beside_two, mut inexact) = (0, 0);
    for seed in 0..60_000 {
        let mut history = History::new(seed);
        let (mode, now) = (history.mode, WallMicros(0));
        let expected = versions(merge::live_values(&history.writes, mode, now));
        let absent = history.rng.index(3 * REPLICAS);
        let mut pages = Vec::new();
        for index in (0..=REPLICAS).filter(|it| *it != absent) {
            let holes = Vec::from_iter(
                (0..history.rng.index(3).min(history.rng.index(4))).map(|_| history.damage(index)),
            );
            pages.push(history.page(index, holes));
        }
        let views = Vec::from_iter(pages.iter().map(|page| KeyView {
            source: Some((page.node, &page.partitions[0])),
            hole: page.holes.iter().map(|it| it.newest).max(),
            record: history.shards[page.node as usize].records.last().map(Record::as_ref),
        }));
        let restored = versions(live_values(&views, mode, now).unwrap());

        let readable = views.iter().filter_map(|view| KeyState::of_record(&view.record?).ok());
        let readable = readable.flat_map(|it| Vec::from_iter(it.live(now).map(Sibling::version)));
        assert!((&BTreeSet::from_iter(readable) & &expected).is_subset(&restored), "seed {seed}");

        let absent = usize::from(absent <= REPLICAS);
        let lacking = unvouched(&pages, &[]).first().map_or(0, |it| it.nodes.len());
        if absent + lacking >= 2 {
            inexact += u32::from(restored != expected);
            continue;
        }
        assert_eq!(restored, expected, "seed {seed}");
        let damaged = pages.iter().filter(|page| !page.holes.is_empty()).count();
        exact_beside_two += u32::from(absent + damaged >= 2);
    }
    assert!(exact_beside_two > 1_000 && inexact > 1_000, "{exact_beside_two} {inexact}");
}
