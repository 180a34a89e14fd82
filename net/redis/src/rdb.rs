//! Reads a snapshot (RDB file) of Redis or Valkey as a stream of keys.
//!
//! ```text
//! REDISnnnn or VALKEYnnn | records | 0xff | CRC-64 of all earlier bytes (from version 5; 0 if disabled)
//! record: an opcode with its arguments, or a type, a key and a value
//! ```
//!
//! `input.rs` decodes lengths and strings, `packed.rs` the compact encodings of small hashes, and `skip.rs` passes
//! over values of other types. Records have no size prefix, so an unknown type ends the reading. `payload.rs`
//! reads and writes a single value.
//!
//! Invariant: for any input, memory is bounded by the [`Limits`] and each step consumes input. The end is reported
//! only after the checksum has matched.

pub(crate) mod entry;
mod input;
mod packed;
pub(crate) mod payload;
mod skip;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io::{self, Read};

use self::entry::{Entry, Field, HashBuilder, Limits, Value};
use self::input::Input;
use self::packed::Packing;

/// The newest versions that are read. Redis 8.8 writes 14, and Valkey 9.1 writes 80. The following version of each
/// only adds types, which are refused where they occur.
const REDIS_VERSION_MAX: u32 = 15;
const VALKEY_VERSION_MAX: u32 = 81;
/// Size of the random marker that ends a snapshot which a server sends without saving it first.
const MARKER_SIZE: usize = 40;

const KEY_METADATA: u8 = 243;
const SLOT_INFO: u8 = 244;
const FUNCTION: u8 = 245;
const MODULE_DATA: u8 = 247;
const IDLE_TIME: u8 = 248;
const FREQUENCY: u8 = 249;
const PROPERTY: u8 = 250;
const TABLE_SIZES: u8 = 251;
const EXPIRY_MS: u8 = 252;
const EXPIRY_SECONDS: u8 = 253;
const DATABASE: u8 = 254;
const END: u8 = 255;

/// Why a snapshot cannot be read. The message follows the name of the file.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum RdbError {
    #[error("cannot be read: {0}")]
    Read(io::Error),
    #[error("is cut off after {0} bytes; copy the snapshot again")]
    Truncated(u64),
    #[error("is damaged near byte {offset} ({what}); copy the snapshot again")]
    Damaged { offset: u64, what: &'static str },
    #[error("is damaged (its checksum does not match); copy the snapshot again")]
    Checksum,
    #[error(
        "has RDB version {0}, which import does not support; copy from the running server with \
         `annulus import redis://HOST:PORT`"
    )]
    Version(u32),
    #[error(
        "is damaged, or uses a feature that import does not support (record type {code} near byte \
         {offset}); copy from the running server with `annulus import redis://HOST:PORT`"
    )]
    UnknownType { offset: u64, code: u8 },
    #[error(
        "continues after the end of the snapshot, as a Redis log (AOF) does; run SAVE and import \
         dump.rdb, or copy from the running server"
    )]
    TrailingData,
}

/// A key of a snapshot, or a notice about the whole snapshot.
#[derive(Debug, PartialEq, Eq)]
pub enum Record {
    /// A key of any type.
    Key(Entry),
    /// The snapshot contains Redis functions.
    Functions,
    /// The snapshot is from one node of a Redis Cluster.
    ClusterSnapshot,
    /// The snapshot is the base of a Redis log (AOF).
    LogBase,
}

/// Valkey 9 has its own header, and assigns other meanings to the codes that Redis added after version 11.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dialect {
    Redis,
    Valkey,
}

/// Where a hash with one record per field has the expiry time of each field.
#[derive(Clone, Copy, Debug)]
enum FieldExpiry {
    Absent,
    /// A length before the field: 0 for none, else the time minus this base.
    Before {
        base_ms: i64,
    },
    /// Eight bytes after the value: -1 for none.
    After,
}

fn parse_header(header: &[u8]) -> Option<(Dialect, u32)> {
    let (dialect, digits) = match header.strip_prefix(b"VALKEY") {
        Some(digits) => (Dialect::Valkey, digits),
        None => (Dialect::Redis, header.strip_prefix(b"REDIS")?),
    };
    let add = |number: u32, digit: &u8| Some(10 * number + char::from(*digit).to_digit(10)?);
    Some((dialect, digits.iter().try_fold(0, add)?))
}

/// Whether a file that starts with these bytes is a snapshot. The opcode after the header rules out text. A failed copy
/// can end before that opcode, or be empty, and is recognized by its name.
pub fn is_snapshot(name: &str, head: &[u8]) -> bool {
    match head.get(9) {
        Some(opcode) => *opcode >= 0xf5 && parse_header(&head[..9]).is_some(),
        None => name.ends_with(".rdb") || name.ends_with(".rdb.gz"),
    }
}

/// Reads the keys of a snapshot.
pub struct Snapshot<R> {
    input: Input<R>,
    dialect: Dialect,
    version: u32,
    limits: Limits,
    database: u64,
}

impl<R: Read> Snapshot<R> {
    /// Reads the header.
    pub fn open(file: R, limits: Limits) -> Result<Snapshot<R>, RdbError> {
        let mut input = Input::new(file);
        let header = parse_header(&input.array::<9>()?);
        let (dialect, version) = header.ok_or_else(|| input.damaged("invalid header"))?;
        let versions = match dialect {
            Dialect::Redis => 1..=REDIS_VERSION_MAX,
            Dialect::Valkey => 80..=VALKEY_VERSION_MAX,
        };
        if !versions.contains(&version) {
            return Err(RdbError::Version(version));
        }
        Ok(Snapshot { input, dialect, version, limits, database: 0 })
    }

    /// The next key or notice, or `None` at the verified end. A notice may be repeated.
    pub fn next_record(&mut self) -> Result<Option<Record>, RdbError> {
        let mut expiry_unix_ms = None;
        loop {
            let input = &mut self.input;
            match input.byte()? {
                END => return self.verify_end().map(|()| None),
                DATABASE => self.database = input.length()?,
                EXPIRY_MS => expiry_unix_ms = Some(input.time_ms()?),
                EXPIRY_SECONDS => {
                    expiry_unix_ms = Some(i64::from(i32::from_le_bytes(input.array()?)) * 1000);
                }
                TABLE_SIZES => input.skip_lengths(2)?,
                IDLE_TIME => input.skip_lengths(1)?,
                FREQUENCY => input.skip(1)?,
                MODULE_DATA => drop(skip::module(input)?),
                KEY_METADATA if self.dialect == Dialect::Redis => skip::key_metadata(input)?,
                FUNCTION => {
                    input.skip_string()?;
                    return Ok(Some(Record::Functions));
                }
                SLOT_INFO => {
                    input.skip_lengths(3)?;
                    return Ok(Some(Record::ClusterSnapshot));
                }
                PROPERTY => match (input.string(32)?.as_slice(), input.string(32)?.as_slice()) {
                    (b"slot-info", _) => return Ok(Some(Record::ClusterSnapshot)),
                    (b"aof-base", b"1") => return Ok(Some(Record::LogBase)),
                    _ => {}
                },
                code if code > self.type_max() => return Err(self.input.unknown_type(code)),
                code => {
                    let key = self.input.string(self.limits.key_size_max)?;
                    let (database, value) = (self.database, self.value(code)?);
                    return Ok(Some(Record::Key(Entry { database, key, value, expiry_unix_ms })));
                }
            }
        }
    }

    fn type_max(&self) -> u8 {
        match self.dialect {
            Dialect::Redis => 28,
            Dialect::Valkey => 22,
        }
    }

    fn value(&mut self, code: u8) -> Result<Value, RdbError> {
        match code {
            0 => Ok(Value::string(self.input.string(self.limits.value_size_max)?, self.limits)),
            4 => self.plain_hash(FieldExpiry::Absent),
            9 => self.packed_hash(Packing::Zipmap),
            13 => self.packed_hash(Packing::Ziplist),
            16 => self.packed_hash(Packing::Listpack),
            22 if self.dialect == Dialect::Valkey => self.plain_hash(FieldExpiry::After),
            // Other servers that write version 11 or older use 22 for other encodings.
            22.. if self.version < 12 => Err(self.input.unknown_type(code)),
            // Release candidates of Redis 7.4 wrote 22 and 23.
            22 => self.plain_hash(FieldExpiry::Before { base_ms: 0 }),
            23 => self.packed_hash(Packing::ListpackWithExpiry),
            // These two start with the earliest expiry time of a field.
            24 => {
                let base_ms = self.input.time_ms()?.saturating_sub(1);
                self.plain_hash(FieldExpiry::Before { base_ms })
            }
            25 => {
                self.input.skip(8)?;
                self.packed_hash(Packing::ListpackWithExpiry)
            }
            _ => skip::value(&mut self.input, code).map(Value::Other),
        }
    }

    fn plain_hash(&mut self, expiry: FieldExpiry) -> Result<Value, RdbError> {
        let input = &mut self.input;
        let mut hash = HashBuilder::new(self.limits);
        for _ in 0..input.length()? {
            let mut expiry_unix_ms = None;
            if let FieldExpiry::Before { base_ms } = expiry {
                let offset = input.length()?;
                expiry_unix_ms = (offset != 0).then(|| base_ms.saturating_add_unsigned(offset));
            }
            let (name, value) = (input.string(hash.room())?, input.string(hash.room())?);
            if let FieldExpiry::After = expiry {
                expiry_unix_ms = Some(input.time_ms()?).filter(|time| *time != -1);
            }
            hash.push(Field { name, value, expiry_unix_ms });
        }
        self.finish_hash(hash)
    }

    fn packed_hash(&mut self, packing: Packing) -> Result<Value, RdbError> {
        // A packed field has at most 30 bytes besides its name and value, and a stored field has 8.
        let size_max = 4 * self.limits.value_size_max + 16;
        let bytes = self.input.string(size_max)?;
        if bytes.len() > size_max {
            return Ok(Value::TooLarge);
        }
        let mut hash = HashBuilder::new(self.limits);
        packed::unpack(&bytes, packing, &mut hash)
            .ok_or_else(|| self.input.damaged("invalid packed hash"))?;
        self.finish_hash(hash)
    }

    fn finish_hash(&self, hash: HashBuilder) -> Result<Value, RdbError> {
        let value = hash.finish();
        if let Value::Hash(fields) = &value {
            let mut names = BTreeSet::new();
            if !fields.iter().all(|field| names.insert(&field.name)) {
                return Err(self.input.damaged("a hash repeats a field"));
            }
        }
        Ok(value)
    }

    fn verify_end(&mut self) -> Result<(), RdbError> {
        if self.version >= 5 {
            let computed = self.input.checksum();
            let stored = u64::from_le_bytes(self.input.array()?);
            if stored != 0 && stored != computed {
                return Err(RdbError::Checksum);
            }
        }
        // `redis-cli --rdb -` cannot remove the marker from a pipe.
        let rest = self.input.rest(MARKER_SIZE + 1)?;
        let is_marker = rest.len() == MARKER_SIZE && rest.iter().all(u8::is_ascii_hexdigit);
        if rest.is_empty() || is_marker { Ok(()) } else { Err(RdbError::TrailingData) }
    }
}
