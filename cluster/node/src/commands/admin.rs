//! [`AdminCommand`], the type into which every admin command is parsed once, where it arrives.
//!
//! Permissions (`frontend/access.rs`) and execution (`replication/commands.rs`) match on it without a wildcard, so a
//! new command does not compile until each has a rule for it.
//!
//! Invariant: [`AdminCommand::parse`], which parses the commands of clients, never returns a [`PeerCommand`].

use annulus_net::wire::status::Status;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use crate::commands::recovery::Recover;
use crate::commands::redis::REDIS_OPTIONS;
use crate::commands::{
    Command, CompactRequest, FeedChange, ItemsCreation, JournalRequest, JournalStep, Named,
    PermissionChange, QuotaChange, UserChange, UserSet, read,
};
use crate::metadata::member_commands::{
    ACCEPT_LOSS, ADOPT, GET_LOCATION, JOIN, Join, LIVE_NODES, PEERS, PLANNED, Planned, READDRESS,
    REBALANCE, RECOVER, REJOIN, Readdress, STOP_BEFORE, STOPPING, STORED_BYTES,
};

/// An admin command with its arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AdminCommand {
    /// A command of the closed set [`Command`].
    Base(Command),
    /// `stats`: the metrics of this node. The STATS request is this command.
    Stats,
    /// `ns.create` or `ns.set` with a quota, or `ns.create` with `separate`.
    NsQuota(QuotaChange),
    /// `ns.create` for a namespace of ordered items.
    NsCreateItems(ItemsCreation),
    /// `ns.create` or `ns.set` with the retention of a change feed.
    NsFeed(FeedChange),
    /// `ns.truncate`: deletes all records of a namespace, or of several whose names are separated by commas.
    NsTruncate(Named),
    /// FLUSHDB and FLUSHALL: like `ns.truncate`, but also works before the cluster is finalized. It has no name of its
    /// own in the native protocol.
    RedisFlush(Named),
    /// `ns.create` for a Redis database, in the mode that the nodes' options select.
    RedisCreate(Named),
    /// `compact`: starts to rewrite this node's tables without their deleted, overwritten and expired records.
    Compact(CompactRequest),
    /// `compact.status`: the progress of that.
    CompactStatus,
    /// `members.join`: adds a node.
    MembersJoin(Join),
    /// `members.address`: changes the peer address of a node.
    MembersAddress(Readdress),
    /// `members.rejoin`: adds a node in place of the lost node that has its address.
    MembersRejoin(Join),
    /// `members.peers`: lists the peer addresses of the nodes.
    MembersPeers,
    /// `members.recover`: removes a lost majority of the nodes.
    MembersRecover(Recover),
    /// `map.rebalance`: moves partitions to the newest placement version.
    Rebalance,
    /// `user.grant`: adds permissions to a user.
    UserGrant(PermissionChange),
    /// `user.revoke`: removes permissions from a user.
    UserRevoke(PermissionChange),
    /// `user.drop` that keeps the last administrator, or `user.rotate` with a new expiry.
    UserChange(UserChange),
    /// `user.export`: the users with the hashes of their secrets, for a backup.
    UserExport,
    /// `user.import`: adds the exported users that do not exist.
    UserImport(UserSet),
    /// `backup.journal`: a step of recording this node's writes for a backup or the archive.
    BackupJournal(JournalRequest),
    /// A command that only other nodes may send.
    Peer(PeerCommand),
}

/// A command between nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PeerCommand {
    /// `ns.adopt`: adopts this encoded schema if it is newer.
    AdoptSchema(Vec<u8>),
    /// `members.stopping`: the sender is about to stop.
    Stopping,
    /// `members.planned`: a node will be down for a while.
    PlannedStop(Planned),
    /// `members.where`: returns the configured location of this node.
    Location,
    /// `ns.stored`: returns this node's estimate of the stored bytes of each namespace that limits them.
    StoredBytes,
    /// `members.stop.before`: stops this node, unless this time has passed, in microseconds since 2024.
    StopBefore(u64),
    /// `members.loss.accept`: lets this node's replicas become complete although a majority was lost.
    AcceptLoss,
    /// `members.live`: returns a checksum of the nodes that the receiving shard considers up.
    LiveNodes,
    /// `members.redis`: returns this node's options for Redis clients.
    RedisOptions,
}

/// Why a command could not be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseError {
    /// No command has this name.
    #[error("unknown command `{}`", name.escape_debug())]
    Unknown {
        /// The name.
        name: String,
        /// The arguments, as received.
        arguments: String,
    },
    /// The arguments are invalid, for this reason.
    #[error("{0}")]
    Arguments(String),
}

impl ParseError {
    pub(crate) fn unknown(name: &str) -> ParseError {
        ParseError::Unknown { name: name.to_owned(), arguments: String::new() }
    }

    /// The status of the reply.
    #[must_use]
    pub fn status(&self) -> Status {
        match self {
            ParseError::Unknown { .. } => Status::UNSUPPORTED,
            ParseError::Arguments(_) => Status::BAD_REQUEST,
        }
    }
}

impl AdminCommand {
    /// Parses a client's command.
    ///
    /// # Errors
    /// [`ParseError`]. The commands between nodes are unknown to clients.
    pub fn parse(name: &str, arguments: &str) -> Result<AdminCommand, ParseError> {
        if let Some(change) = UserChange::parse(name, arguments) {
            return Ok(AdminCommand::UserChange(change));
        }
        if let Some(change) = FeedChange::parse(name, arguments)? {
            return Ok(AdminCommand::NsFeed(change));
        }
        Ok(match name {
            "stats" => AdminCommand::Stats,
            "ns.create" if ItemsCreation::is_in(arguments) => {
                AdminCommand::NsCreateItems(read(arguments)?)
            }
            "ns.create" | "ns.set" if QuotaChange::is_in(arguments) => {
                AdminCommand::NsQuota(QuotaChange {
                    creates: name == "ns.create",
                    ..read(arguments)?
                })
            }
            "ns.truncate" => AdminCommand::NsTruncate(read(arguments)?),
            "compact" => AdminCommand::Compact(read(arguments)?),
            "compact.status" => AdminCommand::CompactStatus,
            JOIN => AdminCommand::MembersJoin(read(arguments)?),
            READDRESS => AdminCommand::MembersAddress(read(arguments)?),
            REJOIN => AdminCommand::MembersRejoin(read(arguments)?),
            PEERS => AdminCommand::MembersPeers,
            RECOVER => AdminCommand::MembersRecover(read(arguments)?),
            REBALANCE => AdminCommand::Rebalance,
            "user.grant" => AdminCommand::UserGrant(read(arguments)?),
            "user.revoke" => AdminCommand::UserRevoke(read(arguments)?),
            "user.export" => AdminCommand::UserExport,
            "user.import" => AdminCommand::UserImport(read(arguments)?),
            "backup.journal" => AdminCommand::BackupJournal(read(arguments)?),
            _ => AdminCommand::Base(Command::decode(name, arguments)?),
        })
    }

    /// Parses another node's command.
    pub(crate) fn parse_from_peer(name: &str, arguments: &str) -> Result<AdminCommand, ParseError> {
        Ok(AdminCommand::Peer(match name {
            ADOPT => PeerCommand::AdoptSchema(STANDARD.decode(arguments).map_err(|error| {
                ParseError::Arguments(format!("invalid base64 of the schema: {error}"))
            })?),
            STOPPING => PeerCommand::Stopping,
            PLANNED => PeerCommand::PlannedStop(read(arguments)?),
            GET_LOCATION => PeerCommand::Location,
            STORED_BYTES => PeerCommand::StoredBytes,
            STOP_BEFORE => PeerCommand::StopBefore(read(arguments)?),
            ACCEPT_LOSS => PeerCommand::AcceptLoss,
            LIVE_NODES => PeerCommand::LiveNodes,
            REDIS_OPTIONS => PeerCommand::RedisOptions,
            _ => return AdminCommand::parse(name, arguments),
        }))
    }

    /// The command's name in the protocol.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            AdminCommand::Base(command) => command.name(),
            AdminCommand::Stats => "stats",
            AdminCommand::NsQuota(change) if change.creates => "ns.create",
            AdminCommand::NsQuota(_) => "ns.set",
            AdminCommand::NsCreateItems(_) | AdminCommand::RedisCreate(_) => "ns.create",
            AdminCommand::NsFeed(change) => change.rest().name(),
            AdminCommand::NsTruncate(_) | AdminCommand::RedisFlush(_) => "ns.truncate",
            AdminCommand::Compact(_) => "compact",
            AdminCommand::CompactStatus => "compact.status",
            AdminCommand::MembersJoin(_) => JOIN,
            AdminCommand::MembersAddress(_) => READDRESS,
            AdminCommand::MembersRejoin(_) => REJOIN,
            AdminCommand::MembersPeers => PEERS,
            AdminCommand::MembersRecover(_) => RECOVER,
            AdminCommand::Rebalance => REBALANCE,
            AdminCommand::UserGrant(_) => "user.grant",
            AdminCommand::UserRevoke(_) => "user.revoke",
            AdminCommand::UserChange(change) => change.name(),
            AdminCommand::UserExport => "user.export",
            AdminCommand::UserImport(_) => "user.import",
            AdminCommand::BackupJournal(_) => "backup.journal",
            AdminCommand::Peer(PeerCommand::AdoptSchema(_)) => ADOPT,
            AdminCommand::Peer(PeerCommand::Stopping) => STOPPING,
            AdminCommand::Peer(PeerCommand::PlannedStop(_)) => PLANNED,
            AdminCommand::Peer(PeerCommand::Location) => GET_LOCATION,
            AdminCommand::Peer(PeerCommand::StoredBytes) => STORED_BYTES,
            AdminCommand::Peer(PeerCommand::StopBefore(_)) => STOP_BEFORE,
            AdminCommand::Peer(PeerCommand::AcceptLoss) => ACCEPT_LOSS,
            AdminCommand::Peer(PeerCommand::LiveNodes) => LIVE_NODES,
            AdminCommand::Peer(PeerCommand::RedisOptions) => REDIS_OPTIONS,
        }
    }

    /// The command's arguments in the protocol.
    #[must_use]
    pub fn arguments(&self) -> String {
        let value = match self {
            AdminCommand::Base(command) => return command.arguments(),
            AdminCommand::Peer(PeerCommand::AdoptSchema(schema)) => return STANDARD.encode(schema),
            AdminCommand::Stats
            | AdminCommand::MembersPeers
            | AdminCommand::Rebalance
            | AdminCommand::UserExport
            | AdminCommand::Peer(
                PeerCommand::Stopping
                | PeerCommand::Location
                | PeerCommand::StoredBytes
                | PeerCommand::LiveNodes
                | PeerCommand::RedisOptions,
            ) => json!({}),
            AdminCommand::NsQuota(change) => json!(change),
            AdminCommand::NsCreateItems(creation) => json!(creation),
            AdminCommand::NsFeed(change) => change.arguments(),
            AdminCommand::NsTruncate(named) | AdminCommand::RedisFlush(named) => json!(named),
            AdminCommand::RedisCreate(named) => json!(named),
            AdminCommand::Compact(request) => json!(request),
            AdminCommand::CompactStatus => json!({}),
            AdminCommand::MembersRecover(request) => json!(request),
            AdminCommand::MembersJoin(join) | AdminCommand::MembersRejoin(join) => json!(join),
            AdminCommand::MembersAddress(address) => json!(address),
            AdminCommand::UserGrant(change) | AdminCommand::UserRevoke(change) => json!(change),
            AdminCommand::UserChange(change) => change.arguments(),
            AdminCommand::UserImport(set) => json!(set),
            AdminCommand::BackupJournal(request) => json!(request),
            AdminCommand::Peer(PeerCommand::PlannedStop(planned)) => json!(planned),
            AdminCommand::Peer(PeerCommand::StopBefore(until_us)) => json!(until_us),
            AdminCommand::Peer(PeerCommand::AcceptLoss) => json!({}),
        };
        value.to_string()
    }

    /// Whether the command changes something, so that a lost reply leaves its outcome unknown.
    #[must_use]
    pub fn changes(&self) -> bool {
        match self {
            AdminCommand::Base(command) => command.changes(),
            AdminCommand::Compact(_) => true,
            AdminCommand::Peer(PeerCommand::StopBefore(_) | PeerCommand::AcceptLoss) => true,
            AdminCommand::CompactStatus => false,
            AdminCommand::MembersRecover(request) => request.confirmed,
            AdminCommand::MembersPeers | AdminCommand::Peer(PeerCommand::RedisOptions) => false,
            AdminCommand::UserImport(set) => !set.users_base64.is_empty(),
            AdminCommand::BackupJournal(request) => request.step == JournalStep::Snapshot,
            AdminCommand::Stats
            | AdminCommand::UserExport
            | AdminCommand::Peer(
                PeerCommand::Location | PeerCommand::StoredBytes | PeerCommand::LiveNodes,
            ) => false,
            AdminCommand::NsTruncate(_)
            | AdminCommand::NsQuota(_)
            | AdminCommand::NsCreateItems(_)
            | AdminCommand::NsFeed(_)
            | AdminCommand::RedisFlush(_)
            | AdminCommand::RedisCreate(_)
            | AdminCommand::MembersJoin(_)
            | AdminCommand::MembersRejoin(_)
            | AdminCommand::MembersAddress(_)
            | AdminCommand::Rebalance
            | AdminCommand::UserGrant(_)
            | AdminCommand::UserRevoke(_)
            | AdminCommand::UserChange(_)
            | AdminCommand::Peer(
                PeerCommand::AdoptSchema(_) | PeerCommand::Stopping | PeerCommand::PlannedStop(_),
            ) => true,
        }
    }
}

impl From<Command> for AdminCommand {
    fn from(command: Command) -> AdminCommand {
        AdminCommand::Base(command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_commands_round_trip_and_are_documented() {
        let page = include_str!("../../../../docs/reference/protocol.md");
        let change = PermissionChange {
            name: "shop".into(),
            cluster: vec!["observe".into()],
            namespaces: Default::default(),
            force: false,
        };
        for command in [
            AdminCommand::Base(Command::Status),
            AdminCommand::NsTruncate(Named { name: "a".into() }),
            AdminCommand::Compact(CompactRequest { namespace: Some("a".into()) }),
            AdminCommand::CompactStatus,
            AdminCommand::UserGrant(change.clone()),
            AdminCommand::UserRevoke(change),
            AdminCommand::MembersPeers,
            AdminCommand::MembersRecover(Recover::plan(vec![2, 3])),
            AdminCommand::Rebalance,
            AdminCommand::UserExport,
            AdminCommand::UserImport(UserSet::default()),
            AdminCommand::BackupJournal(JournalRequest {
                node: 3,
                name: "monday".into(),
                step: JournalStep::Rotate { sequence: 2, pause_ms: 5 },
            }),
        ] {
            let name = command.name();
            assert!(page.contains(&format!("| `{name}` |")), "{name} is not in the protocol");
            assert_eq!(AdminCommand::parse(name, &command.arguments()), Ok(command));
        }
    }

    #[test]
    fn peer_commands_are_unknown_to_clients() {
        for command in [
            PeerCommand::AdoptSchema(vec![1, 2, 3]),
            PeerCommand::Stopping,
            PeerCommand::PlannedStop(Planned { node: 2, until_us: 7, starts: None }),
            PeerCommand::Location,
            PeerCommand::StoredBytes,
            PeerCommand::StopBefore(7),
            PeerCommand::AcceptLoss,
            PeerCommand::LiveNodes,
        ] {
            let command = AdminCommand::Peer(command);
            let (name, arguments) = (command.name(), command.arguments());
            let refusal = AdminCommand::parse(name, &arguments).unwrap_err();
            assert_eq!(refusal.status(), Status::UNSUPPORTED);
            assert_eq!(AdminCommand::parse_from_peer(name, &arguments), Ok(command));
        }
    }
}
