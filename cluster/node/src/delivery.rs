//! Where answers go: to a connection, to another shard, or to another node.

pub(crate) mod answer;
pub(crate) mod forwarded;
pub(crate) mod mesh;
pub(crate) mod reply;
pub(crate) mod spare;
