//! The arguments of `backup.journal`, with which `annulus backup` records the writes of a node.
//!
//! A *series* is a sequence of journals without a gap between them; each has a number. The archive
//! keeps one series open all the time. A full backup has its own, which covers the time of its
//! snapshot.
//!
//! ```text
//! archive       rotate 8 -> collect 7 -> backup.read ... -> discard 7
//! full backup   rotate 1 -> snapshot -> rotate 2, with a pause -> finish 1 -> backup.read ... -> backup.drop
//! ```
//!
//! Invariant: every step except `snapshot` can be repeated.

use serde::{Deserialize, Serialize};

/// The names of journal files begin with this directory.
pub const JOURNAL_DIR: &str = "journal";
/// Longest pause of [`JournalStep::Rotate`], in milliseconds.
pub const PAUSE_MS_MAX: u32 = 400;

/// Arguments of `backup.journal`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalRequest {
    /// The node that the request is meant for; any other node refuses it.
    pub node: u32,
    /// Name of the series. `backup.read` and `backup.drop` take the same name.
    pub name: String,
    /// What to do.
    #[serde(flatten)]
    pub step: JournalStep,
}

/// A step of a series. `Rotate`, `Renew` and `backup.read` renew the lease of its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "step", rename_all = "lowercase")]
pub enum JournalStep {
    /// Ends the open journal, if there is one, as number `sequence - 1`, and opens the next one.
    Rotate {
        /// Number of the journal to open.
        sequence: u64,
        /// How long each shard stands still afterwards, in milliseconds.
        pause_ms: u32,
    },
    /// Flushes memory and links all tables.
    Snapshot,
    /// Lists the files of one ended journal.
    Collect {
        /// Its number.
        sequence: u64,
    },
    /// Stops recording, and lists the files of the snapshot and of the journals from 1 to `sequence`.
    Finish {
        /// Number of the last ended journal.
        sequence: u64,
    },
    /// Deletes ended journals.
    Discard {
        /// Number of the last one to delete.
        sequence: u64,
    },
    /// Only renews the lease. Succeeds also if the series does not exist.
    Renew,
}
