//! Tests of scans, ranges and feeds as streams.

use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};

use super::*;

#[test]
fn scan_stream_loses_nothing_after_a_dropped_future_or_an_error() {
    let server = FakeServer::start();
    let space = server.namespace();
    (0..30).for_each(|key| _ = space.put(&[key], b"v").unwrap());
    let expected: Vec<Record> = space.scan(ScanOptions::default()).collect::<Result<_>>().unwrap();
    let mut stream = space.asynchronous().scan(ScanOptions::default()).into_stream();
    let paused = server.store.pause.lock().unwrap();
    assert!(stream.next().now_or_never().is_none());
    drop(paused);
    let mut found: Vec<Record> = block_on(stream.by_ref().take(7).try_collect()).unwrap();

    server.store.refuses_scans.store(true, Ordering::SeqCst);
    assert!(block_on(stream.next()).unwrap().is_err() && block_on(stream.next()).is_none());
    server.store.refuses_scans.store(false, Ordering::SeqCst);
    stream.resume();
    found.extend(block_on(stream.by_ref().try_collect::<Vec<_>>()).unwrap());
    assert_eq!(found, expected);
    assert!(!stream.reader().unwrap().has_met_older_node());
}

#[test]
fn range_and_feed_streams_end_after_a_refusal() {
    let server = FakeServer::start();
    let space = server.namespace().asynchronous();
    let range: Vec<_> =
        block_on(space.range(b"g", RangeOptions::default()).into_stream().collect());
    assert!(matches!(range[..], [Err(Error::Refused { status: Status::ITEMS_MISMATCH, .. })]));
    let feed: Vec<_> = block_on(space.changes(ChangesOptions::default()).into_stream().collect());
    assert!(matches!(feed[..], [Err(Error::Refused { .. })]), "{feed:?}");
}

#[test]
fn following_feed_ends_when_its_client_is_closed() {
    let server = FakeServer::start();
    let space = server.namespace().asynchronous();
    let mut feed = space.changes(ChangesOptions::default().follow());
    block_on(space.client().close());
    let error = feed.next_batch().now_or_never().expect("it does not wait").unwrap_err();
    assert!(error.to_string().contains("closed"), "{error}");
}
