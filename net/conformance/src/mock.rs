//! A mock cluster on loopback. It answers HELLO and PING itself, and leaves every other request to the scenario.
//!
//! Invariant: only the session's thread changes the cluster. The threads of the sockets merely deliver events.

pub(crate) mod feed;
pub(crate) mod link;
pub(crate) mod pages;
pub(crate) mod request;
pub(crate) mod store;
pub(crate) mod tls;
pub(crate) mod topology;

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::rc::Rc;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use annulus_model::{Instant as ServerTime, OriginId};
use annulus_wire::deadline::{ARRIVED_LATE, ClockReport};
use annulus_wire::frame::{EVENT, flag};
use annulus_wire::hello::{
    ANY_SHARD, FEATURE_DEADLINE, FEATURE_MAP, Hello, Welcome, map_hint, want,
};
use annulus_wire::response::{BatchResults, Failure};
use annulus_wire::slices::Head;
use annulus_wire::{FrameHeader, Opcode, Status};

use crate::check::{Checked, Violation};
use crate::mock::link::{Link, Part};
use crate::mock::request::{Entry, Request};
use crate::mock::store::{Answer, Store, WALL_START_US};

/// The window of replies, unless a scenario changes it.
const WINDOW: u32 = 1024;
/// The most connections of one session, and the most bytes of one scenario. They bound the kit's memory.
const LINKS_MAX: usize = 1000;
const RECEIVED_BYTES_MAX: usize = 16 << 20;
/// The server's clock at the start. The low 32 bits of absolute deadlines wrap around 12 s later.
const CLOCK_START_NS: u64 = (3 << 32) * 100_000 - 12_000_000_000;
/// How many requests a failure shows.
const TRAIL_SIZE: usize = 3;

/// What the threads of the sockets deliver.
pub(crate) enum SocketEvent {
    Accepted { port: usize, stream: TcpStream },
    Received { link: usize, bytes: Vec<u8> },
    Ended { link: usize },
}

/// Delivers an event to the session, and returns false once the session has ended.
pub(crate) type Deliver = Arc<dyn Fn(SocketEvent) -> bool + Send + Sync>;

/// A listening socket. It stays bound for the whole session, so that no other process can receive the driver's traffic.
pub(crate) struct Port {
    pub(crate) address: SocketAddr,
    /// The node that answers. Without one, connections are closed at once.
    pub(crate) node: Option<u32>,
}

pub(crate) struct Cluster {
    pub(crate) store: Store,
    /// The reply to HELLO, apart from the namespaces and the fields of the connection.
    pub(crate) welcome: Welcome,
    pub(crate) ports: Vec<Port>,
    pub(crate) links: Vec<Link>,
    /// For new connections.
    pub(crate) tls: Option<Arc<rustls::ServerConfig>>,
    /// What HELLO must contain; empty without a login.
    pub(crate) credential: Vec<u8>,
    pub(crate) window: u32,
    /// The driver is known to have received `window`.
    pub(crate) enforces_window: bool,
    /// This node replies to nothing until [`Cluster::resume`].
    pub(crate) silent_node: Option<u32>,
    /// How far the server's monotonic clock has jumped ahead.
    pub(crate) clock_jump: Duration,
    /// The HELLOs of this scenario.
    pub(crate) hellos: Vec<Rc<Request>>,
    /// The other requests of this scenario, except for PING and for those that had expired on arrival.
    pub(crate) seen: Vec<Rc<Request>>,
    /// The requests that the scenario has not taken yet.
    pub(crate) inbox: VecDeque<Rc<Request>>,
    /// The requests that a failure shows.
    pub(crate) trail: VecDeque<Rc<Request>>,
    stalled: Vec<Rc<Request>>,
    received_bytes: usize,
    started: Instant,
    deliver: Deliver,
}

impl Cluster {
    /// Starts the nodes of `welcome`, and fills in their addresses. Node N listens at `ports[N - 1]`.
    pub(crate) fn start(welcome: Welcome, deliver: Deliver) -> io::Result<Cluster> {
        let mut cluster = Cluster {
            store: Store::new(),
            welcome,
            ports: Vec::new(),
            links: Vec::new(),
            tls: None,
            credential: Vec::new(),
            window: WINDOW,
            enforces_window: false,
            silent_node: None,
            clock_jump: Duration::ZERO,
            hellos: Vec::new(),
            seen: Vec::new(),
            inbox: VecDeque::new(),
            trail: VecDeque::new(),
            stalled: Vec::new(),
            received_bytes: 0,
            started: Instant::now(),
            deliver,
        };
        for index in 0..cluster.welcome.nodes.len() {
            let address = cluster.listen(Some(cluster.welcome.nodes[index].id.0))?;
            cluster.welcome.nodes[index].address = address.to_string();
        }
        Ok(cluster)
    }

    /// Opens another port.
    pub(crate) fn listen(&mut self, node: Option<u32>) -> io::Result<SocketAddr> {
        self.listen_at("127.0.0.1:0", node)
    }

    pub(crate) fn listen_at(&mut self, address: &str, node: Option<u32>) -> io::Result<SocketAddr> {
        let listener = TcpListener::bind(address)?;
        let (address, port) = (listener.local_addr()?, self.ports.len());
        let deliver = Arc::clone(&self.deliver);
        thread::spawn(move || {
            let mut streams = listener.incoming().map_while(Result::ok);
            streams.all(|stream| deliver(SocketEvent::Accepted { port, stream }))
        });
        self.ports.push(Port { address, node });
        Ok(address)
    }

    /// Fails the requests that a scenario has left without a reply, and forgets what it has seen.
    pub(crate) fn reset(&mut self) {
        (self.window, self.enforces_window) = (WINDOW, false);
        self.inbox.clear();
        for request in std::mem::take(&mut self.seen) {
            let outstanding = self.links[request.link].outstanding.get(&request.header.request_id);
            if outstanding.is_some_and(|it| Rc::ptr_eq(it, &request)) {
                self.fail(&request, Status::MAY_BE_APPLIED);
            }
        }
        self.hellos.clear();
        self.trail.clear();
        self.received_bytes = 0;
    }

    /// The latest requests, for the message of a failure.
    pub(crate) fn trail(&self) -> String {
        let requests: Vec<String> = self.trail.iter().map(ToString::to_string).collect();
        match requests.is_empty() {
            true => "the server saw no request".to_owned(),
            false => format!("the server last saw {}", requests.join(", ")),
        }
    }

    /// The server's wall clock, which differs from the host's by months.
    pub(crate) fn wall_us(&self) -> u64 {
        WALL_START_US + u64::try_from(self.started.elapsed().as_micros()).unwrap_or(0)
    }

    fn clock(&self) -> ServerTime {
        let elapsed = self.started.elapsed() + self.clock_jump;
        ServerTime(CLOCK_START_NS + u64::try_from(elapsed.as_nanos()).unwrap_or(0))
    }

    /// The entries of this scenario with this key, in order of arrival.
    pub(crate) fn attempts(&self, key: &str) -> Vec<&Entry> {
        let entries = self.seen.iter().flat_map(|request| &request.entries);
        entries.filter(|entry| entry.key == key.as_bytes()).collect()
    }

    // ---- receiving --------------------------------------------------------------------------

    pub(crate) fn handle(&mut self, event: SocketEvent) -> Checked {
        match event {
            SocketEvent::Accepted { port, stream } => {
                let Some(node) = self.ports[port].node else { return Ok(()) };
                if self.links.len() == LINKS_MAX {
                    let rule = "rule 17, share one connection per node and shard";
                    return Err(Violation::of(
                        rule,
                        format!("{LINKS_MAX} connections were opened"),
                    ));
                }
                let (index, deliver) = (self.links.len(), Arc::clone(&self.deliver));
                // An error means that the driver has closed the connection already.
                if let Ok(link) = Link::open(stream, node, self.tls.clone(), move |bytes| {
                    deliver(match bytes {
                        Some(bytes) => SocketEvent::Received { link: index, bytes },
                        None => SocketEvent::Ended { link: index },
                    })
                }) {
                    self.links.push(link);
                }
            }
            SocketEvent::Received { link, bytes } => {
                self.received_bytes += bytes.len();
                if self.received_bytes > RECEIVED_BYTES_MAX {
                    return Err(Violation::new("the driver sends requests without end"));
                }
                for (header, body) in self.links[link].receive(&bytes)? {
                    self.admit(link, header, body)?;
                }
            }
            SocketEvent::Ended { link } => self.links[link].close(),
        }
        Ok(())
    }

    /// Checks the rules that apply to every request.
    fn admit(&mut self, index: usize, header: FrameHeader, body: Vec<u8>) -> Checked {
        let now = self.clock();
        let link = &mut self.links[index];
        let origin = request::Origin { link: index, node: link.node, shard: link.shard };
        let request = Rc::new(Request::decode(origin, header, body, now)?);
        if self.trail.len() == TRAIL_SIZE {
            self.trail.pop_front();
        }
        self.trail.push_back(Rc::clone(&request));
        if link.outstanding.insert(header.request_id, Rc::clone(&request)).is_some() {
            let rule = "rule 8, do not reuse the ID of an outstanding request";
            return Err(Violation::of(rule, format!("ID {} was reused", header.request_id)));
        }
        let (count, window) = (link.outstanding.len(), self.window);
        if self.enforces_window && count > window as usize {
            let detail = format!("{count} requests are outstanding, and the window is {window}");
            return Err(Violation::of("rule 9, stay within the window", detail));
        }
        match request.opcode {
            Opcode::Hello => self.hellos.push(Rc::clone(&request)),
            Opcode::Ping => {}
            _ if request.has_expired() => {}
            _ => self.seen.push(Rc::clone(&request)),
        }
        if self.silent_node == Some(request.node) {
            self.stalled.push(request);
            return Ok(());
        }
        self.dispatch(request)
    }

    /// Lets the silent node process what it has received.
    pub(crate) fn resume(&mut self) -> Checked {
        self.silent_node = None;
        std::mem::take(&mut self.stalled).into_iter().try_for_each(|it| self.dispatch(it))
    }

    fn dispatch(&mut self, request: Rc<Request>) -> Checked {
        let link = &self.links[request.link];
        if let Some(hello) = request.hello() {
            self.greet(&request, &hello);
            return Ok(());
        }
        let Some(features) = link.features else {
            return match link.is_open {
                true => Err(Violation::of("the protocol", "the first request is not HELLO")),
                false => Ok(()),
            };
        };
        let missing = request.features() & !features;
        if missing != 0 {
            let rule = "rule 5, use only the features that the reply to HELLO contains";
            return Err(Violation::of(rule, format!("a request needs the feature {missing}")));
        }
        let is_draining = link.is_draining;
        if request.has_expired() || link.reported_at.elapsed() > Duration::from_secs(1) {
            self.report_clock(&request);
        }
        if is_draining {
            self.fail(&request, Status::SHUTTING_DOWN);
        } else if request.has_expired() {
            let failure = Failure::new(Status::EXPIRED, "arrived late").detail(ARRIVED_LATE);
            self.reply(&request, &failure.into());
        } else if request.opcode == Opcode::Ping {
            self.reply(&request, &Answer::ok(request.body.clone()));
        } else {
            self.inbox.push_back(request);
        }
        Ok(())
    }

    fn greet(&mut self, request: &Request, hello: &Hello<'_>) {
        let is_first = self.links[request.link].features.is_none();
        let refusal = if ![0, self.welcome.cluster].contains(&hello.cluster) {
            Some(Status::WRONG_CLUSTER)
        } else if hello.shard != ANY_SHARD && hello.shard >= self.welcome.shard_count {
            Some(Status::BAD_REQUEST)
        } else {
            (is_first && hello.credential != self.credential).then_some(Status::DENIED)
        };
        if let Some(status) = refusal {
            self.send_close(request.link, status);
            return self.links[request.link].close();
        }
        let wall_us = self.wall_us();
        let link = &mut self.links[request.link];
        if is_first && hello.shard != ANY_SHARD {
            link.shard = hello.shard;
        }
        let mut welcome = Welcome {
            node: OriginId(link.node),
            shard: link.shard,
            features: self.welcome.features & hello.features,
            wall_us,
            namespaces: self.store.namespaces.clone(),
            ..self.welcome.clone()
        };
        for node in welcome.nodes.iter_mut().filter(|_| hello.wants & want::IPS != 0) {
            node.address += " 127.0.0.1";
        }
        link.features = Some(welcome.features);
        let mut body = Vec::new();
        welcome.encode_with(hello.wants, &topology::GROWTH_LIMITS, &mut body);
        let mut parts = self.parts(request, &Answer::ok(body));
        parts.extend(self.clock_report(request).filter(|_| is_first));
        self.links[request.link].send(&parts);
    }

    fn clock_report(&mut self, request: &Request) -> Option<Part> {
        let report = ClockReport { request_id: request.header.request_id, clock: self.clock() };
        let link = &mut self.links[request.link];
        link.reported_at = Instant::now();
        link.has(FEATURE_DEADLINE).then(|| Cluster::event(&report.encode()))
    }

    fn report_clock(&mut self, request: &Request) {
        let report = self.clock_report(request);
        self.links[request.link].send(report.as_slice());
    }

    // ---- replying ---------------------------------------------------------------------------

    /// An EVENT frame. Its window is always the largest, and a driver must ignore it.
    pub(crate) fn event(body: &[u8]) -> Part {
        let head = Head { time_or_window: WINDOW, opcode: EVENT, ..Head::default() };
        Part { head, body: body.to_vec() }
    }

    /// Executes a request, and returns its answer without sending it.
    pub(crate) fn execute(&mut self, request: &Request) -> Answer {
        self.execute_except(request, &mut |_| None)
    }

    /// Like [`Cluster::execute`], but the entries for which `refuse` returns a failure are not executed.
    fn execute_except(
        &mut self,
        request: &Request,
        refuse: &mut dyn FnMut(&Entry) -> Option<Failure<'static>>,
    ) -> Answer {
        let store = &mut self.store;
        let mut execute = |entry| refuse(entry).map_or_else(|| store.execute(entry), Answer::from);
        match request.opcode {
            Opcode::Get | Opcode::Put | Opcode::Delete => execute(&request.entries[0]),
            Opcode::Changes if request.watch().is_some() => execute(&request.entries[0]),
            Opcode::Batch => {
                let answers: Vec<_> = (0..)
                    .zip(&request.entries)
                    .map(|(index, entry)| (index, entry.verb, execute(entry)))
                    .collect();
                let mut results = BatchResults::new(answers.last().map_or(0, |it| it.0 + 1));
                // Results may come in any order.
                for (index, verb, answer) in answers.iter().rev() {
                    results.raw(*index, *verb, answer.status, &answer.body);
                }
                Answer::ok(results.into_body())
            }
            _ => match (request.scan(), request.changes()) {
                (Some(scan), _) => pages::serve(store, &scan),
                (_, Some(changes)) => feed::serve(store, &changes),
                _ => Status::UNSUPPORTED.into(),
            },
        }
    }

    /// The frames of a reply. The request is no longer outstanding.
    pub(crate) fn parts(&mut self, request: &Request, answer: &Answer) -> Vec<Part> {
        let link = &mut self.links[request.link];
        link.outstanding.remove(&request.header.request_id);
        let has_old_map = link.has(FEATURE_MAP)
            && request.opcode != Opcode::Hello
            && ![0, map_hint(self.welcome.map_version)].contains(&request.header.code);
        let head = Head {
            request_id: request.header.request_id,
            time_or_window: self.window,
            code: answer.status.0,
            opcode: request.opcode.reply(),
            flags: if has_old_map { flag::OLD_MAP } else { 0 },
        };
        Part::split(head, &answer.body)
    }

    /// Executes a request, and returns the frames of its reply without sending them.
    pub(crate) fn prepare(&mut self, request: &Request) -> Vec<Part> {
        let answer = self.execute(request);
        self.parts(request, &answer)
    }

    pub(crate) fn reply(&mut self, request: &Request, answer: &Answer) {
        let parts = self.parts(request, answer);
        self.links[request.link].send(&parts);
    }

    /// Executes a request and replies, as a healthy node does.
    pub(crate) fn answer(&mut self, request: &Request) {
        self.answer_except(request, |_| None);
    }

    /// Like [`Cluster::answer`], but the entries for which `refuse` returns a failure get that instead.
    pub(crate) fn answer_except(
        &mut self,
        request: &Request,
        mut refuse: impl FnMut(&Entry) -> Option<Failure<'static>>,
    ) {
        let answer = self.execute_except(request, &mut refuse);
        self.reply(request, &answer);
    }

    /// Replies with an error, without executing the request.
    pub(crate) fn fail(&mut self, request: &Request, status: Status) {
        self.reply(request, &status.into());
    }

    /// Sends CLOSE, and leaves the connection open.
    pub(crate) fn send_close(&mut self, link: usize, status: Status) {
        let head = Head {
            time_or_window: self.window,
            code: status.0,
            opcode: Opcode::Close.reply(),
            ..Head::default()
        };
        self.links[link].is_draining = true;
        self.links[link].send(&Part::split(head, &Answer::from(status).body));
    }

    pub(crate) fn close_all(&mut self) {
        self.links.iter_mut().for_each(Link::close);
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.close_all();
        for port in &self.ports {
            // Wakes the port's thread, which finds that the session has ended.
            let _ = TcpStream::connect_timeout(&port.address, Duration::from_secs(1));
        }
    }
}
