//! Functions that were released in a module below the one that now implements them.

use crate::manifest::Backup;
use crate::plan::{self, Plan, RestoreOptions};
use crate::target::Target;
use crate::{Connector, Result, catalog};

/// The backup of this name, or else the newest one.
pub async fn find(target: &Target, name: Option<&str>) -> Result<Backup> {
    catalog::find(target, name).await
}

/// Plans a restore into the cluster that `connector` reaches.
pub async fn plan_for(
    connector: &Connector,
    target: &Target,
    options: &RestoreOptions,
) -> Result<Plan> {
    plan::plan_for(connector, target, options).await
}
