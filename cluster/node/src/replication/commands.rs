//! Operator commands about the whole cluster, accepted by any node: namespaces, placement, status.
//!
//! ```text
//! ns.create/set/drop  the register of the schema: `consensus.rs`. After the change:
//!                     -> ns.adopt to all reachable nodes -> their replies, or 2 s
//!                     <- the reply; this node has adopted the schema by then
//! ns.truncate         the same; `truncation.rs` switches the requests to the new ID
//! user.add/rotate/drop/grant/revoke/import, cert.rotate  the same
//! status              own row, and the row of each reachable node (Forward), or 1 s
//! ring                from the topology, which every node computes alike
//! finalize            status; if all nodes support the same level, the register of the schema
//! ```
//!
//! Invariant: once a client has the reply to a change, the node that sent it has applied the change. What is
//! not known of a node is reported as unknown, never guessed.

use std::collections::BTreeSet;

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::coordinator::Health;
use annulus_cluster::rebalance::MemberState;
use annulus_cluster::{NodeId, NodeInfo};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, PartitionId};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::request::Request;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_channel::oneshot;

use crate::commands::change::SchemaChange;
use crate::commands::{
    Command, Copies, MemberFacts, MemberStatus, MovesRow, Replica, RingQuery, RingReply,
    StatusReply, finalize,
};
use crate::context::Context;
use crate::context::answer::{Answer, Origin, Responder};
use crate::context::done::Done;
use crate::metadata::member_commands::{ASK_PLACE, DRAIN, PLANNED, STOP, Which, is_for_clients};
use crate::metadata::namespaces::DEFAULT_NAME;
use crate::replication::consensus::Registers;
use crate::replication::coordinator::forward::{ADOPT, Forwards, STOPPING, Telling};
use crate::replication::membership::Gossip;
use crate::replication::rebalance::absent::Absent;
use crate::replication::rebalance::moves::Moves;
use crate::replication::truncation::quorum::check_reachable;

/// Timeout for a node's status row, in nanoseconds.
const STATUS_NANOS: u64 = 1_000_000_000;

fn changes_namespaces(command: &str) -> bool {
    let access = [
        "user.add",
        "user.rotate",
        "user.drop",
        "user.grant",
        "user.revoke",
        "user.import",
        "cert.rotate",
    ];
    matches!(command, "ns.create" | "ns.set" | "ns.drop" | "ns.truncate")
        || access.contains(&command)
}

/// The services that handle operator commands.
pub(crate) struct Commands<'a> {
    pub(super) gossip: &'a Gossip,
    pub(super) registers: &'a mut Registers,
    pub(super) forwards: &'a mut Forwards,
    pub(super) absent: &'a mut Absent,
    pub(super) moves: &'a Moves,
    pub(super) health: &'a Health,
}

impl Commands<'_> {
    pub(crate) fn begin<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        deadline: Instant,
        command: &str,
        arguments: &str,
    ) {
        let Err(origin) = self.begin_of_cluster(cx, origin, deadline, command, arguments) else {
            return;
        };
        let job = cx.services.begin(command, arguments);
        cx.spawn(async move { Done::Admin { origin, reply: job.await } });
    }

    /// Proposes a client's change of the schema, unless it is a truncation that too many nodes would miss.
    pub(crate) fn propose<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        deadline: Instant,
        change: SchemaChange,
    ) {
        match check_reachable(cx, self.health, &change) {
            Ok(()) => self.registers.change(cx, origin, deadline, change),
            Err(refusal) => cx.spawn(async move { Done::Admin { origin, reply: Err(refusal) } }),
        }
    }

    /// Begins a command that involves other nodes or replicated state.
    ///
    /// # Errors
    /// The origin: this node handles the command alone.
    pub(crate) fn begin_of_cluster<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        deadline: Instant,
        command: &str,
        arguments: &str,
    ) -> Result<(), Origin> {
        match command {
            _ if changes_namespaces(command) || is_for_clients(command) => {
                let change = SchemaChange::parse(command, arguments).and_then(|change| {
                    let change = change.at(cx.wall);
                    let lack = self.gossip.lacks_room(cx, &change);
                    lack.map_or(Ok(change), |what| Err((Status::FAILED, what)))
                });
                match change {
                    Ok(change) => self.propose(cx, origin, deadline, change),
                    Err(why) => {
                        cx.spawn(async move { Done::Admin { origin, reply: Err(why) } });
                    }
                }
                Ok(())
            }
            "status" => {
                self.gather_status(cx, origin);
                Ok(())
            }
            "finalize" => {
                self.finalize(cx, origin, deadline);
                Ok(())
            }
            DRAIN => {
                self.absent.drain_member(
                    cx,
                    self.gossip,
                    self.forwards,
                    origin,
                    deadline,
                    arguments,
                );
                Ok(())
            }
            STOP => {
                self.stop_member(cx, origin, deadline, arguments);
                Ok(())
            }
            "ring" => {
                let reply = self.ring(cx, arguments);
                cx.spawn(async move { Done::Admin { origin, reply } });
                Ok(())
            }
            _ => Err(origin),
        }
    }

    /// A command that another node has forwarded.
    pub(super) fn serve_member<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        from: PeerShard,
        body: &[u8],
        clients: &mut impl Responder,
    ) {
        let context = cx.facts.decode_context();
        let Ok(Request::Admin(admin)) = Request::decode(Opcode::Admin.request(), body, &context)
        else {
            let failure = Failure::new(Status::BAD_REQUEST, "no command");
            return clients.answer(cx, origin, &Answer::Failure(failure));
        };
        match admin.command {
            ADOPT => {
                let Ok(schema) = STANDARD.decode(admin.json) else {
                    cx.count_peer_refusal(from);
                    let failure = Failure::new(Status::BAD_REQUEST, "no schema");
                    return clients.answer(cx, origin, &Answer::Failure(failure));
                };
                let job = cx.services.adopt_schema(&schema);
                cx.spawn(async move { Done::Admin { origin, reply: job.await } });
            }
            STOPPING => {
                self.forwards.targets.stop_announced(cx.now, from.node);
                clients.answer(cx, origin, &Answer::Raw(Status::OK, b"{}".into()));
            }
            "status" => {
                let reaches = cx.network.peers.keys().map(|node| node.0).collect();
                let job = cx.services.begin("status", "{}");
                cx.spawn(async move {
                    let reply = job.await.and_then(|json| member_status(&json, reaches));
                    Done::Admin { origin, reply }
                });
            }
            ASK_PLACE => {
                let reply = serde_json::to_vec(&cx.services.wanted_place());
                let reply = reply.map_err(|error| (Status::FAILED, error.to_string()));
                cx.spawn(std::future::ready(Done::Admin { origin, reply }));
            }
            STOP => {
                cx.services.stop();
                cx.spawn(std::future::ready(Done::Admin { origin, reply: Ok(b"{}".to_vec()) }));
            }
            PLANNED => {
                let reply = self.absent.take_planned(admin.json);
                cx.spawn(std::future::ready(Done::Admin { origin, reply }));
            }
            _ => {
                let failure = Failure::new(Status::UNSUPPORTED, "not handed on between nodes");
                clients.answer(cx, origin, &Answer::Failure(failure));
            }
        }
    }

    /// Stops this node, or lets another one stop.
    fn stop_member<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        deadline: Instant,
        arguments: &str,
    ) {
        let node = match serde_json::from_str::<Which>(arguments) {
            Ok(Which { node }) => NodeId(node),
            Err(error) => {
                let reply = Err((Status::BAD_REQUEST, error.to_string()));
                return cx.spawn(std::future::ready(Done::Admin { origin, reply }));
            }
        };
        if node == cx.network.topology.own() {
            cx.services.stop();
            return cx.spawn(std::future::ready(Done::Admin { origin, reply: Ok(b"{}".to_vec()) }));
        }
        let is_reached = cx.network.peers.contains_key(&node);
        let told =
            is_reached.then(|| self.forwards.ask_member(cx, node, deadline, STOP, arguments));
        cx.spawn(async move {
            let away = || (Status::FAILED, format!("node {} cannot be reached", node.0));
            let reply = match told.flatten() {
                None => Err(away()),
                Some(telling) => match telling.await {
                    Ok((Status::OK, reply)) => Ok(reply),
                    Ok((Status::UNSUPPORTED, _)) => {
                        let what = format!("node {} runs an older version: stop it there", node.0);
                        Err((Status::UNSUPPORTED, what))
                    }
                    _ => Err(away()),
                },
            };
            Done::Admin { origin, reply }
        });
    }

    fn gather_status<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, origin: Origin) {
        let members = self.member_facts(cx);
        let reached: Vec<NodeId> = cx.network.peers.keys().copied().collect();
        let moves = MovesRow::of(&self.moves.progress, cx.now);
        let partitions = u32::try_from(cx.network.topology.partitions().count());
        let partitions = partitions.unwrap_or(u32::MAX);
        let deadline = cx.now.after_nanos(STATUS_NANOS);
        let asked: Vec<(u32, Telling)> = reached
            .iter()
            .filter_map(|node| {
                Some((node.0, self.forwards.ask_member(cx, *node, deadline, "status", "{}")?))
            })
            .collect();
        let own = cx.services.begin("status", "{}");
        cx.spawn(async move {
            let own = match own.await {
                Ok(own) => own,
                Err(refusal) => return Done::Admin { origin, reply: Err(refusal) },
            };
            let mut told: Vec<MemberStatus> = Vec::new();
            for (node, telling) in asked {
                if let Ok((Status::OK, body)) = telling.await
                    && let Ok(status) = serde_json::from_slice::<MemberStatus>(&body)
                    && status.row.id == node
                {
                    told.push(status);
                }
            }
            let reply = serde_json::from_slice::<StatusReply>(&own)
                .map(|own| own.with_members(&members, &told))
                .map(|all| StatusReply { partitions, moves, ..all })
                .and_then(|status| serde_json::to_vec(&status))
                .map_err(|error| (Status::FAILED, error.to_string()));
            Done::Admin { origin, reply }
        });
    }

    /// Asks all nodes for the level they support; it becomes the cluster's if all agree.
    fn finalize<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        deadline: Instant,
    ) {
        let (tell, told) = oneshot::channel();
        self.gather_status(cx, Origin::Task(tell));
        cx.spawn(async move {
            let level = match told.await {
                Ok((Status::OK, status)) => serde_json::from_slice::<StatusReply>(&status)
                    .map_err(|error| error.to_string())
                    .and_then(|status| finalize::agree(&status.nodes)),
                _ => Err("the members could not be asked".to_owned()),
            };
            Done::Agreed { origin, deadline, level }
        });
    }

    /// All nodes have reported their levels.
    pub(crate) fn raise_level<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        deadline: Instant,
        level: Result<u16, String>,
    ) {
        match level {
            Ok(level) => {
                self.registers.change(cx, origin, deadline, SchemaChange::Raise(level));
            }
            Err(what) => {
                let reply = Err((Status::FAILED, what));
                cx.spawn(std::future::ready(Done::Admin { origin, reply }));
            }
        }
    }

    /// What this node knows of every node without a request.
    fn member_facts<D: Disk, R: Runtime>(&self, cx: &Context<D, R>) -> Vec<MemberFacts> {
        let topology = &cx.network.topology;
        let mut held = vec![0u32; topology.nodes().len()];
        for partition in topology.partitions() {
            for holder in topology.holders(partition) {
                if let Ok(at) = topology.nodes().binary_search_by_key(&holder, |node| node.id) {
                    held[at] += 1;
                }
            }
        }
        let facts = |(node, partitions): (&NodeInfo, u32)| {
            let known = cx.facts.welcome.nodes.iter().find(|known| known.id.0 == node.id.0);
            MemberFacts {
                id: node.id.0,
                address: known.map(|known| known.address.clone()),
                shards: known.map(|known| known.shard_count),
                dc: node.dc.clone(),
                rack: node.rack.clone(),
                weight: crate::metadata::members::percent(node.weight),
                partitions,
                changing: cx
                    .schema
                    .map()
                    .and_then(|map| map.member(node.id))
                    .filter(|member| member.state != MemberState::Up)
                    .map(|member| member.state.name()),
                gossip: self.gossip.view(node.id).copied(),
            }
        };
        topology.nodes().iter().zip(held).map(facts).collect()
    }

    fn ring<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        arguments: &str,
    ) -> Result<Vec<u8>, (Status, String)> {
        let bad = |what: String| (Status::BAD_REQUEST, what);
        let query = match Command::parse("ring", arguments).map_err(bad)? {
            Command::Ring(query) => query,
            _ => RingQuery::default(),
        };
        let name = query.ns.as_deref().unwrap_or(DEFAULT_NAME);
        let namespace = cx.schema.by_name(name).ok_or_else(|| {
            (Status::FAILED, format!("there is no namespace `{}`", name.escape_debug()))
        })?;
        let (topology, welcome) = (&cx.network.topology, &cx.facts.welcome);
        let cut = topology.cut();
        let copies = |partition: PartitionId| {
            let replica = |node: &NodeId| {
                let known = welcome.nodes.iter().find(|known| known.id.0 == node.0);
                Replica {
                    node: node.0,
                    shard: known.map(|known| cut.shard_of(partition, known.shard_count)),
                    address: known.map(|known| known.address.clone()),
                }
            };
            let nodes = topology.replicas(partition);
            let preference = topology.preference(partition);
            Copies {
                replicas: nodes.iter().map(replica).collect(),
                fallbacks: preference.iter().skip(nodes.len()).map(replica).collect(),
            }
        };
        let ring = RingReply::answer(&query, namespace.id, cut, welcome.hash_seed, copies);
        let ring = ring.map_err(bad)?;
        serde_json::to_vec(&ring).map_err(|error| (Status::FAILED, error.to_string()))
    }
}

/// A node's own row, with the nodes that it reaches.
fn member_status(json: &[u8], reaches: BTreeSet<u32>) -> Result<Vec<u8>, (Status, String)> {
    let failed = |error: serde_json::Error| (Status::FAILED, error.to_string());
    let status: StatusReply = serde_json::from_slice(json).map_err(failed)?;
    let row = status.nodes.into_iter().next();
    let row = row.ok_or_else(|| (Status::FAILED, "no row".to_owned()))?;
    serde_json::to_vec(&MemberStatus { row, reaches }).map_err(failed)
}
