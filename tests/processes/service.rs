//! A node under a service manager: notifications, exit codes and CPU affinity. `tests/vm` uses a real systemd.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;

use annulus_tuning::host::{Host, format_core_list};

use crate::drives::on_drives;
use crate::support::schedule;
use crate::support::server::{Setup, annulus, eventually, plain_command, scratch};
use crate::support::volume::Volume;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Stands in for systemd.
struct Manager(UnixDatagram);

impl Manager {
    fn with_node(dir: &Path) -> (Manager, Setup) {
        let path = dir.join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let variable = format!("NOTIFY_SOCKET={}", path.display());
        (Manager(socket), Setup::new(dir.join("data")).under(&["env", &variable]))
    }

    /// Requires this as the next change of state. Returns the last status before it.
    #[track_caller]
    fn receive(&self, state: &str) -> String {
        let (mut bytes, mut status) = ([0; 4096], String::new());
        loop {
            let size = self.0.recv(&mut bytes).unwrap();
            let message = String::from_utf8_lossy(&bytes[..size]);
            let Some(text) = message.strip_prefix("STATUS=") else {
                assert!(message.starts_with(state), "{message}");
                return status;
            };
            text.trim().clone_into(&mut status);
        }
    }
}

#[test]
fn abstract_socket_is_notified() {
    use std::os::linux::net::SocketAddrExt as _;
    let dir = scratch();
    let name = dir.path().display().to_string();
    let address = std::os::unix::net::SocketAddr::from_abstract_name(&name).unwrap();
    let manager = Manager(UnixDatagram::bind_addr(&address).unwrap());
    manager.0.set_read_timeout(Some(TIMEOUT)).unwrap();
    let variable = format!("NOTIFY_SOCKET=@{name}");
    let _node = Setup::new(dir.path().join("data")).under(&["env", &variable]).start();
    manager.receive("READY=1");
}

#[test]
fn systemd_is_notified_of_readiness_and_shutdown() {
    let dir = scratch();
    let (manager, setup) = Manager::with_node(dir.path());
    let node = setup.start();
    manager.receive("READY=1");
    node.signal(libc::SIGHUP);
    manager.receive("RELOADING=1\nMONOTONIC_USEC=");
    manager.receive("READY=1");
    let _ = node.terminate();
    assert_eq!(manager.receive("STOPPING=1"), "stopped: SIGTERM");
}

#[test]
fn waiting_node_ends_its_start_and_reports_the_reason() {
    let dir = scratch();
    let (manager, setup) = Manager::with_node(dir.path());
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let _node = setup.with("join", &silent.local_addr().unwrap().to_string()).spawn();
    schedule::release_slot();
    let status = manager.receive("READY=1");
    assert!(status.starts_with("waiting for a node"), "{status}");
}

#[test]
#[ignore = "needs root"]
fn drained_node_with_a_failed_drive_exits_successfully() {
    let dir = scratch();
    let volumes = ["a", "b"].map(|name| Volume::mount(&dir.path().join(name)));
    let mut node = on_drives(dir.path(), &["a", "b"]).start();
    volumes[1].fail();
    node.await_log("the disk has failed");
    for key in 0..20 {
        let _ = annulus([
            "put",
            &key.to_string(),
            "value",
            "--timeout=200ms",
            "--addr",
            &node.client.to_string(),
        ]);
    }
    let _ = node.cli(&["drain", "1", "--for", "1h", "--force"]).expect_code(0);
    assert!(node.wait(TIMEOUT).unwrap().success(), "{}", node.stderr());
}

#[test]
fn shard_returns_to_its_core_once_that_is_allowed() {
    let (dir, mask) = (scratch(), Host::probe().cores_allowed);
    let [own, other, ..] = mask[..] else { return };
    let node = Setup::new(dir.path().join("data")).with("cores", &own.to_string()).start();
    let pid = node.pid().to_string();
    let threads = || fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let reset_to = |cores: &[usize]| {
        for thread in threads() {
            // This fails for a thread that has ended.
            plain_command("taskset")
                .args(["-pc", &format_core_list(cores)])
                .arg(thread.file_name())
                .output()
                .unwrap();
        }
    };
    reset_to(&[other]);
    node.await_log("the shard was moved off its cores");
    reset_to(&mask);
    eventually("the shard is pinned", TIMEOUT, || {
        let mut all = threads().filter_map(|it| fs::read_to_string(it.path().join("status")).ok());
        all.any(|it| {
            it.contains("annulus-0") && it.contains(&format!("Cpus_allowed_list:\t{own}\n"))
        })
    });
}
