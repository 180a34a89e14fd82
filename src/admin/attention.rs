//! The advice that the console, `status` and `top` show for a cluster.
//!
//! A status does not contain the modes of the namespaces. They decide whether nodes that are down can be replaced, so
//! the caller supplies them.
//!
//! Invariant: pure. `recover --force` is advised only if nodes that are down are the sole cause of a lost quorum.

use annulus_node::commands::{Attention, ClusterStatus, NodeRow, NodeState};

/// What needs an operator, the most urgent first. `is_linearizable` is called only for unavailable namespaces.
pub fn attention(status: &ClusterStatus, is_linearizable: impl Fn(&str) -> bool) -> Vec<Attention> {
    let mut found = status.attention();
    let (down, running): (Vec<&NodeRow>, Vec<&NodeRow>) =
        status.nodes.iter().partition(|row| row.state() == NodeState::Down);
    let is_drained = |row: &&NodeRow| status.details.get(&row.id).is_some_and(|it| it.is_drained);
    let works = |row: &&NodeRow| {
        matches!(row.state(), NodeState::Up | NodeState::Joining | NodeState::Leaving)
            && status.details.get(&row.id).is_none_or(|it| it.faults.is_empty())
    };
    // The recovery would also remove a drained node, which is meant to return.
    if down.is_empty() || down.iter().any(is_drained) || !running.iter().all(works) {
        return found;
    }
    let mut namespaces = status.health.iter().flat_map(|health| &health.namespaces);
    let Some(namespace) =
        namespaces.find(|it| it.partitions_unreadable > 0 && is_linearizable(&it.name))
    else {
        return found;
    };
    let ids = Vec::from_iter(down.iter().map(|row| row.id.to_string()));
    let advises_replace = |entry: &&mut Attention| {
        ids.iter().any(|id| {
            entry.what == format!("node {id} is down") && entry.remedy.contains("annulus replace")
        })
    };
    for entry in found.iter_mut().filter(advises_replace) {
        entry.remedy = format!(
            "start it, because keys of the linearizable namespace `{}` have lost a majority of their replicas. Only if \
             none of the nodes that are down will come back: annulus recover {} --force",
            namespace.name,
            ids.join(" ")
        );
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn recovery_is_advised_only_if_down_nodes_cost_a_linearizable_quorum() {
        let advises_recovery = |name: &str, node: usize, field: &str, value: Value| {
            let mut nodes = [1, 2, 3, 4, 5].map(|id| {
                let state = if id > 3 { "down" } else { "up" };
                json!({ "id": id, "dc": "", "rack": "", "weight": 1, "partitions": 1, "state": state })
            });
            nodes[node - 1][field] = value;
            let namespace = json!({ "name": name, "state": "unavailable", "partitions": 16,
                "partitions_unreadable": 5, "partitions_unwritable": 5 });
            let health = json!({ "state": "unavailable", "metadata_quorum": true, "namespaces": [namespace], "reasons": [] });
            let status = json!({ "cluster": "c", "nodes": nodes, "health": health });
            let found = attention(&serde_json::from_value(status).unwrap(), |name| name == "locks");
            found.iter().filter(|it| it.remedy.ends_with("annulus recover 4 5 --force")).count()
        };
        assert_eq!(advises_recovery("locks", 1, "state", json!("up")), 2);
        assert_eq!(advises_recovery("carts", 1, "state", json!("up")), 0);
        assert_eq!(advises_recovery("locks", 1, "state", json!("unreachable")), 0);
        assert_eq!(advises_recovery("locks", 1, "faults", json!(["disk_stalled"])), 0);
        assert_eq!(advises_recovery("locks", 5, "drained", json!(true)), 0);
    }
}
