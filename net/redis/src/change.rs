//! What a command does to the value of its key: old value and arguments in, new value and reply out.
//!
//! Invariant: pure, so a command can be carried out again on a newer value, and several in a row on one. A command that
//! fails has changed nothing.

mod bits;
pub(crate) mod dump;
mod hashes;
mod strings;
mod times;

use std::borrow::Cow;

pub use super::data::Data;
use super::hash::{Hash, MAGIC};
use super::reply::Reply;
use super::request::Arguments;
use super::table::Verb;
pub use strings::SetOptions;

/// The error for a value of the other kind.
pub const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";
const SYNTAX: &str = "ERR syntax error";
const NO_INTEGER: &str = "ERR value is not an integer or out of range";
const NO_FLOAT: &str = "ERR value is not a valid float";
const TOO_LONG: &str = "ERR string exceeds maximum allowed size (value-size-max)";

/// Why a command was refused: the text of its reply.
type Refusal = Cow<'static, str>;
type Done = Result<(), Refusal>;

fn refuse<T>(text: &'static str) -> Result<T, Refusal> {
    Err(Cow::Borrowed(text))
}

/// A key's value and its time of expiry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The value.
    pub data: Data,
    /// When it expires, in milliseconds since 2024-01-01; 0: never.
    pub expiry_ms: u64,
    /// Whether the new time is the database's own, if it has one.
    pub has_default_expiry: bool,
    /// Whether it has to be stored.
    pub is_changed: bool,
}

impl Entry {
    /// A value as it is stored.
    #[must_use]
    pub fn stored(bytes: Vec<u8>, expiry_ms: u64) -> Entry {
        let data = match bytes.starts_with(&MAGIC).then(|| Hash::decode(&bytes)).flatten() {
            Some(hash) => Data::Hash(hash),
            None => Data::Text(bytes),
        };
        Entry { data, expiry_ms, ..Entry::default() }
    }

    /// The value to store; `None` to delete the key.
    #[must_use]
    pub fn into_stored(self) -> Option<Vec<u8>> {
        match self.data {
            Data::Absent => None,
            Data::Text(bytes) => Some(bytes),
            Data::Hash(hash) => (!hash.is_empty()).then(|| hash.encode()),
        }
    }

    /// The string; none if the key is absent.
    fn text(&self) -> Result<Option<&[u8]>, Refusal> {
        match &self.data {
            Data::Absent => Ok(None),
            Data::Text(bytes) => Ok(Some(bytes)),
            Data::Hash(_) => refuse(WRONG_TYPE),
        }
    }

    /// The hash; none if the key is absent.
    fn hash(&self) -> Result<Option<&Hash>, Refusal> {
        match &self.data {
            Data::Absent => Ok(None),
            Data::Hash(hash) => Ok(Some(hash)),
            Data::Text(_) => refuse(WRONG_TYPE),
        }
    }

    /// Stores a value in place of the old one, which keeps its time of expiry.
    fn put(&mut self, data: Data) {
        (self.data, self.is_changed) = (data, true);
    }

    /// Stores a new value, for which the database's own time holds.
    fn renew(&mut self, data: Data) {
        self.put(data);
        (self.expiry_ms, self.has_default_expiry) = (0, true);
    }

    fn delete(&mut self) {
        *self = Entry { is_changed: true, ..Entry::default() };
    }

    fn expire(&mut self, moment: u64) {
        (self.expiry_ms, self.has_default_expiry, self.is_changed) = (moment, false, true);
    }
}

/// What a command needs besides the value.
#[derive(Debug)]
pub struct Call<'a, 'r> {
    /// The arguments, the name first.
    pub arguments: Arguments<'a>,
    /// The time, in milliseconds since 2024-01-01.
    pub now_ms: u64,
    /// A random number.
    pub chance: u64,
    /// Longest value.
    pub size_max: usize,
    /// Gets the reply.
    pub reply: &'a mut Reply<'r>,
}

/// Carries a command out on the value of its key. The reply is an error if it is refused.
pub fn apply(verb: Verb, entry: &mut Entry, mut call: Call<'_, '_>) {
    let begin = call.reply.out.len();
    if let Err(refusal) = execute(verb, entry, &mut call) {
        call.reply.out.truncate(begin);
        call.reply.error(&refusal);
    }
    // The next command on this entry must not see a value that was stored with a time in the past.
    if entry.is_changed && (1..=call.now_ms).contains(&entry.expiry_ms) {
        entry.delete();
    }
}

fn execute(verb: Verb, entry: &mut Entry, call: &mut Call<'_, '_>) -> Done {
    match verb {
        Verb::Bitcount | Verb::Bitpos | Verb::Getbit | Verb::Setbit => {
            bits::execute(verb, entry, call)
        }
        Verb::Hdel
        | Verb::Hexists
        | Verb::Hget
        | Verb::Hgetall
        | Verb::Hincrby
        | Verb::Hincrbyfloat
        | Verb::Hkeys
        | Verb::Hlen
        | Verb::Hmget
        | Verb::Hmset
        | Verb::Hrandfield
        | Verb::Hscan
        | Verb::Hset
        | Verb::Hsetnx
        | Verb::Hstrlen
        | Verb::Hvals => hashes::execute(verb, entry, call),
        Verb::Expire
        | Verb::Expireat
        | Verb::Expiretime
        | Verb::Persist
        | Verb::Pexpire
        | Verb::Pexpireat
        | Verb::Pexpiretime
        | Verb::Pttl
        | Verb::Ttl => times::execute(verb, entry, call),
        Verb::Del | Verb::Unlink => {
            let is_there = entry.data != Data::Absent;
            if is_there {
                entry.delete();
            }
            call.reply.integer(i64::from(is_there));
            Ok(())
        }
        Verb::Exists | Verb::Touch => {
            // The key counts as often as it is named.
            let names = call.arguments.len().saturating_sub(1);
            call.reply.count(if entry.data == Data::Absent { 0 } else { names });
            Ok(())
        }
        Verb::Rename | Verb::Renamenx if call.arguments.get(1) == call.arguments.get(2) => {
            match verb {
                _ if entry.data == Data::Absent => return refuse("ERR no such key"),
                Verb::Rename => call.reply.simple("OK"),
                _ => call.reply.integer(0),
            }
            Ok(())
        }
        Verb::Type => {
            call.reply.simple(match entry.data {
                Data::Absent => "none",
                Data::Text(_) => "string",
                Data::Hash(_) => "hash",
            });
            Ok(())
        }
        Verb::Mget => {
            call.reply.optional(entry.text().unwrap_or(None));
            Ok(())
        }
        Verb::Object | Verb::Memory => describe(verb, entry, call),
        _ => strings::execute(verb, entry, call),
    }
}

/// OBJECT and MEMORY: how Redis would store the value.
fn describe(verb: Verb, entry: &Entry, call: &mut Call<'_, '_>) -> Done {
    const SHORT: usize = 44;
    let sub = call.arguments.get(1).to_ascii_lowercase();
    let reply = &mut *call.reply;
    let size = match &entry.data {
        Data::Absent => {
            reply.null();
            return Ok(());
        }
        Data::Text(bytes) => bytes.len(),
        Data::Hash(hash) => hash.size(),
    };
    match (verb, sub.as_slice()) {
        (Verb::Memory, b"usage") => reply.count(size + call.arguments.get(2).len() + 31),
        (Verb::Object, b"encoding") => {
            let is_small = |hash: &Hash| {
                let is_short = |(field, value): (&[u8], &[u8])| field.len().max(value.len()) <= 64;
                hash.len() <= 128 && hash.iter().all(is_short)
            };
            reply.bulk(match &entry.data {
                Data::Text(bytes) if super::number::parse_integer(bytes).is_some() => b"int",
                Data::Text(bytes) if bytes.len() <= SHORT => b"embstr",
                Data::Hash(hash) if is_small(hash) => b"listpack",
                Data::Hash(_) => b"hashtable",
                Data::Text(_) | Data::Absent => b"raw",
            });
        }
        (Verb::Object, b"refcount") => reply.integer(1),
        (Verb::Object, b"idletime") => reply.integer(0),
        _ => {
            let name = String::from_utf8_lossy(&sub);
            return Err(format!("ERR unknown subcommand '{name}'").into());
        }
    }
    Ok(())
}
