//! Released names and types that the node no longer uses itself.
//!
//! Each released type is converted to or from its internal counterpart here, where it enters or leaves the node.

pub(crate) mod commands;
mod event_loop;
pub(crate) mod namespaces;
mod schema;
