//! Definition of the command line, with its help texts. `config/flags.rs` has those of node options.
//!
//! It is a crate of its own so that it can be compiled without optimization: the parser is large, and runs once.
//!
//! Invariant: pure. Commands receive the parsed structs.

#![expect(missing_docs, reason = "clap would show each documentation comment as help")]

mod access;
mod backup;
mod changes;
mod cluster;
mod columns;
mod commands;
mod common;
mod container;
mod coordination;
mod data;
mod namespace;
mod node;
mod operate;

/// What the command line needs of this crate. It is not offered to programs, and may change in any release.
pub mod internal {
    pub use crate::access::*;
    pub use crate::backup::*;
    pub use crate::changes::*;
    pub use crate::cluster::*;
    pub use crate::columns::*;
    pub use crate::commands::*;
    pub use crate::common::*;
    pub use crate::container::*;
    pub use crate::coordination::*;
    pub use crate::data::*;
    pub use crate::namespace::*;
    pub use crate::node::*;
    pub use crate::operate::*;
}
