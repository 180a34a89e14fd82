//! The thread that opens the client's connections, any number of them at the same time.
//!
//! It is separate from the I/O thread because a TLS handshake computes for longer than a request
//! takes, and may run a certificate verifier of the application.
//!
//! Invariants: the thread never blocks on a socket or a name, so a slow node delays no other. While
//! it runs, every attempt ends in exactly one call of its callback, on this thread, by its timeout.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use annulus_model::Instant;
use annulus_wire::address;
use annulus_wire::hello::Hello;

use super::Access;
use super::dns::{Dns, Resolved};
use super::handshake::{self, Greeting, Handshake, Opened, Step};
use super::poller::{Mailbox, Poller};
use super::stream::{ReadBuffer, Stream};
use super::threads;
use super::timer::Clock;

/// Reads and writes of one attempt before the others get their turn.
const STEPS_MAX: usize = 16;

/// Receives the result of an attempt.
pub(super) type OnDialed = Box<dyn FnOnce(io::Result<Opened>) + Send>;

/// How one client connects.
pub(super) struct Settings {
    pub(super) access: Access,
    /// Limits each attempt, from the name lookup to the reply to its HELLO.
    pub(super) timeout: Duration,
}

/// Handle of the thread. Dropping it ends the thread and its attempts.
pub(super) struct Dialer {
    mailbox: Arc<Mailbox<Message>>,
    clock: Clock,
}

enum Message {
    Dial(Attempt, Box<Greeting>),
    Resolved(String, Resolved),
    Resume(usize),
}

struct Attempt {
    address: String,
    settings: Arc<Settings>,
    deadline: Instant,
    done: OnDialed,
}

enum Stage {
    Resolving(Box<Greeting>),
    /// `others`: further addresses of the name, for the case that this one fails.
    Connecting {
        socket: TcpStream,
        others: std::vec::IntoIter<SocketAddr>,
        greeting: Box<Greeting>,
    },
    Handshake(Box<Handshake>),
}

/// The state of an attempt after it was advanced.
enum Advanced {
    Waiting(Stage),
    Open(Box<Opened>),
}

/// The state of the thread.
struct Attempts {
    poller: Poller<Message>,
    dns: Dns,
    clock: Clock,
    by_id: BTreeMap<usize, (Attempt, Stage)>,
    deadlines: BTreeSet<(Instant, usize)>,
    next_id: usize,
    buffer: ReadBuffer,
}

impl Dialer {
    pub(super) fn start(clock: Clock) -> io::Result<Dialer> {
        let poller = Poller::new()?;
        let dialer = Dialer { mailbox: Arc::clone(poller.mailbox()), clock };
        let mailbox = Arc::downgrade(poller.mailbox());
        let dns = Dns::new(
            Box::new(|name| name.to_socket_addrs().map(Iterator::collect)),
            Box::new(move |name, resolved| {
                if let Some(mailbox) = mailbox.upgrade() {
                    mailbox.post(Message::Resolved(name, resolved));
                }
            }),
        );
        let attempts = Attempts {
            poller,
            dns,
            clock,
            by_id: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            next_id: 0,
            buffer: ReadBuffer::new(),
        };
        threads::start("annulus-dial", move || attempts.run())?;
        Ok(dialer)
    }

    /// Starts an attempt. If this fails, `done` is not called.
    pub(super) fn dial(
        &self,
        address: &str,
        settings: &Arc<Settings>,
        hello: &Hello<'_>,
        done: OnDialed,
    ) -> io::Result<()> {
        let address = address::of_server(address).map_err(io::Error::other)?;
        let deadline = self.clock.after(settings.timeout);
        let attempt = Attempt { address, settings: Arc::clone(settings), deadline, done };
        match self.mailbox.post(Message::Dial(attempt, Box::new(Greeting::new(hello, deadline)))) {
            true => Ok(()),
            false => Err(io::Error::other("the client's dialer thread has ended")),
        }
    }
}

impl Drop for Dialer {
    fn drop(&mut self) {
        self.mailbox.close();
    }
}

impl Stage {
    fn socket(&self) -> Option<&TcpStream> {
        match self {
            Stage::Resolving(_) => None,
            Stage::Connecting { socket, .. } => Some(socket),
            Stage::Handshake(handshake) => Some(handshake.socket()),
        }
    }

    fn timed_out(&self, timeout: Duration) -> io::Error {
        let what = match self {
            Stage::Resolving(_) => "timed out while resolving the host name",
            Stage::Connecting { .. } => "connection timed out",
            Stage::Handshake(handshake) => return handshake.timed_out(timeout),
        };
        io::Error::new(ErrorKind::TimedOut, what)
    }
}

impl Attempts {
    fn run(mut self) {
        let mut messages = Vec::new();
        loop {
            let left = self.deadlines.first().map(|(at, _)| at.nanos_since(self.clock.now()));
            if !self.poller.wait(left.map(Duration::from_nanos), &mut messages) {
                return;
            }
            // Taken before the work, whose duration must not count against attempts with unread replies.
            let now = self.clock.now();
            messages.extend(self.poller.events().map(|(id, _)| Message::Resume(id)));
            for message in messages.drain(..) {
                self.handle(message);
            }
            while let Some(&(deadline, id)) = self.deadlines.first()
                && deadline <= now
            {
                let (attempt, stage) =
                    self.by_id.remove(&id).expect("an attempt for each deadline");
                if let Some(socket) = stage.socket() {
                    self.poller.remove(socket);
                }
                let error = stage.timed_out(attempt.settings.timeout);
                drop(stage);
                self.settle(id, attempt, Err(error));
            }
        }
    }

    fn handle(&mut self, message: Message) {
        match message {
            Message::Dial(attempt, greeting) => {
                let id = self.next_id;
                self.next_id += 1;
                self.deadlines.insert((attempt.deadline, id));
                let stage = match attempt.address.parse::<SocketAddr>() {
                    Ok(literal) => self.connect(id, vec![literal].into_iter(), greeting, None),
                    Err(_) => {
                        self.dns.request(&attempt.address).map(|()| Stage::Resolving(greeting))
                    }
                };
                self.settle(id, attempt, stage.map(Advanced::Waiting));
            }
            Message::Resolved(name, resolved) => {
                let of_name = self.by_id.iter().filter(|(_, (attempt, _))| attempt.address == name);
                for id in of_name.map(|(id, _)| *id).collect::<Vec<_>>() {
                    self.resume(id, Some(&resolved));
                }
            }
            Message::Resume(id) => self.resume(id, None),
        }
    }

    fn resume(&mut self, id: usize, resolved: Option<&Resolved>) {
        let Some((attempt, stage)) = self.by_id.remove(&id) else { return };
        // A panic in the application's certificate verifier fails only this attempt.
        let advanced =
            catch_unwind(AssertUnwindSafe(|| self.advance(id, &attempt, stage, resolved)));
        let panicked = |_| Err(io::Error::other("the handshake panicked"));
        self.settle(id, attempt, advanced.unwrap_or_else(panicked));
    }

    /// Keeps an attempt that waits, or reports its result.
    fn settle(&mut self, id: usize, attempt: Attempt, advanced: io::Result<Advanced>) {
        let result = match advanced {
            Ok(Advanced::Waiting(stage)) => {
                self.by_id.insert(id, (attempt, stage));
                return;
            }
            Ok(Advanced::Open(opened)) => Ok(*opened),
            Err(error) => Err(error),
        };
        self.deadlines.remove(&(attempt.deadline, id));
        // The callback runs the application's wakers, which must not end the thread either.
        let _ = catch_unwind(AssertUnwindSafe(|| (attempt.done)(result)));
    }

    /// Unless the attempt keeps waiting, its socket is removed from the poller.
    fn advance(
        &mut self,
        id: usize,
        Attempt { address, settings, .. }: &Attempt,
        stage: Stage,
        resolved: Option<&Resolved>,
    ) -> io::Result<Advanced> {
        let stage = match (stage, resolved) {
            (Stage::Resolving(greeting), Some(Ok(found))) => {
                self.connect(id, found.clone().into_iter(), greeting, None)?
            }
            (Stage::Resolving(_), Some(Err(error))) => {
                return Err(io::Error::new(error.kind(), error.to_string()));
            }
            (stage @ Stage::Resolving(_), None) => stage,
            (Stage::Connecting { socket, others, greeting }, _) => {
                match handshake::is_connected(&socket) {
                    Ok(false) => Stage::Connecting { socket, others, greeting },
                    Ok(true) => {
                        let host =
                            address::split(address).map_or(address.as_str(), |(host, _)| host);
                        let session = handshake::secure(&socket, host, &settings.access)
                            .inspect_err(|_| self.poller.remove(&socket))?;
                        let handshake = Handshake::new(Stream::new(socket, session), *greeting);
                        return self.advance_handshake(id, Box::new(handshake));
                    }
                    Err(error) => {
                        self.poller.remove(&socket);
                        self.connect(id, others, greeting, Some(error))?
                    }
                }
            }
            (Stage::Handshake(handshake), _) => return self.advance_handshake(id, handshake),
        };
        Ok(Advanced::Waiting(stage))
    }

    /// Starts to connect to the first address that does not fail at once.
    fn connect(
        &self,
        id: usize,
        mut others: std::vec::IntoIter<SocketAddr>,
        greeting: Box<Greeting>,
        mut last_error: Option<io::Error>,
    ) -> io::Result<Stage> {
        while let Some(address) = others.next() {
            match handshake::connect(address) {
                Ok(socket) => {
                    self.poller.add(&socket, id)?;
                    return Ok(Stage::Connecting { socket, others, greeting });
                }
                Err(error) => last_error = Some(error),
            }
        }
        Err(last_error.unwrap_or_else(|| io::Error::other("the host name does not resolve")))
    }

    fn advance_handshake(
        &mut self,
        id: usize,
        mut handshake: Box<Handshake>,
    ) -> io::Result<Advanced> {
        for _ in 0..STEPS_MAX {
            let ended = match handshake.step(&mut self.buffer) {
                Ok(Step::Progress) => continue,
                Ok(Step::WouldBlock) => return Ok(Advanced::Waiting(Stage::Handshake(handshake))),
                Ok(Step::Done(welcome)) => Ok(welcome),
                Err(error) => Err(error),
            };
            self.poller.remove(handshake.socket());
            return ended.map(|welcome| Advanced::Open(Box::new(handshake.finish(*welcome))));
        }
        self.poller.mailbox().post(Message::Resume(id));
        Ok(Advanced::Waiting(Stage::Handshake(handshake)))
    }
}
