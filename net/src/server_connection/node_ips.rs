//! The IP addresses at which a shard reaches other nodes, for clients whose name server still returns old ones.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use annulus_engine::model::OriginId;

use super::ServerConnection;
use crate::wire::address::ADDRESS_SIZE_MAX;
use crate::wire::hello::Node;

/// The table of one shard. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct NodeIps(Rc<RefCell<BTreeMap<OriginId, IpAddr>>>);

impl NodeIps {
    /// Replaces all addresses. A loopback address would lead a client to its own host, and is omitted.
    pub fn set(&self, ips: impl Iterator<Item = (OriginId, IpAddr)>) {
        *self.0.borrow_mut() = ips.filter(|(_, ip)| !ip.to_canonical().is_loopback()).collect();
    }

    pub(super) fn append_to(&self, nodes: &mut [Node]) {
        for node in nodes.iter_mut().filter(|it| it.address.parse::<SocketAddr>().is_err()) {
            let both = self.0.borrow().get(&node.id).map(|ip| format!("{} {ip}", node.address));
            if let Some(both) = both.filter(|it| it.len() <= ADDRESS_SIZE_MAX) {
                node.address = both;
            }
        }
    }
}

impl ServerConnection {
    /// Sets the table from which HELLO reports IP addresses.
    #[doc(hidden)]
    pub fn set_node_ips(&mut self, ips: NodeIps) {
        self.state.node_ips = Some(ips);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::hello::NodeLocation;

    #[test]
    fn only_host_names_get_an_ip_and_never_a_loopback_one() {
        let table = NodeIps::default();
        let ips = ["192.0.2.1", "192.0.2.2", "::1"].map(|it| it.parse().unwrap());
        table.set((1..).map(OriginId).zip(ips));
        let mut nodes =
            [(1, "a:1"), (2, "192.0.2.9:1"), (3, "c:1"), (4, "d:1")].map(|(id, address)| Node {
                id: OriginId(id),
                shard_count: 1,
                address: address.to_owned(),
                place: NodeLocation::default(),
            });
        table.append_to(&mut nodes);
        assert_eq!(nodes.map(|it| it.address), ["a:1 192.0.2.1", "192.0.2.9:1", "c:1", "d:1"]);
    }
}
