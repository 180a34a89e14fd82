//! Shard servers of several nodes, one shard each; envelopes arrive in order, one loop iteration later.

use super::*;
use crate::lifecycle::SafetyRule;

/// 64 partitions per placement group.
pub(super) const BITS: u32 = 9;
pub(super) const MS: u64 = 1_000_000;
/// A disk of this capacity counts as full.
pub(super) const FULL_DISK_BYTES: u64 = 64 << 20;

/// Services of a node with acceptor state on disk, and the schema in memory.
pub(super) struct MemoryServices {
    pub(super) node: u32,
    pub(super) disk: SimDisk,
    registers: Rc<Mutex<Registers>>,
    pub(super) schema: RefCell<Schema>,
    pub(super) changed: Cell<bool>,
    pub(super) disabled_rule: Cell<Option<SafetyRule>>,
    /// Client address and number of shards of other nodes.
    pub(super) clients: RefCell<BTreeMap<NodeId, (String, u32)>>,
}

impl MemoryServices {
    pub(super) fn set(&self, schema: Schema) {
        *self.schema.borrow_mut() = schema;
        self.changed.set(true);
    }

    fn execute(&self, command: &str, arguments: &str) -> Result<Vec<u8>, (Status, String)> {
        let command = Command::parse(command, arguments).unwrap();
        if command == Command::Status {
            let placement = Placement {
                address: format!("h:{}", self.node),
                dc: "dc1".into(),
                rack: "rack1".into(),
                state: "up",
                weight: 100,
                partitions: 64,
                level_done: 1,
                level: 1,
            };
            let numbers = NodeSnapshot { node: self.node, ..NodeSnapshot::default() };
            return Ok(serde_json::to_vec(&StatusReply::of_one(&placement, &numbers)).unwrap());
        }
        panic!("{} is not the node's own business", command.name());
    }
}

impl NodeServices for MemoryServices {
    fn begin(&self, command: &str, arguments: &str) -> AdminJob {
        Box::pin(std::future::ready(self.execute(command, arguments)))
    }

    fn obeys(&self, rule: SafetyRule) -> bool {
        self.disabled_rule.get() != Some(rule)
    }

    fn client_address(&self) -> String {
        format!("h:{}", self.node)
    }

    fn note_client(&self, node: NodeId, address: &str, shard_count: u32) {
        self.clients.borrow_mut().insert(node, (address.to_owned(), shard_count));
    }

    fn schema(&self) -> Schema {
        self.schema.borrow().clone()
    }

    fn apply(&self, change: &SchemaChange, schema: &Schema) -> Result<NsOutcome, (Status, String)> {
        change.apply(schema, Compression::Lz4)
    }

    fn vote(&self, wall: WallMicros, request: &[u8]) -> Vote {
        let (registers, disk) = (Rc::clone(&self.registers), self.disk.clone());
        let request = request.to_vec();
        Box::pin(async move {
            let mut registers = registers.lock().await;
            let vote = registers.vote(&disk, Path::new("data"), wall, &request).await;
            vote.map_err(|no_vote| no_vote.to_string())
        })
    }

    fn recall(&self, word: Option<Acceptor>) -> Recalled {
        let (registers, disk) = (Rc::clone(&self.registers), self.disk.clone());
        Box::pin(async move {
            let (mut registers, register) = (registers.lock().await, RegisterId::NAMESPACES);
            let has_word = registers.recall(&disk, Path::new("data"), register, word).await;
            has_word.map_err(|no_vote| no_vote.to_string())
        })
    }

    fn adopt_schema(&self, bytes: &[u8]) -> AdminJob {
        let path = Path::new(namespaces::FILE_NAME);
        let schema = Schema::decode(bytes, path).unwrap();
        let is_newer = schema.generation() > self.schema.borrow().generation();
        if is_newer {
            self.set(schema);
        }
        Box::pin(std::future::ready(Ok(Vec::new())))
    }
}

/// What a node sends in one loop iteration.
#[derive(Default)]
struct SentMessages {
    envelopes: Vec<(PeerShard, Vec<u8>)>,
    /// The link to this node is down.
    pub(super) broken: Option<NodeId>,
    /// Messages on this lane are lost.
    pub(super) lossy: Option<Lane>,
}

impl Links for SentMessages {
    fn send(&mut self, to: PeerShard, lane: Lane, message: &[u8]) -> Result<(), LinkDown> {
        if self.broken == Some(to.node) {
            return Err(LinkDown);
        }
        if self.lossy == Some(lane) {
            return Ok(());
        }
        self.envelopes.push((to, message.to_vec()));
        Ok(())
    }

    fn is_up(&self, _node: NodeId) -> bool {
        true
    }
}

/// Replies by request id.
#[derive(Default)]
pub(super) struct Answers(pub(super) BTreeMap<u64, (Status, Vec<u8>)>);

impl Peers for Answers {
    fn send(&mut self, _shard: u32, message: Message) -> Result<(), Message> {
        let Message::Answer { id, status, body } = message else { return Err(message) };
        assert!(
            self.0.insert(id, (status, body.value().to_vec())).is_none(),
            "request {id} was answered twice"
        );
        Ok(())
    }
}

/// The output of the connections that a test has added. All others count as closed.
#[derive(Default)]
pub(super) struct Outputs(pub(super) BTreeMap<ConnectionKey, Vec<u8>>);

impl Wires for Outputs {
    fn out(&mut self, connection: ConnectionKey) -> Option<&mut Vec<u8>> {
        self.0.get_mut(&connection)
    }
    fn unsent(&self, _connection: ConnectionKey) -> usize {
        0
    }
    fn resume(&mut self, _connection: ConnectionKey) {}
    fn close(&mut self, _connection: ConnectionKey) {}
}

pub(super) struct Node {
    pub(super) server: ShardServer<SimDisk, SimRuntime>,
    pub(super) disk: SimDisk,
    pub(super) services: Rc<MemoryServices>,
    pub(super) answers: Answers,
    pub(super) outputs: Outputs,
    pub(super) inbox: Vec<(PeerShard, Vec<u8>)>,
}

pub(super) struct Cluster {
    pub(super) executor: SimExecutor,
    pub(super) nodes: Vec<Node>,
    pub(super) isolated: BTreeSet<u32>,
    /// This node does not run, and its messages accumulate.
    pub(super) paused: Option<u32>,
    /// The first node's link to this one is down, and it does not know it yet.
    pub(super) broken: Option<NodeId>,
    /// All messages on this lane are lost.
    pub(super) lossy: Option<Lane>,
    next_id: u64,
}

pub(super) fn topology(own: u32, count: u32) -> Rc<Topology> {
    topology_in(own, count, 1)
}

/// The nodes are assigned to the data centres in rotation.
fn topology_in(own: u32, count: u32, data_centres: u32) -> Rc<Topology> {
    let nodes = (1..=count).map(|id| NodeInfo {
        id: NodeId(id),
        peer: format!("p:{id}"),
        client: String::new(),
        dc: format!("dc{}", (id - 1) % data_centres + 1),
        rack: "rack1".into(),
        weight: Weight::ONE,
    });
    Rc::new(Topology::new(NodeId(own), BITS, nodes.collect(), [3]).unwrap())
}

pub(super) fn put_of(namespace: u32, key: &str, flags: OperationFlags) -> Operation<'_> {
    Operation::Put(Put {
        token: Token::of(NamespaceId(namespace), key.as_bytes(), 3),
        namespace: NamespaceId(namespace),
        key: key.as_bytes(),
        value: b"value".into(),
        ttl: Ttl::Never,
        options: WriteOptions { flags, ..WriteOptions::default() },
    })
}

pub(super) fn get_of(namespace: u32, key: &str, flags: OperationFlags) -> Operation<'_> {
    Operation::Get(Get {
        token: Token::of(NamespaceId(namespace), key.as_bytes(), 3),
        namespace: NamespaceId(namespace),
        key: key.as_bytes(),
        level: Level::default(),
        primary: Level::default(),
        max_staleness_ms: 0,
        flags,
    })
}

impl Cluster {
    pub(super) fn new(count: u32) -> Cluster {
        Cluster::in_data_centres(count, 1)
    }

    pub(super) fn in_data_centres(count: u32, data_centres: u32) -> Cluster {
        let mut cluster = Cluster::apart_in(count, data_centres);
        cluster.meet();
        cluster.run(500 * MS);
        cluster
    }

    /// Nodes that have started and have no connections yet.
    pub(super) fn apart(count: u32) -> Cluster {
        Cluster::apart_in(count, 1)
    }

    fn apart_in(count: u32, data_centres: u32) -> Cluster {
        let executor = SimExecutor::new(7);
        let nodes =
            (1..=count).map(|id| Cluster::node(&executor, id, count, data_centres)).collect();
        Cluster {
            executor,
            nodes,
            isolated: BTreeSet::new(),
            paused: None,
            broken: None,
            lossy: None,
            next_id: 0,
        }
    }

    pub(super) fn meet(&mut self) {
        for (own, other) in self.pairs() {
            self.nodes[own as usize - 1].server.peer_up(NodeId(other), 1);
        }
    }

    /// A node that has just started is isolated, and its first attempts to reach the others fail.
    pub(super) fn fail_to_meet(&mut self, node: u32) {
        self.isolated.insert(node);
        for (_, other) in self.pairs().into_iter().filter(|(own, _)| *own == node) {
            self.nodes[node as usize - 1].server.peer_down(NodeId(other));
        }
    }

    fn node(executor: &SimExecutor, id: u32, count: u32, data_centres: u32) -> Node {
        let runtime = executor.runtime_of(id);
        let disk = SimDisk::new(&runtime, SimDiskOptions::seeded(u64::from(id)));
        let mut options =
            Options { partition_bits: BITS, cache_size: 1 << 20, ..Options::default() };
        options.memtable_size = 256 << 10;
        options.log.segment_size = 256 << 10;
        options.space =
            SpaceOptions { pace_below: FULL_DISK_BYTES, refuse_below: FULL_DISK_BYTES, reserve: 0 };
        options.replicated = true;
        let identity = Identity {
            cluster: 7,
            node: OriginId(id),
            shard: 0,
            shard_count: 1,
            hash_seed: 3,
            partition_bits: BITS,
            created: runtime.true_wall(),
        };
        let dir = Path::new("data/shard-000");
        let shard = executor.run(async {
            disk.create_dir(Path::new("data")).await.expect("a new disk");
            disk.sync_dir(Path::new("")).await.expect("a new disk");
            Shard::open(disk.clone(), runtime.clone(), dir, &identity, options, None).await
        });
        let known = |id| WireNode {
            id: OriginId(id),
            shard_count: 1,
            address: format!("h:{id}"),
            place: NodeLocation::default(),
        };
        let welcome = Welcome {
            version: VERSION,
            partition_bits: u8::try_from(BITS).unwrap(),
            shard_count: 1,
            shard: 0,
            node: OriginId(id),
            features: 0,
            cluster: 7,
            hash_seed: 3,
            map_version: 1,
            wall_us: 0,
            limits: Limits::default(),
            runs: Arc::default(),
            nodes: (1..=count).map(known).collect(),
            namespaces: Vec::new(),
        };
        let schema = Schema::new(Compression::Lz4);
        let services = Rc::new(MemoryServices {
            node: id,
            disk: disk.clone(),
            registers: Rc::new(Mutex::new(Registers::new(NodeId(id)))),
            schema: RefCell::new(schema.clone()),
            changed: Cell::new(false),
            disabled_rule: Cell::new(None),
            clients: RefCell::default(),
        });
        let options = ShardServerOptions {
            facts: ServerInfo { welcome, options: ConnectionOptions::default(), gate: None },
            map: ShardMap::new(0, 1, BITS),
            secret: ContextSecret([1, 2]),
            schema: Rc::new(schema.clone()),
            message_memory: 1 << 20,
            services: Rc::clone(&services) as Rc<dyn NodeServices>,
            replication: ReplicationOptions {
                topology: topology_in(id, count, data_centres),
                life: 1,
                room_bytes_max: u64::MAX,
                rules: annulus_cluster::rebalance::plan::Rules::ALL,
                replace_after: None,
                follows_stamps: true,
            },
        };
        let mut server = ShardServer::new(shard.expect("the shard opens"), runtime, options);
        server.set_schema(Rc::new(schema));
        Node {
            server,
            disk,
            services,
            answers: Answers::default(),
            outputs: Outputs::default(),
            inbox: Vec::new(),
        }
    }

    /// Starts a node again with an empty disk and the current namespaces. It has no connections yet.
    pub(super) fn replace_disk(&mut self, id: u32) {
        let count = u32::try_from(self.nodes.len()).unwrap();
        let schema = Rc::clone(&self.nodes[id as usize - 1].server.cx.schema);
        let mut node = Cluster::node(&self.executor, id, count, 1);
        node.services.schema.replace(Schema::clone(&schema));
        node.server.set_schema(schema);
        self.nodes[id as usize - 1] = node;
    }

    /// A key whose first replica is this node.
    pub(super) fn key_with_first_replica(&self, namespace: NamespaceId, node: u32) -> String {
        let is_there = |key: &String| {
            let partition = Token::of(namespace, key.as_bytes(), 3).partition(BITS);
            self.nodes[0].server.cx.network.topology.replicas(partition)[0] == NodeId(node)
        };
        (0..).map(|number| format!("key{number}")).find(is_there).unwrap()
    }

    fn pairs(&self) -> Vec<(u32, u32)> {
        let count = u32::try_from(self.nodes.len()).unwrap();
        (1..=count)
            .flat_map(|a| (1..=count).filter(move |b| *b != a).map(move |b| (a, b)))
            .collect()
    }

    /// Cuts all connections of the node.
    pub(super) fn cut_off(&mut self, node: u32) {
        self.isolated.insert(node);
        for (own, other) in self.pairs() {
            if own == node || other == node {
                self.nodes[own as usize - 1].server.peer_down(NodeId(other));
            }
        }
    }

    pub(super) fn turn(&mut self) {
        let runtime = self.executor.runtime();
        let mut posted = Vec::new();
        for (id, node) in (1..).zip(&mut self.nodes) {
            if self.paused == Some(id) {
                continue;
            }
            node.server.tick(runtime.now());
            if node.services.changed.take() {
                node.server.set_schema(Rc::new(node.services.schema.borrow().clone()));
            }
            for (from, bytes) in std::mem::take(&mut node.inbox) {
                node.server.peer_message(from, 1, &bytes, &mut node.outputs);
            }
            let broken = self.broken.filter(|_| id == 1);
            let mut post = SentMessages { broken, lossy: self.lossy, ..SentMessages::default() };
            node.server.turn(&mut node.outputs, &mut node.answers, &mut post);
            let from = PeerShard { node: NodeId(id), shard: 0 };
            posted.extend(post.envelopes.into_iter().map(|(to, bytes)| (from, to, bytes)));
        }
        for (from, to, bytes) in posted {
            if !self.isolated.contains(&from.node.0) && !self.isolated.contains(&to.node.0) {
                self.nodes[to.node.0 as usize - 1].inbox.push((from, bytes));
            }
        }
        self.executor.run(runtime.sleep_until(runtime.now().after_nanos(MS / 2)));
    }

    pub(super) fn run(&mut self, nanos: u64) {
        let until = self.executor.runtime().now().after_nanos(nanos);
        while self.executor.runtime().now() < until {
            self.turn();
        }
    }

    pub(super) fn wait(&mut self, at: u32, id: u64) -> (Status, Vec<u8>) {
        for _ in 0..100_000 {
            if let Some(answer) = self.nodes[at as usize - 1].answers.0.remove(&id) {
                return answer;
            }
            self.turn();
        }
        panic!("request {id} was not answered");
    }

    pub(super) fn request(&mut self, at: u32, opcode: Opcode, body: Vec<u8>) -> (Status, Vec<u8>) {
        let id = self.begin(at, opcode, body);
        self.wait(at, id)
    }

    pub(super) fn begin(&mut self, at: u32, opcode: Opcode, body: Vec<u8>) -> u64 {
        self.next_id += 1;
        let id = self.next_id;
        let now = self.executor.runtime().now();
        let deadline = now.after_nanos(5_000 * MS);
        let body = body.into();
        let message = Message::Request { from: 1, id, deadline, opcode, body };
        let server = &mut self.nodes[at as usize - 1].server;
        server.tick(now);
        server.message(message, &mut NoWires);
        id
    }

    /// Begins an operation at the first node; returns the node that it is forwarded to, if any.
    pub(super) fn begin_forwarded(&mut self, operation: &Operation<'_>) -> (u64, Option<u32>) {
        let mut body = Vec::new();
        operation.encode(&mut body);
        let id = self.begin(1, operation.opcode(), body);
        self.turn();
        let is_it = |(_, bytes): &(PeerShard, Vec<u8>)| {
            matches!(PeerMessage::decode(bytes), Ok(PeerMessage::Forward { .. }))
        };
        let mut nodes = (1..).zip(&self.nodes);
        (id, nodes.find(|(_, node)| node.inbox.iter().any(is_it)).map(|(to, _)| to))
    }

    pub(super) fn operation(&mut self, at: u32, operation: &Operation<'_>) -> (Status, Vec<u8>) {
        let mut body = Vec::new();
        operation.encode(&mut body);
        self.request(at, operation.opcode(), body)
    }

    pub(super) fn put(
        &mut self,
        at: u32,
        namespace: u32,
        key: &str,
        flags: OperationFlags,
    ) -> (Status, Vec<u8>) {
        self.operation(at, &put_of(namespace, key, flags))
    }

    pub(super) fn get(
        &mut self,
        at: u32,
        namespace: u32,
        key: &str,
        flags: OperationFlags,
    ) -> (Status, Vec<u8>) {
        self.operation(at, &get_of(namespace, key, flags))
    }

    /// Whether a node serves a read with level `one`.
    pub(super) fn answers_alone(&mut self, at: u32) -> bool {
        let get = Get {
            token: Token::of(NamespaceId(0), b"a", 3),
            namespace: NamespaceId(0),
            key: b"a",
            level: Level::ONE,
            primary: Level::default(),
            max_staleness_ms: 0,
            flags: OperationFlags::default(),
        };
        let (status, _) = self.operation(at, &Operation::Get(get));
        assert!(status.class() == Class::Answered || status == Status::UNAVAILABLE, "{status}");
        status != Status::UNAVAILABLE
    }

    pub(super) fn admin(
        &mut self,
        at: u32,
        command: &(impl Clone + Into<AdminCommand>),
    ) -> (Status, Vec<u8>) {
        let id = self.begin_admin(at, command);
        self.wait(at, id)
    }

    pub(super) fn begin_admin(
        &mut self,
        at: u32,
        command: &(impl Clone + Into<AdminCommand>),
    ) -> u64 {
        self.next_id += 1;
        let id = self.next_id;
        let now = self.executor.runtime().now();
        let server = &mut self.nodes[at as usize - 1].server;
        server.tick(now);
        let origin = Origin::Shard { shard: 1, id };
        let deadline = now.after_nanos(5_000 * MS);
        let command: AdminCommand = command.clone().into();
        let parsed = crate::commands::AdminRequest::parse(command.name(), &command.arguments());
        server.replication.commands().begin(&mut server.cx, origin, deadline, parsed);
        id
    }

    pub(super) fn create(&mut self, at: u32, name: &str, settings: Settings) -> (Status, Value) {
        let change = NsChange { name: name.into(), settings };
        let (status, body) = self.admin(at, &Command::NsCreate(change));
        (status, serde_json::from_slice(&body).unwrap_or_default())
    }
}
