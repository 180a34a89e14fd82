// The tracker, which decides from a feed's records which changes are new and which keys may have expired.
//
// No clock of the client decides an expiry: a key is due once the feed's reach has passed its expiry time, and has
// expired once a read then finds it absent. Each entry is in at most one queue, so no step scans all entries.

package feed

import (
	"container/heap"
	"crypto/sha256"
	"time"

	"annulus.invalid/annulus/internal/wire"
)

const (
	recheckPauseMin = 100 * time.Millisecond
	recheckPauseMax = 5 * time.Second

	// expiredKeepTime is how long an expired key is remembered. A node can still repeat its value, or send its stored
	// expiry, although the cursor has long passed its version.
	expiredKeepTime = 10 * time.Second
)

// An Effect states what a record means for the reader.
type Effect int

// The effects.
const (
	Ignored Effect = iota // The reader has this state or a later one.
	Renewed               // Only the version and the expiry time have changed.
	Changed
	Expired
)

// A Tracker remembers the latest state of the keys that can expire or be overtaken. The zero value is ready for use.
type Tracker struct {
	// KeepsValues also keeps the entries of puts without a TTL, so that a repeated one is always ignored.
	KeepsValues bool

	entries   map[string]*entry
	obsolete  queue // By the cursor's timestamp at which the entry is forgotten.
	expiring  queue // By the expiry time in milliseconds.
	rechecks  queue // By the client's clock.
	reach     uint64
	unchecked int // The due entries that no read has covered yet.
}

type entry struct {
	key      string
	version  wire.Version
	expiryMs uint64
	digest   [sha256.Size]byte // Only of a value with a TTL.

	isDeleted     bool
	isUndelivered bool
	isUnchecked   bool
	recheckPause  time.Duration

	queue *queue // Nil while the key is being read, or if nothing is scheduled.
	index int
	at    uint64
}

// A Check is a due key that the caller must read, and then pass to Confirm or Postpone.
type Check struct {
	Key   string
	Value wire.Value // Without data.
	entry *entry
}

// Apply records a put or a delete. With Expired, it also returns the expiry time of the deleted value.
func (t *Tracker) Apply(record wire.Record) (_ Effect, expiryMs uint64) {
	e, old := newEntry(record), t.entries[string(record.Key)]
	effect := Changed
	if old != nil {
		switch order := e.version.Compare(old.version); {
		case order == 0 && e.isDeleted && !old.isDeleted:
			t.expire(old)
			return Expired, old.expiryMs
		case order < 0 || (order == 0 && !old.isUndelivered):
			return Ignored, 0
		case e.canExpire() && old.canExpire() && e.digest == old.digest && !old.isUndelivered:
			effect = Renewed
		}
	}
	t.replace(old, e)
	return effect, 0
}

// Learn records a put that the reader does not receive now. Apply still accepts that put, and any later one, as a change.
func (t *Tracker) Learn(record wire.Record) {
	if e, old := newEntry(record), t.entries[string(record.Key)]; old == nil || e.version.Compare(old.version) > 0 {
		e.isUndelivered = true
		t.replace(old, e)
	}
}

// Forget drops the entries that only served to recognize records at or below the cursor's timestamp.
func (t *Tracker) Forget(timestamp uint64) {
	for t.obsolete.hasAny(timestamp) {
		delete(t.entries, heap.Pop(&t.obsolete).(*entry).key)
	}
}

// Reach makes the keys due whose expiry time the timestamp has passed.
func (t *Tracker) Reach(timestamp uint64) {
	t.reach = max(t.reach, timestamp)
	reachMs := uint64(wire.SinceEpoch(t.reach).Milliseconds())
	for t.expiring.hasAny(reachMs) {
		e := heap.Pop(&t.expiring).(*entry)
		e.isUnchecked = true
		t.unchecked++
		t.rechecks.add(e, 0)
	}
}

// TakeDue returns the keys that should be read now, by the client's monotonic clock.
func (t *Tracker) TakeDue(now time.Duration, countMax int) (checks []Check) {
	for len(checks) < countMax && t.rechecks.hasAny(uint64(now)) {
		e := heap.Pop(&t.rechecks).(*entry)
		checks = append(checks, Check{e.key, wire.Value{Version: e.version, ExpiryMs: e.expiryMs}, e})
	}
	return checks
}

// Confirm takes the version that a read has found, which is zero for an absent key, and reports whether the key has
// thereby expired.
func (t *Tracker) Confirm(check Check, found wire.Version, now time.Duration) (hasExpired bool) {
	e := check.entry
	if !t.isLive(e) {
		return false
	}
	if found == (wire.Version{}) {
		t.expire(e)
		return true
	}
	if t.markChecked(e); found.Compare(e.version) > 0 {
		e.recheckPause = recheckPauseMax // The feed delivers that version, unless a crash loses it.
	}
	t.Postpone(check, now)
	return false
}

// Postpone schedules another read of a key.
func (t *Tracker) Postpone(check Check, now time.Duration) {
	if e := check.entry; t.isLive(e) {
		e.recheckPause = min(max(2*e.recheckPause, recheckPauseMin), recheckPauseMax)
		t.rechecks.add(e, uint64(now+e.recheckPause))
	}
}

// IsSettled reports whether a read has succeeded for every due key.
func (t *Tracker) IsSettled() bool { return t.unchecked == 0 }

func newEntry(record wire.Record) *entry {
	e := &entry{key: string(record.Key), version: record.Version, expiryMs: record.ExpiryMs}
	if e.isDeleted = record.Kind == wire.KindTombstone; e.canExpire() {
		e.digest = sha256.Sum256(record.Data)
	}
	return e
}

func (e *entry) canExpire() bool { return !e.isDeleted && e.expiryMs != 0 }

func (t *Tracker) isLive(e *entry) bool { return t.entries[e.key] == e && !e.isDeleted }

func (t *Tracker) replace(old, e *entry) {
	if old != nil {
		t.unschedule(old)
	} else if t.entries == nil {
		t.entries = map[string]*entry{}
	}
	if t.entries[e.key] = e; e.canExpire() {
		t.expiring.add(e, e.expiryMs)
	} else if e.isDeleted || !t.KeepsValues {
		t.obsolete.add(e, e.version.Timestamp)
	}
}

func (t *Tracker) expire(e *entry) {
	t.unschedule(e)
	e.isDeleted, e.isUndelivered = true, false
	t.obsolete.add(e, max(e.version.Timestamp, t.reach+wire.Timestamp(expiredKeepTime)))
}

func (t *Tracker) unschedule(e *entry) {
	if t.markChecked(e); e.queue != nil {
		heap.Remove(e.queue, e.index)
	}
}

func (t *Tracker) markChecked(e *entry) {
	if e.isUnchecked {
		e.isUnchecked = false
		t.unchecked--
	}
}

// A queue is a heap of entries, ordered by their field at.
type queue []*entry

func (q *queue) add(e *entry, at uint64) {
	if e.queue != nil {
		panic("annulus: a tracked key is scheduled twice")
	}
	e.at = at
	heap.Push(q, e)
}

func (q *queue) hasAny(until uint64) bool { return len(*q) > 0 && (*q)[0].at <= until }

func (q *queue) Len() int           { return len(*q) }
func (q *queue) Less(i, j int) bool { return (*q)[i].at < (*q)[j].at }

func (q *queue) Swap(i, j int) {
	all := *q
	all[i], all[j] = all[j], all[i]
	all[i].index, all[j].index = i, j
}

func (q *queue) Push(value any) {
	e := value.(*entry)
	e.queue, e.index, *q = q, len(*q), append(*q, e)
}

func (q *queue) Pop() any {
	all, last := *q, len(*q)-1
	e := all[last]
	e.queue, all[last], *q = nil, nil, all[:last]
	return e
}
