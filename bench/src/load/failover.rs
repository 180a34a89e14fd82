//! Replaces the broken and the silent connections of a load, so that a run survives the loss of a node.
//!
//! Each connection has a *home*: the address to which it first connected. After a failure, it tries the other
//! addresses in turn and keeps its keys, which the other node forwards. It also keeps trying its home, and returns
//! there once the home has completed a handshake and its own requests have their replies.
//!
//! A connection is also silent while its node waits for another one. So after half of the timeout, a new connection
//! *probes* the node. A node that completes this handshake is not reported as lost.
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

/// Finds out whether the node at an address runs.
enum Probe<T> {
    /// The next one may begin at this time.
    Idle(Instant),
    Dialling,
    /// With the time when its handshake fails.
    Handshake(Box<Connection<T>>, Instant),
}

/// What a socket is dialled for.
#[derive(Clone, Copy)]
enum Purpose {
    /// To replace the connection with this index.
    Link(usize),
    /// To probe the address with this index.
    Probe(usize),
}

pub(super) struct Failover<'a, T> {
    load: &'a Load,
    timeout: Duration,
    connect: &'a mut dyn FnMut(usize) -> T,
    links: Vec<Link<T>>,
    /// For each address: its probe, when a probe last succeeded, and the thread that dials it.
    probes: Vec<Probe<T>>,
    alive_at: Vec<Option<Instant>>,
    dialers: Vec<Sender<Purpose>>,
    dialled: Receiver<(Purpose, Option<Socket>)>,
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
            probes: load.addresses.iter().map(|_| Probe::Idle(now())).collect(),
            alive_at: vec![None; load.addresses.len()],
            dialers,
            dialled,
            next_tick: now(),
            polled_at: now(),
        }
    }

    /// The longest time for which the load may sleep.
    pub(super) fn sleep_max(&self) -> Duration {
        let is_at_home = self.links.iter().all(|link| matches!(link.attempt, Attempt::None));
        match is_at_home && self.probes.iter().all(|probe| matches!(probe, Probe::Idle(_))) {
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
        let is_alive = error.kind() == io::ErrorKind::TimedOut
            && connection.silent_since.is_some_and(|since| self.is_alive_despite(index, since));
        if !is_alive {
            report.node_lost(self.load.addresses[self.links[index].current], error, now());
        }
        self.move_on(index);
    }

    /// Begins to replace the connections whose nodes are stopping. Their requests in flight still get replies.
    pub(super) fn leave_closing(
        &mut self,
        connections: &mut [Connection<T>],
        ready: &mut VecDeque<usize>,
        report: &mut Report,
    ) {
        for (index, connection) in connections.iter_mut().enumerate() {
            if connection.state == State::Open && connection.target.is_closing() {
                connection.state = State::Draining;
                ready.retain(|it| *it != index);
                let address = self.load.addresses[self.links[index].current];
                report.node_lost(address, &io::Error::other("the node is stopping"), now());
                self.move_on(index);
            }
        }
    }

    /// Dials the next address, unless an attempt is under way.
    fn move_on(&mut self, index: usize) {
        let (link, time) = (&mut self.links[index], now());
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
        while let Ok((purpose, socket)) = self.dialled.try_recv() {
            // The connection with the index of an address has its home there.
            let (Purpose::Link(index) | Purpose::Probe(index)) = purpose;
            let start =
                |it| Connection::start_confirmed(it, (self.connect)(index), self.load.depth).ok();
            let deadline = time + self.timeout;
            match (purpose, socket.and_then(start).map(Box::new)) {
                (Purpose::Link(_), Some(new)) => {
                    self.links[index].attempt = Attempt::Handshake(new, deadline);
                }
                (Purpose::Link(_), None) => {
                    self.links[index].attempt = self.retry(index, connections[index].state, time);
                }
                (Purpose::Probe(_), Some(new)) => {
                    self.probes[index] = Probe::Handshake(new, deadline)
                }
                (Purpose::Probe(_), None) => {
                    self.probes[index] = Probe::Idle(time + RETRY_INTERVAL)
                }
            }
        }
        self.probe(connections, input, time)?;
        let mut has_replaced = false;
        for (index, connection) in connections.iter_mut().enumerate() {
            self.links[index].attempt =
                match std::mem::replace(&mut self.links[index].attempt, Attempt::None) {
                    Attempt::Due(due) if due <= time => {
                        self.dialers[self.links[index].next]
                            .send(Purpose::Link(index))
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

    /// Whether the node of a connection that is silent `since` then has answered a probe of that silence.
    fn is_alive_despite(&self, index: usize, since: Instant) -> bool {
        self.alive_at[self.links[index].current].is_some_and(|at| at >= since + self.timeout / 2)
    }

    /// Continues the probes, and begins those of the nodes whose connections have been silent for half of the timeout.
    fn probe(
        &mut self,
        connections: &[Connection<T>],
        input: &mut [u8],
        time: Instant,
    ) -> io::Result<()> {
        for (probe, alive_at) in self.probes.iter_mut().zip(&mut self.alive_at) {
            let Probe::Handshake(new, deadline) = probe else { continue };
            match new.shake_hands(input) {
                Ok(true) => (*probe, *alive_at) = (Probe::Idle(time), Some(self.polled_at)),
                Ok(false) if time < *deadline => {}
                _ => *probe = Probe::Idle(time + RETRY_INTERVAL),
            }
        }
        for (index, connection) in connections.iter().enumerate() {
            let address = self.links[index].current;
            if let Some(since) = connection.silent_since
                && self.polled_at >= since + self.timeout / 2
                && !self.is_alive_despite(index, since)
                && matches!(self.probes[address], Probe::Idle(due) if due <= time)
            {
                self.dialers[address].send(Purpose::Probe(address)).map_err(io::Error::other)?;
                self.probes[address] = Probe::Dialling;
            }
        }
        Ok(())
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

/// Dials one address for each purpose that it receives, until the load ends.
fn dial_on_demand(
    load: &Load,
    server: usize,
    timeout: Duration,
    wanted: &Receiver<Purpose>,
    results: &Sender<(Purpose, Option<Socket>)>,
) {
    for purpose in wanted {
        let socket = Socket::dial(load, server, Some(timeout)).ok();
        // After a failure, the other connections need not wait for a timeout each.
        let others: Vec<Purpose> =
            if socket.is_none() { wanted.try_iter().collect() } else { Vec::new() };
        for result in [(purpose, socket)].into_iter().chain(others.into_iter().map(|it| (it, None)))
        {
            if results.send(result).is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;

    use super::super::connection::Outstanding;
    use super::super::tests::one_connection;
    use super::*;
    use crate::report::Kind;
    use crate::resp::Resp;

    /// The test sets the time of the polls, so the timeout does not depend on the speed of the host.
    #[test]
    fn silent_node_is_lost_only_if_it_does_not_answer_a_probe() {
        const TIMEOUT: Duration = Duration::from_secs(3600);
        for is_frozen in [false, true] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let (load, mut connect) =
                (one_connection(listener.local_addr().unwrap()), |_| Resp::default());
            let socket = Socket::dial(&load, 0, None).unwrap();
            let mut connections = [Connection::start(socket, Resp::default(), 1).unwrap()];
            let _silent = listener.accept().unwrap();
            connections[0].take(Outstanding::new(Kind::Read, 0, now()));
            let mut failover = Failover::new(&load, TIMEOUT, &mut connect);
            let (poll, mut report, mut broken) =
                (Poll::new().unwrap(), Report::default(), Vec::new());
            failover.find_silent(&mut connections, &mut broken);
            failover.polled_at = now() + TIMEOUT / 2;
            let mut run_until = |is_done: fn(&Probe<Resp>) -> bool| {
                while !is_done(&failover.probes[0]) {
                    let (ready, input) = (&mut VecDeque::new(), &mut [0; 64]);
                    failover.reconnect(&mut connections, ready, &poll, input, &mut report).unwrap();
                }
            };
            run_until(|probe| !matches!(probe, Probe::Idle(_)));
            run_until(|probe| !matches!(probe, Probe::Dialling));
            let (mut probe, mut request) = (listener.accept().unwrap().0, [0; 14]);
            probe.read_exact(&mut request).unwrap();
            assert!(request.ends_with(b"PING\r\n"));
            if !is_frozen {
                probe.write_all(b"+PONG\r\n").unwrap();
                run_until(|probe| matches!(probe, Probe::Idle(_)));
            }
            failover.polled_at += TIMEOUT / 2;
            failover.find_silent(&mut connections, &mut broken);
            failover.close(0, &mut connections[0], &broken[0].1, &poll, &mut report);
            assert_eq!(report.outages.lines()[0].contains("was lost"), is_frozen);
        }
    }
}
