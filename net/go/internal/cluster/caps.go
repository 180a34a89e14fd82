// The caps of lww writes, and the estimate of a shard's timestamp from which they are computed. A wrong estimate costs a
// round trip, but never safety.

package cluster

import (
	"cmp"
	"time"

	"annulus.invalid/annulus/internal/wire"
)

// capRoomMin keeps a cap above a floor that is far ahead of the estimate.
const capRoomMin = 2 * time.Millisecond

// Caps describes the cap fields of an attempt. The connection fills in one value for all when it sends the request.
type Caps struct {
	Offsets []int         // In the body.
	Floor   uint64        // The highest floor of those writes.
	LeadMax time.Duration // How far the cap may be ahead of the shard's timestamp.
}

func (a *Attempt) setCaps() {
	if len(a.Caps.Offsets) == 0 {
		return
	}
	estimate := wire.Timestamp(time.Duration(a.conn.timestampOffset.Load()) + a.sentAt)
	margin := cmp.Or(a.Delay, a.Caps.LeadMax)
	limit := min(max(a.Caps.Floor, estimate)+wire.Timestamp(margin), estimate+wire.Timestamp(a.Caps.LeadMax))
	limit = max(limit, a.Caps.Floor+wire.Timestamp(capRoomMin))
	for _, offset := range a.Caps.Offsets {
		wire.SetCap(a.Body[offset:], limit)
	}
	a.cap.Store(limit)
}

// Cap returns zero unless the attempt has started with a cap.
func (a *Attempt) Cap() uint64 { return a.cap.Load() }

// NoteTimestamp updates the estimate with a timestamp from the attempt's reply.
func (a *Attempt) NoteTimestamp(timestamp uint64) {
	offset, reported := &a.conn.timestampOffset, wire.SinceEpoch(timestamp)
	if a.Latency() <= cmp.Or(a.Delay, capRoomMin) {
		offset.Store(int64(reported - a.sentAt))
	} else {
		// The timestamp can be as old as the request, so it is only a lower bound.
		offset.Store(max(offset.Load(), int64(reported-a.repliedAt)))
	}
}
