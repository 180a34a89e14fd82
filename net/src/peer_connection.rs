//! Both ends of a connection between shards of different nodes: [`PeerDialer`] identifies itself
//! and then sends messages; [`PeerListener`] verifies it and then receives them.
//!
//! ```text
//! dialer    PEER_HELLO ----------------->   listener: checks; refuses, hands over, or
//!           <----------------- PEER_WELCOME (or PEER_CLOSE with the reason)
//!           PEER_BOOTS ----------------->   checks that the node is no copy (from version 2 on)
//!           PEER_MESSAGE, PEER_PACK ---->   messages, one or several a frame, until the connection closes
//! ```
//!
//! Invariants: messages go one way only, so that a connection has one writer and one reader of
//! them; none is sent or handled before the handshake has succeeded; a listener holds at most a
//! frame and one unfinished message. The listener chooses the stream position of the first message
//! at random, so frames recorded on one connection fail their checksum on every other. Neither end
//! does I/O, reads a clock, or generates random numbers. The bytes are defined in `wire::peer`.

mod dialer;
mod listener;
mod pack;

use annulus_engine::model::OriginId;

pub use dialer::{PeerDialer, PeerTarget};
pub use listener::{PeerListener, PeerReceived};

use crate::wire::boots::BootInfo;
use crate::wire::frame::{FrameError, FrameHeader, HEADER_SIZE, flag};
use crate::wire::peer::{
    PEER_CLOSE, PEER_HANDSHAKE_BODY_MAX, PEER_VERSIONS, PeerHello, PeerRefusal,
};
use crate::wire::slices::{FrameWriter, Head};
use crate::wire::version::Versions;

pub use crate::compat::peer_connection::*;

/// Maximum bytes that a connection holds before its handshake has succeeded.
pub const HANDSHAKE_BYTES_MAX: usize = 8 << 10;

const _: () = assert!(2 * (HEADER_SIZE + PEER_HANDSHAKE_BODY_MAX) <= HANDSHAKE_BYTES_MAX);

const NANOS_PER_MS: u64 = 1_000_000;

/// Protocol versions, timeouts and limits of connections between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerOptions {
    /// Supported versions of the protocol.
    pub versions: Versions,
    /// Timeout of the handshake, in milliseconds. Default 5,000.
    pub handshake_timeout_ms: u64,
    /// Time for one frame to arrive in full, in milliseconds. Default 5,000.
    pub frame_timeout_ms: u64,
    /// Longest wait for the next slice of a message, in milliseconds. Default 30,000.
    pub slice_timeout_ms: u64,
    /// Largest message, in bytes. Default 4 MiB; at least that of the largest value and its
    /// siblings.
    pub message_size_max: usize,
}

impl Default for PeerOptions {
    fn default() -> PeerOptions {
        PeerOptions {
            versions: PEER_VERSIONS,
            handshake_timeout_ms: 5_000,
            frame_timeout_ms: 5_000,
            slice_timeout_ms: 30_000,
            message_size_max: 4 << 20,
        }
    }
}

/// Another node, as known to the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerMember {
    /// Its id.
    pub node: OriginId,
    /// The greatest boot epoch seen of it; an earlier one is refused. 0: none seen yet.
    pub life: u64,
}

/// State shared by all peer connections of a shard. Their owner keeps it up to date.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalPeerInfo {
    /// Id of the cluster.
    pub cluster: u128,
    /// Seed of the hash of keys.
    pub hash_seed: u64,
    /// The ring has 2^bits partitions.
    pub partition_bits: u8,
    /// Digest of the members as this node knows them.
    pub members_digest: u64,
    /// The other nodes.
    pub members: Vec<PeerMember>,
    /// Nodes below this number that are not members have been removed.
    pub next_node: u32,
    /// This node.
    pub node: OriginId,
    /// This shard.
    pub shard: u32,
    /// How many shards this node has.
    pub shard_count: u32,
    /// Boot epoch of this node: how often it has started.
    pub life: u64,
    /// Boots of this node and of others, to detect copies.
    pub boots: BootInfo,
    /// Timeouts and limits.
    pub options: PeerOptions,
}

impl LocalPeerInfo {
    /// Records the boot epoch that a node has sent.
    pub fn note_boot_epoch(&mut self, node: OriginId, boot_epoch: u64) {
        if let Some(member) = self.members.iter_mut().find(|member| member.node == node) {
            member.life = member.life.max(boot_epoch);
        }
    }

    /// Replaces the other nodes; the known boot epochs of those that stay are kept.
    pub fn set_members(&mut self, members: &[PeerMember]) {
        let before = std::mem::replace(&mut self.members, members.to_vec());
        before.into_iter().for_each(|member| self.note_boot_epoch(member.node, member.life));
    }

    /// Whether the node was a member and has been removed.
    fn is_removed(&self, node: OriginId) -> bool {
        let is_member = node == self.node || self.members.iter().any(|it| it.node == node);
        !is_member && (1..self.next_node).contains(&node.0)
    }

    /// Whether the node is another member, with a current boot epoch.
    fn check_member(&self, node: OriginId, boot_epoch: u64) -> Result<(), PeerRefusal> {
        match self.members.iter().find(|member| member.node == node) {
            Some(member) if node != self.node && boot_epoch >= member.life => Ok(()),
            Some(_) if node != self.node => Err(PeerRefusal::Life),
            _ => Err(PeerRefusal::Node),
        }
    }

    /// The first frame of this shard.
    fn hello(&self, target: PeerTarget) -> PeerHello {
        PeerHello {
            versions: self.options.versions,
            lane: target.lane,
            partition_bits: self.partition_bits,
            node: self.node,
            cluster: self.cluster,
            hash_seed: self.hash_seed,
            members_digest: self.members_digest,
            life: self.life,
            shard: self.shard,
            shard_count: self.shard_count,
            wanted_node: target.node,
            wanted_shard: target.shard,
        }
    }
}

/// The reason for refusal that corresponds to a corrupt stream.
fn refusal_of(error: FrameError) -> PeerRefusal {
    match error {
        FrameError::HeaderChecksum | FrameError::BodyChecksum => PeerRefusal::Checksum,
        FrameError::BodyTooBig => PeerRefusal::TooBig,
        FrameError::BadSlice => PeerRefusal::BadSlice,
        FrameError::UnknownFlags | FrameError::WrongDirection => PeerRefusal::Unexpected,
        FrameError::NoHello => PeerRefusal::NoHello,
        FrameError::BadHello => PeerRefusal::BadHello,
    }
}

/// Whether a frame uses only the header fields that are allowed between nodes.
fn is_plain(header: &FrameHeader) -> bool {
    let fields = header.request_id | header.time_or_window | u32::from(header.code);
    fields == 0 && header.flags & !flag::SLICE == 0
}

/// The record up to which the log of a message's sender is durable.
fn log_end_of(header: &FrameHeader) -> u64 {
    u64::from(header.request_id) | u64::from(header.time_or_window) << 32
}

/// The only frame sent to a dialling end that is refused before its PEER_HELLO is read.
#[must_use]
pub fn refusal_frame(refusal: PeerRefusal) -> Vec<u8> {
    let mut out = Vec::new();
    push_close(&mut FrameWriter::default(), &mut out, refusal, refusal.to_string());
    out
}

/// Appends the last frame of a listener: the reason.
fn push_close(writer: &mut FrameWriter, out: &mut Vec<u8>, refusal: PeerRefusal, text: String) {
    let head = Head { opcode: PEER_CLOSE, code: refusal.number(), ..Head::default() };
    writer.owned_message(out, head, text.into_bytes());
}

#[cfg(test)]
mod tests;
