//! When the name of another member is resolved: when it is new, and after a link to that member has failed.
//!
//! Invariant: the name of a member whose links work is not resolved again. The longer a member stays down, the less often
//! its name is resolved. Pure: times are durations since any fixed moment.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_cluster::NodeId;

/// The pause between two lookups is the age of the outage divided by this, so a new address is found at most 25% late.
const AGE_PER_PAUSE: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// A failure after this time without any begins a new outage. A link to a host that is down fails every 7 s or sooner.
const OUTAGE_GAP: Duration = Duration::from_secs(15);

/// The schedule of lookups.
#[derive(Debug, Default)]
pub(super) struct Lookups {
    members: BTreeMap<NodeId, Member>,
}

#[derive(Debug)]
struct Member {
    name: String,
    is_wanted: bool,
    outage_began: Duration,
    last_failure: Duration,
    /// The earliest time of the next lookup.
    next: Duration,
}

impl Member {
    fn new(name: String, now: Duration) -> Member {
        Member { name, is_wanted: true, outage_began: now, last_failure: now, next: now }
    }
}

impl Lookups {
    /// Sets the members that have names. New names are due at once.
    pub(super) fn set_names(&mut self, names: Vec<(NodeId, String)>, now: Duration) {
        let mut before = std::mem::take(&mut self.members);
        for (node, name) in names {
            let known = before.remove(&node).filter(|member| member.name == name);
            self.members.insert(node, known.unwrap_or_else(|| Member::new(name, now)));
        }
    }

    /// Records that a link to the member, or the lookup of its name, has failed.
    pub(super) fn note_failure(&mut self, node: NodeId, now: Duration) {
        let Some(member) = self.members.get_mut(&node) else { return };
        if now.saturating_sub(member.last_failure) > OUTAGE_GAP {
            member.outage_began = now;
        }
        (member.is_wanted, member.last_failure) = (true, now);
    }

    /// The names to resolve now.
    pub(super) fn take_due(&mut self, now: Duration) -> Vec<(NodeId, String)> {
        let mut due = Vec::new();
        for (node, member) in &mut self.members {
            if member.is_wanted && member.next <= now {
                let pause = now.saturating_sub(member.outage_began) / AGE_PER_PAUSE;
                (member.is_wanted, member.next) = (false, now + pause.min(PAUSE_MAX));
                due.push((*node, member.name.clone()));
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(count: u32) -> Vec<(NodeId, String)> {
        (1..=count).map(|id| (NodeId(id), format!("db{id}:7302"))).collect()
    }

    /// The seconds at which the name of node 2 is resolved while its links fail.
    fn outage(lookups: &mut Lookups, seconds: std::ops::Range<u64>) -> Vec<u64> {
        let is_resolved = |second: &u64| {
            let now = Duration::from_secs(*second);
            lookups.note_failure(NodeId(2), now);
            let due = lookups.take_due(now);
            assert!(due.iter().all(|(node, _)| *node == NodeId(2)), "{due:?}");
            !due.is_empty()
        };
        seconds.filter(is_resolved).collect()
    }

    #[test]
    fn only_the_name_of_a_node_that_is_down_is_resolved_with_back_off() {
        let mut lookups = Lookups::default();
        lookups.set_names(names(1000), Duration::ZERO);
        assert_eq!(lookups.take_due(Duration::ZERO), names(1000));
        assert_eq!(outage(&mut lookups, 100..110), [100, 101, 102, 103, 104, 105, 107, 109]);
        outage(&mut lookups, 110..200);
        assert_eq!(outage(&mut lookups, 200..800).len(), 60);
        assert_eq!(outage(&mut lookups, 900..903), [900, 901, 902]);
    }

    #[test]
    fn change_of_the_members_resolves_only_new_names() {
        let (mut lookups, now) = (Lookups::default(), Duration::ZERO);
        lookups.set_names(names(3), now);
        lookups.take_due(now);
        let mut changed = names(4);
        changed[2].1 = "moved:7302".to_owned();
        lookups.set_names(changed.clone(), now);
        assert_eq!(lookups.take_due(now), changed[2..]);
    }
}
