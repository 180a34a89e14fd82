//! Commands that look at all keys of a database: SCAN, KEYS, DBSIZE, RANDOMKEY.
//!
//! ```text
//! cursor = number of a bucket of 512 tokens within the namespace, plus 1; 0 begins and ends
//!
//! cursor of a SCAN over the slots of one node among several (`cluster.rs`):
//! bit 52: 1 | bits 51-42: number of shares - 1 | bits 41-32: index of the share | bits 31-0: bucket of 2^29 tokens
//! ```
//! If the nodes divide the keys differently by the end of such a SCAN (`listing.rs`), it continues with all keys.
//!
//! Invariant: a cursor needs no memory on the server, and any node takes it. Keys that are there from the first call to
//! the last are otherwise returned once: a reply of SCAN never ends within a bucket. A cursor is below 2^53, so
//! clients can keep it in a floating-point number.

use annulus_cluster::map::MEMBERS_MAX;
use annulus_engine::model::placement_group::PLACEMENT_GROUP_BITS;
use annulus_engine::model::{NamespaceId, Token, TokenRange};
use annulus_net::wire::response::{Failure, PageRef};
use annulus_net::wire::scan::{KEYS_ONLY, QUORUM_REQUIRED, Scan};
use annulus_redis::reply::Reply;
use annulus_redis::table::Verb;
use annulus_redis::{glob, hash};

use crate::redis::changes::operation::error_of;
use crate::redis::cluster::Share;
use crate::redis::cluster::listing::{Contribution, ListingCommand};

/// Bits of a token within its namespace's placement group.
const TOKEN_MASK: u64 = (1 << 61) - 1;
const _: () = assert!(TOKEN_MASK == u64::MAX >> PLACEMENT_GROUP_BITS);
/// Low bits of a token that a cursor leaves out.
const BUCKET_BITS: u32 = 9;
const CURSOR_MAX: u64 = (TOKEN_MASK >> BUCKET_BITS) + 1;
const _: () = assert!(CURSOR_MAX < 1 << 53);
/// The fields of a cursor with a share, in bits.
const SHARE_FIELD_BITS: u32 = 10;
const SHARE_POSITION_BITS: u32 = 32;
/// Low bits of a token that such a cursor leaves out.
const SHARE_BUCKET_BITS: u32 = TOKEN_MASK.count_ones() - SHARE_POSITION_BITS;
const HAS_SHARE: u64 = 1 << (2 * SHARE_FIELD_BITS + SHARE_POSITION_BITS);
// There are at least two shares, so such a cursor is above `CURSOR_MAX`.
const _: () = assert!(HAS_SHARE == CURSOR_MAX && MEMBERS_MAX <= 1 << SHARE_FIELD_BITS);
/// Longest reply of KEYS, in bytes, for each node that shares the listing.
const NAMES_SIZE_MAX: usize = 4 << 20;
/// Further nodes do not raise that limit, because a reply is held in memory as a whole.
const SHARING_NODES_MAX: usize = 8;
pub(super) const OUTDATED_MAP: &str = "CLUSTERDOWN cannot list keys: the slot map has changed; reload it with CLUSTER \
    SLOTS, and repeat the command on all nodes";
const NOT_COUNTED: &str = "CLUSTERDOWN cannot count keys: the client may be using an outdated slot map, or a \
    node has just stopped or started; use the `redis-listen` port, or count the distinct keys that SCAN returns from \
    all nodes";

/// What a key holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Text,
    Hash,
    /// What no key holds here.
    Other,
}

/// Whether the walk knows which keys the other nodes leave to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Division {
    Settled,
    /// The next step requests that.
    Unknown,
    /// The client may ask the other nodes later, so the division must still hold when the walk replies.
    Provisional(Contribution),
    /// The reply is ready, with this cursor, and the next step requests the division again.
    Due(Contribution, Option<u64>),
}

/// The progress of a SCAN, KEYS, DBSIZE or RANDOMKEY through the pages of a database.
#[derive(Debug)]
pub(crate) struct Walk {
    pub(crate) verb: Verb,
    pub(crate) namespace: NamespaceId,
    range: TokenRange,
    after: Vec<u8>,
    /// The cursor of the first token.
    first_cursor: u64,
    pattern: Vec<u8>,
    /// Most keys of a page of SCAN.
    count: u32,
    /// Only keys that hold this.
    kind: Option<Kind>,
    names: Vec<(Token, Vec<u8>)>,
    names_size: usize,
    names_size_max: usize,
    total: usize,
    /// Only the keys in these slots.
    share: Option<Share>,
    division: Division,
    /// The walk fails if its division is not confirmed, instead of listing all keys.
    is_share_fixed: bool,
    /// RANDOMKEY has begun again at the first key.
    is_again: bool,
}

fn cursor_of(token: Token, share: Option<Share>) -> u64 {
    let position = token.0 & TOKEN_MASK;
    let Some(Share { index, count }) = share else { return (position >> BUCKET_BITS) + 1 };
    let share = ((count - 1) << SHARE_FIELD_BITS | index) as u64;
    HAS_SHARE | share << SHARE_POSITION_BITS | position >> SHARE_BUCKET_BITS
}

impl Walk {
    /// From this cursor on; RANDOMKEY begins at a random one.
    pub(crate) fn new(verb: Verb, namespace: NamespaceId, cursor: u64) -> Walk {
        let all = namespace.placement_group().range();
        let first = match cursor {
            0 => all.first,
            1..=CURSOR_MAX => Token(all.first.0 | (cursor - 1) << BUCKET_BITS),
            // The cursor of an earlier release is a whole token.
            _ => Token(all.first.0 | (cursor - 1) & TOKEN_MASK),
        };
        assert!((all.first..=all.last).contains(&first), "every cursor is within the namespace");
        Walk {
            verb,
            namespace,
            range: TokenRange { first, last: all.last },
            after: Vec::new(),
            first_cursor: cursor_of(first, None),
            pattern: b"*".to_vec(),
            count: 10,
            kind: None,
            names: Vec::new(),
            names_size: 0,
            names_size_max: NAMES_SIZE_MAX,
            total: 0,
            share: None,
            division: Division::Settled,
            is_share_fixed: false,
            is_again: false,
        }
    }

    /// A SCAN on the port for cluster clients. `None` if the cursor contains an invalid share.
    pub(super) fn of_cluster_cursor(namespace: NamespaceId, cursor: u64) -> Option<Walk> {
        if !(HAS_SHARE + 1..2 * HAS_SHARE).contains(&cursor) {
            return Some(Walk::new(Verb::Scan, namespace, cursor));
        }
        let field = |shift: u32| usize::try_from((cursor >> shift) % (1 << SHARE_FIELD_BITS)).ok();
        let index = field(SHARE_POSITION_BITS)?;
        let count = field(SHARE_POSITION_BITS + SHARE_FIELD_BITS)? + 1;
        let first = Token((cursor % (1 << SHARE_POSITION_BITS)) << SHARE_BUCKET_BITS);
        let mut walk = Walk::new(Verb::Scan, namespace, cursor_of(first, None));
        walk.restrict(Share { index, count });
        walk.division = Division::Provisional(Contribution::Slots(Share { index, count }));
        (index < count).then_some(walk)
    }

    /// Lists only the keys in these slots.
    pub(super) fn restrict(&mut self, share: Share) {
        self.share = Some(share).filter(|share| share.count > 1);
        self.first_cursor = cursor_of(self.range.first, self.share);
    }

    /// Makes it this node's part of a listing by so many nodes.
    pub(super) fn divide_among(&mut self, node_count: usize) {
        self.division = Division::Unknown;
        self.names_size_max = node_count.clamp(1, SHARING_NODES_MAX) * NAMES_SIZE_MAX;
    }

    /// Lists these slots, and fails unless the other nodes confirm the map before the reply.
    pub(super) fn require_share(&mut self, share: Share) {
        self.divide_among(share.count);
        self.restrict(share);
        self.division = Division::Provisional(Contribution::Slots(share));
        self.is_share_fixed = true;
    }

    /// Keeps the slots of its cursor, even if the nodes divide the keys differently by now.
    pub(super) fn keep_share(&mut self) {
        self.division = Division::Settled;
    }

    /// Whether the next step requests the [`Contribution`], instead of [`Self::scan`].
    pub(super) fn needs_contribution(&self) -> bool {
        matches!(self.division, Division::Unknown | Division::Due(..))
    }

    pub(super) fn listing_command(&self) -> ListingCommand<'_> {
        ListingCommand {
            pattern: &self.pattern,
            is_count: self.verb == Verb::Dbsize,
            is_final: self.division != Division::Unknown,
        }
    }

    /// Takes the answer to that request. Returns whether the walk is complete, with its reply.
    ///
    /// In doubt, it lists all keys: duplicates do less harm than an error, which Spring's cache ignores.
    pub(super) fn take_contribution(
        &mut self,
        answer: Result<&[u8], &Failure<'_>>,
        reply: &mut Reply<'_>,
    ) -> bool {
        let contribution = answer.ok().and_then(|body| serde_json::from_slice(body).ok());
        match (std::mem::replace(&mut self.division, Division::Settled), contribution) {
            (Division::Unknown, Some(Contribution::All)) => {
                self.division = Division::Provisional(Contribution::All);
            }
            (Division::Unknown, Some(Contribution::Nothing)) => {
                self.division = Division::Due(Contribution::Nothing, None);
            }
            (Division::Unknown, Some(Contribution::Slots(share))) => {
                self.restrict(share);
                self.division = Division::Provisional(Contribution::Slots(share));
            }
            (Division::Due(read, cursor), Some(now)) if read == now => {
                return self.finish(cursor, reply);
            }
            _ if self.is_share_fixed => {
                reply.error(&answer.map_or_else(error_of, |_| OUTDATED_MAP.to_owned()));
                return true;
            }
            // The index differs if the client has continued its SCAN on another node.
            (Division::Due(Contribution::Slots(read), _), Some(Contribution::Slots(now)))
                if read.count == now.count =>
            {
                return self.finish(None, reply);
            }
            _ if self.verb == Verb::Dbsize => {
                reply.error(&answer.map_or_else(error_of, |_| NOT_COUNTED.to_owned()));
                return true;
            }
            (Division::Due(read, cursor), _)
                if read != Contribution::Nothing && self.share.is_none() =>
            {
                return self.finish(cursor, reply);
            }
            (Division::Due(Contribution::Slots(_), _), _) if self.verb == Verb::Scan => {
                return self.finish(Some(cursor_of(Token::MIN, None)), reply);
            }
            _ => self.restart_with_all_keys(),
        }
        false
    }

    fn restart_with_all_keys(&mut self) {
        self.range = self.namespace.placement_group().range();
        (self.share, self.after) = (None, Vec::new());
        (self.names, self.names_size, self.total) = (Vec::new(), 0, 0);
    }

    pub(crate) fn choose(&mut self, pattern: Option<&[u8]>, count: u32, kind: Option<Kind>) {
        if let Some(pattern) = pattern {
            self.pattern = pattern.to_vec();
        }
        (self.count, self.kind) = (count, kind);
    }

    /// Memory of the names that it has gathered, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.names_size + self.names.capacity() * size_of::<(Token, Vec<u8>)>()
    }

    /// About how many bytes of names the next page adds.
    pub(super) fn expected_bytes(&self) -> usize {
        match self.verb {
            Verb::Keys => 1 << 20,
            Verb::Scan => (self.count as usize * 128).min(1 << 20),
            _ => 0,
        }
    }

    /// The next page to read.
    pub(crate) fn scan(&self) -> Scan<'_> {
        let count_max = match self.verb {
            // One more, because the last may share its bucket with the next.
            Verb::Scan => {
                let found = u32::try_from(self.total).unwrap_or(u32::MAX);
                self.count.saturating_sub(found).saturating_add(1)
            }
            Verb::Randomkey => 1,
            _ => 0,
        };
        // RANDOMKEY does not promise to see every key.
        let quorum = if self.verb == Verb::Randomkey { 0 } else { QUORUM_REQUIRED };
        Scan {
            namespace: self.namespace,
            count_max,
            bytes_max: 0,
            flags: quorum | if self.kind.is_some() { 0 } else { KEYS_ONLY },
            range: self.range,
            after: &self.after,
        }
    }

    fn note(&mut self, token: Token, key: &[u8], value: &[u8]) {
        self.total += 1;
        let found = if value.starts_with(&hash::MAGIC) { Kind::Hash } else { Kind::Text };
        let is_kind = self.kind.is_none_or(|kind| kind == found);
        if self.verb != Verb::Dbsize && is_kind && glob::matches(&self.pattern, key) {
            self.names_size += key.len() + 16;
            self.names.push((token, key.to_vec()));
        }
    }

    /// Takes a page. Returns whether the walk is complete, with its reply.
    pub(super) fn take(&mut self, body: &[u8], reply: &mut Reply<'_>) -> bool {
        let Ok(page) = PageRef::decode(body, self.namespace) else {
            reply.error("ERR a page of keys could not be read");
            return true;
        };
        let share = self.share;
        for record in page.records.iter().filter(|it| share.is_none_or(|own| own.contains(it.key)))
        {
            self.note(record.token, record.key, &record.value.side_by_side());
        }
        if self.names_size > self.names_size_max {
            reply.error("ERR too many keys match: use SCAN");
            return true;
        }
        let has_found = self.verb == Verb::Randomkey && !self.names.is_empty();
        let Some((first, after)) = page.next.filter(|_| !has_found) else {
            return self.finish(None, reply);
        };
        let cursor = cursor_of(first, share);
        if self.verb == Verb::Scan
            && self.total >= self.count as usize
            && cursor > self.first_cursor
        {
            // The next call returns the whole bucket.
            self.names.retain(|(token, _)| cursor_of(*token, share) < cursor);
            return self.finish(Some(cursor), reply);
        }
        (self.range.first, self.after) = (first, after.to_vec());
        false
    }

    fn finish(&mut self, cursor: Option<u64>, reply: &mut Reply<'_>) -> bool {
        // Only a cursor with a share brings the next call back here.
        if let Division::Provisional(read) = self.division
            && (self.share.is_none() || cursor.is_none() || self.is_share_fixed)
        {
            self.division = Division::Due(read, cursor);
            return false;
        }
        match self.verb {
            Verb::Dbsize => reply.count(self.total),
            Verb::Randomkey => {
                if self.names.is_empty() && !std::mem::replace(&mut self.is_again, true) {
                    // Nothing behind the random place: the first key then, if there is one.
                    self.range.first = self.namespace.placement_group().range().first;
                    self.after.clear();
                    return false;
                }
                reply.optional(self.names.first().map(|(_, name)| name.as_slice()));
            }
            _ => {
                if self.verb == Verb::Scan {
                    assert_ne!(cursor, Some(0), "cursor 0 means that the scan is complete");
                    reply.array(2);
                    reply.bulk(cursor.unwrap_or(0).to_string().as_bytes());
                }
                reply.array(self.names.len());
                self.names.iter().for_each(|(_, name)| reply.bulk(name));
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_cursor_keeps_its_share_and_its_bucket() {
        let namespace = NamespaceId(1);
        let all = namespace.placement_group().range();
        for (index, count) in [(0, 2), (2, 3), (0, MEMBERS_MAX), (MEMBERS_MAX - 1, MEMBERS_MAX)] {
            let share = Some(Share { index, count });
            for token in [all.first, Token(all.first.0 + (5 << 40) + 7), all.last] {
                let cursor = cursor_of(token, share);
                assert!((CURSOR_MAX + 1..1 << 53).contains(&cursor), "{cursor}");
                let walk = Walk::of_cluster_cursor(namespace, cursor).unwrap();
                assert_eq!((walk.share, walk.first_cursor), (share, cursor));
                assert_eq!(walk.range.first.0, token.0 >> SHARE_BUCKET_BITS << SHARE_BUCKET_BITS);
            }
        }
        let invalid = cursor_of(all.first, Some(Share { index: 3, count: 3 }));
        assert!(Walk::of_cluster_cursor(namespace, invalid).is_none());
        assert_eq!(Walk::of_cluster_cursor(namespace, CURSOR_MAX).unwrap().share, None);
    }
}
