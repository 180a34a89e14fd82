//! The handshake between nodes: what their shards exchange before the first message.
//!
//! Invariant: before a message is handled, both ends have verified that they belong to one cluster,
//! agree on its members and on the placement of keys, and are the intended ends; otherwise the
//! first frame is refused, with a reason. Frames are those of clients, with separate opcodes.
//! Magic, `version` and `more` keep their offsets in all versions.
//!
//! PEER_HELLO, from the shard that dials, 80 bytes:
//!
//! | offset | size | field          | meaning                                                      |
//! |--------|------|----------------|--------------------------------------------------------------|
//! | 0      | 8    | magic          | `ANNULUSP`                                                   |
//! | 8      | 2    | version        | the oldest version of this protocol that it supports         |
//! | 10     | 1    | lane           | 0 foreground, 1 background                                   |
//! | 11     | 1    | partition_bits | the ring has 2^bits partitions                               |
//! | 12     | 4    | node           | the dialling node                                            |
//! | 16     | 16   | cluster        | id of the cluster                                            |
//! | 32     | 8    | hash_seed      | of the cluster                                               |
//! | 40     | 8    | members_digest | of the members as the dialling node knows them               |
//! | 48     | 8    | life           | boot epoch: how often that node has started; never decreases |
//! | 56     | 4    | shard          | the dialling shard                                           |
//! | 60     | 4    | shard_count    | number of shards of the dialling node                        |
//! | 64     | 4    | wanted_node    | the node that should answer                                  |
//! | 68     | 4    | wanted_shard   | the shard that should answer                                 |
//! | 72     | 2    | more           | number of later versions that it supports as well            |
//! | 74     | 6    | reserved       | 0                                                            |
//!
//! PEER_WELCOME, the answer, 56 bytes:
//!
//! | offset | size | field       | meaning                                                 |
//! |--------|------|-------------|---------------------------------------------------------|
//! | 0      | 16   | cluster     | id of the cluster                                       |
//! | 16     | 4    | node        | the answering node                                      |
//! | 20     | 4    | shard       | the answering shard                                     |
//! | 24     | 4    | shard_count | number of shards of the answering node                  |
//! | 28     | 2    | version     | the greatest that both support: that of this connection |
//! | 30     | 2    | reserved    | 0                                                       |
//! | 32     | 8    | life        | boot epoch of the answering node                        |
//! | 40     | 8    | session     | random: the stream position of the first message        |
//! | 48     | 8    | reserved    | 0                                                       |
//!
//! From version 2 on a [`BootReport`](super::boots::BootReport) follows, and the dialling end answers
//! with a PEER_BOOTS before its first message: a [`BootList`](super::boots::BootList). In each
//! PEER_MESSAGE `request_id` is then the low half of the record up to which the log of its sender is
//! durable, and `time_or_window` the high one.

use annulus_model::OriginId;

use super::codec::{Malformed, Reader, Write};
use super::frame::{Opcode, REPLY};
use super::version::Versions;

/// Opcode of a message.
pub const PEER_MESSAGE: u8 = 0x40;
/// Opcode of the handshake; the answer has [`REPLY`] set.
pub const PEER_HELLO: u8 = 0x41;
/// Opcode of the answer.
pub const PEER_WELCOME: u8 = PEER_HELLO | REPLY;
/// Opcode of the boots of the dialling end's directory: after the welcome, before the first message.
pub const PEER_BOOTS: u8 = 0x42;
/// Opcode of several short messages in one frame. Sent only when all nodes support it.
#[doc(hidden)]
pub const PEER_PACK: u8 = 0x43;
/// Opcode of the last frame of a listener that ends a connection: `code` is the [`PeerRefusal`],
/// the body its text.
pub const PEER_CLOSE: u8 = Opcode::Close as u8 | REPLY;
/// First bytes of a PEER_HELLO.
pub const PEER_MAGIC: [u8; 8] = *b"ANNULUSP";
/// The supported versions of the protocol between nodes.
pub const PEER_VERSIONS: Versions = Versions { lowest: 1, highest: 2 };
/// First version in which both ends exchange their boots.
pub const PEER_VERSION_BOOTS: u16 = 2;
/// Where a PEER_HELLO has `version` and `more`.
const VERSION_AT: usize = 8;
const MORE_AT: usize = 72;
/// Lanes are numbered from 0 to below this.
pub const PEER_LANES: u8 = 2;
/// Size of a PEER_HELLO of this version, in bytes.
pub const PEER_HELLO_SIZE: usize = 80;
/// Size of a PEER_WELCOME, in bytes.
pub const PEER_WELCOME_SIZE: usize = 56;
/// Largest body before the handshake is done, in bytes: a later version's may be longer.
pub const PEER_HANDSHAKE_BODY_MAX: usize = 1024;

macro_rules! refusals {
    ($($(#[doc = $doc:literal])* $name:ident = $number:literal, $label:literal, $text:literal;)*) => {
        /// Why a connection between nodes was refused or closed.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
        #[repr(u8)]
        pub enum PeerRefusal {
            $($(#[doc = $doc])* #[error($text)] $name = $number,)*
        }

        impl PeerRefusal {
            /// Every reason, in the order of their numbers.
            pub const ALL: &'static [PeerRefusal] = &[$(PeerRefusal::$name),*];

            /// A short name, for counters.
            #[must_use]
            pub fn label(self) -> &'static str {
                match self { $(PeerRefusal::$name => $label,)* }
            }
        }
    };
}

refusals! {
    /// The first frame is no PEER_HELLO: a client, or another protocol.
    NoHello = 0, "no_hello", "the first frame must be PEER_HELLO";
    /// The PEER_HELLO is malformed.
    BadHello = 1, "bad_hello", "the PEER_HELLO is malformed";
    /// No common protocol version.
    Version = 2, "version", "no common protocol version";
    /// Another cluster.
    Cluster = 3, "cluster", "this node belongs to another cluster";
    /// The members, the seed or the number of partitions differ.
    Digest = 4, "digest", "the nodes disagree about members, seed or partitions";
    /// Not a member, or the node itself, or another node was meant.
    Node = 5, "node", "not a member, or addressed to another node";
    /// A shard number is not below the shard count of its node.
    Shard = 6, "shard", "no such shard";
    /// No such lane.
    Lane = 7, "lane", "no such lane";
    /// An old boot epoch: the node has restarted since. A replay, or a copy of the node.
    Life = 8, "life", "the node has restarted";
    /// A second PEER_HELLO.
    RepeatedHello = 9, "repeated_hello", "duplicate PEER_HELLO";
    /// A frame fails its checksum: damaged, duplicated, lost, or of another connection.
    Checksum = 10, "checksum", "a frame has a wrong checksum, or belongs to another connection";
    /// A frame or message is larger than the limit.
    TooBig = 11, "too_big", "a frame or message is larger than the limit";
    /// A slice does not match the slices before it.
    BadSlice = 12, "bad_slice", "a slice does not continue its message";
    /// A frame that is not allowed at this point.
    Unexpected = 13, "unexpected", "unexpected frame";
    /// The handshake took too long.
    HandshakeTimeout = 14, "handshake_timeout", "the handshake was not finished in time";
    /// A frame or message was not completed in time.
    MessageTimeout = 15, "message_timeout", "a message was not finished in time";
    /// Another connection of the same shard and lane replaced it.
    Replaced = 16, "replaced", "a newer connection took its place";
    /// Too many connections whose handshake is not done.
    TooMany = 17, "too_many", "too many unfinished handshakes";
    /// The node is stopping.
    Draining = 18, "draining", "the node is stopping";
    /// The dialling node was removed from the cluster, and can never rejoin.
    Removed = 19, "removed", "this node was removed from the cluster";
    /// The dialling node's directory is a copy: the node has written more since it was made.
    Copy = 20, "copy", "the node's data directory is an outdated copy";
    /// Another process of the dialling node is connected.
    Running = 21, "running", "another process of the node is connected";
    /// A newer member than this node knows: its list of members is outdated, or its directory is a copy.
    Newcomer = 22, "newcomer", "this node does not know the connecting node yet";
    /// The nodes of this cluster reach each other by TLS.
    NoTls = 23, "no_tls", "this node requires TLS with a certificate of its cluster";
}

impl PeerRefusal {
    /// How many there are.
    pub const COUNT: usize = PeerRefusal::ALL.len();

    /// The number, as in a PEER_CLOSE.
    #[must_use]
    pub fn number(self) -> u16 {
        self as u16
    }

    /// The reason with this number.
    #[must_use]
    pub fn from_number(number: u16) -> Option<PeerRefusal> {
        PeerRefusal::ALL.get(usize::from(number)).copied()
    }
}

/// The first frame of a shard that connects to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each field is documented in the module's table")]
pub struct PeerHello {
    pub versions: Versions,
    pub lane: u8,
    pub partition_bits: u8,
    pub node: OriginId,
    pub cluster: u128,
    pub hash_seed: u64,
    pub members_digest: u64,
    pub life: u64,
    pub shard: u32,
    pub shard_count: u32,
    pub wanted_node: OriginId,
    pub wanted_shard: u32,
}

impl PeerHello {
    /// Appends the body.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put(&PEER_MAGIC);
        out.put_u16(self.versions.lowest);
        out.put_u8(self.lane);
        out.put_u8(self.partition_bits);
        out.put_u32(self.node.0);
        out.put_u128(self.cluster);
        out.put_u64(self.hash_seed);
        out.put_u64(self.members_digest);
        out.put_u64(self.life);
        out.put_u32(self.shard);
        out.put_u32(self.shard_count);
        out.put_u32(self.wanted_node.0);
        out.put_u32(self.wanted_shard);
        out.put_u16(self.versions.highest - self.versions.lowest);
        out.put(&[0; 6]);
    }

    /// Reads the body, for an end that supports these versions.
    ///
    /// # Errors
    /// `NoHello` if it is no PEER_HELLO, `Version` when there is no common version, whatever
    /// follows, `BadHello` if it is malformed.
    pub fn decode(body: &[u8], supported: Versions) -> Result<PeerHello, PeerRefusal> {
        let mut reader = Reader::new(body);
        if reader.array::<8>() != Ok(PEER_MAGIC) {
            return Err(PeerRefusal::NoHello);
        }
        let versions = PeerHello::versions_in(body).ok_or(PeerRefusal::BadHello)?;
        if supported.common(versions).is_none() {
            return Err(PeerRefusal::Version);
        }
        PeerHello::fields(reader, versions).map_err(|_| PeerRefusal::BadHello)
    }

    /// The versions that the sender of these bytes supports.
    #[must_use]
    pub fn versions_in(body: &[u8]) -> Option<Versions> {
        let two = |at: usize| Some(u16::from_le_bytes(*body.get(at..)?.first_chunk()?));
        let (lowest, more) = (two(VERSION_AT)?, two(MORE_AT)?);
        Some(Versions { lowest, highest: lowest.checked_add(more)? })
    }

    fn fields(mut reader: Reader<'_>, versions: Versions) -> Result<PeerHello, Malformed> {
        reader.u16()?;
        let hello = PeerHello {
            versions,
            lane: reader.u8()?,
            partition_bits: reader.u8()?,
            node: OriginId(reader.u32()?),
            cluster: reader.u128()?,
            hash_seed: reader.u64()?,
            members_digest: reader.u64()?,
            life: reader.u64()?,
            shard: reader.u32()?,
            shard_count: reader.u32()?,
            wanted_node: OriginId(reader.u32()?),
            wanted_shard: reader.u32()?,
        };
        reader.u16()?;
        reader.reserved(6)?;
        reader.finish()?;
        Ok(hello)
    }
}

/// The answer to a [`PeerHello`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each field is documented in the module's table")]
pub struct PeerWelcome {
    pub version: u16,
    pub cluster: u128,
    pub node: OriginId,
    pub shard: u32,
    pub shard_count: u32,
    pub life: u64,
    pub session: u64,
}

impl PeerWelcome {
    /// Appends the body.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u128(self.cluster);
        out.put_u32(self.node.0);
        out.put_u32(self.shard);
        out.put_u32(self.shard_count);
        out.put_u16(self.version);
        out.put_u16(0);
        out.put_u64(self.life);
        out.put_u64(self.session);
        out.put_u64(0);
    }

    /// Reads the body.
    ///
    /// # Errors
    /// [`Malformed`]: this is no PEER_WELCOME.
    pub fn decode(body: &[u8]) -> Result<PeerWelcome, Malformed> {
        let mut reader = Reader::new(body);
        let (cluster, node) = (reader.u128()?, OriginId(reader.u32()?));
        let (shard, shard_count) = (reader.u32()?, reader.u32()?);
        let version = reader.u16()?;
        reader.reserved(2)?;
        let (boot_epoch, session) = (reader.u64()?, reader.u64()?);
        reader.reserved(8)?;
        reader.finish()?;
        Ok(PeerWelcome { version, cluster, node, shard, shard_count, life: boot_epoch, session })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn hello_round_trips(bytes: [u8; 2], a: [u32; 5], b: [u64; 3], cluster: u128) {
            let hello = PeerHello {
                versions: Versions { lowest: 3, highest: 5 },
                lane: bytes[0], partition_bits: bytes[1], node: OriginId(a[0]), cluster,
                hash_seed: b[0], members_digest: b[1], life: b[2], shard: a[1],
                shard_count: a[2], wanted_node: OriginId(a[3]), wanted_shard: a[4],
            };
            let mut body = Vec::new();
            hello.encode(&mut body);
            prop_assert_eq!(body.len(), PEER_HELLO_SIZE);
            prop_assert_eq!(PeerHello::decode(&body, hello.versions), Ok(hello));
            prop_assert!(PeerHello::decode(&body[..79], hello.versions).is_err());
            prop_assert_eq!(PeerHello::decode(&body, PEER_VERSIONS), Err(PeerRefusal::Version));
            body[75] = 1;
            prop_assert_eq!(PeerHello::decode(&body, hello.versions), Err(PeerRefusal::BadHello));
        }

        #[test]
        fn welcome_round_trips(cluster: u128, a: [u32; 3], b: [u64; 2]) {
            let welcome = PeerWelcome { version: 2, cluster, node: OriginId(a[0]), shard: a[1],
                shard_count: a[2], life: b[0], session: b[1] };
            let mut body = Vec::new();
            welcome.encode(&mut body);
            prop_assert_eq!(body.len(), PEER_WELCOME_SIZE);
            prop_assert_eq!(PeerWelcome::decode(&body), Ok(welcome));
        }

        #[test]
        fn random_bytes_never_panic(bytes: Vec<u8>) {
            let _ = PeerHello::decode(&bytes, PEER_VERSIONS);
            let _ = PeerWelcome::decode(&bytes);
        }
    }

    #[test]
    fn refusal_reasons_have_unique_numbers_and_names() {
        let labels: std::collections::BTreeSet<&str> =
            PeerRefusal::ALL.iter().map(|refusal| refusal.label()).collect();
        assert_eq!(labels.len(), PeerRefusal::COUNT);
        for refusal in PeerRefusal::ALL {
            assert_eq!(PeerRefusal::from_number(refusal.number()), Some(*refusal));
        }
        assert_eq!(PeerRefusal::from_number(u16::MAX), None);
    }
}
