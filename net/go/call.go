// A call: the loop of attempts, with its deadline, pauses, retry budget and idempotency key. The loop runs on the
// caller's goroutine.

package annulus

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	mathrand "math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/wire"
)

const (
	backoffMin = 5 * time.Millisecond
	backoffMax = 500 * time.Millisecond

	// A failover fails all writes that waited for it at once, and again on a node that learns of it later. The budget
	// cannot pay for such a burst, so a call gets a few free retries after a slow attempt. Their number is limited,
	// because an overloaded cluster also fails slowly.
	slowAttemptMin = 100 * time.Millisecond
	freeRetriesMax = 2

	// timeoutMax keeps deadlines from overflowing.
	timeoutMax = 100 * 365 * 24 * time.Hour
)

type call struct {
	client   *Client
	ctx      context.Context
	deadline time.Duration
	lastTry  time.Duration // No pause ends later, because a write that times out has an unknown outcome.
	backoff  time.Duration
	once     wire.Once // Zero until a write needs it.
	oldID    bool      // A node has refused that key.
	lookedUp bool      // The namespaces have been fetched since the last attempt.

	hasSlowAttempt bool
	freeRetries    uint8

	endsWithContext bool // The deadline is that of ctx.

	// attemptTimeout is set for a feed, which retries at a steady pace and without the budget.
	attemptTimeout time.Duration
}

// newCall uses the client's timeout in place of zero.
func (c *Client) newCall(ctx context.Context, timeout time.Duration) call {
	timeout = min(cmp.Or(timeout, c.timeout), timeoutMax)
	endsWithContext := false
	if deadline, ok := ctx.Deadline(); ok {
		remaining := max(0, time.Until(deadline))
		timeout, endsWithContext = min(timeout, remaining), remaining <= timeout
	}
	deadline := cluster.Now() + timeout
	return call{client: c, ctx: ctx, deadline: deadline, lastTry: deadline - timeout/10, endsWithContext: endsWithContext}
}

// awaitContext waits for the context's timer if err is due to the context's deadline. The driver's own timer, or the
// server's, can fire first, and the caller would then find ctx.Err() nil.
func (c *call) awaitContext(err error) {
	e, ok := err.(*Error)
	if !ok || !c.endsWithContext {
		return
	}
	isLateReply := (e.Status == StatusExpired || wire.Status(e.Status).Unknown()) && cluster.Now() >= c.lastTry
	isFeedOutOfTime := c.attemptTimeout != 0 && e.Class == ErrNotStarted // Nothing else ends a feed's retries.
	if isLateReply || isFeedOutOfTime || errors.Is(e.Err, context.DeadlineExceeded) {
		c.client.cluster.AwaitDeadline(c.ctx)
		e.Err = cmp.Or(e.Err, c.ctx.Err())
	}
}

// run makes attempts until the request ends, and then ends the call.
func (c *call) run(r *request) error {
	defer c.releaseIdempotencyKey()
	for !r.done {
		conn := c.pick(r)
		if r.done {
			break
		}
		a := cluster.NewAttempt()
		if a.Body = c.encode(a.Body, r, conn); r.done {
			break
		}
		a.Opcode, a.Repeatable, a.Deadline = r.opcode, r.repeatable, c.deadline
		if c.attemptTimeout != 0 {
			a.Deadline = min(c.deadline, cluster.Now()+c.attemptTimeout)
		}
		sentAt := cluster.Now()
		conn.Send(a)
		result := a.Wait(c.ctx)
		if result.Err == nil && result.Status.Answered() && r.opcode != wire.OpHello {
			c.client.budget.earn()
		}
		next := c.settle(r, conn, result)
		if r.done {
			break
		}
		c.noteAttempt(sentAt)
		if r.lacksBudget = c.needsBudget(next) && !c.pay(); r.lacksBudget || !c.pause(next) {
			c.giveUp(r)
		}
	}
	c.awaitContext(r.err)
	return r.err
}

// giveUp ends a request for which no further attempt is allowed.
func (c *call) giveUp(r *request) {
	if err := c.ctx.Err(); err != nil {
		r.interrupt(err)
	}
	r.fail()
}

// A retry states the conditions for another attempt. With the zero value, it starts at once.
type retry struct {
	paid  bool // It uses the retry budget.
	wait  bool
	after time.Duration // With wait: the shortest pause.
}

// hasTimeFor reports whether the retry's pause fits into the call.
func (c *call) hasTimeFor(next retry) bool { return !next.wait || cluster.Now()+next.after < c.lastTry }

// noteAttempt records a failed attempt, or a round of a batch, that has just ended.
func (c *call) noteAttempt(sentAt time.Duration) {
	c.hasSlowAttempt = c.hasSlowAttempt || cluster.Now()-sentAt >= slowAttemptMin
}

func (c *call) needsBudget(next retry) bool {
	return next.paid && c.attemptTimeout == 0 && c.hasTimeFor(next)
}

// pay takes one of the call's free retries, or else one from the budget.
func (c *call) pay() bool {
	if c.hasSlowAttempt && c.freeRetries < freeRetriesMax {
		c.freeRetries++
		return true
	}
	return c.client.budget.spend()
}

// pause waits for the next attempt, or returns false if there must be none.
func (c *call) pause(next retry) bool {
	c.lookedUp = false
	if c.attemptTimeout != 0 && next.paid {
		next = retry{wait: true, after: max(next.after, feedRetryPause)}
		c.backoff = 0
	}
	if !c.hasTimeFor(next) {
		return false
	}
	if !next.wait {
		return true
	}
	c.backoff = min(max(2*c.backoff, backoffMin), backoffMax)
	pause := max(next.after, min(next.after+mathrand.N(c.backoff), c.lastTry-cluster.Now()))
	// After Close, the next attempt reports ErrClosed.
	c.client.cluster.Sleep(c.ctx, pause)
	return c.ctx.Err() == nil
}

// A budget keeps retries from overloading a struggling cluster. It counts the tenths of a retry that have been spent.
type budget struct{ spent atomic.Int32 }

func (b *budget) spend() bool {
	for spent := b.spent.Load(); spent <= 90; spent = b.spent.Load() {
		if b.spent.CompareAndSwap(spent, spent+10) {
			return true
		}
	}
	return false
}

func (b *budget) earn() {
	for spent := b.spent.Load(); spent > 0 && !b.spent.CompareAndSwap(spent, spent-1); {
		spent = b.spent.Load()
	}
}

// A writerPool contains the last idempotency keys of ended calls. Calls reuse their client values, because the server
// remembers only a few for each key.
type writerPool struct {
	mu   sync.Mutex
	idle []wire.Once
}

// idempotencyKey returns the same key for all attempts of the call.
func (c *call) idempotencyKey() wire.Once {
	if c.once.Number != 0 {
		return c.once
	}
	pool := &c.client.writers
	pool.mu.Lock()
	if last := len(pool.idle) - 1; last >= 0 {
		c.once, pool.idle = pool.idle[last], pool.idle[:last]
	}
	pool.mu.Unlock()
	if c.once.Number == 0 {
		var random [8]byte
		if _, err := rand.Read(random[:]); err != nil {
			panic(err) // As rand.Read itself does from Go 1.24 on.
		}
		c.once.Client = binary.LittleEndian.Uint64(random[:])
	}
	c.once.Number = max(c.once.Number+1, c.client.cluster.WallUs())
	return c.once
}

func (c *call) releaseIdempotencyKey() {
	// After OLD_ID, the number may lie in the future, and would spoil the numbers that follow it.
	if c.once.Number != 0 && !c.oldID {
		pool := &c.client.writers
		pool.mu.Lock()
		pool.idle = append(pool.idle, c.once)
		pool.mu.Unlock()
	}
}
