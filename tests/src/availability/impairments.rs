//! The columns of the table: what is wrong with the cluster, how soon that is detected, and what the cluster reports.
//!
//! Invariant: the guarantees page states the same detection times.

use std::path::Path;

use annulus_engine::sim::{Fault, Op, Rule};
use annulus_net::wire::request::Outgoing;
use annulus_node::durable::allocate_spares;
use annulus_node::health::HealthState::{self, Degraded, Healthy, Unavailable};
use annulus_node::metadata::member_commands::{DRAIN, Drain};
use annulus_node::metadata::{acceptor, namespaces};

use super::operations::{Before, Client, INCREMENT_SCRIPT, keys, puts};
use super::session::{Outcome, Session, expect};
use super::{MS, Run, SECOND};
use crate::cluster::{DriveEvent, FULL_DISK_BYTES};
use crate::resp::Reply;

/// A column of the table.
#[derive(Clone, Copy, Debug)]
pub(super) struct Column {
    pub(super) name: &'static str,
    pub(super) impair: fn(&mut Run) -> Outcome,
    /// The time between the impairment and the operations that use no driver.
    pub(super) detection_ms: u64,
    /// The states that the other nodes may report from then on.
    pub(super) health: &'static [HealthState],
    pub(super) victim: Victim,
    /// A client that runs beside the rows, and must succeed too.
    pub(super) load: Option<Client>,
    /// The impairment follows at once when all nodes are ready for the first time.
    pub(super) is_cluster_new: bool,
    pub(super) nodes_min: u32,
    /// Each node has at least two shards, on separate drives.
    pub(super) has_drives: bool,
}

/// What `/ready` reports on the impaired node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victim {
    /// Clients use the node like any other.
    Ready,
    Unready,
    /// It may be ready or not. Clients use the other nodes.
    Unused,
}

const fn column(
    name: &'static str,
    impair: fn(&mut Run) -> Outcome,
    detection_ms: u64,
    health: &'static [HealthState],
    victim: Victim,
) -> Column {
    let (load, is_cluster_new, nodes_min) = (None, false, 3);
    Column {
        name,
        impair,
        detection_ms,
        health,
        victim,
        load,
        is_cluster_new,
        nodes_min,
        has_drives: false,
    }
}

const WELL: Column = column("", |_| Ok(()), 0, &[Healthy], Victim::Ready);
const KILLED: Column = column("killed", kill, 100, &[Degraded], Victim::Unready);
const RECOVERING: &[HealthState] = &[Healthy, Degraded];

pub(super) const COLUMNS: &[Column] = &[
    Column { name: "burst", load: Some(|it, before| Box::pin(burst(it, before))), ..WELL },
    KILLED,
    column("stopped", stop, 100, &[Degraded], Victim::Unready),
    column("drained", drain, 100, &[Degraded], Victim::Unready),
    column("paused", pause, 5_000, &[Degraded], Victim::Unready),
    column("cut off", |run| cut(run, &[In, Out]), 5_000, &[Degraded], Victim::Unready),
    column("cannot receive", |run| cut(run, &[In]), 5_000, &[Degraded], Victim::Unready),
    column("cannot send", |run| cut(run, &[Out]), 5_000, &[Degraded], Victim::Unready),
    column("disk full", fill_disk, 2_000, &[Degraded], Victim::Ready),
    column("no free byte", exhaust_disk, 2_000, &[Degraded], Victim::Unused),
    column("disk slow", |run| slow_disk(run, 50), 0, &[Healthy], Victim::Ready),
    // This one is reported as a fault. The node itself applies changes of namespaces and users late.
    column("disk very slow", |run| slow_disk(run, 250), 8_000, &[Healthy], Victim::Unused),
    column("disk stalled", stall_disk, 8_000, &[Degraded], Victim::Unready),
    column("disk failing", fail_disk, 4_000, &[Degraded], Victim::Unready),
    column("restarted", restart, 0, RECOVERING, Victim::Unused),
    column("emptied", empty, 0, RECOVERING, Victim::Unused),
    column("joining", join, 0, RECOVERING, Victim::Ready),
    Column { name: "new cluster", is_cluster_new: true, health: RECOVERING, ..WELL },
    // Gossip may still show a node as incomplete that has just become ready.
    Column { name: "killed in a new cluster", is_cluster_new: true, detection_ms: 1_000, ..KILLED },
    Column { name: "hogged", load: Some(|it, before| Box::pin(hog(it, before))), ..WELL },
    Column {
        nodes_min: 5,
        ..column("two disks full", fill_two_disks, 2_000, &[Unavailable], Victim::Ready)
    },
    Column { name: "two crashes while one is down", impair: crash_two_more, ..KILLED },
    Column {
        has_drives: true,
        ..column(
            "one drive failing",
            |run| impair_drive(run, DriveEvent::Fail),
            4_000,
            &[Degraded],
            Victim::Ready,
        )
    },
    Column {
        has_drives: true,
        ..column(
            "one drive full",
            |run| impair_drive(run, DriveEvent::Fill),
            2_000,
            &[Degraded],
            Victim::Ready,
        )
    },
    Column {
        has_drives: true,
        ..column(
            "one drive frozen",
            |run| impair_drive(run, DriveEvent::Freeze(3_600 * SECOND)),
            8_000,
            &[Degraded],
            Victim::Ready,
        )
    },
];

/// A direction of the impaired node's messages.
#[derive(Clone, Copy)]
enum Direction {
    In,
    Out,
}
use Direction::{In, Out};

fn kill(run: &mut Run) -> Outcome {
    run.cluster.kill(run.victim);
    Ok(())
}

fn stop(run: &mut Run) -> Outcome {
    let victim = run.victim;
    run.cluster.stop(victim);
    run.wait("the node does not stop", 10 * SECOND, |it| it.is_down(victim))
}

fn drain(run: &mut Run) -> Outcome {
    let drain = serde_json::json!(Drain { node: run.victim + 1, for_ms: 3_600_000 }).to_string();
    let mut session = run.session("default");
    run.finish(async move { session.admin(DRAIN, &drain).await })?;
    stop(run)
}

fn pause(run: &mut Run) -> Outcome {
    run.cluster.pause(run.victim);
    Ok(())
}

fn cut(run: &mut Run, directions: &[Direction]) -> Outcome {
    for other in (0..run.cluster.node_count()).filter(|node| *node != run.victim) {
        for direction in directions {
            match direction {
                In => run.cluster.network().cut(other, run.victim),
                Out => run.cluster.network().cut(run.victim, other),
            }
        }
    }
    Ok(())
}

fn set_capacity(run: &Run, node: u32, bytes: u64) -> Outcome {
    let shards = 0..run.cluster.shard_count(node);
    shards.for_each(|shard| run.cluster.disk(node, shard).set_capacity(bytes));
    Ok(())
}

fn fill_disk(run: &mut Run) -> Outcome {
    set_capacity(run, run.victim, FULL_DISK_BYTES)
}

/// The server reserves space for the metadata when it starts.
fn exhaust_disk(run: &mut Run) -> Outcome {
    let disk = run.cluster.disk(run.victim, 0).clone();
    for name in [namespaces::FILE_NAME, acceptor::FILE_NAME] {
        run.cluster.run(allocate_spares(&disk, Path::new("data"), name)).expect("there is space");
    }
    set_capacity(run, run.victim, 0)
}

fn fill_two_disks(run: &mut Run) -> Outcome {
    set_capacity(run, run.other(1), FULL_DISK_BYTES)?;
    fill_disk(run)
}

fn impair_disk(run: &mut Run, fault: Fault) -> Outcome {
    for shard in 0..run.cluster.shard_count(run.victim) {
        for operation in [Op::Write, Op::Sync, Op::SyncDir] {
            let rule = Rule::nth(operation, 1, fault).forever();
            run.cluster.inject_disk_fault(run.victim, shard, rule);
        }
    }
    Ok(())
}

/// The first drive also has the votes of its node.
fn impair_drive(run: &mut Run, event: DriveEvent) -> Outcome {
    run.cluster.strike_drive(run.victim, run.victim % 2, event);
    Ok(())
}

fn slow_disk(run: &mut Run, millis: u64) -> Outcome {
    impair_disk(run, Fault::Delay(millis * MS))
}

fn stall_disk(run: &mut Run) -> Outcome {
    impair_disk(run, Fault::Delay(3_600 * SECOND))
}

fn fail_disk(run: &mut Run) -> Outcome {
    impair_disk(run, Fault::Eio)
}

/// Starts a node when the others have noticed its end.
fn start(run: &mut Run, node: u32) -> Outcome {
    run.cluster.drive(KILLED.detection_ms * MS);
    run.cluster.start(node);
    run.wait("the node does not start", 10 * SECOND, |it| it.is_up(node))
}

fn restart(run: &mut Run) -> Outcome {
    run.cluster.crash(run.victim);
    start(run, run.victim)
}

fn empty(run: &mut Run) -> Outcome {
    run.cluster.lose_disks(run.victim);
    start(run, run.victim)
}

fn join(run: &mut Run) -> Outcome {
    run.cluster.join_next();
    run.wait("no partition moves", 30 * SECOND, |it| it.map().is_some_and(|it| !it.is_settled()))
}

/// Each restart waits as long as `/ready` does while a node is down.
fn crash_two_more(run: &mut Run) -> Outcome {
    kill(run)?;
    for node in [run.other(1), run.other(2)] {
        run.cluster.crash(node);
        start(run, node)?;
        run.cluster.drive(10 * SECOND);
    }
    Ok(())
}

/// Thousands of puts at once, half of them in batches.
async fn burst(mut session: Session, _: Before) -> Outcome {
    let keys = keys("burst", 4_096);
    let operations = puts(&session, &keys);
    let mut sessions = [(); 2].map(|()| session.as_user(session.user));
    let batches = sessions.iter_mut().zip(operations.chunks(1_024));
    let batches = futures_util::future::try_join_all(batches.map(|(it, puts)| it.batch(puts)));
    let singles: Vec<_> = operations[2_048..].iter().copied().map(Outgoing::Operation).collect();
    let node = session.next_node();
    futures_util::future::try_join(batches, session.pipeline(node, &singles)).await.map(drop)
}

/// One client keeps a node and a key busy with a long pipeline of scripts.
async fn hog(mut session: Session, _: Before) -> Outcome {
    const SCRIPTS: usize = 1_000;
    let pipeline = vec![format!("EVAL {INCREMENT_SCRIPT} 1 hogged"); SCRIPTS].join("|");
    let last = session.redis().await?.call(&pipeline).await?;
    expect("the last script", last, Reply::Integer(SCRIPTS as i64))
}
