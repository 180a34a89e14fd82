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
			results[i].Entry = ns.client.newEntry(e.op.Key, e.read)
		default:
			results[i].Written = newWritten(e.written)
		}
	}
	return results
}

type batchEntry struct {
	request
	stage *stage
}

// A stage is one write of a key, or consecutive reads of a key. It begins when the key's previous stage has ended.
type stage struct {
	previous *stage
	first    *batchEntry
	open     int // Entries that have not ended.
}

func (ns *Namespace) runBatch(ctx context.Context, entries []batchEntry, timeout time.Duration) {
	c := ns.client.newCall(ctx, timeout)
	c.begin()
	defer c.end()
	for open := orderByKey(entries); len(open) > 0; {
		var ready []*batchEntry
		for _, e := range open {
			if previous := e.stage.previous; previous == nil || previous.open == 0 {
				c.start(&e.request)
				ready = append(ready, e)
			}
		}
		sentAt := cluster.Now()
		answered := c.finishRound()
		c.noteAttempt(sentAt)
		c.pauseRound(slices.DeleteFunc(ready, func(e *batchEntry) bool { return e.done }), answered)
		open = slices.DeleteFunc(open, func(e *batchEntry) bool {
			if e.done {
				c.conclude(&e.request)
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
			e.sharesKey, previous.first.sharesKey = true, true
		}
		e.batched = true
		e.stage.open++
		open = append(open, e)
	}
	return open
}

// addToBatch appends the entry in scratch to a flight. An entry that fits into no batch becomes a single request.
func (c *call) addToBatch(r *request, to destination) *flight {
	server := &to.conn.Server
	fits := func(count, size int) bool {
		return uint32(count) < server.BatchCountMax && uint64(size+len(c.scratch)) <= uint64(server.MessageSizeMax)
	}
	r.batched = fits(0, wire.BatchHeaderSize)
	f := c.filling[to]
	if !r.batched || f == nil || !fits(len(f.verbs), len(f.Body)) {
		if f = flights.Get().(*flight); r.batched {
			f.Body, c.filling[to] = append(f.Body, make([]byte, wire.BatchHeaderSize)...), f
		}
	}
	if f.Body = append(f.Body, c.scratch...); r.batched {
		f.verbs = append(f.verbs, r.opcode)
	}
	return f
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
