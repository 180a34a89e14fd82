//! Asks the other nodes in `join` whether they run in a cluster, or wait with an empty data directory.
//!
//! An entry of `join` that is the parent domain of the first entry, such as a headless Service of Kubernetes, stands for
//! all nodes that it resolves to.
//!
//! Invariant: every other node gets a reply, and any doubt makes it `Silent`.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use annulus_config::Setting;
use annulus_net::client::{self, Access, BlockingClient, ClientOptions};
use annulus_node::metadata::member_commands::PEERS;
use annulus_node::metadata::secret::ClusterSecret;
use annulus_node::start::{Name, Reply};
use serde::Deserialize;

use crate::compat::JoinFailure;
use crate::node::Node;
use crate::node::addresses::{leads_here, resolve};
use crate::start::confirmation::{Confirmer, Contact};
use crate::start::options;

const TIMEOUT: Duration = Duration::from_secs(2);
/// How long a DNS record of this node that leads to another host counts as outdated.
const OUTDATED_RECORD_MAX: Duration = Duration::from_secs(30);

/// Why the nodes cannot be asked yet.
#[derive(Debug, thiserror::Error)]
pub(super) enum DnsWait {
    #[error("waiting for the DNS record of {0}: {1}")]
    Missing(String, io::Error),
    #[error("waiting up to 30 s for the DNS record of {0} to lead to this host")]
    Outdated(String),
}

/// The replies of one round.
pub(super) struct Probe {
    pub(super) replies: Vec<Reply>,
    /// For the log: why no member has accepted the node, or the member's cluster name.
    pub(super) detail: String,
}

/// The other nodes in `join`, each as it is listed.
pub(super) fn listed_nodes(node: &Node) -> Vec<Contact> {
    let own = node.client_address();
    options::contacts(node).into_iter().filter(|it| *it != own).map(Contact::Listed).collect()
}

/// The entry of `join` that would stand for all nodes.
fn domain_of(contacts: &[String]) -> Option<&str> {
    Some(contacts.first()?.split_once('.')?.1)
}

/// The number of nodes that `join` lists one by one, including this one.
pub(super) fn listed_count(node: &Node) -> usize {
    let contacts = options::contacts(node);
    let listed = contacts.iter().filter(|it| Some(it.as_str()) != domain_of(&contacts));
    listed.collect::<BTreeSet<_>>().len()
}

/// Like [`listed_nodes`], with the nodes of a listed domain, once the other nodes can find this one. The node has been waiting for
/// `waited`.
pub(super) fn discovered_nodes(node: &Node, waited: Duration) -> Result<Vec<Contact>, DnsWait> {
    let (own, contacts) = (node.client_address(), options::contacts(node));
    let missing = |name: &str, error| DnsWait::Missing(name.to_owned(), error);
    if contacts.is_empty() {
        return Ok(Vec::new());
    }
    // Behind NAT, the name never leads to this host.
    if !leads_here(&own).map_err(|it| missing(&own, it))? && waited < OUTDATED_RECORD_MAX {
        return Err(DnsWait::Outdated(own));
    }
    let (domain, mut others) = (domain_of(&contacts), Vec::new());
    for contact in listed_nodes(node) {
        if Some(contact.address()) != domain {
            others.push(contact);
            continue;
        }
        let (name, listen) = (contact.address(), node.config().listen);
        let mut found = resolve(name, listen).map_err(|it| missing(name, it))?;
        // Nodes that listen on IPv4 would never confirm at the IPv6 addresses of their hosts.
        if listen.is_ipv4() && found.iter().any(|it| it.is_ipv4()) {
            found.retain(|it| it.is_ipv4());
        }
        others.extend(found.iter().map(|it| Contact::Discovered(it.to_string())));
    }
    Ok(others)
}

/// Looks for a member at these addresses.
pub(super) fn find_member(node: &Node, addresses: &[String], access: Access) -> Probe {
    if addresses.is_empty() {
        return Probe { replies: Vec::new(), detail: "`join` lists no other node".to_owned() };
    }
    let options = ClientOptions {
        timeout: TIMEOUT,
        connect_timeout: TIMEOUT,
        name: "annulus-join".to_owned(),
        ..ClientOptions::new(addresses)
    };
    let found = BlockingClient::connect_with(options, access).and_then(|it| describe(node, &it));
    let (reply, detail) = found.unwrap_or_else(|error| match JoinFailure::of(&error) {
        JoinFailure::Denied | JoinFailure::Busy => (Reply::Refusing, error.to_string()),
        _ => (Reply::Silent, error.to_string()),
    });
    let others = std::iter::repeat(Reply::Silent);
    Probe { replies: [reply].into_iter().chain(others).take(addresses.len()).collect(), detail }
}

/// Whether a node serves at this address, even if it requires a login.
pub(crate) fn is_node(address: std::net::SocketAddr) -> bool {
    let options = ClientOptions {
        timeout: TIMEOUT,
        connect_timeout: TIMEOUT,
        ..ClientOptions::new([address.to_string()])
    };
    let error = BlockingClient::connect_with(options, Access::default()).err();
    error.is_none_or(|it| matches!(JoinFailure::of(&it), JoinFailure::Denied | JoinFailure::Busy))
}

/// The reply of a member, and the name of its cluster. Only a node with a cluster name needs the details.
fn describe(node: &Node, client: &BlockingClient) -> client::Result<(Reply, String)> {
    #[derive(Deserialize)]
    struct Shown {
        settings: Vec<Setting>,
    }
    if node.settings.cluster_name().is_none() {
        return Ok((
            Reply::Member { name: Name::Unknown, lists_own_address: false },
            String::new(),
        ));
    }
    let invalid = |error: serde_json::Error| client::Error::Protocol { what: error.to_string() };
    let shown: Shown =
        serde_json::from_str(&client.admin("config.show", "{}", None)?).map_err(invalid)?;
    let name =
        shown.settings.into_iter().find(|it| it.name == "cluster-name").and_then(|it| it.value);
    let peers: Vec<String> =
        serde_json::from_str(&client.admin(PEERS, "{}", None)?).map_err(invalid)?;
    let reply = Reply::Member {
        name: options::compare_name(node, name.as_deref()),
        lists_own_address: peers.contains(&node.peer_name()),
    };
    Ok((reply, name.unwrap_or_default()))
}

impl Probe {
    /// Asks the nodes to confirm that they have no data, unless a member has replied. Stops at the first that does not.
    pub(super) fn confirm(
        &mut self,
        others: &[Contact],
        confirmer: &Confirmer<'_>,
        secret: &ClusterSecret,
    ) {
        assert_eq!(self.replies.len(), others.len(), "every other node has a reply");
        if self.replies.iter().any(|reply| matches!(reply, Reply::Member { .. })) {
            return;
        }
        for (reply, other) in self.replies.iter_mut().zip(others) {
            if let Err(why) = confirmer.request(secret, other) {
                let (member, address) = (&self.detail, other.address());
                self.detail =
                    format!("({member}), or for {address} to confirm that it has no data ({why})");
                return;
            }
            *reply = Reply::Empty;
        }
    }
}
