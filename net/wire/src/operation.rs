//! GET, PUT, DELETE: the keyed operations, alone in a frame or as entries of a batch.
//!
//! Invariant: the key is hashed here, once; the token is passed on with it. Operations borrow from
//! the receive buffer. The format has all fields that replication needs: levels, context,
//! freshness, once-id.
//!
//! | offset | size | field     | meaning                                                       |
//! |--------|------|-----------|---------------------------------------------------------------|
//! | 0      | 4    | namespace | id of the namespace                                           |
//! | 4      | 1    | level     | [`Level`] R of a get, W of a put or delete                    |
//! | 5      | 1    | primary   | [`Level`] PR or PW: as `level`, without fallback replicas     |
//! | 6      | 1    | durable   | [`Level`] DW: how many must have synced; 0 in a get           |
//! | 7      | 1    | verb      | the opcode, 3 to 5                                            |
//! | 8      | 2    | flags     | [`OperationFlags`]                                            |
//! | 10     | 2    | key_size  | bytes, 1 to 4,096                                             |
//! | 12     | 4    | argument  | put: value's bytes; get: `max_staleness_ms`, 0 any; delete: 0 |
//! | 16     |      |           | optional fields in the order of their flags, key, value       |

mod add;

use annulus_model::items::split_item_key;
use annulus_model::{NamespaceId, Piece, Pieces, Timestamp, Token, Value, limits};

use super::codec::{Malformed, Reader, Write, size_u16, size_u32};
use super::fields::{Condition, Level, OnceId, OperationFlags, TimestampBounds, Ttl, Version};
use super::frame::Opcode;
use super::range::{HASHED_ITEM, NO_ITEM_KEY};
use super::request::{DecodeContext, Refusal};
use super::status::Status;

/// Size of the fixed part, in bytes.
pub const OPERATION_HEADER_SIZE: usize = 16;
/// Longest context, in bytes: two varints an entry at their longest, stamp, epoch, signature.
pub const CONTEXT_SIZE_MAX: usize = 512;

/// Reads the value of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Get<'a> {
    /// Hash of the key.
    pub token: Token,
    /// Namespace of the key.
    pub namespace: NamespaceId,
    /// The key.
    pub key: &'a [u8],
    /// R: how many replicas must answer.
    pub level: Level,
    /// PR: how many of them must be replicas of the key, not fallback replicas.
    pub primary: Level,
    /// Maximum staleness of the answer, in milliseconds; 0 accepts any.
    pub max_staleness_ms: u32,
    /// HASHED, SLOPPY, STRICT, TRACE, `VERSION_ONLY`, `STALE_OK`, `NO_CONTEXT`.
    pub flags: OperationFlags,
}

/// Options of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct WriteOptions<'a> {
    /// W: how many replicas must acknowledge it.
    pub level: Level,
    /// PW: how many of them must be replicas of the key, not fallback replicas.
    pub primary: Level,
    /// DW: how many must have synced it.
    pub durable: Level,
    /// Condition that the key must satisfy.
    pub condition: Condition,
    /// Causal context: what the client has read of the key, encoded by the server; opaque to the client.
    pub context: Option<&'a [u8]>,
    /// Makes a retry harmless.
    pub once: Option<OnceId>,
    /// HASHED, SLOPPY, STRICT, TRACE, REPEATED, DIRECT, BOUNDS, ADD. Flags that announce a field are set by the encoder.
    pub flags: OperationFlags,
}

impl WriteOptions<'_> {
    /// The bounds of its timestamp, which take the place of `once`.
    #[inline]
    #[must_use]
    pub fn bounds(&self) -> Option<TimestampBounds> {
        let field = self.once.filter(|_| self.flags.has(OperationFlags::BOUNDS))?;
        Some(TimestampBounds { floor: Timestamp(field.client), cap: Timestamp(field.number) })
    }

    /// Sets those bounds.
    #[inline]
    pub fn set_bounds(&mut self, bounds: TimestampBounds) {
        self.once = Some(OnceId { client: bounds.floor.0, number: bounds.cap.0 });
        self.flags = self.flags.with(OperationFlags::BOUNDS);
    }
}

/// Writes a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Put<'a> {
    /// Hash of the key.
    pub token: Token,
    /// Namespace of the key.
    pub namespace: NamespaceId,
    /// The key.
    pub key: &'a [u8],
    /// The value.
    pub value: Value<'a>,
    /// Time to live of the value.
    pub ttl: Ttl,
    /// Options of the write.
    pub options: WriteOptions<'a>,
}

/// Deletes a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delete<'a> {
    /// Hash of the key.
    pub token: Token,
    /// Namespace of the key.
    pub namespace: NamespaceId,
    /// The key.
    pub key: &'a [u8],
    /// Options of the write.
    pub options: WriteOptions<'a>,
}

/// A get, put or delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are their types")]
pub enum Operation<'a> {
    Get(Get<'a>),
    Put(Put<'a>),
    Delete(Delete<'a>),
}

impl<'a> Operation<'a> {
    /// Reads one operation and hashes its key.
    ///
    /// # Errors
    /// [`Refusal`] with the status of the reply; how much was read is then unspecified.
    #[inline]
    pub fn decode(
        reader: &mut Reader<'a>,
        context: &DecodeContext,
    ) -> Result<Operation<'a>, Refusal> {
        Raw::decode(reader, context)?.operation(context)
    }

    /// Like [`Operation::decode`], and faster if `body` contains nothing else.
    ///
    /// # Errors
    /// As [`Operation::decode`].
    #[doc(hidden)]
    pub fn decode_body(body: &'a [u8], context: &DecodeContext) -> Result<Operation<'a>, Refusal> {
        match super::plain::decode(body, context) {
            Some(operation) => Ok(operation),
            None => Operation::decode(&mut Reader::new(body), context),
        }
    }

    /// Reads a put that was received in pieces: its `head`, up to the offset from
    /// `Request::value_of_put`, and its value. Hashes the key.
    ///
    /// # Errors
    /// As [`Operation::decode`].
    pub fn decode_put(
        head: &'a [u8],
        value: &'a Pieces,
        context: &DecodeContext,
    ) -> Result<Operation<'a>, Refusal> {
        let mut reader = Reader::new(head);
        let (mut raw, value_size) = Raw::decode_head(&mut reader, context)?;
        reader.finish()?;
        if value.len() != value_size {
            return Err(Refusal::bad("body ends inside a field"));
        }
        raw.value = value.value();
        raw.operation(context)
    }

    /// Checks one entry of a batch without hashing its key.
    ///
    /// # Errors
    /// As [`Operation::decode`].
    pub(crate) fn check(reader: &mut Reader<'a>, context: &DecodeContext) -> Result<(), Refusal> {
        if Raw::decode(reader, context)?.flags.has(OperationFlags::ADD) {
            return Err(Refusal::new(Status::UNSUPPORTED, "ADD cannot be part of a batch"));
        }
        Ok(())
    }

    /// The operation's opcode.
    #[inline]
    #[must_use]
    pub fn opcode(&self) -> Opcode {
        match self {
            Operation::Get(_) => Opcode::Get,
            Operation::Put(_) => Opcode::Put,
            Operation::Delete(_) => Opcode::Delete,
        }
    }

    /// Namespace of the key.
    #[inline]
    #[must_use]
    pub fn namespace(&self) -> NamespaceId {
        match self {
            Operation::Get(get) => get.namespace,
            Operation::Put(put) => put.namespace,
            Operation::Delete(delete) => delete.namespace,
        }
    }

    /// The same operation under another ID, which must be of the same placement group: the token stays.
    #[inline]
    #[must_use]
    pub fn with_namespace(mut self, id: NamespaceId) -> Operation<'a> {
        debug_assert_eq!(id.placement_group(), self.namespace().placement_group());
        match &mut self {
            Operation::Get(Get { namespace, .. })
            | Operation::Put(Put { namespace, .. })
            | Operation::Delete(Delete { namespace, .. }) => *namespace = id,
        }
        self
    }

    /// Hash of the key.
    #[inline]
    #[must_use]
    pub fn token(&self) -> Token {
        match self {
            Operation::Get(get) => get.token,
            Operation::Put(put) => put.token,
            Operation::Delete(delete) => delete.token,
        }
    }

    /// Identifies the key in queues. It differs from the token only for an item: see [`Token::for_key`].
    #[inline]
    #[must_use]
    pub fn key_token(&self) -> Token {
        let (Operation::Get(Get { token, namespace, key, .. })
        | Operation::Put(Put { token, namespace, key, .. })
        | Operation::Delete(Delete { token, namespace, key, .. })) = self;
        token.for_key(*namespace, key)
    }

    /// The key and its namespace.
    #[inline]
    #[must_use]
    pub fn key(&self) -> (NamespaceId, &'a [u8]) {
        match self {
            Operation::Get(get) => (get.namespace, get.key),
            Operation::Put(put) => (put.namespace, put.key),
            Operation::Delete(delete) => (delete.namespace, delete.key),
        }
    }

    /// Bytes that [`Operation::encode`] appends.
    #[inline]
    #[must_use]
    pub fn size(&self) -> usize {
        let options = |options: &WriteOptions<'_>| {
            let version = if matches!(options.condition, Condition::IfVersion(_)) {
                Version::SIZE
            } else {
                0
            };
            let context = options.context.map_or(0, |context| 2 + context.len());
            version + context + if options.once.is_some() { 16 } else { 0 }
        };
        let body = match self {
            Operation::Get(get) => get.key.len(),
            Operation::Put(put) => {
                let ttl = if put.ttl == Ttl::Default { 0 } else { 8 };
                ttl + options(&put.options) + put.key.len() + put.value.len()
            }
            Operation::Delete(delete) => options(&delete.options) + delete.key.len(),
        };
        OPERATION_HEADER_SIZE + body
    }

    /// The operation without the flag `NO_CONTEXT`, for a receiver that may not support it. It
    /// answers with a context.
    #[inline]
    #[must_use]
    pub fn for_any_receiver(mut self) -> Operation<'a> {
        if let Operation::Get(get) = &mut self {
            get.flags = get.flags.without(OperationFlags::NO_CONTEXT);
        }
        self
    }

    /// Appends the operation. The token is not sent: the server computes it.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Operation::Get(get) => {
                out.put_u32(get.namespace.0);
                out.put(&[get.level.to_u8(), get.primary.to_u8(), 0, Opcode::Get.request()]);
                out.put_u16(get.flags.only(OperationFlags::GET).0);
                out.put_u16(size_u16(get.key.len()));
                out.put_u32(get.max_staleness_ms);
                out.put(get.key);
            }
            Operation::Put(put) => {
                let value_size = size_u32(put.value.len());
                encode_write(
                    out,
                    Opcode::Put,
                    put.namespace,
                    put.key,
                    &put.options,
                    put.ttl,
                    value_size,
                );
                put.value.copy_to(out);
            }
            Operation::Delete(delete) => {
                let options = &delete.options;
                encode_write(
                    out,
                    Opcode::Delete,
                    delete.namespace,
                    delete.key,
                    options,
                    Ttl::Default,
                    0,
                );
            }
        }
    }
}

impl Operation<'_> {
    /// What [`Operation::encode`] appends, in pieces: the pieces of the value are shared, not copied.
    #[must_use]
    pub fn to_pieces(&self) -> Pieces {
        let Operation::Put(put @ Put { value: Value::Pieces(value), .. }) = self else {
            let mut body = Vec::with_capacity(self.size());
            self.encode(&mut body);
            return body.into();
        };
        let mut head = Vec::new();
        let size = size_u32(value.len());
        encode_write(&mut head, Opcode::Put, put.namespace, put.key, &put.options, put.ttl, size);
        Pieces::new([&[Piece::new(head)], value.list()].concat())
    }
}

/// Appends everything of a write but the value.
fn encode_write(
    out: &mut Vec<u8>,
    verb: Opcode,
    namespace: NamespaceId,
    key: &[u8],
    options: &WriteOptions<'_>,
    ttl: Ttl,
    argument: u32,
) {
    let flags = options
        .flags
        .only(OperationFlags::WRITE_CHOICES)
        .with_if(options.condition == Condition::IfAbsent, OperationFlags::IF_ABSENT)
        .with_if(matches!(options.condition, Condition::IfVersion(_)), OperationFlags::IF_VERSION)
        .with_if(ttl != Ttl::Default, OperationFlags::TTL)
        .with_if(options.context.is_some(), OperationFlags::CONTEXT)
        .with_if(options.once.is_some(), OperationFlags::ONCE);
    out.put_u32(namespace.0);
    out.put(&[
        options.level.to_u8(),
        options.primary.to_u8(),
        options.durable.to_u8(),
        verb.request(),
    ]);
    out.put_u16(flags.0);
    out.put_u16(size_u16(key.len()));
    out.put_u32(argument);
    if let Condition::IfVersion(version) = options.condition {
        version.encode(out);
    }
    match ttl {
        Ttl::Default => {}
        Ttl::Never => out.put_u64(u64::MAX),
        Ttl::Millis(millis) => out.put_u64(millis),
        Ttl::At(moment) => out.put_u64(moment | Ttl::MOMENT),
    }
    if let Some(context) = options.context {
        out.put_short(context);
    }
    if let Some(once) = options.once {
        out.put_u64(once.client);
        out.put_u64(once.number);
    }
    out.put(key);
}

/// Bytes before the value of the put that `bytes` begins with. `None` if it is no put, is
/// malformed, or is incomplete before its value.
pub(crate) fn put_head_size(bytes: &[u8], context: &DecodeContext) -> Option<usize> {
    let mut reader = Reader::new(bytes);
    let (raw, _) = Raw::decode_head(&mut reader, context).ok()?;
    (raw.verb == Opcode::Put).then(|| bytes.len() - reader.remaining())
}

/// The [`Operation::key_token`] of the operation that `bytes` begins with. `None` if it is malformed, or its key is incomplete.
#[doc(hidden)]
pub fn token_of_head(bytes: &[u8], context: &DecodeContext) -> Option<Token> {
    let (raw, _) = Raw::decode_head(&mut Reader::new(bytes), context).ok()?;
    raw.operation(context).ok().map(|operation| operation.key_token())
}

/// Checks a key of a namespace with items.
#[cold]
#[doc(hidden)]
pub fn check_item_key(key: &[u8], flags: OperationFlags) -> Result<(), Refusal> {
    if flags.has(OperationFlags::HASHED) {
        return Err(HASHED_ITEM);
    }
    split_item_key(key).map(drop).ok_or(NO_ITEM_KEY)
}

#[inline(always)]
pub(super) fn decode_ttl(field: u64) -> Result<Ttl, Refusal> {
    match field {
        u64::MAX => Ok(Ttl::Never),
        0 | Ttl::MOMENT => Err(Refusal::bad("ttl of zero")),
        moment if moment & Ttl::MOMENT != 0 => Ok(Ttl::At(moment & !Ttl::MOMENT)),
        millis if millis > limits::TTL_MS_MAX => Err(Refusal::too_big("ttl", limits::TTL_MS_MAX)),
        millis => Ok(Ttl::Millis(millis)),
    }
}

/// The fields of the fixed part that have several bytes, not yet checked.
pub(super) struct Head {
    pub(super) namespace: NamespaceId,
    pub(super) flags: OperationFlags,
    pub(super) key_size: usize,
    pub(super) argument: u32,
}

impl Head {
    #[inline(always)]
    pub(super) fn of(head: &[u8; OPERATION_HEADER_SIZE]) -> Head {
        Head {
            namespace: NamespaceId(u32::from_le_bytes([head[0], head[1], head[2], head[3]])),
            flags: OperationFlags(u16::from_le_bytes([head[8], head[9]])),
            key_size: usize::from(u16::from_le_bytes([head[10], head[11]])),
            argument: u32::from_le_bytes([head[12], head[13], head[14], head[15]]),
        }
    }
}

/// An operation whose key is not hashed yet.
struct Raw<'a> {
    verb: Opcode,
    namespace: NamespaceId,
    level: Level,
    primary: Level,
    durable: Level,
    flags: OperationFlags,
    argument: u32,
    condition: Condition,
    ttl: Ttl,
    context: Option<&'a [u8]>,
    once: Option<OnceId>,
    key: &'a [u8],
    value: Value<'a>,
}

// Always inlined, so that the fields stay in registers. Copying a `Raw` from call to call stalls on store forwarding.
impl<'a> Raw<'a> {
    #[inline(always)]
    fn decode(reader: &mut Reader<'a>, limits: &DecodeContext) -> Result<Raw<'a>, Refusal> {
        let (mut raw, value_size) = Raw::decode_head(reader, limits)?;
        raw.value = Value::Whole(reader.bytes(value_size)?);
        Ok(raw)
    }

    /// Everything but the value, and the value's size.
    #[inline(always)]
    fn decode_head(
        reader: &mut Reader<'a>,
        limits: &DecodeContext,
    ) -> Result<(Raw<'a>, usize), Refusal> {
        let head: [u8; OPERATION_HEADER_SIZE] = reader.array()?;
        let Head { namespace, flags, key_size, argument } = Head::of(&head);
        let (verb, allowed) = match head[7] {
            3 => (Opcode::Get, OperationFlags::GET),
            4 => (Opcode::Put, OperationFlags::PUT),
            5 => (Opcode::Delete, OperationFlags::DELETE),
            _ => return Err(Refusal::bad("verb is not get, put or delete")),
        };
        if flags.0 & !allowed.0 != 0 {
            return Err(Refusal::new(Status::UNSUPPORTED, "flag is unknown or not for this verb"));
        }
        if flags.has(OperationFlags::SLOPPY.with(OperationFlags::STRICT)) {
            return Err(Refusal::bad("sloppy and strict cannot be combined"));
        }
        if key_size == 0 {
            return Err(Refusal::bad("key is empty"));
        }
        if key_size > limits::KEY_SIZE_MAX {
            return Err(Refusal::too_big("key", limits::KEY_SIZE_MAX as u64));
        }
        if key_size < 8 && flags.has(OperationFlags::HASHED) {
            return Err(Refusal::bad("hashed key is shorter than 8 bytes"));
        }
        let mut raw = Raw {
            verb,
            namespace,
            level: Level::from_u8(head[4])?,
            primary: Level::from_u8(head[5])?,
            durable: Level::from_u8(head[6])?,
            flags,
            argument,
            condition: Condition::Always,
            ttl: Ttl::Default,
            context: None,
            once: None,
            key: &[],
            value: Value::EMPTY,
        };
        let value_size = match verb {
            Opcode::Put => argument,
            Opcode::Delete if argument != 0 => return Err(Refusal::bad("delete with a value")),
            Opcode::Get if raw.durable != Level::Default => {
                return Err(Refusal::bad("get with a durable level"));
            }
            _ => 0,
        };
        if value_size > limits.value_size_max {
            return Err(Refusal::too_big("value", u64::from(limits.value_size_max)));
        }
        // The common case, a plain operation, has none of the optional fields.
        if flags.0 & !OperationFlags::CHOICES.0 != 0 {
            raw.optional_fields(reader)?;
        }
        raw.key = reader.bytes(key_size)?;
        if namespace.has_items() {
            check_item_key(raw.key, flags)?;
        }
        Ok((raw, value_size as usize))
    }

    #[inline(always)]
    fn optional_fields(&mut self, reader: &mut Reader<'a>) -> Result<(), Refusal> {
        let flags = self.flags;
        if flags.has(OperationFlags::ADD) {
            add::check(flags, self.argument)?;
        }
        if flags.has(OperationFlags::IF_ABSENT.with(OperationFlags::IF_VERSION)) {
            return Err(Refusal::bad("if-absent and if-version cannot be combined"));
        }
        if flags.has(OperationFlags::IF_ABSENT) {
            self.condition = Condition::IfAbsent;
        }
        if flags.has(OperationFlags::IF_VERSION) {
            self.condition = Condition::IfVersion(Version::decode(reader)?);
        }
        if flags.has(OperationFlags::TTL) {
            self.ttl = decode_ttl(reader.u64()?)?;
        }
        if flags.has(OperationFlags::CONTEXT) {
            let context = reader.short_bytes()?;
            if context.len() > CONTEXT_SIZE_MAX {
                return Err(Refusal::too_big("context", CONTEXT_SIZE_MAX as u64));
            }
            self.context = Some(context);
        }
        if flags.has(OperationFlags::ONCE) {
            self.once = Some(OnceId { client: reader.u64()?, number: reader.u64()? });
        } else if flags.has(OperationFlags::BOUNDS) || flags.has(OperationFlags::REPEATED) {
            return Err(Refusal::bad("the flags BOUNDS and REPEATED require ONCE"));
        }
        Ok(())
    }

    #[inline(always)]
    fn operation(self, decode: &DecodeContext) -> Result<Operation<'a>, Refusal> {
        let token = if self.flags.has(OperationFlags::HASHED) {
            let token = Token::of_hashed(self.namespace, self.key);
            token.ok_or(Malformed("hashed key is too short"))?
        } else {
            Token::of(self.namespace, self.key, decode.hash_seed)
        };
        let Raw { namespace, key, .. } = self;
        Ok(match self.verb {
            Opcode::Get => Operation::Get(Get {
                token,
                namespace,
                key,
                level: self.level,
                primary: self.primary,
                max_staleness_ms: self.argument,
                flags: self.flags,
            }),
            Opcode::Put => Operation::Put(Put {
                token,
                namespace,
                key,
                value: self.value,
                ttl: self.ttl,
                options: self.options(),
            }),
            _ => Operation::Delete(Delete { token, namespace, key, options: self.options() }),
        })
    }

    #[inline]
    fn options(&self) -> WriteOptions<'a> {
        WriteOptions {
            level: self.level,
            primary: self.primary,
            durable: self.durable,
            condition: self.condition,
            context: self.context,
            once: self.once,
            flags: self.flags.only(OperationFlags::WRITE_CHOICES),
        }
    }
}
