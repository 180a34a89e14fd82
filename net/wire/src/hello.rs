//! HELLO: the first message of each direction, with identities, limits and the partition map.
//!
//! Invariant: both ends know version, limits, hash seed and partition map before the first data
//! request; a client of another protocol or cluster is refused by its first frame.
//!
//! Request:
//!
//! | offset | size | field            | meaning                                                           |
//! |--------|------|------------------|-------------------------------------------------------------------|
//! | 0      | 8    | magic            | `ANNULUS` and a zero byte                                         |
//! | 8      | 2    | version_min      | oldest protocol version that the client supports                  |
//! | 10     | 2    | version_max      | newest                                                            |
//! | 12     | 4    | shard            | wanted shard of this node; `0xffffffff`: any                      |
//! | 16     | 8    | features         | bits the client would like to use                                 |
//! | 24     | 16   | cluster          | id of the cluster expected; 0: any                                |
//! | 40     | 4    | wants            | 1 partition map, 2 node list, 4 namespace list, 8 node places     |
//! | 44     | 2    | name_size        | bytes of the client's name, at most 256                           |
//! | 46     | 2    | credential_size  | bytes of the credential; 0 until there is authentication          |
//! | 48     |      | name, credential |                                                                   |
//!
//! The reply is in [`Welcome`].

use std::sync::Arc;

use annulus_model::{NamespaceId, OriginId, PartitionId, Token};

use super::codec::{Malformed, Reader, Write, size_u16, size_u32};
use super::version::Versions;

#[doc(hidden)]
pub use crate::compat::hello::*;

/// First bytes of every HELLO.
pub const MAGIC: [u8; 8] = *b"ANNULUS\0";
/// The newest supported version of the protocol.
pub const VERSION: u16 = 1;
/// All supported versions.
pub const VERSIONS: Versions = Versions { lowest: 1, highest: VERSION };
/// "Any shard will do."
pub const ANY_SHARD: u32 = u32::MAX;
/// Size of the fixed part of the request, in bytes.
pub const HELLO_HEADER_SIZE: usize = 48;
/// Feature: keys of linearizable namespaces remember once-ids, so that a write with one can be retried.
pub const FEATURE_ONCE: u64 = 1 << 0;
/// Feature: requests carry a hint of the client's partition map, and replies report whether it is old.
pub const FEATURE_MAP: u64 = 1 << 1;
/// Feature: a time to live may be a point in time, [`Ttl::At`](super::fields::Ttl::At).
pub const FEATURE_MOMENT: u64 = 1 << 2;
/// Feature: a get may omit the context, [`NO_CONTEXT`](super::fields::OperationFlags::NO_CONTEXT).
pub const FEATURE_NO_CONTEXT: u64 = 1 << 3;
/// Feature: the answer has a part that may grow, [`GrowthLimits`], and the server may send frames with the opcode
/// [`EVENT`](super::frame::EVENT), which a client may ignore.
pub const FEATURE_GROWTH: u64 = 1 << 4;
/// Feature: a scan can return each key as a GET answers it, [`READS`](super::scan::READS).
pub const FEATURE_READS: u64 = 1 << 5;
/// Feature: namespaces of ordered items, and scans with the flag [`RANGE`](super::scan::RANGE).
pub const FEATURE_ITEMS: u64 = 1 << 6;
/// Feature: the server accepts [`Opcode::Changes`](super::frame::Opcode::Changes).
pub const FEATURE_CHANGES: u64 = 1 << 7;
/// Feature: the server reports its clock, and requests may carry an [absolute](super::frame::flag::ABSOLUTE) deadline.
pub const FEATURE_DEADLINE: u64 = 1 << 8;
/// Feature: writes may have the flags of [hedging](super::fields::OperationFlags::HEDGING).
pub const FEATURE_HEDGE: u64 = 1 << 9;
/// Feature: a put may have the flag [`ADD`](super::fields::OperationFlags::ADD).
pub const FEATURE_ADD: u64 = 1 << 10;
/// Feature: a CHANGES request may watch one key.
pub const FEATURE_WATCH: u64 = 1 << 11;
/// Feature: the window is divided among kinds of requests, and a single get is not ordered with writes.
pub const FEATURE_SHARES: u64 = 1 << 12;
/// Feature: a HELLO may request [`want::IPS`].
pub const FEATURE_IPS: u64 = 1 << 13;
/// Feature: a request may have the flag [`HEDGED`](super::frame::flag::HEDGED), and the server suggests a first delay.
pub const FEATURE_HEDGED: u64 = 1 << 14;
/// Feature: an ADD may have an idempotency key, a WATCH may be of any kind, and a feed may use
/// [`MAJORITY`](super::changes::MAJORITY).
pub const FEATURE_COORDINATION: u64 = 1 << 15;
/// Feature: the server refuses a condition that it cannot make exact, unless the write has the flag
/// [`STALE_OK`](super::fields::OperationFlags::STALE_OK).
#[doc(hidden)]
pub const FEATURE_STALE_CONDITIONS: u64 = 1 << 16;
/// Longest client or namespace name, in bytes.
pub const NAME_SIZE_MAX: usize = 256;
/// Longest credential, in bytes.
pub const CREDENTIAL_SIZE_MAX: usize = 1024;
/// Longest address, in bytes.
const ADDRESS_SIZE_MAX: usize = crate::address::ADDRESS_SIZE_MAX;
/// Most replicas of one run of the map.
const REPLICAS_MAX: usize = 64;

/// Parts of the reply that a client can request in HELLO, one bit each.
pub mod want {
    /// The partition map.
    pub const MAP: u32 = 1 << 0;
    /// The nodes and their addresses.
    pub const NODES: u32 = 1 << 1;
    /// The namespaces.
    pub const NAMESPACES: u32 = 1 << 2;
    /// Data centres and racks of the nodes.
    pub const PLACES: u32 = 1 << 3;
    /// After a node's host name and port, a space and its IP address, if the server knows it.
    pub const IPS: u32 = 1 << 4;
    /// All parts that need no feature.
    pub const ALL: u32 = MAP | NODES | NAMESPACES | PLACES;
}

/// The hint of a partition map that requests carry. Never 0, which means none. Two versions have
/// the same hint when they differ by a multiple of 65,535.
#[inline]
#[must_use]
pub fn map_hint(version: u64) -> u16 {
    u16::try_from(1 + version % 65_535).unwrap_or(u16::MAX)
}

/// A client's first message. Sent again later, it returns the current information.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello<'a> {
    /// Oldest version that the client supports.
    pub version_min: u16,
    /// Newest version that the client supports.
    pub version_max: u16,
    /// The shard it wants to be served by, or [`ANY_SHARD`].
    pub shard: u32,
    /// Features it would like to use.
    pub features: u64,
    /// The cluster it expects; 0 for any.
    pub cluster: u128,
    /// Bits of [`want`].
    pub wants: u32,
    /// For logs and metrics.
    pub name: &'a str,
    /// Empty until there is authentication.
    pub credential: &'a [u8],
}

impl Default for Hello<'_> {
    fn default() -> Self {
        Hello {
            version_min: VERSIONS.lowest,
            version_max: VERSIONS.highest,
            shard: ANY_SHARD,
            features: 0,
            cluster: 0,
            wants: want::ALL,
            name: "",
            credential: &[],
        }
    }
}

impl<'a> Hello<'a> {
    /// Reads the body.
    ///
    /// # Errors
    /// [`Malformed`]: this is no HELLO.
    pub fn decode(body: &'a [u8]) -> Result<Hello<'a>, Malformed> {
        let mut reader = Reader::new(body);
        if reader.array::<8>()? != MAGIC {
            return Err(Malformed("HELLO without the magic bytes"));
        }
        let version_min = reader.u16()?;
        let version_max = reader.u16()?;
        let shard = reader.u32()?;
        let features = reader.u64()?;
        let cluster = reader.u128()?;
        let wants = reader.u32()?;
        let name_size = usize::from(reader.u16()?);
        let credential_size = usize::from(reader.u16()?);
        if version_min > version_max || version_max == 0 {
            return Err(Malformed("HELLO with an empty range of versions"));
        }
        if name_size > NAME_SIZE_MAX || credential_size > CREDENTIAL_SIZE_MAX {
            return Err(Malformed("name or credential is too long"));
        }
        let name = std::str::from_utf8(reader.bytes(name_size)?)
            .map_err(|_| Malformed("name is not UTF-8"))?;
        let credential = reader.bytes(credential_size)?;
        reader.finish()?;
        Ok(Hello { version_min, version_max, shard, features, cluster, wants, name, credential })
    }

    /// The versions that the client supports.
    #[must_use]
    pub fn versions(&self) -> Versions {
        Versions { lowest: self.version_min, highest: self.version_max }
    }

    /// Bytes that [`Hello::encode`] appends.
    #[must_use]
    pub fn size(&self) -> usize {
        HELLO_HEADER_SIZE + self.name.len() + self.credential.len()
    }

    /// Appends the body.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put(&MAGIC);
        out.put_u16(self.version_min);
        out.put_u16(self.version_max);
        out.put_u32(self.shard);
        out.put_u64(self.features);
        out.put_u128(self.cluster);
        out.put_u32(self.wants);
        out.put_u16(size_u16(self.name.len()));
        out.put_u16(size_u16(self.credential.len()));
        out.put(self.name.as_bytes());
        out.put(self.credential);
    }
}

/// Limits of the server that a client must respect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Longest key, in bytes.
    pub key_size_max: u32,
    /// Longest value, in bytes.
    pub value_size_max: u32,
    /// Most operations of a batch.
    pub batch_count_max: u32,
    /// Most bytes of a batch or admin command, and target size of a scan's page.
    pub message_size_max: u32,
    /// Most unanswered requests of a connection.
    pub in_flight_max: u32,
    /// Most bytes of unanswered requests of a connection.
    pub in_flight_bytes_max: u32,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            key_size_max: size_u32(annulus_model::limits::KEY_SIZE_MAX),
            value_size_max: size_u32(annulus_model::limits::VALUE_SIZE_DEFAULT),
            batch_count_max: 1024,
            message_size_max: 1 << 20,
            in_flight_max: 1024,
            in_flight_bytes_max: 8 << 20,
        }
    }
}

/// Further limits, for clients with [`FEATURE_GROWTH`]. Later versions add fields at the end.
///
/// | offset | size | field            | meaning                                                     |
/// |--------|------|------------------|-------------------------------------------------------------|
/// | 0      | 8    | ttl_ms_max       | longest time to live, in milliseconds                       |
/// | 8      | 4    | context_size_max | longest context, in bytes                                   |
/// | 12     | 4    | ping_size_max    | longest PING, in bytes                                      |
/// | 16     | 4    | deadline_ms      | of requests that name none                                  |
/// | 20     | 4    | frame_ms         | time for a frame to arrive                                  |
/// | 24     | 4    | message_ms       | time for all slices of a message to arrive                  |
/// | 28     | 4    | idle_ms          | a connection without requests is closed after this; 0: never |
/// | 32     | 4    | hedge_delay_us   | with [`FEATURE_HEDGED`]: delay of a client's first hedges   |
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct GrowthLimits {
    /// Of requests that name none, in milliseconds.
    pub deadline_ms: u64,
    /// Time for a frame to arrive, in milliseconds.
    pub frame_ms: u64,
    /// Time for all slices of a message to arrive, in milliseconds.
    pub message_ms: u64,
    /// A connection without requests is closed after this time, in milliseconds; 0: never.
    pub idle_ms: u64,
}

impl GrowthLimits {
    /// Without `hedge_delay_us`.
    const SIZE: u32 = 32;

    fn encode(&self, hedge_delay_us: Option<u32>, out: &mut Vec<u8>) {
        out.put_u32(GrowthLimits::SIZE + hedge_delay_us.map_or(0, |_| 4));
        out.put_u64(annulus_model::limits::TTL_MS_MAX);
        out.put_u32(size_u32(super::operation::CONTEXT_SIZE_MAX));
        out.put_u32(size_u32(super::request::PING_SIZE_MAX));
        for millis in [self.deadline_ms, self.frame_ms, self.message_ms, self.idle_ms] {
            out.put_u32(u32::try_from(millis).unwrap_or(u32::MAX));
        }
        hedge_delay_us.into_iter().for_each(|micros| out.put_u32(micros));
    }
}

/// One replica of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Replica {
    /// The node.
    pub node: OriginId,
    /// The shard of that node.
    pub shard: u32,
}

/// Consecutive partitions with the same replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// How many partitions, at least 1.
    pub length: u32,
    /// The replicas of each of them, in order of preference.
    pub replicas: Vec<Replica>,
}

/// Location of a node. Empty names: not configured.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeLocation {
    /// Its data centre.
    pub dc: String,
    /// Its rack there.
    pub rack: String,
}

/// A node that clients can reach.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Its id.
    pub id: OriginId,
    /// How many shards it has.
    pub shard_count: u32,
    /// `host:port` for clients.
    pub address: String,
    /// Its location.
    pub place: NodeLocation,
}

/// How a namespace handles concurrent writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
#[repr(u8)]
pub enum Mode {
    /// The greatest version wins.
    #[default]
    Lww = 0,
    /// Concurrent values are all kept.
    Siblings = 1,
    /// Each key is a linearizable register.
    Linearizable = 2,
}

impl Mode {
    #[doc(hidden)]
    pub fn from_u8(byte: u8) -> Result<Mode, Malformed> {
        match byte {
            0 => Ok(Mode::Lww),
            1 => Ok(Mode::Siblings),
            2 => Ok(Mode::Linearizable),
            _ => Err(Malformed("unknown mode of a namespace")),
        }
    }
}

/// Id, mode and name of a namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamespaceInfo {
    /// Its id, used in data requests.
    pub id: NamespaceId,
    /// Its mode.
    pub mode: Mode,
    /// Its name.
    pub name: String,
}

/// The server's answer to HELLO.
///
/// | offset | size | field           | meaning                                                            |
/// |--------|------|-----------------|--------------------------------------------------------------------|
/// | 0      | 8    | magic           | as in the request                                                  |
/// | 8      | 2    | version         | the version of this connection                                     |
/// | 10     | 2    | partition_bits  | q: the ring has `2^q` partitions, at most 19                       |
/// | 12     | 4    | shard_count     | shards of this node                                                |
/// | 16     | 4    | shard           | the shard that serves this connection                              |
/// | 20     | 4    | node            | id of this node                                                    |
/// | 24     | 8    | features        | those that both ends support                                       |
/// | 32     | 16   | cluster         | id of the cluster                                                  |
/// | 48     | 8    | hash_seed       | of the tokens: XXH3-64(key, seed), see [`Token::of`]               |
/// | 56     | 8    | map_version     | a greater one is newer; 0: this node's map is incomplete           |
/// | 64     | 8    | wall_us         | the server's clock, microseconds since 2024-01-01                  |
/// | 72     | 24   | limits          | the six of [`Limits`], 4 bytes each                                |
/// | 96     | 4    | run_count       | entries of the map; 0 when not requested                           |
/// | 100    | 2    | node_count      | entries of the node list                                           |
/// | 102    | 2    | namespace_count | entries of the namespace list                                      |
/// | 104    |      | runs            | each: length 4, replicas 2, reserved 2, per replica node 4, shard 4 |
/// |        |      | nodes           | each: id 4, shard count 4, address size 2, address                 |
/// |        |      | namespaces      | each: id 4, mode 1, reserved 1, name size 2, name                  |
/// |        |      | more            | with [`FEATURE_GROWTH`]: size 4, [`GrowthLimits`]                          |
/// |        |      | places          | of each node, if requested: size 2, data centre, size 2, rack      |
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Welcome {
    /// The version of this connection.
    pub version: u16,
    /// q: the ring has `2^q` partitions.
    pub partition_bits: u8,
    /// Shards of this node.
    pub shard_count: u32,
    /// The shard that serves this connection.
    pub shard: u32,
    /// Id of this node.
    pub node: OriginId,
    /// Features that both ends support.
    pub features: u64,
    /// Id of the cluster.
    pub cluster: u128,
    /// Seed of the hash.
    pub hash_seed: u64,
    /// Version of the partition map and the lists: a greater one is newer, from whichever node. 0:
    /// this node does not have the addresses of all replicas yet.
    pub map_version: u64,
    /// The server's wall clock in microseconds since 2024-01-01.
    pub wall_us: u64,
    /// Limits of the server.
    pub limits: Limits,
    /// The partition map, run-length encoded, from partition 0 on.
    pub runs: Arc<[Run]>,
    /// The nodes of the map.
    pub nodes: Vec<Node>,
    /// The namespaces.
    pub namespaces: Vec<NamespaceInfo>,
}

impl Welcome {
    /// The replicas of a token's partition; empty when the map does not cover it. O(runs).
    #[must_use]
    pub fn replicas(&self, token: Token) -> &[Replica] {
        let PartitionId(mut left) = token.partition(u32::from(self.partition_bits));
        for run in &*self.runs {
            if left < run.length {
                return &run.replicas;
            }
            left -= run.length;
        }
        &[]
    }

    /// The parts that `wants` names; the others are empty.
    #[must_use]
    fn parts(&self, wants: u32) -> (&[Run], &[Node], &[NamespaceInfo]) {
        (
            if wants & want::MAP != 0 { &self.runs } else { &[] },
            if wants & want::NODES != 0 { &self.nodes } else { &[] },
            if wants & want::NAMESPACES != 0 { &self.namespaces } else { &[] },
        )
    }

    /// Appends the body, with the parts that `wants` names.
    #[doc(hidden)]
    pub fn encode(&self, wants: u32, out: &mut Vec<u8>) {
        self.encode_with(wants, &GrowthLimits::default(), out);
    }

    /// The same with further limits, for clients with [`FEATURE_GROWTH`].
    #[doc(hidden)]
    pub fn encode_with(&self, wants: u32, more: &GrowthLimits, out: &mut Vec<u8>) {
        self.encode_with_hedge_delay(wants, more, 0, out);
    }

    /// The same with the field `hedge_delay_us` of those limits.
    #[doc(hidden)]
    pub fn encode_with_hedge_delay(
        &self,
        wants: u32,
        more: &GrowthLimits,
        hedge_delay_us: u32,
        out: &mut Vec<u8>,
    ) {
        let (runs, nodes, namespaces) = self.parts(wants);
        out.put(&MAGIC);
        out.put_u16(self.version);
        out.put_u16(u16::from(self.partition_bits));
        out.put_u32(self.shard_count);
        out.put_u32(self.shard);
        out.put_u32(self.node.0);
        out.put_u64(self.features);
        out.put_u128(self.cluster);
        out.put_u64(self.hash_seed);
        out.put_u64(self.map_version);
        out.put_u64(self.wall_us);
        out.put_u32(self.limits.key_size_max);
        out.put_u32(self.limits.value_size_max);
        out.put_u32(self.limits.batch_count_max);
        out.put_u32(self.limits.message_size_max);
        out.put_u32(self.limits.in_flight_max);
        out.put_u32(self.limits.in_flight_bytes_max);
        out.put_u32(size_u32(runs.len()));
        out.put_u16(size_u16(nodes.len()));
        out.put_u16(size_u16(namespaces.len()));
        out.reserve(runs.iter().map(|run| 8 * (1 + run.replicas.len())).sum());
        for run in runs {
            out.put_u32(run.length);
            out.put_u16(size_u16(run.replicas.len()));
            out.put_u16(0);
            for replica in &run.replicas {
                out.put_u32(replica.node.0);
                out.put_u32(replica.shard);
            }
        }
        for node in nodes {
            out.put_u32(node.id.0);
            out.put_u32(node.shard_count);
            out.put_short(node.address.as_bytes());
        }
        for namespace in namespaces {
            out.put_u32(namespace.id.0);
            out.put(&[namespace.mode as u8, 0]);
            out.put_short(namespace.name.as_bytes());
        }
        if self.features & FEATURE_GROWTH != 0 {
            more.encode((self.features & FEATURE_HEDGED != 0).then_some(hedge_delay_us), out);
        }
        if wants & want::PLACES != 0 {
            for Node { place, .. } in nodes {
                out.put_short(place.dc.as_bytes());
                out.put_short(place.rack.as_bytes());
            }
        }
    }

    /// Reads the body. Allocates in proportion to its size.
    ///
    /// # Errors
    /// [`Malformed`]: this is no answer to a HELLO.
    #[doc(hidden)]
    pub fn decode(body: &[u8]) -> Result<Welcome, Malformed> {
        Welcome::decode_with_hedge_delay(body).map(|(welcome, _)| welcome)
    }

    /// As [`Welcome::decode`], and also returns `hedge_delay_us`, or 0 if the server has not sent it.
    ///
    /// # Errors
    /// [`Malformed`]: this is no answer to a HELLO.
    #[doc(hidden)]
    pub fn decode_with_hedge_delay(body: &[u8]) -> Result<(Welcome, u32), Malformed> {
        let mut reader = Reader::new(body);
        if reader.array::<8>()? != MAGIC {
            return Err(Malformed("HELLO without the magic bytes"));
        }
        let version = reader.u16()?;
        let partition_bits = u8::try_from(reader.u16()?)
            .ok()
            .filter(|&bits| u32::from(bits) <= annulus_model::token::PARTITION_BITS_MAX)
            .ok_or(Malformed("more than 19 partition bits"))?;
        let mut welcome = Welcome {
            version,
            partition_bits,
            shard_count: reader.u32()?,
            shard: reader.u32()?,
            node: OriginId(reader.u32()?),
            features: reader.u64()?,
            cluster: reader.u128()?,
            hash_seed: reader.u64()?,
            map_version: reader.u64()?,
            wall_us: reader.u64()?,
            limits: Limits {
                key_size_max: reader.u32()?,
                value_size_max: reader.u32()?,
                batch_count_max: reader.u32()?,
                message_size_max: reader.u32()?,
                in_flight_max: reader.u32()?,
                in_flight_bytes_max: reader.u32()?,
            },
            runs: Arc::default(),
            nodes: Vec::new(),
            namespaces: Vec::new(),
        };
        let run_count = reader.u32()?;
        let node_count = reader.u16()?;
        let namespace_count = reader.u16()?;
        let (mut runs, mut partitions) = (Vec::new(), 0u64);
        for _ in 0..run_count {
            let run = decode_run(&mut reader)?;
            partitions += u64::from(run.length);
            runs.push(run);
        }
        welcome.runs = runs.into();
        if run_count != 0 && partitions != 1 << partition_bits {
            return Err(Malformed("the map does not cover the ring"));
        }
        for _ in 0..node_count {
            welcome.nodes.push(Node {
                id: OriginId(reader.u32()?),
                shard_count: reader.u32()?,
                address: reader.name(ADDRESS_SIZE_MAX)?.to_owned(),
                place: NodeLocation::default(),
            });
        }
        for _ in 0..namespace_count {
            let id = NamespaceId(reader.u32()?);
            let mode = Mode::from_u8(reader.u8()?)?;
            reader.reserved(1)?;
            let name = reader.name(NAME_SIZE_MAX)?.to_owned();
            welcome.namespaces.push(NamespaceInfo { id, mode, name });
        }
        let mut hedge_delay_us = 0;
        if welcome.features & FEATURE_GROWTH != 0 {
            // For drivers that do not know these limits, and for what later versions add.
            let size = reader.u32()?;
            let more = reader.bytes(usize::try_from(size).unwrap_or(usize::MAX))?;
            let field = more.get(GrowthLimits::SIZE as usize..).unwrap_or_default();
            hedge_delay_us = Reader::new(field).u32().unwrap_or(0);
        }
        // The body ends here if places were not requested, or the server does not support them.
        let places = reader.rest();
        if !places.is_empty() {
            reader = Reader::new(places);
            for node in &mut welcome.nodes {
                let mut name = || reader.name(NAME_SIZE_MAX).map(str::to_owned);
                node.place = NodeLocation { dc: name()?, rack: name()? };
            }
        }
        reader.finish()?;
        Ok((welcome, hedge_delay_us))
    }
}

fn decode_run(reader: &mut Reader<'_>) -> Result<Run, Malformed> {
    let length = reader.u32()?;
    let count = usize::from(reader.u16()?);
    reader.reserved(2)?;
    if length == 0 || count > REPLICAS_MAX {
        return Err(Malformed("a run of the map is empty or has too many replicas"));
    }
    let mut replicas = Vec::with_capacity(count);
    for _ in 0..count {
        replicas.push(Replica { node: OriginId(reader.u32()?), shard: reader.u32()? });
    }
    Ok(Run { length, replicas })
}
