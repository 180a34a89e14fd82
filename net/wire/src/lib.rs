//! The wire format: frames, messages, and their fields. `docs/reference/protocol.md` is its specification.
//!
//! Invariant: no byte is interpreted before its checksum is verified, and no length is used before
//! it is compared with its limit. Nothing here does I/O, reads a clock, or allocates on the path of
//! a GET: requests borrow from the receive buffer.
//!
//! `annulus-net` exports this crate as its module `wire`. Hidden items serve the other crates of the workspace, and are
//! not offered to programs.

#![forbid(unsafe_code)]

// Hidden only while rustdoc runs, so that the compiler still reports missing documentation.
#[cfg_attr(doc, doc(hidden))]
pub mod address;
#[cfg_attr(doc, doc(hidden))]
pub mod batch;
#[cfg_attr(doc, doc(hidden))]
pub mod boots;
#[cfg_attr(doc, doc(hidden))]
pub mod changes;
#[cfg_attr(doc, doc(hidden))]
pub mod codec;
mod compat;
#[cfg_attr(doc, doc(hidden))]
pub mod deadline;
#[cfg_attr(doc, doc(hidden))]
pub mod decoder;
pub mod fields;
#[cfg_attr(doc, doc(hidden))]
pub mod frame;
pub mod hello;
#[cfg_attr(doc, doc(hidden))]
pub mod hex;
#[cfg_attr(doc, doc(hidden))]
pub mod login;
#[cfg_attr(doc, doc(hidden))]
pub mod operation;
#[cfg_attr(doc, doc(hidden))]
pub mod peek;
#[cfg_attr(doc, doc(hidden))]
pub mod peer;
mod plain;
#[cfg_attr(doc, doc(hidden))]
pub mod range;
#[cfg_attr(doc, doc(hidden))]
pub mod request;
#[cfg_attr(doc, doc(hidden))]
pub mod response;
#[cfg_attr(doc, doc(hidden))]
pub mod scan;
#[cfg_attr(doc, doc(hidden))]
pub mod slices;
pub mod status;
#[cfg_attr(doc, doc(hidden))]
pub mod version;
mod watch;

pub use fields::{Condition, Level, OnceId, OperationFlags, Ttl, Version};
#[cfg_attr(doc, doc(hidden))]
pub use frame::{FrameHeader, Opcode};
#[cfg_attr(doc, doc(hidden))]
pub use operation::{Delete, Get, Operation, Put, WriteOptions};
#[cfg_attr(doc, doc(hidden))]
pub use request::{DecodeContext, Request};
pub use status::{Class, Status};
#[cfg_attr(doc, doc(hidden))]
pub use version::Versions;

/// For the other crates of Annulus. It can change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::watch::{Watch, WatchKind};
}

#[cfg(test)]
mod tests;
