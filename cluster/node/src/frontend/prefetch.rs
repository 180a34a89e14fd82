//! The keys of the next requests, collected from the received bytes before the first of them is
//! handled, so that their memory is prefetched at once. Prefetching between requests instead gained
//! nothing beyond the 10% measurement noise.
//!
//! Invariant: only a hint. Any bytes will do, and no request depends on it.

use annulus_cluster::message::batch;
use annulus_cluster::message::peek::{self as peer, Access};
use annulus_engine::disk::Disk;
use annulus_engine::model::{NamespaceId, Token};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Shard;
use annulus_net::wire::peek;
use annulus_redis as redis;

use crate::delivery::mesh::ShardMap;

/// Most keys that are prefetched at once.
const KEYS_MAX: usize = 1024;

/// The keys of received requests whose memory is prefetched together.
#[derive(Debug, Default)]
pub(crate) struct PrefetchBatch {
    read: Vec<(Token, NamespaceId)>,
    written: Vec<Token>,
    /// The shard's count of lookups at which half of the last prefetched writes have read their keys. The bytes of a
    /// request do not show whether its namespace reads before it writes, so the last batch decides for the next.
    updates_from: u64,
}

impl PrefetchBatch {
    /// Bytes of a client's connection. `database` is that of connections of Redis clients.
    pub(crate) fn client(
        &mut self,
        bytes: &[u8],
        map: ShardMap,
        hash_seed: u64,
        database: Option<NamespaceId>,
    ) {
        let mut add = |token, namespace, is_write| {
            if map.shard_of(token) == map.own() {
                self.add(if is_write {
                    Access::Write(token)
                } else {
                    Access::Read(token, namespace)
                });
            }
        };
        match database.filter(|_| bytes.first() == Some(&b'*')) {
            Some(namespace) => redis::request::keys(bytes, &mut |key, is_write| {
                add(Token::of(namespace, key, hash_seed), namespace, is_write);
            }),
            None => peek::keys(bytes, hash_seed, &mut add),
        }
    }

    /// A message of another node.
    #[inline]
    pub(crate) fn peer(&mut self, message: &[u8]) {
        match peer::access(message) {
            Some(access) => self.add(access),
            None => batch::peek_accesses(message, |access| self.add(access)),
        }
    }

    /// The keys that will be read.
    #[inline]
    pub(crate) fn read(&self) -> &[(Token, NamespaceId)] {
        &self.read
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.read.len() + self.written.len()
    }

    #[inline]
    fn add(&mut self, access: Access) {
        if self.len() < KEYS_MAX {
            match access {
                Access::Read(token, namespace) => self.read.push((token, namespace)),
                Access::Write(token) => self.written.push(token),
            }
        }
    }

    /// Prefetches what was collected.
    pub(crate) fn fetch<D: Disk, R: Runtime>(&mut self, shard: &Shard<D, R>) {
        // A single request has nothing to overlap with.
        if self.len() > 1 {
            shard.prefetch_reads(&self.read);
            self.fetch_written(shard);
        }
        self.updates_from += self.read.len() as u64;
        self.read.clear();
        self.written.clear();
    }

    fn fetch_written<D: Disk, R: Runtime>(&mut self, shard: &Shard<D, R>) {
        if self.written.is_empty() {
            return;
        }
        let lookups = shard.lookups();
        if lookups >= self.updates_from {
            shard.prefetch_updates(&self.written);
        } else {
            shard.prefetch_writes(&self.written);
        }
        self.updates_from = lookups + self.written.len().div_ceil(2) as u64;
    }
}
