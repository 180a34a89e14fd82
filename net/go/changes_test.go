// The retries, flags and expiry checks of feeds, in virtual time.

package annulus_test

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"annulus.invalid/annulus"
	"annulus.invalid/annulus/internal/wire"
)

// page replies to a request of a feed after 250 ms. It contains the key "k" with version 1 if expiryMs is not zero.
func (v *virtual) page(a arrival, expiryMs uint64) *mockReply {
	v.sleep(250 * ms)
	var b []byte
	if a.Flags&4 != 0 {
		b = make([]byte, 40)
	}
	now := wallUs() << 12
	b = append(le.AppendUint64(append(b, []byte{16: 1, 31: 0}...), now), make([]byte, 32)...)
	b = append(le.AppendUint64(b, now), make([]byte, 8)...)
	if expiryMs == 0 {
		return &mockReply{wire.OK, append(b, []byte{4: 1, 15: 0}...)}
	}
	b = le.AppendUint64(append(b, []byte{0: 1, 4: 1, 24: 1, 47: 0}...), expiryMs)
	return &mockReply{wire.OK, append(b, 1, 0, wire.KindValue, 0, 'k')}
}

// readUntil returns the error of a feed that has failed before it delivers a page at or after the given time.
func (v *virtual) readUntil(ns *annulus.Namespace, end time.Duration, opts ...annulus.Option) error {
	for _, err := range ns.Changes(ctx, "", opts...) {
		if err != nil || v.now() >= end {
			return err
		}
	}
	return nil
}

func TestFollowedFeed(t *testing.T) {
	withOutage := func(name string, test func(*testing.T, *virtual, *annulus.Namespace)) {
		inVirtualTime(t, name, wire.LWW, func(t *testing.T, v *virtual) {
			v.respond = func(_ int, a arrival) *mockReply {
				if a.at < 2*time.Minute {
					return failure(wire.Unavailable)
				}
				return v.page(a, 0)
			}
			test(t, v, v.open(false))
		})
	}
	withOutage("outlasts an outage", func(t *testing.T, v *virtual, ns *annulus.Namespace) {
		is(t, v.readUntil(ns, 0, annulus.Follow()), nil)
		equal(t, []bool{v.now() < 122*time.Second, len(v.seen()) < 130}, []bool{true, true})
	})
	withOutage("ends if it has a timeout", func(t *testing.T, v *virtual, ns *annulus.Namespace) {
		is(t, v.readUntil(ns, 0, annulus.Follow(), annulus.Timeout(time.Second)), annulus.ErrNotStarted)
		equal(t, v.now() <= 30*time.Second, true)
	})
	withOutage("ends when another cluster responds", func(t *testing.T, v *virtual, ns *annulus.Namespace) {
		v.isReplaced.Store(true)
		v.mu.Lock()
		v.conns[1][0].Close()
		v.mu.Unlock()
		is(t, v.readUntil(ns, 0, annulus.Follow()), annulus.ErrNotStarted, annulus.StatusWrongCluster)
	})
	withOutage("ends with its client while no node is reachable", func(t *testing.T, v *virtual, ns *annulus.Namespace) {
		for node := range 3 {
			v.stop(node + 1)
		}
		time.AfterFunc(time.Minute, func() { v.client.Close() })
		is(t, v.readUntil(ns, 0, annulus.Follow()), annulus.ErrNotStarted, annulus.ErrClosed)
	})
}

func TestLaneStaysWithTheNodeOfItsPosition(t *testing.T) {
	inVirtualTime(t, "", wire.LWW, func(t *testing.T, v *virtual) {
		v.respond = func(index int, a arrival) *mockReply {
			if index == 0 {
				return failure(wire.Busy)
			}
			reply := v.page(a, 0)
			le.PutUint32(reply.body[48:], 2)
			return reply
		}
		is(t, v.readUntil(v.open(false), time.Second, annulus.Follow()), nil)
		equal(t, strings.Count(v.trace(), "1@"), 1)
	})
}

func TestLinearizableFeedRequestsAMajority(t *testing.T) {
	flags := func(name string, mode wire.Mode, refusesMajority bool, opts []annulus.Option, want ...uint16) {
		inVirtualTime(t, name, mode, func(t *testing.T, v *virtual) {
			v.coordinate()
			v.respond = func(_ int, a arrival) *mockReply {
				if refusesMajority && a.Flags&16 != 0 {
					return failure(wire.Unsupported)
				}
				return v.page(a, 0)
			}
			is(t, v.readUntil(v.open(false), time.Second, append(opts, annulus.Follow())...), nil)
			var sent []uint16
			for _, a := range v.seen() {
				sent = append(sent, a.Flags)
			}
			equal(t, slices.Compact(sent), want)
		})
	}
	flags("by default", wire.Linearizable, false, nil, 4|16)
	flags("until a node refuses that", wire.Linearizable, true, nil, 4|16, 0)
	flags("unless it allows missing nodes", wire.Linearizable, false, []annulus.Option{annulus.AllowMissingNodes()}, 4)
	flags("but an lww feed does not", wire.LWW, false, nil, 0)
}

func TestExpiryNeedsARead(t *testing.T) {
	withFailingReads := func(name string, until time.Duration, test func(*testing.T, *virtual, *annulus.Namespace)) {
		inVirtualTime(t, name, wire.LWW, func(t *testing.T, v *virtual) {
			expiryMs := wallUs() / 1000
			v.respond = func(_ int, a arrival) *mockReply {
				switch {
				case a.Verb == wire.OpChanges:
					return v.page(a, expiryMs)
				case a.at < until:
					return failure(wire.Unavailable)
				}
				return absent
			}
			test(t, v, v.open(false))
		})
	}
	withFailingReads("which the end of a feed awaits", 3*time.Second, func(t *testing.T, v *virtual, ns *annulus.Namespace) {
		var expired []bool
		for page, err := range ns.Changes(ctx, "", annulus.ReportExpiry()) {
			for _, change := range must(page, err).Changes {
				expired = append(expired, change.Expired)
			}
		}
		equal(t, []any{expired, v.now() >= 3*time.Second}, []any{[]bool{false, true}, true})
	})
	withFailingReads("without which a feed fails", never, func(t *testing.T, v *virtual, ns *annulus.Namespace) {
		is(t, v.readUntil(ns, never, annulus.ReportExpiry()), annulus.ErrNotStarted, annulus.StatusUnavailable)
	})
	withFailingReads("which a mirror awaits", time.Minute, func(t *testing.T, v *virtual, ns *annulus.Namespace) {
		short, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		is(t, errorOf(ns.Mirror(short, "")), annulus.ErrNotStarted, context.DeadlineExceeded)
		equal(t, []any{must(ns.Mirror(ctx, "")).Len(), v.now() >= time.Minute}, []any{0, true})
	})
}

func TestMirrorReportsAnOutage(t *testing.T) {
	inVirtualTime(t, "", wire.LWW, func(t *testing.T, v *virtual) {
		v.respond = func(_ int, a arrival) *mockReply {
			if a.at > time.Second && a.at < time.Minute {
				return failure(wire.Unavailable)
			}
			return v.page(a, wallUs()/1000+2000)
		}
		m := must(v.open(false).Mirror(ctx, ""))
		v.sleep(50 * time.Second)
		is(t, m.Err(), annulus.ErrNotStarted, annulus.StatusUnavailable)
		equal(t, []any{m.Len(), m.Staleness().Round(5 * time.Second)}, []any{1, "50s"})
		v.sleep(15 * time.Second)
		equal(t, []any{m.Err(), m.Staleness() < time.Second}, []any{nil, true})
		v.client.Close()
		for _, err := range m.Changes(ctx) {
			if err != nil {
				is(t, err, annulus.ErrNotStarted, annulus.ErrClosed)
			}
		}
		is(t, m.Err(), annulus.ErrNotStarted, annulus.ErrClosed)
	})
}
