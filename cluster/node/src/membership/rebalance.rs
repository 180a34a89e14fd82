//! Partitions whose replicas change, because nodes join, leave, fail or are relocated, or because there are
//! too few partitions. Each step is a replicated change of the topology.

pub(crate) mod absent;
pub(crate) mod grace;
pub(crate) mod moves;
pub(crate) mod places;
mod reports;
pub(crate) mod sole_copies;
pub(crate) mod space;
pub(crate) mod split;
