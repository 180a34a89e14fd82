//! The rows of the table: operations that check their own results.
//!
//! Invariant: each row of a client has its own keys, because these rows run at the same time. The rows of an operator
//! follow them, one after the other.

mod missing_nodes;
mod watches;

use std::collections::BTreeMap;

use annulus_cluster::NodeId;
use annulus_engine::model::items::{item_key, split_item_key};
use annulus_engine::model::{Kind, Record, Token, TokenRange, WallMicros};
use annulus_net::changes_reader::{ChangesReader, Until};
use annulus_net::wire::changes::Watermark;
use annulus_net::wire::fields::{Condition, OperationFlags};
use annulus_net::wire::operation::Get;
use annulus_net::wire::range::Selection;
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::response::{ReadPageRef, ReadReply, decode_write};
use annulus_net::wire::scan::{RANGE, READS, Scan};
use annulus_net::wire::{Operation, Status, WriteOptions};
use annulus_node::commands::{Command, ItemsCreation, Named, NsChange};
use annulus_node::metadata::compression::Compression;
use annulus_node::metadata::member_commands::JOIN;
use annulus_node::metadata::namespaces::{Availability, Mode, Schema, Settings};
use futures_util::future::LocalBoxFuture;

use self::missing_nodes::{copy_without_missing_nodes, follow_without_missing_nodes};
use self::watches::watches;
use super::limits::{Need, is_limited};
use super::session::{Failure, Outcome, Reply, Session, expect};
use super::{MS, Run, SECOND};
use crate::cluster::{LWW, SimCluster, users};
use crate::resp::Reply as RedisReply;

/// Keys of a row: enough for most partitions.
const KEYS: usize = 32;
/// Time for a write to reach the replicas that its quorum did not need.
const REPLICATION_NANOS: u64 = 300 * MS;
/// Time for a cursor to cover a write. In a healthy cluster, that takes up to 2 s.
const CURSOR_NANOS: u64 = 6 * SECOND;
const STALENESS_MS: u32 = 4_000;

/// A row of the table.
pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) needs: Need,
    pub(super) namespace: Namespace,
    pub(super) action: Action,
}

/// The namespace of a row. Unless it is shared, it has the row's name.
#[derive(Clone, Copy, Debug)]
pub(super) enum Namespace {
    Keys(Mode),
    Items,
    Feed(Mode),
    Shared(&'static str),
}

pub(super) type Client = fn(Session, Before) -> LocalBoxFuture<'static, Outcome>;

#[derive(Clone, Copy)]
pub(super) enum Action {
    Client(Client),
    /// Repeatable requests through a driver, which begin at once with the impairment.
    Driver(Client),
    Operator(fn(&mut Run) -> Outcome),
}

/// What a row's namespace contained before the impairment.
#[derive(Clone, Debug, Default)]
pub(super) struct Before {
    /// Each is its own value.
    keys: Vec<Vec<u8>>,
    /// A cursor that covers them, if there is a feed.
    cursor: Watermark,
}

const LWW_KEYS: Namespace = Namespace::Keys(Mode::Lww);
const SIBLING_KEYS: Namespace = Namespace::Keys(Mode::Siblings);
const REGISTER_KEYS: Namespace = Namespace::Keys(Mode::Linearizable);
const LWW_FEED: Namespace = Namespace::Feed(Mode::Lww);
const REGISTER_FEED: Namespace = Namespace::Feed(Mode::Linearizable);
const DEFAULT: Namespace = Namespace::Shared("default");
const REDIS: Namespace = Namespace::Shared("redis-0");

macro_rules! client {
    ($name:literal, $needs:ident, $namespace:expr, $function:ident) => {
        client!($name, $needs, $namespace, $function, Client)
    };
    ($name:literal, $needs:ident, $namespace:expr, $function:ident, $action:ident) => {
        Row {
            name: $name,
            needs: Need::$needs,
            namespace: $namespace,
            action: Action::$action(|session, before| Box::pin($function(session, before))),
        }
    };
}

const fn operator(name: &'static str, needs: Need, function: fn(&mut Run) -> Outcome) -> Row {
    Row { name, needs, namespace: DEFAULT, action: Action::Operator(function) }
}

pub(super) const ROWS: &[Row] = &[
    client!("keys-lww", Quorum, LWW_KEYS, single_keys),
    client!("keys-siblings", Quorum, SIBLING_KEYS, single_keys),
    client!("keys-linearizable", Majority, REGISTER_KEYS, single_keys),
    client!("increments", Majority, REGISTER_KEYS, increments),
    client!("batches-lww", Quorum, LWW_KEYS, batches),
    client!("batches-siblings", Quorum, SIBLING_KEYS, batches),
    client!("batches-linearizable", Majority, REGISTER_KEYS, batches),
    client!("scans-lww", Quorum, LWW_KEYS, scans),
    client!("scans-siblings", Quorum, SIBLING_KEYS, scans),
    client!("scans-linearizable", Majority, REGISTER_KEYS, scans),
    client!("ranges", Quorum, Namespace::Items, ranges),
    client!("feed-records", Quorum, LWW_FEED, feed_records),
    client!("feed-cursor", Watermark, LWW_FEED, feed_cursor),
    client!("feed-copy", Watermark, LWW_FEED, feed_copy),
    client!("feed-cursor-missing", Quorum, LWW_FEED, follow_without_missing_nodes),
    client!("feed-copy-missing", Quorum, LWW_FEED, copy_without_missing_nodes),
    client!("feed-records-linearizable", Majority, REGISTER_FEED, feed_records),
    client!("feed-cursor-linearizable", MajorityAndWatermark, REGISTER_FEED, feed_cursor),
    client!("feed-copy-linearizable", Majority, REGISTER_FEED, copy_without_missing_nodes),
    client!("watches", Majority, REGISTER_KEYS, watches),
    client!("bounded-staleness", Watermark, LWW_KEYS, bounded_staleness),
    client!("redis-commands", Majority, REDIS, redis_commands),
    client!("redis-transactions", Majority, REDIS, redis_transactions),
    client!("redis-scripts", Majority, REDIS, redis_scripts),
    client!("namespace-changes", Quorum, DEFAULT, namespace_changes),
    client!("user-changes", Quorum, DEFAULT, user_changes),
    client!("driver-keys-lww", Quorum, LWW_KEYS, unconditional_keys, Driver),
    client!("driver-keys-linearizable", Majority, REGISTER_KEYS, single_keys, Driver),
    client!("driver-batches-lww", Quorum, LWW_KEYS, batches, Driver),
    client!("driver-batches-linearizable", Majority, REGISTER_KEYS, batches, Driver),
    operator("backup-and-restore", Need::Quorum, backup_and_restore),
    operator("archive-and-restore", Need::Quorum, archive_and_restore),
    operator("join", Need::Quorum, join),
    operator("moves-off-the-node", Need::OldReplicas, moves_off_the_node),
    operator("moves-to-the-new-node", Need::Clocks, moves_to_the_new_node),
    operator("all-moves", Need::AllReplicas, all_moves),
];

impl Row {
    pub(super) fn namespace_name(&self) -> &'static str {
        match self.namespace {
            Namespace::Shared(name) => name,
            _ => self.name,
        }
    }

    /// The schema with this row's namespace.
    pub(super) fn create_namespace(&self, mut schema: Schema) -> Schema {
        let mode = match self.namespace {
            Namespace::Shared(_) => return schema,
            Namespace::Keys(mode) | Namespace::Feed(mode) => mode,
            Namespace::Items => Mode::Lww,
        };
        let usual = schema.get(LWW).expect("it always exists").settings();
        let availability = usual.availability.filter(|_| mode != Mode::Linearizable);
        let settings = Settings { mode: Some(mode), availability, ..usual };
        if let Namespace::Items = self.namespace {
            let creation = ItemsCreation::new(NsChange { name: self.name.to_owned(), settings });
            let ordinary = creation.ordinary().apply(&schema, Compression::Lz4);
            let created = creation.complete(ordinary.expect("the name is free"));
            return created.expect("the cluster is finalized").changed.expect("it is new");
        }
        schema.create(self.name, &settings, Compression::Lz4).expect("the name is free");
        if let Namespace::Feed(_) = self.namespace {
            schema.set_feed(self.name, 3_600_000, WallMicros(1)).expect("the cluster is finalized");
        }
        schema
    }

    /// Fills the row's namespace while the cluster is healthy.
    pub(super) async fn prepare(&self, mut session: Session) -> Outcome<Before> {
        let keys = match self.namespace {
            Namespace::Shared(_) => return Ok(Before::default()),
            Namespace::Items => items(0..KEYS),
            Namespace::Keys(_) | Namespace::Feed(_) => keys("old", KEYS),
        };
        put_all(&mut session, &keys).await?;
        let mut before = Before { keys, cursor: Watermark::default() };
        if let Namespace::Feed(_) = self.namespace {
            let mut mirror = Mirror::new(&session, &Before::default(), Until::CaughtUp);
            mirror.follow(&mut session, |it| it.reader.is_finished()).await?;
            before.cursor = mirror.reader.cursor().expect("the reader has finished");
        }
        Ok(before)
    }
}

pub(super) fn keys(prefix: &str, count: usize) -> Vec<Vec<u8>> {
    (0..count).map(|number| format!("{prefix}{number:04}").into_bytes()).collect()
}

/// Keys of items, in four groups.
fn items(numbers: std::ops::Range<usize>) -> Vec<Vec<u8>> {
    let key = |it: usize| item_key(&[b"abcd"[it % 4]], format!("{it:04}").as_bytes());
    numbers.map(|number| key(number).expect("a short key")).collect()
}

/// Puts that give each key itself as its value.
pub(super) fn puts<'a>(session: &Session, keys: &'a [Vec<u8>]) -> Vec<Operation<'a>> {
    keys.iter().map(|key| session.write(key, Some(key), WriteOptions::default())).collect()
}

fn gets<'a>(session: &Session, keys: &'a [Vec<u8>]) -> Vec<Operation<'a>> {
    keys.iter().map(|key| Operation::Get(session.get(key))).collect()
}

/// Writes with the contexts that these reads of the keys have returned; deletes if there is no value.
fn replacements<'a>(
    session: &Session,
    (keys, reads): (&'a [Vec<u8>], &'a [Reply]),
    value: Option<&'a [u8]>,
) -> Outcome<Vec<Operation<'a>>> {
    let write = |(key, read): (&'a Vec<u8>, &'a Reply)| {
        let context = Some(ReadReply::decode(&read.body)?.facts.context);
        let context = context.filter(|it| !it.is_empty());
        Ok(session.write(key, value, WriteOptions { context, ..WriteOptions::default() }))
    };
    keys.iter().zip(reads).map(write).collect()
}

fn expect_status(what: &str, replies: &[Reply], status: Status) -> Outcome {
    replies.iter().try_for_each(|reply| expect(what, reply.status, status))
}

/// Checks that each read has returned only its key as the value.
fn expect_own_values(keys: &[Vec<u8>], reads: &[Reply]) -> Outcome {
    keys.iter().zip(reads).try_for_each(|(key, it)| expect("get", it.values()?, vec![key.clone()]))
}

async fn put_all(session: &mut Session, keys: &[Vec<u8>]) -> Outcome<Vec<Reply>> {
    let replies = session.each(&puts(session, keys)).await?;
    expect_status("put", &replies, Status::OK).map(|()| replies)
}

async fn get_all(session: &mut Session, keys: &[Vec<u8>]) -> Outcome<Vec<Reply>> {
    let reads = session.each(&gets(session, keys)).await?;
    expect_own_values(keys, &reads).map(|()| reads)
}

async fn delete_all(session: &mut Session, keys: &[Vec<u8>]) -> Outcome {
    let reads = session.each(&gets(session, keys)).await?;
    let deletes = replacements(session, (keys, &reads), None)?;
    expect_status("delete", &session.each(&deletes).await?, Status::OK)
}

/// Adds keys and deletes half of the old ones. Returns the keys that exist then, sorted.
async fn change_keys(session: &mut Session, before: &Before) -> Outcome<Vec<Vec<u8>>> {
    let (new, (deleted, kept)) = (keys("new", KEYS), before.keys.split_at(before.keys.len() / 2));
    put_all(session, &new).await?;
    delete_all(session, deleted).await?;
    Ok([&new, kept].concat())
}

async fn single_keys(mut session: Session, before: Before) -> Outcome {
    read_and_write(&mut session, before).await?;
    conditions(&mut session).await
}

async fn unconditional_keys(mut session: Session, before: Before) -> Outcome {
    read_and_write(&mut session, before).await
}

async fn read_and_write(session: &mut Session, before: Before) -> Outcome {
    let new = keys("new", KEYS);
    get_all(session, &before.keys).await?;
    put_all(session, &new).await?;
    let all = [before.keys, new].concat();
    let reads = get_all(session, &all).await?;
    let overwrites = replacements(session, (&all, &reads), Some(b"second"))?;
    expect_status("overwrite", &session.each(&overwrites).await?, Status::OK)?;
    for read in session.each(&gets(session, &all)).await? {
        expect("get after an overwrite", read.values()?, vec![b"second".to_vec()])?;
    }
    delete_all(session, &all).await?;
    let reads = session.each(&gets(session, &all)).await?;
    expect_status("get after a delete", &reads, Status::NOT_FOUND)
}

async fn conditions(session: &mut Session) -> Outcome {
    let keys = keys("conditional", KEYS);
    let put = |session: &Session, number: usize, condition| {
        // Restores and imports use conditions in every mode.
        let flags = OperationFlags::STALE_OK;
        let options = WriteOptions { condition, flags, ..WriteOptions::default() };
        session.write(&keys[number], Some(&keys[number]), options)
    };
    let if_absent: Vec<_> = (0..KEYS).map(|it| put(session, it, Condition::IfAbsent)).collect();
    let created = session.each(&if_absent).await?;
    expect_status("put if absent", &created, Status::OK)?;
    // Outside linearizable namespaces, only the coordinator's replica checks a condition.
    session.scripted.sleep(REPLICATION_NANOS).await;
    expect_status(
        "repeated put if absent",
        &session.each(&if_absent).await?,
        Status::CONDITION_FALSE,
    )?;
    let mut if_version = Vec::new();
    for (number, reply) in created.iter().enumerate() {
        let version = decode_write(&reply.body)?.version;
        if_version.push(put(session, number, Condition::IfVersion(version)));
    }
    expect_status("put if version", &session.each(&if_version).await?, Status::OK)
}

async fn increments(mut session: Session, _: Before) -> Outcome {
    let (keys, delta) = (keys("counter", KEYS), 5i64.to_le_bytes());
    let options = WriteOptions { flags: OperationFlags::ADD, ..WriteOptions::default() };
    let adds: Vec<_> = keys.iter().map(|key| session.write(key, Some(&delta), options)).collect();
    for sum in [5, 10, 15] {
        for reply in session.each(&adds).await? {
            expect("add", decode_write(&reply.body)?.sum()?, sum)?;
        }
    }
    Ok(())
}

async fn batches(mut session: Session, _: Before) -> Outcome {
    let keys = keys("batch", session.batch_size);
    expect_status("put", &session.batch(&puts(&session, &keys)).await?, Status::OK)?;
    let reads = session.batch(&gets(&session, &keys)).await?;
    expect_own_values(&keys, &reads)?;
    let deletes = replacements(&session, (&keys, &reads), None)?;
    expect_status("delete", &session.batch(&deletes).await?, Status::OK)?;
    let reads = session.batch(&gets(&session, &keys[..KEYS])).await?;
    expect_status("get after a delete", &reads, Status::NOT_FOUND)
}

/// Adds the keys of a page to `found`, and returns where the next page begins.
async fn read_page(
    session: &mut Session,
    (flags, first, after): (u16, Token, &[u8]),
    found: &mut Vec<Vec<u8>>,
) -> Outcome<Option<(Token, Vec<u8>)>> {
    let last = if flags & RANGE == 0 { TokenRange::FULL.last } else { first };
    let (namespace, range, node) =
        (session.namespace, TokenRange { first, last }, session.next_node());
    let scan = Scan { namespace, count_max: 0, bytes_max: 0, flags, range, after };
    let reply = session.call(node, Outgoing::Scan(scan)).await?;
    let page = ReadPageRef::decode(&reply.body)?;
    for (key, read) in &page.reads {
        let values = read.values.iter().map(|it| it.value.to_vec()).collect();
        expect("values in a page", values, vec![key.to_vec()])?;
        found.push(key.to_vec());
    }
    Ok(page.next.map(|(token, key)| (token, key.to_vec())))
}

/// The requests of an export.
async fn scans(mut session: Session, before: Before) -> Outcome {
    let expected = change_keys(&mut session, &before).await?;
    for node in session.nodes.clone() {
        session.nodes = vec![node];
        let (mut found, mut next) = (Vec::new(), Some((Token::MIN, Vec::new())));
        while let Some((first, after)) = next {
            next = read_page(&mut session, (READS, first, &after), &mut found).await?;
        }
        found.sort();
        expect("scan", &found, &expected)?;
    }
    Ok(())
}

async fn read_range(session: &mut Session, selection: Selection<'_>) -> Outcome<Vec<Vec<u8>>> {
    let (mut found, after) = (Vec::new(), selection.to_vec());
    let next = read_page(session, (RANGE | READS, Token::MIN, &after), &mut found).await?;
    expect("the page after a short range", next, None).map(|()| found)
}

/// A range delete is a range read and a batch of deletes, as in the drivers.
async fn ranges(mut session: Session, before: Before) -> Outcome {
    let new = items(KEYS..2 * KEYS);
    put_all(&mut session, &new).await?;
    let all = [before.keys, new].concat();
    for group in b"abcd".chunks(1) {
        let select = |is_selected: fn(&[u8]) -> bool| {
            let has = |key: &&Vec<u8>| {
                split_item_key(key).is_some_and(|it| it.0 == group && is_selected(it.1))
            };
            all.iter().filter(has).cloned().collect::<Vec<_>>()
        };
        let found = read_range(&mut session, Selection::new(group, b"", b"0048")).await?;
        expect("range", &found, &select(|item| item < b"0048".as_slice()))?;
        let delete = |key| session.write(key, None, WriteOptions::default());
        let deletes: Vec<_> = found.iter().map(Vec::as_slice).map(delete).collect();
        expect_status("range delete", &session.batch(&deletes).await?, Status::OK)?;
        let found = read_range(&mut session, Selection::new(group, b"", b"")).await?;
        expect("range after a delete", found, select(|item| item >= b"0048".as_slice()))?;
    }
    Ok(())
}

/// A reader of a feed, and what it has received.
struct Mirror {
    reader: ChangesReader,
    old_keys: Vec<Vec<u8>>,
    records: BTreeMap<Vec<u8>, Record>,
    patience_nanos: u64,
}

impl Mirror {
    fn new(session: &Session, before: &Before, until: Until) -> Mirror {
        let reader = ChangesReader::new(session.namespace, before.cursor, Vec::new(), until);
        let (old_keys, records) = (before.keys.clone(), BTreeMap::new());
        Mirror { reader, old_keys, records, patience_nanos: CURSOR_NANOS }
    }

    /// The keys that exist, sorted.
    fn keys(&self) -> Vec<Vec<u8>> {
        let written = self.records.values().filter(|it| it.kind == Kind::Put).map(|it| &it.key);
        let unchanged = self.old_keys.iter().filter(|key| !self.records.contains_key(*key));
        let mut keys: Vec<_> = written.chain(unchanged).cloned().collect();
        keys.sort();
        keys
    }

    async fn follow(
        &mut self,
        session: &mut Session,
        is_done: impl Fn(&Mirror) -> bool,
    ) -> Outcome {
        let (until, node) =
            (session.scripted.now().after_nanos(self.patience_nanos), session.next_node());
        while !is_done(self) {
            if session.scripted.now() > until {
                let node = self.reader.slowest_node();
                return Err(Failure::Unavailable(format!("the feed waits for ID {node}")));
            }
            let lanes = std::iter::from_fn(|| self.reader.next_request());
            let (lanes, bodies): (Vec<_>, Vec<_>) = lanes.map(|it| (it.0, it.1.to_vec())).unzip();
            assert!(!lanes.is_empty(), "an unfinished reader has a request");
            let requests: Vec<_> = bodies.iter().map(|body| Outgoing::Changes(body)).collect();
            let replies = session.pipeline(node, &requests).await?;
            for (lane, reply) in lanes.into_iter().zip(replies) {
                for record in self.reader.accept(lane, &reply.body)? {
                    let known = self.records.get(record.key);
                    if known.is_none_or(|known| known.as_ref().version() < record.version()) {
                        self.records.insert(record.key.to_vec(), record.to_owned());
                    }
                }
            }
        }
        Ok(())
    }
}

/// A reader that follows the feed receives new writes, whether or not its cursor advances.
async fn feed_records(mut session: Session, before: Before) -> Outcome {
    if !before.cursor.names_a_feed() {
        // A new cluster has no such reader. `feed_copy` shows whether one can begin.
        return Ok(());
    }
    let expected = change_keys(&mut session, &before).await?;
    let mut mirror = Mirror::new(&session, &before, Until::Stopped);
    mirror.follow(&mut session, |it| it.keys() == expected).await
}

async fn feed_cursor(mut session: Session, before: Before) -> Outcome {
    let expected = change_keys(&mut session, &before).await?;
    let mut mirror = Mirror::new(&session, &before, Until::CaughtUp);
    mirror.follow(&mut session, |it| it.reader.is_finished()).await?;
    expect("mirror", mirror.keys(), expected)
}

async fn feed_copy(mut session: Session, before: Before) -> Outcome {
    let expected = change_keys(&mut session, &before).await?;
    let mut mirror = Mirror::new(&session, &Before::default(), Until::CaughtUp);
    mirror.follow(&mut session, |it| it.reader.is_finished()).await?;
    expect("copy", mirror.keys(), expected)
}

/// The reads wait until their bound excludes the time before the impairment, and must then find the writes.
async fn bounded_staleness(mut session: Session, before: Before) -> Outcome {
    let keys = change_keys(&mut session, &before).await?;
    session.scripted.sleep(u64::from(STALENESS_MS) * MS + REPLICATION_NANOS).await;
    let get = |key| Operation::Get(Get { max_staleness_ms: STALENESS_MS, ..session.get(key) });
    let reads: Vec<_> = keys.iter().map(Vec::as_slice).map(get).collect();
    expect_own_values(&keys, &session.each(&reads).await?)
}

async fn redis_commands(mut session: Session, _: Before) -> Outcome {
    let names: Vec<String> = (0..KEYS).map(|number| format!("string{number}")).collect();
    let pairs: Vec<String> = names.iter().map(|name| format!("{name} {name}")).collect();
    let (first, second) = (session.redis().await?, session.redis().await?);
    first.call(&format!("MSET {}", pairs.join(" "))).await?;
    let values = RedisReply::Array(names.iter().map(|name| RedisReply::text(name)).collect());
    expect("MGET", second.call(&format!("MGET {}", names.join(" "))).await?, values)?;
    let deleted = first.call(&format!("DEL {}", names.join(" "))).await?;
    expect("DEL", deleted, RedisReply::Integer(KEYS as i64))?;
    for name in &names[..8] {
        first.call(&format!("INCR counter-{name}|HSET hash-{name} field value")).await?;
        expect(
            "INCR",
            second.call(&format!("INCR counter-{name}")).await?,
            RedisReply::Integer(2),
        )?;
        let field = second.call(&format!("HGET hash-{name} field")).await?;
        expect("HGET", field, RedisReply::text("value"))?;
    }
    Ok(())
}

async fn redis_transactions(mut session: Session, _: Before) -> Outcome {
    let (first, second) = (session.redis().await?, session.redis().await?);
    for key in (0..KEYS).map(|number| format!("watched{number}")) {
        second.call(&format!("WATCH {key}")).await?;
        let replies = first.call(&format!("WATCH {key}|MULTI|INCR {key}|INCR {key}|EXEC")).await?;
        expect("EXEC", replies, RedisReply::Array([1, 2].map(RedisReply::Integer).into()))?;
        let replies = second.call(&format!("MULTI|INCR {key}|EXEC")).await?;
        expect("EXEC after a change", replies, RedisReply::Null)?;
    }
    Ok(())
}

pub(super) const INCREMENT_SCRIPT: &str = "return(redis.call('INCR',KEYS[1]))";

async fn redis_scripts(mut session: Session, _: Before) -> Outcome {
    let loaded = session.redis().await?.call(&format!("SCRIPT LOAD {INCREMENT_SCRIPT}")).await?;
    let RedisReply::Text(hash) = loaded else {
        return Err(Failure::Wrong(format!("SCRIPT LOAD: found {loaded:?}")));
    };
    for count in 1..=session.nodes.len() as i64 {
        let redis = session.redis().await?;
        for number in 0..KEYS / 2 {
            let reply = redis.call(&format!("EVALSHA {hash} 1 scripted{number}")).await?;
            expect("EVALSHA", reply, RedisReply::Integer(count))?;
        }
    }
    Ok(())
}

async fn run_command(session: &mut Session, command: &Command) -> Outcome<serde_json::Value> {
    session.admin(command.name(), &command.arguments()).await
}

/// Checks that every node refuses a get with this status.
async fn expect_refusals(session: &mut Session, status: Status) -> Outcome {
    for node in session.nodes.clone() {
        let get = Outgoing::Operation(Operation::Get(session.get(b"key")));
        match session.call(node, get).await {
            Err(Failure::Unavailable(error)) if error.contains(status.name()) => {}
            other => return Err(Failure::Wrong(format!("found {other:?}, expected {status}"))),
        }
    }
    Ok(())
}

async fn namespace_changes(mut session: Session, _: Before) -> Outcome {
    let (name, keys) = ("created".to_owned(), keys("new", KEYS));
    let settings =
        Settings { n: Some(3), availability: Some(Availability::Ap), ..Settings::default() };
    let create = Command::NsCreate(NsChange { name: name.clone(), settings });
    let id = run_command(&mut session, &create).await?["id"].as_u64();
    let id = id.and_then(|id| u32::try_from(id).ok());
    session.namespace.0 = id.ok_or_else(|| Failure::Wrong("the reply has no ID".to_owned()))?;
    put_all(&mut session, &keys).await?;
    let settings = Settings { ttl_ms: Some(3_600_000), ..Settings::default() };
    run_command(&mut session, &Command::NsSet(NsChange { name: name.clone(), settings })).await?;
    get_all(&mut session, &keys).await?;
    run_command(&mut session, &Command::NsDrop(Named { name })).await?;
    expect_refusals(&mut session, Status::NO_NAMESPACE).await
}

async fn user_changes(mut session: Session, _: Before) -> Outcome {
    const NAME: &str = "added";
    run_command(&mut session, &users::add(NAME, &[], &["read"])).await?;
    let keys = keys("absent", KEYS);
    let reads = session.as_user(NAME).each(&gets(&session, &keys)).await?;
    expect_status("get of the new user", &reads, Status::NOT_FOUND)?;
    run_command(&mut session, &Command::UserDrop(Named { name: NAME.to_owned() })).await?;
    expect_refusals(&mut session.as_user(NAME), Status::DENIED).await
}

/// Carries out the planned restores. The checkers compare them with the histories of the background clients.
fn restore(run: &mut Run) -> Outcome {
    let (checked, refused) = run.cluster.restores();
    run.cluster.restore_all();
    match run.cluster.restores() {
        after if after.0 > checked && after.1 == refused => Ok(()),
        _ => Err(Failure::Unavailable(run.last_event())),
    }
}

fn backup_and_restore(run: &mut Run) -> Outcome {
    match run.cluster.back_up_with_journals() {
        true => restore(run),
        false => Err(Failure::Unavailable(run.last_event())),
    }
}

fn archive_and_restore(run: &mut Run) -> Outcome {
    // The first step contains the beginning of the impairment.
    run.cluster.archive();
    run.cluster.archive();
    run.cluster.drive(300 * MS);
    run.cluster.plan_restore(1_000);
    run.cluster.drive(300 * MS);
    run.cluster.archive();
    restore(run)
}

/// The cluster accepts a new node, which starts.
fn join(run: &mut Run) -> Outcome {
    let arguments = run.cluster.next_join().expect("there is a spare node");
    let node = u32::try_from(run.cluster.member_numbers().len()).expect("a few nodes");
    let mut session = run.session("default");
    run.finish(async move { session.admin(JOIN, &arguments).await })?;
    run.wait("the new node does not start", 5 * SECOND, |it| it.is_up(node))
}

/// Waits until `is_done` holds for the moves, and checks that keys survive them.
fn await_moves(run: &mut Run, needs: Need, is_done: impl Fn(&SimCluster) -> bool) -> Outcome {
    let (mut session, keys) = (run.session("default"), keys(&format!("{needs:?}"), KEYS));
    run.finish(put_all(&mut session, &keys))?;
    // Simulated time is expensive, so the wait is short if it is expected to fail.
    let seconds = if is_limited(run.column, run.node_count, needs) { 2 } else { 120 };
    let moved = run.wait("", seconds * SECOND, is_done);
    moved.map_err(|_| Failure::Unavailable(run.cluster.describe_moves()))?;
    run.finish(get_all(&mut session, &keys)).map(drop)
}

/// Waits for the partitions that move only to the new node, and that `is_selected` by their old and new replicas.
fn await_moves_to_new_node(
    run: &mut Run,
    needs: Need,
    is_selected: impl Fn(&[NodeId], &[NodeId]) -> bool,
) -> Outcome {
    let observer = run.other(1);
    await_moves(run, needs, |cluster| {
        let Some((topology, map)) = cluster.topology_of(observer) else { return false };
        let newest = map.members.iter().map(|member| member.info.id).max();
        let is_waiting = |partition| {
            let [old, new] = [map.placement(partition).at, map.last()]
                .map(|layout| topology.replicas_on(partition, layout));
            is_selected(old, new) && new.iter().filter(|it| !old.contains(it)).eq(&newest)
        };
        !map.partitions().any(is_waiting)
    })
}

/// The partitions in which the new node only takes the impaired node's place have moved.
fn moves_off_the_node(run: &mut Run) -> Outcome {
    let victim = NodeId(run.victim + 1);
    await_moves_to_new_node(run, Need::OldReplicas, |old, new| {
        old.iter().filter(|it| !new.contains(it)).eq([&victim])
    })
}

fn moves_to_the_new_node(run: &mut Run) -> Outcome {
    await_moves_to_new_node(run, Need::Clocks, |_, _| true)
}

fn all_moves(run: &mut Run) -> Outcome {
    await_moves(run, Need::AllReplicas, |it| it.map().is_some_and(|map| map.is_settled()))
}
