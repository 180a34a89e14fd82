//! A node's part in backups: its files and journals, the schedule, and the archive.

pub(crate) mod archive;
mod attempts;
mod collection;
pub(crate) mod files;
pub(crate) mod journal;
pub(crate) mod leases;
pub(crate) mod load;
pub(crate) mod outdated;
pub(crate) mod readers;
pub(crate) mod schedule;
mod snapshots;
mod suspended;
pub(crate) mod upload;
