//! Shares a shard's memory among its Redis connections: pauses those that lack memory, and resumes them in the order
//! in which they began to wait. `input.rs` and `output.rs` keep the account of one connection.
//!
//! Invariant: a connection that holds memory or waits for it is listed, and is checked in each loop iteration.

use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::context::memory::NO_MEMORY;
use crate::delivery::answer::ConnectionKey;
use crate::frontend::Wires;
use crate::redis::connection::session::RedisSession;
use crate::redis::connection::transaction::Replay;
use crate::redis::{RedisConnections, RedisHandler, input};

impl RedisConnections {
    /// Whether a connection that has just received bytes must stop receiving. It is resumed later.
    #[inline]
    pub(crate) fn must_pause(
        &mut self,
        connection: ConnectionKey,
        session: &mut RedisSession,
        unsent: usize,
    ) -> bool {
        let obstacle = session.obstacle(unsent);
        let must_pause = !session.input.may_receive(&self.memory, obstacle);
        session.input.is_paused |= must_pause;
        self.list(connection, session);
        must_pause
    }

    /// Whether a connection waits for its client to read, or holds memory until its replies are sent.
    #[inline]
    pub(crate) fn awaits_sends(&self) -> bool {
        !self.waiting.is_empty() || !self.reading.is_empty()
    }

    /// Lists a connection for the checks that it needs.
    #[inline]
    pub(crate) fn list(&mut self, connection: ConnectionKey, session: &mut RedisSession) {
        let input = &mut session.input;
        if input.needs_checks() && !std::mem::replace(&mut input.is_listed, true) {
            self.waiting.push(connection);
        }
        list_output(&mut self.reading, connection, session);
    }
}

/// Lists a connection if it has memory for replies or waits for it.
#[inline]
pub(crate) fn list_output(
    reading: &mut Vec<ConnectionKey>,
    connection: ConnectionKey,
    session: &mut RedisSession,
) {
    if session.output.needs_checks() && !std::mem::replace(&mut session.output.is_listed, true) {
        reading.push(connection);
    }
}

/// Unsent bytes of a connection above which its next command waits for the client to read.
#[inline]
pub(crate) fn pause_bytes<D: Disk, R: Runtime>(cx: &Context<D, R>) -> usize {
    if cx.memory().keeps_reply(0) { cx.server_info.options.pause_bytes } else { input::SHORT }
}

/// The answer to a read that has waited for memory until its deadline.
pub(crate) fn overdue() -> Failure<'static> {
    Failure::new(Status::EXPIRED, NO_MEMORY)
}

/// Checks the connections whose input waits for the client or for memory. Returns whether one has changed.
pub(crate) fn check_inputs<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    wires: &mut dyn Wires,
) -> bool {
    let RedisConnections { waiting, sessions, unblocked, memory, .. } = &mut *handler.connections;
    for connection in waiting.iter() {
        if let Some(session) = sessions.get_mut(*connection).filter(|it| it.under_way == 0) {
            session.input.end_writes();
        }
    }
    let (now, options, mut worked) = (handler.cx.now, &handler.cx.server_info.options, false);
    let pause_bytes = pause_bytes(handler.cx);
    waiting.retain(|&connection| {
        let Some(session) = sessions.get_mut(connection) else { return false };
        let unsent = wires.unsent(connection);
        let obstacle = session.obstacle(unsent);
        let mut goes_on = session.input.retry_command(memory)
            || (session.input.awaits_reader && unsent <= pause_bytes);
        if let Some(error) = session.input.expire(now, obstacle, options) {
            let reply = format!("-{error}\r\n").into_bytes();
            session.replay.push_back(Replay::Reply(reply));
            goes_on = true;
        } else if session.input.is_abandoned && session.replay.is_empty() && unsent == 0 {
            // The client has finished sending, because it reads.
            goes_on |= !std::mem::replace(&mut session.is_closing, true);
        }
        if session.input.may_receive(memory, obstacle) && session.input.is_paused {
            (session.input.is_paused, session.input.progress_at) = (false, now);
            wires.resume(connection);
            worked = true;
        }
        if goes_on {
            unblocked.push(connection);
        }
        session.input.is_listed = session.input.needs_checks();
        session.input.is_listed
    });
    worked
}

/// Gives back the memory of replies that were sent, and lets the reads go on that have waited longest. Reads that
/// have waited for `request-timeout` go on too, and fail.
pub(crate) fn pass_on_reply_memory<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    wires: &dyn Wires,
) {
    let (now, timeout_nanos) = (handler.cx.now, handler.deadline().nanos_since(handler.cx.now));
    let (redis, budget) = (&mut *handler.connections, handler.cx.memory());
    for connection in &redis.reading {
        if let Some(session) = redis.sessions.get_mut(*connection) {
            session.settle(&redis.memory, wires.unsent(*connection));
        }
    }
    redis.reading.retain(|connection| {
        let Some(session) = redis.sessions.get_mut(*connection) else { return false };
        let usage = session.output.usage(wires.unsent(*connection));
        let output = &mut session.output;
        let is_admitted = output.is_waiting && output.memory.retry(budget, usage);
        output.in_line_since =
            output.memory.is_in_line().then(|| output.in_line_since.unwrap_or(now));
        output.is_overdue =
            output.in_line_since.take_if(|it| now.nanos_since(*it) >= timeout_nanos).is_some();
        let goes_on = is_admitted || output.is_overdue;
        if goes_on {
            redis.unblocked.push(*connection);
        }
        // One that goes on is listed again, behind the others.
        session.output.is_listed = !goes_on && session.output.needs_checks();
        session.output.is_listed
    });
}
