//! Replaces the broken and the silent connections of a load, so that a run survives the loss of a node.
//!
//! Each connection has a *home*: the address to which it first connected. After a failure, it tries the other
//! addresses in turn and keeps its keys, which the other node forwards. It also keeps trying its home, and returns
//! there once the home has completed a handshake and its own requests have their replies.
//!
//! Invariants: the number of connections stays the same. No request is sent twice. The load thread never blocks,
//! because one thread for each address dials.

use std::collections::VecDeque;
use std::io;
use std::net::Shutdown;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use mio::Poll;

use super::connection::{Connection, Socket, State};
use super::{Load, SLEEP_MAX, now};
use crate::report::Report;
use crate::target::Target;

/// Time between two attempts to reach the same address.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Interval of checks while any connection is not at its home.
const TICK: Duration = Duration::from_millis(1);

/// The next connection that will replace one of the load.
enum Attempt<T> {
    /// The connection is at its home.
    None,
    Due(Instant),
    Dialling,
    /// With the time when its handshake fails.
    Handshake(Box<Connection<T>>, Instant),
    Ready(Box<Connection<T>>),
}

struct Link<T> {
    /// Indexes of addresses: of the home, of the current connection, and of the attempt.
    home: usize,
    current: usize,
    next: usize,
    attempt: Attempt<T>,
}

pub(super) struct Failover<'a, T> {
    load: &'a Load,
    timeout: Duration,
    connect: &'a mut dyn FnMut(usize) -> T,
    links: Vec<Link<T>>,
    /// For each address, receives the indexes of the connections to dial.
    dialers: Vec<Sender<usize>>,
    dialled: Receiver<(usize, Option<Socket>)>,
    next_tick: Instant,
    /// All replies that arrived before this time have been read.
    pub(super) polled_at: Instant,
}

impl<'a, T: Target> Failover<'a, T> {
    pub(super) fn new(
        load: &'a Load,
        timeout: Duration,
        connect: &'a mut dyn FnMut(usize) -> T,
    ) -> Failover<'a, T> {
        let (results, dialled) = mpsc::channel();
        let spawn = |server| {
            let ((sender, wanted), load, results) =
                (mpsc::channel(), load.clone(), results.clone());
            std::thread::spawn(move || dial_on_demand(&load, server, timeout, &wanted, &results));
            sender
        };
        let link = |index| {
            let home = index % load.addresses.len();
            Link { home, current: home, next: home, attempt: Attempt::None }
        };
        let (dialers, links) = (
            (0..load.addresses.len()).map(spawn).collect(),
            (0..load.connections).map(link).collect(),
        );
        Failover {
            load,
            timeout,
            connect,
            links,
            dialers,
            dialled,
            next_tick: now(),
            polled_at: now(),
        }
    }

    /// The longest time for which the load may sleep.
    pub(super) fn sleep_max(&self) -> Duration {
        match self.links.iter().all(|link| matches!(link.attempt, Attempt::None)) {
            true => (self.timeout / 10).clamp(TICK, SLEEP_MAX),
            false => TICK,
        }
    }

    /// Adds the connections that have had requests and no reply for too long.
    pub(super) fn find_silent(
        &self,
        connections: &mut [Connection<T>],
        broken: &mut Vec<(usize, io::Error)>,
    ) {
        let time = now();
        for (index, connection) in connections.iter_mut().enumerate() {
            let since =
                connection.has_outstanding().then(|| connection.silent_since.unwrap_or(time));
            connection.silent_since = since;
            if since.is_some_and(|since| self.polled_at >= since + self.timeout) {
                let message =
                    format!("no response for {}", humantime::format_duration(self.timeout));
                broken.push((index, io::Error::new(io::ErrorKind::TimedOut, message)));
            }
        }
    }

    /// Closes a connection whose requests were abandoned, and begins to replace it.
    pub(super) fn close(
        &mut self,
        index: usize,
        connection: &mut Connection<T>,
        error: &io::Error,
        poll: &Poll,
        report: &mut Report,
    ) {
        if std::mem::replace(&mut connection.state, State::Closed) == State::Closed {
            return;
        }
        // The peer may have closed it already.
        let _ = poll.registry().deregister(&mut connection.stream);
        let _ = connection.stream.shutdown(Shutdown::Both);
        let (link, time) = (&mut self.links[index], now());
        report.node_lost(self.load.addresses[link.current], error, time);
        if matches!(link.attempt, Attempt::None | Attempt::Due(_)) {
            link.next = (link.current + 1) % self.dialers.len();
            link.attempt = Attempt::Due(
                time + if link.next == link.current { RETRY_INTERVAL } else { Duration::ZERO },
            );
        }
    }

    /// Advances all attempts, and returns whether a connection was replaced.
    pub(super) fn reconnect(
        &mut self,
        connections: &mut [Connection<T>],
        ready: &mut VecDeque<usize>,
        poll: &Poll,
        input: &mut [u8],
        report: &mut Report,
    ) -> io::Result<bool> {
        let time = now();
        if time < self.next_tick {
            return Ok(false);
        }
        self.next_tick = time + TICK;
        while let Ok((index, socket)) = self.dialled.try_recv() {
            let started = socket
                .and_then(|it| Connection::start(it, (self.connect)(index), self.load.depth).ok());
            self.links[index].attempt = match started {
                Some(new) => Attempt::Handshake(Box::new(new), time + self.timeout),
                None => self.retry(index, connections[index].state, time),
            };
        }
        let mut has_replaced = false;
        for (index, connection) in connections.iter_mut().enumerate() {
            self.links[index].attempt =
                match std::mem::replace(&mut self.links[index].attempt, Attempt::None) {
                    Attempt::Due(due) if due <= time => {
                        self.dialers[self.links[index].next]
                            .send(index)
                            .map_err(io::Error::other)?;
                        Attempt::Dialling
                    }
                    Attempt::Handshake(mut new, deadline) => match new.shake_hands(input) {
                        Ok(true) => Attempt::Ready(new),
                        Ok(false) if time < deadline => Attempt::Handshake(new, deadline),
                        _ => self.retry(index, connection.state, time),
                    },
                    Attempt::Ready(new) if connection.has_outstanding() => {
                        connection.state = State::Draining;
                        ready.retain(|it| *it != index);
                        Attempt::Ready(new)
                    }
                    Attempt::Ready(new) => {
                        *connection = *new;
                        connection.register(poll, index)?;
                        ready.retain(|it| *it != index);
                        ready.push_back(index);
                        has_replaced = true;
                        let link = &mut self.links[index];
                        (link.current, link.next) = (link.next, link.home);
                        report.node_reached(self.load.addresses[link.current], time);
                        if link.current == link.home {
                            Attempt::None
                        } else {
                            Attempt::Due(time + RETRY_INTERVAL)
                        }
                    }
                    other => other,
                };
        }
        Ok(has_replaced)
    }

    /// The attempt after a failed one. A closed connection tries every address before it pauses.
    fn retry(&mut self, index: usize, state: State, time: Instant) -> Attempt<T> {
        let link = &mut self.links[index];
        if state != State::Closed {
            return Attempt::Due(time + RETRY_INTERVAL);
        }
        link.next = (link.next + 1) % self.dialers.len();
        Attempt::Due(if link.next == link.current { time + RETRY_INTERVAL } else { time })
    }
}

/// Dials one address for each index that it receives, until the load ends.
fn dial_on_demand(
    load: &Load,
    server: usize,
    timeout: Duration,
    wanted: &Receiver<usize>,
    results: &Sender<(usize, Option<Socket>)>,
) {
    for index in wanted {
        let socket = Socket::dial(load, server, Some(timeout)).ok();
        // After a failure, the other connections need not wait for a timeout each.
        let others: Vec<usize> =
            if socket.is_none() { wanted.try_iter().collect() } else { Vec::new() };
        for result in [(index, socket)].into_iter().chain(others.into_iter().map(|it| (it, None))) {
            if results.send(result).is_err() {
                return;
            }
        }
    }
}
