//! The applications that run during an event. Each starts short jobs at random times, however long earlier ones take.
//!
//! Invariant: every result is checked. Linearizable calls go into the history. The other jobs use keys of their own and
//! check their reads themselves, because a history has no place for a value that is written twice.

use std::cell::RefCell;
use std::rc::Rc;

use annulus_client::internal::Answer;
use annulus_engine::model::items::item_key;
use annulus_engine::model::{Instant, NamespaceId, Token, TokenRange};
use annulus_net::wire::fields::{Condition, OperationFlags};
use annulus_net::wire::hello::Mode;
use annulus_net::wire::operation::Get;
use annulus_net::wire::range::Selection;
use annulus_net::wire::response::{ReadPageRef, ReadReply, decode_failure};
use annulus_net::wire::scan::{RANGE, READS, Scan};
use annulus_net::wire::{Class, Delete, Level, Operation, Put, Status, Ttl, WriteOptions};

use super::SECOND;
use super::driver::{Driver, Release};
use crate::cluster::LWW;
use crate::cluster::driver_support::RecordedCall;
use crate::cluster::scripted::{Protocol, Scripted, Socket};
use crate::resp::{self, Reply};
use crate::workload::HASH_SEED;

const GROUPS: u32 = 16;
const ITEMS_PER_GROUP: usize = 4;
const REDIS_CONNECTIONS: usize = 48;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    /// Five calls on this many keys.
    Lww(u32),
    /// One call on this many keys.
    Linearizable(u32),
    /// One call.
    HotKey,
    LwwCondition,
    /// Two calls.
    Pages,
    Redis,
}

pub(super) struct Load {
    pub(super) name: &'static str,
    pub(super) work: Work,
    /// The mean time between two jobs.
    pub(super) interval_ms: u64,
    pub(super) release: Release,
}

const fn load(name: &'static str, work: Work, interval_ms: u64) -> Load {
    Load { name, work, interval_ms, release: Release::Current }
}

/// About 1,200 calls/s together.
pub(super) const LOADS: &[Load] = &[
    load("lww", Work::Lww(1), 20),
    load("linearizable", Work::Linearizable(1), 4),
    load("lww batches", Work::Lww(6), 100),
    load("linearizable batches", Work::Linearizable(6), 20),
    load("hot key", Work::HotKey, 4),
    load("ranges and scans", Work::Pages, 40),
    load("redis", Work::Redis, 12),
    load("lww conditions", Work::LwwCondition, 40),
    Load { release: Release::Earlier, ..load("released lww", Work::Lww(1), 100) },
    Load { release: Release::Earlier, ..load("released linearizable", Work::Linearizable(1), 20) },
    Load { release: Release::WithoutFeature, ..load("lww, no HEDGE", Work::Lww(1), 200) },
    Load {
        release: Release::WithoutFeature,
        ..load("linearizable, no HEDGE", Work::Linearizable(2), 80)
    },
];

/// What the jobs of one load have observed.
#[derive(Default)]
pub(super) struct Observations {
    pub(super) latencies_nanos: Vec<u64>,
    /// The start of the slowest call, after its duration.
    pub(super) slowest: (u64, Instant),
    pub(super) failures: Vec<(Instant, String)>,
    pub(super) wrong: Vec<String>,
    /// Calls whose end is not yet in the history.
    pub(super) ended: Vec<(RecordedCall, Instant, Answer)>,
    /// The `lww` keys whose last write has succeeded.
    written: Vec<String>,
}

/// Idle connections to the Redis port of one node.
#[derive(Clone)]
pub(super) struct RedisPool {
    node: u32,
    idle: Rc<RefCell<Vec<Socket>>>,
}

pub(super) struct Job {
    pub(super) number: u32,
    pub(super) driver: Rc<Driver>,
    pub(super) scripted: Scripted,
    pub(super) observations: Rc<RefCell<Observations>>,
}

impl Load {
    /// Whether the latency targets apply. An `lww` condition is neither repeated nor rerouted.
    pub(super) fn is_promised(&self) -> bool {
        self.release == Release::Current && self.work != Work::LwwCondition
    }
}

impl RedisPool {
    pub(super) fn new(scripted: &Scripted, node: u32) -> RedisPool {
        let idle = (0..REDIS_CONNECTIONS).map(|_| scripted.connect(node, Protocol::Redis));
        RedisPool { node, idle: Rc::new(RefCell::new(idle.collect())) }
    }

    async fn call(&self, scripted: &Scripted, command: &[&str]) -> Reply {
        let Some(socket) = self.idle.borrow_mut().pop() else {
            return Reply::Error("all connections wait for replies".to_owned());
        };
        let (mut out, mut input, deadline) =
            (Vec::new(), Vec::new(), scripted.now().after_nanos(SECOND));
        resp::encode(command, &mut out);
        socket.send(out);
        while let Ok(bytes) = socket.receive(deadline).await {
            input.extend(bytes);
            if let Some(reply) = Reply::take(&mut input) {
                self.idle.borrow_mut().push(socket);
                return reply;
            }
        }
        self.idle.borrow_mut().push(scripted.connect(self.node, Protocol::Redis));
        Reply::Error("no reply".to_owned())
    }
}

/// A job returns `None` after its first failed call.
impl Job {
    pub(super) async fn fill_groups(self, items: NamespaceId) -> Option<()> {
        for group in 0..GROUPS {
            let key = |item: usize| {
                item_key(&group.to_le_bytes(), &item.to_le_bytes()).expect("a short key")
            };
            let keys: Vec<_> = (0..ITEMS_PER_GROUP).map(key).collect();
            let puts: Vec<_> = keys
                .iter()
                .map(|key| write(items, key, Some(b"item"), Condition::Always))
                .collect();
            self.call(Mode::Lww, &puts).await.ok()?;
        }
        Some(())
    }

    pub(super) async fn lww(self, key_count: u32) -> Option<()> {
        let keys: Vec<String> = (0..key_count).map(|it| format!("{}-{it}", self.number)).collect();
        let writes = |value| {
            keys.iter()
                .map(|it| write(LWW, it.as_bytes(), value, Condition::Always))
                .collect::<Vec<_>>()
        };
        self.call(Mode::Lww, &writes(Some(b"first"))).await.ok()?;
        for value in [None, Some(&b"last"[..])] {
            self.call(Mode::Lww, &writes(value)).await.ok()?;
            self.expect_values(&keys, value).await?;
        }
        self.observations.borrow_mut().written.extend(keys);
        Some(())
    }

    /// Checks that no late attempt has replaced the last write of a key.
    pub(super) async fn audit(self) -> Option<()> {
        let keys = std::mem::take(&mut self.observations.borrow_mut().written);
        for keys in keys.chunks(64) {
            self.expect_values(keys, Some(b"last")).await?;
        }
        Some(())
    }

    pub(super) async fn lww_condition(self) -> Option<()> {
        let key = self.number.to_string();
        let answers = self
            .call(Mode::Lww, &[write(LWW, key.as_bytes(), Some(b"new"), Condition::IfAbsent)])
            .await;
        self.expect(&key, answers.ok()?[0].status, Status::OK);
        Some(())
    }

    pub(super) async fn linearizable(self, calls: Vec<RecordedCall>) -> Option<()> {
        let operations: Vec<_> = calls.iter().map(RecordedCall::operation).collect();
        let (Ok(answers) | Err(answers)) = self.call(Mode::Linearizable, &operations).await;
        let ended =
            calls.into_iter().zip(answers).map(|(call, it)| (call, self.scripted.now(), it));
        self.observations.borrow_mut().ended.extend(ended);
        Some(())
    }

    /// Reads a group as a range, and as the first page of a scan from its token.
    pub(super) async fn pages(self, namespace: NamespaceId) -> Option<()> {
        let group = (self.number % GROUPS).to_le_bytes();
        let selection = Selection::new(&group, &[], &[]);
        let (tokens, unused) = (
            selection.tokens(namespace, HASH_SEED),
            TokenRange { first: Token::MIN, last: Token::MIN },
        );
        for (flags, range, after) in
            [(READS | RANGE, unused, &selection.to_vec()[..]), (READS, tokens, &[])]
        {
            let (scan, began) = (
                Scan { namespace, count_max: 0, bytes_max: 0, flags, range, after },
                self.scripted.now(),
            );
            let answer = self.driver.page(Mode::Lww, scan).await;
            self.observe(began, failure_of(&answer))?;
            self.expect(
                "items of a page",
                ReadPageRef::decode(&answer.body).map(|it| it.reads.len()),
                Ok(ITEMS_PER_GROUP),
            );
        }
        Some(())
    }

    pub(super) async fn redis(self, pool: RedisPool) -> Option<()> {
        let key = &*self.number.to_string();
        for (command, expected) in [(&["SET", key, key][..], "OK"), (&["GET", key], key)] {
            let began = self.scripted.now();
            let reply = pool.call(&self.scripted, command).await;
            self.observe(
                began,
                if let Reply::Error(error) = &reply { Some(error.clone()) } else { None },
            )?;
            self.expect(key, reply, Reply::text(expected));
        }
        Some(())
    }

    /// The results are an error if any of them is.
    async fn call(
        &self,
        mode: Mode,
        operations: &[Operation<'_>],
    ) -> Result<Vec<Answer>, Vec<Answer>> {
        let began = self.scripted.now();
        let answers = match operations {
            [only] => vec![self.driver.execute(mode, *only).await],
            _ => self.driver.batch(mode, operations).await,
        };
        if self.observe(began, answers.iter().find_map(failure_of)).is_some() {
            Ok(answers)
        } else {
            Err(answers)
        }
    }

    async fn expect_values(&self, keys: &[String], value: Option<&[u8]>) -> Option<()> {
        let gets: Vec<_> = keys.iter().map(|key| get(key.as_bytes())).collect();
        for (key, answer) in keys.iter().zip(self.call(Mode::Lww, &gets).await.ok()?) {
            let found = ReadReply::decode(&answer.body)
                .map(|it| it.values.first().map(|it| it.value.to_vec()));
            self.expect(key, found, Ok(value.map(<[u8]>::to_vec)));
        }
        Some(())
    }

    fn expect<T: PartialEq + std::fmt::Debug>(&self, what: &str, found: T, expected: T) {
        if found != expected {
            self.observations
                .borrow_mut()
                .wrong
                .push(format!("{what}: found {found:?}, expected {expected:?}"));
        }
    }

    fn observe(&self, began: Instant, failure: Option<String>) -> Option<()> {
        let (observations, nanos) =
            (&mut *self.observations.borrow_mut(), self.scripted.now().nanos_since(began));
        observations.latencies_nanos.push(nanos);
        observations.slowest = observations.slowest.max((nanos, began));
        let Some(failure) = failure else { return Some(()) };
        observations.failures.push((began, failure));
        None
    }
}

fn failure_of(Answer { status, body }: &Answer) -> Option<String> {
    let describe =
        || format!("{status}: {}", decode_failure(*status, body).map_or("?", |it| it.message));
    (status.class() != Class::Answered).then(describe)
}

fn get(key: &[u8]) -> Operation<'_> {
    let (token, level, flags) =
        (Token::of(LWW, key, HASH_SEED), Level::Default, OperationFlags::default());
    Operation::Get(Get {
        token,
        namespace: LWW,
        key,
        level,
        primary: level,
        max_staleness_ms: 0,
        flags,
    })
}

/// A put, or a delete if there is no value.
fn write<'a>(
    namespace: NamespaceId,
    key: &'a [u8],
    value: Option<&'a [u8]>,
    condition: Condition,
) -> Operation<'a> {
    let is_inexact = condition != Condition::Always && namespace == LWW;
    let flags = OperationFlags::default().with_if(is_inexact, OperationFlags::STALE_OK);
    let (token, options) = (
        Token::of(namespace, key, HASH_SEED),
        WriteOptions { condition, flags, ..WriteOptions::default() },
    );
    match value.map(Into::into) {
        Some(value) => {
            Operation::Put(Put { token, namespace, key, value, ttl: Ttl::Never, options })
        }
        None => Operation::Delete(Delete { token, namespace, key, options }),
    }
}
