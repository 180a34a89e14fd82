// The changes of a mirror. A consumer has at most one undelivered change per key, and none for a key that neither it nor
// the mirror has, so a slow consumer needs bounded memory and never delays the mirror.

package annulus

import (
	"container/list"
	"context"
	"iter"
)

// A MirrorChange describes how one key of a [Mirror] has changed since the consumer last received it.
type MirrorChange struct {
	Key      string
	Value    *Value // Nil if the key was removed.
	Previous *Value // Nil if the key is new to the consumer.
	Expired  bool   // The key was removed because of its TTL.
}

// A consumer is one iteration of Mirror.Changes. It is guarded by Mirror.mu.
type consumer struct {
	order   list.List // Of *MirrorChange without their Value, oldest first.
	pending map[string]*list.Element
	wake    chan struct{}
}

// Changes iterates over the mirror's changes. Each iteration begins with one change for each present key, so a consumer
// that applies them to an empty map has the mirror's keys and data. A renewal, which changes only the expiry time of a
// value with a TTL, is not a change. After the namespace was truncated or created again, versions can be lower.
//
// The changes of one key are in order, but those of different keys can arrive in any order. If the consumer is slow,
// the changes of each key are merged. The loop may call any method of the mirror or the client.
//
// The iteration ends with an error when ctx ends, or when the mirror ends for another reason than [Mirror.Close].
func (m *Mirror) Changes(ctx context.Context) iter.Seq2[MirrorChange, error] {
	return func(yield func(MirrorChange, error) bool) {
		c := m.subscribe()
		defer m.unsubscribe(c)
		for hasEnded := false; m.ctx.Err() == nil; {
			if err := ctx.Err(); err != nil {
				yield(MirrorChange{}, newError(ErrNotStarted, nil, err))
				return
			}
			if change, ok := m.take(c); ok {
				if !yield(change, nil) {
					return
				}
				continue
			}
			if hasEnded {
				yield(MirrorChange{}, m.Err())
				return
			}
			select {
			case <-c.wake:
			case <-ctx.Done():
			case <-m.ended:
				hasEnded = true
			}
		}
	}
}

func (m *Mirror) subscribe() *consumer {
	m.mu.Lock()
	defer m.mu.Unlock()
	c := &consumer{pending: map[string]*list.Element{}, wake: make(chan struct{}, 1)}
	for key := range m.values {
		c.pending[key] = c.order.PushBack(&MirrorChange{Key: key})
	}
	m.consumers[c] = struct{}{}
	return c
}

func (m *Mirror) unsubscribe(c *consumer) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.consumers, c)
}

// announce merges a change into those of every consumer. The caller holds mu.
func (m *Mirror) announce(change MirrorChange) {
	for c := range m.consumers {
		place := c.pending[change.Key]
		if place == nil {
			place = c.order.PushBack(&MirrorChange{Key: change.Key, Previous: change.Previous})
			c.pending[change.Key] = place
		}
		merged := place.Value.(*MirrorChange)
		if merged.Expired = change.Expired; merged.Previous == nil && change.Value == nil {
			c.order.Remove(place)
			delete(c.pending, change.Key)
		}
		select {
		case c.wake <- struct{}{}:
		default:
		}
	}
}

// take returns the consumer's oldest change, with the key's present value.
func (m *Mirror) take(c *consumer) (_ MirrorChange, ok bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if c.order.Len() == 0 {
		return MirrorChange{}, false
	}
	change := *c.order.Remove(c.order.Front()).(*MirrorChange)
	delete(c.pending, change.Key)
	if value, isPresent := m.values[change.Key]; isPresent {
		value = value.clone()
		change.Value = &value
	}
	if change.Previous != nil {
		previous := change.Previous.clone()
		change.Previous = &previous
	}
	return change, true
}
