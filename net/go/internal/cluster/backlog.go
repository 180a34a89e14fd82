// The order in which the waiting attempts of a share are sent (rule 60). All is guarded by Conn.mu.
//
// Under overload, the oldest attempt has no time left for its reply, so strict order would fail every call. A backlog
// therefore passes over attempts with less time than a margin. Only a request that was sent too late raises the margin
// above zero, so calls that would all succeed in order stay in order. Attempts that expire unsent do not raise it:
// passing over them would then sustain itself.

package cluster

import (
	"container/list"
	"time"
)

const (
	latencySamples = 16
	// The margin falls to about a third in this many round trips. Finding it too low costs one round trip of requests.
	marginRoundTrips = 64
)

type backlog struct {
	attempts list.List     // Of *Attempt, oldest first.
	first    *list.Element // The oldest that was not passed over, or nil.
	latency  time.Duration // A moving mean of the answered requests.
	margin   time.Duration
}

func (b *backlog) isEmpty() bool { return b.attempts.Len() == 0 }

func (b *backlog) push(a *Attempt) {
	if b.isEmpty() {
		b.margin = 0
	}
	if a.place = b.attempts.PushBack(a); b.first == nil {
		b.first = a.place
	}
}

func (b *backlog) remove(a *Attempt) {
	if b.first == a.place {
		b.first = a.place.Next()
	}
	b.attempts.Remove(a.place)
}

// next returns the oldest attempt that has the margin or half of its time left, or else the newest.
func (b *backlog) next(now time.Duration) *Attempt {
	for ; b.first != nil; b.first = b.first.Next() {
		if a := b.first.Value.(*Attempt); a.Deadline-now >= min(b.margin, now-a.queuedAt) {
			return a
		}
	}
	return b.attempts.Back().Value.(*Attempt)
}

// noteAnswer records a timely answer to one of the outstanding requests.
func (b *backlog) noteAnswer(latency time.Duration, outstanding int) {
	b.latency += (latency - b.latency) / latencySamples
	b.margin -= b.margin / time.Duration(marginRoundTrips*outstanding)
}

// noteFailure raises the margin, unless the request was sent with ample time left.
func (b *backlog) noteFailure(waited, left time.Duration) {
	if left < waited && left <= max(2*b.margin, 2*b.latency, waited/8) {
		b.margin = max(b.margin, min(2*max(left, b.latency), (waited+left)/2))
	}
}

// NoteFailure reports that an attempt has ended with a failure that more time might have prevented.
func (a *Attempt) NoteFailure() {
	if a.sentAt > a.queuedAt {
		a.conn.mu.Lock()
		defer a.conn.mu.Unlock()
		a.share.queue.noteFailure(a.sentAt-a.queuedAt, a.Deadline-a.sentAt)
	}
}
