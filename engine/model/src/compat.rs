//! Names that an earlier release published.
//!
//! The crate's root and `rng` export them. Current code uses none of them.

pub(crate) mod root {
    pub use crate::rng as chance;
}

pub(crate) mod rng {
    pub use crate::rng::Rng as Chance;
}
