//! The row of watches: on every working node, they end soon after a write or an expiry, and not before it.

use annulus_net::wire::fields::{Ttl, Version};
use annulus_net::wire::internal::{Watch, WatchKind};
use annulus_net::wire::operation::{Get, Put};
use annulus_net::wire::request::Outgoing;
use annulus_net::wire::response::decode_write;
use annulus_net::wire::{Operation, Status};
use futures_util::future::{join, try_join_all};

use super::super::session::{Failure, Outcome, Reply, Session};
use super::super::{MS, SECOND};
use super::{Before, KEYS, expect_own_values, expect_status, keys, puts};

/// The time between the start of the watches and the writes.
const IDLE_NANOS: u64 = 300 * MS;
/// How long a change may remain unreported: the interval of polls, and a read.
const DELAY_NANOS_MAX: u64 = 2 * SECOND;
const TTL_MS: u64 = 3_000;

pub(super) async fn watches(mut session: Session, _: Before) -> Outcome {
    let keys = keys("watched", KEYS / 2);
    let mut writes = puts(&session, &keys);
    for write in &mut writes {
        if let Operation::Put(Put { ttl, .. }) = write {
            *ttl = Ttl::Millis(TTL_MS);
        }
    }
    let (watcher, absent) = (session.as_user(session.user), vec![None; keys.len()]);
    let write = async {
        session.scripted.sleep(IDLE_NANOS).await;
        (session.each(&writes).await, session.scripted.now())
    };
    let (reads, (written, written_at)) =
        join(watch_everywhere(&watcher, &keys, &absent), write).await;
    let check_delay = |after_nanos: u64| match watcher.scripted.now().nanos_since(written_at) {
        nanos if nanos <= after_nanos + DELAY_NANOS_MAX => Ok(()),
        nanos => Err(Failure::Unavailable(format!("a watch ended after {} ms", nanos / MS))),
    };
    let version = |it: &Reply| Ok(Some(decode_write(&it.body)?.version));
    let versions: Vec<_> = written?.iter().map(version).collect::<Outcome<_>>()?;
    reads?.iter().try_for_each(|of_node| expect_own_values(&keys, of_node))?;
    check_delay(0)?;
    let reads = watch_everywhere(&watcher, &keys, &versions).await?;
    expect_status("watch of an expiring key", &reads.concat(), Status::NOT_FOUND)?;
    check_delay(TTL_MS * MS)
}

/// The replies of each node.
async fn watch_everywhere(
    session: &Session,
    keys: &[Vec<u8>],
    versions: &[Option<Version>],
) -> Outcome<Vec<Vec<Reply>>> {
    let body = |(key, &version): (&Vec<u8>, _)| {
        let Get { token, namespace, key, flags, .. } = session.get(key);
        Watch { token, namespace, key, flags, version, wait_ms: 8_000, kind: WatchKind::Plain }
            .to_vec()
    };
    let bodies: Vec<_> = keys.iter().zip(versions).map(body).collect();
    let requests: &Vec<_> = &bodies.iter().map(|body| Outgoing::Changes(body)).collect();
    let watch = |&node| async move { session.as_user(session.user).pipeline(node, requests).await };
    try_join_all(session.nodes.iter().map(watch)).await
}
