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

type turnKey struct{ namespace, key string }

type turns struct {
	mu sync.Mutex

	// A key is present while an update has its turn. Closing a channel passes the turn to that waiter.
	waiters map[turnKey]*list.List
}

// take waits for the key's earlier updates. Unless it fails, the caller must pass the turn on.
func (t *turns) take(c *call, key turnKey) error {
	place := t.enqueue(key)
	if place == nil {
		return nil
	}
	cause := c.client.cluster.SleepOr(c.ctx, c.lastTry-cluster.Now(), place.Value.(chan struct{}))
	if !t.withdraw(key, place) {
		return nil
	}
	err := &Error{Class: ErrNotStarted, Err: cause}
	if cause == nil {
		err.Status, err.Message = StatusExpired, "timed out behind this client's other updates of the key"
	}
	c.awaitContext(err)
	return err
}

// enqueue returns nil if the turn was free.
func (t *turns) enqueue(key turnKey) *list.Element {
	t.mu.Lock()
	defer t.mu.Unlock()
	if queue := t.waiters[key]; queue != nil {
		return queue.PushBack(make(chan struct{}))
	} else if t.waiters == nil {
		t.waiters = map[turnKey]*list.List{}
	}
	t.waiters[key] = list.New()
	return nil
}

// withdraw returns false if the waiter has received the turn.
func (t *turns) withdraw(key turnKey, place *list.Element) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	select {
	case <-place.Value.(chan struct{}):
		return false
	default:
		t.waiters[key].Remove(place)
		return true
	}
}

func (t *turns) pass(key turnKey) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if queue := t.waiters[key]; queue.Len() > 0 {
		close(queue.Remove(queue.Front()).(chan struct{}))
	} else {
		delete(t.waiters, key)
	}
}
