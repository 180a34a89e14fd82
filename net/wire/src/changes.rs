//! CHANGES: the records of a namespace above a cursor, and the next cursor. A request names token ranges; the server reads
//! those that one of its shards can serve, and returns the others.
//!
//! Invariant: a reply's cursor was taken before its records were read, and holds for the keys that the page has passed.
//! The server keeps no state for a reader: a [`RingPosition`] only saves it a scan. `changes_reader.rs` combines replies.

use std::collections::BTreeSet;

use annulus_model::{NamespaceId, Timestamp, Token, TokenRange, limits};

use super::codec::{Malformed, Reader, Write, size_u16, size_u32};
use super::request::Refusal;
use super::response::PageRef;
use super::status::Status;

/// Flag: the reply contains a timestamp at or above that of every write which was acknowledged before the request.
pub const PRESENT: u16 = 1 << 0;
/// Flag: the reply contains only the clock of the shard. Nodes use it to serve [`PRESENT`].
pub const OWN_CLOCK: u16 = 1 << 1;
/// Flag: `after` and the reply begin with [`Exceptions`], and [`PRESENT`] leaves out the nodes that the reply names.
pub const EXCEPTIONS: u16 = 1 << 2;
/// Flag, with [`EXCEPTIONS`] in a linearizable namespace: a reader whose reach has passed `present` also has the
/// acknowledged writes of the missing nodes.
pub const MAJORITY: u16 = 1 << 4;
/// Most token ranges of a request.
pub const RANGES_MAX: usize = 1024;

/// How far a reader has come in a feed. All zero before the first reply of a full copy.
///
/// | offset | size | field      | meaning                                                        |
/// |--------|------|------------|----------------------------------------------------------------|
/// | 0      | 16   | cluster    | ID of the cluster                                              |
/// | 16     | 8    | feed       | ID of the feed                                                 |
/// | 24     | 8    | generation | schema generation whose retention all nodes obeyed             |
/// | 32     | 8    | timestamp  | the reader has all writes up to it; 0: a full copy is required |
/// | 40     | 4    | namespace  | ID under which the records are stored                          |
/// | 44     | 4    | reserved   | 0                                                              |
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "each field is documented in the table")]
pub struct Watermark {
    pub cluster: u128,
    pub feed: u64,
    pub generation: u64,
    pub timestamp: Timestamp,
    pub namespace: NamespaceId,
}

impl Watermark {
    /// Whether a server has issued it.
    #[must_use]
    pub fn names_a_feed(&self) -> bool {
        self.feed != 0
    }

    /// What holds for the keys of two watermarks of one feed together.
    #[must_use]
    pub fn least(self, other: Watermark) -> Watermark {
        let generation = self.generation.min(other.generation);
        Watermark { generation, timestamp: self.timestamp.min(other.timestamp), ..self }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u128(self.cluster);
        out.put_u64(self.feed);
        out.put_u64(self.generation);
        out.put_u64(self.timestamp.0);
        out.put_u32(self.namespace.0);
        out.put_u32(0);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Watermark, Malformed> {
        let watermark = Watermark {
            cluster: reader.u128()?,
            feed: reader.u64()?,
            generation: reader.u64()?,
            timestamp: Timestamp(reader.u64()?),
            namespace: NamespaceId(reader.u32()?),
        };
        reader.reserved(4)?;
        match watermark.names_a_feed() || watermark == Watermark::default() {
            true => Ok(watermark),
            false => Err(Malformed("cursor without a feed")),
        }
    }
}

/// What a reader has beyond its [`Watermark`] while nodes are missing: every write up to `timestamp` that another node
/// has coordinated. All zero if no node is missing.
///
/// | offset | size | field     | meaning                                             |
/// |--------|------|-----------|-----------------------------------------------------|
/// | 0      | 8    | timestamp | adds nothing if it is not above the watermark       |
/// | 8      | 32   | nodes     | up to eight IDs of 4 bytes, ascending; then zeros   |
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Exceptions {
    timestamp: Timestamp,
    nodes: [u32; Exceptions::NODES_MAX],
}

impl Exceptions {
    /// Most nodes that are named.
    pub const NODES_MAX: usize = 8;
    /// Size on the wire, in bytes.
    pub const SIZE: usize = 8 + 4 * Exceptions::NODES_MAX;

    /// The reader has all writes up to `timestamp`, except those of `nodes`. If there are too many nodes, the result names
    /// the first ones and claims no writes.
    #[must_use]
    pub fn new(timestamp: Timestamp, nodes: impl IntoIterator<Item = u32>) -> Exceptions {
        let named: BTreeSet<u32> = nodes.into_iter().filter(|node| *node != 0).collect();
        let mut exceptions = Exceptions::default();
        if (1..=Exceptions::NODES_MAX).contains(&named.len()) {
            exceptions.timestamp = timestamp;
        }
        exceptions.nodes.iter_mut().zip(named).for_each(|(slot, node)| *slot = node);
        exceptions
    }

    /// The IDs of the missing nodes, ascending.
    #[must_use]
    pub fn nodes(&self) -> &[u32] {
        &self.nodes[..self.nodes.partition_point(|node| *node != 0)]
    }

    /// The timestamp up to which a reader at `watermark` has the writes of the nodes that are not missing.
    #[must_use]
    pub fn reach(&self, watermark: Timestamp) -> Timestamp {
        self.timestamp.max(watermark)
    }

    /// Whether a reader has this write of the node `origin`, or a later one of its key, although it is above the watermark.
    #[must_use]
    pub fn covers(&self, timestamp: Timestamp, origin: u32) -> bool {
        timestamp <= self.timestamp && !self.nodes.contains(&origin)
    }

    /// The same for a reader at `watermark`, with these nodes missing too.
    #[must_use]
    pub fn with_nodes(&self, watermark: Timestamp, nodes: &[u32]) -> Exceptions {
        Exceptions::new(self.reach(watermark), self.nodes().iter().chain(nodes).copied())
    }

    /// `rest`, preceded by the encoded exceptions.
    #[must_use]
    pub fn before(&self, rest: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(Exceptions::SIZE + rest.len());
        out.put_u64(self.timestamp.0);
        self.nodes.iter().for_each(|node| out.put_u32(*node));
        out.put(rest);
        out
    }

    /// Reads the exceptions at the start of `bytes`, and returns the rest.
    ///
    /// # Errors
    /// [`Malformed`] when they are cut short, or not in the form of [`Exceptions::new`].
    pub fn split(bytes: &[u8]) -> Result<(Exceptions, &[u8]), Malformed> {
        let mut reader = Reader::new(bytes);
        let mut found = Exceptions { timestamp: Timestamp(reader.u64()?), ..Exceptions::default() };
        for node in &mut found.nodes {
            *node = reader.u32()?;
        }
        match found == Exceptions::new(found.timestamp, found.nodes) {
            true => Ok((found, reader.rest())),
            false => Err(Malformed("invalid list of missing nodes")),
        }
    }
}

/// A position in one shard's ring of changed keys: node 4, shard 4, ring 8, offset 8. All zero if there is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields have a meaning for the server only")]
pub struct RingPosition {
    pub node: u32,
    pub shard: u32,
    pub ring: u64,
    pub offset: u64,
}

impl RingPosition {
    /// Whether both are positions in one ring.
    #[must_use]
    pub fn is_in_ring_of(&self, other: &RingPosition) -> bool {
        self.ring != 0
            && (self.node, self.shard, self.ring) == (other.node, other.shard, other.ring)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.node);
        out.put_u32(self.shard);
        out.put_u64(self.ring);
        out.put_u64(self.offset);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<RingPosition, Malformed> {
        let (node, shard) = (reader.u32()?, reader.u32()?);
        Ok(RingPosition { node, shard, ring: reader.u64()?, offset: reader.u64()? })
    }
}

/// A request for one page of changes.
///
/// | offset | size | field       | meaning                                                           |
/// |--------|------|-------------|-------------------------------------------------------------------|
/// | 0      | 4    | namespace   | ID of the namespace                                               |
/// | 4      | 4    | wait_ms     | how long the server may wait for a change                         |
/// | 8      | 4    | bytes_max   | target size of the page; 0: the server's limit                    |
/// | 12     | 2    | flags       | [`PRESENT`], [`OWN_CLOCK`], [`EXCEPTIONS`], [`MAJORITY`]          |
/// | 14     | 2    | range_count | 1 to [`RANGES_MAX`]                                               |
/// | 16     | 2    | prefix_size | bytes of `prefix`                                                 |
/// | 18     | 2    | after_size  | bytes of `after`                                                  |
/// | 20     | 4    | reserved    | 0                                                                 |
/// | 24     | 48   | since       | [`Watermark`]                                                     |
/// | 72     | 24   | position    | [`RingPosition`]                                                  |
/// | 96     | 8    | from        | the token at which the page begins; 0 on the first page of a pass |
/// | 104    |      | ranges      | ascending and disjoint; each: first token 8, last token 8         |
/// |        |      | prefix      | only keys that begin with it                                      |
/// |        |      | after       | if not empty: continue after this key of token `from`             |
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "each field is documented in the table")]
pub struct ChangesRequest {
    pub namespace: NamespaceId,
    pub wait_ms: u32,
    pub bytes_max: u32,
    pub flags: u16,
    pub since: Watermark,
    pub position: RingPosition,
    pub from: Token,
    pub ranges: Vec<TokenRange>,
    pub prefix: Vec<u8>,
    pub after: Vec<u8>,
}

/// The namespace and the waiting time in milliseconds of an encoded request; zero if it is too short.
#[must_use]
pub fn peek(body: &[u8]) -> (NamespaceId, u32) {
    let mut reader = Reader::new(body);
    (NamespaceId(reader.u32().unwrap_or(0)), reader.u32().unwrap_or(0))
}

impl ChangesRequest {
    /// Reads the body.
    ///
    /// # Errors
    /// [`Refusal`] with the status of the reply.
    pub fn decode(body: &[u8]) -> Result<ChangesRequest, Refusal> {
        let mut reader = Reader::new(body);
        let namespace = NamespaceId(reader.u32()?);
        let (wait_ms, bytes_max, flags) = (reader.u32()?, reader.u32()?, reader.u16()?);
        let [range_count, prefix_size, after_size] =
            [reader.u16()?, reader.u16()?, reader.u16()?].map(usize::from);
        reader.reserved(4)?;
        if flags & !(PRESENT | OWN_CLOCK | EXCEPTIONS | MAJORITY) != 0 {
            return Err(Refusal::new(Status::UNSUPPORTED, "unknown flag of CHANGES"));
        }
        if flags & (MAJORITY | EXCEPTIONS) == MAJORITY {
            return Err(Refusal::bad("the flag MAJORITY of CHANGES requires exceptions"));
        }
        if range_count == 0 {
            return Err(Refusal::bad("CHANGES without a token range"));
        }
        if range_count > RANGES_MAX {
            return Err(Refusal::too_big("token ranges", RANGES_MAX as u64));
        }
        let exceptions_size = if flags & EXCEPTIONS == 0 { 0 } else { Exceptions::SIZE };
        if prefix_size.max(after_size.saturating_sub(exceptions_size)) > limits::KEY_SIZE_MAX {
            return Err(Refusal::too_big("key", limits::KEY_SIZE_MAX as u64));
        }
        let request = ChangesRequest {
            namespace,
            wait_ms,
            bytes_max,
            flags,
            since: Watermark::decode(&mut reader)?,
            position: RingPosition::decode(&mut reader)?,
            from: Token(reader.u64()?),
            ranges: decode_ranges(&mut reader, range_count)?,
            prefix: reader.bytes(prefix_size)?.to_vec(),
            after: reader.bytes(after_size)?.to_vec(),
        };
        reader.finish()?;
        if flags & EXCEPTIONS != 0 {
            Exceptions::split(&request.after)?;
        }
        Ok(request)
    }

    /// The body.
    #[must_use]
    pub fn to_vec(&self) -> Vec<u8> {
        let mut out =
            Vec::with_capacity(104 + 16 * self.ranges.len() + self.prefix.len() + self.after.len());
        out.put_u32(self.namespace.0);
        out.put_u32(self.wait_ms);
        out.put_u32(self.bytes_max);
        out.put_u16(self.flags);
        for size in [self.ranges.len(), self.prefix.len(), self.after.len()] {
            out.put_u16(size_u16(size));
        }
        out.put_u32(0);
        self.since.encode(&mut out);
        self.position.encode(&mut out);
        out.put_u64(self.from.0);
        encode_ranges(&self.ranges, &mut out);
        out.put(&self.prefix);
        out.put(&self.after);
        out
    }

    /// The token by which the request is routed.
    #[must_use]
    pub fn first_token(&self) -> Token {
        self.ranges.first().map_or(Token::MIN, |range| range.first)
    }

    /// Whether it continues a pass that an earlier page has begun.
    #[must_use]
    pub fn continues_pass(&self) -> bool {
        self.from != Token::MIN || !self.after_key().is_empty()
    }

    /// What the reader has beyond `since`; `None` without the flag [`EXCEPTIONS`].
    #[must_use]
    pub fn exceptions(&self) -> Option<Exceptions> {
        self.split_after().map(|(exceptions, _)| exceptions)
    }

    /// The key in `after`.
    #[must_use]
    pub fn after_key(&self) -> &[u8] {
        self.split_after().map_or(&self.after[..], |(_, key)| key)
    }

    fn split_after(&self) -> Option<(Exceptions, &[u8])> {
        (self.flags & EXCEPTIONS != 0).then(|| Exceptions::split(&self.after).ok())?
    }
}

/// The fields of a reply before its page, which has the format of a scan's.
///
/// | offset | size | field        | meaning                                                  |
/// |--------|------|--------------|----------------------------------------------------------|
/// | 0      | 48   | watermark    | [`Watermark`] of the keys that the page has passed       |
/// | 48     | 24   | position     | [`RingPosition`] from which later changes can be read    |
/// | 72     | 8    | present      | the timestamp that [`PRESENT`] or [`OWN_CLOCK`] requests |
/// | 80     | 4    | slowest_node | the node for which the watermark waits                   |
/// | 84     | 4    | range_count  | number of ranges in `unserved`                           |
/// | 88     |      | unserved     | the requested tokens that this reply does not cover      |
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "each field is documented in the table")]
pub struct ChangesHead {
    pub watermark: Watermark,
    pub position: RingPosition,
    pub present: Timestamp,
    pub slowest_node: u32,
    pub unserved: Vec<TokenRange>,
}

impl ChangesHead {
    /// The body of a reply with this encoded page.
    #[must_use]
    pub fn to_body(&self, page: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(88 + 16 * self.unserved.len() + page.len());
        self.watermark.encode(&mut out);
        self.position.encode(&mut out);
        out.put_u64(self.present.0);
        out.put_u32(self.slowest_node);
        out.put_u32(size_u32(self.unserved.len()));
        encode_ranges(&self.unserved, &mut out);
        out.put(page);
        out
    }

    /// Reads the body of a reply. The records get this namespace ID.
    ///
    /// # Errors
    /// [`Malformed`] when the body is malformed.
    pub fn decode(
        body: &[u8],
        namespace: NamespaceId,
    ) -> Result<(ChangesHead, PageRef<'_>), Malformed> {
        let mut reader = Reader::new(body);
        let (watermark, position) =
            (Watermark::decode(&mut reader)?, RingPosition::decode(&mut reader)?);
        let (present, slowest_node, range_count) =
            (Timestamp(reader.u64()?), reader.u32()?, reader.u32()?);
        let unserved = decode_ranges(&mut reader, range_count as usize)?;
        let head = ChangesHead { watermark, position, present, slowest_node, unserved };
        Ok((head, PageRef::decode(reader.rest(), namespace)?))
    }
}

fn encode_ranges(ranges: &[TokenRange], out: &mut Vec<u8>) {
    for range in ranges {
        out.put_u64(range.first.0);
        out.put_u64(range.last.0);
    }
}

fn decode_ranges(reader: &mut Reader<'_>, count: usize) -> Result<Vec<TokenRange>, Malformed> {
    let mut ranges: Vec<TokenRange> = Vec::with_capacity(count.min(RANGES_MAX));
    for _ in 0..count {
        let range = TokenRange { first: Token(reader.u64()?), last: Token(reader.u64()?) };
        if range.first > range.last
            || ranges.last().is_some_and(|before| before.last >= range.first)
        {
            return Err(Malformed("token ranges are not ascending and disjoint"));
        }
        ranges.push(range);
    }
    Ok(ranges)
}

/// Appends a range that lies above all of `ranges`, and joins it to the last one if they touch.
pub fn push_range(ranges: &mut Vec<TokenRange>, range: TokenRange) {
    match ranges.last_mut() {
        Some(last) if last.last.0.checked_add(1) == Some(range.first.0) => last.last = range.last,
        _ => ranges.push(range),
    }
}

/// The tokens of `ranges` that are in `other`, and those that are not. All lists are ascending and disjoint.
#[must_use]
pub fn divide_ranges(
    ranges: &[TokenRange],
    other: &[TokenRange],
) -> (Vec<TokenRange>, Vec<TokenRange>) {
    let (mut inside, mut outside) = (Vec::new(), Vec::new());
    for range in ranges {
        let candidates = &other[other.partition_point(|it| it.last < range.first)..];
        let mut next = Some(range.first);
        for common in candidates.iter().map_while(|it| it.intersection(range)) {
            if let Some(first) = next.filter(|first| *first < common.first) {
                outside.push(TokenRange { first, last: Token(common.first.0 - 1) });
            }
            inside.push(common);
            next = (common.last < range.last).then(|| Token(common.last.0 + 1));
        }
        outside.extend(next.map(|first| TokenRange { first, last: range.last }));
    }
    (inside, outside)
}
