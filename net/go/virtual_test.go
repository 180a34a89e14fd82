// Mock nodes with the feature HEDGE that run in virtual time, so that tests can check delays exactly on any host.

package annulus_test

import (
	"io"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"annulus.invalid/annulus"
	"annulus.invalid/annulus/internal/wire"
)

const (
	ms    = time.Millisecond
	never = time.Hour

	siblings wire.Mode = 1
)

// An arrival is a single request, or an entry of a batch.
type arrival struct {
	wire.Op
	watch wire.Watch
	node  int
	at    time.Duration
}

func (a arrival) floor() uint64 { return a.Once.Client }
func (a arrival) cap() uint64   { return a.Once.Number }

// execute replies as a node whose timestamps are ahead of the wall clock by lead.
func (a arrival) execute(lead time.Duration) *mockReply {
	timestamp := wallUs()<<12 + wire.Timestamp(lead)
	switch {
	case a.Verb == wire.OpGet:
		return absent
	case a.Verb == wire.OpScan:
		return &mockReply{wire.OK, []byte{4: 1, 15: 0}}
	case a.Flags&wire.WithBounds != 0:
		if timestamp = max(timestamp, a.floor()+1); timestamp > a.cap() {
			return detailed(wire.PastCap, 0, timestamp)
		}
	}
	return written(wire.OK, timestamp)
}

func detailed(status wire.Status, retryAfterMs, detail uint64) *mockReply {
	return &mockReply{status, le.AppendUint64(le.AppendUint64(nil, retryAfterMs), detail)}
}

type virtual struct {
	*mock
	t        *testing.T
	began    time.Time
	client   *annulus.Client // The last one.
	arrivals []arrival
	marked   atomic.Int32 // Frames with the flag HEDGED.

	isReplaced atomic.Bool // The nodes belong to another cluster.

	// Both may sleep. stall precedes the handling of every message, including HELLO and PING.
	stall   func(node int)
	respond func(index int, a arrival) *mockReply
}

// inVirtualTime runs a subtest with three healthy nodes.
func inVirtualTime(t *testing.T, name string, mode wire.Mode, test func(*testing.T, *virtual)) {
	t.Run(name, func(t *testing.T) {
		now := time.Now()
		synctest.Test(t, func(t *testing.T) {
			time.Sleep(time.Until(now)) // Virtual time begins before the origin of the driver's clock.
			v := &virtual{mock: newMock(nil, "a", "a", "a"), t: t, began: time.Now(), stall: func(int) {}}
			v.mode, v.accept = mode, v.serve
			v.respond = func(_ int, a arrival) *mockReply { return a.execute(0) }
			v.features.Store(uint64(wire.FeatureOnce | wire.FeatureHedge | wire.FeatureAdd | wire.FeatureWatch | wire.FeatureChanges))
			test(t, v)
		})
	})
}

func (v *virtual) open(repeatWrites bool) *annulus.Namespace {
	client := must(annulus.Connect(ctx, "node1", &annulus.Config{DialContext: v.dial, RepeatWrites: repeatWrites}))
	v.client = client
	v.t.Cleanup(func() { client.Close() })
	return must(client.Namespace(ctx, "default"))
}

// coordinate adds a feature to the later replies to HELLO.
func (v *virtual) coordinate() { v.features.Or(uint64(wire.FeatureCoordination)) }

func (v *virtual) now() time.Duration { return time.Since(v.began) }

func (v *virtual) sleep(d time.Duration) {
	if d > 0 {
		select {
		case <-time.After(d):
		case <-v.t.Context().Done():
		}
	}
}

func (v *virtual) seen() []arrival {
	synctest.Wait()
	v.mu.Lock()
	defer v.mu.Unlock()
	return slices.Clone(v.arrivals)
}

func (v *virtual) serve(node int, conn net.Conn) {
	writer := make(chan wire.Writer, 1)
	writer <- wire.Writer{}
	for {
		header := make([]byte, wire.HeaderSize)
		if _, err := io.ReadFull(conn, header); err != nil {
			return
		}
		body := make([]byte, le.Uint32(header))
		io.ReadFull(conn, body)
		if header[15]&wire.FlagHedged != 0 {
			v.marked.Add(1)
		}
		go func() {
			v.stall(node)
			opcode := wire.Opcode(header[14])
			reply := v.process(node, opcode, body)
			out := <-writer
			out.Append(wire.Header{ID: le.Uint32(header[4:]), Time: v.window, Code: uint16(reply.status), Opcode: opcode | wire.ReplyBit}, reply.body)
			conn.Write(out.Buffer)
			writer <- wire.Writer{Position: out.Position}
		}()
	}
}

func (v *virtual) process(node int, opcode wire.Opcode, body []byte) *mockReply {
	switch opcode {
	case wire.OpHello:
		if v.isReplaced.Load() {
			return failure(wire.WrongCluster)
		}
		if lists := wire.Lists(le.Uint32(body[40:])); lists != wire.ListNodes {
			return &mockReply{body: v.hello(node, lists)}
		}
		return failure(wire.Busy)
	case wire.OpPing:
		return &mockReply{}
	case wire.OpScan:
		return v.arrive(node, wire.Op{Verb: opcode})
	case wire.OpChanges: // With its wait in place of the TTL.
		op := wire.Op{Verb: opcode, TTL: uint64(le.Uint32(body[4:])), Flags: le.Uint16(body[12:])}
		if !wire.IsWatch(opcode, body) {
			op.Version.Timestamp = le.Uint64(body[56:]) // Of since.
			return v.arrive(node, op)
		}
		watch := wire.Watch{Kind: wire.WatchKind(le.Uint16(body[14:]))}
		if watch.Kind != wire.WatchPlain {
			watch.Waiter, watch.WaitedUs = le.Uint64(body[36:]), le.Uint64(body[44:])
		}
		op.Version.Timestamp, op.Key = le.Uint64(body[16:]), string(body[len(body)-int(le.Uint16(body[10:])):])
		return v.arriveWith(node, op, watch)
	case wire.OpBatch:
		results, rest := slices.Clone(body[:wire.BatchHeaderSize]), body[wire.BatchHeaderSize:]
		for i := range le.Uint32(body) {
			op := takeOp(&rest)
			reply := v.arrive(node, op)
			results = le.AppendUint32(le.AppendUint32(results, i), uint32(len(reply.body)))
			results = append(append(le.AppendUint16(results, uint16(reply.status)), byte(op.Verb), 0), reply.body...)
		}
		return &mockReply{body: results}
	}
	return v.arrive(node, takeOp(&body))
}

func (v *virtual) arrive(node int, op wire.Op) *mockReply {
	return v.arriveWith(node, op, wire.Watch{})
}

func (v *virtual) arriveWith(node int, op wire.Op, watch wire.Watch) *mockReply {
	v.mu.Lock()
	index, a := len(v.arrivals), arrival{op, watch, node, v.now()}
	v.arrivals = append(v.arrivals, a)
	v.mu.Unlock()
	return v.respond(index, a)
}

// takeOp decodes an operation without a context.
func takeOp(body *[]byte) wire.Op {
	take := func(size int) (taken []byte) {
		taken, *body = (*body)[:size], (*body)[size:]
		return taken
	}
	head := take(16)
	op := wire.Op{Verb: wire.Opcode(head[7]), Flags: le.Uint16(head[8:])}
	if op.Flags&wire.IfVersion != 0 {
		op.Version.Timestamp = le.Uint64(take(20))
	}
	if op.Flags&wire.WithTTL != 0 {
		op.TTL = le.Uint64(take(8))
	}
	if op.Flags&wire.WithOnce != 0 {
		op.Once = wire.Once{Client: le.Uint64(take(8)), Number: le.Uint64(take(8))}
	}
	op.Key, op.Value = string(take(int(le.Uint16(head[10:])))), take(int(le.Uint32(head[12:])))
	return op
}
