//! The limits of all kinds of batches, and the reuse of their memory.

/// Most bytes of keys and values that the followers of one batch add, so that its message fits into one frame.
pub(super) const BATCH_BYTES_MAX: usize = 16 << 10;
/// Most bytes of one follower. A larger request gains nothing from a batch.
pub(super) const FOLLOWER_BYTES_MAX: usize = BATCH_BYTES_MAX / 4;
/// Most batches of one kind that are open at once. Each request searches them.
pub(super) const OPEN_MAX: usize = 64;
/// Most lists of followers of one kind that are kept for reuse.
const SPARE_MAX: usize = 2 * OPEN_MAX;

/// Empty lists of followers, which keep their memory.
#[derive(Debug, Default)]
pub(crate) struct Spares<T>(Vec<T>);

impl<T: Default> Spares<T> {
    pub(crate) fn take(&mut self) -> T {
        self.0.pop().unwrap_or_default()
    }

    pub(super) fn give_back(&mut self, spare: T) {
        if self.0.len() < SPARE_MAX {
            self.0.push(spare);
        }
    }
}
