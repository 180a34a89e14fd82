//! What the clients of a shard do and have stored, and the limits on both.
//!
//! ```text
//! quotas         the rates and the storage that a namespace may use
//! throttle       pauses the connections that keep exceeding them
//! sizes, groups  estimates the size of each namespace, and finds its largest groups
//! hot            the keys and partitions with the most load
//! timing, trace  why requests are slow, and the steps of one request
//! ```

pub(crate) mod groups;
pub(crate) mod hot;
pub(crate) mod quotas;
pub(crate) mod sizes;
pub(crate) mod throttle;
pub(crate) mod timing;
pub(crate) mod trace;
