//! Peer addresses of the other members: from the topology, or as reported by a member itself while the
//! topology cannot be changed.
//!
//! Names are resolved on a thread of their own, because a name server may take seconds. `lookups.rs` decides when.
//! Invariant: a shard never waits for a lookup; until one succeeds the last result is used.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use annulus_cluster::NodeId;
use annulus_cluster::rebalance::ClusterMap;

use crate::node::lookups::Lookups;
use crate::node::{Node, State};
use crate::node::{peer_ips, replacement};
use crate::pause::pause;

/// Shortest time between two lookups of a name.
const PAUSE: Duration = Duration::from_secs(1);
const SAVES_PER_PAUSE: u32 = 20;
/// How long a pod waits for its own name to lead to it. CoreDNS caches a record for up to 30 s. Behind NAT, the name
/// never does.
const OWN_RECORD_WAIT: Duration = Duration::from_secs(40);

/// The reported addresses and the results of name lookups.
#[derive(Debug, Default)]
pub(crate) struct Addresses {
    /// Reported by members that have moved since the topology was made.
    moved: BTreeMap<NodeId, String>,
    /// Results of the last lookup of each name.
    found: BTreeMap<String, Vec<SocketAddr>>,
    /// From `peer_ips.rs`, by name. They are tried first, until the name's records change.
    remembered: BTreeMap<String, SocketAddr>,
    /// Where a link to each member was last up.
    pub(crate) reached: BTreeMap<NodeId, IpAddr>,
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

    /// The addresses of a member, as far as they are known.
    pub(crate) fn of(&self, node: NodeId, in_map: &str) -> Vec<SocketAddr> {
        let address = self.moved.get(&node).map_or(in_map, String::as_str);
        match address.parse() {
            Ok(address) => vec![address],
            Err(_) => {
                let found = self.found.get(address).into_iter().flatten();
                self.remembered.get(address).into_iter().chain(found).copied().collect()
            }
        }
    }

    /// The names among the addresses of the other members.
    fn names(&self, map: &ClusterMap, own: NodeId) -> Vec<(NodeId, String)> {
        let others = map.members.iter().map(|member| &member.info).filter(|info| info.id != own);
        let addresses =
            others.map(|info| (info.id, self.moved.get(&info.id).unwrap_or(&info.peer)));
        let names = addresses.filter(|(_, address)| address.parse::<SocketAddr>().is_err());
        names.map(|(node, name)| (node, name.clone())).collect()
    }

    /// Records the results of lookups. Returns whether an address has changed. A name server may rotate its records, so
    /// another order is no change.
    fn note_found(&mut self, found: Vec<(String, Vec<SocketAddr>)>) -> bool {
        let mut is_changed = false;
        for (name, addresses) in found {
            let known = self.found.entry(name.clone()).or_default();
            if known.len() != addresses.len() || !addresses.iter().all(|it| known.contains(it)) {
                self.remembered
                    .retain(|of, it| *of != name || known.is_empty() && !addresses.contains(it));
                (*known, is_changed) = (addresses, true);
            }
        }
        is_changed
    }
}

/// The addresses of another node, at least one, in the order in which a node that listens on `own` tries them. Nodes are
/// usually configured alike, so a node that listens on IPv4 begins with IPv4.
pub(crate) fn resolve(name: &str, own: SocketAddr) -> io::Result<Vec<SocketAddr>> {
    let mut addresses: Vec<SocketAddr> = Vec::new();
    for address in name.to_socket_addrs()? {
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    addresses.sort_by_key(|address| own.is_ipv4() && address.is_ipv6());
    if addresses.is_empty() { Err(io::ErrorKind::NotFound.into()) } else { Ok(addresses) }
}

/// Whether the name leads to this host. Only an address of this host can be bound; no packet is sent.
pub(crate) fn leads_here(name: &str) -> io::Result<bool> {
    Ok(name.to_socket_addrs()?.any(|it| UdpSocket::bind((it.ip(), 0)).is_ok()))
}

/// Starts the thread, which also saves the boots of other nodes that were seen; it ends when the node drains.
#[expect(clippy::disallowed_methods, reason = "no shard's thread")]
pub(crate) fn start(node: &Arc<Node>) -> io::Result<()> {
    let (node, began, mut lookups) = (Arc::clone(node), Instant::now(), Lookups::default());
    // Every restart gives a pod another address, and a rollout stops the next pod as soon as this one is ready. If it
    // outran DNS, all names could lead nowhere at once.
    let is_pod = std::env::var_os("KUBERNETES_SERVICE_HOST").is_some();
    let has_name = node.peer_name().parse::<SocketAddr>().is_err();
    node.monitor().set_awaits_dns(is_pod && has_name && node.has_other_members());
    let remembered = peer_ips::load(&node.writable_dirs());
    node.change_addresses(|it| {
        it.remembered = remembered;
        !it.remembered.is_empty()
    });
    let work = move || {
        let mut saved = None;
        while node.state() != State::Draining {
            look_up(&node, &mut lookups, began.elapsed());
            let ips = ips_ahead_of_dns(&node);
            if saved.as_ref() != Some(&ips) {
                peer_ips::save(&node.writable_dirs(), &ips);
                saved = Some(ips);
            }
            if node.monitor().awaits_dns()
                && (began.elapsed() >= OWN_RECORD_WAIT
                    || leads_here(&node.peer_name()).unwrap_or(false))
            {
                node.monitor().set_awaits_dns(false);
            }
            replacement::save(&node);
            node.admission.save_new_boots(&node.writable_dirs());
            pause_while_saving(&node);
        }
    };
    std::thread::Builder::new().name("annulus-names".into()).spawn(work).map(drop)
}

/// Saves what the thread may have missed: a rollout stops this node as soon as the previous one is back.
pub(crate) fn save_at_stop(node: &Node) {
    let ips = ips_ahead_of_dns(node);
    if !ips.is_empty() {
        peer_ips::save(&node.writable_dirs(), &ips);
    }
}

fn ips_ahead_of_dns(node: &Node) -> Vec<(String, IpAddr)> {
    let schema = node.schema();
    let (Some(map), Some(identity)) = (schema.map(), node.identity()) else { return Vec::new() };
    node.read_addresses(|known| {
        let ahead = |(member, name): (NodeId, String)| {
            let remembered = known.remembered.get(&name).map(SocketAddr::ip);
            let ip = known.reached.get(&member).copied().or(remembered)?;
            let is_listed = known.found.get(&name).into_iter().flatten().any(|it| it.ip() == ip);
            (!is_listed).then_some((name, ip))
        };
        known.names(map, identity.node.into()).into_iter().filter_map(ahead).collect()
    })
}

/// Pauses, but records at once that a new directory has become complete: until then, a crash makes it incomplete again.
fn pause_while_saving(node: &Node) {
    let replacement = &node.admission.replacement;
    let steps = if replacement.is_saved_complete() { 1 } else { SAVES_PER_PAUSE };
    for _ in 0..steps {
        pause(PAUSE / steps);
        replacement::save(node);
    }
}

fn look_up(node: &Node, lookups: &mut Lookups, now: Duration) {
    if node.take_names_changed()
        && let (Some(map), Some(identity)) = (node.schema().map(), node.identity())
    {
        lookups.set_names(node.read_addresses(|it| it.names(map, identity.node.into())), now);
    }
    for member in node.take_failed_links() {
        lookups.note_failure(member, now);
    }
    let mut found = Vec::new();
    for (member, name) in lookups.take_due(now) {
        match resolve(&name, node.peer_address()) {
            Ok(addresses) => found.push((name, addresses)),
            Err(error) => {
                tracing::warn!(name, %error, "cannot resolve the address of a node yet");
                lookups.note_failure(member, now);
            }
        }
    }
    if !found.is_empty() {
        node.change_addresses(|it| it.note_found(found));
    }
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
        let list = |text: &str| text.split(' ').map(|it| it.parse().unwrap()).collect::<Vec<_>>();
        let name = |id, text: &str| (NodeId(id), text.to_owned());
        let mut addresses = Addresses::default();
        assert_eq!(addresses.of(NodeId(1), "10.0.0.1:7302"), list("10.0.0.1:7302"));
        assert_eq!(addresses.of(NodeId(2), "two:7302"), []);

        assert_eq!(addresses.names(&map, NodeId(1)), [name(2, "two:7302")]);
        for (found, is_changed, known) in [
            ("10.0.0.2:1", true, "10.0.0.2:1"),
            ("10.0.0.2:1", false, "10.0.0.2:1"),
            ("10.0.0.3:1 10.0.0.2:1", true, "10.0.0.3:1 10.0.0.2:1"),
            ("10.0.0.2:1 10.0.0.3:1", false, "10.0.0.3:1 10.0.0.2:1"),
        ] {
            assert_eq!(
                addresses.note_found(vec![("two:7302".to_owned(), list(found))]),
                is_changed
            );
            assert_eq!(addresses.of(NodeId(2), "two:7302"), list(known));
        }

        addresses.remembered.insert("new:1".to_owned(), list("10.0.0.9:1")[0]);
        for (found, known) in
            [("10.0.0.8:1", "10.0.0.9:1 10.0.0.8:1"), ("10.0.0.7:1", "10.0.0.7:1")]
        {
            addresses.note_found(vec![("new:1".to_owned(), list(found))]);
            assert_eq!(addresses.of(NodeId(2), "new:1"), list(known));
        }

        assert!(addresses.note_moved(NodeId(1), "one:7302"));
        assert!(!addresses.note_moved(NodeId(1), "one:7302"));
        assert_eq!(addresses.of(NodeId(1), "10.0.0.1:7302"), []);
        assert_eq!(addresses.names(&map, NodeId(2)), [name(1, "one:7302")]);
        assert!(addresses.note_moved(NodeId(1), ""));
        assert_eq!(addresses.of(NodeId(1), "10.0.0.1:7302"), list("10.0.0.1:7302"));
    }
}
