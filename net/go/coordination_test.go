// The timing of watches, locks and updates. The conformance kit checks their messages.

package annulus_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"annulus.invalid/annulus"
	"annulus.invalid/annulus/internal/wire"
)

// A register is the only key of a virtual cluster. It never expires.
type register struct {
	*virtual
	state          sync.Mutex
	value          []byte
	version, clock uint64
	changed        chan struct{}
	fault          func(arrival) *mockReply // Returns nil to let the register reply.
}

func withRegister(t *testing.T, name string, test func(*testing.T, *register, *annulus.Namespace)) {
	inVirtualTime(t, name, wire.Linearizable, func(t *testing.T, v *virtual) {
		r := &register{virtual: v, changed: make(chan struct{}), fault: func(arrival) *mockReply { return nil }}
		v.window = 4
		v.stall = func(node int) {
			if int(v.paused.Load()) == node {
				v.sleep(never)
			}
		}
		v.respond = func(_ int, a arrival) *mockReply {
			if reply := r.fault(a); reply != nil {
				return reply
			}
			return r.execute(a.Op)
		}
		test(t, r, v.open(false))
	})
}

func (r *register) execute(op wire.Op) *mockReply {
	r.state.Lock()
	defer r.state.Unlock()
	if changed := r.changed; op.Verb == wire.OpChanges && op.Version.Timestamp == r.version {
		r.state.Unlock()
		select {
		case <-changed:
		case <-time.After(time.Duration(op.TTL) * ms):
		case <-r.t.Context().Done():
		}
		r.state.Lock()
	}
	switch {
	case !op.Verb.Writes() && r.version == 0:
		return absent
	case !op.Verb.Writes():
		body := []byte{8: 1, 47: 0}
		le.PutUint64(body[16:], r.version)
		le.PutUint32(body[36:], uint32(len(r.value)))
		return &mockReply{wire.OK, append(body, r.value...)}
	case op.Flags&(wire.IfAbsent|wire.IfVersion) != 0 && op.Version.Timestamp != r.version:
		return written(wire.ConditionFalse, r.version)
	}
	r.clock++
	if r.value, r.version = op.Value, r.clock; op.Verb == wire.OpDelete {
		r.version = 0
	}
	close(r.changed)
	r.changed = make(chan struct{})
	return written(wire.OK, r.clock)
}

func (r *register) set(value string) { r.execute(wire.Op{Verb: wire.OpPut, Value: []byte(value)}) }

func (r *register) count(verb wire.Opcode) (count int) {
	for _, a := range r.seen() {
		if a.Verb == verb {
			count++
		}
	}
	return count
}

func awaitValue(ctx context.Context, ns *annulus.Namespace) error {
	for entry, err := range ns.Watch(ctx, "k") {
		if err != nil || len(entry.Values) > 0 {
			return err
		}
	}
	panic("the watch has ended without an error")
}

func TestWatch(t *testing.T) {
	withRegister(t, "is idle outside the window", func(t *testing.T, r *register, ns *annulus.Namespace) {
		var watches sync.WaitGroup
		for range 100 {
			watches.Go(func() { is(t, awaitValue(ctx, ns), nil) })
		}
		r.sleep(45 * time.Second)
		must(ns.Put(ctx, "k", nil))
		watches.Wait()
		equal(t, []any{r.now(), r.count(wire.OpChanges), strings.Count(r.trace(), "1@")}, []any{"45s", 200, 301})
	})
	withRegister(t, "leaves a paused node", func(t *testing.T, r *register, ns *annulus.Namespace) {
		r.fault = func(a arrival) *mockReply {
			if a.Verb == wire.OpChanges && a.node == 1 {
				r.paused.Store(1)
				r.set("v")
				r.sleep(never)
			}
			return nil
		}
		is(t, awaitValue(ctx, ns), nil)
		equal(t, r.now() <= time.Second, true)
	})
	for name, reply := range map[string]*mockReply{
		"an outage": failure(wire.Unavailable), "an upgrade": failure(wire.Unsupported), "early replies": absent,
	} {
		withRegister(t, "is paced during "+name, func(t *testing.T, r *register, ns *annulus.Namespace) {
			r.fault = func(a arrival) *mockReply {
				if a.Verb == wire.OpChanges && a.at < time.Minute {
					return reply
				}
				return nil
			}
			time.AfterFunc(time.Minute, func() { r.set("v") })
			is(t, awaitValue(ctx, ns), nil)
			equal(t, []bool{r.now() <= 61*time.Second, r.count(wire.OpChanges) <= 601}, []bool{true, true})
		})
	}
	withRegister(t, "ends with its context or client", func(t *testing.T, r *register, ns *annulus.Namespace) {
		limited, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		is(t, awaitValue(limited, ns), annulus.ErrNotStarted, context.DeadlineExceeded)
		time.AfterFunc(time.Second, func() { r.client.Close() })
		is(t, awaitValue(ctx, ns), annulus.ErrNotStarted, annulus.ErrClosed)
		equal(t, r.now(), "2s")
	})
}

func TestLock(t *testing.T) {
	const lease = 8500 * ms
	withRegister(t, "is renewed while others wait", func(t *testing.T, r *register, ns *annulus.Namespace) {
		last := must(ns.Lock(ctx, "k"))
		held := make(chan *annulus.Lock)
		for range 20 {
			go func() { held <- must(ns.Lock(ctx, "k")) }()
		}
		is(t, errorOf(ns.Lock(ctx, "k", annulus.MaxWait(18*time.Second))), annulus.ErrConditionFalse)
		equal(t, []any{r.now().Round(time.Second), r.count(wire.OpPut), last.Held()}, []any{"18s", 7, true})
		for range 20 {
			is(t, last.Unlock(), nil)
			next := <-held
			equal(t, next.Token() > last.Token() && !last.Held(), true)
			last = next
		}
		r.client.Close()
		equal(t, last.Held(), false)
	})
	withRegister(t, "is lost during a renewal, counted from the request", func(t *testing.T, r *register, ns *annulus.Namespace) {
		r.fault = func(a arrival) *mockReply {
			if a.at > time.Second || a.node != 1 {
				r.sleep(never)
			} else if a.Verb == wire.OpPut {
				r.sleep(50 * ms)
			}
			return nil
		}
		lock := must(ns.Lock(ctx, "k"))
		<-lock.Context().Done()
		equal(t, r.now(), lease)
		is(t, context.Cause(lock.Context()), annulus.ErrLockLost)
	})
	withRegister(t, "leaves the value of another holder", func(t *testing.T, r *register, ns *annulus.Namespace) {
		lock := must(ns.Lock(ctx, "k"))
		r.set("other")
		<-lock.Context().Done()
		is(t, lock.Unlock(), nil)
		equal(t, []any{r.now(), string(must(ns.Get(ctx, "k")))}, []any{lease / 3, "other"})
	})
	withRegister(t, "survives uncertain writes", func(t *testing.T, r *register, ns *annulus.Namespace) {
		r.fault = func(a arrival) *mockReply {
			if a.Verb == wire.OpPut && a.at%(5*time.Second) < 2*time.Second {
				r.execute(a.Op)
				return failure(128)
			}
			return nil
		}
		lock := must(ns.Lock(ctx, "k"))
		r.sleep(time.Minute)
		equal(t, lock.Held(), true)
		is(t, lock.Unlock(), nil)
		is(t, errorOf(ns.Get(ctx, "k")), annulus.ErrNotFound)
	})
	withRegister(t, "is released after a cancelled write", func(t *testing.T, r *register, ns *annulus.Namespace) {
		cancelled, cancel := context.WithCancel(ctx)
		defer cancel()
		r.fault = func(a arrival) *mockReply {
			if a.Verb == wire.OpPut {
				r.execute(a.Op)
				cancel()
				r.sleep(never)
			}
			return nil
		}
		is(t, errorOf(ns.Lock(cancelled, "k")), annulus.ErrNotStarted, context.Canceled)
		equal(t, r.count(wire.OpDelete), 1)
	})
}

func TestUpdatesTakeTurns(t *testing.T) {
	withRegister(t, "in order, also after a timeout or an error", func(t *testing.T, r *register, ns *annulus.Namespace) {
		var updates sync.WaitGroup
		for i := range 8 {
			timeout := map[int]annulus.Option{3: annulus.Timeout(20 * ms)}[i]
			rejection := map[int]error{5: errors.ErrUnsupported}[i]
			updates.Go(func() {
				_, err := must(r.client.Namespace(ctx, "default")).Update(ctx, "k", func(current annulus.Entry) ([]byte, error) {
					r.sleep(20 * ms)
					value, _ := current.Value()
					return fmt.Append(value, i), rejection
				}, timeout)
				if i == 3 {
					is(t, err, annulus.ErrNotStarted, annulus.StatusExpired)
				} else {
					is(t, err, rejection)
				}
			})
			r.sleep(ms)
		}
		updates.Wait()
		equal(t, []any{string(must(ns.Get(ctx, "k"))), r.count(wire.OpPut)}, []any{"012467", 6})
	})
	withRegister(t, "unless they write nothing", func(t *testing.T, r *register, ns *annulus.Namespace) {
		var updates sync.WaitGroup
		for i := range 1100 {
			updates.Go(func() {
				rejection := map[bool]error{true: errors.ErrUnsupported}[i < 1000]
				_, err := ns.Update(ctx, "k", func(current annulus.Entry) ([]byte, error) {
					r.sleep(20 * ms)
					value, _ := current.Value()
					return append(value, 'x'), rejection
				})
				is(t, err, rejection)
			})
			synctest.Wait()
		}
		updates.Wait()
		// The writers take turns again after their first conflict.
		equal(t, []any{len(must(ns.Get(ctx, "k"))), r.count(wire.OpPut) <= 200}, []any{100, true})
	})
	withRegister(t, "unless one waits for another", func(t *testing.T, r *register, ns *annulus.Namespace) {
		value := must(ns.Update(ctx, "k", func(current annulus.Entry) ([]byte, error) {
			value, err := current.Value()
			if err != nil {
				_, err = ns.Update(ctx, "k", func(annulus.Entry) ([]byte, error) { return []byte("inner "), nil })
			}
			return append(value, "outer"...), err
		}))
		equal(t, []any{string(value), r.now() < 50*ms}, []any{"inner outer", true})
	})
}

func TestInexactConditionIsLoggedOnce(t *testing.T) {
	defer log.SetOutput(log.Writer())
	for mode, count := range map[wire.Mode]int{wire.LWW: 1, wire.Linearizable: 0} {
		inVirtualTime(t, fmt.Sprint(mode), mode, func(t *testing.T, v *virtual) {
			var output bytes.Buffer
			log.SetOutput(&output)
			must(v.open(false).Put(ctx, "k", nil))
			equal(t, output.Len(), 0)
			for range 2 {
				must(must(v.client.Namespace(ctx, "default")).Put(ctx, "k", nil, annulus.IfAbsent()))
			}
			equal(t, strings.Count(output.String(), "`default` are not exact"), count)
		})
	}
}
