//! Collects snapshots from the shards.
//!
//! Invariant: however many requests wait, they reach the shards at most once per [`COLLECT_INTERVAL`].

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use annulus_node::metrics::{NodeSnapshot, Process, ShardSnapshot};
use futures_channel::{mpsc, oneshot};
use futures_util::StreamExt;
use tokio::time::{Instant, timeout};

use crate::source::{Detail, Source};

/// Shortest interval between two requests to the shards; replies in between repeat the last result.
pub const COLLECT_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for a shard's reply; a shard that takes longer makes the node unhealthy.
pub const COLLECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The shards' snapshots, and how many are missing.
pub(super) struct Collected {
    pub(super) node: NodeSnapshot,
    pub(super) missing: usize,
    /// The last snapshot of each missing shard that has ever replied.
    silent: Vec<ShardSnapshot>,
}

impl Collected {
    /// The node, with the last known state of the shards that have not replied.
    pub(super) fn with_silent_shards(&self) -> NodeSnapshot {
        let mut node = self.node.clone();
        node.shards.extend_from_slice(&self.silent);
        node
    }

    fn keep_silent_shards(&mut self, before: &Collected) {
        let has_replied = |shard| self.node.shards.iter().any(|it| it.shard == shard);
        let known = before.node.shards.iter().chain(&before.silent);
        self.silent = known.filter(|it| !has_replied(it.shard)).cloned().collect();
    }
}

/// Collects snapshots for all waiting requests, at most once per interval.
pub(super) async fn collect(
    source: Arc<dyn Source>,
    mut queue: mpsc::UnboundedReceiver<oneshot::Sender<Arc<Collected>>>,
) {
    let last: RefCell<Option<(Instant, Arc<Collected>)>> = RefCell::new(None);
    while let Some(reply) = queue.next().await {
        let fresh = last
            .borrow()
            .as_ref()
            .filter(|(at, _)| at.elapsed() < COLLECT_INTERVAL)
            .map(|(_, collected)| collected.clone());
        let collected = match fresh {
            Some(collected) => collected,
            None => {
                let mut collected = collect_once(source.as_ref(), Detail::All).await;
                if let Some((_, before)) = last.borrow().as_ref() {
                    collected.keep_silent_shards(before);
                }
                let collected = Arc::new(collected);
                *last.borrow_mut() = Some((Instant::now(), collected.clone()));
                collected
            }
        };
        // The client may be gone; the result serves the next one.
        let _ = reply.send(collected);
    }
}

/// The counters of a node, from the shards that reply in time.
pub async fn counters_of(source: &dyn Source) -> NodeSnapshot {
    collect_once(source, Detail::Counters).await.node
}

async fn collect_once(source: &dyn Source, detail: Detail) -> Collected {
    let (reply, answers) = mpsc::unbounded();
    source.ask(detail, reply);
    let count = source.shard_count();
    let mut shards = Vec::with_capacity(count);
    let mut answers = answers.take(count);
    let gather = async {
        while let Some(snapshot) = answers.next().await {
            shards.push(snapshot);
        }
    };
    // A shard that does not reply in time is not in the sums, and counted as missing.
    let _ = timeout(COLLECT_TIMEOUT, gather).await;
    shards.sort_by_key(|snapshot: &ShardSnapshot| snapshot.shard);
    let missing = count - shards.len();
    let node = NodeSnapshot { shards, process: Process::probe(), ..source.describe() };
    Collected { node, missing, silent: Vec::new() }
}
