//! Clients of ordered items in a simulated cluster. They write batches of items and read pages of ranges, on any shard
//! of any node, and record both in an [`ItemHistory`].
//!
//! Invariant: an item has one writer, which never writes it again after a write with an unknown outcome.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use annulus_engine::model::items::{item_key, split_item_key};
use annulus_engine::model::{Instant, NamespaceId, Token, TokenRange};
use annulus_engine::sim::Rng;
use annulus_net::client_connection::{ClientConnection, Event, Lost};
use annulus_net::wire::hello::{FEATURE_ITEMS, Hello};
use annulus_net::wire::range::Selection;
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::response::{ReadPageRef, decode_batch, decode_write};
use annulus_net::wire::scan::{RANGE, READS, REVERSE, Scan};
use annulus_net::wire::{Class, Delete, Level, Operation, Put, Status, Ttl, WriteOptions};
use annulus_node::ConnectionKey;
use annulus_node::commands::{ItemsCreation, NsChange};
use annulus_node::metadata::compression::Compression;
use annulus_node::metadata::namespaces::{Mode, Settings};

use super::client::ClientAction;
use super::wires::Output;
use super::{LWW, SimCluster, host};
use crate::item_history::{Group, ItemHistory, ItemWrite, Page, WriteOutcome, group_name};

const MS: u64 = 1_000_000;
/// The numbers of these clients: above those of operators, and below those of Redis clients.
const NUMBERS: Range<u32> = 384..512;
/// How long a client waits for a reply, in nanoseconds.
const PATIENCE_NANOS: u64 = 3_000 * MS;

/// The load of the clients.
#[derive(Clone, Debug)]
pub(crate) struct ItemOptions {
    pub(crate) clients: u32,
    /// Items of a group.
    pub(crate) items: u32,
    /// Most writes of a batch.
    pub(crate) batch_max: u64,
    /// Percentage of the writes of a live item that delete it.
    pub(crate) delete_percent: u64,
    /// The consistency levels, each with the fewest replicas that it reads. The last one reads all.
    pub(crate) levels: Vec<(Level, u8)>,
    /// The most nodes that are removed, each of which can leave a key with one replica less.
    pub(crate) removals_max: u8,
    /// The longest pause between two requests of a client, in nanoseconds.
    pub(crate) pause_nanos_max: u64,
}

/// The simulated clients of ordered items, and their history.
#[derive(Debug, Default)]
pub(super) struct ItemClients {
    clients: Vec<ItemClient>,
    history: ItemHistory,
}

/// What a client does.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    Working,
    Quiet,
    /// It reads these groups completely, from all replicas.
    Auditing(Vec<Group>),
}

#[derive(Debug)]
enum Request {
    /// With the fewest nodes that must acknowledge them.
    Writes(Group, Vec<u32>, u8),
    Page(Page),
}

#[derive(Debug)]
struct ItemClient {
    number: u32,
    nodes: u32,
    rng: Rng,
    options: ItemOptions,
    groups: Vec<Group>,
    phase: Phase,
    connections_made: u64,
    /// Its key, its state, and whether the server has answered HELLO.
    connection: Option<(ConnectionKey, ClientConnection, bool)>,
    waiting: Option<Request>,
    /// The rest of the range that is being read.
    next_page: Option<Page>,
    /// The context of the last acknowledged write of each item.
    contexts: BTreeMap<(Group, u32), Vec<u8>>,
    next_at: Instant,
}

/// Whether the connection belongs to one of these clients.
pub(super) fn is_item_client(key: ConnectionKey) -> bool {
    NUMBERS.contains(&number_of(key))
}

fn number_of(key: ConnectionKey) -> u32 {
    u32::try_from(key.0 & 0xffff_ffff).expect("half of a key")
}

fn item_of(key: &[u8]) -> u32 {
    let (_, item) = split_item_key(key).expect("the key of an item");
    u32::from_be_bytes(item.try_into().expect("an item is a number"))
}

impl ItemClients {
    pub(super) fn next_at(&self) -> Option<Instant> {
        self.clients.iter().filter_map(ItemClient::next_at).min()
    }

    pub(super) fn set_quiet(&mut self, is_quiet: bool) {
        let phase = if is_quiet { Phase::Quiet } else { Phase::Working };
        self.clients.iter_mut().for_each(|client| client.phase = phase.clone());
    }

    /// Runs the clients whose next action is due.
    pub(super) fn act(&mut self, now: Instant, actions: &mut Vec<ClientAction>) {
        for client in
            self.clients.iter_mut().filter(|it| it.next_at().is_some_and(|next| next <= now))
        {
            client.act(now, &mut self.history, actions);
        }
    }

    pub(super) fn deliver(
        &mut self,
        key: ConnectionKey,
        output: Output,
        now: Instant,
        actions: &mut Vec<ClientAction>,
    ) {
        let client = &mut self.clients[(number_of(key) - NUMBERS.start) as usize];
        let Some((_, wire, is_open)) = client.connection.as_mut().filter(|it| it.0 == key) else {
            return;
        };
        let Output::Bytes(bytes) = output else { return client.disconnect(now, actions) };
        let (mut reply, was_open) = (None, *is_open);
        let received = wire.receive(&bytes, &mut |event| match event {
            Event::Welcome(_) => *is_open = true,
            Event::Reply(it) => reply = Some((it.status, it.body.to_vec())),
            Event::Goodbye { .. } | Event::OldMap { .. } | Event::TimedOut { .. } => {}
        });
        if reply.is_some() || *is_open != was_open {
            client.pause(now);
        }
        if let Some((status, body)) = reply {
            client.answered(status, &body, now, &mut self.history);
        }
        match received {
            Ok(()) => {}
            Err(Lost::Refused { .. }) => client.disconnect(now, actions),
            Err(lost) => panic!("client {}: {lost}", client.number),
        }
    }
}

impl ItemClient {
    fn next_at(&self) -> Option<Instant> {
        (self.phase != Phase::Quiet || self.waiting.is_some()).then_some(self.next_at)
    }

    fn pause(&mut self, now: Instant) {
        self.next_at = now.after_nanos(self.rng.between(0, self.options.pause_nanos_max));
    }

    fn act(&mut self, now: Instant, history: &mut ItemHistory, actions: &mut Vec<ClientAction>) {
        self.next_at = now.after_nanos(PATIENCE_NANOS);
        let mut out = Vec::new();
        match self.connection.take() {
            None => {
                self.connections_made += 1;
                let key = ConnectionKey(self.connections_made << 32 | u64::from(self.number));
                let node = u32::try_from(self.rng.below(self.nodes.into())).expect("a few nodes");
                let hello = Hello { name: "items", features: FEATURE_ITEMS, ..Hello::default() };
                self.connection =
                    Some((key, ClientConnection::new(&hello, Instant(u64::MAX), &mut out), false));
                actions.extend([ClientAction::Connect(key, node), ClientAction::Send(key, out)]);
            }
            Some((key, mut wire, true)) if self.waiting.is_none() && !self.rng.one_in(8) => {
                let deadline = now.after_nanos(self.rng.between(100 * MS, PATIENCE_NANOS / 2));
                let mut send =
                    |request: &Outgoing<'_>| wire.send(now, deadline, 0, request, &mut out).is_ok();
                let is_sent = match self.phase == Phase::Working && self.rng.one_in(2) {
                    true => self.write(now, history, &mut send),
                    false => self.read(now, &mut send),
                };
                wire.fill_output(&mut out, usize::MAX);
                self.connection = Some((key, wire, true));
                actions.push(ClientAction::Send(key, out));
                if !is_sent {
                    self.disconnect(now, actions);
                }
            }
            connection => {
                self.connection = connection;
                self.disconnect(now, actions);
            }
        }
    }

    /// The outcome of writes in flight stays unknown.
    fn disconnect(&mut self, now: Instant, actions: &mut Vec<ClientAction>) {
        actions.extend(self.connection.take().map(|(key, ..)| ClientAction::Close(key)));
        self.waiting = None;
        self.next_at = now.after_nanos(self.rng.between(MS, 20 * MS));
    }

    fn level(&mut self) -> (Level, u8) {
        self.options.levels[self.rng.index(self.options.levels.len())]
    }

    fn item(&mut self) -> u32 {
        u32::try_from(self.rng.below(self.options.items.into())).expect("below a number of items")
    }

    /// Writes some consecutive ones of this client's items. Returns whether anything was sent.
    fn write(
        &mut self,
        now: Instant,
        history: &mut ItemHistory,
        send: &mut dyn FnMut(&Outgoing<'_>) -> bool,
    ) -> bool {
        let group = self.groups[self.rng.index(self.groups.len())];
        let (first, count) = (self.item(), self.rng.between(1, self.options.batch_max));
        let (ItemOptions { items, clients, delete_percent, .. }, number) =
            (self.options.clone(), self.number);
        let own = (first..items).chain(0..first).filter(|item| item % clients == number % clients);
        let mut planned = Vec::new();
        for item in own.take(usize::try_from(count).expect("a small batch")) {
            let writes = history.writes.get(&(group, item)).map_or(&[][..], Vec::as_slice);
            let last = writes.iter().rfind(|write| write.outcome != WriteOutcome::Refused);
            if last.is_none_or(|last| last.outcome != WriteOutcome::Unknown) {
                let is_delete = last.is_some_and(|last| !last.is_delete)
                    && self.rng.below(100) < delete_percent;
                let key = item_key(&group_name(group), &item.to_be_bytes()).expect("a short key");
                planned.push((item, key, (!is_delete).then(|| writes.len().to_string())));
            }
        }
        let (token, namespace, (level, acks_min)) = (Token::MIN, group.0, self.level());
        let operations = planned.iter().map(|(item, key, value)| {
            let context = self.contexts.get(&(group, *item)).map(Vec::as_slice);
            let options = WriteOptions { level, context, ..WriteOptions::default() };
            match value.as_ref().map(|value| value.as_bytes().into()) {
                Some(value) => {
                    Operation::Put(Put { token, namespace, key, value, ttl: Ttl::Never, options })
                }
                None => Operation::Delete(Delete { token, namespace, key, options }),
            }
        });
        if planned.is_empty() || !send(&Outgoing::Batch(&operations.collect::<Vec<_>>())) {
            return false;
        }
        for (item, _, value) in &planned {
            let write = ItemWrite {
                is_delete: value.is_none(),
                sent: now,
                outcome: WriteOutcome::Unknown,
                version: None,
            };
            history.writes.entry((group, *item)).or_default().push(write);
        }
        let acks_min = acks_min.saturating_sub(self.options.removals_max);
        self.waiting =
            Some(Request::Writes(group, planned.iter().map(|it| it.0).collect(), acks_min));
        true
    }

    /// Requests the next page of the last range, or the first page of another one.
    fn read(&mut self, now: Instant, send: &mut dyn FnMut(&Outgoing<'_>) -> bool) -> bool {
        let (all, ends) = (0..self.options.items, [self.item(), self.item()]);
        let (group, bounds, (level, replicas)) = match &self.phase {
            Phase::Auditing(groups) => {
                (groups[groups.len() - 1], all, self.options.levels[self.options.levels.len() - 1])
            }
            _ => {
                let bounds = if self.rng.one_in(2) {
                    all
                } else {
                    ends[0].min(ends[1])..ends[0].max(ends[1]) + 1
                };
                (self.groups[self.rng.index(self.groups.len())], bounds, self.level())
            }
        };
        let (count_max, is_reverse) = ([0, 1, 5, 50, 1000][self.rng.index(5)], self.rng.one_in(2));
        let page = Page {
            group,
            bounds,
            is_reverse,
            count_max,
            replicas,
            sent: now,
            replied: now,
            items: Vec::new(),
            last: None,
        };
        let page = match self
            .next_page
            .clone()
            .filter(|_| self.phase != Phase::Working || !self.rng.one_in(3))
        {
            Some(Page { group, bounds, is_reverse, .. }) => {
                Page { group, bounds, is_reverse, ..page }
            }
            None => page,
        };
        let (name, from, to) = (
            group_name(page.group),
            page.bounds.start.to_be_bytes(),
            page.bounds.end.to_be_bytes(),
        );
        let from = if page.bounds.start == 0 { &[][..] } else { &from };
        let to = if page.bounds.end == self.options.items { &[][..] } else { &to };
        let mut selection = Selection::new(&name, from, to);
        selection.level = level;
        let scan = Scan {
            namespace: page.group.0,
            count_max,
            bytes_max: [0, 0, 2_000][self.rng.index(3)],
            flags: RANGE | READS | if page.is_reverse { REVERSE } else { 0 },
            range: TokenRange { first: Token::MIN, last: Token::MIN },
            after: &selection.to_vec(),
        };
        self.waiting = Some(Request::Page(page));
        send(&Outgoing::Scan(scan))
    }

    fn answered(&mut self, status: Status, body: &[u8], now: Instant, history: &mut ItemHistory) {
        match self.waiting.take() {
            Some(Request::Writes(group, items, acks_min)) => {
                let mut end = |item: u32, status: Status, body: &[u8]| {
                    let write = history.writes.get_mut(&(group, item)).and_then(|it| it.last_mut());
                    let write = write.expect("it was sent");
                    write.outcome = match status.class() {
                        Class::Answered => {
                            let info = decode_write(body).expect("a valid reply");
                            assert!(
                                info.durable >= acks_min,
                                "levels: {info:?} is below {acks_min}"
                            );
                            match info.context {
                                [] => write.version = Some(info.version),
                                context => {
                                    self.contexts.insert((group, item), context.to_vec());
                                }
                            }
                            WriteOutcome::Acknowledged { at: now, replicas: info.primary }
                        }
                        Class::Refused | Class::NotStarted => WriteOutcome::Refused,
                        Class::MayBeApplied => WriteOutcome::Unknown,
                    };
                };
                if status != Status::OK {
                    return items.into_iter().for_each(|item| end(item, status, body));
                }
                let results = decode_batch(body, &mut |result| {
                    end(items[result.index as usize], result.status, result.body);
                    Ok(())
                });
                results.expect("a valid reply");
            }
            Some(Request::Page(page)) if status == Status::OK => {
                self.page_read(page, body, now, history)
            }
            Some(Request::Page(_)) | None => {}
        }
    }

    fn page_read(&mut self, mut page: Page, body: &[u8], now: Instant, history: &mut ItemHistory) {
        let reply = ReadPageRef::decode(body).expect("a valid page");
        for (key, read) in &reply.reads {
            let number = |value: Vec<u8>| String::from_utf8(value).ok()?.parse().ok();
            let values = read
                .values
                .iter()
                .map(|it| number(it.value.to_vec()).expect("a value that was written"));
            page.items.push((item_of(key), values.max().expect("a listed item has a value")));
        }
        (page.replied, page.last) = (now, reply.next.map(|(_, key)| item_of(key)));
        let rest = page.last.map(|last| {
            if page.is_reverse { page.bounds.start..last } else { last + 1..page.bounds.end }
        });
        self.next_page = rest.filter(|it| !it.is_empty()).map(|bounds| Page {
            bounds,
            items: Vec::new(),
            ..page
        });
        if let (Phase::Auditing(groups), None) = (&mut self.phase, &self.next_page) {
            groups.pop();
            if groups.is_empty() {
                self.phase = Phase::Quiet;
            }
        }
        history.pages.push(page);
    }
}

impl SimCluster {
    /// Adds two namespaces of ordered items to nodes that have not started yet, and clients that use them.
    pub(crate) fn serve_items(&mut self, options: &ItemOptions) {
        let mut schema =
            self.common.schemas[0].as_deref().expect("the first node is a member").clone();
        let (usual, mut groups) =
            (schema.get(LWW).expect("it always exists").settings(), Vec::new());
        for (name, mode, group_count) in
            [("items", Mode::Lww, 2), ("item-siblings", Mode::Siblings, 1)]
        {
            let settings = Settings { mode: Some(mode), ..usual.clone() };
            let creation = ItemsCreation::new(NsChange { name: name.to_owned(), settings });
            let ordinary =
                creation.ordinary().apply(&schema, Compression::Lz4).expect("the name is free");
            schema = creation
                .complete(ordinary)
                .expect("the cluster is finalized")
                .changed
                .expect("it is new");
            let id: NamespaceId = schema.by_name(name).expect("it was created").id;
            groups.extend((0..group_count).map(|group| (id, group)));
        }
        let schema = Rc::new(schema);
        self.common.generations.borrow_mut().note(host::node_id(0), &schema);
        self.common.schemas.iter_mut().flatten().for_each(|first| *first = Rc::clone(&schema));
        let (nodes, now) = (self.node_count(), self.now());
        let client = |number| ItemClient {
            number,
            nodes,
            rng: self.rng.fork(),
            options: options.clone(),
            groups: groups.clone(),
            phase: Phase::Working,
            connections_made: 0,
            connection: None,
            waiting: None,
            next_page: None,
            contexts: BTreeMap::new(),
            next_at: now,
        };
        self.items.clients = NUMBERS.take(options.clients as usize).map(client).collect();
    }

    /// Reads every group completely from all replicas. Returns whether that has ended in time.
    pub(crate) fn audit_items(&mut self) -> bool {
        let is_done = |cluster: &SimCluster| cluster.items.next_at().is_none();
        self.drive_until(self.now().after_nanos(PATIENCE_NANOS), is_done);
        let auditor = &mut self.items.clients[0];
        (auditor.phase, auditor.next_page) = (Phase::Auditing(auditor.groups.clone()), None);
        auditor.options.pause_nanos_max = MS;
        self.drive_until(self.now().after_nanos(120_000 * MS), is_done)
    }

    /// What the clients of items have done so far.
    pub(crate) fn item_history(&self) -> &ItemHistory {
        &self.items.history
    }
}
