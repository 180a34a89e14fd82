// Hedging: when an attempt is late, and whether another replica then receives one too.
//
// A request gets a further attempt only once all its earlier attempts have started, so their caps are known.

package annulus

import (
	"cmp"
	"slices"
	"time"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/wire"
)

const (
	doublingsMax = 10

	// Only stuck attempts may use this part of the budget, so that jitter on all nodes cannot hold up a failover. A new
	// client has this part, and one more hedge.
	hedgeReserve = 10
)

// setDelay times a flight. The first write stands for a batch, or else the first read.
func (c *Client) setDelay(f *flight) {
	leader, size, doublings := f.attempts[0].request, 0, 0
	for _, a := range f.attempts {
		if a.opcode.Writes() && !leader.opcode.Writes() {
			leader = a.request
		}
		size, doublings = size+a.size(), max(doublings, a.attemptCount-1)
	}
	f.latency = c.latencyOf(leader.class(f.Opcode == wire.OpBatch, size))
	if f.Opcode == wire.OpBatch {
		c.batchLatency.Store(f.latency)
	}
	f.firstDelay = f.latency.delay()
	f.Delay = f.firstDelay << min(doublings, doublingsMax)
}

// routingDelay is the time for which a request waits for a connection before it uses a substitute. The class of a batch
// is not known yet, so its entries wait as long as the latest batch could take.
func (c *Client) routingDelay(r *request) time.Duration {
	if latest := c.batchLatency.Load(); r.batched && latest != nil {
		return latest.delay()
	}
	return c.latencyOf(r.class(r.batched, r.size())).delay()
}

// hasHedge reports whether a later attempt of one of the flight's requests is unanswered, or was refused as a hedge.
func (f *flight) hasHedge() bool {
	return slices.ContainsFunc(f.attempts, func(a attempt) bool { return a.awaitsAfter(f.serial) || a.hedgeRefused })
}

// learn records the latency of an answered flight. A hedge was needless if the attempt before it was answered first, or if
// a large reply is late from either replica.
func (f *flight) learn(hadHedge bool, reply []byte) {
	s := sample{elapsed: f.Latency(), bytes: int64(len(f.Body) + len(reply)), isHedge: f.IsHedge}
	if s.elapsed >= f.firstDelay && ((hadHedge && !f.IsHedge) || (wire.IsSliced(reply) && (hadHedge || f.IsHedge))) {
		s.shortDelay = f.firstDelay
	}
	f.latency.add(s)
}

// isTimed reports whether a late reply suggests that another replica would be faster.
func (r *request) isTimed() bool {
	return (r.message == nil || r.opcode == wire.OpScan) && !r.needsAll()
}

func (r *request) needsAll() bool {
	const all = uint8(All)
	return r.op.Level == all || r.op.Primary == all || r.op.Durable == all
}

// substitute returns an acceptable connection to a replica that has no unanswered attempt of the request, or nil.
func (c *call) substitute(r *request, accept func(*cluster.Conn) bool) *cluster.Conn {
	if r.route.Delay == 0 || cluster.Now() < r.hedgeAfter {
		return nil
	}
	return c.client.cluster.Substitute(&r.route, func(conn *cluster.Conn) bool {
		return !slices.ContainsFunc(r.pending, func(f *flight) bool { return f.conn.Node == conn.Node }) && accept(conn)
	})
}

func (c *call) handleLate(f *flight) {
	if !f.HasStarted() {
		c.move(f)
	} else if f.repeatable && !f.HasEnded() {
		c.hedge(f)
	}
}

// hedge adds an attempt to each request whose latest unanswered attempt is in f. They cost one hedge together.
func (c *call) hedge(f *flight) {
	isPaid := false
	for _, a := range f.attempts {
		if !slices.Contains(a.pending, f) || a.awaitsAfter(f.serial) {
			continue
		}
		// If two replicas are late and the third was slow before, the third is the least likely to reply.
		conn := c.substitute(a.request, func(conn *cluster.Conn) bool { return len(a.pending) == 1 || !conn.IsStranded() })
		if conn == nil {
			continue
		}
		// A request that only its own hedge keeps from ending must not also wait for the budget.
		if !isPaid && !a.hasAnswer && !f.conn.IsSlowerThan(conn, f.Delay) {
			burst := int32(budgetBurst)
			if f.IsStuck() {
				burst += hedgeReserve
			}
			if isPaid = c.client.hedges.spend(answersPerHedge, burst); !isPaid {
				continue
			}
		}
		c.add(a.request, conn)
	}
}

// move takes the attempts of a flight that waits for room in its window to replicas that have room.
func (c *call) move(f *flight) {
	target := func(a attempt) *cluster.Conn {
		if !slices.Contains(a.pending, f) {
			return nil
		}
		return c.substitute(a.request, func(conn *cluster.Conn) bool { return !conn.IsStranded() && conn.HasRoom(&f.Attempt) })
	}
	if !slices.ContainsFunc(f.attempts, func(a attempt) bool { return target(a) != nil }) || !f.Withdraw() {
		return
	}
	for _, a := range f.attempts {
		if conn := cmp.Or(target(a), f.conn); a.stopAwaiting(f) {
			c.add(a.request, conn)
		}
	}
}

// replace follows up an attempt that has not ended the request, while others are unanswered. A retry that needs a pause
// or the budget is left to the next hedge.
func (c *call) replace(r *request, f *flight) {
	if r.next == (retry{}) && !r.awaitsAfter(f.serial) {
		if conn := c.substitute(r, func(conn *cluster.Conn) bool { return !r.route.HasTried(conn.Node) }); conn != nil {
			c.add(r, conn)
			return
		}
	}
	if r.postponeHedges(r.next.after); !r.awaitsAfter(f.serial) {
		r.postponeHedges(f.Delay)
	}
}
