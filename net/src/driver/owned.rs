//! Tracks which low descriptors are connections of this process's shards.
//!
//! Invariant: a descriptor is marked from when a shard takes the connection until it closes it.
//! Checked only when a multishot accept ends: see [`is_new_connection`].

use std::mem::ManuallyDrop;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{FromRawFd, RawFd};
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of descriptors that are tracked: above any mask of poll events.
const TRACKED: usize = 1 << 12;

static OWNED: [AtomicU64; TRACKED / 64] = [const { AtomicU64::new(0) }; TRACKED / 64];

fn bit_of(fd: RawFd) -> Option<(&'static AtomicU64, u64)> {
    let number = usize::try_from(fd).ok()?;
    Some((OWNED.get(number / 64)?, 1 << (number % 64)))
}

/// Marks a connection that a shard has taken.
pub(super) fn own(fd: RawFd) {
    if let Some((word, bit)) = bit_of(fd) {
        word.fetch_or(bit, Ordering::Relaxed);
    }
}

/// Unmarks a connection that is being closed.
pub(super) fn unmark_owned(fd: RawFd) {
    if let Some((word, bit)) = bit_of(fd) {
        word.fetch_and(!bit, Ordering::Relaxed);
    }
}

/// Whether the number that ended a multishot accept is a new connection to this address, which no
/// shard has. When completions overflow, kernels before 6.8 (and 6.1.79, 6.6.18) lose the
/// connection and return the mask of poll events instead, mostly 195, which may be any descriptor
/// of this process: Linux a37ee9e117ef, "io_uring/net: fix multishot accept overflow handling".
pub(super) fn is_new_connection(fd: RawFd, listening: Option<SocketAddr>) -> bool {
    if bit_of(fd).is_some_and(|(word, bit)| word.load(Ordering::Relaxed) & bit != 0) {
        return false;
    }
    // SAFETY: never dropped, so nothing is closed; the calls fail on what is no open socket.
    let stream = ManuallyDrop::new(unsafe { TcpStream::from_raw_fd(fd) });
    let port = |address: SocketAddr| address.port();
    stream.peer_addr().is_ok() && stream.local_addr().ok().map(port) == listening.map(port)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;
    use std::os::fd::AsRawFd;

    #[test]
    fn only_unowned_connection_counts_as_new() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        let is_new = |fd| is_new_connection(fd, Some(address));
        assert!(is_new(accepted.as_raw_fd()));
        own(accepted.as_raw_fd());
        assert!(!is_new(accepted.as_raw_fd()), "a shard has it");
        unmark_owned(accepted.as_raw_fd());
        let (pipe, _other) = std::io::pipe().unwrap();
        for fd in [client.as_raw_fd(), listener.as_raw_fd(), pipe.as_raw_fd(), 1 << 20] {
            assert!(!is_new(fd), "{fd}");
        }
    }
}
