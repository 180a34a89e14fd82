//! The quotas of namespaces on one shard: whether a request may begin, and what it is charged.
//!
//! Each limited namespace has an [`Account`] on each shard. The accounts of a node share their usage (`shared.rs`), so
//! any shard can use the node's whole rate. The front end charges a request where the client has sent it
//! (`frontend/entry.rs`), and charges the size of a read's response when that is known. `sizes.rs` estimates the stored
//! bytes.
//!
//! The first attempt of a call has paid for its hedges. Any client can mark a request as a hedge, so hedges use a small
//! account of their own, and are charged like other requests while that account is in debt.
//!
//! A holder loses its lock if the renewals are refused. While a namespace is in debt, they use a reserve with the same rates.
//!
//! A storage quota has two limits: one for live data, and one for the tombstones that a change feed keeps
//! (`requests/admission/admit.rs`). Together they bound the disk space of the namespace.
//!
//! Invariant: a refused request is not charged. A request for a namespace without limits costs one lookup in a table
//! and one branch.

mod pages;
mod shared;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use ahash::AHashMap;
use annulus_engine::model::placement_group::PLACEMENT_GROUP_BITS;
use annulus_engine::model::{Instant, NamespaceId};
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use self::shared::{Meter, SharedUsage};
use crate::metadata::namespaces::{Quota, Schema};
use crate::metrics::QuotaNumbers;
use crate::units::Size;

pub use self::shared::NodeQuotas;

/// Entries of the table that finds namespaces without limits.
const FILTER_SIZE: usize = 1024;
/// The limit on tombstones, as a multiple of the storage quota. Deleting all keys of a full namespace must not reach it.
const TOMBSTONE_FACTOR: u64 = 2;
/// The least limit on tombstones, in bytes.
const TOMBSTONE_LIMIT_MIN: u64 = 1 << 20;

/// The account for hedges has this fraction of a namespace's rates.
const HEDGE_RATE_DIVISOR: u64 = 10;
/// Set in the number of such an account.
const HEDGE_NUMBER_BIT: u16 = 1 << 15;

/// The bytes of a namespace that count against its storage quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoredBytes {
    /// Live keys and values.
    pub(crate) live: u64,
    /// Deleted and expired keys that a change feed keeps.
    pub(crate) tombstones: u64,
}

fn tombstone_limit(quota: Quota) -> u64 {
    quota.stored_bytes.saturating_mul(TOMBSTONE_FACTOR).max(TOMBSTONE_LIMIT_MIN)
}

/// What a request asks of a quota.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Demand {
    pub(crate) requests: u64,
    /// Of its keys and values.
    pub(crate) bytes: u64,
    /// Whether it may add stored bytes.
    pub(crate) grows: bool,
    /// Whether it is a page of a scan or a change feed, which yields to other requests (`pages.rs`).
    pub(crate) is_page: bool,
}

/// How far a namespace has exceeded one of its rates.
#[derive(Clone, Copy)]
struct Debt<'a> {
    /// The time until it is paid.
    nanos: u64,
    message: &'a str,
    limit: u64,
}

/// The quota and the usage of one namespace.
#[derive(Debug)]
pub(crate) struct Account {
    /// Identifies the account in a ticket, from 1. It is unchanged while the namespace has a limit.
    pub(crate) number: u16,
    /// The ID that the namespace was created with.
    pub(crate) first_id: NamespaceId,
    pub(crate) quota: Quota,
    usage: Arc<SharedUsage>,
    requests: Meter,
    bytes: Meter,
    /// When a request was last checked. A response is charged as of that time.
    checked_at: Cell<Instant>,
    numbers: Cell<QuotaNumbers>,
    /// For the request rate, the byte rate, the live bytes and the tombstones.
    messages: [String; 4],
    /// The account for the hedges of this one.
    hedges: Option<Rc<Account>>,
    /// The reserve for the renewals and releases of locks.
    leases: Option<Rc<Account>>,
}

impl Account {
    fn new(
        number: u16,
        first_id: NamespaceId,
        name: &str,
        quota: Quota,
        node: &NodeQuotas,
    ) -> Account {
        let usage = node.usage_of(first_id);
        let share = Quota {
            requests_per_second: quota.requests_per_second / HEDGE_RATE_DIVISOR,
            bytes_per_second: quota.bytes_per_second / HEDGE_RATE_DIVISOR,
            stored_bytes: 0,
        };
        let hedge_usage = Arc::clone(usage.hedges.get_or_init(Arc::default));
        let hedges =
            Account::with_usage(number | HEDGE_NUMBER_BIT, first_id, name, share, hedge_usage);
        let lease_usage = Arc::clone(usage.leases.get_or_init(Arc::default));
        let rates = Quota { stored_bytes: 0, ..quota };
        let leases = Some(Rc::new(Account::with_usage(number, first_id, name, rates, lease_usage)));
        let own = Account::with_usage(number, first_id, name, quota, usage);
        // A share of 0 would be no limit.
        let is_tiny = |rate| (1..HEDGE_RATE_DIVISOR).contains(&rate);
        let has_share = !is_tiny(quota.requests_per_second) && !is_tiny(quota.bytes_per_second);
        Account { hedges: has_share.then(|| Rc::new(hedges)), leases, ..own }
    }

    fn with_usage(
        number: u16,
        first_id: NamespaceId,
        name: &str,
        quota: Quota,
        usage: Arc<SharedUsage>,
    ) -> Account {
        let rate_message = |limit: String, flag: &str| {
            format!(
                "rate limit exceeded: namespace `{name}` allows {limit} per second on each node; retry later, or \
                 raise the limit with `annulus ns set {name} --max-{flag}-per-second`"
            )
        };
        let messages = [
            rate_message(format!("{} requests", quota.requests_per_second), "requests"),
            rate_message(Size(quota.bytes_per_second).to_string(), "bytes"),
            format!(
                "storage quota exceeded: namespace `{name}` may store {}; delete keys, or raise the limit with \
                 `annulus ns set {name} --max-stored-bytes`",
                Size(quota.stored_bytes)
            ),
            format!(
                "storage quota exceeded: the change feed of `{name}` may keep {} of deleted and expired keys; wait \
                 until they are older than the retention, shorten it with `annulus ns set {name} --changes`, or \
                 raise the limit with `annulus ns set {name} --max-stored-bytes`",
                Size(tombstone_limit(quota))
            ),
        ];
        Account {
            number,
            first_id,
            quota,
            requests: Meter::new(&usage.requests, quota.requests_per_second),
            bytes: Meter::new(&usage.bytes, quota.bytes_per_second),
            usage,
            checked_at: Cell::default(),
            numbers: Cell::default(),
            messages,
            hedges: None,
            leases: None,
        }
    }

    /// The account to which a hedge is charged. It is this one if the quota may refuse the hedge.
    #[cold]
    pub(crate) fn for_hedge(self: Rc<Account>, now: Instant) -> Rc<Account> {
        // The response may be charged here, although only the other account is checked.
        self.checked_at.set(now);
        let is_clear = |it: &Account| it.debt(now).is_none() && !it.is_full();
        self.hedges.clone().filter(|it| is_clear(&self) && is_clear(it)).unwrap_or(self)
    }

    /// The account to which the renewal or release of a lock is charged.
    #[cold]
    pub(crate) fn for_lease(self: Rc<Account>, now: Instant) -> Rc<Account> {
        let takes_over = |it: &Rc<Account>| self.debt(now).is_some() && it.debt(now).is_none();
        self.leases.clone().filter(takes_over).unwrap_or(self)
    }

    /// Checks the rates, and the stored bytes if the request `grows` them.
    pub(crate) fn check(&self, now: Instant, grows: bool) -> Result<(), Failure<'_>> {
        self.check_storage(grows)?;
        self.checked_at.set(now);
        self.usage.application.note(now);
        let Some(debt) = self.debt(now) else { return Ok(()) };
        self.usage.refusal.note(now);
        Err(self.refuse(debt))
    }

    /// The greater debt of the two rates, if there is one at this time.
    #[inline]
    fn debt(&self, now: Instant) -> Option<Debt<'_>> {
        let requests = self.requests.wait_nanos(&self.usage.requests, now);
        let bytes = self.bytes.wait_nanos(&self.usage.bytes, now);
        let nanos = requests.max(bytes)?;
        let (message, limit) = match requests >= bytes {
            true => (&self.messages[0], self.quota.requests_per_second),
            false => (&self.messages[1], self.quota.bytes_per_second),
        };
        Some(Debt { nanos, message, limit })
    }

    /// Counts and describes a refusal by a rate.
    fn refuse<'a>(&self, Debt { nanos, message, limit }: Debt<'a>) -> Failure<'a> {
        self.count(|it| it.rate_refusals += 1);
        let millis = u32::try_from(nanos / 1_000_000 + 1).unwrap_or(u32::MAX);
        Failure::new(Status::RATE_LIMITED, message).retry_after(millis).detail(limit)
    }

    /// Checks only the stored bytes.
    pub(crate) fn check_storage(&self, grows: bool) -> Result<(), Failure<'_>> {
        if !grows || !self.is_full() {
            return Ok(());
        }
        if self.stored_bytes().live < self.quota.stored_bytes {
            return Err(self.refuse_tombstone());
        }
        self.count(|it| it.storage_refusals += 1);
        Err(Failure::new(Status::FULL, &self.messages[2]).detail(self.quota.stored_bytes))
    }

    /// Counts and describes a refusal by the limit on tombstones.
    pub(crate) fn refuse_tombstone(&self) -> Failure<'_> {
        self.count(|it| it.storage_refusals += 1);
        Failure::new(Status::FULL, &self.messages[3]).detail(self.quota.stored_bytes)
    }

    /// Whether the namespace has reached one of the limits of its storage quota.
    pub(crate) fn is_full(&self) -> bool {
        self.quota.stored_bytes > 0 && self.stored_bytes().live >= self.quota.stored_bytes
            || self.is_full_of_tombstones()
    }

    /// Whether the namespace has reached its limit on tombstones.
    pub(crate) fn is_full_of_tombstones(&self) -> bool {
        self.quota.stored_bytes > 0 && self.stored_bytes().tombstones >= tombstone_limit(self.quota)
    }

    /// The best estimate of the stored bytes.
    fn stored_bytes(&self) -> StoredBytes {
        StoredBytes { live: self.usage.live.best(), tombstones: self.usage.tombstones.best() }
    }

    /// Charges an admitted request.
    pub(crate) fn charge(&self, demand: Demand) {
        let now = self.checked_at.get();
        self.requests.take(&self.usage.requests, now, demand.requests);
        self.bytes.take(&self.usage.bytes, now, demand.bytes);
        self.count(|it| {
            it.requests += demand.requests;
            it.bytes += demand.bytes;
        });
    }

    /// Charges the response to a read.
    pub(crate) fn charge_response(&self, size: usize) {
        self.charge(Demand { bytes: size as u64, ..Demand::default() });
    }

    /// This node's estimate of the stored bytes, from its own replicas.
    pub(crate) fn counted_bytes(&self) -> StoredBytes {
        StoredBytes { live: self.usage.live.counted(), tombstones: self.usage.tombstones.counted() }
    }

    /// Sets the estimate from several nodes; `None` if this node's own estimate applies.
    pub(crate) fn set_combined_bytes(&self, live: Option<u64>, tombstones: Option<u64>) {
        self.usage.live.set_combined(live);
        self.usage.tombstones.set_combined(tombstones);
    }

    /// Replaces this shard's part of [`Account::counted_bytes`].
    fn set_counted_bytes(&self, bytes: StoredBytes) {
        let before = self.numbers.get();
        self.usage.live.replace_part(before.stored_bytes, bytes.live);
        self.usage.tombstones.replace_part(before.tombstone_bytes, bytes.tombstones);
        self.count(|it| (it.stored_bytes, it.tombstone_bytes) = (bytes.live, bytes.tombstones));
    }

    fn count(&self, change: impl FnOnce(&mut QuotaNumbers)) {
        let mut numbers = self.numbers.get();
        change(&mut numbers);
        self.numbers.set(numbers);
    }
}

/// The accounts of a shard.
#[derive(Debug)]
pub(crate) struct Quotas {
    node: Arc<NodeQuotas>,
    /// True at the index of every ID that a limited namespace has had.
    filter: [bool; FILTER_SIZE],
    /// By the current ID of the namespace.
    by_id: AHashMap<NamespaceId, Rc<Account>>,
    /// By [`Account::number`].
    by_number: BTreeMap<u16, Rc<Account>>,
    /// Native requests that were checked against an account. It wraps.
    pub(crate) checked: u32,
    /// Those that were refused since their connection last took this count.
    pub(crate) refusals: u32,
}

#[inline]
fn filter_index(id: NamespaceId) -> usize {
    (id.0 >> PLACEMENT_GROUP_BITS) as usize % FILTER_SIZE
}

impl Quotas {
    pub(crate) fn new(node: Arc<NodeQuotas>, schema: &Schema) -> Quotas {
        let (by_id, by_number, filter) = (AHashMap::new(), BTreeMap::new(), [false; FILTER_SIZE]);
        let mut quotas = Quotas { node, filter, by_id, by_number, checked: 0, refusals: 0 };
        quotas.follow(schema);
        quotas
    }

    /// Whether the namespace with this current or earlier ID may have a limit.
    #[inline]
    pub(crate) fn may_limit(&self, id: NamespaceId) -> bool {
        self.filter[filter_index(id)]
    }

    /// The account of the namespace with this current or earlier ID, if it has a limit.
    #[inline]
    pub(crate) fn find(&self, schema: &Schema, id: NamespaceId) -> Option<&Rc<Account>> {
        if self.may_limit(id) { self.by_id.get(&schema.current_id(id)) } else { None }
    }

    /// Charges the response to a read, unless the account's limits were removed in the meantime.
    #[cold]
    pub(crate) fn charge_response(&self, number: u16, size: usize) {
        let Some(account) = self.by_number.get(&(number & !HEDGE_NUMBER_BIT)) else { return };
        account
            .hedges
            .as_ref()
            .filter(|it| it.number == number)
            .unwrap_or(account)
            .charge_response(size);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_number.is_empty()
    }

    /// The accounts that limit stored bytes.
    pub(crate) fn with_storage_limit(&self) -> impl Iterator<Item = &Rc<Account>> {
        self.by_number.values().filter(|account| account.quota.stored_bytes > 0)
    }

    /// Applies the quotas of a schema. An account that remains keeps its number and its counts.
    pub(crate) fn follow(&mut self, schema: &Schema) {
        let mut old: BTreeMap<NamespaceId, Rc<Account>> =
            self.by_number.values().map(|it| (it.first_id, Rc::clone(it))).collect();
        let used = std::mem::take(&mut self.by_number);
        let mut unused = (1..HEDGE_NUMBER_BIT).filter(|number| !used.contains_key(number));
        let before = std::mem::take(&mut self.by_id);
        self.filter.fill(false);
        for (namespace, quota) in schema.quotas() {
            let first_id = schema.first_id(namespace.id);
            let new = |number| Account::new(number, first_id, &namespace.name, quota, &self.node);
            let account = match old.remove(&first_id) {
                Some(same) if same.quota == quota => same,
                Some(old) => Rc::new(Account { numbers: old.numbers.clone(), ..new(old.number) }),
                None => {
                    Rc::new(new(unused.next().expect("there are more numbers than namespaces")))
                }
            };
            // The ID is new after a truncation.
            if quota.stored_bytes == 0 || !before.contains_key(&namespace.id) {
                account.set_combined_bytes(None, None);
            }
            for id in schema.earlier_ids(namespace.id).chain([namespace.id]) {
                self.filter[filter_index(id)] = true;
            }
            self.by_number.insert(account.number, Rc::clone(&account));
            self.by_id.insert(namespace.id, account);
        }
        for removed in old.values() {
            removed.set_counted_bytes(StoredBytes::default());
        }
    }

    /// Publishes this shard's part of the stored bytes, by the current ID of each namespace.
    pub(crate) fn set_counted_bytes(&self, bytes: &BTreeMap<NamespaceId, StoredBytes>) {
        for (id, account) in &self.by_id {
            account.set_counted_bytes(bytes.get(id).copied().unwrap_or_default());
        }
    }

    /// The metrics of this shard, by the current ID of each namespace. The node's own figures are added if `is_first`,
    /// so that the sum over the shards is right.
    pub(crate) fn numbers(
        &self,
        now: Instant,
        is_first: bool,
    ) -> BTreeMap<NamespaceId, QuotaNumbers> {
        let numbers = |account: &Account| {
            let mut numbers = account.numbers.get();
            (numbers.stored_bytes, numbers.tombstone_bytes) = (0, 0);
            if is_first {
                let StoredBytes { live, tombstones } = account.stored_bytes();
                (numbers.stored_bytes, numbers.tombstone_bytes) = (live, tombstones);
                if account.quota.stored_bytes > 0 {
                    numbers.tombstone_bytes_max = tombstone_limit(account.quota);
                }
                numbers.rate_limited = account.usage.refusal.is_set(now).into();
                numbers.requests_per_second_max = account.quota.requests_per_second;
                numbers.bytes_per_second_max = account.quota.bytes_per_second;
                numbers.stored_bytes_max = account.quota.stored_bytes;
            }
            numbers
        };
        self.by_id.iter().map(|(id, account)| (*id, numbers(account))).collect()
    }
}
