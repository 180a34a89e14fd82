// An attempt: one request on one connection, and the goroutine that waits for it.

package cluster

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"annulus.invalid/annulus/internal/wire"
)

// bufferSizeMax is the largest buffer that is kept for reuse.
const bufferSizeMax = 64 << 10

// An Attempt is filled in, passed to Conn.Send, and then awaited exactly once.
type Attempt struct {
	Opcode     wire.Opcode
	Body       []byte
	Deadline   time.Duration
	Repeatable bool // The attempt ends early if its node goes down.

	conn *Conn
	done chan struct{}

	// Guarded by conn.mu until done has a value.
	id     uint32 // Zero until the request has a slot.
	ended  bool
	result Result
}

// Result is a reply, or the reason why there is none.
type Result struct {
	Status wire.Status
	Body   []byte
	Err    error
	Sent   bool // With Err: the server may have received the request.
}

var attempts = sync.Pool{New: func() any { return &Attempt{done: make(chan struct{}, 1)} }}

// NewAttempt returns an attempt with an empty body, which usually has spare capacity.
func NewAttempt() *Attempt { return attempts.Get().(*Attempt) }

// Wait returns the result, at the deadline at the latest, and recycles the attempt.
func (a *Attempt) Wait(ctx context.Context) Result {
	if cancelled := ctx.Done(); cancelled == nil {
		<-a.done
	} else {
		select {
		case <-a.done:
		case <-cancelled:
			a.cancel(ctx.Err())
			<-a.done
		}
	}
	result := a.result
	if err := result.Err; err != nil && (err == context.DeadlineExceeded || err == ctx.Err()) {
		if result.Sent {
			result.Err = fmt.Errorf("no reply from node %d: %w", a.conn.Node.id, err)
		} else {
			result.Err = fmt.Errorf("the request waited for room on the connection to node %d: %w", a.conn.Node.id, err)
		}
	}
	if cap(a.Body) > bufferSizeMax {
		a.Body = nil
	}
	*a = Attempt{Body: a.Body[:0], done: a.done}
	attempts.Put(a)
	return result
}

func (a *Attempt) cancel(cause error) {
	c := a.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case a.ended:
	case a.id != 0:
		c.slot(a.id).abandon(cause)
	default:
		c.queue = slices.DeleteFunc(c.queue, func(queued *Attempt) bool { return queued == a })
		a.end(Result{Err: cause})
		c.admit(Now())
	}
}

// end hands the attempt back to its caller. The connection must not refer to it afterwards.
func (a *Attempt) end(result Result) {
	a.ended, a.result = true, result
	a.done <- struct{}{}
}
