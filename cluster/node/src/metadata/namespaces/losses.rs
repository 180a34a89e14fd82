//! The record of ranges in which acknowledged writes may have been lost. `status`, change feeds, linearizable keys and
//! the retention of backups act on it.
//!
//! Invariant: a loss is in the schema before any replica counts as complete without those writes. Accepted losses
//! precede the others, and each cause has at most one loss that is not accepted.

use std::collections::BTreeSet;

use annulus_cluster::NodeId;
use annulus_engine::model::{Timestamp, Token, TokenRange, WallMicros};
use annulus_engine::tables::Ranges;
use annulus_net::wire::codec::{Reader, Write};
use serde::{Deserialize, Serialize};

use crate::metadata::namespaces::feed::renew_feeds_in;
use crate::metadata::namespaces::{Mode, Namespace, Schema};
use crate::metadata::upgrade::Feature;

/// Only the latest accepted losses are kept.
const ACCEPTED_MAX: usize = 12;
/// Most ranges of a loss. Beyond it, the closest ones are joined.
const RANGES_MAX: usize = 128;
/// Most nodes that a loss names.
const NODES_MAX: usize = 32;
/// Accepted losses within this time count as one, so that the shards of one incident do not displace the others.
const INCIDENT_US: u64 = 600_000_000;
/// Most bytes of the encoded losses.
pub(super) const LOSSES_SIZE_MAX: usize =
    1 + (ACCEPTED_MAX + LossCause::ALL.len()) * (28 + 4 * NODES_MAX + 16 * RANGES_MAX);

/// Why writes may be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum LossCause {
    /// A replica is damaged, and another one is damaged too or has lost its data. Linearizable keys wait for an operator.
    DamagedReplicas = 1,
    /// The same, but the other copy was a hint. Linearizable keys have no hints.
    DamagedHints = 2,
    /// The only replica is damaged. It keeps its hole until an operator accepts the loss.
    DamagedSoleReplica = 3,
    /// A majority of the replicas has lost its drives, or was removed by force.
    LostDrives = 4,
}

/// Ranges in which acknowledged writes may have been lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// Why.
    pub cause: LossCause,
    /// The tokens.
    pub ranges: Ranges,
    /// Later writes are not affected.
    pub newest: Timestamp,
    /// The nodes that may have had the writes.
    pub nodes: BTreeSet<NodeId>,
    /// When the first part of it was found.
    pub found_at: WallMicros,
    /// The schema epoch in which the last part of it was recorded.
    pub epoch: u64,
    /// Whether an operator has accepted it.
    pub is_accepted: bool,
}

impl LossCause {
    const ALL: [LossCause; 4] = [
        LossCause::DamagedReplicas,
        LossCause::DamagedHints,
        LossCause::DamagedSoleReplica,
        LossCause::LostDrives,
    ];
}

impl Loss {
    /// Whether the namespace has keys in its ranges.
    #[must_use]
    pub fn affects(&self, namespace: &Namespace) -> bool {
        self.ranges.overlaps(&namespace.id.placement_group().range())
    }

    /// Adds a loss of the same cause.
    pub(crate) fn absorb(&mut self, other: &Loss) {
        other.ranges.iter().for_each(|range| self.ranges.add(range));
        self.nodes.extend(&other.nodes);
        self.newest = self.newest.max(other.newest);
        self.found_at = self.found_at.min(other.found_at);
        self.epoch = self.epoch.max(other.epoch);
    }

    fn covers(&self, other: &Loss) -> bool {
        self.cause == other.cause
            && self.newest >= other.newest
            && other.ranges.iter().all(|range| self.ranges.covers(&range))
    }

    fn shorten(&mut self) {
        self.nodes = self.nodes.iter().copied().take(NODES_MAX).collect();
        let pairs = self.ranges.iter().zip(self.ranges.iter().skip(1));
        let mut gaps: Vec<_> =
            pairs.map(|(a, b)| TokenRange { first: a.last, last: b.first }).collect();
        gaps.sort_by_key(|gap| std::cmp::Reverse(gap.last.0 - gap.first.0));
        gaps.into_iter().skip(RANGES_MAX - 1).for_each(|gap| self.ranges.add(gap));
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let count = |count: usize| u8::try_from(count).expect("a recorded loss is short");
        out.extend([self.cause as u8, u8::from(self.is_accepted)]);
        out.extend([count(self.nodes.len()), count(self.ranges.iter().count())]);
        [self.newest.0, self.found_at.0, self.epoch].into_iter().for_each(|it| out.put_u64(it));
        self.nodes.iter().for_each(|node| out.put_u32(node.0));
        self.ranges.iter().flat_map(|it| [it.first.0, it.last.0]).for_each(|it| out.put_u64(it));
    }

    fn decode(reader: &mut Reader<'_>) -> Option<Loss> {
        let [cause, accepted, node_count, range_count] = reader.array().ok()?;
        let cause = LossCause::ALL.into_iter().find(|it| *it as u8 == cause)?;
        let (newest, found_at, epoch) =
            (reader.u64().ok()?, reader.u64().ok()?, reader.u64().ok()?);
        let nodes =
            (0..node_count).map(|_| reader.u32().ok().map(NodeId)).collect::<Option<_>>()?;
        let range = |_| {
            let (first, last) = (Token(reader.u64().ok()?), Token(reader.u64().ok()?));
            (first <= last).then_some(TokenRange { first, last })
        };
        let ranges = (0..range_count).map(range).collect::<Option<_>>()?;
        let is_valid = accepted <= 1
            && usize::from(node_count) <= NODES_MAX
            && (1..=RANGES_MAX).contains(&usize::from(range_count));
        let (newest, found_at) = (Timestamp(newest), WallMicros(found_at));
        is_valid.then_some(Loss {
            cause,
            ranges,
            newest,
            nodes,
            found_at,
            epoch,
            is_accepted: accepted == 1,
        })
    }
}

impl Schema {
    /// The recorded losses, the oldest accepted one first.
    #[doc(hidden)]
    #[must_use]
    pub fn losses(&self) -> &[Loss] {
        &self.losses
    }

    /// The losses that no operator has accepted yet.
    #[inline]
    pub(crate) fn pending_losses(&self) -> impl Iterator<Item = &Loss> {
        self.losses.iter().rev().take_while(|it| !it.is_accepted)
    }

    /// Whether linearizable keys in the range could revert. No replica votes on them until the loss is accepted.
    #[inline]
    pub(crate) fn may_revert(&self, range: TokenRange) -> bool {
        self.pending_losses()
            .any(|it| it.cause == LossCause::DamagedReplicas && it.ranges.overlaps(&range))
    }

    /// That loss, if it affects a linearizable namespace.
    pub(crate) fn reverting_loss(&self) -> Option<&Loss> {
        let loss = self.pending_losses().find(|it| it.cause == LossCause::DamagedReplicas)?;
        self.iter().any(|it| it.mode == Mode::Linearizable && loss.affects(it)).then_some(loss)
    }

    /// Whether the loss was recorded after the schema epoch `found.epoch`.
    pub(crate) fn has_recorded(&self, found: &Loss) -> bool {
        self.losses.iter().any(|it| it.epoch > found.epoch && it.covers(found))
    }

    /// Records a loss, unless that has happened since it was found, and invalidates the cursors of its feeds.
    pub(crate) fn record_loss(&mut self, found: &Loss) {
        if !self.has(Feature::Losses) || found.ranges.is_empty() || self.has_recorded(found) {
            return;
        }
        self.epoch += 1;
        // Until the replica gives up its hole, a mirror may be the best copy that is left.
        if found.is_accepted || found.cause != LossCause::DamagedSoleReplica {
            renew_feeds_in(self, |namespace| found.affects(namespace));
        }
        self.insert_loss(Loss { epoch: self.epoch, ..found.clone() });
    }

    /// Accepts the losses that an operator has seen in the schema with this epoch. Lost drives only wait for such a
    /// command, so its plan covers them even if they are recorded later.
    pub(crate) fn accept_losses(&mut self, shown_epoch: u64) {
        let is_shown = |it: &mut Loss| {
            !it.is_accepted && (it.epoch <= shown_epoch || it.cause == LossCause::LostDrives)
        };
        let shown: Vec<Loss> = self.losses.extract_if(.., is_shown).collect();
        self.epoch += u64::from(!shown.is_empty());
        shown.into_iter().for_each(|loss| self.insert_loss(Loss { is_accepted: true, ..loss }));
    }

    fn insert_loss(&mut self, mut loss: Loss) {
        let is_same_incident = |it: &Loss| {
            (it.cause, it.is_accepted) == (loss.cause, loss.is_accepted)
                && (!it.is_accepted || it.found_at.0.abs_diff(loss.found_at.0) <= INCIDENT_US)
        };
        if let Some(at) = self.losses.iter().rposition(is_same_incident) {
            loss.absorb(&self.losses.remove(at));
        }
        loss.shorten();
        self.losses.push(loss);
        self.losses.sort_by_key(|it| (!it.is_accepted, it.epoch));
        let accepted = self.losses.len() - self.pending_losses().count();
        self.losses.drain(..accepted.saturating_sub(ACCEPTED_MAX));
    }
}

/// Their number 1; for each: cause 1, accepted 1, number of nodes 1, number of ranges 1, newest timestamp 8, time in
/// microseconds 8, epoch 8, each node 4, each range 16.
pub(super) fn encode(losses: &[Loss], out: &mut Vec<u8>) {
    out.put_u8(u8::try_from(losses.len()).expect("the record is bounded"));
    losses.iter().for_each(|loss| loss.encode(out));
}

pub(super) fn decode(reader: &mut Reader<'_>) -> Option<Vec<Loss>> {
    let losses: Vec<Loss> =
        (0..reader.u8().ok()?).map(|_| Loss::decode(reader)).collect::<Option<_>>()?;
    let is_valid = losses.len() <= ACCEPTED_MAX + LossCause::ALL.len()
        && losses.is_sorted_by_key(|it| !it.is_accepted);
    is_valid.then_some(losses)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::compression::Compression;
    use crate::metadata::namespaces::Settings;

    fn schema() -> Schema {
        let mut schema = Schema::new(Compression::Lz4);
        schema.raise(Feature::Losses.level());
        schema.set_feed("default", 10_000, WallMicros(1)).unwrap();
        schema
    }

    fn found(schema: &Schema, cause: LossCause, tokens: impl IntoIterator<Item = u64>) -> Loss {
        let ranges =
            tokens.into_iter().map(|it| TokenRange { first: Token(it), last: Token(it) }).collect();
        let (nodes, found_at) =
            ([NodeId(1), NodeId(2)].into(), WallMicros(schema.epoch() * 2 * INCIDENT_US));
        Loss {
            cause,
            ranges,
            newest: Timestamp(9),
            nodes,
            found_at,
            epoch: schema.epoch(),
            is_accepted: false,
        }
    }

    #[test]
    fn loss_is_recorded_once_and_its_acceptance_covers_no_later_one() {
        let mut schema = schema();
        let (loss, feed) =
            (found(&schema, LossCause::DamagedReplicas, [7]), schema.feed("default").cloned());
        schema.record_loss(&loss);
        assert!(schema.has_recorded(&loss) && schema.feed("default") != feed.as_ref());
        assert_eq!(schema.reverting_loss(), None);
        let linearizable = Settings { mode: Some(Mode::Linearizable), ..Settings::default() };
        schema.create("locks", &linearizable, Compression::Lz4).unwrap();
        assert!(schema.reverting_loss().is_some());
        schema.accept_losses(loss.epoch);
        assert!(schema.reverting_loss().is_some(), "the operator had not seen it");
        schema.accept_losses(schema.epoch());
        let accepted = schema.clone();
        schema.record_loss(&loss);
        assert_eq!((&schema, schema.reverting_loss()), (&accepted, None));
        schema.record_loss(&found(&schema, LossCause::DamagedReplicas, [7]));
        assert!(schema.reverting_loss().is_some());
    }

    #[test]
    fn losses_stay_bounded_and_survive_their_encoding() {
        let mut schema = schema();
        for round in 0..20 {
            schema.accept_losses(schema.epoch());
            for cause in LossCause::ALL {
                let loss = found(&schema, cause, (0..300).map(|it| it * it + round));
                schema.record_loss(&loss);
                assert!(schema.has_recorded(&loss));
            }
            assert_eq!(Schema::decode(&schema.encode(), "file".as_ref()).unwrap(), schema);
        }
        let mut bytes = Vec::new();
        encode(schema.losses(), &mut bytes);
        assert_eq!((schema.losses().len(), schema.pending_losses().count()), (ACCEPTED_MAX + 4, 4));
        assert!(bytes.len() <= LOSSES_SIZE_MAX);
    }

    #[test]
    fn schema_of_an_earlier_format_version_records_no_loss() {
        let mut schema = Schema::new(Compression::Lz4);
        schema.raise(Feature::Losses.level() - 1);
        schema.record_loss(&found(&schema, LossCause::LostDrives, [7]));
        assert!(schema.losses().is_empty());
    }
}
