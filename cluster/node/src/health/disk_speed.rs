//! Decides from the durations of the disk probes whether a node has [`Fault::DiskSlow`](super::Fault::DiskSlow).
//!
//! Invariant: the verdict changes only when several probes in a row contradict it. Each change moves the proposers of
//! linearizable keys, so a single stall must not cause one.

use std::time::Duration;

/// A probe is slow if it takes at least this long.
const SLOW_PROBE: Duration = Duration::from_millis(200);
/// The probes in a row that change the verdict.
const PROBES_MIN: u8 = 3;

/// The verdict on a disk, and the evidence against it.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskSpeed {
    is_slow: bool,
    contrary_probes: u8,
}

impl DiskSpeed {
    /// Records how long a probe took.
    pub fn note_probe(&mut self, duration: Duration) {
        let agrees = (duration >= SLOW_PROBE) == self.is_slow;
        self.contrary_probes = if agrees { 0 } else { self.contrary_probes + 1 };
        if self.contrary_probes == PROBES_MIN {
            *self = DiskSpeed { is_slow: !self.is_slow, contrary_probes: 0 };
        }
    }

    /// The verdict.
    #[must_use]
    pub fn is_slow(self) -> bool {
        self.is_slow
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_changes_after_three_probes_in_a_row() {
        let mut speed = DiskSpeed::default();
        let verdicts = [900, 900, 1, 200, 200, 200, 1, 1, 300, 1, 1, 1].map(|millis| {
            speed.note_probe(Duration::from_millis(millis));
            u8::from(speed.is_slow())
        });
        assert_eq!(verdicts, [0, 0, 0, 0, 0, 1, 1, 1, 1, 1, 1, 0]);
    }
}
