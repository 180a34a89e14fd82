//! `annulus serve`: threads, sockets and signals around the shard servers. One executor per shard.
//!
//! ```text
//! main thread   binds the addresses, starts shard 0, which opens the data directory and identifies
//!               the node; starts the others; prints `ready`; waits for a signal; drains; joins
//! shard threads open their shard, then run the shard server until they are stopped (`thread.rs`)
//! admin thread  answers HTTP from snapshots that it requests from the shards
//! disk threads  write a test block to each drive, so that a stalled disk is noticed while the node is idle
//! scale thread  of a cluster's member: recommends more nodes or fewer
//! ```
//!
//! Invariant: `ready` is printed only after every shard has opened and listens; after a drain has begun, only
//! writes that are durable when the process ends are acknowledged.

#![cfg(feature = "uring")]

mod backup;
mod boots;
mod compat;
mod cpu_time;
mod error;
mod event;
mod layout;
mod links;
mod loopback;
mod map;
mod node;
mod pause;
mod pinning;
mod preflight;
mod restart;
mod service_error;
mod service_manager;
mod services;
mod settings;
mod snapshots;
mod spares;
mod stalls;
mod start;
mod thread;
mod tls;
mod watch;

/// For the `annulus` program only.
#[doc(hidden)]
pub mod internal {
    pub use crate::preflight::preflight;
    pub use crate::service_manager::report_status;
}

use std::fmt;
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use annulus_engine::driver::{ThreadOptions, start_shard};
use annulus_net::driver::{ListenerKind, Mesh, listen, listen_for_peers};
use annulus_tuning::host::Host;
use annulus_tuning::numa::Numa;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::iterator::Signals;

use crate::backup::{archive, leases, schedule};
use crate::error::NodeError;
use crate::event::MainEvent;
use crate::node::addresses;
use crate::node::health::Phase;
use crate::node::{Node, State, slot_maps};
use crate::pause::pause;
use crate::pinning::keeper::{AffinityKeeper, ShardRegistry};
use crate::pinning::{Pinning, ShardCores};
#[doc(hidden)]
pub use crate::preflight::Preflight;
pub use crate::settings::Source;
use crate::start::{bootstrap, drives, first_start, recycle, retire, roll_call};
use crate::thread::ShardStart;
use crate::watch::{StopWatch, Watch, describe, service_status};
use crate::watch::{allocator, disk_probe, scale};
use annulus_admin::Admin;
use annulus_config::Config;
use annulus_config::logging;

/// Most messages that may wait from one shard to another. The memory budget counts the inboxes that result.
const MESH_CAPACITY: usize = 4096;
/// A stop ends within 10 s: first the drain, which has its own limit, then closing the shards, which gets all
/// the remaining time if the disk is slow.
const STOP_TIMEOUT: Duration = Duration::from_millis(9_500);
/// A stop waits this long for shards that are opening, if they have a journal of the archive.
const OPENING_TIMEOUT: Duration = Duration::from_secs(5);
/// Within this time after a stop begins the last writes are archived, or left to the next start.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(8);
/// Within this time after a stop begins the last log lines are written, however slow the log's reader is.
const LOG_TIMEOUT: Duration = Duration::from_secs(9);
/// The same if that time has passed, or if no stop had begun.
const LOG_TIMEOUT_MIN: Duration = Duration::from_millis(300);
/// Attempts to bind a port that a killed server may still hold, and the pause between them.
const PORT_TRIES: u32 = 40;
const PORT_PAUSE: Duration = Duration::from_millis(50);
/// Interval of the check for threads that should have sent a message.
const THREAD_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Why the server did not start, or stopped by itself.
#[derive(Debug)]
pub struct ServeError {
    what: String,
}

impl ServeError {
    fn new(what: impl fmt::Display) -> ServeError {
        ServeError { what: what.to_string() }
    }
}

impl fmt::Display for ServeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)
    }
}

impl std::error::Error for ServeError {}

/// Serves until SIGTERM or SIGINT, then drains and returns. An error is also written to the log.
///
/// # Errors
/// What prevented the start, or made a shard stop. All acknowledged writes are safe.
pub fn serve(config: Config) -> Result<(), ServeError> {
    serve_from(config, Source::default())
}

/// The same, for a node whose options may change while it runs: they are read again from their source.
///
/// # Errors
/// As [`serve`].
pub fn serve_from(config: Config, source: Source) -> Result<(), ServeError> {
    serve_and_log(config, source, &mut None)
}

/// The same, for a process that exits when this returns. After `members.stop`, the peer port accepts connections until
/// the exit, so that `annulus drain` can wait for it from another host.
#[doc(hidden)]
pub fn serve_until_exit(mut config: Config, source: Source) -> Result<(), ServeError> {
    restart::enable(&mut config);
    let mut exit_listener = None;
    let served = serve_and_log(config, source, &mut exit_listener);
    std::mem::forget(exit_listener);
    served
}

fn serve_and_log(
    config: Config,
    source: Source,
    exit_listener: &mut Option<TcpListener>,
) -> Result<(), ServeError> {
    let served = serve_until_stopped(config, source, exit_listener);
    let served = restart::execute()
        .map_err(|error| ServeError::new(format!("cannot restart: {error}")))
        .and(served);
    if let Err(error) = &served {
        service_manager::report_status(&format!("failed: {error}"));
        logging::log_fatal(&error.to_string());
        logging::finish(LOG_TIMEOUT_MIN);
    }
    served
}

fn serve_until_stopped(
    config: Config,
    source: Source,
    exit_listener: &mut Option<TcpListener>,
) -> Result<(), ServeError> {
    allocator::configure();
    if let Some(warning) = config.memory_warning() {
        tracing::warn!("{warning}");
    }
    let given = config;
    let (config, data_dirs) = drives::configure(&given).map_err(ServeError::new)?;
    let (sender, receiver) = mpsc::channel();
    check_port(config.listen, "listen")?;
    let first_listener = listen(config.listen).map_err(ServeError::new)?;
    let client = first_listener.local_addr().map_err(ServeError::new)?;
    check_port(config.peer_listen, "peer-listen")?;
    let first_peer_listener = listen_for_peers(config.peer_listen).map_err(ServeError::new)?;
    let peer = first_peer_listener.local_addr().map_err(ServeError::new)?;
    let (mut redis, mut redis_listeners) = (Vec::new(), Vec::new());
    for (option, address, listener_kind) in [
        ("redis-listen", config.redis_listen, ListenerKind::Redis),
        ("redis-cluster-listen", config.redis_cluster_listen, ListenerKind::RedisCluster),
    ] {
        let Some(address) = address else { continue };
        check_port(address, option)?;
        let listener = listen(address).map_err(ServeError::new)?;
        redis.push((listener.local_addr().map_err(ServeError::new)?, listener_kind));
        redis_listeners.push((listener, listener_kind));
    }
    // It opens last, but a mistake must not be found only after the node has created or joined a cluster.
    if let Some(address) = config.admin_listen {
        check_port(address, "admin-listen")?;
    }
    watch_signals(sender.clone())?;

    let node = Node::new(Arc::clone(&config), source, client, peer).map_err(ServeError::new)?;
    let node = Arc::new(node.with_data_dirs(data_dirs));
    let backup_memory = schedule::prepare(&node);
    let host = Host::probe();
    let pinning =
        Arc::new(Pinning::new(&given, node.settings.is_cores_set(), &host, &Numa::probe()));
    slot_maps::load(&node.data_dirs, &node.redis_map_readers);
    let (quotas, redis_totals) = (Arc::default(), Arc::default());
    let redis_scripts = Arc::new(annulus_node::RedisScripts::with_clock(cpu_time::of_thread));
    let first = ShardStart {
        index: 0,
        node: Arc::clone(&node),
        pinning: Arc::clone(&pinning),
        listener: Some(first_listener),
        peer_listener: Some(first_peer_listener),
        redis_listeners,
        quotas: Arc::clone(&quotas),
        redis_totals: Arc::clone(&redis_totals),
        redis_scripts: Arc::clone(&redis_scripts),
    };
    if pinning.confines_shards() {
        allocator::keep_arenas_for(host.cores_allowed.len());
    }
    let first_cores = pinning.of(0, config.shard_count(None));
    let affinity = AffinityKeeper::new(Arc::clone(&pinning));
    let registry = affinity.registry();
    node.service_manager.starting("opening the data directory");
    let mut threads = vec![(0, start_thread(first, first_cores, &registry, &sender)?)];
    let (mut watch, mut is_reload_due) = (Watch::new(affinity), false);
    let identity = loop {
        match next(&receiver, &mut threads, &node, &mut watch) {
            MainEvent::Identity(identity) => break *identity,
            MainEvent::Ended(_, Err(error)) => return Err(ServeError::new(error)),
            MainEvent::Outdated(what) => return Err(ServeError::new(what)),
            MainEvent::Stop(why) => return finish(&node, threads, &receiver, why),
            MainEvent::Ended(_, Ok(())) | MainEvent::Ready { .. } | MainEvent::Prepared => {}
            MainEvent::Reload => is_reload_due = true,
        }
    };
    node.service_manager.starting("opening the shards and replaying the commit log");
    let shards = identity.shard_count;
    // An existing directory, or the cluster, may have another number of shards than the configuration.
    if pinning.of(0, shards) != first_cores
        && let Some((_, thread)) = threads.first()
        && let Err(error) = pinning.repin(thread, pinning.of(0, shards))
    {
        tracing::warn!(%error, "cannot change the CPU affinity of shard 0");
    }
    let has_peers = identity.has_peers();
    // The node could not archive the writes of one shard if it stopped before the others had opened.
    if archive::has_series(&node) {
        node.set_provisional(true);
    }
    node.set_identity(identity, Mesh::new(shards as usize, MESH_CAPACITY));
    if has_peers {
        addresses::start(&node).map_err(ServeError::new)?;
    }
    for index in 1..shards {
        let listener = listen(client).map_err(ServeError::new)?;
        let start = ShardStart {
            index,
            node: Arc::clone(&node),
            pinning: Arc::clone(&pinning),
            listener: Some(listener),
            peer_listener: match has_peers {
                true => Some(listen_for_peers(peer).map_err(ServeError::new)?),
                false => None,
            },
            quotas: Arc::clone(&quotas),
            redis_totals: Arc::clone(&redis_totals),
            redis_scripts: Arc::clone(&redis_scripts),
            redis_listeners: redis
                .iter()
                .map(|(address, listener_kind)| Ok((listen(*address)?, *listener_kind)))
                .collect::<Result<_, annulus_engine::Error>>()
                .map_err(ServeError::new)?,
        };
        threads.push((index, start_thread(start, pinning.of(index, shards), &registry, &sender)?));
    }
    // Besides the shards: the admission to the cluster, and the end of its bootstrap.
    node.end_bootstrap();
    let awaits_bootstrap = node.is_bootstrapping() || node.is_new_list_member();
    let others = u32::from(has_peers) + u32::from(awaits_bootstrap);
    let (mut waiting, mut opening) = (shards + others, shards);
    let mut replayed = (0, 0);
    while waiting > 0 {
        match next(&receiver, &mut threads, &node, &mut watch) {
            MainEvent::Prepared => waiting -= 1,
            MainEvent::Ready { records, bytes } => {
                waiting -= 1;
                opening -= 1;
                replayed = (replayed.0 + records, replayed.1 + bytes);
                if opening == 0 {
                    if !node.has_other_members() {
                        drives::record_admission(&node).map_err(ServeError::new)?;
                    }
                    first_start::complete(&node).map_err(ServeError::new)?;
                }
                if opening == 0 && has_peers {
                    roll_call::start(&node, sender.clone()).map_err(ServeError::new)?;
                }
                if opening == 0 && awaits_bootstrap {
                    bootstrap::start(&node, sender.clone()).map_err(ServeError::new)?;
                }
            }
            MainEvent::Ended(shard, ended) => {
                let what = ended.err().unwrap_or(NodeError::ExitedEarly);
                let what = format!("shard {shard}: {what}");
                let _ = finish(&node, threads, &receiver, &what);
                return Err(ServeError::new(what));
            }
            MainEvent::Stop(why) => return finish(&node, threads, &receiver, why),
            MainEvent::Outdated(what) => {
                let _ = finish(&node, threads, &receiver, &what);
                return Err(ServeError::new(what));
            }
            MainEvent::Reload => is_reload_due = true,
            MainEvent::Identity(_) => {}
        }
    }
    let admin = match config.admin_listen {
        None => None,
        Some(address) => {
            let names = config.admin_hosts.iter().chain(&config.advertise).cloned().collect();
            let source = Arc::clone(&node) as Arc<dyn annulus_admin::Source>;
            let admin = Admin::start(address, names, source)
                .map_err(|error| listen_error(address, "admin-listen", &error));
            match admin {
                Ok(admin) => Some(admin),
                Err(error) => {
                    let _ = finish(&node, threads, &receiver, &error.to_string());
                    return Err(error);
                }
            }
        }
    };
    let (records, bytes) = replayed;
    tracing::info!(records, bytes, "replayed the commit log");
    node.settings.restore_overrides();
    node.monitor().note_serving();
    node.set_state(State::Serving);
    if let Err(error) = allocator::watch(&node) {
        tracing::warn!(%error, "cannot start the thread that returns free memory to the system");
    }
    if let Err(error) = disk_probe::start(&node) {
        tracing::warn!(%error, "cannot start the thread that detects a stalled disk");
    }
    if let Err(error) = watch::failed_drives::start(&node) {
        tracing::warn!(%error, "cannot start the threads that replace failed drives");
    }
    let backup_thread = backup_memory.and_then(|memory| schedule::start(&node, memory));
    if let Err(error) = leases::start(&node) {
        tracing::warn!(%error, "the files of abandoned backups will not be released");
    }
    if has_peers && let Err(error) = scale::start(&node) {
        tracing::warn!(%error, "cannot start the thread that recommends scaling");
    }
    let admin_address =
        admin.as_ref().map_or_else(|| "off".to_owned(), |admin| admin.address().to_string());
    let data = given.data_dir.display();
    let named = |(address, listener_kind): &(SocketAddr, ListenerKind)| match listener_kind {
        ListenerKind::RedisCluster => format!(" redis_cluster={address}"),
        _ => format!(" redis={address}"),
    };
    let redis: String = redis.iter().map(named).collect();
    logging::print(&format!(
        "annulus ready client={client} peer={peer} admin={admin_address}{redis} shards={shards} data={data}"
    ));
    tracing::info!(%client, %admin_address, shards, "serving");
    node.service_manager.describe(|| service_status(&node));
    node.service_manager.ready();
    if is_reload_due {
        let _ = sender.send(MainEvent::Reload);
    }

    let ended = loop {
        match next(&receiver, &mut threads, &node, &mut watch) {
            MainEvent::Stop(why) => break Ok(why),
            MainEvent::Outdated(what) => break Err(what),
            MainEvent::Ended(shard, ended) => {
                let what = ended.err().unwrap_or(NodeError::Exited);
                if let Some(health) = node.health().get(shard as usize) {
                    // Also for a thread that panicked, so that nothing waits for it.
                    health.set_phase(Phase::Ended);
                }
                break Err(format!("shard {shard}: {what}"));
            }
            MainEvent::Reload => {
                node.service_manager.reloading();
                node.settings.reload();
                node.changed();
                node.service_manager.ready();
            }
            MainEvent::Identity(_) | MainEvent::Ready { .. } | MainEvent::Prepared => {}
        }
    };
    let is_dismissed = node.is_to_stop() || node.is_removed();
    if is_dismissed {
        node.service_manager.dismissed();
    }
    let why = ended.as_ref().map_or_else(String::as_str, |why| *why);
    let finished = finish(&node, threads, &receiver, why);
    *exit_listener = node.exit_listener().and_then(|listener| listener.try_clone().ok());
    crate::node::replacement::save(&node);
    node.admission.save_new_boots(&node.writable_dirs());
    node.drives().iter().for_each(|drive| slot_maps::save(drive, &node.redis_map_readers));
    drives::end_boot(&node);
    retire::erase_secret_if_removed(&node);
    if node.is_to_stop() || node.is_removed() {
        restart::cancel();
    }
    if node.is_decommissioned() && node.settings.cluster_secret_file().is_some() {
        node.writable_dirs().into_iter().for_each(recycle::mark_decommissioned);
    }
    drop(admin);
    backup_thread.iter().for_each(schedule::finish);
    match ended {
        // The errors are in the log. After a failure, a supervisor would restart the node during its repair.
        _ if is_dismissed => Ok(()),
        Err(what) => Err(ServeError::new(what)),
        Ok(_) => finished,
    }
}

/// Refuses an address that another process listens on. The shards' listeners share their port, so the kernel
/// would accept a second server, and distribute the connections to one address over two stores.
fn check_port(address: SocketAddr, option: &str) -> Result<(), ServeError> {
    // The kernel releases a killed server's sockets shortly after the process is gone, because its rings end
    // first: an immediate restart must not fail for that.
    for _ in 1..PORT_TRIES {
        match TcpListener::bind(address) {
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => pause(PORT_PAUSE),
            _ => break,
        }
    }
    TcpListener::bind(address).map(drop).map_err(|error| listen_error(address, option, &error))
}

fn listen_error(address: SocketAddr, option: &str, error: &std::io::Error) -> ServeError {
    ServeError::new(match error.kind() {
        std::io::ErrorKind::AddrInUse => format!(
            "{address} is in use, possibly by another node; stop that process, or choose another address with \
             --{option}"
        ),
        _ => format!("cannot listen on {address} ({option}): {error}"),
    })
}

/// The error is that of the engine, if it could not create the ring.
type Thread = std::thread::JoinHandle<Result<(), String>>;

/// Returns the next message. A thread that ended without one (no ring could be created) is reported as well.
fn next(
    receiver: &mpsc::Receiver<MainEvent>,
    threads: &mut Vec<(u32, Thread)>,
    node: &Node,
    watch: &mut Watch,
) -> MainEvent {
    loop {
        watch.tick(node);
        if let Ok(receiver) = receiver.recv_timeout(THREAD_CHECK_INTERVAL) {
            return receiver;
        }
        if node.is_removed() {
            tracing::info!(
                "a removed node cannot rejoin; to add this host as a new node, start it with an empty data \
                 directory and `join`. With cluster-secret-file, a restart is enough"
            );
            return MainEvent::Stop("this node was removed from its cluster");
        }
        if node.is_to_stop() {
            return MainEvent::Stop("requested by an operator");
        }
        if let Some(why) = restart::reason() {
            return MainEvent::Stop(why);
        }
        if let Some(what) = node.outdated() {
            return MainEvent::Outdated(what.to_owned());
        }
        if let Some(index) = threads.iter().position(|(_, thread)| thread.is_finished()) {
            // It may have sent a message between the two checks.
            if let Ok(receiver) = receiver.try_recv() {
                return receiver;
            }
            let (shard, thread) = threads.swap_remove(index);
            return MainEvent::Ended(shard, joined(thread));
        }
    }
}

fn joined(thread: Thread) -> Result<(), NodeError> {
    thread.join().map_err(|_| NodeError::Panicked)?.map_err(NodeError::Engine)
}

fn start_thread(
    start: ShardStart,
    cores: ShardCores<'_>,
    registry: &ShardRegistry,
    sender: &mpsc::Sender<MainEvent>,
) -> Result<Thread, ServeError> {
    let index = start.index;
    let options = ThreadOptions {
        core: cores.pinned,
        name: format!("annulus-{index}"),
        seed: u64::from(index),
        clock: Some(Arc::clone(start.node.clock())),
        ..ThreadOptions::default()
    };
    let end_sender = sender.clone();
    let (sender, registry) = (sender.clone(), registry.clone());
    let main = move |ring, runtime| async move {
        registry.add_this_thread(index);
        let ended = thread::run(start, ring, runtime, &sender).await;
        // The main thread runs until every shard has ended.
        let _ = end_sender.send(MainEvent::Ended(index, ended));
    };
    cores
        .start_within(|| start_shard(options, main).map_err(ServeError::new))
        .map_err(|error| ServeError::new(format!("cannot start a thread: {error}")))?
}

/// Drains all shards and waits for them. The remaining log lines are written as far as the log's reader allows.
#[expect(clippy::disallowed_methods, reason = "the main thread's own time")]
fn finish(
    node: &Node,
    threads: Vec<(u32, Thread)>,
    receiver: &mpsc::Receiver<MainEvent>,
    why: &str,
) -> Result<(), ServeError> {
    let begun = Instant::now();
    node.check_directories();
    tracing::info!(why, "stopping");
    match restart::reason() {
        Some(_) => node.service_manager.reloading(),
        None => node.service_manager.stopping(why),
    }
    let ended = drain(node, threads, receiver);
    archive::store_last_writes(node, ARCHIVE_TIMEOUT.saturating_sub(begun.elapsed()));
    addresses::save_at_stop(node);
    let seconds = begun.elapsed().as_secs_f32();
    match &ended {
        Ok(()) => tracing::info!(why, seconds, "stopped"),
        Err(problems) => tracing::error!(why, seconds, %problems, "stopped"),
    }
    logging::finish(LOG_TIMEOUT.saturating_sub(begun.elapsed()).max(LOG_TIMEOUT_MIN));
    ended
}

/// A shard that is still opening has acknowledged nothing since this start, so it may end as in a crash. That would
/// leave a gap in an archive, because opening appends to the commit log.
#[expect(clippy::disallowed_methods, reason = "the main thread's own time")]
fn drain(
    node: &Node,
    mut threads: Vec<(u32, Thread)>,
    receiver: &mpsc::Receiver<MainEvent>,
) -> Result<(), ServeError> {
    node.set_state(State::Draining);
    let is_opening = |shard: u32| {
        let health = node.health().get(shard as usize);
        health.is_none_or(|health| health.phase() == Phase::Opening)
    };
    let awaits_opening = node.identity().is_some()
        && threads.iter().any(|(shard, _)| is_opening(*shard))
        && archive::has_series(node);
    let (mut problems, begun) = (Vec::new(), Instant::now());
    let mut watch = StopWatch::new(STOP_TIMEOUT);
    loop {
        if !awaits_opening || begun.elapsed() >= OPENING_TIMEOUT {
            threads.retain(|(shard, thread)| thread.is_finished() || !is_opening(*shard));
        }
        if threads.is_empty() || !watch.tick(node) {
            break;
        }
        if let Ok(MainEvent::Ended(shard, Err(what))) =
            receiver.recv_timeout(THREAD_CHECK_INTERVAL / 20)
        {
            problems.push(format!("shard {shard}: {what}"));
        }
        for index in (0..threads.len()).rev() {
            if threads[index].1.is_finished() {
                let (shard, thread) = threads.swap_remove(index);
                if let Err(what) = joined(thread) {
                    problems.push(format!("shard {shard}: {what}"));
                }
                if let Some(health) = node.health().get(shard as usize) {
                    // Also for a thread that could not report it, so that nothing waits for it.
                    health.set_phase(Phase::Ended);
                    node.wake_all();
                }
            }
        }
    }
    if !threads.is_empty() {
        problems.push(format!(
            "a shard did not stop in time; all acknowledged writes are in its commit log: {}",
            describe(node.health(), threads.iter().map(|(shard, _)| *shard))
        ));
    }
    if problems.is_empty() { Ok(()) } else { Err(ServeError::new(problems.join("; "))) }
}

fn watch_signals(sender: mpsc::Sender<MainEvent>) -> Result<(), ServeError> {
    let all = [SIGTERM, SIGINT, SIGHUP, SIGUSR1, SIGUSR2];
    let mut signals = Signals::new(all).map_err(ServeError::new)?;
    let watch = move || {
        for signal in signals.forever() {
            let why = match signal {
                SIGTERM => "SIGTERM",
                SIGINT => "SIGINT",
                SIGHUP => {
                    if sender.send(MainEvent::Reload).is_err() {
                        return;
                    }
                    continue;
                }
                _ => {
                    tracing::info!(
                        signal,
                        "ignoring the signal; use SIGHUP to reload the configuration"
                    );
                    continue;
                }
            };
            restart::cancel();
            if sender.send(MainEvent::Stop(why)).is_err() {
                return;
            }
        }
    };
    let thread = std::thread::Builder::new().name("annulus-signals".into()).spawn(watch);
    thread.map(drop).map_err(ServeError::new)
}

/// Ignores signals that would end the process. A closed pipe or a file over its size limit is an error of
/// that write only. Also ignored are a terminal that closes (SIGHUP), one that lets only its foreground write
/// (SIGTTOU, which would stop the whole process: `stty tostop`), and the signals by which other servers
/// reopen their logs. To be called before the first line of the log.
#[doc(hidden)]
pub fn ignore_signals() {
    let all = [libc::SIGPIPE, libc::SIGXFSZ, libc::SIGTTOU, SIGHUP, SIGUSR1, SIGUSR2];
    for signal in all {
        // SAFETY: ignoring a signal installs no handler and touches no memory of ours.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_used_by_another_process_is_refused() {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let theirs = listen(any).unwrap();
        let address = theirs.local_addr().unwrap();
        assert!(listen(address).is_ok(), "shards share their port");
        assert!(check_port(address, "listen").unwrap_err().to_string().contains("in use"));
        drop(theirs);
        assert!(check_port(address, "listen").is_ok());
        assert!(check_port(any, "listen").is_ok());
    }

    #[test]
    fn budget_covers_the_inboxes_between_shards() {
        for shards in 2..=annulus_config::SHARDS_MAX {
            let mesh = Mesh::<node::ShardMessage>::new(shards as usize, MESH_CAPACITY);
            let (used, counted) =
                (mesh.bytes_per_shard() as u64, annulus_tuning::budget::inbox_bytes(shards));
            assert!(used <= counted, "{shards} shards: {used} bytes, {counted} in the budget");
        }
    }
}
