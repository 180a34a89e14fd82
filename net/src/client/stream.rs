//! The stream of bytes to and from one server: TCP, or TLS over it.
//!
//! Invariant: one thread at a time writes, so records leave in the order in which they were encrypted; another
//! thread may read meanwhile.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::borrow::Cow;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::tls::TlsSession;

const READ_SIZE: usize = 64 << 10;
/// Longest time that one write to the socket blocks.
const WRITE_WAIT: Duration = Duration::from_millis(20);
/// A socket that accepts nothing for this long has failed.
const STALL_TIME_MAX: Duration = Duration::from_secs(10);

pub(super) struct Stream {
    socket: TcpStream,
    tls: Option<Mutex<TlsSession>>,
    /// What [`Stream::write_briefly`] has left, already encrypted.
    unsent: Mutex<Vec<u8>>,
}

/// Memory of the reading thread.
pub(super) struct ReadBuffer {
    bytes: Vec<u8>,
    plain: Vec<u8>,
}

impl ReadBuffer {
    pub(super) fn new() -> ReadBuffer {
        ReadBuffer { bytes: vec![0; READ_SIZE], plain: Vec::new() }
    }
}

impl Stream {
    pub(super) fn new(socket: TcpStream, tls: Option<TlsSession>) -> io::Result<Stream> {
        socket.set_write_timeout(Some(WRITE_WAIT))?;
        Ok(Stream { socket, tls: tls.map(Mutex::new), unsent: Mutex::default() })
    }

    /// Waits for bytes, and returns them; none when the server has closed the connection.
    pub(super) fn read<'a>(&self, buffer: &'a mut ReadBuffer) -> io::Result<&'a [u8]> {
        loop {
            let read = match (&self.socket).read(&mut buffer.bytes) {
                Ok(read) => read,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            let Some(tls) = &self.tls else { return Ok(&buffer.bytes[..read]) };
            buffer.plain.clear();
            lock(tls)
                .receive(&mut buffer.bytes[..read], &mut buffer.plain)
                .map_err(io::Error::other)?;
            if read == 0 || !buffer.plain.is_empty() {
                break;
            }
        }
        Ok(&buffer.plain)
    }

    pub(super) fn write_all(&self, bytes: &[u8]) -> io::Result<()> {
        self.send_all(&self.encrypted(bytes)?)
    }

    /// Writes what the socket accepts within [`WRITE_WAIT`], and returns whether that was all. If
    /// not, the next write must be [`Stream::write_unsent`].
    pub(super) fn write_briefly(&self, bytes: &[u8]) -> io::Result<bool> {
        let bytes = self.encrypted(bytes)?;
        let rest = &bytes[self.send(&bytes)?..];
        if !rest.is_empty() {
            *lock(&self.unsent) = rest.to_vec();
        }
        Ok(rest.is_empty())
    }

    pub(super) fn write_unsent(&self) -> io::Result<()> {
        let unsent = std::mem::take(&mut *lock(&self.unsent));
        self.send_all(&unsent)
    }

    fn encrypted<'a>(&self, bytes: &'a [u8]) -> io::Result<Cow<'a, [u8]>> {
        let Some(tls) = &self.tls else { return Ok(Cow::Borrowed(bytes)) };
        let mut records = Vec::new();
        lock(tls).send(bytes, &mut records).map_err(io::Error::other)?;
        Ok(Cow::Owned(records))
    }

    fn send_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        let mut stalled = Duration::ZERO;
        while !bytes.is_empty() {
            let sent = self.send(bytes)?;
            stalled = if sent == 0 { stalled + WRITE_WAIT } else { Duration::ZERO };
            if stalled >= STALL_TIME_MAX {
                return Err(ErrorKind::TimedOut.into());
            }
            bytes = &bytes[sent..];
        }
        Ok(())
    }

    /// Returns the number of bytes written; 0 after a timeout or a signal.
    fn send(&self, bytes: &[u8]) -> io::Result<usize> {
        (&self.socket).write(bytes).or_else(|error| match error.kind() {
            ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted => Ok(0),
            _ => Err(error),
        })
    }

    pub(super) fn set_read_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.socket.set_read_timeout(timeout)
    }

    /// Ends the connection. It may have ended already.
    pub(super) fn close(&self) {
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
