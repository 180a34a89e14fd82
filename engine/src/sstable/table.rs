//! An open table: filter and index in memory as far as they fit, blocks on the device.
//!
//! Invariant: a point lookup reads exactly one block, and none where the filter excludes the key.
//! Pure code decides what to read ([`Table::may_contain`], [`Table::locate`]); one await fetches
//! the block; pure code searches it. Damage is `Corrupt`, which means unknown, never absent.
//!
//! A shard may evict the descriptor, the filter and the index of its tables. So the engine does not
//! call the public methods that depend on them being there: `file`, `filter`, `index`, `locate`,
//! `handle_at`, `bytes_touching`, `bytes_inside` and `get`.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;

use super::bad_sectors;
use super::block::Block;
use super::bloom_filter::BlockedBloom;
use super::file_cache::TableFile;
use super::filter_scheme::FilterScheme;
use super::format::{
    BlockHandle, Footer, Invalid, SECTOR, TableId, TableIdentity, TableMeta, corrupt,
    decode_partitions,
};
use super::groups;
use super::index::TokenIndex;
use super::long::{HEAD_SIZE_MAX, Head, PART_SIZE, SHORT_BLOCK_MAX};
use super::namespaces::{BlockList, ListLocation, NamespaceIndex};
use super::options::TableOptions;
use super::pages::Pages;
use super::rebuild;
use super::resident::{IndexResidency, MemoryAccount, PartSizes, Residency, Resident};
use super::stored::{MergeBlock, StoredBlock};
use crate::buffer::AlignedBuf;
use crate::disk::File;
use crate::error::Result;
use crate::model::items::GroupSize;
use crate::model::{NamespaceId, Piece, Record, Token, TokenRange};
use crate::steps::{Steps, YieldOnce};

/// Bytes per read of a section. The kernel maps the pages of a new buffer when the read is submitted.
const SECTION_READ: usize = 256 << 10;
/// Bytes per read of parts.
const PART_READ_SIZE: usize = 256 << 10;
const _: () = assert!(HEAD_SIZE_MAX <= PART_READ_SIZE && HEAD_SIZE_MAX <= SHORT_BLOCK_MAX as usize);
/// Concurrent reads of parts.
const PART_READS: usize = 4;
/// Bytes of a value that are checked and decompressed between two yields.
const PART_STEP: usize = 64 << 10;
/// Page size of a file system: only whole pages can be freed.
const PUNCH_UNIT: u64 = 4096;

/// One open table.
#[derive(Debug)]
pub struct Table<F> {
    file: TableFile<F>,
    /// The file's [`File::alignment`].
    alignment: usize,
    identity: TableIdentity,
    meta: TableMeta,
    resident: Resident,
    scheme: FilterScheme,
    groups: Box<[GroupSize]>,
    namespaces: Option<Box<NamespaceIndex>>,
    /// The offsets of blocks that must not be read, and the offset at which their damage is reported.
    condemned: RefCell<Vec<(Range<u64>, u64)>>,
}

/// The result of a lookup in the part of an index that is in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Located {
    /// The block, or `None` if the table has none that matches.
    Block(Option<BlockHandle>),
    /// This page of the index has the answer.
    Page(usize),
}

/// The first read of a block that may be in parts.
enum LongBlock {
    Whole(Block),
    InParts(Head, PartsRead),
}

/// A read that contains these parts. Position `at` of the buffer is position `start` of the block.
struct PartsRead {
    parts: Range<usize>,
    buf: AlignedBuf,
    at: usize,
    start: usize,
}

/// Whether checked parts are decompressed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PartForm {
    Stored,
    Unpacked,
}

impl<F: File> Table<F> {
    /// Opens a table: reads its footer, filter, index and partitions; time and memory are
    /// proportional to the number of blocks. A damaged filter or index is rebuilt in memory from
    /// the blocks, with a warning in the log.
    ///
    /// # Errors
    /// `Corrupt` when footer, partitions, or what a rebuild needs are damaged; `Mismatch` when it
    /// is another table or a newer format; else file errors. Nothing is changed.
    pub async fn open(file: F, identity: TableIdentity) -> Result<Table<F>> {
        Table::open_from(TableFile::Owned(file), identity, None).await
    }

    /// As [`Table::open`], for a file that may belong to a cache. With an `account`, the filter and
    /// the index can be evicted.
    pub(crate) async fn open_from(
        table_file: TableFile<F>,
        identity: TableIdentity,
        account: Option<&MemoryAccount>,
    ) -> Result<Table<F>> {
        let open = table_file.open().await?;
        let file = &*open;
        let footer = read_footer(file, &identity).await?;
        let read = async |offset, len| read_section(file, &identity, offset, len).await;
        let (offset, salt) = (footer.partitions_offset(), identity.salt);
        let bytes = read(offset, footer.file_len - SECTOR as u64 - offset).await?;
        let (partitions, rest) =
            bytes.split_at(usize::try_from(footer.partitions_len).expect("64-bit host"));
        let partitions = decode_partitions(partitions, salt, offset)
            .map_err(|what| corrupt(&identity.path, offset, what))?;
        let offset = offset + footer.partitions_len;
        let namespaces =
            NamespaceIndex::decode(rest, salt, offset, footer.block_count as usize).await;
        let namespaces = namespaces.inspect_err(|what| {
let path = identity.path.display();
tracing::warn!(%path, offset, what, "ignoring the damaged namespaces section of a table");
});
        let namespaces = namespaces.ok().flatten().map(Box::new);
        drop(bytes);
        let bytes = read(footer.index_offset(), footer.index_len).await?;
        let (index, pages) = match decode_index(&bytes, &footer, identity.salt).await {
            Ok(index) if account.is_none() => (index, None),
            Ok(index) => {
                let pages = Pages::new(&index, &bytes, footer.index_offset()).await;
                (index, Some(pages))
            }
            Err(what) => {
                warn(&identity, footer.index_offset(), what);
                (rebuild::index(file, &identity, &footer).await?, None)
            }
        };
        drop(bytes);
        let filter = read_filter(file, &identity, &footer).await?;
        let groups = groups::largest(&index, &footer);
        let other_bytes = size_of_val(&*partitions)
            + groups::memory(&groups)
            + namespaces.as_deref().map_or(0, NamespaceIndex::size)
            + size_of::<Table<F>>();
        let resident = Resident::new(filter, index, pages, account, other_bytes);
        let (meta, alignment) = (TableMeta::new(&footer, partitions), file.alignment());
        drop(open);
        let (file, condemned) = (table_file, RefCell::default());
        let scheme = FilterScheme::of(&footer);
        Ok(Table {
            file,
            alignment,
            identity,
            meta,
            resident,
            scheme,
            groups,
            namespaces,
            condemned,
        })
    }

    /// Properties of the table that are known without reading blocks.
    #[must_use]
    pub fn meta(&self) -> &TableMeta {
        &self.meta
    }

    /// The largest groups of items in the table.
    pub(crate) fn groups(&self) -> &[GroupSize] {
        &self.groups
    }

    /// Whether the table may have a record of the namespace. False is certain.
    pub(crate) fn may_contain_namespace(&self, namespace: NamespaceId) -> bool {
        self.namespaces.as_ref().is_none_or(|index| index.contains(namespace))
    }

    /// The blocks that have records of the namespace. `None` if any block may have one.
    pub(super) async fn blocks_of(&self, namespace: NamespaceId) -> Option<BlockList> {
        let index = self.namespaces.as_ref()?;
        match index.locate(namespace)? {
            ListLocation::Cached(list) => Some(list),
            ListLocation::File { offset, len } => {
                let (buf, at) = Box::pin(self.read_span(offset, len)).await.ok()?;
                index.admit(namespace, &buf[at..at + len])
            }
        }
    }

    /// Number of the table.
    #[must_use]
    pub fn id(&self) -> TableId {
        self.identity.id
    }

    /// Identity of the table.
    #[must_use]
    pub fn identity(&self) -> &TableIdentity {
        &self.identity
    }

    /// The open file, for callers that link, punch or remove it.
    #[must_use]
    pub fn file(&self) -> &F {
        self.file.owned().expect("the tables of a shard do not leave the engine")
    }

    /// As [`File::punch`]; opens the file if necessary.
    pub(crate) async fn punch(&self, offset: u64, len: u64) -> Result<()> {
        self.file.open().await?.punch(offset, len).await
    }

    /// As [`read_span`]; opens the file if necessary.
    pub(crate) async fn read_span(&self, offset: u64, len: usize) -> Result<(AlignedBuf, usize)> {
        read_span(&*self.file.open().await?, &self.identity, offset, len).await
    }

    /// As [`Table::read_span`] with [`File::read_bulk`].
    pub(super) async fn read_bulk(&self, offset: u64, len: usize) -> Result<(AlignedBuf, usize)> {
        let file = self.file.open().await?;
        let (start, at, rounded) = round_out(file.alignment(), offset, len);
        let buf = match file.read_bulk(start, rounded).await {
            Ok(buf) => buf,
            Err(error) => {
                let path = &self.identity.path;
                Box::pin(bad_sectors::read_around(&*file, path, start, rounded, error)).await?
            }
        };
        check_complete(&buf, at + len, &self.identity, offset)?;
        Ok((buf, at))
    }

    /// The index, for planning by bytes and blocks.
    #[must_use]
    pub fn index(&self) -> &TokenIndex {
        self.resident.index.fixed()
    }

    /// The filter. From table version 4, its entries are not tokens: use [`Table::may_contain`].
    #[must_use]
    pub fn filter(&self) -> &BlockedBloom {
        self.resident.filter.fixed()
    }

    /// Bytes of memory that the open table holds.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.resident.bytes()
    }

    /// Which parts are in memory.
    pub(crate) fn residency(&self) -> Residency {
        self.resident.residency()
    }

    /// Bytes of the parts that can be evicted.
    pub(crate) fn part_sizes(&self) -> PartSizes {
        self.resident.sizes()
    }

    /// Frees the parts that `kept` does not include.
    pub(crate) fn evict(&self, kept: Residency) {
        self.resident.evict(kept);
    }

    /// Reads the parts of `wanted` that are not in memory.
    ///
    /// # Errors
    /// `Corrupt` when the footer or the index is damaged, else file errors. State: lookups still
    /// work.
    pub(crate) async fn load(&self, wanted: Residency) -> Result<()> {
        let (file, identity) = (&*self.file.open().await?, &self.identity);
        let footer = read_footer(file, identity).await?;
        if wanted.has_filter && !self.residency().has_filter {
            self.resident.set_filter(read_filter(file, identity, &footer).await?);
        }
        if wanted.index > self.residency().index {
            let offset = footer.index_offset();
            let bytes = read_section(file, identity, offset, footer.index_len).await?;
            let index = decode_index(&bytes, &footer, identity.salt)
                .await
                .map_err(|what| corrupt(&identity.path, offset, what))?;
            self.resident.set_index(index);
            if wanted.index < IndexResidency::Whole {
                self.evict(Residency { has_filter: true, ..wanted });
            }
        }
        Ok(())
    }

    /// Whether the table may hold a key with this token, in any namespace. False is certain.
    #[inline]
    #[must_use]
    pub fn may_contain(&self, token: Token) -> bool {
        match self.scheme {
            FilterScheme::Keys => self.may_contain_key(token, NamespaceId(0), token),
            FilterScheme::KeysOfNamespaces => self.meta.token_range().contains(token),
        }
    }

    /// Whether the table may hold a key of the namespace with this token. False is certain. `own` is the key's
    /// [`Token::for_key`], or the token itself for any item of a group.
    #[inline]
    pub(crate) fn may_contain_key(&self, token: Token, namespace: NamespaceId, own: Token) -> bool {
        let entry = self.scheme.entry(own, namespace);
        self.meta.first_token <= token
            && token <= self.meta.last_token
            && self.resident.filter.with(|filter| filter.may_contain(entry)).unwrap_or(true)
    }

    /// Prefetches the memory that [`Table::may_contain`] will read.
    #[inline]
    pub fn prefetch(&self, token: Token) {
        self.prefetch_filter(token, NamespaceId(0));
    }

    /// Prefetches the memory that [`Table::may_contain_key`] will read.
    #[inline]
    pub(crate) fn prefetch_filter(&self, own: Token, namespace: NamespaceId) {
        self.resident.filter.with(|filter| filter.prefetch(self.scheme.entry(own, namespace)));
    }

    /// Prefetches the memory that [`Table::locate`] reads first.
    #[inline]
    pub(crate) fn prefetch_directory(&self, token: Token) {
        self.resident.index.with(|index| index.prefetch_directory(token));
    }

    /// Prefetches the memory that it reads then.
    #[inline]
    pub(crate) fn prefetch_index(&self, token: Token) {
        self.resident.index.with(|index| index.prefetch_entries(token));
    }

    /// The one block that may hold the key. `None` when the token lies outside the table.
    #[inline]
    #[must_use]
    pub fn locate(&self, token: Token, namespace: NamespaceId, key: &[u8]) -> Option<BlockHandle> {
        self.index().locate(token, namespace, key)
    }

    /// As [`Table::locate`], for an index that may be evicted.
    #[inline]
    pub(crate) fn find(&self, token: Token, namespace: NamespaceId, key: &[u8]) -> Located {
        match self.resident.index.with(|index| index.locate(token, namespace, key)) {
            Some(handle) => Located::Block(handle),
            None => self.find_page(token, namespace, key),
        }
    }

    #[cold]
    fn find_page(&self, token: Token, namespace: NamespaceId, key: &[u8]) -> Located {
        let page = self.pages().top().position(token, namespace, key);
        page.map_or(Located::Block(None), Located::Page)
    }

    /// As [`Table::handle_at`], for an index that may be evicted.
    pub(crate) fn find_offset(&self, offset: u64) -> Located {
        match self.whole_index() {
            Some(index) => Located::Block(index.handle_at(offset)),
            None => {
                self.pages().top().block_around(offset).map_or(Located::Block(None), Located::Page)
            }
        }
    }

    /// The index, unless it is evicted.
    pub(crate) fn whole_index(&self) -> Option<Rc<TokenIndex>> {
        self.resident.index.with(Rc::clone)
    }

    /// The pages of an index that is or was evicted.
    pub(crate) fn pages(&self) -> &Pages {
        self.resident.pages().expect("only an index with pages is evicted")
    }

    /// Reads the page of the index that [`Located::Page`] names.
    ///
    /// # Errors
    /// `Corrupt` when the page is damaged and cannot be rebuilt, else file errors.
    pub(crate) async fn read_page(&self, page: usize) -> Result<Rc<TokenIndex>> {
        if let Some(index) = self.pages().in_memory(page) {
            return Ok(index);
        }
        let index = self.pages().read(&*self.file.open().await?, &self.identity, page).await?;
        self.resident.update_account();
        Ok(index)
    }

    /// The tokens that damage at this offset may affect: those of a block or of a page of the index.
    /// While the index is evicted, a block counts as its whole page.
    pub(crate) fn tokens_at(&self, offset: u64) -> Option<TokenRange> {
        let page = self.resident.pages().and_then(|pages| pages.page_damaged_at(offset));
        if let (None, Some(index)) = (page, self.whole_index()) {
            return index.block_at(offset).map(|block| index.tokens_of(block));
        }
        let top = self.pages().top();
        page.or_else(|| top.block_around(offset)).map(|page| top.tokens_of(page))
    }

    /// Makes damage at this offset permanent: the block, or each block of the page of the index, fails its check even if
    /// the device returns its bytes again.
    pub(crate) fn condemn(&self, offset: u64) {
        let page = self.resident.pages().and_then(|pages| pages.page_damaged_at(offset));
        let blocks =
            page.map_or(offset..offset + 1, |page| self.pages().top().bytes(page..page + 1));
        let mut condemned = self.condemned.borrow_mut();
        if condemned.iter().all(|it| it.1 != offset) {
            condemned.push((blocks, offset));
        }
    }

    /// The block that begins at this offset, if one does: for warm lists.
    #[must_use]
    pub fn handle_at(&self, offset: u64) -> Option<BlockHandle> {
        self.index().handle_at(offset)
    }

    /// Bytes of the blocks that may hold tokens of the range, as stored.
    #[must_use]
    pub fn bytes_touching(&self, range: TokenRange) -> u64 {
        let bytes = self.index().bytes(self.index().touching(range));
        bytes.end - bytes.start
    }

    /// File range of the blocks whose tokens are all in the range, reduced to whole file system
    /// pages: may be punched when the range has been consumed.
    #[must_use]
    pub fn bytes_inside(&self, range: TokenRange) -> Range<u64> {
        bytes_inside(self.index(), range)
    }

    /// File range to punch when the tokens of `gone` are consumed, and those before `fresh` were
    /// punched earlier. While the index is evicted, it covers only whole pages of the index.
    pub(crate) fn bytes_to_punch(&self, gone: TokenRange, fresh: Token) -> Range<u64> {
        let whole = self.whole_index();
        let finest = whole.as_deref().unwrap_or_else(|| self.pages().top());
        let mut bytes = bytes_inside(finest, gone);
        if gone.first < fresh {
            // The index may have been evicted when the earlier tokens were punched.
            let evicted = self.resident.pages().filter(|pages| pages.was_evicted.get());
            let coarsest = evicted.map_or(finest, Pages::top);
            let before = TokenRange { first: gone.first, last: Token(fresh.0 - 1) };
            let punched = bytes_inside(coarsest, before);
            if !punched.is_empty() {
                bytes.start = bytes.start.max(punched.end);
            }
        }
        bytes
    }

    /// The read that contains a block: offset and length, extended to the device's units.
    #[must_use]
    pub fn read_range(&self, handle: BlockHandle) -> (u64, usize) {
        let (start, _, len) = round_out(self.alignment, handle.offset, handle.len as usize);
        (start, len)
    }

    /// Reads one block and checks it. One device read; a long block in parts needs one for each 256
    /// KiB, and yields after each 64 KiB of the value that were checked.
    ///
    /// # Errors
    /// `Corrupt` when the block fails its check, else file errors. Nothing is changed.
    pub async fn read_block(&self, handle: BlockHandle) -> Result<Block> {
        if handle.len <= SHORT_BLOCK_MAX {
            return self.read_whole(handle).await;
        }
        // Boxed, so that it does not enlarge the future of every read.
        Box::pin(async move {
            match self.read_long(handle).await? {
                LongBlock::Whole(block) => Ok(block),
                LongBlock::InParts(head, first) => self.unpack_parts(handle, &head, first).await,
            }
        })
        .await
    }

    /// As [`Table::read_block`] for a long block, which a merge into a table with these options needs.
    pub(super) async fn read_for_merge(
        &self,
        handle: BlockHandle,
        output: &TableOptions,
    ) -> Result<MergeBlock> {
        match self.read_long(handle).await? {
            LongBlock::Whole(block) => Ok(MergeBlock::Decoded(block)),
            LongBlock::InParts(head, first) if StoredBlock::accepts(&head, output) => {
                let parts = self.read_parts(handle, &head, first, PartForm::Stored).await?;
                let salt = self.identity.salt;
                Ok(MergeBlock::Stored(StoredBlock::in_parts(head, parts, handle, salt)))
            }
            LongBlock::InParts(head, first) => {
                self.unpack_parts(handle, &head, first).await.map(MergeBlock::Decoded)
            }
        }
    }

    async fn read_whole(&self, handle: BlockHandle) -> Result<Block> {
        let (buf, at) = self.read_span(handle.offset, handle.len as usize).await?;
        self.check(handle, Block::parse(buf, at, handle, self.identity.salt))
    }

    /// Reads the start of a long block, or all of it if it is not in parts.
    async fn read_long(&self, handle: BlockHandle) -> Result<LongBlock> {
        let len = (handle.len as usize).min(PART_READ_SIZE);
        let (buf, at) = self.read_span(handle.offset, len).await?;
        let salt = self.identity.salt;
        let block = match self.check(handle, Head::parse(&buf[at..], handle, salt))? {
            Some(head) => {
                let parts = head.before(len);
                return Ok(LongBlock::InParts(head, PartsRead { parts, buf, at, start: 0 }));
            }
            None if len < handle.len as usize => self.read_whole(handle).await?,
            None => self.check(handle, Block::parse(buf, at, handle, salt))?,
        };
        Ok(LongBlock::Whole(block))
    }

    async fn unpack_parts(
        &self,
        handle: BlockHandle,
        head: &Head,
        first: PartsRead,
    ) -> Result<Block> {
        let value = self.read_parts(handle, head, first, PartForm::Unpacked).await?;
        self.check(handle, Block::in_parts(&head.payload, value, handle))
    }

    /// Reads the rest of a block after its first read, and returns all parts.
    async fn read_parts(
        &self,
        handle: BlockHandle,
        head: &Head,
        first: PartsRead,
        form: PartForm,
    ) -> Result<Vec<Piece>> {
        let mut value = Vec::with_capacity(head.count());
        let mut requested = first.parts.end;
        self.take_parts(handle, head, first, form, &mut value).await?;
        let mut reads = FuturesOrdered::new();
        loop {
            while requested < head.count() && reads.len() < PART_READS {
                let parts = head.fitting(requested, PART_READ_SIZE);
                requested = parts.end;
                let span = head.span(parts.clone());
                let offset = handle.offset + span.start as u64;
                reads.push_back(async move {
                    let (buf, at) = self.read_span(offset, span.len()).await?;
                    Result::Ok(PartsRead { parts, buf, at, start: span.start })
                });
            }
            let Some(read) = reads.next().await else { break };
            self.take_parts(handle, head, read?, form, &mut value).await?;
        }
        Ok(value)
    }

    /// Checks the parts of one read, and appends them to `value`.
    async fn take_parts(
        &self,
        handle: BlockHandle,
        head: &Head,
        PartsRead { parts, buf, at, start }: PartsRead,
        form: PartForm,
        value: &mut Vec<Piece>,
    ) -> Result<()> {
        let buf = Piece::read(buf);
        for index in parts {
            let span = head.span(index..index + 1);
            let stored = buf.part(at + span.start - start, span.len());
            let mut piece = head.check(index, &stored, handle.offset, self.identity.salt);
            if form == PartForm::Unpacked {
                piece = piece.and_then(|stored| head.unpack(index, stored));
            }
            value.push(self.check(handle, piece)?);
            if ((index + 1) * PART_SIZE).is_multiple_of(PART_STEP) {
                YieldOnce::default().await;
            }
        }
        Ok(())
    }

    /// Checks the bytes that [`Table::read_range`] names, for callers that read them themselves.
    ///
    /// # Errors
    /// `Corrupt` when the block fails its check.
    pub fn parse_block(&self, bytes: AlignedBuf, handle: BlockHandle) -> Result<Block> {
        let (_, at, _) = round_out(self.alignment, handle.offset, handle.len as usize);
        self.check(handle, Block::parse(bytes, at, handle, self.identity.salt))
    }

    /// Turns a violated rule of a block into an error. Every read of a block ends here.
    pub(crate) fn check<T>(
        &self,
        handle: BlockHandle,
        parsed: std::result::Result<T, Invalid>,
    ) -> Result<T> {
        if !self.condemned.borrow().is_empty() {
            self.check_condemned(handle)?;
        }
        parsed.map_err(|what| corrupt(&self.identity.path, handle.offset, what))
    }

    #[cold]
    fn check_condemned(&self, handle: BlockHandle) -> Result<()> {
        // A void block of a page that is not void yet must stay void.
        let condemned = self.condemned.borrow();
        let found =
            condemned.iter().filter(|it| it.0.contains(&handle.offset)).map(|it| it.1).min();
        found.map_or(Ok(()), |offset| {
            Err(corrupt(
                &self.identity.path,
                offset,
                "the block was damaged, and is no longer read",
            ))
        })
    }

    /// Looks up a key without the cache: for tools and tests.
    ///
    /// # Errors
    /// As [`Table::read_block`].
    pub async fn get(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Result<Option<Record>> {
        if !self.may_contain_key(token, namespace, token.for_key(namespace, key)) {
            return Ok(None);
        }
        let Some(handle) = self.locate(token, namespace, key) else { return Ok(None) };
        let block = self.read_block(handle).await?;
        Ok(block.get(token, namespace, key).map(|record| record.to_owned()))
    }
}

fn bytes_inside(index: &TokenIndex, range: TokenRange) -> Range<u64> {
    let bytes = index.bytes(index.inside(range));
    let start = bytes.start.next_multiple_of(PUNCH_UNIT);
    start..(bytes.end - bytes.end % PUNCH_UNIT).max(start)
}

/// Reads the filter, or rebuilds it if it is damaged.
async fn read_filter<F: File>(
    file: &F,
    identity: &TableIdentity,
    footer: &Footer,
) -> Result<BlockedBloom> {
    let bytes = read_section(file, identity, footer.filter_offset(), footer.filter_len).await?;
    match decode_filter(&bytes, footer, identity.salt).await {
        Ok(filter) => Ok(filter),
        Err(what) => {
            warn(identity, footer.filter_offset(), what);
            rebuild::filter(file, identity, footer).await
        }
    }
}

fn warn(identity: &TableIdentity, offset: u64, what: Invalid) {
    tracing::warn!(
        path = %identity.path.display(), offset, what,
        "rebuilding the damaged filter or index of a table from its blocks"
    );
}

async fn decode_index(
    bytes: &[u8],
    footer: &Footer,
    salt: u64,
) -> std::result::Result<TokenIndex, Invalid> {
    let index =
        TokenIndex::decode_in_steps(bytes, salt, footer.index_offset(), footer.data_len).await?;
    if index.block_count() != footer.block_count as usize
        || index.first_token(0).0 != footer.first_token
        || index.last_token().0 != footer.last_token
    {
        return Err("the index and the footer contradict each other");
    }
    Ok(index)
}

async fn decode_filter(
    bytes: &[u8],
    footer: &Footer,
    salt: u64,
) -> std::result::Result<BlockedBloom, Invalid> {
    let filter = BlockedBloom::decode_in_steps(bytes, salt, footer.filter_offset()).await?;
    if filter.key_count() != footer.record_count {
        return Err("the filter and the footer contradict each other");
    }
    Ok(filter)
}

/// Reads the footer of a table file.
///
/// # Errors
/// As [`Table::open`].
pub async fn read_footer<F: File>(file: &F, identity: &TableIdentity) -> Result<Footer> {
    let len = file.len().await?;
    let sector = SECTOR as u64;
    if len < 2 * sector || !len.is_multiple_of(sector) {
        let what = "the file is truncated: its length is invalid for a table";
        return Err(corrupt(&identity.path, len, what));
    }
    // A read error stays one: it may concern the whole drive, and damage here gives up the whole table.
    let (start, at, rounded) = round_out(file.alignment(), len - sector, SECTOR);
    let buf = match file.read_at(start, rounded).await {
        Ok(buf) => buf,
        Err(error) => bad_sectors::retry(file, start, rounded, error).await?,
    };
    check_complete(&buf, at + SECTOR, identity, len - sector)?;
    Footer::parse(&buf[at..at + SECTOR], len, identity)
}

/// Checks the optional namespaces section, whose damage [`Table::open`] tolerates.
///
/// # Errors
/// `Corrupt` when it is damaged, else file errors.
#[doc(hidden)]
pub async fn verify_namespaces<F: File>(
    file: &F,
    identity: &TableIdentity,
    footer: &Footer,
) -> Result<()> {
    let offset = footer.partitions_offset() + footer.partitions_len;
    let bytes =
        read_section(file, identity, offset, footer.file_len - SECTOR as u64 - offset).await?;
    let decoded =
        NamespaceIndex::decode(&bytes, identity.salt, offset, footer.block_count as usize).await;
    decoded
        .map(drop)
        .map_err(|what| corrupt(&identity.path, offset, &format!("namespaces section: {what}")))
}

/// Extends a span to the device's units: returns its offset, the span's position in it, its length.
pub(crate) fn round_out(unit: usize, offset: u64, len: usize) -> (u64, usize, usize) {
    let start = offset - offset % unit as u64;
    let at = usize::try_from(offset - start).expect("below the alignment");
    (start, at, (at + len).next_multiple_of(unit))
}

/// Reads a span, extended to the device's units; returns the buffer and the position in it at which
/// the span starts. The span is complete, but sectors that the drive cannot read are zeros.
pub(crate) async fn read_span<F: File>(
    file: &F,
    identity: &TableIdentity,
    offset: u64,
    len: usize,
) -> Result<(AlignedBuf, usize)> {
    let (start, at, rounded) = round_out(file.alignment(), offset, len);
    let buf = match file.read_at(start, rounded).await {
        Ok(buf) => buf,
        // Boxed, so that it does not enlarge the future of every read.
        Err(error) => {
            Box::pin(bad_sectors::read_around(file, &identity.path, start, rounded, error)).await?
        }
    };
    check_complete(&buf, at + len, identity, offset)?;
    Ok((buf, at))
}

/// Checks that the read of the span at `offset` has returned `len` bytes.
#[inline]
pub(crate) fn check_complete(
    buf: &[u8],
    len: usize,
    identity: &TableIdentity,
    offset: u64,
) -> Result<()> {
    if buf.len() < len {
        return Err(corrupt(
            &identity.path,
            offset,
            "the file is shorter than its footer declares",
        ));
    }
    Ok(())
}

/// Reads a section, whose length the footer's check has limited to that of the file.
async fn read_section<F: File>(
    file: &F,
    identity: &TableIdentity,
    offset: u64,
    len: u64,
) -> Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(usize::try_from(len).expect("64-bit host"));
    while (bytes.len() as u64) < len {
        let done = bytes.len() as u64;
        let part = usize::try_from(len - done).map_or(SECTION_READ, |left| left.min(SECTION_READ));
        let (buf, at) = read_span(file, identity, offset + done, part).await?;
        Steps::default().each_part(&buf[at..at + part], |read| bytes.extend_from_slice(read)).await;
    }
    Ok(bytes)
}
