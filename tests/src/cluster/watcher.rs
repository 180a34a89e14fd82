//! Turns the gets of a simulated client into WATCH requests. The history records them as reads, so the checkers show
//! that their results are linearizable.
//!
//! Invariant checked: a node that runs undisturbed reports an acknowledged change, or fails, before a long wait ends.

use std::collections::BTreeMap;

use annulus_engine::sim::Rng;
use annulus_net::wire::fields::Version;
use annulus_net::wire::internal::{Watch, WatchKind};
use annulus_net::wire::operation::Get;

use crate::history::{Event, EventId, History};

/// A poll of the replicas, a read under way, a read on the first replica and a local read can each time out after 2 s.
const DELAY_NANOS_MAX: u64 = 8_500_000_000;
const WAITS_MS: [u32; 4] = [0, 300, 12_000, 12_000];

/// The versions that a client has last received, by key.
#[derive(Debug, Default)]
pub(super) struct Watcher {
    versions: BTreeMap<u32, Option<Version>>,
    /// Replies with a write that began after their request.
    pub(super) woken: u64,
}

impl Watcher {
    /// The request that replaces a get of this key.
    pub(super) fn request<'a>(&self, number: u32, get: &Get<'a>, rng: &mut Rng) -> Watch<'a> {
        let Get { token, namespace, key, flags, .. } = *get;
        let version = self.versions.get(&number).copied().flatten();
        Watch {
            token,
            namespace,
            key,
            flags,
            version,
            wait_ms: WAITS_MS[rng.index(WAITS_MS.len())],
            kind: WatchKind::Plain,
        }
    }

    /// A watch has ended. Returns a description if its reply came too late.
    pub(super) fn answered(&mut self, history: &History, id: EventId) -> Option<String> {
        let watch = &history.events[id];
        let found = watch.reading()?.winner().map(|it| it.version);
        let known = self.versions.insert(watch.key, found).flatten();
        // An absent key may have had values in between.
        let is_change =
            |version| if known.is_some() { Some(version) > known } else { Some(version) == found };
        let changes = |it: &&Event| {
            it.key == watch.key && it.receipt().is_some_and(|it| is_change(it.version))
        };
        let first = history.events.iter().filter(changes).min_by_key(|it| it.returned)?;
        self.woken += u64::from(first.invoked > watch.invoked);
        let nanos = watch.returned.saturating_sub(first.returned.max(watch.invoked));
        (found != known && nanos > DELAY_NANOS_MAX).then(|| {
            format!("watch {id} of key {} ended {} ms after a change", watch.key, nanos / 1_000_000)
        })
    }
}
