//! Names that an earlier release published.
//!
//! Each module here belongs to the module of the same name, which exports its contents. Current code uses none of them.

pub(crate) mod boots {
    pub use crate::boots::BootInfo as BootFacts;
}

pub(crate) mod hello {
    pub use crate::hello::GrowthLimits as More;
    pub use crate::hello::NamespaceInfo as NamespaceFact;
    pub use crate::hello::NodeLocation as Place;
}

pub(crate) mod response {
    pub use crate::response::ReadInfo as ReadFacts;
    pub use crate::response::WriteInfo as WriteFacts;
}
