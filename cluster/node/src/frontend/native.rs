//! Connections of the native protocol, and the order of their operations on a key.

pub(crate) mod batch_quota;
pub(crate) mod changes;
pub(crate) mod connections;
pub(crate) mod in_order;
pub(crate) mod order;
pub(crate) mod pages;
pub(crate) mod sessions;
pub(crate) mod watches;
mod watching;
pub(crate) mod work;
