//! Readers of the change feeds of a simulated cluster (`feed/reader.rs`), and the checks of their mirrors.
//!
//! Invariant: they exchange only bytes with the shard servers of production, over the same streams as other clients.

mod reader;

use std::collections::BTreeMap;
use std::rc::Rc;

use annulus_engine::model::{Instant, NamespaceId, Record, RecordRef, Timestamp, WallMicros};
use annulus_engine::shard::ScanRequest;
use annulus_net::wire::changes::Exceptions;
use annulus_net::wire::status::Status;
use annulus_node::{ConnectionKey, FeedRule, with_client_record};

use self::reader::Reader;
use super::client::{Client, ClientAction};
use super::history_log::key_name;
use super::watcher::Watcher;
use super::wires::Output;
use super::{FEW, ITEM_REGISTERS, LWW, REGISTERS, SimCluster, has_registers, host};
use crate::checker::{self, Violation};

/// The numbers of the readers: above those of operators, and below those of Redis clients.
pub(super) const NUMBERS: std::ops::Range<u32> = 320..336;
/// Time for all readers to catch up when no fault is active, in nanoseconds.
const CATCH_UP_NANOS: u64 = 60_000_000_000;
/// The longest additional wait for a clock that was ahead, in microseconds. Beyond it, only the cursors are checked.
const SKEW_US_MAX: u64 = 600_000_000;
/// Time for a node to start, in nanoseconds.
const START_NANOS: u64 = 2_000_000_000;
/// Time for a node to notice that another one is down, in nanoseconds.
const LINK_NANOS: u64 = 60_000_000;
/// The longest pause between two watches of a client, in nanoseconds.
const WATCHER_PAUSE_NANOS: u64 = 20_000_000;

/// The change feeds of a cluster, and their readers.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct FeedOptions {
    /// The initial retention, in milliseconds.
    pub retention_ms: u64,
    /// Readers of each namespace.
    pub readers: u32,
    /// Whether readers restart, sleep and change their node.
    pub is_erratic: bool,
    /// Whether they also change the retention, and turn the feed off and on.
    pub changes_retention: bool,
    /// The longest pause between a reply and the next request, in nanoseconds.
    pub pause_max: u64,
    /// Turned off only in tests that show why it is needed.
    pub disabled_rule: Option<FeedRule>,
    /// Whether readers accept cursors with exceptions, except when they are audited.
    pub allows_missing_nodes: bool,
    /// Whether those cursors must also cover the acknowledged writes of the missing nodes, in a linearizable namespace.
    pub needs_majority: bool,
    /// Whether readers always end when they have caught up, and then start again.
    pub catches_up: bool,
    /// Whether the linearizable namespace has the feed, instead of the last-write-wins namespaces.
    pub is_linearizable: bool,
    /// Keys of each namespace.
    keys: u32,
}

impl Default for FeedOptions {
    /// One steady reader, and the shortest retention.
    fn default() -> FeedOptions {
        FeedOptions {
            retention_ms: 10_000,
            readers: 1,
            is_erratic: false,
            changes_retention: false,
            pause_max: 20_000_000,
            disabled_rule: None,
            allows_missing_nodes: false,
            needs_majority: false,
            catches_up: false,
            is_linearizable: false,
            keys: 0,
        }
    }
}

#[derive(Default)]
pub(super) struct FeedReaders {
    readers: Vec<Reader>,
    pub(super) is_quiet: bool,
}

impl FeedReaders {
    pub(super) fn next_at(&self) -> Option<Instant> {
        self.readers.iter().filter_map(Reader::next_at).min()
    }

    pub(super) fn act(&mut self, now: Instant, actions: &mut Vec<ClientAction>) {
        for reader in self.readers.iter_mut().filter(|it| it.next_at().is_some_and(|at| at <= now))
        {
            reader.act(now, self.is_quiet, actions);
        }
    }

    pub(super) fn deliver(
        &mut self,
        number: u32,
        key: ConnectionKey,
        output: Output,
        now: Instant,
        actions: &mut Vec<ClientAction>,
    ) {
        self.readers[(number - NUMBERS.start) as usize].deliver(key, output, now, actions);
    }
}

impl SimCluster {
    /// Turns on the feeds and adds their readers, before the first node starts.
    ///
    /// # Panics
    /// When the cluster is not finalized.
    pub fn add_feeds(&mut self, options: FeedOptions) {
        let mut schema =
            (**self.common.schemas[0].as_ref().expect("the first node is a member")).clone();
        let keys = self.mix.targets.iter().map(|target| target.keys).max().unwrap_or(0);
        let ids: &[_] =
            if options.is_linearizable { &[REGISTERS, ITEM_REGISTERS] } else { &[LWW, FEW] };
        let found: Vec<_> =
            ids.iter().filter_map(|id| Some((*id, schema.get(*id)?.name.clone()))).collect();
        for namespace in found {
            schema
                .set_feed(&namespace.1, options.retention_ms, WallMicros(1))
                .expect("a finalized cluster");
            for _ in 0..options.readers {
                let number =
                    NUMBERS.start + u32::try_from(self.feeds.readers.len()).expect("a few readers");
                let (seed, options) = (self.rng.next_u64(), FeedOptions { keys, ..options });
                let reader = Reader::new(
                    number,
                    self.node_count(),
                    seed,
                    options,
                    namespace.clone(),
                    self.credential.clone(),
                );
                self.feeds.readers.push(reader);
            }
        }
        let schema = Rc::new(schema);
        self.common.generations.borrow_mut().note(host::node_id(0), &schema);
        self.common.schemas.iter_mut().flatten().for_each(|first| *first = Rc::clone(&schema));
        self.common.disabled_feed_rule = options.disabled_rule;
    }

    /// Adds a client that only watches linearizable keys.
    pub(crate) fn add_watcher(&mut self) {
        let mut mix = self.mix.clone();
        mix.targets.retain(|target| has_registers(target.namespace));
        mix.targets.iter_mut().for_each(|target| target.weights = [1, 0, 0, 0, 0]);
        let (number, seed) =
            (u32::try_from(self.clients.len()).expect("a few clients"), self.rng.next_u64());
        let mut client =
            Client::new(number, self.node_count(), seed, &mix, WATCHER_PAUSE_NANOS, self.now());
        (client.watcher, client.credential) = (Some(Watcher::default()), self.credential.clone());
        self.clients.push(client);
    }

    /// The number of watches that a write has ended.
    pub(crate) fn woken_watches(&self) -> u64 {
        self.clients.iter().filter_map(|client| Some(client.watcher.as_ref()?.woken)).sum()
    }

    /// Turns off a rule of the change feed on the nodes that start from now on.
    pub fn disable_feed_rule(&mut self, rule: FeedRule) {
        self.common.disabled_feed_rule = Some(rule);
    }

    /// Starts the members one after another, as an operator does.
    pub fn start_in_turn(&mut self) {
        for node in self.member_numbers() {
            self.start(node);
            self.drive_until(self.now().after_nanos(START_NANOS), |it| it.is_up(node));
            self.drive(LINK_NANOS);
        }
    }

    /// Stops the readers. They keep their mirrors and cursors.
    pub fn stop_feed_readers(&mut self) {
        self.for_feed_readers(Reader::stop);
    }

    /// Lets the readers continue from their cursors.
    pub fn resume_feed_readers(&mut self) {
        self.for_feed_readers(|reader, now, actions| reader.resume(now, false, actions));
    }

    /// Lets the readers discard their mirrors and begin full copies.
    pub fn restart_feed_copies(&mut self) {
        self.for_feed_readers(Reader::begin_copy);
    }

    fn for_feed_readers(
        &mut self,
        mut call: impl FnMut(&mut Reader, Instant, &mut Vec<ClientAction>),
    ) {
        let (now, mut actions) = (self.now(), Vec::new());
        self.feeds.readers.iter_mut().for_each(|reader| call(reader, now, &mut actions));
        self.grant(&mut actions, now);
    }

    /// Lets the readers catch up and stop, and compares their mirrors with the replicas. Call it when no fault and no write
    /// is in progress; [`SimCluster::violations`] returns the result.
    pub fn audit_feeds(&mut self) {
        // After a clock was ahead, cursors wait until the real time has reached its timestamps.
        let shards = self.nodes.iter().flat_map(|node| &node.hosts).filter_map(|host| host.shard());
        let latest_us = shards.map(|shard| shard.clock_last().wall().0).max().unwrap_or(0);
        let skew_us = latest_us.saturating_sub(self.runtime().true_wall().0);
        for _ in &self.feeds.readers {
            self.audits.unaudited_mirrors.count(skew_us > SKEW_US_MAX);
        }
        if self.feeds.readers.is_empty() || skew_us > SKEW_US_MAX {
            return;
        }
        self.for_feed_readers(|reader, now, actions| reader.resume(now, true, actions));
        let until = self.now().after_nanos(CATCH_UP_NANOS + skew_us * 1000);
        self.drive_until(until, |cluster| cluster.feeds.next_at().is_none());
        for at in 0..self.feeds.readers.len() {
            let reader = &self.feeds.readers[at];
            let wrong = match reader.is_stopped {
                true => self.difference_from_replicas(reader),
                false => Some(format!(
                    "the reader does not catch up; last failure: {}",
                    reader.last_failure
                )),
            };
            self.feeds.readers[at].wrong.extend(wrong);
        }
    }

    fn difference_from_replicas(&self, reader: &Reader) -> Option<String> {
        let (_, history) = self.histories().find(|(id, _)| *id == reader.namespace)?;
        let mut stored = self.newest_records(reader.namespace);
        for record in stored.values_mut().filter(|_| has_registers(reader.namespace)) {
            *record = with_client_record(&record.as_ref(), |it| it.to_owned());
        }
        let name_of = |key| key_name(reader.namespace, key);
        let is_exempt = |key: &u32| {
            let version = |it: &Record| it.as_ref().version();
            let stored = stored.get(&name_of(*key)).map(version);
            let kept =
                reader.mirror.get(&name_of(*key)).map(version).filter(|it| Some(*it) > stored);
            kept.is_some_and(|it| checker::feed::may_keep_lost_write(history, *key, it.into()))
        };
        let keys = history.placement.tokens.keys().copied();
        let exempt: Vec<_> = keys.filter(is_exempt).map(name_of).collect();
        // A node whose clock is ahead may have purged a record that expires soon.
        let now = WallMicros(history.latest_wall_us(0, self.now().0));
        let live = |records: &BTreeMap<Vec<u8>, Record>| -> Vec<_> {
            let live =
                records.values().filter(|it| it.as_ref().is_live(now) && !exempt.contains(&it.key));
            live.map(|it| {
                (
                    String::from_utf8_lossy(&it.key).into_owned(),
                    it.timestamp,
                    it.expiry_ms,
                    it.value.len(),
                )
            })
            .collect()
        };
        let (mirrored, stored) = (live(&reader.mirror), live(&stored));
        (mirrored != stored)
            .then(|| format!("the mirror has {mirrored:?}, and the replicas have {stored:?}"))
    }

    fn newest_records(&self, namespace: NamespaceId) -> BTreeMap<Vec<u8>, Record> {
        let newest = self.common.generations.borrow().newest().expect("they began with one");
        let (range, namespace) =
            (namespace.placement_group().range(), Some(newest.current_id(namespace)));
        let request = ScanRequest { range, after: None, namespace, newer_than: Timestamp::ZERO };
        let mut records: BTreeMap<Vec<u8>, Record> = BTreeMap::new();
        let mut visit = |record: &RecordRef<'_>| {
            if records
                .get(record.key)
                .is_none_or(|known| known.as_ref().version() < record.version())
            {
                records.insert(record.key.to_vec(), record.to_owned());
            }
            true
        };
        for node in self.member_numbers() {
            for shard in self.nodes[node as usize].hosts.iter().filter_map(|host| host.shard()) {
                self.run(shard.scan(&request, &mut visit)).expect("no fault is active");
            }
        }
        records
    }

    /// The number of cursors that the readers have received.
    #[must_use]
    pub fn feed_cursors(&self) -> usize {
        self.feeds.readers.iter().map(|reader| reader.checkpoints.len()).sum()
    }

    /// The least timestamp of the readers' last cursors; zero if one has none.
    #[must_use]
    pub fn feed_cursor(&self) -> Timestamp {
        let last = self.feeds.readers.iter().map(|it| it.checkpoints.last().map(|it| it.0.cursor));
        last.min().flatten().unwrap_or_default()
    }

    /// The exceptions of all cursors with which a reader has ended.
    #[must_use]
    pub fn final_feed_exceptions(&self) -> Vec<Exceptions> {
        let checkpoints = self.feeds.readers.iter().flat_map(|reader| &reader.checkpoints);
        checkpoints.filter(|(it, _)| it.caught_up_since.is_some()).map(|(_, it)| *it).collect()
    }

    /// How often a cursor was refused with this status.
    #[must_use]
    pub fn feed_refusals(&self, status: Status) -> u64 {
        self.feeds.readers.iter().filter_map(|reader| reader.refusals.get(&status)).sum()
    }

    pub(super) fn feed_violations(&self) -> Vec<Violation> {
        let mut found = Vec::new();
        for reader in &self.feeds.readers {
            for (_, history) in self.histories().filter(|(id, _)| *id == reader.namespace) {
                let checkpoints =
                    reader.checkpoints.iter().map(|(it, exceptions)| (it, *exceptions));
                found.extend(checker::feed::check_with_exceptions(history, checkpoints));
                found.extend(checker::feed::check_chosen(history, &reader.deliveries));
            }
            let violation = |what: &String| Violation {
                checker: "feed",
                key: 0,
                event: None,
                what: what.clone(),
            };
            found.extend(reader.wrong.iter().map(violation));
        }
        found
    }
}
