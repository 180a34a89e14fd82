//! Changes of the shared metadata: this shard as a proposer of the register, and the node's votes on it.
//!
//! ```text
//! ns.create/set/drop -> Proposer -> PREPARE, ACCEPT -> metadata replicas, this node by its services
//!                       a majority has accepted      <- Promise, Accepted
//!                    -> adopted here -> ns.adopt to all reachable nodes, or 2 s -> reply
//! a peer's PREPARE or ACCEPT -> the node's services, which make its vote durable -> reply
//! ```
//!
//! A node without acceptor state, on a new disk, has no vote: its shard 0 asks the other metadata replicas
//! until it has one ([`Recall`]).
//!
//! Invariant: a change is acknowledged only when a majority of the metadata replicas has it on disk, so it
//! survives the loss of any minority; without a majority it is refused as not started. Every shard of every
//! node proposes for itself, with ballots of its own; the node has one vote.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::consensus::{
    Applied, BallotSource, Change, ChangeId, Outcome, Proposer, ProposerAction, ProposerOptions,
    Recall, RegisterId, State, holders, majority,
};
use annulus_cluster::coordinator::Moment;
use annulus_cluster::message::PeerMessage;
use annulus_cluster::rebalance::ClusterMap;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::status::Status;
use futures_channel::oneshot;

use crate::commands::Command;
use crate::commands::change::{MetadataChange, SchemaChange};
use crate::commands::error::AdminError;
use crate::context::admin::{AcceptorError, NodeServices};
use crate::context::done::{Done, ServiceResult};
use crate::context::{Context, TASKS_MAX};
use crate::delivery::answer::Origin;
use crate::delivery::mesh::ShardMap;
use crate::forward::Forwards;
use crate::membership::truncation::quorum::{check_confirmed, truncated_names};
use crate::membership::{MembershipResult, ReplicationOptions};
use crate::metadata::acceptor::{schema_of, state_of};
use crate::metadata::namespaces::Schema;
use crate::metadata::secret::ClusterSecret;
use crate::peers::links::Lane;
use crate::timeouts::{RECALL_NANOS, SPREAD_NANOS, STEP_DEADLINE_NANOS};

/// Session numbers per boot epoch, one for each shard.
const SHARDS_OF_A_START: u64 = 1 << 16;

/// The reply to a change.
type Reply = Result<Vec<u8>, AdminError>;

/// A change, and the services that apply it here.
pub(crate) struct NamespaceChange {
    services: Rc<dyn NodeServices>,
    change: MetadataChange,
    /// The newest cluster secret of the schema by which the client was admitted.
    admitted_under: Option<ClusterSecret>,
    requested_at: WallMicros,
}

impl NamespaceChange {
    /// The newest schema that the register or this node has.
    fn newest(&self, state: &State) -> Option<Schema> {
        let known = self.services.schema();
        match schema_of(state) {
            Some(current) if current.generation() >= known.generation() => Some(current),
            None if state.version > known.generation() => None,
            _ => Some(known.for_change()),
        }
    }
}

impl Change for NamespaceChange {
    type Reply = Reply;

    fn voters(&self, state: &State) -> Option<Vec<Vec<NodeId>>> {
        self.newest(state)?.map().map(ClusterMap::voters)
    }

    /// A change is applied to the newest schema, but an older state of the register does not list the changes
    /// that led to it. Found by the swarm (namespaces 194): a late promise returned the state before an
    /// operator's change that other nodes had completed, so the reply was that the new namespace already
    /// existed.
    fn is_outdated(&self, state: &State) -> bool {
        state.version < self.services.schema().generation()
    }

    fn apply(&mut self, current: &State) -> Applied<Reply> {
        // A majority once accepted what this node knows. It can be newer than the register only where the
        // metadata replicas lost their state, never had it, or were superseded by a recovery.
        let Some(current) = self.newest(current) else {
            return Applied::Keep(Err(AdminError::UndecodableSchema));
        };
        if self.change.is_revoked_join(self.admitted_under, &current) {
            return Applied::Keep(Err(AdminError::RevokedDuringJoin));
        }
        let mut outcome = match self
            .change
            .apply(&current, |base, schema| Ok(self.services.apply(base, schema)?))
        {
            Ok(outcome) => outcome,
            Err(refusal) => return Applied::Keep(Err(refusal)),
        };
        if let Some(changed) = &mut outcome.changed {
            crate::commands::loss::record_removal(changed, &current, self.requested_at);
        }
        if let Some(changed) = outcome.changed.as_mut().filter(|it| it.lacks_secret())
            && let Err(error) = self.services.add_secret(changed)
        {
            return Applied::Keep(Err(AdminError::Secret(error)));
        }
        let reply = Ok(outcome.reply.to_string().into());
        match outcome.changed.map(|changed| state_of(&changed)) {
            Some(State { version, value, .. }) => Applied::Write { version, value, reply },
            None => Applied::Keep(reply),
        }
    }
}

/// How shard 0 finds out whether the node has acceptor state, and fetches one if not.
struct Recalling {
    recall: Recall,
    /// The metadata replicas to ask, once it is known that there is no acceptor state.
    groups: Option<Vec<Vec<NodeId>>>,
    /// The generation of the topology that names them.
    generation: u32,
    next_at: Instant,
}

impl Recalling {
    /// Switches to the metadata replicas of a newer topology. Returns whether it was newer.
    fn follow(&mut self, map: Option<&ClusterMap>) -> bool {
        // Usually the topology is unchanged.
        let Some(map) = map.filter(|map| map.generation > self.generation) else { return false };
        (self.groups, self.generation) = (Some(map.voters()), map.generation);
        true
    }
}

/// The metadata register as a shard uses it.
pub(crate) struct Registers {
    /// `None` when the node has acceptor state.
    recalling: Option<Recalling>,
    proposer: Proposer<NamespaceChange>,
    /// Clients that wait, by change.
    waiting: BTreeMap<ChangeId, ChangeWaiter>,
    /// To be carried out at the end of the loop iteration.
    actions: Vec<ProposerAction<Reply>>,
}

impl Registers {
    /// Whether the node is known to have no acceptor state. Only shard 0 finds that out.
    pub(super) fn lacks_vote(&self) -> bool {
        self.recalling.as_ref().is_some_and(|it| it.groups.is_some())
    }

    pub(crate) fn new(options: &ReplicationOptions, cluster: u128, map: ShardMap) -> Registers {
        let topology = &options.topology;
        let session = options.life * SHARDS_OF_A_START + u64::from(map.own());
        let own = topology.own();
        // So that different nodes wait for different times.
        let seed = session.rotate_left(32) ^ u64::from(own.0);
        let recalling = (map.own() == 0).then(|| Recalling {
            // No shard uses this session number.
            recall: Recall::new(BallotSource::new(own, (options.life + 1) * SHARDS_OF_A_START - 1)),
            groups: None,
            generation: 0,
            next_at: Instant(0),
        });
        Registers {
            recalling,
            proposer: Proposer::new(
                holders(cluster, topology.nodes()),
                BallotSource::new(own, session),
                seed,
                ProposerOptions::default(),
            ),
            waiting: BTreeMap::new(),
            actions: Vec::new(),
        }
    }

    /// Sets the metadata replicas.
    pub(crate) fn set_voters(&mut self, moment: Moment, groups: Vec<Vec<NodeId>>) {
        self.proposer.set_voters(moment, groups);
    }

    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.proposer.next_timeout()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.is_empty()
    }
}

/// An operator needs this time to restore what was deleted by mistake.
fn log_deletion(change: &MetadataChange) {
    let (command, namespaces) = match change {
        MetadataChange::Truncate(names, _) => ("ns truncate", names),
        MetadataChange::Base(SchemaChange::Namespaces(Command::NsDrop(named))) => {
            ("ns drop", &named.name)
        }
        MetadataChange::Flush(names) => ("FLUSHDB or FLUSHALL", names),
        _ => return,
    };
    tracing::info!(command, ?namespaces, "deletion of all keys was requested");
}

fn names(nodes: &[NodeId]) -> String {
    let names: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    names.join(", ")
}

impl Registers {
    /// Proposes a change of members that no client waits for; its result shows in the topology.
    pub(crate) fn submit<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        change: impl Into<MetadataChange>,
    ) {
        let (sender, _) = oneshot::channel();
        let deadline = cx.now.after_nanos(STEP_DEADLINE_NANOS);
        self.change(cx, Origin::Task(sender), deadline, change.into());
    }

    /// Begins a change of the metadata.
    pub(crate) fn change<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        deadline: Instant,
        change: MetadataChange,
    ) {
        let moment = cx.moment();
        let services = Rc::clone(&cx.services);
        let own = cx.network.topology.own();
        let peers = &cx.network.peers;
        let Registers { proposer, waiting, actions, .. } = self;
        let is_reached = |node: &NodeId| *node == own || peers.is_linked(*node);
        let reached: Vec<NodeId> =
            proposer.acceptors().iter().copied().filter(is_reached).collect();
        let refusal = if let Some(group) = proposer.lacking(&reached) {
            AdminError::MetadataUnreachable {
                needed: majority(group.len()),
                nodes: names(group),
                reachable: group.iter().filter(|node| reached.contains(node)).count(),
            }
        } else {
            let truncated = truncated_names(&change, &cx.schema).map(str::to_owned);
            log_deletion(&change);
            let admitted_under = cx.schema.secrets().first().copied();
            let change =
                NamespaceChange { services, change, admitted_under, requested_at: cx.wall };
            match proposer.submit(moment, change, deadline, actions) {
                Ok(id) => {
                    let until = deadline.after_nanos(SPREAD_NANOS);
                    let task = cx.waiting.add(origin, until, Status::MAY_BE_APPLIED);
                    let replaced = waiting.insert(id, ChangeWaiter { task, until, truncated });
                    debug_assert!(replaced.is_none(), "a change ID is used once");
                    return;
                }
                Err(_) => AdminError::TooManyChanges,
            }
        };
        cx.spawn(async move { Done::Admin { origin, reply: Err(refusal) } });
    }

    /// Handles timeouts and carries out decisions: sends requests, ends changes.
    #[inline]
    pub(crate) fn turn<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) -> bool {
        let has_work =
            self.recalling.is_some() || !self.actions.is_empty() || self.next_timeout().is_some();
        has_work && self.step(cx)
    }

    #[cold]
    fn step<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) -> bool {
        self.recall_turn(cx);
        let moment = cx.moment();
        let Registers { proposer, actions, .. } = self;
        if proposer.next_timeout().is_some_and(|at| at <= moment.now) {
            proposer.handle_timeout(moment, actions);
        }
        let actions = std::mem::take(actions);
        let worked = !actions.is_empty();
        let register = RegisterId::NAMESPACES;
        for action in actions {
            match action {
                ProposerAction::Prepare { to, ballot } => {
                    self.send_to_holder(cx, to, &PeerMessage::Prepare { register, ballot });
                }
                ProposerAction::Accept { to, ballot, next, state } => {
                    let state = (*state).clone();
                    self.send_to_holder(
                        cx,
                        to,
                        &PeerMessage::Accept { register, ballot, next, state },
                    );
                }
                ProposerAction::Done(id, outcome) => self.change_ended(cx, id, outcome),
            }
        }
        worked
    }

    /// Fetches acceptor state from the other metadata replicas if the node has none, until it succeeds.
    fn recall_turn<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        let (now, wall) = (cx.now, cx.wall);
        // The node has acceptor state, or this is not shard 0.
        let Some(recalling) = &mut self.recalling else { return };
        if now < recalling.next_at {
            return;
        }
        recalling.next_at = now.after_nanos(RECALL_NANOS);
        if recalling.groups.is_none() {
            let has_word = cx.services.recall(None);
            return cx.spawn(async move {
                MembershipResult::Recalled(has_word.await.map_err(AcceptorError)).done()
            });
        }
        // A newer schema received since then names the present metadata replicas; earlier ones may be gone.
        let schema = cx.services.schema();
        recalling.follow(schema.map());
        if let Some(word) = recalling.recall.word(state_of(&schema))
            && !recalling.follow(schema_of(&word.state).as_ref().and_then(Schema::map))
        {
            let has_word = cx.services.recall(Some(word));
            return cx.spawn(async move {
                MembershipResult::Recalled(has_word.await.map_err(AcceptorError)).done()
            });
        }
        let groups = recalling.groups.as_ref().expect("checked above, and never unset");
        let (ballot, recipients) = recalling.recall.prepare(wall, groups.clone());
        let question = PeerMessage::Prepare { register: RegisterId::NAMESPACES, ballot };
        recipients.into_iter().for_each(|holder| self.send_to_holder(cx, holder, &question));
    }

    /// It is known whether this node has acceptor state.
    pub(crate) fn recalled<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        has_word: Result<bool, AcceptorError>,
    ) {
        let Registers { recalling, proposer, .. } = self;
        match (has_word, recalling) {
            (Ok(true), recalling) => *recalling = None,
            (Ok(false), Some(recalling)) => {
                recalling.groups = Some(vec![proposer.acceptors().to_vec()]);
                recalling.next_at = cx.now;
            }
            (Err(AcceptorError(what)), _) => {
                tracing::warn!(what, "cannot recover this node's metadata vote yet; retrying")
            }
            (Ok(false), None) => {}
        }
    }

    /// Sends a request to a metadata replica; if it cannot be reached, the request is repeated later.
    fn send_to_holder<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        to: NodeId,
        request: &PeerMessage<'_>,
    ) {
        let mut bytes = Vec::new();
        request.encode(&mut bytes);
        let partition = cx.map.first_partition();
        if to == cx.network.topology.own() {
            let from = PeerShard { node: to, shard: cx.map.own() };
            self.vote(cx, from, &bytes);
        } else if let Some(peer) = cx.network.peer_shard(to, partition) {
            cx.network.outbox.post_bytes(peer, Lane::Foreground, &bytes);
        }
    }

    /// A proposer of this node or another requests this node's vote.
    pub(crate) fn vote<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        request: &[u8],
    ) {
        // A proposer without a reply repeats its request.
        if cx.tasks.len() < TASKS_MAX {
            let job = cx.services.vote(cx.wall, request);
            cx.spawn(async move {
                MembershipResult::Voted { from, vote: job.await.map_err(AcceptorError) }.done()
            });
        }
    }

    /// This node's vote is durable, or there is none.
    pub(crate) fn voted<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        vote: Result<Vec<u8>, AcceptorError>,
    ) {
        let own = cx.network.topology.own();
        match vote {
            Ok(bytes) if from.node == own => match PeerMessage::decode(&bytes) {
                Ok(answer) => self.holder_answered(cx, from.node, answer),
                Err(error) => tracing::error!(%error, "cannot decode this node's metadata vote"),
            },
            Ok(bytes) => cx.network.outbox.post_bytes(from, Lane::Foreground, &bytes),
            Err(AcceptorError(what)) => {
                cx.metrics.borrow_mut().counters.peer_refused += 1;
                tracing::warn!(node = from.node.0, what, "cannot vote on a metadata change");
            }
        }
    }

    /// A metadata replica has replied.
    pub(crate) fn holder_answered<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: NodeId,
        answer: PeerMessage<'_>,
    ) {
        let moment = cx.moment();
        let Registers { proposer, actions, recalling, .. } = self;
        match answer {
            PeerMessage::Promise { register: RegisterId::NAMESPACES, ballot, result } => {
                if let Some(recalling) =
                    recalling.as_mut().filter(|it| it.recall.ballot() == ballot)
                {
                    recalling.recall.handle(from, result);
                    if recalling.recall.is_answered() {
                        recalling.next_at = moment.now;
                    }
                    return;
                }
                proposer.handle_prepared(moment, from, ballot, result, actions);
            }
            PeerMessage::Accepted { register: RegisterId::NAMESPACES, ballot, result } => {
                proposer.handle_accepted(moment, from, ballot, result, actions);
            }
            // No other register exists.
            _ => {}
        }
    }

    /// A change has ended: this node adopts the schema before any reply.
    fn change_ended<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        id: ChangeId,
        outcome: Outcome<Reply>,
    ) {
        let own_generation = cx.services.schema().generation();
        let holders = self.proposer.acceptors();
        let (needed, nodes) = (majority(holders.len()), names(holders));
        let waiting = self.waiting.remove(&id);
        debug_assert!(waiting.is_some(), "a change ends once");
        let Some(waiting) = waiting else { return };
        let (reply, state) = match outcome {
            Outcome::Changed(reply, state) => (reply, state),
            // This change did nothing, but another one has changed the schema.
            Outcome::Kept(reply, state) if state.version > own_generation => (reply, state),
            Outcome::Kept(reply, _) => return self.end_change(cx, waiting, reply),
            Outcome::NotStarted { answered } => {
                let error = AdminError::MetadataTimeout { needed, nodes, answered };
                return self.end_change(cx, waiting, Err(error));
            }
            Outcome::MayBeApplied => {
                return self.end_change(cx, waiting, Err(AdminError::ChangeUnconfirmed { nodes }));
            }
        };
        let job = cx.services.adopt_schema(&state.value);
        cx.spawn(async move {
            let reply = match (job.await, reply) {
                (Err(cause), Ok(_)) => Err(AdminError::ChangeNotStored(Box::new(cause.into()))),
                (_, reply) => reply,
            };
            MembershipResult::Changed(Changed { waiting, reply }).done()
        });
    }

    fn end_change<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        waiting: ChangeWaiter,
        reply: Reply,
    ) {
        // Otherwise the client got a timeout earlier.
        if let Some(origin) = cx.waiting.take(waiting.task) {
            cx.spawn(async move { Done::Admin { origin, reply } });
        }
    }

    /// A change was made and adopted here: all reachable nodes adopt it before the reply.
    pub(crate) fn changed<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        forwards: &mut Forwards,
        Changed { waiting, reply }: Changed,
    ) {
        if reply.is_err() {
            return self.end_change(cx, waiting, reply);
        }
        let deadline = cx.now.after_nanos(SPREAD_NANOS).min(waiting.until);
        let replies = forwards.broadcast_schema(cx, deadline);
        if let Some(origin) = cx.waiting.take(waiting.task) {
            let (schema, topology) = (Rc::clone(&cx.schema), Rc::clone(&cx.network.topology));
            cx.spawn(async move {
                // The others get it with the regular schema exchange, once they can be reached.
                let mut confirmed = BTreeSet::new();
                for (node, adopted) in replies {
                    if matches!(adopted.await, Ok((Status::OK, _))) {
                        confirmed.insert(node);
                    }
                }
                let reply = match &waiting.truncated {
                    Some(names) => {
                        check_confirmed(&schema, &topology, names, &confirmed).and(reply)
                    }
                    None => reply,
                };
                Done::Admin { origin, reply }
            });
        }
    }
}

/// A change that the register has completed and, if it was made, this node has adopted.
#[derive(Debug)]
pub(crate) struct Changed {
    pub(crate) waiting: ChangeWaiter,
    pub(crate) reply: Result<Vec<u8>, AdminError>,
}

/// The client that waits for a change, by task id, and until when.
#[derive(Debug)]
pub(crate) struct ChangeWaiter {
    pub(crate) task: u64,
    pub(crate) until: Instant,
    /// The names of the namespaces that the change truncates.
    pub(crate) truncated: Option<String>,
}
