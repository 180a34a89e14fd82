//! The load loop: many connections in one thread, as a closed or open loop.
//!
//! Closed loop: each connection keeps `depth` requests outstanding. Open loop: requests are due at fixed
//! times whatever the server does, and latency counts from the due time, so that a stall is charged to every
//! request that it delayed (no coordinated omission).
//!
//! Requests that are overdue at the end of an open loop are still sent: they are its slowest ones.
//!
//! With a deadline a request carries the time that remains, counted from when it was due. One whose deadline
//! passes before it is sent counts as not started. A later reply counts as late, not as goodput.
//!
//! A request *expires* if it has no result by its deadline, or when the run stops waiting for it. It stays in the
//! percentiles with the time that it has waited. A request that fails earlier does not: it would lower them.
//!
//! Invariants: every request that was due is counted exactly once, as done, late, refused, possibly applied,
//! failed or unsent. Every wait for the server is bounded by one of the `Timeouts`.

mod arrival;
mod connection;
pub(crate) mod driver;
mod failover;
mod source;
mod values;

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use annulus_net::client::Tls;
use mio::{Events, Poll};

use crate::accuracy::{Delays, ThreadTime};
use crate::clock::now;
use crate::expiry::Expiries;
use crate::keys::{Distribution, Stripe};
use crate::report::Report;
use crate::sizes::ValueSizes;
use crate::target::{Reply, Target};
use crate::trace::Feed;
use crate::verify::VersionLog;
use connection::{Connection, Socket, State};
use failover::Failover;
use source::Source;

/// Mix of requests. Fractions add up to at most 1; the rest are plain writes.
#[derive(Clone, Copy, Debug)]
pub struct Mix {
    /// Fraction of reads.
    pub reads: f64,
    /// Fraction of scans.
    pub scans: f64,
    /// Fraction of writes of new keys.
    pub inserts: f64,
    /// Fraction of read-then-write pairs.
    pub read_modify_writes: f64,
}

/// When to stop.
#[derive(Clone, Copy, Debug)]
pub enum Until {
    /// After this time.
    Elapsed(Duration),
    /// After this many requests.
    Sent(u64),
}

/// One run.
#[derive(Clone, Debug)]
pub struct Load {
    /// Servers; connections are spread over them.
    pub addresses: Vec<SocketAddr>,
    /// TLS, with the name that each server's certificate must have.
    pub tls: Option<(Tls, Vec<String>)>,
    /// Mix of requests.
    pub mix: Mix,
    /// Distribution of the keys.
    pub distribution: Distribution,
    /// Number of keys of the stripe that exist when the run begins.
    pub keys: u64,
    /// The ids that this thread uses.
    pub stripe: Stripe,
    /// Bytes of a key.
    pub key_size: usize,
    /// Size range of a value in bytes, inclusive.
    pub value_size: (usize, usize),
    /// Number of connections.
    pub connections: usize,
    /// Requests outstanding per connection.
    pub depth: usize,
    /// Open loop: requests per second.
    pub rate: Option<f64>,
    /// How long after a request is due its reply counts as goodput.
    pub deadline: Option<Duration>,
    /// When to stop.
    pub until: Until,
    /// Write each key once, in order, instead of drawing (a preload).
    pub sequential: bool,
    /// Never sleep while waiting for replies.
    pub spin: bool,
    /// Seed of all random choices.
    pub seed: u64,
    /// Shared with other threads, which watch the run and can stop it.
    pub progress: Arc<Progress>,
}

/// The parts of one thread's workload that a [`Load`] does not describe.
#[derive(Debug, Default)]
pub(crate) struct Extras {
    /// TTL of writes.
    pub(crate) ttl: Option<Duration>,
    /// Distribution of the sizes within `Load::value_size`; uniform if there is none.
    pub(crate) sizes: Option<ValueSizes>,
    /// Present if values with a TTL are verified.
    pub(crate) expiries: Option<Expiries>,
    /// Requests that replace the mix and the keys of the load.
    pub(crate) trace: Option<Feed>,
    /// If set, the run replaces connections that break, or that are silent for this long.
    pub(crate) failover: Option<Duration>,
    /// An open loop schedules this many operations at the same time, on one connection.
    pub(crate) batch: Option<u16>,
    /// By how much values compress; without it, they are slices of the same random bytes.
    pub(crate) compression_ratio: Option<f64>,
    pub(crate) timeouts: Timeouts,
}

/// How long a run waits for a slow server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// Longest time without any reply while requests are outstanding. A longer deadline replaces it.
    pub(crate) silence: Duration,
    /// The same after the end of the run.
    pub(crate) silence_after_end: Duration,
    /// For how long after the end of an open loop its overdue requests are still sent.
    pub(crate) catch_up: Duration,
}

impl Default for Timeouts {
    fn default() -> Timeouts {
        let seconds = Duration::from_secs;
        Timeouts { silence: seconds(30), silence_after_end: seconds(10), catch_up: seconds(10) }
    }
}

/// Progress of a run.
#[derive(Debug, Default)]
pub struct Progress {
    /// Number of requests with a reply.
    pub answered: AtomicU64,
    /// Set to stop sending; the measurement up to then counts.
    pub is_stopped: AtomicBool,
}

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest sleep, so that the end of the run and a timeout are noticed.
const SLEEP_MAX: Duration = Duration::from_millis(100);
const INPUT_SIZE: usize = 256 << 10;

/// Runs the load and records into `report`; with a version log, checks every value.
///
/// A broken connection or a server that stops responding ends the run. Outstanding requests are then counted
/// as possibly applied (writes) or failed (reads), and `report.lost` has the reason.
///
/// # Errors
/// `InvalidInput` if the load exceeds the server's limits; else connecting or the handshake failed.
pub fn run<T: Target>(
    load: &Load,
    connect: impl FnMut(usize) -> T,
    report: &mut Report,
    version_log: Option<&mut VersionLog>,
) -> io::Result<()> {
    measure(load, &mut Extras::default(), connect, report, version_log).map(drop)
}

/// Like [`run`], and returns the generator's own delays.
pub(crate) fn measure<T: Target>(
    load: &Load,
    extras: &mut Extras,
    mut connect: impl FnMut(usize) -> T,
    report: &mut Report,
    mut version_log: Option<&mut VersionLog>,
) -> io::Result<Delays> {
    let mut poll = Poll::new()?;
    let mut connections = open(load, &mut connect, &mut poll)?;
    for connection in &connections {
        let sizes = connection.target.check_sizes(load.key_size, load.value_size.1);
        sizes.map_err(|what| io::Error::new(io::ErrorKind::InvalidInput, what))?;
    }
    // A preload must write every key, so it ends with a broken connection.
    let timeout = extras.failover.filter(|_| !load.sequential);
    let mut failover = timeout.map(|timeout| Failover::new(load, timeout, &mut connect));
    Ok(record(load, extras, report, |source, report| {
        drive(source, &mut connections, &mut poll, &mut failover, report, &mut version_log)
            .inspect_err(|error| {
                connections
                    .iter_mut()
                    .for_each(|it| source.abandon(it, error, report, &mut version_log));
            })
    }))
}

/// Measures `drive`, which sends the requests of the source until the run ends or fails.
fn record(
    load: &Load,
    extras: &mut Extras,
    report: &mut Report,
    drive: impl FnOnce(&mut Source<'_>, &mut Report) -> io::Result<()>,
) -> Delays {
    let mut source = Source::new(load, extras);
    report.begin(source.begin);
    let thread_time = ThreadTime::read();
    report.lost = drive(&mut source, report).err().map(|error| error.to_string());
    let end = now();
    report.end(end);
    source.delays.set_thread_time(thread_time, end - source.begin);
    report.overdue_at_end = source.overdue_at_end;
    source.expire_unsent(end, report);
    source.delays
}

/// Connects, and waits until all connections are ready.
fn open<T: Target>(
    load: &Load,
    mut connect: impl FnMut(usize) -> T,
    poll: &mut Poll,
) -> io::Result<Vec<Connection<T>>> {
    let mut connections = Vec::with_capacity(load.connections);
    for index in 0..load.connections {
        let socket = Socket::dial(load, index % load.addresses.len(), None)?;
        let mut connection = Connection::start(socket, connect(index), load.depth)?;
        connection.register(poll, index)?;
        connections.push(connection);
    }
    let mut input = vec![0; INPUT_SIZE];
    let mut events = Events::with_capacity(1024);
    let begin = now();
    while connections.iter().any(|connection| !connection.target.ready()) {
        if begin.elapsed() > HANDSHAKE_TIMEOUT {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the server did not complete the handshake",
            ));
        }
        poll.poll(&mut events, Some(Duration::from_millis(50)))?;
        for connection in &mut connections {
            connection.shake_hands(&mut input)?;
        }
    }
    Ok(connections)
}

/// The loop: send, wait, receive.
fn drive<T: Target>(
    source: &mut Source<'_>,
    connections: &mut [Connection<T>],
    poll: &mut Poll,
    failover: &mut Option<Failover<'_, T>>,
    report: &mut Report,
    version_log: &mut Option<&mut VersionLog>,
) -> io::Result<()> {
    let load = source.load;
    let mut events = Events::with_capacity(1024);
    let mut input = vec![0; INPUT_SIZE];
    let mut ready: VecDeque<usize> = (0..connections.len()).collect();
    let mut follow: Vec<u64> = Vec::new();
    // Since when requests are outstanding without any reply.
    let mut silent_since = None;
    let mut broken: Vec<(usize, io::Error)> = Vec::new();
    loop {
        if let Some(failover) = failover {
            failover.find_silent(connections, &mut broken);
        }
        for (index, error) in broken.drain(..) {
            let Some(failover) = failover else { return Err(error) };
            source.abandon(&mut connections[index], &error, report, version_log);
            failover.close(index, &mut connections[index], &error, poll, report);
            ready.retain(|it| *it != index);
        }
        if let Some(failover) = failover {
            failover.leave_closing(connections, &mut ready, report);
            let was_blocked = ready.is_empty() || source.is_stalled;
            if failover.reconnect(connections, &mut ready, poll, &mut input, report)?
                && was_blocked
                && load.rate.is_some()
            {
                source.slots_free_since = now();
            }
        }
        load.progress.answered.store(report.all.len(), Ordering::Relaxed);
        source.fill(connections, &mut ready, report, version_log);
        for (index, connection) in connections.iter_mut().enumerate() {
            if connection.state != State::Closed {
                connection.record_send_delays(source.slots_free_since);
                if let Err(error) = connection.flush() {
                    broken.push((index, error));
                }
            }
        }
        if !broken.is_empty() {
            continue;
        }
        let outstanding = connections.iter().any(Connection::has_outstanding);
        let sent_at = now();
        report.tick(sent_at);
        if source.finished(sent_at) && !outstanding {
            return Ok(());
        }
        let is_waiting = outstanding || connections.iter().all(|it| it.state == State::Closed);
        silent_since = is_waiting.then(|| silent_since.unwrap_or(sent_at));
        if !load.spin {
            // If no connection is free, only a reply allows the next request.
            let due = if ready.is_empty() { None } else { source.wait(now()) };
            let longest = failover.as_ref().map_or(SLEEP_MAX, Failover::sleep_max);
            sleep(poll, due.map_or(longest, |due| due.min(longest)));
        }
        match poll.poll(&mut events, Some(Duration::ZERO)) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            other => other?,
        }
        for event in &events {
            let index = event.token().0;
            let connection = &mut connections[index];
            if event.is_writable() {
                connection.blocked = false;
            }
            let had_free = !connection.free.is_empty();
            let (wall_time, time) = (wall(), now());
            source.set_time(connection, time, time);
            let mut has_reply = false;
            let received = connection.receive(&mut input, wall_time, &mut |slot, reply| {
                has_reply = true;
                source.finish(&slot, &reply, time, report, version_log);
                if slot.write_after && matches!(reply, Reply::Value(_) | Reply::Absent) {
                    follow.push(slot.id);
                }
            });
            if has_reply {
                (silent_since, connection.silent_since) = (None, None);
            }
            if let Err(error) = received {
                follow.clear();
                broken.push((index, error));
                continue;
            }
            for id in follow.drain(..) {
                if version_log.as_ref().is_some_and(|version_log| version_log.is_writing(id)) {
                    continue;
                }
                source.send_write(connection, id, time, version_log);
            }
            connection.target.forget_reads();
            // A connection that had nothing left to send may have refused writes to retry.
            let again = had_free && !source.refused.is_empty() && !ready.contains(&index);
            if (!had_free || again)
                && !connection.free.is_empty()
                && connection.state == State::Open
            {
                if (ready.is_empty() || source.is_stalled) && load.rate.is_some() {
                    source.slots_free_since = time;
                }
                ready.push_back(index);
            }
        }
        // With the time before the poll, a pause of the generator itself does not look like silence.
        if let Some(since) = silent_since {
            source.check_silence(since, sent_at)?;
        }
        if let Some(failover) = failover {
            failover.polled_at = sent_at;
        }
    }
}

/// Sleeps until there are events or the time is over, with microsecond precision: `Poll::poll` rounds up to a
/// millisecond, which would send due requests in bursts and charge the wait to the server.
fn sleep(poll: &Poll, time: Duration) {
    let mut events = libc::pollfd { fd: poll.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    let time = libc::timespec {
        tv_sec: time.as_secs().try_into().unwrap_or(libc::time_t::MAX),
        tv_nsec: time.subsec_nanos().into(),
    };
    // SAFETY: one descriptor, and both structs live until the call returns. The result does not matter, as
    // the caller polls for events.
    unsafe { libc::ppoll(&raw mut events, 1, &raw const time, std::ptr::null()) };
}

/// Reads the wall clock, which the kernel uses for receive timestamps.
#[expect(clippy::disallowed_methods, reason = "a load generator measures time; it is no shard")]
fn wall() -> SystemTime {
    SystemTime::now()
}

#[cfg(test)]
pub(crate) mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;
    use std::thread;

    use super::*;
    use crate::resp::Resp;
    use crate::usage::thread_cpu_nanos;

    /// Two writes, one at a time, at 1,000 requests/s.
    pub(crate) fn one_connection(address: SocketAddr) -> Load {
        Load {
            addresses: vec![address],
            tls: None,
            mix: Mix { reads: 0.0, scans: 0.0, inserts: 0.0, read_modify_writes: 0.0 },
            distribution: Distribution::Uniform,
            keys: 10,
            stripe: Stripe::WHOLE,
            key_size: 16,
            value_size: (10, 10),
            connections: 1,
            depth: 1,
            rate: Some(1_000.0),
            deadline: None,
            until: Until::Sent(2),
            sequential: false,
            spin: false,
            seed: 1,
            progress: Arc::default(),
        }
    }

    /// Regression test: an overdue generator must not spin on a core that the server needs.
    #[test]
    #[expect(clippy::disallowed_methods, reason = "a slow server of threads, in real time")]
    fn lagging_open_loop_sleeps_until_a_reply() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let load = one_connection(server.local_addr().unwrap());
        thread::scope(|scope| {
            scope.spawn(|| {
                let mut client = server.accept().unwrap().0;
                for _ in 0..2 {
                    let _ = client.read(&mut [0; 1024]).unwrap();
                    thread::sleep(Duration::from_millis(400));
                    client.write_all(b"+OK\r\n").unwrap();
                }
                // Waits until the generator has closed the connection.
                let _ = client.read(&mut [0; 1024]);
            });
            let (mut report, before) = (Report::default(), thread_cpu_nanos());
            let delays =
                measure(&load, &mut Extras::default(), |_| Resp::default(), &mut report, None)
                    .unwrap();
            let worked = Duration::from_nanos(thread_cpu_nanos() - before);
            assert_eq!(report.summary("", "").ops, 2);
            assert!(worked < Duration::from_millis(200), "worked for {worked:?} of 800 ms");
            // The second request was due after 1 ms, and the server held the only slot for 400 ms.
            let accuracy = delays.summary(None);
            assert_eq!(accuracy.send_delay_us.count, 2);
            assert!(accuracy.slot_wait_us.max > 390_000.0, "{accuracy:?}");
        });
    }
}
