//! Tests of the lease's rules, with scripted outcomes and clocks.

use annulus_model::Timestamp;

use super::*;

/// The lease of the TTL of 10 s.
const LEASE_MS: u64 = 8_500;
const NOT_STARTED: Outcome = Outcome::NotStarted { retry_after_nanos: 0 };

struct Run {
    lease: Lease,
    now: Clocks,
}

fn version(number: u64) -> Version {
    Version { timestamp: Timestamp(number), ..Version::default() }
}

impl Run {
    fn new(limit: Instant) -> Run {
        let options =
            LeaseOptions { ttl_nanos: 10_000 * MS, limit, timeout_nanos: 60_000 * MS, seed: 1 };
        Run { lease: Lease::new(options, Clocks::default()), now: Clocks::default() }
    }

    fn about_to_write() -> Run {
        let mut run = Run::new(Instant(u64::MAX));
        run.script(&[("Get", Outcome::Absent), ("Queue", Outcome::Turn)]);
        run
    }

    fn holding() -> Run {
        let mut run = Run::about_to_write();
        run.script(&[("Put { condition: IfAbsent", Outcome::Applied(version(1)))]);
        assert_eq!((run.lease.token(), run.is_held()), (Some(1), true));
        run
    }

    fn is_held(&self) -> bool {
        self.lease.is_held(self.now)
    }

    fn ms(&self) -> u64 {
        self.now.monotonic.0 / MS
    }

    fn pass(&mut self, nanos: u64) {
        self.now.monotonic.0 += nanos;
        self.now.boot.0 += nanos;
    }

    /// The next action that is no pause.
    fn request(&mut self) -> Action {
        loop {
            match self.lease.next(self.now) {
                Action::Sleep { until } => {
                    assert!(until > self.now.monotonic);
                    self.pass(until.nanos_since(self.now.monotonic));
                }
                action => return action,
            }
        }
    }

    /// Expects requests whose text begins so, and answers each at once.
    #[track_caller]
    fn script(&mut self, steps: &[(&str, Outcome)]) {
        for (expected, outcome) in steps {
            let action = format!("{:?}", self.request());
            assert!(action.starts_with(expected), "{action} instead of {expected}");
            self.lease.receive(*outcome, self.now);
        }
    }
}

#[test]
fn lease_ends_by_either_clock_and_is_not_revived_by_a_late_renewal() {
    for is_suspended in [false, true] {
        let mut run = Run::holding();
        assert!(matches!(run.request(), Action::Put { .. }));
        assert_eq!(run.ms(), LEASE_MS / 3);
        let clock = if is_suspended { &mut run.now.boot } else { &mut run.now.monotonic };
        *clock = Instant(LEASE_MS * MS);
        assert!(!run.is_held());
        run.lease.receive(Outcome::Applied(version(2)), run.now);
        assert!(!run.is_held());
        assert!(matches!(run.lease.next(run.now), Action::Sleep { .. }), "the holder may be busy");
        run.lease.end();
        assert!(matches!(run.request(), Action::Delete { version: it, .. } if it == version(2)));
    }
}

#[test]
fn renewal_is_repeated_within_the_lease_despite_a_long_retry_after() {
    let mut run = Run::holding();
    let limited = Outcome::NotStarted { retry_after_nanos: 60_000 * MS };
    run.script(&[("Put", limited), ("Put", limited)]);
    let Action::Put { deadline, .. } = run.request() else { panic!("it has given up") };
    assert!(deadline <= Instant(LEASE_MS * MS));
    run.lease.receive(Outcome::Applied(version(2)), run.now);
    run.pass((LEASE_MS - 1) * MS);
    assert!(run.is_held());
}

#[test]
fn renewal_reads_after_a_false_condition() {
    let mut run = Run::holding();
    let changed = ("Put", Outcome::ConditionFalse(Some(version(2))));
    run.script(&[changed, ("Get", NOT_STARTED), ("Get", Outcome::Own(version(2))), changed]);
    assert!(run.is_held());
    run.script(&[("Get", Outcome::Other(version(3)))]);
    assert_eq!((run.is_held(), run.request()), (false, Action::Done));
}

#[test]
fn queue_is_repeated_without_other_requests() {
    let mut run = Run::new(Instant(u64::MAX));
    let waiting = ("Queue", Outcome::StillWaiting);
    run.script(&[("Get", Outcome::Other(version(1))), waiting, waiting]);
    assert_eq!(run.ms(), 0);
    run.script(&[waiting, ("Queue", Outcome::Turn)]);
    run.script(&[("Put", Outcome::ConditionFalse(Some(version(2))))]);
    let (version, until) = (Some(version(2)), Instant(u64::MAX));
    assert_eq!(run.request(), Action::Queue { version, waited_us: 200_000, until });
}

#[test]
fn waiter_without_a_queue_watches_or_polls_for_one_attempt() {
    let mut run = Run::new(Instant(u64::MAX));
    let taken = ("Get", Outcome::Other(version(1)));
    run.script(&[taken, ("Queue", Outcome::CannotWait), ("Watch", Outcome::CannotWait), taken]);
    assert!((250..750).contains(&run.ms()));
    run.script(&[("Watch", Outcome::Absent), ("Put", Outcome::ConditionFalse(None)), taken]);
    assert!(matches!(run.request(), Action::Queue { .. }));
}

#[test]
fn limited_wait_ends_with_an_attempt_and_a_cancel() {
    let mut run = Run::new(Instant(500 * MS));
    run.script(&[("Get", Outcome::Other(version(1)))]);
    assert!(matches!(run.request(), Action::Queue { until, .. } if until == Instant(500 * MS)));
    run.pass(500 * MS);
    run.lease.receive(Outcome::StillWaiting, run.now);
    run.script(&[("Get", Outcome::Absent), ("Put", Outcome::ConditionFalse(None))]);
    assert!(!run.lease.is_acquiring() && run.lease.token().is_none());
    run.script(&[("Cancel", Outcome::Unknown)]);
    assert_eq!(run.request(), Action::Done);
}

#[test]
fn slow_acquisition_is_repeated_with_its_own_version() {
    let mut run = Run::about_to_write();
    run.request();
    run.now.boot.0 += (LEASE_MS / 2 + 1) * MS;
    run.lease.receive(Outcome::Applied(version(1)), run.now);
    assert!(!run.is_held());
    run.script(&[("Get", Outcome::Own(version(1)))]);
    run.script(&[("Put { condition: IfVersion", Outcome::Applied(version(2)))]);
    assert_eq!(run.lease.token(), Some(2));
}

#[test]
fn abandoned_write_is_settled_by_another_and_then_deleted() {
    let deleted = ("Delete", Outcome::Applied(version(2)));
    let exists = ("Put", Outcome::ConditionFalse(Some(version(1))));
    let scripts: [&[(&str, Outcome)]; 4] = [
        &[("Put { condition: IfAbsent", Outcome::Applied(version(1))), deleted],
        &[exists, ("Get", Outcome::Own(version(1))), deleted],
        &[("Put", NOT_STARTED), ("Get", Outcome::Own(version(1))), deleted],
        &[
            ("Put", Outcome::Unknown),
            ("Get", Outcome::Absent),
            exists,
            ("Get", Outcome::Other(version(1))),
        ],
    ];
    for script in scripts {
        let mut run = Run::about_to_write();
        run.request();
        run.lease.end();
        run.lease.receive(Outcome::Unknown, run.now);
        run.script(&[("Cancel", Outcome::Refused)]);
        run.script(script);
        assert_eq!((run.request(), run.lease.token()), (Action::Done, None));
    }
}

#[test]
fn removal_gives_up_after_one_ttl() {
    let mut unknown = Run::about_to_write();
    unknown.script(&[("Put", Outcome::Unknown)]);
    for mut run in [unknown, Run::holding()] {
        run.lease.end();
        while run.request() != Action::Done {
            run.lease.receive(Outcome::Unknown, run.now);
        }
        assert_eq!(run.ms(), 10_000);
    }
}

#[test]
fn waiting_call_finds_its_own_late_write() {
    let mut run = Run::about_to_write();
    run.script(&[("Put", Outcome::Unknown), ("Get", Outcome::Absent)]);
    let Action::Queue { until, .. } = run.request() else { panic!("it must queue") };
    assert_eq!(until.nanos_since(run.now.monotonic), PENDING_READ_NANOS);
    run.lease.receive(Outcome::StillWaiting, run.now);
    run.script(&[
        ("Get", Outcome::Own(version(1))),
        ("Put { condition: IfVersion", Outcome::Applied(version(2))),
    ]);
    assert!(run.is_held());
}
