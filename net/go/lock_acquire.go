// Acquiring a lock (rule 56). A waiter does not write while it sees another value, so it cannot delay the renewals.
//
// If the call ends without the lock, a task learns the outcome of its writes, and frees the key.

package annulus

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/lease"
	"annulus.invalid/annulus/internal/wire"
)

const (
	lockBackoffMax = 250 * time.Millisecond
	queueWait      = time.Minute

	// After an uncertain write, a call reads the key this often, because it could be queued behind its own value.
	queueWaitUncertain = 2 * time.Second

	// A call whose wait is over gives up after this many writes that have used up half of their lease.
	lateGrantsMax = 3
)

// An acquisition is one call of Lock.
type acquisition struct {
	lock         *Lock
	pool         *lockPool
	queue        ticket
	began, until time.Duration

	pending   chan grant    // Not nil while a write is unanswered.
	mayOwnKey bool          // A write was or may be applied.
	isUnknown bool          // The last write that may have been executed has an unknown outcome.
	lateUntil time.Duration // The deadline of the last uncertain write, until which that can still arrive.
}

// A grant is the outcome of an acquiring write.
type grant struct {
	began    lease.Instant
	deadline time.Duration
	version  Version
	err      error
}

// acquire must run within a task of the pool.
func (l *Lock) acquire(ctx context.Context, wait time.Duration) (grant, error) {
	now, pool := cluster.Now(), l.ns.client.locks
	a := &acquisition{lock: l, pool: pool, queue: newTicket(l.client, l.ns, l.key), began: now, until: now + wait}
	waiting, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(pool.ctx, cancel)()
	granted, err := a.run(waiting)
	if err == nil {
		return granted, nil
	}
	if a.queue.cancel(); a.queue.cancellation != nil {
		// Close must not discard the CANCEL.
		pool.spawn(func() { l.client.cluster.SleepOr(context.Background(), l.client.timeout, a.queue.cancellation.Wake) })
	}
	if a.mayOwnKey || a.pending != nil {
		pool.spawn(a.cleanUp)
	}
	if pool.ctx.Err() != nil && ctx.Err() == nil {
		err = newError(ErrNotStarted, nil, ErrClosed)
	}
	return grant{}, err
}

func (a *acquisition) run(ctx context.Context) (grant, error) {
	var seen *Version // Nil if the attempt begins with a read.
	for backoff, lateGrants := backoffMin, 0; ; {
		expected, err := a.awaitTurn(ctx, seen)
		if seen = nil; err != nil {
			return grant{}, err
		}
		g := a.write(ctx, expected)
		if g.err == nil {
			if g.began.Age() <= a.lock.leaseTime()/2 {
				return g, nil
			}
			if lateGrants++; lateGrants < lateGrantsMax {
				continue
			}
			g.err = &Error{Class: ErrNotStarted, Status: StatusExpired, Message: "writes are too slow for the lock's TTL"}
		}
		if errors.Is(g.err, ErrRefused) || a.pending != nil || cluster.Now() >= a.until {
			return grant{}, g.err
		}
		if errors.Is(g.err, ErrConditionFalse) && !a.mayOwnKey && a.lock.client.cluster.Coordinates() {
			seen = &g.version
			continue
		}
		if err := a.lock.client.sleep(ctx, rand.N(backoff)); err != nil {
			return grant{}, err
		}
		backoff = min(2*backoff, lockBackoffMax)
	}
}

// awaitTurn returns zero once the call may write the absent key, or the version of a value that the call has left.
func (a *acquisition) awaitTurn(ctx context.Context, seen *Version) (Version, error) {
	for ; a.lock.client.cluster.Coordinates() && cluster.Now() < a.until; seen = nil {
		if seen == nil {
			entry, err := a.newWatcher().next(ctx)
			version := entry.version()
			if seen = &version; err != nil || a.lock.owns(entry) {
				return version, err
			}
		}
		until := a.until
		if a.mayOwnKey {
			until = min(until, cluster.Now()+queueWaitUncertain)
		}
		hasTurn, err := a.waitInQueue(ctx, *seen, until)
		if cannotWait(err) {
			break
		} else if hasTurn || err != nil {
			return Version{}, err
		}
	}
	return a.awaitVacancy(ctx)
}

// waitInQueue repeats QUEUE until the call has its turn or the time has come.
func (a *acquisition) waitInQueue(ctx context.Context, seen Version, until time.Duration) (hasTurn bool, _ error) {
	// A node that does not reply must not prolong the wait. A deadline would also shorten the time to connect.
	limited, cancel := context.WithCancel(ctx)
	defer cancel()
	defer time.AfterFunc(a.until-cluster.Now(), cancel).Stop()
	wait := func() time.Duration { return min(max(until-cluster.Now(), 1), queueWait) }
	message := a.queue.message(func(conn *cluster.Conn) (wire.Watch, error) {
		if !conn.Coordinates() {
			return wire.Watch{}, refusal(wire.Unsupported, "the node does not support queues")
		}
		waitMs, waitedUs := uint32(millisecondsIn(wait())), uint64((cluster.Now() - a.began).Microseconds())
		return wire.Watch{Kind: wire.WatchQueue, WaitMs: waitMs, Version: wire.Version(seen), WaitedUs: waitedUs}, nil
	})
	message.decode = func(body []byte, _ *cluster.Conn) (err error) {
		hasTurn, err = wire.DecodeTurn(body)
		return err
	}
	for interval := time.Duration(0); cluster.Now() < until; interval = watchIntervalMin {
		sentAt := cluster.Now()
		r := request{op: wire.Op{Verb: wire.OpGet, Key: a.lock.key}, exactCall: "Lock", message: message}
		var pause time.Duration
		switch err := a.queue.run(limited, &r, wait()); {
		case err == nil && hasTurn:
			return true, nil
		case err == nil:
			a.queue.backoff, pause = 0, sentAt+interval-cluster.Now()
		case errors.Is(err, ErrRefused) || cannotWait(err):
			return false, err
		default:
			a.queue.backoff = nextWatchBackoff(a.queue.backoff)
			pause = r.next.after + rand.N(a.queue.backoff)
		}
		if err := a.lock.client.sleep(ctx, min(pause, until-cluster.Now())); err != nil {
			return false, err
		}
	}
	return false, nil
}

// awaitVacancy is awaitTurn without a queue. If the wait is over, it reads the key once.
func (a *acquisition) awaitVacancy(ctx context.Context) (Version, error) {
	for w := a.newWatcher(); ; {
		entry, err := w.next(ctx)
		if err != nil || len(entry.Values) == 0 || a.lock.owns(entry) {
			return entry.version(), err
		}
		if cluster.Now() >= a.until {
			failure := newError(ErrConditionFalse, &wire.Failure{Status: wire.ConditionFalse, Message: "the lock is held"}, nil)
			failure.Current = entry.version()
			return Version{}, failure
		}
	}
}

func (a *acquisition) newWatcher() *watcher {
	l := a.lock
	return &watcher{ticket: newTicket(l.client, l.ns, l.key), name: "Lock", until: a.until}
}

// write returns early if ctx ends, and the write then stays pending.
func (a *acquisition) write(ctx context.Context, expected Version) grant {
	if ctx.Err() == nil {
		pending := make(chan grant, 1)
		a.pending = pending
		a.pool.spawn(func() { pending <- a.lock.claim(context.WithoutCancel(ctx), expected) })
		select {
		case g := <-pending:
			return a.note(g)
		case <-ctx.Done():
		}
	}
	return grant{err: newError(ErrNotStarted, nil, ctx.Err())}
}

func (l *Lock) claim(ctx context.Context, expected Version) grant {
	g := grant{began: lease.Now(), deadline: cluster.Now() + l.writeTimeout()}
	g.version, g.err = l.put(ctx, expected, l.writeTimeout())
	return g
}

// note records the outcome of a write.
func (a *acquisition) note(g grant) grant {
	switch a.pending = nil; {
	case g.err == nil:
		a.mayOwnKey, a.isUnknown = true, false
	case errors.Is(g.err, ErrConditionFalse):
		a.isUnknown = false
	case errors.Is(g.err, ErrMayBeApplied):
		a.mayOwnKey, a.isUnknown, a.lateUntil = true, true, g.deadline
	}
	return g
}

// cleanUp frees the key after the call has ended without the lock.
func (a *acquisition) cleanUp() {
	l, ctx := a.lock, context.Background()
	if a.pending != nil {
		l.release(ctx, Version{}) // The reply can take much longer than the write.
		a.note(<-a.pending)
	}
	// A read could overtake an uncertain write, whereas another write decides its outcome.
	if a.isUnknown {
		a.persist(func() error { return a.note(l.claim(ctx, Version{})).err })
	}
	if !a.mayOwnKey {
		return
	}
	release := func() error { return l.release(ctx, Version{}) }
	mayArrive := cluster.Now() < a.lateUntil
	if a.persist(release); mayArrive && l.client.sleep(ctx, a.lateUntil-cluster.Now()) == nil {
		a.persist(release)
	}
}

// persist repeats a step until it has a definite outcome, for up to one TTL.
func (a *acquisition) persist(step func() error) {
	for end, backoff := cluster.Now()+a.lock.ttl, time.Duration(0); cluster.Now() < end; {
		if err := step(); !errors.Is(err, ErrNotStarted) && !errors.Is(err, ErrMayBeApplied) {
			return
		}
		if backoff = nextWatchBackoff(backoff); a.lock.client.sleep(context.Background(), rand.N(backoff)) != nil {
			return
		}
	}
}
