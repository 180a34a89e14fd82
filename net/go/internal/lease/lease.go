// Package lease measures for how long the holder of a lock may rely on it. It does no I/O.
//
// A lease ends as soon as either clock shows its duration, and never begins again.
package lease

import (
	"context"
	"sync"
	"time"
)

// checkInterval is how soon a Monitor notices that the host has resumed.
const checkInterval = 200 * time.Millisecond

// A Lease is safe for concurrent use.
type Lease struct {
	ctx      context.Context
	cancel   context.CancelCauseFunc
	expired  error
	duration time.Duration
	resumed  chan struct{} // A suspension has made the renewal due.

	mu    sync.Mutex
	began Instant
	timer *time.Timer
}

// A Monitor checks all its leases with one timer, because their own timers are late after a suspension. The zero value
// is ready for use.
type Monitor struct {
	mu     sync.Mutex
	leases []*Lease // The timer runs while there are any.
}

// Start returns a lease that ends with parent, or with the cause expired once the duration has passed since began.
func (m *Monitor) Start(parent context.Context, began Instant, duration time.Duration, expired error) *Lease {
	l := &Lease{expired: expired, duration: duration, resumed: make(chan struct{}, 1), began: began}
	l.ctx, l.cancel = context.WithCancelCause(parent)
	l.timer = time.AfterFunc(duration-began.Age(), func() { l.Held() })
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.leases = append(m.leases, l); len(m.leases) == 1 {
		time.AfterFunc(checkInterval, m.check)
	}
	return l
}

func (m *Monitor) check() {
	m.mu.Lock()
	defer m.mu.Unlock()
	now, held := Now(), m.leases[:0]
	for _, l := range m.leases {
		if l.poll(now) {
			held = append(held, l)
		}
	}
	clear(m.leases[len(held):])
	if m.leases = held; len(held) > 0 {
		time.AfterFunc(checkInterval, m.check)
	}
}

func (l *Lease) poll(now Instant) (isHeld bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.check(now) {
		l.timer.Stop()
		return false
	}
	if l.began.ageAt(now) >= l.duration/3 {
		select {
		case l.resumed <- struct{}{}:
		default:
		}
	}
	return true
}

// check makes the end of the lease final. The caller holds mu.
func (l *Lease) check(now Instant) (isHeld bool) {
	if l.began.ageAt(now) >= l.duration {
		l.cancel(l.expired)
	}
	return l.ctx.Err() == nil
}

// Context ends with the lease.
func (l *Lease) Context() context.Context { return l.ctx }

// End ends the lease, unless it has ended already.
func (l *Lease) End(cause error) { l.cancel(cause) }

// Held reads the clocks, so it is correct directly after a pause or a suspension.
func (l *Lease) Held() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.check(Now())
}

// Age returns the time since the lease began or was last extended, also after its end.
func (l *Lease) Age() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.began.Age()
}

// Extend makes the lease count from began, and returns false if the lease has ended instead.
func (l *Lease) Extend(began Instant) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.check(Now()) {
		return false
	}
	l.began = began
	l.timer.Reset(l.duration - began.Age())
	return true
}

// AwaitRenewal returns true once a third of the lease has passed, or false if the lease has ended.
func (l *Lease) AwaitRenewal() bool {
	for l.Held() {
		left := l.duration/3 - l.Age()
		if left <= 0 {
			return true
		}
		select {
		case <-time.After(left):
		case <-l.resumed:
		case <-l.ctx.Done():
		}
	}
	return false
}
