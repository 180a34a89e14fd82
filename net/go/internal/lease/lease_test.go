package lease

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

var errExpired = errors.New("expired")

// withLease starts a lease of 9 s in virtual time. A suspension advances only the clock that counts it.
func withLease(t *testing.T, test func(t *testing.T, l *Lease, suspend func(time.Duration))) {
	defer func(original func() time.Duration) { readClock = original }(readClock)
	synctest.Test(t, func(t *testing.T) {
		var suspended atomic.Int64
		readClock = func() time.Duration { return wallClock() + time.Duration(suspended.Load()) }
		l := new(Monitor).Start(context.Background(), Now(), 9*time.Second, errExpired)
		test(t, l, func(d time.Duration) { suspended.Add(int64(d)) })
	})
}

func TestSuspensionEndsALeaseForGood(t *testing.T) {
	withLease(t, func(t *testing.T, l *Lease, suspend func(time.Duration)) {
		if suspend(9 * time.Second); l.Held() {
			t.Error("the lease is held after the suspension")
		}
	})
	withLease(t, func(t *testing.T, l *Lease, suspend func(time.Duration)) {
		suspend(8 * time.Second)
		renewal := Now()
		if suspend(time.Second); l.Extend(renewal) || l.Held() {
			t.Error("a late reply has revived the lease")
		}
	})
}

func TestContextEndsSoonAfterASuspension(t *testing.T) {
	withLease(t, func(t *testing.T, l *Lease, suspend func(time.Duration)) {
		time.Sleep(time.Second + 1)
		resumed := time.Now()
		suspend(time.Minute)
		<-l.Context().Done()
		if cause := context.Cause(l.Context()); time.Since(resumed) > 250*time.Millisecond || cause != errExpired {
			t.Error(time.Since(resumed), cause)
		}
	})
}

func TestRenewalIsDueSoonAfterAShortSuspension(t *testing.T) {
	withLease(t, func(t *testing.T, l *Lease, suspend func(time.Duration)) {
		began := time.Now()
		time.AfterFunc(time.Millisecond, func() { suspend(8 * time.Second) })
		if !l.AwaitRenewal() || time.Since(began) > 250*time.Millisecond {
			t.Error(l.Held(), time.Since(began))
		}
	})
}

func TestBootClockAdvancesLikeTheMonotonicClock(t *testing.T) {
	outer, first := time.Now(), bootClock()
	for inner := time.Now(); time.Since(inner) < 2*time.Millisecond; {
	}
	if elapsed := bootClock() - first; elapsed < time.Millisecond || elapsed > time.Since(outer)+time.Millisecond {
		t.Error(elapsed)
	}
}
