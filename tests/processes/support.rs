//! What the tests start and talk to: servers, clusters, simulated hosts and an S3 bucket.

pub(crate) mod bucket;
pub(crate) mod child;
pub(crate) mod hosts;
pub(crate) mod nodes;
pub(crate) mod raw;
pub(crate) mod schedule;
pub(crate) mod server;
pub(crate) mod site;
pub(crate) mod volume;
