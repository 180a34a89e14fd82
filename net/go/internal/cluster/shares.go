// The division of a connection's window, and the attempts that wait for room (rule 59). All is guarded by Conn.mu.

package cluster

import (
	"iter"
	"time"

	"annulus.invalid/annulus/internal/wire"
)

// A Share identifies requests that tend to wait at the server for the same reasons.
type Share struct {
	Namespace uint32
	Opcode    wire.Opcode // Of a batch: that of its first entry.
	IsBatch   bool
	NeedsAll  bool
}

var pingShare = Share{Opcode: wire.OpPing}

// usage counts outstanding requests.
type usage struct {
	count int
	bytes int64
}

func (u *usage) add(count int, size int64) {
	u.count, u.bytes = u.count+count, u.bytes+int64(count)*size
}

func (u usage) fits(size, bytesMax int64) bool { return u.count == 0 || u.bytes+size <= bytesMax }

type shareState struct {
	usage
	key   Share
	queue backlog
}

type shares struct {
	all      []*shareState // Idle ones are reused for other keys.
	inWindow usage         // Without the feeds.
	active   int           // The shares that have a request in the window.
	queued   int
}

// share returns the state of a share. Without the feature, all requests have the same.
func (c *Conn) share(key Share) (idle *shareState) {
	if !c.Server.Has(wire.FeatureShares) {
		key = Share{}
	} else if key.Opcode == wire.OpChanges {
		key = Share{Opcode: wire.OpChanges}
	}
	for _, s := range c.shares.all {
		if s.key == key {
			return s
		} else if s.isIdle() {
			idle = s
		}
	}
	if idle == nil {
		idle = new(shareState)
		c.shares.all = append(c.shares.all, idle)
	}
	idle.key = key
	return idle
}

func (s *shareState) isIdle() bool { return s.count == 0 && s.queue.isEmpty() }

// count adds or removes one outstanding request.
func (all *shares) count(s *shareState, change int, size int64) {
	if s.key.Opcode != wire.OpChanges {
		all.inWindow.add(change, size)
		all.active += min(s.count+change, 1) - min(s.count, 1)
	}
	s.add(change, size)
}

// HasRoom reports whether the attempt would be sent at once.
func (c *Conn) HasRoom(a *Attempt) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.share(a.Share)
	return s.queue.isEmpty() && c.hasRoom(s, len(a.Body))
}

// inFlightMax leaves slots for the reserve and the feeds.
func (c *Conn) inFlightMax() uint32 { return max(1, min(c.Server.InFlightMax, slotMask/3)) }

func (c *Conn) hasRoom(s *shareState, bodySize int) bool {
	size, total := int64(wire.HeaderSize+bodySize), c.shares.inWindow
	countMax, bytesMax := int(c.inFlightMax()), int64(c.Server.InFlightBytesMax)
	switch {
	case s.key.Opcode == wire.OpChanges:
		return 2*s.count < countMax && s.fits(size, bytesMax)
	case total.count < c.window && total.fits(size, bytesMax):
		return true
	}
	// A share that is alone gains nothing here.
	equalPart := max(1, c.window/max(1, c.shares.active))
	return s.count < min(equalPart, 2*countMax-total.count) && total.bytes < 2*bytesMax && s.fits(size, bytesMax/8)
}

// admit starts the queued attempts for which there is room, first those of the smallest share.
func (c *Conn) admit(now time.Duration) {
	for c.shares.queued > 0 {
		var best *shareState
		for _, s := range c.shares.all {
			if !s.queue.isEmpty() && (best == nil || s.count < best.count) && c.hasRoom(s, len(s.queue.next(now).Body)) {
				best = s
			}
		}
		if best == nil {
			return
		}
		a := best.queue.next(now)
		c.shares.remove(a)
		c.start(a, now)
	}
}

func (all *shares) push(a *Attempt) {
	a.share.queue.push(a)
	all.queued++
}

func (all *shares) remove(a *Attempt) {
	a.share.queue.remove(a)
	all.queued--
}

// end ends a queued attempt.
func (all *shares) end(a *Attempt, cause error) {
	all.remove(a)
	a.end(Result{Err: cause})
}

// waiting iterates over the queued attempts. The loop may end the current one.
func (all *shares) waiting() iter.Seq[*Attempt] {
	return func(yield func(*Attempt) bool) {
		for _, s := range all.all {
			for place := s.queue.attempts.Front(); place != nil; {
				a := place.Value.(*Attempt)
				if place = place.Next(); !yield(a) {
					return
				}
			}
		}
	}
}
