//! The waiting WATCH requests of a shard, by key: which keys must be read, and which requests a read answers.
//!
//! ```text
//! new waiter -> unread -> the key's next read begins -> reading -> another version, or its wait has ended: answered
//!                 ^                                             -> the same version: idle
//!                 +--- its wait ends --- idle --- a later read finds another version: answered
//! ```
//! A QUEUE request causes no read. It waits here until `queues.rs` has a turn for it, and the arbiter *pins* the key instead.
//!
//! Invariant: a watch is answered only by a read that began after it arrived. A key has at most one read under way, and
//! a change during that read causes another one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use ahash::AHashMap;
use annulus_engine::model::{Instant, NamespaceId, Token, TokenRange};
use annulus_net::server_connection::Ticket;
use annulus_net::wire::fields::Version;
use annulus_net::wire::internal::WatchKind;
use smallvec::SmallVec;

use crate::delivery::answer::{ConnectionKey, Origin};
use crate::requests::feed::query::{TurnRequest, TurnStep};
use crate::timeouts::{WATCH_POLL_NANOS, WATCH_REREAD_MS};

/// The memory of a waiter, and of a key apart from its bytes, including their shares of the trees.
const WAITER_BYTES: usize = 352;
const KEY_BYTES: usize = 696;
/// Most keys that are searched for a request to displace.
const SEARCHED_KEYS_MAX: usize = 1024;

/// A watched key.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyName {
    pub(crate) namespace: NamespaceId,
    pub(crate) token: Token,
    pub(crate) key: Vec<u8>,
}

impl KeyName {
    fn own_token(&self) -> Token {
        self.token.for_key(self.namespace, &self.key)
    }
}

/// A request that waits.
pub(crate) struct Waiter {
    pub(crate) ticket: Ticket,
    pub(crate) name: Rc<KeyName>,
    /// The version that its client has; `None` for an absent key.
    pub(crate) version: Option<Version>,
    /// `None` once its wait has ended.
    pub(crate) wait_until: Option<Instant>,
    pub(crate) deadline: Instant,
    pub(crate) kind: WatchKind,
    /// When its call began, by [`since_us`].
    pub(crate) since_us: i64,
}

/// The requests that a read answers.
#[derive(Default)]
pub(crate) struct Answered {
    pub(crate) with_value: Vec<Origin>,
    /// They have the value, and do not want it again.
    pub(crate) without_value: Vec<Origin>,
}

/// The requests whose time is over.
#[derive(Default)]
pub(crate) struct Expired {
    pub(crate) unread: Vec<Origin>,
    pub(crate) queued: Vec<Origin>,
}

/// A connection, and a number that is never reused.
pub(crate) type WaiterId = (ConnectionKey, u64);

/// Why a key must be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// Nothing suggests that the key is being written.
    Check,
    /// Another replica has stored a record, or the value has expired.
    Change,
    /// This shard has stored a record.
    LocalWrite,
}

/// Where a read runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadRoute {
    /// Like any get: here, if this shard is a replica.
    Usual,
    /// On the key's first replica, which is another node. There it waits for a write under way, instead of overruling it.
    FirstReplica,
}

/// The live value that a read has found.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LiveValue {
    pub(crate) version: Version,
    pub(crate) expiry_ms: u64,
}

#[derive(Default)]
struct WatchedKey {
    unread: BTreeSet<WaiterId>,
    reading: BTreeSet<WaiterId>,
    /// They have `version`, which the last read has found.
    idle: BTreeSet<WaiterId>,
    /// The QUEUE requests, the oldest call first.
    queued: BTreeSet<(i64, WaiterId)>,
    /// It is read even without a watch.
    is_pinned: bool,
    version: Option<Version>,
    read: Option<ReadRoute>,
    /// It needs another read. Unless one is under way, it is in the queue.
    is_stale: bool,
    may_be_written: bool,
    /// No read has included this shard's latest record. A majority without it can still return the previous one.
    has_local_write: bool,
    /// When it is read without a write, in milliseconds of the wall clock.
    reread_ms: Option<u64>,
}

/// All waiters of a shard's connections.
#[derive(Default)]
pub(crate) struct WatchTable {
    keys: BTreeMap<Rc<KeyName>, WatchedKey>,
    /// The keys by [`Token::for_key`]. Every write of a watched namespace looks its token up.
    tokens: AHashMap<Token, SmallVec<Rc<KeyName>, 1>>,
    waiters: BTreeMap<WaiterId, Waiter>,
    /// By the ID that the client has given its call, and its key.
    calls: BTreeMap<(u64, Rc<KeyName>), WaiterId>,
    /// The keys whose QUEUE requests have changed.
    pub(crate) changed_queues: BTreeSet<Rc<KeyName>>,
    next_number: u64,
    timers: BTreeSet<(Instant, WaiterId)>,
    rereads: BTreeSet<(u64, Rc<KeyName>)>,
    queue: VecDeque<Rc<KeyName>>,
    /// The number of waiters of each namespace.
    pub(crate) counts: BTreeMap<NamespaceId, u64>,
    /// The memory of all keys and waiters.
    pub(crate) bytes: usize,
}

impl Waiter {
    fn due(&self) -> Instant {
        self.wait_until.unwrap_or(self.deadline)
    }

    fn is_queued(&self) -> bool {
        matches!(self.kind, WatchKind::Queue { .. })
    }
}

impl WatchedKey {
    fn has_readers(&self) -> bool {
        self.is_pinned
            || !(self.unread.is_empty() && self.reading.is_empty() && self.idle.is_empty())
    }

    fn invalidate(&mut self, name: &Rc<KeyName>, cause: Cause, queue: &mut VecDeque<Rc<KeyName>>) {
        self.may_be_written |= cause != Cause::Check;
        self.has_local_write |= cause == Cause::LocalWrite;
        if !std::mem::replace(&mut self.is_stale, true) && self.read.is_none() {
            queue.push_back(Rc::clone(name));
        }
    }
}

impl WatchTable {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(crate) fn insert(&mut self, connection: ConnectionKey, mut waiter: Waiter) {
        let id = (connection, self.next_number);
        self.next_number += 1;
        waiter.name = self.add_key(&waiter.name);
        let key = self.keys.get_mut(&waiter.name).expect("it was added");
        if waiter.is_queued() {
            key.queued.insert((waiter.since_us, id));
            self.changed_queues.insert(Rc::clone(&waiter.name));
        } else {
            key.unread.insert(id);
            key.invalidate(&waiter.name, Cause::Check, &mut self.queue);
        }
        self.calls.extend(waiter.kind.waiter().map(|call| ((call, Rc::clone(&waiter.name)), id)));
        self.bytes += WAITER_BYTES;
        *self.counts.entry(waiter.name.namespace).or_default() += 1;
        self.timers.insert((waiter.due(), id));
        self.waiters.insert(id, waiter);
    }

    /// Returns the name that the table shares.
    fn add_key(&mut self, name: &Rc<KeyName>) -> Rc<KeyName> {
        let entry = self.keys.entry(Rc::clone(name));
        let shared = Rc::clone(entry.key());
        entry.or_insert_with(|| {
            self.bytes += KEY_BYTES + name.key.len();
            self.tokens.entry(name.own_token()).or_default().push(Rc::clone(name));
            WatchedKey::default()
        });
        shared
    }

    /// Reads a key now, and after every change. Returns false if it was pinned already.
    pub(crate) fn pin(&mut self, name: &Rc<KeyName>) -> bool {
        let name = self.add_key(name);
        let key = self.keys.get_mut(&name).expect("it was added");
        let is_new = !std::mem::replace(&mut key.is_pinned, true);
        if is_new {
            key.invalidate(&name, Cause::Check, &mut self.queue);
        }
        is_new
    }

    pub(crate) fn read_if_pinned(&mut self, name: &Rc<KeyName>) {
        if let Some(key) = self.keys.get_mut(name).filter(|it| it.is_pinned) {
            key.invalidate(name, Cause::Check, &mut self.queue);
        }
    }

    pub(crate) fn unpin(&mut self, name: &Rc<KeyName>) {
        if let Some(key) = self.keys.get_mut(name) {
            key.is_pinned = false;
            self.free_if_unused(name);
        }
    }

    /// The request of a call for this key.
    pub(crate) fn find_call(&self, name: &Rc<KeyName>, call: u64) -> Option<WaiterId> {
        self.calls.get(&(call, Rc::clone(name))).copied()
    }

    /// The QUEUE requests for a key, the oldest call first.
    pub(crate) fn queued(&self, name: &KeyName) -> impl Iterator<Item = WaiterId> + use<'_> {
        self.keys.get(name).into_iter().flat_map(|key| key.queued.iter().map(|(_, id)| *id))
    }

    /// The request to the arbiter for the first of them.
    pub(crate) fn oldest_call(&self, name: &KeyName, now: Instant) -> Option<TurnRequest> {
        let oldest = &self.waiters[&self.queued(name).next()?];
        Some(TurnRequest {
            step: TurnStep::Wait,
            has_seen_absence: oldest.version.is_none(),
            waiter: oldest.kind.waiter()?,
            waited_us: since_us(now, 0).abs_diff(oldest.since_us),
        })
    }

    /// The request that must give way to a new one of this namespace, because its own namespace has more. A watch gives
    /// way to a lock of the same namespace too.
    pub(crate) fn displaced_by(&self, namespace: NamespaceId, kind: WatchKind) -> Option<WaiterId> {
        let (&fullest, &count) = self.counts.iter().max_by_key(|(_, count)| **count)?;
        let is_fuller = count > self.counts.get(&namespace).copied().unwrap_or(0) + 1;
        if !is_fuller && !matches!(kind, WatchKind::Queue { .. }) {
            return None;
        }
        let rest =
            self.keys.range(KeyName { namespace: fullest, token: Token::MIN, key: Vec::new() }..);
        let mut keys =
            rest.take_while(|(name, _)| name.namespace == fullest).take(SEARCHED_KEYS_MAX);
        keys.find_map(|(_, key)| {
            let youngest = key.queued.last().map(|(_, id)| id).filter(|_| is_fuller);
            key.idle.first().or(key.reading.first()).or(key.unread.first()).or(youngest).copied()
        })
    }

    /// Removes a waiter, and returns where its answer goes.
    pub(crate) fn remove(&mut self, id: WaiterId) -> Origin {
        let waiter = self.waiters.remove(&id).expect("a waiter is removed once");
        self.timers.remove(&(waiter.due(), id));
        self.bytes -= WAITER_BYTES;
        let count = self.counts.get_mut(&waiter.name.namespace).expect("it was counted");
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&waiter.name.namespace);
        }
        let key = self.keys.get_mut(&waiter.name).expect("a key outlives its waiters");
        let was_listed = if waiter.is_queued() {
            self.changed_queues.insert(Rc::clone(&waiter.name));
            key.queued.remove(&(waiter.since_us, id))
        } else {
            key.idle.remove(&id) || key.reading.remove(&id) || key.unread.remove(&id)
        };
        if let Some(call) = waiter.kind.waiter() {
            self.calls.remove(&(call, Rc::clone(&waiter.name)));
        }
        assert!(was_listed, "a waiter is in one set of its key");
        self.free_if_unused(&waiter.name);
        Origin::Connection(id.0, waiter.ticket)
    }

    pub(crate) fn remove_connection(&mut self, connection: ConnectionKey) {
        while let Some((&id, _)) =
            self.waiters.range((connection, 0)..=(connection, u64::MAX)).next()
        {
            drop(self.remove(id));
        }
    }

    pub(crate) fn waiters(&self) -> impl Iterator<Item = (WaiterId, &Waiter)> {
        self.waiters.iter().map(|(id, waiter)| (*id, waiter))
    }

    /// The namespaces that have keys here.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = NamespaceId> {
        let first_from = |namespace| {
            let start = KeyName { namespace, token: Token::MIN, key: Vec::new() };
            self.keys.range(start..).next().map(|(name, _)| name.namespace)
        };
        let next = move |it: &NamespaceId| first_from(NamespaceId(it.0.checked_add(1)?));
        std::iter::successors(first_from(NamespaceId(0)), next)
    }

    /// The first watched key from this token on.
    pub(crate) fn first_from(&self, namespace: NamespaceId, token: Token) -> Option<&KeyName> {
        let mut rest = self.keys.range(KeyName { namespace, token, key: Vec::new() }..);
        rest.next().map(|(name, _)| &**name).filter(|it| it.namespace == namespace)
    }

    /// Makes the keys with this [`Token::for_key`] stale. Returns whether there may be any.
    #[inline]
    pub(crate) fn invalidate(
        &mut self,
        namespace: NamespaceId,
        token: Token,
        cause: Cause,
    ) -> bool {
        let Some(names) = self.tokens.get(&token) else { return false };
        for name in names.iter().filter(|it| it.namespace == namespace) {
            let key = self.keys.get_mut(name).expect("a listed key is kept");
            key.invalidate(name, cause, &mut self.queue);
        }
        true
    }

    pub(crate) fn invalidate_range(
        &mut self,
        namespace: NamespaceId,
        range: TokenRange,
        cause: Cause,
    ) {
        let rest =
            self.keys.range_mut(KeyName { namespace, token: range.first, key: Vec::new() }..);
        rest.take_while(|(name, _)| name.namespace == namespace && name.token <= range.last)
            .for_each(|(name, key)| key.invalidate(name, cause, &mut self.queue));
    }

    /// Lets the next read answer a watch, whatever it finds. A QUEUE request expires now.
    pub(crate) fn end_wait(&mut self, id: WaiterId, now: Instant) {
        let waiter = self.waiters.get_mut(&id).expect("it waits");
        self.timers.remove(&(waiter.due(), id));
        waiter.wait_until = waiter.is_queued().then_some(now);
        self.timers.insert((waiter.due(), id));
        let key = self.keys.get_mut(&waiter.name).expect("a key outlives its waiters");
        if key.idle.remove(&id) {
            key.unread.insert(id);
            key.invalidate(&waiter.name, Cause::Check, &mut self.queue);
        }
    }

    pub(crate) fn next_timeout(&self, now: Instant, wall_ms: u64) -> Option<Instant> {
        // The wall clock may be set meanwhile.
        let nanos_until =
            |ms: u64| ms.saturating_sub(wall_ms).saturating_mul(1_000_000).min(WATCH_POLL_NANOS);
        let reread = self.rereads.first().map(|(ms, _)| now.after_nanos(nanos_until(*ms)));
        self.timers.first().map(|(due, _)| *due).into_iter().chain(reread).min()
    }

    /// Handles the timers that are due.
    pub(crate) fn expire(&mut self, now: Instant, wall_ms: u64) -> Expired {
        while self.rereads.first().is_some_and(|(ms, _)| *ms <= wall_ms) {
            let (_, name) = self.rereads.pop_first().expect("it is due");
            let key = self.keys.get_mut(&name).expect("a key outlives its timer");
            key.reread_ms = None;
            let cause = if key.has_local_write { Cause::Check } else { Cause::Change };
            key.invalidate(&name, cause, &mut self.queue);
        }
        let mut late = Expired::default();
        while let Some(&(_, id)) = self.timers.first().filter(|(due, _)| *due <= now) {
            match self.waiters[&id].wait_until {
                _ if self.waiters[&id].is_queued() => late.queued.push(self.remove(id)),
                Some(_) => self.end_wait(id, now),
                None => late.unread.push(self.remove(id)),
            }
        }
        late
    }

    /// Begins the read of the next stale key. If the key may be under a write, `first_replica` chooses another node for it.
    pub(crate) fn begin_read<T>(
        &mut self,
        first_replica: impl Fn(&KeyName) -> Option<T>,
    ) -> Option<(Rc<KeyName>, Option<T>)> {
        loop {
            let name = self.queue.pop_front()?;
            let key = self.keys.get_mut(&name).expect("a queued key is kept");
            key.is_stale = false;
            if !key.has_readers() {
                self.free_if_unused(&name);
                continue;
            }
            let other =
                std::mem::take(&mut key.may_be_written).then(|| first_replica(&name)).flatten();
            let route = if other.is_some() { ReadRoute::FirstReplica } else { ReadRoute::Usual };
            assert!(key.read.replace(route).is_none(), "a key has one read at a time");
            key.has_local_write &= route == ReadRoute::FirstReplica;
            key.reading = std::mem::take(&mut key.unread);
            return Some((name, other));
        }
    }

    /// A read has found this value, or none. Returns the waiters that it answers.
    pub(crate) fn read_succeeded(
        &mut self,
        name: &Rc<KeyName>,
        found: Option<LiveValue>,
        wall_ms: u64,
    ) -> Answered {
        let key = self.keys.get_mut(name).expect("a key outlives its read");
        let (version, mut answered) = (found.map(|it| it.version), Vec::new());
        if std::mem::replace(&mut key.version, version) != version {
            answered.extend(&key.idle);
        }
        for id in std::mem::take(&mut key.reading) {
            let waiter = &self.waiters[&id];
            if waiter.version != version || waiter.wait_until.is_none() {
                answered.push(id);
            }
            key.idle.insert(id);
        }
        let reread_ms = match found.map_or(0, |it| it.expiry_ms) {
            _ if key.has_local_write => Some(wall_ms + WATCH_REREAD_MS),
            0 => None,
            expiry_ms if expiry_ms > wall_ms => Some(expiry_ms),
            // The clock of the replica is behind this one.
            expiry_ms => Some(
                wall_ms
                    + (wall_ms - expiry_ms).clamp(WATCH_REREAD_MS, WATCH_POLL_NANOS / 1_000_000),
            ),
        };
        if let Some(old) = std::mem::replace(&mut key.reread_ms, reread_ms) {
            self.rereads.remove(&(old, Rc::clone(name)));
        }
        self.rereads.extend(reread_ms.map(|ms| (ms, Rc::clone(name))));
        let has_value = |id: &mut WaiterId| {
            let waiter = &self.waiters[id];
            waiter.kind != WatchKind::Plain && waiter.version == version
        };
        let unchanged: Vec<WaiterId> = answered.extract_if(.., has_value).collect();
        let without_value = unchanged.into_iter().map(|id| self.remove(id)).collect();
        Answered { with_value: self.end_read(name, answered), without_value }
    }

    /// A read has failed. Returns the watches that fail with it, because they could miss a change, or `None` if the key
    /// is read again.
    pub(crate) fn read_failed(&mut self, name: &Rc<KeyName>) -> Option<Vec<Origin>> {
        let key = self.keys.get_mut(name).expect("a key outlives its read");
        let mut failed = Vec::new();
        let is_repeated = key.read == Some(ReadRoute::FirstReplica);
        if is_repeated {
            key.unread.append(&mut key.reading);
            (key.is_stale, key.may_be_written) = (true, false);
        } else {
            failed.extend(key.idle.iter().chain(&key.reading));
        }
        let ended = self.end_read(name, failed);
        (!is_repeated).then_some(ended)
    }

    fn end_read(&mut self, name: &Rc<KeyName>, answered: Vec<WaiterId>) -> Vec<Origin> {
        let origins = answered.into_iter().map(|id| self.remove(id)).collect();
        let key = self.keys.get_mut(name).expect("a key outlives its read");
        key.read = None;
        self.queue.extend(key.is_stale.then(|| Rc::clone(name)));
        self.free_if_unused(name);
        origins
    }

    fn free_if_unused(&mut self, name: &Rc<KeyName>) {
        let key = &self.keys[name];
        if key.has_readers() || !key.queued.is_empty() || key.is_stale || key.read.is_some() {
            return;
        }
        if let Some(ms) = key.reread_ms {
            self.rereads.remove(&(ms, Rc::clone(name)));
        }
        self.keys.remove(name);
        self.bytes -= KEY_BYTES + name.key.len();
        let token = name.own_token();
        let names = self.tokens.get_mut(&token).expect("it was listed");
        names.retain(|it| it != name);
        if names.is_empty() {
            self.tokens.remove(&token);
        }
    }
}

/// When a call began to wait, in microseconds of the shard's monotonic clock, which may have started later.
pub(crate) fn since_us(now: Instant, waited_us: u64) -> i64 {
    (now.0 / 1000).cast_signed().saturating_sub_unsigned(waited_us)
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::items::item_key;

    use super::*;

    #[test]
    fn write_of_an_item_causes_no_read_of_its_neighbours() {
        let (mut table, namespace) = (WatchTable::default(), NamespaceId(NamespaceId::ITEMS_BIT));
        let names = [b"a", b"b"].map(|item| {
            let key = item_key(b"group", item).unwrap();
            Rc::new(KeyName { namespace, token: Token::of(namespace, &key, 7), key })
        });
        for name in &names {
            table.pin(name);
            table.begin_read(|_| None::<()>).unwrap();
            table.read_succeeded(name, None, 0);
        }
        assert!(table.invalidate(namespace, names[1].own_token(), Cause::Change));
        let reads = std::iter::from_fn(|| table.begin_read(|_| None::<()>)).map(|(name, _)| name);
        assert_eq!(reads.collect::<Vec<_>>(), names[1..]);
        table.unpin(&names[0]);
        assert!(!table.invalidate(namespace, names[0].own_token(), Cause::Change));
    }
}
