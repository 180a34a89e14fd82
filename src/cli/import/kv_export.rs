//! Reads the output of `etcdctl get -w json` and `consul kv export`, and the responses of their HTTP APIs.
//!
//! Invariant: keys and values keep their bytes. An export that is certainly incomplete ends with an error. Leases and
//! flags, which are not imported, cause a warning before their first key is returned.

#[cfg(test)]
mod tests;

use std::io::{self, BufRead};
use std::mem::discriminant;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use crate::cli::import::error::Store;
use crate::cli::import::quote_key;
use crate::cli::import::splitter::{Piece, Splitter};
use crate::cli::lines::{Line, LineError};

/// The flags with which Consul's clients mark locks and semaphores.
const CONSUL_LOCK_FLAGS: [u64; 2] = [0x2ddc_cbc0_58a5_0c18, 0xe0f6_9a2b_aa41_4de0];

/// How the imported keys may differ from their source. A `String` is the first affected key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Difference {
    #[error(
        "keys with a lease, such as {0}, are stored without the lease's TTL, which the export does not \
         contain, so a lock stays taken; to leave them out, import the output of \
         `jq -c '.kvs[] | select(.lease | not)' FILE`"
    )]
    Lease(String),
    #[error(
        "the keys of locks and semaphores, such as {0}, are stored without their sessions, so they \
         stay taken; delete them, or remove them from the file"
    )]
    Session(String),
    #[error(
        "keys with flags, such as {0}, are stored without them; if your application reads the \
         flags, move them into the values"
    )]
    Flags(String),
    #[error(
        "keys such as {0} contain U+FFFD, which Consul exports in place of bytes that are not \
         UTF-8; check the names of these keys"
    )]
    ReplacedBytes(String),
    #[error(
        "keys such as {0} are stored without their Consul namespace and partition; import each of \
         those into its own namespace"
    )]
    Tenant(String),
    #[error(
        "no key of an etcd response has a value, so empty values are stored; if you exported with \
         --keys-only, export again without it"
    )]
    NoValues,
    #[error(
        "keys may be missing, because the entries do not add up to etcd's `count`; unless you \
         filtered the export, export again without --limit, or read all pages with the same --rev"
    )]
    Count,
}

/// Reads the entries of one export.
pub(super) struct KvExport {
    store: Store,
    splitter: Splitter,
    /// Number of entries so far, including invalid ones.
    number: u64,
    page: Page,
    /// Set if the last etcd response had `more`: how many keys it left out.
    remaining: Option<u64>,
    /// The first difference of each kind, and how many of them were returned.
    differences: Vec<Difference>,
    reported: usize,
}

/// The entries since the last etcd response ended.
#[derive(Default)]
struct Page {
    entries: u64,
    without_value: u64,
}

impl KvExport {
    pub(super) fn new(store: Store) -> KvExport {
        KvExport {
            store,
            splitter: Splitter::default(),
            number: 0,
            page: Page::default(),
            remaining: None,
            differences: Vec::new(),
            reported: 0,
        }
    }

    /// The next entry with its number; `None` at the end.
    pub(super) fn next(
        &mut self,
        input: &mut impl BufRead,
        size_max: usize,
    ) -> io::Result<Option<(u64, Result<Line, LineError>)>> {
        let entry = loop {
            match self.splitter.next(input, size_max)? {
                Some(Piece::Outer(text)) if let Some(response) = self.parse_response(&text) => {
                    if let Err(error) = self.end_response(&response) {
                        return Ok(Some((self.number + 1, Err(error))));
                    }
                }
                Some(Piece::Outer(text) | Piece::Listed(text)) => match self.store {
                    Store::Etcd => break self.parse_etcd(&text),
                    Store::Consul => break self.parse_consul(&text),
                },
                Some(Piece::Invalid(error)) => break Err(error),
                None => {
                    self.end_page();
                    let missing = (self.number + 1, Err(LineError::LimitedExport));
                    return Ok(self.remaining.take().map(|_| missing));
                }
            }
        };
        self.number += 1;
        self.page.entries += 1;
        Ok(Some((self.number, entry)))
    }

    /// A difference that has not been returned yet.
    pub(super) fn next_difference(&mut self) -> Option<Difference> {
        self.differences.get(self.reported).cloned().inspect(|_| self.reported += 1)
    }

    fn record(&mut self, difference: Difference) {
        if self.differences.iter().all(|known| discriminant(known) != discriminant(&difference)) {
            self.differences.push(difference);
        }
    }

    fn parse_response(&self, text: &[u8]) -> Option<EtcdResponse> {
        let response: EtcdResponse = (self.store == Store::Etcd).then(|| parse(text))?.ok()?;
        (response.header.is_some() || response.kvs.is_some()).then_some(response)
    }

    fn end_response(&mut self, response: &EtcdResponse) -> Result<(), LineError> {
        let (entries, count) = (self.end_page(), number_of(&response.count).unwrap_or(0));
        // A page begins after the last key of the previous page, or repeats that key.
        let is_next_page = |remaining| matches!(count.checked_sub(remaining), Some(0 | 1));
        if !self.remaining.is_none_or(is_next_page) {
            self.record(Difference::Count);
        }
        self.remaining = response.more.then_some(count.saturating_sub(entries));
        if !response.more && entries < count {
            if response.kvs.is_none() {
                return Err(LineError::CountOnlyExport);
            }
            self.record(Difference::Count);
        }
        Ok(())
    }

    /// Returns the number of the page's entries.
    fn end_page(&mut self) -> u64 {
        let page = std::mem::take(&mut self.page);
        // etcd omits an empty value too, so this is no proof of --keys-only.
        if page.entries > 0 && page.without_value == page.entries {
            self.record(Difference::NoValues);
        }
        page.entries
    }

    fn parse_etcd(&mut self, text: &[u8]) -> Result<Line, LineError> {
        let entry: EtcdEntry = parse(text)?;
        let key = decode("key", &entry.key)?;
        self.page.without_value += u64::from(entry.value.is_none());
        let value = decode("value", &entry.value.unwrap_or_default())?;
        if number_of(&entry.lease) != Some(0) {
            self.record(Difference::Lease(quote_key(&key)));
        }
        Ok(Line::pair(key, value))
    }

    /// A folder is an ordinary key that ends with `/`, as in Consul itself.
    fn parse_consul(&mut self, text: &[u8]) -> Result<Line, LineError> {
        let entry: ConsulEntry = parse(text)?;
        let value = decode("value", &entry.value.unwrap_or_default())?;
        let (key, flags) = (|| quote_key(entry.key.as_bytes()), number_of(&entry.flags));
        // jq and JavaScript round the flags to 53 bits.
        let is_lock = |flags| CONSUL_LOCK_FLAGS.iter().any(|lock| lock.abs_diff(flags) < 4096);
        if flags.is_some_and(is_lock) || entry.session.is_some_and(|id| !id.is_empty()) {
            self.record(Difference::Session(key()));
        }
        if !flags.is_some_and(|flags| flags == 0 || is_lock(flags)) {
            self.record(Difference::Flags(key()));
        }
        if entry.key.contains(char::REPLACEMENT_CHARACTER) {
            self.record(Difference::ReplacedBytes(key()));
        }
        let mut tenants = entry.namespace.iter().chain(&entry.partition);
        if tenants.any(|name| !matches!(name.as_str(), "" | "default")) {
            self.record(Difference::Tenant(key()));
        }
        Ok(Line::pair(entry.key.into_bytes(), value))
    }
}

/// etcd's `RangeResponse`. etcd omits every field that is zero or empty.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct EtcdResponse {
    header: Option<IgnoredAny>,
    /// The splitter has removed the elements.
    kvs: Option<[IgnoredAny; 0]>,
    more: bool,
    /// Number of keys in the range, whatever the limit.
    count: Value,
}

/// etcd's `KeyValue`. Unknown fields are refused, or a misnamed value would be stored as an empty one.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EtcdEntry {
    key: String,
    value: Option<String>,
    #[serde(default)]
    lease: Value,
    #[serde(rename = "create_revision")]
    _create_revision: Option<IgnoredAny>,
    #[serde(rename = "mod_revision")]
    _mod_revision: Option<IgnoredAny>,
    #[serde(rename = "version")]
    _version: Option<IgnoredAny>,
}

/// An entry of `consul kv export`. The names with capitals are those of the HTTP API.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConsulEntry {
    #[serde(alias = "Key")]
    key: String,
    #[serde(alias = "Value")]
    value: Option<String>,
    #[serde(alias = "Flags", default)]
    flags: Value,
    #[serde(alias = "Namespace")]
    namespace: Option<String>,
    #[serde(alias = "Partition")]
    partition: Option<String>,
    #[serde(rename = "Session")]
    session: Option<String>,
    #[serde(rename = "LockIndex")]
    _lock_index: Option<IgnoredAny>,
    #[serde(rename = "CreateIndex")]
    _create_index: Option<IgnoredAny>,
    #[serde(rename = "ModifyIndex")]
    _modify_index: Option<IgnoredAny>,
}

fn parse<T: DeserializeOwned>(text: &[u8]) -> Result<T, LineError> {
    let text = std::str::from_utf8(text).map_err(|_| LineError::NotUtf8)?;
    serde_json::from_str(text).map_err(|error| {
        // A response with a syntax error is parsed as an entry, whose unknown fields would hide the cause.
        let cause = serde_json::from_str::<IgnoredAny>(text).err().unwrap_or(error);
        LineError::of_json(&cause, None)
    })
}

fn decode(field: &'static str, text: &str) -> Result<Vec<u8>, LineError> {
    STANDARD.decode(text).map_err(|_| LineError::ExportBase64(field))
}

/// An omitted number is 0. etcd's HTTP API writes numbers as strings, and some tools write `0.0`.
fn number_of(value: &Value) -> Option<u64> {
    match value {
        Value::Null => Some(0),
        Value::String(text) => text.parse().ok(),
        other => other.as_u64().or_else(|| other.as_f64()?.to_string().parse().ok()),
    }
}
