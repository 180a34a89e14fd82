// A call: the loop of rounds, with its deadline, pauses and retry budget. The loop runs on the caller's goroutine.

package annulus

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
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

	// A budget allows a burst, and then one retry or hedge for this many answered requests.
	budgetBurst     = 10
	answersPerRetry = 10
	answersPerHedge = 50

	// timeoutMax keeps deadlines from overflowing.
	timeoutMax = 100 * 365 * 24 * time.Hour
)

type call struct {
	*round // Between begin and end.

	client   *Client
	ctx      context.Context
	deadline time.Duration
	lastTry  time.Duration // No pause ends later, because a write that times out has an unknown outcome.
	backoff  time.Duration
	once     writer // Zero until a write on a connection without HEDGE needs it.
	lookedUp bool   // The namespaces have been fetched since the last attempt.

	hasSlowAttempt bool
	freeRetries    uint8

	endsWithContext bool // The deadline is that of ctx.
	isWatching      bool // The call retries with longer pauses, and without the budget.

	// attemptTimeout is set for a feed, which retries at its own pace and without the budget.
	attemptTimeout time.Duration
	pace           feedPace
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
func (c *call) run(original *request) error {
	c.begin()
	defer c.end()
	// Flights point to the pooled copy, so that the original can stay on the stack.
	r := &c.single
	for *r = *original; !r.done; {
		c.start(r)
		sentAt := cluster.Now()
		if c.finishRound(); r.done {
			break
		}
		c.noteAttempt(sentAt)
		if r.lacksBudget = c.needsBudget(r.next) && !c.pay(); r.lacksBudget || !c.pause(r.next) {
			c.giveUp(r)
		}
	}
	c.conclude(r)
	c.awaitContext(r.err)
	*original = *r
	return r.err
}

// conclude prepares the client for the next write of a key, whose request has ended.
func (c *call) conclude(r *request) {
	c.report(r)
	r.once.release()
	if r.err != nil && r.repetition.cap != 0 {
		c.client.floor.raise(r.repetition.cap)
	}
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

// isPatient reports whether the call belongs to a feed or a watch, which outlast failures.
func (c *call) isPatient() bool { return c.attemptTimeout != 0 || c.isWatching }

func (c *call) needsBudget(next retry) bool {
	return next.paid && !c.isPatient() && c.hasTimeFor(next)
}

// pay takes one of the call's free retries, or else one from the budget.
func (c *call) pay() bool {
	if c.hasSlowAttempt && c.freeRetries < freeRetriesMax {
		c.freeRetries++
		return true
	}
	return c.client.retries.spend(answersPerRetry, budgetBurst)
}

// pause waits for the next attempt, or returns false if there must be none.
func (c *call) pause(next retry) bool {
	c.lookedUp = false
	if c.attemptTimeout != 0 && next.paid {
		next = retry{wait: true, after: max(next.after, c.pace.next())}
		c.backoff = 0
	}
	if !c.hasTimeFor(next) {
		return false
	}
	if !next.wait {
		return true
	}
	if c.isWatching {
		c.backoff = nextWatchBackoff(c.backoff)
	} else {
		c.backoff = min(max(2*c.backoff, backoffMin), backoffMax)
	}
	pause := max(next.after, min(next.after+rand.N(c.backoff), c.lastTry-cluster.Now()))
	// After Close, the next attempt reports ErrClosed.
	c.client.cluster.Sleep(c.ctx, pause)
	return c.ctx.Err() == nil
}

// A budget keeps retries or hedges from overloading a struggling cluster. It counts the answers that would refill it.
type budget struct{ spent atomic.Int32 }

func (b *budget) spend(cost, burst int32) bool {
	for spent := b.spent.Load(); spent+cost <= burst*cost; spent = b.spent.Load() {
		if b.spent.CompareAndSwap(spent, spent+cost) {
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
