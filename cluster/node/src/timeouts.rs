//! The timeouts and intervals of replication, by mechanism. Each name ends with its unit.
//!
//! Invariant: a time that depends on another one is computed from it.

use annulus_cluster::internal::{ANNOUNCE_NANOS, ANNOUNCE_NANOS_MAX, HEARTBEAT_NANOS};

// ---- How long requests wait, and when they are tried again or passed on.

/// Interval of the checks for requests that are out of time, or whose replica has become silent.
pub(crate) const SWEEP_NANOS: u64 = 5_000_000;
/// How long a request is kept after its deadline: its reply may be on the way. The sweep that ends it must come within
/// the 50 ms that clients are promised.
pub(crate) const FORWARD_GRACE_NANOS: u64 = 50_000_000 - SWEEP_NANOS;
/// A request that waits for room begins only while it has a quarter of its time left, or this much. A write that began
/// at its deadline would end with an unknown outcome.
pub(crate) const RESERVE_NANOS_MAX: u64 = 250_000_000;
/// A request waits for links for half of its time, or this long. It then tries the nodes that are there.
pub(crate) const LINKS_WAIT_NANOS_MAX: u64 = LONG_PAUSE_NANOS_MIN * 2 / 3;
/// The longest wait of another node's request. It also waits for at most half of its time.
pub(crate) const EARLY_NANOS_MAX: u64 = 2_000_000_000;
/// Interval at which waiting requests are tried again.
pub(crate) const EARLY_RETRY_NANOS: u64 = 2_000_000;
/// How long the largest request window is reused.
pub(crate) const WINDOW_REUSE_NANOS: u64 = 1_000_000;
/// Retry delay for clients after an obstacle that may end at any moment.
pub(crate) const OBSTACLE_RETRY_MS: u32 = 50;
/// Retry delay for clients while a replica is full and another is down.
pub(crate) const NO_SPACE_RETRY_MS: u32 = 100;
/// Retry delay for clients when the hint quota is full.
pub(crate) const NO_HINTS_RETRY_MS: u32 = 1000;
/// A write of this age is taken to wait for a disk that is reported as stalled. Younger ones may use another drive.
pub(crate) const STALLED_NANOS: u64 = 1_000_000_000;
/// The own log is late after twice its hedge delay, and no sooner than this.
pub(crate) const LOG_LATE_NANOS_MIN: u64 = HEDGE_NANOS_MAX;
/// Interval of pings while requests wait and no node sends anything.
pub(crate) const PING_NANOS: u64 = HEDGE_NANOS_MAX;
/// After this time without a reply to them, a shard refuses the requests that need another node.
pub(crate) const ISOLATED_NANOS: u64 = 10 * PING_NANOS;
/// Wait for a replica in another data centre while another one could be used instead. Also the longest time for which
/// a page without a quorum is tried again.
pub(crate) const PAGE_WAIT_NANOS: u64 = 2_000_000_000;
/// Pause between those attempts.
pub(crate) const PAGE_RETRY_NANOS: u64 = PAGE_WAIT_NANOS / 20;
/// The sender of a forwarded write requests the receiver's clock if its last report is older than this.
pub(crate) const CLOCK_REPORT_NANOS: u64 = 1_000_000_000;
/// A send time further in the future than this belongs to a clock that has since stood still or restarted.
pub(crate) const FUTURE_NANOS_MAX: u64 = 50_000_000;
/// A large write may just be slow to transmit. This allows for 2 MB/s.
pub(crate) const TRANSMIT_NANOS_PER_BYTE: u64 = 500;
/// No hedge is sent sooner than the minimum. The maximum applies to linearizable reads, and before the first reply.
pub(crate) const HEDGE_NANOS_MIN: u64 = annulus_engine::model::internal::HedgeDelay::NANOS_MIN;
pub(crate) const HEDGE_NANOS_MAX: u64 = 20_000_000;
/// The longest round trip to another data centre, which is also assumed until it is measured.
pub(crate) const ROUND_TRIP_NANOS_MAX: u64 = 300_000_000;
/// Pause before a proposal is sent again to a replica that was busy.
pub(crate) const RESEND_NANOS: u64 = 25_000_000;
/// For how long after its start an operation is resumed while its partition moves or a replica is busy.
pub(crate) const RESUMING_NANOS_MAX: u64 = 3_000_000_000;
/// Timeout of the repair of a linearizable key.
pub(crate) const KEY_REPAIR_NANOS: u64 = 2_000_000_000;
/// How long replicas promise a hot key to its last writer: further writes within that time need one round. A proposer
/// that overrules it uses timestamps that are this much further ahead.
pub(crate) const PROMISED_US: u64 = 150_000;
/// For how long after a write only the first replica writes the key, if its majority spans data centres. Two proposers
/// would overrule each other for several of those round trips.
pub(crate) const DISTANT_HOT_US: u64 = 2_000_000;

// ---- When a shard changes its judgement of another node, and how it treats its own start, pause and stop.

/// How long a node is skipped that is linked but has sent nothing. After that the failure detector decides: the node
/// may have nothing to send, or may still be replaying its logs.
pub(crate) const FIRST_MESSAGE_NANOS: u64 = 3 * HEARTBEAT_NANOS;
/// How long a node is skipped that has announced its stop but is still linked.
pub(crate) const STOPPING_NANOS: u64 = 60_000_000_000;
/// How long no Redis change is forwarded to a node that has refused one as unsupported.
pub(crate) const UNSUPPORTED_NANOS: u64 = 10_000_000_000;
/// How long after a split the other nodes are expected to report theirs, unless they are paused or cut off.
pub(crate) const SPLIT_WAIT_NANOS: u64 = 3 * HEARTBEAT_NANOS;
/// For how long after a change of the reachable nodes writes get a key.
pub(crate) const UNSETTLED_NANOS: u64 = 10_000_000_000;
/// How often the full member list is sent to all shards.
pub(crate) const MEMBERS_NANOS: u64 = 1_000_000_000;
/// Delay before the list is sent again because an inbox was full.
pub(crate) const MEMBERS_RETRY_NANOS: u64 = 10_000_000;
/// A suspected node counts as unreachable when its last report is this old. Until then it may only have missed one
/// probe.
pub(crate) const SUSPECT_NANOS: u64 = 3_000_000_000;
/// Interval of clock comparisons.
pub(crate) const CLOCK_CHECK_NANOS: u64 = 50_000_000;
/// How long after its start a node without contact to another serves nothing on its own.
pub(crate) const ALONE_NANOS: u64 = 5_000_000_000;
/// How long a start waits for members before it skips sequences. That is safe, but costs a catch-up per partition.
pub(crate) const SEQUENCES_WAIT_NANOS: u64 = 300_000_000;
/// A longer time between two loop iterations is a pause. Anti-entropy wakes an idle shard.
pub(crate) const PAUSE_NANOS_MIN: u64 = 2 * REST_NANOS;
/// After a *long* pause, a client whose timeout is unknown may have given up. Common Redis clients wait 2 s or more.
pub(crate) const LONG_PAUSE_NANOS_MIN: u64 = 1_500_000_000;
/// How long a shard waits for the replies to a notice, such as that of its stop.
pub(crate) const NOTICE_NANOS: u64 = 1_000_000_000;
/// How long a stopping shard waits for a moment without writes of other coordinators. They keep sending until it exits,
/// so a busy cluster has no such moment.
pub(crate) const REPLICA_DRAIN_NANOS: u64 = 250_000_000;
/// The longest time that a handover adds to a stop. It normally takes a sync and a round trip.
pub(crate) const HANDOVER_NANOS_MAX: u64 = 2_000_000_000;
/// Interval of steps while a node stops, and while this one returns.
pub(crate) const HANDOVER_STEP_NANOS: u64 = 1_000_000;
pub(crate) const RETURNING_NANOS: u64 = 10_000_000;

// ---- How changes of the metadata spread, and how long commands wait for other nodes.

/// How long a change waits for other nodes to adopt it before the reply; the reply may come this much later than the
/// deadline.
pub(crate) const SPREAD_NANOS: u64 = 2_000_000_000;
/// Timeout of a change that no client waits for.
pub(crate) const STEP_DEADLINE_NANOS: u64 = 3_000_000_000;
/// How often a node without acceptor state asks for one.
pub(crate) const RECALL_NANOS: u64 = 200_000_000;
/// How often the schema is sent to all nodes: it is the one message that is not repeated otherwise and may be lost.
pub(crate) const SETTINGS_NANOS: u64 = 10_000_000_000;
/// When a notice is repeated after a change of a link. A broken link is dialled again within 2 s.
pub(crate) const REPEAT_NANOS: [u64; 3] = [250_000_000, 1_000_000_000, 3_000_000_000];
/// Shortest interval between two schema messages to nodes with an old topology.
pub(crate) const CORRECTION_NANOS: u64 = 50_000_000;
/// How long a truncation holds requests for a node that does not reply: half of the drivers' default timeout.
pub(crate) const SWITCH_NANOS: u64 = 500_000_000;
/// The same for a node in another data centre.
pub(crate) const SWITCH_FAR_NANOS: u64 = SWITCH_NANOS + 200_000_000;
/// How long an old ID is served after the switch.
pub(crate) const RETIRE_NANOS: u64 = 5_000_000_000;
/// Allowance for the end of a switch, and for the loop iteration that retires its IDs.
pub(crate) const RETIRE_MARGIN_NANOS: u64 = 1_000_000_000;
/// Timeout of a command of the node itself.
pub(crate) const COMMAND_NANOS: u64 = 5_000_000_000;
/// Timeout for another node's reply.
pub(crate) const REPLY_NANOS: u64 = 1_000_000_000;
/// The same for a connected node that gossip has declared down, such as a paused one.
pub(crate) const DOWN_STATUS_NANOS: u64 = REPLY_NANOS / 10;
/// Longest wait for the Redis options of a node.
pub(crate) const OPTIONS_NANOS: u64 = 2_000_000_000;
/// Interval and timeout of the requests for the stored bytes of other nodes.
pub(crate) const POLL_NANOS: u64 = REPLY_NANOS;
/// How long a request to stop is valid at most.
pub(crate) const STOP_VALID_US_MAX: u64 = 3_000_000;

// ---- The pace of partition moves. No safety rule depends on these times.

/// Grace period after all healthy nodes have applied a newer topology: requests of the previous one are still accepted
/// while their operations end.
pub(crate) const GRACE_NANOS: u64 = 300_000_000;
/// The grace period of a shard that has received no request for [`IDLE_NANOS`].
pub(crate) const IDLE_GRACE_NANOS: u64 = 100_000_000;
pub(crate) const IDLE_NANOS: u64 = 10_000_000_000;
/// The longest wait for the other nodes to apply a topology.
pub(crate) const SPREAD_NANOS_MAX: u64 = 3_000_000_000;
/// How long coordinators can extend the grace period, and how often they do.
pub(crate) const EXTENSION_NANOS_MAX: u64 = 10_000_000_000;
pub(crate) const EXTEND_NANOS: u64 = IDLE_GRACE_NANOS / 2;
/// Interval of progress reports.
pub(crate) const REPORT_NANOS: u64 = 250_000_000;
/// After this time without a report a node counts as gone.
pub(crate) const BELIEVED_NANOS: u64 = 20 * REPORT_NANOS;
/// A node sends no report while one of its shards has been silent for this long.
pub(crate) const FORWARDED_NANOS: u64 = BELIEVED_NANOS / 2;
/// Shortest interval between two looks at reports that have changed.
pub(crate) const NEWS_NANOS: u64 = 10_000_000;
/// Interval between two attempts at a step from the same topology.
pub(crate) const STEP_NANOS: u64 = 2 * REPORT_NANOS;
/// When the planner first reads the register after its start, and how often from then on. After a crash of all nodes,
/// no node may know what a majority had accepted; without this it would be found only with the next change.
pub(crate) const FIRST_READ_NANOS: u64 = 2_000_000_000;
pub(crate) const READ_NANOS: u64 = 20_000_000_000;
/// The clock of a member with a full disk counts as stopped when its promise is this old.
pub(crate) const STOPPED_CLOCK_US: u64 = ANNOUNCED_NANOS / 1000;
/// Delay before the nodes' locations are requested after one has connected, and again while the topology differs.
pub(crate) const LOCATE_NANOS: u64 = 100_000_000;
pub(crate) const LOCATE_AGAIN_NANOS: u64 = 500_000_000;
/// How long a delete of all siblings waits for every replica, before it reads those that still answer.
pub(crate) const ALL_REPLICAS_NANOS: u64 = 250_000_000;
/// Interval of checks for nodes that are down.
pub(crate) const ABSENCE_CHECK_NANOS: u64 = 1_000_000_000;

// ---- The pace of announcements, catch-up, rebuild and repair.

/// Time in which even a busy shard announces a write.
pub(crate) const ANNOUNCED_NANOS: u64 = ANNOUNCE_NANOS_MAX + HEARTBEAT_NANOS;
/// `as_of` can be this old in a healthy cluster.
pub(crate) const USUAL_AGE_MS_MAX: u64 = ANNOUNCED_NANOS / 1_000_000;
/// Interval of rounds.
pub(crate) const EXCHANGE_NANOS: u64 = 20_000_000;
/// Interval while a round is in progress: it is cut into steps, so that no request waits for long.
pub(crate) const ROUND_NANOS: u64 = 1_000_000;
/// Interval when idle: as often as new writes are announced. Gaps and hints are checked as often.
pub(crate) const REST_NANOS: u64 = ANNOUNCE_NANOS;
/// How long loop iterations skip the background services that have no timer due, while the topology is settled.
pub(crate) const BACKGROUND_PAUSE_NANOS: u64 = ROUND_NANOS;
/// Shortest interval between a shard's visits of the board of heartbeats.
pub(crate) const VISIT_NANOS: u64 = REST_NANOS * 3 / 4;
/// Shortest interval between bundled heartbeats. With the visits, a clock is no older on arrival than a direct one.
pub(crate) const BUNDLE_NANOS: u64 = HEARTBEAT_NANOS - 3 * REST_NANOS;
/// How long replicas are withheld before that is a fault. A node that has just restarted also announces the promise
/// zero, until all nodes have replied to it.
pub(crate) const WITHHELD_NANOS: u64 = 3 * HEARTBEAT_NANOS;
/// Pause of a merge while memory is full.
pub(crate) const BUSY_PAUSE_NANOS: u64 = 5_000_000;
/// Interval of checks for damage.
pub(crate) const DAMAGE_CHECK_NANOS: u64 = 1_000_000_000;
/// The longest pause between two passes over holes that cannot be rebuilt yet.
pub(crate) const REBUILD_PAUSE_NANOS_MAX: u64 = 8_000_000_000;
/// How long a node that may have lost hints shows that to the rebuilds of others, once all members are connected. By then,
/// catch-up has found the damage that keeps a replica from passing such a write on.
pub(crate) const HINT_AMNESIA_NANOS: u64 = 10_000_000_000;
/// The same while a replica of the partition reports damage, which its rebuild usually ends much sooner.
pub(crate) const HINT_AMNESIA_NANOS_MAX: u64 = 50_000_000_000;
/// How often the trees are resized to the number of keys.
pub(crate) const TREE_SIZES_NANOS: u64 = 600_000_000_000;

// ---- The pace of change feeds.

/// Longest wait for a change.
pub(crate) const CHANGE_WAIT_MS_MAX: u32 = 10_000;
/// Longest wait of a full copy for its cursor. After a start, that takes two rounds of announcements.
pub(crate) const COPY_WAIT_MS: u32 = 3_000;
/// How often watermarks are computed while there are readers.
pub(crate) const WATERMARK_NANOS: u64 = REST_NANOS;
/// The same without readers, for the metric.
pub(crate) const METRIC_NANOS: u64 = 1_000_000_000;
/// The keys of a namespace are recorded for this long after its last request.
pub(crate) const FOLLOW_NANOS: u64 = 30_000_000_000;
/// How old the newest cursor may be before the clock stops. Half of the shortest retention.
pub(crate) const STALL_US: u64 = 5_000_000;
/// The longest interval at which bounds are stored. They are stored at once when a member is missing, so it matters
/// only if this node fails at the same time.
pub(crate) const SAVE_MS_MAX: u64 = 60_000;
/// A connected node is missing when its promise is this old.
pub(crate) const SILENT_MS: u64 = 2 * USUAL_AGE_MS_MAX;
/// Interval of the attempts to renew the feeds after a loss.
pub(crate) const RENEWAL_RETRY_NANOS: u64 = 1_000_000_000;
/// The time that a replica may take for its vote on each record of a page before the next replica is contacted.
pub(crate) const VOTE_NANOS: u64 = 50_000;

// ---- The pace of watches.

/// Interval at which other replicas are polled for changed keys, and the longest wait of such a poll.
pub(crate) const WATCH_POLL_NANOS: u64 = 1_000_000_000;
/// Timeout of the read of a watched key.
pub(crate) const WATCH_READ_NANOS: u64 = 2_000_000_000;
/// Least pause before a key is read again whose expected change a read has not found.
pub(crate) const WATCH_REREAD_MS: u64 = 5;
/// Long waits end at multiples of this time.
pub(crate) const WATCH_GRID_NANOS: u64 = 500_000_000;
/// Retry delay for clients while the memory for watches is full.
pub(crate) const WATCH_FULL_RETRY_MS: u32 = 1000;
/// How long a call may take to write its lock before the next one has its turn.
pub(crate) const TURN_NANOS: u64 = 1_000_000_000;
/// How long the calls then have to queue again. Drivers pause for up to 100 ms between requests.
pub(crate) const ROLL_CALL_NANOS: u64 = 200_000_000;
/// How long the arbiter of a lock holds the request of a shard.
pub(crate) const TURN_WAIT_NANOS: u64 = 30_000_000_000;
/// Timeout for the first reply of an arbiter in the same data centre.
pub(crate) const ARBITER_PROBE_NANOS: u64 = 50_000_000;
/// Interval at which a shard checks whether its locks have other arbiters.
pub(crate) const ARBITER_REVIEW_NANOS: u64 = 100_000_000;
