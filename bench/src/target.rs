//! The protocol of one connection to the measured server, as bytes in and bytes out.

use std::collections::VecDeque;
use std::time::Duration;

/// A value to be written.
#[derive(Clone, Copy, Debug)]
pub struct Write<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The value.
    pub value: &'a [u8],
}

/// Result of a request.
#[derive(Debug)]
pub enum Reply<'a> {
    /// The key's value.
    Value(&'a [u8]),
    /// The key has no value. For a conditional write: the key has changed, so nothing was written.
    Absent,
    /// The write was acknowledged.
    Written,
    /// Number of records that a scan returned.
    Scanned(u32),
    /// Refused and not applied.
    NotStarted(String),
    /// Failed, but possibly applied.
    MayBeApplied(String),
    /// Any other error.
    Refused(String),
}

/// The protocol of one connection. The caller chooses request ids, which are returned with the replies.
pub trait Target {
    /// Writes the handshake.
    fn start(&mut self, out: &mut Vec<u8>);
    /// Whether requests may be sent.
    fn ready(&self) -> bool;
    /// Whether the server accepts keys and values of this size. Called once, when ready.
    ///
    /// # Errors
    /// Names the limit.
    fn check_sizes(&self, _key_size: usize, _value_size: usize) -> Result<(), String> {
        Ok(())
    }
    /// Whether the protocol can transmit the key.
    fn accepts_key(&self, _key: &[u8]) -> bool {
        true
    }
    /// Whether requests for the key should use this connection.
    fn serves(&self, _key: &[u8]) -> bool {
        true
    }
    /// Connections with the same lane serve the same keys.
    fn lane(&self) -> usize {
        0
    }
    /// Sets the current time and the deadline of the following requests, both relative to a time before the
    /// run. Ignored by protocols without deadlines.
    fn set_time(&mut self, _now: Duration, _deadline: Duration) {}
    /// Reads a key.
    fn get(&mut self, id: u32, key: &[u8], out: &mut Vec<u8>);
    /// Writes a key.
    fn put(&mut self, id: u32, write: &Write<'_>, out: &mut Vec<u8>);
    /// Writes a key that expires after `ttl`, which is above zero; false if the protocol has no TTLs.
    fn put_with_ttl(
        &mut self,
        _id: u32,
        _write: &Write<'_>,
        _ttl: Duration,
        _out: &mut Vec<u8>,
    ) -> bool {
        false
    }
    /// Deletes a key; false if the protocol cannot. The reply is [`Reply::Written`], also for an absent key.
    fn delete(&mut self, _id: u32, _key: &[u8], _out: &mut Vec<u8>) -> bool {
        false
    }
    /// Sends a request that the server answers without other nodes. It is used only if there is no handshake.
    #[doc(hidden)]
    fn ping(&mut self, id: u32, out: &mut Vec<u8>) {
        self.get(id, b"0000000000000000", out);
    }
    /// Whether the server has announced that it accepts no further requests on this connection.
    #[doc(hidden)]
    fn is_closing(&self) -> bool {
        false
    }
    /// Drops the requests that were never written to the socket, and returns their ids.
    #[doc(hidden)]
    fn take_unsent(&mut self) -> Vec<u32> {
        Vec::new()
    }
    /// Ends the read-modify-writes whose reads have completed: no later write depends on these reads.
    fn forget_reads(&mut self) {}
    /// Scans `count` records from the key's position; false if the protocol has no scans.
    fn scan(&mut self, _id: u32, _key: &[u8], _count: u32, _out: &mut Vec<u8>) -> bool {
        false
    }
    /// Writes what the protocol sends once for all requests since the last call. It is called before each write
    /// to the socket.
    #[doc(hidden)]
    fn flush(&mut self, _out: &mut Vec<u8>) {}
    /// Processes received bytes; calls `done` for each complete reply.
    ///
    /// # Errors
    /// The server violated the protocol.
    fn receive(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
        done: &mut dyn FnMut(u32, Reply<'_>),
    ) -> Result<(), String>;
}

/// Appends formatted text without a temporary string.
pub(crate) fn append(out: &mut Vec<u8>, text: std::fmt::Arguments<'_>) {
    std::io::Write::write_fmt(out, text).expect("a vector accepts all bytes");
}

/// A reply at the start of the input with its length; `None` if it is not complete.
pub type Parsed<'a> = Result<Option<(usize, Reply<'a>)>, String>;

/// Requests of a protocol whose replies arrive in order.
#[derive(Debug, Default)]
pub struct InOrder {
    ids: VecDeque<u32>,
    /// The beginning of a reply.
    input: Vec<u8>,
}

impl InOrder {
    /// Adds a request.
    pub fn push(&mut self, id: u32) {
        self.ids.push_back(id);
    }

    /// Passes on each reply that is complete.
    ///
    /// # Errors
    /// `parse` fails, or nobody asked for a reply.
    pub fn receive(
        &mut self,
        bytes: &[u8],
        parse: fn(&[u8]) -> Parsed<'_>,
        done: &mut dyn FnMut(u32, Reply<'_>),
    ) -> Result<(), String> {
        let buffered = !self.input.is_empty();
        if buffered {
            self.input.extend_from_slice(bytes);
        }
        let input = if buffered { &self.input[..] } else { bytes };
        let mut at = 0;
        while at < input.len() {
            let Some((size, reply)) = parse(&input[at..])? else { break };
            let id = self.ids.pop_front().ok_or("unexpected reply without a request")?;
            done(id, reply);
            at += size;
        }
        if buffered {
            self.input.drain(..at);
        } else {
            self.input.extend_from_slice(&bytes[at..]);
        }
        Ok(())
    }
}
