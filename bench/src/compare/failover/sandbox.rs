//! The directory, the private network and the private disks in which `failover` runs.
//!
//! Invariants: a [`Firewall`] exists only inside a new network namespace, and [`Mounts`] only inside a new mount
//! namespace that propagates nothing. Only a file system that was mounted there is ever frozen. The kernel removes
//! the namespaces with their last process, so even SIGKILL leaves no rule, mount or loop device.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use crate::compare::process::check_call;
use crate::compare::{file_error, words};
use crate::run::{Failed, is_interrupted};
use crate::terminal::print_message;

/// Distributions assign no groups from here on.
const GROUP_FIRST: u32 = 60_900;
/// An image is sparse, and takes only the space that a node writes.
const DISK_SIZE: u64 = 8 << 30;
/// How long a tool such as `mount` may take, and how long after a signal.
const TOOL_TIME_MAX: Duration = Duration::from_secs(60);
const CLEAN_UP_TIME_MAX: Duration = Duration::from_secs(3);
/// Thaws the disk when stdin closes, and so also after this program is killed. Nothing can kill a node that waits
/// for a frozen disk.
const FREEZE_SCRIPT: &str =
    r#"trap "" HUP INT TERM PIPE; fsfreeze -f "$0" || exit; echo; read -r line; fsfreeze -u "$0""#;

/// Removes its directory when it is dropped.
pub(super) struct Sandbox {
    dir: PathBuf,
    memory: Option<Mounted>,
    /// An error is the reason why the events that need it are skipped.
    pub(super) firewall: io::Result<Firewall>,
    pub(super) mounts: io::Result<Mounts>,
}

impl Sandbox {
    /// Moves this thread, and the threads and processes that it starts later, into new namespaces if it may. Without
    /// a `parent`, the directory is then in memory, so that the nodes do not delay each other on one disk.
    pub(super) fn enter(parent: Option<&Path>) -> Result<Sandbox, Failed> {
        let base = parent.map_or_else(std::env::temp_dir, Path::to_owned);
        let dir = base.join(format!("annulus-failover-{}", std::process::id()));
        let create = || {
            fs::create_dir_all(&base)?;
            fs::DirBuilder::new().mode(0o700).create(&dir)?;
            dir.canonicalize()
        };
        let dir = create().map_err(|error| file_error(&dir, &error))?;
        let mut memory = None;
        let mounts = Mounts::enter().and_then(|mounts| {
            let mount = || Mounted::new(tool("mount -n -t tmpfs -o mode=700 tmpfs"), &dir);
            let mounted = parent.is_none().then(mount).transpose()?;
            let trial = dir.join("trial");
            mounts.disk(&trial)?.freeze_during(|| ())?;
            memory = mounted;
            Ok(mounts)
        });
        Ok(Sandbox { dir, memory, firewall: Firewall::enter(), mounts })
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn is_in_memory(&self) -> bool {
        self.memory.is_some()
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        self.memory = None;
        if let Err(error) = fs::remove_dir_all(&self.dir) {
            print_message(&format!("cannot remove {}: {error}", self.dir.display()));
        }
    }
}

/// The packet filter of the private network.
pub(super) struct Firewall(());

impl Firewall {
    fn enter() -> io::Result<Firewall> {
        require_root()?;
        // A child tries first, because no event could run in a namespace whose loopback stays down.
        run(tool("unshare --net ip link set lo up").gid(GROUP_FIRST))?;
        unshare(libc::CLONE_NEWNET)?;
        run(&mut tool("ip link set lo up"))?;
        let firewall = Firewall(());
        firewall
            .drop_during(&[format!("meta skgid {GROUP_FIRST} numgen random mod 100 < 5")], || ())?;
        Ok(firewall)
    }

    /// Group IDs for the nodes, by which a rule recognizes their sockets.
    pub(super) fn groups(&self) -> impl Iterator<Item = u32> {
        GROUP_FIRST..
    }

    /// Drops the packets that meet any of these matches of nftables. They are dropped on arrival: TCP would notice
    /// a drop on departure, unlike one in a real network.
    pub(super) fn drop_during<R>(
        &self,
        matches: &[String],
        wait: impl FnOnce() -> R,
    ) -> io::Result<R> {
        let rules = String::from_iter(matches.iter().flat_map(|it| [it, " meta mark set 1; "]));
        run(tool("nft").arg(format!(
            "table ip annulus_bench {{ chain sent {{ type filter hook output priority 0; {rules}}}; \
             chain received {{ type filter hook input priority 0; meta mark 1 drop; }}; }}"
        )))?;
        let result = wait();
        run(&mut tool("nft delete table ip annulus_bench")).map(|()| result)
    }
}

/// Creates mounts that the host does not see.
pub(super) struct Mounts(());

impl Mounts {
    fn enter() -> io::Result<Mounts> {
        require_root()?;
        unshare(libc::CLONE_NEWNS)?;
        run(&mut tool("mount -n --make-rprivate /")).map(|()| Mounts(()))
    }

    /// Creates `dir` as an empty file system on a loop device.
    pub(super) fn disk(&self, dir: &Path) -> io::Result<Disk> {
        let image = dir.with_extension("img");
        fs::create_dir_all(dir)?;
        File::create_new(&image)?.set_len(DISK_SIZE)?;
        run(tool("mkfs.ext4 -q -N 16384 -E lazy_itable_init=0,lazy_journal_init=0").arg(&image))?;
        let mut mount = tool("mount -n -o loop");
        mount.arg(&image);
        let mounted = Mounted::new(mount, dir)?;
        // The loop device keeps the image until it is unmounted.
        fs::remove_file(&image)?;
        fs::remove_dir(dir.join("lost+found"))?;
        fs::set_permissions(dir, fs::Permissions::from_mode(0o700))?;
        Ok(Disk(mounted))
    }
}

/// The file system of one node.
pub(super) struct Disk(Mounted);

impl Disk {
    /// Blocks all writes.
    pub(super) fn freeze_during<R>(&self, wait: impl FnOnce() -> R) -> io::Result<R> {
        let mut command = tool("sh -c");
        let mut shell =
            command.arg(FREEZE_SCRIPT).arg(&self.0.dir).stdin(Stdio::piped()).spawn()?;
        let frozen = shell.stdout.as_mut().expect("stdout is a pipe").read_exact(&mut [0]);
        let result = frozen.map(|()| wait());
        // Closes stdin first.
        check_output("fsfreeze", shell.wait_with_output()).and(result)
    }
}

/// Unmounted when it is dropped.
struct Mounted {
    dir: PathBuf,
}

impl Mounted {
    fn new(mut mount: Command, dir: &Path) -> io::Result<Mounted> {
        let device_before = fs::metadata(dir)?.dev();
        run(mount.arg(dir))?;
        // Freezing a plain directory would freeze the file system around it.
        if fs::metadata(dir)?.dev() == device_before {
            return Err(io::Error::other(format!("`mount` did not mount {}", dir.display())));
        }
        Ok(Mounted { dir: dir.to_owned() })
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if let Err(error) = run(tool("umount -n -l").arg(&self.dir)) {
            print_message(&error.to_string());
        }
    }
}

fn require_root() -> io::Result<()> {
    // SAFETY: the call takes no argument and cannot fail.
    let user = unsafe { libc::geteuid() };
    if user == 0 { Ok(()) } else { Err(io::Error::other("it requires root")) }
}

fn unshare(namespace: libc::c_int) -> io::Result<()> {
    // SAFETY: the call takes no pointer, and open descriptors stay valid in a new namespace.
    let result = check_call(unsafe { libc::unshare(namespace) });
    result.map_err(|error| io::Error::other(format!("cannot create a namespace: {error}")))
}

/// A command in a process group of its own, so that Ctrl-C does not leave its work half done.
fn tool(line: &str) -> Command {
    let line = words(line);
    let mut command = Command::new(&line[0]);
    command.args(&line[1..]).process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn run(command: &mut Command) -> io::Result<()> {
    let output = command.spawn().and_then(|child| wait_within(child, TOOL_TIME_MAX));
    check_output(&command.get_program().to_string_lossy(), output)
}

/// Waits for a tool whose output fits into its pipes. After a signal, the tool gets only the time to clean up.
#[expect(
    clippy::disallowed_methods,
    reason = "the benchmark waits in real time, outside any shard"
)]
fn wait_within(mut child: Child, limit: Duration) -> io::Result<Output> {
    let began = Instant::now();
    while child.try_wait()?.is_none() {
        let limit = if is_interrupted() { limit.min(CLEAN_UP_TIME_MAX) } else { limit };
        if began.elapsed() >= limit {
            // A process that is blocked in the kernel may never end, so it is not waited for.
            child.kill()?;
            return Err(io::Error::other(format!("it did not end within {limit:?}")));
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    child.wait_with_output()
}

fn check_output(program: &str, output: io::Result<Output>) -> io::Result<()> {
    let reason = match output {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => {
            let errors = String::from_utf8_lossy(&output.stderr);
            errors.lines().next().map_or_else(|| output.status.to_string(), str::to_owned)
        }
        Err(error) => error.to_string(),
    };
    Err(io::Error::other(format!("`{program}` failed: {reason}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_tool_fails_at_its_limit() {
        let error = wait_within(tool("sleep 600").spawn().unwrap(), Duration::from_millis(20));
        assert_eq!(error.unwrap_err().to_string(), "it did not end within 20ms");
    }

    #[test]
    fn plain_directory_never_counts_as_mounted() {
        let dir = tempfile::tempdir().unwrap();
        let error = Mounted::new(tool("true"), dir.path()).err().unwrap();
        assert!(error.to_string().contains("did not mount"), "{error}");
    }
}
