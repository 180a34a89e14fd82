// What follows from the result of an attempt. This file implements the retry rules of the protocol page, for single
// requests and for the entries of a batch alike.

package annulus

import (
	"context"
	"time"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/wire"
)

const (
	lookupsMax  = 3
	lookupPause = 25 * time.Millisecond

	// After this many restarts above a fence, the writers of a contended key take random pauses.
	immediateFencesMax = 3
)

// settle ends the request, or returns the conditions for its next attempt.
func (c *call) settle(a attempt, f *flight, result cluster.Result) retry {
	r, conn := a.request, f.conn
	if result.Err != nil {
		return c.unanswered(a, f, result)
	}
	var err error
	switch status := result.Status; {
	case !status.Answered():
		if r.failure, err = wire.DecodeFailure(status, result.Body); err == nil {
			r.cause = nil
			return c.rejected(a, f)
		}
		r.failure = nil
	case status > wire.ConditionFalse:
		r.failure = &wire.Failure{Status: status, Message: "the request was executed, but this driver does not know its result"}
		r.cause = nil
		a.mayBeApplied(f)
		r.fail()
		return retry{}
	default:
		if err = r.decode(status, result.Body, conn); err == nil {
			return c.answered(a, f, status)
		}
	}
	conn.Fail(err)
	return c.unanswered(a, f, cluster.Result{Err: err, Sent: true})
}

func (c *call) answered(a attempt, f *flight, status wire.Status) retry {
	if node := a.route.Unavailable; node != nil && node != f.conn.Node {
		node.Avoid()
	}
	a.hasAnswer = true
	switch {
	case status == wire.ConditionFalse:
		return c.conditionFalse(a, f)
	case a.message == nil && a.opcode != wire.OpGet && a.info.Mode == wire.LWW:
		c.acknowledged(a, f)
	default:
		a.succeed(f.serial)
	}
	return retry{}
}

func (c *call) conditionFalse(a attempt, f *flight) retry {
	r, conn := a.request, f.conn
	current := Version(r.written.Version)
	r.failure, r.cause = &wire.Failure{Status: wire.ConditionFalse, Message: "the key has version " + current.String()}, nil
	if current == (Version{}) {
		r.failure.Message = "the key is absent"
	} else if r.isLocalCondition() && current.Timestamp < r.op.Version.Timestamp {
		// This replica lags behind the read from which the expected version came.
		conn.Node.Avoid()
		r.route.Leave(conn.Node)
		if r.laggards++; r.laggards <= 2 && c.client.cluster.HasUntried(&r.route) {
			return retry{paid: true}
		}
	}
	// A version never returns, so the other attempts fail too. An absent key can, unless the node has stored its refusal.
	if a.flags&(wire.IfVersion|wire.Repeated) != 0 {
		r.supersede(f.serial)
	} else if r.hasOpenAttempt() && a.hasOnce() && conn.Hedges() {
		return retry{}
	}
	r.fail()
	return retry{}
}

func (c *call) unanswered(a attempt, f *flight, result cluster.Result) retry {
	r, conn := a.request, f.conn
	r.cause = result.Err
	if result.Sent {
		a.mayBeApplied(f)
		r.route.Leave(conn.Node)
		r.notifyFailed(0)
	}
	if (result.Sent && !r.repeatable) || result.Err == ErrClosed || c.ctx.Err() != nil {
		c.giveUp(r)
	} else if cluster.Now() >= c.deadline-time.Microsecond {
		r.interrupt(context.DeadlineExceeded)
		r.fail()
	}
	if !result.Sent || c.movesFreely(r, conn) {
		return retry{}
	}
	return r.failOver(0)
}

// movesFreely allows one immediate and free retry on an untried replica, after a failure that may concern only one node.
func (c *call) movesFreely(r *request, conn *cluster.Conn) bool {
	if r.moved || !conn.Hedges() || r.opcode == wire.OpChanges || !c.client.cluster.HasUntriedReplica(&r.route) {
		return false
	}
	r.moved = len(r.pending) == 0 // Otherwise another attempt may make the retry unnecessary.
	return true
}

// failOver allows one free retry after the request's node has gone down.
func (r *request) failOver(after time.Duration) retry {
	paid := r.failedOver
	r.failedOver = true
	return retry{paid: paid, wait: paid || after > 0, after: after}
}

func (r *request) notifyFailed(status wire.Status) {
	if r.message != nil && r.message.failed != nil {
		r.message.failed(status)
	}
}

// rejected handles the error reply in r.failure.
func (c *call) rejected(a attempt, f *flight) retry {
	r, conn := a.request, f.conn
	status := r.failure.Status
	if status.Refused() {
		return c.refused(a, f)
	}
	r.notifyFailed(status)
	next := retry{paid: true, wait: true, after: r.failure.RetryAfter}
	switch {
	case status.Unknown():
		if a.mayBeApplied(f); !r.repeatable {
			r.fail()
		}
	case status == wire.Expired && r.failure.Detail == 1 && r.expiries < 2:
		r.expiries++ // A clock report has preceded the reply.
		return retry{}
	case status == wire.PastCap && a.capped && r.pastCaps < doublingsMax:
		f.NoteTimestamp(r.failure.Detail)
		r.moved = false // The retry must not wait if it is left to a later attempt, and that one fails.
		if r.pastCaps++; r.pastCaps > 1 {
			r.route.Leave(conn.Node)
		}
		return retry{}
	case status == wire.RateLimited:
		c.client.counters.rateLimited.Add(1)
		next.paid = false
		return next
	case status == wire.Busy && r.message != nil && r.message.isWatch:
		r.fail()
		return next
	case status == wire.Busy && r.isLocalCondition():
		return next
	case status == wire.ShuttingDown:
		next = r.failOver(next.after)
	case status == wire.ClockSkew:
		conn.Node.Avoid()
	case status == wire.Unavailable:
		r.route.Unavailable = conn.Node
	}
	r.route.Leave(conn.Node)
	concernsNode := status.Unknown() || status == wire.Unavailable || status == wire.ShuttingDown || status == wire.ClockSkew
	if concernsNode && c.movesFreely(r, conn) {
		return retry{}
	}
	if c.isPatient() && !c.client.cluster.HasUntried(&r.route) {
		r.route.Tried = nil // The call has the time to try all nodes again.
	}
	return next
}

func (c *call) refused(a attempt, f *flight) retry {
	r, conn := a.request, f.conn
	switch status := r.failure.Status; {
	case status == wire.OldID && a.hasOnce() && r.failure.Detail != 0 && conn.Hedges():
		// The key's fence excludes every attempt with this number.
		r.supersede(f.serial)
		c.renewOnce(r, r.failure.Detail)
		r.fences++
		return retry{wait: r.fences > immediateFencesMax}
	case status == wire.OldID && a.hasOnce() && !r.hasOpenAttempt():
		r.withoutOnce = true
		return retry{}
	case status == wire.TooBig && r.opcode == wire.OpGet && len(f.verbs) > 0:
		r.batched = false
		return retry{}
	case status == wire.NoNamespace && len(r.pending) > 0:
		// This node may not know a new namespace yet.
		r.route.Leave(conn.Node)
		return retry{}
	case (status == wire.NoNamespace || status == wire.Denied) && r.ns != nil && len(r.pending) == 0:
		isNew := c.findSuccessor(r, conn.Node)
		if isNew && !r.pinned {
			r.info = r.ns.info.Load()
			return retry{}
		}
		if failure := c.changeOfKind(r.ns); failure != nil {
			r.failure = failure
		} else if r.lookups++; !isNew && status == wire.NoNamespace && r.lookups < lookupsMax {
			r.route.Leave(conn.Node)
			return retry{paid: true, wait: true, after: lookupPause}
		}
	}
	r.fail()
	return retry{}
}

// refuseKind ends a request that does not fit the kind of its namespace. It fetches the namespaces first, because the
// handle may be what is wrong.
func (c *call) refuseKind(r *request, reason string) {
	c.findSuccessor(r, nil)
	if r.failure = c.changeOfKind(r.ns); r.failure == nil {
		r.failure = &wire.Failure{Status: wire.ItemsMismatch, Message: "namespace " + r.info.Name + " " + reason}
	}
	r.fail()
}

// changeOfKind returns nil unless the namespace is known to have been created again as the other kind.
func (c *call) changeOfKind(ns *Namespace) *wire.Failure {
	own := ns.info.Load()
	current := c.client.cluster.Namespace(own.Name)
	if current == nil || !current.IsNewerThan(own) || current.HasItems() == own.HasItems() {
		return nil
	}
	kind := "without"
	if current.HasItems() {
		kind = "with"
	}
	return &wire.Failure{Status: wire.NoNamespace, Message: "namespace " + own.Name + " was dropped and created again " +
		kind + " ordered items; open it again with Client.Namespace"}
}

// findSuccessor reports whether the request's namespace was created again, and updates the handle if so.
func (c *call) findSuccessor(r *request, node *cluster.Node) bool {
	known := r.ns.info.Load()
	if known.ID == r.info.ID && !c.lookedUp {
		c.lookedUp = true
		found, _ := c.lookUp(known.Name, node)
		for found != nil && found.ID > known.ID && found.HasItems() == known.HasItems() {
			r.ns.info.CompareAndSwap(known, found)
			known = r.ns.info.Load()
		}
	}
	return known.ID > r.info.ID
}

// lookUp fetches the namespaces, if possible from the given node. It returns nil if none has the name.
func (c *call) lookUp(name string, node *cluster.Node) (*wire.Namespace, error) {
	var found *wire.Namespace
	r := request{opcode: wire.OpHello, route: cluster.Route{Prefer: node}, message: &message{
		encode: func(b []byte, conn *cluster.Conn, _ uint32) ([]byte, error) {
			return conn.AppendHello(b, wire.ListNamespaces), nil
		},
		decode: func(body []byte, conn *cluster.Conn) error {
			hello, err := conn.AdoptHello(body, wire.ListNamespaces)
			if err == nil {
				found = cluster.FindNamespace(hello.Namespaces, name)
			}
			return err
		},
	}}
	inner := call{client: c.client, ctx: c.ctx, deadline: c.deadline, lastTry: c.lastTry, endsWithContext: c.endsWithContext}
	err := inner.run(&r)
	return found, err
}
