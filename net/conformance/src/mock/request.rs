//! A request as the mock cluster keeps it: decoded by the codec of real nodes, and owning its bytes.

use std::fmt;
use std::time::{Duration, Instant};

use annulus_model::{Instant as ServerTime, NamespaceId, Timestamp, Token};
use annulus_wire::changes::ChangesRequest;
use annulus_wire::fields::TimestampBounds;
use annulus_wire::frame::flag;
use annulus_wire::hello::{
    FEATURE_ADD, FEATURE_CHANGES, FEATURE_DEADLINE, FEATURE_HEDGE, FEATURE_ITEMS, FEATURE_MOMENT,
    FEATURE_NO_CONTEXT, FEATURE_ONCE, FEATURE_READS, FEATURE_WATCH, Hello,
};
use annulus_wire::internal::Watch;
use annulus_wire::request::Refusal;
use annulus_wire::scan::{READS, Scan};
use annulus_wire::{
    Condition, FrameHeader, Level, OnceId, Opcode, Operation, OperationFlags, Request as Decoded,
    Status, Ttl, WriteOptions, deadline,
};

use crate::check::{Checked, Violation, encode, quoted};
use crate::mock::topology::{DECODE_CONTEXT, HASH_SEED, LIMITS};

pub(crate) const NO_CAP: Timestamp = Timestamp(u64::MAX);

/// Where a request has arrived.
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    pub(crate) link: usize,
    pub(crate) node: u32,
    pub(crate) shard: u32,
}

pub(crate) struct Request {
    pub(crate) link: usize,
    pub(crate) node: u32,
    pub(crate) shard: u32,
    pub(crate) opcode: Opcode,
    pub(crate) header: FrameHeader,
    pub(crate) body: Vec<u8>,
    pub(crate) arrived: Instant,
    /// The time until its deadline on arrival. Zero if it has no deadline, or if that has passed.
    pub(crate) remaining: Duration,
    /// The operations of a batch, or the single GET, PUT or DELETE. A WATCH counts as a GET.
    pub(crate) entries: Vec<Entry>,
}

/// A GET, PUT or DELETE.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) verb: Opcode,
    pub(crate) namespace: NamespaceId,
    pub(crate) token: Token,
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
    pub(crate) level: Level,
    pub(crate) flags: OperationFlags,
    pub(crate) condition: Condition,
    pub(crate) context: Option<Vec<u8>>,
    pub(crate) once: Option<OnceId>,
    pub(crate) bounds: Option<TimestampBounds>,
    pub(crate) ttl: Ttl,
}

impl From<Operation<'_>> for Entry {
    fn from(operation: Operation<'_>) -> Entry {
        let (options, value, ttl) = match operation {
            Operation::Get(get) => {
                let options =
                    WriteOptions { level: get.level, flags: get.flags, ..Default::default() };
                (options, Vec::new(), Ttl::Default)
            }
            Operation::Put(put) => (put.options, put.value.to_vec(), put.ttl),
            Operation::Delete(delete) => (delete.options, Vec::new(), Ttl::Default),
        };
        Entry {
            verb: operation.opcode(),
            namespace: operation.namespace(),
            token: operation.token(),
            key: operation.key().1.to_vec(),
            value,
            level: options.level,
            flags: options.flags,
            condition: options.condition,
            context: options.context.map(<[u8]>::to_vec),
            once: options.once,
            bounds: options.bounds(),
            ttl,
        }
    }
}

impl Request {
    pub(crate) fn decode(
        origin: Origin,
        header: FrameHeader,
        body: Vec<u8>,
        now: ServerTime,
    ) -> Checked<Request> {
        let opcode = Opcode::from_u8(header.opcode).ok_or_else(|| {
            Violation::of("the protocol", format!("unknown opcode {}", header.opcode))
        })?;
        let entries = decode_entries(header.opcode, &body).map_err(|refusal| {
            let rule = match opcode {
                Opcode::Batch if refusal.reason == "batch" => "rule 36, split a batch",
                _ => "rule 12, send only valid requests within the limits",
            };
            Violation::of(rule, format!("a node would refuse the {} with {refusal}", name(opcode)))
        })?;
        let time = header.time_or_window;
        let remaining = match header.flags & flag::ABSOLUTE {
            0 => Duration::from_micros(time.into()),
            _ => Duration::from_nanos(
                deadline::decode(time, now).map_or(0, |it| it.nanos_since(now)),
            ),
        };
        let Origin { link, node, shard } = origin;
        let arrived = Instant::now();
        Ok(Request { link, node, shard, opcode, header, body, arrived, remaining, entries })
    }

    pub(crate) fn is_absolute(&self) -> bool {
        self.header.flags & flag::ABSOLUTE != 0
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.is_absolute() && self.remaining.is_zero()
    }

    pub(crate) fn has_key(&self, key: &str) -> bool {
        self.entries.iter().any(|entry| entry.key == key.as_bytes())
    }

    /// The token of its first key, or of the group of a range read.
    pub(crate) fn token(&self) -> Option<Token> {
        let of_range =
            |scan: Scan<'_>| Some(scan.selection()?.tokens(scan.namespace, HASH_SEED).first);
        self.entries.first().map(|entry| entry.token).or_else(|| of_range(self.scan()?))
    }

    pub(crate) fn hello(&self) -> Option<Hello<'_>> {
        (self.opcode == Opcode::Hello).then(|| Hello::decode(&self.body).ok())?
    }

    pub(crate) fn scan(&self) -> Option<Scan<'_>> {
        (self.opcode == Opcode::Scan).then(|| Scan::decode(&self.body).ok())?
    }

    pub(crate) fn changes(&self) -> Option<ChangesRequest> {
        (self.opcode == Opcode::Changes).then(|| ChangesRequest::decode(&self.body).ok())?
    }

    pub(crate) fn watch(&self) -> Option<Watch<'_>> {
        (self.opcode == Opcode::Changes).then(|| Watch::decode(&self.body, HASH_SEED).ok())?
    }

    /// The features that it uses.
    pub(crate) fn features(&self) -> u64 {
        let has = |test: fn(&Entry) -> bool| self.entries.iter().any(test);
        let scan = self.scan();
        let uses = [
            (FEATURE_DEADLINE, self.is_absolute()),
            (FEATURE_CHANGES, self.changes().is_some()),
            (FEATURE_WATCH, self.watch().is_some()),
            (FEATURE_ADD, has(|it| it.flags.has(OperationFlags::ADD))),
            (FEATURE_ONCE, has(|it| it.once.is_some())),
            (FEATURE_HEDGE, has(|it| it.flags.0 & OperationFlags::HEDGING.0 != 0)),
            (FEATURE_MOMENT, has(|it| matches!(it.ttl, Ttl::At(_)))),
            (FEATURE_NO_CONTEXT, has(|it| it.flags.has(OperationFlags::NO_CONTEXT))),
            (FEATURE_ITEMS, has(|it| it.namespace.has_items())),
            (FEATURE_ITEMS, scan.is_some_and(|it| it.namespace.has_items())),
            (FEATURE_READS, scan.is_some_and(|it| it.flags & READS != 0)),
        ];
        uses.iter().filter(|it| it.1).fold(0, |features, it| features | it.0)
    }
}

fn decode_entries(opcode: u8, body: &[u8]) -> Result<Vec<Entry>, Refusal> {
    Ok(match Decoded::decode(opcode, body, &DECODE_CONTEXT)? {
        Decoded::Get(get) => vec![Operation::Get(get).into()],
        Decoded::Put(put) => vec![Operation::Put(put).into()],
        Decoded::Delete(delete) => vec![Operation::Delete(delete).into()],
        Decoded::Batch(_) if body.len() > LIMITS.message_size_max as usize => {
            return Err(Refusal::new(Status::TOO_BIG, "batch"));
        }
        Decoded::Batch(batch) => batch.iter().map(Entry::from).collect(),
        Decoded::Changes(body) if Watch::is_watch(body) => {
            vec![Operation::Get(Watch::decode(body, HASH_SEED)?.get()).into()]
        }
        Decoded::Changes(body) => ChangesRequest::decode(body).map(|_| Vec::new())?,
        _ => Vec::new(),
    })
}

fn name(opcode: Opcode) -> String {
    format!("{opcode:?}").to_uppercase()
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.watch().map_or_else(|| name(self.opcode), |_| "WATCH".to_owned()))?;
        if !self.entries.is_empty() {
            let keys: Vec<String> = self.entries.iter().map(|entry| encode(&entry.key)).collect();
            write!(f, " {}", quoted(&keys.join(",")))?;
        }
        let (id, Request { link, node, shard, .. }) = (self.header.request_id, self);
        write!(f, " (ID {id}, connection {link}, node {node}, shard {shard})")
    }
}
