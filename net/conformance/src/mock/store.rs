//! The data of the mock cluster, which all its nodes share, and the effect of GET, PUT and DELETE on it.

use std::collections::BTreeMap;

use annulus_model::{Dot, NamespaceId, OriginId, Timestamp, Token};
use annulus_wire::hello::{Mode, NamespaceInfo};
use annulus_wire::response::{self, Failure, ReadInfo, ValueRef, WriteInfo};
use annulus_wire::{Condition, OnceId, Opcode, OperationFlags, Status, Ttl, Version};

use crate::mock::request::{Entry, NO_CAP};
use crate::mock::topology::HASH_SEED;

/// The server's wall clock at the start, in microseconds since 2024.
pub(crate) const WALL_START_US: u64 = 60_000_000_000_000;

pub(crate) const DEFAULT: NamespaceId = NamespaceId(0);
/// Linearizable.
pub(crate) const LOCKS: NamespaceId = NamespaceId(2);
/// Keeps siblings.
pub(crate) const CARTS: NamespaceId = NamespaceId(3);
/// Has ordered items.
pub(crate) const CHAT: NamespaceId = NamespaceId(NamespaceId::ITEMS_BIT | 13);
pub(crate) const USERS: NamespaceId = NamespaceId(14);
/// In the last placement group.
pub(crate) const GLOBAL: NamespaceId = NamespaceId(7);

/// A context consists of these bytes, which are not text, and the timestamp up to which it covers values.
const CONTEXT_PREFIX: &[u8] = b"\0,\xff";

/// The status and the body of a reply, or of one result of a batch.
#[derive(Clone)]
pub(crate) struct Answer {
    pub(crate) status: Status,
    pub(crate) body: Vec<u8>,
}

impl Answer {
    pub(crate) fn ok(body: Vec<u8>) -> Answer {
        Answer { status: Status::OK, body }
    }

    /// The answer to a write: `OK` or `CONDITION_FALSE`.
    pub(crate) fn written(status: Status, version: Version) -> Answer {
        Answer::with_context(status, version, &context(version.timestamp))
    }

    fn with_context(status: Status, version: Version, context: &[u8]) -> Answer {
        let mut body = Vec::new();
        let info = WriteInfo { version, acks: 1, primary: 1, context, ..WriteInfo::default() };
        response::encode_write(&mut body, &info);
        Answer { status, body }
    }
}

impl From<Failure<'_>> for Answer {
    fn from(failure: Failure<'_>) -> Answer {
        let mut body = Vec::new();
        response::encode_failure(&mut body, &failure);
        Answer { status: failure.status, body }
    }
}

impl From<Status> for Answer {
    fn from(status: Status) -> Answer {
        failure(status).into()
    }
}

pub(crate) fn failure(status: Status) -> Failure<'static> {
    Failure::new(status, "sent by the conformance kit")
}

pub(crate) fn context(timestamp: Timestamp) -> Vec<u8> {
    [CONTEXT_PREFIX, &timestamp.0.to_le_bytes()].concat()
}

#[derive(Clone)]
pub(crate) struct Sibling {
    pub(crate) version: Version,
    pub(crate) expiry_ms: u64,
    pub(crate) value: Vec<u8>,
}

/// A key that has been written. It is a tombstone if it has no siblings.
#[derive(Clone, Default)]
pub(crate) struct Record {
    /// The version of the last write.
    pub(crate) version: Version,
    pub(crate) siblings: Vec<Sibling>,
}

/// What the reply to a read contains.
#[derive(Clone, Copy)]
pub(crate) struct Wanted {
    pub(crate) values: bool,
    pub(crate) context: bool,
}

impl Record {
    pub(crate) fn read(&self, wanted: Wanted) -> Answer {
        let values: Vec<ValueRef<'_>> = (self.siblings.iter())
            .map(|it| {
                let value = if wanted.values { &it.value[..] } else { &[] };
                ValueRef { version: it.version, expiry_ms: it.expiry_ms, value: value.into() }
            })
            .collect();
        let context = if wanted.context { context(self.version.timestamp) } else { Vec::new() };
        let info = ReadInfo { answers: 1, primaries: 1, context: &context, ..ReadInfo::default() };
        let mut body = Vec::new();
        response::encode_read(&mut body, &info, &values);
        Answer { status: response::read_status(&values), body }
    }
}

/// The records of one namespace, in the order of a scan.
pub(crate) type Records = BTreeMap<(Token, Vec<u8>), Record>;

pub(crate) struct Store {
    pub(crate) namespaces: Vec<NamespaceInfo>,
    records: BTreeMap<NamespaceId, Records>,
    /// The answers to applied writes with an idempotency key.
    applied: BTreeMap<(Vec<u8>, OnceId), Answer>,
    ticks: u64,
}

impl Store {
    pub(crate) fn new() -> Store {
        let (records, applied) = (BTreeMap::new(), BTreeMap::new());
        let mut store = Store { namespaces: Vec::new(), records, applied, ticks: 0 };
        store.create("default", DEFAULT, Mode::Lww);
        store.create("locks", LOCKS, Mode::Linearizable);
        store.create("carts", CARTS, Mode::Siblings);
        store.create("chat", CHAT, Mode::Lww);
        store.create("users", USERS, Mode::Lww);
        store.create("global", GLOBAL, Mode::Lww);
        store
    }

    /// Creates an empty namespace, in place of any other with this name.
    pub(crate) fn create(&mut self, name: &str, id: NamespaceId, mode: Mode) {
        for old in self.namespaces.extract_if(.., |it| it.name == name) {
            self.records.remove(&old.id);
        }
        self.namespaces.push(NamespaceInfo { id, mode, name: name.to_owned() });
        self.records.insert(id, Records::new());
    }

    /// Removes all data.
    pub(crate) fn clear(&mut self) {
        self.records.values_mut().for_each(Records::clear);
        self.applied.clear();
    }

    /// A version above all earlier ones.
    pub(crate) fn tick(&mut self) -> Version {
        self.ticks += 1;
        let timestamp = Timestamp((WALL_START_US + self.ticks) << 12);
        Version { timestamp, dot: Dot { origin: OriginId(1), sequence: self.ticks } }
    }

    /// Makes all later versions exceed a timestamp.
    pub(crate) fn advance_to(&mut self, timestamp: Timestamp) {
        self.ticks = self.ticks.max((timestamp.0 >> 12).saturating_sub(WALL_START_US));
    }

    /// `None` if no namespace has this ID.
    pub(crate) fn records(&self, namespace: NamespaceId) -> Option<&Records> {
        self.records.get(&namespace)
    }

    /// The record of a key in an existing namespace. A key that was never written gets a tombstone.
    pub(crate) fn record(&mut self, namespace: NamespaceId, key: &[u8]) -> &mut Record {
        let records = self.records.get_mut(&namespace).expect("the namespace exists");
        records.entry((Token::of(namespace, key, HASH_SEED), key.to_vec())).or_default()
    }

    /// Writes or deletes as another client would.
    pub(crate) fn set(
        &mut self,
        namespace: NamespaceId,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Version {
        let version = self.tick();
        let sibling = value.map(|value| Sibling { version, expiry_ms: 0, value: value.to_vec() });
        *self.record(namespace, key) = Record { version, siblings: sibling.into_iter().collect() };
        version
    }

    pub(crate) fn execute(&mut self, entry: &Entry) -> Answer {
        let Some(namespace) = self.namespaces.iter().find(|it| it.id == entry.namespace) else {
            return Status::NO_NAMESPACE.into();
        };
        let mode = namespace.mode;
        if entry.verb == Opcode::Get {
            let wanted = Wanted {
                values: !entry.flags.has(OperationFlags::VERSION_ONLY),
                context: !entry.flags.has(OperationFlags::NO_CONTEXT),
            };
            let record = self.records[&entry.namespace].get(&(entry.token, entry.key.clone()));
            return record.unwrap_or(&Record::default()).read(wanted);
        }
        if entry.flags.has(OperationFlags::ADD) {
            return self.add(entry).unwrap_or_else(Answer::from);
        }
        let once = entry.once.filter(|_| mode == Mode::Linearizable);
        let Some(once) = once.map(|once| (entry.key.clone(), once)) else {
            return self.write(entry, mode);
        };
        let answer = self.applied.get(&once).cloned().unwrap_or_else(|| self.write(entry, mode));
        self.applied.insert(once, answer.clone());
        answer
    }

    fn add(&mut self, entry: &Entry) -> Result<Answer, Status> {
        let delta = i64::from_le_bytes(*entry.value.first_chunk().ok_or(Status::BAD_REQUEST)?);
        let old: i64 = match self.record(entry.namespace, &entry.key).siblings.first() {
            Some(live) => {
                String::from_utf8_lossy(&live.value).parse().or(Err(Status::NOT_INTEGER))?
            }
            None => 0,
        };
        let sum = old.checked_add(delta).ok_or(Status::OVERFLOW)?;
        let version = self.set(entry.namespace, &entry.key, Some(sum.to_string().as_bytes()));
        Ok(Answer::with_context(Status::OK, version, &sum.to_le_bytes()))
    }

    fn write(&mut self, entry: &Entry, mode: Mode) -> Answer {
        let covered = match entry.context.as_deref() {
            None | Some([]) => 0,
            Some(context) => match context.strip_prefix(CONTEXT_PREFIX).map(<[u8; 8]>::try_from) {
                Some(Ok(timestamp)) => u64::from_le_bytes(timestamp),
                _ => return Status::BAD_CONTEXT.into(),
            },
        };
        if let Some(bounds) = entry.bounds {
            if mode != Mode::Lww || (bounds.cap != NO_CAP && entry.condition != Condition::Always) {
                return Status::BAD_REQUEST.into();
            }
            self.advance_to(bounds.floor);
        }
        let version = self.tick();
        if entry.bounds.is_some_and(|bounds| version.timestamp > bounds.cap) {
            return failure(Status::PAST_CAP).detail(version.timestamp.0).into();
        }
        let record = self.record(entry.namespace, &entry.key);
        let live = record.siblings.iter().map(|it| it.version).max();
        let is_true = match entry.condition {
            Condition::Always => true,
            Condition::IfAbsent => live.is_none(),
            Condition::IfVersion(version) => live == Some(version),
        };
        if !is_true {
            return Answer::written(Status::CONDITION_FALSE, live.unwrap_or_default());
        }
        record.version = version;
        record.siblings.retain(|it| mode == Mode::Siblings && it.version.timestamp.0 > covered);
        if entry.verb == Opcode::Put {
            let expiry_ms = match entry.ttl {
                Ttl::Default | Ttl::Never => 0,
                Ttl::Millis(millis) => WALL_START_US / 1000 + millis,
                Ttl::At(millis) => millis,
            };
            record.siblings.push(Sibling { version, expiry_ms, value: entry.value.clone() });
        }
        Answer::written(Status::OK, version)
    }
}
