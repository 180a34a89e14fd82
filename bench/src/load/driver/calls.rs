//! The calls of the Rust driver as a [`Target`]. They use no bytes of the load loop, which polls them instead.
//!
//! Invariant: each call ends once, with the ID that it was given.

use std::collections::VecDeque;
use std::task::{Context, Poll};
use std::time::Duration;

use annulus_engine::model::{Token, TokenRange};
use annulus_net::client::{Error, Namespace, Read, ReadOptions, ScanOptions, WriteOptions};
use annulus_net::wire::{Class, OperationFlags};
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};

use crate::annulus::Levels;
use crate::target::{Reply, Target, Write};

/// The result of a call.
pub(super) enum Outcome {
    /// With the key.
    Read(Vec<u8>, Read),
    Written,
    Scanned(usize),
    Failed(Error),
}

impl Outcome {
    pub(super) fn reply(&self) -> Reply<'_> {
        match self {
            Outcome::Read(_, read) => {
                read.values.first().map_or(Reply::Absent, |it| Reply::Value(&it.value))
            }
            Outcome::Written => Reply::Written,
            Outcome::Scanned(count) => Reply::Scanned(u32::try_from(*count).unwrap_or(u32::MAX)),
            Outcome::Failed(Error::ConditionFailed { .. }) => Reply::Absent,
            Outcome::Failed(error) => match error.class() {
                Class::NotStarted => Reply::NotStarted(error.to_string()),
                Class::MayBeApplied => Reply::MayBeApplied(error.to_string()),
                Class::Answered | Class::Refused => Reply::Refused(error.to_string()),
            },
        }
    }
}

pub(super) struct Calls<'a> {
    namespace: &'a Namespace,
    levels: &'a Levels,
    running: FuturesUnordered<LocalBoxFuture<'a, (u32, Outcome)>>,
    /// Of new calls.
    timeout: Option<Duration>,
    /// For conditional writes: what the completed reads have found, oldest first, until a write of the key uses it.
    conditions: VecDeque<(Vec<u8>, WriteOptions)>,
}

impl<'a> Calls<'a> {
    pub(super) fn new(namespace: &'a Namespace, levels: &'a Levels) -> Calls<'a> {
        Calls {
            namespace,
            levels,
            running: FuturesUnordered::new(),
            timeout: None,
            conditions: VecDeque::new(),
        }
    }

    /// Begins the new calls. Returns one that has ended, if there is any.
    pub(super) fn poll_next(&mut self, context: &mut Context<'_>) -> Option<(u32, Outcome)> {
        let Poll::Ready(Some((id, mut outcome))) = self.running.poll_next_unpin(context) else {
            return None;
        };
        if let (true, Outcome::Read(key, read)) = (self.levels.conditional, &mut outcome) {
            self.conditions
                .push_back((std::mem::take(key), WriteOptions::default().if_unchanged(read)));
        }
        Some((id, outcome))
    }

    pub(super) fn forget_conditions(&mut self) {
        self.conditions.clear();
    }

    fn begin(&mut self, id: u32, call: impl Future<Output = Result<Outcome, Error>> + 'a) {
        self.running
            .push(Box::pin(async move { (id, call.await.unwrap_or_else(Outcome::Failed)) }));
    }

    fn write_options(&mut self, key: &[u8]) -> WriteOptions {
        let read = self.conditions.iter().position(|(read, _)| read == key);
        let options =
            read.and_then(|at| self.conditions.remove(at)).map(|(_, it)| it).unwrap_or_default();
        WriteOptions { level: self.levels.write, timeout: self.timeout, ..options }
    }

    fn begin_put(&mut self, id: u32, write: &Write<'_>, options: WriteOptions) {
        let (namespace, key, value) = (self.namespace, write.key.to_vec(), write.value.to_vec());
        self.begin(id, async move {
            namespace.put_with(&key, &value, &options).await.map(|_| Outcome::Written)
        });
    }
}

impl Target for Calls<'_> {
    fn start(&mut self, _out: &mut Vec<u8>) {}

    fn ready(&self) -> bool {
        true
    }

    fn set_time(&mut self, now: Duration, deadline: Duration) {
        self.timeout = Some(deadline.saturating_sub(now));
    }

    fn get(&mut self, id: u32, key: &[u8], _out: &mut Vec<u8>) {
        let flags =
            OperationFlags::default().with_if(!self.levels.conditional, OperationFlags::NO_CONTEXT);
        let options = ReadOptions {
            level: self.levels.read,
            flags,
            timeout: self.timeout,
            ..ReadOptions::default()
        };
        let (namespace, key) = (self.namespace, key.to_vec());
        self.begin(id, async move {
            let read = namespace.read(&key, &options).await?;
            Ok(Outcome::Read(key, read))
        });
    }

    fn put(&mut self, id: u32, write: &Write<'_>, _out: &mut Vec<u8>) {
        let options = self.write_options(write.key);
        self.begin_put(id, write, options);
    }

    fn put_with_ttl(
        &mut self,
        id: u32,
        write: &Write<'_>,
        ttl: Duration,
        _out: &mut Vec<u8>,
    ) -> bool {
        let options = self.write_options(write.key).with_ttl(ttl);
        self.begin_put(id, write, options);
        true
    }

    fn delete(&mut self, id: u32, key: &[u8], _out: &mut Vec<u8>) -> bool {
        let (namespace, options, key) = (self.namespace, self.write_options(key), key.to_vec());
        self.begin(id, async move {
            namespace.delete_with(&key, &options).await.map(|_| Outcome::Written)
        });
        true
    }

    fn scan(&mut self, id: u32, key: &[u8], count: u32, _out: &mut Vec<u8>) -> bool {
        let (namespace, timeout) = (self.namespace, self.timeout);
        let first = namespace.token(key, OperationFlags::default());
        self.begin(id, async move {
            let range = TokenRange { first: first?, last: Token::MAX };
            let options =
                ScanOptions { range, count_max: count, timeout, ..ScanOptions::default() };
            let page = namespace.scan(options).next_page().await?;
            Ok(Outcome::Scanned(page.map_or(0, |it| it.len())))
        });
        true
    }

    fn receive(
        &mut self,
        _bytes: &[u8],
        _out: &mut Vec<u8>,
        _done: &mut dyn FnMut(u32, Reply<'_>),
    ) -> Result<(), String> {
        unreachable!("the driver reads its own sockets")
    }
}
