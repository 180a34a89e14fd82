//! `finalize`: from which members' levels the new one follows.
//!
//! Invariant: the level is raised only to one that every member supports.

use crate::commands::{NodeRow, NodeState};
use crate::metadata::upgrade::LEVELS;

/// The level that all members support, from their status rows.
///
/// # Errors
/// Which member prevents the upgrade, and what to do.
pub fn agree(members: &[NodeRow]) -> Result<u16, String> {
    let members = || members.iter().filter(|row| row.state() != NodeState::Replaced);
    let name = |row: &NodeRow| {
        let address = row.address.as_deref().unwrap_or("address unknown");
        format!("member {} ({address})", row.id)
    };
    if let Some(silent) = members().find(|row| row.level.is_none()) {
        let (name, id) = (name(silent), silent.id);
        return Err(format!(
            "cannot finalize: {name} does not answer, so its version is unknown; start it, or run \
             `annulus replace {id}`"
        ));
    }
    let highest = members().filter_map(|row| row.level).max().unwrap_or(LEVELS.lowest);
    match members().find(|row| row.level < Some(highest)) {
        None => Ok(highest),
        Some(old) => Err(format!(
            "cannot finalize: {} runs the older version {}, which supports format version {} while other nodes \
             support {highest}; upgrade it first",
            name(old),
            old.version.as_deref().unwrap_or("(unknown)"),
            old.level.unwrap_or_default(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{Placement, StatusReply};
    use crate::metrics::NodeSnapshot;

    fn member(id: u32, level: Option<u16>) -> NodeRow {
        let placement = Placement {
            address: format!("h:{id}"),
            dc: "dc1".into(),
            rack: "rack1".into(),
            state: "up",
            weight: 100,
            partitions: 4096,
            level_done: 1,
            level: 1,
        };
        let snapshot = NodeSnapshot { node: id, version: "1.2.3".into(), ..Default::default() };
        let row = StatusReply::of_one(&placement, &snapshot).nodes.remove(0);
        NodeRow { level, ..row }
    }

    #[test]
    fn format_version_rises_only_when_all_nodes_support_it() {
        let all = |levels: &[Option<u16>]| -> Vec<NodeRow> {
            (1..).zip(levels).map(|(id, level)| member(id, *level)).collect()
        };
        assert_eq!(agree(&all(&[Some(1), Some(1)])), Ok(1));
        assert_eq!(agree(&all(&[Some(2), Some(2)])), Ok(2));
        let held_up = agree(&all(&[Some(2), Some(1)])).unwrap_err();
        assert!(held_up.contains("member 2 (h:2) runs the older version 1.2.3"), "{held_up}");
        let unknown = agree(&all(&[Some(2), Some(2), None])).unwrap_err();
        assert!(unknown.contains("member 3 (h:3) does not answer"), "{unknown}");
        // A replaced node does not count.
        let mut rows = all(&[Some(2), None]);
        rows[1].state = "replaced".into();
        assert_eq!(agree(&rows), Ok(2));
    }
}
