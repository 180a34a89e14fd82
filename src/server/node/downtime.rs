//! The `DOWNTIME` file of a shard: the periods in which it was not running, as far as its data shows.
//!
//! If a data directory is rolled back to an older copy, the time since the copy becomes such a period. The change feed
//! refuses cursors from these periods (`requests/feed/history.rs` of the node crate).
//!
//! Invariant: the shard has promised no timestamp within a period. The file is written at each start with a change feed,
//! before the shard serves, and is replaced atomically. Releases that do not know the file ignore it.
//!
//! ```text
//! annulus downtime 1
//! lost 94000000000000                  writes from before this time were given up with `--accept-loss`
//! down 94000060000000 94000065000000   from, until; in microseconds since 2024-01-01
//! ```

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{PoisonError, RwLock};

use annulus_engine::model::{Timestamp, WallMicros};
use annulus_node::metadata::namespaces::Schema;

use annulus_config::durable;

const FILE_NAME: &str = "DOWNTIME";
const FIRST_LINE: &str = "annulus downtime 1";
/// Most periods of a shard. Beyond it, the shortest one is forgotten.
const PERIODS_MAX: usize = 1024;
/// Until a node has compared its clock with the others, its promises may exceed the old ceiling by less than this.
const MARGIN_US: u64 = 1_000;

/// What a shard has found when it was opened.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Start {
    /// The ceiling of all earlier timestamps; zero in a new directory.
    pub(crate) floor: Timestamp,
    /// The time before the shard was opened.
    pub(crate) wall: WallMicros,
    /// Whether a part of the log was given up.
    pub(crate) has_lost_writes: bool,
    /// When it took the place of a lost shard that had no other replica.
    pub(crate) replaced_at: Option<WallMicros>,
}

/// The content of one file. Times are in microseconds since 2024-01-01.
#[derive(Debug, Default, PartialEq, Eq)]
struct ShardDowntime {
    lost_before: u64,
    periods: Vec<Range<u64>>,
}

impl ShardDowntime {
    fn add(&mut self, start: Start, retention_ms: u64) {
        let (from, now) = (start.floor.wall().0 + MARGIN_US, start.wall.0);
        // The clock may have been ahead at an earlier start.
        let lost_before = self.lost_before.max(start.replaced_at.map_or(0, |it| it.0));
        self.lost_before = if start.has_lost_writes { now } else { lost_before.min(now) };
        self.periods.iter_mut().for_each(|it| it.end = it.end.min(start.floor.wall().0));
        self.periods.extend((start.floor > Timestamp::ZERO).then_some(from..now));
        // Older cursors have expired by the shard's clock, which is at or above the floor.
        let oldest = start.floor.wall().0.saturating_sub(retention_ms * 1000);
        self.periods.retain(|it| !it.is_empty() && it.end >= oldest);
        self.periods.sort_by_key(|it| std::cmp::Reverse(it.end - it.start));
        self.periods.truncate(PERIODS_MAX);
    }

    fn encode(&self) -> String {
        let periods = self.periods.iter().map(|it| format!("down {} {}\n", it.start, it.end));
        format!("{FIRST_LINE}\nlost {}\n{}", self.lost_before, periods.collect::<String>())
    }

    fn decode(text: &str) -> Option<ShardDowntime> {
        let mut lines = text.strip_prefix(FIRST_LINE)?.strip_prefix("\nlost ")?.lines();
        let lost_before = lines.next()?.parse().ok()?;
        let period = |line: &str| {
            let (from, until) = line.strip_prefix("down ")?.split_once(' ')?;
            Some(from.parse().ok()?..until.parse().ok()?)
        };
        Some(ShardDowntime { lost_before, periods: lines.map(period).collect::<Option<_>>()? })
    }

    /// A file that cannot be read may have contained any period, so it counts as a loss.
    fn load(path: &Path, now: WallMicros) -> ShardDowntime {
        let found = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Some(ShardDowntime::default()),
            text => text.ok().and_then(|text| ShardDowntime::decode(&text)),
        };
        found.unwrap_or_else(|| {
            tracing::warn!(
                path = %path.display(),
                "cannot read the file; readers of change feeds may need a new full copy"
            );
            ShardDowntime { lost_before: now.0, periods: Vec::new() }
        })
    }
}

/// The downtime of all shards of a node.
#[derive(Debug, Default)]
pub(crate) struct Downtime(RwLock<BTreeMap<u32, ShardDowntime>>);

impl Downtime {
    /// Adds the period before this start of the shard in `dir`.
    pub(crate) fn record(&self, shard: u32, dir: &Path, start: Start, schema: &Schema) {
        // A feed that is turned on later has no cursor from before this start.
        let Some(retention_ms) = schema.feeds().map(|(_, feed)| feed.retention_ms()).max() else {
            return;
        };
        let mut downtime = ShardDowntime::load(&dir.join(FILE_NAME), start.wall);
        downtime.add(start, retention_ms);
        let text = downtime.encode();
        // A full disk must not keep the node from starting.
        if let Err(error) = durable::replace(dir, FILE_NAME, text.as_bytes(), durable::READABLE) {
            tracing::warn!(dir = %dir.display(), %error, "cannot save the downtime of the shard");
        }
        self.0.write().unwrap_or_else(PoisonError::into_inner).insert(shard, downtime);
    }

    /// Whether all shards were down at this time. A cursor may have the promise of any of them.
    pub(crate) fn contains(&self, time: Timestamp) -> bool {
        let shards = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let contains = |it: &ShardDowntime| it.periods.iter().any(|it| it.contains(&time.wall().0));
        !shards.is_empty() && shards.values().all(contains)
    }

    /// Whether any shard has given up writes since this time.
    pub(crate) fn has_lost_writes_since(&self, time: Timestamp) -> bool {
        let shards = self.0.read().unwrap_or_else(PoisonError::into_inner);
        shards.values().any(|it| time.wall().0 < it.lost_before)
    }
}

#[cfg(test)]
mod tests {
    use annulus_node::metadata::compression::Compression;

    use super::*;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::new(WallMicros(seconds * 1_000_000), 0)
    }

    /// Starts a node whose shards have these floors.
    fn start(dir: &Path, floors: [u64; 2], now: u64) -> Downtime {
        let (downtime, mut schema) = (Downtime::default(), Schema::new(Compression::Lz4));
        schema.raise(3);
        schema.set_feed("default", 100_000, WallMicros(1)).unwrap();
        for (shard, floor) in (0..).zip(floors) {
            let dir = dir.join(shard.to_string());
            std::fs::create_dir_all(&dir).unwrap();
            let start = Start {
                floor: at(floor),
                wall: at(now).wall(),
                has_lost_writes: false,
                replaced_at: None,
            };
            downtime.record(shard, &dir, start, &schema);
        }
        downtime
    }

    #[test]
    fn downtime_is_common_to_all_shards_and_is_kept_for_the_retention() {
        let dir = tempfile::tempdir().unwrap();
        let down =
            |it: Downtime| (0..200).filter(|time| it.contains(at(*time))).collect::<Vec<_>>();
        assert!(down(start(dir.path(), [0, 0], 5)).is_empty());
        assert_eq!(down(start(dir.path(), [10, 12], 15)), [13, 14]);
        assert_eq!(down(start(dir.path(), [20, 20], 22)), [13, 14, 21]);
        assert_eq!(down(start(dir.path(), [120, 120], 122)), [21, 121]);
    }

    #[test]
    fn damaged_downtime_file_invalidates_earlier_cursors() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!start(dir.path(), [10, 10], 15).has_lost_writes_since(at(9)));
        std::fs::write(dir.path().join("1").join(FILE_NAME), "annulus downtime 1\nlo").unwrap();
        for now in [25, 35] {
            let downtime = start(dir.path(), [now - 1; 2], now);
            assert_eq!([9, 26].map(|time| downtime.has_lost_writes_since(at(time))), [true, false]);
        }
    }
}
