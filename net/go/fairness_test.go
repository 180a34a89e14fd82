// How the callers of one client share a connection.

package annulus_test

import (
	"testing"
	"time"

	"annulus.invalid/annulus"
	"annulus.invalid/annulus/internal/wire"
)

func TestWindow(t *testing.T) {
	inVirtualTime(t, "has room beside stalled calls", wire.LWW, func(t *testing.T, v *virtual) {
		v.window, v.dataCentres = 8, v.dataCentres[:1]
		v.features.Or(uint64(wire.FeatureShares))
		v.respond = func(_ int, a arrival) *mockReply {
			if a.Key == "stalled" {
				v.sleep(never)
			}
			return a.execute(0)
		}
		ns := v.open(false)
		for range 100 {
			go ns.Put(ctx, "stalled", nil, annulus.Consistency(annulus.All), annulus.Timeout(time.Minute))
		}
		equal(t, len(v.seen()), 8)
		must(ns.Put(ctx, "k", nil))
		equal(t, v.now(), "0s")
	})
}
