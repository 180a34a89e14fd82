//! Waits until a topology change is complete, and shows the progress on stderr.
//!
//! Invariant: any node can report the status, so this continues if the queried node leaves.

use std::cell::{Cell, RefCell};
use std::io::{self, IsTerminal as _};
use std::time::{Duration, Instant};

use annulus_backup::nodes::name_nodes;
use annulus_node::commands::{AdminRequest, ClusterStatus, MovesRow, NodeRow, NodeState};
use annulus_node::health::{Fault, Faults};
use annulus_node::units::Size;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::cli::arguments::Server;
use crate::cli::output::{print_error, print_to_stderr};
use crate::cli::{Failure, remote};

/// Interval of status requests. Each request queries every node, so only the first ones use the short interval.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const SHORT_INTERVAL: Duration = Duration::from_millis(100);
const SHORT_CHECKS: u32 = 50;
/// Maximum number of consecutive failed requests.
const SILENCES_MAX: u32 = 20;
/// Time that a node which has just started gets to connect to the other nodes.
const CONNECT_TIME: Duration = Duration::from_secs(5);
/// The same for a command that is not meant to wait.
const BRIEF_CONNECT_TIME: Duration = Duration::from_secs(1);
/// Without a terminal, the progress is printed when it has changed, at most once in this time.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// The nodes that a wait covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Awaited {
    /// Those that run, or start within [`CONNECT_TIME`].
    Running,
    All,
}

/// Progress of partition moves as text; none if none moves.
pub(super) fn progress_text(status: &ClusterStatus) -> Option<String> {
    let seconds_left = status.moves.seconds_left.filter(|_| !status.are_moves_paused());
    let text = moves_text(&MovesRow { seconds_left, ..status.moves })?;
    let blockers = status.details.iter().filter(|(_, it)| it.blocks_moves);
    let blockers: Vec<String> = blockers.map(|(id, _)| format!("node {id}")).collect();
    Some(if blockers.is_empty() {
        text
    } else {
        format!("{text}, waiting for {}", blockers.join(", "))
    })
}

/// Why the cluster is not complete yet.
fn waiting_text(status: &ClusterStatus) -> String {
    progress_text(status).unwrap_or_else(|| {
        let incomplete = Vec::from_iter(status.incomplete_nodes());
        match [absent_nodes(status), incomplete].iter().find(|nodes| !nodes.is_empty()) {
            Some(nodes) => format!("waiting for {}", name_nodes(nodes)),
            None => "waiting for the cluster".to_owned(),
        }
    })
}

fn moves_text(moves: &MovesRow) -> Option<String> {
    let MovesRow { partitions_left: left, partitions_per_second, seconds_left, .. } = *moves;
    let pace = match (partitions_per_second, seconds_left) {
        (Some(pace), Some(seconds)) => {
            let time = humantime::format_duration(Duration::from_secs(seconds));
            format!(", {pace:.1} partitions/s, about {time} left")
        }
        _ => String::new(),
    };
    (left > 0).then(|| format!("{left} partitions left to move{pace}"))
}

/// The limit of `annulus moves limit` as text, if there is one.
pub(super) fn limit_text(status: &ClusterStatus) -> Option<String> {
    let rate = status.membership()?.settings.move_bytes_per_second;
    (rate > 0).then(|| format!("partition moves are limited to {}/s per node", Size(rate)))
}

/// Returns when no partition moves and no running node has incomplete replicas. If all nodes work, every replica must
/// also have received the writes from before this call. Fails if only an operator can end the wait.
#[expect(clippy::disallowed_methods, reason = "a tool that waits for a cluster, not a shard")]
pub(super) fn wait_until_complete(server: &Server, awaited: Awaited) -> Result<(), Failure> {
    let (began, is_stuck, absent) = (Instant::now(), Cell::new(false), RefCell::new(Vec::new()));
    wait_until(server, |status| {
        absent.replace(absent_nodes(status));
        // A node that was started just before this command still counts as down.
        if !absent.borrow().is_empty()
            && (awaited == Awaited::All || began.elapsed() < CONNECT_TIME)
        {
            return false;
        }
        is_stuck.set(status.has_lost_majority());
        is_stuck.get()
            || (status.is_settled()
                && status.incomplete_nodes().is_empty()
                && has_caught_up(status, began.elapsed()))
    })?;
    if !absent.borrow().is_empty() {
        print_error(&format!(
            "warning: stopped waiting without a reply from {}; `annulus status --wait --all-up` waits for every node",
            name_nodes(&absent.borrow())
        ));
    }
    match is_stuck.get() {
        true => Err(Failure::negative(
            "the replicas cannot become complete: some partitions have lost a majority of their replicas, so their \
             keys could revert or be missing. Start any stopped node that still has its data. Otherwise, see \
             `annulus status` for other sources of the keys, or accept the loss with `annulus recover --force`",
        )),
        false => Ok(()),
    }
}

/// The status of the cluster. A node that has just started first gets a moment to connect to the others, which it
/// would report as down.
#[expect(clippy::disallowed_methods, reason = "a tool that waits for a cluster, not a shard")]
pub(super) fn connected_status(server: &Server) -> Result<ClusterStatus, Failure> {
    let began = Instant::now();
    loop {
        let status: ClusterStatus = remote::command(server, &AdminRequest::Status)?;
        if !status.nodes.iter().any(|row| awaits_first_link(row, began.elapsed())) {
            return Ok(status);
        }
        pause(SHORT_INTERVAL);
    }
}

/// Whether a node has not replied although gossip does not suspect it. The queried node learns the number of shards from
/// its first link to a node, and keeps it.
fn awaits_first_link(row: &NodeRow, waited: Duration) -> bool {
    waited < BRIEF_CONNECT_TIME
        && row.shards.is_none()
        && row.gossip.as_deref() == Some("alive")
        && is_absent(row)
}

/// Whether a node has not replied, so that its replicas cannot be judged.
fn is_absent(row: &NodeRow) -> bool {
    matches!(row.state(), NodeState::Down | NodeState::Starting | NodeState::Unreachable)
}

fn absent_nodes(status: &ClusterStatus) -> Vec<u32> {
    status.nodes.iter().filter(|row| is_absent(row)).map(|row| row.id).collect()
}

/// Whether all replicas have the writes that are older than `age`. That is unknown while a node is down or impaired.
fn has_caught_up(status: &ClusterStatus, age: Duration) -> bool {
    let is_recent = |lag_ms| Duration::from_millis(lag_ms) <= age;
    match &status.health {
        Some(health) if health.are_all_nodes_working() => {
            status.nodes.iter().all(|row| row.as_of_lag_ms.is_some_and(is_recent))
        }
        _ => !is_only_behind(status),
    }
}

/// Whether nodes are fetching the writes that their disks had refused, and nothing else is wrong.
fn is_only_behind(status: &ClusterStatus) -> bool {
    let faults = status.details.values().fold(Faults::default(), |all, it| all | it.faults);
    faults.iter().eq([Fault::Behind]) && status.nodes.iter().all(|row| row.state() == NodeState::Up)
}

/// Returns when `is_done` holds for the status of the cluster.
#[expect(clippy::disallowed_methods, reason = "a tool that waits for a cluster, not a shard")]
pub(super) fn wait_until(
    server: &Server,
    is_done: impl Fn(&ClusterStatus) -> bool,
) -> Result<(), Failure> {
    let (mut server, bar) = (server.clone(), bar("{wide_bar} {pos}/{len} {msg}"));
    let (mut silences, mut checks, mut was_paused) = (0, 0u32, false);
    let (mut printed, mut printed_at) = (String::new(), Instant::now());
    loop {
        match remote::command::<ClusterStatus>(&server, &AdminRequest::Status) {
            Ok(status) => {
                silences = 0;
                let moves = &status.moves;
                bar.set_length((moves.partitions_moved + moves.partitions_left) as u64);
                bar.set_position(moves.partitions_moved as u64);
                if is_done(&status) {
                    bar.finish_and_clear();
                    return Ok(());
                }
                let text = waiting_text(&status);
                if bar.is_hidden() && text != printed && printed_at.elapsed() >= LINE_INTERVAL {
                    print_to_stderr(&format!("{text}\n"));
                    (printed, printed_at) = (text.clone(), Instant::now());
                }
                bar.set_message(text);
                let is_paused = status.are_moves_paused() && moves.partitions_left > 0;
                if is_paused && !was_paused {
                    bar.suspend(|| {
                        print_error(
                            "partition moves are paused; `annulus moves resume` continues them",
                        )
                    });
                }
                was_paused = is_paused;
                let others = status.reply.nodes.into_iter().filter_map(|node| node.address);
                for address in others {
                    if !server.addr.contains(&address) {
                        server.addr.push(address);
                    }
                }
            }
            Err(failure) if silences == SILENCES_MAX => return Err(failure),
            Err(_) => silences += 1,
        }
        checks = checks.saturating_add(1);
        pause(if checks <= SHORT_CHECKS && silences == 0 {
            SHORT_INTERVAL
        } else {
            CHECK_INTERVAL
        });
    }
}

/// A progress bar, hidden unless stderr is a terminal.
pub(super) fn bar(template: &str) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new(0);
    bar.set_draw_target(ProgressDrawTarget::stderr_with_hz(5));
    match ProgressStyle::with_template(template) {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}

#[expect(clippy::disallowed_methods, reason = "a tool that waits for a cluster, not a shard")]
pub(super) fn pause(time: Duration) {
    std::thread::sleep(time);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_node_is_awaited_only_briefly_and_while_it_is_not_suspected() {
        let row = |state, gossip| {
            let row = serde_json::json!({
                "id": 2, "dc": "", "rack": "", "weight": 1, "partitions": 1, "state": state, "gossip": gossip,
            });
            serde_json::from_value(row).unwrap()
        };
        assert!(!awaits_first_link(&row("down", "down"), Duration::ZERO));
        assert!(!awaits_first_link(&row("up", "alive"), Duration::ZERO));
        assert!(awaits_first_link(&row("down", "alive"), Duration::ZERO));
        assert!(!awaits_first_link(&row("down", "alive"), BRIEF_CONNECT_TIME));
        let was_linked = NodeRow { shards: Some(1), ..row("down", "alive") };
        assert!(!awaits_first_link(&was_linked, Duration::ZERO));
    }

    #[test]
    fn node_that_is_behind_is_awaited_only_if_the_others_are_up() {
        let is_awaited = |other| {
            let nodes = [(1, "up", &["behind"][..]), (2, other, &[])].map(|(id, state, faults)| {
                serde_json::json!({
                    "id": id, "dc": "", "rack": "", "weight": 1, "partitions": 1, "state": state, "faults": faults,
                })
            });
            let status = serde_json::json!({ "cluster": "c", "nodes": nodes });
            !has_caught_up(&serde_json::from_value(status).unwrap(), Duration::MAX)
        };
        assert_eq!(["up", "down"].map(is_awaited), [true, false]);
    }

    #[test]
    fn progress_shows_only_known_values() {
        let mut moves = MovesRow::default();
        assert_eq!(moves_text(&moves), None);
        moves.partitions_left = 40;
        assert_eq!(moves_text(&moves).unwrap(), "40 partitions left to move");
        (moves.partitions_per_second, moves.seconds_left) = (Some(2.04), Some(20));
        let line = "40 partitions left to move, 2.0 partitions/s, about 20s left";
        assert_eq!(moves_text(&moves).unwrap(), line);
    }
}
