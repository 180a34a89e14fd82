//! Unary gRPC calls on one HTTP/2 connection (RFC 9113), as bytes in and bytes out.
//!
//! Headers of requests are compressed (RFC 7541), so that the server does no more work than for its own client.
//! Headers of responses are not decoded: a unary call has succeeded if its response contains a message.
//!
//! Invariant: calls begin in order, and stay within the server's flow-control windows and its limit of streams.

use std::collections::VecDeque;

use ahash::AHashMap;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_SIZE: usize = 9;
/// The default limit of a frame's payload, which every server accepts and which this client does not raise.
const PAYLOAD_SIZE_MAX: usize = 16_384;
/// A message begins with a compression flag and its size.
const MESSAGE_HEADER_SIZE: usize = 5;
const WINDOW_DEFAULT: u32 = 65_535;
/// The window that the server gets, for the connection and for each stream.
const WINDOW: u32 = 1 << 30;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;

const MAX_CONCURRENT_STREAMS: u8 = 3;
const INITIAL_WINDOW_SIZE: u8 = 4;

/// Indexes in the static table of headers, and the index of the newest entry in the dynamic table.
const AUTHORITY: u8 = 1;
const METHOD_POST: u8 = 3;
const PATH: u8 = 4;
const SCHEME: u8 = 6;
const CONTENT_TYPE: u8 = 31;
const DYNAMIC_FIRST: usize = 62;
/// Prefixes of a header that is in a table, and of one that is added to the dynamic table.
const INDEXED: u8 = 0x80;
const LITERAL: u8 = 0x40;

#[derive(Debug, thiserror::Error)]
pub(super) enum ProtocolError {
    #[error("invalid HTTP/2 frame; check that the address is the client port of etcd")]
    Frame,
    #[error("invalid message in a reply of etcd")]
    Message,
    #[error("the server is closing the connection")]
    Closing,
}

/// Receives the id and the method of a call, with its reply if it has succeeded.
type Done<'a> = dyn FnMut(u32, usize, Option<&[u8]>) -> Result<(), ProtocolError> + 'a;

#[derive(Debug)]
struct Call {
    id: u32,
    method: usize,
    /// The request until it is sent, and then the response.
    bytes: Vec<u8>,
}

/// The request that is being sent.
#[derive(Debug)]
struct Sending {
    stream: u32,
    bytes: Vec<u8>,
    sent: usize,
    /// What it has used of its stream's initial window; negative after large updates.
    window_used: i64,
}

#[derive(Debug)]
pub(super) struct Channel {
    scheme: &'static str,
    paths: &'static [&'static str],
    /// The values in the dynamic table of headers, oldest first. They are far below its size of 4,096 bytes.
    table: Vec<&'static str>,
    is_ready: bool,
    streams_max: usize,
    stream_window: i64,
    connection_window: i64,
    /// Bytes received since the last update of the server's window.
    received: usize,
    next_stream: u32,
    queue: VecDeque<Call>,
    sending: Option<Sending>,
    open: AHashMap<u32, Call>,
    spare_buffers: Vec<Vec<u8>>,
    /// The beginning of a frame.
    input: Vec<u8>,
}

fn put_frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    out.extend_from_slice(&(payload.len() as u64).to_be_bytes()[5..]);
    out.extend_from_slice(&[kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
}

fn put_string(block: &mut Vec<u8>, text: &str) {
    block.push(u8::try_from(text.len()).expect("headers are shorter than 127 bytes"));
    block.extend_from_slice(text.as_bytes());
}

/// A big-endian number of at most four bytes.
fn number(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0, |number, byte| (number << 8) | u32::from(*byte))
}

impl Channel {
    pub(super) fn new(scheme: &'static str, paths: &'static [&'static str]) -> Channel {
        Channel {
            scheme,
            paths,
            table: Vec::new(),
            is_ready: false,
            streams_max: usize::MAX,
            stream_window: WINDOW_DEFAULT.into(),
            connection_window: WINDOW_DEFAULT.into(),
            received: 0,
            next_stream: 1,
            queue: VecDeque::new(),
            sending: None,
            open: AHashMap::new(),
            spare_buffers: Vec::new(),
            input: Vec::new(),
        }
    }

    /// Writes the beginning of a connection.
    pub(super) fn start(out: &mut Vec<u8>) {
        out.extend_from_slice(PREFACE);
        let setting = [&[0, INITIAL_WINDOW_SIZE][..], &WINDOW.to_be_bytes()].concat();
        put_frame(out, SETTINGS, 0, 0, &setting);
        put_frame(out, WINDOW_UPDATE, 0, 0, &(WINDOW - WINDOW_DEFAULT).to_be_bytes());
    }

    /// Whether the server's settings have arrived.
    pub(super) fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// Calls the method with this index. `encode` appends the request.
    pub(super) fn call(
        &mut self,
        id: u32,
        method: usize,
        encode: impl FnOnce(&mut Vec<u8>),
        out: &mut Vec<u8>,
    ) {
        let mut bytes = self.buffer();
        bytes.resize(MESSAGE_HEADER_SIZE, 0);
        encode(&mut bytes);
        let size = u32::try_from(bytes.len() - MESSAGE_HEADER_SIZE).unwrap_or(u32::MAX);
        bytes[1..MESSAGE_HEADER_SIZE].copy_from_slice(&size.to_be_bytes());
        self.queue.push_back(Call { id, method, bytes });
        self.send_queued(out);
    }

    fn buffer(&mut self) -> Vec<u8> {
        let mut buffer = self.spare_buffers.pop().unwrap_or_default();
        buffer.clear();
        buffer
    }

    fn send_queued(&mut self, out: &mut Vec<u8>) {
        while let Some(mut sending) = self.sending.take().or_else(|| self.open_stream(out)) {
            while sending.sent < sending.bytes.len() {
                let window = self.connection_window.min(self.stream_window - sending.window_used);
                let rest = &sending.bytes[sending.sent..];
                let size = rest.len().min(PAYLOAD_SIZE_MAX).min(window.try_into().unwrap_or(0));
                if size == 0 {
                    self.sending = Some(sending);
                    return;
                }
                let flags = if size == rest.len() { END_STREAM } else { 0 };
                put_frame(out, DATA, flags, sending.stream, &rest[..size]);
                sending.sent += size;
                sending.window_used += size as i64;
                self.connection_window -= size as i64;
            }
            self.spare_buffers.push(sending.bytes);
        }
    }

    /// Sends the headers of the next call, if the server allows another stream.
    fn open_stream(&mut self, out: &mut Vec<u8>) -> Option<Sending> {
        if self.open.len() >= self.streams_max {
            return None;
        }
        let (mut call, stream) = (self.queue.pop_front()?, self.next_stream);
        self.next_stream = stream.wrapping_add(2);
        let mut block = self.buffer();
        block.push(INDEXED | METHOD_POST);
        self.put_header(&mut block, SCHEME, self.scheme);
        self.put_header(&mut block, PATH, self.paths[call.method]);
        self.put_header(&mut block, AUTHORITY, "etcd");
        self.put_header(&mut block, CONTENT_TYPE, "application/grpc");
        put_frame(out, HEADERS, END_HEADERS, stream, &block);
        block.clear();
        let bytes = std::mem::replace(&mut call.bytes, block);
        self.open.insert(stream, call);
        Some(Sending { stream, bytes, sent: 0, window_used: 0 })
    }

    /// Appends a header, whose name has the index `name`. No two headers have the same value.
    fn put_header(&mut self, block: &mut Vec<u8>, name: u8, value: &'static str) {
        match self.table.iter().rev().position(|known| *known == value) {
            Some(age) => {
                block.push(INDEXED | u8::try_from(DYNAMIC_FIRST + age).expect("few headers"))
            }
            None => {
                block.push(LITERAL | name);
                put_string(block, value);
                self.table.push(value);
            }
        }
    }

    /// Passes on each call that has ended.
    pub(super) fn receive(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
        done: &mut Done<'_>,
    ) -> Result<(), ProtocolError> {
        let mut input = std::mem::take(&mut self.input);
        input.extend_from_slice(bytes);
        let mut rest = &input[..];
        while let Some((header, body)) = rest.split_first_chunk::<FRAME_HEADER_SIZE>() {
            let size = number(&header[..3]) as usize;
            if size > PAYLOAD_SIZE_MAX {
                return Err(ProtocolError::Frame);
            }
            let Some((payload, next)) = body.split_at_checked(size) else { break };
            self.handle_frame(header, payload, out, done)?;
            rest = next;
        }
        let used = input.len() - rest.len();
        input.drain(..used);
        self.input = input;
        if let Some(received) = u32::try_from(self.received).ok().filter(|it| *it >= WINDOW / 2) {
            put_frame(out, WINDOW_UPDATE, 0, 0, &received.to_be_bytes());
            self.received = 0;
        }
        self.send_queued(out);
        Ok(())
    }

    fn handle_frame(
        &mut self,
        header: &[u8; FRAME_HEADER_SIZE],
        payload: &[u8],
        out: &mut Vec<u8>,
        done: &mut Done<'_>,
    ) -> Result<(), ProtocolError> {
        let (kind, flags, stream) = (header[3], header[4], number(&header[5..]));
        match kind {
            DATA => {
                self.received += payload.len();
                let data =
                    if flags & PADDED == 0 { Some(payload) } else { without_padding(payload) };
                let data = data.ok_or(ProtocolError::Frame)?;
                if let Some(call) = self.open.get_mut(&stream) {
                    call.bytes.extend_from_slice(data);
                }
            }
            SETTINGS if flags & ACK == 0 => {
                for setting in payload.as_chunks::<6>().0 {
                    let value = number(&setting[2..]);
                    match setting[..2] {
                        [0, MAX_CONCURRENT_STREAMS] => self.streams_max = value as usize,
                        [0, INITIAL_WINDOW_SIZE] => self.stream_window = value.into(),
                        _ => {}
                    }
                }
                self.is_ready = true;
                put_frame(out, SETTINGS, ACK, 0, &[]);
            }
            PING if flags & ACK == 0 => put_frame(out, PING, ACK, 0, payload),
            WINDOW_UPDATE if stream == 0 => self.connection_window += i64::from(number(payload)),
            WINDOW_UPDATE => {
                if let Some(sending) = self.sending.as_mut().filter(|it| it.stream == stream) {
                    sending.window_used -= i64::from(number(payload));
                }
            }
            GOAWAY => return Err(ProtocolError::Closing),
            _ => {}
        }
        let has_ended =
            kind == RST_STREAM || (matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0);
        if has_ended && let Some(call) = self.open.remove(&stream) {
            // The server can refuse a request before it has received all of it.
            self.sending.take_if(|it| it.stream == stream);
            let message = call.bytes.get(MESSAGE_HEADER_SIZE..).filter(|_| kind != RST_STREAM);
            done(call.id, call.method, message)?;
            self.spare_buffers.push(call.bytes);
        }
        Ok(())
    }
}

fn without_padding(payload: &[u8]) -> Option<&[u8]> {
    let (padding, rest) = payload.split_first()?;
    rest.get(..rest.len().checked_sub(usize::from(*padding))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_frame(&mut bytes, kind, flags, stream, payload);
        bytes
    }

    /// Delivers the frames byte by byte, and returns the output and the calls that have ended.
    fn deliver(channel: &mut Channel, frames: &[Vec<u8>]) -> (Vec<u8>, Vec<String>) {
        let (mut out, mut ended) = (Vec::new(), Vec::new());
        for byte in frames.concat() {
            let mut done = |id, _, message: Option<&[u8]>| {
                ended.push(format!("{id} {message:?}"));
                Ok(())
            };
            channel.receive(&[byte], &mut out, &mut done).unwrap();
        }
        (out, ended)
    }

    #[test]
    fn calls_respect_the_window_and_the_limit_of_streams() {
        let (mut channel, mut out) = (Channel::new("http", &["/a"]), Vec::new());
        let settings = [0, MAX_CONCURRENT_STREAMS, 0, 0, 0, 1, 0, INITIAL_WINDOW_SIZE, 0, 0, 0, 6];
        let (answer, _) = deliver(&mut channel, &[frame(SETTINGS, 0, 0, &settings)]);
        assert!(channel.is_ready() && answer == frame(SETTINGS, ACK, 0, &[]));

        channel.call(7, 0, |it| it.extend(b"xyz"), &mut out);
        channel.call(8, 0, |_| {}, &mut out);
        let block = b"\x83\x46\x04http\x44\x02/a\x41\x04etcd\x5f\x10application/grpc";
        let first = [frame(HEADERS, END_HEADERS, 1, block), frame(DATA, 0, 1, b"\0\0\0\0\x03x")];
        assert_eq!(out, first.concat());
        let (out, _) = deliver(&mut channel, &[frame(WINDOW_UPDATE, 0, 1, &[0, 0, 0, 9])]);
        assert_eq!(out, frame(DATA, END_STREAM, 1, b"yz"));

        let trailers = |stream| frame(HEADERS, END_HEADERS | END_STREAM, stream, b"?");
        let response = [frame(DATA, PADDED, 1, b"\x02\0\0\0\0\x01\x09pp"), trailers(1)];
        let (out, ended) = deliver(&mut channel, &response);
        assert_eq!(ended, ["7 Some([9])"]);
        let indexed = frame(HEADERS, END_HEADERS, 3, b"\x83\xc1\xc0\xbf\xbe");
        assert_eq!(out, [indexed, frame(DATA, END_STREAM, 3, &[0; 5])].concat());

        let (out, ended) = deliver(&mut channel, &[frame(PING, 0, 0, &[1; 8]), trailers(3)]);
        assert_eq!((out, ended), (frame(PING, ACK, 0, &[1; 8]), vec!["8 None".to_owned()]));
    }

    #[test]
    fn reply_of_another_protocol_is_refused() {
        let mut channel = Channel::new("http", &[]);
        let received = channel.receive(b"HTTP/1.1 400 Bad", &mut Vec::new(), &mut |_, _, _| Ok(()));
        assert!(matches!(received, Err(ProtocolError::Frame)));
    }
}
