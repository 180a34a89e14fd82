//! The decoded value of a Redis key, which commands change and DUMP encodes.

use super::hash::Hash;

/// What a key holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Data {
    /// Nothing.
    #[default]
    Absent,
    /// A string.
    Text(Vec<u8>),
    /// Fields with values.
    Hash(Hash),
}
