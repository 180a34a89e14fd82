//! The change feed of a namespace in the schema: how long deletes are kept, and for which cursors.
//!
//! A cursor names the epoch of the schema that all nodes obeyed when it was issued. It is valid for the shortest
//! retention that was set since then: a longer retention cannot bring back the tombstones that a shorter one has purged.
//!
//! Invariant: a namespace with siblings has no feed. The steps of a feed ascend in epoch and in retention.

use annulus_cluster::rebalance::MemberState;
use annulus_engine::model::WallMicros;
use annulus_net::wire::codec::{Reader, Write};

use crate::metadata::namespaces::{Mode, Namespace, Refusal, Schema};
use crate::metadata::upgrade::Feature;

/// Shortest retention, in milliseconds. The cursor of a healthy cluster is up to a few seconds old.
const RETENTION_MS_MIN: u64 = 10_000;
/// Longest retention: ten years, in milliseconds.
const RETENTION_MS_MAX: u64 = 3_650 * 86_400_000;
/// Most steps of a feed. Beyond it, the cursors of the second step count as those of the first.
const STEPS_MAX: usize = 8;
/// Most bytes of an encoded feed.
pub(super) const FEED_SIZE_MAX: usize = 9 + 16 * STEPS_MAX;

/// The change feed of a namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Feed {
    /// When it was turned on. It distinguishes the feed from earlier ones, and from those of a cluster that was created
    /// again with the same identity. It also changes when the cluster loses data.
    id: u64,
    /// Never empty.
    steps: Vec<Step>,
}

/// Cursors of this epoch and later ones are valid for this time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Step {
    epoch: u64,
    retention_ms: u64,
}

impl Feed {
    /// How long tombstones and expired records are kept, in milliseconds.
    #[must_use]
    pub fn retention_ms(&self) -> u64 {
        self.steps.last().map_or(0, |step| step.retention_ms)
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// How long a cursor of this epoch is valid, in milliseconds; `None` if it is older than the feed.
    pub(crate) fn retention_ms_of(&self, epoch: u64) -> Option<u64> {
        self.steps.iter().rfind(|step| step.epoch <= epoch).map(|step| step.retention_ms)
    }

    /// The generations in which the feed was turned on or its retention was raised, the newest first.
    pub(crate) fn generations(&self) -> impl Iterator<Item = u64> + '_ {
        self.steps.iter().rev().map(|step| step.epoch)
    }

    fn set_retention(&mut self, epoch: u64, retention_ms: u64) {
        self.steps.push(Step { epoch, retention_ms });
        for step in &mut self.steps {
            step.retention_ms = step.retention_ms.min(retention_ms);
        }
        self.steps.dedup_by_key(|step| step.retention_ms);
        if self.steps.len() > STEPS_MAX {
            self.steps.remove(1);
        }
    }

    /// Invalidates all cursors. `branch` distinguishes the histories that may continue from one schema.
    fn renew(&mut self, epoch: u64, branch: u32) {
        self.id = self.id.wrapping_add((epoch << 40) | (u64::from(branch) << 20)).max(1);
    }

    /// ID 8, number of steps 1; for each step: epoch 8, retention in milliseconds 8.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.id);
        out.put_u8(u8::try_from(self.steps.len()).expect("at most STEPS_MAX"));
        for step in &self.steps {
            out.put_u64(step.epoch);
            out.put_u64(step.retention_ms);
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Option<Feed> {
        let (id, count) = (reader.u64().ok()?, usize::from(reader.u8().ok()?));
        let step = |_| Some(Step { epoch: reader.u64().ok()?, retention_ms: reader.u64().ok()? });
        let steps: Vec<Step> = (0..count).map(step).collect::<Option<_>>()?;
        let is_valid = (1..=STEPS_MAX).contains(&count)
            && steps
                .iter()
                .all(|it| (RETENTION_MS_MIN..=RETENTION_MS_MAX).contains(&it.retention_ms))
            && steps.is_sorted_by(|a, b| a.epoch < b.epoch && a.retention_ms < b.retention_ms);
        is_valid.then_some(Feed { id, steps })
    }
}

/// Invalidates the cursors of all feeds in a schema that was just changed, because readers may have writes that the
/// remaining nodes lack. `branch`: the node that continues apart from its cluster, or 0.
pub(crate) fn renew_feeds(schema: &mut Schema, branch: u32) {
    schema.feeds.values_mut().for_each(|feed| feed.renew(schema.epoch, branch));
}

/// The same after the removal of a lost node, for the namespaces that may have lost a majority of their replicas.
pub(crate) fn renew_feeds_after_removal(schema: &mut Schema, before: &Schema) {
    let dead = |schema: &Schema| {
        let members = schema.map().map_or(&[][..], |map| &map.members);
        let dead = members.iter().filter(|it| it.state == MemberState::Dead);
        dead.map(|it| it.info.id).collect::<Vec<_>>()
    };
    let lost = dead(schema);
    if lost == dead(before) {
        return;
    }
    renew_feeds_in(schema, |it| 2 * lost.len() > usize::from(it.n));
}

/// The same for some namespaces.
pub(super) fn renew_feeds_in(schema: &mut Schema, is_affected: impl Fn(&Namespace) -> bool) {
    for namespace in schema.namespaces.iter().filter(|it| is_affected(it)) {
        if let Some(feed) = schema.feeds.get_mut(&namespace.name) {
            feed.renew(schema.epoch, 0);
        }
    }
}

/// The same as a change of its own, for the feeds that have these IDs.
pub(crate) fn renew_feeds_with_ids(schema: &mut Schema, ids: &[u64]) {
    let epoch = schema.epoch + 1;
    for feed in schema.feeds.values_mut().filter(|feed| ids.contains(&feed.id)) {
        feed.renew(epoch, 0);
        schema.epoch = epoch;
    }
}

/// See [`Schema::set_feed`].
pub(super) fn set(
    schema: &mut Schema,
    names: &str,
    retention_ms: u64,
    now: WallMicros,
) -> Result<(), Refusal> {
    let (mut feeds, epoch) = (schema.feeds.clone(), schema.epoch + 1);
    for name in names.split(',') {
        let mode = schema.namespaces[schema.index(name)?].mode;
        if retention_ms == 0 {
            feeds.remove(name);
            continue;
        }
        check(schema, name, mode, retention_ms)?;
        let new = || Feed { id: now.0.max(1), steps: Vec::new() };
        feeds.entry(name.to_owned()).or_insert_with(new).set_retention(epoch, retention_ms);
    }
    (schema.feeds, schema.epoch) = (feeds, epoch);
    Ok(())
}

fn check(schema: &Schema, name: &str, mode: Mode, retention_ms: u64) -> Result<(), Refusal> {
    let (level, feeds) = match mode {
        Mode::Lww => (Feature::Feeds.level(), "feeds"),
        Mode::Linearizable => {
            (Feature::LinearizableFeeds.level(), "feeds of linearizable namespaces")
        }
        Mode::Siblings => {
            return Err(Refusal::Invalid(format!(
                "cannot turn on the change feed of `{name}`: its mode is `siblings`; use a namespace with \
                 `--mode lww` or `--mode linearizable`"
            )));
        }
    };
    if !(RETENTION_MS_MIN..=RETENTION_MS_MAX).contains(&retention_ms) {
        return Err(Refusal::Invalid(format!(
            "invalid retention of changes, {retention_ms} ms: expected 10s to 3650d, or 0s to turn the feed off"
        )));
    }
    if schema.level < level {
        return Err(Refusal::State(format!(
            "cannot turn on a change feed: {feeds} require format version {level}, and the cluster has version \
             {}; run `annulus finalize` once every node runs this version",
            schema.level
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use annulus_cluster::NodeId;
    use annulus_cluster::rebalance::ClusterMap;

    use super::*;
    use crate::metadata::compression::Compression;
    use crate::metadata::namespaces::Settings;

    #[test]
    fn feed_is_renewed_when_a_majority_of_its_replicas_is_lost() {
        let info = crate::metadata::test_node;
        let map = ClusterMap::found(7, 1, 9, (1..=5).map(info).collect());
        let mut schema = Schema::new(Compression::Lz4).founded(map);
        schema.raise(Feature::Feeds.level());
        let single = Settings { n: Some(1), ..Settings::sloppy() };
        schema.create("single", &single, Compression::Lz4).unwrap();
        schema.set_feed("default,single", 10_000, WallMicros(1)).unwrap();
        let renewed = |before: &Schema, after: &Schema| {
            ["default", "single"].map(|name| before.feed(name) != after.feed(name))
        };
        let without = |before: &Schema, node| {
            let (mut after, mut map) = (before.clone(), before.map().unwrap().clone());
            map.remove_lost(&[NodeId(node)]).unwrap();
            after.set_map(map);
            renew_feeds_after_removal(&mut after, before);
            after
        };
        let first = without(&schema, 4);
        assert_eq!(renewed(&schema, &first), [false, true]);
        assert_eq!(renewed(&first, &without(&first, 4)), [false, false]);
        assert_eq!(renewed(&first, &without(&first, 5)), [true, true]);
        assert_eq!(renewed(&schema, &schema.clone().apart(NodeId(1)).unwrap()), [true, true]);
    }
}
