//! The quota of a namespace: its limits, and how they change. `accounting/quotas.rs` enforces them.
//!
//! Invariant: the schema stores a quota only for a namespace that exists, and only if it limits something.

use serde::{Deserialize, Serialize};

/// The limits of a namespace. 0 means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Quota {
    /// Requests per second that each node accepts from its clients.
    pub requests_per_second: u64,
    /// Bytes per second that the clients of each node read and write together.
    pub bytes_per_second: u64,
    /// Bytes of live keys and values in the whole cluster, before replication and compression.
    pub stored_bytes: u64,
}

impl Quota {
    /// Whether it limits nothing.
    #[must_use]
    pub fn is_unlimited(&self) -> bool {
        *self == Quota::default()
    }

    pub(super) fn with(self, settings: QuotaSettings) -> Quota {
        Quota {
            requests_per_second: settings.requests_per_second.unwrap_or(self.requests_per_second),
            bytes_per_second: settings.bytes_per_second.unwrap_or(self.bytes_per_second),
            stored_bytes: settings.stored_bytes.unwrap_or(self.stored_bytes),
        }
    }
}

/// The limits to change. An absent one keeps its value, and 0 removes the limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each field is documented in Quota")]
pub struct QuotaSettings {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stored_bytes: Option<u64>,
}

impl From<Quota> for QuotaSettings {
    fn from(quota: Quota) -> QuotaSettings {
        QuotaSettings {
            requests_per_second: Some(quota.requests_per_second),
            bytes_per_second: Some(quota.bytes_per_second),
            stored_bytes: Some(quota.stored_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::metadata::compression::Compression;
    use crate::metadata::namespaces::{Refusal, Schema, Settings};
    use crate::metadata::upgrade::Feature;

    #[test]
    fn quota_is_stored_survives_truncation_and_ends_with_its_namespace() {
        let mut schema = Schema::new(Compression::Lz4);
        schema.create("a", &Settings::default(), Compression::Lz4).unwrap();
        let rate = QuotaSettings { requests_per_second: Some(5), ..QuotaSettings::default() };
        assert!(schema.set_quota("a", rate).unwrap_err().to_string().contains("annulus finalize"));
        schema.raise(Feature::Quotas.level());
        let format = schema.encode()[8];
        assert_eq!(schema.set_quota("a,typo", rate), Err(Refusal::NotFound("typo".into())));
        assert_eq!(schema.quotas().count(), 0);

        schema.set_quota("default,a", rate).unwrap();
        let size = QuotaSettings { stored_bytes: Some(u64::MAX), ..QuotaSettings::default() };
        schema.set_quota("a", size).unwrap();
        assert_eq!(schema.encode()[8], 6);
        let mut truncated = schema.clone();
        truncated.truncate("default,a").unwrap();
        let both = Quota { requests_per_second: 5, bytes_per_second: 0, stored_bytes: u64::MAX };
        assert_eq!(truncated.quota("a"), both);
        assert_eq!(Schema::decode(&truncated.encode(), Path::new("")).unwrap(), truncated);

        schema.drop("a").unwrap();
        schema.create("a", &Settings::default(), Compression::Lz4).unwrap();
        schema.set_quota("default", Quota::default().into()).unwrap();
        assert_eq!((schema.quotas().count(), schema.encode()[8]), (0, format));
    }
}
