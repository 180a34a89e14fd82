//! Decides whether a request begins, waits or is refused.

pub(crate) mod admit;
pub(crate) mod admit_peer;
pub(crate) mod early;
pub(crate) mod gate;
pub(crate) mod own_faults;
