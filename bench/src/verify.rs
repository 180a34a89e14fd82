//! Verification of values: their content, and a record of the versions that each key may have.
//!
//! A value contains its key and version and is filled from both, so that any mixed-up, torn or stale value is
//! detected. Invariant of the [`VersionLog`]: a read that began after version `a` was acknowledged and ended before
//! version `b + 1` was sent may only return versions `a..=b`, or that of an abandoned write.

use std::collections::BTreeSet;

use crate::keys::{Stripe, mix};

/// Minimum size of a value with its key and version, in bytes.
pub const VALUE_SIZE_MIN: usize = 16;

/// Writes the value for a version of a key.
pub fn fill_value(id: u64, version: u32, size: usize, value: &mut Vec<u8>) {
    value.clear();
    value.extend_from_slice(&id.to_le_bytes());
    value.extend_from_slice(&u64::from(version).to_le_bytes());
    let mut state = mix(id ^ (u64::from(version) << 40));
    while value.len() < size {
        value.extend_from_slice(&state.to_le_bytes());
        state = state.rotate_left(17).wrapping_add(0x9E37_79B9_7F4A_7C15);
    }
    value.truncate(size);
}

/// The version in a value, if it is a complete value of that key.
#[must_use]
pub fn read_value(id: u64, value: &[u8]) -> Option<u32> {
    let version = u64::from_le_bytes(value.get(8..16)?.try_into().ok()?);
    let version = u32::try_from(version).ok()?;
    let mut expected = Vec::with_capacity(value.len() + 8);
    fill_value(id, version, value.len(), &mut expected);
    (expected == value).then_some(version)
}

/// For each key of a stripe, by its id there, the last version sent and the last acknowledged.
#[derive(Debug)]
pub struct VersionLog {
    stripe: Stripe,
    sent: Vec<u32>,
    acknowledged: Vec<u32>,
    /// Keys with a write in flight: a second one could be applied in either order.
    writing: Vec<bool>,
    /// Ids and versions of the writes on lost connections.
    abandoned: BTreeSet<(u64, u32)>,
    wrong: u64,
    first_wrong: Option<String>,
}

#[doc(hidden)]
pub use self::VersionLog as Book;

fn index(id: u64) -> usize {
    usize::try_from(id).expect("the version log has a row for each key")
}

impl VersionLog {
    /// A version log for the first `keys` keys of a stripe, without any writes.
    #[must_use]
    pub fn new(stripe: Stripe, keys: u64) -> VersionLog {
        let rows = vec![0; index(keys)];
        let writing = vec![false; index(keys)];
        let (sent, acknowledged) = (rows.clone(), rows);
        let abandoned = BTreeSet::new();
        VersionLog { stripe, sent, acknowledged, writing, abandoned, wrong: 0, first_wrong: None }
    }

    /// Adds rows up to this key, which is being inserted.
    pub fn grow(&mut self, id: u64) {
        let rows = self.sent.len().max(index(id) + 1);
        self.sent.resize(rows, 0);
        self.acknowledged.resize(rows, 0);
        self.writing.resize(rows, false);
    }

    /// Whether a write of the key is in flight; another one must wait.
    #[must_use]
    pub fn is_writing(&self, id: u64) -> bool {
        self.writing[index(id)]
    }

    /// Whether any write of the key was acknowledged.
    #[must_use]
    pub fn is_written(&self, id: u64) -> bool {
        self.acknowledged[index(id)] > 0
    }

    /// The next version of a key; call it when the write is sent.
    pub fn next_version(&mut self, id: u64) -> u32 {
        self.writing[index(id)] = true;
        self.sent[index(id)] += 1;
        self.sent[index(id)]
    }

    /// Records an acknowledged write.
    pub fn acknowledge(&mut self, id: u64, version: u32) {
        let row = &mut self.acknowledged[index(id)];
        *row = version.max(*row);
        self.writing[index(id)] = false;
    }

    /// Records a write that was refused or may be applied: the acknowledged version stays.
    pub fn give_up(&mut self, id: u64) {
        self.writing[index(id)] = false;
    }

    /// Records a write whose connection was lost. A frozen node can still apply it after later writes.
    pub(crate) fn abandon(&mut self, id: u64, version: u32) {
        self.abandoned.insert((id, version));
    }

    /// The minimum version that a read that starts now may return.
    #[must_use]
    pub fn floor(&self, id: u64) -> u32 {
        self.acknowledged[index(id)]
    }

    /// Checks the reply to a read; `floor` is the result of [`VersionLog::floor`] when it was sent.
    pub fn check(&mut self, id: u64, floor: u32, value: Option<&[u8]>) {
        let name = self.stripe.id(id);
        let problem = match value.map(|value| read_value(name, value)) {
            None if floor == 0 => None,
            None => Some(format!("absent, but version {floor} was acknowledged")),
            Some(None) => Some("the value was never written to this key".to_owned()),
            Some(Some(version)) if version < floor && !self.abandoned.contains(&(id, version)) => {
                Some(format!("version {version}, but {floor} was acknowledged"))
            }
            Some(Some(version)) if version > self.sent[index(id)] => {
                Some(format!("version {version}, which was never sent"))
            }
            Some(Some(_)) => None,
        };
        if let Some(problem) = problem {
            self.wrong += 1;
            self.first_wrong.get_or_insert_with(|| format!("key {name}: {problem}"));
        }
    }

    /// Number of wrong replies, and a description of the first one.
    #[must_use]
    pub fn verdict(&self) -> (u64, Option<&str>) {
        (self.wrong, self.first_wrong.as_deref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abandoned_write_may_replace_a_later_one() {
        let (mut version_log, mut value) = (VersionLog::new(Stripe::WHOLE, 1), Vec::new());
        let versions = [(); 3].map(|()| version_log.next_version(0));
        version_log.abandon(0, versions[0]);
        for (version, wrong) in [(versions[0], 0), (versions[1], 1)] {
            fill_value(0, version, 16, &mut value);
            version_log.check(0, versions[2], Some(&value));
            assert_eq!(version_log.verdict().0, wrong);
        }
    }

    #[test]
    fn wrong_replies_are_counted_by_kind() {
        let mut version_log = VersionLog::new(Stripe::WHOLE, 4);
        let mut value = Vec::new();
        let version = version_log.next_version(2);
        version_log.acknowledge(2, version);
        fill_value(2, version, 100, &mut value);
        version_log.check(2, version_log.floor(2), Some(&value));
        assert_eq!(version_log.verdict(), (0, None));

        version_log.check(2, 1, None);
        version_log.check(3, 0, Some(&value));
        value[50] ^= 1;
        version_log.check(2, 1, Some(&value));
        fill_value(2, 9, 100, &mut value);
        version_log.check(2, 1, Some(&value));
        assert_eq!(version_log.verdict().0, 4);
        assert_eq!(version_log.verdict().1, Some("key 2: absent, but version 1 was acknowledged"));
    }
}
