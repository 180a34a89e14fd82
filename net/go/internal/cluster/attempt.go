// An attempt: one request on one connection.

package cluster

import (
	"container/list"
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"annulus.invalid/annulus/internal/wire"
)

// bufferSizeMax is the largest buffer that is kept for reuse.
const bufferSizeMax = 64 << 10

// An Attempt is filled in and passed to Conn.Send. It ends by its deadline, and can then be reset and used again.
type Attempt struct {
	Opcode     wire.Opcode
	Body       []byte
	Deadline   time.Duration
	Delay      time.Duration // The attempt is late after this time. Zero if it never is.
	Repeatable bool          // The attempt ends early if its node goes down.
	IsHedge    bool          // An earlier attempt is unanswered.
	Caps       Caps
	Share      Share

	// Wake is signalled when the attempt has ended or is late. It has a capacity of one, and attempts may share it.
	Wake chan struct{}

	conn  *Conn
	ended atomic.Bool
	late  atomic.Bool
	cap   atomic.Uint64

	// Guarded by conn.mu until the attempt has ended.
	id                                  uint32 // Zero until the request has a slot.
	queuedAt, sentAt, lateAt, repliedAt time.Duration
	share                               *shareState
	place                               *list.Element // In the queue of the share.
	result                              Result
}

// Result is a reply, or the reason why there is none.
type Result struct {
	Status wire.Status
	Body   []byte
	Err    error
	Sent   bool // With Err: the server may have received the request.
}

// Reset empties an attempt that has ended or was not used, and keeps its buffers.
func (a *Attempt) Reset() {
	if cap(a.Body) > bufferSizeMax {
		a.Body = nil
	}
	*a = Attempt{Body: a.Body[:0], Caps: Caps{Offsets: a.Caps.Offsets[:0]}}
}

// HasEnded reports whether the result is available.
func (a *Attempt) HasEnded() bool { return a.ended.Load() }

// TakeLate reports whether another delay has passed since it last returned true.
func (a *Attempt) TakeLate() bool { return a.late.Swap(false) }

// Latency returns the time from sending to the reply, which must have arrived.
func (a *Attempt) Latency() time.Duration { return a.repliedAt - a.sentAt }

// Result requires that the attempt has ended.
func (a *Attempt) Result(ctx context.Context) Result {
	result := a.result
	if err := result.Err; err != nil && (err == context.DeadlineExceeded || err == ctx.Err()) {
		if result.Sent {
			result.Err = fmt.Errorf("no reply from node %d: %w", a.conn.Node.id, err)
		} else {
			result.Err = fmt.Errorf("the request waited for room on the connection to node %d: %w", a.conn.Node.id, err)
		}
	}
	return result
}

// Cancel ends the attempt, unless it has ended already. A request that was sent stays outstanding.
func (a *Attempt) Cancel(cause error) {
	a.conn.mu.Lock()
	defer a.conn.mu.Unlock()
	switch {
	case a.HasEnded():
	case a.id != 0:
		a.conn.slot(a.id).abandon(cause)
	default:
		a.dequeue(cause)
	}
}

// HasStarted reports whether the attempt has found room in the window.
func (a *Attempt) HasStarted() bool {
	a.conn.mu.Lock()
	defer a.conn.mu.Unlock()
	return a.id != 0
}

// Withdraw ends the attempt if it still waits for room in the window, and otherwise returns false.
func (a *Attempt) Withdraw() bool {
	a.conn.mu.Lock()
	defer a.conn.mu.Unlock()
	isQueued := a.id == 0 && !a.HasEnded()
	if isQueued {
		a.dequeue(context.Canceled)
	}
	return isQueued
}

func (a *Attempt) dequeue(cause error) {
	c := a.conn
	c.shares.end(a, cause)
	c.admit(Now())
}

// end hands the attempt back to its caller. The connection must not refer to it afterwards.
func (a *Attempt) end(result Result) {
	wake := a.Wake
	a.result = result
	a.ended.Store(true)
	signal(wake, struct{}{})
}
