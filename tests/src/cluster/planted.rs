//! Bugs that tests plant in a simulated cluster, to show that a checker finds them.
//!
//! Invariant: a bug alters messages on their way to a node, so the nodes contain no code for it. The history records
//! what the client requested.

use annulus_cluster::message::batch::BatchMessage;
use annulus_cluster::message::{PeerMessage, RECORD_HEADER_SIZE, RecordList, envelope};
use annulus_engine::model::Timestamp;
use annulus_net::wire::fields::{Level, OperationFlags, TimestampBounds};

use crate::calls::{PlannedCall, Verb};
use crate::history::{Answer, Call, History};

/// A bug, as it appears to clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PlantedBug {
    /// A replica acknowledges a batch of writes, and stores only the first one.
    TruncatedBatches,
    /// A replica counts as caught up without receiving the records.
    EmptyTransfers,
    /// A coordinator waits for one replica at every consistency level, and reports that truthfully.
    IgnoredLevels,
    /// A delete with an unknown outcome also deletes all later puts of its key.
    LingeringDeletes,
    /// A false `IF_ABSENT` of a repeated attempt raises no fence.
    UnstoredRefusals,
    /// An attempt of an `lww` write is applied after its cap.
    IgnoredCaps,
    /// An `lww` write is stamped regardless of its floor.
    IgnoredFloors,
}

impl PlantedBug {
    /// The call that the node executes instead of this one.
    pub(super) fn alter_call(self, call: PlannedCall, history: &History) -> PlannedCall {
        let has_unanswered_delete = || {
            let mut ended =
                history.events.iter().filter(|it| it.key == call.key && it.returned < u64::MAX);
            ended.any(|it| matches!(it.call, Call::Delete { .. }) && it.answer == Answer::Perhaps)
        };
        match self {
            PlantedBug::IgnoredLevels => PlannedCall { level: Level::ONE, ..call },
            PlantedBug::LingeringDeletes if call.verb == Verb::Put && has_unanswered_delete() => {
                PlannedCall { verb: Verb::Delete, ..call }
            }
            _ => call,
        }
    }

    /// Alters an attempt of a hedging client.
    pub(super) fn alter_attempt(
        self,
        flags: &mut OperationFlags,
        bounds: Option<&mut TimestampBounds>,
    ) {
        match (self, bounds) {
            (PlantedBug::UnstoredRefusals, _) => *flags = flags.without(OperationFlags::REPEATED),
            (PlantedBug::IgnoredCaps, Some(bounds)) => bounds.cap = Timestamp::MAX,
            (PlantedBug::IgnoredFloors, Some(bounds)) => bounds.floor = Timestamp::ZERO,
            _ => {}
        }
    }

    /// Alters a message between nodes.
    pub(super) fn alter_message(self, bytes: &mut Vec<u8>) {
        if self == PlantedBug::TruncatedBatches
            && let Some(Ok(BatchMessage::Writes(writes))) =
                BatchMessage::decode(envelope::open(bytes).1)
        {
            let dropped = writes.records().flatten().skip(1);
            let size: usize =
                dropped.map(|it| RECORD_HEADER_SIZE + it.key.len() + it.value.len()).sum();
            bytes.truncate(bytes.len() - size);
        }
        if self == PlantedBug::EmptyTransfers
            && let Ok(mut message) = PeerMessage::decode(bytes)
            && let PeerMessage::SyncPage { records, .. } = &mut message
        {
            *records = RecordList::default();
            let mut altered = Vec::new();
            message.encode(&mut altered);
            *bytes = altered;
        }
    }
}
