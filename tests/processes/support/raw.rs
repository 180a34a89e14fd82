//! A raw protocol client: sends any bytes, valid or not, and reads the replies.
//!
//! Invariant: received frames are checked as a correct client would; sent bytes are not.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use annulus_engine::model::{NamespaceId, Token};
use annulus_net::wire::frame::{HEADER_SIZE, REPLY};
use annulus_net::wire::hello::{Hello, Welcome};
use annulus_net::wire::operation::{Get, Operation, Put, WriteOptions};
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::response::decode_failure;
use annulus_net::wire::slices::{FrameWriter, Head};
use annulus_net::wire::{FrameHeader, Level, Opcode, OperationFlags, Status, Ttl};

/// A received frame.
#[derive(Clone, Debug)]
pub(crate) struct ReceivedFrame {
    /// The header.
    pub header: FrameHeader,
    /// The body.
    pub body: Vec<u8>,
}

impl ReceivedFrame {
    /// The status of the reply.
    #[must_use]
    pub(crate) fn status(&self) -> Status {
        self.header.status()
    }

    /// The message of an error reply.
    #[must_use]
    pub(crate) fn message(&self) -> String {
        decode_failure(self.status(), &self.body)
            .map_or_else(|error| error.to_string(), |failure| failure.message.to_owned())
    }

    /// Whether it is the server's CLOSE.
    #[must_use]
    pub(crate) fn is_close(&self) -> bool {
        self.header.opcode == Opcode::Close.reply()
    }
}

/// One connection.
#[derive(Debug)]
pub(crate) struct Raw {
    /// The socket, for direct use.
    pub stream: TcpStream,
    writer: FrameWriter,
    received: u64,
}

impl Raw {
    /// Connects without sending anything.
    ///
    /// # Errors
    /// Any error of the system.
    pub(crate) fn connect(address: SocketAddr) -> io::Result<Raw> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(20)))?;
        stream.set_write_timeout(Some(Duration::from_secs(20)))?;
        Ok(Raw { stream, writer: FrameWriter::default(), received: 0 })
    }

    /// Shrinks the socket's receive buffer, so that the server's output backs up when nothing is
    /// read.
    pub(crate) fn shrink_receive_buffer(&self) {
        use std::os::fd::AsRawFd as _;
        let bytes: libc::c_int = 4096;
        let size = libc::socklen_t::try_from(size_of_val(&bytes)).expect("four bytes");
        // SAFETY: an open socket, and a readable number of the size given.
        let set = unsafe {
            let option = (&raw const bytes).cast();
            let socket = self.stream.as_raw_fd();
            libc::setsockopt(socket, libc::SOL_SOCKET, libc::SO_RCVBUF, option, size)
        };
        assert_eq!(set, 0, "a receive buffer may be small");
    }

    /// Connects and sends HELLO.
    ///
    /// # Errors
    /// Any error of the system, or a reply that is no welcome.
    pub(crate) fn greeted(address: SocketAddr, hello: &Hello<'_>) -> io::Result<(Raw, Welcome)> {
        let mut raw = Raw::connect(address)?;
        raw.send(0, &Outgoing::Hello(*hello))?;
        let got = raw.frame()?.ok_or(io::ErrorKind::UnexpectedEof)?;
        let welcome = Welcome::decode(&got.body).map_err(io::Error::other)?;
        Ok((raw, welcome))
    }

    /// The frames of a request, as a correct client would send them next.
    pub(crate) fn frames(&mut self, request_id: u32, request: &Outgoing<'_>) -> Vec<u8> {
        self.frames_of(
            Head {
                request_id,
                time_or_window: 15_000_000,
                opcode: request.opcode().request(),
                ..Head::default()
            },
            &|body| request.encode(body),
        )
    }

    /// The frames of a message with this header.
    pub(crate) fn frames_of(&mut self, head: Head, fill: &dyn Fn(&mut Vec<u8>)) -> Vec<u8> {
        let (mut out, mut body) = (Vec::new(), Vec::new());
        fill(&mut body);
        self.writer.owned_message(&mut out, head, body);
        self.writer.flush_slices(&mut out, usize::MAX);
        out
    }

    /// Sends a request.
    ///
    /// # Errors
    /// Any error of the system.
    pub(crate) fn send(&mut self, request_id: u32, request: &Outgoing<'_>) -> io::Result<()> {
        let bytes = self.frames(request_id, request);
        self.stream.write_all(&bytes)
    }

    /// Reads a frame; `None` when the server has closed the connection.
    ///
    /// # Errors
    /// Any error of the system, or bytes that are no frame.
    pub(crate) fn frame(&mut self) -> io::Result<Option<ReceivedFrame>> {
        let mut head = [0; HEADER_SIZE];
        match self.stream.read(&mut head) {
            Ok(0) => return Ok(None),
            Ok(read) => self.stream.read_exact(&mut head[read..])?,
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
            Err(error) => return Err(error),
        }
        let header = FrameHeader::decode(&head, self.received).map_err(io::Error::other)?;
        assert_ne!(header.opcode & REPLY, 0, "a server sends replies");
        let mut body = vec![0; header.body_size as usize];
        self.stream.read_exact(&mut body)?;
        self.received += header.frame_size() as u64;
        Ok(Some(ReceivedFrame { header, body }))
    }

    /// Reads until the server closes the connection, and returns its CLOSE, if there was one.
    ///
    /// # Errors
    /// Any error of the system, or bytes that are no frame.
    pub(crate) fn read_close(&mut self) -> io::Result<Option<ReceivedFrame>> {
        let mut close = None;
        while let Some(got) = self.frame()? {
            if got.is_close() {
                close = Some(got);
            }
        }
        Ok(close)
    }
}

/// A get of the default namespace.
#[must_use]
pub(crate) fn get(key: &[u8]) -> Outgoing<'_> {
    Outgoing::Operation(Operation::Get(Get {
        token: Token(0),
        namespace: NamespaceId(0),
        key,
        level: Level::Default,
        primary: Level::Default,
        max_staleness_ms: 0,
        flags: OperationFlags::default(),
    }))
}

/// A put in the default namespace.
#[must_use]
pub(crate) fn put<'a>(key: &'a [u8], value: &'a [u8]) -> Outgoing<'a> {
    Outgoing::Operation(Operation::Put(Put {
        token: Token(0),
        namespace: NamespaceId(0),
        key,
        value: value.into(),
        ttl: Ttl::Default,
        options: WriteOptions::default(),
    }))
}
