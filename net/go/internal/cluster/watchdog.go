// One timer per connection watches the deadlines and delays of its attempts and detects silence, so a request needs no timer.

package cluster

import (
	"context"
	"fmt"
	"time"

	"annulus.invalid/annulus/internal/wire"
)

const (
	// tick is the longest time between checks while requests are outstanding.
	tick = 100 * time.Millisecond

	// A silent connection receives a PING after this time, and its node is down after the same time again.
	probeDelay           = 100 * time.Millisecond
	probeDelaySingleNode = 5 * time.Second

	silenceMax = 10 * time.Second
)

type watchdog struct {
	timer      *time.Timer
	due        time.Duration // Zero if the timer is not running.
	quietSince time.Duration
	probedAt   time.Duration // Zero if the current silence has not been probed.
	pinged     bool          // The probe has found room for its PING.
}

func (w *watchdog) stop() {
	if w.timer != nil {
		w.timer.Stop()
	}
}

// checkAt makes check run no later than due.
func (c *Conn) checkAt(due, now time.Duration) {
	w := &c.watchdog
	if w.due != 0 && w.due <= due {
		return
	}
	if w.due = due; w.timer == nil {
		w.timer = time.AfterFunc(due-now, c.check)
	} else {
		w.timer.Reset(due - now)
	}
}

func (c *Conn) endSilence(now time.Duration) {
	c.watchdog.quietSince, c.watchdog.probedAt, c.watchdog.pinged = now, 0, false
	c.setSilent(false)
}

func (c *Conn) setSilent(silent bool) {
	if c.silent.Load() == silent {
		return
	}
	c.silent.Store(silent)
	if silent {
		c.Node.goingDown()
		c.Node.silent.Add(1)
	} else {
		c.Node.silent.Add(-1)
	}
}

// check ends the attempts that have expired or should move to another node, and probes a silent connection.
func (c *Conn) check() {
	r := c.cluster.ring.Load()
	failOver := c.Node.isDown() && r.hasWorkingNode()
	delay := probeDelay
	if len(r.nodes) == 1 {
		delay = probeDelaySingleNode
	}

	c.mu.Lock()
	if c.closed {
		c.mu.Unlock()
		return
	}
	now, w := Now(), &c.watchdog
	next, isAwaited := c.expire(now, failOver)
	w.due = 0
	c.checkWatches(now, failOver)
	var isDead, isSilent bool
	if c.outstanding > 0 {
		// Silence counts from the probe, so that a pause of the client itself is not blamed on the node.
		switch {
		case w.probedAt == 0 && now-w.quietSince < delay:
			next = min(next, w.quietSince+delay)
		case w.probedAt == 0:
			w.probedAt, w.pinged = now, (c.outstanding < c.window || c.hasRoom(c.share(pingShare), 0)) && !c.retired.Load()
			if w.pinged {
				c.appendRequest(c.share(pingShare), wire.OpPing, 0, nil, now, silenceMax)
			}
		case now-w.probedAt >= silenceMax-delay && (w.pinged || !isAwaited):
			isDead = true
		case now-w.probedAt >= delay && !c.silent.Load() && !c.retired.Load():
			isSilent = true
			c.setSilent(true)
		}
		// Deadlines that are close together share a check, which takes longer with each queued attempt.
		pause := time.Millisecond + time.Duration(c.shares.queued)*4*time.Microsecond
		c.checkAt(max(next, now+min(pause, tick/5)), now)
	}
	c.mu.Unlock()

	if isDead {
		c.Fail(fmt.Errorf("node %d has not responded for %v", c.Node.id, silenceMax))
	} else if isSilent {
		c.cluster.failOver(c.Node)
	}
}

// expire returns the time of the next check, and whether a call still waits for a reply.
func (c *Conn) expire(now time.Duration, failOver bool) (next time.Duration, isAwaited bool) {
	next = now + tick
	for i := range c.slots {
		switch s := &c.slots[i]; {
		case s.attempt == nil:
		case s.attempt.Deadline <= now:
			s.abandon(context.DeadlineExceeded)
		case failOver && s.attempt.Repeatable:
			s.abandon(c.Node.downError())
		default:
			next, isAwaited = min(next, c.checkLate(s.attempt, now)), true
		}
	}
	for a := range c.shares.waiting() {
		switch {
		case a.Deadline <= now:
			c.shares.end(a, context.DeadlineExceeded)
		case failOver:
			c.shares.end(a, c.Node.downError())
		default:
			next = min(next, c.checkLate(a, now))
		}
	}
	c.admit(now)
	return next, isAwaited
}
