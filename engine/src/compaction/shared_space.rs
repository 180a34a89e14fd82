//! Division of free disk space among the compaction steps of the shards on one disk.
//!
//! A step writes its output before it frees its inputs. Each shard plans as if all free space were
//! its own, and then claims the expected output here. A fixed share per shard would be too small for
//! any step on a nearly full disk.
//!
//! Invariant: a step starts only if its output fits beside the claims of running steps and of steps
//! that have waited longer. So the oldest waiting step starts at the latest when no other runs.

use std::sync::PoisonError;

#[expect(clippy::disallowed_types, reason = "locked per compaction step, never by a request")]
type Claims = std::sync::Mutex<Vec<Claim>>;

/// The disk space that compaction steps have claimed. Pass the same instance to
/// [`Shard::share_space`](crate::shard::Shard::share_space) of all shards on a disk.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct SharedSpace {
    /// At most one per shard, oldest first.
    claims: Claims,
}

#[derive(Debug)]
struct Claim {
    shard: u32,
    bytes: u64,
    is_granted: bool,
}

impl SharedSpace {
    /// Claims `bytes` of the `room` that compaction may use on the whole disk. Returns whether the
    /// step may start. If not, the shard keeps its place in the queue until [`Self::release`].
    pub(crate) fn claim(&self, shard: u32, bytes: u64, room: u64) -> bool {
        let mut claims = self.claims.lock().unwrap_or_else(PoisonError::into_inner);
        let place = claims.iter().position(|claim| claim.shard == shard).unwrap_or_else(|| {
            claims.push(Claim { shard, bytes, is_granted: false });
            claims.len() - 1
        });
        assert!(!claims[place].is_granted, "a shard runs one step at a time");
        let running = claims[place + 1..].iter().filter(|claim| claim.is_granted);
        let ahead: u64 = claims[..place].iter().chain(running).map(|claim| claim.bytes).sum();
        let is_granted = ahead == 0 || ahead.saturating_add(bytes) <= room;
        claims[place] = Claim { shard, bytes, is_granted };
        is_granted
    }

    /// Ends the shard's claim, granted or not, if it has one.
    pub(crate) fn release(&self, shard: u32) {
        let mut claims = self.claims.lock().unwrap_or_else(PoisonError::into_inner);
        claims.retain(|claim| claim.shard != shard);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_steps_fit_into_the_free_space_together() {
        let space = SharedSpace::default();
        assert_eq!((0..192).filter(|shard| space.claim(*shard, 300, 1000)).count(), 3);
    }

    #[test]
    fn lone_step_may_use_all_free_space() {
        let space = SharedSpace::default();
        for shard in 0..3 {
            assert!(space.claim(shard, 1000, 1000));
            space.release(shard);
        }
    }

    #[test]
    fn small_steps_do_not_starve_a_large_one() {
        let space = SharedSpace::default();
        assert!(space.claim(0, 300, 1000));
        assert!(!space.claim(1, 900, 1000));
        space.release(0);
        assert!(!space.claim(0, 300, 1000), "shard 1 has waited longer");
        assert!(space.claim(2, 0, 1200), "it fits beside both");
        assert!(space.claim(1, 900, 1000));
        assert!(!space.claim(0, 300, 1000));
        space.release(1);
        assert!(space.claim(0, 300, 1000));
    }
}
