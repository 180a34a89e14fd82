//! Budget of extra requests, such as retries and hedges (a token bucket): a percentage of the
//! successful requests, plus a small burst.
//!
//! Invariant: never more is taken than the burst and the percentage together. Pure.

/// Cost of one extra request, in units: a success earns as many units as the percentage.
const COST: u64 = 100;

#[derive(Debug)]
pub(crate) struct Budget {
    units: u64,
    earned: u64,
    full: u64,
}

impl Budget {
    /// A full budget. `percent`: extra requests earned by 100 successes. `burst`: most that can be saved.
    pub(crate) fn new(percent: u32, burst: u64) -> Budget {
        let full = burst * COST;
        Budget { units: full, earned: u64::from(percent), full }
    }

    /// Records a success.
    pub(crate) fn record_success(&mut self) {
        self.units = (self.units + self.earned).min(self.full);
    }

    /// Whether `count` extra requests could be taken.
    pub(crate) fn holds(&self, count: u64) -> bool {
        self.units >= count * COST
    }

    /// Takes one; false when the budget is used up.
    pub(crate) fn take(&mut self) -> bool {
        let left = self.units.checked_sub(COST);
        self.units = left.unwrap_or(self.units);
        left.is_some()
    }
}
