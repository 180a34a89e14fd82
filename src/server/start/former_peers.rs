//! Notices that a node which is not in `join` still counts this node as a member: it keeps dialling the peer port.
//!
//! Invariant: the dialler is not authenticated, so it can only delay the creation of a cluster.

use std::net::{IpAddr, TcpListener};
use std::time::Duration;

use annulus_node::start::Reply;

/// A member dials again within 2 s.
const QUIET_MIN: Duration = Duration::from_secs(3);
/// A member sends its handshake at once, whereas a health check sends nothing.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(100);
/// Most connections that one check takes.
const CONNECTIONS_MAX: usize = 64;

/// The connections to the peer port of a waiting node.
pub(super) struct FormerPeers<'a> {
    listener: &'a TcpListener,
    /// The last dialler, and for how long the node had been waiting then.
    last: Option<(IpAddr, Duration)>,
}

impl<'a> FormerPeers<'a> {
    pub(super) fn new(listener: &'a TcpListener) -> FormerPeers<'a> {
        FormerPeers { listener, last: None }
    }

    /// Closes the pending connections. Returns a reply for the unlisted nodes and a text for the log, unless the port
    /// has been quiet for long enough. The node has been waiting for `waited`.
    pub(super) fn check(&mut self, waited: Duration) -> Option<(Reply, String)> {
        self.listener.set_nonblocking(true).ok()?;
        let pending = std::iter::from_fn(|| self.listener.accept().ok());
        for (stream, from) in pending.take(CONNECTIONS_MAX) {
            let sent = stream.set_read_timeout(Some(HANDSHAKE_TIMEOUT)).and(stream.peek(&mut [0]));
            if sent.is_ok_and(|size| size > 0) {
                self.last = Some((from.ip(), waited));
            }
        }
        // The call has just succeeded on this socket.
        let _ = self.listener.set_nonblocking(false);
        match self.last {
            Some((from, at)) if waited < at + QUIET_MIN => Some((
                Reply::Refusing,
                format!(
                    "of a node at {from}, which keeps connecting to this node. Add that node to `join`, and \
                     restart this node. To give up that node's data instead, stop it"
                ),
            )),
            _ if waited < QUIET_MIN => {
                Some((Reply::Silent, "(listening for nodes that are not in `join`)".to_owned()))
            }
            _ => None,
        }
    }
}
