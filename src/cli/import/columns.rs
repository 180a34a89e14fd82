//! The column names that a header row may contain.

/// Meaning of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Column {
    Key,
    KeyBase64,
    Item,
    ItemBase64,
    Hashed,
    Value,
    ValueBase64,
    Ttl,
    ExpiresAt,
    Version,
    Deleted,
}

impl Column {
    /// The columns of ordered items. Their names count only in a header that also names a key and a value.
    pub(super) const OF_ITEMS: [(&str, Column); 2] =
        [("item", Column::Item), ("item_base64", Column::ItemBase64)];

    /// The column that a cell of a header row names, in any letter case.
    pub(super) fn of_cell(cell: &[u8]) -> Option<Column> {
        Column::named(&String::from_utf8_lossy(cell).trim().to_lowercase())
    }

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

/// Whether the cells of a row name a key column and a value column.
pub(super) fn names_key_and_value<'a>(cells: impl IntoIterator<Item = &'a [u8]>) -> bool {
    let columns: Vec<Column> = cells.into_iter().filter_map(Column::of_cell).collect();
    let has = |wanted: &[Column]| wanted.iter().any(|it| columns.contains(it));
    has(&[Column::Key, Column::KeyBase64])
        && has(&[Column::Value, Column::ValueBase64, Column::Deleted])
}
