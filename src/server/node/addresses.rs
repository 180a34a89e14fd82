//! Peer addresses of the other members: from the topology, or as reported by a member itself while the
//! topology cannot be changed.
//!
//! Names are resolved on a thread of their own, because a name server may take seconds: when they are new,
//! and again whenever a link to another member has failed, since a host that comes back may have another
//! address. Invariant: a shard never waits for a lookup; until one succeeds the last result is used.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;

use annulus_cluster::NodeId;
use annulus_cluster::rebalance::ClusterMap;

use crate::node::{Node, State};
use crate::pause::pause;

/// Shortest time between two lookups of a name.
const PAUSE: Duration = Duration::from_secs(1);
const SAVES_PER_PAUSE: u32 = 20;

/// The reported addresses and the results of name lookups.
#[derive(Debug, Default)]
pub(crate) struct Addresses {
    /// Reported by members that have moved since the topology was made.
    moved: BTreeMap<NodeId, String>,
    /// Results of the last lookup of each name.
    found: BTreeMap<String, SocketAddr>,
}

impl Addresses {
    /// Records the address that a member reports; empty if the topology is right. Returns whether that is a
    /// change.
    pub(crate) fn note_moved(&mut self, node: NodeId, address: &str) -> bool {
        match address {
            "" => self.moved.remove(&node).is_some(),
            _ if self.moved.get(&node).is_some_and(|known| known == address) => false,
            _ => {
                self.moved.insert(node, address.to_owned());
                true
            }
        }
    }

    /// The address of a member, if it is known.
    pub(crate) fn of(&self, node: NodeId, in_map: &str) -> Option<SocketAddr> {
        let address = self.moved.get(&node).map_or(in_map, String::as_str);
        address.parse().ok().or_else(|| self.found.get(address).copied())
    }

    /// The names among the addresses of all members.
    fn names(&self, map: &ClusterMap) -> Vec<String> {
        let members = map.members.iter().map(|member| &member.info);
        let addresses = members.map(|info| self.moved.get(&info.id).unwrap_or(&info.peer));
        addresses.filter(|it| it.parse::<SocketAddr>().is_err()).cloned().collect()
    }

    /// Records the results of lookups. Returns whether an address has changed.
    fn note_found(&mut self, found: Vec<(String, SocketAddr)>) -> bool {
        let is_changed = |(name, address): (String, SocketAddr)| {
            self.found.insert(name, address) != Some(address)
        };
        found.into_iter().map(is_changed).fold(false, |any, it| any | it)
    }
}

/// Starts the thread, which also saves the boots of other nodes that were seen; it ends when the node drains.
pub(crate) fn start(node: &Arc<Node>) -> std::io::Result<()> {
    let node = Arc::clone(node);
    let work = move || {
        while node.state() != State::Draining {
            if node.take_names_wanted() {
                look_up(&node);
            }
            node.admission.save_new_boots(&node.config().data_dir);
            pause_while_saving(&node);
        }
    };
    std::thread::Builder::new().name("annulus-names".into()).spawn(work).map(drop)
}

/// Pauses, but records at once that a new directory has become complete: until then, a crash makes it incomplete again.
fn pause_while_saving(node: &Node) {
    let replacement = &node.admission.replacement;
    let steps = if replacement.is_saved_complete() { 1 } else { SAVES_PER_PAUSE };
    for _ in 0..steps {
        pause(PAUSE / steps);
        if !replacement.is_pending() {
            replacement.save(&node.config().data_dir);
        }
    }
}

fn look_up(node: &Node) {
    let schema = node.schema();
    let Some(map) = schema.map() else { return };
    let (mut found, names) = (Vec::new(), node.read_addresses(|it| it.names(map)));
    for name in names {
        match name.to_socket_addrs().map(|mut addresses| addresses.next()) {
            Ok(Some(address)) => found.push((name, address)),
            Ok(None) => node.want_names(),
            Err(error) => {
                tracing::warn!(name, %error, "cannot resolve the address of a node yet");
                node.want_names();
            }
        }
    }
    node.change_addresses(|it| it.note_found(found));
}

#[cfg(test)]
mod tests {
    use annulus_cluster::{NodeInfo, Weight};

    use super::*;

    #[test]
    fn node_address_follows_announcement_or_current_dns() {
        let info = |id, peer: &str| NodeInfo {
            id: NodeId(id),
            peer: peer.to_owned(),
            client: String::new(),
            dc: "dc".into(),
            rack: "rack".into(),
            weight: Weight::ONE,
        };
        let map = ClusterMap::found(1, 1, 7, vec![info(1, "10.0.0.1:7302"), info(2, "two:7302")]);
        let address = |text: &str| Some(text.parse::<SocketAddr>().unwrap());
        let mut addresses = Addresses::default();
        assert_eq!(addresses.of(NodeId(1), "10.0.0.1:7302"), address("10.0.0.1:7302"));
        assert_eq!(addresses.of(NodeId(2), "two:7302"), None);

        assert_eq!(addresses.names(&map), ["two:7302"]);
        for host in ["10.0.0.2:7302", "10.0.0.3:7302"] {
            let found = || vec![("two:7302".to_owned(), address(host).unwrap())];
            assert!(addresses.note_found(found()), "news");
            assert!(!addresses.note_found(found()), "no news");
            assert_eq!(addresses.of(NodeId(2), "two:7302"), address(host));
        }

        assert!(addresses.note_moved(NodeId(1), "one:7302"));
        assert!(!addresses.note_moved(NodeId(1), "one:7302"));
        assert_eq!(addresses.of(NodeId(1), "10.0.0.1:7302"), None);
        assert_eq!(addresses.names(&map), ["one:7302", "two:7302"]);
        assert!(addresses.note_moved(NodeId(1), ""));
        assert_eq!(addresses.of(NodeId(1), "10.0.0.1:7302"), address("10.0.0.1:7302"));
    }
}
