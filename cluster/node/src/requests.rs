//! The path of a data request. `Replication::begin_request` in `coordinator.rs` lists the steps of a get or a write.
//!
//! ```text
//! client -> admission -> coordinator -> quorum or linearizable -> admission -> replica
//!                     -> scan, feed                               (on the other nodes)
//! ```
//! `resume` retries the requests that wait, and `forwarded` runs the requests of other nodes' clients.

pub(crate) mod admission;
mod batching;
pub(crate) mod conditions;
pub(crate) mod coordinator;
pub(crate) mod feed;
mod forwarded;
mod hedge;
mod levels;
pub(crate) mod linearizable;
mod local_reads;
pub(crate) mod quorum;
mod resume;
pub(crate) mod scan;
