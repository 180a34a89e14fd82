//! Released methods of [`Schema`] that have another name now.

use crate::metadata::namespaces::Schema;

impl Schema {
    /// The schema epoch: the number of changes that led to this schema. A greater one is newer.
    #[inline]
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.epoch()
    }

    /// Former name of [`Self::requires_login`].
    #[deprecated(note = "renamed to `requires_login`")]
    #[must_use]
    pub fn asks_for_login(&self) -> bool {
        self.requires_login()
    }
}
