//! The entrance of a shard: every request of the native and the Redis protocol is counted, authorized, audited,
//! charged to its quota and routed here.
//!
//! ```text
//! native port -+-> admit: count, authorize, audit -> account, charge -> route, route_scan, ... -> replication
//! Redis port --+
//! ```
//! A Redis command may consist of several requests. It passes [`authorize`] as a whole before the first one begins, so
//! that a refused command changes nothing. A command that reads or writes in several steps passes [`admit`] for each.
//! Its quota is checked once too (`redis/connection/quota.rs`). Requests from other shards and nodes are not charged again.
//!
//! Invariant: a request is refused before anything is done, or it gets exactly one answer. Admitting and routing an
//! operation on a key of this shard does not allocate.

use std::rc::Rc;

use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Replies, User};
use annulus_net::wire::fields::{Condition, OperationFlags, Ttl};
use annulus_net::wire::operation::{Delete, Operation, Put};
use annulus_net::wire::response::{Failure, decode_failure};
use annulus_net::wire::scan::Scan;
use annulus_net::wire::status::Status;
use futures_channel::oneshot;

use crate::Replication;
use crate::accounting::quotas::{Account, Demand};
use crate::accounting::timing::Label;
use crate::commands::error::AdminError;
use crate::commands::{AdminRequest, ParseError};
use crate::context::Context;
use crate::context::done::Done;
use crate::delivery::answer::{Answer, Origin};
use crate::delivery::mesh::overloaded;
use crate::delivery::reply::Target;
use crate::frontend::access::{self, Action, Denial};
use crate::frontend::audit::{AuditedClient, PendingChange, Port, Rejection};
use crate::metadata::namespaces::Mode;
use crate::metrics::Stage;
use crate::requests::scan::route_scan;

/// The value of a lock begins with this many hexadecimal digits.
const LOCK_ID_SIZE: usize = 32;
/// Longer values count as other puts, so that they cannot grow a namespace much beyond its storage quota.
const LOCK_VALUE_SIZE_MAX: usize = 256;

/// Counts a request, checks its permissions, and writes a refusal to the audit log.
#[inline]
pub(crate) fn admit<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    port: Port,
    user: Option<&User>,
    action: Action<'_>,
) -> Result<(), Denial> {
    cx.admission.took();
    authorize(cx, port, user, action)
}

/// Checks the permissions for an action, and writes a refusal to the audit log.
#[inline]
pub(crate) fn authorize<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    port: Port,
    user: Option<&User>,
    action: Action<'_>,
) -> Result<(), Denial> {
    // Authentication is disabled.
    if user.is_none() && !cx.schema.requires_login() {
        return Ok(());
    }
    access::check(&cx.schema, user, action)
        .inspect_err(|denial| audit_denial(cx, port, user, action, *denial))
}

#[cold]
fn audit_denial<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    port: Port,
    user: Option<&User>,
    action: Action<'_>,
    denial: Denial,
) {
    let client = AuditedClient::of(port, user, user.and_then(|user| user.from));
    let subject = action.refused_subject(&cx.schema, user);
    client.not_executed(action.name(), &subject, Rejection::Denied, denial.reason(), cx.wall);
}

/// The account to which a request is charged; `None` if its namespace has no limit.
#[inline]
pub(crate) fn account<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    namespace: NamespaceId,
) -> Option<Rc<Account>> {
    let quotas = &cx.watched.quotas;
    if quotas.may_limit(namespace) { quotas.find(&cx.schema, namespace).cloned() } else { None }
}

/// The same for a native operation, which may be a hedge. The drivers of 0.5.0 mark only their linearizable writes.
#[inline]
pub(crate) fn operation_account<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    replies: &Replies<'_>,
    operation: &Operation<'_>,
) -> Option<Rc<Account>> {
    let account = account(cx, operation.namespace())?;
    let is_repeated = matches!(operation, Operation::Put(Put { options, .. }) | Operation::Delete(Delete { options, .. }) if options.flags.has(OperationFlags::REPEATED));
    Some(if is_repeated || replies.is_hedged() { account.for_hedge(cx.now) } else { account })
}

/// The same outside a batch, where it may maintain a lock. In a batch, the first operation admits the others.
#[inline]
pub(crate) fn single_account<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    replies: &Replies<'_>,
    operation: &Operation<'_>,
) -> Option<Rc<Account>> {
    let account = operation_account(cx, replies, operation)?;
    Some(if maintains_lock(cx, operation) { account.for_lease(cx.now) } else { account })
}

/// Whether an operation has the form of the renewal or the release of a lock, which the drivers of all releases use.
#[inline(never)]
fn maintains_lock<D: Disk, R: Runtime>(cx: &Context<D, R>, operation: &Operation<'_>) -> bool {
    let is_lock_value = |value: &[u8]| {
        value.split_at_checked(LOCK_ID_SIZE).is_some_and(|(id, owner)| {
            id.iter().all(u8::is_ascii_hexdigit) && owner.first().is_none_or(|it| *it == b' ')
        })
    };
    let has_form = match operation {
        Operation::Get(_) => false,
        Operation::Delete(Delete { options, .. }) => {
            matches!(options.condition, Condition::IfVersion(_))
        }
        Operation::Put(Put { options, ttl, value, .. }) => {
            matches!((options.condition, ttl), (Condition::IfVersion(_), Ttl::Millis(_)))
                && value.len() <= LOCK_VALUE_SIZE_MAX
                && is_lock_value(&value.side_by_side())
        }
    };
    has_form
        && cx.schema.resolve(operation.namespace()).is_some_and(|it| it.mode == Mode::Linearizable)
}

/// Charges an admitted native request, unless its quota refuses it.
#[inline(never)]
pub(crate) fn charge<'a, D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    account: &'a Account,
    demand: Demand,
) -> Result<(), Failure<'a>> {
    let quotas = &mut cx.watched.quotas;
    quotas.checked = quotas.checked.wrapping_add(1);
    let checked = match demand.is_page {
        true => account.check_page(cx.now),
        false => account.check(cx.now, demand.grows),
    };
    checked.inspect_err(|_| quotas.refusals += 1)?;
    account.charge(demand);
    Ok(())
}

/// What an operation is charged before its response is known.
pub(crate) fn demand_of<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    operation: &Operation<'_>,
) -> Demand {
    let value_size = match operation {
        Operation::Put(put) => Some(put.value.len()),
        Operation::Get(_) | Operation::Delete(_) => None,
    };
    let bytes = operation.key().1.len() + value_size.unwrap_or(0);
    let grows = value_size.is_some() && !maintains_lock(cx, operation);
    Demand { requests: 1, bytes: bytes as u64, grows, is_page: false }
}

/// Passes admitted requests to the replication services, or to the shard that owns their key.
pub(crate) struct Router<'a, D: Disk, R: Runtime> {
    pub(crate) cx: &'a mut Context<D, R>,
    pub(crate) replication: &'a mut Replication,
}

impl<D: Disk, R: Runtime> Router<'_, D, R> {
    /// Executes an admitted operation, or forwards it to the shard that owns its key.
    #[inline]
    pub(crate) fn route(
        &mut self,
        target: Target<'_, '_>,
        deadline: Instant,
        operation: &Operation<'_>,
    ) {
        let shard = self.cx.map.shard_of(operation.token());
        match shard == self.cx.map.own() {
            true => self.execute(target, deadline, operation),
            false => self.forward(shard, target, deadline, operation),
        }
    }

    #[inline(never)]
    fn forward(
        &mut self,
        shard: u32,
        target: Target<'_, '_>,
        deadline: Instant,
        operation: &Operation<'_>,
    ) {
        // The other shard may not have the newest schema yet: the ID tells it to wait for that.
        let Some(namespace) = self.cx.schema.resolve(operation.namespace()) else {
            return self.execute(target, deadline, operation);
        };
        if self.cx.mesh.can_forward() {
            let body = self.cx.mesh.outbox.body_of(&operation.with_namespace(namespace.id));
            let origin = self.cx.timings.defer(target, Stage::Shard, Label::of(operation));
            let forwarded = self.cx.forward(shard, operation.opcode(), body, deadline, origin);
            assert!(forwarded.is_ok(), "the mesh had room for the request");
        } else {
            target.answer(&Answer::Failure(overloaded()));
        }
    }

    /// Like [`Router::route`], but sends a conditional write to the first healthy replica of its key, so that
    /// one node orders all of them. For Redis clients, which do not know the topology.
    #[inline]
    pub(crate) fn route_via_first_replica(
        &mut self,
        target: Target<'_, '_>,
        deadline: Instant,
        operation: &Operation<'_>,
    ) {
        match self.replication.condition_coordinator(self.cx, operation) {
            Some(coordinator) => {
                self.replication.send_to(self.cx, target, coordinator, deadline, 0, operation);
            }
            None => self.route(target, deadline, operation),
        }
    }

    /// Begins an admitted scan.
    pub(crate) fn route_scan(&mut self, origin: Origin, deadline: Instant, scan: &Scan<'_>) {
        route_scan(self.replication, self.cx, origin, deadline, scan);
    }

    /// Like [`Router::route_command`], and writes the outcome of a change to the audit log before the client
    /// gets it, or after the client has disconnected.
    pub(crate) fn route_audited_command(
        &mut self,
        client: AuditedClient<'_>,
        origin: Origin,
        deadline: Instant,
        command: Result<AdminRequest, ParseError>,
    ) {
        let change = match &command {
            Ok(it) if it.changes() => PendingChange::new(client, it.clone(), self.cx.wall),
            _ => return self.route_command(origin, deadline, command),
        };
        let (sender, receiver) = oneshot::channel();
        self.route_command(Origin::Task(sender), deadline, command);
        self.cx.spawn(async move {
            let reply = match receiver.await.unwrap_or((Status::MAY_BE_APPLIED, Vec::new())) {
                (Status::OK, json) => Ok(json),
                (status, body) => {
                    let failure = decode_failure(status, &body);
                    let message = failure.map_or("the outcome is unknown", |it| it.message);
                    Err(AdminError::Reported { status, message: message.to_owned() })
                }
            };
            change.finish(&reply);
            Done::Admin { origin, reply }
        });
    }

    /// Begins an admitted admin command, or answers that it is invalid.
    pub(crate) fn route_command(
        &mut self,
        origin: Origin,
        deadline: Instant,
        command: Result<AdminRequest, ParseError>,
    ) {
        self.replication.commands().begin(self.cx, origin, deadline, command);
    }

    /// Executes an operation on a key of this shard.
    #[inline]
    pub(crate) fn execute(
        &mut self,
        target: Target<'_, '_>,
        deadline: Instant,
        operation: &Operation<'_>,
    ) {
        if deadline <= self.cx.now {
            return self.refuse_expired(target);
        }
        self.replication.coordinate(self.cx, target, deadline, 0, operation);
    }

    #[cold]
    fn refuse_expired(&mut self, target: Target<'_, '_>) {
        self.cx.watched.usage.get_mut().leave();
        self.cx.refuse(target, Failure::new(Status::EXPIRED, "the deadline had passed"));
    }
}
