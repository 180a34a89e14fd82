//! What the services need of the client ports, which lie above them.

use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::Version;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::response::Page;

use crate::commands::error::AdminError;
use crate::commands::redis::{ScriptRequest, SharedScript};
use crate::context::Context;
use crate::delivery::answer::{Answer, Origin, PeerRequest, RedisOperationId};

/// The value of a key as its clients see it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoredValue<'a> {
    /// `None` if the key is absent.
    pub(crate) value: Option<Value<'a>>,
    /// In milliseconds since 2024-01-01; 0 is never.
    pub(crate) expiry_ms: u64,
    /// The TTL that ends at that time, if a change has just started it; otherwise 0.
    pub(crate) ttl_ms: u64,
}

/// Delivers answers. The services use this trait, so that they do not depend on the connections.
pub(crate) trait Responder {
    /// Sends an answer to its origin.
    fn answer<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        answer: &Answer<'_>,
    );

    /// Takes an encoded Redis write that another node has forwarded. Returns a put if the caller should execute that for
    /// the request. Otherwise the write was queued or refused.
    fn receive_redis_write<'a, D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        request: PeerRequest,
        deadline: Instant,
        body: &'a [u8],
        has_proposals: impl FnOnce(Token) -> bool,
    ) -> Option<Operation<'a>>;

    /// Applies the changes behind the write of a Redis queue to a newer value, and returns what to write instead. After
    /// `None`, the write must not be applied.
    fn reapply_redis_changes<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        queue: RedisOperationId,
        base: StoredValue<'_>,
        version: Version,
    ) -> Option<StoredValue<'_>>;

    /// Executes another node's request on the cache of Redis scripts. Returns the script that it asks for, if any.
    fn serve_script_request(&mut self, request: &ScriptRequest) -> Option<SharedScript>;

    /// Sends the reply to an admin command to its origin.
    fn answer_admin<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        reply: Result<Vec<u8>, AdminError>,
    );

    /// Sends a page of a scan to its origin. `next` is where the next page begins.
    fn answer_page<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        page: Page,
        next: Option<(Token, &[u8])>,
    );
}
