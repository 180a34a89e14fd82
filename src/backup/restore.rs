//! Fills namespaces of any cluster from a backup: reads all shards of the backup side by side, merges what they hold of each
//! key, and writes the result like a client.
//!
//! Invariant: a namespace is filled only if it is empty, so nothing that is there can get lost or mixed. Values keep their
//! moment of expiry; versions and contexts are those of the new cluster.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use annulus_engine::model::{Kind, NamespaceId, Record, RecordRef, Timestamp, Token, TokenRange};
use annulus_engine::runtime::Runtime as _;
use annulus_engine::shard::ScanRequest;
use annulus_net::client::{
    BatchOperation, Client, Error, Namespace, ReadOptions, ScanOptions, WriteOptions,
};
use annulus_net::wire::status::{Class, Status};
use annulus_net::wire::{OperationFlags, Ttl};
use futures_util::StreamExt as _;
use futures_util::future::{join_all, try_join_all};
use futures_util::stream::FuturesUnordered;
use indicatif::ProgressBar;
use serde_json::Value;

use super::manifest::{Backup, StoredNamespace};
use super::merge::{Found, live_values};
use super::source::{HostRuntime, SourceShard, Whole, open};
use super::target::Target;
use super::{Connector, Result, Trouble, archive, ask, trouble};
use crate::commands::{Command, NsChange};
use crate::metadata::namespaces::{Mode, Settings};

/// Parts of the ring that are read at once, so that all nodes are busy.
pub(super) const PARTS: usize = 16;
/// Batches of each part that wait for their answers.
const BATCHES_MAX: usize = 3;
/// Operations and bytes of a batch.
const BATCH_COUNT: usize = 500;
const BATCH_BYTES: usize = 256 << 10;
/// Memory for the records that were read ahead, in bytes.
const AHEAD_BYTES: usize = 256 << 20;
/// Memory of a record besides its key and value.
const RECORD_SIZE: usize = 96;
/// How long the cluster may refuse or not answer.
const PATIENCE: Duration = Duration::from_secs(300);
const TIMEOUT: Duration = Duration::from_secs(30);

/// What is wanted.
#[derive(Clone, Debug, Default)]
pub(crate) struct Wish {
    /// Namespaces of the backup, and their names in the cluster; none: all.
    pub(crate) namespaces: Vec<(String, String)>,
    /// Up to when writes are restored, if not up to the moment of the backup.
    pub(crate) at: Option<Timestamp>,
}

/// What was done.
#[derive(Clone, Debug, Default)]
pub(crate) struct Restored {
    pub(crate) namespaces: Vec<String>,
    pub(crate) keys: u64,
    /// Size of their keys and values.
    pub(crate) bytes: u64,
    /// Nodes some of whose files are damaged: what only they had is missing.
    pub(crate) damaged_nodes: BTreeSet<u32>,
}

/// Where the keys of a namespace go.
struct Destination {
    namespace: Namespace,
    mode: Mode,
}

type Destinations = BTreeMap<NamespaceId, Destination>;

/// Restores a backup. `dir` is for temporary files.
pub(crate) async fn restore(
    connector: &Connector,
    target: &Target,
    backup: &Backup,
    wish: &Wish,
    dir: &std::path::Path,
    bar: &ProgressBar,
) -> Result<Restored> {
    let client = connector.connect(None).await?;
    let wanted = choose(backup, wish)?;
    let (moment, later) = match wish.at {
        None => (Timestamp(backup.moment), Vec::new()),
        Some(at) => (at, archive::chain(target, backup.moment, at.0).await?),
    };
    let whole = &Whole { backup, later: &later, moment };
    let opened = whole.shards().map(|shard| async move { open(target, dir, whole, &shard).await });
    let (mut shards, mut damaged) = (Vec::new(), BTreeSet::new());
    let mut last = None;
    for (opened, (node, ..)) in join_all(opened).await.into_iter().zip(whole.shards()) {
        match opened {
            Ok(shard) => shards.push(shard),
            // Other nodes may have what it had.
            Err(trouble @ Trouble::Negative(_)) => {
                tracing::warn!(%trouble, "a shard of the backup is left out");
                damaged.insert(node);
                last = Some(trouble);
            }
            Err(trouble) => return Err(trouble),
        }
    }
    if let Some(trouble) = last.filter(|_| shards.is_empty()) {
        return Err(trouble);
    }
    let (destinations, names) = prepare(&client, &wanted).await?;
    let restoring = Restoring {
        shards,
        destinations,
        keys: Cell::new(0),
        bytes: Cell::new(0),
        damaged: RefCell::new(damaged),
        bar,
        page: (AHEAD_BYTES / PARTS / whole.shards().count().max(1)).clamp(64 << 10, 4 << 20),
    };
    let groups = restoring.destinations.keys().map(|id| id.placement_group().range());
    let groups: BTreeMap<Token, TokenRange> = groups.map(|range| (range.first, range)).collect();
    let parts = groups.values().flat_map(|range| split(*range));
    let parts: Vec<TokenRange> = parts.collect();
    bar.set_length(parts.len() as u64);
    let written = parts.into_iter().map(|part| restoring.restore(part));
    try_join_all(written).await?;
    let (keys, bytes) = (restoring.keys.get(), restoring.bytes.get());
    let damaged_nodes = restoring.damaged.take();
    for shard in restoring.shards {
        // Its files are temporary.
        let _ = shard.close().await;
    }
    Ok(Restored { namespaces: names, keys, bytes, damaged_nodes })
}

fn split(range: TokenRange) -> impl Iterator<Item = TokenRange> {
    let width = (range.last.0 - range.first.0) / PARTS as u64 + 1;
    (0..PARTS as u64).map(move |part| {
        let first = range.first.0 + part * width;
        TokenRange { first: Token(first), last: Token((first + (width - 1)).min(range.last.0)) }
    })
}

/// The namespaces to restore, and their new names.
fn choose(backup: &Backup, wish: &Wish) -> Result<Vec<(StoredNamespace, String)>> {
    for (at, (name, new_name)) in wish.namespaces.iter().enumerate() {
        if wish.namespaces[..at].iter().any(|(other, new)| other == name || new == new_name) {
            let what = format!("--ns {name}={new_name}: each namespace can be named once");
            return Err(Trouble::Usage(what));
        }
    }
    if wish.namespaces.is_empty() {
        return Ok(backup.namespaces.iter().map(|it| (it.clone(), it.name.clone())).collect());
    }
    let found = wish.namespaces.iter().map(|(name, new_name)| {
        let stored = backup.namespaces.iter().find(|it| it.name == *name);
        let missing = || {
            let names: Vec<&str> = backup.namespaces.iter().map(|it| it.name.as_str()).collect();
            let names = names.join(", ");
            Trouble::Negative(format!("the backup has no namespace `{name}`, but: {names}"))
        };
        Ok((stored.ok_or_else(missing)?.clone(), new_name.clone()))
    });
    found.collect()
}

/// Creates the namespaces that are missing, and refuses those that have data.
async fn prepare(
    client: &Client,
    wanted: &[(StoredNamespace, String)],
) -> Result<(Destinations, Vec<String>)> {
    let listed: Value = ask(client, &Command::NsList, TIMEOUT).await?;
    let rows = listed["namespaces"].as_array().map(Vec::as_slice).unwrap_or_default();
    let mode_of = |name: &str| {
        let row = rows.iter().find(|row| row["name"] == name)?;
        serde_json::from_value::<Mode>(row["mode"].clone()).ok()
    };
    // All are looked at before the first is made.
    for (stored, name) in wanted {
        let Some(mode) = mode_of(name) else { continue };
        let is_empty = async {
            let options = ScanOptions { count_max: 1, ..ScanOptions::default() };
            let mut scanner = client.namespace(name).await?.scan(options);
            Ok::<_, Error>(scanner.next_page().await?.is_none())
        };
        let other = stored.settings.mode.is_some_and(|it| it != mode);
        let problem = match is_empty.await.map_err(trouble)? {
            true if other => "exists with another mode",
            true => continue,
            false => "has keys already",
        };
        let or_drop = match name.as_str() {
            // It always exists.
            "default" => String::new(),
            name => format!(", or drop it first with `annulus ns drop {name}`"),
        };
        return Err(Trouble::Negative(format!(
            "the namespace `{name}` {problem}: restore it beside with `--ns {}={name}-restored`{or_drop}",
            stored.name
        )));
    }
    let (mut destinations, mut names) = (Destinations::new(), Vec::new());
    for (stored, name) in wanted {
        if mode_of(name).is_none() {
            create(client, name, &stored.settings).await?;
        }
        let namespace = client.namespace(name).await.map_err(trouble)?;
        let mode = stored.settings.mode.unwrap_or(Mode::Lww);
        destinations.insert(NamespaceId(stored.id), Destination { namespace, mode });
        names.push(name.clone());
    }
    Ok((destinations, names))
}

/// Creates a namespace. Copies by data centre are spread over all if the cluster has others.
async fn create(client: &Client, name: &str, settings: &Settings) -> Result<()> {
    let of = |settings| Command::NsCreate(NsChange { name: name.to_owned(), settings });
    let created = ask::<Value>(client, &of(settings.clone()), TIMEOUT).await;
    if created.is_ok() || settings.dc.as_ref().is_none_or(BTreeMap::is_empty) {
        return created.map(drop);
    }
    let anywhere = Settings { dc: None, ..settings.clone() };
    ask::<Value>(client, &of(anywhere), TIMEOUT).await.map(drop)
}

struct Restoring<'a> {
    shards: Vec<SourceShard>,
    destinations: Destinations,
    keys: Cell<u64>,
    bytes: Cell<u64>,
    damaged: RefCell<BTreeSet<u32>>,
    bar: &'a ProgressBar,
    /// Bytes of records that are read from a shard at a time.
    page: usize,
}

/// The records of one shard in a part of the ring, in order.
struct Cursor<'a> {
    shard: &'a SourceShard,
    range: TokenRange,
    records: VecDeque<Record>,
    /// The last record seen; `None` when nothing follows.
    after: Option<Option<(Token, NamespaceId, Vec<u8>)>>,
}

/// Records that are read at a time.
struct Page<'a> {
    wanted: &'a Destinations,
    size_max: usize,
    records: VecDeque<Record>,
    size: usize,
    /// Namespace of the last record.
    last: NamespaceId,
}

impl Page<'_> {
    fn take(&mut self, record: &RecordRef<'_>) -> bool {
        self.size += record.key.len() + record.value.len() + RECORD_SIZE;
        self.last = record.namespace;
        if self.wanted.contains_key(&record.namespace) {
            self.records.push_back(record.to_owned());
        }
        self.size < self.size_max
    }
}

impl Cursor<'_> {
    /// Reads on when all records were taken.
    async fn fill(&mut self, restoring: &Restoring<'_>) -> Result<()> {
        let (wanted, size_max) = (&restoring.destinations, restoring.page);
        while self.records.is_empty()
            && let Some(after) = &self.after
        {
            let first = after.as_ref().map_or(self.range.first, |(token, ..)| *token);
            let request = ScanRequest {
                range: TokenRange { first, last: self.range.last },
                after: after.as_ref().map(|(_, namespace, key)| (*namespace, key.as_slice())),
                namespace: None,
                newer_than: Timestamp::ZERO,
            };
            let (records, last) = (VecDeque::new(), NamespaceId(0));
            let mut page = Page { wanted, size_max, records, size: 0, last };
            let mut next = self.shard.scan(&request, &mut |record| page.take(record)).await;
            if matches!(next, Err(annulus_engine::Error::Corrupt { .. })) {
                // Other nodes may have what is damaged here.
                restoring.damaged.borrow_mut().insert(self.shard.identity().node.0);
                (page.records, page.size) = (VecDeque::new(), 0);
                next = self.shard.scan_readable(&request, &mut |record| page.take(record)).await;
            }
            let next = next.map_err(|error| Trouble::Failed(error.to_string()))?;
            self.after = next.map(|(token, key)| Some((token, page.last, key)));
            self.records = page.records;
        }
        Ok(())
    }
}

impl Restoring<'_> {
    async fn restore(&self, range: TokenRange) -> Result<()> {
        let cursor = |shard| Cursor { shard, range, records: VecDeque::new(), after: Some(None) };
        let mut cursors: Vec<Cursor<'_>> = self.shards.iter().map(cursor).collect();
        let mut batches = FuturesUnordered::new();
        let mut open: BTreeMap<NamespaceId, (usize, Vec<BatchOperation>)> = BTreeMap::new();
        loop {
            for cursor in &mut cursors {
                cursor.fill(self).await?;
            }
            let heads = cursors.iter().filter_map(|cursor| cursor.records.front());
            let Some(least) = heads.min_by(|a, b| a.as_ref().cmp_by_key(&b.as_ref())) else {
                break;
            };
            let least = (least.token, least.namespace, least.key.clone());
            let mut versions = Vec::new();
            for cursor in &mut cursors {
                let is_same =
                    |record: &&Record| record.as_ref().cmp_key(least.0, least.1, &least.2).is_eq();
                if cursor.records.front().as_ref().is_some_and(is_same)
                    && let Some(record) = cursor.records.pop_front()
                {
                    // The writes that a state was stripped of are in the shard's set.
                    let filled = match record.kind {
                        Kind::Siblings => cursor.shard.filled(&record),
                        _ => Ok(record),
                    };
                    versions.push(filled.map_err(|error| Trouble::Failed(error.to_string()))?);
                }
            }
            let destination = &self.destinations[&least.1];
            let values = live_values(&versions, destination.mode, HostRuntime.wall());
            if values.is_empty() {
                continue;
            }
            self.keys.set(self.keys.get() + 1);
            let (size, operations) = open.entry(least.1).or_default();
            let flags = OperationFlags::of_record(&versions[0]);
            for Found { value, expiry_ms, .. } in values {
                *size += least.2.len() + value.len();
                let ttl = if expiry_ms == 0 { Ttl::Never } else { Ttl::At(expiry_ms) };
                let options = WriteOptions { ttl, flags, ..WriteOptions::default() };
                operations.push(BatchOperation::Put { key: least.2.clone(), value, options });
            }
            if operations.len() >= BATCH_COUNT || *size >= BATCH_BYTES {
                let (size, operations) = std::mem::take(open.entry(least.1).or_default());
                self.bytes.set(self.bytes.get() + size as u64);
                batches.push(write(destination, operations));
                while batches.len() >= BATCHES_MAX {
                    batches.next().await.transpose()?;
                }
            }
        }
        for (namespace, (size, operations)) in open {
            self.bytes.set(self.bytes.get() + size as u64);
            batches.push(write(&self.destinations[&namespace], operations));
        }
        while let Some(written) = batches.next().await {
            written?;
        }
        self.bar.inc(1);
        self.bar.set_message(format!("{} keys", self.keys.get()));
        Ok(())
    }
}

/// Writes a batch, and again what was refused or not answered.
async fn write(destination: &Destination, mut operations: Vec<BatchOperation>) -> Result<()> {
    let (mut waited, mut pause) = (Duration::ZERO, Duration::from_millis(20));
    loop {
        let results = destination.namespace.batch(&operations, Some(TIMEOUT)).await;
        let (mut again, mut reason) = (Vec::new(), None);
        for (operation, result) in operations.into_iter().zip(results) {
            let Err(error) = result else { continue };
            match error.class() {
                Class::Refused | Class::Answered => return Err(refusal(&operation, error)),
                Class::MayBeApplied if destination.mode == Mode::Siblings => {
                    if !is_there(destination, &operation).await? {
                        again.push(operation);
                    }
                }
                Class::NotStarted | Class::MayBeApplied => again.push(operation),
            }
            reason = Some(error);
        }
        let Some(error) = reason.filter(|_| !again.is_empty()) else { return Ok(()) };
        if waited > PATIENCE {
            return Err(trouble(error));
        }
        tokio::time::sleep(pause).await;
        (waited, pause) = (waited + pause, (pause * 2).min(Duration::from_secs(2)));
        operations = again;
    }
}

fn refusal(operation: &BatchOperation, error: Error) -> Trouble {
    let BatchOperation::Put { key, value, .. } = operation else { return trouble(error) };
    match &error {
        Error::Refused { status: Status::TOO_BIG, detail, .. } => Trouble::Failed(format!(
            "the value of {} has {} bytes, and this cluster takes at most {detail}: start its nodes with a greater \
             --value-size-max",
            String::from_utf8_lossy(key).escape_debug(),
            value.len()
        )),
        _ => trouble(error),
    }
}

/// Whether a sibling was written although no answer came.
async fn is_there(destination: &Destination, operation: &BatchOperation) -> Result<bool> {
    let BatchOperation::Put { key, value, options } = operation else { return Ok(false) };
    let options = ReadOptions { flags: options.flags, ..ReadOptions::default() };
    let read = destination.namespace.read(key, &options).await.map_err(trouble)?;
    Ok(read.values.iter().any(|sibling| sibling.value == *value))
}
