//! Counts and names the Redis keys that are not copied exactly.
//!
//! Invariant: every such key is counted. Memory is bounded, because only the first names are kept.

use std::collections::BTreeMap;

use annulus_engine::model::limits::KEY_SIZE_MAX;

use crate::cli::import::migrate::entry::Notice;
use crate::cli::import::{REPORTED_ERRORS_MAX, key_name};
use crate::cli::output::many;

/// Number of reasons that are distinguished. A source can name any number of types.
const REASONS_MAX: usize = 64;

/// Why a key is skipped. The message follows "skipped N keys".
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum Skip {
    #[error("of type {0}, which Annulus does not support")]
    Type(String),
    #[error("with an empty name, or a name of more than {KEY_SIZE_MAX} bytes")]
    KeySize,
    #[error("with a value of more than {0} bytes (raise `value-size-max` on the nodes)")]
    ValueSize(usize),
    #[error("with a string that starts like a stored hash, and would be read as one")]
    HashPrefix,
    #[error("in databases above 15 (choose a namespace for each, as in --db 16=redis-1)")]
    Database,
    #[error("that the source refused to return ({0})")]
    Unreadable(String),
}

impl Skip {
    /// The name in the JSON summary.
    fn name(&self) -> &str {
        match self {
            Skip::Type(name) => name,
            Skip::KeySize => "key_size",
            Skip::ValueSize(_) => "value_size",
            Skip::HashPrefix => "hash_prefix",
            Skip::Database => "database",
            Skip::Unreadable(_) => "unreadable",
        }
    }
}

/// A number of keys, with the names of the first.
#[derive(Debug, Default)]
pub(super) struct KeyList {
    pub(super) count: u64,
    names: Vec<String>,
}

impl KeyList {
    pub(super) fn add(&mut self, database: u64, key: &[u8]) {
        self.count += 1;
        if self.count <= REPORTED_ERRORS_MAX {
            self.names.push(key_name(database, key));
        }
    }

    fn describe(&self, heading: &str) -> String {
        let mut text = format!("{heading}:");
        self.names.iter().for_each(|name| text.push_str(&format!("\n  {name}")));
        match self.count - self.names.len() as u64 {
            0 => text,
            more => format!("{text}\n  and {more} more"),
        }
    }
}

/// A count with its noun.
pub(super) fn keys(count: u64) -> String {
    many(usize::try_from(count).unwrap_or(usize::MAX), "key")
}

/// The differences between a source and its copy.
#[derive(Debug, Default)]
pub(super) struct Report {
    /// Number of keys that had expired.
    pub(super) expired: u64,
    /// Hashes that are copied without the TTLs of their fields.
    pub(super) field_ttls: KeyList,
    /// Strings that Redis uses as HyperLogLogs.
    pub(super) hyperloglogs: KeyList,
    skipped: BTreeMap<Skip, KeyList>,
    notices: Vec<Notice>,
}

impl Report {
    pub(super) fn skip(&mut self, mut reason: Skip, database: u64, key: &[u8]) {
        if self.skipped.len() >= REASONS_MAX && matches!(reason, Skip::Type(_)) {
            reason = Skip::Type("other".to_owned());
        }
        self.skipped.entry(reason).or_default().add(database, key);
    }

    pub(super) fn note(&mut self, notice: Notice) {
        if !self.notices.contains(&notice) {
            self.notices.push(notice);
        }
    }

    /// Whether the copy lacks nothing that the source has.
    pub(super) fn is_complete(&self) -> bool {
        self.skipped.is_empty()
            && self.field_ttls.count == 0
            && !self.notices.iter().any(Notice::is_incomplete)
    }

    /// The number of skipped keys for each reason.
    pub(super) fn skipped_counts(&self) -> BTreeMap<&str, u64> {
        let mut counts = BTreeMap::new();
        for (reason, list) in &self.skipped {
            *counts.entry(reason.name()).or_default() += list.count;
        }
        counts
    }

    /// Whether a running source changed during the copy, and how many keys differ; `None` if the check failed.
    pub(super) fn source_changes(&self) -> Option<(bool, u64)> {
        self.notices.iter().try_fold((false, 0), |found, notice| match notice {
            Notice::Changed { keys } => Some((true, *keys)),
            Notice::Unchecked(_) => None,
            _ => Some(found),
        })
    }

    pub(super) fn has_warnings(&self) -> bool {
        !self.notices.is_empty() || self.hyperloglogs.count > 0
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let hyperloglogs = (self.hyperloglogs.count > 0).then(|| {
            self.hyperloglogs.describe(&format!(
                "Annulus does not support PFADD, PFCOUNT or PFMERGE, so it can only store the bytes \
                 of the HyperLogLog in {}; keep such keys in Redis",
                keys(self.hyperloglogs.count)
            ))
        });
        self.notices.iter().map(Notice::to_string).chain(hyperloglogs).collect()
    }

    /// The messages for stderr. `verb` states what happens to skipped keys.
    pub(super) fn messages(&self, verb: &str) -> Vec<String> {
        let notices = self.warnings().into_iter().map(|warning| format!("warning: {warning}"));
        let skipped = self
            .skipped
            .iter()
            .map(|(reason, list)| list.describe(&format!("{verb} {} {reason}", keys(list.count))));
        let field_ttls = (self.field_ttls.count > 0).then(|| {
            self.field_ttls.describe(&format!(
                "Annulus has no TTLs on hash fields, so fields no longer expire in {}",
                keys(self.field_ttls.count)
            ))
        });
        notices.chain(skipped).chain(field_ttls).collect()
    }
}
