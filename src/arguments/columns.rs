//! The column names that a header row or `--columns` may contain.

use std::str::FromStr;

/// Meaning of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Column {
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
    pub const OF_ITEMS: [(&str, Column); 2] =
        [("item", Column::Item), ("item_base64", Column::ItemBase64)];

    /// The column that a cell of a header row names, in any letter case.
    pub fn of_cell(cell: &[u8]) -> Option<Column> {
        Column::named(&String::from_utf8_lossy(cell).trim().to_lowercase())
    }

    /// The column for a word in a row that is known to be a header.
    pub fn in_header(word: &str) -> Option<Column> {
        let of_items = Column::OF_ITEMS.iter().find(|(name, _)| *name == word);
        Column::named(word).or(of_items.map(|(_, column)| *column))
    }

    fn named(word: &str) -> Option<Column> {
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

/// The meaning of each column of a table; `None` for a column that is left out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnList(Vec<Option<Column>>);

/// Why a list of columns is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ColumnListError {
    #[error(
        "unknown column `{0}`: expected a JSON field name such as key, item, value, ttl or \
         expires_at, or `-` to leave a column out"
    )]
    Unknown(String),
    #[error("the column `{0}` is listed twice")]
    Duplicate(String),
    #[error("expected at least the columns `key` and `value`")]
    Incomplete,
}

impl ColumnList {
    /// The default for three columns in a namespace of ordered items.
    pub fn of_items() -> ColumnList {
        ColumnList([Column::Key, Column::Item, Column::Value].map(Some).into())
    }

    pub fn columns(&self) -> &[Option<Column>] {
        &self.0
    }

    /// The positions of the key and the value.
    pub fn key_and_value(&self) -> [usize; 2] {
        [&KEYS[..], &VALUES[..]].map(|wanted| {
            let mut columns = self.0.iter();
            columns.position(|column| column.is_some_and(|it| wanted.contains(&it))).unwrap_or(0)
        })
    }
}

impl FromStr for ColumnList {
    type Err = ColumnListError;

    fn from_str(text: &str) -> Result<ColumnList, ColumnListError> {
        let mut columns = Vec::new();
        for word in text.split(',').map(|word| word.trim().to_lowercase()) {
            match Column::in_header(&word) {
                None if word != "-" => return Err(ColumnListError::Unknown(word)),
                column @ Some(_) if columns.contains(&column) => {
                    return Err(ColumnListError::Duplicate(word));
                }
                column => columns.push(column),
            }
        }
        match names_key_and_value(text.split(',').map(str::as_bytes)) {
            true => Ok(ColumnList(columns)),
            false => Err(ColumnListError::Incomplete),
        }
    }
}

const KEYS: [Column; 2] = [Column::Key, Column::KeyBase64];
const VALUES: [Column; 3] = [Column::Value, Column::ValueBase64, Column::Deleted];

/// Whether the cells of a row name a key column and a value column.
pub fn names_key_and_value<'a>(cells: impl IntoIterator<Item = &'a [u8]>) -> bool {
    let columns: Vec<Column> = cells.into_iter().filter_map(Column::of_cell).collect();
    let has = |wanted: &[Column]| wanted.iter().any(|it| columns.contains(it));
    has(&KEYS) && has(&VALUES)
}
