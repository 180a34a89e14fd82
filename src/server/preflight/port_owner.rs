//! Finds out whether a port that is in use belongs to a node on this host.
//!
//! Invariant: it only reads `/proc`, so it also finds a node that is still waiting for its cluster.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The state of a listening socket in `/proc/net/tcp`.
const LISTENING: &str = "0A";

#[derive(Debug, PartialEq, Eq)]
struct Socket {
    user: u32,
    inode: u64,
}

/// Whether `annulus serve` listens on the port.
pub(super) fn is_node(port: u16) -> bool {
    let tables =
        ["/proc/net/tcp", "/proc/net/tcp6"].map(|it| fs::read_to_string(it).unwrap_or_default());
    let lines = tables.iter().flat_map(|it| it.lines());
    let sockets: Vec<Socket> = lines.filter_map(|line| listener(line, port)).collect();
    entries(Path::new("/proc")).any(|process| runs_shards(&process) && owns_any(&process, &sockets))
}

fn listener(line: &str, port: u16) -> Option<Socket> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [_, local, _, LISTENING, _, _, _, user, _, inode, ..] = fields[..] else { return None };
    let socket = Socket { user: user.parse().ok()?, inode: inode.parse().ok()? };
    local.ends_with(&format!(":{port:04X}")).then_some(socket)
}

fn runs_shards(process: &Path) -> bool {
    entries(&process.join("task"))
        .any(|it| fs::read(it.join("comm")).is_ok_and(|it| it == b"annulus-0\n"))
}

fn owns_any(process: &Path, sockets: &[Socket]) -> bool {
    let files: Vec<PathBuf> =
        entries(&process.join("fd")).filter_map(|it| it.read_link().ok()).collect();
    sockets.iter().any(|Socket { user, inode }| match files.is_empty() {
        // The descriptors of another user's process are hidden.
        true => process.metadata().is_ok_and(|it| it.uid() == *user),
        false => files.contains(&PathBuf::from(format!("socket:[{inode}]"))),
    })
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().map_while(Result::ok).map(|it| it.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listeners_of_the_port_are_found() {
        let line = " 0: 0100007F:1C85 00000000:0000 0A 00000000:00000000 00:00000000 00000000 999 0 4711 1";
        assert_eq!(listener(line, 7301), Some(Socket { user: 999, inode: 4711 }));
        assert_eq!(listener(line, 7302), None);
        assert_eq!(listener(&line.replace("0A", "01"), 7301), None);
    }
}
