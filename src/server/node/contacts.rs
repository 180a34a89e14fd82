//! Addresses of nodes: where clients and other nodes reach them.
//!
//! Invariant: each change is counted, so that shards read the addresses again only after one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{OnceLock, RwLock};

use annulus_cluster::NodeId;
use annulus_net::address;

use crate::map::ClientEndpoint;
use crate::node::Node;
use crate::node::addresses::Addresses;
use annulus_config::Config;

pub(super) struct Contacts {
    /// The addresses that the node is bound to.
    client: SocketAddr,
    peer: SocketAddr,
    /// The node's own peer address, if the topology had another one at the start.
    new_peer: OnceLock<String>,
    clients: RwLock<BTreeMap<NodeId, ClientEndpoint>>,
    clients_known: AtomicU64,
    /// The peer addresses of the other members.
    addresses: RwLock<Addresses>,
    addresses_known: AtomicU64,
    /// Whether the members or their names may have changed.
    names_changed: AtomicBool,
    /// The members whose names may have new addresses.
    failed_links: RwLock<BTreeSet<NodeId>>,
    /// See [`Node::exit_listener`].
    exit_listener: OnceLock<Option<TcpListener>>,
}

impl Contacts {
    pub(super) fn new(client: SocketAddr, peer: SocketAddr) -> Contacts {
        Contacts {
            client,
            peer,
            new_peer: OnceLock::new(),
            clients: RwLock::default(),
            clients_known: AtomicU64::new(1),
            addresses: RwLock::default(),
            addresses_known: AtomicU64::new(1),
            names_changed: AtomicBool::new(true),
            failed_links: RwLock::default(),
            exit_listener: OnceLock::new(),
        }
    }

    /// Names and addresses by which others may reach the node, for its certificate.
    pub(super) fn names(&self, config: &Config) -> Vec<String> {
        let host = |text: &str| {
            let host = address::split(text).map_or(text, |(host, _)| host);
            host.trim_matches(['[', ']']).to_owned()
        };
        let own = std::fs::read_to_string("/proc/sys/kernel/hostname");
        let mut names = vec!["localhost".to_owned(), "127.0.0.1".to_owned(), "::1".to_owned()];
        names.extend(own.map(|name| name.trim().to_owned()));
        names.extend(config.advertise.iter().chain(&config.admin_hosts).map(|name| host(name)));
        names.extend(config.tls_names.iter().map(|name| host(name)));
        let bound = [Some(self.client), Some(self.peer), config.admin_listen];
        names.extend(bound.into_iter().flatten().map(|it| reachable(it).ip().to_string()));
        names
    }
}

impl Node {
    /// After `members.stop`, a socket that keeps the peer port open until the process exits. It never serves a connection,
    /// so the first call must not come before a shard has ended its loop.
    pub(crate) fn exit_listener(&self) -> Option<&TcpListener> {
        let listen = || annulus_net::driver::listen_for_peers(self.contacts.peer).ok();
        self.is_to_stop().then(|| self.contacts.exit_listener.get_or_init(listen))?.as_ref()
    }

    /// The peer address that the node is bound to.
    pub(crate) fn peer_address(&self) -> SocketAddr {
        self.contacts.peer
    }

    /// The peer address that other nodes receive.
    pub(crate) fn peer_name(&self) -> String {
        match &self.config.advertise {
            Some(host) => address::with_port(host, self.contacts.peer.port()),
            None => reachable(self.contacts.peer).to_string(),
        }
    }

    /// Where clients reach the node.
    pub(crate) fn client_address(&self) -> String {
        match &self.config.advertise {
            Some(host) => address::with_port_or(host, self.contacts.client.port()),
            None => reachable(self.contacts.client).to_string(),
        }
    }

    /// Records where clients reach another node.
    pub(crate) fn note_client(&self, node: NodeId, identity: ClientEndpoint) {
        if identity.shard_count == 0 || identity.address.is_empty() {
            return;
        }
        let mut known = self.contacts.clients.write().expect("no holder of this lock panics");
        if known.get(&node) != Some(&identity) {
            known.insert(node, identity);
            drop(known);
            self.contacts.clients_known.fetch_add(1, Ordering::AcqRel);
            self.changed();
        }
    }

    /// Counts changes of [`Node::clients`].
    pub(crate) fn clients_known(&self) -> u64 {
        self.contacts.clients_known.load(Ordering::Acquire)
    }

    /// Where clients reach the nodes, as far as these have reported it.
    pub(crate) fn clients(&self) -> BTreeMap<NodeId, ClientEndpoint> {
        self.contacts.clients.read().expect("no holder of this lock panics").clone()
    }

    pub(crate) fn read_addresses<T>(&self, read: impl FnOnce(&Addresses) -> T) -> T {
        read(&self.contacts.addresses.read().expect("no holder of this lock panics"))
    }

    /// `change` returns whether an address has changed; then the shards read them again.
    pub(crate) fn change_addresses(&self, change: impl FnOnce(&mut Addresses) -> bool) {
        if change(&mut self.contacts.addresses.write().expect("no holder of this lock panics")) {
            self.contacts.addresses_known.fetch_add(1, Ordering::AcqRel);
            self.note_names_changed();
            self.changed();
        }
    }

    /// Records where a shard's links are up. Usually nothing has changed, and other shards need not wait.
    pub(crate) fn note_reached<I: Iterator<Item = (NodeId, IpAddr)>>(&self, ips: impl Fn() -> I) {
        if self.read_addresses(|it| ips().any(|(node, ip)| it.reached.get(&node) != Some(&ip))) {
            self.change_addresses(|it| {
                it.reached.extend(ips());
                false
            });
        }
    }

    /// Counts changes of the peer addresses.
    pub(crate) fn addresses_known(&self) -> u64 {
        self.contacts.addresses_known.load(Ordering::Acquire)
    }

    /// Records that members may have new names, which must be resolved.
    pub(crate) fn note_names_changed(&self) {
        self.contacts.names_changed.store(true, Ordering::Release);
    }

    pub(crate) fn take_names_changed(&self) -> bool {
        self.contacts.names_changed.swap(false, Ordering::AcqRel)
    }

    /// Requests another lookup of the member's name, because a host that comes back may have another address.
    #[cold]
    pub(crate) fn note_failed_link(&self, node: NodeId) {
        self.contacts.failed_links.write().expect("no holder of this lock panics").insert(node);
    }

    pub(crate) fn take_failed_links(&self) -> BTreeSet<NodeId> {
        std::mem::take(
            &mut *self.contacts.failed_links.write().expect("no holder of this lock panics"),
        )
    }

    /// Records the node's peer address, which differs from the one in the topology.
    pub(crate) fn note_new_peer_address(&self, address: String) {
        // Once, at the start.
        let _ = self.contacts.new_peer.set(address);
    }

    /// The node's peer address, if the topology had another one at the start; else empty.
    pub(crate) fn new_peer_address(&self) -> &str {
        self.contacts.new_peer.get().map_or("", String::as_str)
    }
}

/// The address at which others reach a listener. If it listens on all addresses of its host, that is the
/// source address of the host's outgoing packets; on a host without any, loopback.
fn reachable(address: SocketAddr) -> SocketAddr {
    if !address.ip().is_unspecified() {
        return address;
    }
    // No packet is sent: the kernel only looks up the route to a reserved address (RFC 5737, 3849).
    let (any, far) = match address {
        SocketAddr::V4(_) => ("0.0.0.0:0", "192.0.2.1:9"),
        SocketAddr::V6(_) => ("[::]:0", "[2001:db8::1]:9"),
    };
    let found = UdpSocket::bind(any).and_then(|socket| {
        socket.connect(far)?;
        socket.local_addr()
    });
    match (found, address) {
        (Ok(found), _) => SocketAddr::new(found.ip(), address.port()),
        (Err(_), SocketAddr::V4(_)) => (Ipv4Addr::LOCALHOST, address.port()).into(),
        (Err(_), SocketAddr::V6(_)) => (Ipv6Addr::LOCALHOST, address.port()).into(),
    }
}
