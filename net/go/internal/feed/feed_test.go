package feed

import (
	"slices"
	"testing"

	"annulus.invalid/annulus/internal/wire"
)

func ranges(ends ...uint64) (list []wire.TokenRange) {
	for pair := range slices.Chunk(ends, 2) {
		list = append(list, wire.TokenRange{First: pair[0], Last: pair[1]})
	}
	return list
}

func TestSubtractMatchesSetsOfTokens(t *testing.T) {
	// Each bit is one of the greatest tokens, where arithmetic could overflow.
	rangesOf := func(set int) (list []wire.TokenRange) {
		for bit := range 6 {
			token := 1<<64 - 6 + uint64(bit)
			if last := len(list) - 1; set>>bit&1 == 1 && last >= 0 && list[last].Last == token-1 {
				list[last].Last = token
			} else if set>>bit&1 == 1 {
				list = append(list, ranges(token, token)...)
			}
		}
		return list
	}
	for from := range 64 {
		for removed := range 64 {
			if got := subtract(rangesOf(from), rangesOf(removed)); !slices.Equal(got, rangesOf(from&^removed)) {
				t.Fatalf("%06b less %06b: %x", from, removed, got)
			}
		}
	}
}

func reply(node uint32, timestamp uint64, end bool, unserved ...uint64) *wire.ChangesReply {
	return &wire.ChangesReply{
		Watermark: wire.Watermark{Feed: 1, Generation: timestamp, Timestamp: timestamp},
		Position:  wire.Position{Node: node, Ring: 1, Offset: timestamp},
		Present:   25, Unserved: ranges(unserved...), End: end, Next: 3,
	}
}

func TestCursorWaitsForTheSlowestLaneAndPage(t *testing.T) {
	r := NewReader(wire.Watermark{}, "", true)
	step := func(lane *Lane, reply *wire.ChangesReply, cursor uint64, caughtUp bool, lanes int) {
		t.Helper()
		err := r.Advance(lane, lane.Request, reply)
		if err != nil || r.Cursor().Timestamp != cursor || r.CaughtUp() != caughtUp || r.LaneCount() != lanes {
			t.Fatal(err, r.Cursor(), r.CaughtUp(), r.LaneCount())
		}
	}
	first := r.Take()
	first.Request.Ranges = ranges(0, 99)
	step(first, reply(1, 10, false, 50, 99), 0, false, 2)
	high, low := r.Take(), r.Take()
	if !high.Request.WantPresent || high.Request.From != 0 || high.Request.Since.Feed != 1 || low.Request.From != 3 {
		t.Fatal(high, low)
	}
	step(low, reply(2, 20, true), 0, false, 2)
	if low = r.Take(); low.Request.Position != (wire.Position{}) {
		t.Fatal("the position has survived a change of nodes")
	}
	step(high, reply(2, 30, true), 10, false, 2)
	step(low, reply(2, 40, true), 30, true, 1)
	merged := r.Take()
	if !slices.Equal(merged.Request.Ranges, ranges(0, 99)) || merged.Request.Position.Offset != 30 {
		t.Fatal(merged)
	}
	if r.Advance(merged, merged.Request, reply(2, 50, true, 99, 100)) == nil {
		t.Fatal("accepted unserved tokens that were not requested")
	}
}

func TestLanesOfOneShardMergeAlthoughTheirRepliesAlternate(t *testing.T) {
	r := NewReader(wire.Watermark{}, "", false)
	running := []*Lane{r.Take()}
	running[0].Request.Ranges = ranges(0, 19)
	// As in the driver, all available lanes are requested after each reply.
	step := func(reply *wire.ChangesReply) {
		before := r.Cursor().Timestamp
		if err := r.Advance(running[0], running[0].Request, reply); err != nil || r.Cursor().Timestamp < before {
			t.Fatal(err, r.Cursor())
		}
		running = running[1:]
		for lane := r.Take(); lane != nil; lane = r.Take() {
			running = append(running, lane)
		}
	}
	covered := map[uint64]uint64{} // By token: the watermark of its last reply.
	for now := uint64(1); now <= 300; now++ {
		// At first each token has its own node. Then two nodes serve ten tokens each.
		requested := running[0].Request.Ranges
		first, last := requested[0].First, requested[0].First
		node := 10 + first
		if now > 150 {
			node, last = first/10, first/10*10+9
		}
		page := reply(uint32(node), now, true)
		page.Unserved = subtract(requested, ranges(first, last))
		for _, served := range subtract(requested, page.Unserved) {
			for token := served.First; token <= served.Last; token++ {
				covered[token] = now
			}
		}
		step(page)
		for token := range uint64(20) {
			if r.Cursor().Timestamp > covered[token] {
				t.Fatal("the cursor is ahead of token", token)
			}
		}
	}
	if r.LaneCount() != 2 || len(running) != 2 || len(running[0].Request.Ranges) != 1 || r.Cursor().Timestamp != 299 {
		t.Fatal(r.LaneCount(), len(running), running[0].Request.Ranges, r.Cursor())
	}
}

func TestLanesAreDividedAtTheLimitOfRanges(t *testing.T) {
	r := NewReader(wire.Watermark{}, "", false)
	lane, page := r.Take(), reply(1, 10, false)
	lane.Request.Ranges = ranges(0, 2999)
	for token := uint64(0); token < 3000; token += 2 {
		page.Unserved = append(page.Unserved, ranges(token, token)...)
	}
	if err := r.Advance(lane, lane.Request, page); err != nil || r.LaneCount() != 4 {
		t.Fatal(err, r.LaneCount())
	}
}
