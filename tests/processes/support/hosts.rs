//! Simulated hosts on this machine: network namespaces around a router that drops selected packets,
//! one way or both. Neither end is notified, as when a switch fails.
//!
//! Invariant: the machine's own network is not touched, so no address or port can be in use
//! already. Everything is removed when the value is dropped, also by a panic; what a killed test
//! left behind, the next one removes: names contain the process id.

use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;
use std::panic::resume_unwind;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;

/// Prefix of the names of network namespaces; the process id and a number follow.
const PREFIX: &str = "annulus-test-";
/// Preference of the rules for dropped packets. They come before the rules that route.
const LOSES: u32 = 100;

/// Connected hosts, counted from 0. Removed when dropped: end their processes first.
#[derive(Debug)]
pub(crate) struct Hosts {
    tag: String,
    count: u8,
}

impl Hosts {
    /// Creates this many hosts.
    ///
    /// # Errors
    /// What this machine lacks: the program `ip`, or the permission to create networks.
    pub(crate) fn new(count: u8) -> Result<Hosts, String> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        remove_orphans()?;
        let tag =
            format!("{PREFIX}{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        // From here on everything created is removed, also after an error.
        let hosts = Hosts { tag, count };
        let router = hosts.router();
        ip(&["netns", "add", &router], "")?;
        within(&router, || {
            // Without this, the kernel drops packets whose return path is cut.
            let settings = [("conf/all/rp_filter", "0"), ("conf/default/rp_filter", "0")];
            settings.into_iter().chain([("ip_forward", "1")]).try_for_each(|(name, value)| {
                std::fs::write(format!("/proc/sys/net/ipv4/{name}"), value)
                    .map_err(|error| format!("net.ipv4.{name} cannot be set: {error}"))
            })
        })?;
        for host in 0..count {
            let name = hosts.name(host);
            ip(&["netns", "add", &name], "")?;
            let (own, gateway) = (hosts.address(host), Ipv4Addr::new(10, 98, host, 1));
            let port = format!("host{host}");
            let plug = format!(
                "link add {port} type veth peer name eth0 netns {name}\n\
                 address add {gateway}/24 dev {port}\nlink set {port} up\n"
            );
            ip(&["-n", &router, "-batch", "-"], &plug)?;
            let set_up = format!(
                "link set lo up\naddress add {own}/24 dev eth0\nlink set eth0 up\n\
                 route add default via {gateway}\n"
            );
            ip(&["-n", &name, "-batch", "-"], &set_up)?;
        }
        Ok(hosts)
    }

    fn router(&self) -> String {
        format!("{}-router", self.tag)
    }

    fn name(&self, host: u8) -> String {
        format!("{}-{host}", self.tag)
    }

    /// The address at which other hosts reach this one.
    #[must_use]
    pub(crate) fn address(&self, host: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 98, host, 2)
    }

    /// Runs a closure on a host: the sockets that it opens and the processes that it starts belong
    /// to that host permanently.
    pub(crate) fn on<T: Send>(&self, host: u8, run: impl FnOnce() -> T + Send) -> T {
        assert!(host < self.count, "there are {} hosts", self.count);
        within(&self.name(host), run)
    }

    /// Gives the hosts names, by which all of them know each other. Commands of [`Hosts::shell`] use them.
    ///
    /// # Errors
    /// The file with the names cannot be written.
    pub(crate) fn assign_names(&self, names: &[&str]) -> std::io::Result<()> {
        let line = |(host, name): (u8, &&str)| format!("{} {name}\n", self.address(host));
        let known: String = (0..).zip(names).map(line).collect();
        for host in 0..self.count {
            let dir = names_of(&self.name(host));
            std::fs::create_dir_all(&dir)?;
            std::fs::write(dir.join("hosts"), format!("127.0.0.1 localhost\n{known}"))?;
        }
        Ok(())
    }

    /// A command that runs this line in a shell on a host.
    #[must_use]
    pub(crate) fn shell(&self, host: u8, line: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name(host), "bash", "-c", line]);
        command
    }

    /// Drops all packets from the hosts in `from` to those in `to`.
    pub(crate) fn cut(&self, from: &[u8], to: &[u8]) {
        let pairs = from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to)));
        let lose = |(from, to)| {
            let (from, to) = (self.address(from), self.address(to));
            format!("rule add blackhole from {from} to {to} preference {LOSES}\n")
        };
        let rules: String = pairs.map(lose).collect();
        ip(&["-n", &self.router(), "-batch", "-"], &rules).expect("the router takes rules");
    }

    /// Separates these hosts from all others, in both directions.
    pub(crate) fn part(&self, side: &[u8]) {
        let others: Vec<u8> = (0..self.count).filter(|host| !side.contains(host)).collect();
        self.cut(side, &others);
        self.cut(&others, side);
    }

    /// Ends all packet loss.
    pub(crate) fn heal(&self) {
        let flush = ["-n", &self.router(), "rule", "flush", "preference", &LOSES.to_string()];
        ip(&flush, "").expect("the router forgets rules");
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        let names = (0..self.count).map(|host| self.name(host)).chain([self.router()]);
        // Some may not exist.
        names.filter(|name| path(name).exists()).for_each(|name| {
            let _ = std::fs::remove_dir_all(names_of(&name));
            let _ = ip(&["netns", "delete", &name], "");
        });
    }
}

/// Files that `ip netns exec` puts over those of `/etc`.
fn names_of(name: &str) -> std::path::PathBuf {
    Path::new("/etc/netns").join(name)
}

fn path(name: &str) -> std::path::PathBuf {
    Path::new("/run/netns").join(name)
}

/// Removes the networks of tests whose processes have ended.
fn remove_orphans() -> Result<(), String> {
    let listed = ip(&["netns", "list"], "")?;
    let names = listed.lines().filter_map(|line| line.split(' ').next());
    let is_orphan = |name: &&str| {
        let process = name.strip_prefix(PREFIX).and_then(|rest| rest.split('-').next());
        process.is_some_and(|process| !Path::new("/proc").join(process).exists())
    };
    names.filter(is_orphan).for_each(|name| {
        let _ = std::fs::remove_dir_all(names_of(name));
        // Another test may be doing the same.
        let _ = ip(&["netns", "delete", name], "");
    });
    Ok(())
}

/// Runs `ip` with these arguments and this input, and returns its output.
fn ip(arguments: &[&str], input: &str) -> Result<String, String> {
    let mut command = Command::new("ip");
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| match error.kind() {
        ErrorKind::NotFound => "there is no program `ip` (package iproute2)".to_owned(),
        _ => format!("`ip` does not start: {error}"),
    })?;
    // It may exit before it has read everything, and reports why.
    let _ = child.stdin.take().expect("piped").write_all(input.as_bytes());
    let output = child.wait_with_output().map_err(|error| error.to_string())?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let why = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
    Err(format!("`ip {}` says: {why} (it needs root)", arguments.join(" ")))
}

/// Runs a closure on a thread in the network namespace of this name.
fn within<T: Send>(name: &str, run: impl FnOnce() -> T + Send) -> T {
    let namespace = File::open(path(name)).expect("it was made");
    let moved = || {
        // SAFETY: changes the network of this thread alone, which ends with `run`.
        let moved = unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) };
        assert_eq!(moved, 0, "who may make a network may enter it");
        run()
    };
    let ran = thread::scope(|scope| scope.spawn(moved).join());
    ran.unwrap_or_else(|panic| resume_unwind(panic))
}
