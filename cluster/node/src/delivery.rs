//! Answers, and their way back to a connection, another shard or another node.
//!
//! `answer.rs` defines answers and their origins, and `reply.rs` builds them from records and errors. `mesh.rs` carries
//! requests and answers between the shards of a node.

pub(crate) mod answer;
pub(crate) mod forwarded;
pub(crate) mod mesh;
pub(crate) mod reply;
pub(crate) mod spare;
