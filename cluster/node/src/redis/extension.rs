//! The only way in which the replication services call the Redis port.

use annulus_cluster::internal::KeyToken;
use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::Version;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::response::Failure;

use crate::commands::AdminRequest;
use crate::commands::error::AdminError;
use crate::context::Context;
use crate::context::responder::{Extension, StoredValue};
use crate::delivery::answer::Origin;
use crate::operator::to_json;
use crate::redis::RedisConnections;
use crate::redis::changes::route;
use crate::redis::cluster::live_nodes::LiveNodes;
use crate::redis::commands::script_sharing;

impl Extension for RedisConnections {
    #[inline]
    fn receive_write<'a, D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        deadline: Instant,
        body: &'a [u8],
        has_proposals: impl FnOnce(KeyToken) -> bool,
    ) -> Result<Option<Operation<'a>>, Failure<'static>> {
        route::receive_from_node(cx, self, origin, deadline, body, has_proposals)
    }

    fn recompute<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        origin: &Origin,
        base: StoredValue<'_>,
        version: Version,
    ) -> Option<StoredValue<'_>> {
        let Origin::Redis(_, queue) = origin else { unreachable!("a Redis queue waits for it") };
        self.queues.reapply(cx, *queue, base, version)
    }

    fn serve_command<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        command: &AdminRequest,
        json: &str,
    ) -> Result<Vec<u8>, AdminError> {
        match command {
            AdminRequest::LiveNodes => {
                to_json(&LiveNodes::of(cx).answer(cx, &self.map_readers, json))
            }
            AdminRequest::RedisScripts(request) => {
                to_json(&self.scripts.as_mut().and_then(|it| script_sharing::serve(it, request)))
            }
            _ => unreachable!("`operator.rs` serves the other commands"),
        }
    }
}
