//! Follows a node to a new IP address before DNS does.
//!
//! A restarted pod reaches the other nodes at once, but their replies need links to it, and its name may lead to the
//! old address for many seconds. The source address of its connections is current.
//!
//! Invariant: a source address is dialled only if the node has connected from its known address before, which is never
//! so behind NAT, and only until a dial fails or the known address changes.

use std::net::{IpAddr, SocketAddr};

/// The address from which a node has connected last.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Source {
    last: Option<IpAddr>,
    is_preferred: bool,
}

impl Source {
    /// Records a completed handshake. Returns whether the node has moved away from the address that is being dialled.
    pub(super) fn note(&mut self, from: IpAddr, known: Option<SocketAddr>) -> bool {
        let (from, dialled) = (from.to_canonical(), self.target(known).map(|it| it.ip()));
        self.last.replace(from).is_some_and(|last| last != from && Some(last) == dialled)
    }

    /// Selects the source address, or the known one.
    pub(super) fn prefer(&mut self, is_preferred: bool) {
        self.is_preferred = is_preferred;
    }

    /// The address to dial.
    pub(super) fn target(&self, known: Option<SocketAddr>) -> Option<SocketAddr> {
        let source = self.last.filter(|_| self.is_preferred);
        known.map(|known| source.map_or(known, |ip| SocketAddr::new(ip, known.port())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_is_followed_only_from_the_known_address() {
        let ip = |host| IpAddr::from([10, 0, 0, host]);
        let at = |host| Some(SocketAddr::new(ip(host), 7302));
        let mut pod = Source::default();
        assert!(!pod.note(ip(1), at(1)) && !pod.note(ip(1), at(1)));
        for host in [2, 3] {
            assert!(pod.note(ip(host), at(1)));
            pod.prefer(true);
            assert_eq!(pod.target(at(1)), at(host));
        }
        pod.prefer(false);
        assert_eq!(pod.target(at(1)), at(1));

        let mut behind_nat = Source::default();
        assert!(!behind_nat.note(ip(8), at(1)) && !behind_nat.note(ip(9), at(1)));
    }
}
