// The features that can first appear in a later HELLO, after an upgrade. A connection uses only those of its own HELLO.

package cluster

import (
	"sync/atomic"
	"time"

	"annulus.invalid/annulus/internal/wire"
)

const lateFeatures = wire.FeatureHedge | wire.FeatureCoordination

type featureSet struct{ atomic.Uint64 }

func (s *featureSet) has(features wire.Features) bool {
	return wire.Features(s.Load())&features == features
}

// Hedges reports whether the connection has the feature HEDGE.
func (c *Conn) Hedges() bool { return c.features.has(wire.FeatureHedge) }

// Coordinates reports whether the connection has the feature COORDINATION.
func (c *Conn) Coordinates() bool { return c.features.has(wire.FeatureCoordination) }

// Coordinates reports whether any node has offered the feature COORDINATION.
func (c *Cluster) Coordinates() bool { return c.offered.has(wire.FeatureCoordination) }

func (c *Conn) adoptFeatures(hello *wire.Hello) {
	if hello.Has(wire.FeatureHedge) && !c.Hedges() {
		c.timestampOffset.Store(int64(time.Duration(hello.WallUs)*time.Microsecond - Now()))
	}
	c.cluster.offered.Or(uint64(hello.Features & lateFeatures))
	c.features.Store(uint64(hello.Features))
}

// renegotiate sends HELLO in the background if the connection lacks a feature that another one has.
func (c *Conn) renegotiate() {
	if c.features.has(wire.Features(c.cluster.offered.Load())) {
		return
	}
	if due, now := c.renegotiateAt.Load(), Now(); int64(now) >= due && c.renegotiateAt.CompareAndSwap(due, int64(now+refreshTimeout)) {
		c.cluster.Go(func() { c.fetch(0) })
	}
}
