//! Released methods and former names of the methods of `ShardServer` and `ShardMap`.

use annulus_cluster::Partitioning;
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;

use crate::delivery::mesh::ShardMap;
use crate::event_loop::ShardServer;

impl<D: Disk, R: Runtime> ShardServer<D, R> {
    /// Whether no answer waits to be split into frames.
    #[must_use]
    pub fn is_written(&self) -> bool {
        self.connections.sessions.values().all(|session| !session.wire.has_queued())
    }

    /// Former name of [`Self::require_login`].
    #[deprecated(note = "renamed to `require_login`")]
    pub fn ask_for_login(&mut self) {
        self.require_login()
    }

    /// Former name of [`Self::prefetch`].
    #[deprecated(note = "renamed to `prefetch`")]
    pub fn foresee(&mut self, bytes: &[u8]) {
        self.prefetch(bytes)
    }

    /// Former name of [`Self::prefetch_peer`].
    #[deprecated(note = "renamed to `prefetch_peer`")]
    pub fn foresee_peer(&mut self, message: &[u8]) {
        self.prefetch_peer(message)
    }

    /// Former name of [`Self::prefetch_count`].
    #[deprecated(note = "renamed to `prefetch_count`")]
    #[must_use]
    pub fn foreseen_count(&self) -> usize {
        self.prefetch_count()
    }

    /// Former name of [`Self::run_prefetch`].
    #[deprecated(note = "renamed to `run_prefetch`")]
    pub fn fetch_foreseen(&mut self) {
        self.run_prefetch()
    }
}

impl ShardMap {
    /// Former name of [`Self::partitioning`].
    #[deprecated(note = "renamed to `partitioning`")]
    #[must_use]
    pub fn cut(&self) -> Partitioning {
        self.partitioning()
    }
}
