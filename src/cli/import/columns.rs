//! The column names that a header row may contain.

/// Meaning of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Column {
    Key,
    KeyBase64,
    Hashed,
    Value,
    ValueBase64,
    Ttl,
    ExpiresAt,
    Version,
    Deleted,
}

impl Column {
    pub(super) fn named(word: &str) -> Option<Column> {
        Some(match word {
            "key" => Column::Key,
            "key_base64" => Column::KeyBase64,
            "hashed" => Column::Hashed,
            "value" => Column::Value,
            "value_base64" => Column::ValueBase64,
            "ttl" => Column::Ttl,
            "expires_at" => Column::ExpiresAt,
            "version" => Column::Version,
            "deleted" => Column::Deleted,
            _ => return None,
        })
    }
}
