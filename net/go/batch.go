// Batches. A batch call proceeds in rounds: it sends all entries that are ready, grouped by connection, waits for the
// replies, and keeps the entries that need another attempt.

package annulus

import (
	"cmp"
	"context"
	"slices"
	"time"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/wire"
)

// An Op is one operation of a batch. It accepts the options of the corresponding method, except [Timeout].
type Op struct {
	op  wire.Op
	err error
}

// ReadOp is the batch form of [Namespace.Read].
func ReadOp(key string, opts ...Option) Op { return newOp(wire.OpGet, forGet, key, nil, opts) }

// PutOp is the batch form of [Namespace.Put]. The value must not change until the batch has ended.
func PutOp(key string, value []byte, opts ...Option) Op {
	return newOp(wire.OpPut, forPut, key, value, opts)
}

// DeleteOp is the batch form of [Namespace.Delete].
func DeleteOp(key string, opts ...Option) Op { return newOp(wire.OpDelete, forDelete, key, nil, opts) }

func newOp(verb wire.Opcode, call use, key string, value []byte, opts []Option) Op {
	o, err := applyOptions(call|forOperation, opts)
	o.op.Verb, o.op.Key, o.op.Value = verb, key, value
	return Op{o.op, err}
}

// A Result is the outcome of one [Op].
type Result struct {
	Entry   Entry   // Of a read.
	Written Written // Of a put or delete.
	Err     error
}

// Batch runs any number of operations in few requests, and returns their results in the same order. A batch is not
// atomic, so check the Err of every result. Operations on one key take effect in their order.
//
// Batch accepts the options [Timeout], which covers the whole batch, and [Consistency].
func (ns *Namespace) Batch(ctx context.Context, ops []Op, opts ...Option) []Result {
	o, optionsErr := applyOptions(forBatch, opts)
	entries := make([]batchEntry, len(ops))
	for i, op := range ops {
		e := &entries[i]
		e.op = op.op
		e.op.Level = cmp.Or(e.op.Level, o.op.Level)
		e.err = cmp.Or(optionsErr, op.err, e.bind(ns))
		e.done = e.err != nil
	}
	ns.runBatch(ctx, entries, o.timeout)
	results := make([]Result, len(ops))
	for i := range entries {
		switch e := &entries[i]; {
		case e.err != nil:
			results[i].Err = e.err
		case e.opcode == wire.OpGet:
			results[i].Entry = newEntry(e.op.Key, e.read)
		default:
			results[i].Written = newWritten(e.written)
		}
	}
	return results
}

type batchEntry struct {
	request
	stage *stage
	next  retry
}

// A stage is one write of a key, or consecutive reads of a key. It begins when the key's previous stage has ended.
type stage struct {
	previous *stage
	first    *batchEntry
	open     int // Entries that have not ended.
}

// A part is one request of a round.
type part struct {
	conn    *cluster.Conn
	attempt *cluster.Attempt
	entries []*batchEntry
	verbs   []wire.Opcode // Nil for an entry that is sent as a single request.
}

func (ns *Namespace) runBatch(ctx context.Context, entries []batchEntry, timeout time.Duration) {
	c := ns.client.newCall(ctx, timeout)
	defer c.releaseIdempotencyKey()
	for open := orderByKey(entries); len(open) > 0; {
		parts := c.sendRound(open)
		sentAt := cluster.Now()
		var resend []*batchEntry
		answered := false
		for _, p := range parts {
			answered = c.receivePart(p) || answered
			resend = append(resend, p.entries...)
		}
		c.noteAttempt(sentAt)
		c.pauseRound(slices.DeleteFunc(resend, func(e *batchEntry) bool { return e.done }), answered)
		open = slices.DeleteFunc(open, func(e *batchEntry) bool {
			if e.done {
				e.stage.open--
			}
			return e.done
		})
	}
	for i := range entries {
		c.awaitContext(entries[i].err)
	}
}

// orderByKey assigns stages to the entries that have not ended, and returns those entries.
func orderByKey(entries []batchEntry) (open []*batchEntry) {
	last := make(map[string]*stage, len(entries))
	for i := range entries {
		e := &entries[i]
		if e.done {
			continue
		}
		previous := last[e.op.Key]
		if previous != nil && previous.first.opcode == wire.OpGet && e.opcode == wire.OpGet {
			e.stage = previous
		} else {
			e.stage = &stage{previous: previous, first: e}
			last[e.op.Key] = e.stage
		}
		if previous != nil {
			// The server would take a key's second write with the call's idempotency key for a duplicate.
			e.withoutOnce, previous.first.withoutOnce = true, true
		}
		e.batched = true
		e.stage.open++
		open = append(open, e)
	}
	return open
}

func (c *call) sendRound(open []*batchEntry) (parts []*part) {
	// Repeatable entries travel apart from the others, so that they can leave a node that goes down.
	type destination struct {
		conn       *cluster.Conn
		repeatable bool
	}
	filling := map[destination]*part{}
	var body []byte
	for _, e := range open {
		if previous := e.stage.previous; previous != nil && previous.open > 0 {
			continue
		}
		conn := c.pick(&e.request)
		if e.done {
			continue
		}
		if body = c.encode(body[:0], &e.request, conn); e.done {
			continue
		}
		fits := func(count, size int) bool {
			return uint32(count) < conn.Server.BatchCountMax && uint64(size+len(body)) <= uint64(conn.Server.MessageSizeMax)
		}
		e.batched = e.batched && fits(0, wire.BatchHeaderSize)
		to := destination{conn, e.repeatable}
		p := filling[to]
		if !e.batched || p == nil || !fits(len(p.entries), len(p.attempt.Body)) {
			p = &part{conn: conn, attempt: cluster.NewAttempt()}
			p.attempt.Opcode, p.attempt.Repeatable, p.attempt.Deadline = e.opcode, e.repeatable, c.deadline
			if parts = append(parts, p); e.batched {
				p.attempt.Opcode, p.attempt.Body = wire.OpBatch, append(p.attempt.Body, make([]byte, wire.BatchHeaderSize)...)
				filling[to] = p
			}
		}
		p.entries, p.attempt.Body = append(p.entries, e), append(p.attempt.Body, body...)
		if e.batched {
			p.verbs = append(p.verbs, e.opcode)
			wire.SetBatchCount(p.attempt.Body, len(p.verbs))
		}
	}
	for _, p := range parts {
		p.conn.Send(p.attempt)
	}
	return parts
}

// receivePart settles the entries of a part, and reports whether any was answered.
func (c *call) receivePart(p *part) (answered bool) {
	result := p.attempt.Wait(c.ctx)
	var results []wire.BatchResult
	if p.verbs != nil && result.Err == nil && result.Status <= wire.ConditionFalse {
		var err error
		if results, err = wire.DecodeBatch(result.Body, p.verbs); err != nil || result.Status != wire.OK {
			p.conn.Fail(wire.ErrMalformed)
			results, result = nil, cluster.Result{Err: wire.ErrMalformed, Sent: true}
		}
	}
	for i, e := range p.entries {
		if results != nil {
			result = cluster.Result{Status: results[i].Status, Body: results[i].Body}
		}
		answered = answered || (result.Err == nil && result.Status.Answered())
		e.next = c.settle(&e.request, p.conn, result)
	}
	if answered {
		c.client.budget.earn()
	}
	return answered
}

// pauseRound waits once for all entries that need another attempt, and ends those that are allowed none.
func (c *call) pauseRound(resend []*batchEntry, answered bool) {
	needsBudget := func(e *batchEntry) bool { return c.needsBudget(e.next) }
	isFunded := answered || !slices.ContainsFunc(resend, needsBudget) || c.pay()
	var next retry
	for _, e := range resend {
		if e.lacksBudget = !isFunded && needsBudget(e); e.lacksBudget || !c.hasTimeFor(e.next) {
			c.giveUp(&e.request)
		} else {
			next.wait, next.after = next.wait || e.next.wait, max(next.after, e.next.after)
		}
	}
	if answered {
		c.backoff = 0
	}
	if !c.pause(next) {
		for _, e := range resend {
			if !e.done && e.next.wait {
				c.giveUp(&e.request)
			}
		}
	}
}
