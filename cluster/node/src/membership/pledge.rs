//! The form in which gossip carries a node's pledge. `rebalance/sole_copies.rs` makes it and relies on it.

use annulus_cluster::membership::MemberView;

/// What a node reports about its writes. The number contains its bits in gossip, which no fault uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u64)]
pub(crate) enum Pledge {
    /// It may have the only copy of a write. Earlier releases always report this.
    #[default]
    None = 0,
    /// It has just started, and keeps the pledge of its last run, if it had made one.
    Unchanged = 1 << 38,
    Made = 1 << 39,
}

impl Pledge {
    pub(crate) const BITS: u64 = Pledge::Unchanged as u64 | Pledge::Made as u64;

    pub(super) fn of(view: &MemberView) -> Pledge {
        let is_reported = |it: &Pledge| view.health.oldest_hint & Pledge::BITS == *it as u64;
        [Pledge::Unchanged, Pledge::Made].into_iter().find(is_reported).unwrap_or_default()
    }
}
