//! The port of the native protocol: its connections, and the order of their operations on a key. `handler.rs` begins
//! each request, and `clients.rs` writes its answer.

pub(crate) mod batch_quota;
pub(crate) mod changes;
pub(crate) mod clients;
pub(crate) mod connections;
pub(crate) mod handler;
pub(crate) mod in_order;
pub(crate) mod order;
pub(crate) mod pages;
mod queueing;
pub(crate) mod sessions;
pub(crate) mod waiting_pages;
pub(crate) mod watches;
mod watching;
pub(crate) mod work;

use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;

use crate::Replication;
use crate::context::Context;
use crate::frontend::entry::Router;
use crate::native::connections::Connections;

/// Executes the requests of native connections, whose earlier requests may have to finish first.
pub(crate) struct RequestHandler<'a, D: Disk, R: Runtime> {
    pub(crate) cx: &'a mut Context<D, R>,
    pub(crate) replication: &'a mut Replication,
    pub(crate) connections: &'a mut Connections,
}

impl<D: Disk, R: Runtime> RequestHandler<'_, D, R> {
    #[inline]
    pub(crate) fn router(&mut self) -> Router<'_, D, R> {
        Router { cx: self.cx, replication: self.replication }
    }
}
