// The order of the calls that wait for a window. Their timeout is 1 s, and the node answers 100 per second.

package annulus_test

import (
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"annulus.invalid/annulus"
	"annulus.invalid/annulus/internal/wire"
)

type saturated struct {
	*virtual
	ns    *annulus.Namespace
	calls sync.WaitGroup
}

func whenSaturated(t *testing.T, name string, latency time.Duration, test func(*testing.T, *saturated)) {
	inVirtualTime(t, name, wire.LWW, func(t *testing.T, v *virtual) {
		v.window, v.dataCentres = uint32(latency/(10*ms)), v.dataCentres[:1]
		v.respond = func(_ int, a arrival) *mockReply {
			v.sleep(latency)
			return a.execute(0)
		}
		test(t, &saturated{virtual: v, ns: v.open(false)})
	})
}

func (s *saturated) openLoop(count int, interval time.Duration) {
	for range count {
		s.calls.Go(func() { s.ns.Put(ctx, "k", nil) })
		s.sleep(interval)
	}
}

func (s *saturated) closedLoop(callers int, until time.Duration) {
	for range callers {
		s.calls.Go(func() {
			for s.now() < until {
				s.ns.Put(ctx, "k", nil)
			}
		})
	}
}

func (s *saturated) failed() int {
	m := s.client.Metrics()
	return int(m.NotStarted + m.MayBeApplied)
}

// overload offers twice the capacity for 10 s. At most 1,100 calls can succeed.
func (s *saturated) overload() {
	s.openLoop(2000, 5*ms)
	s.calls.Wait()
	if answered := int(s.client.Metrics().Answered); answered < 1000 || answered+s.failed() != 2000 {
		s.t.Errorf("%d answered, %d failed", answered, s.failed())
	}
}

func TestBacklog(t *testing.T) {
	for _, latency := range []time.Duration{20 * ms, 160 * ms} {
		whenSaturated(t, fmt.Sprint("fails no call of a closed loop at ", latency), latency, func(t *testing.T, s *saturated) {
			s.closedLoop(96, 5*time.Second)
			s.calls.Wait()
			equal(t, s.failed(), 0)
		})
		whenSaturated(t, fmt.Sprint("keeps its throughput at ", latency), latency, func(_ *testing.T, s *saturated) {
			s.overload()
		})
	}
	whenSaturated(t, "keeps its throughput at varying latency", 80*ms, func(_ *testing.T, s *saturated) {
		s.respond = func(index int, a arrival) *mockReply {
			s.sleep(time.Duration(rand.New(rand.NewPCG(1, uint64(index))).ExpFloat64() * float64(80*ms)))
			return a.execute(0)
		}
		s.overload()
	})
	whenSaturated(t, "lets no call overtake a burst", 20*ms, func(t *testing.T, s *saturated) {
		s.openLoop(95, 0)
		s.openLoop(300, 10*ms)
		s.calls.Wait()
		equal(t, s.failed(), 0)
	})
	whenSaturated(t, "recovers from overload in a closed loop", 20*ms, func(t *testing.T, s *saturated) {
		s.closedLoop(90, 10*time.Second)
		s.openLoop(600, 5*ms)
		s.sleep(3 * time.Second)
		before := s.failed()
		s.calls.Wait()
		equal(t, s.failed(), before)
	})
	whenSaturated(t, "is not reordered by a stalled request", 80*ms, func(t *testing.T, s *saturated) {
		healthy := s.respond
		s.respond = func(index int, a arrival) *mockReply {
			if index == 200 {
				s.sleep(time.Second)
			}
			return healthy(index, a)
		}
		s.closedLoop(72, 5*time.Second)
		s.calls.Wait()
		equal(t, s.failed(), 1)
	})
}
