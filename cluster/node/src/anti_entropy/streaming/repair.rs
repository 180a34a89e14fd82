//! Repair: compares replicas that have seen the same writes by Merkle trees, and repairs differences.
//!
//! ```text
//! shard's changed tokens -> trees -> Tree, TreeDone with the others -> keys that differ
//! Fetch -> SyncPage, or SyncPage unrequested -> merged again, although their writes are seen
//! ```
//!
//! Invariant: a tree includes a write before it is compared; a record is merged again only while its sender
//! has seen all that has been seen here, so that nothing that was deleted meanwhile comes back. `merge.rs`
//! decides which records are merged, `status.rs` reports the results.

pub(crate) mod merge;
pub(crate) mod status;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::message::{PeerMessage, RecordPage, TreeResult};
use annulus_cluster::repair::{
    HashSeed, Local, Moment, Output, ReadId, RepairOptions, Repairer, ScrubPosition, TreeRequest,
};
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{Instant, NamespaceId, PartitionId, Timestamp, Token, TokenRange};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{ScanRequest, Shard, Touch};

use crate::anti_entropy::streaming::StreamingResult;
use crate::anti_entropy::streaming::page::ReceivedPage;
use crate::anti_entropy::streaming::repair::merge::{MergeAgain, Votes};
use crate::anti_entropy::streaming::session::page_message;
use crate::context::done::ServiceResult;
use crate::context::{Context, TASKS_MAX, TaskOwner};
use crate::ids::{PageId, RepairId};
use crate::metadata::namespaces::Schema;
use crate::peers::links::Lane;
use crate::replica::{is_damaged, with_header};
use crate::timeouts::{ROUND_NANOS, TREE_SIZES_NANOS};

/// Most trees that one loop iteration updates, some 100 us.
const TREES_AT_ONCE: usize = 128;
/// Most bytes of records in one reply.
const PAGE_BYTES_MAX: usize = 4 << 20;
/// Most tokens accepted from one request.
const TOKENS_MAX: usize = 1024;
/// Most requests of other shards whose sender is remembered; more than the trees let wait for a scan.
const REQUESTERS_MAX: usize = 256;
/// Estimated bytes read per record in addition to key and value.
const RECORD_OVERHEAD: u64 = 32;

/// The repair of one shard.
pub(crate) struct Repair {
    /// `None` until the schema is known, and on a single node.
    repairer: Option<Rc<RefCell<Repairer>>>,
    votes: Rc<RefCell<Votes>>,
    /// Identifies the present trees in request IDs: 10 bits of the boot epoch, then 5 bits that count how often
    /// the trees were created since.
    instance: u16,
    /// Sender and ID of each unanswered `Tree` request, by the ID that the trees know it by. The trees tell only
    /// nodes apart, and several shards of a node may send requests.
    requesters: BTreeMap<u64, (PeerShard, u64)>,
    next_request: u64,
    next_check: Instant,
    next_sizes: Instant,
    /// Partitions whose trees do not reflect the topology or the number of keys yet. A partition without a tree is not
    /// compared, and an outdated tree is compared with a former replica, which exchanges no records.
    outdated: VecDeque<PartitionId>,
    /// The number of partitions that share the shard's keys.
    partition_count: u64,
}

impl Repair {
    pub(crate) fn new(boot_epoch: u64, now: Instant) -> Repair {
        Repair {
            repairer: None,
            votes: Rc::default(),
            instance: u16::try_from((boot_epoch & 0x3FF) << 5).expect("15 bits"),
            requesters: BTreeMap::new(),
            next_request: 0,
            next_check: now,
            next_sizes: now.after_nanos(TREE_SIZES_NANOS),
            outdated: VecDeque::new(),
            partition_count: 0,
        }
    }

    pub(crate) fn next_timeout(&self) -> Instant {
        self.next_check
    }

    /// New trees count their requests from the first id again: late replies to the old ones must not match.
    fn begin_ids(&mut self) {
        self.instance = self.instance & !0x1F | (self.instance + 1) & 0x1F;
    }

    fn outer_id(&self, inner: u64) -> u64 {
        RepairId { trees: self.instance, request: inner }.encode()
    }

    /// The trees' own id, if it belongs to the present trees.
    fn inner_id(&self, outer: u64) -> Option<u64> {
        match PageId::decode(outer) {
            PageId::Repair(id) => (id.trees == self.instance).then_some(id.request),
            PageId::Session(_) => None,
        }
    }
}

/// The shard as the trees see it.
struct RepairView<'a, D: Disk, R: Runtime> {
    shard: &'a Shard<D, R>,
    bits: u32,
    schema: &'a Schema,
}

impl<D: Disk, R: Runtime> Local for RepairView<'_, D, R> {
    fn seen_digest(&self, partition: PartitionId) -> Option<u64> {
        if is_damaged(self.shard, partition.range(self.bits)) {
            return None;
        }
        let mut digest = self.shard.with_seen(partition, SeenSet::digest);
        let placement_group = partition.placement_group(self.bits);
        let there = self.schema.iter().map(|namespace| namespace.id);
        for namespace in there.filter(|id| id.placement_group() == placement_group) {
            digest = (digest.rotate_left(5) ^ u64::from(namespace.0))
                .wrapping_mul(0x9E37_79B9_7F4A_7C15);
        }
        Some(digest)
    }
}

impl Repair {
    /// Rehashes the partitions of dropped namespaces, whose records are still in the sums.
    pub(crate) fn forget_dropped<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        before: &Schema,
    ) {
        // A single node has no trees.
        let (Some(repairer), bits) = (self.repairer.clone(), cx.map.partition_bits()) else {
            return;
        };
        let mut repairer = repairer.borrow_mut();
        for gone in before.iter().filter(|it| cx.schema.get(it.id).is_none()) {
            let mut partitions: Vec<PartitionId> = repairer.partitions().collect();
            partitions.retain(|it| it.placement_group(bits) == gone.id.placement_group());
            partitions.into_iter().for_each(|partition| repairer.touch_all(partition));
        }
    }

    /// Updates the trees after a change of the schema, or of the placement of these partitions, or of all if
    /// `None`. A single node has no trees: its data is only scrubbed.
    pub(crate) fn update_placement<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        mut moved: Option<Vec<PartitionId>>,
    ) {
        cx.store.set_compared(!cx.network.topology.is_alone());
        if cx.network.topology.is_alone() {
            self.repairer = None;
            return self.outdated.clear();
        }
        let (bits, moment) = (cx.map.partition_bits(), Moment { now: cx.now, wall: cx.wall });
        let seed = HashSeed(cx.server_info.welcome.hash_seed);
        let (own, first) = (cx.map.own(), cx.map.first_partition());
        if self.repairer.is_none() {
            moved = None;
            self.outdated.clear();
            self.begin_ids();
            let jitter = u64::from(cx.network.topology.own().0) << 32 | u64::from(own);
            // The position of an earlier scrub is not stored: each boot epoch begins elsewhere.
            let part = u32::from(self.instance);
            let position = ScrubPosition { partition: first, part: part.wrapping_mul(0x9E37_79B9) };
            let options = RepairOptions::default();
            let mut repairer = Repairer::new(options, bits, seed, jitter, position, moment.now);
            for node in cx.network.topology.nodes().iter().map(|node| node.id) {
                if !cx.network.peers.is_linked(node) {
                    repairer.peer_down(node, moment);
                }
            }
            self.repairer = Some(Rc::new(RefCell::new(repairer)));
        }
        self.outdate_trees(cx, moved);
    }

    /// Creates all trees again: the shard was reopened.
    pub(crate) fn rebuild_trees<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        self.repairer = None;
        self.update_placement(cx, None);
    }

    /// Begins to update the trees of these partitions, or of all if `None`.
    fn outdate_trees<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        partitions: Option<Vec<PartitionId>>,
    ) {
        let all = cx.own_partitions();
        self.partition_count = all.len() as u64;
        match partitions {
            Some(some) => self.outdated.extend(some.into_iter().filter(|it| cx.map.is_own(*it))),
            None if self.repairer.is_some() => self.outdated.extend(all),
            None => {}
        }
        self.update_trees(cx, TREES_AT_ONCE);
    }

    /// Updates replicas and sizes of up to `count` outdated trees.
    fn update_trees<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, count: usize) {
        let stats = cx.store.stats();
        let keys = stats.table_records + stats.memory_keys as u64;
        let each = (keys / self.partition_count.max(1)).max(u64::from(keys > 0));
        let now = cx.now;
        let topology = Rc::clone(&cx.network.topology);
        // A single node has no trees.
        let Some(repairer) = &self.repairer else { return };
        let mut repairer = repairer.borrow_mut();
        for partition in self.outdated.drain(..count.min(self.outdated.len())) {
            let holders = topology.replicas(partition);
            if holders.contains(&topology.own()) {
                let others = holders.iter().copied().filter(|node| *node != topology.own());
                repairer.set_partition(partition, each, &others.collect::<Vec<_>>(), now);
            } else {
                repairer.drop_partition(partition);
            }
        }
        drop(repairer);
        self.next_check = now;
    }

    /// Passes every write that became visible to the trees.
    fn apply_touched<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        // A single node has no trees.
        let Some(repairer) = self.repairer.clone() else { return };
        let mut repairer = repairer.borrow_mut();
        cx.store.drain_touched(|touch| match touch {
            Touch::Token(token) => repairer.touch(token),
            Touch::Partition(partition) => repairer.touch_all(partition),
        });
    }

    /// Passes an event to the trees, and carries out the results.
    fn act<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        act: impl FnOnce(&mut Repairer, Moment, &dyn Local),
    ) {
        self.apply_touched(cx);
        let moment = Moment { now: cx.now, wall: cx.wall };
        // A single node has no trees.
        let Some(repairer) = self.repairer.clone() else { return };
        let (bits, schema) = (cx.map.partition_bits(), &cx.schema);
        act(&mut repairer.borrow_mut(), moment, &RepairView { shard: &cx.store, bits, schema });
        loop {
            // Not in the loop's head: the borrow would last for the body.
            let output = repairer.borrow_mut().next_output();
            // All results were carried out.
            let Some(output) = output else { break };
            self.execute(cx, &repairer, output);
        }
        let wake = repairer.borrow().wake_at().max(cx.now.after_nanos(ROUND_NANOS));
        self.next_check = self.next_check.min(wake);
    }

    /// Runs what is due.
    pub(crate) fn turn<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        self.apply_touched(cx);
        let now = cx.now;
        if now >= self.next_sizes {
            self.next_sizes = now.after_nanos(TREE_SIZES_NANOS);
            return self.outdate_trees(cx, None);
        }
        if !self.outdated.is_empty() {
            return self.update_trees(cx, TREES_AT_ONCE);
        }
        if now < self.next_check {
            return;
        }
        self.next_check = Instant(u64::MAX);
        self.act(cx, |repairer, moment, local| repairer.poll(moment, local));
    }

    /// Compares all partitions at once, or those of one namespace's placement group; reads all data if
    /// `scrub`. A single node has nothing to compare with.
    pub(crate) fn start<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        only: Option<NamespaceId>,
        scrub: bool,
    ) {
        if cx.network.topology.is_alone() && scrub {
            cx.store.scrub_all();
        }
        if !self.outdated.is_empty() {
            self.update_trees(cx, usize::MAX);
        }
        let (only, bits) = (only.map(NamespaceId::placement_group), cx.map.partition_bits());
        let is_wanted = |it: PartitionId| {
            only.is_none_or(|placement_group| it.placement_group(bits) == placement_group)
        };
        self.act(cx, |repairer, moment, local| {
            repairer.start(moment.now, scrub, is_wanted);
            repairer.poll(moment, local);
        });
    }

    pub(crate) fn peer_down<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, node: NodeId) {
        self.act(cx, |repairer, moment, _| repairer.peer_down(node, moment));
    }

    pub(crate) fn peer_up(&mut self, node: NodeId) {
        if let Some(repairer) = self.repairer.clone() {
            repairer.borrow_mut().peer_up(node);
        }
    }

    fn execute<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        repairer: &Rc<RefCell<Repairer>>,
        output: Output,
    ) {
        match output {
            Output::Send { to, message } => self.send_compared(cx, to, message),
            Output::Push { to, partition, tokens } => {
                // The node is unreachable; the next comparison finds the keys again.
                let Some(to) = cx.network.peer_shard(to, partition) else { return };
                self.serve_tokens(cx, to, RepairId::PUSHED, partition, tokens);
            }
            Output::Read { id, range, .. } => self.read_for_trees(cx, repairer, id, range),
            Output::Fault { partition, peer, missing_here, missing_there, differing } => {
                tracing::warn!(
                    partition = partition.0,
                    node = peer.0,
                    missing_here,
                    missing_there,
                    differing,
                    "replicas that have seen the same writes held different records"
                );
            }
            Output::Unknown { partition, range, why } => {
                tracing::warn!(
                    partition = partition.0,
                    first = %range.first,
                    last = %range.last,
                    ?why,
                    "repair found a damaged range"
                );
                cx.damage_met = true;
            }
        }
    }

    fn send_compared<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        to: NodeId,
        mut message: PeerMessage<'static>,
    ) {
        let to = match &mut message {
            PeerMessage::Tree { id, partition, .. } | PeerMessage::Fetch { id, partition, .. } => {
                *id = self.outer_id(*id);
                cx.network.peer_shard(to, *partition)
            }
            PeerMessage::TreeDone { id, .. } => {
                self.requesters.remove(id).map(|(shard, its_id)| {
                    *id = its_id;
                    shard
                })
            }
            _ => unreachable!("the trees send only these messages"),
        };
        // Otherwise the request is repeated.
        if let Some(to) = to {
            cx.network.post(to, Lane::Background, &message);
        }
    }

    /// Remembers the sender and ID of a `Tree` request, and returns its ID for the trees.
    fn note_requester(&mut self, from: PeerShard, id: u64) -> u64 {
        // The trees forget requests without a reply, for example when a partition moves.
        if self.requesters.len() >= REQUESTERS_MAX {
            self.requesters.pop_first();
        }
        self.next_request += 1;
        self.requesters.insert(self.next_request, (from, id));
        self.next_request
    }

    fn read_for_trees<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        repairer: &Rc<RefCell<Repairer>>,
        id: ReadId,
        range: TokenRange,
    ) {
        let (shard, schema) = (cx.store.clone(), Rc::clone(&cx.schema));
        let repairer = Rc::clone(repairer);
        cx.spawn_as(TaskOwner::Peer, "repair", async move {
            let mut bytes = 0;
            let request =
                ScanRequest { range, after: None, namespace: None, newer_than: Timestamp::ZERO };
            let scanned = shard
                .scan(&request, &mut |record| {
                    bytes += (record.key.len() + record.value.len()) as u64 + RECORD_OVERHEAD;
                    if schema.get(record.namespace).is_some() {
                        let record = with_header(&schema, record);
                        repairer.borrow_mut().read_record(id, &record.as_ref());
                    }
                    true
                })
                .await;
            StreamingResult::RepairRead { repairer, id, read: scanned.map(|_| bytes) }.done()
        });
    }

    /// A scan for the trees has ended.
    pub(crate) fn read_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        repairer: &Rc<RefCell<Repairer>>,
        id: ReadId,
        read: Result<u64, Error>,
    ) {
        if self.repairer.clone().is_none_or(|trees| !Rc::ptr_eq(&trees, repairer)) {
            return;
        }
        self.act(cx, |repairer, moment, local| match read {
            Ok(bytes) => repairer.read_done(id, bytes, moment, local),
            Err(error) => {
                tracing::warn!(%error, "cannot read records for repair");
                repairer.read_failed(id, moment, local);
            }
        });
    }

    /// A message of repair.
    pub(crate) fn message<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        message: &PeerMessage<'_>,
    ) {
        match message {
            PeerMessage::Tree { id, partition, seen_digest, level, index } => {
                if !cx.has_partition(*partition) {
                    return cx.count_peer_refusal(from);
                }
                let request = TreeRequest {
                    id: self.note_requester(from, *id),
                    partition: *partition,
                    seen_digest: *seen_digest,
                    level: *level,
                    index: *index,
                };
                self.act(cx, |repairer, moment, local| {
                    repairer.handle_tree_request(from.node, request, moment, local);
                });
            }
            PeerMessage::TreeDone { id, result } => self.tree_done(cx, from, *id, result),
            PeerMessage::Fetch { id, partition, tokens } => {
                let PageId::Repair(id) = PageId::decode(*id) else {
                    return cx.count_peer_refusal(from);
                };
                let is_within =
                    |token: &Token| token.partition(cx.map.partition_bits()) == *partition;
                if !cx.has_partition(*partition) || !tokens.iter().all(is_within) {
                    return cx.count_peer_refusal(from);
                }
                let tokens = tokens.iter().copied().take(TOKENS_MAX).collect();
                self.serve_tokens(cx, from, id, *partition, tokens);
            }
            _ => {}
        }
    }

    fn tree_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        id: u64,
        result: &TreeResult,
    ) {
        // A late reply to earlier trees.
        let Some(inner) = self.inner_id(id) else { return };
        self.act(cx, |repairer, moment, local| {
            repairer.tree_answered(from.node, inner, result, moment, local);
        });
    }

    /// Sends the records of these tokens, as they are stored, if both nodes are replicas.
    fn serve_tokens<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        to: PeerShard,
        id: RepairId,
        partition: PartitionId,
        mut tokens: Vec<Token>,
    ) {
        if cx.tasks.len() >= TASKS_MAX {
            return;
        }
        let topology = &cx.network.topology;
        if ![topology.own(), to.node].iter().all(|node| topology.is_replica_of(partition, *node)) {
            return;
        }
        let schema = Rc::clone(&cx.schema);
        debug_assert!(cx.map.is_own(partition));
        tokens.sort_unstable();
        tokens.dedup();
        // Taken before the records are read, which therefore include all that it covers.
        let mut seen = Vec::new();
        cx.store.with_seen(partition, |set| set.encode(&mut seen));
        let (shard, incarnation) = (cx.store.clone(), cx.store.incarnation(partition));
        cx.spawn_as(TaskOwner::Peer, "repair", async move {
            let mut page = RecordPage::new();
            for token in tokens {
                let range = TokenRange { first: token, last: token };
                let request = ScanRequest {
                    range,
                    after: None,
                    namespace: None,
                    newer_than: Timestamp::ZERO,
                };
                let scanned = shard
                    .scan(&request, &mut |record| {
                        if schema.get(record.namespace).is_some() {
                            page.push(&with_header(&schema, record).as_ref());
                        }
                        page.size() < PAGE_BYTES_MAX
                    })
                    .await;
                if let Err(error) = scanned {
                    return StreamingResult::SyncServed { to, page: Err(error) }.done();
                }
                if page.size() >= PAGE_BYTES_MAX {
                    break;
                }
            }
            let bytes = page_message(id.encode(), partition, &page, None, &seen, incarnation);
            StreamingResult::SyncServed { to, page: Ok(bytes) }.done()
        });
    }

    /// Records have arrived that were requested, or that the sender believes to be missing here.
    pub(crate) fn take_page<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        id: RepairId,
        message: &PeerMessage<'_>,
        raw: &[u8],
    ) {
        let fetched = (id.trees == self.instance).then_some(id.request);
        let is_pushed = id == RepairId::PUSHED;
        let is_awaited = fetched.is_some_and(|inner| {
            self.repairer.clone().is_some_and(|trees| trees.borrow().is_fetch(from.node, inner))
        });
        if !(is_pushed || is_awaited) || cx.tasks.len() >= TASKS_MAX {
            return;
        }
        let Some(page) = ReceivedPage::check(cx, from, message, raw) else { return };
        let (topology, partition) = (&cx.network.topology, page.partition);
        if !topology.is_replica_of(partition, topology.own()) {
            return;
        }
        let merge = MergeAgain {
            page,
            from: from.node,
            copies: topology.replicas(partition).len(),
            seed: HashSeed(cx.server_info.welcome.hash_seed),
            votes: Rc::clone(&self.votes),
        };
        cx.spawn_as(TaskOwner::Peer, "repair", async move {
            StreamingResult::RepairMerged { from, id: id.encode(), merged: merge.apply().await }
                .done()
        });
    }

    /// Records of repair have been merged.
    pub(crate) fn merged<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        id: u64,
        merged: Result<u64, Error>,
    ) {
        let count = match merged {
            Ok(count) => count,
            Err(error) => {
                tracing::warn!(%error, "cannot merge repaired records");
                0
            }
        };
        cx.metrics.borrow_mut().counters.repaired_records += count;
        if let Some(inner) = self.inner_id(id) {
            self.act(cx, |repairer, moment, local| {
                repairer.fetched(from.node, inner, count, moment, local);
            });
        }
    }
}
