//! How a waiting node confirms on its client port that it has no data.
//!
//! ```text
//! request   "annulus-empty-1\n" | 32 random bytes
//! reply     32 bytes, derived from the cluster secret, those random bytes, the address of the replying node and the
//!           first address in its `join`, with its cluster name | 32 bytes, derived in the same way without the address of the replying node
//! ```
//!
//! Invariant: only the node with that address and secret can confirm, only to the node that it lists first, and only
//! while it is not joining. An outdated DNS record that leads to another waiting node therefore confirms nothing. The
//! second part serves for a node that was discovered by its IP address.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_net::hex;
use annulus_node::metadata::secret::ClusterSecret;

use crate::pause::pause;
use annulus_config::cluster_key::random_bytes;
use annulus_config::cluster_secret;

const MAGIC: [u8; 16] = *b"annulus-empty-1\n";
/// Takes the place of the address in the second part of a reply.
const ANY_ADDRESS: &str = "*";
const NONCE_SIZE: usize = 32;
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Connections are served one at a time, so a silent one must not take long.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(200);
const ACCEPT_PAUSE: Duration = Duration::from_millis(20);

/// Why a node has not confirmed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unconfirmed {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error(
        "it has another secret, `cluster-name`, `advertise` or `join`, or its DNS record is outdated"
    )]
    Mismatch,
}

/// The client address of another node.
#[derive(Clone, Debug)]
pub(super) enum Contact {
    /// As the node advertises it.
    Listed(String),
    /// One of the IP addresses of a domain.
    Discovered(String),
}

impl Contact {
    pub(super) fn address(&self) -> &str {
        let (Contact::Listed(address) | Contact::Discovered(address)) = self;
        address
    }
}

/// Both ends of the exchange, for one node.
pub(super) struct Confirmer<'a> {
    secret_file: &'a Path,
    /// The client address of this node.
    own: String,
    /// The first address in `join`, and the cluster name if there is one.
    first: &'a str,
    is_joining: AtomicBool,
}

impl<'a> Confirmer<'a> {
    pub(super) fn new(secret_file: &'a Path, own: String, first: &'a str) -> Confirmer<'a> {
        Confirmer { secret_file, own, first, is_joining: AtomicBool::new(false) }
    }

    /// Runs `join`, and confirms nothing meanwhile or after it has succeeded.
    pub(super) fn suspended<T, E>(&self, join: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        self.is_joining.store(true, Ordering::SeqCst);
        join().inspect_err(|_| self.is_joining.store(false, Ordering::SeqCst))
    }

    /// Requests the confirmation of a node.
    pub(super) fn request(
        &self,
        secret: &ClusterSecret,
        node: &Contact,
    ) -> Result<(), Unconfirmed> {
        let nonce: [u8; NONCE_SIZE] = random_bytes().map_err(io::Error::other)?;
        let mut connected = Err(io::ErrorKind::NotFound.into());
        for found in node.address().to_socket_addrs()? {
            connected = connected.or_else(|_| TcpStream::connect_timeout(&found, REPLY_TIMEOUT));
        }
        let mut stream = connected?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        stream.write_all(&[&MAGIC[..], &nonce].concat())?;
        let mut reply = [[0; 32]; 2];
        stream.read_exact(reply.as_flattened_mut())?;
        let (proof, address) = match node {
            Contact::Listed(address) => (reply[0], address.as_str()),
            Contact::Discovered(_) => (reply[1], ANY_ADDRESS),
        };
        match proof == self.proof(secret, address, &nonce) {
            true => Ok(()),
            false => Err(Unconfirmed::Mismatch),
        }
    }

    /// Replies to requests until `is_done`. Other connections are closed, so that clients try another node at once.
    pub(super) fn serve(&self, listener: &TcpListener, is_done: &AtomicBool) {
        if let Err(error) = listener.set_nonblocking(true) {
            return tracing::error!(%error, "cannot reply to the node that creates the cluster");
        }
        while !is_done.load(Ordering::Acquire) {
            match listener.accept() {
                // An error concerns only that connection.
                Ok((stream, _)) => drop(self.reply(stream)),
                Err(_) => pause(ACCEPT_PAUSE),
            }
        }
        // The call has just succeeded on this socket.
        let _ = listener.set_nonblocking(false);
    }

    fn reply(&self, mut stream: TcpStream) -> io::Result<()> {
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        let mut request = [0; MAGIC.len() + NONCE_SIZE];
        // One read, so that a slow sender cannot extend the timeout. An incomplete request is repeated.
        let size = stream.read(&mut request)?;
        let (magic, nonce) = request.split_at(MAGIC.len());
        if size < request.len() || magic != MAGIC || self.is_joining.load(Ordering::SeqCst) {
            return Ok(());
        }
        let secret = cluster_secret::read(self.secret_file).map_err(io::Error::other)?;
        stream
            .write_all(&[&self.own, ANY_ADDRESS].map(|it| self.proof(&secret, it, nonce)).concat())
    }

    fn proof(&self, secret: &ClusterSecret, address: &str, nonce: &[u8]) -> [u8; 32] {
        secret.derive(&format!("annulus empty {address} {} {}", self.first, hex::encode(nonce)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_listed_waiting_node_confirms() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "01".repeat(32)).unwrap();
        let secret = ClusterSecret([1; 32]);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let node = |own: &str, first| Confirmer::new(file.path(), own.to_owned(), first);
        let confirms = |waiting: &Confirmer<'_>, secret| {
            let is_done = AtomicBool::new(false);
            std::thread::scope(|scope| {
                scope.spawn(|| waiting.serve(&listener, &is_done));
                let confirmed =
                    node("a:1", "a:1").request(&secret, &Contact::Listed(address.clone()));
                is_done.store(true, Ordering::Release);
                confirmed.is_ok()
            })
        };
        let listed = node(&address, "a:1");
        assert!(!confirms(&listed, ClusterSecret([2; 32])));
        assert!(!confirms(&node("b:1", "a:1"), secret), "another node has this IP address now");
        assert!(!confirms(&node(&address, "c:1"), secret), "it expects another first node");
        assert_eq!(listed.suspended(|| Err::<(), _>(confirms(&listed, secret))), Err(false));
        assert!(confirms(&listed, secret), "its join has failed");
        assert_eq!(listed.suspended(|| Ok::<_, ()>(())), Ok(()));
        assert!(!confirms(&listed, secret), "it has joined");
    }
}
