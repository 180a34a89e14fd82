//! What the services need of the client ports, which lie above them.

use annulus_cluster::internal::KeyToken;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::Version;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::response::{Failure, Page};

use crate::commands::AdminRequest;
use crate::commands::error::AdminError;
use crate::context::Context;
use crate::delivery::answer::{Answer, Origin};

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

    fn extension(&mut self) -> &mut impl Extension;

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

/// A port that builds its own commands on gets and puts. The services carry its messages without reading them.
pub(crate) trait Extension {
    /// Takes a write that another node's port has forwarded. Returns a put if the caller should execute that for the
    /// request, and `None` if the port will answer.
    ///
    /// # Errors
    /// Why the write has not started.
    fn receive_write<'a, D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        deadline: Instant,
        body: &'a [u8],
        has_proposals: impl FnOnce(KeyToken) -> bool,
    ) -> Result<Option<Operation<'a>>, Failure<'static>>;

    /// Computes a write whose origin [is recomputed](Origin::is_recomputed) from a newer value. After `None`, the write
    /// must not be applied.
    fn recompute<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        origin: &Origin,
        base: StoredValue<'_>,
        version: Version,
    ) -> Option<StoredValue<'_>>;

    /// Replies to a command of another node's port.
    fn serve_command<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        command: &AdminRequest,
        json: &str,
    ) -> Result<Vec<u8>, AdminError>;
}
