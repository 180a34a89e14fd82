// What a client reports about itself: counters, and a debug record for each request.

package annulus

import (
	"log/slog"
	"sync/atomic"
	"time"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/wire"
)

// Metrics contains the counters of a client since it has connected. A request is an operation on one key, also within a
// batch, or a page or a command. Later releases may add fields.
type Metrics struct {
	// Requests by their outcome. An absent key and a false condition are answers.
	Answered, Refused, NotStarted, MayBeApplied uint64

	// AnsweredTime is the total time of the answered requests, except those of feeds and watches, which wait on purpose.
	AnsweredTime time.Duration

	Resends     uint64 // Attempts after the first of a request: retries, failovers and hedges.
	RateLimited uint64 // Attempts that a rate limit has refused.

	ConnectionsOpened uint64
	ConnectFailures   uint64 // Failed attempts to connect to a known node.
	Connections       int    // Open now.
	NodesDown         int    // Unresponsive now.
}

type counters struct {
	answered, refused, notStarted, mayBeApplied, resends, rateLimited atomic.Uint64
	answeredTime                                                      atomic.Int64
}

// Metrics returns the client's counters.
func (c *Client) Metrics() Metrics {
	own, conns := c.counters, c.cluster.Counts()
	return Metrics{
		Answered:          own.answered.Load(),
		Refused:           own.refused.Load(),
		NotStarted:        own.notStarted.Load(),
		MayBeApplied:      own.mayBeApplied.Load(),
		AnsweredTime:      time.Duration(own.answeredTime.Load()),
		Resends:           own.resends.Load(),
		RateLimited:       own.rateLimited.Load(),
		ConnectionsOpened: conns.Opened,
		ConnectFailures:   conns.ConnectFailures,
		Connections:       conns.Open,
		NodesDown:         conns.NodesDown,
	}
}

var operationNames = map[wire.Opcode]string{
	wire.OpGet: "get", wire.OpPut: "put", wire.OpDelete: "delete", wire.OpScan: "scan", wire.OpChanges: "changes",
	wire.OpAdmin: "admin",
}

// report counts and logs a request that has ended.
func (c *call) report(r *request) {
	if r.opcode == wire.OpHello {
		return
	}
	all, elapsed := c.client.counters, cluster.Now()-c.beganAt
	counter, outcome := &all.answered, "answered"
	switch e, _ := r.err.(*Error); {
	case e == nil || e.Class == ErrConditionFalse:
		if r.opcode != wire.OpChanges {
			all.answeredTime.Add(int64(elapsed))
		}
	case e.Class == ErrRefused:
		counter, outcome = &all.refused, "refused"
	case e.Class == ErrMayBeApplied:
		counter, outcome = &all.mayBeApplied, "may_be_applied"
	case r.opcode == wire.OpChanges && c.ctx.Err() != nil:
		return // The reader has stopped waiting, which is no failure.
	default:
		counter, outcome = &all.notStarted, "not_started"
	}
	if counter.Add(1); r.attemptCount > 1 {
		all.resends.Add(uint64(r.attemptCount - 1))
	}
	if logger := c.client.cluster.Logger(); logger.Enabled(c.ctx, slog.LevelDebug) {
		logger.DebugContext(c.ctx, "annulus: request ended",
			"operation", operationNames[r.opcode], "attempts", r.attemptCount, "outcome", outcome, "elapsed", elapsed)
	}
}
