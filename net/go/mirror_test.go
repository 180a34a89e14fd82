//go:build unix

// Mirrors, reported expiry and the queues and connections of locks, against real nodes.

package annulus_test

import (
	"context"
	"fmt"
	"iter"
	"sync"
	"testing"
	"time"

	"annulus.invalid/annulus"
)

func testLockQueue(t *testing.T, n *nodes) {
	const count = 10
	ns := n.create(t, "queue")
	holder, order := must(ns.Lock(ctx, "k", annulus.TTL(time.Hour))), make(chan int, count)
	var waiters sync.WaitGroup
	for i := range count {
		client := n.connect(t, n.login, annulus.Config{})
		own := must(client.Namespace(ctx, "queue"))
		waiters.Go(func() {
			defer client.Close() // This releases the lock.
			must(own.Lock(ctx, "k", annulus.TTL(time.Hour)))
			order <- i
			// A read, a turn and a write, and on a slow host a few repetitions.
			equal(t, client.Metrics().Answered <= 6, true)
		})
		eventually(t, "the waiter has read the key", func() bool { return client.Metrics().Answered > 0 })
	}
	is(t, holder.Unlock(), nil)
	for turn := range count {
		// On a busy host, a delayed request can make its waiter appear younger than the next.
		if i := <-order; i < turn-2 || i > turn+2 {
			t.Errorf("waiter %d had turn %d", i, turn)
		}
	}
	waiters.Wait()
}

func testLocksFollowTheLogin(t *testing.T, n *nodes) {
	n.create(t, "rotated")
	client := n.connect(t, n.run(t, "user", "add", "holder", "--read", "rotated", "--write", "rotated"), annulus.Config{})
	ns := must(client.Namespace(ctx, "rotated"))
	lock := must(ns.Lock(ctx, "k", annulus.TTL(time.Hour)))
	must(0, client.SetLogin(ctx, n.run(t, "user", "rotate", "holder", "--old-for", "0s")))
	is(t, lock.Unlock(), nil)
	must(ns.Lock(ctx, "k", annulus.MaxWait(0)))
}

// A follower describes the changes of a mirror as "key: previous>value", with "!" after an expiry.
type follower struct {
	*annulus.Mirror
	next func() (annulus.MirrorChange, error, bool)
}

func follow(t *testing.T, ns *annulus.Namespace, prefix string, opts ...annulus.Option) follower {
	limited, cancel := context.WithTimeout(ctx, 4*patience)
	m := must(ns.Mirror(limited, prefix, opts...))
	next, stop := iter.Pull2(m.Changes(limited))
	t.Cleanup(func() {
		stop()
		cancel()
		m.Close()
	})
	return follower{m, next}
}

func (f follower) change() string {
	change, err, _ := f.next()
	text := func(value *annulus.Value) []byte {
		if value == nil {
			return nil
		}
		return value.Data
	}
	must(0, err)
	return fmt.Sprintf("%s: %s>%s%s", change.Key, text(change.Previous), text(change.Value), map[bool]string{true: "!"}[change.Expired])
}

func (f follower) await(t *testing.T, key string, version annulus.Version) {
	eventually(t, "the mirror has the write", func() bool {
		value, _ := f.Get(key)
		return value.Version == version
	})
}

func testMirror(t *testing.T, n *nodes) {
	is(t, errorOf(must(n.client.Namespace(ctx, "default")).Mirror(ctx, "")), annulus.ErrRefused, annulus.StatusNoFeed)
	for _, mode := range []string{"lww", "linearizable"} {
		name := "mirror-" + mode
		ns := n.create(t, name, "--mode", mode, "--changes", "1h")
		put := func(key, value string, opts ...annulus.Option) annulus.Version {
			return must(ns.Put(ctx, key, []byte(value), opts...)).Version
		}
		put("other", "x")
		put("a/expired", "x", annulus.ExpiresAt(time.Now().Add(-time.Hour)))
		put("a/1", "first", annulus.TTL(time.Hour))
		f := follow(t, ns, "a/")
		equal(t, []any{f.Len(), f.change()}, []any{1, "a/1: >first"})

		f.await(t, "a/1", put("a/1", "first", annulus.TTL(2*time.Hour)))
		f.await(t, "a/brief", put("a/brief", "x"))
		must(ns.Delete(ctx, "a/brief"))
		f.await(t, "a/brief", annulus.Version{})
		f.await(t, "a/2", put("a/2", "skipped"))
		f.await(t, "a/2", put("a/2", "second", annulus.TTL(time.Hour)))
		equal(t, f.change(), "a/2: >second")
		put("a/2", "second", annulus.TTL(time.Millisecond))
		equal(t, f.change(), "a/2: second>!")

		n.run(t, "ns", "truncate", name)
		equal(t, f.change(), "a/1: first>")
		put("a/3", "third")
		equal(t, f.change(), "a/3: >third")
		f.Snapshot()["a/3"].Data[0] = 'T'

		n.run(t, "ns", "drop", name, "--yes")
		_, err, _ := f.next()
		is(t, err, annulus.ErrRefused)
		equal(t, []any{f.Err(), string(f.Snapshot()["a/3"].Data)}, []any{err, "third"})
	}

	items, key := n.create(t, "mirror-items", "--items", "--changes", "1h"), annulus.ItemKey("a/group", "item")
	must(items.Put(ctx, key, []byte("x"), annulus.TTL(time.Hour)))
	f := follow(t, items, "a/")
	equal(t, f.change(), key+": >x")
	must(items.Put(ctx, key, []byte("x"), annulus.TTL(time.Millisecond)))
	equal(t, f.change(), key+": x>!")
	must(items.Put(ctx, key, nil))
	for change, err := range f.Changes(ctx) {
		must(change, err)
		f.Close()
	}
}

func testReportedExpiry(t *testing.T, n *nodes) {
	ns := n.create(t, "expiring", "--changes", "1h")
	must(ns.Put(ctx, "lasting", nil, annulus.TTL(time.Hour)))
	version := must(ns.Put(ctx, "brief", nil, annulus.TTL(2*time.Second))).Version
	cursor, _ := copyAll(ns, "")
	limited, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	for page, err := range ns.Changes(limited, cursor, annulus.Follow(), annulus.ReportExpiry()) {
		for _, change := range must(page, err).Changes {
			if change.Deleted {
				equal(t, []any{change.Key, change.Version}, []any{"brief", version})
				return
			}
		}
	}
}

// survivors are mirrors that outlast the failures of nodes.
type survivors struct {
	exact, loose *annulus.Namespace
	followers    map[*annulus.Namespace]follower
}

func startSurvivors(t *testing.T, n *nodes) survivors {
	exact := n.create(t, "exact", "--changes", "1h")
	loose := n.create(t, "loose", "--mode", "lww", "--changes", "1h")
	return survivors{exact, loose, map[*annulus.Namespace]follower{exact: follow(t, exact, ""), loose: follow(t, loose, "")}}
}

// test requires that one node is dead.
func (s survivors) test(t *testing.T) {
	for ns, f := range s.followers {
		must(ns.Put(ctx, "k", []byte("x"), annulus.TTL(time.Hour)))
		equal(t, f.change(), "k: >x")
	}
	equal(t, []int{follow(t, s.exact, "").Len(), follow(t, s.loose, "", annulus.AllowMissingNodes()).Len()}, []int{1, 1})
	began := time.Now()
	for ns, f := range s.followers {
		must(ns.Put(ctx, "k", []byte("x"), annulus.TTL(time.Millisecond)))
		equal(t, f.change(), "k: x>!")
	}
	eventually(t, "the majority keeps its mirror current", func() bool { return s.followers[s.exact].Staleness() < time.Since(began) })
	equal(t, s.followers[s.loose].Staleness() > time.Since(began), true)
}
