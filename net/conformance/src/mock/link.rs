//! One connection of the mock cluster: TLS, frames and slices in both directions.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::rc::Rc;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use annulus_model::crc;
use annulus_wire::FrameHeader;
use annulus_wire::codec::size_u32;
use annulus_wire::decoder::FrameDecoder;
use annulus_wire::frame::{FRAME_BODY_MAX, FrameError, SLICE_SIZE, flag};
use annulus_wire::slices::{Gathered, Head, Reassembly, ReassemblyLimits};
use rustls::{ServerConfig, ServerConnection};

use crate::check::{Checked, Violation};
use crate::mock::request::Request;

/// A real node also closes a connection whose client reads nothing for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// A frame that has no position in the stream yet.
pub(crate) struct Part {
    pub(crate) head: Head,
    pub(crate) body: Vec<u8>,
}

impl Part {
    /// A message as one frame, or as slices.
    pub(crate) fn split(head: Head, body: &[u8]) -> Vec<Part> {
        if body.len() <= FRAME_BODY_MAX {
            return vec![Part { head, body: body.to_vec() }];
        }
        let head = Head { flags: head.flags | flag::SLICE, ..head };
        let total = size_u32(body.len()).to_le_bytes();
        let slice = |(index, piece): (usize, &[u8])| {
            let offset = size_u32(index * SLICE_SIZE).to_le_bytes();
            Part { head, body: [&total[..], &offset, piece].concat() }
        };
        body.chunks(SLICE_SIZE).enumerate().map(slice).collect()
    }
}

pub(crate) struct Link {
    pub(crate) node: u32,
    pub(crate) shard: u32,
    /// `None` before the reply to the first HELLO.
    pub(crate) features: Option<u64>,
    pub(crate) is_open: bool,
    /// CLOSE has been sent.
    pub(crate) is_draining: bool,
    /// When the server last reported its clock.
    pub(crate) reported_at: Instant,
    pub(crate) outstanding: BTreeMap<u32, Rc<Request>>,
    /// The stream position of the next frame to be sent.
    pub(crate) position: u64,
    /// Whether any bytes have arrived.
    pub(crate) has_received: bool,
    stream: TcpStream,
    tls: Option<ServerConnection>,
    decoder: FrameDecoder,
    slices: Reassembly,
}

impl Link {
    /// Starts a thread that passes the received bytes to `deliver`, and `None` at their end.
    pub(crate) fn open(
        stream: TcpStream,
        node: u32,
        tls: Option<Arc<ServerConfig>>,
        deliver: impl Fn(Option<Vec<u8>>) -> bool + Send + 'static,
    ) -> io::Result<Link> {
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
        let mut tls = tls.map(ServerConnection::new).transpose().map_err(io::Error::other)?;
        tls.iter_mut().for_each(|tls| tls.set_buffer_limit(None));
        let mut input = stream.try_clone()?;
        thread::spawn(move || {
            let mut buffer = vec![0; 64 << 10];
            while let Ok(size @ 1..) = input.read(&mut buffer) {
                if !deliver(Some(buffer[..size].to_vec())) {
                    return;
                }
            }
            deliver(None);
        });
        let limits =
            ReassemblyLimits { messages_max: 16, message_size_max: 1 << 20, bytes_max: 8 << 20 };
        Ok(Link {
            node,
            shard: 0,
            features: None,
            is_open: true,
            is_draining: false,
            reported_at: Instant::now(),
            outstanding: BTreeMap::new(),
            position: 0,
            has_received: false,
            stream,
            tls,
            decoder: FrameDecoder::new(),
            slices: Reassembly::new(limits),
        })
    }

    pub(crate) fn has(&self, feature: u64) -> bool {
        self.features.is_some_and(|features| features & feature != 0)
    }

    /// The messages that these bytes complete.
    pub(crate) fn receive(&mut self, bytes: &[u8]) -> Checked<Vec<(FrameHeader, Vec<u8>)>> {
        if !self.is_open {
            return Ok(Vec::new());
        }
        let is_first = !std::mem::replace(&mut self.has_received, true);
        if self.tls.is_some() && is_first && bytes[0] != TLS_HANDSHAKE {
            let rule = "rule 2, use TLS on every connection";
            return Err(Violation::of(rule, "a connection began without TLS"));
        }
        let plain = self.decrypt(bytes);
        let invalid = |error: FrameError| {
            let advice = match error {
                FrameError::BodyTooBig => " of 32 KiB; send a larger message in slices",
                _ => "",
            };
            Violation::of("the protocol", format!("{error}{advice}"))
        };
        let (mut input, mut messages) = (&plain[..], Vec::new());
        while let Some(frame) = self.decoder.next(&mut input).map_err(invalid)? {
            if !frame.header.is_slice() {
                messages.push((frame.header, frame.body.to_vec()));
                continue;
            }
            match self.slices.add(&frame).map_err(invalid)? {
                Gathered::Whole(header, body) => messages.push((header, body.value().to_vec())),
                Gathered::Begun(_) | Gathered::Unfinished => {}
                Gathered::TooBig | Gathered::NoRoom | Gathered::Dropped => {
                    return Err(Violation::of("the protocol", "sliced requests exceed a limit"));
                }
            }
        }
        Ok(messages)
    }

    /// Closes the connection after a TLS error, which is how a driver rejects a certificate.
    fn decrypt(&mut self, mut bytes: &[u8]) -> Vec<u8> {
        let Some(tls) = &mut self.tls else { return bytes.to_vec() };
        let (mut plain, mut is_valid) = (Vec::new(), true);
        while is_valid && !bytes.is_empty() {
            is_valid =
                matches!(tls.read_tls(&mut bytes), Ok(1..)) && tls.process_new_packets().is_ok();
            // It ends with `WouldBlock` when it has taken all bytes.
            let _ = tls.reader().read_to_end(&mut plain);
        }
        self.write(&[]);
        if !is_valid {
            self.close();
        }
        plain
    }

    /// The bytes of these frames, which must be written next.
    pub(crate) fn encode(&mut self, parts: &[Part]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for Part { head, body } in parts {
            let header = FrameHeader {
                body_size: size_u32(body.len()),
                request_id: head.request_id,
                time_or_window: head.time_or_window,
                code: head.code,
                opcode: head.opcode,
                flags: head.flags,
                body_checksum: crc::of(body),
            };
            bytes.extend_from_slice(&header.encode(self.position));
            bytes.extend_from_slice(body);
            self.position += header.frame_size() as u64;
        }
        bytes
    }

    pub(crate) fn send(&mut self, parts: &[Part]) {
        let bytes = self.encode(parts);
        self.write(&bytes);
    }

    /// Closes the connection if the bytes cannot be written.
    pub(crate) fn write(&mut self, bytes: &[u8]) {
        let written = match &mut self.tls {
            None => self.stream.write_all(bytes),
            Some(tls) => tls.writer().write_all(bytes).and_then(|()| {
                while tls.wants_write() {
                    tls.write_tls(&mut self.stream)?;
                }
                Ok(())
            }),
        };
        if written.is_err() {
            self.close();
        }
    }

    pub(crate) fn close(&mut self) {
        self.is_open = false;
        // The driver may have closed it first.
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}
