//! Sleeping, for threads that run no shard yet.

use std::time::Duration;

#[expect(clippy::disallowed_methods, reason = "never called once a shard's loop runs")]
pub(crate) fn pause(time: Duration) {
    std::thread::sleep(time);
}
