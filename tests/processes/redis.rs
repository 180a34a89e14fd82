//! The port for clients of Redis: their requests as bytes, with the replies that they wait for. `tests/clients` has the
//! clients themselves.

mod cluster;
mod commands;
mod memory;
mod permissions;
mod rename;
mod scripts;
mod tracking;
mod transactions;

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::support::nodes::free_ports;
use crate::support::server::{Server, Setup};

const PATIENCE: Duration = Duration::from_secs(120);

/// A connection that compares bytes.
pub(crate) struct Client(TcpStream);

impl Client {
    pub(crate) fn new(address: SocketAddr) -> Client {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        Client(stream)
    }

    fn read(&mut self, size: usize) -> String {
        let mut bytes = Vec::new();
        let result = (&self.0).take(size as u64).read_to_end(&mut bytes);
        assert_eq!(bytes.len(), size, "{result:?} after \"{}\"", bytes.escape_ascii());
        String::from_utf8(bytes).unwrap()
    }

    /// Sends lines, and expects these replies, all in one piece.
    #[track_caller]
    pub(crate) fn expect_replies(&mut self, lines: &str, replies: &str) {
        self.0.write_all(format!("{}\r\n", lines.replace('|', "\r\n")).as_bytes()).unwrap();
        let expected = format!("{}\r\n", replies.replace('|', "\r\n"));
        assert_eq!(self.read(expected.len()), expected, "{lines}");
    }

    /// Sends a line, and returns the first line of the reply.
    pub(crate) fn line(&mut self, line: &str) -> String {
        self.0.write_all(format!("{line}\r\n").as_bytes()).unwrap();
        self.reply().expect("the server answers")
    }

    /// The next line; `None` if the connection has ended.
    fn reply(&mut self) -> Option<String> {
        let (mut reply, mut next) = (Vec::new(), [0]);
        while !reply.ends_with(b"\r\n") {
            self.0.read_exact(&mut next).ok()?;
            reply.push(next[0]);
        }
        Some(String::from_utf8(reply).unwrap().trim_end().to_owned())
    }
}

fn start(dir: &tempfile::TempDir) -> (Server, SocketAddr) {
    let address = format!("127.0.0.1:{}", free_ports(1, 1));
    let setup = Setup::new(dir.path().join("data")).with("redis-listen", &address);
    (setup.start(), address.parse().unwrap())
}

impl Client {
    fn line_of_reply(&mut self) -> String {
        let mut reply = String::new();
        while !reply.ends_with("\r\n") {
            reply.push_str(&self.read(1));
        }
        reply.trim_end().to_owned()
    }
}

/// Adds a user as the user of `login`, or as the first user. Returns the new login.
fn add_user(server: &Server, login: &str, arguments: &str) -> String {
    user_command(server, login, &format!("add {arguments}"))
}

/// Runs `annulus user` with these arguments, and returns its output.
fn user_command(server: &Server, login: &str, arguments: &str) -> String {
    let mut command = std::process::Command::new(crate::support::server::binary());
    command.arg("user").args(arguments.split(' ')).env("ANNULUS_LOGIN", login);
    let output = command.args(["--addr", &server.client.to_string()]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
}

fn log_in(address: SocketAddr, login: &str) -> Client {
    let mut client = Client::new(address);
    client.expect_replies(&format!("AUTH {}", login.split(['/', '@']).nth(2).unwrap()), "+OK");
    client
}
