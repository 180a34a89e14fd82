//! Redis keys with their values and expiry times, as the RDB reader returns them.
//!
//! Invariant: a value is never larger than the [`Limits`].

/// Bytes that a stored hash needs for each field, besides its name and value.
pub const FIELD_OVERHEAD: usize = 8;

/// The largest key and value that a source reads, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Of a key.
    pub key_size_max: usize,
    /// Of a string, or of all fields of a hash.
    pub value_size_max: usize,
}

/// A Redis key.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    /// The number of its database.
    pub database: u64,
    /// A key above the limit is cut off one byte beyond the limit.
    pub key: Vec<u8>,
    /// What the key contains.
    pub value: Value,
    /// `None` if it never expires.
    pub expiry_unix_ms: Option<i64>,
}

/// The value of a Redis key.
#[derive(Debug, PartialEq, Eq, Hash)]
pub enum Value {
    /// A string within the limit.
    String(Vec<u8>),
    /// A hash within the limit.
    Hash(Vec<Field>),
    /// A string or hash above the limit.
    TooLarge,
    /// A value of the type with this name.
    Other(String),
    /// The server refused to return the value, with this error code.
    Unreadable(String),
    /// The key expired or was deleted while it was read.
    Gone,
}

impl Value {
    /// A string, unless it is too large.
    pub fn string(bytes: Vec<u8>, limits: Limits) -> Value {
        if bytes.len() > limits.value_size_max { Value::TooLarge } else { Value::String(bytes) }
    }
}

/// A field of a hash.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Field {
    /// Unique within the hash.
    pub name: Vec<u8>,
    /// What the field contains.
    pub value: Vec<u8>,
    /// `None` if it never expires.
    pub expiry_unix_ms: Option<i64>,
}

/// Collects the fields of a hash, and discards them once they exceed the limit.
pub struct HashBuilder {
    fields: Vec<Field>,
    size: usize,
    size_max: usize,
}

impl HashBuilder {
    /// A hash without fields.
    pub fn new(limits: Limits) -> HashBuilder {
        HashBuilder { fields: Vec::new(), size: 0, size_max: limits.value_size_max }
    }

    /// Adds a field, or only counts its size if the hash is too large.
    pub fn push(&mut self, field: Field) {
        let size = FIELD_OVERHEAD + field.name.len() + field.value.len();
        self.size = self.size.saturating_add(size);
        if self.size <= self.size_max {
            self.fields.push(field);
        }
    }

    /// The bytes that further fields may have. A reader need not decompress more than that.
    pub(super) fn room(&self) -> usize {
        self.size_max.saturating_sub(self.size)
    }

    /// The hash, unless it is too large.
    pub fn finish(self) -> Value {
        if self.size > self.size_max { Value::TooLarge } else { Value::Hash(self.fields) }
    }
}
