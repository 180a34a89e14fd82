//! A connection to Annulus that sends its reads and writes in BATCH requests.
//!
//! A batch is sent when it is full, or with the next write to the socket. Batches beyond the server's window wait
//! here in order.
//!
//! Invariant: each operation gets exactly one reply: its own result, or that of its whole batch.

use std::collections::VecDeque;
use std::time::Duration;

use ahash::AHashMap;
use annulus_engine::model::Instant;
use annulus_net::client_connection::Event;
use annulus_net::wire::codec::Malformed;
use annulus_net::wire::fields::OnceId;
use annulus_net::wire::hello::FEATURE_NO_CONTEXT;
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::response::decode_batch;
use annulus_net::wire::{Condition, Status, Ttl, batch};

use super::{Annulus, InvalidReply, RequestKind, UNSENT, answer};
use crate::target::{Reply, Target, Write};

#[derive(Debug)]
struct Entry {
    id: u32,
    kind: RequestKind,
    key_size: usize,
    value_size: usize,
    /// Its idempotency key.
    once: Option<OnceId>,
}

#[derive(Debug, Default)]
struct Batch {
    entries: Vec<Entry>,
    /// The key and the value of each entry.
    bytes: Vec<u8>,
    /// The deadline of the first entry.
    deadline: Instant,
}

#[derive(Debug)]
pub(crate) struct Batches {
    /// Provides the handshake, the routing and the time.
    single: Annulus,
    size: usize,
    /// The last one takes further operations until it is full.
    unsent: VecDeque<Batch>,
    /// By the connection's id.
    sent: AHashMap<u32, Batch>,
    spare: Vec<Batch>,
}

impl Batches {
    pub(crate) fn new(single: Annulus, size: u16) -> Batches {
        let (unsent, sent, spare) = Default::default();
        Batches { single, size: size.into(), unsent, sent, spare }
    }

    fn add(&mut self, id: u32, kind: RequestKind, key: &[u8], value: &[u8]) {
        let once = (kind != RequestKind::Get).then(|| self.single.take_once(key)).flatten();
        let mut batch =
            self.unsent.pop_back_if(|last| last.entries.len() < self.size).unwrap_or_else(|| {
                let mut batch = self.spare.pop().unwrap_or_default();
                batch.entries.clear();
                batch.bytes.clear();
                Batch { deadline: self.single.deadline, ..batch }
            });
        batch.entries.push(Entry { id, kind, key_size: key.len(), value_size: value.len(), once });
        batch.bytes.extend_from_slice(key);
        batch.bytes.extend_from_slice(value);
        self.unsent.push_back(batch);
    }
}

impl Drop for Batches {
    fn drop(&mut self) {
        let entries = self.unsent.iter().chain(self.sent.values()).flat_map(|it| &it.entries);
        entries.for_each(|it| self.single.plan.release(it.once));
    }
}

impl Target for Batches {
    fn start(&mut self, out: &mut Vec<u8>) {
        self.single.start(out);
    }

    fn ready(&self) -> bool {
        self.single.ready()
    }

    fn check_sizes(&self, key_size: usize, value_size: usize) -> Result<(), String> {
        self.single.check_sizes(key_size, value_size)?;
        let Some(welcome) = &self.single.welcome else { return Ok(()) };
        let (count_max, bytes_max) =
            (welcome.limits.batch_count_max, welcome.limits.message_size_max);
        let (key, value) = (vec![0; key_size], vec![0; value_size]);
        let once = self.single.plan.writers.as_ref().map(|_| OnceId { client: 1, number: 1 });
        let largest = self.single.plan.put(
            &key,
            &value,
            Duration::from_secs(1).into(),
            Condition::Always,
            once,
        );
        if self.size > count_max as usize
            || batch::size(&vec![largest; self.size]) > bytes_max as usize
        {
            return Err(format!(
                "batches of {} operations exceed the server's limit of {count_max} operations or {bytes_max} bytes",
                self.size
            ));
        }
        Ok(())
    }

    fn serves(&self, key: &[u8]) -> bool {
        self.single.serves(key)
    }

    fn lane(&self) -> usize {
        self.single.lane()
    }

    fn set_time(&mut self, now: Duration, deadline: Duration) {
        self.single.set_time(now, deadline);
    }

    fn get(&mut self, id: u32, key: &[u8], _out: &mut Vec<u8>) {
        self.add(id, RequestKind::Get, key, &[]);
    }

    fn put(&mut self, id: u32, write: &Write<'_>, _out: &mut Vec<u8>) {
        self.add(id, RequestKind::Put(Ttl::Default), write.key, write.value);
    }

    fn put_with_ttl(
        &mut self,
        id: u32,
        write: &Write<'_>,
        ttl: Duration,
        _out: &mut Vec<u8>,
    ) -> bool {
        self.add(id, RequestKind::Put(ttl.into()), write.key, write.value);
        true
    }

    fn flush(&mut self, out: &mut Vec<u8>) {
        let Annulus { connection: Some(connection), welcome: Some(welcome), plan, now, .. } =
            &mut self.single
        else {
            return;
        };
        while connection.room() > 0
            && let Some(batch) = self.unsent.pop_front()
        {
            let mut bytes = &batch.bytes[..];
            let operation = |entry: &Entry| {
                let (key, rest) = bytes.split_at(entry.key_size);
                let (value, rest) = rest.split_at(entry.value_size);
                bytes = rest;
                match entry.kind {
                    RequestKind::Put(ttl) => {
                        plan.put(key, value, ttl, Condition::Always, entry.once)
                    }
                    _ if welcome.features & FEATURE_NO_CONTEXT == 0 => {
                        plan.get(key).for_any_receiver()
                    }
                    _ => plan.get(key),
                }
            };
            let operations: Vec<_> = batch.entries.iter().map(operation).collect();
            let Ok(id) =
                connection.send(*now, batch.deadline, 0, &Outgoing::Batch(&operations), out)
            else {
                return self.unsent.push_front(batch);
            };
            connection.fill_output(out, usize::MAX);
            self.sent.insert(id, batch);
        }
    }

    fn receive(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
        done: &mut dyn FnMut(u32, Reply<'_>),
    ) -> Result<(), String> {
        let Annulus { connection: Some(connection), welcome: Some(_), plan, now, .. } =
            &mut self.single
        else {
            return self.single.receive(bytes, out, done);
        };
        let mut outcome = Ok(());
        let mut visit = |event: Event<'_>| {
            if let Event::Reply(reply) = event
                && let Some(batch) = self.sent.remove(&reply.id)
            {
                batch.entries.iter().for_each(|it| plan.release(it.once));
                let mut resent = Batch { deadline: batch.deadline, ..Batch::default() };
                if outcome.is_ok() {
                    outcome = answer_all(&batch, reply.status, reply.body, &mut resent, done);
                }
                if !resent.entries.is_empty() {
                    self.unsent.push_front(resent);
                }
                self.spare.push(batch);
            }
        };
        connection.receive(bytes, &mut visit).map_err(|lost| lost.to_string())?;
        while let Some(late) = self.unsent.pop_front_if(|batch| batch.deadline <= *now) {
            late.entries.iter().for_each(|it| plan.release(it.once));
            late.entries.iter().for_each(|it| done(it.id, Reply::NotStarted(UNSENT.to_owned())));
        }
        outcome.map_err(|error| error.to_string())
    }
}

/// Passes on the result of each operation in the reply to a batch. Writes whose idempotency keys were refused are added
/// to `resent` instead, without those keys.
fn answer_all(
    Batch { entries, bytes, .. }: &Batch,
    status: Status,
    body: &[u8],
    resent: &mut Batch,
    done: &mut dyn FnMut(u32, Reply<'_>),
) -> Result<(), InvalidReply> {
    if status != Status::OK {
        return entries.iter().try_for_each(|it| answer(it.id, it.kind, status, body, done));
    }
    Ok(decode_batch(body, &mut |result| {
        let entry =
            entries.get(result.index as usize).ok_or(Malformed("a batch has too many results"))?;
        if result.status == Status::OLD_ID && entry.once.is_some() {
            let size = |it: &Entry| it.key_size + it.value_size;
            let start: usize = entries[..result.index as usize].iter().map(size).sum();
            resent.bytes.extend_from_slice(&bytes[start..start + size(entry)]);
            resent.entries.push(Entry { once: None, ..*entry });
            return Ok(());
        }
        let answered = answer(entry.id, entry.kind, result.status, result.body, done);
        answered.map_err(|_| Malformed("invalid result in a batch"))
    })?)
}
