//! Lets the replies to a pipeline share one send although they become ready in different loop iterations.
//!
//! A send costs more CPU time than a read from disk. A client also answers each part of its replies with a separate
//! packet of requests, so a pipeline that was split once stays split.
//!
//! Invariant: output waits for at most [`DEFERRALS_MAX`] loop iterations, and the shard does not sleep meanwhile. Output
//! is thus delayed only by other work of the shard.

use std::mem;

use super::{ConnId, Connections};

/// The next iteration submits a read, and one of the two after it usually finds the result.
const DEFERRALS_MAX: u8 = 3;
/// Output of this many bytes is worth a send of its own.
const DEFERRED_SIZE_MAX: usize = 4 << 10;

impl Connections {
    /// As [`Connections::flush_unawaited`], but briefly keeps the short output of connections that expect more.
    #[doc(hidden)]
    pub fn flush_coalescing(&mut self, mut expects_more: impl FnMut(ConnId) -> bool) {
        let mut deferred = mem::take(&mut self.deferred);
        let table = &mut self.table;
        deferred.extend(self.dirty.extract_if(.., |&mut index| {
            let connection = &mut table[index as usize];
            connection.deferrals += 1;
            connection.deferrals <= DEFERRALS_MAX
                && (1..DEFERRED_SIZE_MAX).contains(&connection.unsent())
                && expects_more(ConnId { index, generation: connection.generation })
        }));
        self.flush_unawaited();
        if !deferred.is_empty() {
            self.ring.wake();
        }
        self.dirty.append(&mut deferred);
        self.deferred = deferred;
    }
}
