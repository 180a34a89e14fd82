//! The counters in `INFO` that show whether a server has accepted writes.
//!
//! Invariant: a source is [`Activity::Idle`] only if every server proves it. Missing permissions, a restart, a replica
//! and a server that imitates Redis all prove nothing.

/// Counts the writes since the last snapshot. Expiry and eviction do not count.
const WRITES: &str = "rdb_changes_since_last_save";
/// Fields that change whenever [`WRITES`] is reset or misses a change. Redis 6 has no `rdb_saves`.
const EPOCH: [&str; 5] =
    ["run_id", "master_replid", "rdb_last_save_time", "rdb_saves", "evicted_keys"];

/// What the counters show about a period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    Idle,
    Writes,
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Counter {
    epoch: [Option<String>; EPOCH.len()],
    writes: u64,
}

/// The counter of each primary of a source, if it has one.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteCounters(Vec<Option<Counter>>);

impl WriteCounters {
    /// Adds a server with this reply to `INFO`, which is empty if the server has refused the command.
    pub(super) fn push(&mut self, info: &str) {
        let field =
            |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        // A replica can load a new snapshot without counting it.
        let is_reliable = field("run_id").is_some()
            && field("rdb_last_cow_size").is_some()
            && field("role") == Some("master");
        let writes = field(WRITES).and_then(|text| text.parse().ok()).filter(|_| is_reliable);
        let epoch = EPOCH.map(|name| field(name).map(str::to_owned));
        self.0.push(writes.map(|writes| Counter { epoch, writes }));
    }

    pub(crate) fn since(&self, before: &WriteCounters) -> Activity {
        let has_writes = |pair: (&Option<Counter>, &Option<Counter>)| match pair {
            (Some(now), Some(then)) => now.epoch == then.epoch && now.writes > then.writes,
            _ => false,
        };
        if self.0 == before.0 && self.0.iter().all(Option::is_some) {
            Activity::Idle
        } else if self.0.iter().zip(&before.0).any(has_writes) {
            Activity::Writes
        } else {
            Activity::Unknown
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INFO: &str = "run_id:a\r\nrdb_changes_since_last_save:5\r\nrdb_saves:1\r\n\
                        rdb_last_cow_size:0\r\nrole:master\r\nevicted_keys:0\r\n";

    fn counters(infos: [&str; 2]) -> WriteCounters {
        let mut counters = WriteCounters::default();
        infos.iter().for_each(|info| counters.push(info));
        counters
    }

    #[test]
    fn source_is_idle_only_if_every_server_proves_it() {
        for (old, new, expected) in [
            ("", "", Activity::Idle),
            ("save:5", "save:6", Activity::Writes),
            ("saves:1", "saves:2", Activity::Unknown),
            ("run_id:a", "run_id:b", Activity::Unknown),
            ("keys:0", "keys:1", Activity::Unknown),
        ] {
            let after = counters([INFO, &INFO.replace(old, new)]);
            assert_eq!(after.since(&counters([INFO; 2])), expected, "{new}");
        }
        for info in ["", "rdb_changes_since_last_save:0\r\n", &INFO.replace("master", "slave")] {
            let same = counters([INFO, info]);
            assert_eq!(same.since(&same), Activity::Unknown, "{info}");
        }
    }
}
