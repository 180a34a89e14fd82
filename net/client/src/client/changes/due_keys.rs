//! Reads the keys that an [`ExpiryTracker`] finds due, while the requests of their feed continue.
//!
//! Invariant: at most one batch is in flight, and the feed never waits for it.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use annulus_model::{Instant, Record};
use annulus_wire::fields::OperationFlags;
use futures_channel::oneshot;

use crate::client::types::{BatchAnswer, BatchOperation, Error, ReadOptions, Result};
use crate::client::{Client, Namespace};
use crate::expiry::{Consumer, ExpiryTracker, Finding};

const KEYS_PER_BATCH_MAX: usize = 1_000;

type Reading = Pin<Box<dyn Future<Output = Vec<(Record, Result<BatchAnswer>)>> + Send>>;

pub(super) struct DueKeys {
    pub(super) tracker: ExpiryTracker,
    /// The last error since all due keys were checked.
    failure: Option<Error>,
    reading: Option<Reading>,
    alarm: Option<(Instant, oneshot::Receiver<()>)>,
}

impl DueKeys {
    pub(super) fn new(consumer: Consumer) -> DueKeys {
        DueKeys { tracker: ExpiryTracker::new(consumer), failure: None, reading: None, alarm: None }
    }

    /// Why some due key is still unchecked.
    pub(super) fn failure(&self) -> Option<Error> {
        self.failure.clone().filter(|_| !self.tracker.has_checked_all())
    }

    /// Returns the expiries that the next batch has found. `client` must be [local](Client::local).
    pub(super) fn poll_expired(
        &mut self,
        namespace: &Namespace,
        client: &Client,
        context: &mut Context<'_>,
    ) -> Poll<Vec<Record>> {
        let timer = &client.pool.timer;
        let reading = match &mut self.reading {
            Some(reading) => reading,
            idle @ None => {
                let Some(at) = self.tracker.next_check() else { return Poll::Pending };
                if timer.clock.now() < at {
                    self.alarm.take_if(|(set_for, _)| *set_for != at);
                    let (_, alarm) = self.alarm.get_or_insert_with(|| (at, timer.wait_until(at)));
                    let _ = ready!(Pin::new(alarm).poll(context));
                }
                self.alarm = None;
                let due = self.tracker.take_due(timer.clock.now(), KEYS_PER_BATCH_MAX);
                idle.insert(Box::pin(read(namespace.unordered(), due)))
            }
        };
        let results = ready!(reading.as_mut().poll(context));
        self.reading = None;
        let now = timer.clock.now();
        let conclude = |(delete, result)| {
            let finding = match result {
                Ok(BatchAnswer::Read(read)) => {
                    read.values.first().map_or(Finding::Absent, |it| Finding::Present(it.version))
                }
                failed => {
                    self.failure = failed.err();
                    Finding::Failed
                }
            };
            self.tracker.conclude(delete, finding, now)
        };
        let expired = results.into_iter().filter_map(conclude).collect();
        self.failure.take_if(|_| self.tracker.has_checked_all());
        Poll::Ready(expired)
    }
}

async fn read(namespace: Namespace, due: Vec<Record>) -> Vec<(Record, Result<BatchAnswer>)> {
    let get = |record: &Record| {
        let flags = OperationFlags::of_record(record).with(OperationFlags::VERSION_ONLY);
        let options = ReadOptions { flags, ..ReadOptions::default() };
        BatchOperation::Get { key: record.key.clone(), options }
    };
    let results = namespace.batch(&Vec::from_iter(due.iter().map(get)), None).await;
    due.into_iter().zip(results).collect()
}
