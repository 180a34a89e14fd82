// A round of a call: one attempt for each request that is ready, and the hedges of those attempts. The round lasts until
// every request has ended or awaits no reply. It runs on the caller's goroutine.

package annulus

import (
	"context"
	"slices"
	"sync"
	"time"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/wire"
)

// A flight is one message on one connection, with an attempt of one request or of several entries of a batch.
type flight struct {
	cluster.Attempt
	destination
	serial     int // From 1, in the order in which the call has created its flights.
	attempts   []attempt
	verbs      []wire.Opcode // Empty unless the message is a BATCH.
	awaited    int           // The number of requests that await the reply.
	latency    *latency      // Nil unless timed.
	firstDelay time.Duration // Delay before its doubling.
}

// A destination is what the attempts of a flight have in common.
type destination struct {
	conn       *cluster.Conn
	repeatable bool // They can leave a node that goes down.
	timed      bool // They can be late.
}

// An attempt records how a request was encoded.
type attempt struct {
	*request
	flags  uint16
	capped bool
	floor  uint64
}

// A round is pooled, like its flights, so that a healthy call allocates neither.
type round struct {
	wake    chan struct{}
	flights []*flight
	unsent  []*flight
	filling map[destination]*flight // The unsent batches that accept further entries.
	serial  int
	beganAt time.Duration
	scratch []byte
	single  request // The request of a call that is not a batch.
}

var flights = sync.Pool{New: func() any { return new(flight) }}

func (f *flight) recycle() {
	f.Reset()
	clear(f.attempts)
	f.attempts, f.verbs, f.destination, f.latency = f.attempts[:0], f.verbs[:0], destination{}, nil
	flights.Put(f)
}

func (c *call) begin() {
	if c.round, _ = c.client.rounds.Get().(*round); c.round == nil {
		c.round = &round{wake: make(chan struct{}, 1), filling: map[destination]*flight{}}
	}
	c.beganAt = cluster.Now()
}

func (c *call) end() {
	c.once.release()
	c.serial, c.scratch, c.single = 0, nil, request{}
	c.client.rounds.Put(c.round)
	c.round = nil
}

// start prepares the request's first attempt of the round, or ends the request.
func (c *call) start(r *request) {
	r.pending, r.hedgeAfter = r.pendingSpace[:0], 0
	if conn := c.pick(r); !r.done {
		c.add(r, conn)
	}
}

// add puts an attempt into an unsent flight, or fails the request.
func (c *call) add(r *request, conn *cluster.Conn) {
	var f *flight
	body, a := &c.scratch, attempt{request: r}
	if !r.batched {
		f = flights.Get().(*flight)
		body = &f.Body
	}
	var ok bool
	if *body, ok = c.encode((*body)[:0], &a, conn); !ok {
		return
	}
	to := destination{conn, r.repeatable, conn.Hedges() && r.isTimed() && r.route.HasAlternative()}
	if r.batched {
		f = c.addToBatch(r, to)
	}
	if len(f.attempts) == 0 {
		c.serial++
		f.Opcode, f.destination, f.serial = r.opcode, to, c.serial
		f.Share = cluster.Share{Namespace: r.namespaceID(), Opcode: r.opcode, IsBatch: r.batched, NeedsAll: r.needsAll()}
		c.unsent = append(c.unsent, f)
	}
	if a.capped {
		f.addCap(a)
	}
	f.IsHedge = f.IsHedge || (len(r.pending) > 0 && !r.hedgeRefused)
	f.attempts, r.pending = append(f.attempts, a), append(r.pending, f)
	f.awaited++
	r.attemptCount++
}

func (c *call) send() {
	for _, f := range c.unsent {
		f.Repeatable, f.Deadline, f.Wake = f.repeatable, c.deadline, c.wake
		if c.attemptTimeout != 0 {
			f.Deadline = min(c.deadline, cluster.Now()+c.attemptTimeout)
		}
		if len(f.verbs) > 0 {
			f.Opcode = wire.OpBatch
			wire.SetBatchCount(f.Body, len(f.verbs))
			delete(c.filling, f.destination)
		}
		if f.timed {
			c.client.setDelay(f)
		}
		f.conn.Send(&f.Attempt)
	}
	c.flights, c.unsent = append(c.flights, c.unsent...), c.unsent[:0]
}

// finishRound sends the prepared attempts, and reports whether any was answered. Each request that has not ended then
// has the conditions for its retry in next.
func (c *call) finishRound() (answered bool) {
	for c.send(); len(c.flights) > 0; c.send() {
		// An attempt that was prepared in the last iteration may have been superseded in it too.
		if slices.ContainsFunc(c.flights, func(f *flight) bool { return f.awaited > 0 }) {
			c.wait()
		}
		for _, f := range c.flights {
			if f.awaited > 0 && f.HasEnded() {
				answered = c.receive(f) || answered
			}
		}
		c.flights = slices.DeleteFunc(c.flights, func(f *flight) bool {
			if f.awaited > 0 && f.TakeLate() && c.ctx.Err() == nil {
				c.handleLate(f)
			}
			if f.awaited > 0 {
				return false
			}
			if !f.HasEnded() {
				f.Cancel(context.Canceled)
			}
			f.recycle()
			return true
		})
	}
	return answered
}

// wait returns when a flight may have ended or become late.
func (c *call) wait() {
	cancelled := c.ctx.Done()
	if cancelled == nil {
		<-c.wake
		return
	}
	select {
	case <-c.wake:
	case <-cancelled:
		for _, f := range c.flights {
			f.Cancel(c.ctx.Err())
		}
	}
}

// receive settles the attempts of a flight that has ended, and reports whether any was answered.
func (c *call) receive(f *flight) (answered bool) {
	result := f.Result(c.ctx)
	reply, hadHedge := result.Body, f.hasHedge()
	var results []wire.BatchResult
	if len(f.verbs) > 0 && result.Err == nil && result.Status <= wire.ConditionFalse {
		var err error
		if results, err = wire.DecodeBatch(result.Body, f.verbs); err != nil || result.Status != wire.OK {
			f.conn.Fail(wire.ErrMalformed)
			results, result = nil, cluster.Result{Err: wire.ErrMalformed, Sent: true}
		}
	}
	for i, a := range f.attempts {
		if !a.stopAwaiting(f) {
			continue
		}
		if results != nil {
			result = cluster.Result{Status: results[i].Status, Body: results[i].Body}
		}
		answered = answered || (result.Err == nil && result.Status.Answered())
		if result.Err != nil || !(result.Status.Answered() || result.Status.Refused()) {
			f.NoteFailure()
		}
		a.hedgeRefused = a.hedgeRefused || (f.IsHedge && result.Err == nil && result.Status == wire.Busy)
		a.next = c.settle(a, f, result)
		if a.acceptAcknowledgement(); len(a.pending) > 0 {
			c.replace(a.request, f)
		}
	}
	if answered && f.Opcode != wire.OpHello {
		c.client.retries.earn()
		c.client.hedges.earn()
		if f.timed {
			f.learn(hadHedge, reply)
		}
	}
	return answered
}

// stopAwaiting returns false if the request did not await the flight.
func (r *request) stopAwaiting(f *flight) bool {
	i := slices.Index(r.pending, f)
	if i >= 0 {
		r.pending = slices.Delete(r.pending, i, i+1)
		f.awaited--
	}
	return i >= 0
}

// awaitsAfter reports whether an attempt after the flight with this serial is unanswered.
func (r *request) awaitsAfter(serial int) bool {
	return len(r.pending) > 0 && r.pending[len(r.pending)-1].serial > serial
}

// supersede forgets all other attempts, because the reply to the flight with this serial is final for them too.
func (r *request) supersede(serial int) {
	for _, f := range r.pending {
		if f.awaited--; f.serial < serial {
			f.Strand()
		}
	}
	r.pending, r.unknown = r.pending[:0], false
}

// postponeHedges allows no hedge of the request for this time.
func (r *request) postponeHedges(pause time.Duration) {
	r.hedgeAfter = max(r.hedgeAfter, cluster.Now()+pause)
}
