//! Simulates a key under crashes, loss, reordering, wrong clocks, lost disks, late records and purges;
//! and shows what each rule is for, by leaving it out.
//!
//! Invariant: a run is a function of its seed. Replicas have a log that takes time to sync; in a crash a
//! random part of the unsynced records survives, up to some record. Promises and operations are lost in
//! every restart. Anti-entropy copies records from any replica to any other.

mod exhaustive;
mod world;

use world::{Broken, MS, Message, World};

use super::*;
use crate::consensus::tests::history::{Call, CallResult, Operation, is_linearizable};
use crate::internal::Fate;

/// The seeds of a quick test. Some rules are needed far more rarely.
const SEEDS: u64 = 3_000;

/// Runs a seed; returns whether it was linearizable.
fn run(seed: u64, broken: Broken) -> (bool, World) {
    run_to_end(World::new(seed, broken))
}

/// The same with writes that have ids and are sent three times, to any replica at any time.
fn run_with_repeats(seed: u64, broken: Broken) -> (bool, World) {
    let mut world = World::new(seed, broken);
    world.repeats = true;
    run_to_end(world)
}

fn run_to_end(mut world: World) -> (bool, World) {
    let mut calls = 24;
    for _ in 0..700 {
        world.step(&mut calls);
    }
    let expiries = world.history.iter().filter_map(|put| match put.call {
        Call::Put(to) | Call::Swap { to, .. } if world.ttl_ms(to).is_some() => {
            Some(Operation { call: Call::Expire(to), result: CallResult::Perhaps, ..*put })
        }
        _ => None,
    });
    let history: Vec<_> = world.history.iter().copied().chain(expiries).collect();
    (is_linearizable(&history), world)
}

/// Delivers the messages that are `is_wanted`, and those that follow from them.
fn deliver_all(world: &mut World, is_wanted: impl Fn(&Message) -> bool) {
    while let Some(index) = world.wire.iter().position(&is_wanted) {
        let message = world.wire.swap_remove(index);
        world.deliver(message);
        (0..world.replicas.len()).for_each(|at| world.sync(at));
    }
}

/// Whether a register stays linearizable if a replica that has promised a ballot loses its disk: the
/// proposer crashes, and its ACCEPT reaches a third replica when the first one votes again.
fn outlives_a_promise_of_a_lost_disk(broken: Broken) -> bool {
    let seed = (0..).find(|seed| World::new(*seed, broken).replicas.len() == 5).unwrap();
    let mut world = World::new(seed, broken);
    for replica in &mut world.replicas {
        (replica.ceiling, replica.skew) = (1 << 50, 0);
    }
    let [lost, proposer, third, other, last] = [0, 1, 2, 3, 4];
    world.replicas[proposer].skew = 400;
    let absent = Call::Swap { from: None, to: 1 };
    world.begin(proposer, Goal::Write(Expect::Absent, None), Some(absent));
    let requested = world.wire.clone();
    for message in requested.into_iter().filter(|it| [lost, third].contains(&it.to)) {
        world.deliver(message);
    }
    world.wire.retain(|it| it.to == proposer);
    for answer in std::mem::take(&mut world.wire) {
        world.deliver(answer);
    }
    let accept = *world.wire.iter().find(|it| it.to == third).unwrap();
    world.wire.clear();
    world.crash(lost, true);
    world.crash(proposer, false);
    world.replicas[proposer].log.clear();
    world.replicas[proposer].synced = 0;
    (world.replicas[lost].is_up, world.replicas[proposer].is_up) = (true, true);
    world.replicas[lost].ceiling = 1 << 50;
    (1..5).for_each(|at| world.learn_of_restart(at, lost));
    world.found(lost);
    world.begin(other, Goal::Write(Expect::Always, None), Some(Call::Put(2)));
    let voters = [lost, other, last];
    deliver_all(&mut world, |it| voters.contains(&it.from) && voters.contains(&it.to));
    world.wire.clear();
    world.deliver(accept);
    world.sync(third);
    world.now += MS;
    world.begin(last, Goal::Read, Some(Call::Read));
    let readers = [lost, third, last];
    let among = |it: &Message| readers.contains(&it.from) && readers.contains(&it.to);
    for _ in 0..160 {
        world.now += MS / 4;
        world.time(last);
        deliver_all(&mut world, among);
    }
    assert_eq!(world.history[1].result, CallResult::Made);
    assert!(matches!(world.history[2].result, CallResult::Value(_)), "{:?}", world.history);
    is_linearizable(&world.history)
}

#[test]
fn write_that_a_repair_has_overruled_is_proposed_again() {
    use annulus_engine::model::{Dot, Instant, Timestamp, WallMicros};

    let version = |time| (Timestamp(time), Dot::default());
    let head = |stored, made| {
        let (stored, version) = (version(stored), version(made));
        Head { stored, version, is_put: true, expiry_ms: 0, kept_until_ms: u64::MAX }
    };
    let moment = crate::clock::Moment { now: Instant(0), wall: WallMicros(0) };
    let nodes = [1, 2, 3].map(crate::NodeId);
    let last_step = |found: Head| {
        let goal = Goal::Write(Expect::Version(version(1)), None);
        let (mut op, mut out) =
            (KeyOp::new(nodes[0], &[nodes], goal, 0, Instant(u64::MAX), 1), Vec::new());
        let prepare = |op: &mut KeyOp, ballot, heads: [Head; 2], out: &mut Vec<Step>| {
            op.balloted(version(ballot), out);
            for (node, head) in nodes.into_iter().zip(heads) {
                let accepted = AcceptedState { purged: Timestamp::ZERO, head: Some(head) };
                op.handle_reply(
                    moment,
                    node,
                    Timestamp(ballot),
                    (accepted, Memory::default(), true),
                    out,
                );
            }
        };
        op.begin_after_queue(moment, None, &mut out);
        prepare(&mut op, 2, [head(1, 1); 2], &mut out);
        op.proposed(&mut out);
        assert!(
            op.awaits_acceptance(nodes[1], Timestamp(2))
                && !op.awaits_acceptance(nodes[2], Timestamp(2))
        );
        nodes[1..]
            .iter()
            .for_each(|it| op.refused(moment, *it, Timestamp(2), Timestamp(3), &mut out));
        op.handle_timeout(crate::clock::Moment { now: op.next_timeout(), ..moment }, &mut out);
        prepare(&mut op, 4, [head(2, 2), found], &mut out);
        out.pop()
    };
    assert_eq!(last_step(head(3, 1)), Some(Step::ProposeOwn));
    assert_eq!(
        last_step(head(3, 3)),
        Some(Step::End(Ended::MayBeApplied(0))),
        "another write may have replaced it"
    );
}

#[test]
fn repair_proposes_an_absence_only_if_no_replica_can_return_the_late_record() {
    use annulus_engine::model::Instant;

    let moment = crate::clock::Moment { now: Instant(0), wall: WallMicros(0) };
    let nodes @ [own, other, holder] = [1, 2, 3].map(crate::NodeId);
    let (late, ballot) = ((Timestamp(2), Dot::default()), Timestamp(5));
    let reply = |head| (AcceptedState { purged: Timestamp::ZERO, head }, Memory::default(), true);
    let mut op = KeyOp::new(own, &[nodes], Goal::Mend(late.0), 0, Instant(u64::MAX), 1);
    let out = &mut Vec::new();
    op.begin_after_queue(moment, None, out);
    for node in [own, other] {
        op.handle_reply(moment, node, Timestamp::ZERO, reply(None), out);
    }
    op.handle_timeout(crate::clock::Moment { now: op.next_timeout(), ..moment }, out);
    op.balloted((ballot, Dot::default()), out);
    out.clear();
    for node in [own, other] {
        assert!(op.handle_reply(moment, node, ballot, reply(None), out));
    }
    assert_eq!(*out, []);

    let head =
        Head { stored: late, version: late, is_put: true, expiry_ms: 0, kept_until_ms: u64::MAX };
    op.clone().handle_reply(moment, holder, ballot, reply(Some(head)), out);
    assert_eq!(out.pop(), Some(Step::ProposeSame(holder)));
    op.clone().refused(moment, holder, ballot, Timestamp(6), out);
    assert_eq!(out.pop(), Some(Step::Void));
    op.failed(moment, holder, out);
    assert_eq!(out.pop(), Some(Step::ProposeSame(own)));
}

#[test]
fn expiry_is_one_irreversible_step() {
    let violations = |broken, seeds: u64| {
        (0..seeds).filter(move |seed| {
            let mut world = World::new(*seed, broken);
            (world.has_ttls, world.repeats) = (true, seed.is_multiple_of(2));
            !run_to_end(world).0
        })
    };
    assert_eq!(violations(Broken::Nothing, SEEDS / 3).next(), None);
    assert!(violations(Broken::Expiry, SEEDS).next().is_some(), "the stored expiry is not missed");
}

#[test]
fn one_wrong_clock_ends_no_ttl_early() {
    let count = |broken, error_us, seeds: u64| {
        (0..seeds).fold((0, 0), |(all, early), seed| {
            let mut world = World::new(seed, broken);
            (world.has_ttls, world.repeats) = (true, seed.is_multiple_of(2));
            world.wrong_clock_us = Some(error_us);
            let (is_linearizable, world) = run_to_end(world);
            assert!(is_linearizable || broken != Broken::Nothing, "seed {seed}, {error_us} us");
            (all + world.ttl_proposals, early + world.early_ttl_proposals)
        })
    };
    for error_us in [-2_500, -1_200, 1_200, 500_000] {
        let (all, early) = count(Broken::Nothing, error_us, SEEDS / 12);
        assert!(all > 100 && early == 0, "{early} of {all} with {error_us} us");
        assert!(count(Broken::Clocks, error_us, SEEDS / 12).1 > 0, "{error_us} us");
    }
}

#[test]
fn one_wrong_clock_ends_no_ttl_late() {
    let count = |broken, error_us, new: fn(u64, Broken) -> World| {
        (0..SEEDS / 6).fold((0, 0), |(all, late), seed| {
            let mut world = new(seed, broken);
            (world.has_ttls, world.wrong_clock_us) = (true, Some(error_us));
            let (is_linearizable, world) = run_to_end(world);
            assert!(is_linearizable || broken != Broken::Nothing, "seed {seed}, {error_us} us");
            (all + world.ttl_uses, late + world.late_ttl_uses)
        })
    };
    for new in [World::new, World::with_offers] {
        for error_us in [-6_000, -500_000] {
            let (all, late) = count(Broken::Nothing, error_us, new);
            assert!(all > 100 && late == 0, "{late} of {all} with {error_us} us");
        }
        assert!(count(Broken::Clocks, -500_000, new).1 > 0);
    }
}

#[test]
fn one_wrong_clock_lengthens_a_ttl_by_at_most_a_minute() {
    let lead_ms_max = |error_us| {
        let lead_ms = |seed| {
            let mut world = World::new(seed, Broken::Nothing);
            (world.has_ttls, world.wrong_clock_us) = (true, Some(error_us));
            run_to_end(world).1.ttl_lead_ms_max
        };
        (0..SEEDS / 48).map(lead_ms).max()
    };
    assert!(lead_ms_max(50_000_000) > Some(49_000));
    assert_eq!(lead_ms_max(70_000_000), Some(0));
}

/// A replica promises a high ballot, restarts, and is asked for a lower one.
#[test]
fn promise_survives_a_restart_through_the_ceiling() {
    let is_right = |seed, broken| {
        let mut world = World::new(seed, broken);
        world.replicas.truncate(3);
        let [low, restarted, high] = [0, 1, 2];
        let run_between = |world: &mut World, pair: [usize; 2]| {
            for _ in 0..40 {
                world.now += MS / 20;
                world.sync(pair[0]);
                world.time(pair[0]);
                deliver_all(world, |it| pair.contains(&it.from) && pair.contains(&it.to));
            }
        };
        let create = |world: &mut World, at, to| {
            world.begin(at, Goal::Write(Expect::Absent, None), Some(Call::Swap { from: None, to }));
            world.sync(at);
        };
        world.replicas[high].skew = 100_000;
        create(&mut world, high, 1);
        deliver_all(&mut world, |it| it.to == restarted);
        deliver_all(&mut world, |it| it.to == high);
        world.wire.clear();
        for at in [restarted, high] {
            world.crash(at, false);
            world.replicas[at].is_up = true;
            world.learn_of_restart(low, at);
        }
        create(&mut world, low, 2);
        run_between(&mut world, [low, restarted]);
        world.wire.clear();
        world.begin(high, Goal::Read, Some(Call::Read));
        (0..10).for_each(|_| run_between(&mut world, [high, low]));
        is_linearizable(&world.history)
    };
    assert!((0..20).all(|seed| is_right(seed, Broken::Nothing)));
    assert!(!(0..20).all(|seed| is_right(seed, Broken::Ceiling)));
}

#[test]
fn promise_from_a_lost_disk_is_not_trusted() {
    assert!(outlives_a_promise_of_a_lost_disk(Broken::Nothing));
    assert!(!outlives_a_promise_of_a_lost_disk(Broken::Bar));
}

#[test]
fn key_is_linearizable_under_crashes_disk_loss_and_purges() {
    let (mut answered, mut repaired, mut without_prepare) = (0, 0, 0);
    for seed in 0..SEEDS {
        let (is_right, world) = run(seed, Broken::Nothing);
        assert!(is_right, "seed {seed}");
        let is_answered =
            |it: &&Operation| !matches!(it.result, CallResult::Perhaps | CallResult::NotStarted);
        answered += world.history.iter().filter(is_answered).count();
        repaired += world.repaired;
        without_prepare += world.without_prepare;
    }
    assert!(answered as u64 > SEEDS * 8, "{answered} answers prove little");
    assert!(
        repaired > 20 && without_prepare > SEEDS / 2,
        "{repaired} mended, {without_prepare} without a question"
    );
}

#[test]
fn key_is_linearizable_if_only_some_writes_reserve_ballots() {
    for seed in 0..SEEDS {
        let mut world = World::new(seed, Broken::Nothing);
        (world.has_cold_writes, world.repeats) = (true, seed.is_multiple_of(2));
        assert!(run_to_end(world).0, "seed {seed}");
    }
}

#[test]
fn key_is_linearizable_if_batches_compete_with_operations() {
    let (mut chosen, mut unproposed, mut proposed) = (0, 0, 0);
    for seed in 0..SEEDS {
        let (is_right, world) = run_to_end(World::with_batches(seed, Broken::Nothing));
        assert!(is_right, "seed {seed}");
        chosen += world.chosen_in_batch;
        unproposed += world.continued[Fate::Unstored as usize];
        proposed += world.continued[Fate::Logged as usize];
    }
    println!("{chosen} chosen; {unproposed} continued before their proposal, {proposed} after it");
    assert!(chosen.min(unproposed).min(proposed) > SEEDS / 10, "so few batches prove little");
}

#[test]
fn disabling_a_rule_of_batches_causes_a_violation() {
    for broken in [Broken::Newer, Broken::Continuation] {
        let missed = (0..SEEDS).find(|seed| !run_to_end(World::with_batches(*seed, broken)).0);
        let seed = missed.unwrap_or_else(|| panic!("{broken:?} is not missed"));
        println!("{broken:?} is missed at seed {seed}");
    }
}

#[test]
fn key_is_linearizable_if_offers_compete_with_two_rounds() {
    let mut counts = [0; 6];
    for seed in 0..SEEDS {
        let (is_right, world) = run_to_end(World::with_offers(seed, Broken::Nothing));
        assert!(is_right, "seed {seed}");
        let [unstored, offered, logged] = world.continued;
        let World { chosen_in_batch, blind_replacements, closed_offers, .. } = world;
        let found = [chosen_in_batch, blind_replacements, closed_offers, unstored, offered, logged];
        counts.iter_mut().zip(found).for_each(|(sum, count)| *sum += count);
    }
    println!("chosen, blind, closed, and continued by their fate: {counts:?}");
    assert!(counts.iter().all(|it| *it > SEEDS / 30), "so few offers prove little");
}

#[test]
fn disabling_a_rule_of_offers_causes_a_violation() {
    use Broken::*;

    for broken in [OfferBase, OfferPromise, OfferWindow, OfferLast, OfferFate] {
        let missed = (0..10 * SEEDS).find(|seed| !run_to_end(World::with_offers(*seed, broken)).0);
        let seed = missed.unwrap_or_else(|| panic!("{broken:?} is not missed"));
        println!("{broken:?} is missed at seed {seed}");
        assert!(
            run_to_end(World::with_offers(seed, Nothing)).0,
            "seed {seed} fails with all rules"
        );
    }
}

#[test]
fn one_wrong_clock_starts_no_offered_ttl_early() {
    let count = |broken, error_us| {
        (0..SEEDS / 12).fold((0, 0), |(chosen, early), seed| {
            let mut world = World::with_offers(seed, broken);
            (world.has_ttls, world.wrong_clock_us) = (true, Some(error_us));
            let (is_linearizable, world) = run_to_end(world);
            assert!(is_linearizable || broken != Broken::Nothing, "seed {seed}, {error_us} us");
            (chosen + world.chosen_in_batch, early + world.early_ttl_proposals)
        })
    };
    for error_us in [-2_500, -1_200, 1_200, 500_000] {
        let (chosen, early) = count(Broken::Nothing, error_us);
        assert!(chosen > 30 && early == 0, "{early} early, {chosen} chosen with {error_us} us");
    }
    assert!(count(Broken::Clocks, -2_500).1 > 0);
}

#[test]
#[ignore = "slow"]
fn retried_write_is_applied_once() {
    let (mut recalled, mut made) = (0, 0);
    for seed in 0..SEEDS {
        let (is_right, world) = run_with_repeats(seed, Broken::Nothing);
        assert!(is_right, "seed {seed}");
        recalled += world.recalled;
        made += world.history.iter().filter(|it| it.result == CallResult::Made).count();
    }
    assert!(recalled > SEEDS && made as u64 > SEEDS, "{recalled} recalled, {made} made");
    let is_missed = (0..SEEDS).any(|seed| !run_with_repeats(seed, Broken::Once).0);
    assert!(is_missed, "that keys remember no writes is not missed");
    assert!(
        (0..SEEDS).any(|seed| !run_with_repeats(seed, Broken::Fence).0),
        "the fence is not missed"
    );
}

#[test]
fn disabling_any_rule_causes_a_violation() {
    // Each search starts near the first seed that fails, because some are rare.
    for (broken, first) in [
        (Broken::Promises, 101_200),
        (Broken::Late, 13_200),
        (Broken::Founding, 0),
        (Broken::Purged, 300),
        (Broken::Settling, 0),
        (Broken::Memory, 0),
        (Broken::Ahead, 1_000),
        (Broken::Doubt, 3_300),
    ] {
        let missed = (first..first + 20 * SEEDS).find(|seed| !run(*seed, broken).0);
        let seed = missed.unwrap_or_else(|| panic!("{broken:?} is not missed"));
        println!("{broken:?} is missed at seed {seed}");
        // This also catches a real loss of the rule, however rare its seeds are.
        assert!(run(seed, Broken::Nothing).0, "seed {seed} fails with all rules");
    }
}

#[test]
#[ignore = "slow"]
fn key_is_linearizable_with_further_seeds() {
    for seed in SEEDS..10 * SEEDS {
        assert!(run(seed, Broken::Nothing).0, "seed {seed}");
        assert!(run_to_end(World::with_offers(seed, Broken::Nothing)).0, "seed {seed} with offers");
    }
}
