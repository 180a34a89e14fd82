//! The `BOOTS` file of a data directory: the boots of its node, and those of other nodes that it has seen.
//! For the purpose see `annulus_net::wire::boots`.
//!
//! Invariant: a boot is listed before any other node sees it, and the end of the previous boot's log before
//! that log is used for anything. The file is written aside, synced and renamed, so a crash leaves the old
//! one or the new one. A release without this file can open the directory, too; its boots are known by the
//! number of starts in `LIFE`. A snapshot has neither file.
//!
//! ```text
//! annulus boots 1
//! starts 93000002                      as counted by releases that write this file
//! standalone                           opened apart from its cluster, permanently
//! boot 0 93000001 3f29a0c4 1200        shard, epoch, number, last record (`-`: unknown)
//! seen 2 0 93000007 77aa01bc 880       node, shard, epoch, number, last record
//! ```

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use annulus_engine::model::OriginId;
use annulus_net::wire::boots::{Boot, BootInfo, BootList, LOG_OPEN, LastSeen, ListedBoot};

use crate::durable;

/// Name of the file in the data directory.
pub const FILE_NAME: &str = "BOOTS";

const FIRST_LINE: &str = "annulus boots 1";

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Boots {
    /// How often the node had started when this file was written.
    starts: u64,
    /// The directory was opened apart from its cluster: it is not a member's any more.
    pub is_standalone: bool,
    /// By shard.
    own: BTreeMap<u32, BootList>,
    seen: BTreeMap<(OriginId, u32), LastSeen>,
}

impl Boots {
    /// For a new directory, whose starts are counted from this number on.
    #[must_use]
    pub fn new(starts: u64) -> Boots {
        Boots { starts, ..Boots::default() }
    }

    /// Counts a start of a node with this many shards; `before` is the number of earlier starts according to
    /// `LIFE`. Starts of a release that wrote no such file are listed by their count.
    pub fn count_start(&mut self, before: Option<u64>, shards: u32) -> u64 {
        if let Some(before) = before.filter(|before| *before > self.starts) {
            let boot = Boot { epoch: before, number: 0 };
            (0..shards).for_each(|shard| self.own.entry(shard).or_default().begin(boot));
        }
        self.starts = self.starts.max(before.unwrap_or(0)) + 1;
        self.starts
    }

    /// Records that the log of a shard was opened, and ended with this record.
    pub fn end_last(&mut self, shard: u32, log_end: u64) {
        self.own.entry(shard).or_default().end_last(log_end);
    }

    /// Whether the log of a shard has been opened in a listed boot.
    #[doc(hidden)]
    #[must_use]
    pub fn has_opened(&self, shard: u32) -> bool {
        self.own.get(&shard).is_some_and(|list| list.iter().any(|it| it.boot.number != 0))
    }

    /// Forgets the boots of a shard whose directory is lost. Other nodes then take its successor for a replacement, and
    /// not for an outdated copy.
    #[doc(hidden)]
    pub fn forget(&mut self, shard: u32) {
        self.own.remove(&shard);
    }

    /// Forgets where the log of a shard ended in its last boot, because that was read from another directory.
    #[doc(hidden)]
    pub fn reopen_last(&mut self, shard: u32) {
        let Some(list) = self.own.get_mut(&shard) else { return };
        let old = std::mem::take(list);
        for listed in old.iter() {
            let log_end =
                if Some(listed.boot) == old.present() { LOG_OPEN } else { listed.log_end };
            list.add(ListedBoot { log_end, ..*listed });
        }
    }

    /// Lists a boot in which the node is a member.
    pub fn begin(&mut self, boot: Boot, shards: u32) {
        (0..shards).for_each(|shard| self.own.entry(shard).or_default().begin(boot));
    }

    /// What a shard knows after it has opened its log, which ended with this record, in this boot.
    #[must_use]
    pub fn info(&self, shard: u32, log_end: u64, boot: Boot) -> BootInfo {
        let own = self.own_list(shard, log_end, boot);
        BootInfo { own, last_seen: self.seen.clone(), connected: BTreeMap::new() }
    }

    /// The part of [`Self::info`] that concerns this node.
    #[doc(hidden)]
    #[must_use]
    pub fn own_list(&self, shard: u32, log_end: u64, boot: Boot) -> BootList {
        let mut own = self.own.get(&shard).cloned().unwrap_or_default();
        own.end_last(log_end);
        own.begin(boot);
        own
    }

    /// The last state seen of a shard of another node.
    #[doc(hidden)]
    #[must_use]
    pub fn last_seen(&self, node: OriginId, shard: u32) -> Option<LastSeen> {
        self.seen.get(&(node, shard)).copied()
    }

    /// Former name of [`Self::info`].
    #[deprecated(note = "renamed to `info`")]
    #[must_use]
    pub fn facts(&self, shard: u32, log_end: u64, boot: Boot) -> BootInfo {
        self.info(shard, log_end, boot)
    }

    /// Records boots of other nodes. Returns whether any is new.
    pub fn note_seen(&mut self, seen: Vec<((OriginId, u32), LastSeen)>) -> bool {
        let mut known =
            BootInfo { last_seen: std::mem::take(&mut self.seen), ..Default::default() };
        let mut has_changed = false;
        for ((node, shard), seen) in seen {
            let before = known.last_seen.get(&(node, shard)).copied();
            known.note_seen(node, shard, seen);
            has_changed |= known.last_seen.get(&(node, shard)).copied() != before;
        }
        self.seen = known.last_seen;
        has_changed
    }

    /// Encodes the file.
    #[must_use]
    pub fn encode(&self) -> String {
        let mut text = format!("{FIRST_LINE}\nstarts {}\n", self.starts);
        if self.is_standalone {
            text.push_str("standalone\n");
        }
        let end = |log_end: u64| match log_end {
            LOG_OPEN => "-".to_owned(),
            _ => log_end.to_string(),
        };
        let mut line = |line: std::fmt::Arguments<'_>| {
            text.write_fmt(line).expect("a string takes everything");
        };
        for (shard, list) in &self.own {
            for ListedBoot { boot: Boot { epoch, number }, log_end } in list.iter() {
                line(format_args!("boot {shard} {epoch} {number:x} {}\n", end(*log_end)));
            }
        }
        for ((node, shard), LastSeen { boot: Boot { epoch, number }, log_end }) in &self.seen {
            line(format_args!("seen {} {shard} {epoch} {number:x} {}\n", node.0, end(*log_end)));
        }
        text
    }

    /// Decodes the file.
    ///
    /// # Errors
    /// The first invalid line.
    pub fn decode(text: &str) -> Result<Boots, String> {
        let mut lines = text.lines();
        if lines.next() != Some(FIRST_LINE) {
            return Err(format!("it does not begin with `{FIRST_LINE}`"));
        }
        let mut boots = Boots::default();
        for line in lines {
            let words: Vec<&str> = line.split(' ').collect();
            boots.take(&words).ok_or_else(|| format!("invalid line `{}`", line.escape_debug()))?;
        }
        Ok(boots)
    }

    fn take(&mut self, words: &[&str]) -> Option<()> {
        let boot = |epoch: &str, number: &str| {
            Some(Boot { epoch: epoch.parse().ok()?, number: u64::from_str_radix(number, 16).ok()? })
        };
        let end = |text: &str| match text {
            "-" => Some(LOG_OPEN),
            _ => text.parse().ok(),
        };
        match words {
            ["starts", starts] => self.starts = starts.parse().ok()?,
            ["standalone"] => self.is_standalone = true,
            ["boot", shard, epoch, number, log_end] => {
                let listed = ListedBoot { boot: boot(epoch, number)?, log_end: end(log_end)? };
                self.own.entry(shard.parse().ok()?).or_default().add(listed);
            }
            ["seen", node, shard, epoch, number, log_end] => {
                let seen = LastSeen { boot: boot(epoch, number)?, log_end: end(log_end)? };
                self.seen.insert((OriginId(node.parse().ok()?), shard.parse().ok()?), seen);
            }
            _ => return None,
        }
        Some(())
    }

    /// Reads the file of a data directory; `None` if it has none.
    ///
    /// # Errors
    /// It cannot be read, or is invalid.
    pub fn load(dir: &Path) -> Result<Option<Boots>, String> {
        let path = dir.join(FILE_NAME);
        let failed = |what: String| {
            format!(
                "cannot read {}: {what}. Restore the file; without it, the directory is treated as a copy",
                path.display()
            )
        };
        match std::fs::read_to_string(&path) {
            Ok(text) => Boots::decode(&text).map(Some).map_err(failed),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed(error.to_string())),
        }
    }

    /// Replaces the file of a data directory, durably.
    ///
    /// # Errors
    /// An I/O error, with the file's name. The file is then the old one, or the new one.
    pub fn save(&self, dir: &Path) -> Result<(), String> {
        durable::replace(dir, FILE_NAME, self.encode().as_bytes(), durable::READABLE)
            .map_err(|error| format!("{}: {error}", dir.join(FILE_NAME).display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn boot(epoch: u64, number: u64) -> Boot {
        Boot { epoch, number }
    }

    #[test]
    fn boots_file_round_trips_and_invalid_text_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Boots::load(dir.path()), Ok(None));
        let mut boots = Boots::default();
        assert_eq!(boots.count_start(Some(41), 2), 42);
        boots.end_last(0, 7);
        boots.begin(boot(42, 0xbeef), 2);
        let seen = LastSeen { boot: boot(9, 8), log_end: 70 };
        assert!(boots.note_seen(vec![((OriginId(3), 1), seen)]));
        assert!(!boots.note_seen(vec![((OriginId(3), 1), seen)]));
        boots.is_standalone = true;
        boots.save(dir.path()).unwrap();
        assert_eq!(Boots::load(dir.path()), Ok(Some(boots.clone())));
        for text in ["", "annulus boots 2\n", "annulus boots 1\nboot 0 1 2\n"] {
            std::fs::write(dir.path().join(FILE_NAME), text).unwrap();
            assert!(Boots::load(dir.path()).unwrap_err().contains("BOOTS"), "{text}");
        }
    }

    /// A start that is refused appends to the log and is counted, but that does not make a copy look like the
    /// node.
    #[test]
    fn copy_is_still_detected_after_repeated_starts() {
        let mut boots = Boots::default();
        let first = boot(boots.count_start(Some(10), 1), 5);
        boots.end_last(0, 3);
        boots.begin(first, 1);
        let seen = LastSeen { boot: first, log_end: 70 };
        for log_end in [60, 65, 71, 90] {
            let epoch = boots.count_start(Some(boots.starts), 1);
            assert!(!boots.info(0, log_end, boot(epoch, 6)).own.follows(&seen), "{log_end}");
            boots.end_last(0, log_end);
        }
    }

    /// A release without this file counts its starts, and is known by them.
    #[test]
    fn directory_used_by_an_earlier_release_is_not_a_copy() {
        let mut boots = Boots::default();
        let seen = |epoch| LastSeen { boot: boot(epoch, 0), log_end: 0 };
        let upgraded = boot(boots.count_start(Some(20), 1), 5);
        assert!(boots.info(0, 3, upgraded).own.follows(&seen(20)));
        boots.end_last(0, 3);
        boots.begin(upgraded, 1);
        // Downgraded for two starts, and upgraded again.
        let again = boot(boots.count_start(Some(23), 1), 6);
        let info = boots.info(0, 9, again);
        assert!(info.own.follows(&seen(23)));
        assert!(info.own.follows(&LastSeen { boot: upgraded, log_end: 3 }));
    }
}
