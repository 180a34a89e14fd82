//! The losses that nodes report, and the operator who accepts them with `annulus recover --force`.
//!
//! Invariant: the operator sends the real command, and only after a node has reported a loss. It removes no node.

use std::collections::BTreeSet;

use annulus_engine::model::Instant;
use annulus_node::commands::recovery::Recover;
use annulus_node::internal::LossCause;
use annulus_node::metadata::member_commands::RECOVER;
use annulus_node::metadata::namespaces::Schema;

use super::SimCluster;
use crate::checker::Violation;
use crate::checker::recorded::struck_nodes;
use crate::history::{Mark, RecordedLoss};

/// How long the operator waits for the effect of the command, in nanoseconds.
const PAUSE_NANOS: u64 = 5_000_000_000;

#[derive(Default)]
pub(super) struct Recovery {
    /// The index of the operator, once it has sent a command.
    pub(super) operator: Option<usize>,
    /// When the operator looks at the nodes again.
    next_look: Instant,
    /// The nodes with injected faults that no mark shows: failed reads, and replaced drives that may still return.
    pub(super) nodes_with_drive_faults: BTreeSet<u32>,
}

impl SimCluster {
    /// Keeps the operator from accepting any loss for this many nanoseconds.
    pub(crate) fn refuse_losses(&mut self, nanos: u64) {
        self.recovery.next_look = self.now().after_nanos(nanos);
    }

    /// Lets the operator accept the losses that nodes report, until clients resume.
    pub(crate) fn attend_to_losses(&mut self) {
        self.drives.accepts_losses = true;
    }

    pub(super) fn ignore_losses(&mut self) {
        self.drives.accepts_losses = false;
        self.recovery.operator.into_iter().for_each(|it| self.operators[it].forget_script());
    }

    /// Follows each loop iteration of a shard.
    pub(super) fn look_for_losses(&mut self, node: u32, shard: u32) {
        if let Some(index) = self.recovery.operator
            && std::mem::take(&mut self.operators[index].has_confirmed_loss)
        {
            self.note("the operator confirms the loss".to_owned());
            self.history_log.mark(Mark::LossAccepted { at: self.now().0 });
            self.drives.stats.accepted_losses += 1;
        }
        if self.drives.accepts_losses
            && self.now() >= self.recovery.next_look
            && self.awaits_operator(node, shard)
        {
            self.recover();
        }
    }

    /// Runs `annulus recover --force` in the background. The nodes refuse it while one of them is down.
    pub fn recover(&mut self) {
        self.note("an operator runs `recover --force`".to_owned());
        // The command finds the incomplete nodes by their faults.
        self.monitor_nodes();
        let now = self.now();
        self.recovery.next_look = now.after_nanos(PAUSE_NANOS);
        let index = self.recovery.operator.unwrap_or_else(|| self.add_operator());
        self.recovery.operator = Some(index);
        let plan = serde_json::to_string(&Recover::plan(Vec::new())).expect("plain data");
        let operator = &mut self.operators[index];
        operator.forget_script();
        operator.wake(now);
        operator.send_command(RECOVER, plan, now);
    }

    /// Records the losses of a new schema, and checks that faults justify them.
    pub(super) fn observe_recorded_losses(&mut self, schema: &Schema) {
        let losses = schema.losses().iter().flat_map(|loss| {
            loss.ranges
                .iter()
                .map(|range| (loss.cause, RecordedLoss { range, timestamp: loss.newest }))
        });
        for (cause, loss) in losses {
            if self.history_log.note_recorded_loss(loss) {
                self.note(format!("the schema records {loss:x?}"));
                self.broken.extend(self.unfounded(cause, loss));
            }
        }
    }

    fn unfounded(&self, cause: LossCause, loss: RecordedLoss) -> Option<Violation> {
        let (_, history) = self.histories().next()?;
        let mut nodes: BTreeSet<u32> = struck_nodes(history, loss.range).collect();
        nodes.extend(&self.recovery.nodes_with_drive_faults);
        let has_sole_replica = history.placement.topologies.iter().any(|(_, topology)| {
            let bits = topology.partition_bits();
            let mut partitions =
                topology.partitions().filter(|it| it.range(bits).overlaps(&loss.range));
            partitions.any(|it| topology.replicas(it).len() == 1)
        });
        let what = format!("{loss:x?} is recorded, but faults have struck only nodes {nodes:?}");
        // One lost drive needs an operator if another replica has never been complete, as in a new placement group.
        let is_forced = cause == LossCause::LostDrives && self.drives.stats.accepted_losses > 0;
        (nodes.len() < if has_sole_replica || is_forced { 1 } else { 2 }).then_some(Violation {
            checker: "losses",
            key: 0,
            event: None,
            what,
        })
    }

    /// The shards that still report damage.
    pub(crate) fn lasting_damage(&self) -> Vec<Violation> {
        let hosts = self.nodes.iter().flat_map(|node| &node.hosts);
        let damaged = hosts.filter_map(|host| {
            let ranges = host.shard().map(|it| it.unknown_ranges()).filter(|it| !it.is_empty())?;
            let what = format!("{:?} is still damaged in {ranges:x?}", host.address);
            Some(Violation { checker: "converge", key: 0, event: None, what })
        });
        damaged.collect()
    }
}
