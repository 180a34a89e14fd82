//! The thread that opens the client's connections, any number of them at the same time.
//!
//! It is separate from the I/O thread because a TLS handshake computes for longer than a request
//! takes, and may run a certificate verifier of the application.
//!
//! An attempt tries each IP address of its host name: the next one when another has failed or takes long. The first
//! that answers the HELLO wins.
//!
//! Invariants: the thread never blocks on a socket or a name, so a slow node delays no other. While
//! it runs, every attempt ends in exactly one call of its callback, on this thread, by its timeout.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use annulus_model::Instant;
use annulus_wire::address;
use annulus_wire::hello::Hello;
use annulus_wire::login::Login;

use super::Access;
use super::dns::{Dns, Resolved};
use super::handshake::{self, Greeting, Handshake, Opened, Step};
use super::poller::{Mailbox, Poller};
use super::stream::{ReadBuffer, Stream};
use super::threads;
use super::timer::Clock;
use crate::tls::TlsSession;

/// Reads and writes of one attempt before the others get their turn.
const STEPS_MAX: usize = 16;
/// Longest wait before the next IP address of a name is tried as well, in nanoseconds.
const NEXT_ADDRESS_NANOS_MAX: u64 = 250_000_000;

/// Receives the result of an attempt.
pub(super) type OnDialed = Box<dyn FnOnce(io::Result<Opened>) + Send>;

/// How one client connects.
#[derive(Clone)]
pub(super) struct Settings {
    pub(super) access: Access,
    /// How often the client has changed its login.
    pub(super) login_number: u64,
    /// The client's name in the server's logs.
    pub(super) name: String,
    /// Limits each attempt, from the name lookup to the reply to its HELLO.
    pub(super) timeout: Duration,
}

/// Handle of the thread. Dropping it ends the thread and its attempts.
pub(super) struct Dialer {
    mailbox: Arc<Mailbox<Message>>,
    clock: Clock,
}

enum Message {
    Dial(Box<Attempt>),
    Resolved(String, Resolved),
    Resume(usize),
}

struct Attempt {
    address: String,
    /// Without the name and the credential, which are in `settings`.
    hello: Hello<'static>,
    settings: Arc<Settings>,
    began: Instant,
    deadline: Instant,
    done: OnDialed,
    /// The IP addresses that are left; `None` until the name is resolved.
    untried: Option<std::vec::IntoIter<SocketAddr>>,
    /// When to try the next of them, or else the deadline.
    wake_at: Instant,
    /// One for each IP address that is being tried.
    stages: Vec<Stage>,
    /// The last errors. That of a handshake explains more than that of an address where nothing listens.
    connect_error: Option<io::Error>,
    handshake_error: Option<io::Error>,
}

enum Stage {
    Connecting(TcpStream),
    Handshake(Box<Handshake>),
}

/// The state of the thread.
struct Attempts {
    poller: Poller<Message>,
    dns: Dns,
    clock: Clock,
    by_id: BTreeMap<usize, Box<Attempt>>,
    /// The `wake_at` of each attempt.
    wakes: BTreeSet<(Instant, usize)>,
    next_id: usize,
    buffer: ReadBuffer,
}

impl Dialer {
    pub(super) fn start(clock: Clock) -> io::Result<Dialer> {
        Dialer::with_resolver(clock, |name| name.to_socket_addrs().map(Iterator::collect))
    }

    pub(super) fn with_resolver(
        clock: Clock,
        resolve: impl Fn(&str) -> Resolved + Send + Sync + 'static,
    ) -> io::Result<Dialer> {
        let poller = Poller::new()?;
        let dialer = Dialer { mailbox: Arc::clone(poller.mailbox()), clock };
        let mailbox = Arc::downgrade(poller.mailbox());
        let dns = Dns::new(
            Box::new(resolve),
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
            wakes: BTreeSet::new(),
            next_id: 0,
            buffer: ReadBuffer::new(),
        };
        threads::start("annulus-dial", move || attempts.run())?;
        Ok(dialer)
    }

    /// Starts an attempt. If this fails, `done` is not called. An `ip` replaces the lookup of the host name, which TLS
    /// still verifies.
    pub(super) fn dial(
        &self,
        address: &str,
        ip: Option<IpAddr>,
        settings: Arc<Settings>,
        hello: &Hello<'_>,
        done: OnDialed,
    ) -> io::Result<()> {
        let address = address::of_server(address).map_err(io::Error::other)?;
        let deadline = self.clock.after(settings.timeout);
        let port = address.rsplit(':').next().and_then(|port| port.parse::<u16>().ok());
        let literal = ip.zip(port).map(SocketAddr::from).or_else(|| address.parse().ok());
        let attempt = Attempt {
            untried: literal.map(|literal| vec![literal].into_iter()),
            address,
            hello: Hello { name: "", credential: &[], ..*hello },
            settings,
            began: self.clock.now(),
            deadline,
            done,
            wake_at: deadline,
            stages: Vec::new(),
            connect_error: None,
            handshake_error: None,
        };
        match self.mailbox.post(Message::Dial(Box::new(attempt))) {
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
    fn socket(&self) -> &TcpStream {
        match self {
            Stage::Connecting(socket) => socket,
            Stage::Handshake(handshake) => handshake.socket(),
        }
    }
}

impl Attempt {
    fn begin_handshake(&self, socket: TcpStream, session: Option<TlsSession>) -> Stage {
        let Settings { access, name, .. } = &*self.settings;
        let credential = access.login.as_ref().map(Login::credential).unwrap_or_default();
        let hello = Hello { name, credential: &credential, ..self.hello };
        let greeting = Greeting::new(&hello, self.deadline);
        Stage::Handshake(Box::new(Handshake::new(Stream::new(socket, session), greeting)))
    }

    /// Why the attempt has failed, at its deadline or after its last address.
    fn error(&mut self) -> io::Error {
        let stalled = self.stages.iter().find_map(|stage| match stage {
            Stage::Connecting(_) => None,
            Stage::Handshake(handshake) => Some(handshake.timed_out(self.settings.timeout)),
        });
        let timed_out = |what| io::Error::new(ErrorKind::TimedOut, what);
        match self.handshake_error.take().or(stalled) {
            Some(error) => error,
            None if self.untried.is_none() => timed_out("timed out while resolving the host name"),
            None if !self.stages.is_empty() => timed_out("connection timed out"),
            None => (self.connect_error.take())
                .unwrap_or_else(|| io::Error::other("the host name does not resolve")),
        }
    }
}

impl Attempts {
    fn run(mut self) {
        let mut messages = Vec::new();
        loop {
            let left = self.wakes.first().map(|(at, _)| at.nanos_since(self.clock.now()));
            if !self.poller.wait(left.map(Duration::from_nanos), &mut messages) {
                return;
            }
            // Taken before the work, whose duration must not count against attempts with unread replies.
            let now = self.clock.now();
            messages.extend(self.poller.events().map(|(id, _)| Message::Resume(id)));
            for message in messages.drain(..) {
                self.handle(message, now);
            }
            while let Some(&(wake_at, id)) = self.wakes.first()
                && wake_at <= now
            {
                self.resume(id, None, now);
            }
        }
    }

    fn handle(&mut self, message: Message, now: Instant) {
        match message {
            Message::Dial(attempt) => {
                let id = self.next_id;
                self.next_id += 1;
                let requested =
                    attempt.untried.is_none().then(|| self.dns.request(&attempt.address));
                self.by_id.insert(id, attempt);
                self.resume(id, requested.and_then(Result::err).map(Err).as_ref(), now);
            }
            Message::Resolved(name, resolved) => {
                let is_waiting = |it: &Attempt| it.address == name && it.untried.is_none();
                let waiting = self.by_id.iter().filter(|(_, attempt)| is_waiting(attempt));
                for id in waiting.map(|(id, _)| *id).collect::<Vec<_>>() {
                    self.resume(id, Some(&resolved), now);
                }
            }
            Message::Resume(id) => self.resume(id, None, now),
        }
    }

    /// Continues an attempt. Afterwards it has ended, or its `wake_at` is after `now`.
    fn resume(&mut self, id: usize, resolved: Option<&Resolved>, now: Instant) {
        let Some(mut attempt) = self.by_id.remove(&id) else { return };
        self.wakes.remove(&(attempt.wake_at, id));
        // A panic in the application's certificate verifier fails only this attempt.
        let advanced =
            catch_unwind(AssertUnwindSafe(|| self.advance(id, &mut attempt, resolved, now)));
        let panicked = |_| Err(io::Error::other("the handshake panicked"));
        let Some(result) = advanced.unwrap_or_else(panicked).transpose() else {
            assert!(attempt.wake_at > now);
            self.wakes.insert((attempt.wake_at, id));
            self.by_id.insert(id, attempt);
            return;
        };
        attempt.stages.drain(..).for_each(|stage| self.poller.remove(stage.socket()));
        // The callback runs the application's wakers, which must not end the thread either.
        let _ = catch_unwind(AssertUnwindSafe(|| (attempt.done)(result)));
    }

    /// Returns `None` if the attempt keeps waiting.
    fn advance(
        &mut self,
        id: usize,
        attempt: &mut Attempt,
        resolved: Option<&Resolved>,
        now: Instant,
    ) -> io::Result<Option<Opened>> {
        match resolved {
            Some(Ok(found)) => attempt.untried = Some(found.clone().into_iter()),
            Some(Err(error)) => return Err(io::Error::new(error.kind(), error.to_string())),
            None => {}
        }
        let count = attempt.stages.len();
        for _ in 0..count {
            let stage = attempt.stages.remove(0);
            if let Some(opened) = self.advance_stage(id, attempt, stage) {
                return Ok(Some(opened));
            }
        }
        if attempt.deadline <= now {
            return Err(attempt.error());
        }
        if count == 0 || attempt.stages.len() < count || attempt.wake_at <= now {
            self.connect_next(id, attempt, now)?;
        }
        match attempt.untried.is_some() && attempt.stages.is_empty() {
            true => Err(attempt.error()),
            false => Ok(None),
        }
    }

    /// Starts to connect to the next address that does not fail at once.
    fn connect_next(&self, id: usize, attempt: &mut Attempt, now: Instant) -> io::Result<()> {
        attempt.wake_at = attempt.deadline;
        let Some(untried) = &mut attempt.untried else { return Ok(()) };
        for address in &mut *untried {
            match handshake::connect(address) {
                Ok(socket) => {
                    self.poller.add(&socket, id)?;
                    attempt.stages.push(Stage::Connecting(socket));
                    break;
                }
                Err(error) => attempt.connect_error = Some(error),
            }
        }
        if untried.len() > 0 {
            // The last address begins within half of the time that is left.
            let share = attempt.deadline.nanos_since(now) / (2 * untried.len() as u64);
            attempt.wake_at = now.after_nanos(share.clamp(1, NEXT_ADDRESS_NANOS_MAX));
        }
        Ok(())
    }

    /// Puts a stage that keeps waiting back into its attempt. Otherwise its socket is removed from the poller.
    fn advance_stage(&mut self, id: usize, attempt: &mut Attempt, stage: Stage) -> Option<Opened> {
        let socket = match stage {
            Stage::Connecting(socket) => socket,
            Stage::Handshake(handshake) => return self.advance_handshake(id, attempt, handshake),
        };
        match handshake::is_connected(&socket) {
            Ok(false) => {
                attempt.stages.push(Stage::Connecting(socket));
                return None;
            }
            Ok(true) => {
                let address = attempt.address.as_str();
                let host = address::split(address).map_or(address, |(host, _)| host);
                match handshake::secure(&socket, host, &attempt.settings.access) {
                    Ok(session) => {
                        let stage = attempt.begin_handshake(socket, session);
                        return self.advance_stage(id, attempt, stage);
                    }
                    Err(error) => attempt.handshake_error = Some(error),
                }
            }
            Err(error) => attempt.connect_error = Some(error),
        }
        self.poller.remove(&socket);
        None
    }

    fn advance_handshake(
        &mut self,
        id: usize,
        attempt: &mut Attempt,
        mut handshake: Box<Handshake>,
    ) -> Option<Opened> {
        let mut steps = (0..STEPS_MAX).map(|_| handshake.step(&mut self.buffer));
        match steps.find(|step| !matches!(step, Ok(Step::Progress))) {
            None | Some(Ok(Step::Progress)) => _ = self.poller.mailbox().post(Message::Resume(id)),
            Some(Ok(Step::WouldBlock)) => {}
            Some(Ok(Step::Done(welcome))) => {
                self.poller.remove(handshake.socket());
                let nanos = self.clock.now().nanos_since(attempt.began);
                return Some(handshake.finish(*welcome, attempt.settings.login_number, nanos));
            }
            Some(Err(error)) => {
                self.poller.remove(handshake.socket());
                attempt.handshake_error = Some(error);
                return None;
            }
        }
        attempt.stages.push(Stage::Handshake(handshake));
        None
    }
}
