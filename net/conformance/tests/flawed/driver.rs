//! A small driver in a test program, with one defect that its argument names. Without an argument, it passes the
//! scenarios that `tests/defects.rs` runs. It has no TLS, batches, failover or retry budget.

#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "threads of a test program, not of a shard"
)]

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::{Arc, Condvar, LazyLock, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use std::{env, thread};

use annulus_model::items::item_key;
use annulus_model::{Instant as ServerTime, NamespaceId, Token, TokenRange, crc};
use annulus_wire::deadline::{self, ClockReport};
use annulus_wire::frame::{EVENT, FRAME_BODY_MAX, HEADER_SIZE, REPLY, flag};
use annulus_wire::hello::{
    FEATURE_DEADLINE, FEATURE_HEDGE, FEATURE_ITEMS, Hello, Replica, Welcome,
};
use annulus_wire::range::Selection;
use annulus_wire::request::Outgoing;
use annulus_wire::response::{decode_failure, decode_first_value};
use annulus_wire::scan::{RANGE, Scan};
use annulus_wire::slices::{FrameWriter, Head};
use annulus_wire::{
    Class, Delete, FrameHeader, Get, Level, Operation, OperationFlags, Put, Status, Ttl,
    WriteOptions,
};

static DEFECT: LazyLock<String> = LazyLock::new(|| env::args().nth(1).unwrap_or_default());

fn has(defect: &str) -> bool {
    *DEFECT == defect
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread panics")
}

type Reply = (Status, Vec<u8>);

#[derive(Default)]
struct State {
    writer: FrameWriter,
    last_id: u32,
    window: usize,
    /// The opcode of each outstanding request, and the slices of its reply so far.
    outstanding: BTreeMap<u32, (u8, Vec<u8>)>,
    replies: BTreeMap<u32, Reply>,
    clock: Option<(Instant, ServerTime)>,
    is_closed: bool,
}

struct Connection {
    stream: TcpStream,
    state: Mutex<State>,
    changed: Condvar,
}

impl Connection {
    fn open(address: &str, shard: u32) -> Option<(Arc<Connection>, Welcome)> {
        let stream = TcpStream::connect(address).ok()?;
        let state = Mutex::new(State { window: 1, ..State::default() });
        let connection = Arc::new(Connection { stream, state, changed: Condvar::new() });
        let reader = Arc::clone(&connection);
        thread::spawn(move || {
            let mut position = 0;
            while reader.read_frame(&mut position).is_some() {
                reader.changed.notify_all();
            }
            lock(&reader.state).is_closed = true;
            let _ = reader.stream.shutdown(Shutdown::Both);
            reader.changed.notify_all();
        });
        let hedge = if has("plain-hedges") { FEATURE_HEDGE } else { 0 };
        let hello =
            Hello { shard, features: FEATURE_DEADLINE | FEATURE_ITEMS | hedge, ..Hello::default() };
        let end = Instant::now() + Duration::from_secs(60);
        let (_, body) = connection.attempt(&Outgoing::Hello(hello), end)?;
        Some((connection, Welcome::decode(&body).ok()?))
    }

    /// `None` if the connection must be closed.
    fn read_frame(&self, position: &mut u64) -> Option<()> {
        let mut bytes = [0; HEADER_SIZE];
        (&self.stream).read_exact(&mut bytes).ok()?;
        if has("header-checksum") {
            bytes[20..].fill(0);
            let checksum = crc::of(&bytes);
            bytes[20..].copy_from_slice(&checksum.to_le_bytes());
            *position = 0;
        }
        let header = FrameHeader::decode(&bytes, *position).ok()?;
        *position += header.frame_size() as u64;
        let mut body = vec![0; header.body_size as usize];
        (&self.stream).read_exact(&mut body).ok()?;
        let is_trusted = has("body-checksum") || (has("slice-checksum") && header.is_slice());
        (is_trusted || crc::of(&body) == header.body_checksum).then_some(())?;

        let mut state = lock(&self.state);
        if header.opcode != EVENT || has("event-window") {
            state.window = header.time_or_window as usize;
        }
        if header.opcode == EVENT {
            let report = ClockReport::decode(&body).map(|it| (Instant::now(), it.clock));
            state.clock =
                if has("stale-clock") { state.clock.or(report) } else { report.or(state.clock) };
            return Some(());
        }
        let id = match has("replies-in-order") {
            true => *state.outstanding.keys().next()?,
            false => header.request_id,
        };
        let (opcode, message) = state.outstanding.get_mut(&id)?;
        (header.opcode == *opcode | REPLY || has("any-opcode")).then_some(())?;
        message.extend_from_slice(&body[if header.is_slice() { 8 } else { 0 }..]);
        if !header.is_slice() || message.len() == u32::from_le_bytes(*body.first_chunk()?) as usize
        {
            let (_, message) = state.outstanding.remove(&id)?;
            state.replies.insert(id, (header.status(), message));
        }
        Some(())
    }

    fn wait(&self, end: Instant, is_ready: impl Fn(&State) -> bool) -> MutexGuard<'_, State> {
        let time = end.saturating_duration_since(Instant::now());
        let time = if has("no-timeout") { Duration::from_secs(3600) } else { time };
        let is_waiting = |state: &mut State| !state.is_closed && !is_ready(state);
        self.changed.wait_timeout_while(lock(&self.state), time, is_waiting).expect("no panic").0
    }

    /// `None` if no reply has arrived by `end`.
    fn attempt(&self, request: &Outgoing<'_>, end: Instant) -> Option<Reply> {
        let has_room = |state: &State| state.outstanding.len() < state.window || has("window");
        let mut state = self.wait(end, has_room);
        let left = end.checked_duration_since(Instant::now())?.min(Duration::from_secs(71 * 60));
        state.last_id += 1;
        let is_free =
            |id: &u32| !state.outstanding.contains_key(id) && !state.replies.contains_key(id);
        let id = if has("reused-ids") { (1..).find(is_free)? } else { state.last_id };
        let opcode = request.opcode().request();
        let mut head = Head { request_id: id, opcode, ..Head::default() };
        if deadline::may_write(opcode) && !has("relative-writes") {
            head.flags = flag::ABSOLUTE;
            if let Some((reported, clock)) = state.clock {
                let ahead = end.saturating_duration_since(reported)
                    * if has("late-deadline") { 2 } else { 1 };
                head.time_or_window =
                    deadline::encode(clock.after_nanos(ahead.as_nanos().try_into().ok()?));
            }
        } else if !has("no-deadline") {
            head.time_or_window = left.as_micros().max(1).try_into().ok()?;
        }
        let mut bytes = Vec::new();
        state.writer.message(&mut bytes, head, request.size(), |out| request.encode(out));
        state.writer.flush_slices(&mut bytes, usize::MAX);
        if has("no-slices") && request.size() > FRAME_BODY_MAX {
            let first: &mut [u8; HEADER_SIZE] = bytes.first_chunk_mut()?;
            let (position, header) =
                (0..1 << 20).find_map(|at| Some((at, FrameHeader::decode(first, at).ok()?)))?;
            let body_size = request.size().try_into().ok()?;
            *first = FrameHeader { body_size, ..header }.encode(position);
        }
        if has("plain-hedges") && deadline::may_write(opcode) {
            head.request_id = !id;
            state.writer.message(&mut bytes, head, request.size(), |out| request.encode(out));
        }
        state.outstanding.insert(id, (opcode, Vec::new()));
        (&self.stream).write_all(&bytes).ok()?;
        drop(state);
        let mut state = self.wait(end, |state| state.replies.contains_key(&id));
        if has("reused-ids") || has("forgotten-requests") {
            state.outstanding.remove(&id);
        }
        state.replies.remove(&id)
    }
}

struct Client {
    welcome: Welcome,
    connections: Mutex<BTreeMap<(u32, u32), Arc<Connection>>>,
}

impl Client {
    fn token(&self, namespace: NamespaceId, hashed: &[u8]) -> Token {
        // `hash-9-16` is a wrong hash for keys of 9 to 16 bytes.
        let sizes = DEFECT.strip_prefix("hash-").and_then(|it| it.split_once('-'));
        let is_wrong = sizes.is_some_and(|(least, most)| {
            least.parse().is_ok_and(|it: usize| it <= hashed.len())
                && most.parse().is_ok_and(|it: usize| hashed.len() <= it)
        });
        let namespace = if has("no-placement-group") { NamespaceId(0) } else { namespace };
        Token::of_group(namespace, hashed, self.welcome.hash_seed ^ u64::from(is_wrong))
    }

    fn connection(&self, token: Token) -> Arc<Connection> {
        let Replica { node, shard } = self.welcome.replicas(token)[0];
        let node = if has("first-node") { 1 } else { node.0 };
        let shard = if has("first-shard") { 0 } else { shard };
        let mut connections = lock(&self.connections);
        connections.retain(|_, it| !lock(&it.state).is_closed);
        let address = &self.welcome.nodes[node as usize - 1].address;
        let open = || Connection::open(address, shard).expect("the node is up").0;
        Arc::clone(connections.entry((node, shard)).or_insert_with(open))
    }

    /// The body of the answer, or the word for an error.
    fn call(
        &self,
        request: &Outgoing<'_>,
        token: Token,
        timeout: Duration,
    ) -> Result<Vec<u8>, &'static str> {
        let is_write = deadline::may_write(request.opcode().request());
        let mut end = Instant::now() + timeout;
        for _ in 0..10 {
            let mut pause = Duration::ZERO;
            match self.connection(token).attempt(request, end) {
                None if is_write && !has("resent-writes") => return Err("perhaps"),
                None => {}
                Some((status, body)) => match status.class() {
                    Class::Answered => return Ok(body),
                    Class::Refused => return Err("refused"),
                    Class::MayBeApplied => return Err("perhaps"),
                    Class::NotStarted if has("no-pause") => {}
                    Class::NotStarted => {
                        let failure = decode_failure(status, &body).expect("an error body");
                        pause = Duration::from_millis(failure.retry_after_ms.into());
                    }
                },
            }
            if Instant::now() + pause >= end {
                break;
            }
            thread::sleep(pause);
            if has("timeout-per-attempt") {
                end = Instant::now() + timeout;
            }
        }
        Err("not-started")
    }

    fn execute(&self, words: &[&str]) -> Result<String, &'static str> {
        let option = |name: &str| words.iter().find_map(|word| word.strip_prefix(name));
        let millis = |text: &str| Duration::from_millis(text.parse().expect("a number"));
        let timeout = millis(option("timeout=").unwrap_or("15000"));
        let name = option("ns=").unwrap_or("default");
        let namespace =
            self.welcome.namespaces.iter().find(|it| it.name == name).ok_or("refused")?.id;
        let parts: Vec<Vec<u8>> = words[1].split('/').map(decode).collect();
        let key = &match &parts[..] {
            [group, item] => item_key(group, item).ok_or("refused")?,
            _ => parts[0].clone(),
        };
        let token = self.token(namespace, if has("whole-item-key") { key } else { &parts[0] });
        let (level, options, flags) = (Level::Default, WriteOptions::default(), OperationFlags(0));
        let call = |operation| self.call(&Outgoing::Operation(operation), token, timeout);
        match words[0] {
            "get" => {
                let get = Get {
                    token,
                    namespace,
                    key,
                    level,
                    primary: level,
                    max_staleness_ms: 0,
                    flags,
                };
                let body = call(Operation::Get(get))?;
                return Ok(match decode_first_value(&body).map_err(|_| "refused")?.1 {
                    Some(it) => format!("value {}", String::from_utf8_lossy(&it.value.to_vec())),
                    None => "absent".to_owned(),
                });
            }
            "put" => {
                let value = words[2].as_bytes().into();
                call(Operation::Put(Put {
                    token,
                    namespace,
                    key,
                    value,
                    ttl: Ttl::Default,
                    options,
                }))?;
            }
            "delete" => _ = call(Operation::Delete(Delete { token, namespace, key, options }))?,
            // Only for empty groups.
            "range" => {
                let (after, range) = (&Selection::new(key, b"", b"").to_vec(), TokenRange::FULL);
                let scan =
                    Scan { namespace, count_max: 0, bytes_max: 0, flags: RANGE, range, after };
                self.call(&Outgoing::Scan(scan), token, timeout)?;
            }
            "sleep" => thread::sleep(millis(words[1])),
            _ => return Err("unsupported"),
        }
        Ok("ok".to_owned())
    }
}

fn decode(word: &str) -> Vec<u8> {
    let mut parts = word.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        bytes.push(u8::from_str_radix(&part[..2], 16).expect("two digits"));
        bytes.extend_from_slice(&part.as_bytes()[2..]);
    }
    bytes
}

fn main() {
    let addresses = env::var("ANNULUS_ADDRESS").expect("the kit sets it");
    let first = addresses.split(',').find_map(|address| Connection::open(address, 0));
    let client = &Client { welcome: first.expect("a node is up").1, connections: Mutex::default() };
    let execute = move |command: &str| {
        client.execute(&command.split(' ').collect::<Vec<_>>()).unwrap_or_else(str::to_owned)
    };
    thread::scope(|scope| {
        for line in io::stdin().lines().map_while(Result::ok) {
            match line.split_once(' ').filter(|(tag, _)| tag.starts_with('@')) {
                Some((tag, command)) => {
                    let (tag, command) = (tag.to_owned(), command.to_owned());
                    scope.spawn(move || println!("{tag} {}", execute(&command)));
                }
                None => println!("{}", execute(&line)),
            }
        }
    });
}
