//! A delete without a context in a `siblings` namespace. It removes every acknowledged value, although its coordinator
//! may lack some or be no replica.
//!
//! ```text
//! read the key's context from enough replicas -> add this shard's recent puts -> delete with that context -> reply
//! ```
//! Both steps use only what a client could send, so nodes of earlier releases take part. The recent puts keep the order of
//! a connection whose writes have a weaker level than their namespace.
//!
//! Invariant: the read includes a majority of the replicas, and one of those that have acknowledged any write at the
//! namespace's level. If it fails, nothing is written. The one exception is a sloppy write whose replica is down while a
//! fallback replica has not delivered it yet.

use annulus_cluster::coordinator::quorum::majority;
use annulus_cluster::coordinator::scope::by_dc;
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::BoundContext;
use annulus_engine::model::{Dot, Instant, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::{Condition, Level, OperationFlags};
use annulus_net::wire::operation::{CONTEXT_SIZE_MAX, Delete, Get, Operation as Request};
use annulus_net::wire::response::{Failure, decode_first_value};
use annulus_net::wire::status::Status;
use futures_channel::oneshot;

use super::PlacedRequest;
use super::order::with_context;
use crate::Replication;
use crate::accounting::timing::Label;
use crate::context::done::{Service, ServiceResult};
use crate::context::responder::Responder;
use crate::context::wait_queue::{Attempt, Blocked};
use crate::context::{Context, TASKS_MAX};
use crate::delivery::answer::{Answer, Origin};
use crate::delivery::reply::Target;
use crate::health::abilities::{ANSWERS, COMPLETE, INTACT, PRESENT, READS};
use crate::metadata::namespaces::{
    Availability, Level as NamespaceLevel, Mode, Namespace, QuorumRule,
};
use crate::metrics::Stage;
use crate::requests::admission::admit::{self, DataRequest};
use crate::timeouts::ALL_REPLICAS_NANOS;

const TOO_FEW: &str = "cannot delete all siblings: replicas that may have some of them cannot be read; start the \
    nodes that are down, or read the key and delete it with that context";

/// A delete in progress.
#[derive(Debug)]
pub(crate) struct DeleteAll {
    origin: Origin,
    deadline: Instant,
    hops: u8,
    /// The encoded request.
    body: Vec<u8>,
    step: Step,
    /// The reply to that step.
    reply: Option<(Status, Vec<u8>)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// A read of every replica that seems to work. It is repeated without one that turns out not to.
    TryRead,
    Read,
    Delete,
}

impl ServiceResult for DeleteAll {
    const SERVICE: Service = Service::DeleteAll;
}

/// Whether the request deletes all siblings of a key that other nodes store too.
#[inline]
pub(super) fn is_needed(placed: &PlacedRequest<'_>) -> bool {
    let PlacedRequest { request, namespace, topology, partition, replicas, .. } = *placed;
    namespace.mode == Mode::Siblings
        && matches!(request, Request::Delete(Delete { options, .. })
            if options.context.is_none() && options.condition == Condition::Always)
        && (replicas != [topology.own()] || topology.other_replicas(partition).is_some())
}

impl Replication {
    #[cold]
    pub(super) fn begin_delete_all<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        target: Target<'_, '_>,
        deadline: Instant,
        placed: &PlacedRequest<'_>,
    ) -> Result<(), Blocked> {
        if cx.tasks.len() >= TASKS_MAX / 2 {
            return Err(Blocked::no_room(target));
        }
        let (request, mut body) = (&placed.request_for(placed.topology.own()), Vec::new());
        request.encode(&mut body);
        let origin = cx.timings.defer(target, Stage::Replicas, Label::of(request));
        let step = if has_fallbacks(cx, placed.namespace) { Step::TryRead } else { Step::Read };
        let delete = DeleteAll { origin, deadline, hops: placed.hops, body, step, reply: None };
        self.run_step(cx, delete, &read_for(cx, request));
        Ok(())
    }

    /// Begins the next step, or replies.
    pub(crate) fn continue_delete_all<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        clients: &mut impl Responder,
        mut delete: DeleteAll,
    ) {
        let (body, reply) = (delete.body.clone(), delete.reply.take());
        let request = Request::decode_body(&body, &cx.server_info.decode_context())
            .expect("it was decoded before");
        let failure = match (delete.step, &reply) {
            (Step::TryRead | Step::Read, Some((Status::OK | Status::NOT_FOUND, read)))
                if let Ok((info, _)) = decode_first_value(read) =>
            {
                if let Some(context) = with_recent_puts(cx, &request, info.context) {
                    let delete = DeleteAll { step: Step::Delete, ..delete };
                    return self.run_step(cx, delete, &with_context(request, &context));
                }
                let what = "the replicas have not yet received the latest values; try again";
                Failure::new(Status::BUSY, what).retry_after(5)
            }
            (Step::TryRead, _) => {
                let delete = DeleteAll { step: Step::Read, ..delete };
                return self.run_step(cx, delete, &read_for(cx, &request));
            }
            (
                Step::Read,
                None | Some((Status::UNAVAILABLE | Status::OK | Status::NOT_FOUND, _)),
            ) => Failure::new(Status::UNAVAILABLE, TOO_FEW),
            (Step::Delete, None) => Failure::new(Status::MAY_BE_APPLIED, "the reply was lost"),
            (Step::Read | Step::Delete, Some((status, body))) => {
                let answer = Answer::Raw(*status, Value::Whole(body));
                return clients.answer(cx, delete.origin, &answer);
            }
        };
        clients.answer(cx, delete.origin, &Answer::Failure(failure));
    }

    fn run_step<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        delete: DeleteAll,
        request: &Request<'_>,
    ) {
        let deadline = match delete.step {
            Step::TryRead => {
                cx.now.after_nanos(ALL_REPLICAS_NANOS.min(delete.deadline.nanos_since(cx.now) / 2))
            }
            Step::Read | Step::Delete => delete.deadline,
        };
        let ((sender, receiver), mut answer) = (oneshot::channel(), None);
        let target = Target::Held(&mut answer, Origin::Task(sender));
        let mut attempt = Attempt::new(cx.now, request.namespace(), deadline, delete.hops);
        // The delete has passed the limit on tombstones already.
        (attempt.is_step, attempt.has_record) = (true, Some(true));
        if let Err(blocked) = self.begin_request(cx, target, &mut attempt, request) {
            admit::wait(cx, DataRequest::Key(request), attempt, blocked);
        }
        let at_once = answer.map(|(_, status, body)| (status, body.value().to_vec()));
        cx.spawn(async move {
            let reply = receiver.await.ok().or(at_once);
            DeleteAll { reply, ..delete }.done()
        });
    }
}

/// Whether fallback replicas can count for a write at the namespace's level.
fn has_fallbacks<D: Disk, R: Runtime>(cx: &Context<D, R>, namespace: &Namespace) -> bool {
    namespace.availability == Availability::Ap
        && namespace.w != NamespaceLevel::Each
        && cx.network.topology.nodes().len() > usize::from(namespace.n)
}

/// The read that precedes this delete.
fn read_for<'a, D: Disk, R: Runtime>(cx: &Context<D, R>, delete: &Request<'a>) -> Request<'a> {
    let (token, (namespace, key)) = (delete.token(), delete.key());
    let hashed = match delete {
        Request::Delete(it) => it.options.flags.only(OperationFlags::HASHED),
        _ => unreachable!("only a delete is preceded by a read"),
    };
    let flags = hashed.with(OperationFlags::STRICT).with(OperationFlags::VERSION_ONLY);
    // The read reports a namespace that was dropped.
    let level = cx.schema.resolve(namespace).map_or(Level::All, |it| read_level(cx, it, delete));
    let primary = Level::Default;
    Request::Get(Get { token, namespace, key, level, primary, max_staleness_ms: 0, flags })
}

fn read_level<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    namespace: &Namespace,
    delete: &Request<'_>,
) -> Level {
    let (topology, token) = (&cx.network.topology, delete.token());
    let replicas = topology.replicas(token.partition(topology.partition_bits()));
    let count = |nodes: usize| u8::try_from(nodes).unwrap_or(u8::MAX);
    let copies = count(replicas.len());
    // The fewest nodes that have an acknowledged write.
    let written = match namespace.w {
        NamespaceLevel::Local if !has_fallbacks(cx, namespace) => return Level::Each,
        NamespaceLevel::Local => {
            by_dc(topology, replicas).iter().map(|it| majority(count(it.len()))).min().unwrap_or(1)
        }
        level => QuorumRule::of(namespace).replicas_needed(level, copies),
    };
    let mut needed = (copies + 1).saturating_sub(written);
    if has_fallbacks(cx, namespace) {
        // A sloppy write may be on a single replica, and on no node that can deliver it if that many are missing.
        let works = |node| cx.can(node, PRESENT | ANSWERS | READS | COMPLETE | INTACT, Some(token));
        needed = count(replicas.iter().filter(|it| works(**it)).count());
        let missing = || topology.nodes().iter().filter(|it| !works(it.id)).count();
        if needed < copies && missing() >= usize::from(written) {
            needed = copies;
        }
    }
    // Unlike a number, these two stay right on a node whose topology has more replicas.
    match needed {
        _ if needed <= majority(copies) => Level::Quorum,
        _ if needed == copies => Level::All,
        _ => Level::Count(needed),
    }
}

/// The context of the read, extended to the puts of the key that this shard has lately answered. `None` if those do not
/// fit into a request.
fn with_recent_puts<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    delete: &Request<'_>,
    read: &[u8],
) -> Option<Vec<u8>> {
    let (namespace, token) = (delete.namespace(), delete.token());
    let decode = |bytes: &[u8]| BoundContext::decode(cx.secret, namespace, token, bytes).ok();
    let mut bound = decode(read)?;
    let puts = cx.earlier_writes.siblings_of(cx.now, (namespace, delete.key_token()));
    let missed: Vec<Dot> = puts.filter(|put| !bound.context.vector.covers(*put)).collect();
    missed.into_iter().for_each(|put| bound.context.vector.observe(put));
    let mut context = Vec::new();
    bound.encode(cx.secret, namespace, token, &mut context);
    (context.len() <= CONTEXT_SIZE_MAX && decode(&context).is_some()).then_some(context)
}
