// Mock nodes on in-memory pipes. The conformance kit tests the rules for drivers; these tests cover what its test
// program cannot show, such as contexts, Close and the fields of errors.

package annulus_test

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"annulus.invalid/annulus"
	"annulus.invalid/annulus/internal/wire"
)

var le = binary.LittleEndian

// patience is a timeout that no test expects to reach.
const patience = 30 * time.Second

type mockReply struct {
	status wire.Status
	body   []byte
}

func failure(status wire.Status) *mockReply { return &mockReply{status, make([]byte, 16)} }

func written(status wire.Status, timestamp uint64) *mockReply {
	return &mockReply{status, append(le.AppendUint64(nil, timestamp), make([]byte, 24)...)}
}

var absent = &mockReply{wire.NotFound, make([]byte, 16)}

// A mock is a cluster whose nodes are all replicas of every key, in the order of their IDs from 1.
type mock struct {
	dataCentres []string
	window      uint32
	mode        wire.Mode
	features    atomic.Uint64
	hedgeDelay  time.Duration             // Reported with FeatureGrowth.
	handle      func(node int) *mockReply // For all but HELLO and PING. Nil sends no reply.
	accept      func(node int, conn net.Conn)

	mu       sync.Mutex
	received []int // The node of each handled request.
	stopped  map[int]bool
	paused   atomic.Int32 // The node that sends nothing.
	denying  atomic.Int32 // The node that rejects HELLO.
	conns    map[int][]net.Conn
}

func newMock(handle func(node int) *mockReply, dataCentres ...string) *mock {
	m := &mock{dataCentres: dataCentres, window: 1024, handle: handle, stopped: map[int]bool{}, conns: map[int][]net.Conn{}}
	m.accept = m.serve
	return m
}

func (m *mock) connect(t testing.TB) (*annulus.Client, *annulus.Namespace) {
	config := annulus.Config{DialContext: m.dial, Timeout: patience, ConnectTimeout: patience}
	client := must(annulus.Connect(ctx, "node1", &config))
	t.Cleanup(func() { client.Close() })
	return client, must(client.Namespace(ctx, "default"))
}

func (m *mock) dial(_ context.Context, _, address string) (net.Conn, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	node := int(address[len("node")] - '0')
	if m.stopped[node] {
		return nil, fmt.Errorf("dial %s: %w", address, syscall.ECONNREFUSED)
	}
	client, server := net.Pipe()
	m.conns[node] = append(m.conns[node], server)
	go m.accept(node, server)
	return client, nil
}

func (m *mock) stop(node int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.stopped[node] = true
	for _, conn := range m.conns[node] {
		conn.Close()
	}
}

func (m *mock) requests() []int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.Clone(m.received)
}

func (m *mock) serve(node int, conn net.Conn) {
	var out wire.Writer
	header, body := make([]byte, wire.HeaderSize), make([]byte, 1024)
	for {
		if _, err := io.ReadFull(conn, header); err != nil {
			return
		}
		io.ReadFull(conn, body[:le.Uint32(header)])
		var reply *mockReply
		opcode := wire.Opcode(header[14])
		switch opcode {
		case wire.OpHello:
			reply = &mockReply{body: m.hello(node, wire.Lists(le.Uint32(body[40:])))}
			if int(m.denying.Load()) == node {
				reply = failure(wire.Denied)
			}
		case wire.OpPing:
			reply = &mockReply{}
		default:
			m.mu.Lock()
			m.received = append(m.received, node)
			m.mu.Unlock()
			reply = m.handle(node)
		}
		if reply != nil && int(m.paused.Load()) != node {
			out.Buffer = out.Buffer[:0]
			id := le.Uint32(header[4:])
			out.Append(wire.Header{ID: id, Time: m.window, Code: uint16(reply.status), Opcode: opcode | wire.ReplyBit}, reply.body)
			conn.Write(out.Buffer)
		}
	}
}

func wallUs() uint64 { return uint64(time.Now().UnixMicro() - wire.EpochUnixMs*1000) }

// hello returns all lists, the namespaces, or none.
func (m *mock) hello(node int, lists wire.Lists) []byte {
	b := []byte("ANNULUS\x00")
	add := func(fields ...any) {
		for _, field := range fields {
			if text, isText := field.(string); isText {
				b = append(le.AppendUint16(b, uint16(len(text))), text...)
			} else {
				b = must(binary.Append(b, le, field))
			}
		}
	}
	add([]uint16{1, 3}, []uint32{1, 0, uint32(node)}, []uint64{m.features.Load(), 1, 1, 7, 1, wallUs()}, []uint32{4096, 100, 1024, 1 << 20, 1024, 1 << 20})
	addLimits := func() {
		if wire.Features(m.features.Load())&wire.FeatureGrowth != 0 {
			add(uint32(36), uint64(1<<45), []uint32{512, 0, 0, 0, 0, 0, uint32(m.hedgeDelay.Microseconds())})
		}
	}
	if lists == 0 {
		add(uint64(0))
		addLimits()
		return b
	}
	count := uint32(len(m.dataCentres))
	if lists == wire.ListNamespaces {
		add(uint32(0), uint16(0), uint16(1), uint32(0), uint16(m.mode), "default")
		addLimits()
		return b
	}
	add(uint32(1), uint16(count), uint16(1), uint32(8), count)
	for i := range count {
		add(i+1, uint32(0))
	}
	for i := range count {
		add(i+1, uint32(1), fmt.Sprintf("node%d:1", i+1))
	}
	add(uint32(0), uint16(m.mode), "default")
	addLimits()
	for _, name := range m.dataCentres {
		if lists&wire.ListLocations != 0 {
			add(name, "rack")
		}
	}
	return b
}

var ctx = context.Background()

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error { return err }

// is checks that err matches all targets, and no other class.
func is(t *testing.T, err error, targets ...error) {
	t.Helper()
	classes := []error{annulus.ErrRefused, annulus.ErrNotStarted, annulus.ErrMayBeApplied, annulus.ErrConditionFalse}
	for _, target := range append(classes, targets...) {
		if want := slices.Contains(targets, target); errors.Is(err, target) != want {
			t.Errorf("errors.Is(%v, %v) must be %v", err, target, want)
		}
	}
}

func equal(t *testing.T, got, want any) {
	t.Helper()
	if got, want := fmt.Sprint(got), fmt.Sprint(want); got != want {
		t.Errorf("got %.200s, want %.200s", got, want)
	}
}

func eventually(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(patience); !condition(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("timed out waiting until", what)
		}
	}
}

func noGoroutineRemains(t *testing.T) {
	t.Helper()
	stacks := make([]byte, 1<<20)
	eventually(t, "the driver's goroutines have ended", func() bool {
		all := string(stacks[:runtime.Stack(stacks, true)])
		return !strings.Contains(all, "annulus/internal/") && !strings.Contains(all, "annulus/annulus.")
	})
}

// startPut returns once the mock has received the put.
func startPut(t *testing.T, ctx context.Context, m *mock, ns *annulus.Namespace) <-chan error {
	result, before := make(chan error, 1), len(m.requests())
	go func() { result <- errorOf(ns.Put(ctx, "k", nil)) }()
	eventually(t, "the put has arrived", func() bool { return len(m.requests()) > before })
	return result
}

func TestCancellationReportsWhetherTheWriteWasSent(t *testing.T) {
	m := newMock(func(int) *mockReply { return nil }, "a")
	m.window = 1
	_, ns := m.connect(t)
	cancelled, cancel := context.WithCancel(ctx)
	sent := startPut(t, cancelled, m, ns)
	cancel()
	is(t, <-sent, annulus.ErrMayBeApplied, context.Canceled)
	is(t, errorOf(ns.Put(cancelled, "k", nil)), annulus.ErrNotStarted, context.Canceled)

	// The cancelled put still fills the window.
	queued, cancel := context.WithCancel(ctx)
	time.AfterFunc(10*time.Millisecond, cancel)
	is(t, errorOf(ns.Put(queued, "k", nil)), annulus.ErrNotStarted, context.Canceled)
	short, cancel := context.WithTimeout(ctx, 10*time.Millisecond)
	defer cancel()
	is(t, errorOf(ns.Put(short, "k", nil)), annulus.ErrNotStarted, context.DeadlineExceeded)
	is(t, errorOf(ns.Put(ctx, "k", nil, annulus.Timeout(10*time.Millisecond))), annulus.ErrNotStarted, context.DeadlineExceeded)
	equal(t, m.requests(), []int{1})
}

// A lateContext ends some time after its deadline, as any context does on a busy host.
type lateContext struct {
	context.Context
	deadline time.Time
}

func (c lateContext) Deadline() (time.Time, bool) { return c.deadline, true }

func TestContextHasEndedWhenItsDeadlineEndsACall(t *testing.T) {
	_, ns := newMock(func(int) *mockReply { return nil }, "a").connect(t)
	for _, call := range []func(context.Context) error{
		func(ctx context.Context) error { return errorOf(ns.Get(ctx, "k")) },
		func(ctx context.Context) error { return errorOf(ns.Update(ctx, "k", nil)) },
		func(ctx context.Context) error { return ns.Batch(ctx, []annulus.Op{annulus.ReadOp("k")})[0].Err },
	} {
		late, cancel := context.WithTimeout(ctx, 50*time.Millisecond)
		is(t, call(lateContext{late, time.Now().Add(5 * time.Millisecond)}), annulus.ErrNotStarted, context.DeadlineExceeded)
		equal(t, late.Err(), context.DeadlineExceeded)
		cancel()
	}
}

func TestCloseEndsCallsAndGoroutines(t *testing.T) {
	m := newMock(func(int) *mockReply { return nil }, "a", "a")
	client, ns := m.connect(t)
	m.stop(1)
	read := make(chan error)
	go func() { read <- errorOf(ns.Get(ctx, "k")) }()
	eventually(t, "the get has failed over", func() bool { return len(m.requests()) > 0 })
	sent := startPut(t, ctx, m, ns)
	client.Close()
	is(t, <-read, annulus.ErrNotStarted, annulus.ErrClosed)
	is(t, <-sent, annulus.ErrMayBeApplied, annulus.ErrClosed)
	is(t, errorOf(ns.Put(ctx, "k", nil)), annulus.ErrNotStarted, annulus.ErrClosed)
	noGoroutineRemains(t)
}

func TestMalformedReplyHasAnUnknownOutcome(t *testing.T) {
	m := newMock(func(int) *mockReply { return &mockReply{wire.OK, []byte("short")} }, "a")
	_, ns := m.connect(t)
	is(t, errorOf(ns.Put(ctx, "k", nil)), annulus.ErrMayBeApplied)
	is(t, ns.Batch(ctx, []annulus.Op{annulus.DeleteOp("k")})[0].Err, annulus.ErrMayBeApplied)
	equal(t, m.requests(), []int{1, 1})
}

func TestBudgetEndsRetries(t *testing.T) {
	m := newMock(func(int) *mockReply { return failure(wire.Busy) }, "a")
	_, ns := m.connect(t)
	var calls sync.WaitGroup
	for range 5 {
		calls.Go(func() {
			err := errorOf(ns.Get(ctx, "k"))
			is(t, err, annulus.ErrNotStarted, annulus.StatusBusy)
			equal(t, strings.HasSuffix(err.Error(), "retry budget is empty"), true)
		})
	}
	calls.Wait()
	// On a slow host, each call can have two free retries.
	if retries := len(m.requests()) - 5; retries < 10 || retries > 10+5*2 {
		t.Error(retries, "retries")
	}
}

func TestSlowAttemptAllowsTwoRetriesWithoutTheBudget(t *testing.T) {
	var delay atomic.Int64
	m := newMock(func(int) *mockReply {
		time.Sleep(time.Duration(delay.Swap(0)))
		return failure(wire.Busy)
	}, "a")
	_, ns := m.connect(t)
	get := func() error { return errorOf(ns.Get(ctx, "k")) }
	batch := func() error { return ns.Batch(ctx, []annulus.Op{annulus.ReadOp("k")})[0].Err }
	get() // This empties the budget.
	for _, call := range []func() error{get, batch} {
		before := len(m.requests())
		delay.Store(int64(150 * time.Millisecond))
		equal(t, strings.HasSuffix(call().Error(), "retry budget is empty"), true)
		equal(t, len(m.requests())-before, 1+2)
	}
}

func TestFalseConditionOfLaggingReplicasIsTriedElsewhere(t *testing.T) {
	m := newMock(func(node int) *mockReply { return written(wire.ConditionFalse, uint64(node)) }, "a", "a", "a", "a")
	_, ns := m.connect(t)
	_, err := ns.Put(ctx, "k", nil, annulus.IfVersion(annulus.Version{Timestamp: 9}))
	var e *annulus.Error
	if is(t, err, annulus.ErrConditionFalse); !errors.As(err, &e) || e.Current.Timestamp != 3 {
		t.Error(err)
	}
	equal(t, m.requests(), []int{1, 2, 3})
}

func TestRemoteDataCentreIsTheLastResort(t *testing.T) {
	m := newMock(func(int) *mockReply { return absent }, "a", "b", "a")
	_, ns := m.connect(t)
	for _, node := range []int{1, 3, 2} {
		is(t, errorOf(ns.Get(ctx, "k")), annulus.ErrNotFound)
		m.stop(node)
	}
	equal(t, m.requests(), []int{1, 3, 2})
}

func TestRejectedLoginSendsNothingToASilentNode(t *testing.T) {
	m := newMock(func(int) *mockReply { return absent }, "a", "a")
	_, ns := m.connect(t)
	m.paused.Store(1)
	is(t, errorOf(ns.Get(ctx, "k")), annulus.ErrNotFound)
	m.denying.Store(2)
	m.mu.Lock()
	for _, conn := range m.conns[2] {
		conn.Close()
	}
	m.mu.Unlock()
	eventually(t, "the login is rejected", func() bool {
		return errors.Is(errorOf(ns.Get(ctx, "k", annulus.Timeout(50*time.Millisecond))), annulus.StatusDenied)
	})
	is(t, errorOf(ns.Put(ctx, "k", nil, annulus.Timeout(time.Second))), annulus.ErrRefused, annulus.StatusDenied)
}

func TestUnreachableClusterIsReportedWithACurrentAddress(t *testing.T) {
	m := newMock(func(int) *mockReply { return absent }, "a")
	client, ns := m.connect(t)
	m.stop(1)
	var message string
	eventually(t, "the given address has failed", func() bool {
		message = errorOf(ns.Get(ctx, "k", annulus.Timeout(10*time.Millisecond))).Error()
		return strings.Contains(message, "node1:7301")
	})
	if !strings.Contains(message, "node1:1") {
		t.Error(message)
	}
	short, cancel := context.WithTimeout(ctx, 20*time.Millisecond)
	defer cancel()
	is(t, client.SetLogin(short, "annulus://ann:"+strings.Repeat("5a", 20)+"@node1"), annulus.ErrNotStarted)
}

func TestErrorsStateWhatTheCallWaitedFor(t *testing.T) {
	m := newMock(func(int) *mockReply { return nil }, "a")
	m.window = 1
	_, ns := m.connect(t)
	cancelled, cancel := context.WithCancel(ctx)
	sent := startPut(t, cancelled, m, ns)
	cancel()
	equal(t, <-sent, "annulus: the write may have been applied: no reply from node 1: context canceled")
	equal(t, errorOf(ns.Get(cancelled, "k")), "annulus: not started: the context ended before the request was sent: context canceled")
	equal(t, errorOf(ns.Get(ctx, "k", annulus.Timeout(10*time.Millisecond))),
		"annulus: not started: the request waited for room on the connection to node 1: context deadline exceeded")
}

func TestConnectErrorIsOneLine(t *testing.T) {
	m := newMock(nil, "a", "a")
	m.stop(1)
	m.paused.Store(2)
	config := annulus.Config{DialContext: m.dial, Timeout: time.Millisecond, ConnectTimeout: 10 * time.Millisecond}
	_, err := annulus.Connect(ctx, "node1,node2", &config)
	is(t, err, annulus.ErrNotStarted, syscall.ECONNREFUSED, context.DeadlineExceeded)
	if text := err.Error(); strings.Contains(text, "\n") || !strings.Contains(text, "node2:7301: no response in time") {
		t.Error(text)
	}
}

func TestSecretNeedsTLSOrLoopback(t *testing.T) {
	m, secret := newMock(nil, "a"), strings.Repeat("5a", 20)
	_, err := annulus.Connect(ctx, "annulus://ann:"+secret+"@node1", &annulus.Config{DialContext: m.dial})
	if is(t, err, annulus.ErrRefused); strings.Contains(err.Error(), secret) {
		t.Error(err)
	}
	noGoroutineRemains(t)
}

func TestInvalidCallsAreRefusedWithoutARequest(t *testing.T) {
	m := newMock(nil, "a")
	_, ns := m.connect(t)
	for _, err := range []error{
		errorOf(ns.Get(ctx, "")),
		errorOf(ns.Get(ctx, "k", annulus.IfAbsent())),
		errorOf(ns.Put(ctx, "k", nil, annulus.TTL(0))),
		errorOf(ns.Put(ctx, "k", nil, annulus.IfAbsent(), annulus.IfVersion(annulus.Version{}))),
		errorOf(ns.DeleteRange(ctx, "g", annulus.Bounds{})),
		ns.Batch(ctx, []annulus.Op{annulus.ReadOp("k", annulus.Timeout(time.Second))})[0].Err,
	} {
		is(t, err, annulus.ErrRefused, annulus.StatusBadRequest)
	}
	is(t, errorOf(ns.Put(ctx, "k", make([]byte, 101))), annulus.ErrRefused, annulus.StatusTooBig)
	is(t, errorOf(ns.DeleteGroup(ctx, "g")), annulus.ErrRefused, annulus.StatusItemsMismatch)
	equal(t, len(m.requests()), 0)
}

func TestVersionsAreOrderedByOriginBeforeSequence(t *testing.T) {
	var low, high annulus.Version
	if low.UnmarshalText([]byte("a-ff-1")) != nil || high.UnmarshalText([]byte("a-1-2")) != nil || low.UnmarshalText([]byte("a-1-2x")) == nil {
		t.Fatal("wrong result of parsing")
	}
	equal(t, []any{low, low.Compare(high)}, []any{"a-ff-1", -1})
}

// BenchmarkGet shows the allocations of a call, of which the reply's body should be the only one.
func BenchmarkGet(b *testing.B) {
	m := newMock(func(int) *mockReply { return absent }, "a", "a", "a")
	m.features.Store(uint64(wire.FeatureHedge))
	_, ns := m.connect(b)
	b.ReportAllocs()
	for range b.N {
		ns.Get(ctx, "key")
	}
}
