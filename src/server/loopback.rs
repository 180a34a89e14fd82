//! Refuses loopback peer addresses in a cluster that spans hosts: every other host would dial itself.
//!
//! Invariant: an address counts as loopback only by its text, because a host's own name often resolves to loopback on
//! that host alone. A name that cannot be resolved does not count as remote. Runs at a start, and may resolve names.

use std::io::ErrorKind;
use std::net::{IpAddr, ToSocketAddrs as _, UdpSocket};

use annulus_net::address;

/// A loopback address that a remote node would have to use.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LoopbackError {
    #[error(
        "this node would advertise the loopback address {own} to {remote}, which is on another host; set \
         `peer-listen` and `advertise` to an address that the other nodes can reach"
    )]
    Own { own: String, remote: String },
    #[error(
        "a node of that cluster advertises the loopback address {0}, which this host cannot reach; restart that \
         node with `peer-listen` and `advertise` set to an address that other hosts can reach"
    )]
    Member(String),
}

/// Checks the peer address of this node against the addresses of other nodes.
pub(super) fn check_own<'a>(
    own: &str,
    others: impl IntoIterator<Item = &'a String>,
) -> Result<(), LoopbackError> {
    match others.into_iter().find(|other| is_loopback(own) && is_remote(other)) {
        Some(remote) => Err(LoopbackError::Own { own: own.to_owned(), remote: remote.clone() }),
        None => Ok(()),
    }
}

/// Checks a join. `contacts` are the addresses in `join`, and `members` the peer addresses of the cluster.
pub(super) fn check_join(
    own: &str,
    contacts: &[String],
    members: &[String],
) -> Result<(), LoopbackError> {
    check_own(own, contacts.iter().chain(members))?;
    match members.iter().find(|member| is_loopback(member)) {
        Some(member) if contacts.iter().all(|it| is_remote(it)) => {
            Err(LoopbackError::Member(member.clone()))
        }
        _ => Ok(()),
    }
}

fn is_loopback(address: &str) -> bool {
    let Some((host, _)) = address::split(address) else { return false };
    match host.parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().is_loopback() || ip.is_unspecified(),
        Err(_) => {
            let last_label = host.trim_end_matches('.').rsplit('.').next();
            last_label.is_some_and(|label| label.eq_ignore_ascii_case("localhost"))
        }
    }
}

fn is_remote(address: &str) -> bool {
    // Only an address of this host can be bound. No packet is sent.
    let is_foreign = |ip: IpAddr| {
        !ip.to_canonical().is_loopback()
            && UdpSocket::bind((ip, 0)).is_err_and(|it| it.kind() == ErrorKind::AddrNotAvailable)
    };
    !is_loopback(address)
        && address.to_socket_addrs().is_ok_and(|mut found| found.all(|it| is_foreign(it.ip())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_addresses_are_recognized_by_their_text() {
        for own in ["127.0.0.2:1", "[::1]:1", "[::ffff:127.0.0.1]:1", "0.0.0.0:1", "a.LocalHost.:1"]
        {
            assert!(is_loopback(own) && !is_remote(own), "{own}");
            assert_eq!(check_join(own, &["localhost:1".into()], &["127.0.0.1:2".into()]), Ok(()));
        }
        assert!(!is_loopback("db1:1") && !is_loopback("localhost.example:1"));
    }
}
