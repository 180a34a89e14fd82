//! The services of a simulated node: its namespaces, on every drive, and its acceptor state for them, on the
//! first one.
//!
//! Invariant: they store what production stores, in the same files and in the same order: a vote or
//! a schema is durable before it is reported to any other node or client. All shards of a node
//! share them until the node stops.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::path::Path;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use annulus_cluster::NodeId;
use annulus_cluster::consensus::{Acceptor, RegisterId};
use annulus_engine::disk::Disk as _;
use annulus_engine::model::{Instant, WallMicros};
use annulus_engine::runtime::Runtime as _;
use annulus_engine::sim::{SimDisk, SimRuntime};
use annulus_net::wire::status::Status;
use annulus_node::commands::change::SchemaChange;
use annulus_node::commands::{Command, NsOutcome};
use annulus_node::health::Fault;
use annulus_node::internal::SafetyRule;
use annulus_node::metadata::acceptor::{self, Registers, state_of};
use annulus_node::metadata::compression::Compression;
use annulus_node::metadata::member_commands::Planned;
use annulus_node::metadata::namespaces::{self, Schema};
use annulus_node::{AdminJob, HeartbeatBoard, NodeServices, Recalled, RedisScripts, Vote};
use futures_util::future::{Either, join_all, select};
use futures_util::lock::Mutex;

use super::monitor::{Drive, Monitor, NOTE_NANOS};
use super::options::CLUSTER_SECRET;

/// Every schema that any node ever had, by generation.
pub(super) struct Generations {
    runtime: SimRuntime,
    known: BTreeMap<u64, Vec<u8>>,
    /// When a node first had each of them.
    appeared: BTreeMap<u64, Instant>,
    /// The schema of the last generation.
    newest: Option<Rc<Schema>>,
    /// Generations for which two nodes had different schemas.
    pub(super) forks: Vec<String>,
    /// Generations that an undetected copy has forgotten. Like a linearizable key, the register can revert them.
    forgotten: Vec<u64>,
    /// Those that were decided again.
    pub(super) reverted: BTreeSet<u64>,
}

impl Generations {
    pub(super) fn new(runtime: SimRuntime) -> Generations {
        let (known, appeared) = (BTreeMap::new(), BTreeMap::new());
        Generations {
            runtime,
            known,
            appeared,
            newest: None,
            forks: Vec::new(),
            forgotten: Vec::new(),
            reverted: BTreeSet::new(),
        }
    }

    /// A node was admitted with a copy from this time.
    pub(super) fn note_undetected_copy(&mut self, copied: Instant) {
        self.forgotten.extend(self.appeared.iter().filter(|(_, at)| **at >= copied).map(|it| it.0));
    }

    /// Whether a generation from `first` on that appeared until `latest` has exactly these namespaces.
    pub(super) fn has_namespaces(
        &self,
        first: u64,
        latest: Instant,
        wanted: &[(u32, String)],
    ) -> bool {
        let mut candidates =
            self.known.range(first..).filter(|(it, _)| self.appeared[it] <= latest);
        candidates.any(|(_, bytes)| {
            let schema = Schema::decode(bytes, Path::new(namespaces::FILE_NAME));
            let schema = schema.expect("it was encoded");
            schema.iter().map(|it| (it.id.0, it.name.clone())).eq(wanted.iter().cloned())
        })
    }

    pub(super) fn newest(&self) -> Option<Rc<Schema>> {
        self.newest.clone()
    }

    /// The number of generations.
    pub(super) fn count(&self) -> usize {
        self.known.len()
    }

    /// How often the placement of the first namespace's replicas changed.
    pub(super) fn moves_of_copies(&self) -> u64 {
        let decode = |bytes: &Vec<u8>| Schema::decode(bytes, Path::new(namespaces::FILE_NAME));
        let known = self.known.values().map(|bytes| decode(bytes).expect("it was encoded"));
        let mut copies: Vec<_> =
            known.filter_map(|it| it.iter().next().map(namespaces::Namespace::copies)).collect();
        copies.dedup();
        copies.len() as u64 - 1
    }

    pub(super) fn note(&mut self, node: NodeId, schema: &Schema) {
        let bytes = schema.encode();
        if self.known.last_key_value().is_none_or(|(last, _)| *last < schema.epoch()) {
            self.newest = Some(Rc::new(schema.clone()));
        }
        self.appeared.entry(schema.epoch()).or_insert(self.runtime.now());
        let known = self.known.entry(schema.epoch()).or_insert_with(|| bytes.clone());
        if *known != bytes && self.forgotten.contains(&schema.epoch()) {
            self.reverted.insert(schema.epoch());
        } else if *known != bytes {
            let generation = schema.epoch();
            self.forks.push(format!("generation {generation} is another at node {node}"));
        }
    }
}

pub(super) struct SimServices {
    node: NodeId,
    disk: SimDisk,
    schema: RefCell<Rc<Schema>>,
    /// How often the schema was replaced.
    changes: Cell<u64>,
    changing: Mutex<()>,
    registers: Mutex<Registers>,
    generations: Rc<RefCell<Generations>>,
    pub(super) monitor: Rc<Monitor>,
    pub(super) scripts: Arc<RedisScripts>,
    pub(super) heartbeats: Arc<HeartbeatBoard>,
}

/// Opened by the first shard of a node that starts, and shared with the others.
pub(super) type SharedServices = Rc<Mutex<Option<Rc<SimServices>>>>;

/// The node whose services are opened.
#[derive(Clone)]
pub(super) struct Machine {
    pub(super) node: NodeId,
    pub(super) monitor: Rc<Monitor>,
    pub(super) has_outdated_votes: bool,
}

/// Gives every drive the newest schema that any has, or else `first`.
async fn load_schema(drives: &[Rc<Drive>], first: &Schema) -> annulus_engine::Result<Schema> {
    let mut stored = Vec::new();
    for drive in drives {
        stored.push(Schema::load(&drive.disk, dir()).await?);
    }
    let newest = stored.iter().flatten().max_by_key(|it| it.epoch()).unwrap_or(first);
    for (drive, _) in drives.iter().zip(&stored).filter(|(_, it)| it.as_ref() != Some(newest)) {
        drive.disk.create_dir(dir()).await?;
        drive.disk.sync_dir(Path::new("")).await?;
        newest.save(&drive.disk, dir()).await?;
    }
    Ok(newest.clone())
}

/// Stores the schema on each drive that does not stall. One is enough.
async fn save_schema(drives: &[Rc<Drive>], schema: &Schema) -> Result<(), String> {
    let save = async |drive: &Rc<Drive>| {
        let stalled = async {
            while drives.len() == 1 || !drive.faults().contains(Fault::DiskStalled) {
                drive.runtime.sleep_until(drive.runtime.now().after_nanos(NOTE_NANOS)).await;
            }
        };
        match select(pin!(stalled), pin!(schema.save(&drive.disk, dir()))).await {
            Either::Left(_) => Err("the drive is stalled".to_owned()),
            Either::Right((saved, _)) => saved.map_err(|error| error.to_string()),
        }
    };
    join_all(drives.iter().map(save))
        .await
        .into_iter()
        .reduce(Result::or)
        .expect("a node has a drive")
}

fn dir() -> &'static Path {
    Path::new("data")
}

impl SimServices {
    /// Opens the services of a node that starts: from its files, or with `first` on a new disk.
    pub(super) async fn open(
        shared: &SharedServices,
        Machine { node, monitor, has_outdated_votes }: Machine,
        first: &Schema,
        generations: Rc<RefCell<Generations>>,
        recalls: bool,
    ) -> annulus_engine::Result<Rc<SimServices>> {
        let mut shared = shared.lock().await;
        if let Some(services) = &*shared {
            return Ok(Rc::clone(services));
        }
        let (schema, disk) =
            (load_schema(&monitor.drives, first).await?, monitor.drives[0].disk.clone());
        if has_outdated_votes && Registers::load(&disk, dir(), node).await?.is_some() {
            disk.remove(&dir().join(acceptor::FILE_NAME)).await?;
            disk.sync_dir(dir()).await?;
        }
        let registers = Registers::load(&disk, dir(), node).await?;
        let mut registers = registers.unwrap_or_else(|| Registers::new(node));
        if !recalls {
            let word = Some(Acceptor::new(state_of(&schema)));
            // If the disk fails, the node has no acceptor state.
            let _ = registers.recall(&disk, dir(), RegisterId::NAMESPACES, word).await;
        }
        generations.borrow_mut().note(node, &schema);
        let services = Rc::new(SimServices {
            node,
            disk,
            schema: RefCell::new(Rc::new(schema)),
            changes: Cell::new(0),
            changing: Mutex::new(()),
            registers: Mutex::new(registers),
            generations,
            monitor,
            scripts: Arc::default(),
            heartbeats: Arc::default(),
        });
        *shared = Some(Rc::clone(&services));
        Ok(services)
    }

    pub(super) fn changes(&self) -> u64 {
        self.changes.get()
    }

    /// Whether a vote is being stored, or the node has accepted a newer schema than it uses.
    pub(super) fn has_open_vote(&self) -> bool {
        let Some(registers) = self.registers.try_lock() else { return true };
        let vote = registers.acceptor(RegisterId::NAMESPACES);
        vote.is_some_and(|vote| vote.state.version > self.schema.borrow().epoch())
    }

    pub(super) fn shared_schema(&self) -> Rc<Schema> {
        Rc::clone(&self.schema.borrow())
    }
}

/// A shard's reference to its node's services, how many bytes of partitions move to a shard at a time, and the rule that
/// it ignores.
#[derive(Clone)]
pub(super) struct ServicesOf(
    pub(super) Rc<SimServices>,
    pub(super) u64,
    pub(super) Option<SafetyRule>,
);

impl NodeServices for ServicesOf {
    fn may_lack_data(&self) -> bool {
        self.0.monitor.replacement.may_lack_data()
    }

    fn is_unconfirmed(&self, shard: u32) -> bool {
        self.0.monitor.replacement.is_unconfirmed(shard)
    }

    fn confirm_successor(&self, shard: u32) {
        self.0.monitor.confirm_successor(shard);
    }

    fn accept_loss(&self) {
        self.0.monitor.replacement.accept_loss();
    }

    fn is_loss_accepted(&self) -> bool {
        self.0.monitor.replacement.is_loss_accepted()
    }

    fn accepted_losses(&self) -> u64 {
        self.0.monitor.replacement.accepted_losses()
    }

    fn obeys(&self, rule: SafetyRule) -> bool {
        self.2 != Some(rule)
    }

    fn begin(&self, command: &str, _arguments: &str) -> AdminJob {
        let is_status = command == Command::Status.name();
        let reply = if is_status { self.0.monitor.status(self.0.node.0) } else { Vec::new() };
        Box::pin(std::future::ready(Ok(reply)))
    }

    fn set_planned_stops(&self, stops: Vec<Planned>) {
        self.0.monitor.planned_stops.replace(stops);
    }

    fn planned_stops(&self) -> Vec<Planned> {
        self.0.monitor.planned_stops.borrow().clone()
    }

    fn note_can_vote(&self, shard: u32, generation: u32) {
        self.0.monitor.votes_below.borrow_mut().insert(shard, u64::from(generation) + 1);
    }

    fn add_secret(&self, changed: &mut Schema) -> std::io::Result<()> {
        changed.add_secret(CLUSTER_SECRET);
        Ok(())
    }

    fn client_address(&self) -> String {
        String::new()
    }

    fn moving_bytes_per_shard(&self) -> u64 {
        self.1
    }

    fn schema(&self) -> Schema {
        (*self.0.shared_schema()).clone()
    }

    fn apply(&self, change: &SchemaChange, schema: &Schema) -> Result<NsOutcome, (Status, String)> {
        change.apply(schema, Compression::None)
    }

    fn vote(&self, wall: WallMicros, request: &[u8]) -> Vote {
        let (services, request) = (Rc::clone(&self.0), request.to_vec());
        Box::pin(async move {
            let mut registers = services.registers.lock().await;
            let vote = registers.vote(&services.disk, dir(), wall, &request).await;
            vote.map_err(|no_vote| no_vote.to_string())
        })
    }

    fn recall(&self, word: Option<Acceptor>) -> Recalled {
        let services = Rc::clone(&self.0);
        Box::pin(async move {
            let (mut registers, register) =
                (services.registers.lock().await, RegisterId::NAMESPACES);
            let has_word = registers.recall(&services.disk, dir(), register, word).await;
            has_word.map_err(|no_vote| no_vote.to_string())
        })
    }

    fn adopt_schema(&self, bytes: &[u8]) -> AdminJob {
        let (services, bytes) = (Rc::clone(&self.0), bytes.to_vec());
        Box::pin(async move {
            let failed = |error: annulus_engine::Error| (Status::FAILED, error.to_string());
            let path = Path::new(namespaces::FILE_NAME);
            let mut schema = Schema::decode(&bytes, path).map_err(failed)?;
            let _one_change_at_a_time = services.changing.lock().await;
            services.generations.borrow_mut().note(services.node, &schema);
            if schema.epoch() > services.shared_schema().epoch() {
                schema.note_adopted(services.monitor.drives[0].runtime.wall());
                save_schema(&services.monitor.drives, &schema)
                    .await
                    .map_err(|what| (Status::FAILED, what))?;
                *services.schema.borrow_mut() = Rc::new(schema);
                services.changes.set(services.changes.get() + 1);
            }
            Ok(Vec::new())
        })
    }
}
