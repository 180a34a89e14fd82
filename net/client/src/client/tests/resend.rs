//! Operations of a batch that the server has not started.

use super::*;

fn put(key: &[u8], value: &[u8]) -> BatchOperation {
    BatchOperation::Put { key: key.to_vec(), value: value.to_vec(), options: Default::default() }
}

fn get(key: &[u8]) -> BatchOperation {
    BatchOperation::Get { key: key.to_vec(), options: Default::default() }
}

/// Runs a batch while the server refuses this many operations. Returns which ones succeed, and the value of `k`.
fn run(busy: u64, operations: &[BatchOperation]) -> (Vec<bool>, Option<Vec<u8>>) {
    let server = FakeServer::start();
    let options = ClientOptions { backoff_max: Duration::from_millis(1), ..server.options() };
    let space = BlockingClient::connect(options).unwrap().namespace("default").unwrap();
    server.store.busy_in_batches.store(busy, Ordering::SeqCst);
    let results = space.batch(operations, None);
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        assert!(matches!(error, Error::NotStarted { status: Status::BUSY, .. }), "{error}");
    }
    (results.iter().map(Result::is_ok).collect(), space.get(b"k").unwrap())
}

#[test]
fn batch_resends_operations_that_were_not_started() {
    let puts: Vec<_> = (0..100).map(|key| put(&[key], b"v")).collect();
    assert_eq!(run(250, &puts).0, [true; 100]);
    let one_key = [put(b"k", b"first"), put(b"k", b"second")];
    assert_eq!(run(2, &one_key), (vec![true, true], Some(b"second".to_vec())));
}

#[test]
fn resent_operation_does_not_overtake_a_later_one_on_its_key() {
    let (first, second) = (put(b"k", b"first"), put(b"k", b"second"));
    let written = (vec![false, true], Some(b"second".to_vec()));
    assert_eq!(run(1, &[first.clone(), second.clone()]), written);
    assert_eq!(run(1, &[get(b"k"), second]), written);
    assert_eq!(run(1, &[first, get(b"k")]), (vec![false, true], None));
    assert_eq!(run(1, &[get(b"k"), get(b"k")]), (vec![true, true], None));
}

#[test]
fn batch_is_resent_only_within_the_retry_budget() {
    assert_eq!(run(20, &[put(b"k", b"v")]), (vec![false], None));
}
