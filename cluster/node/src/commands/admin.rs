//! [`AdminRequest`], the type into which every admin command is parsed once, where it arrives.
//!
//! One row of the table below defines a command's variant, arguments, name and effect. Permissions
//! (`frontend/access.rs`) and execution (`operator.rs`) match on the type without a wildcard, so a new
//! command does not compile until each has a rule for it.
//!
//! Invariant: [`AdminRequest::parse`], which parses the commands of clients, never returns a command between nodes.

use annulus_net::wire::status::Status;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use crate::commands::Conversion;
use crate::commands::recovery::Recover;
use crate::commands::redis::{REDIS_OPTIONS, REDIS_SCRIPTS, ScriptRequest};
use crate::commands::{
    BackupBegin, BackupEnd, BackupOf, BackupRead, CertRotate, CompactRequest, ConfigSet,
    GuardedDrop, JournalRequest, JournalStep, LoadRequest, LoadStep, NODE_SLOW_LOG, Named,
    NamespaceChange, PermissionChange, Renewal, RepairQuery, RingQuery, SlowQuery, UploadRequest,
    UserAdd, UserRotate, UserSet, check_snapshot_name, read,
};
use crate::metadata::member_commands::{
    ACCEPT_LOSS, ADOPT, DRAIN, Drain, EXTEND_GRACE, GET_LOCATION, JOIN, Join, LEAVE, LIVE_NODES,
    MemberArgs, PEERS, PLANNED, Planned, READDRESS, REBALANCE, RECOVER, REJOIN, REPLACE, Readdress,
    SPLIT, STOP, STOP_BEFORE, STOPPING, STORED_BYTES, WEIGH, WITHDRAWN, WeightArgs,
};
use crate::metadata::namespaces::TopologyChange;

/// Defines [`AdminRequest`] from rows of the form `Variant(binding: Arguments) = NAME, changes: CONDITION;`. The name
/// alone selects a row of `clients` or `peers`. The rows of `other` are parsed explicitly, or never.
macro_rules! admin_requests {
    (clients { $($clients:tt)* } peers { $($peers:tt)* } other { $($other:tt)* }) => {
        admin_requests!(@define $($clients)* $($peers)* $($other)*);
        admin_requests!(@parse parse_client_row $($clients)*);
        admin_requests!(@parse parse_peer_row $($peers)*);
    };
    (@define $(
        $(#[$doc:meta])* $variant:ident $(($it:ident: $type:ty))? = $name:expr, changes: $changes:expr;
    )*) => {
        /// An admin command with its arguments.
        #[doc(hidden)]
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum AdminRequest {
            $($(#[$doc])* $variant $(($type))?,)*
        }

        impl AdminRequest {
            /// The command's name in the protocol.
            #[must_use]
            pub fn name(&self) -> &'static str {
                match self {
                    $(AdminRequest::$variant $(($it))? => { $(let _ = $it;)? $name })*
                }
            }

            /// Whether the command changes something, so that a lost reply leaves its outcome unknown.
            #[must_use]
            pub fn changes(&self) -> bool {
                match self {
                    $(AdminRequest::$variant $(($it))? => { $(let _ = $it;)? $changes })*
                }
            }

            fn json(&self) -> Option<serde_json::Value> {
                match self {
                    $(AdminRequest::$variant $(($it))? => admin_requests!(@json $($it)?),)*
                }
            }
        }
    };
    (@json) => { None };
    (@json $it:ident) => { Some(json!($it)) };
    (@parse $function:ident $(
        $(#[$doc:meta])* $variant:ident $(($it:ident: $type:ty))? = $name:tt, changes: $changes:expr;
    )*) => {
        fn $function(name: &str, arguments: &str) -> Result<Option<AdminRequest>, ParseError> {
            Ok(Some(match name {
                $($name => AdminRequest::$variant $((read::<$type>(arguments)?))?,)*
                _ => return Ok(None),
            }))
        }
    };
}

admin_requests! {
    clients {
        /// Lists the namespaces.
        NsList = "ns.list", changes: false;
        /// Deletes a namespace with all its records.
        NsDrop(it: Named) = "ns.drop", changes: true;
        /// Deletes all records of a namespace, or of several whose names are separated by commas.
        NsTruncate(it: Named) = "ns.truncate", changes: true;
        /// The same, and gives the namespaces a mode.
        NsConvert(it: Conversion) = "ns.convert", changes: true;

        /// Returns one row per node.
        Status = "status", changes: false;
        /// Returns the time by which this node expires values.
        Clock = "clock", changes: false;
        /// Returns the metrics of this node. The STATS request is this command.
        Stats = "stats", changes: false;
        /// Lists the keys and partitions with the most load on this node.
        Hot = "hot", changes: false;
        /// Lists the slowest recent requests and stalls of all nodes.
        Slow(it: SlowQuery) = "slow", changes: it.reset;
        /// Lists the replicas of partitions.
        Ring(it: RingQuery) = "ring", changes: false;
        /// Lists the options of this node.
        ConfigShow = "config.show", changes: false;
        /// Changes an option while the node runs.
        ConfigSet(it: ConfigSet) = "config.set", changes: true;
        /// Compares the partitions of this node with their other replicas.
        Repair(it: RepairQuery) = "repair", changes: false;
        /// Returns whether the replicas agree, and the progress of repair.
        RepairStatus = "repair.status", changes: false;
        /// Starts to rewrite this node's tables without their deleted, overwritten and expired records.
        Compact(it: CompactRequest) = "compact", changes: true;
        /// Returns the progress of that compaction.
        CompactStatus = "compact.status", changes: false;

        /// Adds a node.
        MembersJoin(it: Join) = JOIN, changes: true;
        /// Adds a node in place of the lost node that has its address.
        MembersRejoin(it: Join) = REJOIN, changes: true;
        /// Changes the peer address of a node.
        MembersAddress(it: Readdress) = READDRESS, changes: true;
        /// Lists the peer addresses of the nodes.
        MembersPeers = PEERS, changes: false;
        /// Moves a node's partitions to the other nodes, and then removes the node.
        MembersLeave(it: MemberArgs) = LEAVE, changes: true;
        /// Cancels that removal.
        MembersStay(it: MemberArgs) = "members.stay", changes: true;
        /// Removes a node that will not come back.
        MembersReplace(it: MemberArgs) = REPLACE, changes: true;
        /// Removes a lost majority of the nodes, or only plans that.
        MembersRecover(it: Recover) = RECOVER, changes: it.confirmed;
        /// Changes a node's share of the data.
        MembersWeigh(it: WeightArgs) = WEIGH, changes: true;
        /// Announces planned downtime of a node, which is not replaced meanwhile.
        MembersDrain(it: Drain) = DRAIN, changes: true;
        /// Stops a node.
        MembersStop(it: MemberArgs) = STOP, changes: true;
        /// Enables the formats and messages of a newer version, once all nodes run it.
        Finalize = "finalize", changes: true;
        /// Splits each partition in two.
        Split = SPLIT, changes: true;
        /// Moves partitions to the newest placement version.
        Rebalance = REBALANCE, changes: true;
        /// Pauses, resumes or throttles moves, or places the metadata nodes.
        MapSet(it: TopologyChange) = "map.set", changes: true;

        /// Lists the users with their permissions.
        UserList = "user.list", changes: false;
        /// Adds a user.
        UserAdd(it: UserAdd) = "user.add", changes: true;
        /// Replaces a user's secret, and keeps its expiry.
        UserRotate(it: UserRotate) = "user.rotate", changes: true;
        /// Removes a user, whose connections end.
        UserDrop(it: Named) = "user.drop", changes: true;
        /// Adds permissions to a user.
        UserGrant(it: PermissionChange) = "user.grant", changes: true;
        /// Removes permissions from a user.
        UserRevoke(it: PermissionChange) = "user.revoke", changes: true;
        /// Returns the users with the hashes of their secrets, for a backup.
        UserExport = "user.export", changes: false;
        /// Adds the exported users that do not exist.
        UserImport(it: UserSet) = "user.import", changes: !it.users_base64.is_empty();
        /// Returns the certificate of the cluster's authority.
        CertCa = "cert.ca", changes: false;
        /// Replaces the secret from which the authority is derived.
        CertRotate(it: CertRotate) = "cert.rotate", changes: true;

        /// Creates hard links to the files of all shards, under a name.
        SnapshotCreate(it: Named) = "snapshot.create", changes: true;
        /// Lists the snapshots.
        SnapshotList = "snapshot.list", changes: false;
        /// Deletes a snapshot.
        SnapshotDelete(it: Named) = "snapshot.delete", changes: true;
        /// Creates a snapshot to which later writes are added.
        BackupBegin(it: BackupBegin) = "backup.begin", changes: it.tables;
        /// Ends that snapshot at a timestamp.
        BackupEnd(it: BackupEnd) = "backup.end", changes: false;
        /// Returns a part of one of its files.
        BackupRead(it: BackupRead) = "backup.read", changes: false;
        /// Removes that snapshot.
        BackupDrop(it: BackupOf) = "backup.drop", changes: false;
        /// One step of recording this node's writes for a backup or the archive.
        BackupJournal(it: JournalRequest) = "backup.journal", changes: it.step == JournalStep::Snapshot;
        /// One step of storing this node's files of a backup in its own target.
        BackupUpload(it: UploadRequest) = "backup.upload", changes: false;
        /// One step of loading this node's share of a restore from its own target.
        BackupLoad(it: LoadRequest) = "backup.load", changes: matches!(it.step, LoadStep::Write(_));
    }
    peers {
        /// The sender is about to stop.
        Stopping = STOPPING, changes: true;
        /// The sender still runs requests of an older topology.
        ExtendGrace = EXTEND_GRACE, changes: true;
        /// A node will be down for a while.
        PlannedStop(it: Planned) = PLANNED, changes: true;
        /// This planned stop was withdrawn.
        WithdrawnStop(it: Planned) = WITHDRAWN, changes: true;
        /// Stops this node, unless this time has passed, in microseconds since 2024.
        StopBefore(it: u64) = STOP_BEFORE, changes: true;
        /// Lets this node's replicas become complete although a majority was lost.
        AcceptLoss = ACCEPT_LOSS, changes: true;
        /// Returns the configured location of this node.
        Location = GET_LOCATION, changes: false;
        /// Returns this node's estimate of the stored bytes of each namespace that limits them.
        StoredBytes = STORED_BYTES, changes: false;
        /// Returns a checksum of the nodes that the receiving shard considers up.
        LiveNodes = LIVE_NODES, changes: false;
        /// Returns this node's options for Redis clients.
        RedisOptions = REDIS_OPTIONS, changes: false;
        /// Reads or changes this node's cache of Redis scripts.
        RedisScripts(it: ScriptRequest) = REDIS_SCRIPTS, changes: !matches!(it, ScriptRequest::Find(_));
        /// Returns this node's part of `slow`.
        NodeSlowLog(it: SlowQuery) = NODE_SLOW_LOG, changes: it.reset;
    }
    other {
        /// Creates a namespace, or changes namespaces.
        NsChange(it: NamespaceChange) = if it.creates { "ns.create" } else { "ns.set" }, changes: true;
        /// Creates a Redis database, in the mode that the nodes' options select.
        RedisCreate(it: Named) = "ns.create", changes: true;
        /// FLUSHDB and FLUSHALL: like `ns.truncate`, but also works before the cluster is finalized.
        RedisFlush(it: Named) = "ns.truncate", changes: true;
        /// Removes a user, and can keep the last administrator.
        UserDropGuarded(it: GuardedDrop) = "user.drop", changes: true;
        /// Replaces a user's secret and its expiry.
        UserRenew(it: Renewal) = "user.rotate", changes: true;
        /// Between nodes: adopts this encoded schema if it is newer.
        AdoptSchema(it: Vec<u8>) = ADOPT, changes: true;
    }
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
    /// The status of the reply.
    #[must_use]
    pub fn status(&self) -> Status {
        match self {
            ParseError::Unknown { .. } => Status::UNSUPPORTED,
            ParseError::Arguments(_) => Status::BAD_REQUEST,
        }
    }
}

impl AdminRequest {
    /// Parses a client's command.
    ///
    /// # Errors
    /// [`ParseError`]. The commands between nodes are unknown to clients.
    pub fn parse(name: &str, arguments: &str) -> Result<AdminRequest, ParseError> {
        let request = match name {
            "ns.create" | "ns.set" => {
                AdminRequest::NsChange(NamespaceChange::parse(name == "ns.create", arguments)?)
            }
            "user.drop" if let Ok(drop) = read(arguments) => AdminRequest::UserDropGuarded(drop),
            "user.rotate" if let Ok(renewal) = read(arguments) => AdminRequest::UserRenew(renewal),
            _ => parse_client_row(name, arguments)?.ok_or_else(|| ParseError::Unknown {
                name: name.to_owned(),
                arguments: arguments.to_owned(),
            })?,
        };
        // A snapshot's name is also that of its directory.
        if let AdminRequest::SnapshotCreate(named) | AdminRequest::SnapshotDelete(named) = &request
        {
            check_snapshot_name(&named.name).map_err(ParseError::Arguments)?;
        }
        Ok(request)
    }

    /// Parses the command of a native connection, which may also create a Redis database.
    pub(crate) fn parse_from_connection(
        name: &str,
        arguments: &str,
    ) -> Result<AdminRequest, ParseError> {
        match name {
            super::REDIS_CREATE => read(arguments).map(AdminRequest::RedisCreate),
            _ => AdminRequest::parse(name, arguments),
        }
    }

    /// Parses another node's command.
    pub(crate) fn parse_from_peer(name: &str, arguments: &str) -> Result<AdminRequest, ParseError> {
        if name == ADOPT {
            return STANDARD.decode(arguments).map(AdminRequest::AdoptSchema).map_err(|error| {
                ParseError::Arguments(format!("invalid base64 of the schema: {error}"))
            });
        }
        parse_peer_row(name, arguments)?.map_or_else(|| AdminRequest::parse(name, arguments), Ok)
    }

    /// The command's arguments in the protocol.
    #[must_use]
    pub fn arguments(&self) -> String {
        match self {
            AdminRequest::AdoptSchema(schema) => STANDARD.encode(schema),
            _ => self.json().unwrap_or_else(|| json!({})).to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_commands_round_trip_and_are_documented() {
        let page = include_str!("../../../../docs/reference/admin-protocol.md");
        let change = PermissionChange {
            name: "shop".into(),
            cluster: vec!["observe".into()],
            namespaces: Default::default(),
            force: false,
        };
        for command in [
            AdminRequest::Status,
            AdminRequest::Clock,
            AdminRequest::NsTruncate(Named { name: "a".into() }),
            AdminRequest::Compact(CompactRequest { namespace: Some("a".into()) }),
            AdminRequest::CompactStatus,
            AdminRequest::Slow(SlowQuery::default()),
            AdminRequest::UserGrant(change.clone()),
            AdminRequest::UserRevoke(change),
            AdminRequest::MembersPeers,
            AdminRequest::MembersRecover(Recover::plan(vec![2, 3])),
            AdminRequest::Rebalance,
            AdminRequest::MapSet(TopologyChange::default()),
            AdminRequest::MembersStay(MemberArgs { node: 3 }),
            AdminRequest::UserExport,
            AdminRequest::UserImport(UserSet::default()),
            AdminRequest::BackupJournal(JournalRequest {
                node: 3,
                name: "monday".into(),
                step: JournalStep::Rotate { sequence: 2, pause_ms: 5 },
            }),
        ] {
            let name = command.name();
            assert!(page.contains(&format!("| `{name}` |")), "{name} is not in the protocol");
            assert_eq!(AdminRequest::parse(name, &command.arguments()), Ok(command));
        }
    }

    #[test]
    fn peer_commands_are_unknown_to_clients() {
        for command in [
            AdminRequest::AdoptSchema(vec![1, 2, 3]),
            AdminRequest::Stopping,
            AdminRequest::ExtendGrace,
            AdminRequest::PlannedStop(Planned { node: 2, until_us: 7, starts: None }),
            AdminRequest::WithdrawnStop(Planned { node: 2, until_us: 7, starts: None }),
            AdminRequest::Location,
            AdminRequest::StoredBytes,
            AdminRequest::StopBefore(7),
            AdminRequest::AcceptLoss,
            AdminRequest::LiveNodes,
            AdminRequest::RedisOptions,
            AdminRequest::NodeSlowLog(SlowQuery::default()),
            AdminRequest::RedisScripts(ScriptRequest::Flush),
        ] {
            let (name, arguments) = (command.name(), command.arguments());
            let refusal = AdminRequest::parse(name, &arguments).unwrap_err();
            assert_eq!(refusal.status(), Status::UNSUPPORTED);
            assert_eq!(AdminRequest::parse_from_peer(name, &arguments), Ok(command));
        }
    }
}
