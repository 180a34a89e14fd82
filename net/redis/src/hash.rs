//! Hashes: fields and values of one key, stored as one value. Right for objects and sessions; each write writes all.
//!
//! ```text
//! magic 16 | count 4 | each: field size 4, value size 4, field, value      in the order in which they came
//! ```
//! Invariant: no string that a client stores begins with the magic by chance: it has 128 random bits.

use std::collections::{BTreeMap, BTreeSet};

/// Most fields of one command that are searched for one by one. For more, the hash is indexed first.
const UNINDEXED_MAX: usize = 16;

/// First bytes of a stored hash.
pub const MAGIC: [u8; 16] = [
    0x9d, 0x4e, 0xf1, 0x27, 0xb8, 0x03, 0x6c, 0xda, 0x51, 0xee, 0x90, 0x7a, 0x3b, 0xc5, 0x18, 0xf6,
];

/// The fields of a Redis hash with their values, in the order of their insertion.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hash(Vec<(Vec<u8>, Vec<u8>)>);

impl Hash {
    /// No name may occur twice.
    pub(super) fn of_distinct(fields: Vec<(Vec<u8>, Vec<u8>)>) -> Hash {
        Hash(fields)
    }

    /// Reads a stored value; `None` if it is no hash.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Hash> {
        let rest = bytes.strip_prefix(&MAGIC)?;
        let (head, mut rest) = rest.split_first_chunk::<4>()?;
        let count = u32::from_le_bytes(*head) as usize;
        let mut pairs = Vec::with_capacity(count.min(bytes.len() / 8));
        for _ in 0..count {
            let (field, value) = sizes(&mut rest)?;
            let (name, after) = rest.split_at_checked(field)?;
            let (text, after) = after.split_at_checked(value)?;
            rest = after;
            pairs.push((name.to_vec(), text.to_vec()));
        }
        rest.is_empty().then_some(Hash(pairs))
    }

    /// The value to store.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let size = |count: usize| u32::try_from(count).unwrap_or(u32::MAX).to_le_bytes();
        let mut bytes = Vec::with_capacity(self.size());
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&size(self.0.len()));
        for (field, value) in &self.0 {
            bytes.extend_from_slice(&size(field.len()));
            bytes.extend_from_slice(&size(value.len()));
            bytes.extend_from_slice(field);
            bytes.extend_from_slice(value);
        }
        bytes
    }

    /// Size of the value to store, in bytes.
    pub(super) fn size(&self) -> usize {
        let pairs = self.iter().map(|(field, value)| 8 + field.len() + value.len());
        MAGIC.len() + 4 + pairs.sum::<usize>()
    }

    /// Number of fields.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there is none; such a hash is not stored.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Fields with their values.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.0.iter().map(|(field, value)| (field.as_slice(), value.as_slice()))
    }

    /// The value of a field.
    #[must_use]
    pub fn get(&self, field: &[u8]) -> Option<&[u8]> {
        self.iter().find(|(name, _)| *name == field).map(|(_, value)| value)
    }

    /// Sets a field. Returns whether it is new.
    pub fn set(&mut self, field: &[u8], value: &[u8]) -> bool {
        match self.0.iter_mut().find(|(name, _)| name == field) {
            Some((_, old)) => {
                old.clear();
                old.extend_from_slice(value);
                false
            }
            None => {
                self.0.push((field.to_vec(), value.to_vec()));
                true
            }
        }
    }

    /// Removes a field. Returns whether it was there.
    pub fn remove(&mut self, field: &[u8]) -> bool {
        let before = self.0.len();
        self.0.retain(|(name, _)| name != field);
        self.0.len() < before
    }

    /// The values of several fields.
    pub(super) fn get_all(&self, fields: &[&[u8]]) -> Vec<Option<&[u8]>> {
        if fields.len() <= UNINDEXED_MAX {
            return fields.iter().map(|field| self.get(field)).collect();
        }
        let index: BTreeMap<&[u8], &[u8]> = self.iter().collect();
        fields.iter().map(|field| index.get(*field).copied()).collect()
    }

    /// Sets several fields, in order. Returns how many are new.
    pub(super) fn set_all(&mut self, pairs: &[(&[u8], &[u8])]) -> usize {
        if pairs.len() <= UNINDEXED_MAX {
            return pairs.iter().filter(|(field, value)| self.set(field, value)).count();
        }
        let mut values: BTreeMap<&[u8], &[u8]> = BTreeMap::new();
        values.extend(pairs.iter().copied());
        for (field, old) in &mut self.0 {
            if let Some(value) = values.remove(field.as_slice()) {
                value.clone_into(old);
            }
        }
        let added = values.len();
        for (field, _) in pairs {
            if let Some(value) = values.remove(*field) {
                self.0.push((field.to_vec(), value.to_vec()));
            }
        }
        added
    }

    /// Removes several fields. Returns how many were there.
    pub(super) fn remove_all(&mut self, fields: &BTreeSet<&[u8]>) -> usize {
        let before = self.0.len();
        self.0.retain(|(name, _)| !fields.contains(name.as_slice()));
        before - self.0.len()
    }
}

fn sizes(rest: &mut &[u8]) -> Option<(usize, usize)> {
    let (head, after) = rest.split_first_chunk::<8>()?;
    *rest = after;
    let number = |at: usize| u32::from_le_bytes(std::array::from_fn(|i| head[at + i])) as usize;
    Some((number(0), number(4)))
}
