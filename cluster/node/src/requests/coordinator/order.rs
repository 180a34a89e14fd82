//! Makes a write take effect after the earlier writes of its connection, although another node coordinates it.
//!
//! ```text
//! lww:      a forwarded write gets a context with the timestamp of this shard's last write
//! siblings: a delete without a context -> its coordinator has made all recent puts of the key -> reply
//!                                      -> a second delete, with those puts as its context    -> reply
//! ```
//! Both use only what a client could send, so nodes of earlier releases take part. Puts of siblings need no order among
//! themselves, and consensus orders linearizable writes.
//!
//! Invariant: the context of a second delete covers only writes that were made before the client's delete began.

use annulus_cluster::coordinator::plan::Plan;
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::{BoundContext, Context as Causality, KeyState};
use annulus_engine::model::context::{VERSION_CONTEXT_SIZE, version_context};
use annulus_engine::model::limits::CLOCK_OFFSET_MAX_US;
use annulus_engine::model::{Instant, Value, VersionVector};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::Condition;
use annulus_net::wire::operation::{Delete, Operation as Request, Put};
use annulus_net::wire::response::{Failure, decode_write};
use annulus_net::wire::status::Status;
use futures_channel::oneshot;

use crate::Replication;
use crate::accounting::timing::Label;
use crate::context::done::{Service, ServiceResult};
use crate::context::responder::Responder;
use crate::context::wait_queue::Blocked;
use crate::context::{Context, TASKS_MAX};
use crate::delivery::answer::{Answer, Origin};
use crate::delivery::reply::{Target, sign};
use crate::metadata::namespaces::Mode;
use crate::metrics::Stage;

/// The context with which an `lww` write is forwarded, unless the request needs no other than its own.
#[inline]
pub(super) fn forwarded_context<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    request: &Request<'_>,
) -> Option<[u8; VERSION_CONTEXT_SIZE]> {
    let (Request::Put(Put { token, namespace, options, .. })
    | Request::Delete(Delete { token, namespace, options, .. })) = *request
    else {
        return None;
    };
    let last = cx.earlier_writes.last;
    // The coordinator refuses an invalid context.
    let is_older = |bytes| {
        BoundContext::decode(cx.secret, namespace, token, bytes)
            .is_ok_and(|it| it.context.timestamp < last)
    };
    let is_needed = cx.schema.resolve(namespace)?.mode == Mode::Lww
        // A timestamp from a clock that was far ahead would make the coordinator refuse the write.
        && last.wall().0 <= cx.store.clock_horizon(cx.wall).0 + CLOCK_OFFSET_MAX_US
        && options.context.is_none_or(is_older);
    is_needed.then(|| version_context(cx.secret, namespace, token, last))
}

/// Replaces the context of a write.
#[inline]
pub(super) fn with_context<'a>(mut request: Request<'a>, context: &'a [u8]) -> Request<'a> {
    if let Request::Put(Put { options, .. }) | Request::Delete(Delete { options, .. }) =
        &mut request
    {
        options.context = Some(context);
    }
    request
}

/// If a client's request deletes all siblings: the recent puts of its key that the planned coordinator may lack.
pub(super) fn puts_to_cover<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    target: &Target<'_, '_>,
    request: &Request<'_>,
    plan: Plan,
) -> Option<VersionVector> {
    let Request::Delete(Delete { token, namespace, options, .. }) = *request else { return None };
    if options.context.is_some()
        || options.condition != Condition::Always
        || matches!(target, Target::Held(_, Origin::Task(_)))
    {
        return None;
    }
    let puts = cx.earlier_writes.siblings_of(cx.now, (namespace, request.key_token()));
    let puts: VersionVector =
        puts.filter(|dot| plan != Plan::Here || !cx.store.has_seen(token, *dot)).collect();
    (!puts.is_empty()).then_some(puts)
}

impl Replication {
    /// Begins a delete that must remove these puts.
    #[cold]
    pub(super) fn begin_ordered_delete<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        target: Target<'_, '_>,
        deadline: Instant,
        request: &Request<'_>,
        puts: VersionVector,
    ) -> Result<(), Blocked> {
        if cx.tasks.len() >= TASKS_MAX / 2 {
            return Err(Blocked::no_room(target));
        }
        let (origin, mut body) =
            (cx.timings.defer(target, Stage::Replicas, Label::of(request)), Vec::new());
        request.encode(&mut body);
        let delete = OrderedDelete { origin, deadline, body, puts, written: None, reply: None };
        self.run_delete(cx, delete, request);
        Ok(())
    }

    /// Begins the second delete if it is needed, or else replies.
    pub(crate) fn continue_ordered_delete<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        clients: &mut impl Responder,
        mut delete: OrderedDelete,
    ) {
        let (status, body) = match (delete.written.take(), delete.reply.take()) {
            (None, Some((Status::OK, written)))
                if let Ok(version) = decode_write(&written).map(|it| it.version)
                    && delete.puts.iter().any(|put| put.origin != version.dot.origin) =>
            {
                let (body, vector) =
                    (std::mem::take(&mut delete.body), std::mem::take(&mut delete.puts));
                let request = Request::decode_body(&body, &cx.server_info.decode_context())
                    .expect("it was decoded before");
                let covered = Causality { vector, timestamp: version.timestamp };
                let context = sign(
                    covered,
                    &KeyState::new(),
                    cx.secret,
                    request.namespace(),
                    request.token(),
                );
                delete.written = Some(written);
                return self.run_delete(cx, delete, &with_context(request, &context));
            }
            (None, Some(reply)) => reply,
            (Some(written), Some((Status::OK, _))) => (Status::OK, written),
            _ => {
                let what = "the delete may have missed the latest values of the key; send it again";
                Answer::Failure(Failure::new(Status::MAY_BE_APPLIED, what)).to_bytes()
            }
        };
        clients.answer(cx, delete.origin, &Answer::Raw(status, Value::Whole(&body)));
    }

    fn run_delete<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        delete: OrderedDelete,
        request: &Request<'_>,
    ) {
        let ((sender, receiver), mut answer) = (oneshot::channel(), None);
        self.coordinate(
            cx,
            Target::Held(&mut answer, Origin::Task(sender)),
            delete.deadline,
            0,
            request,
        );
        let at_once = answer.map(|(_, status, body)| (status, body.value().to_vec()));
        cx.spawn(async move {
            let reply = receiver.await.ok().or(at_once);
            OrderedDelete { reply, ..delete }.done()
        });
    }
}

/// A delete of all siblings whose coordinator may lack earlier puts.
#[derive(Debug)]
pub(crate) struct OrderedDelete {
    origin: Origin,
    deadline: Instant,
    /// The encoded request.
    body: Vec<u8>,
    puts: VersionVector,
    /// The reply to the client's own delete, once that has succeeded.
    written: Option<Vec<u8>>,
    /// The reply that has just arrived.
    reply: Option<(Status, Vec<u8>)>,
}

impl ServiceResult for OrderedDelete {
    const SERVICE: Service = Service::OrderedDelete;
}
