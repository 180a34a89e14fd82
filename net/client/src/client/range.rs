//! Reads a range of the items of one group, page by page.
//!
//! Invariant: all pages come from one namespace, and each begins after the last item that the one before has
//! examined. The server may return an empty page, for example among deleted items; the reader then requests the next.

use std::time::Duration;

use annulus_model::items::{prefix_end, split_item_key};
use annulus_model::{NamespaceId, Token, TokenRange};
use annulus_wire::codec::Malformed;
use annulus_wire::fields::{Level, Version};
use annulus_wire::hello::Mode;
use annulus_wire::range::Selection;
use annulus_wire::response::{PageRef, ReadPageRef};
use annulus_wire::scan::{self, Scan};

use super::Namespace;
use super::target::{protocol_error, refused};
use super::types::{Context, Error, Read, Result, Sibling};

/// Options of a range read. By default, it returns all items of the group in ascending order, with their values.
///
/// Items are compared bytewise. Each bound narrows the range, and has the same meaning in both directions.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RangeOptions {
    /// The least item; empty for no bound.
    from: Vec<u8>,
    /// The least item above the range.
    to: Option<Vec<u8>>,
    flags: u16,
    limit: Option<u64>,
    page_size: u32,
    level: Level,
    timeout: Option<Duration>,
    has_empty_bound: bool,
    /// See [`RangeOptions::allow_whole_group`].
    pub(super) allows_whole_group: Option<bool>,
}

impl RangeOptions {
    /// Only this item and greater ones.
    #[must_use]
    pub fn from(self, item: &[u8]) -> RangeOptions {
        let has_empty_bound = self.has_empty_bound || item.is_empty();
        RangeOptions { from: self.from.max(item.to_vec()), has_empty_bound, ..self }
    }

    /// Only items greater than this one.
    #[must_use]
    pub fn after(self, item: &[u8]) -> RangeOptions {
        self.from(item).from(&[item, &[0]].concat())
    }

    /// Only items less than this one.
    #[must_use]
    pub fn to(self, item: &[u8]) -> RangeOptions {
        RangeOptions { to: self.to.into_iter().chain([item.to_vec()]).min(), ..self }
    }

    /// Only items that begin with `prefix`.
    #[must_use]
    pub fn with_prefix(self, prefix: &[u8]) -> RangeOptions {
        match prefix_end(prefix) {
            Some(end) => self.from(prefix).to(&end),
            None => self.from(prefix),
        }
    }

    /// Returns the greatest item first.
    #[must_use]
    pub fn reverse(self) -> RangeOptions {
        RangeOptions { flags: self.flags | scan::REVERSE, ..self }
    }

    /// Returns at most this many items in total.
    #[must_use]
    pub fn with_limit(self, limit: u64) -> RangeOptions {
        RangeOptions { limit: Some(limit), ..self }
    }

    /// Returns items and versions, with empty values.
    #[must_use]
    pub fn keys_only(self) -> RangeOptions {
        RangeOptions { flags: self.flags | scan::KEYS_ONLY, ..self }
    }

    /// Returns the context of each item. In a namespace with siblings, this is always done.
    #[must_use]
    pub fn with_contexts(self) -> RangeOptions {
        RangeOptions { flags: self.flags | scan::READS, ..self }
    }

    /// Sets R, the number of replicas that must answer. Fallback replicas never count.
    #[must_use]
    pub fn with_level(self, level: Level) -> RangeOptions {
        RangeOptions { level, ..self }
    }

    /// Requests at most this many items per page; 0 selects the server's limit.
    #[must_use]
    pub fn with_page_size(self, page_size: u32) -> RangeOptions {
        RangeOptions { page_size, ..self }
    }

    /// Sets the timeout of each page.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> RangeOptions {
        RangeOptions { timeout: Some(timeout), ..self }
    }

    /// Whether [`Namespace::delete_range`] may delete the whole group. With `false`, it refuses a range whose bounds
    /// are missing or empty. By default it deletes the group, and warns if a bound was given but is empty. Reads
    /// ignore this option.
    #[must_use]
    pub fn allow_whole_group(self, is_allowed: bool) -> RangeOptions {
        RangeOptions { allows_whole_group: Some(is_allowed), ..self }
    }

    /// Whether the bounds select every item only because they are empty, and the caller has not stated what to do then.
    #[doc(hidden)]
    #[must_use]
    pub fn needs_whole_group_warning(&self) -> bool {
        self.has_empty_bound && self.allows_whole_group.is_none() && self.is_whole_group()
    }

    pub(super) fn is_whole_group(&self) -> bool {
        // No item is empty, so a zero byte is the least one.
        matches!(self.from[..], [] | [0]) && self.to.is_none() && self.limit.is_none()
    }

    fn is_empty(&self) -> bool {
        self.limit == Some(0) || self.to.as_ref().is_some_and(|to| *to <= self.from)
    }

    fn contains(&self, item: &[u8]) -> bool {
        *self.from <= *item && self.to.as_ref().is_none_or(|to| *item < **to)
    }
}

/// An item of a range read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Item {
    /// The item, without its group.
    pub item: Vec<u8>,
    /// Its live values: one, or several if they are concurrent.
    pub values: Vec<Sibling>,
    /// Pass it back with the next write of the item. See [`RangeOptions::with_contexts`].
    pub context: Option<Context>,
}

impl Item {
    /// The only value.
    ///
    /// # Errors
    /// [`Error::Siblings`] when there are several.
    pub fn value(&self) -> Result<&[u8]> {
        match &self.values[..] {
            [only] => Ok(&only.value),
            values => Err(Error::Siblings { count: values.len() }),
        }
    }
}

/// A range read in progress. It holds no resources on the server.
#[derive(Clone)]
#[non_exhaustive]
pub struct RangeReader {
    namespace: Namespace,
    /// The ID under which the first page was read.
    begun_in: Option<NamespaceId>,
    group: Vec<u8>,
    /// What is left to read.
    options: RangeOptions,
}

impl RangeReader {
    pub(super) fn new(namespace: Namespace, group: &[u8], options: RangeOptions) -> RangeReader {
        RangeReader { namespace, begun_in: None, group: group.to_vec(), options }
    }

    /// The next page, never empty; `None` at the end.
    ///
    /// # Errors
    /// [`Error`]; call it again to retry the same page.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Item>>> {
        if !self.namespace.has_items() {
            return Err(self.namespace.no_items());
        }
        while !self.options.is_empty() {
            let (mut items, last) = self.request_page().await?;
            let options = std::mem::take(&mut self.options);
            self.options = match last {
                None => options.with_limit(0),
                Some(last) if options.flags & scan::REVERSE == 0 => options.after(&last),
                Some(last) => options.to(&last),
            };
            if let Some(limit) = self.options.limit.as_mut().filter(|limit| **limit > 0) {
                items.truncate(usize::try_from(*limit).unwrap_or(usize::MAX));
                *limit -= items.len() as u64;
            }
            if !items.is_empty() {
                return Ok(Some(items));
            }
        }
        Ok(None)
    }

    /// All remaining items.
    ///
    /// # Errors
    /// [`Error`]
    pub async fn collect(mut self) -> Result<Vec<Item>> {
        let mut items = Vec::new();
        while let Some(page) = self.next_page().await? {
            items.extend(page);
        }
        Ok(items)
    }

    /// The items of the next page, and the last item that it has examined unless the range has ended.
    async fn request_page(&mut self) -> Result<(Vec<Item>, Option<Vec<u8>>)> {
        let options = &self.options;
        let mut selection =
            Selection::new(&self.group, &options.from, options.to.as_deref().unwrap_or_default());
        selection.level = options.level;
        selection.check().map_err(refused)?;
        let limit = options.limit.map_or(0, |limit| u32::try_from(limit).unwrap_or(u32::MAX));
        let after = selection.to_vec();
        loop {
            let mode = self.namespace.mode();
            let reads = if mode == Mode::Siblings { scan::READS } else { 0 };
            let scan = Scan {
                namespace: self.begun_in.unwrap_or_else(|| self.namespace.id()),
                count_max: [limit, options.page_size]
                    .into_iter()
                    .filter(|it| *it > 0)
                    .min()
                    .unwrap_or(0),
                bytes_max: 0,
                flags: options.flags | reads | scan::RANGE,
                range: TokenRange { first: Token(0), last: Token(0) },
                after: &after,
            };
            let (id, answer) =
                self.namespace.request_page(scan, self.begun_in, options.timeout).await?;
            self.begun_in = Some(id);
            // Otherwise the namespace was created again with another mode, which needs another kind of page.
            if self.namespace.mode() == mode {
                return self.decode(&answer.body, scan.flags).map_err(protocol_error);
            }
        }
    }

    fn decode(
        &self,
        body: &[u8],
        flags: u16,
    ) -> std::result::Result<(Vec<Item>, Option<Vec<u8>>), Malformed> {
        let item_of = |key: &[u8]| match split_item_key(key) {
            Some((group, item)) if *group == *self.group && self.options.contains(item) => {
                Ok(item.to_vec())
            }
            _ => Err(Malformed("an item of the page lies outside the range")),
        };
        let mut items = Vec::new();
        let next = if flags & scan::READS == 0 {
            let page = PageRef::decode(body, self.namespace.id())?;
            for record in &page.records {
                let version = Version { timestamp: record.timestamp, dot: record.dot };
                let value =
                    Sibling { value: record.value.to_vec(), version, expiry_ms: record.expiry_ms };
                items.push(Item { item: item_of(record.key)?, values: vec![value], context: None });
            }
            page.next
        } else {
            let page = ReadPageRef::decode(body)?;
            for (key, read) in &page.reads {
                let Read { values, context, .. } = Read::of(read);
                items.push(Item { item: item_of(key)?, values, context });
            }
            page.next
        };
        Ok((items, next.map(|(_, key)| item_of(key)).transpose()?))
    }
}
