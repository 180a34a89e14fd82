//! The path of a data request. `Replication::begin_request` in `coordinator.rs` lists the steps of a get or a write.
//!
//! ```text
//! client -> admit -> plan -> coordinator or linearizable -> admit_peer -> replica
//!             |        |                                        |
//!         WaitQueue  PeerTable                                early
//! ```
//! `gate` lists the states in which a node refuses requests, and `resume` retries those that wait. `forwarded` runs the
//! requests of other nodes' clients.

pub(crate) mod admission;
mod batching;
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
