//! The members that a cluster is founded with, given with `--join`. A node that joins later gives the
//! addresses of any members and is not in this list; once the cluster exists, its topology has the members
//! (`annulus_cluster::rebalance`).
//!
//! Every founding member gets the same list, itself included, in any order. Invariant: ids follow from the
//! list alone (the position of the address in sorted order, from 1), so all members agree on them without
//! communication; the digest of the list is part of every handshake, so members with different lists never
//! mix.
//!
//! An entry is `HOST:PORT`, the peer address of the member, optionally with its location and weight:
//! `HOST:PORT@DC/RACK/WEIGHT`, where the last parts may be omitted.

use std::net::{SocketAddr, ToSocketAddrs};

use annulus_cluster::{NodeId, NodeInfo, Weight};
use annulus_engine::checksum;
use annulus_net::address;

/// Most members of a founding list.
pub const MEMBERS_MAX: usize = 64;
/// The value of `--weight` that equals weight 1 on the ring.
const WEIGHT_ORDINARY: u32 = 100;

/// Why an entry of the list is invalid.
#[derive(Debug, thiserror::Error)]
enum EntryError {
    #[error("no port")]
    NoPort,
    #[error("invalid host or port")]
    Address,
    #[error("a host name has at most {} characters", address::HOST_SIZE_MAX)]
    LongHost,
    #[error("a data centre or rack name has at most 64 characters and no whitespace")]
    Name,
    #[error("the weight must be 1 to 1000 (default 100)")]
    Weight,
    #[error("unexpected text after the weight")]
    TrailingText,
}

/// The founding members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Members {
    /// Sorted by id.
    nodes: Vec<NodeInfo>,
    own: NodeId,
}

impl Members {
    /// Parses the list. This node is the entry that resolves to `own`, its peer address, or that has the host
    /// it advertises.
    ///
    /// # Errors
    /// What is wrong with the list, and the expected form.
    pub fn resolve(
        entries: &[String],
        own: SocketAddr,
        advertise: Option<&str>,
    ) -> Result<Members, String> {
        let parse = |entry: &String| {
            parse_entry(entry).map_err(|why| {
                format!(
                    "join: `{}`: {why}; write HOST:PORT or HOST:PORT@DC/RACK/WEIGHT",
                    entry.escape_debug()
                )
            })
        };
        let mut nodes = entries.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        nodes.sort_by(|a, b| a.peer.cmp(&b.peer));
        if nodes.len() > MEMBERS_MAX {
            return Err(format!("join: at most {MEMBERS_MAX} members"));
        }
        if let Some(pair) = nodes.windows(2).find(|pair| pair[0].peer == pair[1].peer) {
            return Err(format!("join: {} is listed twice", pair[0].peer));
        }
        for (id, node) in (1..).zip(&mut nodes) {
            node.id = NodeId(id);
        }
        let advertised = advertise.map(|host| address::with_port(host, own.port()));
        let is_own =
            |node: &&NodeInfo| Some(&node.peer) == advertised.as_ref() || leads_to(&node.peer, own);
        let own = nodes.iter().find(is_own).map(|node| node.id).ok_or_else(|| {
            format!(
                "join: this node's peer address {own} is not in the list of members; add it, or \
                 check `peer-listen` and `advertise`"
            )
        })?;
        Ok(Members { nodes, own })
    }

    /// Whether the list includes this node, which then founds a cluster; otherwise the node joins one.
    #[must_use]
    pub fn names(entries: &[String], own: SocketAddr, advertise: Option<&str>) -> bool {
        Members::resolve(entries, own, advertise).is_ok()
            || entries.iter().any(|entry| parse_entry(entry).is_err())
    }

    /// All members, by id.
    #[must_use]
    pub fn nodes(&self) -> &[NodeInfo] {
        &self.nodes
    }

    /// This node.
    #[must_use]
    pub fn own(&self) -> NodeId {
        self.own
    }

    /// The member that creates the cluster's identity at the first start.
    #[must_use]
    pub fn founder(&self) -> &NodeInfo {
        &self.nodes[0]
    }

    /// A digest that is equal only for equal lists.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let text = self.to_text();
        let low = checksum::salted(1, 0, text.as_bytes());
        u64::from(checksum::salted(2, 0, text.as_bytes())) << 32 | u64::from(low)
    }

    fn to_text(&self) -> String {
        let line = |node: &NodeInfo| {
            format!("{}@{}/{}/{}\n", node.peer, node.dc, node.rack, percent(node.weight))
        };
        self.nodes.iter().map(line).collect()
    }
}

fn leads_to(name: &str, own: SocketAddr) -> bool {
    name == own.to_string() || name.to_socket_addrs().is_ok_and(|mut found| found.any(|a| a == own))
}

/// The peer address of a member that listens at `own`, if `known` does not lead to it. `advertised` is the
/// address that it announces. Resolves names.
#[must_use]
pub fn new_address(known: &str, own: SocketAddr, advertised: Option<&str>) -> Option<String> {
    let now = match advertised {
        Some(advertised) => advertised.to_owned(),
        None if leads_to(known, own) => return None,
        // It listens on all addresses of the host, so the known host name is as good as any.
        None if own.ip().is_unspecified() => {
            let host = known.rsplit_once(':').map_or(known, |(host, _)| host);
            format!("{host}:{}", own.port())
        }
        None => own.to_string(),
    };
    (now != known).then_some(now)
}

/// Converts a `--weight` value to a weight on the ring.
#[doc(hidden)]
pub fn weight_of(percent: u32) -> Weight {
    Weight((percent * Weight::ONE.0).div_ceil(WEIGHT_ORDINARY))
}

/// Converts a weight on the ring to a `--weight` value.
pub(crate) fn percent(weight: Weight) -> u32 {
    weight.0 * WEIGHT_ORDINARY / Weight::ONE.0
}

fn parse_entry(entry: &str) -> Result<NodeInfo, EntryError> {
    let (peer, place) = entry.split_once('@').unwrap_or((entry, ""));
    let (host, port) = peer.rsplit_once(':').ok_or(EntryError::NoPort)?;
    if host.is_empty() || port.parse::<u16>().is_err() {
        return Err(EntryError::Address);
    }
    if host.len() > address::HOST_SIZE_MAX || peer.len() > address::ADDRESS_SIZE_MAX {
        return Err(EntryError::LongHost);
    }
    let mut parts = place.split('/');
    let mut name = |default: &str| match parts.next() {
        None | Some("") => Ok(default.to_owned()),
        Some(name) if name.len() <= 64 && !name.contains(char::is_whitespace) => {
            Ok(name.to_owned())
        }
        Some(_) => Err(EntryError::Name),
    };
    let (dc, rack) = (name("dc1")?, name("rack1")?);
    let weight = match parts.next() {
        None => WEIGHT_ORDINARY,
        Some(text) => match text.parse() {
            Ok(weight @ 1..=1000) => weight,
            _ => return Err(EntryError::Weight),
        },
    };
    if parts.next().is_some() {
        return Err(EntryError::TrailingText);
    }
    let weight = weight_of(weight);
    Ok(NodeInfo { id: NodeId(0), peer: peer.to_owned(), client: String::new(), dc, rack, weight })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(entries: &[&str]) -> Vec<String> {
        entries.iter().map(|entry| (*entry).to_owned()).collect()
    }

    fn own() -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 7402))
    }

    #[test]
    fn nodes_assign_identical_ids() {
        let entries = list(&["127.0.0.1:7412", "127.0.0.1:7402", "127.0.0.1:7422@dc2/r9/200"]);
        let mut turned = entries.clone();
        turned.reverse();
        let a = Members::resolve(&entries, own(), None).unwrap();
        let b = Members::resolve(&turned, SocketAddr::from(([127, 0, 0, 1], 7422)), None).unwrap();
        assert_eq!(a.nodes(), b.nodes());
        assert_eq!(a.digest(), b.digest());
        assert_eq!((a.own(), b.own()), (NodeId(1), NodeId(3)));
        assert_eq!(a.nodes()[2].weight, Weight(2048));
        assert_eq!((a.nodes()[2].dc.as_str(), a.nodes()[2].rack.as_str()), ("dc2", "r9"));
    }

    #[test]
    fn node_is_found_by_its_advertised_host() {
        let any = SocketAddr::from(([0, 0, 0, 0], 7402));
        for (entry, host) in [("a:7402", "a"), ("a:7402", "a:7401"), ("[::1]:7402", "::1")] {
            let entries = list(&["b:7402", entry]);
            let members = Members::resolve(&entries, any, Some(host)).unwrap();
            assert_eq!(members.nodes()[members.own().0 as usize - 1].peer, entry, "{host}");
        }
    }

    #[test]
    fn node_announces_its_address_only_if_the_known_one_is_wrong() {
        let any = SocketAddr::from(([0, 0, 0, 0], 7402));
        assert_eq!(new_address("127.0.0.1:7402", own(), None), None);
        assert_eq!(new_address("localhost:7402", own(), None), None);
        assert_eq!(new_address("127.0.0.1:7999", own(), None), Some("127.0.0.1:7402".into()));
        assert_eq!(new_address("node-a:7402", any, None), None);
        assert_eq!(new_address("node-a:7999", any, None), Some("node-a:7402".into()));
        assert_eq!(new_address("node-a:7402", any, Some("node-a:7402")), None);
        assert_eq!(new_address("node-a:7402", any, Some("b:7402")), Some("b:7402".into()));
    }

    #[test]
    fn list_missing_this_node_or_with_duplicates_is_refused() {
        let refused = |entries: &[&str]| Members::resolve(&list(entries), own(), None).unwrap_err();
        assert!(refused(&["127.0.0.1:1", "127.0.0.1:2"]).contains("not in the list of members"));
        assert!(refused(&["127.0.0.1:7402", "127.0.0.1:7402"]).contains("twice"));
        assert!(refused(&[&format!("{}:1", "h".repeat(254))]).contains("at most 253"));
        for entry in ["localhost", ":7402", "h:99999", "h:1@dc/r/0", "h:1@dc/r/100/x"] {
            assert!(refused(&[entry]).contains("HOST:PORT"), "{entry}");
        }
    }
}
