//! The addresses of a node whose name has several, such as an IPv4 and an IPv6 address. The node may listen on only one.
//!
//! Invariant: all links to a node dial the same address, and a round tries every address once.

use std::net::SocketAddr;

/// The addresses of one node, and which of them is dialled.
#[derive(Clone, Debug, Default)]
pub(super) struct Candidates {
    /// In the order in which they are tried.
    all: Vec<SocketAddr>,
    position: usize,
    /// Whether the node has replied at the first address.
    is_first_proven: bool,
}

impl Candidates {
    pub(super) fn new(all: &[SocketAddr]) -> Candidates {
        Candidates { all: all.to_vec(), ..Candidates::default() }
    }

    /// The address to dial; `None` while the name cannot be resolved.
    pub(super) fn current(&self) -> Option<SocketAddr> {
        self.all.get(self.position).copied()
    }

    /// Whether these are the same addresses, in any order.
    pub(super) fn is_same(&self, others: &[SocketAddr]) -> bool {
        self.all.len() == others.len() && others.iter().all(|it| self.all.contains(it))
    }

    /// Records a failed attempt. Returns whether the round has another address.
    pub(super) fn note_failure(&mut self, dialled: SocketAddr) -> bool {
        if self.current() == Some(dialled) {
            self.position = (self.position + 1) % self.all.len();
        }
        self.position != 0
    }

    /// Records a completed handshake. Later rounds begin with that address.
    pub(super) fn note_success(&mut self, dialled: SocketAddr) {
        if let Some(position) = self.all.iter().position(|it| *it == dialled) {
            self.all.rotate_left(position);
            (self.position, self.is_first_proven) = (0, true);
        }
    }

    /// Returns to the address at which the node has replied before. Returns whether another one was being dialled.
    pub(super) fn return_to_proven(&mut self) -> bool {
        self.is_first_proven && std::mem::take(&mut self.position) != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_tries_every_address_and_begins_with_the_proven_one() {
        let [v6, v4] = ["[2001:db8::1]:7302", "192.0.2.1:7302"].map(|it| it.parse().unwrap());
        let mut candidates = Candidates::new(&[v6, v4]);
        assert!(candidates.note_failure(v6));
        assert!(candidates.note_failure(v6), "a second link skips no address");
        assert!(!candidates.return_to_proven());
        assert_eq!(candidates.current(), Some(v4));
        assert!(!candidates.note_failure(v4));
        assert_eq!(candidates.current(), Some(v6));

        candidates.note_success(v4);
        assert!(candidates.is_same(&[v6, v4]) && !candidates.is_same(&[v4]));
        assert!(candidates.note_failure(v4) && candidates.return_to_proven());
        assert_eq!(candidates.current(), Some(v4));
    }
}
