//! The `PEER_IPS` file: where this node reaches the members whose names still lead elsewhere. Without it, two nodes that
//! restart with new addresses, one after the other, would not find each other before DNS does.
//!
//! Each line has a name with its port, a space and an IP address. The file is only a hint, and is not synced.
//!
//! Invariant: the file exists only while DNS is outdated, and is soon ignored. A copy of the directory that is started
//! later with other DNS records therefore does not dial the original cluster.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

const FILE_NAME: &str = "PEER_IPS";
const AGE_MAX: Duration = Duration::from_secs(600);

pub(super) fn load(dirs: &[&Path]) -> BTreeMap<String, SocketAddr> {
    let read = |dir: &&Path| {
        let path = dir.join(FILE_NAME);
        let age = fs::metadata(&path).ok()?.modified().ok()?.elapsed().unwrap_or_default();
        fs::read_to_string(path).ok().filter(|_| age < AGE_MAX)
    };
    let parse = |line: &str| {
        let (name, ip) = line.strip_suffix('\n')?.split_once(' ')?;
        let port = name.rsplit(':').next()?.parse().ok()?;
        Some((name.to_owned(), SocketAddr::new(ip.parse().ok()?, port)))
    };
    dirs.iter().find_map(read).unwrap_or_default().split_inclusive('\n').filter_map(parse).collect()
}

pub(super) fn save(dirs: &[&Path], ips: &[(String, IpAddr)]) {
    let lines: Vec<String> = ips.iter().map(|(name, ip)| format!("{name} {ip}\n")).collect();
    for path in dirs.iter().map(|dir| dir.join(FILE_NAME)) {
        // After a failure, the next start waits for DNS.
        let _ =
            if ips.is_empty() { fs::remove_file(path) } else { fs::write(path, lines.concat()) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_lines_of_a_recent_file_are_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let (dirs, path) = (&[dir.path()], dir.path().join(FILE_NAME));
        let ips = [("two:7302".to_owned(), [192, 0, 2, 14].into())];
        save(dirs, &ips);
        assert_eq!(load(dirs)["two:7302"].to_string(), "192.0.2.14:7302");
        let file = fs::File::options().write(true).open(&path).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        assert!(load(dirs).is_empty());
        for size in (0..file.metadata().unwrap().len()).rev() {
            file.set_len(size).unwrap();
            assert!(load(dirs).is_empty());
        }
        save(dirs, &[]);
        assert!(!path.exists());
    }
}
