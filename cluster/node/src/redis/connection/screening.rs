//! Applies `redirect.rs` and `tracking.rs` to the commands of a connection as they arrive, before they are dispatched.
//!
//! Invariant: a command of a transaction is screened when it is queued, and never during EXEC.

use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_redis::request::Arguments;

use crate::delivery::answer::ConnectionKey;
use crate::frontend::Wires;
use crate::redis::cluster::redirect::{Detour, MapUser};
use crate::redis::connection::session::RedisSession;
use crate::redis::connection::step::Step;
use crate::redis::connection::tracking::NOT_CACHEABLE;
use crate::redis::{Begun, RedisHandler, refuse};

impl<D: Disk, R: Runtime> RedisHandler<'_, D, R> {
    /// Begins a command of the input. `following` is the number of received bytes after it.
    #[inline]
    pub(crate) fn received_command(
        &mut self,
        connection: ConnectionKey,
        session: &mut RedisSession,
        arguments: Arguments<'_>,
        following: usize,
        out: &mut Vec<u8>,
    ) -> Begun {
        if !session.client.is_of_cluster && session.tracking.is_none() {
            return self.redis_command(connection, session, arguments, out);
        }
        self.screen(connection, session, arguments, following, out)
    }

    #[inline(never)]
    fn screen(
        &mut self,
        connection: ConnectionKey,
        session: &mut RedisSession,
        arguments: Arguments<'_>,
        following: usize,
        out: &mut Vec<u8>,
    ) -> Begun {
        let is_resp3 = session.client.is_resp3;
        let begun = match self.detour(session, arguments, following) {
            Some(Detour::NeedsPorts) => {
                session.enter_alone(Step::Ports);
                Begun::Later
            }
            Some(Detour::Moved(error)) => refuse(session, out, &error),
            None if session.tracking.as_ref().is_some_and(|it| it.refuses(arguments, is_resp3)) => {
                refuse(session, out, NOT_CACHEABLE)
            }
            None => self.redis_command(connection, session, arguments, out),
        };
        if let Some(tracking) = session.tracking.as_mut().filter(|_| begun == Begun::Yes) {
            tracking.note(arguments);
            if session.transaction.is_none() && !arguments.get(0).eq_ignore_ascii_case(b"client") {
                tracking.end_command();
            }
        }
        begun
    }

    fn detour(
        &self,
        session: &mut RedisSession,
        arguments: Arguments<'_>,
        following: usize,
    ) -> Option<Detour> {
        if !session.client.is_of_cluster {
            return None;
        }
        // Many clients do not follow `MOVED` within a pipeline or a transaction.
        let is_single = following == 0
            && session.is_idle()
            && session.transaction.is_none()
            && session.watched.is_empty()
            && !arguments.get(0).eq_ignore_ascii_case(b"watch");
        let has_read_map = session.client.has_read_map;
        let is_identified = has_read_map || session.client.library != 0;
        let may_redirect = !self.cx.network.redis_behaviour.never_redirects;
        let reader = session.client.reader().filter(|_| may_redirect && is_single && is_identified);
        let client = reader.map(|reader| MapUser { reader, has_read_map });
        let detour = session.slot_usage.check(self, arguments, client)?;
        let login_error =
            self.connections.gate.has_ended(session.client.user.as_ref(), self.cx.wall);
        login_error.is_none().then_some(detour)
    }

    /// Invalidates all keys of the connections that track in `BCAST` mode. Returns whether there are any.
    pub(crate) fn invalidate_broadcasts(&mut self, wires: &dyn Wires) -> bool {
        let (redis, mut has_any) = (&mut *self.connections, false);
        for (connection, session) in redis.sessions.iter_mut() {
            let Some(tracking) = session.tracking.as_mut().filter(|it| it.is_broadcast()) else {
                continue;
            };
            has_any = true;
            // Messages must not pile up for a client that does not read.
            if wires.unsent(connection) == 0 {
                tracking.invalidate_all();
                redis.unblocked.push(connection);
            }
        }
        has_any
    }
}
