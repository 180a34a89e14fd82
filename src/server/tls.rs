//! TLS of a node's ports: its own certificates, and those that an operator provides.

pub(crate) mod certificates;
pub(crate) mod security;
