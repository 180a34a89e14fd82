//! `PeerDialer`: the end that dials, identifies itself, and sends messages.
//!
//! Invariant: only the PEER_HELLO is sent before the PEER_WELCOME has arrived. Messages of up to a
//! frame are sent in their order; longer ones in theirs, one at a time, slice by slice, with short
//! ones between the slices. Packed messages become a frame before any later message does.

use std::collections::VecDeque;
use std::mem;

use annulus_engine::model::{Instant, OriginId};

use super::pack::{PACKED_MESSAGE_SIZE_MAX, Pack};
use super::{LocalPeerInfo, NANOS_PER_MS, refusal_of};
use crate::wire::boots::{Boot, BootReport, Connected};
use crate::wire::decoder::FrameDecoder;
use crate::wire::frame::FRAME_BODY_MAX;
use crate::wire::peer::{
    PEER_BOOTS, PEER_CLOSE, PEER_HANDSHAKE_BODY_MAX, PEER_HELLO, PEER_HELLO_SIZE, PEER_MESSAGE,
    PEER_VERSION_BOOTS, PEER_WELCOME, PEER_WELCOME_SIZE, PeerRefusal, PeerWelcome,
};
use crate::wire::slices::{FrameWriter, Head};

/// The intended other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerTarget {
    /// The node that should answer.
    pub node: OriginId,
    /// Its shard.
    pub shard: u32,
    /// The lane: 0 foreground, 1 background.
    pub lane: u8,
}

/// The dialling end of a connection.
#[derive(Debug)]
pub struct PeerDialer {
    decoder: FrameDecoder,
    writer: FrameWriter,
    /// Messages that wait: all of them before the welcome, long ones afterwards.
    waiting: VecDeque<Vec<u8>>,
    waiting_bytes: usize,
    /// Short messages that wait for the end of the loop iteration. Empty before the welcome.
    pack: Pack,
    may_pack: bool,
    target: PeerTarget,
    welcome: Option<PeerWelcome>,
    /// The text of the other end's PEER_CLOSE.
    close_reason: String,
    /// This node's directory is a copy, as the other end's records show.
    is_copy: bool,
    /// Another process of this node that the other end is connected with.
    other_process: Option<Connected>,
    /// The last boot of this node that the other end had seen before this connection.
    remembered: Option<Boot>,
    /// The record up to which the log here is durable.
    log_end: u64,
    opened: Instant,
    closed: bool,
}

impl PeerDialer {
    /// For a socket that has just been connected. Appends the PEER_HELLO to `out`.
    #[must_use]
    pub fn new(
        now: Instant,
        info: &LocalPeerInfo,
        target: PeerTarget,
        out: &mut Vec<u8>,
    ) -> PeerDialer {
        let mut decoder = FrameDecoder::new();
        decoder.set_body_size_max(PEER_HANDSHAKE_BODY_MAX);
        let mut writer = FrameWriter::default();
        let head = Head { opcode: PEER_HELLO, ..Head::default() };
        writer.message(out, head, PEER_HELLO_SIZE, |out| info.hello(target).encode(out));
        PeerDialer {
            decoder,
            writer,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            pack: Pack::default(),
            may_pack: false,
            target,
            welcome: None,
            close_reason: String::new(),
            is_copy: false,
            other_process: None,
            remembered: None,
            log_end: 0,
            opened: now,
            closed: false,
        }
    }

    /// The intended other end.
    #[must_use]
    pub fn target(&self) -> PeerTarget {
        self.target
    }

    /// The other end's answer, once it has arrived.
    #[must_use]
    pub fn welcome(&self) -> Option<&PeerWelcome> {
        self.welcome.as_ref()
    }

    /// The other end's reason for closing, as text; empty when it sent none.
    #[must_use]
    pub fn close_reason(&self) -> &str {
        &self.close_reason
    }

    /// Whether the other end has seen a later state of this node than its directory has: then that is a copy.
    #[must_use]
    pub fn is_copy(&self) -> bool {
        self.is_copy
    }

    /// Another process of this node that the other end is connected with, if it refused for that.
    #[must_use]
    pub fn other_process(&self) -> Option<Connected> {
        self.other_process
    }

    /// The last boot of this node that the other end had seen before this connection, once it has replied.
    #[must_use]
    pub fn remembered_boot(&self) -> Option<Boot> {
        self.remembered
    }

    /// Sets the record up to which the log here is durable; later messages carry it.
    #[inline]
    pub fn set_log_end(&mut self, log_end: u64) {
        self.log_end = log_end;
    }

    /// Sets whether the other end is known to support PEER_PACK.
    #[doc(hidden)]
    #[inline]
    pub fn set_packing(&mut self, may_pack: bool) {
        self.may_pack = may_pack;
    }

    /// Handles bytes read from the socket. Returns whether the connection has become ready; then
    /// the messages that waited are in `out`.
    ///
    /// # Errors
    /// [`PeerRefusal`]: the other end's reason, or what is wrong with its frames. The connection
    /// must be closed; the messages that waited are lost.
    pub fn receive(
        &mut self,
        bytes: &[u8],
        info: &LocalPeerInfo,
        out: &mut Vec<u8>,
    ) -> Result<bool, PeerRefusal> {
        let (mut input, mut ready) = (bytes, false);
        while !self.closed {
            let frame = match self.decoder.next(&mut input) {
                Ok(Some(frame)) => frame,
                Ok(None) => break,
                Err(error) => return Err(self.close(refusal_of(error))),
            };
            let header = frame.header;
            let refusal = match header.opcode {
                PEER_CLOSE => {
                    self.close_reason = String::from_utf8_lossy(frame.body).into_owned();
                    let reason = PeerRefusal::from_number(header.code);
                    self.is_copy = matches!(reason, Some(PeerRefusal::Copy | PeerRefusal::Life));
                    reason.unwrap_or(PeerRefusal::Unexpected)
                }
                PEER_WELCOME if self.welcome.is_some() => PeerRefusal::RepeatedHello,
                PEER_WELCOME if super::is_plain(&header) && !header.is_slice() => {
                    match check(frame.body, self.target, info) {
                        Ok((welcome, report)) => match self.greet(welcome, report, info, out) {
                            Ok(()) => {
                                self.send_waiting(out);
                                ready = true;
                                continue;
                            }
                            Err(refusal) => refusal,
                        },
                        Err(refusal) => refusal,
                    }
                }
                _ => PeerRefusal::Unexpected,
            };
            return Err(self.close(refusal));
        }
        Ok(ready)
    }

    /// Sends a message, or keeps it until it can be sent. Takes the bytes out of `body`, and its
    /// memory too if they have to wait.
    pub fn message(&mut self, body: &mut Vec<u8>, out: &mut Vec<u8>) {
        if self.must_wait(body) {
            self.keep(mem::take(body));
        } else {
            self.write_frame(body, out);
            body.clear();
        }
    }

    /// As [`PeerDialer::message`], but with packing a short message stays here until [`PeerDialer::fill_output`], so
    /// that later ones can share its frame.
    #[doc(hidden)]
    #[inline]
    pub fn send(&mut self, message: &[u8], out: &mut Vec<u8>) {
        if self.must_wait(message) {
            self.keep(message.to_vec());
        } else if self.may_pack && message.len() <= PACKED_MESSAGE_SIZE_MAX {
            if !self.pack.has_room(message) {
                self.flush_pack(out);
            }
            self.pack.push(message);
        } else {
            self.write_frame(message, out);
        }
    }

    /// Turns the packed messages into a frame, and long messages while `out` is shorter than `until`.
    pub fn fill_output(&mut self, out: &mut Vec<u8>, until: usize) {
        if self.welcome.is_none() {
            return;
        }
        self.flush_pack(out);
        loop {
            self.writer.flush_slices(out, until);
            if self.writer.queued_bytes() > 0 {
                return;
            }
            // One long message at a time, so that the other end reassembles only one.
            let Some(body) = self.waiting.pop_front() else { return };
            self.waiting_bytes -= body.len();
            let head = self.head();
            self.writer.owned_message(out, head, body);
        }
    }

    /// Bytes of messages that wait here.
    #[inline]
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.pack.size() + self.waiting_bytes + self.writer.queued_bytes()
    }

    /// When [`PeerDialer::handle_timeout`] must be called, if nothing happens earlier.
    #[must_use]
    pub fn next_timeout(&self, info: &LocalPeerInfo) -> Option<Instant> {
        let limit = info.options.handshake_timeout_ms.saturating_mul(NANOS_PER_MS);
        (self.welcome.is_none() && !self.closed).then(|| self.opened.after_nanos(limit))
    }

    /// Ends the connection if a timeout has expired.
    ///
    /// # Errors
    /// [`PeerRefusal::HandshakeTimeout`]; the connection must be closed.
    pub fn handle_timeout(
        &mut self,
        now: Instant,
        info: &LocalPeerInfo,
    ) -> Result<(), PeerRefusal> {
        match self.next_timeout(info) {
            Some(when) if when <= now => Err(self.close(PeerRefusal::HandshakeTimeout)),
            _ => Ok(()),
        }
    }

    /// Handles the welcome of the intended node: checks whether either of the two runs on a copy.
    /// Sends it the boots of this node before judging them, so that both ends know.
    fn greet(
        &mut self,
        welcome: PeerWelcome,
        report: Option<BootReport>,
        info: &LocalPeerInfo,
        out: &mut Vec<u8>,
    ) -> Result<(), PeerRefusal> {
        self.writer.set_position(welcome.session);
        if let Some(report) = report {
            let boots = &info.boots;
            if welcome.node == info.node {
                let is_other = report.own.present() != boots.own.present();
                return Err(if is_other { PeerRefusal::Running } else { PeerRefusal::Node });
            }
            match boots.check(welcome.node, welcome.shard, &report.own) {
                // The records of a copy prove nothing.
                Err(PeerRefusal::Copy) => return Err(PeerRefusal::Life),
                checked => checked?,
            }
            let mut body = Vec::new();
            boots.own.encode(&mut body);
            let head = Head { opcode: PEER_BOOTS, ..Head::default() };
            self.writer.owned_message(out, head, body);
            let Some(present) = boots.own.present() else {
                self.welcome = Some(welcome);
                return Ok(());
            };
            self.remembered = report.last_seen.map(|seen| seen.boot);
            self.is_copy = report.last_seen.is_some_and(|seen| !boots.own.follows(&seen));
            self.other_process = report.connected.filter(|other| other.boot != present);
            if self.is_copy {
                return Err(PeerRefusal::Copy);
            }
            if self.other_process.is_some() {
                return Err(PeerRefusal::Running);
            }
        }
        self.welcome = Some(welcome);
        Ok(())
    }

    #[inline]
    fn must_wait(&self, message: &[u8]) -> bool {
        self.welcome.is_none() || message.len() > FRAME_BODY_MAX
    }

    fn keep(&mut self, message: Vec<u8>) {
        self.waiting_bytes += message.len();
        self.waiting.push_back(message);
    }

    /// Appends a message in a frame of its own.
    fn write_frame(&mut self, message: &[u8], out: &mut Vec<u8>) {
        let head = self.head();
        self.pack.flush(&mut self.writer, head, out);
        self.writer.message(out, head, message.len(), |out| out.extend_from_slice(message));
    }

    fn flush_pack(&mut self, out: &mut Vec<u8>) {
        let head = self.head();
        self.pack.flush(&mut self.writer, head, out);
    }

    /// Header fields of the next message.
    fn head(&self) -> Head {
        let shows_log = self.welcome.is_some_and(|it| it.version >= PEER_VERSION_BOOTS);
        let log_end = if shows_log { self.log_end } else { 0 };
        let half = |bits: u64| u32::try_from(bits & u64::from(u32::MAX)).expect("half of 64 bits");
        Head {
            request_id: half(log_end),
            time_or_window: half(log_end >> 32),
            opcode: PEER_MESSAGE,
            ..Head::default()
        }
    }

    /// After the welcome: sends the messages that waited, except long ones.
    fn send_waiting(&mut self, out: &mut Vec<u8>) {
        for mut body in mem::take(&mut self.waiting) {
            self.waiting_bytes -= body.len();
            self.message(&mut body, out);
        }
    }

    fn close(&mut self, refusal: PeerRefusal) -> PeerRefusal {
        self.closed = true;
        refusal
    }
}

/// Checks that the intended end has answered; returns its welcome and its report of boots.
fn check(
    body: &[u8],
    target: PeerTarget,
    info: &LocalPeerInfo,
) -> Result<(PeerWelcome, Option<BootReport>), PeerRefusal> {
    let (fields, rest) = body.split_at(body.len().min(PEER_WELCOME_SIZE));
    let welcome = PeerWelcome::decode(fields).map_err(|_| PeerRefusal::BadHello)?;
    if !info.options.versions.include(welcome.version) {
        return Err(PeerRefusal::Version);
    }
    if welcome.cluster != info.cluster {
        return Err(PeerRefusal::Cluster);
    }
    if welcome.node != target.node {
        return Err(PeerRefusal::Node);
    }
    if welcome.shard != target.shard || welcome.shard >= welcome.shard_count {
        return Err(PeerRefusal::Shard);
    }
    let report = match welcome.version >= PEER_VERSION_BOOTS {
        true => Some(BootReport::decode(rest).map_err(|_| PeerRefusal::BadHello)?),
        false if rest.is_empty() => None,
        false => return Err(PeerRefusal::BadHello),
    };
    // At a former address of this node, the node itself may answer.
    if welcome.node != info.node || report.is_none() {
        info.check_member(welcome.node, welcome.life)?;
    }
    Ok((welcome, report))
}
