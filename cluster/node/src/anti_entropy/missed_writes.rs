//! Tracks whether this shard still lacks writes that it refused while its disk was full: [`Fault::Behind`].
//!
//! Invariant: the shard is behind from the moment that its disk is full until it has space again and, for each of its
//! partitions, has had every write that the other nodes had announced. A restart ends the state: the node then catches
//! up like any node that was down.
//!
//! [`Fault::Behind`]: crate::health::Fault::Behind

use annulus_cluster::anti_entropy::Tracking;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Token};
use annulus_engine::runtime::Runtime;

use crate::context::Context;
use crate::context::view::View;
use crate::timeouts::{ANNOUNCED_NANOS, EXCHANGE_NANOS};

/// Partitions that one step checks.
const PARTITIONS_AT_ONCE: usize = 1024;

/// The progress of the check that ends the state; `None` if the shard is not behind.
#[derive(Debug, Default)]
pub(crate) struct MissedWrites(Option<Check>);

#[derive(Debug)]
struct Check {
    due: Instant,
    /// The partitions below this token have caught up. Unlike a partition number, a token survives a split.
    next: Token,
}

impl MissedWrites {
    /// Follows the disk's space, and continues the check if that is due.
    #[inline]
    pub(crate) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &mut Tracking,
    ) {
        let is_full = cx.is_disk_full();
        tracking.set_disk_full(is_full);
        if is_full && !cx.network.topology.is_alone() {
            self.0 = Some(Check { due: cx.now.after_nanos(ANNOUNCED_NANOS), next: Token::MIN });
        } else if let Some(check) = self.0.take_if(|check| check.due <= cx.now) {
            let due = cx.now.after_nanos(EXCHANGE_NANOS);
            self.0 = advance(cx, tracking, check.next).map(|next| Check { due, next });
        }
        cx.watched.serving.is_behind = self.0.is_some();
    }
}

/// Passes the partitions that have caught up, from this token on. `None` if none is left.
#[cold]
fn advance<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    mut next: Token,
) -> Option<Token> {
    let (bits, view) = (cx.map.partition_bits(), View { shard: &cx.store, wall: cx.wall });
    for _ in 0..PARTITIONS_AT_ONCE {
        let partition = next.partition(bits);
        if tracking.is_holder(partition) && !tracking.has_all(partition, &view) {
            break;
        }
        next = Token(partition.range(bits).last.0.checked_add(1)?);
    }
    Some(next)
}
