//! Executes the requests that other shards of the node have admitted, and answers those that come from no connection.

use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Pieces};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::changes::ChangesRequest;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::request::{Admin, Refusal, Request};
use annulus_net::wire::scan::Scan;
use annulus_net::wire::status::Status;

use crate::commands::AdminRequest;
use crate::context::Context;
use crate::delivery::answer::{Answer, Origin};
use crate::delivery::mesh::{FEED_QUERY, with_operation};
use crate::delivery::reply::Target;
use crate::frontend::entry::Router;
use crate::requests::feed;
use crate::requests::scan::start_scan;

impl<D: Disk, R: Runtime> Router<'_, D, R> {
    pub(crate) fn handle_from_shard(
        &mut self,
        shard: u32,
        id: u64,
        deadline: Instant,
        opcode: Opcode,
        body: &Pieces,
    ) {
        let context = self.cx.server_info.decode_context();
        let origin = Origin::Shard { shard, id };
        let taken = match opcode {
            Opcode::Admin => {
                match Request::decode(opcode.request(), &body.value().side_by_side(), &context) {
                    Ok(Request::Admin(Admin { command, json })) => {
                        self.route_command(origin, deadline, AdminRequest::parse(command, json));
                        Ok(())
                    }
                    Ok(_) => Err(Refusal::new(Status::BAD_REQUEST, "invalid ADMIN request")),
                    Err(refusal) => Err(refusal),
                }
            }
            Opcode::Scan => Scan::decode(&body.value().side_by_side()).map(|scan| {
                start_scan(self.replication, self.cx, origin, deadline, 0, &scan, None)
            }),
            FEED_QUERY => {
                let body = body.value().side_by_side();
                return feed::serve_query(self.replication, self.cx, origin, deadline, &body);
            }
            Opcode::Changes => {
                ChangesRequest::decode(&body.value().side_by_side()).map(|request| {
                    feed::begin(self.replication, self.cx, origin, deadline, 0, request)
                })
            }
            _ => with_operation(opcode, body, &context, |operation| {
                let mut outbox = std::mem::take(&mut self.cx.mesh.outbox);
                let target = Target::Shard(&mut outbox, shard, id);
                let taken = operation.map(|operation| self.execute(target, deadline, &operation));
                outbox.messages.append(&mut self.cx.mesh.outbox.messages);
                self.cx.mesh.outbox = outbox;
                taken
            }),
        };
        if let Err(refusal) = taken {
            let answer = Answer::Failure(refusal.into());
            self.cx.watched.usage.get_mut().leave();
            self.cx.count_failure(&answer);
            Target::Shard(&mut self.cx.mesh.outbox, shard, id).answer(&answer);
        }
    }
}

/// Sends an answer to another shard, another node or a task.
#[inline]
pub(crate) fn answer_remote<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    origin: Origin,
    answer: &Answer<'_>,
) {
    match origin {
        Origin::Shard { shard, id } => cx.mesh.outbox.answer(shard, id, answer),
        Origin::Replica { from, id } => cx.answer_replica(from, id, answer),
        Origin::Forward { from, id } => {
            let mut body = cx.network.buffers.take();
            let status = answer.encode(&mut body);
            cx.answer_forwarded(from, id, status, &body);
            cx.network.buffers.recycle(body);
        }
        // The task may have ended.
        Origin::Task(sender) => drop(sender.send(answer.to_bytes())),
        Origin::Connection(..) | Origin::Batch { .. } | Origin::Redis(..) => {
            unreachable!("the port of a connection answers it")
        }
    }
}
