//! The released types of admin commands, and their conversions to and from [`AdminRequest`].
//!
//! [`crate::NodeServices`] receives these types, and programs send them.
//!
//! Invariant: a conversion changes neither the name nor the arguments of a command.

use annulus_net::wire::status::Status;

use crate::commands::change::SchemaChange;
use crate::commands::recovery::Recover;
use crate::commands::{
    AdminRequest, Command, CompactRequest, FeedChange, ItemsCreation, JournalRequest, Named,
    NamespaceChange, NsOutcome, ParseError, PermissionChange, QuotaChange, UserChange, UserSet,
    read,
};
use crate::metadata::compression::Compression;
use crate::metadata::member_commands::{
    DRAIN, Join, LEAVE, Planned, REPLACE, Readdress, SPLIT, STOP, WEIGH,
};
use crate::metadata::namespaces::Schema;

/// The names of all variants of [`Command`].
pub const COMMANDS: &[&str] = &[
    "ns.list",
    "ns.create",
    "ns.set",
    "ns.drop",
    "status",
    "ring",
    "repair",
    "repair.status",
    LEAVE,
    REPLACE,
    WEIGH,
    DRAIN,
    STOP,
    "finalize",
    SPLIT,
    "user.list",
    "user.add",
    "user.rotate",
    "user.drop",
    "cert.ca",
    "cert.rotate",
    "snapshot.create",
    "snapshot.list",
    "snapshot.delete",
    "backup.begin",
    "backup.end",
    "backup.read",
    "backup.drop",
    "hot",
    "config.show",
    "config.set",
];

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
    /// `ns.convert`: the same, and gives the namespaces a mode.
    #[doc(hidden)]
    NsConvert(crate::commands::Conversion),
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
    /// `map.set`: pauses, resumes or throttles moves, or places the metadata nodes.
    #[doc(hidden)]
    MapSet(crate::metadata::namespaces::TopologyChange),
    /// `clock`: the time by which the node expires values.
    #[doc(hidden)]
    Clock,
    /// `members.stay`: cancels the decommissioning of a node.
    #[doc(hidden)]
    MembersStay(crate::metadata::member_commands::MemberArgs),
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
    /// `backup.upload`: a step of storing this node's files of a backup in its own target.
    #[doc(hidden)]
    BackupUpload(crate::commands::UploadRequest),
    /// `backup.load`: a step of loading this node's share of a restore from its own target.
    #[doc(hidden)]
    BackupLoad(crate::commands::LoadRequest),
    /// `slow`: the slowest recent requests and stalls of all nodes.
    #[doc(hidden)]
    Slow(crate::commands::SlowQuery),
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
    /// `members.withdrawn`: this planned stop was withdrawn.
    WithdrawnStop(Planned),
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
    /// `members.scripts`: reads or changes this node's cache of Redis scripts.
    #[doc(hidden)]
    RedisScripts(crate::commands::redis::ScriptRequest),
    /// `members.slow`: returns this node's part of `slow`.
    #[doc(hidden)]
    NodeSlowLog(crate::commands::SlowQuery),
    /// `members.grace`: the sender still runs requests of an older topology.
    #[doc(hidden)]
    ExtendGrace,
}

/// Converts in both directions. The lists name the variants that [`AdminRequest`] has under the same name.
macro_rules! conversions {
    (
        Command: $($base:ident $(($a:ident))?)*;
        AdminCommand: $($later:ident $(($b:ident))?)*;
        PeerCommand: $($peer:ident $(($c:ident))?)*;
    ) => {
        impl From<AdminCommand> for AdminRequest {
            fn from(command: AdminCommand) -> AdminRequest {
                match command {
                    $(AdminCommand::Base(Command::$base $(($a))?) => AdminRequest::$base $(($a))?,)*
                    $(AdminCommand::$later $(($b))? => AdminRequest::$later $(($b))?,)*
                    $(AdminCommand::Peer(PeerCommand::$peer $(($c))?) => AdminRequest::$peer $(($c))?,)*
                    AdminCommand::Base(Command::NsCreate(it)) => {
                        AdminRequest::NsChange(NamespaceChange { creates: true, ..it.into() })
                    }
                    AdminCommand::Base(Command::NsSet(it)) => AdminRequest::NsChange(it.into()),
                    AdminCommand::NsQuota(it) => AdminRequest::NsChange(it.into()),
                    AdminCommand::NsCreateItems(it) => AdminRequest::NsChange(it.into()),
                    AdminCommand::NsFeed(it) => AdminRequest::NsChange(it.0),
                    AdminCommand::UserChange(UserChange::Drop(it)) => AdminRequest::UserDropGuarded(it),
                    AdminCommand::UserChange(UserChange::Renew(it)) => AdminRequest::UserRenew(it),
                }
            }
        }

        impl From<AdminRequest> for AdminCommand {
            fn from(request: AdminRequest) -> AdminCommand {
                match request {
                    $(AdminRequest::$base $(($a))? => AdminCommand::Base(Command::$base $(($a))?),)*
                    $(AdminRequest::$later $(($b))? => AdminCommand::$later $(($b))?,)*
                    $(AdminRequest::$peer $(($c))? => AdminCommand::Peer(PeerCommand::$peer $(($c))?),)*
                    AdminRequest::NsChange(it) => super::namespaces::command_of(it),
                    AdminRequest::UserDropGuarded(it) => AdminCommand::UserChange(UserChange::Drop(it)),
                    AdminRequest::UserRenew(it) => AdminCommand::UserChange(UserChange::Renew(it)),
                }
            }
        }
    };
}

conversions! {
    Command: NsList NsDrop(it) Status Ring(it) Repair(it) RepairStatus MembersLeave(it) MembersReplace(it)
        MembersWeigh(it) MembersDrain(it) MembersStop(it) Finalize Split UserList UserAdd(it) UserRotate(it)
        UserDrop(it) CertCa CertRotate(it) SnapshotCreate(it) SnapshotList SnapshotDelete(it) BackupBegin(it)
        BackupEnd(it) BackupRead(it) BackupDrop(it) Hot ConfigShow ConfigSet(it);
    AdminCommand: Stats NsTruncate(it) NsConvert(it) RedisFlush(it) RedisCreate(it) Compact(it) CompactStatus
        MembersJoin(it) MembersAddress(it) MembersRejoin(it) MembersPeers MembersRecover(it) Rebalance UserGrant(it) UserRevoke(it)
        UserExport UserImport(it) BackupJournal(it) BackupUpload(it) MapSet(it) MembersStay(it)
        BackupLoad(it) Slow(it) Clock;
    PeerCommand: AdoptSchema(it) Stopping PlannedStop(it) Location StoredBytes StopBefore(it) AcceptLoss LiveNodes
        RedisOptions RedisScripts(it) WithdrawnStop(it) NodeSlowLog(it) ExtendGrace;
}

impl From<Command> for AdminCommand {
    fn from(command: Command) -> AdminCommand {
        AdminCommand::Base(command)
    }
}

impl AdminCommand {
    /// Parses a client's command.
    ///
    /// # Errors
    /// [`ParseError`]. The commands between nodes are unknown to clients.
    pub fn parse(name: &str, arguments: &str) -> Result<AdminCommand, ParseError> {
        AdminRequest::parse(name, arguments).map(AdminCommand::from)
    }

    /// The command's name in the protocol.
    #[must_use]
    pub fn name(&self) -> &'static str {
        AdminRequest::from(self.clone()).name()
    }

    /// The command's arguments in the protocol.
    #[must_use]
    pub fn arguments(&self) -> String {
        AdminRequest::from(self.clone()).arguments()
    }

    /// Whether the command changes something, so that a lost reply leaves its outcome unknown.
    #[must_use]
    pub fn changes(&self) -> bool {
        AdminRequest::from(self.clone()).changes()
    }
}

impl Command {
    /// Parses a received command.
    ///
    /// # Errors
    /// The reason why it is invalid; nothing was done.
    pub fn parse(command: &str, arguments: &str) -> Result<Command, String> {
        let parsed = match command {
            // Later releases accept more arguments for these commands.
            "ns.create" => read(arguments).map(Command::NsCreate),
            "ns.set" => read(arguments).map(Command::NsSet),
            "user.drop" => read(arguments).map(Command::UserDrop),
            "user.rotate" => read(arguments).map(Command::UserRotate),
            _ => match AdminCommand::parse(command, arguments) {
                Ok(AdminCommand::Base(command)) => Ok(command),
                Err(error) if COMMANDS.contains(&command) => Err(error),
                _ => Err(unknown(command)),
            },
        };
        parsed.map_err(|error| error.to_string())
    }

    /// The command's name.
    #[must_use]
    pub fn name(&self) -> &'static str {
        AdminCommand::Base(self.clone()).name()
    }

    /// The command's arguments.
    #[must_use]
    pub fn arguments(&self) -> String {
        AdminCommand::Base(self.clone()).arguments()
    }

    /// Whether the command changes something, so that a lost reply leaves its outcome unknown.
    #[must_use]
    pub fn changes(&self) -> bool {
        AdminCommand::Base(self.clone()).changes()
    }
}

impl SchemaChange {
    /// Reads a command as a client sends it.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn parse(command: &str, arguments: &str) -> Result<SchemaChange, (Status, String)> {
        let invalid = |error: ParseError| (Status::BAD_REQUEST, error.to_string());
        Ok(match AdminCommand::parse(command, arguments).map_err(invalid)? {
            AdminCommand::MembersJoin(join) => SchemaChange::Join(join),
            AdminCommand::MembersAddress(address) => SchemaChange::Readdress(address),
            AdminCommand::Base(Command::MembersLeave(which)) => SchemaChange::Leave(which),
            AdminCommand::Base(Command::MembersReplace(which)) => SchemaChange::Replace(which),
            AdminCommand::Base(Command::MembersWeigh(weigh)) => SchemaChange::Weigh(weigh),
            AdminCommand::Base(Command::Split) => SchemaChange::Split,
            AdminCommand::Base(command) => SchemaChange::Namespaces(command),
            _ => return Err(invalid(unknown(command))),
        })
    }
}

/// Carries out a change, given by name and JSON arguments as in a request, on a copy of the schema.
///
/// # Errors
/// Why it is refused; nothing changed.
pub fn apply_named_to_namespaces(
    command: &str,
    arguments: &str,
    schema: &Schema,
    compression: Compression,
) -> Result<NsOutcome, (Status, String)> {
    SchemaChange::parse(command, arguments)?.apply(schema, compression)
}

fn unknown(name: &str) -> ParseError {
    ParseError::Unknown { name: name.to_owned(), arguments: String::new() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{BackupOf, NsChange, RingQuery};
    use crate::metadata::member_commands::Drain;
    use crate::metadata::namespaces::Settings;

    #[test]
    fn commands_round_trip() {
        let settings = Settings { n: Some(5), ttl_ms: Some(9), ..Settings::default() };
        for command in [
            Command::NsList,
            Command::NsCreate(NsChange { name: "a".into(), settings: settings.clone() }),
            Command::NsSet(NsChange { name: "a".into(), settings }),
            Command::NsDrop(Named { name: "a".into() }),
            Command::Status,
            Command::Ring(RingQuery { partition: Some(3), ..RingQuery::default() }),
            Command::MembersDrain(Drain { node: 3, for_ms: 7_200_000 }),
            Command::SnapshotCreate(Named { name: "monday".into() }),
            Command::SnapshotList,
            Command::UserDrop(Named { name: "shop".into() }),
            Command::SnapshotDelete(Named { name: "monday".into() }),
            Command::BackupDrop(BackupOf { node: 3, name: "monday".into() }),
        ] {
            assert_eq!(Command::parse(command.name(), &command.arguments()), Ok(command));
        }
    }

    #[test]
    fn every_command_is_known_and_documented() {
        let page = include_str!("../../../../docs/reference/admin-protocol.md");
        for name in COMMANDS {
            let refused = Command::parse(name, "{").err();
            assert!(!refused.is_some_and(|what| what.starts_with("unknown")), "{name}");
            assert!(page.contains(&format!("| `{name}` |")), "{name} is not in the protocol");
        }
    }

    #[test]
    fn invalid_commands_are_refused() {
        for (command, arguments) in [
            ("ns.explode", "{}"),
            ("ns.create", ""),
            ("ns.create", "{\"name\":1}"),
            ("ns.create", "{\"name\":\"a\",\"settings\":{\"nn\":1}}"),
            ("ns.drop", "[["),
            ("snapshot.create", "{\"name\":\"../x\"}"),
            ("snapshot.create", "{\"name\":\".hidden\"}"),
            ("snapshot.delete", "{\"name\":\"\"}"),
        ] {
            assert!(Command::parse(command, arguments).is_err(), "{command} {arguments}");
        }
    }
}
