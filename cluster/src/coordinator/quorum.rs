//! Quorum sizes: turns the consistency levels of a request and its namespace into numbers.
//!
//! A requirement decides whether an operation may begin ([`Requirement::may_be_met`]) and when it has
//! succeeded ([`Requirement::is_met`]). Invariant: what [`Requirement::write`] and [`Requirement::read`]
//! return can be met by the replicas; a level that cannot is refused with the reason, before anything
//! is done. Arithmetic only.

use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_net::wire::request::Refusal;
use annulus_net::wire::status::Status;

pub use crate::copies::COPIES_MAX;

/// A majority of `n`.
#[must_use]
pub const fn majority(n: u8) -> u8 {
    n / 2 + 1
}

/// Whether every `r` of `n` replicas include one of every `w` of `n`.
#[must_use]
pub const fn overlaps(n: u8, w: u8, r: u8) -> bool {
    w as u16 + r as u16 > n as u16
}

/// Names for common pairs of W and R.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preset {
    /// W=1, R=1: fastest, weakest guarantees.
    One,
    /// A majority each: reads see acknowledged writes, one of three replicas may fail. W=2, R=2 at N=3.
    Quorum,
    /// All replicas each: none may fail.
    All,
    /// W=1, R=N: fast writes, reads contact all replicas.
    FastWrite,
    /// W=N, R=1: fast reads, writes wait for all replicas.
    FastRead,
}

impl Preset {
    /// Every preset.
    pub const EACH: [Preset; 5] =
        [Preset::One, Preset::Quorum, Preset::All, Preset::FastWrite, Preset::FastRead];

    /// W and R for `n` replicas.
    #[must_use]
    pub const fn of(self, n: u8) -> (u8, u8) {
        match self {
            Preset::One => (1, 1),
            Preset::Quorum => (majority(n), majority(n)),
            Preset::All => (n, n),
            Preset::FastWrite => (1, n),
            Preset::FastRead => (n, 1),
        }
    }
}

/// Settings of a namespace, for requests that leave them open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Defaults {
    /// Replicas that the namespace is configured for.
    pub n: u8,
    /// Replicas that count: fewer than `n` if the cluster has fewer nodes, and where each data centre
    /// counts by itself.
    pub copies: u8,
    /// W, out of `copies`.
    pub w: u8,
    /// R, out of `copies`.
    pub r: u8,
    /// Whether fallback replicas may be used (availability `ap`).
    pub sloppy: bool,
    /// Whether a write is acknowledged only once it is synced (durability `sync`).
    pub synced: bool,
}

/// Replies that an operation needs. All four counts are of distinct nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Requirement {
    /// Replicas of the record.
    pub n: u8,
    /// W or R: nodes that must acknowledge or reply.
    pub total: u8,
    /// PW or PR: how many of them must be replicas, not fallbacks.
    pub primary: u8,
    /// DW: how many of them must have synced the write. 0 for a read.
    pub durable: u8,
    /// Whether fallback replicas may be used.
    pub sloppy: bool,
}

/// The nodes whose replies count towards a sloppy requirement.
///
/// A fallback replica counts only while a replica is impaired. A replica that is merely busy serves the reads of other
/// coordinators, which would miss a write that a fallback replica had acknowledged in its place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Counted {
    Replicas,
    AllNodes,
}

/// Replies received.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Acks {
    /// Nodes that have the write, or replied to the read.
    pub total: u8,
    /// How many of them are replicas.
    pub primary: u8,
    /// How many of them have synced the write.
    pub durable: u8,
}

impl Requirement {
    /// For a write with the levels W, PW and DW.
    ///
    /// By default PW is 1 for a sloppy write, and DW is W in a namespace with durability `sync`.
    ///
    /// # Errors
    /// [`Refusal`] if it can never be met. The write has not started.
    pub fn write(
        defaults: &Defaults,
        w: Level,
        pw: Level,
        dw: Level,
        flags: OperationFlags,
    ) -> Result<Requirement, Refusal> {
        let sloppy = is_sloppy(defaults, flags)?;
        let total = needed(defaults, w, defaults.w)?;
        let primary = least(defaults, pw, u8::from(sloppy))?;
        let durable = least(defaults, dw, if defaults.synced { total } else { 0 })?;
        Ok(Requirement { n: defaults.copies, total, primary, durable, sloppy }.checked())
    }

    /// For a read with the levels R and PR.
    ///
    /// By default PR is 1 for a sloppy read, so that a node that never held the key cannot report it as
    /// absent on its own.
    ///
    /// # Errors
    /// [`Refusal`] if it can never be met.
    pub fn read(
        defaults: &Defaults,
        r: Level,
        pr: Level,
        flags: OperationFlags,
    ) -> Result<Requirement, Refusal> {
        let sloppy = is_sloppy(defaults, flags)?;
        let total = needed(defaults, r, defaults.r)?;
        let primary = least(defaults, pr, u8::from(sloppy))?;
        Ok(Requirement { n: defaults.copies, total, primary, durable: 0, sloppy }.checked())
    }

    /// Without fallbacks every node that counts is a replica.
    fn checked(mut self) -> Requirement {
        debug_assert!((1..=COPIES_MAX).contains(&self.n), "copies are 1 to 16");
        if !self.sloppy {
            self.primary = self.primary.max(self.needed());
        }
        debug_assert!(self.needed() <= self.n, "each level was compared with the copies");
        self
    }

    /// The fewest nodes that can meet it.
    #[must_use]
    pub fn needed(&self) -> u8 {
        self.total.max(self.primary).max(self.durable)
    }

    /// The requirement as it applies while fallback replicas do or do not count.
    pub(super) fn counting(self, counted: Counted) -> Requirement {
        match counted {
            Counted::Replicas => Requirement { primary: self.needed(), ..self },
            Counted::AllNodes => self,
        }
    }

    /// Whether these replies are enough.
    #[must_use]
    pub fn is_met(&self, acks: Acks) -> bool {
        acks.total >= self.total && acks.primary >= self.primary && acks.durable >= self.durable
    }

    /// Whether replies of `total` nodes, `primary` of them replicas, could be enough.
    #[must_use]
    pub fn may_be_met(&self, total: u8, primary: u8) -> bool {
        total >= self.needed() && primary >= self.primary
    }
}

fn is_sloppy(defaults: &Defaults, flags: OperationFlags) -> Result<bool, Refusal> {
    let (sloppy, strict) = (OperationFlags::SLOPPY, OperationFlags::STRICT);
    if flags.has(sloppy) && flags.has(strict) {
        return Err(Refusal::bad("sloppy and strict cannot be combined"));
    }
    Ok(flags.has(sloppy) || (defaults.sloppy && !flags.has(strict)))
}

/// W or R: at least 1.
fn needed(defaults: &Defaults, level: Level, default: u8) -> Result<u8, Refusal> {
    match level {
        Level::None => Err(Refusal::bad(
            "consistency level `none` is not allowed here: at least one replica \
             must respond",
        )),
        _ => least(defaults, level, default.max(1)),
    }
}

/// PW, PR or DW: may be 0.
fn least(defaults: &Defaults, level: Level, default: u8) -> Result<u8, Refusal> {
    let Defaults { n, copies, .. } = *defaults;
    let count = match level {
        Level::Default => default,
        Level::None => 0,
        Level::Count(count) => count,
        Level::All => copies,
        // Of the replicas that count, which `scope.rs` selects.
        Level::Quorum | Level::Global | Level::Local | Level::Each => majority(copies),
    };
    if count > copies {
        return Err(match level {
            Level::Count(_) if count > n => {
                Refusal::bad("the consistency level requires more replicas than the namespace has")
            }
            _ => Refusal::new(
                Status::UNAVAILABLE,
                "the consistency level requires more replicas than the cluster has nodes",
            ),
        });
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defaults(n: u8) -> Defaults {
        let (w, r) = Preset::Quorum.of(n);
        Defaults { n, copies: n, w, r, sloppy: false, synced: true }
    }

    const LEVELS: [Level; 10] = [
        Level::Default,
        Level::None,
        Level::Count(1),
        Level::Count(2),
        Level::Count(3),
        Level::Count(4),
        Level::Count(5),
        Level::Count(6),
        Level::Quorum,
        Level::All,
    ];
    const FLAGS: [OperationFlags; 3] =
        [OperationFlags(0), OperationFlags::SLOPPY, OperationFlags::STRICT];

    /// All possible replies of `n` replicas and `n` other nodes.
    fn acks(n: u8) -> impl Iterator<Item = Acks> {
        (0..=2 * n).flat_map(move |total| {
            (0..=n.min(total)).flat_map(move |primary| {
                (0..=total).map(move |durable| Acks { total, primary, durable })
            })
        })
    }

    #[test]
    fn accepted_quorum_is_satisfiable_and_not_weakened() {
        let mut met = 0;
        for n in 1..=5 {
            for (w, pw, dw) in levels() {
                for flags in FLAGS {
                    let Ok(need) = Requirement::write(&defaults(n), w, pw, dw, flags) else {
                        let too_many = |level| matches!(level, Level::Count(c) if c > n);
                        assert!(too_many(w) || too_many(pw) || too_many(dw) || w == Level::None);
                        continue;
                    };
                    assert!(need.total >= 1 && need.needed() <= n);
                    assert!(need.is_met(Acks { total: n, primary: n, durable: n }));
                    for acks in acks(n).filter(|acks| need.is_met(*acks)) {
                        assert!(need.may_be_met(acks.total, acks.primary));
                        assert!(flags == OperationFlags::SLOPPY || acks.primary >= need.total);
                        assert!(acks.total >= need.needed());
                        met += 1;
                    }
                }
            }
        }
        assert!(met > 1000);
    }

    fn levels() -> impl Iterator<Item = (Level, Level, Level)> {
        LEVELS
            .iter()
            .flat_map(|w| LEVELS.iter().flat_map(|pw| LEVELS.iter().map(|dw| (*w, *pw, *dw))))
    }

    #[test]
    fn majority_is_the_smallest_self_intersecting_quorum() {
        for n in 1..=5 {
            let most = majority(n);
            assert!(overlaps(n, most, most));
            assert!(!overlaps(n, most - 1, most - 1));
        }
    }

    #[test]
    fn overlap_means_all_quorum_pairs_intersect() {
        for n in 1u8..=5 {
            for (w, r) in (1..=n).flat_map(|w| (1..=n).map(move |r| (w, r))) {
                let sets = |size: u8| {
                    (0u32..1 << n).filter(move |set| set.count_ones() == u32::from(size))
                };
                let meet = sets(w).all(|writes| sets(r).all(|reads| writes & reads != 0));
                assert_eq!(meet, overlaps(n, w, r), "n={n} w={w} r={r}");
            }
        }
    }

    #[test]
    fn presets_have_the_expected_quorums() {
        assert_eq!(Preset::Quorum.of(3), (2, 2));
        assert_eq!(Preset::FastWrite.of(3), (1, 3));
        assert_eq!(Preset::FastRead.of(3), (3, 1));
        assert_eq!(Preset::One.of(3), (1, 1));
        let strong = Preset::EACH.map(|preset| {
            let (w, r) = preset.of(3);
            overlaps(3, w, r)
        });
        assert_eq!(strong, [false, true, true, true, true]);
    }

    #[test]
    fn impossible_level_is_bad_request_and_unmet_is_unavailable() {
        let small = Defaults { n: 3, copies: 1, w: 1, r: 1, ..defaults(3) };
        let read = |level| Requirement::read(&small, level, Level::Default, OperationFlags(0));
        assert_eq!(read(Level::Count(4)).unwrap_err().status, Status::BAD_REQUEST);
        assert_eq!(read(Level::Count(2)).unwrap_err().status, Status::UNAVAILABLE);
        assert_eq!(read(Level::Quorum).unwrap().total, 1);
        assert_eq!(read(Level::All).unwrap().total, 1);
        assert_eq!(read(Level::None).unwrap_err().status, Status::BAD_REQUEST);
    }

    #[test]
    fn sloppy_write_needs_one_primary_by_default() {
        let ap = Defaults { sloppy: true, ..defaults(3) };
        let write = |pw, flags| {
            Requirement::write(&ap, Level::Default, pw, Level::Default, flags).unwrap().primary
        };
        assert_eq!(write(Level::Default, OperationFlags(0)), 1);
        assert_eq!(write(Level::None, OperationFlags(0)), 0);
        assert_eq!(write(Level::None, OperationFlags::STRICT), 2);
        let both = OperationFlags::SLOPPY.with(OperationFlags::STRICT);
        assert!(Requirement::read(&ap, Level::Default, Level::Default, both).is_err());
    }

    #[test]
    fn data_centre_levels_are_majorities_of_their_replicas() {
        for level in [Level::Local, Level::Each, Level::Global] {
            let one = Requirement::read(&defaults(3), level, Level::Default, OperationFlags(0));
            assert_eq!(one.unwrap().total, 2);
        }
    }
}
