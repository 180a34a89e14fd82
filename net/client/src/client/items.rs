//! The operations on a namespace of ordered items.
//!
//! An item is an ordinary key whose bytes are its group and its item. [`item_key`] builds such a key for the methods
//! that take one, such as conditional writes and batches, and [`split_item_key`] takes the keys of a scan apart.
//!
//! Invariant: the methods here refuse an ordinary namespace before they send anything.

pub use annulus_model::items::split_item_key;
use annulus_model::items::{self, GROUP_AND_ITEM_SIZE_MAX};
use annulus_wire::fields::Condition;
use annulus_wire::request::Refusal;

use super::range::{Item, RangeOptions, RangeReader};
use super::target::{refused, too_big};
use super::types::{BatchOperation, Error, Result, WriteOptions, Written};
use super::{BlockingNamespace, Namespace, block_on, warn};

/// Items that [`Namespace::delete_range`] reads and deletes at a time. All go to the same replicas, and a node sends
/// a replica about 128 requests at once.
const DELETE_PAGE_SIZE: u32 = 100;

/// The key of an item, for the methods of a namespace of ordered items that take a key.
///
/// # Errors
/// [`Error::Refused`] if the group or the item is empty, or if together they exceed 4,094 bytes.
pub fn item_key(group: &[u8], item: &[u8]) -> Result<Vec<u8>> {
    items::item_key(group, item).ok_or_else(|| match (group, item) {
        ([], _) => refused(Refusal::bad("group is empty")),
        (_, []) => refused(Refusal::bad("item is empty")),
        _ => too_big("group and item", GROUP_AND_ITEM_SIZE_MAX),
    })
}

/// [`Namespace::delete_range`] has stopped, and items of the range may be left. It is safe to call it again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("deleted {deleted} items, and others may be left: {error}")]
#[non_exhaustive]
pub struct DeleteRangeError {
    /// Items that are known to be deleted.
    pub deleted: u64,
    /// Why it has stopped. It is [`Error::MayBeApplied`] if the outcome of any delete is unknown.
    pub error: Error,
}

impl Namespace {
    /// Whether the namespace stores ordered items.
    #[must_use]
    pub fn has_items(&self) -> bool {
        self.identity.first_id.has_items()
    }

    /// As [`item_key`], but checks that this namespace stores ordered items.
    ///
    /// # Errors
    /// [`Error::Refused`] for an ordinary namespace, and as [`item_key`].
    pub fn item_key(&self, group: &[u8], item: &[u8]) -> Result<Vec<u8>> {
        if self.has_items() { item_key(group, item) } else { Err(self.no_items()) }
    }

    /// The value of an item; `None` when absent.
    ///
    /// # Errors
    /// As [`Namespace::get`] and [`Namespace::item_key`].
    pub async fn get_item(&self, group: &[u8], item: &[u8]) -> Result<Option<Vec<u8>>> {
        self.get(&self.item_key(group, item)?).await
    }

    /// Writes the value of an item.
    ///
    /// # Errors
    /// As [`Namespace::put`] and [`Namespace::item_key`].
    pub async fn put_item(&self, group: &[u8], item: &[u8], value: &[u8]) -> Result<Written> {
        self.put(&self.item_key(group, item)?, value).await
    }

    /// Deletes an item. It is no error if the item is absent.
    ///
    /// # Errors
    /// As [`Namespace::delete`] and [`Namespace::item_key`].
    pub async fn delete_item(&self, group: &[u8], item: &[u8]) -> Result<Written> {
        self.delete(&self.item_key(group, item)?).await
    }

    /// The items of a group in order, page by page. It is not a snapshot: an item that is written during the read
    /// may or may not be returned.
    #[must_use]
    pub fn range(&self, group: &[u8], options: RangeOptions) -> RangeReader {
        RangeReader::new(self.clone(), group, options)
    }

    /// Deletes the items that a range read with these options returns, and returns their number. It needs the
    /// permissions to read and to write.
    ///
    /// It is not atomic: it reads a page, deletes those items, and continues. An item that is added meanwhile may
    /// remain. A value that replaces a listed one remains in a namespace with siblings, and may be deleted in others.
    /// The condition and the context of `options` are ignored.
    ///
    /// Without bounds, it deletes the whole group. So it does if the bounds are empty, but it then logs a warning. To
    /// refuse both, use [`RangeOptions::allow_whole_group`].
    ///
    /// # Errors
    /// [`DeleteRangeError`], with the number of items that were deleted.
    pub async fn delete_range(
        &self,
        group: &[u8],
        range: RangeOptions,
        options: &WriteOptions,
    ) -> std::result::Result<u64, DeleteRangeError> {
        if range.allows_whole_group == Some(false) && range.is_whole_group() {
            let what = "cannot delete the range: its bounds are missing or empty, and deleting the whole group is not \
                allowed";
            return Err(DeleteRangeError { deleted: 0, error: refused(Refusal::bad(what)) });
        }
        if range.needs_whole_group_warning() {
            warn(format_args!(
                "an empty bound makes delete_range delete the whole group; call \
                 RangeOptions::allow_whole_group with false to refuse that, or with true if it is intended"
            ));
        }
        let range = range.keys_only().with_contexts().with_page_size(DELETE_PAGE_SIZE);
        let (mut reader, mut deleted) = (self.range(group, range), 0);
        loop {
            let Some(page) =
                reader.next_page().await.map_err(|error| DeleteRangeError { deleted, error })?
            else {
                return Ok(deleted);
            };
            let delete = |Item { item, context, .. }| {
                let options =
                    WriteOptions { context, condition: Condition::Always, ..options.clone() };
                Ok(BatchOperation::Delete { key: item_key(group, &item)?, options })
            };
            let deletes: Result<Vec<_>> = page.into_iter().map(delete).collect();
            let deletes = deletes.map_err(|error| DeleteRangeError { deleted, error })?;
            let results = self.batch(&deletes, options.timeout).await;
            deleted += results.iter().flatten().count() as u64;
            let errors = results.iter().filter_map(|result| result.as_ref().err());
            if let Some(error) =
                errors.min_by_key(|error| !matches!(error, Error::MayBeApplied { .. }))
            {
                return Err(DeleteRangeError { deleted, error: error.clone() });
            }
        }
    }
}

impl BlockingNamespace {
    /// As [`Namespace::has_items`].
    #[must_use]
    pub fn has_items(&self) -> bool {
        self.namespace.has_items()
    }

    /// As [`Namespace::item_key`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn item_key(&self, group: &[u8], item: &[u8]) -> Result<Vec<u8>> {
        self.namespace.item_key(group, item)
    }

    /// As [`Namespace::get_item`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn get_item(&self, group: &[u8], item: &[u8]) -> Result<Option<Vec<u8>>> {
        block_on(self.namespace.get_item(group, item))
    }

    /// As [`Namespace::put_item`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn put_item(&self, group: &[u8], item: &[u8], value: &[u8]) -> Result<Written> {
        block_on(self.namespace.put_item(group, item, value))
    }

    /// As [`Namespace::delete_item`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn delete_item(&self, group: &[u8], item: &[u8]) -> Result<Written> {
        block_on(self.namespace.delete_item(group, item))
    }

    /// As [`Namespace::range`], item by item.
    #[must_use]
    pub fn range(&self, group: &[u8], options: RangeOptions) -> Items {
        Items {
            reader: self.namespace.range(group, options),
            page: Vec::new().into_iter(),
            has_failed: false,
        }
    }

    /// As [`Namespace::delete_range`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn delete_range(
        &self,
        group: &[u8],
        range: RangeOptions,
        options: &WriteOptions,
    ) -> std::result::Result<u64, DeleteRangeError> {
        block_on(self.namespace.delete_range(group, range, options))
    }
}

/// Iterator over the items of a range. It ends after an error.
#[non_exhaustive]
pub struct Items {
    reader: RangeReader,
    page: std::vec::IntoIter<Item>,
    has_failed: bool,
}

impl Items {
    /// Lets the read continue after an error, with the page that failed.
    pub fn resume(&mut self) {
        self.has_failed = false;
    }
}

impl Iterator for Items {
    type Item = Result<Item>;

    fn next(&mut self) -> Option<Result<Item>> {
        if self.page.len() == 0 && !self.has_failed {
            match block_on(self.reader.next_page()) {
                Ok(page) => self.page = page?.into_iter(),
                Err(error) => {
                    self.has_failed = true;
                    return Some(Err(error));
                }
            }
        }
        self.page.next().map(Ok)
    }
}
