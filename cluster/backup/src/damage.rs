//! The damaged documents of a target, and the objects that they may name.
//!
//! A document never changes, so it names only tables that were in the target when its damage was first noticed. The
//! object `ANNULUS-HELD` lists those tables. Later tables, and the logs of other backups, are deleted as usual.
//!
//! Invariant: if `ANNULUS-HELD` is lost, it is made again from a later listing, which holds more tables and never fewer.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Result;
use super::manifest::Entry;
use super::marker::target_arguments;
use super::target::Target;

pub(super) const HELD: &str = "ANNULUS-HELD";
/// Number of damaged documents that a warning names.
const SHOWN_MAX: usize = 5;

/// The documents that cannot be read.
#[derive(Default)]
pub(super) struct Damage {
    entries: Vec<Entry>,
}

#[derive(Default, Serialize, Deserialize)]
struct Held {
    /// Paths of the damaged documents.
    documents: BTreeSet<String>,
    tables: BTreeSet<String>,
}

impl Damage {
    /// Records a document that cannot be read, unless it no longer exists.
    pub(super) async fn note(&mut self, target: &Target, entry: &Entry) -> Result<()> {
        if !self.entries.contains(entry) && target.contains(&entry.path).await? {
            self.entries.push(entry.clone());
        }
        Ok(())
    }

    /// Those of `objects` that a damaged document may name. The caller has read all documents, and holds the target's
    /// lock.
    pub(super) async fn needed(
        &self,
        target: &Target,
        objects: &BTreeSet<String>,
    ) -> Result<BTreeSet<String>> {
        if self.entries.is_empty() {
            target.delete(HELD).await?;
            return Ok(BTreeSet::new());
        }
        let mut held: Held = target.get_hint(HELD).await?;
        if self.entries.iter().any(|entry| !held.documents.contains(&entry.path)) {
            held.documents = self.entries.iter().map(|entry| entry.path.clone()).collect();
            held.tables = target.list("tables").await?.into_iter().map(|it| it.path).collect();
            target.put(HELD, serde_json::to_vec(&held).expect("text")).await?;
        }
        let is_archive_damaged = self.entries.iter().any(|entry| entry.moment().is_some());
        let is_needed = |object: &&String| match object.split('/').collect::<Vec<_>>()[..] {
            ["tables", ..] => held.tables.contains(*object),
            // The names of backups are times, and those of the archive are hexadecimal numbers.
            ["logs", name, ..] if name.contains('T') => {
                self.entries.iter().any(|it| it.name == name)
            }
            _ => is_archive_damaged,
        };
        Ok(objects.iter().filter(is_needed).cloned().collect())
    }

    /// `None` if nothing is damaged.
    pub(super) fn warning(&self, target: &Target) -> Option<String> {
        let shown = self.entries.iter().take(SHOWN_MAX).map(|it| format!("{target}/{}", it.path));
        let mut list = shown.collect::<Vec<_>>().join(", ");
        if self.entries.len() > SHOWN_MAX {
            list += &format!(" and {} more", self.entries.len() - SHOWN_MAX);
        }
        let first = self.entries.first()?;
        let advice = match first.moment() {
            Some(_) => "wait until that part of the archive expires".to_owned(),
            None => format!(
                "discard its backup with `annulus backup delete {} --backup {}`",
                target_arguments(target),
                first.name
            ),
        };
        Some(format!(
            "a manifest is damaged, so the files that it may refer to are kept. Recover the manifest from a copy, or \
             {advice}. Damaged: {list}"
        ))
    }
}
