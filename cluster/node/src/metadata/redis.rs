//! The namespaces that store the databases of Redis clients: database N is the namespace `redis-N`.

use crate::metadata::namespaces::{Mode, Namespace};

/// Number of databases.
pub const DATABASES: u8 = 16;

/// The name of a database's namespace.
#[must_use]
pub fn namespace_of(database: impl Into<u64>) -> String {
    format!("redis-{}", database.into())
}

/// The database that a namespace stores, if any.
#[must_use]
pub fn database_of(namespace: &str) -> Option<u8> {
    (0..DATABASES).find(|database| namespace_of(*database) == namespace)
}

/// Whether reads of an absent key report up to when deletions may have been purged, as WATCH requires.
pub(crate) fn reports_absence(namespace: &Namespace) -> bool {
    namespace.name.starts_with("redis-") && namespace.mode != Mode::Siblings
}
