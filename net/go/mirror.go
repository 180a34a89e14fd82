// Mirrors. One goroutine reads the feed into a copy. Lookups see only a copy that has caught up: the first one, and any
// after a reset, is built on the side and then replaces the visible one at once.

package annulus

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"annulus.invalid/annulus/internal/feed"
	"annulus.invalid/annulus/internal/lease"
	"annulus.invalid/annulus/internal/wire"
)

// A Mirror is a local copy of the keys under a prefix, which the change feed keeps current. It removes expired keys, and
// outlasts outages and invalid cursors. It is safe for concurrent use, and its lookups send no request.
//
// Each key passes through its states in order, but can skip some. Changes of different keys can arrive in any order, so
// a mirror can show a combination of values that the namespace never had.
type Mirror struct {
	ns            *Namespace
	prefix        string
	allowsMissing bool

	ctx    context.Context // Ends with Close.
	cancel context.CancelFunc
	ready  chan struct{}
	ended  chan struct{}

	mu         sync.RWMutex
	values     map[string]Value // Nil until the mirror is ready. The data is never modified.
	consumers  map[*consumer]struct{}
	err        error
	age        time.Duration // Of the copy, as of measuredAt.
	measuredAt lease.Instant
}

// Mirror copies the keys, or the groups of items, that begin with prefix. The namespace must have a change feed. Mirror
// returns once the copy contains every write that was acknowledged before the call, and waits through an outage for
// that. The context applies only to this wait. Close the mirror when it is no longer needed.
//
// In an lww namespace, the wait includes a crashed node, unless you pass the option [AllowMissingNodes].
func (ns *Namespace) Mirror(ctx context.Context, prefix string, opts ...Option) (*Mirror, error) {
	o, err := applyOptions(forMirror, opts)
	if err != nil {
		return nil, err
	}
	m := &Mirror{
		ns: ns, prefix: prefix, allowsMissing: o.allowsMissing,
		ready: make(chan struct{}), ended: make(chan struct{}), consumers: map[*consumer]struct{}{},
	}
	m.ctx, m.cancel = context.WithCancel(context.WithoutCancel(ctx))
	if !ns.client.cluster.Go(m.run) {
		return nil, newError(ErrNotStarted, nil, ErrClosed)
	}
	select {
	case <-m.ready:
		return m, nil
	case <-m.ended:
		return nil, m.Err()
	case <-ctx.Done():
	}
	m.Close()
	cause := fmt.Errorf("the mirror has not caught up: %w", ctx.Err())
	if last := m.Err(); last != nil {
		cause = fmt.Errorf("%w; the last failure was: %v", cause, last)
	}
	return nil, newError(ErrNotStarted, nil, cause)
}

// Get returns a key's value, or false if the key is absent.
func (m *Mirror) Get(key string) (Value, bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	value, isPresent := m.values[key]
	return value.clone(), isPresent
}

// Snapshot returns all keys with their values.
func (m *Mirror) Snapshot() map[string]Value {
	m.mu.RLock()
	defer m.mu.RUnlock()
	snapshot := make(map[string]Value, len(m.values))
	for key, value := range m.values {
		snapshot[key] = value.clone()
	}
	return snapshot
}

// Len returns the number of keys.
func (m *Mirror) Len() int {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return len(m.values)
}

// Staleness returns how old the copy may be: about a second while the cluster is healthy. It grows during an outage,
// while a new copy is built, after the mirror has ended, and while an lww feed waits for a crashed node.
func (m *Mirror) Staleness() time.Duration {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.age + m.measuredAt.Age()
}

// Err returns the last failure, or nil if the feed has advanced since. The mirror ends if the client is closed, another
// cluster responds, or a node refuses the feed, as after the namespace is dropped. Lookups then keep the last state.
func (m *Mirror) Err() error {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.err
}

// Close stops the mirror, and ends the iterations of [Mirror.Changes] without an error. Lookups keep the last state.
// Close always returns nil, and may be called again.
func (m *Mirror) Close() error {
	m.cancel()
	<-m.ended
	return nil
}

func (v Value) clone() Value {
	v.Data = bytes.Clone(v.Data)
	return v
}

func (m *Mirror) run() {
	defer close(m.ended)
	for pace := (feedPace{max: feedRetryPauseMax}); ; {
		isFinal, err := m.follow()
		if m.setErr(err); isFinal {
			return
		}
		if err := m.ns.client.sleep(m.ctx, pace.next()); err != nil {
			m.setErr(err)
			return
		}
	}
}

func (m *Mirror) setErr(err error) {
	if m.ctx.Err() == nil {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.err = err
	}
}

// follow builds a copy, and keeps it current until an error. Unless that is final, a new copy can succeed.
func (m *Mirror) follow() (isFinal bool, _ error) {
	settings := feedSettings{allowsMissing: m.allowsMissing, isEndless: true, onFailure: m.setErr}
	lanes := feed.NewReader(wire.Watermark{}, m.prefix, true)
	reader := newExpiryReader(m.ns.newFeedReader(m.ctx, lanes, settings), &feed.Tracker{KeepsValues: true})
	defer reader.close()
	copied := map[string]Value{} // Nil once it is visible.
	for reach, covered := uint64(0), uint64(0); ; {
		step, err := reader.next()
		if err != nil {
			isCreatedAgain := reader.info != nil && reader.info.ID != m.ns.info.Load().ID
			return endsFeed(err) && !errors.Is(err, ErrCursorInvalid) && !isCreatedAgain, err
		}
		if copied != nil {
			if step.applyTo(copied, nil); !reader.isComplete {
				continue
			}
		}
		cursor := lanes.Cursor()
		m.mu.Lock()
		if copied != nil {
			m.replace(copied)
			// From now on, keys expire even while the cursor's timestamp waits for a crashed node.
			copied, reader.wantsReach = nil, true
		} else {
			step.applyTo(m.values, m.announce)
		}
		if cursor.Reach() > reach {
			reach, m.err = cursor.Reach(), nil
		}
		if m.allowsMissing || reader.hasMajority {
			cursor.Timestamp = cursor.Reach()
		}
		if cursor.Timestamp > covered {
			wall := time.Duration(m.ns.client.cluster.WallUs()) * time.Microsecond
			covered, m.age, m.measuredAt = cursor.Timestamp, max(0, wall-wire.SinceEpoch(cursor.Timestamp)), lease.Now()
		}
		m.mu.Unlock()
	}
}

// applyTo copies the data, so that one value does not keep its whole page in memory. announce may be nil.
func (s trackedStep) applyTo(values map[string]Value, announce func(MirrorChange)) {
	for _, change := range s.changes {
		event := MirrorChange{Key: change.Key, Expired: change.Expired}
		if old, isPresent := values[change.Key]; isPresent {
			event.Previous = &old
		}
		if change.Deleted {
			delete(values, change.Key)
		} else {
			value := change.Value.clone()
			values[change.Key], event.Value = value, &value
		}
		if announce != nil && (event.Value != nil || event.Previous != nil) {
			announce(event)
		}
	}
	for _, renewal := range s.renewals {
		// A later change of the key can be in the same step.
		if value, isPresent := values[renewal.Key]; isPresent && renewal.Version.Compare(value.Version) > 0 {
			value.Version, value.Expires = renewal.Version, renewal.Expires
			values[renewal.Key] = value
		}
	}
}

// replace makes a new copy visible, and announces how it differs. The caller holds mu.
func (m *Mirror) replace(values map[string]Value) {
	previous := m.values
	if m.values = values; previous == nil {
		close(m.ready)
		return
	}
	for key, old := range previous {
		value, isPresent := values[key]
		mayBeSame := value.Version == old.Version || (!value.Expires.IsZero() && !old.Expires.IsZero())
		if !isPresent {
			m.announce(MirrorChange{Key: key, Previous: &old})
		} else if !mayBeSame || !bytes.Equal(value.Data, old.Data) {
			m.announce(MirrorChange{Key: key, Value: &value, Previous: &old})
		}
	}
	for key, value := range values {
		if _, wasPresent := previous[key]; !wasPresent {
			m.announce(MirrorChange{Key: key, Value: &value})
		}
	}
}
