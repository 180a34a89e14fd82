//! Tests of the expiry tracker, with one key.

use annulus_model::{Dot, WallMicros};

use super::*;

const MS: u64 = 1_000_000;

fn at(ms: u64) -> Timestamp {
    Timestamp::new(WallMicros(ms * 1000), 0)
}

fn put(ms: u64, value: &[u8], expiry_ms: u64) -> Record {
    Record {
        token: Token(1),
        namespace: NamespaceId(1),
        incarnation: 0,
        kind: Kind::Put,
        dot: Dot::default(),
        timestamp: at(ms),
        expiry_ms,
        key: b"k".to_vec(),
        value: value.to_vec(),
    }
}

fn delete(ms: u64, expiry_ms: u64) -> Record {
    Record { kind: Kind::Delete, ..put(ms, b"", expiry_ms) }
}

fn present(ms: u64) -> Finding {
    Finding::Present(Version { timestamp: at(ms), dot: Dot::default() })
}

fn due_tracker() -> ExpiryTracker {
    let mut tracker = ExpiryTracker::new(Consumer::Feed);
    tracker.accept(put(1, b"v", 50));
    tracker.advance(at(49), at(49));
    assert_eq!((tracker.next_check(), tracker.has_checked_all()), (None, true));
    tracker.advance(at(49), at(50));
    tracker
}

#[test]
fn tracker_drops_repetitions_and_a_feeds_renewals() {
    for (consumer, passes_renewal) in [(Consumer::Feed, false), (Consumer::Mirror, true)] {
        let mut tracker = ExpiryTracker::new(consumer);
        for (record, passes) in [
            (put(2, b"a", 50), true),
            (put(2, b"a", 50), false),
            (put(1, b"b", 50), false),
            (put(3, b"a", 60), passes_renewal),
            (put(4, b"b", 70), true),
            (put(5, b"b", 0), true),
            (put(6, b"b", 0), true),
            (put(7, b"b", 80), true),
        ] {
            assert_eq!(tracker.accept(record.clone()).is_some(), passes, "{record:?}");
        }
        assert_eq!(tracker.accept(delete(7, 0)), Some(delete(7, 80)));
        assert_eq!(tracker.accept(put(7, b"b", 80)), None);
        assert_eq!(tracker.accept(delete(8, 0)), Some(delete(8, 0)));
        tracker.advance(at(7), at(99));
        assert_eq!((tracker.entries.len(), tracker.next_check()), (1, None));
        tracker.advance(at(8), at(99));
        assert!(tracker.entries.is_empty());
    }
}

#[test]
fn due_key_is_read_with_growing_pauses_until_it_is_absent() {
    let (mut tracker, mut now) = (due_tracker(), Instant(0));
    for (round, pause_ms) in [100, 200, 400, 800, 1600, 3200, 5000, 5000].into_iter().enumerate() {
        assert_eq!(tracker.has_checked_all(), round > 2);
        assert_eq!(tracker.take_due(now, 9), [delete(1, 50)]);
        let finding = if round == 2 { present(1) } else { Finding::Failed };
        assert_eq!(tracker.conclude(delete(1, 50), finding, now), None);
        assert_eq!(tracker.take_due(now, 9), []);
        now = now.after_nanos(pause_ms * MS);
        assert_eq!(tracker.next_check(), Some(now));
    }
    tracker.take_due(now, 9);
    assert_eq!(tracker.conclude(delete(1, 50), Finding::Absent, now), Some(delete(1, 50)));
}

#[test]
fn newer_version_prevents_an_expiry() {
    let (mut received, mut read) = (due_tracker(), due_tracker());
    received.take_due(Instant(0), 9);
    received.accept(put(51, b"w", 0));
    assert_eq!(received.conclude(delete(1, 50), Finding::Absent, Instant(0)), None);
    read.take_due(Instant(0), 9);
    assert_eq!(read.conclude(delete(1, 50), present(51), Instant(0)), None);
    // A crash can still lose a version that the feed has not delivered.
    for (tracker, next) in [(received, None), (read, Some(Instant(RECHECK_NANOS_MAX)))] {
        assert_eq!((tracker.next_check(), tracker.has_checked_all()), (next, true));
    }
}

#[test]
fn expired_key_does_not_return_with_a_repeated_put() {
    let mut tracker = due_tracker();
    tracker.take_due(Instant(0), 9);
    assert!(tracker.conclude(delete(1, 50), Finding::Absent, Instant(0)).is_some());
    tracker.advance(at(2_000), at(2_000));
    assert_eq!([put(1, b"v", 50), delete(1, 0)].map(|it| tracker.accept(it)), [None, None]);
    tracker.advance(at(11_000), at(11_000));
    assert!(tracker.entries.is_empty());
}

#[test]
fn earlier_copy_delivers_only_deletes_and_hides_no_later_record() {
    for later in [put(1, b"v", 50), put(2, b"v", 60)] {
        let mut tracker = ExpiryTracker::new(Consumer::Feed);
        assert_eq!(tracker.accept_earlier(put(1, b"v", 0)), None);
        assert!(tracker.entries.is_empty());
        assert_eq!(tracker.accept_earlier(put(1, b"v", 50)), None);
        assert_eq!(tracker.accept(later.clone()), Some(later));
        assert_eq!(tracker.accept_earlier(delete(3, 0)), Some(delete(3, 0)));
    }
}
