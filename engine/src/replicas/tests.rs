//! Compares the state of the partitions with plain seen-sets that receive every dot.

use super::*;
use crate::model::rng::Rng;
use crate::tables::metadata::EditMetadata;

const BITS: u32 = 1;

fn assert_same(replicas: &Replicas, model: &[SeenSet], seed: u64) {
    for (partition, set) in replicas.partitions().zip(model) {
        assert_eq!(*replicas.of(partition).seen, *set, "seed {seed}");
    }
}

fn assert_sealed(sealed: &SealedReplicas, model: &[SeenSet], seed: u64) {
    // A flush that is retried reads the state again.
    for first in [0, 1, 0] {
        let states = sealed.states(first..sealed.partition_count());
        let sets: Vec<SeenSet> = states.map(|(_, it)| SeenSet::clone(&it.seen)).collect();
        assert_eq!(sets, model[first as usize..], "seed {seed}");
    }
}

#[test]
fn sets_contain_exactly_the_marked_dots_whenever_they_are_read() {
    for seed in 0..20 {
        let mut rng = Rng::new(seed);
        let mut below = |end: u32| u32::try_from(rng.next_u64() % u64::from(end)).unwrap();
        let mut replicas = Replicas::new(BITS, &Layout::default());
        let mut model = vec![SeenSet::new(); 1 << BITS];
        let mut sealed = (replicas.seal(), model.clone());
        // With more than three origins, they replace each other in a line.
        let origins = 1 + below(5);
        for step in 1..1000 {
            let partition = PartitionId(below(1 << replicas.bits()));
            let token = partition.range(replicas.bits()).first;
            let set = &mut model[partition.0 as usize];
            let (origin, stamp) = (OriginId(below(origins)), Timestamp(step));
            // Mostly the next dot, otherwise one near it.
            let distance = if below(8) == 0 { below(9) } else { 5 };
            let sequence = (set.last(origin) + u64::from(distance)).saturating_sub(4);
            let dot = Dot { origin, sequence };
            assert_eq!(replicas.has_seen(token, dot), set.contains(dot), "seed {seed}");
            let incarnation = replicas.incarnation(token);
            match below(200) {
                0 => {
                    replicas.control(&Control::DropPartition { partition, incarnation });
                    assert_eq!(replicas.incarnation(token), incarnation + 1);
                    *set = SeenSet::new();
                }
                1 if model.len() < 8 => {
                    replicas.control(&Control::Split);
                    model = model.iter().flat_map(|whole| [whole.clone(), whole.clone()]).collect();
                }
                2..4 => {
                    replicas.void(origin, sequence, stamp);
                    let lacking = model.iter_mut().filter(|set| set.of(origin).base() < sequence);
                    lacking.for_each(|set| set.void_up_to(origin, sequence, stamp));
                }
                4..10 => {
                    let (adopted, mut seen) = (set_of([(dot, stamp)]), Vec::new());
                    adopted.encode(&mut seen);
                    replicas.control(&Control::Seen { partition, incarnation, seen: &seen });
                    model[partition.0 as usize].union(&adopted);
                }
                10..14 => {
                    assert_sealed(&sealed.0, &sealed.1, seed);
                    sealed = (replicas.seal(), model.clone());
                }
                14..18 => assert_same(&replicas, &model, seed),
                _ => {
                    replicas.see(partition, dot, stamp);
                    model[partition.0 as usize].see(dot, stamp);
                }
            }
        }
        assert_same(&replicas, &model, seed);
    }
}

#[test]
fn dots_in_order_do_not_copy_a_shared_set() {
    let mut replicas = Replicas::new(BITS, &Layout::default());
    let dot = |origin, sequence| Dot { origin: OriginId(origin), sequence };
    (1..=3).for_each(|origin| replicas.see(PartitionId(0), dot(origin, 7), Timestamp(1)));
    let announced = Rc::clone(&replicas.of(PartitionId(0)).seen);
    for origin in 1..=3 {
        assert!(!replicas.has_seen(Token::MIN, dot(origin, 8)));
        replicas.see(PartitionId(0), dot(origin, 8), Timestamp(2));
    }
    assert_eq!(replicas.incarnation_of(PartitionId(0)), FIRST_INCARNATION);
    assert!(Rc::ptr_eq(&announced, &replicas.entries.get(PartitionId(0)).borrow().seen));
    assert_eq!(replicas.of(PartitionId(0)).seen.last(OriginId(3)), 8);
    assert_eq!(announced.last(OriginId(3)), 7);
}

#[test]
fn seal_copies_only_partitions_that_were_written_or_dropped() {
    let (layout, origin) = (Layout::default(), OriginId(1));
    let mut replicas = Replicas::new(6, &layout);
    replicas.void(origin, 5, Timestamp(1));
    replicas.see(PartitionId(3), Dot { origin, sequence: 6 }, Timestamp(2));
    replicas.control(&Control::DropPartition { partition: PartitionId(9), incarnation: 1 });
    let untouched = Rc::clone(&replicas.entries.blank().borrow().seen);
    let owners = Rc::strong_count(&untouched);
    let (sealed, mut metadata) = (replicas.seal(), EditMetadata::default());
    assert_eq!(Rc::strong_count(&untouched), owners + 1);
    sealed.note_in(&mut metadata, &layout, 0..sealed.partition_count());
    let stored = [3, 9].map(PartitionId).map(|it| (it, replicas.of(it).clone()));
    assert_eq!(metadata.replicas, stored);
}

#[test]
fn writes_that_a_full_set_leaves_out_are_bounded_by_a_timestamp() {
    let (mut replicas, runs) =
        (Replicas::new(1, &Layout::default()), crate::model::seen::RUNS_MAX as u64);
    let dot = |sequence| (Dot { origin: OriginId(1), sequence }, Timestamp(sequence));
    for (dot, stamp) in (1..=runs).map(|run| dot(4 * run)) {
        replicas.see(PartitionId(0), dot, stamp);
    }
    assert_eq!(replicas.unnoted_max(), Timestamp::ZERO);
    replicas.see(PartitionId(0), dot(6).0, Timestamp(6));
    assert_eq!(replicas.unnoted_max(), Timestamp(6));
    // A union drops the last run instead.
    replicas.add_set(PartitionId(0), &set_of([dot(10)]));
    assert_eq!(replicas.unnoted_max(), Timestamp(4 * runs));
}
