//! `annulus status --check`: the health of the cluster as an exit code.
//!
//! Invariant: without the option, the exit code does not depend on the health.

use annulus_node::commands::ClusterStatus;
use annulus_node::health::HealthState;

use crate::cli::arguments::RequiredHealth;
use crate::cli::{Exit, Failure, Outcome, backup_check};

/// Fails unless the cluster is in the required state.
pub(super) fn outcome(status: &ClusterStatus, required: Option<RequiredHealth>) -> Outcome {
    let Some(required) = required else { return Ok(Exit::Success) };
    if required == RequiredHealth::Backups {
        return backup_check::problem(status)
            .map_or(Ok(Exit::Success), |it| Err(Failure::negative(it)));
    }
    let Some(health) = &status.health else {
        return Err(Failure::negative(
            "cannot check the health: the node runs an older version; upgrade it, or use --addr to connect to an \
             upgraded node",
        ));
    };
    match (health.state, required) {
        (HealthState::Healthy, _) | (HealthState::Degraded, RequiredHealth::Available) => {
            Ok(Exit::Success)
        }
        (HealthState::Degraded, _) => Err(Failure::negative("the cluster is degraded")),
        _ => Err(Failure::negative("the cluster is unavailable")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn status_check_fails_below_the_required_health() {
        let passes = |state: Option<&str>| {
            let health = state.map(
                |it| json!({ "state": it, "metadata_quorum": true, "namespaces": [], "reasons": [] }),
            );
            let status = json!({ "cluster": "c", "nodes": [], "health": health });
            let status: ClusterStatus = serde_json::from_value(status).unwrap();
            [None, Some(RequiredHealth::Available), Some(RequiredHealth::Healthy)]
                .map(|required| outcome(&status, required).is_ok())
        };
        assert_eq!(passes(Some("healthy")), [true, true, true]);
        assert_eq!(passes(Some("degraded")), [true, true, false]);
        assert_eq!(passes(Some("unavailable")), [true, false, false]);
        assert_eq!(passes(None), [true, false, false]);
    }
}
