//! The threads on which a node reads its files for a backup.
//!
//! Invariant: a read never runs on a shard's thread, and is not confined to that shard's core. The
//! number of threads is bounded. They are reused, have a low priority, and end when they are idle.

use std::sync::OnceLock;

use annulus_backup::lower_thread_priority;
use tokio::runtime::{Builder, Runtime};

use crate::service_error::ServiceError;

/// Most reads that run at once. Further ones wait.
const THREADS_MAX: usize = 32;
/// Words of an affinity mask, enough for the 8,192 cores that Linux supports on 64-bit hosts.
const MASK_WORDS: usize = 128;

/// Only its pool of blocking threads is used.
static POOL: OnceLock<Runtime> = OnceLock::new();

/// Runs a blocking read.
pub(crate) async fn run<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, ServiceError> + Send + 'static,
) -> Result<T, ServiceError> {
    let pool = POOL.get_or_init(|| {
        let mut builder = Builder::new_current_thread();
        builder.thread_name("annulus-reader").max_blocking_threads(THREADS_MAX);
        builder.on_thread_start(|| {
            unpin();
            lower_thread_priority();
        });
        builder.build().expect("a runtime without drivers needs no resources")
    });
    pool.spawn_blocking(read).await.map_err(|_| ServiceError::WorkerEnded)?
}

/// Gives this thread the affinity of the main thread, in place of that of the shard that started it.
pub(crate) fn unpin() {
    let mut mask: [libc::c_ulong; MASK_WORDS] = [0; MASK_WORDS];
    let size = size_of_val(&mask);
    // SAFETY: `mask` has `size` writable bytes, and at least the size and alignment of a `cpu_set_t`.
    // If a call fails, the thread keeps its affinity.
    unsafe {
        if libc::sched_getaffinity(libc::getpid(), size, mask.as_mut_ptr().cast()) == 0 {
            libc::sched_setaffinity(0, size, mask.as_ptr().cast());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use annulus_net::client::block_on;

    use super::*;

    #[test]
    fn many_reads_share_a_bounded_number_of_threads() {
        let thread_of_read = || run(|| Ok(format!("{:?}", std::thread::current().id())));
        let reads = futures_util::future::try_join_all((0..1_000).map(|_| thread_of_read()));
        let threads = BTreeSet::from_iter(block_on(reads).unwrap());
        assert!(threads.len() <= THREADS_MAX, "{} threads", threads.len());
    }
}
