//! Operations of a batch that the server has not started, or whose outcome is unknown.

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

/// Runs a batch in a linearizable namespace in which `taken` exists. Returns the class of each result, and the
/// idempotency keys that the server has received.
fn run_linearizable(
    prepare: impl Fn(&Store),
    operations: &[BatchOperation],
) -> (Vec<Class>, Vec<Option<OnceId>>) {
    let server = server_that_remembers();
    let space = server.namespace();
    space.put(b"taken", b"v").unwrap();
    prepare(&server.store);
    let class = |result: Result<_>| result.map_or_else(|error| error.class(), |_| Class::Answered);
    let classes = space.batch(operations, None).into_iter().map(class).collect();
    let ids = server.store.batch_ids.lock().unwrap().clone();
    (classes, ids)
}

fn hang_up(store: &Store) {
    store.hang_up.store(true, Ordering::SeqCst);
}

fn answer_unknown(store: &Store) {
    store.unknown_in_batches.store(1, Ordering::SeqCst);
}

#[test]
fn batch_resends_uncertain_writes_with_their_idempotency_key() {
    for fault in [hang_up, answer_unknown] {
        let (classes, ids) = run_linearizable(fault, &[put(b"a", b"v"), put(b"b", b"v")]);
        assert_eq!(classes, [Class::Answered; 2]);
        assert!(ids.iter().all(|id| id.is_some() && *id == ids[0]), "{ids:?}");
    }
}

#[test]
fn batch_does_not_resend_uncertain_writes_of_a_repeated_key() {
    let operations = [put(b"k", b"first"), put(b"k", b"second")];
    let found = run_linearizable(answer_unknown, &operations);
    assert_eq!(found, (vec![Class::MayBeApplied, Class::Answered], vec![None; 2]));
    assert_eq!(run_linearizable(hang_up, &operations), (vec![Class::MayBeApplied; 2], vec![]));
}

#[test]
fn batch_stays_uncertain_unless_a_retry_settles_it() {
    let forget = |store: &Store| store.forgets.store(true, Ordering::SeqCst);
    let (classes, ids) = run_linearizable(forget, &[put(b"k", b"v")]);
    assert!(classes == [Class::Answered] && matches!(ids[..], [Some(_), None]), "{ids:?}");

    let options = WriteOptions { condition: Condition::IfAbsent, ..Default::default() };
    let create = [BatchOperation::Put { key: b"taken".to_vec(), value: Vec::new(), options }];
    assert_eq!(run_linearizable(|_| {}, &create).0, [Class::Answered]);
    let stay_busy = |store: &Store| store.busy_in_batches.store(u64::MAX, Ordering::SeqCst);
    for fault in [hang_up, answer_unknown] {
        assert_eq!(run_linearizable(fault, &create).0, [Class::MayBeApplied]);
        for refuse in [forget, stay_busy] {
            let both = |store: &Store| [fault, refuse].iter().for_each(|it| it(store));
            let (classes, ids) = run_linearizable(both, &[put(b"k", b"v")]);
            assert!(classes == [Class::MayBeApplied] && !ids.contains(&None), "{ids:?}");
        }
    }
}
