package feed

import (
	"testing"
	"time"

	"annulus.invalid/annulus/internal/wire"
)

func put(version, expiryMs uint64, data string) wire.Record {
	value := wire.Value{Version: wire.Version{Timestamp: version}, ExpiryMs: expiryMs, Data: []byte(data)}
	return wire.Record{Key: []byte("k"), Kind: wire.KindValue, Value: value}
}

func tombstone(version uint64) wire.Record {
	record := put(version, 0, "")
	record.Kind = wire.KindTombstone
	return record
}

func expect(t *testing.T, tracker *Tracker, record wire.Record, want Effect) {
	t.Helper()
	if got, _ := tracker.Apply(record); got != want {
		t.Errorf("the effect is %d instead of %d", got, want)
	}
}

func TestTrackerSeparatesChangesFromRepeatsAndRenewals(t *testing.T) {
	tracker := new(Tracker)
	expect(t, tracker, put(2, 100, "a"), Changed)
	expect(t, tracker, put(2, 100, "a"), Ignored)
	expect(t, tracker, tombstone(1), Ignored)
	expect(t, tracker, put(3, 200, "a"), Renewed)
	expect(t, tracker, put(4, 0, "a"), Changed)
	expect(t, tracker, put(5, 300, "a"), Changed)
	expect(t, tracker, put(6, 300, "b"), Changed)
	expect(t, tracker, tombstone(6), Expired)
	expect(t, tracker, tombstone(6), Ignored)
	expect(t, tracker, put(6, 300, "b"), Ignored)
	expect(t, tracker, put(7, 400, "b"), Changed)
	expect(t, tracker, tombstone(8), Changed)
}

func TestLearnedPutIsStillDelivered(t *testing.T) {
	for _, version := range []uint64{2, 3} {
		tracker := new(Tracker)
		tracker.Learn(put(2, 100, "a"))
		expect(t, tracker, put(1, 100, "a"), Ignored)
		expect(t, tracker, put(version, 100, "a"), Changed)
		expect(t, tracker, put(4, 200, "a"), Renewed)
	}
}

func TestTrackerForgetsWhatCannotExpire(t *testing.T) {
	for _, test := range []struct {
		record              wire.Record
		keepsValues, isKept bool
	}{
		{tombstone(5), true, false}, {put(5, 0, ""), false, false}, {put(5, 0, ""), true, true}, {put(5, 9, ""), false, true},
	} {
		tracker := &Tracker{KeepsValues: test.keepsValues}
		tracker.Apply(tombstone(1))
		tracker.Apply(test.record)
		tracker.Forget(4)
		expect(t, tracker, test.record, Ignored)
		if tracker.Forget(5); (len(tracker.entries) == 1) != test.isKept {
			t.Error(test)
		}
	}
}

func TestDueKeyExpiresOnlyIfItIsAbsentAndUnchanged(t *testing.T) {
	const ms = time.Millisecond
	tracker := new(Tracker)
	take := func(now time.Duration, want int) (check Check) {
		t.Helper()
		checks := tracker.TakeDue(now, 10)
		if len(checks) != want {
			t.Fatalf("%d keys are due at %v", len(checks), now)
		}
		return append(checks, Check{})[0]
	}
	tracker.Apply(put(1, 100, "a"))
	tracker.Reach(wire.Timestamp(99 * ms))
	take(time.Hour, 0)
	tracker.Reach(wire.Timestamp(100 * ms))
	if tracker.Postpone(take(0, 1), 0); tracker.IsSettled() {
		t.Error("a failed read has settled the key")
	}
	take(99*ms, 0)
	if tracker.Confirm(take(100*ms, 1), wire.Version{Timestamp: 1}, 100*ms) || !tracker.IsSettled() {
		t.Error("a live key must be settled without expiring")
	}
	take(299*ms, 0)
	overtaken := take(300*ms, 1)
	expect(t, tracker, put(2, 200, "a"), Renewed)
	if tracker.Confirm(overtaken, wire.Version{}, 0) {
		t.Error("an outdated read has expired a renewed key")
	}
	tracker.Reach(wire.Timestamp(200 * ms))
	if !tracker.Confirm(take(0, 1), wire.Version{}, 0) || !tracker.IsSettled() {
		t.Error("the absent key has not expired")
	}
	tracker.Forget(wire.Timestamp(time.Second))
	expect(t, tracker, tombstone(2), Ignored)
	if tracker.Forget(wire.Timestamp(time.Minute)); len(tracker.entries) > 0 {
		t.Error("the expired key is still tracked")
	}
}
