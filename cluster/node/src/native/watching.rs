//! Admits WATCH requests, runs the reads that they share, and replies. `watches.rs` holds their state.
//!
//! Invariant: every value in a reply comes from an ordinary linearizable get, and its user has the `read` permission in
//! the shard's present schema. A request is charged to its quota as one get, however many reads it takes.

use std::rc::Rc;
use std::task::Waker;

use annulus_engine::disk::Disk;
use annulus_engine::model::context::BoundContext;
use annulus_engine::model::{Instant, Timestamp, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Purpose, Replies, Ticket};
use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_net::wire::internal::{Watch, WatchKind};
use annulus_net::wire::operation::{Delete, Get, Operation, WriteOptions};
use annulus_net::wire::response::{Failure, ReadReply, ValueRef, decode_failure};
use annulus_net::wire::status::{Class, Status};

use crate::context::pending::TaggedReply;
use crate::delivery::answer::{Answer, ConnectionKey, Origin};
use crate::delivery::reply::{ReadKey, Target};
use crate::frontend::Wires;
use crate::frontend::access::Action;
use crate::frontend::audit::Port;
use crate::frontend::entry::{account, admit, authorize, charge, demand_of};
use crate::metadata::namespaces::Mode;
use crate::metadata::upgrade::Feature;
use crate::native::RequestHandler;
use crate::native::clients::NativeClients;
use crate::native::queueing::NO_TURN;
use crate::native::watches::Watches;
use crate::native::watches::table::{Answered, KeyName, LiveValue, Waiter, since_us};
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
const CANCELLED: &str = "the request was cancelled";
const OLD_FORMAT: &str = "this kind of WATCH requires format version 6";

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
        if watch.kind != WatchKind::Plain && !cx.schema.has(Feature::Coordination) {
            return replies.failure(ticket, &Failure::new(Status::UNSUPPORTED, OLD_FORMAT));
        }
        // A user who cannot take the lock must not delay those who can.
        let Watch { token, namespace, key, kind, .. } = watch;
        let write =
            Operation::Delete(Delete { token, namespace, key, options: WriteOptions::default() });
        if matches!(kind, WatchKind::Queue { .. })
            && let Err(denial) =
                authorize(cx, Port::Native, replies.user(), Action::Operation(&write))
        {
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
        let is_cancel = matches!(kind, WatchKind::Cancel { .. });
        if let Some(account) = account(cx, namespace).filter(|_| !is_cancel) {
            if let Err(failure) = charge(cx, &account, demand_of(cx, &get)) {
                return replies.failure(ticket, &failure);
            }
            ticket.set_account(account.number);
        }
        let new = || Box::new(Watches::new(cx.server_info.welcome.limits.value_size_max));
        let Watches { table, sources, queues, ended, .. } =
            &mut **self.connections.watches.get_or_insert_with(new);
        let name = Rc::new(KeyName { namespace, token, key: key.to_vec() });
        let earlier = kind.waiter().and_then(|waiter| table.find_call(&name, waiter));
        if let WatchKind::Cancel { waiter } = kind {
            // A call without a request may have its turn.
            if earlier.is_none() {
                queues.cancel(cx, self.replication, &name, waiter);
            }
            ended.extend(
                earlier.map(|id| (table.remove(id), Failure::new(Status::EXPIRED, CANCELLED))),
            );
            cx.admission.answered();
            return NO_TURN.to_connection(replies, ticket);
        }
        ended
            .extend(earlier.map(|id| (table.remove(id), Failure::new(Status::EXPIRED, CANCELLED))));
        let full = Failure::new(Status::BUSY, FULL).retry_after(WATCH_FULL_RETRY_MS);
        while table.bytes >= cx.memory().total() / 2 {
            let Some(id) = table.displaced_by(namespace, kind) else {
                cx.watched.usage.get_mut().enter(namespace);
                return cx.refuse(Target::Connection(replies, connection, ticket), full);
            };
            ended.push((table.remove(id), full));
        }
        let wait_until = Some(end_of_wait(cx.now, watch.wait_nanos(deadline.nanos_since(cx.now))));
        let waited_us = if let WatchKind::Queue { waited_us, .. } = kind {
            waited_us
        } else {
            sources.add(cx, &mut self.replication.feeds, namespace, token);
            0
        };
        let (version, since_us) = (watch.version, since_us(cx.now, waited_us));
        table.insert(
            connection,
            Waiter { ticket, name, version, wait_until, deadline, kind, since_us },
        );
    }

    /// The part of a loop iteration that serves watches. Returns whether there was any work.
    #[inline(never)]
    pub(crate) fn serve_watches(&mut self, wires: &mut dyn Wires, waker: &Waker) -> bool {
        let size_max = self.cx.server_info.welcome.limits.value_size_max;
        let new = || Box::new(Watches::new(size_max));
        let mut watches = self.connections.watches.take().unwrap_or_else(new);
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
        worked |= !(late.unread.is_empty() && late.queued.is_empty() && watches.ended.is_empty());
        self.answer_all(
            wires,
            late.unread,
            &Answer::Failure(Failure::new(Status::EXPIRED, UNREAD)),
        );
        self.answer_all(wires, late.queued, &NO_TURN);
        for (origin, failure) in std::mem::take(&mut watches.ended) {
            self.answer_all(wires, vec![origin], &Answer::Failure(failure));
        }
        worked |= self.serve_locks(&mut watches, wires, waker);
        worked |= self.begin_watch_reads(&mut watches, wires);
        if watches.memory.bytes() != watches.table.bytes {
            watches.memory.set(self.cx.memory(), Purpose::Transactions, watches.table.bytes);
        }
        self.connections.watches = Some(watches).filter(|it| !it.is_empty());
        worked
    }

    /// Ends all waits, so that their clients use another node.
    #[cold]
    pub(crate) fn end_watches(&mut self, wires: &mut dyn Wires) {
        let Some(mut watches) = self.connections.watches.take() else { return };
        let ids: Vec<_> = watches.table.waiters().map(|(id, _)| id).collect();
        let mut origins: Vec<_> = ids.into_iter().map(|id| watches.table.remove(id)).collect();
        origins.extend(watches.ended.drain(..).map(|(origin, _)| origin));
        let failure = Failure::new(Status::SHUTTING_DOWN, "the server is draining");
        self.answer_all(wires, origins, &Answer::Failure(failure));
        // The first step withdraws this shard's calls from their arbiters, and takes the last requests of other shards.
        self.serve_locks(&mut watches, wires, Waker::noop());
        watches.turns.fail_all();
        self.serve_locks(&mut watches, wires, Waker::noop());
    }

    /// Ends the waits whose user has lost the permission, or whose namespace was truncated or dropped.
    #[cold]
    fn follow_schema(&mut self, watches: &mut Watches, wires: &mut dyn Wires) {
        watches.sources.next_review = self.cx.now;
        let (mut denied, mut outdated) = (Vec::new(), Vec::new());
        for (id @ (connection, _), waiter) in watches.table.waiters() {
            let name = &waiter.name;
            let user = self.connections.sessions.get_mut(connection).and_then(|it| it.wire.user());
            match authorize(self.cx, Port::Native, user, Action::Operation(&get_of(name))) {
                Err(denial) => denied.push((id, denial)),
                Ok(()) if self.cx.schema.get(name.namespace).is_none() => outdated.push(id),
                Ok(()) => {}
            }
        }
        outdated.into_iter().for_each(|id| watches.table.end_wait(id, self.cx.now));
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
            if let Some(origins) = watches.table.read_failed(name) {
                watches.turns.read_failed(name);
                self.answer_all(wires, origins, &Answer::Failure(failure));
            }
            return;
        };
        watches.read_size.note(body.len());
        let found = read
            .values
            .first()
            .map(|it| LiveValue { version: it.version, expiry_ms: it.expiry_ms });
        if !watches.turns.is_empty() {
            let written = self.last_write(name, read.facts.context);
            watches.turns.read_succeeded(name, written, found.is_some());
        }
        let Answered { with_value, without_value } =
            watches.table.read_succeeded(name, found, self.cx.wall.as_millis());
        self.answer_all(wires, with_value, &Answer::Raw(*status, Value::Whole(body)));
        let brief = read.values.first().map(|it| ValueRef { value: Value::EMPTY, ..*it });
        self.answer_all(wires, without_value, &Answer::Read(read.facts, brief.as_slice()));
    }

    /// The timestamp of a key's last write or delete, from the context of a read.
    fn last_write(&self, name: &KeyName, context: &[u8]) -> Timestamp {
        let namespace = self.cx.schema.current_id(name.namespace);
        let secret = ReadKey::new(self.cx, namespace, name.token, OperationFlags::default()).secret;
        let decoded = BoundContext::decode(secret, namespace, name.token, context);
        decoded.map_or(Timestamp::ZERO, |it| it.context.timestamp)
    }

    pub(super) fn answer_all(
        &mut self,
        wires: &mut dyn Wires,
        origins: Vec<Origin>,
        answer: &Answer<'_>,
    ) {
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
