//! Facts of the host, and a configuration proposed from them with reasons.
//!
//! Invariant: serving does not depend on this crate. It reads `/proc`, `/sys` and the disk, and
//! proposes numbers; a probe that fails is an unknown fact, never an error that stops a server.
//! Collecting the facts ([`host`], [`kernel`], [`disk_profile`]) and evaluating them ([`findings`],
//! [`budget`]) are separate: the evaluation is pure.

pub mod budget;
pub mod descriptors;
pub mod disk_profile;
pub mod findings;
pub mod host;
#[doc(hidden)]
pub mod interrupts;
pub mod kernel;
#[doc(hidden)]
pub mod months;
#[doc(hidden)]
pub mod numa;
pub mod plan;
mod sys;
#[doc(hidden)]
pub mod terminal;
#[cfg(test)]
mod test_tree;

pub use budget::{Budget, BudgetError, BudgetInput};
pub use descriptors::Descriptors;
