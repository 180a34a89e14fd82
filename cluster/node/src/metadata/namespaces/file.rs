//! The `NAMESPACES` file: its format, and how it is read and replaced.
//!
//! Invariant: a decoded schema is valid; a crash while saving leaves the old file or the new one. Off the hot
//! path: read at start, written at each change.
//!
//! Header, 64 bytes:
//!
//! | offset | size | field      | meaning                                                   |
//! |--------|------|------------|-----------------------------------------------------------|
//! | 0      | 8    | magic      | `ANLSNMSP`                                                |
//! | 8      | 4    | format     | the lowest of 2 to 11 that has all features in use        |
//! | 12     | 4    | body_len   | bytes after the header                                    |
//! | 16     | 8    | generation | number of changes so far                                  |
//! | 24     | 4    | next_id    | all ids below it are used; a multiple of 8                |
//! | 28     | 4    | count      | namespaces in the body                                    |
//! | 32     | 4    | map_len    | size of the topology at the body's end; 0: none           |
//! | 36     | 2    | level      | level of formats and messages, less 1: `upgrade.rs`       |
//! | 38     | 8    | origin     | random number of the single node that founded the cluster |
//! | 46     | 4    | users_len  | size of the users at the body's end                       |
//! | 50     | 1    | secrets    | number of secrets at the body's end, 32 bytes each        |
//! | 51     | 4    | id_ranges  | number of id ranges after the namespaces, 12 bytes each   |
//! | 55     | 2    | quotas     | number of quotas after the id ranges, 28 bytes each       |
//! | 57     | 2    | forced     | number of forced removals after the feeds, 4 bytes each   |
//! | 59     | 1    | exclusive  | one bit for each exclusive placement group: `copies.rs`   |
//! | 60     | 4    | checksum   | CRC32C of bytes 0..60 and the body, salted                |
//!
//! Each namespace, by ascending id: id 4, `ttl_ms` 8, n 1, w 1, r 1, mode 1, availability 1, compression 1,
//! name length 1, data centres 1, name; for each data centre: length 1, replicas 1, name. Levels: 1..=16 a
//! count, 251 local, 252 each, 253 global, 254 quorum, 255 all. Each id range, in ascending order: start 4,
//! end 4, current id of its namespace 4 (`ids.rs`). Each quota, by ascending id: current id 4, requests per
//! second 8, bytes per second 8, stored bytes 8. From format 8, the number of change feeds 2, and for each by
//! ascending id: current id 4, the feed (`feed.rs`). Each forced removal: node id 4. From format 10, the settings
//! of `topology.rs`. From format 11, the losses (`losses.rs`). The topology: `cluster/src/map/file.rs`.
//! The users: `users.rs`. The secrets, the newest first.
//!
//! On a disk, the body may be followed by the time at which this node adopted the schema (8), and by the complement of that
//! time (8). Other nodes are not sent these. Then zeros up to the device's alignment.

use std::collections::BTreeMap;
use std::path::Path;

use annulus_cluster::NodeId;
use annulus_cluster::rebalance::ClusterMap;
use annulus_engine::checksum;
use annulus_engine::disk::Disk;
use annulus_engine::error::{Error, Result};
use annulus_engine::model::{NamespaceId, WallMicros};
use annulus_net::wire::codec::Reader;

use crate::durable::{read_from, replace_on};
use crate::metadata::compression::Compression;
use crate::metadata::namespaces::feed::{FEED_SIZE_MAX, Feed};
use crate::metadata::namespaces::ids::{ID_RANGES_MAX, IdRange, IdRanges};
use crate::metadata::namespaces::losses::{self, LOSSES_SIZE_MAX};
use crate::metadata::namespaces::removals::FORCED_REMOVALS_MAX;
use crate::metadata::namespaces::settings::check;
use crate::metadata::namespaces::topology::{TOPOLOGY_SETTINGS_SIZE_MAX, TopologySettings};
use crate::metadata::namespaces::{
    Availability, DATA_CENTRES_MAX, DEFAULT_NAME, FILE_NAME, ID_STEP, Level, Mode, NAME_SIZE_MAX,
    NAMESPACES_MAX, Namespace, Quota, Schema,
};
use crate::metadata::secret::{CLUSTER_SECRET_SIZE, ClusterSecret};
use crate::metadata::users::{RIGHTS_MAX, USERS_MAX, User};

const MAGIC: [u8; 8] = *b"ANLSNMSP";
const FORMAT: u32 = 2;
/// Only this one has users and secrets: an older release does not start with them, as it would let everybody in.
const FORMAT_WITH_USERS: u32 = 3;
/// Only this one has truncated namespaces.
const FORMAT_WITH_ID_RANGES: u32 = 4;
/// Only this one has layouts of placement version 2.
const FORMAT_WITH_HARDWARE: u32 = 5;
/// Only this one has quotas and exclusive placement groups.
const FORMAT_WITH_QUOTAS: u32 = 6;
/// Only this one has change feeds.
const FORMAT_WITH_FEEDS: u32 = 8;
/// Only this one has forced removals.
const FORMAT_WITH_REMOVALS: u32 = 9;
/// Only this one has settings for changes of the topology.
const FORMAT_WITH_TOPOLOGY_SETTINGS: u32 = 10;
/// Only this one has losses.
const FORMAT_WITH_LOSSES: u32 = 11;
const QUOTA_SIZE: usize = 28;
const HEADER_SIZE: usize = 64;
const ID_RANGE_SIZE: usize = 12;
const ENTRY_FIXED_SIZE: usize = 20;
const ENTRY_SIZE_MAX: usize =
    ENTRY_FIXED_SIZE + NAME_SIZE_MAX + DATA_CENTRES_MAX * (2 + NAME_SIZE_MAX);
const MAP_SIZE_MAX: usize = 1 << 20;
/// A user with all rights that it may have: name, two secrets, 64 namespaces.
const USER_SIZE_MAX: usize = 5 + 64 + 2 * 40 + RIGHTS_MAX * 5;
const SECRETS_SIZE_MAX: usize = 256 * CLUSTER_SECRET_SIZE;
const BODY_SIZE_MAX: usize = NAMESPACES_MAX
    * (ENTRY_SIZE_MAX + QUOTA_SIZE + 4 + FEED_SIZE_MAX + ID_RANGES_MAX * ID_RANGE_SIZE)
    + FORCED_REMOVALS_MAX * 4
    + TOPOLOGY_SETTINGS_SIZE_MAX
    + LOSSES_SIZE_MAX
    + MAP_SIZE_MAX
    + USERS_MAX * USER_SIZE_MAX
    + SECRETS_SIZE_MAX;
/// Used in the checksum, in place of a file id.
const SALT: u64 = u64::from_le_bytes(MAGIC);

// A body's length fits its field, and the whole file one read of a few MiB.
const _: () = assert!(BODY_SIZE_MAX + HEADER_SIZE < 4 << 20);

/// When this node adopted a schema, if that is known. It is local, so schemas that differ only in it are equal.
#[derive(Clone, Copy, Debug, Default, Eq)]
pub(super) struct AdoptionTime(Option<WallMicros>);

impl PartialEq for AdoptionTime {
    fn eq(&self, _: &AdoptionTime) -> bool {
        true
    }
}

impl AdoptionTime {
    /// `rest` follows the body.
    fn decode(rest: &[u8]) -> AdoptionTime {
        let mut reader = Reader::new(rest);
        let both = reader.u64().ok().zip(reader.u64().ok());
        AdoptionTime(both.filter(|(time, check)| *time == !check).map(|it| WallMicros(it.0)))
    }

    fn encode(self, out: &mut Vec<u8>) {
        out.extend(self.0.iter().flat_map(|it| [it.0, !it.0]).flat_map(u64::to_le_bytes));
    }
}

impl Schema {
    /// Records that this node adopts the schema now. Call it before [`Schema::save`].
    #[doc(hidden)]
    pub fn note_adopted(&mut self, wall: WallMicros) {
        self.adopted_at = AdoptionTime(Some(wall));
    }

    /// When this node adopted the schema, if that is known.
    pub(crate) fn adopted_at(&self) -> Option<WallMicros> {
        self.adopted_at.0
    }

    /// The header and the body of the file.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(self.namespaces.len() * 64);
        for namespace in &self.namespaces {
            body.extend_from_slice(&namespace.id.0.to_le_bytes());
            body.extend_from_slice(&namespace.ttl_ms.to_le_bytes());
            body.extend_from_slice(&[
                namespace.n,
                namespace.w.to_u8(),
                namespace.r.to_u8(),
                namespace.mode as u8,
                namespace.availability as u8,
                compression_to_u8(namespace.compression),
                small(namespace.name.len()),
                small(namespace.dc.len()),
            ]);
            body.extend_from_slice(namespace.name.as_bytes());
            for (name, copies) in &namespace.dc {
                body.extend_from_slice(&[small(name.len()), *copies]);
                body.extend_from_slice(name.as_bytes());
            }
        }
        for range in &self.id_ranges.0 {
            for number in [range.start, range.end, range.current.0] {
                body.extend_from_slice(&number.to_le_bytes());
            }
        }
        for (namespace, quota) in self.quotas() {
            body.extend_from_slice(&namespace.id.0.to_le_bytes());
            for limit in [quota.requests_per_second, quota.bytes_per_second, quota.stored_bytes] {
                body.extend_from_slice(&limit.to_le_bytes());
            }
        }
        debug_assert_eq!(self.quotas().count(), self.quotas.len(), "a quota has a namespace");
        let quota_count = u16::try_from(self.quotas.len()).expect("at most one per namespace");
        let has_topology_settings = !self.topology_settings.is_default() || !self.losses.is_empty();
        if !self.feeds.is_empty() || !self.forced_removals.is_empty() || has_topology_settings {
            let count = u16::try_from(self.feeds.len()).expect("at most one per namespace");
            body.extend_from_slice(&count.to_le_bytes());
            for (namespace, feed) in self.feeds() {
                body.extend_from_slice(&namespace.id.0.to_le_bytes());
                feed.encode(&mut body);
            }
        }
        let forced_count =
            u16::try_from(self.forced_removals.len()).expect("the record is bounded");
        body.extend(self.forced_removals.iter().flat_map(|node| node.0.to_le_bytes()));
        if has_topology_settings {
            self.topology_settings.encode(&mut body);
        }
        if !self.losses.is_empty() {
            losses::encode(&self.losses, &mut body);
        }
        let namespaces_len = body.len();
        if let Some(map) = &self.map {
            map.encode(&mut body);
        }
        let map_len = body.len() - namespaces_len;
        for user in &self.users {
            user.encode(&mut body);
        }
        let users_len = body.len() - namespaces_len - map_len;
        for secret in &self.secrets {
            body.extend_from_slice(&secret.0);
        }
        let is_plain = self.users.is_empty() && self.secrets.is_empty();
        let has_hardware = self.map.as_ref().is_some_and(|map| map.placement_version() > 1);
        let format = match (self.id_ranges.0.is_empty(), is_plain) {
            _ if !self.losses.is_empty() => FORMAT_WITH_LOSSES,
            _ if has_topology_settings => FORMAT_WITH_TOPOLOGY_SETTINGS,
            _ if forced_count > 0 => FORMAT_WITH_REMOVALS,
            _ if !self.feeds.is_empty() => FORMAT_WITH_FEEDS,
            _ if quota_count > 0 || self.exclusive_groups != 0 => FORMAT_WITH_QUOTAS,
            _ if has_hardware => FORMAT_WITH_HARDWARE,
            (true, true) => FORMAT,
            (true, false) => FORMAT_WITH_USERS,
            (false, _) => FORMAT_WITH_ID_RANGES,
        };
        let mut bytes = Vec::with_capacity(HEADER_SIZE + body.len());
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&format.to_le_bytes());
        bytes.extend_from_slice(&count_u32(body.len()).to_le_bytes());
        bytes.extend_from_slice(&self.epoch.to_le_bytes());
        bytes.extend_from_slice(&self.next_id.to_le_bytes());
        bytes.extend_from_slice(&count_u32(self.namespaces.len()).to_le_bytes());
        bytes.extend_from_slice(&count_u32(map_len).to_le_bytes());
        bytes.extend_from_slice(&(self.level - 1).to_le_bytes());
        bytes.extend_from_slice(&self.origin.to_le_bytes());
        bytes.extend_from_slice(&count_u32(users_len).to_le_bytes());
        bytes.push(small(self.secrets.len()));
        bytes.extend_from_slice(&count_u32(self.id_ranges.0.len()).to_le_bytes());
        bytes.extend_from_slice(&quota_count.to_le_bytes());
        bytes.extend_from_slice(&forced_count.to_le_bytes());
        bytes.push(self.exclusive_groups);
        let sum = checksum::salted_parts(SALT, 0, &bytes, &body);
        bytes.extend_from_slice(&sum.to_le_bytes());
        bytes.extend_from_slice(&body);
        bytes
    }

    /// Decodes the file; invalid bytes after the body are ignored.
    ///
    /// # Errors
    /// `Corrupt` with the first rule broken, `Mismatch` for a newer format.
    pub fn decode(bytes: &[u8], path: &Path) -> Result<Schema> {
        let corrupt = |offset: usize, what: &str| Error::corrupt(path, offset as u64, what);
        let header: &[u8; HEADER_SIZE] =
            bytes.first_chunk().ok_or_else(|| corrupt(0, "shorter than its header"))?;
        if header[..8] != MAGIC {
            return Err(corrupt(0, "not a namespaces file"));
        }
        let u32_at = |at: usize| {
            u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
        };
        let format = u32_at(8);
        let body_len = u32_at(12) as usize;
        let body = bytes[HEADER_SIZE..]
            .get(..body_len)
            .filter(|_| body_len <= BODY_SIZE_MAX)
            .ok_or_else(|| corrupt(12, "the body is truncated"))?;
        if checksum::salted_parts(SALT, 0, &header[..60], body) != u32_at(60) {
            return Err(corrupt(60, "the checksum does not match"));
        }
        if !(FORMAT..=FORMAT_WITH_LOSSES).contains(&format) {
            return Err(Error::Mismatch {
                path: path.to_path_buf(),
                what: format!(
                    "format {format}, this version reads {FORMAT} to {FORMAT_WITH_LOSSES}"
                ),
                remedy: "start the version that wrote it, or a newer one",
            });
        }
        let epoch = u64::from(u32_at(16)) | (u64::from(u32_at(20)) << 32);
        let next_id = u32_at(24);
        let level = u16::from_le_bytes([header[36], header[37]])
            .checked_add(1)
            .ok_or_else(|| corrupt(36, "invalid format level"))?;
        let origin = u64::from_le_bytes(std::array::from_fn(|at| header[38 + at]));
        let (users_len, secrets_len) =
            (u32_at(46) as usize, usize::from(header[50]) * CLUSTER_SECRET_SIZE);
        let (body, secrets) = body
            .split_at_checked(body_len.wrapping_sub(secrets_len))
            .ok_or_else(|| corrupt(50, "the secrets are longer than the body"))?;
        let (secrets, _) = secrets.as_chunks();
        let secrets = secrets.iter().map(|secret| ClusterSecret(*secret)).collect();
        let (body, mut rest) = body
            .split_at_checked(body.len().wrapping_sub(users_len))
            .ok_or_else(|| corrupt(46, "the users are longer than the body"))?;
        let mut users: Vec<User> = Vec::new();
        while !rest.is_empty() {
            let user = User::decode(&mut rest)
                .filter(|user| users.last().is_none_or(|last| last.name < user.name));
            let user =
                user.ok_or_else(|| corrupt(46, "a user entry is truncated or out of order"))?;
            users.push(user);
        }
        let (body, map) = body
            .split_at_checked(body.len().wrapping_sub(u32_at(32) as usize))
            .ok_or_else(|| corrupt(32, "the map is longer than the body"))?;
        let map = match map {
            [] => None,
            bytes => {
                let mut reader = Reader::new(bytes);
                let map = ClusterMap::decode(&mut reader).and_then(|map| {
                    reader.finish()?;
                    Ok(map)
                });
                Some(map.map_err(|rule| corrupt(HEADER_SIZE + body.len(), rule.0))?)
            }
        };
        let mut reader = Reader::new(body);
        let mut namespaces: Vec<Namespace> = Vec::new();
        for _ in 0..u32_at(28) {
            let at = HEADER_SIZE + body.len() - reader.remaining();
            let namespace = decode_entry(&mut reader).ok_or_else(|| {
                corrupt(at, "a namespace entry is truncated or has an unknown value")
            })?;
            check(&namespace).map_err(|refusal| corrupt(at, &refusal.to_string()))?;
            if namespaces.last().is_some_and(|last| last.id >= namespace.id)
                || namespaces.iter().any(|other| other.name == namespace.name)
                || namespace.id.serial() >= next_id
            {
                return Err(corrupt(at, "the ids or names of namespaces are out of order"));
            }
            namespaces.push(namespace);
        }
        let id_ranges = (0..u32_at(51))
            .map(|_| decode_id_range(&mut reader))
            .collect::<Option<Vec<_>>>()
            .map(IdRanges)
            .ok_or_else(|| corrupt(51, "an ID range is truncated"))?;
        let quotas = (0..u16::from_le_bytes([header[55], header[56]]))
            .map(|_| decode_quota(&mut reader, &namespaces))
            .collect::<Option<BTreeMap<_, _>>>()
            .ok_or_else(|| corrupt(55, "a quota is truncated or empty, or has no namespace"))?;
        let feeds = match format >= FORMAT_WITH_FEEDS {
            true => decode_feeds(&mut reader, &namespaces).ok_or_else(|| {
                corrupt(8, "a change feed is invalid, or its namespace cannot have one")
            })?,
            false => BTreeMap::new(),
        };
        let forced_removals = (0..u16::from_le_bytes([header[57], header[58]]))
            .map(|_| reader.u32().ok().map(NodeId))
            .collect::<Option<Vec<_>>>()
            .ok_or_else(|| corrupt(57, "the list of forced removals is truncated"))?;
        let topology_settings = match format >= FORMAT_WITH_TOPOLOGY_SETTINGS {
            true => TopologySettings::decode(&mut reader)
                .ok_or_else(|| corrupt(8, "the settings of the topology are invalid"))?,
            false => TopologySettings::default(),
        };
        let losses = match format >= FORMAT_WITH_LOSSES {
            true => losses::decode(&mut reader)
                .ok_or_else(|| corrupt(8, "the list of losses is invalid"))?,
            false => Vec::new(),
        };
        let schema = Schema {
            epoch,
            level,
            next_id,
            namespaces,
            id_ranges,
            quotas,
            exclusive_groups: header[59],
            feeds,
            map,
            forced_removals,
            topology_settings,
            losses,
            origin,
            users,
            secrets,
            adopted_at: AdoptionTime::decode(&bytes[HEADER_SIZE + body_len..]),
        };
        if !schema.id_ranges.are_valid(&schema.namespaces, next_id) {
            return Err(corrupt(51, "the id ranges do not match the namespaces"));
        }
        let has_default = schema.resolve(NamespaceId(0)).is_some_and(|it| it.name == DEFAULT_NAME);
        if !has_default || reader.remaining() != 0 {
            return Err(corrupt(
                HEADER_SIZE,
                "the default namespace is missing, or bytes are left",
            ));
        }
        if !next_id.is_multiple_of(ID_STEP)
            || NamespaceId(next_id).has_items()
            || schema.conflicting_placements().is_some()
        {
            return Err(corrupt(24, "invalid placement groups of namespaces"));
        }
        let used = schema.placement_groups().used();
        if schema.map.as_ref().is_some_and(|map| map.placement_groups < used) {
            return Err(corrupt(32, "the topology lacks partitions that namespaces use"));
        }
        Ok(schema)
    }

    /// Reads the schema from a data directory; `None` if the file is absent.
    ///
    /// # Errors
    /// As [`Schema::decode`], and `Io`.
    pub async fn load<D: Disk>(disk: &D, dir: &Path) -> Result<Option<Schema>> {
        let path = dir.join(FILE_NAME);
        let bytes = read_from(disk, &path, 2 * BODY_SIZE_MAX).await?;
        bytes.map(|bytes| Schema::decode(&bytes, &path)).transpose()
    }

    /// Replaces the file of a data directory durably. A crash leaves the old one or the new one.
    ///
    /// # Errors
    /// `Io` and `Full`; the directory then has the old schema, or the new one, perhaps not durable.
    pub async fn save<D: Disk>(&self, disk: &D, dir: &Path) -> Result<()> {
        let mut bytes = self.encode();
        self.adopted_at.encode(&mut bytes);
        replace_on(disk, dir, FILE_NAME, &bytes).await
    }
}

fn decode_entry(reader: &mut Reader<'_>) -> Option<Namespace> {
    let id = NamespaceId(u32::from_le_bytes(reader.array().ok()?));
    let ttl_ms = u64::from_le_bytes(reader.array().ok()?);
    let [n, w, r, mode, availability, compression, name_len, dc_count] = reader.array().ok()?;
    let name = decode_text(reader, name_len)?;
    let mut dc = BTreeMap::new();
    for _ in 0..dc_count {
        let [len, copies] = reader.array().ok()?;
        if dc.insert(decode_text(reader, len)?, copies).is_some() {
            return None;
        }
    }
    Some(Namespace {
        id,
        name,
        n,
        w: Level::from_u8(w)?,
        r: Level::from_u8(r)?,
        mode: match mode {
            1 => Mode::Lww,
            2 => Mode::Siblings,
            3 => Mode::Linearizable,
            _ => return None,
        },
        availability: match availability {
            1 => Availability::Ap,
            2 => Availability::Cp,
            _ => return None,
        },
        compression: match compression {
            0 => Compression::None,
            1 => Compression::Lz4,
            2 => Compression::Zstd,
            _ => return None,
        },
        ttl_ms,
        dc,
    })
}

fn decode_id_range(reader: &mut Reader<'_>) -> Option<IdRange> {
    let mut number = || reader.array().ok().map(u32::from_le_bytes);
    Some(IdRange { start: number()?, end: number()?, current: NamespaceId(number()?) })
}

fn decode_quota(reader: &mut Reader<'_>, namespaces: &[Namespace]) -> Option<(String, Quota)> {
    let id = NamespaceId(reader.u32().ok()?);
    let namespace = &namespaces[namespaces.binary_search_by_key(&id, |it| it.id).ok()?];
    let quota = Quota {
        requests_per_second: reader.u64().ok()?,
        bytes_per_second: reader.u64().ok()?,
        stored_bytes: reader.u64().ok()?,
    };
    (!quota.is_unlimited()).then(|| (namespace.name.clone(), quota))
}

fn decode_feeds(
    reader: &mut Reader<'_>,
    namespaces: &[Namespace],
) -> Option<BTreeMap<String, Feed>> {
    let count = reader.u16().ok()?;
    let decode = |_| {
        let id = NamespaceId(reader.u32().ok()?);
        let namespace = namespaces.iter().find(|it| it.id == id && it.mode != Mode::Siblings)?;
        Some((namespace.name.clone(), Feed::decode(reader)?))
    };
    (0..count).map(decode).collect()
}

fn compression_to_u8(compression: Compression) -> u8 {
    match compression {
        Compression::None => 0,
        Compression::Lz4 => 1,
        Compression::Zstd => 2,
    }
}

fn small(count: usize) -> u8 {
    u8::try_from(count).expect("checked against a limit below 256")
}

fn count_u32(count: usize) -> u32 {
    u32::try_from(count).expect("checked against a limit below 2^32")
}

fn decode_text(reader: &mut Reader<'_>, len: u8) -> Option<String> {
    String::from_utf8(reader.bytes(usize::from(len)).ok()?.to_vec()).ok()
}
