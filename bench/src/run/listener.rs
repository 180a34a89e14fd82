//! Checks that a process of `--server-pid` listens on the measured address.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;

use crate::accuracy::Warning;

/// The state of a listening socket in `/proc/PID/net/tcp`.
const STATE_LISTEN: &str = "0A";

/// Warns if no process listens on any of the ports. A proxy or a container can map ports, so the figures are still
/// reported. There is no warning if this user may not list the sockets of the process.
pub(super) fn listener_warning(pids: &[u32], addresses: &[SocketAddr]) -> Option<Warning> {
    let pid = pids.first()?;
    let mut ports = BTreeSet::new();
    for pid in pids {
        ports.extend(listening_ports(*pid)?);
    }
    (!addresses.iter().any(|address| ports.contains(&address.port()))).then(|| Warning {
        code: "server_source",
        message: format!(
            "the process of --server-pid {pid} does not listen on the measured port, so its figures may be those of \
             another program; check the process ID"
        ),
    })
}

fn listening_ports(pid: u32) -> Option<BTreeSet<u16>> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    let targets: BTreeSet<_> = descriptors.filter_map(|it| fs::read_link(it.path()).ok()).collect();
    if targets.is_empty() {
        return None;
    }
    let port_of = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (address, state, inode) = (fields.get(1)?, fields.get(3)?, fields.get(9)?);
        let socket = format!("socket:[{inode}]");
        let is_own = *state == STATE_LISTEN && targets.contains(std::path::Path::new(&socket));
        u16::from_str_radix(address.rsplit_once(':')?.1, 16).ok().filter(|_| is_own)
    };
    // These tables list the sockets of all processes in the network namespace. A host may lack IPv6.
    let tables = ["tcp", "tcp6"].map(|name| fs::read_to_string(format!("/proc/{pid}/net/{name}")));
    Some(tables.iter().flatten().flat_map(|table| table.lines()).filter_map(port_of).collect())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn only_the_listening_process_has_no_warning() {
        let mut other = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addresses = [listener.local_addr().unwrap()];
        assert!(listener_warning(&[other.id(), std::process::id()], &addresses).is_none());
        assert!(listener_warning(&[other.id()], &addresses).is_some());
        drop(other.stdin.take());
        other.wait().unwrap();
    }
}
