//! Chooses the next requests and their times, and evaluates the replies.

mod replay;

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::connection::{Connection, Outstanding};
use super::values::fill_compressible;
use super::{Extras, Load, Until, now};
use crate::accuracy::Delays;
use crate::annulus::UNSENT;
use annulus_engine::model::rng::Rng;

use crate::keys::{KeyChooser, mix, write_key};
use crate::report::{Kind, Report};
use crate::sizes::Range;
use crate::target::{Reply, Target, Write};
use crate::trace::Feed;
use crate::verify::{VALUE_SIZE_MIN, VersionLog, fill_value};
use replay::Unacknowledged;

/// Deadline sent with requests if the load has none.
const DEADLINE_NONE: Duration = Duration::from_secs(30);
/// Replaces a longer `Timeouts::catch_up` if the run was stopped early.
const CATCH_UP_AFTER_STOP: Duration = Duration::from_secs(1);
/// Unsent requests are recorded in at most this many groups, each with the wait of its first request.
const UNSENT_GROUPS_MAX: u64 = 100_000;
/// Maximum number of draws to find a suitable key.
const DRAWS_MAX: usize = 10_000;
/// Interval of checks for more requests while the reader of a trace is behind.
const TRACE_POLL: Duration = Duration::from_micros(200);
/// Values of a trace repeat their random bytes after at least this size.
const TRACE_FILLER_SIZE: usize = 1 << 20;

/// Chooses what is sent next, and when.
pub(super) struct Source<'a> {
    pub(super) load: &'a Load,
    extras: &'a mut Extras,
    /// Whether the next request of a trace waits for a slot on a connection that serves its key.
    pub(super) is_stalled: bool,
    rng: Rng,
    chooser: KeyChooser,
    /// The next key to insert.
    newest: u64,
    /// All keys below this one were written; only they are read, as in YCSB.
    readable: u64,
    /// Inserted keys whose replies arrived out of order.
    answered: BTreeSet<u64>,
    /// Number of requests sent; in a replay, those of all threads up to the next request.
    sent: u64,
    pub(super) begin: Instant,
    /// When the run ended. Only overdue requests are sent after that.
    ended_at: Option<Instant>,
    /// Number of requests that were overdue at that time.
    pub(super) overdue_at_end: u64,
    /// When a reply last freed a slot while all slots of an open loop were taken.
    pub(super) slots_free_since: Instant,
    pub(super) delays: Delays,
    /// Keys of a preload whose writes were refused as not started, to be sent again. For a trace, these are
    /// ids of `unacknowledged`.
    pub(super) refused: Vec<u64>,
    unacknowledged: Unacknowledged,
    /// Remaining number of refused preload writes that may be sent again.
    retries: u64,
    /// The next key of a preload in each lane.
    cursors: Vec<u64>,
    key: Vec<u8>,
    value: Vec<u8>,
    filler: Vec<u8>,
}

impl<'a> Source<'a> {
    pub(super) fn new(load: &'a Load, extras: &'a mut Extras) -> Source<'a> {
        let mut rng = Rng::new(mix(load.seed));
        let mut filler_size = load.value_size.1;
        if let Some(feed) = &mut extras.trace {
            filler_size = filler_size.max(TRACE_FILLER_SIZE);
            feed.wait();
        }
        let filler =
            (0..(filler_size + 65_536) / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
        let (chooser, delays) = (KeyChooser::new(load.distribution, load.keys), Delays::default());
        let begin = now();
        Source {
            load,
            extras,
            is_stalled: false,
            chooser,
            rng,
            newest: load.keys,
            readable: load.keys,
            answered: BTreeSet::new(),
            sent: 0,
            begin,
            ended_at: None,
            overdue_at_end: 0,
            slots_free_since: begin,
            delays,
            refused: Vec::new(),
            unacknowledged: Unacknowledged::default(),
            retries: 10_000 + 10 * load.keys,
            cursors: Vec::new(),
            key: Vec::new(),
            value: Vec::new(),
            filler,
        }
    }

    /// Whether no more requests are to be sent.
    pub(super) fn finished(&mut self, time: Instant) -> bool {
        let is_stopped = self.load.progress.is_stopped.load(Ordering::Relaxed);
        let over = match self.load.until {
            Until::Elapsed(limit) => time - self.begin >= limit,
            Until::Sent(limit) => self.sent >= limit,
        } || is_stopped
            || (self.refused.is_empty() && self.extras.trace.as_ref().is_some_and(Feed::is_ended));
        if !over {
            return false;
        }
        let overdue = self.overdue(time);
        let end = *self.ended_at.get_or_insert_with(|| {
            self.overdue_at_end = overdue;
            time
        });
        let catch_up = self.extras.timeouts.catch_up;
        let catch_up = if is_stopped { catch_up.min(CATCH_UP_AFTER_STOP) } else { catch_up };
        overdue == 0 || time - end >= catch_up
    }

    /// Number of requests that were due before `time` and before the end of the run; 0 in a closed loop.
    #[expect(clippy::cast_possible_truncation, reason = "a whole number, and the cast saturates")]
    fn scheduled(&self, time: Instant) -> u64 {
        let Some(rate) = self.load.rate else { return 0 };
        let batch = self.batch_size() as f64;
        let count = |elapsed: Duration| {
            ((elapsed.as_nanos() as f64 * rate / 1e9 / batch).ceil() * batch) as u64
        };
        let elapsed = self.ended_at.unwrap_or(time) - self.begin;
        match self.load.until {
            Until::Elapsed(limit) => count(elapsed.min(limit)),
            Until::Sent(limit) => count(elapsed).min(limit),
        }
    }

    /// Number of scheduled requests that were not sent yet; in a replay, an upper bound.
    fn overdue(&self, time: Instant) -> u64 {
        if self.extras.trace.as_ref().is_some_and(Feed::is_ended) {
            return 0;
        }
        self.scheduled(time).saturating_sub(self.sent)
    }

    /// Counts the requests that were due and will never be sent. Call it once, after the run.
    pub(super) fn expire_unsent(&mut self, time: Instant, report: &mut Report) {
        let (scheduled, overdue) = (self.scheduled(time), self.overdue(time));
        let mut expire = |kind, due: Instant, count| {
            report.expire(kind, time.saturating_duration_since(due), time, count);
            report.unsent = report.unsent.saturating_add(count);
        };
        if overdue == 0 {
            return;
        }
        if let Some(mut feed) = self.extras.trace.take() {
            replay::skip_until(&mut feed, scheduled, |kind, index| {
                expire(kind, self.due_time(index), 1)
            });
            self.extras.trace = Some(feed);
            return;
        }
        let group = overdue.div_ceil(UNSENT_GROUPS_MAX);
        for index in (0..overdue.div_ceil(group)).map(|it| it * group) {
            expire(self.draw_kind(), self.due_time(self.sent + index), group.min(overdue - index));
        }
    }

    /// The kind of a request that is not sent.
    fn draw_kind(&mut self) -> Kind {
        let mix = self.load.mix;
        match self.rng.unit() {
            draw if draw < mix.scans => Kind::Scan,
            draw if draw < mix.scans + mix.reads + mix.read_modify_writes => Kind::Read,
            _ => Kind::Write,
        }
    }

    /// Counts the outstanding requests of a connection that ended with `error` as unsuccessful.
    pub(super) fn abandon<T: Target, S>(
        &mut self,
        connection: &mut Connection<T, S>,
        error: &io::Error,
        report: &mut Report,
        version_log: &mut Option<&mut VersionLog>,
    ) {
        let (time, is_silent) = (now(), error.kind() == io::ErrorKind::TimedOut);
        let why = || if is_silent { "no response" } else { "connection lost" }.to_owned();
        let unsent = connection.target.take_unsent();
        for (id, slot) in (0..).zip(&mut connection.slots) {
            let Some(slot) = slot.take() else { continue };
            let is_unsent = unsent.contains(&id);
            if (is_silent || is_unsent) && !self.has_expired(slot.intended, time) {
                report.expire(slot.kind, time.saturating_duration_since(slot.intended), time, 1);
            }
            if let (Some(version_log), Kind::Write, false) =
                (version_log.as_mut(), slot.kind, is_unsent)
            {
                version_log.abandon(slot.id, slot.version);
            }
            let reply = match slot.kind {
                _ if is_unsent => Reply::NotStarted(why()),
                Kind::Write => Reply::MayBeApplied(why()),
                Kind::Read | Kind::Scan => Reply::Refused(why()),
            };
            self.finish(&slot, &reply, time, report, version_log);
        }
    }

    /// Fails if the server, whose last reply came at `since`, has been silent for too long at `time`.
    pub(super) fn check_silence(&self, since: Instant, time: Instant) -> io::Result<()> {
        let timeouts = self.extras.timeouts;
        let (from, limit) = match self.ended_at {
            Some(end) => (since.max(end), timeouts.silence_after_end),
            None => (since, timeouts.silence.max(self.load.deadline.unwrap_or_default())),
        };
        if time.saturating_duration_since(from) < limit {
            return Ok(());
        }
        let message =
            format!("the server did not respond for {:.0} s", (time - since).as_secs_f64());
        Err(io::Error::new(io::ErrorKind::TimedOut, message))
    }

    /// The intended time of the next request, if it is due.
    fn due(&mut self, time: Instant) -> Option<Instant> {
        if self.finished(time) {
            return None;
        }
        let due = if self.load.rate.is_some() { self.due_time(self.sent) } else { time };
        (due <= time).then_some(due)
    }

    fn batch_size(&self) -> u64 {
        self.extras.batch.map_or(1, u64::from)
    }

    /// When the request of an open loop with this index is due.
    fn due_time(&self, index: u64) -> Instant {
        let index = index - index % self.batch_size();
        self.begin + Duration::from_secs_f64(self.load.rate.map_or(0.0, |rate| index as f64 / rate))
    }

    /// Whether the deadline that the server knows has passed.
    fn has_expired(&self, intended: Instant, time: Instant) -> bool {
        time >= intended + self.load.deadline.unwrap_or(DEADLINE_NONE)
    }

    /// Whether the deadline of a request that was due at `intended` has passed.
    fn is_late(&self, intended: Instant, time: Instant) -> bool {
        self.load.deadline.is_some_and(|deadline| time >= intended + deadline)
    }

    /// Passes a connection the time and the deadline of a request that was due at `intended`.
    pub(super) fn set_time<T: Target, S>(
        &self,
        connection: &mut Connection<T, S>,
        time: Instant,
        intended: Instant,
    ) {
        let allowed = self.load.deadline.unwrap_or(DEADLINE_NONE);
        connection.target.set_time(time - self.begin, intended + allowed - self.begin);
    }

    /// Time until the next request is due; `None` if that depends on a reply.
    pub(super) fn wait(&mut self, time: Instant) -> Option<Duration> {
        if self.finished(time) || self.is_stalled {
            return None;
        }
        if self.extras.trace.as_ref().is_some_and(Feed::is_starved) {
            return Some(TRACE_POLL);
        }
        self.load.rate.map(|_| self.due_time(self.sent).saturating_duration_since(time))
    }

    /// Sends all due requests for which connections have free slots.
    pub(super) fn fill<T: Target, S>(
        &mut self,
        connections: &mut [Connection<T, S>],
        ready: &mut VecDeque<usize>,
        report: &mut Report,
        version_log: &mut Option<&mut VersionLog>,
    ) {
        let time = now();
        if let Some(mut feed) = self.extras.trace.take() {
            self.replay(&mut feed, connections, ready, report, time);
            self.extras.trace = Some(feed);
            return;
        }
        while let Some(&index) = ready.front() {
            let connection = &mut connections[index];
            let Some(intended) = self.due(time) else { break };
            if self.is_late(intended, time) {
                self.sent += 1;
                drop_late(self.draw_kind(), intended, time, report);
                continue;
            }
            self.set_time(connection, time, intended);
            if connection.free.is_empty() || !self.send(connection, intended, version_log) {
                ready.pop_front();
                continue;
            }
            if connection.free.is_empty() {
                ready.pop_front();
            } else if self.load.rate.is_some() && self.sent.is_multiple_of(self.batch_size()) {
                // Spread the requests of an open loop over the connections.
                ready.rotate_left(1);
            }
        }
    }

    /// Sends one request; false if the keys of this connection's lane are all written.
    fn send<T: Target, S>(
        &mut self,
        connection: &mut Connection<T, S>,
        intended: Instant,
        version_log: &mut Option<&mut VersionLog>,
    ) -> bool {
        if self.load.sequential {
            let Some(id) = self.next_in_order(&connection.target) else { return false };
            self.sent += 1;
            self.send_write(connection, id, intended, version_log);
            return true;
        }
        let mix = self.load.mix;
        let draw = self.rng.unit();
        let inserts_from = mix.reads + mix.scans;
        let pairs_from = inserts_from + mix.inserts;
        self.sent += 1;
        if draw < mix.reads {
            self.send_read(connection, intended, false, version_log);
        } else if draw < inserts_from {
            self.send_scan(connection, intended);
        } else if draw < pairs_from {
            // A new key is sent on any connection, whatever its partition.
            let id = self.newest;
            self.newest += 1;
            if let Some(version_log) = version_log {
                version_log.grow(id);
            }
            self.send_write(connection, id, intended, version_log);
        } else if draw < pairs_from + mix.read_modify_writes {
            self.send_read(connection, intended, true, version_log);
        } else {
            let fits =
                |id| version_log.as_ref().is_none_or(|version_log| !version_log.is_writing(id));
            match self.pick(&connection.target, fits) {
                Some(id) => self.send_write(connection, id, intended, version_log),
                None => self.send_read(connection, intended, false, version_log),
            }
        }
        true
    }

    /// The next key of a preload that the connection serves. Connections of a lane share a cursor, so that
    /// each key is written once.
    fn next_in_order<T: Target>(&mut self, target: &T) -> Option<u64> {
        let lane = target.lane();
        if self.cursors.len() <= lane {
            self.cursors.resize(lane + 1, 0);
        }
        for index in (0..self.refused.len()).rev() {
            write_key(self.load.stripe.id(self.refused[index]), self.load.key_size, &mut self.key);
            if target.serves(&self.key) {
                return Some(self.refused.swap_remove(index));
            }
        }
        while self.cursors[lane] < self.load.keys {
            let id = self.cursors[lane];
            self.cursors[lane] += 1;
            write_key(self.load.stripe.id(id), self.load.key_size, &mut self.key);
            if target.serves(&self.key) {
                return Some(id);
            }
        }
        None
    }

    /// Draws keys until one is suitable and served by the connection.
    fn pick<T: Target>(&mut self, target: &T, fits: impl Fn(u64) -> bool) -> Option<u64> {
        for draw in 0..DRAWS_MAX {
            // After many draws choose uniformly: a popular unsuitable key would be drawn again and again.
            let id = if draw < 100 {
                self.chooser.next(self.readable, &mut self.rng)
            } else {
                self.rng.below(self.readable)
            };
            write_key(self.load.stripe.id(id), self.load.key_size, &mut self.key);
            if target.serves(&self.key) && fits(id) {
                return Some(id);
            }
        }
        None
    }

    fn send_scan<T: Target, S>(&mut self, connection: &mut Connection<T, S>, intended: Instant) {
        let id = self.chooser.next(self.readable, &mut self.rng);
        let count = 1 + u32::try_from(self.rng.below(100)).expect("below 100");
        write_key(self.load.stripe.id(id), self.load.key_size, &mut self.key);
        let request = connection.take(Outstanding::new(Kind::Scan, id, intended));
        if !connection.target.scan(request, &self.key, count, &mut connection.out) {
            connection.target.get(request, &self.key, &mut connection.out);
        }
    }

    fn send_read<T: Target, S>(
        &mut self,
        connection: &mut Connection<T, S>,
        intended: Instant,
        write_after: bool,
        version_log: &Option<&mut VersionLog>,
    ) {
        // A key without an acknowledged write may still have a value of an earlier run.
        let fits = |id| {
            version_log.as_ref().is_none_or(|version_log| {
                version_log.is_written(id) && !(write_after && version_log.is_writing(id))
            })
        };
        let id = self.pick(&connection.target, fits).unwrap_or_else(|| {
            write_key(self.load.stripe.id(0), self.load.key_size, &mut self.key);
            0
        });
        let version = version_log.as_ref().map_or(0, |version_log| version_log.floor(id));
        let expiry = self.extras.expiries.as_ref().map(|expiries| expiries.earliest(id));
        let slot = Outstanding {
            version,
            write_after,
            expiry,
            ..Outstanding::new(Kind::Read, id, intended)
        };
        let request = connection.take(slot);
        connection.target.get(request, &self.key, &mut connection.out);
    }

    pub(super) fn send_write<T: Target, S>(
        &mut self,
        connection: &mut Connection<T, S>,
        id: u64,
        intended: Instant,
        version_log: &mut Option<&mut VersionLog>,
    ) {
        let size = self.draw_size();
        let version = version_log.as_mut().map_or(0, |version_log| version_log.next_version(id));
        let name = self.load.stripe.id(id);
        if version_log.is_some() {
            fill_value(name, version, size.max(VALUE_SIZE_MIN), &mut self.value);
        } else {
            self.fill_random_value(size);
        }
        write_key(name, self.load.key_size, &mut self.key);
        let bytes = self.key.len() + self.value.len();
        let slot = Outstanding { version, bytes, ..Outstanding::new(Kind::Write, id, intended) };
        let request = connection.take(slot);
        self.put(connection, request, self.extras.ttl);
    }

    fn draw_size(&mut self) -> usize {
        let (least, most) = self.load.value_size;
        match &self.extras.sizes {
            Some(sizes) => sizes.draw(&mut self.rng),
            None => Range { least, most }.draw(&mut self.rng),
        }
    }

    fn fill_random_value(&mut self, size: usize) {
        if let Some(ratio) = self.extras.compression_ratio {
            return fill_compressible(&mut self.value, size, ratio, &mut self.rng);
        }
        let random = &self.filler[self.rng.index(65_536 / 8)..];
        self.value.clear();
        while self.value.len() < size {
            self.value.extend_from_slice(&random[..random.len().min(size - self.value.len())]);
        }
    }

    /// Writes `self.value` to `self.key`.
    fn put<T: Target, S>(
        &self,
        connection: &mut Connection<T, S>,
        request: u32,
        ttl: Option<Duration>,
    ) {
        let write = Write { key: &self.key, value: &self.value };
        match ttl {
            None => connection.target.put(request, &write, &mut connection.out),
            Some(ttl) => {
                let is_sent =
                    connection.target.put_with_ttl(request, &write, ttl, &mut connection.out);
                assert!(is_sent, "every target of the command line supports TTLs");
            }
        }
    }

    /// Records the reply to the insert of a key, if it was one. A refused insert counts too: otherwise it
    /// would hide all later ones from the readers.
    fn answered_insert(&mut self, id: u64) {
        if id >= self.readable {
            self.answered.insert(id);
            while self.answered.remove(&self.readable) {
                self.readable += 1;
            }
        }
    }

    pub(super) fn finish(
        &mut self,
        slot: &Outstanding,
        reply: &Reply<'_>,
        time: Instant,
        report: &mut Report,
        version_log: &mut Option<&mut VersionLog>,
    ) {
        let latency = time.saturating_duration_since(slot.intended);
        let is_result =
            matches!(reply, Reply::Value(_) | Reply::Absent | Reply::Written | Reply::Scanned(_));
        if is_result {
            self.delays.record(latency, slot.delay);
            if self.is_late(slot.intended, time) {
                report.late();
            }
        } else if self.has_expired(slot.intended, time) {
            report.expire(slot.kind, latency, time, 1);
        }
        let is_retried =
            self.load.sequential && self.retries > 0 && matches!(reply, Reply::NotStarted(_));
        match self.extras.trace {
            None if slot.kind == Kind::Write => self.answered_insert(slot.id),
            Some(_) if self.load.sequential && !is_retried => self.unacknowledged.remove(slot.id),
            _ => {}
        }
        match reply {
            Reply::Absent if slot.kind == Kind::Write => {
                if let Some(version_log) = version_log.as_mut() {
                    version_log.give_up(slot.id);
                }
                report.conflicts += 1;
                report.done(slot.kind, latency, time, false);
            }
            Reply::Value(_) | Reply::Absent => {
                let value = if let Reply::Value(value) = reply { Some(*value) } else { None };
                let has_expired = value.is_none() && slot.expiry.is_some_and(|at| time >= at);
                if let (Some(version_log), Kind::Read) = (version_log.as_mut(), slot.kind)
                    && !has_expired
                {
                    version_log.check(slot.id, slot.version, value);
                }
                report.done(slot.kind, latency, time, value.is_some());
            }
            Reply::Written => {
                if let Some(version_log) = version_log.as_mut() {
                    version_log.acknowledge(slot.id, slot.version);
                }
                if let Some(expiries) = &mut self.extras.expiries {
                    expiries.acknowledge(slot.id, slot.intended);
                }
                report.wrote(slot.bytes);
                report.done(slot.kind, latency, time, true);
            }
            Reply::Scanned(count) => report.done(slot.kind, latency, time, *count > 0),
            Reply::NotStarted(_) | Reply::MayBeApplied(_) | Reply::Refused(_)
                if slot.kind == Kind::Write =>
            {
                if let Some(version_log) = version_log.as_mut() {
                    version_log.give_up(slot.id);
                }
                if is_retried {
                    self.retries -= 1;
                    self.sent -= 1;
                    self.ended_at = None;
                    self.refused.push(slot.id);
                    return;
                }
                report.fail(slot.kind, reply, time);
            }
            other => report.fail(slot.kind, other, time),
        }
    }
}

/// Counts a request whose deadline has passed before it could be sent.
fn drop_late(kind: Kind, intended: Instant, time: Instant, report: &mut Report) {
    report.expire(kind, time - intended, time, 1);
    report.fail(kind, &Reply::NotStarted(UNSENT.to_owned()), time);
}
