//! Routes each answer to the port whose connection, shard, node or task waits for it.

use annulus_engine::disk::Disk;
use annulus_engine::model::{Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::response::{Failure, Page};
use annulus_net::wire::status::Status;

use crate::accounting::timing::TrackingId;
use crate::commands::error::AdminError;
use crate::context::Context;
use crate::context::responder::{Extension, Responder};
use crate::delivery::answer::{Answer, Origin};
use crate::frontend::Wires;
use crate::native::clients::NativeClients;
use crate::native::connections::Connections;
use crate::redis::RedisConnections;

/// The connections of both ports and their sockets, which are all needed to answer.
pub(super) struct Clients<'a> {
    pub(super) connections: &'a mut Connections,
    pub(super) redis: &'a mut RedisConnections,
    pub(super) wires: &'a mut dyn Wires,
}

impl Clients<'_> {
    #[inline]
    fn native(&mut self) -> NativeClients<'_> {
        NativeClients { connections: self.connections, wires: self.wires }
    }
}

impl Responder for Clients<'_> {
    fn answer<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        answer: &Answer<'_>,
    ) {
        match origin {
            Origin::Redis(..) => self.redis.answer(cx, self.wires, origin, answer),
            _ => self.native().answer(cx, origin, answer),
        }
    }

    #[inline]
    fn extension(&mut self) -> &mut impl Extension {
        self.redis
    }

    fn answer_admin<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        reply: Result<Vec<u8>, AdminError>,
    ) {
        match (reply, origin) {
            (Ok(json), Origin::Connection(connection, ticket)) => {
                self.native().reply(connection, |replies| replies.json(ticket, json));
            }
            (Ok(json), origin) => {
                self.answer(cx, origin, &Answer::Raw(Status::OK, Value::Whole(&json)))
            }
            (Err(error), origin) => {
                let message = error.to_string();
                let failure = Failure::new(error.status(), &message);
                self.answer(cx, origin, &Answer::Failure(failure));
            }
        }
    }

    fn answer_page<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        page: Page,
        next: Option<(Token, &[u8])>,
    ) {
        let id = TrackingId::of(&origin);
        match origin {
            Origin::Connection(connection, ticket) if ticket.account() == 0 => {
                cx.timings.finish(id, None);
                self.native().answer_page(cx, connection, ticket, page, next);
            }
            origin => {
                let body = page.into_body(next);
                self.answer(cx, origin, &Answer::Raw(Status::OK, Value::Whole(&body)));
            }
        }
    }
}
