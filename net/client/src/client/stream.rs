//! The stream of bytes to and from one server: TCP, or TLS over it. No call blocks.
//!
//! Invariant: an [`Output`] is refilled only when it is empty, so records leave in the order in which
//! they were encrypted. One thread may read while another one writes.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::Mutex;

use super::threads::lock;
use crate::tls::TlsSession;

const READ_SIZE: usize = 128 << 10;

pub(super) struct Stream {
    socket: TcpStream,
    tls: Option<Mutex<TlsSession>>,
}

/// Memory of a reading thread, for all of its streams.
pub(super) struct ReadBuffer {
    bytes: Vec<u8>,
    plain: Vec<u8>,
}

/// The result of one read.
pub(super) enum Input<'a> {
    /// `plain` is empty if no TLS record is complete. `is_all`: the socket had no more bytes.
    Bytes {
        plain: &'a [u8],
        is_all: bool,
    },
    WouldBlock,
    /// The server has closed the connection.
    Closed,
}

/// Bytes on their way to the socket.
#[derive(Default)]
pub(super) struct Output {
    /// Plaintext that was taken to be encrypted.
    plain: Vec<u8>,
    /// What the socket receives, of which `sent` bytes are written.
    wire: Vec<u8>,
    sent: usize,
}

impl ReadBuffer {
    pub(super) fn new() -> ReadBuffer {
        ReadBuffer { bytes: vec![0; READ_SIZE], plain: Vec::new() }
    }
}

impl Output {
    pub(super) fn is_empty(&self) -> bool {
        self.sent == self.wire.len()
    }

    /// Takes the bytes of `plain` in exchange for an empty buffer. [`Stream::encode`] must follow.
    pub(super) fn take_from(&mut self, plain: &mut Vec<u8>) {
        assert!(self.is_empty() && self.plain.is_empty());
        std::mem::swap(&mut self.plain, plain);
    }

    /// Frees the memory above `size` bytes per buffer, unless bytes are unsent.
    pub(super) fn shrink_to(&mut self, size: usize) {
        if self.is_empty() {
            self.wire.clear();
            self.sent = 0;
            self.wire.shrink_to(size);
            self.plain.shrink_to(size);
        }
    }
}

impl Stream {
    /// `socket` must be non-blocking.
    pub(super) fn new(socket: TcpStream, tls: Option<TlsSession>) -> Stream {
        Stream { socket, tls: tls.map(Mutex::new) }
    }

    pub(super) fn socket(&self) -> &TcpStream {
        &self.socket
    }

    pub(super) fn is_handshaking(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| lock(tls).is_handshaking())
    }

    /// Reads once. An error of TLS contains the `rustls::Error`.
    pub(super) fn read<'a>(&self, buffer: &'a mut ReadBuffer) -> io::Result<Input<'a>> {
        let size = match without_blocking(|| (&self.socket).read(&mut buffer.bytes))? {
            None => return Ok(Input::WouldBlock),
            Some(0) => return Ok(Input::Closed),
            Some(size) => size,
        };
        let is_all = size < buffer.bytes.len();
        let bytes = &mut buffer.bytes[..size];
        let Some(tls) = &self.tls else { return Ok(Input::Bytes { plain: bytes, is_all }) };
        buffer.plain.clear();
        lock(tls).receive(bytes, &mut buffer.plain).map_err(io::Error::other)?;
        Ok(Input::Bytes { plain: &buffer.plain, is_all })
    }

    /// Prepares the plaintext that an empty `output` has taken, after any records of TLS itself.
    pub(super) fn encode(&self, output: &mut Output) -> io::Result<()> {
        assert!(output.is_empty());
        output.wire.clear();
        output.sent = 0;
        let Some(tls) = &self.tls else {
            std::mem::swap(&mut output.wire, &mut output.plain);
            return Ok(());
        };
        let encrypted = lock(tls).send(&output.plain, &mut output.wire);
        output.plain.clear();
        encrypted.map_err(io::Error::other)
    }

    /// Writes once. Returns false if the socket is full.
    pub(super) fn write(&self, output: &mut Output) -> io::Result<bool> {
        match without_blocking(|| (&self.socket).write(&output.wire[output.sent..]))? {
            None => Ok(false),
            Some(0) => Err(ErrorKind::WriteZero.into()),
            Some(size) => {
                output.sent += size;
                Ok(true)
            }
        }
    }

    /// Ends the connection. It may have ended already.
    pub(super) fn close(&self) {
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

/// The bytes that `call` transferred; `None` if it would block.
fn without_blocking(mut call: impl FnMut() -> io::Result<usize>) -> io::Result<Option<usize>> {
    loop {
        return match call() {
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
            result => result.map(Some),
        };
    }
}
