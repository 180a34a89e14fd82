//! Keeps the thread that connects in the background from crashing a program that ends.
//!
//! While a process exits, aws-lc frees the generator from which each thread seeds its own, and aborts if a thread
//! draws its first random bytes after that. A thread that is seeded already only blocks.
//!
//! Invariant: once the last clone of a client is dropped, none of its threads is being seeded or will be.

use std::io;
use std::sync::{Arc, PoisonError, RwLock};

use super::tls::Tls;

/// Lets threads seed their generators until it is closed.
#[derive(Clone, Default)]
pub(crate) struct Gate {
    is_closed: Arc<RwLock<bool>>,
}

impl Gate {
    /// Prepares the calling thread for handshakes. Fails if the client was dropped.
    pub(super) fn seed_thread(&self, tls: &Tls) -> io::Result<()> {
        let is_closed = self.is_closed.read().unwrap_or_else(PoisonError::into_inner);
        if *is_closed {
            return Err(io::Error::other("the client was dropped"));
        }
        tls.draw_random()
    }

    /// Waits for the threads that are being seeded, and admits no more.
    pub(super) fn close(&self) {
        *self.is_closed.write().unwrap_or_else(PoisonError::into_inner) = true;
    }
}
