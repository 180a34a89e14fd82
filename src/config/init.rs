//! The exchange between `annulus init` and a node that waits with an empty data directory.
//!
//! The node listens on the Unix socket `INIT` in its data directory, so only the directory's owner and root can reach it.
//! The command sends one line, `create` or `replace`. The node decides once with that request, replies with a word and
//! its details, and closes the connection.
//!
//! Invariant: a request is never stored, so it cannot outlast the command and create a cluster later.

use std::fs::{self, File, Permissions};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use annulus_node::start::Request;

/// Name of the socket in the data directory.
pub const SOCKET_NAME: &str = "INIT";

const LINES: [(Request, &str); 2] =
    [(Request::Create, "create\n"), (Request::Replace, "replace\n")];
/// The command sends its request at once.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
const MESSAGE_SIZE_MAX: u64 = 16 << 10;

/// What the node has done with a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It has created the cluster.
    Created {
        /// How many nodes the cluster has once all nodes in `join` have joined.
        nodes: usize,
    },
    /// It has joined the cluster.
    Joined,
    /// It still waits, for this reason. The request may succeed later.
    Waiting(String),
    /// The request cannot succeed, for this reason.
    Refused(String),
}

/// A path of the socket that fits into a socket address, however long the path of the open directory is.
fn socket_path(dir: &File) -> PathBuf {
    format!("/proc/self/fd/{}/{SOCKET_NAME}", dir.as_raw_fd()).into()
}

/// Sends a request to the node in `dir`, and waits up to `timeout` for the outcome.
pub fn request(dir: &Path, request: Request, timeout: Duration) -> io::Result<Outcome> {
    let dir = File::open(dir)?;
    let mut stream = UnixStream::connect(socket_path(&dir))?;
    stream.set_read_timeout(Some(timeout))?;
    let line = LINES.iter().find(|(it, _)| *it == request).map_or("", |(_, line)| line);
    stream.write_all(line.as_bytes())?;
    let mut reply = String::new();
    stream.take(MESSAGE_SIZE_MAX).read_to_string(&mut reply)?;
    match reply.split_once(' ').unwrap_or((&reply, "")) {
        ("created", nodes) => {
            Ok(Outcome::Created { nodes: nodes.parse().map_err(io::Error::other)? })
        }
        ("joined", _) => Ok(Outcome::Joined),
        ("waiting", reason) => Ok(Outcome::Waiting(reason.to_owned())),
        ("refused", reason) => Ok(Outcome::Refused(reason.to_owned())),
        _ => Err(io::ErrorKind::ConnectionReset.into()),
    }
}

/// The node's end of the socket. Dropping it removes the socket.
#[derive(Debug)]
pub struct Listener {
    socket: UnixListener,
    dir: File,
}

/// A command that waits for its outcome.
#[derive(Debug)]
pub struct Caller {
    /// What it requests.
    pub request: Request,
    stream: UnixStream,
}

impl Listener {
    /// Listens in a directory that this process has locked.
    pub fn bind(dir: &Path) -> io::Result<Listener> {
        let dir = File::open(dir)?;
        let path = socket_path(&dir);
        // A killed process leaves its socket. If it cannot be removed, `bind` fails.
        let _ = fs::remove_file(&path);
        let listener = Listener { socket: UnixListener::bind(&path)?, dir };
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        listener.socket.set_nonblocking(true)?;
        Ok(listener)
    }

    /// The next command that is still connected, if there is one.
    #[must_use]
    pub fn accept(&self) -> Option<Caller> {
        self.socket.incoming().map_while(Result::ok).find_map(|mut stream| {
            stream.set_read_timeout(Some(REQUEST_TIMEOUT)).ok()?;
            let mut line = String::new();
            BufReader::new((&stream).take(MESSAGE_SIZE_MAX)).read_line(&mut line).ok()?;
            let (request, _) = LINES.into_iter().find(|(_, it)| *it == line)?;
            // After the command has ended, the read returns 0.
            stream.set_nonblocking(true).ok()?;
            let is_connected = stream.read(&mut [0]).err()?.kind() == io::ErrorKind::WouldBlock;
            is_connected.then_some(Caller { request, stream })
        })
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // A socket without a listener refuses connections, so it does no harm.
        let _ = fs::remove_file(socket_path(&self.dir));
    }
}

impl Caller {
    /// Sends the outcome. The command may have ended meanwhile.
    pub fn reply(mut self, outcome: &Outcome) {
        let reply = match outcome {
            Outcome::Created { nodes } => format!("created {nodes}"),
            Outcome::Joined => "joined".to_owned(),
            Outcome::Waiting(reason) => format!("waiting {reason}"),
            Outcome::Refused(reason) => format!("refused {reason}"),
        };
        let _ = self.stream.write_all(reply.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn init_request_works_in_a_long_path_and_ends_with_its_command() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("d".repeat(200));
        fs::create_dir(&dir).unwrap();
        let listener = Listener::bind(&dir).unwrap();
        request(&dir, Request::Create, Duration::from_millis(1)).unwrap_err();
        assert!(listener.accept().is_none(), "the command has given up");

        let outcome = Outcome::Waiting("for a node".to_owned());
        std::thread::scope(|scope| {
            let command = scope.spawn(|| request(&dir, Request::Replace, Duration::from_secs(60)));
            let caller = std::iter::repeat_with(|| listener.accept()).flatten().next().unwrap();
            assert_eq!(caller.request, Request::Replace);
            caller.reply(&outcome);
            assert_eq!(command.join().unwrap().unwrap(), outcome);
        });
        drop(listener);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    }
}
