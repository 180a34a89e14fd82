//! The steps from a resolved address to an open connection: TCP, TLS, and the HELLO with the login.
//! The dialer drives them; none blocks.
//!
//! Invariant: the HELLO is sent only after the server's certificate was accepted, and a login
//! without TLS is sent only to a loopback address.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use annulus_model::Instant;
use annulus_wire::hello::{Hello, Welcome};

use super::Access;
use super::exit::seed_thread;
use super::stream::{Input, Output, ReadBuffer, Stream};
use super::tls;
use crate::client_connection::{ClientConnection, Event, Lost, detect_protocol};

/// How many of the server's first bytes are kept to identify another protocol.
const FIRST_SIZE_MAX: usize = 64;

/// A connection whose HELLO was answered.
pub(super) struct Opened {
    pub(super) stream: Stream,
    pub(super) connection: ClientConnection,
    pub(super) welcome: Welcome,
    /// How often the client had changed its login when the attempt began.
    pub(super) login_number: u64,
    /// The duration of the attempt, which includes at least two round trips.
    pub(super) handshake_nanos: u64,
}

/// A HELLO, and the connection that expects its reply.
pub(super) struct Greeting {
    connection: ClientConnection,
    unsent: Vec<u8>,
}

/// A connected socket whose HELLO is not answered yet.
pub(super) struct Handshake {
    stream: Stream,
    greeting: Greeting,
    output: Output,
    first: Vec<u8>,
}

/// The result of [`Handshake::step`].
pub(super) enum Step {
    Progress,
    WouldBlock,
    Done(Box<Welcome>),
}

impl Greeting {
    pub(super) fn new(hello: &Hello<'_>, deadline: Instant) -> Greeting {
        let mut unsent = Vec::new();
        Greeting { connection: ClientConnection::new(hello, deadline, &mut unsent), unsent }
    }
}

/// Starts to connect a non-blocking socket.
pub(super) fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    Ok(mio::net::TcpStream::connect(address)?.into())
}

/// Whether a socket from [`connect`] is connected yet.
pub(super) fn is_connected(socket: &TcpStream) -> io::Result<bool> {
    if let Some(error) = socket.take_error()? {
        return Err(error);
    }
    match socket.peer_addr() {
        Err(error) if error.kind() == ErrorKind::NotConnected => Ok(false),
        result => result.map(|_| true),
    }
}

/// Prepares a connected socket, and returns the TLS session to `host` if the client uses TLS.
pub(super) fn secure(
    socket: &TcpStream,
    host: &str,
    access: &Access,
) -> io::Result<Option<crate::tls::TlsSession>> {
    socket.set_nodelay(true)?;
    let Some(tls) = &access.tls else {
        if access.login.is_some() && !socket.peer_addr()?.ip().is_loopback() {
            let what = "a login requires TLS (`--tls-ca`), except on localhost";
            return Err(io::Error::other(what));
        }
        return Ok(None);
    };
    seed_thread(tls)?;
    let session = tls.session(host)?;
    // A node that has waited too long refuses in plaintext, which would look like a server without TLS.
    if socket.peek(&mut [0]).is_ok_and(|size| size > 0) {
        let what = "the server replied before the TLS handshake began; this client was stalled, the node has \
                    too many connections, or this is not its client port";
        return Err(io::Error::new(ErrorKind::ConnectionAborted, what));
    }
    Ok(Some(session))
}

impl Handshake {
    pub(super) fn new(stream: Stream, greeting: Greeting) -> Handshake {
        Handshake { stream, greeting, output: Output::default(), first: Vec::new() }
    }

    pub(super) fn socket(&self) -> &TcpStream {
        self.stream.socket()
    }

    /// Writes or reads once.
    pub(super) fn step(&mut self, buffer: &mut ReadBuffer) -> io::Result<Step> {
        self.exchange(buffer).map_err(|error| match error.kind() {
            kind @ (ErrorKind::ConnectionReset
            | ErrorKind::BrokenPipe
            | ErrorKind::UnexpectedEof) => {
                let advice =
                    "the node may be waiting to join, or unable to store metadata; check its log";
                io::Error::new(kind, format!("{error} ({advice})"))
            }
            _ => error,
        })
    }

    fn exchange(&mut self, buffer: &mut ReadBuffer) -> io::Result<Step> {
        let is_handshaking = self.stream.is_handshaking();
        if self.output.is_empty() {
            if !is_handshaking {
                self.output.take_from(&mut self.greeting.unsent);
            }
            self.stream.encode(&mut self.output)?;
        }
        if !self.output.is_empty() {
            let is_written = self.stream.write(&mut self.output)?;
            return Ok(if is_written { Step::Progress } else { Step::WouldBlock });
        }
        let plain = match self.stream.read(buffer) {
            Ok(Input::Bytes { plain, .. }) => plain,
            Ok(Input::WouldBlock) => return Ok(Step::WouldBlock),
            Ok(Input::Closed) if is_handshaking => return Err(tls::closed_in_handshake()),
            Ok(Input::Closed) => {
                let closed = "the server closed the connection during the handshake";
                let closed = io::Error::new(ErrorKind::UnexpectedEof, closed);
                return Err(self.other_protocol().unwrap_or(closed));
            }
            Err(error) if is_handshaking => return Err(self.reject(error)),
            Err(error) => return Err(error),
        };
        self.first.extend(plain.iter().take(FIRST_SIZE_MAX - self.first.len()));
        let mut step = Step::Progress;
        let received = self.greeting.connection.receive(plain, &mut |event| {
            if let Event::Welcome(welcome) = event {
                step = Step::Done(Box::new(welcome));
            }
        });
        received.map(|()| step).map_err(io::Error::other)
    }

    /// The open connection, after [`Step::Done`].
    pub(super) fn finish(
        self,
        welcome: Welcome,
        login_number: u64,
        handshake_nanos: u64,
    ) -> Opened {
        let (stream, connection) = (self.stream, self.greeting.connection);
        Opened { stream, connection, welcome, login_number, handshake_nanos }
    }

    /// Why a server that accepted the connection has not answered within `timeout`.
    pub(super) fn timed_out(&self, timeout: Duration) -> io::Error {
        if self.stream.is_handshaking() {
            return ErrorKind::TimedOut.into();
        }
        self.other_protocol().unwrap_or_else(|| {
            io::Error::other(format!(
                "timed out: connected, but received no response in {timeout:?}. The node is stopped or overloaded, \
                 or this is not its client port (`--listen`) but, for example, its peer port (`--peer-listen`)"
            ))
        })
    }

    fn other_protocol(&self) -> Option<io::Error> {
        detect_protocol(&self.first).map(|who| io::Error::other(Lost::Stranger(who.to_owned())))
    }

    /// Explains a failed TLS handshake, and sends the alert for the server's log.
    fn reject(&mut self, error: io::Error) -> io::Error {
        let Some(cause) = error.get_ref().and_then(|it| it.downcast_ref::<rustls::Error>()) else {
            return error;
        };
        let _ = self.stream.encode(&mut self.output);
        let _ = self.stream.write(&mut self.output);
        tls::rejected(cause)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn refusal_of_a_stalled_client_is_not_taken_for_a_lack_of_tls() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        listener.accept().unwrap().0.write_all(b"timed out").unwrap();
        let access = Access { tls: Some(tls::Tls::of_cluster([0; 32]).unwrap()), login: None };
        let error = secure(&socket, "localhost", &access).err().unwrap();
        assert!(error.to_string().contains("stalled"), "{error}");
    }
}
