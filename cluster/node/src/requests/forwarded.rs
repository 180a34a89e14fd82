//! Executes the requests that other nodes forward for their clients.
//!
//! Invariant: a write that may have outlasted its client's patience does not begin.

use annulus_cluster::map::Stage;
use annulus_cluster::message::PeerMessage;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Token};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::changes::{ChangesRequest, OWN_CLOCK};
use annulus_net::wire::codec::Reader;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::response::Failure;
use annulus_net::wire::scan::Scan;
use annulus_net::wire::status::Status;

use crate::Replication;
use crate::context::Context;
use crate::context::responder::{Extension, Responder};
use crate::context::serving::RequestKind;
use crate::delivery::answer::{Answer, Origin, PeerRequest, Sender};
use crate::delivery::mesh::{EXTENSION_WRITE, FEED_QUERY};
use crate::delivery::reply::Target;
use crate::forward::late_write;
use crate::forward::timed::{CLOCK_REPORT, ClockReport, ForwardedWrite, TIMED, Timing, is_write};
use crate::requests::admission::admit::DataRequest;
use crate::requests::admission::admit_peer::wait_nanos;
use crate::requests::admission::gate::is_connecting;
use crate::requests::scan::start_scan;

impl Replication {
    /// Executes a forwarded request, or returns for how many nanoseconds it may wait.
    pub(crate) fn serve_forwarded<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        sender @ Sender { from, may_wait, .. }: Sender,
        message: &PeerMessage<'_>,
        clients: &mut impl Responder,
    ) -> Option<u64> {
        let PeerMessage::Forward { id, deadline_us, opcode, hops, mut body } = *message else {
            unreachable!("dispatched by its kind");
        };
        let (origin, mut deadline) = (Origin::Forward { from, id }, cx.deadline_in(deadline_us));
        let left_nanos = deadline.nanos_since(cx.now);
        let write = Opcode::from_u8(opcode & !TIMED).filter(|it| is_write(*it));
        let write = write.map(|opcode| ForwardedWrite { opcode, size: body.len() });
        let mut opcode = Opcode::from_u8(opcode);
        match write {
            Some(write) if opcode == Some(write.opcode) => {
                let waited_nanos = cx.pauses().backlog_nanos(cx.now);
                if waited_nanos >= left_nanos.max(1)
                    || write.has_waited_too_long(waited_nanos, cx.now, cx.pauses())
                {
                    clients.answer(cx, origin, &Answer::Failure(late_write(write.opcode)));
                    return None;
                }
            }
            Some(write) if let Ok((timing, rest)) = Timing::decode(body) => {
                // A report that is sent before the link to the sender is up may be lost.
                if may_wait
                    && cx.watched.serving.has_just_started(cx.now)
                    && !cx.network.peers.is_linked(from.node)
                {
                    return Some(wait_nanos(message));
                }
                let until = timing.deadline(cx.now, left_nanos, write, cx.pauses());
                let report = ClockReport { clock: cx.now, is_late: until.is_none() };
                if report.is_late || timing.wants_report {
                    cx.answer_forwarded(from, id, Status(CLOCK_REPORT), &report.encode());
                }
                (deadline, opcode, body) = (until?, Some(write.opcode), rest);
            }
            _ => {}
        }
        let context = cx.server_info.decode_context();
        let waits = |request: DataRequest<'_>| may_wait && is_early(cx, request.kind_and_token());
        let failure = match opcode {
            Some(Opcode::Scan) => match Scan::decode(body) {
                Ok(scan) if cx.map.shard_of(scan.range.first) != cx.map.own() => {
                    Failure::new(Status::UNAVAILABLE, "the token range is on another shard")
                }
                Ok(scan)
                    if waits(DataRequest::Scan(
                        &scan,
                        RequestKind::of_scan(&origin, scan.flags),
                    )) =>
                {
                    return Some(wait_nanos(message));
                }
                Ok(scan) => {
                    start_scan(self, cx, origin, deadline, hops, &scan, Some(sender));
                    return None;
                }
                Err(refusal) => refusal.into(),
            },
            Some(Opcode::Get | Opcode::Put | Opcode::Delete) => {
                match Operation::decode_body(body, &context) {
                    Ok(it) if waits(DataRequest::Key(&it)) => {
                        return Some(wait_nanos(message));
                    }
                    Ok(operation) => {
                        let request = PeerRequest { from, id };
                        self.execute_forwarded(cx, request, deadline, hops, &operation);
                        return None;
                    }
                    Err(refusal) => refusal.into(),
                }
            }
            Some(Opcode::Changes) => match ChangesRequest::decode(body) {
                Ok(it) if it.flags & OWN_CLOCK == 0 && waits(DataRequest::Changes(&it)) => {
                    return Some(wait_nanos(message));
                }
                Ok(request) => {
                    super::feed::begin(self, cx, origin, deadline, hops, request);
                    return None;
                }
                Err(refusal) => refusal.into(),
            },
            Some(EXTENSION_WRITE) => {
                let token = Reader::new(body).u64().map(Token);
                if may_wait && token.is_ok_and(|token| is_early(cx, (RequestKind::Write, token))) {
                    return Some(wait_nanos(message));
                }
                let (request, is_busy) =
                    (PeerRequest { from, id }, |it| self.paxos.has_proposals(it));
                let origin = Origin::Forward { from, id };
                match clients.extension().receive_write(cx, origin, deadline, body, is_busy) {
                    Ok(Some(put)) => {
                        // The sender has not counted it as load, and has not chosen among the replicas as a coordinator does.
                        self.execute_forwarded(cx, request, deadline, 0, &put);
                        return None;
                    }
                    Ok(None) => return None,
                    Err(failure) => failure,
                }
            }
            Some(FEED_QUERY) => {
                super::feed::serve_query(self, cx, origin, deadline, body);
                return None;
            }
            Some(Opcode::Ping) => {
                cx.answer_forwarded(from, id, Status::OK, &[]);
                return None;
            }
            Some(Opcode::Admin) => {
                self.commands().serve_member(cx, origin, from, body, clients);
                return None;
            }
            _ => {
                Failure::new(Status::UNSUPPORTED, "this request cannot be forwarded between nodes")
            }
        };
        clients.answer(cx, origin, &Answer::Failure(failure));
        None
    }

    /// An operation that another node forwarded; `hops` times in all.
    fn execute_forwarded<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        PeerRequest { from, id }: PeerRequest,
        deadline: Instant,
        hops: u8,
        operation: &Operation<'_>,
    ) {
        let mut reply = (None, cx.network.buffers.take());
        let target = Target::Forward(&mut reply, from, id);
        if deadline <= cx.now {
            let failure = Failure::new(Status::EXPIRED, "the deadline had passed");
            target.answer(&Answer::Failure(failure));
        } else if cx.map.shard_of(operation.token()) != cx.map.own() {
            let failure = Failure::new(Status::UNAVAILABLE, "the key is on another shard");
            target.answer(&Answer::Failure(failure));
        } else {
            self.coordinate(cx, target, deadline, hops, operation);
        }
        let (status, body) = reply;
        if let Some(status) = status {
            cx.answer_forwarded(from, id, status, &body);
        }
        cx.network.buffers.recycle(body);
    }
}

/// Whether a request would fail only because this node has just started, or has an older topology than its sender.
/// Requests are forwarded to a new replica only from the stage after `Both` on.
fn is_early<D: Disk, R: Runtime>(cx: &Context<D, R>, (kind, token): (RequestKind, Token)) -> bool {
    let (topology, partition) = (&cx.network.topology, token.partition(cx.map.partition_bits()));
    (topology.stage(partition) == Stage::Both && topology.moves_here_from(partition).is_some())
        || is_connecting(cx, kind, token)
}
