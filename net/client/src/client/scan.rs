//! Scans a namespace page by page.
//!
//! Invariant: all pages of a scan come from one namespace, and each begins after the one before.

use std::pin::pin;
use std::time::Duration;

use annulus_model::{NamespaceId, Record, Token, TokenRange};
use annulus_wire::codec::Malformed;
use annulus_wire::request::Outgoing;
use annulus_wire::response::{PageRef, ReadPageRef};
use annulus_wire::scan::{self, Scan};
use annulus_wire::status::Status;

use super::health::Kind;
use super::identity::Follower;
use super::link::Answer;
use super::race::RequestSpec;
use super::target::protocol_error;
use super::types::{Error, Read, Result};
use super::{Effect, Namespace};
use crate::hedging::Subject;

/// Options of a scan. By default, a scan returns all live records of the namespace with their values.
#[derive(Clone, Copy, Debug)]
pub struct ScanOptions {
    /// Range of tokens to scan.
    pub range: TokenRange,
    /// Maximum records of a page; 0 for the server's limit.
    pub count_max: u32,
    /// Protocol flags, which methods such as [`ScanOptions::keys_only`] set.
    pub flags: u16,
    /// Timeout of each page; `None` for that of the client.
    pub timeout: Option<Duration>,
}

impl Default for ScanOptions {
    fn default() -> ScanOptions {
        ScanOptions { range: TokenRange::FULL, count_max: 0, flags: 0, timeout: None }
    }
}

impl ScanOptions {
    /// Returns keys and versions, with empty values.
    #[must_use]
    pub fn keys_only(self) -> ScanOptions {
        ScanOptions { flags: self.flags | scan::KEYS_ONLY, ..self }
    }

    /// Also returns tombstones and expired records that compaction has not removed yet. Scans that
    /// return reads ([`Scanner::next_reads`]) ignore this option.
    #[must_use]
    pub fn with_tombstones(self) -> ScanOptions {
        ScanOptions { flags: self.flags | scan::TOMBSTONES, ..self }
    }

    /// Reads each key from one replica instead of the namespace's read quorum. Such a scan works
    /// without a quorum, but can miss acknowledged writes.
    #[must_use]
    pub fn single_replica(self) -> ScanOptions {
        ScanOptions { flags: self.flags | scan::SINGLE_REPLICA, ..self }
    }

    /// Scans only the keys whose tokens are in `range`. Disjoint ranges can be scanned in parallel.
    #[must_use]
    pub fn with_range(self, range: TokenRange) -> ScanOptions {
        ScanOptions { range, ..self }
    }

    /// Requests at most `count_max` records per page; 0 selects the server's limit. This does not
    /// limit the number of records of the whole scan.
    #[must_use]
    pub fn with_page_size(self, count_max: u32) -> ScanOptions {
        ScanOptions { count_max, ..self }
    }

    /// Sets the timeout of each page.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> ScanOptions {
        ScanOptions { timeout: Some(timeout), ..self }
    }
}

/// Where a page begins.
#[derive(Clone, PartialEq, Eq)]
struct Cursor {
    first: Token,
    /// If not empty, the page begins after this key, whose token is `first`.
    after: Vec<u8>,
}

struct Page<T> {
    items: Vec<T>,
    /// `None` on the last page.
    next: Option<Cursor>,
}

/// A scan in progress. It holds no resources on the server.
#[derive(Clone)]
pub struct Scanner {
    namespace: Namespace,
    /// The ID under which the first page was read.
    begun_in: Option<NamespaceId>,
    options: ScanOptions,
    next: Option<Cursor>,
    /// Whether a node of an earlier release has refused a flag about replicas.
    has_met_older_node: bool,
}

impl Scanner {
    pub(super) fn new(namespace: Namespace, options: ScanOptions) -> Scanner {
        let next = Some(Cursor { first: options.range.first, after: Vec::new() });
        Scanner { namespace, begun_in: None, options, next, has_met_older_node: false }
    }

    /// Whether a node of an earlier release may have served a page so far. Such a node reads only
    /// its own replica, so in a cluster the scan may have missed acknowledged writes.
    #[must_use]
    pub fn has_met_older_node(&self) -> bool {
        self.has_met_older_node
    }

    /// The next page, never empty; `None` at the end.
    ///
    /// # Errors
    /// [`Error`]; call it again to retry the same page.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Record>>> {
        self.next_with(self.options.flags & !scan::READS, |namespace, body| {
            let page = PageRef::decode(body, namespace)?;
            let items = page.records.iter().map(|record| record.to_owned()).collect();
            let next = page.next.map(|(first, key)| Cursor { first, after: key.to_vec() });
            Ok(Page { items, next })
        })
        .await
    }

    /// The next page, as [`Scanner::next_page`], but each key once, with what a read of it returns: all its concurrent
    /// values, and the context for the next write.
    ///
    /// # Errors
    /// As [`Scanner::next_page`]; `Refused` by servers that do not support it.
    pub async fn next_reads(&mut self) -> Result<Option<Vec<(Vec<u8>, Read)>>> {
        self.next_with(self.options.flags & !scan::TOMBSTONES | scan::READS, |_, body| {
            let page = ReadPageRef::decode(body)?;
            let reads = page.reads.iter().map(|(key, read)| (key.to_vec(), Read::of(read)));
            let next = page.next.map(|(first, key)| Cursor { first, after: key.to_vec() });
            Ok(Page { items: reads.collect(), next })
        })
        .await
    }

    async fn next_with<T>(
        &mut self,
        flags: u16,
        decode: impl Fn(NamespaceId, &[u8]) -> std::result::Result<Page<T>, Malformed>,
    ) -> Result<Option<Vec<T>>> {
        while let Some(Cursor { first, after }) = &self.next {
            let flags = match self.has_met_older_node {
                true => flags & !(scan::SINGLE_REPLICA | scan::QUORUM_REQUIRED),
                false if flags & scan::SINGLE_REPLICA == 0 => flags | scan::QUORUM_REQUIRED,
                false => flags,
            };
            let scan = Scan {
                namespace: self.begun_in.unwrap_or_else(|| self.namespace.id()),
                count_max: self.options.count_max,
                bytes_max: 0,
                flags,
                range: TokenRange { first: *first, last: self.options.range.last },
                after,
            };
            let (id, answer) = match self
                .namespace
                .request_page(scan, self.begun_in, self.options.timeout)
                .await
            {
                Err(Error::Refused { status: Status::UNSUPPORTED, .. })
                    if !self.has_met_older_node =>
                {
                    self.has_met_older_node = true;
                    continue;
                }
                answer => answer?,
            };
            self.begun_in = Some(id);
            let Page { items, next } = decode(id, &answer.body).map_err(protocol_error)?;
            let stuck = next == self.next && items.is_empty();
            if stuck || next.as_ref().is_some_and(|next| next.first < *first) {
                return Err(Error::Protocol {
                    what: "the scan position moved backwards".to_owned(),
                });
            }
            self.next = next.filter(|next| next.first <= self.options.range.last);
            if !items.is_empty() {
                return Ok(Some(items));
            }
        }
        Ok(None)
    }
}

impl Namespace {
    /// Returns the page, and the ID of the namespace that it is from.
    /// `begun_in` is the ID of the earlier pages.
    pub(super) async fn request_page(
        &self,
        mut scan: Scan<'_>,
        begun_in: Option<NamespaceId>,
        timeout: Option<Duration>,
    ) -> Result<(NamespaceId, Answer)> {
        let client = self.client.local()?;
        let deadline = client.deadline(timeout);
        let requesting = pin!(async {
            self.connect_after_fork(&client, deadline).await?;
            let mut follower = Follower::new(&self.identity, &client, deadline);
            loop {
                let group =
                    scan.selection().map(|it| it.tokens(scan.namespace, self.identity.hash_seed));
                let (token, request) =
                    (Some(group.unwrap_or(scan.range).first), &Outgoing::Scan(scan));
                let spec = RequestSpec {
                    token,
                    request,
                    subject: Subject::Keys(self.mode()),
                    kind: Kind::Long,
                    deadline,
                };
                match client.settle(&spec).await {
                    Err(error) if follower.should_resend(scan.namespace, &error).await => {}
                    answer => return Ok((scan.namespace, answer.map_err(|it| self.explain(it))?)),
                }
                scan.namespace = self.id();
                if begun_in.is_some_and(|id| id != scan.namespace) {
                    let name = self.name();
                    let message = format!(
                        "namespace `{name}` was dropped and created again during the scan; start a \
                         new scan"
                    );
                    return Err(Error::Refused {
                        status: Status::NO_NAMESPACE,
                        detail: 0,
                        message,
                    });
                }
            }
        });
        client.in_this_process(Effect::None, requesting).await?
    }
}
