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

#[test]
fn rate_limited_operations_are_resent_without_the_budget() {
    let server = FakeServer::start();
    let options = ClientOptions { backoff_max: Duration::ZERO, ..server.options() };
    let space = BlockingClient::connect(options).unwrap().namespace("default").unwrap();
    server.store.is_rate_limited.store(true, Ordering::SeqCst);
    server.store.busy_in_batches.store(30, Ordering::SeqCst);
    space.batch(&[put(b"k", b"v")], None).remove(0).unwrap();
}

#[test]
fn read_in_a_lost_batch_is_resent_without_the_writes() {
    let server = FakeServer::start();
    let space = server.namespace();
    let welcome = space.asynchronous().client().welcome().unwrap();
    let shard = |key: &[u8]| welcome.replicas(Token::of(NamespaceId(1), key, 42))[0].shard;
    let other = (0..100).map(|key| [key]).find(|key| shard(key) == shard(b"k")).unwrap();
    hang_up(&server.store);
    let results = space.batch(&[get(&other), put(b"k", b"v")], None);
    assert!(matches!(results[..], [Ok(_), Err(Error::MayBeApplied { .. })]), "{results:?}");
    assert!(server.store.batch_ids.lock().unwrap().is_empty());
}

#[test]
fn reads_that_do_not_fit_into_the_reply_are_resent() {
    let server = FakeServer::start();
    let space = server.namespace();
    let puts: Vec<_> = (0..100).map(|key| put(&[key], &[key])).collect();
    assert!(space.batch(&puts, None).iter().all(Result::is_ok));
    let gets: Vec<_> = (0..100).map(|key| get(&[key])).chain([get(&[0; 5000])]).collect();
    for fitting in [20, 0] {
        *server.store.too_big_from.lock().unwrap() = Some(fitting);
        let mut results = space.batch(&gets, None);
        assert!(matches!(results.pop(), Some(Err(Error::Refused { status: Status::TOO_BIG, .. }))));
        for (key, result) in (0..).zip(results) {
            assert!(
                matches!(&result, Ok(BatchAnswer::Read(it)) if it.values[0].value == [key]),
                "{result:?}"
            );
        }
    }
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
