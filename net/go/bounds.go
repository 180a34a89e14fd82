// The timestamp bounds of lww writes, which keep a client's writes in order although different replicas stamp them.
//
// Each attempt of a repeated write is stamped above the caps of the earlier ones. The write succeeds only with the last
// attempt that may have been applied, so no attempt can receive a higher timestamp after the call.

package annulus

import (
	"sync/atomic"
	"time"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/wire"
)

const (
	// floorLifetime exceeds the difference between the nodes' clocks.
	floorLifetime = 2 * time.Second

	// capLeadMax keeps a cap acceptable to other nodes as a floor.
	capLeadMax = 100 * time.Millisecond
)

// A floor is a timestamp above which the client's next lww writes belong.
type floor struct {
	timestamp   atomic.Uint64
	validUntil  atomic.Int64
	detourUntil atomic.Int64 // Until then, a recent write may have a timestamp from another than its first replica.
}

func (f *floor) load() uint64 {
	if timestamp := f.timestamp.Load(); int64(cluster.Now()) < f.validUntil.Load() {
		return timestamp
	}
	return 0
}

func (f *floor) raise(timestamp uint64) {
	now := cluster.Now()
	for old := f.timestamp.Load(); timestamp > old || int64(now) >= f.validUntil.Load(); old = f.timestamp.Load() {
		if f.validUntil.Store(int64(now + floorLifetime)); f.timestamp.CompareAndSwap(old, timestamp) {
			return
		}
	}
}

func (f *floor) noteRoute(route *cluster.Route, conn *cluster.Conn) {
	if route.IsDetour(conn.Node) {
		f.detourUntil.Store(int64(cluster.Now() + floorLifetime))
	}
}

func (f *floor) hasRecentDetour() bool {
	until := f.detourUntil.Load()
	return until != 0 && int64(cluster.Now()) < until
}

// A repetition describes the ended attempts of a write with caps that were, or may have been, applied.
type repetition struct {
	cap          uint64 // The highest.
	last         int    // The serial of the last one's flight.
	acknowledged bool   // The last one has returned reply.
	reply        wire.WriteReply
}

// setBounds adds a floor to an lww write if it needs one, and decides whether the attempt has a cap.
func (c *call) setBounds(op *wire.Op, a *attempt, conn *cluster.Conn) error {
	isRepeat := a.repetition.cap != 0 || len(a.pending) > 0
	if !conn.Hedges() {
		if isRepeat {
			return ErrMayBeApplied // This node could stamp the write below the earlier attempt.
		}
		return nil
	}
	floor := &c.client.floor
	if floor.noteRoute(&a.route, conn); !c.client.repeatWrites && !floor.hasRecentDetour() {
		return nil
	}
	a.floor = max(floor.load(), a.repetition.cap)
	for _, f := range a.pending {
		a.floor = max(a.floor, f.Cap())
	}
	a.capped = isRepeat || (c.client.repeatWrites && !a.isLocalCondition() && a.route.HasAlternative())
	op.SetFloor(a.floor)
	return nil
}

// addCap registers the cap field of the write at the end of the body.
func (f *flight) addCap(a attempt) {
	lead := capLeadMax
	if !a.unknown && len(a.pending) == 0 {
		lead <<= a.pastCaps
	}
	caps := &f.Caps
	caps.Offsets = append(caps.Offsets, a.op.CapOffset(len(f.Body)))
	caps.Floor, caps.LeadMax = max(caps.Floor, a.floor), max(caps.LeadMax, lead)
}

// mayBeApplied records an attempt that has ended without a refusal or a final reply.
func (a attempt) mayBeApplied(f *flight) {
	a.unknown = a.unknown || a.opcode.Writes()
	if a.capped && f.serial > a.repetition.last {
		a.repetition = repetition{cap: f.Cap(), last: f.serial}
	}
}

// acknowledged handles the OK of an lww write.
func (c *call) acknowledged(a attempt, f *flight) {
	f.NoteTimestamp(a.written.Version.Timestamp)
	c.client.floor.raise(a.written.Version.Timestamp)
	c.client.floor.noteRoute(&a.route, f.conn)
	if !a.capped {
		a.succeed(f.serial)
	} else if a.mayBeApplied(f); a.repetition.last == f.serial {
		a.repetition.acknowledged, a.repetition.reply = true, a.written
	}
}

// acceptAcknowledgement lets a write with caps succeed once all attempts after an acknowledged one were refused. It
// overrides the error of such a refusal.
func (r *request) acceptAcknowledgement() {
	if p := &r.repetition; p.acknowledged && !r.awaitsAfter(p.last) {
		r.written = p.reply
		r.succeed(p.last)
	}
}
