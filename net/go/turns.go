// A client's updates of one key take turns, because all but one of a concurrent group would fail their conditions.

package annulus

import (
	"container/list"
	"sync"
	"time"

	"annulus.invalid/annulus/internal/cluster"
)

// turnCallbackMax is how long an update's function may keep the turn. It could be waiting for another update of the key.
const turnCallbackMax = 25 * time.Millisecond

// Updates that write nothing cannot conflict. After this many in a row, each lets earlyPerSkip waiters begin early.
const (
	skipsMin     = 4
	earlyPerSkip = 2
)

type turnKey struct{ namespace, key string }

type turns struct {
	mu    sync.Mutex
	lines map[turnKey]*line // A key is present while an update has its turn.
}

type line struct {
	waiters list.List // Of *waiter.
	skips   int       // The updates that have ended without a write since the last write.
}

type waiter struct {
	admitted chan struct{}
	isEarly  bool // It was admitted without the turn.
}

// take waits until the update may begin. If it has the turn, the caller must pass that on.
func (t *turns) take(c *call, key turnKey) (hasTurn bool, _ error) {
	place := t.enqueue(key)
	if place == nil {
		return true, nil
	}
	w := place.Value.(*waiter)
	cause := c.client.cluster.SleepOr(c.ctx, c.lastTry-cluster.Now(), w.admitted)
	if !t.withdraw(key, place) {
		return !w.isEarly, nil
	}
	err := &Error{Class: ErrNotStarted, Err: cause}
	if cause == nil {
		err.Status, err.Message = StatusExpired, "timed out behind this client's other updates of the key"
	}
	c.awaitContext(err)
	return false, err
}

// enqueue returns nil if the turn was free.
func (t *turns) enqueue(key turnKey) *list.Element {
	t.mu.Lock()
	defer t.mu.Unlock()
	if l := t.lines[key]; l != nil {
		return l.waiters.PushBack(&waiter{admitted: make(chan struct{})})
	} else if t.lines == nil {
		t.lines = map[turnKey]*line{}
	}
	t.lines[key] = new(line)
	return nil
}

// withdraw returns false if the waiter was admitted.
func (t *turns) withdraw(key turnKey, place *list.Element) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	select {
	case <-place.Value.(*waiter).admitted:
		return false
	default:
		t.lines[key].waiters.Remove(place)
		return true
	}
}

func (t *turns) pass(key turnKey) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if l := t.lines[key]; l.waiters.Len() > 0 {
		close(l.next().admitted)
	} else {
		delete(t.lines, key)
	}
}

func (t *turns) noteWrite(key turnKey) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if l := t.lines[key]; l != nil {
		l.skips = 0
	}
}

// noteSkip records that an update's function has decided not to write.
func (t *turns) noteSkip(key turnKey) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if l := t.lines[key]; l != nil {
		if l.skips++; l.skips >= skipsMin {
			for range min(earlyPerSkip, l.waiters.Len()) {
				w := l.next()
				w.isEarly = true
				close(w.admitted)
			}
		}
	}
}

func (l *line) next() *waiter { return l.waiters.Remove(l.waiters.Front()).(*waiter) }
