//! Model tests of replication, run against the code that does it: seen-sets, key states, tracking, the
//! merge of records; under loss, duplication, reordering, skewed clocks, crashes that lose the end of a
//! log, slow fallback replicas, catch-up from helpers that are behind, and purges at any time.
//!
//! The oracle keeps whole histories. For every rule there is the schedule without it, in which the
//! same checker must find what the rule prevents: a test that cannot fail proves nothing.
//!
//! # The rule of catch-up
//! The helper sends every record (filled) that has a dot which the lagging replica (`needy`) has not seen;
//! it may skip all that is stamped at or below `needy.lacks(helper)`. The lagging replica merges them, and
//! adopts what the helper had seen when the first page began. Why nothing is lost: take a dot that is
//! adopted without its record. The helper has a later state of its key. Either that has some unseen dot,
//! and was sent; or the lagging replica has seen every dot of it, so it has merged a state at least as late;
//! or the helper has purged it, and then it was on the disk of the lagging replica before. A write that
//! replaced a missed one was stamped after it, so it is not skipped either.

use world::{Counts, World};

mod invariants;
mod node;
mod world;

/// How the namespace resolves conflicts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mode {
    LastWrite,
    Siblings,
}

/// When a tombstone may be purged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Purge {
    /// At or below the purge floor.
    Floor,
    /// With all its dots and its stripped vector below what is stable.
    Stable,
    /// Immediately.
    AtOnce,
    /// When every replica has seen it.
    DotEverywhere,
    /// The same, for key states: their vector is ignored.
    DotOnly,
    /// At or below what replicas know of each other, without fallback replicas.
    Holders,
}

/// The rules of a schedule: those of the code, or without one of them.
#[derive(Clone, Copy, Debug)]
struct Rules {
    mode: Mode,
    purge: Purge,
    holders: u32,
    fallbacks: u32,
    fallback_percent: u64,
    keys: u8,
    loss_percent: u64,
    slow_percent: u64,
    slow_fallbacks: bool,
    crash_percent: u64,
    quiet_sync_percent: u64,
    compares_always: bool,
    is_lively: bool,
    syncs: bool,
    knows_all: bool,
    fills: bool,
    announces_undurable: bool,
    reuses_sequences: bool,
    replicates_events: bool,
    adopts_last: bool,
    skips_by_newest: bool,
    voids_at_once: bool,
    accepts_old_boot_epochs: bool,
    writes_with_gaps: bool,
}

const RULES: Rules = Rules {
    mode: Mode::LastWrite,
    purge: Purge::Floor,
    holders: 3,
    fallbacks: 2,
    fallback_percent: 20,
    keys: 3,
    loss_percent: 20,
    slow_percent: 5,
    slow_fallbacks: false,
    crash_percent: 0,
    quiet_sync_percent: 30,
    compares_always: false,
    is_lively: true,
    syncs: true,
    knows_all: false,
    fills: true,
    announces_undurable: false,
    reuses_sequences: false,
    replicates_events: false,
    adopts_last: false,
    skips_by_newest: false,
    voids_at_once: false,
    accepts_old_boot_epochs: false,
    writes_with_gaps: false,
};

const SIBLINGS: Rules = Rules { mode: Mode::Siblings, ..RULES };

/// How many schedules are searched for the effect of a missing rule.
const SEARCHED: u64 = 5000;

/// Runs schedules; returns the error of each that failed.
fn run(rules: Rules, schedules: u64, steps: usize) -> (Vec<String>, Counts) {
    let mut bad = vec![];
    let mut sum = Counts::default();
    for seed in 0..schedules {
        let mut world = World::new(seed, rules);
        if let Err(what) = world.run(steps) {
            bad.push(format!("seed {seed}: {what}"));
        }
        let counts = &world.counts;
        sum.purged += counts.purged;
        sum.synced += counts.synced;
        sum.skipped += counts.skipped;
        sum.dropped += counts.dropped;
        sum.voided += counts.voided;
        sum.crashed += counts.crashed;
        sum.compared += counts.compared;
    }
    println!("{} of {schedules} are wrong, {sum:?}", bad.len());
    (bad, sum)
}

/// Asserts that no schedule fails, and that purges and catch-ups happened.
fn holds(rules: Rules, schedules: u64) -> Counts {
    let (bad, counts) = run(rules, schedules, 160);
    assert!(bad.is_empty(), "{} of {schedules} schedules, the first: {}", bad.len(), bad[0]);
    assert!(counts.purged > schedules / 2 && counts.synced > schedules / 4, "{counts:?}");
    counts
}

/// Asserts that no schedule fails, without checks of liveness.
fn assert_safety(rules: Rules, schedules: u64) {
    let (bad, counts) = run(Rules { is_lively: false, ..rules }, schedules, 160);
    assert!(bad.is_empty(), "{} of {schedules} schedules, the first: {}", bad.len(), bad[0]);
    assert!(counts.purged > schedules / 2, "{counts:?}");
}

/// The checker finds what the missing rule prevents.
fn fails(rules: Rules) {
    let rules = Rules { is_lively: false, ..rules };
    let found = (0..SEARCHED).find_map(|seed| World::new(seed, rules).run(160).err());
    assert!(found.is_some(), "nothing found in {SEARCHED} schedules: is the rule needed?");
}

#[test]
fn plain_writes_converge_and_deletes_stay_deleted() {
    let counts = holds(RULES, 400);
    assert!(counts.dropped > 100, "fallback replicas must have been done: {counts:?}");
}

#[test]
fn siblings_converge_and_deletes_stay_deleted() {
    holds(SIBLINGS, 400);
}

#[test]
fn siblings_can_be_purged_at_the_stable_timestamp() {
    holds(Rules { purge: Purge::Stable, ..SIBLINGS }, 300);
}

#[test]
fn five_replicas_converge() {
    holds(Rules { holders: 5, fallbacks: 1, ..RULES }, 100);
    holds(Rules { holders: 5, fallbacks: 1, ..SIBLINGS }, 100);
}

#[test]
fn slow_fallbacks_delay_the_purge_and_lose_nothing() {
    holds(Rules { slow_fallbacks: true, fallback_percent: 40, ..RULES }, 200);
    holds(Rules { slow_fallbacks: true, fallback_percent: 40, ..SIBLINGS }, 200);
}

#[test]
fn crashes_lose_no_durable_write() {
    let crashes = Rules { crash_percent: 70, ..RULES };
    assert!(holds(crashes, 300).voided > 300);
    holds(Rules { mode: Mode::Siblings, ..crashes }, 300);
    // The gap of a fallback replica is never void, so `stable` ends before it: the floor does not.
    assert_safety(Rules { mode: Mode::Siblings, purge: Purge::Stable, ..crashes }, 300);
}

#[test]
fn equal_seen_sets_imply_equal_data() {
    for mode in [Mode::LastWrite, Mode::Siblings] {
        let rules = Rules { mode, compares_always: true, loss_percent: 10, ..RULES };
        assert!(holds(rules, 150).compared > 1000);
    }
}

#[test]
fn replicas_diverge_without_fill() {
    // Every message arrives, late; catch-up would hide it.
    let late = Rules { slow_percent: 50, loss_percent: 0, keys: 2, fallbacks: 0, ..SIBLINGS };
    let rules =
        Rules { syncs: false, knows_all: true, fallback_percent: 0, purge: Purge::Stable, ..late };
    assert_safety(rules, 300);
    fails(Rules { fills: false, ..rules });
}

#[test]
fn immediate_tombstone_purge_resurrects_values() {
    fails(Rules { purge: Purge::AtOnce, ..RULES });
    fails(Rules { purge: Purge::AtOnce, ..SIBLINGS });
}

#[test]
fn lww_purge_is_unsafe_on_tombstone_presence_alone() {
    fails(Rules { purge: Purge::DotEverywhere, knows_all: true, ..RULES });
}

#[test]
fn sibling_purge_is_unsafe_on_tombstone_dot_alone() {
    fails(Rules { purge: Purge::DotOnly, knows_all: true, ..SIBLINGS });
}

#[test]
fn ignoring_fallback_promises_resurrects_late_writes() {
    fails(Rules { purge: Purge::Holders, slow_fallbacks: true, fallback_percent: 40, ..RULES });
}

#[test]
fn announcing_unsynced_writes_resurrects_purged_values() {
    let rules = Rules { crash_percent: 25, keys: 2, fallbacks: 0, fallback_percent: 0, ..RULES };
    let rules = Rules { quiet_sync_percent: 2, ..rules };
    holds(rules, 200);
    fails(Rules { announces_undurable: true, ..rules });
}

#[test]
fn sequence_reuse_after_a_crash_loses_a_write() {
    fails(Rules { reuses_sequences: true, crash_percent: 70, ..RULES });
}

#[test]
fn writes_sent_as_events_are_lost() {
    fails(Rules { replicates_events: true, ..SIBLINGS });
}

#[test]
fn adopting_last_pages_seen_set_loses_writes_behind_cursor() {
    fails(Rules { adopts_last: true, keys: 12, loss_percent: 40, ..RULES });
}

#[test]
fn skipping_states_by_newest_dot_loses_other_dots() {
    fails(Rules { skips_by_newest: true, ..SIBLINGS });
}

#[test]
fn voiding_a_gap_without_querying_peers_loses_writes() {
    fails(Rules { voids_at_once: true, crash_percent: 70, ..RULES });
}

#[test]
fn origin_unaware_of_its_own_writes_drops_siblings() {
    fails(Rules { writes_with_gaps: true, crash_percent: 70, ..SIBLINGS });
    let fallbacks = Rules { fallbacks: 1, fallback_percent: 50, ..SIBLINGS };
    fails(Rules { writes_with_gaps: true, ..fallbacks });
}

#[test]
fn old_boot_epoch_message_after_void_splits_the_replicas() {
    let rules =
        Rules { crash_percent: 50, slow_percent: 90, loss_percent: 0, fallbacks: 0, ..SIBLINGS };
    let rules = Rules { fallback_percent: 0, ..rules };
    holds(rules, 200);
    fails(Rules { accepts_old_boot_epochs: true, ..rules });
}
