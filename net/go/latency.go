// How long an attempt may take before it is hedged, by class of request (rule 45).
//
// The delay follows the usual latency of its class, but is at least the class's floor. The floor begins high, because one
// sample says little. A needless hedge raises it again, until later calls or a useful hedge have made up for it.

package annulus

import (
	"maps"
	"math"
	"math/bits"
	"sync/atomic"
	"time"

	"annulus.invalid/annulus/internal/wire"
)

const (
	firstDelayMin   = 20 * time.Millisecond
	delayMin        = 2 * time.Millisecond
	transferPerByte = 50 * time.Nanosecond

	// The mean and the deviation are those of about this many samples.
	samplesMax = 32
	// A needless hedge is made up for by this many calls, and by this multiple of its bytes.
	debtFactor = 100
	// All estimates are forgotten beyond this number of classes. Most of those belong to dropped namespaces.
	classesMax = 1024

	// operationOverhead is the size of a GET, PUT or DELETE without its key and value.
	operationOverhead = 16
)

// A class contains requests of similar latency.
type class struct {
	namespace uint32
	opcode    wire.Opcode // OpPut for all writes.
	level     uint8
	isBatch   bool
	sizePower uint8 // The request is smaller than 4 KiB times four to this power.
}

func (r *request) size() int { return operationOverhead + len(r.op.Key) + len(r.op.Value) }

func (r *request) class(isBatch bool, size int) class {
	opcode := r.opcode
	if opcode == wire.OpDelete {
		opcode = wire.OpPut
	}
	return class{r.namespaceID(), opcode, r.op.Level, isBatch, uint8(bits.Len(uint(size>>12))+1) / 2}
}

// latencies is replaced as a whole when a class is added, so that calls need no lock.
type latencies = atomic.Pointer[map[class]*latency]

func (c *Client) latencyOf(of class) *latency {
	for {
		old, next := c.latencies.Load(), map[class]*latency(nil)
		if old != nil {
			if found := (*old)[of]; found != nil {
				return found
			}
			if len(*old) < classesMax {
				next = maps.Clone(*old)
			}
		}
		c.latencies.CompareAndSwap(old, c.withClass(next, of))
	}
}

func (c *Client) withClass(all map[class]*latency, added class) *map[class]*latency {
	first := max(firstDelayMin, c.cluster.FirstHedgeDelay())
	if added.sizePower > 0 {
		// Large requests are rare, so they begin with what small ones have shown.
		smallest := added
		if smallest.sizePower = 0; all[smallest] != nil {
			first = all[smallest].delay()
		}
		first += transferPerByte * 4096 << (2 * added.sizePower)
	}
	if all == nil {
		all = map[class]*latency{}
	}
	all[added] = new(latency)
	all[added].floor.Store(int64(first))
	return &all
}

// A sample describes an answered attempt.
type sample struct {
	elapsed    time.Duration
	bytes      int64         // Of the request and the reply.
	shortDelay time.Duration // The delay, if it was too short and has caused a needless hedge.
	isHedge    bool
}

// A latency is the estimate for one class. Of two concurrent samples, one can be lost.
type latency struct {
	bits                 atomic.Uint64 // The mean and the mean deviation: two float32 of nanoseconds.
	sampleCount          atomic.Int32
	floor                atomic.Int64
	debtCalls, debtBytes atomic.Int64
}

func (l *latency) load() (mean, deviation float32) {
	bits := l.bits.Load()
	return math.Float32frombits(uint32(bits >> 32)), math.Float32frombits(uint32(bits))
}

func (l *latency) delay() time.Duration {
	mean, deviation := l.load()
	return max(delayMin, time.Duration(2*mean+4*deviation), time.Duration(l.floor.Load()))
}

func (l *latency) add(s sample) {
	elapsed, count := float32(min(s.elapsed, 2*l.delay())), l.sampleCount.Load()
	if count < samplesMax {
		count = l.sampleCount.Add(1)
	}
	mean, deviation := l.load()
	if count > 1 {
		deviation += (max(elapsed-mean, mean-elapsed) - deviation) / float32(count)
	}
	mean += (elapsed - mean) / float32(count)
	l.bits.Store(uint64(math.Float32bits(mean))<<32 | uint64(math.Float32bits(deviation)))

	floor, weight := l.floor.Load(), int64(1)
	if s.isHedge {
		weight = debtFactor
	}
	if s.shortDelay != 0 {
		// The size of a reply is not known beforehand, so the delay of its whole class must cover it.
		explained := 2*s.shortDelay + time.Duration(s.bytes)*transferPerByte
		l.debtCalls.Add(debtFactor - 1)
		l.debtBytes.Add((debtFactor - 1) * s.bytes)
		l.floor.Store(max(floor, int64(min(explained, 2*s.elapsed))))
	} else if floor > 0 && max(repay(&l.debtCalls, weight), repay(&l.debtBytes, weight*s.bytes)) <= 0 {
		l.floor.CompareAndSwap(floor, floor/2)
	}
}

// repay returns the remaining debt.
func repay(debt *atomic.Int64, amount int64) int64 {
	return debt.Add(-min(debt.Load(), amount))
}
