//! `annulus dev`: a test cluster of real processes on this machine.
//!
//! ```text
//! DIR/node-1/          data directory
//! DIR/node-1.log       its stderr
//! DIR/node-1.pid       its process id, while it runs
//! DIR/node-1.ready     marker: it serves
//! DIR/node-0.pid       process id of the keeper, which holds a lock on the file while it runs
//! DIR/node-1.stopped   marker: the node is to be stopped
//! DIR/node-4.added     marker: the node has joined later, see `dev/added.rs`
//! DIR/founders         number of nodes that the cluster began with
//! ```
//!
//! One process, the keeper, starts and stops the nodes as the marker files demand; `--stop` and `--start`
//! only write and remove markers and wait. Invariant: a node that has ended by itself or was killed stays
//! down until it is started again; when the keeper ends, so do its nodes.

mod added;
mod keeper;
mod redis;

use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use annulus_net::client::{BlockingClient, ClientOptions};
use annulus_tuning::host::Host;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::cli::arguments::DevArguments;
use crate::cli::output::{self, print_error};
use crate::cli::{Exit, Failure, Outcome};

/// Interval at which the keeper checks its nodes, and a waiting command the files.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How often a new cluster is asked to finalize, with a pause of [`CHECK_INTERVAL`] in between.
const FINALIZE_ATTEMPTS: u32 = 100;
/// Number of checks until a node must be ready, stopped, or killed: 30 s.
const CHECKS_MAX: u32 = 600;
/// Number of checks until the ports of a killed node must be free: 2 s.
const PORT_CHECKS_MAX: u32 = 40;
/// Distance between the ports of two nodes.
const PORT_STEP: u16 = 10;

pub(super) fn run(arguments: DevArguments) -> Outcome {
    let cluster = Cluster { dir: arguments.data_dir.clone() };
    match (arguments.stop, arguments.start) {
        (Some(node), _) => cluster.stop(node),
        (_, Some(node)) => cluster.start(node),
        _ if arguments.add => cluster.add(arguments.scale),
        _ if arguments.remove => cluster.remove(),
        (None, None) => cluster.keep(&arguments),
    }
}

/// The files of a cluster.
struct Cluster {
    dir: PathBuf,
}

impl Cluster {
    fn node_dir(&self, node: u32) -> PathBuf {
        self.dir.join(format!("node-{node}"))
    }

    fn file(&self, node: u32, what: &str) -> PathBuf {
        self.dir.join(format!("node-{node}.{what}"))
    }

    /// Whether a keeper runs. A process id alone does not prove it: after a crash or a restart of the machine
    /// or container it may belong to another process.
    fn is_kept(&self) -> bool {
        let Ok(file) = File::open(self.file(0, "pid")) else { return false };
        if matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
            return true;
        }
        // A child that is being started shares the file, so closing it may not release the lock.
        let _ = file.unlock();
        // The keeper of an older release holds no lock.
        self.pid(0).is_some_and(|pid| keeper::works(pid, "dev", &self.dir))
    }

    /// Makes this process the keeper, while the returned file is open.
    fn become_keeper(&self) -> Result<File, Failure> {
        fs::create_dir_all(&self.dir).map_err(|error| io_failure(&self.dir, &error))?;
        let path = self.file(0, "pid");
        let failed = |error: io::Error| io_failure(&path, &error);
        let mut options = File::options();
        let mut file =
            options.create(true).truncate(false).write(true).open(&path).map_err(failed)?;
        let is_free = match file.try_lock() {
            Ok(()) => !self.pid(0).is_some_and(|pid| keeper::works(pid, "dev", &self.dir)),
            Err(TryLockError::WouldBlock) => false,
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        };
        if !is_free {
            let dir = self.dir.display();
            return Err(Failure::usage(format!("a cluster is already running in {dir}")));
        }
        let own = std::process::id().to_string();
        file.set_len(0).and_then(|()| file.write_all(own.as_bytes())).map_err(failed)?;
        Ok(file)
    }

    fn pid(&self, node: u32) -> Option<libc::pid_t> {
        fs::read_to_string(self.file(node, "pid")).ok()?.trim().parse().ok()
    }

    fn is_ready(&self, node: u32) -> bool {
        self.file(node, "ready").exists()
    }

    /// The node's process has ended.
    fn note_end(&self, node: u32) {
        // The marker is missing if it ended before it served.
        let _ = fs::remove_file(self.file(node, "ready"));
        let _ = fs::remove_file(self.file(node, "pid"));
    }

    /// `--stop`: writes the marker, and waits until the node has stopped.
    fn stop(&self, node: u32) -> Outcome {
        self.check(node)?;
        let marker = self.file(node, "stopped");
        fs::write(&marker, b"").map_err(|error| io_failure(&marker, &error))?;
        wait_until("the node did not stop in time", || self.pid(node).is_none())
    }

    /// `--start`: removes the marker, and waits until the node runs.
    fn start(&self, node: u32) -> Outcome {
        self.check(node)?;
        // If the node was just killed, the keeper is about to notice it and to write the marker.
        let is_seen = || !self.pid(node).is_some_and(has_ended);
        wait_until("the running `annulus dev` did not respond", is_seen)?;
        match fs::remove_file(self.file(node, "stopped")) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(io_failure(&self.file(node, "stopped"), &error));
            }
            _ => {}
        }
        wait_until("the node did not start in time; see its log", || self.is_ready(node))
    }

    /// Checks that the node exists and that a keeper runs.
    fn check(&self, node: u32) -> Result<(), Failure> {
        if !self.is_kept() {
            let dir = self.dir.display();
            return Err(Failure::usage(format!(
                "no cluster is running in {dir}; start one with `annulus dev --data-dir {dir}`"
            )));
        }
        if node == 0 || !self.dir.join(format!("node-{node}")).exists() {
            return Err(Failure::usage(format!(
                "node {node} does not exist; nodes are numbered from 1"
            )));
        }
        Ok(())
    }

    /// Starts the nodes, keeps them in the wanted state until a signal arrives, then stops them all.
    fn keep(&self, arguments: &DevArguments) -> Outcome {
        added::check_scale(arguments.nodes, arguments.scale)?;
        let keeper = self.become_keeper()?;
        let kept = self.grown(arguments).and_then(|arguments| self.keep_nodes(&arguments));
        // The lock counts, not the file.
        let _ = fs::remove_file(self.file(0, "pid"));
        drop(keeper);
        kept
    }

    /// Applies the arguments to an existing cluster: it keeps its number of founders, and if more nodes are
    /// requested, they join it.
    fn grown(&self, arguments: &DevArguments) -> Result<DevArguments, Failure> {
        let path = self.dir.join("founders");
        let known = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse::<u32>().ok());
        let is_founder = |node: &u32| self.node_dir(*node).exists() && !self.is_added(*node);
        let founders = known.unwrap_or_else(|| match (1..).take_while(is_founder).last() {
            // Older releases did not store it.
            Some(last) => last,
            None => arguments.nodes,
        });
        fs::write(&path, founders.to_string()).map_err(|error| io_failure(&path, &error))?;
        let there = founders + count((founders + 1..).take_while(|node| self.is_added(*node)));
        for node in there + 1..=arguments.nodes {
            let marker = self.file(node, "added");
            fs::write(&marker, b"").map_err(|error| io_failure(&marker, &error))?;
        }
        if there > arguments.nodes {
            print_error(&format!(
                "the cluster in {} already has {there} nodes, so all of them are started; use \
                 `annulus dev --remove` to remove the node that was added last",
                self.dir.display()
            ));
        }
        Ok(DevArguments { nodes: founders, ..arguments.clone() })
    }

    /// Checks that the ports of these nodes are free.
    fn check_ports(&self, base: u16, nodes: &[Node]) -> Result<(), Failure> {
        let ports =
            nodes.iter().flat_map(|node| (0..3).map(|port| address(base, node.number, port)));
        let is_taken = |address: &SocketAddr| {
            TcpListener::bind(address).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
        };
        let addresses: Vec<SocketAddr> = ports.flatten().collect();
        // The kernel frees the ports of a killed node with a delay.
        let are_free = || !addresses.iter().any(is_taken);
        if (0..PORT_CHECKS_MAX).any(|_| {
            are_free() || {
                pause();
                false
            }
        }) {
            return Ok(());
        }
        let taken: Vec<String> = addresses
            .iter()
            .filter(|address| is_taken(address))
            .map(|address| address.port().to_string())
            .collect();
        let (are, free) =
            (if taken.len() == 1 { "port" } else { "ports" }, base.saturating_add(100));
        Err(Failure::new(
            Exit::NotStarted,
            format!(
                "{are} {} of 127.0.0.1 in use, perhaps by another `annulus dev`; stop that \
                 process, or use --base-port {free}",
                taken.join(", ")
            ),
        ))
    }

    fn keep_nodes(&self, arguments: &DevArguments) -> Outcome {
        let stop = Arc::new(AtomicBool::new(false));
        // When the terminal closes, the keeper stops the nodes, unless it was started to survive that
        // (nohup).
        let hang_up = (!ignores_hang_up()).then_some(SIGHUP);
        for signal in [SIGINT, SIGTERM].into_iter().chain(hang_up) {
            signal_hook::flag::register(signal, Arc::clone(&stop))
                .map_err(|error| Failure::usage(format!("cannot handle signals: {error}")))?;
        }
        let (sender, receiver) = mpsc::channel();
        let mut nodes: Vec<Node> = Vec::new();
        let hook = arguments.scale.map(|most| self.write_hook(most)).transpose()?;
        let is_kept = |number: u32| number <= arguments.nodes || self.is_added(number);
        for number in (1..).take_while(|number| is_kept(*number)) {
            let _ = fs::remove_file(self.file(number, "stopped"));
            if let Some(pid) = self.pid(number) {
                keeper::end_orphan(pid, &self.node_dir(number));
            }
            self.note_end(number);
            nodes.push(Node { number, child: None });
        }
        // The nodes of a killed keeper are about to end.
        let is_free = || nodes.iter().all(|node| !keeper::is_used(&self.node_dir(node.number)));
        wait_until(
            "nodes of an earlier `annulus dev` are still running in this directory",
            is_free,
        )?;
        self.check_ports(arguments.base_port, &nodes)?;
        let is_new = !self.node_dir(1).exists();
        let mut ready = 0;
        let mut is_reported = false;
        let failed = loop {
            let mut failed = None;
            let next = nodes.last().map_or(1, |last| last.number + 1);
            if is_kept(next) {
                nodes.push(Node { number: next, child: None });
            }
            if let Some(left) = nodes.pop_if(|it| it.child.is_none() && !is_kept(it.number)) {
                self.forget(left.number);
            }
            for node in &mut nodes {
                let wanted = !self.file(node.number, "stopped").exists() && is_kept(node.number);
                match node.supervise(self, wanted, (arguments, hook.as_deref()), &sender) {
                    Ok(()) => {}
                    // Until all nodes are ready, one that cannot start ends the command.
                    Err(failure) if !is_reported => failed = Some(failure),
                    Err(failure) => print_error(&failure.message),
                }
            }
            while let Ok((number, line)) = receiver.try_recv() {
                print_line(&line);
                if self.is_added(number) {
                    let client = line.split_once("client=").map_or("", |(_, rest)| rest);
                    let client = client.split(' ').next().unwrap_or_default();
                    let path = self.file(number, "added");
                    fs::write(&path, client).map_err(|error| io_failure(&path, &error))?;
                }
                let path = self.file(number, "ready");
                fs::write(&path, b"").map_err(|error| io_failure(&path, &error))?;
                ready += 1;
            }
            if !is_reported && ready == nodes.len() {
                is_reported = true;
                if is_new && arguments.nodes > 1 {
                    finalize(arguments.base_port, &stop);
                }
                print_line(&format!("cluster ready nodes={ready}"));
                let port = arguments.base_port;
                output::print_notice(&format!(
                    "try `annulus put k v --addr 127.0.0.1:{port}` in another terminal. Ctrl-C \
                     stops the nodes, and the same command starts them again"
                ));
            }
            if stop.load(Ordering::Relaxed) || failed.is_some() {
                break failed;
            }
            pause();
        };
        for node in &mut nodes {
            node.end(self);
        }
        match failed {
            Some(failure) => Err(Failure::new(Exit::NotStarted, failure.message)),
            None => Ok(Exit::Success),
        }
    }
}

/// Makes sure that a new cluster has the newest formats before it is reported as ready. The nodes enable them by
/// themselves, but wait for that only for a limited time.
fn finalize(base_port: u16, stop: &AtomicBool) {
    let attempt = || {
        let options = ClientOptions::new([format!("127.0.0.1:{base_port}")]);
        BlockingClient::connect(options)?.admin("finalize", "{}", None)
    };
    // The nodes are ready before all of their links are up.
    for left in (0..FINALIZE_ATTEMPTS).rev() {
        match attempt() {
            Err(_) if left > 0 && !stop.load(Ordering::Relaxed) => pause(),
            Err(error) => {
                return print_error(&format!(
                    "cannot enable users and truncation: {error}; run `annulus finalize`"
                ));
            }
            Ok(_) => return,
        }
    }
}

/// Whether this process was started to survive its terminal.
fn ignores_hang_up() -> bool {
    let mut action = std::mem::MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: a writable struct of the right type; no new action is given, so none is changed.
    let answer = unsafe { libc::sigaction(SIGHUP, std::ptr::null(), action.as_mut_ptr()) };
    // SAFETY: zero-initialised, and filled by the call if it succeeded.
    answer == 0 && unsafe { action.assume_init() }.sa_sigaction == libc::SIG_IGN
}

/// One node's process.
struct Node {
    number: u32,
    child: Option<Child>,
}

impl Node {
    /// Starts or stops the process as wanted, and notices its end.
    fn supervise(
        &mut self,
        cluster: &Cluster,
        wanted: bool,
        how: (&DevArguments, Option<&Path>),
        sender: &mpsc::Sender<(u32, String)>,
    ) -> Result<(), Failure> {
        let number = self.number;
        let Some(child) = &mut self.child else {
            if wanted {
                let mut child = spawn(cluster, number, how).map_err(|error| {
                    Failure::usage(format!("cannot start node {number}: {error}"))
                })?;
                let path = cluster.file(number, "pid");
                if let Err(error) = fs::write(&path, child.id().to_string()) {
                    terminate(&child);
                    return Err(Failure::usage(format!("{}: {error}", path.display())));
                }
                if let Some(stdout) = child.stdout.take() {
                    listen(number, stdout, sender.clone());
                }
                self.child = Some(child);
            }
            return Ok(());
        };
        if !wanted {
            terminate(child);
        }
        if let Ok(Some(status)) = child.try_wait() {
            self.child = None;
            if wanted {
                // Only `--start` restarts it: a broken node would be restarted for ever. That command removes the
                // marker as soon as the process id is gone, so the marker is written first.
                let _ = fs::write(cluster.file(number, "stopped"), b"");
            }
            cluster.note_end(number);
            let has_left = status.success() && cluster.is_added(number);
            if wanted && !has_left {
                let log = cluster.file(number, "log");
                return Err(Failure::usage(format!(
                    "node {number} exited ({status}); see {}, and restart the node with `annulus \
                     dev --start {number}`",
                    log.display()
                )));
            }
        }
        Ok(())
    }

    /// Stops the process, and kills it if it does not end in time.
    fn end(&mut self, cluster: &Cluster) {
        let Some(mut child) = self.child.take() else { return };
        terminate(&child);
        for _ in 0..CHECKS_MAX {
            if !matches!(child.try_wait(), Ok(None)) {
                break;
            }
            pause();
        }
        // No effect on a process that has ended.
        let _ = child.kill();
        let _ = child.wait();
        cluster.note_end(self.number);
    }
}

fn count(nodes: impl Iterator<Item = u32>) -> u32 {
    nodes.fold(0, |count, _| count + 1)
}

fn address(base: u16, node: u32, port: u16) -> Option<SocketAddr> {
    let step = u16::try_from(node - 1).ok()?.checked_mul(PORT_STEP)?;
    let port = base.checked_add(step)?.checked_add(port)?;
    Some(SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port))
}

fn spawn(
    cluster: &Cluster,
    node: u32,
    (arguments, hook): (&DevArguments, Option<&Path>),
) -> io::Result<Child> {
    let port = |node, port| {
        address(arguments.base_port, node, port)
            .map(|address| address.to_string())
            .ok_or_else(|| io::Error::other("the ports would exceed 65535; lower --base-port"))
    };
    let member = |node| {
        let dc = data_centre(node, arguments.nodes, arguments.dcs);
        Ok(format!("{}@{dc}/rack{node}", port(node, 1)?))
    };
    // Founders get the peer addresses of all founders, later nodes their client addresses.
    let peers: io::Result<Vec<String>> = match node > arguments.nodes {
        true => (1..=arguments.nodes).map(|node| port(node, 0)).collect(),
        false => (1..=arguments.nodes).map(member).collect(),
    };
    let log = File::options().create(true).append(true).open(cluster.file(node, "log"))?;
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("serve").args(["--data-dir".into(), cluster.dir.join(format!("node-{node}"))]);
    command.args(["--listen", &port(node, 0)?, "--peer-listen", &port(node, 1)?]);
    command.args(["--admin-listen", &port(node, 2)?]);
    let rack = format!("rack{node}");
    let core = core_of(node, &Host::probe().cores_usable());
    if !is_given("--shards", &arguments.serve) && !is_given("--cores", &arguments.serve) {
        command.args(["--shards", "1", "--cores", &core]);
    }
    let usual = [("--spin", "0s"), ("--memory", "512MiB"), ("--rack", &rack)];
    for (option, value) in usual {
        if !is_given(option, &arguments.serve) {
            command.args([option, value]);
        }
    }
    if arguments.nodes > 1 || node > arguments.nodes {
        command.args(["--join", &peers?.join(",")]);
    }
    if arguments.dcs > 1 {
        command.args(["--dc", &data_centre(node, arguments.nodes, arguments.dcs)]);
    }
    if let Some(delay) = arguments.wan_delay {
        command.args(["--wan-delay", &delay.to_string()]);
    }
    if let Some(hook) = hook.filter(|_| !is_given("--scale-hook", &arguments.serve)) {
        command.arg("--scale-hook").arg(hook);
    }
    let offset = u16::try_from(node - 1).map_err(io::Error::other)?.saturating_mul(PORT_STEP);
    command.args(redis::shift_ports(&arguments.serve, offset)?);
    keeper::end_with_keeper(&mut command);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).spawn()
}

/// Assigns consecutive nodes to one data centre, and the same number to each as far as possible. Later nodes
/// go to each data centre in turn.
fn data_centre(node: u32, nodes: u32, dcs: u32) -> String {
    format!("dc{}", 1 + (node - 1) % nodes * dcs.min(nodes) / nodes)
}

/// The core to which a node's one shard is pinned: a different one for each node, as far as possible.
fn core_of(node: u32, usable: &[usize]) -> String {
    usable[(node as usize - 1) % usable.len()].to_string()
}

/// Whether the user gives this option, as `--option value` or `--option=value`.
fn is_given(option: &str, serve: &[OsString]) -> bool {
    serve.iter().filter_map(|word| word.to_str()).any(|word| {
        word.strip_prefix(option).is_some_and(|rest| rest.is_empty() || rest.starts_with('='))
    })
}

/// Reports the ready line, and reads on so that the node never blocks on its output.
fn listen(node: u32, stdout: ChildStdout, sender: mpsc::Sender<(u32, String)>) {
    std::thread::spawn(move || {
        for line in BufReader::new(stdout).lines().map_while(Result::ok) {
            if line.starts_with("annulus ready ") && sender.send((node, line)).is_err() {
                return;
            }
        }
    });
}

fn terminate(child: &Child) {
    if let Ok(pid) = libc::pid_t::try_from(child.id()) {
        // SAFETY: sends a signal to a child that has not been waited for, so its process id is still valid.
        unsafe { libc::kill(pid, libc::SIGTERM) };
    }
}

/// Whether a process has ended, whether or not its parent has waited for it.
fn has_ended(pid: libc::pid_t) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with('Z'))
}

fn wait_until(what: &str, mut done: impl FnMut() -> bool) -> Outcome {
    for _ in 0..CHECKS_MAX {
        if done() {
            return Ok(Exit::Success);
        }
        pause();
    }
    Err(Failure::negative(what))
}

#[expect(clippy::disallowed_methods, reason = "a tool that waits for processes, not a shard")]
fn pause() {
    std::thread::sleep(CHECK_INTERVAL);
}

fn print_line(line: &str) {
    // The cluster keeps running if the reader is gone.
    let _ = writeln!(io::stdout(), "{line}");
}

fn io_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After a keeper was killed, and another process has its process id.
    #[test]
    fn killed_keeper_is_replaced() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let cluster = Cluster { dir: dir.path().to_owned() };
        fs::write(cluster.file(0, "pid"), "1").expect("a file");
        assert!(!cluster.is_kept());
        let keeper = cluster.become_keeper().expect("nobody keeps it");
        assert!(cluster.is_kept() && cluster.become_keeper().is_err());
        keeper.unlock().expect("the lock of this process");
        assert!(!cluster.is_kept());
    }

    #[test]
    fn process_has_ended_after_its_parent_has_waited_for_it() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().expect("a child");
        let pid = libc::pid_t::try_from(child.id()).expect("a process id");
        assert!(!has_ended(pid));
        child.wait().expect("it ends with its input");
        assert!(has_ended(pid));
    }

    #[test]
    fn nodes_are_distributed_over_data_centres() {
        let all = |nodes, dcs| -> Vec<String> {
            (1..=nodes).map(|node| data_centre(node, nodes, dcs)).collect()
        };
        assert_eq!(all(6, 2), ["dc1", "dc1", "dc1", "dc2", "dc2", "dc2"]);
        assert_eq!(all(3, 2), ["dc1", "dc1", "dc2"]);
        assert_eq!(all(2, 3), ["dc1", "dc2"]);
    }

    #[test]
    fn adjacent_nodes_use_different_cores() {
        let cores = [1, 2, 3].map(|node| core_of(node, &[4, 7]));
        assert_eq!(cores, ["4", "7", "4"]);
    }

    #[test]
    fn user_supplied_options_are_not_duplicated() {
        let serve = ["--shards", "2", "--spin=1ms", "--racks"].map(OsString::from);
        assert!(is_given("--shards", &serve) && is_given("--spin", &serve));
        assert!(!is_given("--rack", &serve) && !is_given("--memory", &serve));
    }
}
