//! Imports every released public path of `annulus` and `annulus-cluster`, and the renamed
//! paths of the other crates.
//!
//! This file stops compiling when such a path disappears, or when one of the enums and structs at its end gains a
//! variant or a field. Keep an alias for a renamed or moved item; never remove a
//! line here.

#![expect(unused_imports, reason = "the compiler checks that each path exists")]
#![expect(deprecated, reason = "renamed functions keep a deprecated wrapper")]

use std::any::TypeId;

use annulus_engine::sim::{SimDisk, SimRuntime};

/// The event loop under its names in 3652306.
mod first_release {
    use annulus::pump::{
        AdminDesk as _, AdminJob as _, Answer as _, ConnectionKey as _, Lane as _, LinkDown as _,
        Links as _, Message as _, MovesReport as _, NoLinks as _, Origin as _, Peers as _,
        Pump as _, PumpOptions as _, Recalled as _, ReplicationOptions as _, ShardMap as _,
        Verdict as _, Vote as _, Wires as _, disk_level as _,
    };
}

/// The `annulus` crate in b578cef.
mod second_release {
    use annulus::admin::{
        Admin as _, COLLECT_INTERVAL as _, COLLECT_TIMEOUT as _, Detail as _, Source as _,
    };
    use annulus::backup::merge::{Found as _, live_values as _};
    use annulus::boots::{Boots as _, FILE_NAME as _};
    use annulus::cli::{Exit as _, run as _};
    use annulus::cluster_key::{
        ClusterKey as _, KEY_SIZE_MIN as _, SECRET_NAME as _, read_secret as _,
    };
    use annulus::commands::change::SchemaChange as _;
    use annulus::commands::{
        Attention as _, BackupBegin as _, BackupBegun as _, BackupEnd as _, BackupEnded as _,
        BackupFile as _, BackupOf as _, BackupRead as _, BackupShard as _, COMMANDS as _,
        CertRotate as _, Command as _, ConfigSet as _, Copies as _, HotKeyRow as _,
        HotPartitionRow as _, HotReply as _, MemberFacts as _, MemberStatus as _, MovesRow as _,
        Named as _, NodeRow as _, NsChange as _, NsOutcome as _, Placement as _,
        READ_SIZE_MAX as _, RepairQuery as _, RepairReply as _, Replica as _, RingQuery as _,
        RingReply as _, RingRow as _, SNAPSHOT_NAME_SIZE_MAX as _, SnapshotReply as _,
        SnapshotRow as _, StatusReply as _, UserAdd as _, UserRotate as _,
        apply_named_to_namespaces as _, apply_to_namespaces as _, check_snapshot_name as _,
    };
    use annulus::compression::{Compression as _, ZSTD_LEVEL as _};
    use annulus::config::{
        ADMIN_LISTEN_DEFAULT as _, AddressList as _, Backups as _, CHANGEABLE as _,
        Compression as _, Config as _, CoreList as _, Durability as _, Flags as _, HostList as _,
        LISTEN_DEFAULT as _, PEER_LISTEN_DEFAULT as _, SHARDS_MAX as _, Scale as _, Setting as _,
        ZSTD_LEVEL as _,
    };
    use annulus::inspect::files::{Files as _, OpenFile as _, now as _};
    use annulus::inspect::{Failure as _, Options as _, run as _};
    use annulus::logging::{
        LogFormat as _, audit_to as _, finish as _, lines_lost as _, print as _, say_last as _,
        set_levels as _, start as _,
    };
    use annulus::member_commands::{
        ASK_PLACE as _, DRAIN as _, Drain as _, JOIN as _, Join as _, Joined as _, LEAVE as _,
        PLANNED as _, Places as _, Planned as _, READDRESS as _, REPLACE as _, Raise as _,
        Readdress as _, SPLIT as _, STOP as _, WEIGH as _, WantedPlace as _, Weigh as _,
        Which as _, is_for_clients as _,
    };
    use annulus::members::{MEMBERS_MAX as _, Members as _, new_address as _};
    use annulus::metadata::acceptor::{
        FILE_NAME as _, NoVote as _, Registers as _, schema_of as _, state_of as _,
    };
    use annulus::metadata::member_commands::{
        ASK_PLACE as _, DRAIN as _, Drain as _, JOIN as _, Join as _, Joined as _, LEAVE as _,
        PLANNED as _, Places as _, Planned as _, READDRESS as _, REPLACE as _, Raise as _,
        Readdress as _, SPLIT as _, STOP as _, WEIGH as _, WantedPlace as _, Weigh as _,
        Which as _, is_for_clients as _,
    };
    use annulus::metadata::members::{MEMBERS_MAX as _, Members as _, new_address as _};
    use annulus::metadata::namespaces::{
        Availability as _, DATA_CENTRES_MAX as _, DEFAULT_NAME as _, FILE_NAME as _, Level as _,
        Mode as _, NAME_SIZE_MAX as _, NAMESPACES_MAX as _, Namespace as _, REPLICAS_MAX as _,
        Refusal as _, Schema as _, Settings as _,
    };
    use annulus::metadata::secret::{CLUSTER_SECRET_SIZE as _, ClusterSecret as _};
    use annulus::metadata::upgrade::{LEVELS as _, USERS_LEVEL as _, check as _};
    use annulus::metadata::users::cluster_right::{ADMIN as _, ALL as _, JOIN as _, OBSERVE as _};
    use annulus::metadata::users::right::{ADMIN as _, ALL as _, READ as _, WRITE as _};
    use annulus::metadata::users::{
        OPERATOR as _, RIGHTS_MAX as _, Rights as _, SecretHash as _, StoredSecret as _,
        USERS_MAX as _, User as _, UserRow as _, names_of as _, names_on_cluster as _,
        operator_hashes as _, operators as _, recognize as _, recognize_key as _,
    };
    use annulus::metrics::{
        DiskLevel as _, Latency as _, Limits as _, NamespaceNumbers as _, NodeSnapshot as _,
        Process as _, ShardMetrics as _, ShardSnapshot as _, Standing as _,
    };
    use annulus::namespaces::{
        Availability as _, DATA_CENTRES_MAX as _, DEFAULT_NAME as _, FILE_NAME as _, Level as _,
        Mode as _, NAME_SIZE_MAX as _, NAMESPACES_MAX as _, Namespace as _, REPLICAS_MAX as _,
        Refusal as _, Schema as _, Settings as _,
    };
    use annulus::registers::{
        FILE_NAME as _, NoVote as _, Registers as _, schema_of as _, state_of as _,
    };
    use annulus::shard::{
        AdminJob as _, Answer as _, Changes as _, ConnectionKey as _, HotKey as _, Lane as _,
        LinkDown as _, Links as _, Load as _, Message as _, MovesReport as _, NoLinks as _,
        NodeServices as _, Origin as _, Peers as _, Recalled as _, ReplicationOptions as _,
        ShardMap as _, ShardServer as _, ShardServerOptions as _, Verdict as _, Vote as _,
        Wires as _, disk_level as _,
    };
    use annulus::units::{Part as _, Size as _, Span as _, off_by as _};
    use annulus::upgrade::{LEVELS as _, USERS_LEVEL as _, agree as _, check as _};
}

/// The part of that crate that requires io_uring.
mod second_release_server {
    use annulus::serve::{ServeError as _, Source as _, serve as _, serve_from as _};
    use annulus::server::{ServeError as _, Source as _, serve as _, serve_from as _};
}

/// The `annulus-cluster` crate in b578cef.
mod second_release_cluster {
    use annulus_cluster::clock::{ClockJudge as _, Judgement as _, Moment as _};
    use annulus_cluster::coordinator::health::{
        HEDGE_DELAY_MAX_NANOS as _, HEDGE_DELAY_MIN_NANOS as _, Health as _, PeerHealth as _,
        SILENT_NANOS as _, Standing as _, Verb as _, WINDOW_LATENCY_FLOOR as _, WINDOW_MAX as _,
    };
    use annulus_cluster::coordinator::inline::Inline as _;
    use annulus_cluster::coordinator::quorum::{
        Acks as _, COPIES_MAX as _, Defaults as _, Preset as _, Requirement as _, majority as _,
        overlaps as _,
    };
    use annulus_cluster::coordinator::read::{
        Asks as _, Freshness as _, ReadFacts as _, ReadOp as _, Verdict as _, digest as _,
        no_asks as _,
    };
    use annulus_cluster::coordinator::relay::{RelayCounters as _, Relays as _};
    use annulus_cluster::coordinator::scope::{Scope as _, by_dc as _};
    use annulus_cluster::coordinator::write::{
        Decision as _, OTHERS_MAX as _, OtherReplicas as _, PLACES_MAX as _, WriteOp as _,
    };
    use annulus_cluster::coordinator::{
        Acks as _, Action as _, Buffers as _, Coordinator as _, CoordinatorOptions as _,
        Counters as _, Defaults as _, Failure as _, Fallbacks as _, Finished as _, Freshness as _,
        Health as _, Moment as _, OpId as _, OtherReplicas as _, Outcome as _, Preset as _,
        ReadFacts as _, ReadOp as _, ReadRequest as _, Relays as _, Requirement as _, Scope as _,
        Standing as _, WriteOp as _, digest as _,
    };
    use annulus_cluster::cut::Cut as _;
    use annulus_cluster::keys::acceptor::{PROMISES_MAX as _, Promises as _};
    use annulus_cluster::keys::once::{
        CLIENTS_MAX as _, COPIES_US as _, Earlier as _, KEPT_MS as _, Memory as _, is_in_time as _,
    };
    use annulus_cluster::keys::proposer::{
        Ended as _, Expect as _, Goal as _, KeyOp as _, Step as _,
    };
    use annulus_cluster::keys::recent::{Kept as _, RECENT_MAX as _, Recent as _};
    use annulus_cluster::keys::value::{
        HEAD_SIZE_MAX as _, SINGLE_NODE as _, again as _, head_size as _, is_of_single_node as _,
        is_valid as _, memory_of as _, stored as _, version_of as _, with_header as _,
        with_missing_header as _, without_value as _,
    };
    use annulus_cluster::keys::{
        Ended as _, Expect as _, Goal as _, Head as _, Kept as _, KeyOp as _, Memory as _,
        Promises as _, Recent as _, Shown as _, Step as _, Version as _,
    };
    use annulus_cluster::map::{
        ClusterMap as _, LAYOUTS_MAX as _, Layout as _, MEMBERS_MAX as _, MapMember as _,
        MemberPlace as _, MemberState as _, Place as _, Refused as _, SPLITS_MAX as _, Stage as _,
    };
    use annulus_cluster::member::{
        Member as _, NodeId as _, NodeInfo as _, PeerShard as _, Weight as _, majority as _,
    };
    use annulus_cluster::membership::{
        Chance as _, Figures as _, MemberView as _, Membership as _, Options as _, Output as _,
        Status as _,
    };
    use annulus_cluster::message::envelope::{Fit as _, mark as _, open as _};
    use annulus_cluster::message::peek::token as _;
    use annulus_cluster::message::{
        Claim as _, FORWARD_HOPS_MAX as _, GOSSIP_MESSAGE_SIZE_MAX as _, Gossip as _, KeyAsk as _,
        KeyResult as _, MESSAGE_SIZE_MAX as _, NodeHealth as _, PeerMessage as _,
        RECORD_HEADER_SIZE as _, ReadResult as _, Reason as _, RecordList as _, RecordPage as _,
        Report as _, Said as _, TrackEntry as _, TreeResult as _, Want as _, WriteResult as _,
        check_record as _,
    };
    use annulus_cluster::moves::absent::{
        Absences as _, Kept as _, PlannedStop as _, give_up as _,
    };
    use annulus_cluster::moves::plan::{Rules as _, Standing as _, next as _};
    use annulus_cluster::moves::progress::Progress as _;
    use annulus_cluster::moves::space::{DiskUse as _, FULL_PERCENT as _, NoRoom as _, check as _};
    use annulus_cluster::moves::{
        ClusterMap as _, LAYOUTS_MAX as _, Layout as _, MEMBERS_MAX as _, MapMember as _,
        MemberPlace as _, MemberState as _, Place as _, Refused as _, SPLITS_MAX as _, Stage as _,
    };
    use annulus_cluster::register::acceptor::{
        AcceptResult as _, Acceptor as _, PrepareResult as _, Vote as _,
    };
    use annulus_cluster::register::ballot::{Ballot as _, BallotSource as _};
    use annulus_cluster::register::holders::{count_of as _, holders as _};
    use annulus_cluster::register::proposer::{
        Applied as _, Change as _, ChangeId as _, Outcome as _, Proposer as _, ProposerAction as _,
        ProposerOptions as _, QUEUE_MAX as _,
    };
    use annulus_cluster::register::recall::Recall as _;
    use annulus_cluster::register::state::{
        RECENT_MAX as _, State as _, Trace as _, decode_ballot as _, encode_ballot as _,
    };
    use annulus_cluster::register::{
        AcceptResult as _, Acceptor as _, Applied as _, Ballot as _, BallotSource as _,
        Change as _, ChangeId as _, Outcome as _, PrepareResult as _, Proposer as _,
        ProposerAction as _, ProposerOptions as _, Recall as _, RegisterId as _, State as _,
        Vote as _, majority as _,
    };
    use annulus_cluster::repair::compare::{
        Compared as _, Keys as _, Own as _, Question as _, SUM_ONLY as _, compare as _,
    };
    use annulus_cluster::repair::merkle::{
        FAN_OUT_BITS as _, KEYS_PER_LEAF as _, LEAF_BITS_MAX as _, LEVEL_MAX as _, MerkleTree as _,
        Node as _, Unclear as _,
    };
    use annulus_cluster::repair::reading::{
        Detail as _, ENTRIES_MAX as _, Finished as _, LIST_MAX as _, Reading as _,
    };
    use annulus_cluster::repair::scrub::{
        ScrubOptions as _, ScrubPartition as _, ScrubPosition as _, ScrubProgress as _,
        Scrubber as _,
    };
    use annulus_cluster::repair::session::Repairer as _;
    use annulus_cluster::repair::status::{LastRound as _, Outcome as _, RepairStatus as _};
    use annulus_cluster::repair::sum::{HashSeed as _, Hour as _, Sum as _, for_each_part as _};
    use annulus_cluster::repair::{
        Detail as _, Finished as _, HashSeed as _, Hour as _, LastRound as _, Local as _,
        MerkleTree as _, Moment as _, Node as _, Outcome as _, Output as _, Purpose as _,
        ReadId as _, Reading as _, RepairOptions as _, RepairStatus as _, Repairer as _,
        ScrubOptions as _, ScrubPosition as _, Scrubber as _, Sum as _, Suspicion as _,
        TreeAsked as _, Unclear as _,
    };
    use annulus_cluster::ring::{Ring as _, RingError as _, VirtualNode as _};
    use annulus_cluster::room::{BELIEVED_NANOS as _, Room as _, size_of as _};
    use annulus_cluster::scale::{Busy as _, Options as _, Scaler as _, Wish as _};
    use annulus_cluster::topology::{KnownRings as _, NodeInfo as _, Topology as _};
    use annulus_cluster::tracking::{
        BadTrack as _, Census as _, Convergence as _, Floor as _, GapClosed as _, Moves as _,
        Options as _, PeerShard as _, Replica as _, Shared as _, SyncWanted as _, Tracking as _,
    };
    use annulus_cluster::{
        Copies as _, Cut as _, KnownRings as _, Member as _, NodeId as _, NodeInfo as _,
        PlacementGroups as _, Ring as _, RingError as _, Topology as _, VirtualNode as _,
        Weight as _,
    };
}

/// Renamed items of the other crates in b578cef.
mod second_release_renamed {
    use annulus_engine::compaction::plan::Place as _;
    use annulus_engine::driver::refusal::Facts as _;
    use annulus_engine::model::chance::Chance as _;
    use annulus_engine::sim::Chance as _;
    use annulus_engine::tables::Facts as _;
    use annulus_engine::tables::facts::Facts as _;
    use annulus_net::driver::{Door as _, DoorTls as _};
    use annulus_net::peer_connection::PeerFacts as _;
    use annulus_net::server_connection::ServerFacts as _;
    use annulus_net::wire::boots::BootFacts as _;
    use annulus_net::wire::hello::{NamespaceFact as _, Place as _};
    use annulus_net::wire::response::{ReadFacts as _, WriteFacts as _};
    use annulus_tuning::findings::{Facts as _, judge as _};
}

#[test]
fn renamed_types_are_aliases_of_the_current_ones() {
    use annulus::{pump, shard};

    assert_eq!(
        TypeId::of::<pump::Pump<SimDisk, SimRuntime>>(),
        TypeId::of::<shard::ShardServer<SimDisk, SimRuntime>>()
    );
    assert_eq!(TypeId::of::<pump::PumpOptions>(), TypeId::of::<shard::ShardServerOptions>());
    assert_eq!(TypeId::of::<dyn pump::AdminDesk>(), TypeId::of::<dyn shard::NodeServices>());
}

/// Programs match on these enums without a wildcard, so a new variant would break them.
#[test]
fn released_enums_have_no_new_variants() {
    use annulus::commands::change::SchemaChange;
    use annulus::commands::{COMMANDS, Command};

    let name_of = |command: Command| match command {
        Command::NsList
        | Command::NsCreate(_)
        | Command::NsSet(_)
        | Command::NsDrop(_)
        | Command::Status
        | Command::Ring(_)
        | Command::Repair(_)
        | Command::RepairStatus
        | Command::MembersLeave(_)
        | Command::MembersReplace(_)
        | Command::MembersWeigh(_)
        | Command::MembersDrain(_)
        | Command::MembersStop(_)
        | Command::Finalize
        | Command::Split
        | Command::UserList
        | Command::UserAdd(_)
        | Command::UserRotate(_)
        | Command::UserDrop(_)
        | Command::CertCa
        | Command::CertRotate(_)
        | Command::SnapshotCreate(_)
        | Command::SnapshotList
        | Command::SnapshotDelete(_)
        | Command::BackupBegin(_)
        | Command::BackupEnd(_)
        | Command::BackupRead(_)
        | Command::BackupDrop(_)
        | Command::Hot
        | Command::ConfigShow
        | Command::ConfigSet(_) => command.name(),
    };
    let name_in = |change: SchemaChange| match change {
        SchemaChange::Namespaces(command) => Some(name_of(command)),
        SchemaChange::Join(_)
        | SchemaChange::Leave(_)
        | SchemaChange::Replace(_)
        | SchemaChange::Weigh(_)
        | SchemaChange::Readdress(_)
        | SchemaChange::Place(_)
        | SchemaChange::Split
        | SchemaChange::Raise(_)
        | SchemaChange::Step(_) => None,
    };
    assert_eq!(
        name_in(SchemaChange::parse("ns.drop", "{\"name\":\"a\"}").unwrap()),
        Some("ns.drop")
    );
    assert_eq!(name_in(SchemaChange::parse("map.split", "").unwrap()), None);
    assert_eq!(COMMANDS.len(), 31);
}

/// Programs build these structs with literals, so a new field would break them.
#[test]
fn released_structs_have_no_new_fields() {
    use annulus::commands::{MemberStatus, NodeRow, Placement, StatusReply};
    use annulus::metrics::NodeSnapshot;

    let empty = NodeSnapshot::default();
    let snapshot = NodeSnapshot {
        version: empty.version,
        node: 7,
        cluster: empty.cluster,
        uptime_seconds: empty.uptime_seconds,
        disk_free_bytes: empty.disk_free_bytes,
        disk_total_bytes: empty.disk_total_bytes,
        disk_level: empty.disk_level,
        process: empty.process,
        load_milli: empty.load_milli,
        scale_wanted: empty.scale_wanted,
        clock_off_us: empty.clock_off_us,
        certificate_seconds: empty.certificate_seconds,
        backup_age_seconds: empty.backup_age_seconds,
        limits: empty.limits,
        namespace_names: empty.namespace_names,
        shards: empty.shards,
    };
    let placement = Placement {
        address: "h:1".into(),
        dc: "dc1".into(),
        rack: "rack1".into(),
        state: "up",
        weight: 100,
        partitions: 64,
        level_done: 1,
        level: 1,
    };
    let status = StatusReply::of_one(&placement, &snapshot);
    let (expected, row) = (status.clone(), status.nodes[0].clone());
    let row = NodeRow {
        id: row.id,
        address: row.address,
        dc: row.dc,
        rack: row.rack,
        state: row.state,
        weight: row.weight,
        shards: row.shards,
        partitions: row.partitions,
        bytes: row.bytes,
        disk_level: row.disk_level,
        p99_us: row.p99_us,
        hints_owed: row.hints_owed,
        hint_bytes: row.hint_bytes,
        hint_bytes_max: row.hint_bytes_max,
        as_of_lag_ms: row.as_of_lag_ms,
        gossip: row.gossip,
        incarnation: row.incarnation,
        heartbeat: row.heartbeat,
        version: row.version,
        level: row.level,
        clock_off_us: row.clock_off_us,
        load: row.load,
        disk_free_bytes: row.disk_free_bytes,
    };
    let member = MemberStatus { row, reaches: Default::default() };
    assert_eq!(member.row.id, 7);
    let status = StatusReply {
        cluster: status.cluster,
        nodes: vec![member.row],
        partitions: status.partitions,
        moves: status.moves,
        scale_wanted: status.scale_wanted,
        level: status.level,
    };
    assert_eq!(status, expected);
}
