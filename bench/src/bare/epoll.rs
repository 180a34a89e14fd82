//! The server of the bare echo on a host without io_uring: one `read` and one `write` for each ready connection.
//!
//! Invariant: a connection never has more bytes in flight than the buffer holds, so one read drains it and no write
//! blocks.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::time::Duration;

use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};

const BUFFER_SIZE: usize = 4096;

pub(super) struct EpollServer {
    poll: Poll,
    streams: Vec<Option<TcpStream>>,
}

impl EpollServer {
    pub(super) fn new(accepted: Vec<std::net::TcpStream>) -> io::Result<EpollServer> {
        let (poll, mut streams) = (Poll::new()?, Vec::new());
        for stream in accepted {
            stream.set_nonblocking(true)?;
            let mut stream = TcpStream::from_std(stream);
            poll.registry().register(&mut stream, Token(streams.len()), Interest::READABLE)?;
            streams.push(Some(stream));
        }
        Ok(EpollServer { poll, streams })
    }

    /// Echoes until the client has closed all connections. A timeout of zero spins.
    pub(super) fn serve(mut self, timeout: Option<Duration>) -> io::Result<()> {
        let mut open = self.streams.len();
        let (mut events, mut buffer) = (Events::with_capacity(open), [0; BUFFER_SIZE]);
        while open > 0 {
            match self.poll.poll(&mut events, timeout) {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                polled => polled?,
            }
            for event in &events {
                let slot = &mut self.streams[event.token().0];
                let Some(stream) = slot else { continue };
                match stream.read(&mut buffer) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    read => stream.write_all(&buffer[..read?])?,
                }
                if event.is_read_closed() {
                    (*slot, open) = (None, open - 1);
                }
            }
        }
        Ok(())
    }
}
