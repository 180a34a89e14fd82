//! Admits WATCH requests, runs the reads that they share, and replies. `watches.rs` holds their state.
//!
//! Invariant: every value in a reply comes from an ordinary linearizable get, and its user has the `read` permission in
//! the shard's present schema. A request is charged to its quota as one get, however many reads it takes.

use std::rc::Rc;
use std::task::Waker;

use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Purpose, Replies, Ticket};
use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_net::wire::internal::Watch;
use annulus_net::wire::operation::{Get, Operation};
use annulus_net::wire::response::{Failure, ReadReply, decode_failure};
use annulus_net::wire::status::{Class, Status};

use crate::context::pending::TaggedReply;
use crate::delivery::answer::{Answer, ConnectionKey, Origin};
use crate::delivery::reply::Target;
use crate::frontend::Wires;
use crate::frontend::access::Action;
use crate::frontend::audit::Port;
use crate::frontend::entry::{account, admit, authorize, charge, demand_of};
use crate::metadata::namespaces::Mode;
use crate::native::RequestHandler;
use crate::native::clients::NativeClients;
use crate::native::watches::Watches;
use crate::native::watches::table::{KeyName, LiveValue, Waiter};
use crate::timeouts::{WATCH_FULL_RETRY_MS, WATCH_GRID_NANOS, WATCH_READ_NANOS};

/// Reads under way: as many as have this many bytes by the sizes of earlier ones, within these limits.
const READ_BYTES: usize = 1 << 20;
const READS_MIN: usize = 8;
const READS_MAX: usize = 256;

const NOT_LINEARIZABLE: &str = "`watch` requires a linearizable namespace; create one with \
    `annulus ns create NAME --mode linearizable`";
const FULL: &str =
    "too many watches are waiting on this shard; watch fewer keys, or raise `memory`";
const UNREAD: &str = "the watched key could not be read in time";

impl<D: Disk, R: Runtime> RequestHandler<'_, D, R> {
    /// Registers a request of a connection, or refuses it. Its first read begins at the end of the loop iteration.
    #[inline(never)]
    pub(crate) fn begin_watch(
        &mut self,
        connection: ConnectionKey,
        replies: &mut Replies<'_>,
        mut ticket: Ticket,
        deadline: Instant,
        body: &[u8],
    ) {
        replies.leave_window(&mut ticket);
        let cx = &mut *self.cx;
        let watch = match Watch::decode(body, cx.server_info.welcome.hash_seed) {
            Ok(watch) => watch,
            Err(refusal) => return replies.failure(ticket, &refusal.into()),
        };
        let get = Operation::Get(watch.get());
        if let Err(denial) = admit(cx, Port::Native, replies.user(), Action::Operation(&get)) {
            return replies.failure(ticket, &denial.failure());
        }
        let namespace = match cx.namespace(watch.namespace) {
            Ok(namespace) if namespace.mode == Mode::Linearizable => namespace.id,
            Ok(_) => {
                return replies
                    .failure(ticket, &Failure::new(Status::BAD_REQUEST, NOT_LINEARIZABLE));
            }
            Err(failure) => return replies.failure(ticket, &failure),
        };
        if let Some(account) = account(cx, namespace) {
            if let Err(failure) = charge(cx, &account, demand_of(&get)) {
                return replies.failure(ticket, &failure);
            }
            ticket.set_account(account.number);
        }
        let new = || Box::new(Watches::new(cx.server_info.welcome.limits.value_size_max));
        let watches = self.connections.watches.get_or_insert_with(new);
        if watches.table.bytes >= cx.memory().total() / 2 {
            let failure = Failure::new(Status::BUSY, FULL).retry_after(WATCH_FULL_RETRY_MS);
            cx.watched.usage.get_mut().enter(namespace);
            return cx.refuse(Target::Connection(replies, connection, ticket), failure);
        }
        let wait_until = Some(end_of_wait(cx.now, watch.wait_nanos(deadline.nanos_since(cx.now))));
        let name = Rc::new(KeyName { namespace, token: watch.token, key: watch.key.to_vec() });
        watches.sources.add(cx, &mut self.replication.feeds, namespace, watch.token);
        watches.table.insert(
            connection,
            Waiter { ticket, name, version: watch.version, wait_until, deadline },
        );
    }

    /// The part of a loop iteration that serves watches. Returns whether there was any work.
    #[inline(never)]
    pub(crate) fn serve_watches(&mut self, wires: &mut dyn Wires, waker: &Waker) -> bool {
        let Some(mut watches) = self.connections.watches.take() else { return false };
        let mut worked = std::mem::take(&mut watches.has_new_schema);
        if worked {
            self.follow_schema(&mut watches, wires);
        }
        worked |= watches.sources.turn(self.cx, self.replication, &mut watches.table, waker);
        while let Some(reply) = watches.reads.take(waker) {
            worked = true;
            self.end_watch_read(&mut watches, wires, &reply);
        }
        let late = watches.table.expire(self.cx.now, self.cx.wall.as_millis());
        worked |= !late.is_empty();
        self.answer_all(wires, late, &Answer::Failure(Failure::new(Status::EXPIRED, UNREAD)));
        worked |= self.begin_watch_reads(&mut watches, wires);
        if watches.memory.bytes() != watches.table.bytes {
            watches.memory.set(self.cx.memory(), Purpose::Transactions, watches.table.bytes);
        }
        self.connections.watches =
            Some(watches).filter(|it| !(it.table.is_empty() && it.sources.is_empty()));
        worked
    }

    /// Ends all waits, so that their clients use another node.
    #[cold]
    pub(crate) fn end_watches(&mut self, wires: &mut dyn Wires) {
        let Some(mut watches) = self.connections.watches.take() else { return };
        let ids: Vec<_> = watches.table.waiters().map(|(id, _)| id).collect();
        let origins = ids.into_iter().map(|id| watches.table.remove(id)).collect();
        let failure = Failure::new(Status::SHUTTING_DOWN, "the server is draining");
        self.answer_all(wires, origins, &Answer::Failure(failure));
    }

    /// Ends the waits whose user has lost the permission, or whose namespace was truncated or dropped.
    #[cold]
    fn follow_schema(&mut self, watches: &mut Watches, wires: &mut dyn Wires) {
        watches.sources.next_review = self.cx.now;
        let (mut denied, mut outdated) = (Vec::new(), Vec::new());
        for (id @ (connection, _), name) in watches.table.waiters() {
            let user = self.connections.sessions.get_mut(connection).and_then(|it| it.wire.user());
            match authorize(self.cx, Port::Native, user, Action::Operation(&get_of(name))) {
                Err(denial) => denied.push((id, denial)),
                Ok(()) if self.cx.schema.get(name.namespace).is_none() => outdated.push(id),
                Ok(()) => {}
            }
        }
        outdated.into_iter().for_each(|id| watches.table.end_wait(id));
        for (id, denial) in denied {
            self.answer_all(
                wires,
                vec![watches.table.remove(id)],
                &Answer::Failure(denial.failure()),
            );
        }
    }

    fn begin_watch_reads(&mut self, watches: &mut Watches, wires: &mut dyn Wires) -> bool {
        let (Watches { table, reads, read_size, .. }, mut worked) = (watches, false);
        while reads.len() < (READ_BYTES / read_size.size().max(1)).clamp(READS_MIN, READS_MAX)
            && let Some((name, first_replica)) = table
                .begin_read(|it| self.replication.first_replica(self.cx, it.namespace, it.token))
        {
            worked = true;
            let get = get_of(&name).with_namespace(self.cx.schema.current_id(name.namespace));
            let (deadline, mut answer) = (self.cx.now.after_nanos(WATCH_READ_NANOS), None);
            let target = Target::Held(&mut answer, reads.add(Rc::clone(&name)));
            match first_replica {
                Some(to) => self.replication.send_to(self.cx, target, to, deadline, 0, &get),
                None => self.router().route(target, deadline, &get),
            }
            if let Some((origin, status, body)) = answer {
                self.answer_all(wires, vec![origin], &Answer::Raw(status, body.value()));
            }
        }
        worked
    }

    fn end_watch_read(
        &mut self,
        watches: &mut Watches,
        wires: &mut dyn Wires,
        TaggedReply { tag: name, status, body }: &TaggedReply<Rc<KeyName>>,
    ) {
        let is_answered = status.class() == Class::Answered;
        let Some(read) = ReadReply::decode(body).ok().filter(|_| is_answered) else {
            let failure = decode_failure(*status, body).ok().filter(|_| !is_answered);
            let failure = failure.unwrap_or(Failure::new(Status::UNAVAILABLE, UNREAD));
            return self.answer_all(
                wires,
                watches.table.read_failed(name),
                &Answer::Failure(failure),
            );
        };
        watches.read_size.note(body.len());
        let found = read
            .values
            .first()
            .map(|it| LiveValue { version: it.version, expiry_ms: it.expiry_ms });
        let origins = watches.table.read_succeeded(name, found, self.cx.wall.as_millis());
        self.answer_all(wires, origins, &Answer::Raw(*status, Value::Whole(body)));
    }

    fn answer_all(&mut self, wires: &mut dyn Wires, origins: Vec<Origin>, answer: &Answer<'_>) {
        for origin in origins {
            self.cx.watched.usage.get_mut().leave();
            NativeClients { connections: self.connections, wires }.answer(self.cx, origin, answer);
        }
    }
}

/// Long waits end a little early, together with others, so that their last reads share batches.
fn end_of_wait(now: Instant, wait_nanos: u64) -> Instant {
    let end = now.after_nanos(wait_nanos);
    if wait_nanos >= 10 * WATCH_GRID_NANOS {
        Instant(end.0 - end.0 % WATCH_GRID_NANOS)
    } else {
        end
    }
}

fn get_of(name: &KeyName) -> Operation<'_> {
    let (namespace, token, key) = (name.namespace, name.token, &name.key[..]);
    let flags = OperationFlags::default()
        .with_if(Token::of_hashed(namespace, key) == Some(token), OperationFlags::HASHED);
    let (level, primary) = (Level::Default, Level::Default);
    Operation::Get(Get { token, namespace, key, level, primary, max_staleness_ms: 0, flags })
}
