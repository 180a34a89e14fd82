//! Random schedules of one call against a model of its key. Attempts run in any order, also after the call has ended,
//! and replies are late or lost.

use annulus_wire::fields::OnceId;
use annulus_wire::response::decode_write;
use annulus_wire::status::Class;

use super::*;

const SEEDS: u64 = 20_000;

struct Rng(u64);

/// A linearizable key.
#[derive(Default)]
struct Register {
    is_present: bool,
    remembered: Option<OnceId>,
    forgotten: u64,
    fence: u64,
    effects: u32,
}

impl Rng {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) as usize % bound
    }
}

impl Register {
    /// Other clients put or delete the key, crowd out our entry, or store a refusal.
    fn interfere(&mut self, rng: &mut Rng) {
        match rng.below(8) {
            0..4 => self.is_present = rng.below(2) == 0,
            4 => {
                self.forgotten =
                    self.forgotten.max(self.remembered.take().map_or(WALL_US, |it| it.number))
            }
            5 => self.fence = self.fence.max(WALL_US) + 100_000,
            _ => {}
        }
    }

    fn execute(&mut self, write: &WriteOptions<'_>) -> Answer {
        let (number, is_conditional) =
            (write.once.map_or(u64::MAX, |it| it.number), write.condition == Condition::IfAbsent);
        if write.once.is_some() && write.once == self.remembered {
            return ok();
        } else if number <= self.forgotten {
            return failed(Status::OLD_ID, 0);
        } else if is_conditional && self.is_present {
            if write.flags.has(OperationFlags::REPEATED) {
                self.fence = self.fence.max(write.once.unwrap().number);
            }
            return written(Status::CONDITION_FALSE, 0);
        } else if is_conditional && number <= self.fence {
            return failed(Status::OLD_ID, self.fence);
        }
        (self.is_present, self.remembered) = (true, write.once.or(self.remembered));
        self.effects += 1;
        ok()
    }
}

/// Runs a put, alone or as a batch, and then its remaining attempts. Returns the driver and the result of the call.
fn race(
    seed: u64,
    mode: Mode,
    condition: Condition,
    mut execute: impl FnMut(&mut Rng, &WriteOptions<'_>, Instant) -> Answer,
) -> (Driver, Answer) {
    let (rng, mut driver) = (&mut Rng(seed), Driver::with_full_budget());
    let (is_batch, operations) =
        (rng.below(2) == 0, [put(b"k", WriteOptions { condition, ..Default::default() })]);
    let request =
        if is_batch { Outgoing::Batch(&operations) } else { Outgoing::Operation(operations[0]) };
    let running = &mut driver.begin(mode, request);
    // By attempt.
    let (mut has_run, mut has_ended, mut replies) =
        ([false; 64], [false; 64], [const { None }; 64]);
    for _ in 0..rng.below(60) {
        let attempt = rng.below(running.sent.len());
        match rng.below(10) {
            _ if running.call.is_finished() => break,
            0 | 1 => _ = driver.wake(running),
            2..6 if !has_run[attempt] => {
                let reply = match rng.below(8) {
                    0 => failed(Status::UNAVAILABLE, 0),
                    _ => execute(rng, &running.sent[attempt][0], driver.now),
                };
                (has_run[attempt], replies[attempt]) =
                    (true, Some(if is_batch { batch(&[reply]) } else { reply }));
            }
            action @ 6.. if !has_ended[attempt] => {
                let reply = if action == 6 {
                    Some(failed(Status::MAY_BE_APPLIED, 0))
                } else {
                    replies[attempt].take()
                };
                has_ended[attempt] =
                    reply.map(|reply| driver.reply(running, attempt, reply)).is_some();
            }
            _ => {}
        }
    }
    running.call.finish(&mut driver.hedger, driver.now);
    for (writes, _) in running.sent.iter().zip(has_run).filter(|(_, has_run)| !has_run) {
        execute(rng, &writes[0], driver.now);
    }
    let answer = running.call.take_answer();
    (driver, if is_batch { results(&answer, 1).remove(0) } else { answer })
}

#[test]
fn linearizable_write_is_applied_once_and_never_after_a_refusal() {
    let mut answered = 0;
    for seed in 0..SEEDS {
        let condition = if seed % 4 == 0 { Condition::Always } else { Condition::IfAbsent };
        let mut key = Register::default();
        let (_, answer) = race(seed, Mode::Linearizable, condition, |rng, write, _| {
            key.interfere(rng);
            key.execute(write)
        });
        let effects = match answer.status {
            Status::OK => 1..=1,
            Status::MAY_BE_APPLIED => 0..=1,
            _ => 0..=0,
        };
        assert!(
            effects.contains(&key.effects),
            "seed {seed}: {} with {} effects",
            answer.status,
            key.effects
        );
        answered += u64::from(answer.status.class() == Class::Answered);
    }
    assert!(answered > SEEDS / 2, "{answered}");
}

#[test]
fn repeated_write_is_never_stamped_above_its_result_or_the_next_write() {
    let mut answered = 0;
    for seed in 0..SEEDS {
        let mut highest = 0;
        let (mut driver, answer) = race(seed, Mode::Lww, Condition::Always, |rng, write, now| {
            let (bounds, clock_ms) =
                (write.bounds().unwrap(), now.0 / MS + [900, 1_000, 1_015, 1_050][rng.below(4)]);
            let timestamp = (clock_ms * TICKS_PER_MS).max(bounds.floor.0 + 1);
            if timestamp > bounds.cap.0 {
                return failed(Status::PAST_CAP, timestamp);
            }
            highest = highest.max(timestamp);
            written(Status::OK, timestamp)
        });
        match answer.status {
            Status::OK => assert_eq!(
                decode_write(&answer.body).unwrap().version.timestamp.0,
                highest,
                "seed {seed}"
            ),
            status => assert!(status == Status::MAY_BE_APPLIED || highest == 0, "seed {seed}"),
        }
        let next = driver.put(Mode::Lww, Condition::IfAbsent).sent[0][0].bounds().unwrap();
        assert!(next.floor.0 >= highest && next.cap == Timestamp::MAX, "seed {seed}");
        answered += u64::from(answer.status == Status::OK);
    }
    assert!(answered > SEEDS / 3, "{answered}");
}
