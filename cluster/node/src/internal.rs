//! What the other crates of Annulus need of this one. It is not offered to programs, and may change in any release.

pub use crate::commands::clock::ClockReply;
pub use crate::commands::loss_report::LossReport;
pub use crate::commands::redis::RedisBehaviour;
pub use crate::lifecycle::*;
pub use crate::metadata::namespaces::losses::{Loss, LossCause};
pub use crate::metadata::upgrade::feature::Feature;
