//! Passes the requests of `failover` to Cassandra's driver, in a process of `annulus-cassandra client`.
//!
//! `bench/rivals/cassandra/client.go` describes the lines that the processes exchange.
//!
//! Invariant: replies carry IDs, so a late request delays no other.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};

use annulus_net::hex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::REQUEST_TIMEOUT;
use crate::compare::process::START_TIME_MAX;

pub(super) struct CassandraClient {
    driver: Child,
    requests: UnixStream,
    replies: UnixStream,
    last_id: Cell<u64>,
    callers: RefCell<BTreeMap<u64, oneshot::Sender<String>>>,
}

impl Drop for CassandraClient {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.driver.kill().and_then(|()| self.driver.wait());
    }
}

impl CassandraClient {
    /// Starts the driver, and waits until it has connected.
    pub(super) fn start(mut command: Command) -> io::Result<CassandraClient> {
        let ((requests, input), (replies, output)) = (UnixStream::pair()?, UnixStream::pair()?);
        requests.set_write_timeout(Some(REQUEST_TIMEOUT))?;
        replies.set_read_timeout(Some(START_TIME_MAX))?;
        let driver = command.stdin(OwnedFd::from(input)).stdout(OwnedFd::from(output)).spawn()?;
        // Its copies of the sockets would hide the driver's exit.
        drop(command);
        let (last_id, callers) = Default::default();
        let client = CassandraClient { driver, requests, replies, last_id, callers };
        let mut line = String::new();
        BufReader::new(&client.replies).read_line(&mut line)?;
        if line != "ready\n" {
            return Err(io::Error::other("Cassandra's driver did not connect"));
        }
        client.replies.set_nonblocking(true)?;
        Ok(client)
    }

    /// Ends only if the driver fails. Calls complete only while this future is polled.
    pub(super) async fn receive_replies(&self) -> io::Result<()> {
        let stream = tokio::net::UnixStream::from_std(self.replies.try_clone()?)?;
        let (mut input, mut buffer) = (Vec::new(), [0; 4096]);
        loop {
            stream.readable().await?;
            match stream.try_read(&mut buffer) {
                Ok(0) => return Err(io::Error::other("Cassandra's driver has ended")),
                Ok(size) => input.extend_from_slice(&buffer[..size]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            while let Some(end) = input.iter().position(|byte| *byte == b'\n') {
                self.complete(&String::from_utf8_lossy(&input[..end]))?;
                input.drain(..=end);
            }
        }
    }

    /// A read ignores the value, and fails if the key does not exist.
    pub(super) async fn call(&self, kind: &str, key: &[u8], value: &[u8]) -> io::Result<()> {
        let (id, (caller, reply)) = (self.last_id.get() + 1, oneshot::channel());
        self.last_id.set(id);
        let line = format!("{id} {kind} {} {}\n", hex::encode(key), hex::encode(value));
        (&self.requests).write_all(line.as_bytes())?;
        self.callers.borrow_mut().insert(id, caller);
        let reply = timeout(REQUEST_TIMEOUT, reply).await;
        self.callers.borrow_mut().remove(&id);
        match reply {
            Ok(Ok(message)) if message == "ok" => Ok(()),
            Ok(Ok(message)) => Err(io::Error::other(message)),
            _ => Err(io::Error::other("no node completed the request before the timeout")),
        }
    }

    fn complete(&self, line: &str) -> io::Result<()> {
        let parsed = line.split_once(' ').and_then(|(id, rest)| Some((id.parse().ok()?, rest)));
        let invalid = || io::Error::other(format!("invalid reply `{line}` of Cassandra's driver"));
        let (id, message) = parsed.ok_or_else(invalid)?;
        // The call may have timed out.
        let _ = self.callers.borrow_mut().remove(&id).map(|it| it.send(message.to_owned()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join3;

    use super::*;

    fn start(script: &str) -> io::Result<CassandraClient> {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        CassandraClient::start(command)
    }

    #[test]
    fn replies_reach_their_callers_in_any_order() {
        let client = start("echo ready; read id rest; read second; echo $second; echo $id ok");
        let client = client.unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let call = |kind| client.call(kind, b"A", b"B");
        let (first, second, driver) =
            runtime.block_on(join3(call("lww-get"), call("lww-put"), client.receive_replies()));
        first.unwrap();
        assert_eq!(second.unwrap_err().to_string(), "lww-put 41 42");
        assert_eq!(driver.unwrap_err().to_string(), "Cassandra's driver has ended");
    }

    #[test]
    fn driver_that_exits_fails_the_start() {
        assert!(start("exit 1").is_err_and(|error| error.to_string().contains("did not connect")));
    }
}
