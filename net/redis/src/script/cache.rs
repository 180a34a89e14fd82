//! The scripts that EVALSHA can run. The shards of a node share them, because the connections of a client arrive at
//! any shard.
//!
//! Invariant: a shard takes the lock only for a script that it has not used before, or that is not in the cache. The
//! cache is bounded, and scripts of EVAL never evict scripts of SCRIPT LOAD.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock, Weak};

use crate::script::{CpuClock, Digest, Script, SourceError, interpreter};

/// Most scripts of each origin.
pub(super) const SCRIPTS_MAX: usize = 2048;
/// Most bytes of source of each origin.
pub(super) const BYTES_MAX: usize = 4 << 20;

/// The Redis scripts of a node. Pass the same instance to each of its shards.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct RedisScripts {
    cache: RwLock<Cache>,
    clock: Option<CpuClock>,
}

impl RedisScripts {
    /// Scripts whose CPU time is limited by this clock. The default limits only their steps and memory.
    #[must_use]
    pub fn with_clock(clock: CpuClock) -> RedisScripts {
        RedisScripts { cache: RwLock::default(), clock: Some(clock) }
    }

    fn insert(&self, script: Arc<Script>, origin: Origin) -> Arc<Cached> {
        self.cache.write().unwrap_or_else(PoisonError::into_inner).insert(script, origin)
    }
}

/// Adds a script that another node has accepted.
pub fn adopt(scripts: &RedisScripts, text: &[u8], origin: Origin) -> Result<(), SourceError> {
    scripts.insert(Arc::new(Script::without_compiling(Digest::of(text), text)?), origin);
    Ok(())
}

/// The command that added a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// EVAL, whose scripts evict only each other.
    Eval,
    /// SCRIPT LOAD.
    Load,
}

#[derive(Debug)]
struct Cached {
    script: Arc<Script>,
    origin: Origin,
    /// Set on removal, for shards that are just looking at the script.
    is_removed: AtomicBool,
}

/// The scripts of one origin, the oldest first.
#[derive(Debug, Default)]
struct Queue {
    digests: VecDeque<Digest>,
    bytes: usize,
}

#[derive(Debug, Default)]
struct Cache {
    scripts: BTreeMap<Digest, Arc<Cached>>,
    /// Indexed by origin.
    queues: [Queue; 2],
}

impl Cache {
    fn insert(&mut self, script: Arc<Script>, origin: Origin) -> Arc<Cached> {
        let (digest, size) = (script.digest, script.text.len());
        match self.scripts.get(&digest) {
            Some(known) if known.origin == Origin::Load || origin == Origin::Eval => {
                return Arc::clone(known);
            }
            _ => self.remove(digest),
        }
        loop {
            let Queue { digests, bytes } = &self.queues[origin as usize];
            if digests.len() < SCRIPTS_MAX && bytes + size <= BYTES_MAX {
                break;
            }
            self.remove(*digests.front().expect("one script fits into an empty queue"));
        }
        let queue = &mut self.queues[origin as usize];
        queue.digests.push_back(digest);
        queue.bytes += size;
        let cached = Arc::new(Cached { script, origin, is_removed: AtomicBool::new(false) });
        self.scripts.insert(digest, Arc::clone(&cached));
        assert!(self.scripts.len() <= 2 * SCRIPTS_MAX, "the cache is bounded");
        cached
    }

    fn remove(&mut self, digest: Digest) {
        let Some(cached) = self.scripts.remove(&digest) else { return };
        cached.is_removed.store(true, Ordering::Release);
        let queue = &mut self.queues[cached.origin as usize];
        let at = queue.digests.iter().position(|it| *it == digest);
        queue.digests.remove(at.expect("a cached script is in its queue"));
        queue.bytes -= cached.script.text.len();
    }
}

/// One shard's view of the cache.
#[derive(Debug)]
pub struct ShardScripts {
    shared: Arc<RedisScripts>,
    used: BTreeMap<Digest, Weak<Cached>>,
}

impl ShardScripts {
    /// Must be called on the thread of the shard.
    pub fn new(shared: Arc<RedisScripts>) -> ShardScripts {
        interpreter::set_clock(shared.clock);
        ShardScripts { shared, used: BTreeMap::new() }
    }

    /// The script with this digest, if the cache contains it.
    pub fn find(&mut self, digest: Digest) -> Option<Arc<Script>> {
        self.cached(digest).map(|cached| Arc::clone(&cached.script))
    }

    /// The same, with the command that added it.
    pub fn find_with_origin(&mut self, digest: Digest) -> Option<(Arc<Script>, Origin)> {
        self.cached(digest).map(|cached| (Arc::clone(&cached.script), cached.origin))
    }

    /// The cache of the node.
    pub fn shared(&self) -> &Arc<RedisScripts> {
        &self.shared
    }

    /// Returns the script with this text, and adds it if it is new.
    pub fn load(&mut self, text: &[u8], origin: Origin) -> Result<Arc<Script>, SourceError> {
        let digest = Digest::of(text);
        let script = match self.cached(digest) {
            Some(cached) if cached.origin == Origin::Load || origin == Origin::Eval => {
                return Ok(Arc::clone(&cached.script));
            }
            Some(cached) => Arc::clone(&cached.script),
            None => Arc::new(Script::new(digest, text)?),
        };
        let cached = self.shared.insert(script, origin);
        self.remember(&cached);
        Ok(Arc::clone(&cached.script))
    }

    /// Removes all scripts, for all shards.
    pub fn flush(&self) {
        let mut cache = self.shared.cache.write().unwrap_or_else(PoisonError::into_inner);
        for cached in std::mem::take(&mut *cache).scripts.values() {
            cached.is_removed.store(true, Ordering::Release);
        }
    }

    fn cached(&mut self, digest: Digest) -> Option<Arc<Cached>> {
        let used = self.used.get(&digest).and_then(Weak::upgrade);
        if let Some(cached) = used.filter(|it| !it.is_removed.load(Ordering::Acquire)) {
            return Some(cached);
        }
        let cache = self.shared.cache.read().unwrap_or_else(PoisonError::into_inner);
        let cached = Arc::clone(cache.scripts.get(&digest)?);
        drop(cache);
        self.remember(&cached);
        Some(cached)
    }

    fn remember(&mut self, cached: &Arc<Cached>) {
        if self.used.len() >= 4 * SCRIPTS_MAX {
            self.used.retain(|_, it| it.strong_count() > 0);
        }
        self.used.insert(cached.script.digest, Arc::downgrade(cached));
    }
}
