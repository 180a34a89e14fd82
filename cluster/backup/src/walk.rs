//! A pass over all live keys of a restore's sources. One thread for each stripe merges the records and
//! collects them into batches, which the caller's thread consumes concurrently.
//!
//! Invariant: the number and the size of the batches are bounded, so a slow cluster slows down the
//! reading. The threads end when the pass is dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_engine::model::{NamespaceId, RecordRef, Value, WallMicros};
use annulus_net::wire::OperationFlags;
use annulus_node::metadata::namespaces::Mode;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use indicatif::ProgressBar;
use tokio::sync::{Semaphore, mpsc};

use super::destination::{Destination, Destinations, Item, marker_key};
use super::holes::Hole;
use super::merger::Merger;
use super::reader::{STRIPES, Sources, groups_of};
use super::{BackupError, Result};

/// Keys and bytes of a batch.
const BATCH_COUNT: usize = 500;
const BATCH_BYTES: usize = 512 << 10;
/// Bytes of the unfinished batches of one thread, for all namespaces together.
const UNFINISHED_BYTES_MAX: usize = 8 * BATCH_BYTES;
/// Batches that wait for their replies: for each shard of the cluster, and the bounds of the total.
const BATCHES_PER_SHARD: usize = 4;
const BATCHES_MIN: usize = 16;
const BATCHES_MAX: usize = 128;
/// Linearizable batches of one stripe that wait for their replies, and the bytes of each. Consecutive
/// batches of a stripe go to the same shard, and each of their keys needs a round of consensus there.
const LINEARIZABLE_BATCHES_MAX: usize = 3;
const LINEARIZABLE_BATCH_BYTES: usize = 256 << 10;

/// Passes the live keys of the sources to a consumer in batches.
pub(super) struct Walk<'a> {
    sources: &'a Arc<Sources>,
    now: WallMicros,
    batches_max: usize,
    bar: &'a ProgressBar,
}

/// What a pass has met besides the keys.
#[derive(Default)]
pub(super) struct Walked {
    /// The IDs of the namespaces that contain the marker of a restore.
    pub(super) marked: BTreeSet<u32>,
    /// As in [`Merger::found_holes`].
    pub(super) holes: Vec<(usize, Hole)>,
}

struct Batch {
    stripe: usize,
    namespace: NamespaceId,
    items: Vec<Item>,
}

impl<'a> Walk<'a> {
    /// Skips values that have expired at `now`. `shard_count` is this process's part of the cluster's shards.
    pub(super) fn new(
        sources: &'a Arc<Sources>,
        now: WallMicros,
        shard_count: u32,
        bar: &'a ProgressBar,
    ) -> Walk<'a> {
        let batches_max =
            (shard_count as usize * BATCHES_PER_SHARD).clamp(BATCHES_MIN, BATCHES_MAX);
        Walk { sources, now, batches_max, bar }
    }

    /// Passes the keys of the destinations' namespaces to `consume`, in batches.
    pub(super) async fn all(
        &self,
        destinations: &Destinations,
        consume: impl AsyncFn(NamespaceId, &Destination, Vec<Item>) -> Result<()>,
    ) -> Result<Walked> {
        let (sender, mut receiver) = mpsc::channel(STRIPES);
        let threads = (0..STRIPES).map(|stripe| {
            let namespaces = destinations.iter().map(|(id, it)| (*id, OpenBatch::new(it)));
            let collector = Collector {
                stripe,
                namespaces: namespaces.collect(),
                bytes: 0,
                walked: Walked::default(),
                now: self.now,
                sender: sender.clone(),
            };
            let sources = Arc::clone(self.sources);
            tokio::task::spawn_blocking(move || collector.run(&sources))
        });
        let threads: Vec<_> = threads.collect();
        drop(sender);
        let (reader, consume) = (&self.sources.reader, &consume);
        let fetched_before = reader.fetched_bytes();
        self.bar.reset();
        self.bar.set_length(self.sources.table_bytes());
        let permits =
            &Vec::from_iter((0..STRIPES).map(|_| Semaphore::new(LINEARIZABLE_BATCHES_MAX)));
        let batches = stream::poll_fn(move |context| receiver.poll_recv(context));
        let consumed = batches.map(|batch| async move {
            let Batch { stripe, namespace, items } = batch?;
            let destination = &destinations[&namespace];
            let _permit = if destination.mode == Mode::Linearizable {
                Some(permits[stripe].acquire().await.expect("the semaphore is never closed"))
            } else {
                None
            };
            self.bar.set_position(reader.fetched_bytes() - fetched_before);
            consume(namespace, destination, items).await
        });
        consumed.buffer_unordered(self.batches_max).try_collect::<()>().await?;
        let mut walked = Walked::default();
        for thread in threads {
            let part = thread.await.map_err(|error| BackupError::Failed(error.to_string()))?;
            walked.marked.extend(part.marked);
            walked.holes.extend(part.holes);
        }
        let (requests, bytes) = (reader.request_count(), reader.fetched_bytes());
        tracing::debug!(requests, bytes, "read the tables of the backup");
        Ok(walked)
    }
}

/// The batch that a thread is collecting for a namespace.
struct OpenBatch {
    mode: Mode,
    stored_mode: Mode,
    items: Vec<Item>,
    bytes: usize,
}

impl OpenBatch {
    fn new(&Destination { mode, stored_mode, .. }: &Destination) -> OpenBatch {
        OpenBatch { mode, stored_mode, items: Vec::new(), bytes: 0 }
    }
}

/// The state of one thread.
struct Collector {
    stripe: usize,
    namespaces: BTreeMap<NamespaceId, OpenBatch>,
    /// Of all unfinished batches.
    bytes: usize,
    walked: Walked,
    now: WallMicros,
    sender: mpsc::Sender<Result<Batch>>,
}

impl Collector {
    /// An error is sent in place of a batch.
    fn run(mut self, sources: &Sources) -> Walked {
        if let Err(error) = self.read(sources) {
            // The pass may have ended already.
            let _ = self.sender.blocking_send(Err(error));
        }
        self.walked
    }

    fn read(&mut self, sources: &Sources) -> Result<()> {
        let (groups, stripe) = (groups_of(self.namespaces.keys().copied()), self.stripe);
        for segment in groups.into_iter().flat_map(|group| sources.segments(group, stripe)) {
            let mut merger = Merger::new(sources, &segment);
            while merger.next_key()? {
                self.add(&merger)?;
            }
            self.walked.holes.append(&mut merger.found_holes);
            tracing::trace!(open_tables = merger.open_tables_max, "merged a token range");
        }
        self.send_all()
    }

    fn add(&mut self, merger: &Merger<'_>) -> Result<()> {
        let key = merger.key();
        let Some(batch) = self.namespaces.get_mut(&key.namespace) else { return Ok(()) };
        let values = merger.live_values(batch.stored_mode, self.now)?;
        if values.is_empty() {
            return Ok(());
        }
        if key.key == marker_key(key.namespace) {
            self.walked.marked.insert(key.namespace.0);
            return Ok(());
        }
        let record = RecordRef { value: Value::EMPTY, ..key }.to_owned();
        let item = Item {
            flags: OperationFlags::of_record(&record),
            key: record.key,
            values: values.into_iter().map(|it| (it.value, it.expiry_ms)).collect(),
        };
        let bytes = item.size() + size_of::<Item>();
        (batch.bytes, self.bytes) = (batch.bytes + bytes, self.bytes + bytes);
        batch.items.push(item);
        let bytes_max =
            if batch.mode == Mode::Linearizable { LINEARIZABLE_BATCH_BYTES } else { BATCH_BYTES };
        if batch.items.len() >= BATCH_COUNT || batch.bytes >= bytes_max {
            self.bytes -= std::mem::take(&mut batch.bytes);
            let items = std::mem::take(&mut batch.items);
            send(&self.sender, Batch { stripe: self.stripe, namespace: key.namespace, items })?;
        }
        if self.bytes >= UNFINISHED_BYTES_MAX { self.send_all() } else { Ok(()) }
    }

    fn send_all(&mut self) -> Result<()> {
        for (id, batch) in self.namespaces.iter_mut().filter(|(_, it)| !it.items.is_empty()) {
            self.bytes -= std::mem::take(&mut batch.bytes);
            let items = std::mem::take(&mut batch.items);
            send(&self.sender, Batch { stripe: self.stripe, namespace: *id, items })?;
        }
        assert_eq!(self.bytes, 0);
        Ok(())
    }
}

/// Waits until the batch is queued.
fn send(sender: &mpsc::Sender<Result<Batch>>, batch: Batch) -> Result<()> {
    let sent = sender.blocking_send(Ok(batch));
    sent.map_err(|_| BackupError::Failed("the restore has ended".to_owned()))
}
