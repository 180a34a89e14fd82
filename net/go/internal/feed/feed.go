// Package feed is the state of a change feed's reader: its lanes and their watermarks, which follow "Read a feed" on the
// protocol page, and the keys that it tracks. The package does no I/O.
//
// Every token of the namespace belongs to exactly one lane.
package feed

import (
	"cmp"
	"slices"

	"annulus.invalid/annulus/internal/wire"
)

// lanesMax is the most partitions that a namespace can have.
const lanesMax = 1 << 16

// A Lane is a set of token ranges that are requested together.
type Lane struct {
	// Request is the lane's next request. Its Ranges are empty until the caller sets them for the first request.
	Request wire.Changes

	// MayDeferPresent allows the caller to clear WantPresent after a failure. That flag needs every node, so all lanes
	// then deliver one pass of records first.
	MayDeferPresent bool

	lacksPresent bool
	hasEndedPass bool
	pass         wire.Watermark
	inPass       bool
}

// A Reader hands out lanes, and takes them back with their replies.
type Reader struct {
	idle    []*Lane // Without a request in flight, longest waiting first.
	busy    []*Lane // All others.
	present uint64
	leftOut []uint32 // The nodes that present may not cover.

	wantsPresent, defersPresent bool
}

// NewReader continues after since, or begins a full copy if since is zero. CaughtUp requires wantPresent.
func NewReader(since wire.Watermark, prefix string, wantPresent bool) *Reader {
	lane := &Lane{Request: wire.Changes{Since: since, Prefix: prefix}, lacksPresent: wantPresent}
	return &Reader{idle: []*Lane{lane}, wantsPresent: wantPresent}
}

// LaneCount returns the number of lanes.
func (r *Reader) LaneCount() int { return len(r.idle) + len(r.busy) }

func (r *Reader) lanes() []*Lane { return slices.Concat(r.idle, r.busy) }

// Take returns a lane that needs a request, or nil. The reader does not change the lane until Advance.
//
// A lane that can merge with a busy one waits for that lane's reply. Otherwise the two would never be idle together.
func (r *Reader) Take() *Lane {
	for i, lane := range r.idle {
		if !slices.ContainsFunc(r.busy, lane.canMerge) {
			r.idle, r.busy = slices.Delete(r.idle, i, i+1), append(r.busy, lane)
			lane.MayDeferPresent = lane.lacksPresent && slices.ContainsFunc(r.lanes(), func(l *Lane) bool { return !l.hasEndedPass })
			lane.Request.WantPresent = lane.lacksPresent && !(r.defersPresent && lane.MayDeferPresent)
			return lane
		}
	}
	return nil
}

// Advance takes back a lane, with the request as it was sent and its reply.
func (r *Reader) Advance(lane *Lane, request wire.Changes, reply *wire.ChangesReply) error {
	if len(subtract(reply.Unserved, request.Ranges)) > 0 || r.LaneCount() > lanesMax {
		return wire.ErrMalformed
	}
	r.present = max(r.present, reply.Present)
	if request.WantPresent {
		r.leftOut = append(r.leftOut, reply.Watermark.Missing.Nodes()...)
	} else if lane.lacksPresent {
		r.defersPresent = true
	}
	if request.Since == (wire.Watermark{}) {
		request.Since = reply.Watermark
		request.Since.Timestamp, request.Since.Missing = 0, wire.Exceptions{}
	}
	r.busy = slices.DeleteFunc(r.busy, func(l *Lane) bool { return l == lane })
	served, unserved := *lane, *lane
	served.Request, unserved.Request = request, request
	unserved.Request.Position = wire.Position{}
	r.add(unserved, reply.Unserved)
	served.advance(reply)
	r.add(served, subtract(request.Ranges, reply.Unserved))
	return nil
}

func (l *Lane) advance(reply *wire.ChangesReply) {
	next := &l.Request
	if !l.inPass {
		l.pass, next.Position = reply.Watermark, reply.Position
	} else if l.pass = l.pass.Min(reply.Watermark); !next.Position.SameList(reply.Position) {
		next.Position = wire.Position{}
	}
	l.lacksPresent, l.hasEndedPass = l.lacksPresent && !next.WantPresent, l.hasEndedPass || reply.End
	// The copy lets go of the page.
	l.inPass, next.From, next.After = !reply.End, reply.Next, slices.Clone(reply.After)
	if reply.End {
		next.Since, next.From, next.After = l.pass, 0, nil
	}
}

// add creates idle lanes for the ranges, with the other fields of template.
func (r *Reader) add(template Lane, ranges []wire.TokenRange) {
	for chunk := range slices.Chunk(ranges, wire.RangeCountMax) {
		lane := template
		lane.Request.Ranges = chunk
		if i := slices.IndexFunc(r.idle, lane.canMerge); i >= 0 {
			r.idle[i].merge(&lane)
		} else {
			r.idle = append(r.idle, &lane)
		}
	}
}

// canMerge reports whether two lanes read the same list of changed keys, and can be requested together.
func (l *Lane) canMerge(other *Lane) bool {
	a, b := &l.Request, &other.Request
	return !l.inPass && !other.inPass && a.Position.Ring != 0 && a.Position.SameList(b.Position) &&
		len(a.Ranges)+len(b.Ranges) <= wire.RangeCountMax
}

// merge undoes the divisions that failovers and partition moves cause. It joins adjacent ranges to keep requests small.
func (l *Lane) merge(other *Lane) {
	to, from := &l.Request, &other.Request
	l.lacksPresent = l.lacksPresent || other.lacksPresent
	all := slices.Concat(to.Ranges, from.Ranges)
	slices.SortFunc(all, func(a, b wire.TokenRange) int { return cmp.Compare(a.First, b.First) })
	to.Ranges = all[:1]
	for _, next := range all[1:] {
		if last := &to.Ranges[len(to.Ranges)-1]; last.Last+1 == next.First {
			last.Last = next.Last
		} else {
			to.Ranges = append(to.Ranges, next)
		}
	}
	to.Since, to.Position.Offset = to.Since.Min(from.Since), min(to.Position.Offset, from.Position.Offset)
}

// Cursor covers the records of all replies so far. It is valid only if its timestamp is above zero.
func (r *Reader) Cursor() wire.Watermark {
	lanes := r.lanes()
	cursor := lanes[0].Request.Since
	for _, lane := range lanes {
		cursor = cursor.Min(lane.Request.Since)
	}
	cursor.Missing = wire.NewExceptions(cursor.Reach(), cursor.Missing.Nodes(), r.leftOut)
	return cursor
}

// CaughtUp reports whether the cursor covers every write that was acknowledged before the first request.
func (r *Reader) CaughtUp() bool {
	return r.wantsPresent && !slices.ContainsFunc(r.lanes(), func(l *Lane) bool {
		since := l.Request.Since
		if !l.hasEndedPass {
			since.Missing = wire.Exceptions{} // No majority may have confirmed the reach of a stored cursor.
		}
		return l.lacksPresent || since.Timestamp == 0 || since.Reach() < r.present
	})
}

// subtract returns the tokens of from that are not in removed. All three lists are ascending and disjoint.
func subtract(from, removed []wire.TokenRange) (rest []wire.TokenRange) {
ranges:
	for _, r := range from {
		for ; len(removed) > 0 && removed[0].First <= r.Last; removed = removed[1:] {
			if removed[0].First > r.First {
				rest = append(rest, wire.TokenRange{First: r.First, Last: removed[0].First - 1})
			}
			if removed[0].Last >= r.Last {
				continue ranges
			}
			r.First = max(r.First, removed[0].Last+1)
		}
		rest = append(rest, r)
	}
	return rest
}
