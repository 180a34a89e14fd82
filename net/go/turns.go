// A client's updates of one key take turns, because all but one of a concurrent group would fail their conditions.

package annulus

import (
	"slices"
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
	waiters map[turnKey][]chan struct{}
}

// take waits for the key's earlier updates. Unless it fails, the caller must pass the turn on.
func (t *turns) take(c *call, key turnKey) error {
	granted := t.enqueue(key)
	if granted == nil {
		return nil
	}
	cause := c.client.cluster.SleepOr(c.ctx, c.lastTry-cluster.Now(), granted)
	if !t.withdraw(key, granted) {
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
func (t *turns) enqueue(key turnKey) (granted chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	queue, isTaken := t.waiters[key]
	if isTaken {
		granted = make(chan struct{})
		queue = append(queue, granted)
	} else if t.waiters == nil {
		t.waiters = map[turnKey][]chan struct{}{}
	}
	t.waiters[key] = queue
	return granted
}

// withdraw returns false if the waiter has received the turn.
func (t *turns) withdraw(key turnKey, granted chan struct{}) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	select {
	case <-granted:
		return false
	default:
		i := slices.Index(t.waiters[key], granted)
		t.waiters[key] = slices.Delete(t.waiters[key], i, i+1)
		return true
	}
}

func (t *turns) pass(key turnKey) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if queue := t.waiters[key]; len(queue) > 0 {
		close(queue[0])
		t.waiters[key] = queue[1:]
	} else {
		delete(t.waiters, key)
	}
}
