// The estimate of a server's monotonic clock, in which writes carry their deadlines.

package cluster

import (
	"math"
	"time"
)

// driftDivisor allows for a server's clock that runs 0.02% slower than the client's.
const driftDivisor = 5000

// serverClock is a lower bound, so a request expires on the server no later than its call ends.
type serverClock struct {
	known      bool
	ns         uint64
	reportedAt time.Duration
}

func (s *serverClock) estimate(now time.Duration) uint64 {
	elapsed := now - s.reportedAt
	return s.ns + uint64(elapsed-elapsed/driftDivisor)
}

// report records a reading that the server took no more than age ago.
func (s *serverClock) report(ns uint64, now, age time.Duration) {
	if old := s.estimate(now); s.known && old > ns && old-ns <= uint64(age) {
		ns = old
	}
	*s = serverClock{known: true, ns: ns, reportedAt: now}
}

// deadline returns the time field of a request. Zero has always passed, and makes the server report its clock.
func (s *serverClock) deadline(now, remaining time.Duration) uint32 {
	if !s.known || (now-s.reportedAt)/driftDivisor > remaining/8 {
		return 0
	}
	if ticks := uint32((s.estimate(now) + uint64(remaining)) / 100_000); ticks != 0 {
		return ticks
	}
	return math.MaxUint32
}
