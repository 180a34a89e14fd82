//! Reads the keys of a running Redis or Valkey server, or of all primaries of a Redis Cluster.
//!
//! ```text
//! for each page of SCAN:   TYPE of each key, then STRLEN or HLEN
//!   for each group of it:  GET or HGETALL, and PTTL; then HPTTL for the hashes
//! ```
//!
//! Each step is one pipeline. These commands work on replicas and on managed services that forbid replication, and
//! do not depend on the RDB version. The result is not a snapshot.
//!
//! Invariant: every key that SCAN returns becomes an [`Entry`]. A value that is known to be too large is not
//! requested, and one group of values is in memory at a time.

mod address;
mod connection;
mod counters;
mod reply_error;
mod server;

use std::collections::{BTreeSet, VecDeque};

pub(crate) use crate::cli::import::migrate::live::address::{SourceUrl, is_url};
pub(crate) use crate::cli::import::migrate::live::counters::{Activity, WriteCounters};
pub(crate) use crate::cli::import::migrate::live::server::Dialer;

use crate::cli::Failure;
use crate::cli::import::migrate::entry::{Entry, FIELD_OVERHEAD, Item, Limits, Notice, Value};
use crate::cli::import::migrate::live::address::Endpoint;
use crate::cli::import::migrate::live::connection::{Connection, Reply, invalid_reply};
use crate::cli::import::migrate::live::reply_error::ReplyErrorKind;
use crate::cli::import::migrate::live::server::{SlotRange, SourceError};
use crate::cli::import::migrate::now_unix_ms;

/// Number of keys that each SCAN requests.
const PAGE_KEYS: &[u8] = b"1000";
/// A group ends at this estimated size.
const GROUP_SIZE: u64 = 8 << 20;
/// Minimum estimate for a hash, whose size is unknown until it is read. It limits a group to 128 hashes.
const HASH_SIZE_ESTIMATE: u64 = GROUP_SIZE / 128;
/// Longest pause between requests while keys are being stored. A server's `timeout` can be as short as one second.
const IDLE_MS_MAX: u64 = 500;

/// Reads the keys of a running source.
pub(super) struct LiveSource<'a> {
    dialer: &'a Dialer,
    wanted: &'a [u64],
    limits: Limits,
    /// For a Redis Cluster, the slots when the copy began.
    slots: Option<Vec<SlotRange>>,
    /// The databases that remain, each with its server.
    remaining: VecDeque<(Endpoint, u64)>,
    scan: Option<(Endpoint, Scan)>,
    ready: VecDeque<Item>,
    /// Number of keys when the copy began, as far as the servers reported it.
    pub(super) key_count: u64,
    /// The counters before the first key was read.
    pub(super) counters: WriteCounters,
    /// By how much an expiry time so far can be too early, which is the longest time that a read has taken.
    pub(super) ttl_error_ms: u64,
}

impl<'a> LiveSource<'a> {
    /// Connects to every server. `wanted` lists databases in ascending order; if it is empty, all are read.
    pub(super) fn open(
        dialer: &'a Dialer,
        wanted: &'a [u64],
        limits: Limits,
    ) -> Result<LiveSource<'a>, Failure> {
        let (seed, mut notices) = (dialer.endpoint(), Vec::new());
        let slots = server::examine(dialer, &mut notices).map_err(|it| it.into_failure(seed))?;
        let servers: BTreeSet<&Endpoint> = match &slots {
            Some(ranges) => ranges.iter().map(|range| &range.primary).collect(),
            None => BTreeSet::from([seed]),
        };
        let (mut remaining, mut key_count) = (VecDeque::new(), 0u64);
        let mut counters = WriteCounters::default();
        for endpoint in servers {
            let databases = dialer
                .connect(endpoint)
                .and_then(|mut connection| {
                    counters.push(&server::info(&mut connection, &[b"INFO"])?);
                    server::databases(&mut connection, wanted, &mut notices)
                })
                .map_err(|error| error.into_failure(endpoint))?;
            for (database, count) in databases {
                remaining.push_back((endpoint.clone(), database));
                key_count = key_count.saturating_add(count);
            }
        }
        let ready = notices.into_iter().map(Item::Notice).collect();
        Ok(LiveSource {
            dialer,
            wanted,
            limits,
            slots,
            remaining,
            scan: None,
            ready,
            key_count,
            counters,
            ttl_error_ms: 0,
        })
    }

    /// Starts to read the same source again.
    pub(super) fn reopen(&self) -> Result<LiveSource<'a>, Failure> {
        LiveSource::open(self.dialer, self.wanted, self.limits)
    }

    pub(super) fn reads_all_databases(&self) -> bool {
        self.wanted.is_empty()
    }

    /// The next key or notice, or `None` at the end. Keys and notices may be repeated.
    pub(super) fn next(&mut self) -> Result<Option<Item>, Failure> {
        if let Some((endpoint, scan)) = &mut self.scan
            && !self.ready.is_empty()
        {
            scan.keep_alive().map_err(|error| error.into_failure(endpoint))?;
        }
        while self.ready.is_empty() {
            if let Some((endpoint, scan)) = &mut self.scan {
                let began_unix_ms = now_unix_ms();
                if !scan.advance(&mut self.ready).map_err(|error| error.into_failure(endpoint))? {
                    self.scan = None;
                }
                self.ttl_error_ms = self.ttl_error_ms.max(now_unix_ms().abs_diff(began_unix_ms));
            } else if let Some((endpoint, database)) = self.remaining.pop_front() {
                let scan = Scan::open(self.dialer, &endpoint, database, self.limits)
                    .map_err(|error| error.into_failure(&endpoint))?;
                self.scan = Some((endpoint, scan));
            } else if let Some(before) = self.slots.take() {
                let after = server::examine(self.dialer, &mut Vec::new())
                    .map_err(|error| error.into_failure(self.dialer.endpoint()))?;
                self.ready
                    .extend((after != Some(before)).then_some(Item::Notice(Notice::MovedSlots)));
            } else {
                break;
            }
        }
        Ok(self.ready.pop_front())
    }
}

/// A string or hash whose value has not been read yet.
struct Pending {
    key: Vec<u8>,
    is_hash: bool,
    size_estimate: u64,
}

/// The reading of one database of one server.
struct Scan {
    connection: Connection,
    database: u64,
    limits: Limits,
    /// `None` after the last page.
    cursor: Option<Vec<u8>>,
    pending: VecDeque<Pending>,
    /// False once the server has refused HPTTL.
    checks_field_ttls: bool,
    /// When the server last replied.
    replied_unix_ms: i64,
}

impl Scan {
    fn open(
        dialer: &Dialer,
        endpoint: &Endpoint,
        database: u64,
        limits: Limits,
    ) -> Result<Scan, SourceError> {
        let mut connection = dialer.connect(endpoint)?;
        server::select(&mut connection, database)?;
        let (cursor, pending) = (Some(b"0".to_vec()), VecDeque::new());
        Ok(Scan {
            connection,
            database,
            limits,
            cursor,
            pending,
            checks_field_ttls: true,
            replied_unix_ms: now_unix_ms(),
        })
    }

    /// Reads a group of values or a page of keys. Returns `false` at the end.
    fn advance(&mut self, ready: &mut VecDeque<Item>) -> Result<bool, SourceError> {
        if !self.pending.is_empty() {
            self.read_group(ready)?;
        } else if let Some(cursor) = self.cursor.take() {
            let keys = self.read_page(&cursor)?;
            self.classify(keys, ready)?;
        } else {
            return Ok(false);
        }
        self.replied_unix_ms = now_unix_ms();
        Ok(true)
    }

    /// Keeps the server from closing the connection as idle during a slow copy. Reconnecting would be unsafe: if the
    /// server has restarted, the cursor skips keys.
    fn keep_alive(&mut self) -> Result<(), SourceError> {
        if now_unix_ms().abs_diff(self.replied_unix_ms) >= IDLE_MS_MAX {
            // Unlike PING, SCAN needs no further permission.
            self.connection.call(&[b"SCAN", b"0", b"COUNT", b"1"])?;
            self.replied_unix_ms = now_unix_ms();
        }
        Ok(())
    }

    fn entry(&self, key: Vec<u8>, value: Value) -> Entry {
        Entry { database: self.database, key, value, expiry_unix_ms: None }
    }

    fn read_page(&mut self, cursor: &[u8]) -> Result<Vec<Vec<u8>>, SourceError> {
        self.connection.queue(&[b"SCAN", cursor, b"COUNT", PAGE_KEYS]);
        let parts = match self.connection.reply(self.limits.key_size_max)? {
            Reply::Array(parts) => parts,
            reply => return Err(SourceError::of_reply("SCAN", reply)),
        };
        let Ok([Reply::Text(cursor), Reply::Array(keys)]) = <[Reply; 2]>::try_from(parts) else {
            return Err(invalid_reply().into());
        };
        self.cursor = (cursor != b"0").then_some(cursor);
        let text = |reply| match reply {
            Reply::Text(key) => Ok(key),
            reply => Err(SourceError::of_reply("SCAN", reply)),
        };
        keys.into_iter().map(text).collect()
    }

    /// Adds the strings and hashes that may fit to `pending`, and the other keys to `ready`.
    fn classify(
        &mut self,
        keys: Vec<Vec<u8>>,
        ready: &mut VecDeque<Item>,
    ) -> Result<(), SourceError> {
        // The server does not know a key that was cut off.
        let (keys, too_long): (Vec<_>, Vec<_>) =
            keys.into_iter().partition(|key| key.len() <= self.limits.key_size_max);
        ready.extend(too_long.into_iter().map(|key| Item::Key(self.entry(key, Value::TooLarge))));
        keys.iter().for_each(|key| self.connection.queue(&[b"TYPE", key]));
        let mut supported = Vec::new();
        for key in keys {
            let value = match self.connection.reply(64)? {
                Reply::Text(name) if name == b"string" || name == b"hash" => {
                    supported.push(Pending { key, is_hash: name == b"hash", size_estimate: 0 });
                    continue;
                }
                Reply::Text(name) if name == b"none" => Value::Gone,
                Reply::Text(name) => Value::Other(String::from_utf8_lossy(&name).into_owned()),
                reply => unreadable("TYPE", reply)?,
            };
            ready.push_back(Item::Key(self.entry(key, value)));
        }
        for Pending { key, is_hash, .. } in &supported {
            self.connection.queue(&[if *is_hash { b"HLEN" } else { b"STRLEN" }, key]);
        }
        for pending in supported {
            // Without the permission for these commands, a large value is discarded while it is read.
            let length = match self.connection.reply(0)? {
                Reply::Integer(length) => Some(length.unsigned_abs()),
                _ => None,
            };
            let unit = if pending.is_hash { FIELD_OVERHEAD as u64 } else { 1 };
            let size_min = length.unwrap_or(0).saturating_mul(unit);
            if size_min > self.limits.value_size_max as u64 {
                ready.push_back(Item::Key(self.entry(pending.key, Value::TooLarge)));
                continue;
            }
            let is_exact = length.is_some() && !pending.is_hash;
            let size_estimate = if is_exact { size_min } else { size_min.max(HASH_SIZE_ESTIMATE) };
            self.pending.push_back(Pending { size_estimate, ..pending });
        }
        Ok(())
    }

    fn read_group(&mut self, ready: &mut VecDeque<Item>) -> Result<(), SourceError> {
        let (mut group, mut size) = (Vec::new(), 0);
        while size < GROUP_SIZE
            && let Some(pending) = self.pending.pop_front()
        {
            size += pending.size_estimate;
            let command: &[u8] = if pending.is_hash { b"HGETALL" } else { b"GET" };
            self.connection.queue(&[command, &pending.key]);
            self.connection.queue(&[b"PTTL", &pending.key]);
            group.push(pending);
        }
        // TTLs count from before the request, so that no key outlasts its original.
        let now = now_unix_ms();
        let mut entries = Vec::new();
        for Pending { key, is_hash, .. } in group {
            let value = match is_hash {
                true => {
                    self.connection.hash(self.limits)?.or_else(|it| unreadable("HGETALL", it))?
                }
                false => match self.connection.reply(self.limits.value_size_max)? {
                    Reply::Text(bytes) => Value::string(bytes, self.limits),
                    Reply::Null => Value::Gone,
                    reply => unreadable("GET", reply)?,
                },
            };
            let mut entry = self.entry(key, value);
            match self.connection.reply(0)? {
                Reply::Integer(-1) => {}
                Reply::Integer(ttl_ms @ 0..) => {
                    entry.expiry_unix_ms = Some(now.saturating_add(ttl_ms))
                }
                Reply::Integer(_) => entry.value = Value::Gone,
                reply => entry.value = unreadable("PTTL", reply)?,
            }
            entries.push(entry);
        }
        if self.checks_field_ttls {
            self.read_field_ttls(&mut entries, ready)?;
        }
        ready.extend(entries.into_iter().map(Item::Key));
        Ok(())
    }

    fn read_field_ttls(
        &mut self,
        entries: &mut [Entry],
        ready: &mut VecDeque<Item>,
    ) -> Result<(), SourceError> {
        let mut hashes = Vec::new();
        for Entry { key, value, .. } in entries {
            if let Value::Hash(fields) = value
                && !fields.is_empty()
            {
                let count = fields.len().to_string();
                let mut words: Vec<&[u8]> = vec![b"HPTTL", key, b"FIELDS", count.as_bytes()];
                words.extend(fields.iter().map(|field| field.name.as_slice()));
                self.connection.queue(&words);
                hashes.push(fields);
            }
        }
        let now = now_unix_ms();
        for fields in hashes {
            match self.connection.reply(0)? {
                Reply::Array(ttls) => {
                    for (field, ttl) in fields.iter_mut().zip(ttls) {
                        // -1 is a field without a TTL, and -2 a field that no longer exists.
                        if let Reply::Integer(ttl_ms @ (-2 | 0..)) = ttl {
                            field.expiry_unix_ms = Some(now.saturating_add(ttl_ms));
                        }
                    }
                }
                // Servers before Redis 7.4 and Valkey 9 have no TTLs on fields.
                Reply::Error(error) if error.kind() == ReplyErrorKind::UnknownCommand => {
                    self.checks_field_ttls = false;
                }
                Reply::Error(error) => {
                    self.checks_field_ttls = false;
                    ready.push_back(Item::Notice(Notice::HiddenFieldTtls(error.code().to_owned())));
                }
                _ => return Err(invalid_reply().into()),
            }
        }
        Ok(())
    }
}

/// The value for an error that concerns one key. Any other error ends the copy.
fn unreadable(command: &'static str, reply: Reply) -> Result<Value, SourceError> {
    match reply {
        Reply::Error(error) if error.kind() == ReplyErrorKind::UnreadableKey => {
            Ok(Value::Unreadable(error.code().to_owned()))
        }
        reply => Err(SourceError::of_reply(command, reply)),
    }
}
