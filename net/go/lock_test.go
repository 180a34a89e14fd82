// Locks that are abandoned, delayed or closed, and the requests of the feature COORDINATION.

package annulus_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"annulus.invalid/annulus"
	"annulus.invalid/annulus/internal/wire"
)

var turn, noTurn = &mockReply{wire.OK, []byte{1}}, &mockReply{wire.OK, []byte{0}}

func withCoordination(t *testing.T, name string, test func(*testing.T, *register, *annulus.Namespace)) {
	withRegister(t, name, func(t *testing.T, r *register, _ *annulus.Namespace) {
		r.coordinate()
		test(t, r, r.open(false))
	})
}

// requestNames lists the kind and the millisecond of each request.
func (v *virtual) requestNames() string {
	var words []string
	for _, a := range v.seen() {
		name := map[wire.Opcode]string{wire.OpGet: "get", wire.OpPut: "put", wire.OpDelete: "delete"}[a.Verb]
		if a.Verb == wire.OpChanges {
			name = []string{"watch", "change", "queue", "cancel"}[a.watch.Kind]
		}
		words = append(words, fmt.Sprint(name, "@", a.at.Milliseconds()))
	}
	return strings.Join(words, " ")
}

func TestAbandonedLockIsFreed(t *testing.T) {
	withRegister(t, "if its write arrives later", func(t *testing.T, r *register, ns *annulus.Namespace) {
		cancelled, cancel := context.WithCancel(ctx)
		r.fault = func(a arrival) *mockReply {
			if a.Verb == wire.OpPut {
				cancel()
				r.sleep(10 * ms)
			}
			return nil
		}
		is(t, errorOf(ns.Lock(cancelled, "k")), annulus.ErrNotStarted, context.Canceled)
		equal(t, r.now(), "0s")
		r.sleep(20 * ms)
		is(t, errorOf(ns.Get(ctx, "k")), annulus.ErrNotFound)
	})
	withRegister(t, "if a later write completes its uncertain write", func(t *testing.T, r *register, ns *annulus.Namespace) {
		var accepted atomic.Pointer[wire.Op]
		r.fault = func(a arrival) *mockReply {
			if a.Verb == wire.OpPut && a.at < 3*time.Second {
				accepted.Store(&a.Op)
				return failure(128)
			}
			if a.Verb == wire.OpPut && accepted.Load() != nil {
				r.execute(*accepted.Swap(nil))
			}
			return nil
		}
		is(t, errorOf(ns.Lock(ctx, "k", annulus.MaxWait(0))), annulus.ErrMayBeApplied)
		r.sleep(5 * time.Second)
		must(ns.Lock(ctx, "k", annulus.MaxWait(0)))
	})
}

func TestLockIsKept(t *testing.T) {
	withRegister(t, "behind a backlog", func(t *testing.T, r *register, ns *annulus.Namespace) {
		r.fault = func(a arrival) *mockReply {
			if a.Key == "other" {
				r.sleep(never)
				return written(wire.OK, 1)
			}
			return nil
		}
		lock := must(ns.Lock(ctx, "k"))
		for range 200 {
			go ns.Put(ctx, "other", nil, annulus.Timeout(time.Minute))
			r.sleep(5 * ms)
		}
		r.sleep(20 * time.Second)
		equal(t, lock.Held(), true)
	})
	withRegister(t, "despite a pause that exceeds its lease", func(t *testing.T, r *register, _ *annulus.Namespace) {
		r.fault = func(a arrival) *mockReply {
			if a.at > time.Second && a.at < 7*time.Second {
				return detailed(wire.RateLimited, 3500, 0)
			}
			return nil
		}
		lock := must(r.openPatient().Lock(ctx, "k"))
		r.sleep(20 * time.Second)
		equal(t, lock.Held(), true)
	})
}

func (v *virtual) openPatient() *annulus.Namespace {
	client, ns := v.connect(v.t)
	v.client = client
	return ns
}

func TestLockRelease(t *testing.T) {
	withRegister(t, "follows the loss when the client is closed", func(t *testing.T, r *register, ns *annulus.Namespace) {
		var lock *annulus.Lock
		r.fault = func(a arrival) *mockReply {
			if a.Verb == wire.OpDelete {
				equal(t, lock.Held(), false)
			}
			return nil
		}
		lock = must(ns.Lock(ctx, "k"))
		r.client.Close()
		is(t, context.Cause(lock.Context()), annulus.ErrLockLost, annulus.ErrClosed)
		is(t, lock.Unlock(), nil)
		is(t, errorOf(ns.Lock(ctx, "k")), annulus.ErrNotStarted, annulus.ErrClosed)
		equal(t, r.requestNames(), "get@0 put@0 delete@0")
	})
	for name, test := range map[string]func(*register, *annulus.Lock) (limit time.Duration){
		"ends when the key has expired": func(_ *register, lock *annulus.Lock) time.Duration {
			<-lock.Context().Done()
			lock.Unlock()
			return 10500 * ms
		},
		"delays Close for one timeout at most": func(r *register, _ *annulus.Lock) time.Duration {
			r.client.Close()
			return patience
		},
	} {
		withRegister(t, name, func(t *testing.T, r *register, _ *annulus.Namespace) {
			lock := must(r.openPatient().Lock(ctx, "k"))
			for node := range 3 {
				r.stop(node + 1)
			}
			if limit := test(r, lock); r.now() > limit {
				t.Error(r.now())
			}
		})
	}
}

func TestLockQueue(t *testing.T) {
	withCoordination(t, "is paced, and joined again after a false condition", func(t *testing.T, r *register, ns *annulus.Namespace) {
		var queued atomic.Int32
		r.fault = func(a arrival) *mockReply {
			if a.watch.Kind != wire.WatchQueue {
				return nil
			}
			equal(t, []any{a.TTL, a.watch.WaitedUs}, []any{60_000, a.at.Microseconds()})
			switch queued.Add(1) {
			case 4:
				r.set("other")
				return turn
			case 5:
				equal(t, a.Version.Timestamp, 1)
				r.execute(wire.Op{Verb: wire.OpDelete})
				return turn
			}
			return noTurn
		}
		must(ns.Lock(ctx, "k"))
		equal(t, r.requestNames(), "get@0 queue@0 queue@0 queue@100 queue@200 put@200 queue@200 put@200")
		equal(t, r.seen()[1].watch.Waiter, r.seen()[6].watch.Waiter)
	})
	withCoordination(t, "is left on time without a reply", func(t *testing.T, r *register, ns *annulus.Namespace) {
		r.set("other")
		r.fault = func(a arrival) *mockReply {
			if a.watch.Kind == wire.WatchQueue {
				r.sleep(never)
			}
			return map[wire.WatchKind]*mockReply{wire.WatchCancel: noTurn}[a.watch.Kind]
		}
		is(t, errorOf(ns.Lock(ctx, "k", annulus.MaxWait(0))), annulus.ErrConditionFalse)
		is(t, errorOf(ns.Lock(ctx, "k", annulus.MaxWait(2*time.Second))), annulus.ErrConditionFalse)
		time.AfterFunc(time.Second, func() { r.client.Close() })
		is(t, errorOf(ns.Lock(ctx, "k")), annulus.ErrNotStarted, annulus.ErrClosed)
		names := strings.Fields(r.requestNames())
		slices.Sort(names)
		equal(t, names, "[cancel@2000 cancel@3000 get@0 get@0 get@2000 get@2000 queue@0 queue@2000]")
	})
	for _, status := range []wire.Status{wire.Busy, wire.Unsupported} {
		withCoordination(t, "gives way to polling after "+status.String(), func(t *testing.T, r *register, ns *annulus.Namespace) {
			r.set("other")
			r.fault = func(a arrival) *mockReply { return map[wire.Opcode]*mockReply{wire.OpChanges: failure(status)}[a.Verb] }
			time.AfterFunc(5*time.Second, func() { r.execute(wire.Op{Verb: wire.OpDelete}) })
			must(ns.Lock(ctx, "k", annulus.MaxWait(time.Minute)))
			equal(t, []any{r.now() <= 5750*ms, strings.Count(r.requestNames(), "queue")}, []any{true, 1})
		})
	}
}

func TestWatchOmitsUnchangedValuesAndIsCancelled(t *testing.T) {
	withCoordination(t, "", func(t *testing.T, r *register, ns *annulus.Namespace) {
		r.set("value")
		r.fault = func(a arrival) *mockReply {
			if a.watch.Kind == wire.WatchChange {
				r.sleep(30 * time.Second)
				return &mockReply{wire.OK, []byte{8: 1, 16: 1, 47: 0}}
			}
			return map[wire.WatchKind]*mockReply{wire.WatchCancel: noTurn}[a.watch.Kind]
		}
		cancelled, cancel := context.WithCancel(ctx)
		time.AfterFunc(40*time.Second, cancel)
		for entry, err := range ns.Watch(cancelled, "k") {
			if err == nil {
				equal(t, string(must(entry.Value())), "value")
			}
		}
		equal(t, r.requestNames(), "get@0 change@0 change@30000 cancel@40000")
		equal(t, r.seen()[3].watch.Waiter, r.seen()[2].watch.Waiter)
	})
}

func TestAdd(t *testing.T) {
	sum := &mockReply{wire.OK, []byte{28: 8, 32: 7, 39: 0}}
	inVirtualTime(t, "is hedged once a later HELLO allows that", wire.Linearizable, func(t *testing.T, v *virtual) {
		ns := v.open(false)
		v.script(step{reply: failure(128)}, step{after: never}, step{reply: sum})
		is(t, errorOf(ns.Add(ctx, "k", 1)), annulus.ErrMayBeApplied)
		v.coordinate()
		must(v.client.Namespace(ctx, "default"))
		v.script(step{}, step{reply: absent})
		ns.Get(ctx, "k") // The other connections renegotiate when they are next used.
		v.seen()
		v.script(step{}, step{}, step{after: never}, step{reply: sum})
		equal(t, must(ns.Add(ctx, "k", 1)), 7)
		equal(t, v.trace(), "1@0 1@0 1@0k 2@20krd")
		equal(t, v.seen()[2].Once, v.seen()[3].Once)
	})
	inVirtualTime(t, "is not refused while another attempt may be applied", wire.Linearizable, func(t *testing.T, v *virtual) {
		v.coordinate()
		ns, overflow := v.open(false), failure(wire.Status(annulus.StatusOverflow))
		v.script(step{after: 50 * ms, reply: sum}, step{reply: overflow}, step{reply: failure(128)}, step{reply: overflow})
		equal(t, must(ns.Add(ctx, "k", 1)), 7)
		is(t, errorOf(ns.Add(ctx, "k", 1)), annulus.ErrMayBeApplied, annulus.StatusOverflow)
	})
}
