//! Wrong clocks that a node cannot notice by itself, while clients use linearizable keys with TTLs.

use annulus_engine::sim::Rng;

use super::{ClusterScenario, MS};
use crate::calls::Target;
use crate::cluster::REGISTERS;
use crate::fault_plan::ScenarioEvent;

/// Whether the run has so many keys that values expire unnoticed during a long pause. Otherwise their deletions are stored
/// before the paused node resumes.
fn has_cold_keys(seed: u64) -> bool {
    seed % 4 == 3
}

impl ClusterScenario {
    /// A scenario in which one node starts alone with a wrong clock, pauses together with its clocks, or has them leap
    /// ahead. Often a second node is down meanwhile. With all other faults.
    #[must_use]
    pub fn draw_with_one_wrong_clock(seed: u64) -> ClusterScenario {
        let mut rng = Rng::new(seed ^ 0x0C10);
        let kinds: [fn(u64) -> ClusterScenario; 3] = [
            ClusterScenario::draw_registers,
            ClusterScenario::draw_with_register_batches,
            ClusterScenario::draw_with_hedges,
        ];
        let mut scenario = kinds[rng.index(kinds.len())](seed);
        let options = &mut scenario.options;
        if options.nodes < 3 {
            (options.nodes, options.replicas) = (3, 3);
        }
        // Few unconditional writes, so that most values live until they expire or are renewed.
        let (keys, weights) =
            ([3, 8][rng.index(2)] * options.clients.div_ceil(8), [12, 1, 0, 3, 1]);
        let keys = if has_cold_keys(seed) { 256 } else { keys };
        options.mix.targets.retain(|it| it.namespace != REGISTERS);
        // The floors of hedged `lww` writes keep timestamps ahead after a clock is corrected, which `as_of` then shows.
        options.mix.targets.truncate(rng.index(2) * usize::from(options.hedging_clients == 0));
        options.mix.targets.push(Target { namespace: REGISTERS, keys, weights, ttl_one_in: 1 });
        options.pause_max = 50 * MS * u64::from(options.clients.max(4)) / 2;
        scenario.severity.skew_us = [0, 0, 200_000][rng.index(3)];
        scenario.severity.fault_count = scenario.severity.fault_count.min([0, 2, 5][rng.index(3)]);
        (scenario.chapters, scenario.nanos, scenario.steps) =
            (1, rng.between(14_000, 20_000) * MS, 0);
        scenario.clock_incidents = rng.between(1, 2);
        scenario
    }

    /// Draws the incidents of a chapter. All strike the same node, because two wrong clocks excuse an early expiry.
    pub(super) fn draw_clock_incidents(&self, rng: &mut Rng) -> Vec<(u64, ScenarioEvent)> {
        let mut plan = Vec::new();
        let nodes = u64::from(self.options.nodes);
        let first = 1 + self.options.seed % (nodes.max(2) - 1);
        let node_at = |offset| u32::try_from((first + offset) % nodes).expect("a few");
        let node = node_at(0);
        for index in 0..self.clock_incidents {
            let share = self.nanos / self.clock_incidents;
            let at = index * share + rng.between(500 * MS, 500 * MS + share / 8);
            // From 2 s to about an hour.
            let error_us = (2_000_000 << rng.below(12)) + rng.below(1_000_000);
            // From then on, the other nodes meet the wrong clock.
            let is_cold = has_cold_keys(self.options.seed);
            let contact = match if is_cold { 2 } else { rng.below(5) } {
                0 | 1 => {
                    let contact = at + rng.between(5_200, 7_000) * MS;
                    let sign = if rng.one_in(3) { -1 } else { 1 };
                    plan.extend([
                        (at, ScenarioEvent::Crash(node)),
                        (at, ScenarioEvent::SetClock(node, sign * error_us.cast_signed())),
                        (at, ScenarioEvent::Partition([node].into())),
                        (at, ScenarioEvent::Start(node)),
                        (contact, ScenarioEvent::HealNetwork),
                    ]);
                    contact
                }
                2 | 3 => {
                    let contact = at + rng.between(if is_cold { 4_000 } else { 1_500 }, 6_000) * MS;
                    plan.push((at, ScenarioEvent::Pause(node)));
                    plan.push((contact, ScenarioEvent::ResumeWithClocks(node)));
                    contact
                }
                _ => {
                    plan.push((at, ScenarioEvent::LeapClocks(node, error_us.min(8_000_000))));
                    at
                }
            };
            if rng.one_in(2) {
                let other = node_at(rng.between(1, nodes - 1));
                let ends = [ScenarioEvent::Crash, ScenarioEvent::Stop][rng.index(2)];
                plan.push((contact - rng.below(500 * MS), ends(other)));
                plan.push((contact + rng.between(500, 5_000) * MS, ScenarioEvent::Start(other)));
            }
            // The others then follow the timestamps that the node has assigned meanwhile.
            if rng.one_in(2) {
                plan.push((contact + rng.below(3_000 * MS), ScenarioEvent::SetClock(node, 0)));
            }
        }
        plan.retain(|(at, _)| *at < self.nanos);
        plan
    }
}
