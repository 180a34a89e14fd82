// A request: what is sent in each attempt, and what the attempts so far have shown.

package annulus

import (
	"cmp"
	"errors"
	"fmt"
	"time"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/wire"
)

// A request is a GET, PUT or DELETE, alone or in a batch, or else a message.
type request struct {
	opcode  wire.Opcode
	op      wire.Op
	message *message

	ns     *Namespace // Nil for ADMIN and HELLO.
	info   *wire.Namespace
	pinned bool // The request fails rather than follow a namespace that was created again.
	route  cluster.Route

	// exactCall names the application's call if that requires a linearizable namespace.
	exactCall string

	pending      []*flight // Of the unanswered attempts, oldest first.
	pendingSpace [1]*flight
	attemptCount int
	hedgeAfter   time.Duration
	next         retry
	once         writer
	repetition   repetition

	repeatable   bool // The last attempt is harmless to repeat.
	unknown      bool // An ended attempt of this write may be applied.
	hasAnswer    bool // An attempt was executed, even if its reply is not final.
	sharesKey    bool // Another entry of the batch has the same key.
	withoutOnce  bool
	batched      bool
	failedOver   bool  // The free retry after the loss of a node is used up.
	moved        bool  // The free move to an untried replica is used up.
	lacksBudget  bool  // The retry budget has ended the request.
	hedgeRefused bool  // A node has found a hedge too costly, so the next one is an ordinary request.
	expiries     uint8 // Counts of retries that have their own limits.
	laggards     uint8
	pastCaps     uint8
	fences       uint8
	lookups      uint8
	failure      *wire.Failure // The last error reply.
	cause        error         // Why the last attempt had no reply.

	done    bool
	err     error
	read    wire.GetReply
	written wire.WriteReply
}

// A message is any other request. Its functions receive the namespace's current ID.
type message struct {
	isRange bool // It requires ordered items.
	isWatch bool // BUSY ends it, because the caller can poll instead.

	token  func(namespace uint32) uint64 // Nil if any node will do.
	encode func(b []byte, conn *cluster.Conn, namespace uint32) ([]byte, error)
	decode func(body []byte, conn *cluster.Conn) error // Nil if the reply is that of a GET.
	failed func(status wire.Status)                    // Optional. The status is zero if there was no reply.
}

// bind completes a request whose op is set, and checks its key.
func (r *request) bind(ns *Namespace) error {
	r.opcode, r.ns, r.info = r.op.Verb, ns, ns.info.Load()
	if r.op.Key == "" && !r.info.HasItems() {
		return refusal(wire.BadRequest, "the key is empty")
	}
	if r.isLocalCondition() && r.exactCall == "" {
		ns.warnOfCondition()
	}
	return nil
}

func (r *request) namespaceID() uint32 {
	if r.info == nil {
		return 0
	}
	return r.info.ID
}

// isLocalCondition reports whether only the replica that receives the write evaluates its condition.
func (r *request) isLocalCondition() bool {
	return r.op.Flags&(wire.IfAbsent|wire.IfVersion) != 0 && r.info.Mode != wire.Linearizable
}

// hasOpenAttempt reports whether an attempt of this write is unanswered or has an unknown outcome.
func (r *request) hasOpenAttempt() bool { return r.unknown || len(r.pending) > 0 }

// pick returns the connection for the next attempt, or ends the request.
func (c *call) pick(r *request) *cluster.Conn {
	if !c.checkMode(r) {
		return nil
	}
	if r.message == nil {
		hashed := r.op.Key
		if r.info.HasItems() {
			var ok bool
			if hashed, _, ok = wire.SplitItemKey(hashed); !ok {
				c.refuseKind(r, "has ordered items: use ItemKey with a non-empty group and item")
				return nil
			}
		}
		r.route.Token, r.route.HasToken = c.client.cluster.Token(r.info.ID, hashed), true
	} else if r.message.isRange && !r.info.HasItems() {
		c.refuseKind(r, "has no ordered items")
		return nil
	} else if r.message.token != nil {
		r.route.Token, r.route.HasToken = r.message.token(r.info.ID), true
	}
	if c.ctx.Err() != nil {
		c.giveUp(r)
		return nil
	}
	// Two replicas could both find a local condition true, so slowness does not move such a write.
	if r.route.Delay = 0; r.isTimed() && !r.isLocalCondition() {
		r.route.Delay = c.client.routingDelay(r)
	}
	conn, err := c.client.cluster.Pick(c.ctx, &r.route, c.deadline)
	if denial, ok := err.(*wire.Failure); ok {
		r.failure, r.cause = denial, nil
		r.fail()
	} else if err != nil {
		r.cause = err
		r.fail()
	}
	return conn
}

// encode appends the body of an attempt, or fails the request and returns false.
func (c *call) encode(b []byte, a *attempt, conn *cluster.Conn) ([]byte, bool) {
	var err error
	if a.message != nil {
		b, err = a.message.encode(b, conn, a.namespaceID())
	} else {
		b, err = c.encodeOp(b, a, conn)
	}
	switch {
	case err == nil:
		a.repeatable = !a.opcode.Writes() || a.capped || a.hasOnce()
	case a.hasOpenAttempt():
		a.fail()
	default:
		a.done, a.err = true, err
	}
	return b, err == nil
}

func (a attempt) hasOnce() bool { return a.flags&(wire.WithOnce|wire.WithBounds) == wire.WithOnce }

func (c *call) encodeOp(b []byte, a *attempt, conn *cluster.Conn) (_ []byte, err error) {
	r, op, server := a.request, a.op, &conn.Server
	if op.Flags&wire.Add != 0 && !server.Has(wire.FeatureAdd) {
		return b, refusal(wire.Unsupported, "the node does not support Add; upgrade the cluster")
	}
	if len(op.Context) > 0 {
		op.Flags |= wire.WithContext
	}
	if !server.Has(wire.FeatureNoContext) {
		op.Flags &^= wire.NoContext
	}
	if op.TTL >= wire.TTLAbsolute && op.TTL != wire.TTLNever && !server.Has(wire.FeatureMoment) {
		op.TTL = uint64(max(1, int64(op.TTL-wire.TTLAbsolute)-int64(c.client.cluster.WallUs()/1000)))
	}
	if op.TTL < wire.TTLAbsolute && op.TTL > server.TTLMsMax {
		return b, refusal(wire.TooBig, fmt.Sprintf("the TTL exceeds the limit of %d ms", server.TTLMsMax))
	}
	keyName, keySize, keySizeMax := "key", len(op.Key), server.KeySizeMax
	if r.info.HasItems() {
		keyName, keySize, keySizeMax = "group and item together", keySize-2, max(keySizeMax, 2)-2
	}
	if err := cmp.Or(
		checkLimit(keyName, keySize, keySizeMax),
		checkLimit("value", len(op.Value), server.ValueSizeMax),
		checkLimit("context", len(op.Context), server.ContextSizeMax),
	); err != nil {
		return b, err
	}
	switch {
	case op.Verb == wire.OpGet:
	case r.info.Mode == wire.Linearizable:
		err = c.setOnce(&op, r, conn)
	case r.info.Mode == wire.LWW:
		err = c.setBounds(&op, a, conn)
	}
	a.flags = op.Flags
	return op.Append(b, r.info.ID), err
}

// decode reads a reply whose status states that the request was executed.
func (r *request) decode(status wire.Status, body []byte, conn *cluster.Conn) (err error) {
	switch {
	case r.message != nil && r.message.decode != nil:
		if status == wire.OK {
			return r.message.decode(body, conn)
		}
	case !r.opcode.Writes() && status != wire.ConditionFalse:
		if r.read, err = wire.DecodeGet(body); err != nil || (r.read.Count > 0) == (status == wire.OK) {
			return err
		}
	case r.opcode.Writes() && status != wire.NotFound:
		// The context of an ADD is its sum.
		if r.written, err = wire.DecodeWrite(body); r.op.Flags&wire.Add == 0 || len(r.written.Context) == 8 {
			return err
		}
	}
	return wire.ErrMalformed
}

// interrupt makes the end of the call's time or context the cause, and keeps the text of what delayed the request.
func (r *request) interrupt(err error) {
	switch {
	case errors.Is(r.cause, err):
	case r.cause != nil:
		r.cause = fmt.Errorf("%v: %w", r.cause, err)
	case r.failure != nil:
		r.cause = err
	default:
		r.cause = fmt.Errorf("the context ended before the request was sent: %w", err)
	}
}

// succeed ends the request with the reply to the flight with this serial.
func (r *request) succeed(serial int) {
	r.supersede(serial)
	r.done, r.err = true, nil
}

// fail ends the request with the error that describes all its attempts. While one is unanswered, it only stops hedging.
func (r *request) fail() {
	if len(r.pending) > 0 {
		r.postponeHedges(timeoutMax)
		return
	}
	e := newError(ErrNotStarted, r.failure, r.cause)
	e.lacksBudget = r.lacksBudget
	hasReply := r.cause == nil && r.failure != nil
	switch {
	case r.unknown:
		e.Class = ErrMayBeApplied
	case hasReply && r.failure.Status == wire.ConditionFalse:
		e.Class, e.Current = ErrConditionFalse, Version(r.written.Version)
	case hasReply && (r.failure.Status.Refused() || r.failure.Status.Answered()):
		e.Class = ErrRefused
	}
	r.done, r.err = true, e
}
