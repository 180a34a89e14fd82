//! Whether this shard may serve data, and whether its replicas may become complete.
//!
//! Invariant: a request checks one field of this, which the node updates between requests.

use std::cell::Cell;
use std::rc::Rc;

use annulus_engine::model::Instant;

use crate::context::pause::PauseDetector;
use crate::health::Outage;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct ServingState {
    /// Why data requests are refused, if they are.
    pub(crate) outage: Option<Outage>,
    /// Writes that have waited through a pause are refused.
    pub(crate) pauses: Rc<PauseDetector>,
    /// The newest schema epoch that another node has reported.
    pub(crate) schema_epoch_reported: u64,
    /// Since when `replication/completion.rs` keeps replicas incomplete that have caught up.
    pub(crate) withheld_since: Cell<Option<Instant>>,
}
