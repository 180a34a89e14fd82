// Hedging: when an attempt is late, and whether another replica then receives one too.
//
// A request gets a further attempt only once all its earlier attempts have started, so their caps are known.

package annulus

import (
	"cmp"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/wire"
)

const (
	delayInitial = 20 * time.Millisecond
	delayMin     = 2 * time.Millisecond
	doublingsMax = 10
	latencyGain  = 1.0 / 32

	// Only stuck attempts may use this part of the budget, so that jitter on all nodes cannot hold up a failover.
	hedgeReserve = 10
)

// A latency is a moving mean and mean deviation: two float32 of nanoseconds, or zero before the first sample. Of two
// concurrent samples, one can be lost.
type latency struct{ bits atomic.Uint64 }

func (l *latency) load() (mean, deviation float32) {
	bits := l.bits.Load()
	return math.Float32frombits(uint32(bits >> 32)), math.Float32frombits(uint32(bits))
}

func (l *latency) delay() time.Duration {
	mean, deviation := l.load()
	if mean == 0 {
		return delayInitial
	}
	return max(delayMin, time.Duration(2*mean+4*deviation))
}

func (l *latency) add(elapsed time.Duration) {
	sample := float32(max(1, min(elapsed, 2*l.delay())))
	mean, deviation := l.load()
	mean = cmp.Or(mean, sample)
	deviation += (max(sample-mean, mean-sample) - deviation) * latencyGain
	mean += (sample - mean) * latencyGain
	l.bits.Store(uint64(math.Float32bits(mean))<<32 | uint64(math.Float32bits(deviation)))
}

// A class contains requests of similar latency. A batch has the highest class of its entries.
type class int

const (
	classRead class = iota
	classWrite
	classLinearizableWrite
	classCount
)

func (r *request) class() class {
	switch {
	case !r.opcode.Writes():
		return classRead
	case r.info.Mode == wire.Linearizable:
		return classLinearizableWrite
	}
	return classWrite
}

type latencies struct{ single, bulk [classCount]latency }

func (l *latencies) setDelay(f *flight) {
	class, doublings := classRead, 0
	for _, a := range f.attempts {
		class, doublings = max(class, a.class()), max(doublings, a.attemptCount-1)
	}
	if f.latency = &l.single[class]; f.Opcode == wire.OpBatch || f.Opcode == wire.OpScan || wire.IsSliced(f.Body) {
		f.latency = &l.bulk[class]
	}
	f.Delay = f.latency.delay() << min(doublings, doublingsMax)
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
