// Slow shards, and the choice of a replica in their place. A request that shows its shard to be slow is stranded. It
// serves as the probe: the shard stays slow until some time after its reply.

package cluster

import (
	"cmp"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"annulus.invalid/annulus/internal/wire"
)

const (
	// A shard recovers for this multiple of a stranded request's duration, so a stuttering node stays slow.
	recoveryFactor = 8
	recoveryMax    = 2 * time.Second

	// An attempt is stranded after this number of delays even if its shard answers others, as with a stalled disk.
	stuckDelays = 4
)

type pace int

const (
	fast pace = iota
	recovering
	stranded
)

// shardHealth passes from each connection of a shard to the next.
type shardHealth struct {
	stranded   atomic.Int32
	slowUntil  atomic.Int64
	receivedAt atomic.Int64
	lateEndAt  atomic.Int64 // When a late request last ended.

	// Delays differ, so every request that was sent before a stranded one counts as late.
	strandedSentAt atomic.Int64
}

func (h *shardHealth) pace() pace {
	if h.stranded.Load() > 0 {
		return stranded
	}
	if until := h.slowUntil.Load(); until != 0 && int64(Now()) < until {
		return recovering
	}
	return fast
}

func (h *shardHealth) strand(s *slot) {
	if !s.stranded {
		s.stranded = true
		h.stranded.Add(1)
		h.strandedSentAt.Store(max(h.strandedSentAt.Load(), int64(s.sentAt)))
	}
}

func (h *shardHealth) release(s *slot) {
	if s.late || int64(s.sentAt) <= h.strandedSentAt.Load() {
		h.lateEndAt.Store(int64(Now()))
	}
	if s.stranded {
		now := Now()
		h.slowUntil.Store(max(h.slowUntil.Load(), int64(now+min(recoveryFactor*(now-s.sentAt), recoveryMax))))
		h.stranded.Add(-1)
	}
}

// Strand makes the shard slow if the attempt is still unanswered.
func (a *Attempt) Strand() {
	c := a.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	if a.id != 0 && !a.HasEnded() {
		c.health.strand(c.slot(a.id))
	}
}

// IsStuck reports whether the attempt, which must have started, has waited for several delays.
func (a *Attempt) IsStuck() bool { return Now()-a.sentAt >= stuckDelays*a.Delay }

// checkLate wakes the caller of a late attempt, and returns when to check the attempt again. The caller holds mu.
func (c *Conn) checkLate(a *Attempt, now time.Duration) time.Duration {
	if a.Delay == 0 {
		return a.Deadline
	}
	if now >= a.lateAt {
		if s := c.slot(a.id); s != nil {
			if s.late = true; c.quietTime(now) >= a.Delay || a.IsStuck() {
				c.health.strand(s)
			}
		}
		if a.id == 0 || a.Repeatable {
			a.late.Store(true)
			signal(a.Wake, struct{}{})
		}
		// The interval grows, or thousands of calls would keep the client busy while a whole cluster stalls.
		// It grows faster in the queue, which no window bounds.
		interval := now - a.queuedAt
		if a.id != 0 {
			interval /= 8
		}
		a.lateAt = now + max(a.Delay, interval)
	}
	return min(a.Deadline, a.lateAt)
}

// IsStranded reports whether the shard has a stranded request.
func (c *Conn) IsStranded() bool { return c.health.pace() == stranded }

func (c *Conn) isQuietFor(delay time.Duration) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.quietTime(Now()) >= delay
}

// quietTime returns how long replies have been due while nothing has arrived. The caller holds mu.
func (c *Conn) quietTime(now time.Duration) time.Duration {
	if c.promptCount == 0 {
		return 0
	}
	return now - max(c.watchdog.quietSince, c.promptSince)
}

// IsSlowerThan reports whether a late reply is evidently due to this shard, and not to a load that the other shares.
// A shard that answers late requests is working off a queue, which hedges would only copy to the other.
func (c *Conn) IsSlowerThan(other *Conn, delay time.Duration) bool {
	if other.health.pace() != fast || other.isQuietFor(delay) {
		return false
	}
	return c.isQuietFor(delay) || (c.IsStranded() && Now()-time.Duration(c.health.lateEndAt.Load()) >= delay)
}

// Substitute returns the best acceptable connection with HEDGE to a local replica, or nil. It does not wait.
func (c *Cluster) Substitute(route *Route, accept func(*Conn) bool) (best *Conn) {
	var bestPenalty int
	for _, candidate := range route.replicas {
		if !candidate.node.isLocalAndUp() {
			continue
		}
		conn := c.connTo(candidate)
		if conn == nil || !conn.Hedges() || !accept(conn) {
			continue
		}
		pace := conn.health.pace()
		penalty := int(pace)*penaltyMax + route.penalty(conn.Node)
		if conn.Node == route.Unavailable {
			// A node without peers refuses at once, so it never looks slow.
			penalty = math.MaxInt
		}
		if best == nil || penalty < bestPenalty ||
			(penalty == bestPenalty && pace != fast && conn.health.receivedAt.Load() > best.health.receivedAt.Load()) {
			best, bestPenalty = conn, penalty
		}
	}
	return best
}

// avoidSlow returns conn, which leads to the chosen replica and is nil while it is being opened, or a faster substitute.
func (c *Cluster) avoidSlow(route *Route, chosen replica, conn *Conn) *Conn {
	if route.Delay == 0 || chosen.shard == wire.AnyShard || !c.offered.has(wire.FeatureHedge) {
		return conn
	}
	// A hedge should not have to wait for a handshake.
	isNext := func(r replica) bool { return r.node != chosen.node && r.node.isLocalAndUp() }
	if next := slices.IndexFunc(route.replicas, isNext); next >= 0 {
		c.connTo(route.replicas[next])
	}
	isPrompt := (conn != nil && conn.health.pace() == fast) ||
		(conn == nil && Now()-time.Duration(chosen.node.dialingSince.Load()) < route.Delay)
	if isPrompt && chosen.node != route.Unavailable {
		return conn
	}
	// A node that fails quickly must not attract all retries of a call.
	accept := func(other *Conn) bool { return route.HasTried(chosen.node) || !route.HasTried(other.Node) }
	return cmp.Or(c.Substitute(route, accept), conn)
}
