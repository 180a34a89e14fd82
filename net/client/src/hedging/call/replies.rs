//! Applies the replies of a call's attempts to its entries, and combines their final results into one reply.
//!
//! Invariant: a write without a final answer is reported as `MAY_BE_APPLIED` unless every attempt was refused.

use annulus_model::{Instant, OriginId, Timestamp};
use annulus_wire::deadline::ARRIVED_LATE;
use annulus_wire::fields::OperationFlags;
use annulus_wire::frame::FRAME_BODY_MAX;
use annulus_wire::response::{BatchResults, Failure, decode_batch, decode_failure, decode_write};
use annulus_wire::status::{Class, Status};

use super::{Attempt, Call, Urgency};
use crate::hedging::delay::{Sample, Work};
use crate::hedging::entry::{Body, Entries, Entry, EntryResult, Protection};
use crate::hedging::{Answer, Connection, Hedger, MS};

/// How often a request is resent because the estimate of a server's monotonic clock was missing or wrong.
const LATE_ARRIVALS_MAX: usize = 2;

/// What the results in one reply have shown.
#[derive(Default)]
struct Findings {
    /// The highest timestamp that the node has reported.
    timestamp: Option<Timestamp>,
    has_used_cap: bool,
    has_passed_cap: bool,
    has_arrived_late: bool,
    has_restarted: bool,
    has_skew: bool,
    urgency: Option<Urgency>,
}

impl<C: Connection> Call<C> {
    /// Records the end of an attempt, and finishes the call if no entry stays open. Returns whether the node has reported
    /// `CLOCK_SKEW` for any entry. The driver should then avoid that node.
    pub fn receive(
        &mut self,
        hedger: &mut Hedger<C>,
        attempt: usize,
        reply: Answer,
        now: Instant,
    ) -> bool {
        assert!(!self.is_finished && self.attempts[attempt].reply.is_none());
        let (plan, sent_at) = (self.attempts[attempt].plan, self.attempts[attempt].sent.at);
        if self.watches_latency {
            hedger.slow.note_reply(plan.replica, sent_at, self.delay_nanos, now);
        }
        if reply.status.class() != Class::Answered {
            self.window.note_attempt(sent_at, now);
        }
        let (mut findings, indexes) = (Findings::default(), self.attempts[attempt].indexes.take());
        let count = indexes.as_ref().map_or(self.entries.len(), Vec::len);
        let is_split =
            matches!(self.entries, Entries::Batch(_)) && reply.status.class() == Class::Answered;
        let mut parts =
            if is_split { split(&reply, attempt, count) } else { Vec::new() }.into_iter();
        for position in 0..count {
            let index = indexes.as_ref().map_or(position, |it| it[position]);
            let result = parts.next().unwrap_or(EntryResult {
                attempt,
                status: reply.status,
                body: Body::All,
            });
            if self.entries[index].is_open && self.entries[index].first_attempt <= attempt {
                self.record(hedger, index, result, &reply, &mut findings, now);
            }
        }
        (self.attempts[attempt].reply, self.attempts[attempt].indexes) = (Some(reply), indexes);
        let awaited = self.awaited();
        for entry in self.entries.open_mut() {
            entry.evaluate(awaited);
            // This node cannot store a refusal, so no further attempt would settle the others.
            if !plan.has_feature && entry.is_open && entry.has_unstored_refusal() {
                entry.abandon(awaited);
            }
            if let Some(id) = entry.id.filter(|_| entry.may_drop_id()) {
                hedger.ids.release(entry.key, id);
                entry.restart(self.attempts.len(), None);
                findings.has_restarted = true;
            }
        }
        self.apply_findings(hedger, attempt, &findings, now);
        if self.entries.open().next().is_none() {
            self.finish(hedger, now);
        }
        findings.has_skew
    }

    /// Ends the call, also if attempts are unanswered. Does nothing the second time.
    pub fn finish(&mut self, hedger: &mut Hedger<C>, now: Instant) {
        if std::mem::replace(&mut self.is_finished, true) {
            return;
        }
        let awaited = self.awaited();
        self.entries.open_mut().for_each(|entry| entry.abandon(awaited));
        for entry in self.entries.iter() {
            entry.id.into_iter().for_each(|id| hedger.ids.release(entry.key, id));
        }
        self.shared_id.into_iter().for_each(|id| hedger.ids.release_shared(id));
        if let Some(cap) = self.highest_cap().filter(|_| self.is_uncertain()) {
            hedger.timestamps.raise_floor(cap, now);
        }
        let Some(winner) = self.winner().filter(|_| self.class.work != Work::Other) else { return };
        hedger.earn();
        hedger.delays.record(self.class, self.sample(winner, now));
        if self.watches_latency {
            for loser in self.attempts[..winner].iter().filter(|it| it.reply.is_none()) {
                hedger.slow.strand(loser.plan.replica, &loser.sent);
            }
        }
    }

    /// Whether [`Call::finish`] has run.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Whether a write of a finished call may be applied, and has no answer.
    #[must_use]
    pub fn is_uncertain(&self) -> bool {
        self.entries.iter().any(Entry::is_uncertain)
    }

    /// Whether the entries of a batch have received results of their own.
    #[must_use]
    pub fn has_entry_results(&self) -> bool {
        let mut replies = self.attempts.iter().filter_map(|it| it.reply.as_ref());
        matches!(self.entries, Entries::Batch(_))
            && replies.any(|it| it.status.class() == Class::Answered)
    }

    /// A node that could not serve the request, which another node has then answered.
    #[must_use]
    pub fn node_to_avoid(&self) -> Option<OriginId> {
        let node = self.unavailable?;
        (self.attempts[self.winner()?].plan.replica.node != node).then_some(node)
    }

    /// The reason for [`Step::Retry`](super::Step::Retry): of several, the one that requires the longest pause.
    #[must_use]
    pub fn failure(&self) -> Failure<'_> {
        let failures = self.entries.open().map(|entry| self.failure_of(entry));
        failures.max_by_key(|it| it.retry_after_ms).expect("a call that retries has an open entry")
    }

    /// The reply of a finished call, as if it had been a single attempt.
    pub fn take_answer(&mut self) -> Answer {
        assert!(self.is_finished);
        let source = |entry: &Entry| reported_result(entry).map(|it| it.attempt);
        if let Some(attempt) = source(&self.entries[0])
            && self.entries.iter().all(|entry| source(entry) == Some(attempt))
            && let Some(reply) = &mut self.attempts[attempt].reply
        {
            return Answer { status: reply.status, body: std::mem::take(&mut reply.body) };
        }
        if matches!(self.entries, Entries::Single(_))
            || (!self.has_entry_results() && self.entries.iter().all(Entry::is_uncertain))
        {
            return self.own_failure(&self.entries[0]);
        }
        let mut results =
            BatchResults::new(u32::try_from(self.entries.len()).expect("a batch is limited"));
        for (index, entry) in (0..).zip(self.entries.iter()) {
            if let Some(result) = reported_result(entry) {
                results.raw(index, entry.opcode, result.status, self.body_of(result));
            } else {
                let Answer { status, body } = self.own_failure(entry);
                results.raw(index, entry.opcode, status, &body);
            }
        }
        Answer { status: Status::OK, body: results.into_body() }
    }

    fn record(
        &mut self,
        hedger: &mut Hedger<C>,
        index: usize,
        mut result: EntryResult,
        reply: &Answer,
        findings: &mut Findings,
        now: Instant,
    ) {
        let (next_attempt, body) = (self.attempts.len(), body_in(reply, &result));
        let (entry, attempt) = (&mut self.entries[index], &mut self.attempts[result.attempt]);
        if result.status.class() == Class::Answered {
            match entry.is_write().then(|| decode_write(body)) {
                Some(Ok(info)) if self.is_lww && result.status == Status::OK => {
                    hedger.timestamps.raise_floor(info.version.timestamp, now);
                    findings.timestamp = findings.timestamp.max(Some(info.version.timestamp));
                }
                Some(Err(_)) => result = invalid(result.attempt),
                Some(Ok(_)) | None => {}
            }
        } else if let Ok(Failure { status, detail, retry_after_ms, .. }) =
            decode_failure(result.status, body)
        {
            match (status, entry.id) {
                (Status::OLD_ID, Some(id)) if detail != 0 && attempt.plan.has_feature => {
                    hedger.ids.release(entry.key, id);
                    let id =
                        hedger.ids.take_above(entry.key, detail, hedger.timestamps.wall_us(now));
                    findings.has_restarted = true;
                    return entry.restart(next_attempt, Some(id));
                }
                (Status::PAST_CAP, _) => {
                    findings.has_passed_cap = true;
                    findings.timestamp = findings.timestamp.max(Some(Timestamp(detail)));
                }
                (Status::EXPIRED, _) if detail == ARRIVED_LATE => findings.has_arrived_late = true,
                (Status::BUSY, _) if attempt.plan.is_marked => {
                    self.hedges_resume_at = Some(now.after_nanos(u64::from(retry_after_ms) * MS));
                }
                (Status::RATE_LIMITED, _) => attempt.counts_as_tried = false,
                (Status::UNAVAILABLE | Status::SHUTTING_DOWN | Status::CLOCK_SKEW, _) => {
                    self.unavailable = Some(attempt.plan.replica.node);
                    findings.has_skew |= status == Status::CLOCK_SKEW;
                    findings.urgency = Some(Urgency::Elsewhere);
                }
                _ if status.class() == Class::Refused => attempt.retry_at = self.deadline,
                _ => {}
            }
            attempt.retry_at =
                attempt.retry_at.max(now.after_nanos(u64::from(retry_after_ms) * MS));
        } else {
            result = invalid(result.attempt);
        }
        let class = result.status.class();
        entry.record(result, attempt.plan.flags.has(OperationFlags::REPEATED));
        findings.has_used_cap |= entry.protection == Protection::Cap
            && matches!(class, Class::Answered | Class::MayBeApplied);
        findings.urgency = findings.urgency.max(match class {
            Class::MayBeApplied => Some(Urgency::Elsewhere),
            // The node works, and its answer to another attempt would be final.
            Class::Answered if entry.is_uncertain() => Some(Urgency::Corrected),
            _ => None,
        });
    }

    fn apply_findings(
        &mut self,
        hedger: &mut Hedger<C>,
        number: usize,
        findings: &Findings,
        now: Instant,
    ) {
        let is_superseded = self.awaited() > Some(number);
        let attempt = &mut self.attempts[number];
        if let Some(timestamp) = findings.timestamp.filter(|_| hedger.repeats_writes) {
            // Counting from the sending includes the way to the node, which the next request also takes.
            let is_timely = now.nanos_since(attempt.sent.at) <= self.delay_nanos;
            hedger.timestamps.record(
                attempt.plan.replica,
                timestamp,
                if is_timely { attempt.sent.at } else { now },
            );
        }
        attempt.plan.cap = attempt.plan.cap.filter(|_| findings.has_used_cap);
        let has_new_clock = findings.has_arrived_late && self.late_arrivals < LATE_ARRIVALS_MAX;
        if has_new_clock
            || findings.has_restarted
            || (findings.has_passed_cap && self.passed_caps == 0)
        {
            attempt.counts_as_tried = false;
        }
        self.late_arrivals += usize::from(has_new_clock);
        self.passed_caps += usize::from(findings.has_passed_cap);
        if findings.has_restarted || (!is_superseded && (has_new_clock || findings.has_passed_cap))
        {
            self.urgency = Some(Urgency::Corrected);
        } else if !is_superseded && attempt.plan.has_feature {
            self.urgency = self.urgency.or(findings.urgency);
        }
    }

    /// A late call's hedge was needless if the attempt before it was answered too, or if the reply is large.
    fn sample(&self, winner: usize, now: Instant) -> Sample {
        let Attempt { sent, reply, .. } = &self.attempts[winner];
        let (nanos, reply_size) =
            (now.nanos_since(sent.at), reply.as_ref().map_or(0, |it| it.body.len()));
        let is_answered = |it: &Attempt<C>| {
            it.reply.as_ref().is_some_and(|it| it.status.class() == Class::Answered)
        };
        let was_needless = nanos >= self.delay_nanos
            && self.attempts.iter().any(|it| it.plan.is_hedge)
            && (reply_size > FRAME_BODY_MAX
                || self.attempts.iter().any(|it| !it.plan.is_hedge && is_answered(it)));
        let bytes = (self.size + reply_size) as u64;
        Sample {
            nanos,
            bytes,
            short_delay_nanos: was_needless.then_some(self.delay_nanos),
            has_overtaken: self.attempts[..winner].iter().any(|it| it.reply.is_none()),
        }
    }

    /// The last attempt that has answered an entry.
    fn winner(&self) -> Option<usize> {
        let answered = self.entries.iter().filter(|entry| entry.is_answered());
        answered.filter_map(|entry| entry.result.as_ref()).map(|it| it.attempt).max()
    }

    fn body_of(&self, result: &EntryResult) -> &[u8] {
        self.attempts[result.attempt].reply.as_ref().map_or(&[], |reply| body_in(reply, result))
    }

    fn failure_of(&self, entry: &Entry) -> Failure<'_> {
        let Some(result) = &entry.result else {
            return Failure::new(Status::UNAVAILABLE, "no final response before the deadline");
        };
        decode_failure(result.status, self.body_of(result)).unwrap_or(Failure::new(
            result.status,
            "the response has no valid result for the operation",
        ))
    }

    fn own_failure(&self, entry: &Entry) -> Answer {
        let Failure { status, message, .. } = self.failure_of(entry);
        if !entry.is_uncertain() {
            return Answer::failure(status, message);
        }
        if entry.has_unstored_refusal() {
            let message = "the key exists now, but an earlier attempt may still be applied";
            return Answer::failure(Status::MAY_BE_APPLIED, message);
        }
        if entry.result.is_none() || status.class() == Class::MayBeApplied {
            return Answer::failure(Status::MAY_BE_APPLIED, message);
        }
        let message = format!(
            "an earlier attempt has an unknown outcome; the retry failed: {status}: {message}"
        );
        Answer::failure(Status::MAY_BE_APPLIED, &message)
    }
}

/// The entry's result, if it holds for all attempts.
fn reported_result(entry: &Entry) -> Option<&EntryResult> {
    let result = entry.result.as_ref().filter(|it| it.body != Body::Invalid)?;
    let is_unknown = result.status.class() == Class::MayBeApplied && !entry.has_unstored_refusal();
    (!entry.is_uncertain() || is_unknown).then_some(result)
}

fn invalid(attempt: usize) -> EntryResult {
    EntryResult { attempt, status: Status::MAY_BE_APPLIED, body: Body::Invalid }
}

fn body_in<'a>(reply: &'a Answer, result: &EntryResult) -> &'a [u8] {
    match &result.body {
        Body::All => &reply.body,
        Body::Part(range) => &reply.body[range.clone()],
        Body::Invalid => &[],
    }
}

/// The results in the reply to a batch of `count` entries, in the order of the request.
fn split(reply: &Answer, attempt: usize, count: usize) -> Vec<EntryResult> {
    let mut results = vec![invalid(attempt); count];
    // A malformed reply leaves the remaining results invalid.
    let _ = decode_batch(&reply.body, &mut |it| {
        if let Some(result) = results.get_mut(it.index as usize) {
            let start = it.body.as_ptr().addr() - reply.body.as_ptr().addr();
            (result.status, result.body) = (it.status, Body::Part(start..start + it.body.len()));
        }
        Ok(())
    });
    results
}
