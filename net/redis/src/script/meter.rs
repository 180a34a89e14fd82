//! The limits of a running script: steps, CPU time and memory.
//!
//! A step is one Lua instruction, or a similar amount of work in a library function. Steps alone do not bound the time,
//! because one instruction can compare or concatenate megabytes, so the CPU time is limited as well.
//!
//! Invariant: once a script is aborted, every later check fails, so the script cannot continue by catching the error.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use crate::script::CpuClock;

pub(super) const STEPS_MAX: usize = 5_000_000;
pub(super) const CPU_TIME_MAX: Duration = Duration::from_millis(250);
/// Bytes that can be copied or scanned in one step.
const BYTES_PER_STEP: usize = 16;
/// Steps between two readings of the clock. Typical scripts end before the first.
const CLOCK_INTERVAL_STEPS: usize = 512;

/// Why Annulus ends a script that Redis would continue.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Abort {
    #[error("the script exceeded the limit of {STEPS_MAX} steps")]
    Steps,
    #[error("the script exceeded the limit of {} ms of CPU time", CPU_TIME_MAX.as_millis())]
    CpuTime,
    #[error("the script exceeded its memory limit")]
    Memory,
    #[error("the reply of the script is too large or nested too deeply")]
    Reply,
    #[error("a script can access only one key, KEYS[1], but '{0}' names another key")]
    SecondKey(&'static str),
    #[error("the script declares no key, so it cannot run '{0}': pass the key as KEYS[1]")]
    UndeclaredKey(&'static str),
    #[error("Annulus does not support the command '{0}' in scripts")]
    Unsupported(String),
}

/// Counts the steps and the CPU time of a running script, and records why it was aborted.
#[derive(Debug, Default)]
pub(super) struct Meter {
    steps: Cell<usize>,
    /// The number of steps at which the limits are checked next.
    next_check: Cell<usize>,
    clock: Cell<Option<CpuClock>>,
    /// The first reading of the clock in this run.
    started: Cell<Option<Duration>>,
    /// The CPU time between the first and the last reading.
    elapsed: Cell<Duration>,
    abort: RefCell<Option<Abort>>,
}

impl Meter {
    /// Begins a run.
    pub(super) fn reset(&self, clock: Option<CpuClock>) {
        self.steps.set(0);
        self.next_check.set(CLOCK_INTERVAL_STEPS);
        self.clock.set(clock);
        self.started.set(None);
        self.elapsed.set(Duration::ZERO);
        self.abort.replace(None);
    }

    /// Counts work, and fails if the script must end.
    #[inline]
    pub(super) fn charge(&self, steps: usize) -> mlua::Result<()> {
        self.steps.set(self.steps.get().saturating_add(steps));
        if self.steps.get() < self.next_check.get() { Ok(()) } else { self.check() }
    }

    /// Counts the work of copying or scanning so many bytes.
    #[inline]
    pub(super) fn charge_bytes(&self, bytes: usize) -> mlua::Result<()> {
        self.charge(1 + bytes / BYTES_PER_STEP)
    }

    /// Reads the clock, and fails if the script must end.
    #[cold]
    pub(super) fn check(&self) -> mlua::Result<()> {
        if let Some(abort) = self.aborted() {
            return Err(mlua::Error::external(abort));
        }
        if self.steps.get() > STEPS_MAX {
            return Err(self.abort(Abort::Steps));
        }
        if let Some(now) = self.clock.get().map(|clock| clock()) {
            let started = self.started.get().unwrap_or(now);
            self.started.set(Some(started));
            self.elapsed.set(now.saturating_sub(started));
            if self.elapsed.get() > CPU_TIME_MAX {
                return Err(self.abort(Abort::CpuTime));
            }
        }
        self.next_check.set(self.steps.get() + CLOCK_INTERVAL_STEPS);
        Ok(())
    }

    /// Ends the script, and returns the error to raise. The first reason is kept.
    pub(super) fn abort(&self, reason: Abort) -> mlua::Error {
        self.next_check.set(0);
        mlua::Error::external(self.abort.borrow_mut().get_or_insert(reason).clone())
    }

    /// The work of this run in steps. Slow steps count for more than one.
    pub(super) fn effort(&self) -> usize {
        let step_nanos = CPU_TIME_MAX.as_nanos() / STEPS_MAX as u128;
        self.steps
            .get()
            .max(usize::try_from(self.elapsed.get().as_nanos() / step_nanos).unwrap_or(STEPS_MAX))
    }

    pub(super) fn aborted(&self) -> Option<Abort> {
        self.abort.borrow().clone()
    }
}

/// Instructions between two calls of the hook that counts them.
pub(super) const HOOK_INTERVAL_STEPS: u8 = 32;
