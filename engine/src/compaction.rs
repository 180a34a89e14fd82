//! Background work on tables: flush and compaction.
//!
//! ```text
//! sealed memtable --flush.rs--> upper table(s) --.
//!                                                +--plan.rs--> Step --run.rs--> tables, edit
//! last level tables -----------------------------'    pure           merge.rs inside
//! ```
//!
//! Both read and write in pieces of at most 1 MiB, yield between them and after 200 us of work, and
//! have no visible effect until one edit of the manifest ([`crate::tables`]). [`pace`] controls
//! their rate and the delay of foreground writes; writes are never stopped abruptly.

pub mod flush;
pub mod merge;
mod output;
mod overlap;
pub mod pace;
pub mod plan;
mod ratio;
mod reclaim;
pub mod run;
mod series;
mod shared_space;

pub use flush::{Flushed, flush};
pub use merge::{Merge, MergeStats, PurgeAll, Retention};
pub(crate) use output::work_of;
pub use pace::{Pace, Unflushed, WriteThrottle, write_delay};
pub use plan::{Mode, PlanOptions, Pressure, Step, plan};
pub(crate) use ratio::Means;
pub use run::{Compactor, CompactorOptions, CompactorStats};
pub(crate) use series::{SERIES_MAX, TableSeries};
pub use shared_space::SharedSpace;
