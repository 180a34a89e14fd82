//! `PeerListener`: the end that was dialled, verifies the other one, and receives its messages.
//!
//! Invariant: before the handshake has succeeded it holds at most `HANDSHAKE_BYTES_MAX`, afterwards
//! a frame and one message of at most `message_size_max`, of which only bytes that have arrived;
//! incomplete frames and messages time out.

use annulus_engine::model::{Instant, OriginId};

use super::pack::unpack;
use super::{LocalPeerInfo, NANOS_PER_MS, is_plain, log_end_of, push_close, refusal_of};
use crate::wire::boots::{Boot, BootInfo, BootList, Connected, LastSeen};
use crate::wire::codec::Reader;
use crate::wire::decoder::{Frame, FrameDecoder};
use crate::wire::frame::FRAME_BODY_MAX;
use crate::wire::peer::{
    PEER_BOOTS, PEER_HANDSHAKE_BODY_MAX, PEER_HELLO, PEER_LANES, PEER_MESSAGE, PEER_PACK,
    PEER_VERSION_BOOTS, PEER_WELCOME, PEER_WELCOME_SIZE, PeerHello, PeerRefusal, PeerWelcome,
};
use crate::wire::slices::{FrameWriter, Gathered, Head, Reassembly, ReassemblyLimits};

/// Looks up the last state seen of a node's shard.
type StoredBoots<'a> = &'a dyn Fn(OriginId, u32) -> Option<LastSeen>;

/// Result of [`PeerListener::receive`].
#[derive(Debug, PartialEq, Eq)]
pub enum PeerReceived {
    /// All bytes are consumed.
    Continue,
    /// Another shard is wanted: hand the socket over, and give these bytes (everything since the
    /// connection began) to a new `PeerListener` there. Do not use this one again.
    HandOver {
        /// The shard, below `shard_count`.
        shard: u32,
        /// The bytes.
        bytes: Vec<u8>,
    },
}

/// The end of a connection that was dialled.
#[derive(Debug)]
pub struct PeerListener {
    decoder: FrameDecoder,
    reassembly: Reassembly,
    writer: FrameWriter,
    /// Stream position of the first message.
    session: u64,
    peer: Option<PeerHello>,
    /// The other end, if it was welcomed and must send its boots before its messages.
    greeted: Option<PeerHello>,
    /// The boot of the dialling node, and the record up to which its log is durable; none if it sends none.
    seen: Option<LastSeen>,
    /// When the last bytes arrived.
    last_received: Instant,
    opened: Instant,
    /// When the unfinished frame began.
    partial_since: Option<Instant>,
    /// When the last slice of the unfinished message arrived.
    slice_at: Option<Instant>,
    closed: bool,
}

impl PeerListener {
    /// The end of a connection that was just accepted. `session` must be random for each connection.
    #[must_use]
    pub fn new(now: Instant, info: &LocalPeerInfo, session: u64) -> PeerListener {
        let message_size_max = info.options.message_size_max;
        let mut decoder = FrameDecoder::new();
        decoder.set_body_size_max(PEER_HANDSHAKE_BODY_MAX);
        PeerListener {
            decoder,
            reassembly: Reassembly::new(ReassemblyLimits {
                messages_max: 1,
                message_size_max,
                bytes_max: message_size_max,
            }),
            writer: FrameWriter::default(),
            session,
            peer: None,
            greeted: None,
            seen: None,
            last_received: now,
            opened: now,
            partial_since: None,
            slice_at: None,
            closed: false,
        }
    }

    /// The other end, once the handshake has succeeded.
    #[must_use]
    pub fn peer(&self) -> Option<&PeerHello> {
        self.peer.as_ref()
    }

    /// The other end as it identifies itself, whether the handshake has succeeded or not.
    #[must_use]
    pub fn claimed(&self) -> Option<&PeerHello> {
        self.peer.as_ref().or(self.greeted.as_ref())
    }

    /// Adds what this connection has shown of the other node's boots.
    pub fn note_boots(&self, now: Instant, boots: &mut BootInfo) {
        let (Some(peer), Some(seen)) = (&self.peer, self.seen) else { return };
        boots.note_seen(peer.node, peer.shard, seen);
        let silent_ms = now.nanos_since(self.last_received) / NANOS_PER_MS;
        let silent_ms = u32::try_from(silent_ms).unwrap_or(u32::MAX);
        let connected = Connected { boot: seen.boot, silent_ms };
        let known = boots.connected.entry(peer.node).or_insert(connected);
        if (connected.boot.epoch, known.silent_ms) > (known.boot.epoch, silent_ms) {
            *known = connected;
        }
    }

    /// Handles bytes read from the socket. Each complete message is passed to `handler`.
    ///
    /// # Errors
    /// [`PeerRefusal`]: send what is in `out`, which contains the reason, then close.
    pub fn receive(
        &mut self,
        now: Instant,
        bytes: &[u8],
        info: &LocalPeerInfo,
        out: &mut Vec<u8>,
        handler: &mut impl FnMut(&PeerHello, &[u8]),
    ) -> Result<PeerReceived, PeerRefusal> {
        self.receive_with(now, bytes, info, &|_, _| None, out, handler)
    }

    /// As [`PeerListener::receive`], for an owner that keeps the boots of other nodes outside `info`.
    /// `stored` is called only during the handshake.
    ///
    /// # Errors
    /// As [`PeerListener::receive`].
    #[doc(hidden)]
    pub fn receive_with(
        &mut self,
        now: Instant,
        bytes: &[u8],
        info: &LocalPeerInfo,
        stored: StoredBoots<'_>,
        out: &mut Vec<u8>,
        handler: &mut impl FnMut(&PeerHello, &[u8]),
    ) -> Result<PeerReceived, PeerRefusal> {
        let (mut input, mut took_frame) = (bytes, false);
        self.last_received = now;
        while !self.closed {
            let frame = match self.decoder.next(&mut input) {
                Ok(Some(frame)) => frame,
                Ok(None) => break,
                Err(error) => return Err(self.close(out, refusal_of(error))),
            };
            took_frame = true;
            if let (None, Some(hello)) = (&self.peer, self.greeted) {
                match receive_boots(&frame, &hello, info, stored) {
                    Ok(seen) => {
                        self.decoder.set_body_size_max(FRAME_BODY_MAX);
                        (self.peer, self.seen) = (Some(hello), seen);
                        continue;
                    }
                    Err(refusal) => return Err(self.close(out, refusal)),
                }
            }
            let Some(peer) = &self.peer else {
                match greet(&frame, info) {
                    Ok(hello) if hello.wanted_shard == info.shard => {
                        self.welcome(hello, info, stored, out);
                        continue;
                    }
                    Ok(hello) => {
                        self.closed = true;
                        let bytes = [frame.raw, input].concat();
                        return Ok(PeerReceived::HandOver { shard: hello.wanted_shard, bytes });
                    }
                    Err(refusal) => {
                        let text = text_of(refusal, frame.body, info);
                        return Err(self.close_with(out, refusal, text));
                    }
                }
            };
            let mut header = frame.header;
            if self.greeted.is_some() && matches!(header.opcode, PEER_MESSAGE | PEER_PACK) {
                if let Some(seen) = &mut self.seen {
                    seen.log_end = seen.log_end.max(log_end_of(&header));
                }
                (header.request_id, header.time_or_window) = (0, 0);
            }
            let gathered = match header.opcode {
                PEER_HELLO => Err(PeerRefusal::RepeatedHello),
                PEER_MESSAGE if !is_plain(&header) => Err(PeerRefusal::Unexpected),
                PEER_MESSAGE if header.is_slice() => gather(&mut self.reassembly, &frame),
                PEER_MESSAGE => {
                    handler(peer, frame.body);
                    continue;
                }
                PEER_PACK if is_plain(&header) && !header.is_slice() => {
                    match unpack(frame.body, |message| handler(peer, message)) {
                        Ok(()) => continue,
                        Err(refusal) => Err(refusal),
                    }
                }
                _ => Err(PeerRefusal::Unexpected),
            };
            match gathered {
                Ok(Some(body)) => {
                    self.slice_at = None;
                    handler(peer, &body);
                }
                Ok(None) => self.slice_at = Some(now),
                Err(refusal) => return Err(self.close(out, refusal)),
            }
        }
        self.partial_since = match self.partial_since {
            _ if !self.decoder.is_inside_frame() => None,
            Some(since) if !took_frame => Some(since),
            _ => Some(now),
        };
        Ok(PeerReceived::Continue)
    }

    /// Ends the connection for a reason of the owner's, which is sent to the other end in `out`.
    pub fn refuse(&mut self, refusal: PeerRefusal, out: &mut Vec<u8>) {
        if !self.closed {
            self.close(out, refusal);
        }
    }

    /// When [`PeerListener::handle_timeout`] must be called, if nothing happens earlier.
    #[must_use]
    pub fn next_timeout(&self, info: &LocalPeerInfo) -> Option<Instant> {
        self.timeouts(info).into_iter().flatten().map(|(when, _)| when).min()
    }

    /// Ends the connection if a timeout has expired.
    ///
    /// # Errors
    /// [`PeerRefusal`]: send what is in `out`, then close.
    pub fn handle_timeout(
        &mut self,
        now: Instant,
        info: &LocalPeerInfo,
        out: &mut Vec<u8>,
    ) -> Result<(), PeerRefusal> {
        let due = self.timeouts(info).into_iter().flatten().find(|(when, _)| *when <= now);
        due.map_or(Ok(()), |(_, refusal)| Err(self.close(out, refusal)))
    }

    /// Bytes of memory held: for tests of the limits and for metrics.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.decoder.memory() + self.reassembly.bytes()
    }

    fn timeouts(&self, info: &LocalPeerInfo) -> [Option<(Instant, PeerRefusal)>; 3] {
        if self.closed {
            return [None; 3];
        }
        let options = &info.options;
        let due = |since: Instant, ms: u64, refusal| {
            (since.after_nanos(ms.saturating_mul(NANOS_PER_MS)), refusal)
        };
        let handshake = PeerRefusal::HandshakeTimeout;
        let message = PeerRefusal::MessageTimeout;
        [
            self.peer.is_none().then(|| due(self.opened, options.handshake_timeout_ms, handshake)),
            self.partial_since.map(|since| due(since, options.frame_timeout_ms, message)),
            self.slice_at.map(|since| due(since, options.slice_timeout_ms, message)),
        ]
    }

    fn welcome(
        &mut self,
        hello: PeerHello,
        info: &LocalPeerInfo,
        stored: StoredBoots<'_>,
        out: &mut Vec<u8>,
    ) {
        let version = info.options.versions.common(hello.versions);
        let welcome = PeerWelcome {
            version: version.expect("without a common version it is refused"),
            cluster: info.cluster,
            node: info.node,
            shard: info.shard,
            shard_count: info.shard_count,
            life: info.life,
            session: self.session,
        };
        let head = Head { opcode: PEER_WELCOME, ..Head::default() };
        let mut body = Vec::with_capacity(PEER_WELCOME_SIZE);
        welcome.encode(&mut body);
        if welcome.version >= PEER_VERSION_BOOTS {
            boots_about(&hello, info, stored).report(hello.node, hello.shard).encode(&mut body);
            self.greeted = Some(hello);
        } else {
            self.decoder.set_body_size_max(FRAME_BODY_MAX);
            let boot = Boot { epoch: hello.life, number: 0 };
            (self.peer, self.seen) = (Some(hello), Some(LastSeen { boot, log_end: 0 }));
        }
        self.writer.owned_message(out, head, body);
        self.decoder.set_position(self.session);
    }

    fn close(&mut self, out: &mut Vec<u8>, refusal: PeerRefusal) -> PeerRefusal {
        self.close_with(out, refusal, refusal.to_string())
    }

    #[cold]
    fn close_with(&mut self, out: &mut Vec<u8>, refusal: PeerRefusal, text: String) -> PeerRefusal {
        self.closed = true;
        push_close(&mut self.writer, out, refusal, text);
        refusal
    }
}

/// The text sent to the other end when its PEER_HELLO is refused.
fn text_of(refusal: PeerRefusal, hello: &[u8], info: &LocalPeerInfo) -> String {
    match PeerHello::versions_in(hello) {
        Some(theirs) if refusal == PeerRefusal::Version => {
            let (node, own) = (info.node.0, info.options.versions);
            format!("{refusal}: the connecting node supports {theirs}, node {node} supports {own}")
        }
        _ => refusal.to_string(),
    }
}

/// Checks the first frame.
#[cold]
fn greet(frame: &Frame<'_>, info: &LocalPeerInfo) -> Result<PeerHello, PeerRefusal> {
    let header = &frame.header;
    if header.opcode != PEER_HELLO || header.is_slice() || !is_plain(header) {
        return Err(PeerRefusal::NoHello);
    }
    let hello = PeerHello::decode(frame.body, info.options.versions)?;
    if hello.cluster != info.cluster {
        return Err(PeerRefusal::Cluster);
    }
    if hello.members_digest != info.members_digest
        || hello.hash_seed != info.hash_seed
        || hello.partition_bits != info.partition_bits
    {
        return Err(PeerRefusal::Digest);
    }
    if hello.wanted_node != info.node {
        return Err(PeerRefusal::Node);
    }
    if info.is_removed(hello.node) {
        return Err(PeerRefusal::Removed);
    }
    let sends_boots = hello.versions.highest >= PEER_VERSION_BOOTS;
    if sends_boots && hello.node.0 >= info.next_node && hello.node != info.node {
        return Err(PeerRefusal::Newcomer);
    }
    if hello.node != info.node || !sends_boots {
        info.check_member(hello.node, hello.life)?;
    }
    let connected = info.boots.connected.get(&hello.node);
    if !sends_boots && connected.is_some_and(|other| other.boot.epoch != hello.life) {
        // It cannot prove that it is no copy, so it is refused until the other process is gone.
        return Err(PeerRefusal::Life);
    }
    if hello.lane >= PEER_LANES {
        return Err(PeerRefusal::Lane);
    }
    if hello.shard >= hello.shard_count || hello.wanted_shard >= info.shard_count {
        return Err(PeerRefusal::Shard);
    }
    Ok(hello)
}

/// Checks the second frame: whether the dialling node runs on its own directory. Returns what is
/// known of it after that.
#[cold]
fn receive_boots(
    frame: &Frame<'_>,
    hello: &PeerHello,
    info: &LocalPeerInfo,
    stored: StoredBoots<'_>,
) -> Result<Option<LastSeen>, PeerRefusal> {
    let header = &frame.header;
    if header.opcode == PEER_HELLO {
        return Err(PeerRefusal::RepeatedHello);
    }
    if header.opcode != PEER_BOOTS || header.is_slice() || !is_plain(header) {
        return Err(PeerRefusal::Unexpected);
    }
    let mut reader = Reader::new(frame.body);
    let boots = BootList::decode(&mut reader).and_then(|boots| reader.finish().map(|()| boots));
    let boots = boots.map_err(|_| PeerRefusal::BadHello)?;
    if hello.node == info.node {
        return Err(PeerRefusal::Node);
    }
    boots_about(hello, info, stored).check(hello.node, hello.shard, &boots)?;
    Ok(boots.present().map(|boot| LastSeen { boot, log_end: 0 }))
}

/// What is known of the boots of the dialling shard.
#[cold]
fn boots_about(hello: &PeerHello, info: &LocalPeerInfo, stored: StoredBoots<'_>) -> BootInfo {
    info.boots.about(hello.node, hello.shard, stored(hello.node, hello.shard))
}

/// Adds a slice. Returns the message once it is complete.
fn gather(reassembly: &mut Reassembly, frame: &Frame<'_>) -> Result<Option<Vec<u8>>, PeerRefusal> {
    match reassembly.add(frame).map_err(refusal_of)? {
        Gathered::Begun(_) | Gathered::Unfinished => Ok(None),
        Gathered::Whole(_, body) => Ok(Some(body.value().to_vec())),
        Gathered::TooBig => Err(PeerRefusal::TooBig),
        Gathered::NoRoom | Gathered::Dropped => Err(PeerRefusal::BadSlice),
    }
}
