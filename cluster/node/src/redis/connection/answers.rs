//! Passes answers to the Redis connections and queues that wait for them, and times their commands.

use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::status::Status;

use crate::accounting::timing::{ClientLabel, Timings, TrackingId, error_of};
use crate::context::Context;
use crate::delivery::answer::{Answer, ConnectionKey, Origin, REDIS_QUEUES, RedisOperationId};
use crate::frontend::Wires;
use crate::frontend::shards::answer_remote;
use crate::metrics::Stage;
use crate::redis::RedisConnections;
use crate::redis::changes::change::{Change, ReplyContext};
use crate::redis::changes::turns::{ScriptClient, Waiter};
use crate::redis::connection::memory;
use crate::redis::connection::step::Step;

impl RedisConnections {
    /// Sends an answer to any origin except a connection of another protocol.
    pub(crate) fn answer<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        wires: &mut dyn Wires,
        origin: Origin,
        answer: &Answer<'_>,
    ) {
        let Origin::Redis(connection, place) = origin else {
            if origin.is_client() {
                cx.count_failure(answer);
                cx.timings.finish_and_check(TrackingId::of(&origin), Some(answer));
            }
            return answer_remote(cx, origin, answer);
        };
        let is_page =
            matches!(answer, Answer::Raw(Status::OK, _)) && self.reads_pages(connection, place);
        cx.count_failure(answer);
        let is_retried = error_of(answer).is_some_and(|status| {
            self.sessions.get_mut(connection).is_some_and(|it| it.is_retried_after(place, status))
        });
        let mut is_slow = false;
        match self.queues.clients_of(&origin) {
            Some(clients) => cx.timings.finish_for(&origin, clients),
            // The client sees one request, which lasts until the end of the second attempt or the last page.
            None if is_retried || is_page => cx.timings.enter(Some(&origin), Stage::Queue),
            None => is_slow = cx.timings.finish_and_check(TrackingId::of(&origin), Some(answer)),
        }
        if is_slow {
            self.name_slow_client(&cx.timings, connection, place);
        }
        cx.admission.answered();
        self.pass_on(wires, ReplyContext::of(cx), connection, place, answer);
        if is_page
            && !self.reads_pages(connection, place)
            && cx.timings.finish_and_check(TrackingId::of(&origin), None)
        {
            self.name_slow_client(&cx.timings, connection, place);
        }
    }

    /// Whether the operation belongs to a command that reads pages, and has not ended.
    fn reads_pages(&mut self, connection: ConnectionKey, place: RedisOperationId) -> bool {
        self.sessions.get_mut(connection).is_some_and(|it| it.is_walking(place))
    }

    /// Records for SLOWLOG who has sent the slow request that has just finished, so that fast requests need not carry it.
    #[cold]
    fn name_slow_client(
        &mut self,
        timings: &Timings,
        connection: ConnectionKey,
        place: RedisOperationId,
    ) {
        let Some(session) = self.sessions.get_mut(connection) else { return };
        let command = match session.step(place) {
            Some(Step::Change(step)) => step.change.as_ref().map(Change::command_name),
            _ => None,
        };
        timings
            .name_last(ClientLabel::new(session.client.caller.from, &session.client.name), command);
    }

    /// Gives an answer to its operation.
    pub(crate) fn pass_on(
        &mut self,
        wires: &mut dyn Wires,
        moment: ReplyContext,
        connection: ConnectionKey,
        place: RedisOperationId,
        answer: &Answer<'_>,
    ) {
        if connection == REDIS_QUEUES {
            return self.queues.answered(place, answer);
        }
        let mut session = self.sessions.get_mut(connection);
        if session.as_mut().is_some_and(|it| it.must_await_turn(place)) {
            let (status, body) = answer.to_bytes();
            let waiter = Waiter::Value { connection, place, status, body };
            return self.turns.push(ScriptClient::Connection(connection), waiter);
        }
        self.under_way = self.under_way.saturating_sub(1);
        // The connection may have been closed since the operation began.
        let Some(session) = session else {
            return self.closed.note_abandoned(connection);
        };
        let mut nowhere = Vec::new();
        let unsent = session.output.is_listed.then(|| wires.unsent(connection));
        let out = wires.out(connection).unwrap_or(&mut nowhere);
        session.output.in_flight = unsent.map_or(0, |unsent| unsent.saturating_sub(out.len()));
        session.answered(place, answer, out, moment, &self.memory.budget);
        session.settle(&self.memory, session.output.in_flight + out.len());
        memory::list_output(&mut self.reading, connection, session);
        // The answers to one connection often follow each other.
        if session.has_work() && self.unblocked.last() != Some(&connection) {
            self.unblocked.push(connection);
        }
    }
}
