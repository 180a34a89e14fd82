//! The namespaces that a restore fills: checks them, marks them while the restore runs, and writes
//! to them like a client.
//!
//! Invariant: a restore deletes and replaces no value but its own. It fills a namespace only if that is empty, or
//! if an interrupted restore has left it and all its keys are in the backup with the same values.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use annulus_engine::model::NamespaceId;
use annulus_net::client::split_item_key;
use annulus_net::client::{
    BatchAnswer, BatchOperation, Client, Context, Error, Namespace, Read, ReadOptions, ScanOptions,
    WriteOptions,
};
use annulus_net::wire::status::{Class, Status};
use annulus_net::wire::{Condition, Level, OperationFlags, Ttl, scan};
use annulus_node::commands::{AdminCommand, Command, ItemsCreation, NsChange, QuotaChange};
use annulus_node::metadata::namespaces::{Mode, QuotaSettings, Refusal, Settings};
use futures_util::future::try_join_all;
use serde_json::Value;

use super::cluster::monotonic_now;
use super::history::StoredNamespace;
use super::observer::SurplusValue;
use super::patience::{Patience, is_transient};
use super::{BackupError, Result, backup_error, send_command, settings};

/// This key exists in a namespace from the beginning of a restore until its end.
const MARKER_KEY: &[u8] = b"annulus:restore-in-progress";
/// The same in a namespace of ordered items: the item `marker` of the group with that name.
const MARKER_ITEM_KEY: &[u8] = b"\x1b\0annulus:restore-in-progressmarker";
const _: () = assert!(MARKER_ITEM_KEY[0] as usize == MARKER_KEY.len());
/// In the value of a marker, this precedes the names of [`Inspection::created`], which are separated by commas.
const CREATED_PREFIX: &str = "; created: ";
/// Most keys of a namespace that a report names.
pub(super) const NAMED_KEYS_MAX: usize = 100;
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of the first attempt to write `lww` keys. A conditional write waits for the disk of its coordinator, and
/// the cluster avoids a stalled disk after this time.
const FIRST_WRITE_TIMEOUT: Duration = Duration::from_secs(8);
/// The timeout of a read of all replicas. A read of a quorum follows it.
const READ_ALL_TIMEOUT: Duration = Duration::from_secs(8);
/// A read of the marker that has taken this long is repeated.
const MARKER_READ_AGE_MAX: Duration = Duration::from_secs(1);

/// A key of the backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Item {
    pub(super) key: Vec<u8>,
    pub(super) flags: OperationFlags,
    /// Its values, with their expiry in milliseconds since 2024; several if they are siblings.
    pub(super) values: Vec<(Vec<u8>, u64)>,
}

/// How the values in the cluster differ from those of an [`Item`], apart from missing ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Excess {
    None,
    /// A sibling exists too often, because a write was repeated although it had been applied.
    Duplicate,
    /// A value is not in the backup.
    Foreign,
}

/// Where the keys of a namespace go.
pub(super) struct Destination {
    namespace: Namespace,
    patience: Rc<Patience>,
    pub(super) mode: Mode,
    /// The mode in which the backup's records were written.
    pub(super) stored_mode: Mode,
    /// Before this restore.
    pub(super) state: State,
    /// Whether this restore has sent any key.
    has_written: Cell<bool>,
    has_warned_of_duplicates: Cell<bool>,
    /// The first keys with more siblings than a client may write. Replicas that were cut off can produce such keys.
    pub(super) overfull_keys: RefCell<BTreeSet<String>>,
    /// The first keys that clients have written before this restore reached them. They keep the clients' values.
    pub(super) client_keys: RefCell<BTreeSet<String>>,
}

/// Numbers of keys, by the second since 2024 in which they expire.
pub(super) type KeyCounts = BTreeMap<u64, u64>;

/// By the ID of the namespace in the backup.
pub(super) type Destinations = BTreeMap<NamespaceId, Destination>;

/// The state of a namespace in the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Missing,
    Empty,
    /// It contains the marker of a restore.
    Marked,
    /// It contains keys and no marker. If another namespace is marked, this one must be complete.
    Occupied,
}

/// What a restore has found in the cluster before it changes anything.
pub(super) struct Inspection {
    /// In the order of the wanted namespaces.
    pub(super) states: Vec<State>,
    /// The namespaces that this restore creates or an interrupted one has created, if their creation omits a setting
    /// of the backup: a quota, a change feed, or data centres that the cluster lacks.
    pub(super) created: BTreeSet<String>,
}

/// The key that marks a namespace as incomplete.
#[must_use]
pub fn marker_key(namespace: NamespaceId) -> &'static [u8] {
    if namespace.has_items() { MARKER_ITEM_KEY } else { MARKER_KEY }
}

/// The value of the markers: `run`, which identifies a restore, and as many `created` names as fit into `size_max`
/// bytes. Every marker lists all names, because an interruption can leave a created namespace without its own marker.
pub(super) fn marker_value(run: String, created: &BTreeSet<String>, size_max: usize) -> String {
    let (mut value, mut separator) = (run, CREATED_PREFIX);
    for name in created {
        if value.len() + separator.len() + name.len() <= size_max {
            value.extend([separator, name]);
            separator = ",";
        }
    }
    value
}

/// The names that the value of a marker lists. The markers of earlier releases list none.
fn created_names(marker: &[u8]) -> impl Iterator<Item = &str> {
    let parts = std::str::from_utf8(marker).ok().and_then(|it| it.split_once(CREATED_PREFIX));
    parts.into_iter().flat_map(|(_, names)| names.split(','))
}

/// Checks that all namespaces can be filled, and changes nothing.
pub(super) async fn inspect(
    client: &Client,
    patience: &Patience,
    wanted: &[(StoredNamespace, String)],
) -> Result<Inspection> {
    let listed = settings::list(client).await?;
    let (mut states, mut created_earlier) = (Vec::new(), BTreeSet::new());
    for (stored, name) in wanted {
        let Some(mode) = settings::mode_of(&listed, name) else {
            states.push(State::Missing);
            continue;
        };
        let namespace = client.namespace(name).await.map_err(backup_error)?;
        if namespace.has_items() != NamespaceId(stored.id).has_items() {
            let (with, without) =
                if namespace.has_items() { ("with", "none") } else { ("without", "them") };
            return Err(BackupError::Negative(format!(
                "the namespace `{name}` exists {with} ordered items, and the backup has {without}; restore it under \
                 another name with `--ns {}={name}-restored`",
                stored.name
            )));
        }
        let options = ScanOptions { count_max: 1, ..ScanOptions::default() };
        let mut scanner = namespace.scan(options);
        let is_empty = patience.retry(name, async || scanner.next_page().await).await?.is_none();
        if is_empty && scanner.has_met_older_node() {
            patience.observer.notice(&format!(
                "warning: the namespace `{name}` seems empty, but a node of an earlier release has read only its own \
                 replica; finish the upgrade to be certain"
            ));
        }
        let markers = read_marker(&namespace, patience).await?.values;
        created_earlier
            .extend(markers.iter().flat_map(|it| created_names(&it.value)).map(str::to_owned));
        let state = match (is_empty, !markers.is_empty()) {
            (_, true) => State::Marked,
            (true, _) => State::Empty,
            _ => State::Occupied,
        };
        if state == State::Empty && mode != stored.mode() && settings::is_new_default(&listed, name)
        {
            // The conversion gives it a new ID, after which only the markers show that it is new.
            created_earlier.insert(name.clone());
        } else {
            check_mode(stored, name, mode)?;
        }
        states.push(state);
    }
    // A restore may have been interrupted while it removed its markers.
    let occupied = wanted.iter().zip(&states).find(|(_, state)| **state == State::Occupied);
    if let Some(((stored, name), _)) = occupied.filter(|_| !states.contains(&State::Marked)) {
        let refusal = occupied_error(stored, name, "already contains keys");
        // Without a marker, neither the origin of the keys nor the completeness of any namespace is known.
        let existing = wanted.iter().filter(|(_, name)| settings::row_of(&listed, name).is_some());
        return Err(match settings::missing_commands(existing, &listed).as_str() {
            "" => refusal,
            commands => BackupError::Negative(format!(
                "{refusal}. Some quotas or change feeds of the backup are not set. If a restore with an \
                 earlier release was interrupted in its last step, set them with:{commands}"
            )),
        });
    }
    let created = wanted.iter().zip(&states).filter(|((stored, name), state)| {
        let omits_setting = !stored.quota.is_unlimited()
            || stored.changes_ms.is_some()
            || lacks_data_centre(client, &stored.settings);
        omits_setting && (**state == State::Missing || created_earlier.contains(name))
    });
    let created = created.map(|((_, name), _)| name.clone()).collect();
    Ok(Inspection { states, created })
}

/// Fails unless a namespace of this mode can store the backup's values as they are.
fn check_mode(stored: &StoredNamespace, name: &str, mode: Mode) -> Result<()> {
    if stored.mode() == mode || (stored.mode(), mode) == (Mode::Lww, Mode::Linearizable) {
        return Ok(());
    }
    Err(BackupError::Negative(format!(
        "the namespace `{name}` exists with a different mode; restore it under another name with `--ns \
         {}={name}-restored`, or delete its keys first with `annulus ns truncate {name} --mode {}`",
        stored.name,
        stored.mode().name()
    )))
}

pub(super) fn occupied_error(stored: &StoredNamespace, name: &str, problem: &str) -> BackupError {
    // Redis clients can select only numbered databases.
    let other =
        if name.starts_with("redis-") { "redis-NUMBER".into() } else { format!("{name}-restored") };
    BackupError::Negative(format!(
        "the namespace `{name}` {problem}: restore it under another name with `--ns {}={other}`, or delete its keys \
         first with `annulus ns truncate {name}`. With `--ns`, only the named namespaces are restored",
        stored.name
    ))
}

/// Opens namespaces, and creates those that are missing with the settings of the backup.
pub(super) async fn open(
    client: &Client,
    patience: &Rc<Patience>,
    wanted: impl IntoIterator<Item = (&(StoredNamespace, String), &State)>,
) -> Result<Destinations> {
    let mut destinations = Destinations::new();
    // The client's own list can predate the conversion of `default`.
    let listed = settings::list(client).await?;
    for ((stored, name), state) in wanted {
        if *state == State::Missing {
            create(client, patience, stored, name).await?;
        }
        let listed_mode = settings::mode_of(&listed, name).filter(|_| *state != State::Missing);
        let mode = listed_mode.unwrap_or(stored.mode());
        check_mode(stored, name, mode)?;
        let destination = Destination {
            namespace: client.namespace(name).await.map_err(backup_error)?,
            patience: Rc::clone(patience),
            mode,
            stored_mode: stored.mode(),
            state: *state,
            has_written: Cell::new(false),
            has_warned_of_duplicates: Cell::new(false),
            overfull_keys: RefCell::default(),
            client_keys: RefCell::default(),
        };
        // The operator has not chosen the conditions of a restore.
        destination.namespace.allow_inexact_conditions();
        destinations.insert(NamespaceId(stored.id), destination);
    }
    Ok(destinations)
}

/// Creates a namespace without its quota and change feed.
async fn create(
    client: &Client,
    patience: &Patience,
    stored: &StoredNamespace,
    name: &str,
) -> Result<()> {
    let mut settings = Settings { mode: Some(stored.mode()), ..stored.settings.clone() };
    settings.dc.take_if(|_| lacks_data_centre(client, &stored.settings));
    let send = async |separate: bool| {
        let change = NsChange { name: name.to_owned(), settings: settings.clone() };
        let mut extended = QuotaChange::new(change.clone(), QuotaSettings::default());
        (extended.creates, extended.separate) = (true, separate);
        let command = match (NamespaceId(stored.id).has_items(), separate) {
            (true, _) => AdminCommand::NsCreateItems(ItemsCreation::from(extended)),
            (false, true) => AdminCommand::NsQuota(extended),
            (false, false) => Command::NsCreate(change).into(),
        };
        send_command::<Value>(client, &command, REQUEST_TIMEOUT).await.map(drop)
    };
    let exists = Refusal::Exists(name.to_owned()).to_string();
    match send(stored.separate).await {
        Err(BackupError::Failed(reason)) if reason == exists => Err(overtaken_error(name)),
        // The cluster may have no free set of partitions, or an older format version. The data matters more.
        Err(refusal) if stored.separate => {
            send(false).await?;
            patience.observer.notice(&format!(
                "warning: the namespace `{name}` was created without `--separate`: {refusal}"
            ));
            Ok(())
        }
        created => created,
    }
}

/// Whether the settings place replicas in a data centre in which the cluster has no node.
pub(super) fn lacks_data_centre(client: &Client, settings: &Settings) -> bool {
    let Some(welcome) = client.welcome() else { return false };
    let mut wanted = settings.dc.iter().flat_map(BTreeMap::keys);
    wanted.any(|dc| welcome.nodes.iter().all(|node| node.place.dc != *dc))
}

/// Fails unless all markers are still those of this restore. The error names every namespace that is affected.
pub(super) async fn check_markers(
    destinations: impl Iterator<Item = &Destination>,
    run: &str,
) -> Result<()> {
    let destinations = Vec::from_iter(destinations);
    let are_own = try_join_all(destinations.iter().map(|it| it.is_own(run))).await?;
    let changed = destinations.iter().zip(are_own).filter(|(_, is_own)| !is_own);
    let changed = Vec::from_iter(changed.map(|(it, _)| it.namespace.name()));
    let has_written = destinations.iter().any(|it| it.has_written.get());
    match changed.first() {
        None => Ok(()),
        Some(_) if has_written => Err(interference_error(&changed)),
        Some(name) => Err(overtaken_error(name)),
    }
}

fn interference_error(names: &[&str]) -> BackupError {
    let (subject, pronoun, argument) = match names {
        [name] => (format!("namespace `{name}` is"), "it", *name),
        _ => (format!("namespaces `{}` are", names.join("`, `")), "them", "NAME"),
    };
    BackupError::Negative(format!(
        "the {subject} incomplete: a client or another restore has changed {pronoun} during this restore, and keys that \
         were deleted meanwhile may have returned. Stop the other writers, run `annulus ns truncate {argument}`, and \
         restore {pronoun} again. To keep the data as it is, delete the key `annulus:restore-in-progress` instead"
    ))
}

fn overtaken_error(name: &str) -> BackupError {
    BackupError::Negative(format!(
        "a client or another restore has changed the namespace `{name}` since this restore began, so no key was \
         restored. Check its contents, or restore it under another name with `--ns`"
    ))
}

async fn read_marker(namespace: &Namespace, patience: &Patience) -> Result<Read> {
    let read = async || namespace.read(marker_key(namespace.id()), &ReadOptions::default()).await;
    patience.retry(namespace.name(), read).await
}

impl Destination {
    /// Marks the namespace as incomplete. `run` identifies this restore.
    pub(super) async fn mark(&self, run: &str) -> Result<()> {
        let is_marked = !read_marker(&self.namespace, &self.patience).await?.values.is_empty();
        // Since the inspection, another restore may have begun or finished, and keys may have reached a replica that was
        // behind.
        if is_marked == (self.state == State::Marked) {
            self.put_marker(run).await?;
            if is_marked || self.count_keys().await?.is_empty() {
                return Ok(());
            }
        }
        Err(overtaken_error(self.namespace.name()))
    }

    /// Removes the marker that this restore has added, if it has sent no key.
    pub(super) async fn withdraw(&self, run: &str) -> Result<()> {
        if self.state == State::Marked || !self.is_own(run).await? {
            return Ok(());
        }
        self.unmark(self.marker_context().await?).await
    }

    async fn put_marker(&self, value: &str) -> Result<()> {
        let context = self.marker_context().await?;
        let options = WriteOptions { ttl: Ttl::Never, context, ..WriteOptions::default() };
        self.patience
            .retry(self.namespace.name(), async || {
                self.namespace
                    .put_with(marker_key(self.namespace.id()), value.as_bytes(), &options)
                    .await
            })
            .await
            .map(drop)
    }

    /// Records that this restore has sent keys, here or from a node.
    pub(super) fn note_written(&self) {
        self.has_written.set(true);
    }

    /// Whether the marker is still that of this restore.
    async fn is_own(&self, run: &str) -> Result<bool> {
        let began = monotonic_now();
        let mut values = read_marker(&self.namespace, &self.patience).await?.values;
        // This process may have been frozen while the reply was waiting.
        if began.elapsed() >= MARKER_READ_AGE_MAX {
            values = read_marker(&self.namespace, &self.patience).await?.values;
        }
        let is_own = !values.is_empty() && values.iter().all(|it| it.value == run.as_bytes());
        // Keys of this restore may have arrived since. A restore that has taken over must fail too.
        if !is_own && self.has_written.get() {
            self.put_marker(&format!("abandoned {run}")).await?;
        }
        Ok(is_own)
    }

    fn interference_error(&self) -> BackupError {
        interference_error(&[self.namespace.name()])
    }

    /// What [`Destination::unmark`] needs.
    pub(super) async fn marker_context(&self) -> Result<Option<Context>> {
        Ok(read_marker(&self.namespace, &self.patience).await?.context)
    }

    /// Sends a single request, which any new quota admits.
    pub(super) async fn unmark(&self, context: Option<Context>) -> Result<()> {
        let options = WriteOptions { context, ..WriteOptions::default() };
        self.patience
            .retry(self.namespace.name(), async || {
                self.namespace.delete_with(marker_key(self.namespace.id()), &options).await
            })
            .await
            .map(drop)
    }

    /// Counts the keys, without the marker, by the time until which they live.
    pub(super) async fn count_keys(&self) -> Result<KeyCounts> {
        let options = ScanOptions { flags: scan::KEYS_ONLY, ..ScanOptions::default() };
        let (mut scanner, mut counts) = (self.namespace.scan(options), KeyCounts::new());
        while let Some(page) =
            self.patience.retry(self.namespace.name(), async || scanner.next_reads().await).await?
        {
            for second in page
                .iter()
                .filter(|(key, _)| key != marker_key(self.namespace.id()))
                .filter_map(|(_, read)| last_second(read))
            {
                *counts.entry(second).or_default() += 1;
            }
        }
        Ok(counts)
    }

    /// Subtracts these keys from `counts` if the namespace has them. Returns false if it has a
    /// value that the backup does not. Values that it lacks although it should be complete are
    /// counted too.
    pub(super) async fn subtract(
        &self,
        items: Vec<Item>,
        counts: &RefCell<KeyCounts>,
    ) -> Result<bool> {
        let reads = self.read(&items).await?;
        let counts = &mut *counts.borrow_mut();
        for (mut item, read) in items.into_iter().zip(&reads) {
            // A marked namespace is written again, which removes or reports duplicates.
            let allowed =
                if self.state == State::Marked { Excess::Duplicate } else { Excess::None };
            if item.remove_present(read) > allowed {
                return Ok(false);
            }
            if let Some(count) = last_second(read).and_then(|second| counts.get_mut(&second)) {
                *count = count.saturating_sub(1);
            }
            for (_, expiry_ms) in item.values.iter().filter(|_| self.state == State::Occupied) {
                *counts.entry(second_of(*expiry_ms)).or_default() += 1;
            }
        }
        Ok(true)
    }

    /// Writes the values that the namespace does not have.
    pub(super) async fn write(&self, run: &str, mut items: Vec<Item>) -> Result<()> {
        if self.stored_mode == Mode::Lww {
            items.iter_mut().for_each(|it| drop(it.values.drain(..it.values.len() - 1)));
        }
        let backoff = self.patience.backoff(self.namespace.name());
        let (mut may_exist, mut is_retry) = (self.state == State::Marked, false);
        // Whether an attempt may have written a sibling to too few replicas.
        let mut is_uncertain = false;
        loop {
            // Without a read, the operations contain all values, so a retry can take them from there.
            let count = items.len();
            let mut missing = if may_exist { items.clone() } else { std::mem::take(&mut items) };
            // A sibling replaces nothing, and needs no condition.
            let absent =
                if self.mode == Mode::Siblings { Condition::Always } else { Condition::IfAbsent };
            let flags = self.namespace.loader_flags();
            let mut options =
                vec![WriteOptions { condition: absent, flags, ..WriteOptions::default() }; count];
            if may_exist {
                let is_resumed = self.state == State::Marked && self.mode == Mode::Siblings;
                let reads = match is_uncertain || is_resumed {
                    true => self.read_all_replicas(&items).await?,
                    false => self.read(&items).await?,
                };
                let needs_rewrite = if self.mode == Mode::Lww { is_retry } else { is_uncertain };
                for ((item, options), read) in missing.iter_mut().zip(&mut options).zip(reads) {
                    self.reconcile(item, options, read, needs_rewrite)?;
                }
            }
            let owners = missing
                .iter()
                .enumerate()
                .flat_map(|(index, it)| it.values.iter().map(move |_| index));
            let owners: Vec<usize> = owners.collect();
            let puts = missing.into_iter().zip(options);
            let operations: Vec<BatchOperation> =
                puts.flat_map(|(item, options)| item.into_puts(options)).collect();
            let is_brief = self.mode == Mode::Lww && !is_retry;
            let timeout = if is_brief { FIRST_WRITE_TIMEOUT } else { REQUEST_TIMEOUT };
            // Another restore can take over during the reads above, or the pause before a retry.
            if !self.is_own(run).await? {
                return Err(self.interference_error());
            }
            self.note_written();
            let results = self.namespace.batch(&operations, Some(timeout)).await;
            let (mut failed, mut cause, mut surplus) = (vec![false; count], None, Vec::new());
            // Some of a key's siblings may have been written.
            let mut needs_read = self.mode == Mode::Siblings;
            for ((owner, operation), result) in owners.iter().copied().zip(&operations).zip(results)
            {
                let Err(error) = result else { continue };
                if matches!(error, Error::Refused { status: Status::SIBLINGS_FULL, .. }) {
                    surplus.push((owner, operation));
                    continue;
                }
                if !is_transient(&error) && !matches!(error, Error::ConditionFailed { .. }) {
                    return Err(refusal(operation, error));
                }
                needs_read |= error.class() != Class::NotStarted;
                is_uncertain |= self.mode == Mode::Siblings && error.class() == Class::MayBeApplied;
                (failed[owner], cause) = (true, Some(error));
            }
            // The values of a key that is retried are refused again.
            for (_, operation) in surplus.into_iter().filter(|(owner, _)| !failed[*owner]) {
                self.keep_surplus(operation)?;
            }
            let Some(error) = cause else { return Ok(()) };
            backoff.wait(&error).await?;
            if !may_exist {
                items = Item::from_puts(&owners, operations);
            }
            let mut failed = failed.into_iter();
            items.retain(|_| failed.next() == Some(true));
            (may_exist, is_retry) = (may_exist || needs_read, true);
        }
    }

    /// Reduces an item to what must be written, given what the namespace has. After a failed attempt, what was read may be
    /// on too few replicas, and `needs_rewrite`.
    fn reconcile(
        &self,
        item: &mut Item,
        options: &mut WriteOptions,
        mut read: Read,
        needs_rewrite: bool,
    ) -> Result<()> {
        let mut rest = item.clone();
        let excess = rest.remove_present(&read);
        match (excess, self.mode) {
            (Excess::Foreign, Mode::Lww) => {
                self.note(&self.client_keys, &item.key);
                item.values.clear();
            }
            (Excess::Foreign, _) => return Err(self.interference_error()),
            // The value replaces those that were read. With several values, an interruption could lose the later ones.
            (_, Mode::Siblings)
                if item.values.len() == 1 && (needs_rewrite || excess == Excess::Duplicate) =>
            {
                options.context = read.context;
            }
            (_, Mode::Lww) if needs_rewrite => {
                if let Some(found) = read.values.pop() {
                    options.condition = Condition::IfVersion(found.version);
                }
            }
            (Excess::Duplicate, _) => {
                self.warn_of_duplicates();
                *item = rest;
            }
            (Excess::None, _) => *item = rest,
        }
        Ok(())
    }

    fn warn_of_duplicates(&self) {
        if !self.has_warned_of_duplicates.replace(true) {
            self.patience.observer.notice(&format!(
                "warning: writes with an unknown outcome may have left a second copy of siblings in the namespace \
                 `{0}`. No value is missing, but a copy on a node that is down can outlive a later delete. For an \
                 exact result, run `annulus ns truncate {0}`, and restore it again when all nodes are up",
                self.namespace.name()
            ));
        }
    }

    fn keep_surplus(&self, operation: &BatchOperation) -> Result<()> {
        let BatchOperation::Put { key, value, options } = operation else {
            unreachable!("a restore only puts")
        };
        self.note(&self.overfull_keys, key);
        let (key, item) = self.split(key);
        let surplus = SurplusValue {
            namespace: self.namespace.name(),
            key,
            item,
            is_hashed: options.flags.has(OperationFlags::HASHED),
            value,
            expiry_ms: if let Ttl::At(expiry_ms) = options.ttl { expiry_ms } else { 0 },
        };
        self.patience.observer.keep_surplus(&surplus).map_err(|error| {
            BackupError::Failed(format!("cannot store surplus siblings in TMPDIR: {error}"))
        })
    }

    /// The key or group, and the item.
    fn split<'a>(&self, key: &'a [u8]) -> (&'a [u8], Option<&'a [u8]>) {
        let parts = split_item_key(key).filter(|_| self.namespace.has_items());
        parts.map_or((key, None), |(group, item)| (group, Some(item)))
    }

    fn note(&self, keys: &RefCell<BTreeSet<String>>, key: &[u8]) {
        let shown = |bytes: &[u8]| format!("`{}`", String::from_utf8_lossy(bytes).escape_debug());
        let mut keys = keys.borrow_mut();
        if keys.len() < NAMED_KEYS_MAX {
            keys.insert(match self.split(key) {
                (group, Some(item)) => format!("{} (item {})", shown(group), shown(item)),
                (key, None) => shown(key),
            });
        }
    }

    async fn read(&self, items: &[Item]) -> Result<Vec<Read>> {
        let read = async || self.read_at(items, Level::Default, REQUEST_TIMEOUT).await;
        self.patience.retry(self.namespace.name(), read).await
    }

    /// Finds the siblings that only one replica has. If a replica does not reply, it warns and reads a quorum.
    async fn read_all_replicas(&self, items: &[Item]) -> Result<Vec<Read>> {
        if !self.has_warned_of_duplicates.get()
            && let Ok(reads) = self.read_at(items, Level::All, READ_ALL_TIMEOUT).await
        {
            return Ok(reads);
        }
        self.warn_of_duplicates();
        self.read(items).await
    }

    async fn read_at(
        &self,
        items: &[Item],
        level: Level,
        timeout: Duration,
    ) -> std::result::Result<Vec<Read>, Error> {
        // A fallback replica must not take the place of a replica.
        let options = ReadOptions { level, primary: level, ..ReadOptions::default() };
        let get = |item: &Item| BatchOperation::Get {
            key: item.key.clone(),
            options: ReadOptions { flags: item.flags, ..options },
        };
        let operations: Vec<BatchOperation> = items.iter().map(get).collect();
        let read = |answer| match answer {
            BatchAnswer::Read(read) => Ok(read),
            BatchAnswer::Written(_) => Err(Error::Protocol {
                what: "invalid response: expected the result of a read, got that of a write"
                    .to_owned(),
            }),
        };
        let results = self.namespace.batch(&operations, Some(timeout)).await;
        results.into_iter().map(|result| result.and_then(read)).collect()
    }
}

impl Item {
    /// Bytes of its values, each with the key.
    pub(super) fn size(&self) -> usize {
        self.values.iter().map(|(value, _)| self.key.len() + value.len()).sum()
    }

    /// Removes the values that were read. Returns what else was read.
    fn remove_present(&mut self, read: &Read) -> Excess {
        let (mut removed, mut excess) = (Vec::new(), Excess::None);
        for found in &read.values {
            let is_found = |it: &(Vec<u8>, u64)| (&it.0, it.1) == (&found.value, found.expiry_ms);
            match self.values.iter().position(is_found) {
                Some(index) => removed.push(self.values.remove(index)),
                None if removed.iter().any(is_found) => excess = excess.max(Excess::Duplicate),
                None => excess = Excess::Foreign,
            }
        }
        excess
    }

    fn into_puts(self, options: WriteOptions) -> impl Iterator<Item = BatchOperation> {
        let keys = std::iter::repeat_n((self.key, options), self.values.len());
        keys.zip(self.values).map(move |((key, options), (value, expiry_ms))| {
            let ttl = if expiry_ms == 0 { Ttl::Never } else { Ttl::At(expiry_ms) };
            let options = WriteOptions { ttl, flags: options.flags.with(self.flags), ..options };
            BatchOperation::Put { key, value, options }
        })
    }

    /// The inverse of [`Item::into_puts`]. `owners` has the position of each operation's item.
    fn from_puts(owners: &[usize], operations: Vec<BatchOperation>) -> Vec<Item> {
        let mut items: Vec<Item> = Vec::new();
        for (&owner, operation) in owners.iter().zip(operations) {
            let BatchOperation::Put { key, value, options } = operation else {
                unreachable!("a restore only puts")
            };
            if owner == items.len() {
                items.push(Item {
                    key,
                    flags: options.flags.only(OperationFlags::HASHED),
                    values: Vec::new(),
                });
            }
            let expiry_ms = if let Ttl::At(expiry_ms) = options.ttl { expiry_ms } else { 0 };
            items[owner].values.push((value, expiry_ms));
        }
        items
    }
}

/// The second since 2024 in which the last value of a key expires; `None` if the key is absent.
fn last_second(read: &Read) -> Option<u64> {
    read.values.iter().map(|it| second_of(it.expiry_ms)).max()
}

fn second_of(expiry_ms: u64) -> u64 {
    if expiry_ms == 0 { u64::MAX } else { expiry_ms / 1000 }
}

fn refusal(operation: &BatchOperation, error: Error) -> BackupError {
    let BatchOperation::Put { key, value, .. } = operation else { return backup_error(error) };
    match &error {
        Error::Refused { status: Status::TOO_BIG, detail, .. } => BackupError::Failed(format!(
            "the value of {} has {} bytes, and this cluster accepts at most {detail}; start its nodes with a \
             larger --value-size-max",
            String::from_utf8_lossy(key).escape_debug(),
            value.len()
        )),
        _ => backup_error(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_lists_the_created_namespaces_that_fit() {
        let created = BTreeSet::from(["carts".to_owned(), "orders".to_owned()]);
        let names = |value: &str| Vec::from_iter(created_names(value.as_bytes())).join(" ");
        let value = marker_value("restore 1".to_owned(), &created, usize::MAX);
        assert_eq!(names(&value), "carts orders");
        assert_eq!(names(&format!("abandoned {value}")), "carts orders");
        let shorter = marker_value("restore 1".to_owned(), &created, value.len() - 1);
        assert_eq!(names(&shorter), "carts");
        assert_eq!(names("restore 00000000000000ff of the backup 2026-12-22T12-00-00Z"), "");
    }

    #[test]
    fn items_are_recovered_from_their_puts_for_a_retry() {
        let item = |key: u8, flags, values: &[(u8, u64)]| {
            let values = values.iter().map(|(value, expiry_ms)| (vec![*value], *expiry_ms));
            Item { key: vec![key], flags, values: values.collect() }
        };
        let items = [
            item(1, OperationFlags::default(), &[(7, 0), (7, 0), (8, 90)]),
            item(1, OperationFlags::HASHED, &[(9, 5)]),
        ];
        let puts = items.iter().flat_map(|item| item.clone().into_puts(WriteOptions::default()));
        assert_eq!(Item::from_puts(&[0, 0, 0, 1], puts.collect()), items);
    }
}
