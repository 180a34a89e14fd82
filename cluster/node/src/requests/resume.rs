//! Tries the waiting requests again, in each loop iteration. The lanes take turns until none can continue.
//!
//! Invariant: a request that still cannot begin keeps its place before the later requests for its key.

use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::changes::ChangesRequest;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::response::Failure;
use annulus_net::wire::scan::Scan;
use annulus_net::wire::status::Status;

use crate::Replication;
use crate::context::Context;
use crate::context::pause::WAS_PAUSED;
use crate::context::responder::Responder;
use crate::context::wait_queue::{Attempt, Blocked, QueuedRequest, WaitReason};
use crate::delivery::answer::Answer;
use crate::delivery::mesh::with_operation;
use crate::delivery::reply::Target;
use crate::requests::admission::admit::{WaitLimits, latest_begin};
use crate::requests::{feed, scan};

impl Replication {
    /// Returns whether any request has left its lane.
    #[inline(never)]
    pub(crate) fn resume_requests<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        clients: &mut impl Responder,
    ) -> bool {
        for late in cx.queue.take_late(&cx.watched.memory, cx.now) {
            cx.refuse_later(late.origin, WaitLimits::of(&late.attempt).out_of_time);
        }
        let (mut lanes, mut worked) = (cx.queue.in_turn(), false);
        while let Some(lane) = lanes.pop_front() {
            let Some(request) = cx.queue.pop_front(&cx.watched.memory, lane) else { continue };
            if let Some(failure) = outdated(cx, &request) {
                cx.refuse_later(request.origin, failure);
            } else if let Some(blocked) = self.resume(cx, clients, request)
                && cx.queue.put_back(&cx.watched.memory, lane, blocked)
            {
                continue;
            }
            worked = true;
            cx.queue.note_served(lane);
            lanes.push_back(lane);
        }
        worked
    }

    /// Returns the request if it must wait on.
    fn resume<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        clients: &mut impl Responder,
        queued: QueuedRequest,
    ) -> Option<QueuedRequest> {
        let QueuedRequest { origin, mut attempt, opcode, ref body, .. } = queued;
        let (mut answer, context) = (None, cx.server_info.decode_context());
        let begun = match opcode {
            Opcode::Scan => {
                let body = body.value().side_by_side();
                let scan = Scan::decode(&body).expect("this shard has encoded it");
                scan::begin_page(self, cx, origin, &mut attempt, &scan, None)
            }
            Opcode::Changes => {
                let request = ChangesRequest::decode(&body.value().side_by_side());
                let mut request = request.expect("this shard has encoded it");
                feed::begin_poll(self, cx, origin, &mut attempt, &mut request)
            }
            _ => with_operation(opcode, body, &context, |request| {
                let target = Target::Held(&mut answer, origin);
                match request {
                    Ok(request) => return self.begin_request(cx, target, &mut attempt, &request),
                    Err(refusal) => target.answer(&Answer::Failure(refusal.into())),
                }
                Ok(())
            }),
        };
        if let Some((origin, status, body)) = answer {
            clients.answer(cx, origin, &Answer::Raw(status, body.value()));
        }
        let Blocked(origin, reason) = begun.err()?;
        attempt.waited = Some(reason);
        Some(QueuedRequest { origin, attempt, latest_begin: latest_begin(&attempt), ..queued })
    }
}

/// Why a request must not begin after its wait.
fn outdated<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    request: &QueuedRequest,
) -> Option<Failure<'static>> {
    let Attempt { namespace, arrived, waited, .. } = request.attempt;
    let is_write = matches!(request.opcode, Opcode::Put | Opcode::Delete);
    let limits = WaitLimits::of(&request.attempt);
    let what = match waited? {
        _ if is_write && cx.pauses().has_interrupted(arrived, cx.now) => {
            return Some(Failure::new(limits.after_pause, WAS_PAUSED));
        }
        _ if request.latest_begin <= cx.now => return Some(limits.out_of_time),
        // Its user may have lost a permission, or its namespace may have been truncated, while this node was down.
        WaitReason::Links
            if request.schema_epoch != cx.schema.generation()
                || cx.network.truncations.announced_ids.contains(&namespace) =>
        {
            "this node has just started and has received newer cluster metadata; retry"
        }
        WaitReason::Room | WaitReason::Proposer
            if cx.served_namespace(cx.network.topology.own(), namespace).is_none() =>
        {
            "the namespace was dropped or truncated while the request waited; retry"
        }
        _ => return None,
    };
    Some(Failure::new(Status::UNAVAILABLE, what))
}
