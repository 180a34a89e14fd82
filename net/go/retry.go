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
)

// settle ends the request, or returns the conditions for its next attempt.
func (c *call) settle(r *request, conn *cluster.Conn, result cluster.Result) retry {
	if result.Err != nil {
		return c.unanswered(r, conn, result)
	}
	var err error
	switch status := result.Status; {
	case !status.Answered():
		if r.failure, err = wire.DecodeFailure(status, result.Body); err == nil {
			r.cause = nil
			return c.rejected(r, conn)
		}
		r.failure = nil
	case status > wire.ConditionFalse:
		r.failure = &wire.Failure{Status: status, Message: "the request was executed, but this driver does not know its result"}
		r.cause, r.unknown = nil, r.opcode.Writes()
		r.fail()
		return retry{}
	default:
		if err = r.decode(status, result.Body, conn); err == nil {
			return c.answered(r, conn, status)
		}
	}
	conn.Fail(err)
	return c.unanswered(r, conn, cluster.Result{Err: err, Sent: true})
}

func (c *call) answered(r *request, conn *cluster.Conn, status wire.Status) retry {
	if r.unavailable != nil && r.unavailable != conn.Node {
		r.unavailable.Avoid()
	}
	if status != wire.ConditionFalse {
		r.done = true
		return retry{}
	}
	current := Version(r.written.Version)
	r.failure, r.cause = &wire.Failure{Status: status, Message: "the key has version " + current.String()}, nil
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
	r.fail()
	return retry{}
}

func (c *call) unanswered(r *request, conn *cluster.Conn, result cluster.Result) retry {
	r.cause = result.Err
	if result.Sent {
		r.unknown = r.unknown || r.opcode.Writes()
		r.route.Leave(conn.Node)
		r.notifyFailed(0)
	}
	if (result.Sent && !r.repeatable) || result.Err == ErrClosed || c.ctx.Err() != nil {
		c.giveUp(r)
	} else if cluster.Now() >= c.deadline-time.Microsecond {
		r.interrupt(context.DeadlineExceeded)
		r.fail()
	}
	if !result.Sent {
		return retry{}
	}
	return r.failOver(0)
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
func (c *call) rejected(r *request, conn *cluster.Conn) retry {
	status := r.failure.Status
	if status.Refused() {
		return c.refused(r, conn)
	}
	r.notifyFailed(status)
	next := retry{paid: true, wait: true, after: r.failure.RetryAfter}
	switch {
	case status.Unknown():
		if r.unknown = r.unknown || r.opcode.Writes(); !r.repeatable {
			r.fail()
		}
	case status == wire.Expired && r.failure.Detail == 1 && r.expiries < 2:
		r.expiries++ // A clock report has preceded the reply.
		return retry{}
	case status == wire.RateLimited:
		next.paid = false
		return next
	case status == wire.Busy && r.isLocalCondition():
		return next
	case status == wire.ShuttingDown:
		next = r.failOver(next.after)
	case status == wire.ClockSkew:
		conn.Node.Avoid()
	case status == wire.Unavailable:
		r.unavailable = conn.Node
	}
	r.route.Leave(conn.Node)
	if c.attemptTimeout != 0 && !c.client.cluster.HasUntried(&r.route) {
		r.route.Tried = nil // A feed has the time to try all nodes again.
	}
	return next
}

func (c *call) refused(r *request, conn *cluster.Conn) retry {
	switch status := r.failure.Status; {
	case status == wire.OldID && r.opcode.Writes() && r.repeatable:
		if c.oldID = true; !r.unknown {
			r.withoutOnce = true
			return retry{}
		}
	case status == wire.TooBig && r.opcode == wire.OpGet && r.batched:
		r.batched = false
		return retry{}
	case (status == wire.NoNamespace || status == wire.Denied) && r.ns != nil:
		isNew := c.findSuccessor(r, conn.Node)
		if isNew && !r.pinned {
			r.info = r.ns.info.Load()
			return retry{}
		}
		if failure := r.ns.changeOfKind(); failure != nil {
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
	if r.failure = r.ns.changeOfKind(); r.failure == nil {
		r.failure = &wire.Failure{Status: wire.ItemsMismatch, Message: "namespace " + r.info.Name + " " + reason}
	}
	r.fail()
}

// changeOfKind returns nil unless the namespace is known to have been created again as the other kind.
func (ns *Namespace) changeOfKind() *wire.Failure {
	own := ns.info.Load()
	current := ns.client.cluster.Namespace(own.Name)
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
