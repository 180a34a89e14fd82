//! Linearizable keys for the fake servers, with ADD and WATCH. A WATCH that finds no change is never answered, unless
//! its wait is short. The same holds for a QUEUE while the key has a value.

use annulus_wire::hello::{
    FEATURE_ADD, FEATURE_COORDINATION, FEATURE_HEDGE, FEATURE_MAP, FEATURE_WATCH,
};
use annulus_wire::internal::{Watch as WatchRequest, WatchKind};

use super::failover::Cluster;
use super::*;

/// The only key that is served here.
pub(super) const KEY: &[u8] = b"register";
pub(super) const FEATURES: u64 =
    FEATURE_ONCE | FEATURE_MAP | FEATURE_HEDGE | FEATURE_ADD | FEATURE_WATCH;
pub(super) const COORDINATED: u64 = FEATURES | FEATURE_COORDINATION;

#[derive(Default)]
pub(super) struct Register {
    pub(super) value: Option<Vec<u8>>,
    /// Writes that were applied, and that were received.
    pub(super) applied: u64,
    pub(super) writes: u64,
    /// Unanswered WATCHes.
    pub(super) watches: u64,
    /// Answers all requests with this status.
    pub(super) failure: Option<Status>,
    /// The number of the write that reports `MAY_BE_APPLIED` in all its attempts, and its idempotency key.
    pub(super) uncertain: u64,
    uncertain_id: Option<OnceId>,
    /// The sums of the ADDs with an idempotency key.
    sums: Vec<(OnceId, i64)>,
    /// The kinds of all WATCHes.
    pub(super) kinds: Vec<WatchKind>,
    /// Answers WATCHes with this status.
    pub(super) watch_failure: Option<Status>,
    /// Answers this many WATCHes at once, although nothing has changed.
    pub(super) early_replies: u64,
}

pub(super) fn start(features: u64) -> (Cluster, BlockingNamespace) {
    let cluster = Cluster::with(3, |welcome| {
        (welcome.features, welcome.limits.in_flight_max) = (features, 8);
        welcome.namespaces[0].mode = Mode::Linearizable;
    });
    // The register remembers no idempotency keys, so load must not cause a second attempt.
    let (hedge_percent, suspect_after_min) = (0, Duration::from_secs(2));
    let space =
        cluster.namespace(ClientOptions { hedge_percent, suspect_after_min, ..cluster.options() });
    (cluster, space)
}

impl Cluster {
    pub(super) fn register(&self) -> std::sync::MutexGuard<'_, Register> {
        self.nodes[0].store.register.lock().unwrap()
    }
}

impl Register {
    pub(super) fn serves(request: &Request<'_>) -> bool {
        match request {
            Request::Get(get) => get.key == KEY,
            Request::Put(put) => put.key == KEY,
            Request::Delete(delete) => delete.key == KEY,
            Request::Changes(body) => WatchRequest::is_watch(body),
            _ => false,
        }
    }

    pub(super) fn set(&mut self, value: Option<&[u8]>) {
        (self.value, self.applied) = (value.map(<[u8]>::to_vec), self.applied + 1);
    }

    fn read(&self, replies: &mut Replies<'_>, ticket: Ticket, value: Option<&[u8]>) {
        let version = version(self.applied);
        let value = value.map(|value| ValueRef { version, expiry_ms: 0, value: value.into() });
        replies.read(ticket, &ReadInfo::default(), value.as_slice());
    }

    fn watch(&mut self, replies: &mut Replies<'_>, mut ticket: Ticket, watch: WatchRequest<'_>) {
        self.kinds.push(watch.kind);
        if let Some(status) = self.watch_failure {
            return replies.failure(ticket, &Failure::new(status, "scripted failure"));
        }
        let is_early = self.early_replies > 0;
        self.early_replies -= u64::from(is_early);
        let is_same = watch.version == self.value.as_ref().map(|_| version(self.applied));
        let byte = match watch.kind {
            WatchKind::Queue { .. } if self.value.is_none() => WatchRequest::TURN,
            WatchKind::Cancel { .. } => WatchRequest::NO_TURN,
            WatchKind::Queue { .. } if is_early => WatchRequest::NO_TURN,
            WatchKind::Change { .. } if is_same && is_early => {
                return self.read(replies, ticket, self.value.as_ref().map(|_| &[][..]));
            }
            WatchKind::Plain | WatchKind::Change { .. } if !is_same || watch.wait_ms <= 1000 => {
                return self.read(replies, ticket, self.value.as_deref());
            }
            _ => {
                self.watches += 1;
                return replies.leave_window(&mut ticket);
            }
        };
        replies.raw(ticket, Status::OK, byte[..].into());
    }

    pub(super) fn handle(
        &mut self,
        replies: &mut Replies<'_>,
        ticket: Ticket,
        request: &Request<'_>,
    ) {
        if let Some(status) = self.failure {
            return replies.failure(ticket, &Failure::new(status, "scripted failure"));
        }
        let live = self.value.as_ref().map(|_| version(self.applied));
        let (options, value, delta) = match request {
            Request::Put(put) => (put.options, Some(put.value.to_vec()), put.delta()),
            Request::Delete(delete) => (delete.options, None, None),
            Request::Changes(body) => {
                return self.watch(replies, ticket, WatchRequest::decode(body, 0).unwrap());
            }
            _ => return self.read(replies, ticket, self.value.as_deref()),
        };
        self.writes += 1;
        if let Some((_, sum)) = self.sums.iter().find(|(id, _)| Some(*id) == options.once) {
            let context = &sum.to_le_bytes();
            return replies.written(ticket, &WriteInfo { context, ..WriteInfo::default() });
        }
        if options.once.is_some() && options.once == self.uncertain_id {
            return replies.failure(ticket, &Failure::new(Status::OLD_ID, "scripted failure"));
        }
        if ![Condition::Always, live.map_or(Condition::IfAbsent, Condition::IfVersion)]
            .contains(&options.condition)
        {
            let info = WriteInfo { version: live.unwrap_or_default(), ..WriteInfo::default() };
            return replies.condition_false(ticket, &info);
        }
        let old = || {
            annulus_net::redis::number::parse_integer(self.value.as_deref().unwrap_or(b"0"))
                .unwrap()
        };
        let sum = delta.map(|delta| old() + delta);
        self.sums.extend(options.once.zip(sum));
        self.set(sum.map(|sum| sum.to_string().into_bytes()).or(value).as_deref());
        if self.applied == self.uncertain {
            self.uncertain_id = options.once;
            return replies
                .failure(ticket, &Failure::new(Status::MAY_BE_APPLIED, "scripted failure"));
        }
        let context = &sum.unwrap_or(0).to_le_bytes();
        replies.written(
            ticket,
            &WriteInfo { version: version(self.applied), context, ..WriteInfo::default() },
        );
    }
}
