//! What clients do and have stored, and the limits on both.

pub(crate) mod groups;
pub(crate) mod hot;
pub(crate) mod quotas;
pub(crate) mod sizes;
pub(crate) mod timing;
pub(crate) mod trace;
