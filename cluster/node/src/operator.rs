//! Operator commands about the whole cluster, accepted by any node: namespaces, placement, status.
//!
//! ```text
//! ns.create/set/drop  the register of the schema: `consensus.rs`. After the change:
//!                     -> ns.adopt to all reachable nodes -> their replies, or 2 s
//!                     <- the reply; this node has adopted the schema by then
//! ns.truncate         the same; `truncation.rs` switches the requests to the new ID
//! user.add/rotate/drop/grant/revoke/import, cert.rotate  the same
//! status              `status.rs`
//! ring                from the topology, which every node computes alike
//! finalize            status; if all nodes support the same level, the register of the schema
//! ```
//!
//! Invariant: once a client has the reply to a change, the node that sent it has applied the change. What is
//! not known of a node is reported as unknown, never guessed.

pub(crate) mod recovery;
pub(crate) mod redis_options;
mod slow;
mod status;
mod stop;
pub(crate) mod stored_bytes;

use std::rc::Rc;

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::rebalance::{ClusterMap, MemberState};
use annulus_cluster::{NodeId, NodeInfo};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, PartitionId};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::request::Request;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;
use futures_channel::oneshot;
use serde::Serialize;

use crate::Replication;
use crate::commands::change::{MetadataChange, SchemaChange};
use crate::commands::clock::ClockReply;
use crate::commands::error::AdminError;
use crate::commands::loss::check_removal;
use crate::commands::recovery::{Method, RecoveryError, RecoveryPlan};
use crate::commands::{
    AdminRequest, Command, Copies, Imbalance, MemberInfo, ParseError, Replica, RingQuery,
    RingReply, RingReport, StatusReply, UserChange, finalize,
};
use crate::context::Context;
use crate::context::admin::AdminJob;
use crate::context::done::{Done, Service, ServiceResult};
use crate::context::responder::{Extension, Responder};
use crate::delivery::answer::{Answer, Origin};
use crate::forward::Forwards;
use crate::health::{Outage, is_replaced};
use crate::membership::conditions;
use crate::membership::consensus::Registers;
use crate::membership::gossip::Gossip;
use crate::membership::rebalance::absent::Absent;
use crate::membership::rebalance::moves::{Moves, shard_counts};
use crate::membership::rebalance::places::location_report;
use crate::membership::truncation::quorum::check_reachable;
use crate::metadata::member_commands::MemberArgs;
use crate::metadata::namespaces::{DEFAULT_NAME, Refusal};
use crate::operator::recovery::PendingStatus;
use crate::peers::PeerEvent;

/// The JSON of a reply, or why there is none.
type Reply = Result<Vec<u8>, AdminError>;

/// The services that handle operator commands.
pub(crate) struct Commands<'a> {
    pub(crate) gossip: &'a Gossip,
    pub(crate) registers: &'a mut Registers,
    pub(crate) forwards: &'a mut Forwards,
    pub(crate) absent: &'a mut Absent,
    pub(crate) moves: &'a Moves,
}

impl Commands<'_> {
    /// Begins a client's command, or answers that it is invalid.
    pub(crate) fn begin<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        deadline: Instant,
        command: Result<AdminRequest, ParseError>,
    ) {
        let command = match command {
            Ok(command) => command,
            // An implementation of the services may have commands of its own.
            Err(ParseError::Unknown { name, arguments }) => {
                let job = cx.services.begin(&name, &arguments);
                return reply_after(cx, origin, job);
            }
            Err(error) => return reply(cx, origin, Err(error.into())),
        };
        let (base, wall) = (MetadataChange::Base, cx.wall);
        let namespaces = |command| base(SchemaChange::Namespaces(command).at(wall));
        let change = match command {
            AdminRequest::Status => return self.gather_status(cx, origin),
            AdminRequest::Clock => {
                return reply(cx, origin, to_json(&ClockReply { wall_us: wall.0 }));
            }
            AdminRequest::Slow(query) => return self.gather_slow_logs(cx, origin, query),
            AdminRequest::Finalize => return self.finalize(cx, origin, deadline),
            AdminRequest::MembersStop(which) => {
                return self.stop_member(cx, origin, deadline, which);
            }
            AdminRequest::MembersDrain(drain) => {
                let Commands { absent, gossip, forwards, .. } = self;
                return absent.drain_member(cx, gossip, forwards, origin, deadline, drain);
            }
            AdminRequest::Ring(query) => {
                let ring = self.ring(cx, &query);
                return reply(cx, origin, ring);
            }
            AdminRequest::NsList
            | AdminRequest::Repair(_)
            | AdminRequest::RepairStatus
            | AdminRequest::UserList
            | AdminRequest::CertCa
            | AdminRequest::SnapshotCreate(_)
            | AdminRequest::SnapshotList
            | AdminRequest::SnapshotDelete(_)
            | AdminRequest::BackupBegin(_)
            | AdminRequest::BackupEnd(_)
            | AdminRequest::BackupRead(_)
            | AdminRequest::BackupDrop(_)
            | AdminRequest::Hot
            | AdminRequest::ConfigShow
            | AdminRequest::ConfigSet(_) => return execute_locally(cx, origin, command),
            AdminRequest::NsDrop(named) => namespaces(Command::NsDrop(named)),
            AdminRequest::UserAdd(user) => namespaces(Command::UserAdd(user)),
            AdminRequest::UserRotate(user) => namespaces(Command::UserRotate(user)),
            AdminRequest::UserDrop(named) => namespaces(Command::UserDrop(named)),
            AdminRequest::CertRotate(rotate) => namespaces(Command::CertRotate(rotate)),
            AdminRequest::MembersLeave(which) => base(SchemaChange::Leave(which)),
            AdminRequest::MembersReplace(which) => base(SchemaChange::Replace(which)),
            AdminRequest::MembersWeigh(weigh) => base(SchemaChange::Weigh(weigh)),
            AdminRequest::Split => base(SchemaChange::Split),
            AdminRequest::Stats
            | AdminRequest::UserExport
            | AdminRequest::BackupJournal(_)
            | AdminRequest::BackupUpload(_)
            | AdminRequest::BackupLoad(_) => {
                return execute_locally(cx, origin, command);
            }
            AdminRequest::Compact(_) | AdminRequest::CompactStatus => {
                return execute_locally(cx, origin, command);
            }
            AdminRequest::MembersJoin(join) => base(SchemaChange::Join(join)),
            AdminRequest::MembersRejoin(join) => match recovery::predecessor(cx, &join) {
                None => base(SchemaChange::Join(join)),
                Some(lost) => {
                    return match self.find_lost(cx) {
                        Ok(status) => recovery::rejoin(cx, origin, deadline, status, lost, join),
                        Err(refusal) => reply(cx, origin, Err(refusal)),
                    };
                }
            },
            AdminRequest::MembersRecover(request) => {
                return match self.find_lost(cx) {
                    Ok(status) => recovery::recover(cx, origin, deadline, status, request),
                    Err(refusal) => reply(cx, origin, Err(refusal)),
                };
            }
            AdminRequest::MembersPeers => {
                let members = cx.schema.map().into_iter().flat_map(|map| &map.members);
                let members = members.filter(|member| member.state != MemberState::Dead);
                let peers = to_json(&members.map(|it| &it.info.peer).collect::<Vec<_>>());
                return reply(cx, origin, peers);
            }
            AdminRequest::MembersAddress(address) => base(SchemaChange::Readdress(address)),
            AdminRequest::Rebalance => MetadataChange::Rebalance(shard_counts(cx).collect()),
            AdminRequest::MapSet(change) => MetadataChange::Topology(change),
            AdminRequest::MembersStay(which) => MetadataChange::Stay(NodeId(which.node)),
            AdminRequest::NsChange(change) => MetadataChange::Namespace(change, cx.wall),
            AdminRequest::NsTruncate(named) => MetadataChange::Truncate(named.name, None),
            AdminRequest::NsConvert(it) => MetadataChange::Truncate(it.name, Some(it.mode)),
            AdminRequest::RedisFlush(named) => MetadataChange::Flush(named.name),
            AdminRequest::RedisCreate(named) => {
                return redis_options::create_database(cx, self.forwards, origin, deadline, named);
            }
            AdminRequest::UserGrant(change) => MetadataChange::Grant(change),
            AdminRequest::UserRevoke(change) => MetadataChange::Revoke(change),
            AdminRequest::UserDropGuarded(it) => {
                MetadataChange::User(UserChange::Drop(it), cx.wall)
            }
            AdminRequest::UserRenew(it) => MetadataChange::User(UserChange::Renew(it), cx.wall),
            AdminRequest::UserImport(set) => MetadataChange::Import(set),
            AdminRequest::AdoptSchema(_)
            | AdminRequest::Stopping
            | AdminRequest::ExtendGrace
            | AdminRequest::PlannedStop(_)
            | AdminRequest::WithdrawnStop(_)
            | AdminRequest::StopBefore(_)
            | AdminRequest::AcceptLoss
            | AdminRequest::Location
            | AdminRequest::StoredBytes
            | AdminRequest::LiveNodes
            | AdminRequest::RedisOptions
            | AdminRequest::NodeSlowLog(_)
            | AdminRequest::RedisScripts(_) => {
                unreachable!("a client's command is never parsed into this")
            }
        };
        self.propose(cx, origin, deadline, change);
    }

    /// Begins to collect the status that shows which nodes are lost, unless this node's links may still be coming up.
    fn find_lost<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
    ) -> Result<PendingStatus, AdminError> {
        if cx.watched.serving.has_just_started(cx.now) {
            return Err(RecoveryError::JustStarted.into());
        }
        let (sender, receiver) = oneshot::channel();
        self.gather_status(cx, Origin::Task(sender));
        Ok(receiver)
    }

    /// Proposes a client's change of the schema, unless the disks lack space for it, or it is a truncation that too
    /// many nodes would miss.
    pub(crate) fn propose<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        deadline: Instant,
        change: MetadataChange,
    ) {
        if let Some(what) = self.gossip.lacks_room(cx, &change) {
            return reply(cx, origin, Err(AdminError::NoDiskSpace(what)));
        }
        match self.check_change(cx, &change).and_then(|()| check_reachable(cx, &change)) {
            Ok(()) => self.registers.change(cx, origin, deadline, change),
            Err(refusal) => reply(cx, origin, Err(refusal)),
        }
    }

    /// Refuses a change of a cluster that may not be the intended one, and a removal that lets keys revert.
    fn check_change<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        change: &MetadataChange,
    ) -> Result<(), AdminError> {
        let (topology, peers) = (&cx.network.topology, &cx.network.peers);
        // The wait of a new cluster is about to end if all its nodes are running.
        let may_end = cx.watched.serving.has_just_started(cx.now)
            || peers.linked().count() + 1 >= topology.nodes().len();
        match (change, cx.watched.serving.outage()) {
            // The node's services explain why no node can join.
            (MetadataChange::Recover(_), _)
            | (MetadataChange::Base(SchemaChange::Join(_)), Some(Outage::Conflict)) => Ok(()),
            // The next start may have only the other drives, and no node could tell it of the change.
            _ if topology.is_alone()
                && (0..cx.server_info.welcome.shard_count)
                    .any(|it| cx.services.is_unconfirmed(it)) =>
            {
                Err(AdminError::Outage(Outage::MissingDrive))
            }
            (_, Some(outage)) if outage == Outage::Conflict || !may_end => {
                Err(AdminError::Outage(outage))
            }
            (MetadataChange::Base(SchemaChange::Replace(MemberArgs { node })), _) => {
                let incomplete = conditions::incomplete_members(cx, self.gossip);
                Ok(check_removal(&cx.schema, topology, &[*node], &incomplete)?)
            }
            // The register would wait for a majority of the new metadata nodes.
            (MetadataChange::Topology(change), _)
                if change.metadata_dc.is_some() && !self.gossip.are_all_alive(&cx.network) =>
            {
                let what = "cannot change the metadata nodes while a node is down; start or replace that node first";
                Err(Refusal::State(what.to_owned()).into())
            }
            _ => Ok(()),
        }
    }

    /// A command that another node has forwarded.
    pub(crate) fn serve_member<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        from: PeerShard,
        body: &[u8],
        clients: &mut impl Responder,
    ) {
        let context = cx.server_info.decode_context();
        let Ok(Request::Admin(admin)) = Request::decode(Opcode::Admin.request(), body, &context)
        else {
            let failure = Failure::new(Status::BAD_REQUEST, "invalid ADMIN request");
            return clients.answer(cx, origin, &Answer::Failure(failure));
        };
        match AdminRequest::parse_from_peer(admin.command, admin.json) {
            Ok(AdminRequest::AdoptSchema(schema)) => {
                let job = cx.services.adopt_schema(&schema);
                reply_after(cx, origin, job);
            }
            Ok(AdminRequest::Stopping) => {
                cx.network.peers.note(cx.now, from.node, PeerEvent::StopAnnounced);
                clients.answer(cx, origin, &Answer::Raw(Status::OK, b"{}".into()));
            }
            Ok(AdminRequest::ExtendGrace) => {
                cx.network.fence.grace_extended_at = cx.now;
                clients.answer(cx, origin, &Answer::Raw(Status::OK, b"{}".into()));
            }
            Ok(AdminRequest::Location) => {
                let location = to_json(&location_report(cx));
                reply(cx, origin, location);
            }
            Ok(AdminRequest::StoredBytes) => {
                let report = to_json(&stored_bytes::report(cx));
                reply(cx, origin, report);
            }
            Ok(command @ (AdminRequest::LiveNodes | AdminRequest::RedisScripts(_))) => {
                let answer = clients.extension().serve_command(cx, &command, admin.json);
                reply(cx, origin, answer);
            }
            Ok(AdminRequest::RedisOptions) => {
                let options = to_json(&redis_options::own(cx));
                reply(cx, origin, options);
            }
            Ok(AdminRequest::PlannedStop(planned)) => {
                self.absent.note_planned(cx, planned);
                reply(cx, origin, Ok(b"{}".to_vec()));
            }
            Ok(AdminRequest::WithdrawnStop(planned)) => {
                self.absent.note_withdrawn(cx, planned);
                reply(cx, origin, Ok(b"{}".to_vec()));
            }
            Ok(AdminRequest::StopBefore(until_us)) => {
                stop::stop_before(cx, origin, cx.watched.serving.clock(), until_us);
            }
            Ok(AdminRequest::AcceptLoss) => {
                cx.services.accept_loss();
                reply(cx, origin, Ok(b"{}".to_vec()));
            }
            Ok(AdminRequest::Status) => {
                self.report_status(cx, origin);
            }
            Ok(AdminRequest::NodeSlowLog(query)) => Self::report_slow_log(cx, origin, &query),
            Ok(AdminRequest::Hot) => execute_locally(cx, origin, AdminRequest::Hot),
            Ok(AdminRequest::MembersStop(_)) => {
                cx.services.stop();
                reply(cx, origin, Ok(b"{}".to_vec()));
            }
            Err(ParseError::Arguments(what)) => {
                cx.count_peer_refusal(from);
                let failure = Failure::new(Status::BAD_REQUEST, &what);
                clients.answer(cx, origin, &Answer::Failure(failure));
            }
            Ok(_) | Err(ParseError::Unknown { .. }) => {
                let failure = Failure::new(
                    Status::UNSUPPORTED,
                    "this command is not accepted from other nodes",
                );
                clients.answer(cx, origin, &Answer::Failure(failure));
            }
        }
    }

    /// Asks all nodes for the level they support; it becomes the cluster's if all agree.
    fn finalize<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        deadline: Instant,
    ) {
        let (sender, receiver) = oneshot::channel();
        self.gather_status(cx, Origin::Task(sender));
        let schema = Rc::clone(&cx.schema);
        cx.spawn(async move {
            let level = match receiver.await {
                Ok((Status::OK, status)) => serde_json::from_slice::<StatusReply>(&status)
                    .map_err(AdminError::from)
                    .and_then(|mut status| {
                        // Its removal may wait for a rebuild, which waits for the new level.
                        status.nodes.retain(|row| !is_replaced(&schema, NodeId(row.id)));
                        finalize::agree(&status.nodes).map_err(AdminError::CannotFinalize)
                    }),
                _ => Err(AdminError::StatusNotCollected),
            };
            CommandStep::Agreed { origin, deadline, level }.done()
        });
    }

    /// What this node knows of every node without a request.
    pub(crate) fn member_info<D: Disk, R: Runtime>(&self, cx: &Context<D, R>) -> Vec<MemberInfo> {
        let topology = &cx.network.topology;
        let mut held = vec![0u32; topology.nodes().len()];
        for partition in topology.partitions() {
            for holder in topology.holders(partition) {
                if let Ok(at) = topology.nodes().binary_search_by_key(&holder, |node| node.id) {
                    held[at] += 1;
                }
            }
        }
        let info = |(node, partitions): (&NodeInfo, u32)| {
            let known = cx.server_info.welcome.nodes.iter().find(|known| known.id.0 == node.id.0);
            MemberInfo {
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
        topology.nodes().iter().zip(held).map(info).collect()
    }

    fn ring<D: Disk, R: Runtime>(&self, cx: &Context<D, R>, query: &RingQuery) -> Reply {
        let name = query.ns.as_deref().unwrap_or(DEFAULT_NAME);
        let namespace = cx
            .schema
            .by_name(name)
            .ok_or_else(|| Refusal::NotFound(name.escape_debug().to_string()))?;
        let (topology, welcome) = (&cx.network.topology, &cx.server_info.welcome);
        let partitioning = topology.partitioning();
        let copies = |partition: PartitionId| {
            let replica = |node: &NodeId| {
                let known = welcome.nodes.iter().find(|known| known.id.0 == node.0);
                Replica {
                    node: node.0,
                    shard: known.map(|known| partitioning.shard_of(partition, known.shard_count)),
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
        let ring = RingReply::answer(query, namespace.id, partitioning, welcome.hash_seed, copies);
        let reply = ring.map_err(AdminError::InvalidRingQuery)?;
        let shard_counts = welcome.nodes.iter().map(|it| (NodeId(it.id.0), it.shard_count));
        // A query for one key does not pay for a pass over all partitions.
        let imbalance = match query.key_base64 {
            Some(_) => None,
            None => Imbalance::of(topology, namespace.id.placement_group(), shard_counts.collect()),
        };
        let placement_version = cx.schema.map().map(ClusterMap::placement_version);
        to_json(&RingReport { reply, placement_version, imbalance })
    }
}

/// Answers a command in a later loop iteration, like one that had to wait.
pub(crate) fn reply<D: Disk, R: Runtime>(cx: &mut Context<D, R>, origin: Origin, reply: Reply) {
    cx.spawn(std::future::ready(Done::Admin { origin, reply }));
}

fn reply_after<D: Disk, R: Runtime>(cx: &mut Context<D, R>, origin: Origin, job: AdminJob) {
    cx.spawn(async move { Done::Admin { origin, reply: job.await.map_err(AdminError::from) } });
}

fn execute_locally<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    origin: Origin,
    command: AdminRequest,
) {
    let job = cx.services.execute(command.into());
    reply_after(cx, origin, job);
}

pub(crate) fn to_json(value: &impl Serialize) -> Reply {
    serde_json::to_vec(value).map_err(AdminError::from)
}

/// The result of a task after which a command continues.
pub(crate) enum CommandStep {
    /// The highest level that all members support, or which member prevents an upgrade.
    Agreed { origin: Origin, deadline: Instant, level: Result<u16, AdminError> },
    /// A change that was checked against the status of all members, or why it is refused.
    Checked { origin: Origin, deadline: Instant, change: Result<Box<MetadataChange>, AdminError> },
    /// A recovery that was checked against the status of all members, and confirmed.
    Recovery { origin: Origin, deadline: Instant, plan: Box<RecoveryPlan>, method: Method },
}

impl ServiceResult for CommandStep {
    const SERVICE: Service = Service::Operator;
}

impl CommandStep {
    pub(crate) fn finish<D: Disk, R: Runtime>(
        self,
        cx: &mut Context<D, R>,
        mut commands: Commands<'_>,
        clients: &mut impl Responder,
    ) {
        match self {
            Self::Agreed { origin, deadline, level: Ok(level) } => {
                let change = MetadataChange::Base(SchemaChange::Raise(level));
                commands.registers.change(cx, origin, deadline, change);
            }
            Self::Agreed { origin, level: Err(error), .. } => reply(cx, origin, Err(error)),
            Self::Checked { origin, deadline, change } => match change {
                Ok(change) => commands.propose(cx, origin, deadline, *change),
                Err(refusal) => clients.answer_admin(cx, origin, Err(refusal)),
            },
            Self::Recovery { origin, deadline, plan, method } => {
                recovery::apply(cx, commands.forwards, origin, deadline, *plan, method);
            }
        }
    }
}

impl Replication {
    /// The services that handle operator commands.
    pub(crate) fn commands(&mut self) -> Commands<'_> {
        let Replication { gossip, registers, forwards, absent, moves, .. } = self;
        Commands { gossip, registers, forwards, absent, moves }
    }
}
