//! Recommends how many nodes to add to a cluster, or to remove.
//!
//! ```text
//! add      fewer nodes are alive than there are replicas
//!          the average load is above 75 %: as many as bring it to 55 %
//!          at the recent growth rate the disks will be 85 % full within the horizon
//! remove   both load and disks are below 35 %: one
//! ```
//!
//! Invariants: a recommendation begins when its reason has persisted without a break, for `after` to add
//! nodes and for the horizon to remove one, and ends when the reason has been gone for `after`. There is
//! none while members join, leave or receive data: the nodes are on their way, and copied data is no
//! growth. Every node computes much the same from the same gossip. Pure.

use annulus_engine::model::Instant;

use crate::member::NodeId;
use crate::rebalance::space::{DiskUse, FULL_PERCENT};

/// Load, in thousandths of the capacity of a node.
const BUSY_MILLI: u64 = 750;
const WANTED_MILLI: u64 = 550;
const IDLE_MILLI: u64 = 350;
/// How often growth is measured in a horizon.
const MEASURES: u64 = 24;

/// Delays, in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// How long a reason to add nodes must persist.
    pub after_nanos: u64,
    /// How long a reason to remove one must persist, and how far ahead disk usage is estimated.
    pub horizon_nanos: u64,
}

/// The load that a live node reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Busy {
    /// The node.
    pub node: NodeId,
    /// Its load, in thousandths of its capacity.
    pub load_milli: u64,
    /// Its disk usage.
    pub disk: DiskUse,
}

/// How many nodes to add, or to remove if it is negative.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Recommendation {
    /// Number of nodes.
    pub nodes: i32,
    /// The reason: `copies`, `load`, `disk`, `idle`; empty without a recommendation.
    pub why: &'static str,
}

#[doc(hidden)]
pub use self::Recommendation as Wish;

/// Derives a recommended number of nodes from the load and the disk usage of the members over time.
#[derive(Clone, Debug)]
pub struct Scaler {
    options: Options,
    recommendation: Recommendation,
    /// The needed change if it is not the recommended one, and since when.
    pending: Option<(i32, Instant)>,
    /// When growth was measured last; the number of live nodes and their data then.
    measured: Option<(Instant, usize, u64)>,
    /// Growth in a horizon, in bytes.
    growth: u64,
}

fn more(nodes: u64, why: &'static str) -> Recommendation {
    Recommendation { nodes: i32::try_from(nodes).unwrap_or(i32::MAX), why }
}

impl Scaler {
    /// Without any reports.
    #[must_use]
    pub fn new(options: Options) -> Scaler {
        Scaler {
            options,
            recommendation: Recommendation::default(),
            pending: None,
            measured: None,
            growth: 0,
        }
    }

    /// The recommendation after these reports of the live nodes. `copies` is the greatest replication factor
    /// of a namespace; `is_settled`: no member joins or leaves, and no partition moves.
    pub fn recommend(
        &mut self,
        now: Instant,
        members: &[Busy],
        copies: u8,
        is_settled: bool,
    ) -> Recommendation {
        if !is_settled {
            *self = Scaler::new(self.options);
            return self.recommendation;
        }
        self.measure(now, members);
        let need = self.need(members, copies);
        let sign = need.nodes.signum();
        if sign == self.recommendation.nodes.signum() {
            self.pending = None;
            return self.recommendation;
        }
        let since = self.pending.filter(|(was, _)| *was == sign).map_or(now, |(_, since)| since);
        self.pending = Some((sign, since));
        let Options { after_nanos, horizon_nanos } = self.options;
        let stood = now.nanos_since(since);
        if stood >= if sign < 0 { horizon_nanos } else { after_nanos } {
            (self.recommendation, self.pending) = (need, None);
        } else if stood >= after_nanos {
            // The reason of the recommendation is gone, whatever comes next.
            self.recommendation = Recommendation::default();
        }
        self.recommendation
    }

    fn measure(&mut self, now: Instant, members: &[Busy]) {
        let data = members.iter().map(|member| member.disk.data).sum();
        let horizon = self.options.horizon_nanos;
        if let Some((at, count, before)) = self.measured
            && count == members.len()
        {
            let taken = now.nanos_since(at);
            if taken < horizon / MEASURES || taken == 0 {
                return;
            }
            let grown = u128::from(data).saturating_sub(before.into());
            let growth = grown * u128::from(horizon) / u128::from(taken);
            self.growth = u64::try_from(growth).unwrap_or(u64::MAX);
        }
        self.measured = Some((now, members.len(), data));
    }

    fn need(&self, members: &[Busy], copies: u8) -> Recommendation {
        let (alive, copies) = (members.len() as u64, u64::from(copies));
        if alive == 0 {
            return Recommendation::default();
        }
        if alive < copies {
            return more(copies - alive, "copies");
        }
        let load = members.iter().map(|member| member.load_milli).sum::<u64>() / alive;
        let sum = |part: fn(&DiskUse) -> u64| -> u128 {
            members.iter().map(|member| u128::from(part(&member.disk))).sum()
        };
        let expected = sum(|disk| disk.data) + u128::from(self.growth);
        // Usage of all disks together, in percent.
        let disks = sum(|disk| disk.data) + sum(|disk| disk.free);
        let filled = u64::try_from(expected * 100 / disks.max(1)).unwrap_or(u64::MAX);
        // At most double the cluster: then it is measured again.
        let beyond = |wanted: u64| (wanted - alive).clamp(1, alive);
        if load > BUSY_MILLI {
            return more(beyond((alive.saturating_mul(load)).div_ceil(WANTED_MILLI)), "load");
        }
        if filled > FULL_PERCENT {
            return more(beyond((alive.saturating_mul(filled)).div_ceil(FULL_PERCENT)), "disk");
        }
        // With one node fewer the load of the others is still far below what would add it again.
        let is_idle = load < IDLE_MILLI && filled * alive < IDLE_MILLI / 10 * (alive - 1);
        match is_idle && alive > copies.max(1) {
            true => Recommendation { nodes: -1, why: "idle" },
            false => Recommendation::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;
    const OPTIONS: Options = Options { after_nanos: 10 * SECOND, horizon_nanos: 240 * SECOND };

    fn cluster(count: u32, load_milli: u64, data: u64) -> Vec<Busy> {
        let disk = DiskUse { data, free: 1000 - data };
        (1..=count).map(|node| Busy { node: NodeId(node), load_milli, disk }).collect()
    }

    /// The seconds at which the recommendation changes, and to what.
    fn recommendations(
        seconds: u64,
        members: impl Fn(u64) -> Vec<Busy>,
    ) -> Vec<(u64, i32, &'static str)> {
        let mut scaler = Scaler::new(OPTIONS);
        let (mut changes, mut last) = (Vec::new(), Recommendation::default());
        for second in 0..seconds {
            let recommendation =
                scaler.recommend(Instant(second * SECOND), &members(second), 3, true);
            if recommendation != last {
                changes.push((second, recommendation.nodes, recommendation.why));
                last = recommendation;
            }
        }
        changes
    }

    #[test]
    fn sustained_load_scales_up_and_sustained_idle_scales_down() {
        let load = |second| if (20..100).contains(&second) { 900 } else { 100 };
        let found = recommendations(400, |second| cluster(4, load(second), 10));
        assert_eq!(found, [(30, 3, "load"), (110, 0, ""), (340, -1, "idle")]);
    }

    #[test]
    fn short_peaks_and_lulls_cause_no_scaling() {
        assert_eq!(
            recommendations(600, |second| cluster(4, if second % 9 == 0 { 100 } else { 900 }, 10)),
            []
        );
        assert_eq!(recommendations(600, |_| cluster(4, 500, 10)), []);
        assert_eq!(recommendations(600, |_| cluster(3, 0, 10)), [], "three copies need three");
        assert_eq!(
            recommendations(600, |_| cluster(4, 0, 300)),
            [],
            "the others would have 400 each"
        );
    }

    #[test]
    fn disk_predicted_to_fill_triggers_early_scale_up() {
        let found = recommendations(100, |second| cluster(4, 500, 300 + 3 * second));
        // 3 a second are 720 in a horizon of 240 s: 4,320 of 4,000, as soon as that was measured.
        assert_eq!(found, [(20, 2, "disk")]);
        assert_eq!(recommendations(200, |second| cluster(4, 500, 300 + second / 2)), []);
    }

    #[test]
    fn too_few_nodes_for_the_replicas_trigger_scale_up() {
        assert_eq!(recommendations(60, |_| cluster(2, 500, 10)), [(10, 1, "copies")]);
    }

    #[test]
    fn scaling_pauses_during_membership_changes() {
        let mut scaler = Scaler::new(OPTIONS);
        let busy = cluster(3, 2_000, 10);
        let mut recommend = |second: u64, is_settled| {
            scaler.recommend(Instant(second * SECOND), &busy, 3, is_settled).nodes
        };
        assert_eq!((recommend(0, true), recommend(10, true)), (0, 3), "at most twice as many");
        assert_eq!(
            (recommend(11, false), recommend(12, true), recommend(21, true), recommend(22, true)),
            (0, 0, 0, 3)
        );
    }
}
