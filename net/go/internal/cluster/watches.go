// The WATCH requests of a connection. Thousands can be idle, so they stay outside the window, and outside the slots that
// the watchdog scans for late attempts.

package cluster

import (
	"context"
	"iter"
	"time"

	"annulus.invalid/annulus/internal/wire"
)

const (
	// watchBit marks the ID of a WATCH. The other bits are a counter.
	watchBit = slotMask + 1

	// watchCheckInterval is the time between checks of deadlines, and the silence after which watches cause a PING.
	watchCheckInterval = 700 * time.Millisecond
)

// watches is guarded by Conn.mu.
type watches struct {
	slots     map[uint32]*slot
	lastID    uint32
	checkedAt time.Duration
}

func (w *watches) add() *slot {
	if w.slots == nil {
		w.slots = map[uint32]*slot{}
	}
	for {
		if w.lastID = (w.lastID + 1) | watchBit; w.slots[w.lastID] == nil {
			s := &slot{id: w.lastID}
			w.slots[s.id] = s
			return s
		}
	}
}

// abandon ends the attempts whose deadlines are at most dueBy.
func (w *watches) abandon(dueBy time.Duration, cause error) {
	for _, s := range w.slots {
		if s.attempt != nil && s.attempt.Deadline <= dueBy {
			s.abandon(cause)
		}
	}
}

// checkWatches is part of check. Its PING is an ordinary request, whose silence shows that the node is down.
func (c *Conn) checkWatches(now time.Duration, failOver bool) {
	if len(c.watches.slots) == 0 || c.retired.Load() {
		return
	}
	if failOver {
		c.watches.abandon(forever, c.Node.downError())
	} else if now-c.watches.checkedAt >= watchCheckInterval {
		c.watches.checkedAt = now
		c.watches.abandon(now, context.DeadlineExceeded)
	}
	if c.outstanding == 0 && now-c.watchdog.quietSince >= watchCheckInterval {
		c.appendRequest(c.share(pingShare), wire.OpPing, 0, nil, now, silenceMax)
	}
	c.checkAt(now+tick, now)
}

// usedSlots iterates over all outstanding requests.
func (c *Conn) usedSlots() iter.Seq[*slot] {
	return func(yield func(*slot) bool) {
		for i := range c.slots {
			if c.slots[i].used && !yield(&c.slots[i]) {
				return
			}
		}
		for _, s := range c.watches.slots {
			if !yield(s) {
				return
			}
		}
	}
}
