// Locks, which follow the protocol page's rules so that the locks of all drivers exclude each other.
//
// A lease counts from before the write that grants it, and is shorter than the TTL, so it ends before the key expires.

package annulus

import (
	"bytes"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/wire"
)

const (
	lockTTLDefault = 10 * time.Second
	lockTTLMin     = 2 * time.Second
	lockBackoffMax = 250 * time.Millisecond
	renewalPause   = 100 * time.Millisecond // On average, after a failure.
	clockOffsetMax = 500 * time.Millisecond // Between nodes.

	// A call whose wait is over gives up after this many writes that have used up half of their lease.
	lateGrantsMax = 3
)

// ErrLockLost matches the [context.Cause] of a [Lock.Context] that has ended without Unlock or Close.
var ErrLockLost = errors.New("annulus: the lock is lost")

var (
	errLeaseEnded = fmt.Errorf("%w: it was not renewed in time", ErrLockLost)
	errKeyChanged = errors.New("its key was deleted or overwritten")
)

// A Lock renews itself until it is unlocked or lost. It is safe for concurrent use.
type Lock struct {
	ns    *Namespace
	key   string
	value []byte // Unique to the call that has acquired the lock.
	ttlMs uint64
	lease time.Duration
	token uint64

	ctx    context.Context
	cancel context.CancelCauseFunc

	mu         sync.Mutex
	version    Version       // Of the last write that is known to be applied.
	renewedAt  time.Duration // When the lease began.
	isReleased bool
}

// Lock waits until a key of a linearizable namespace is absent, and then holds it. Locks are not reentrant, and waiters
// are not served in order. The context applies only to the wait.
//
// Lock accepts the options [MaxWait], [Owner] and [TTL]. The TTL is how long a crashed holder blocks others: by default
// 10 s, and at least 2 s.
func (ns *Namespace) Lock(ctx context.Context, key string, opts ...Option) (*Lock, error) {
	o, err := applyOptions(forLock, append([]Option{TTL(lockTTLDefault), MaxWait(timeoutMax)}, opts...))
	if err != nil {
		return nil, err
	}
	ttl := time.Duration(min(o.op.TTL, millisecondsIn(timeoutMax))) * time.Millisecond
	if ttl < lockTTLMin {
		return nil, refusal(wire.BadRequest, "the TTL of a lock must be at least 2 s")
	}
	l := &Lock{ns: ns, key: key, value: hex.AppendEncode(nil, randomBytes(16)), ttlMs: o.op.TTL}
	if l.lease = ttl - ttl/10 - clockOffsetMax; o.owner != "" {
		l.value = append(l.value, " "+o.owner...)
	}
	nodes := ns.client.cluster
	if mayOwnKey, err := l.acquire(ctx, cluster.Now()+o.wait); err != nil {
		if mayOwnKey {
			nodes.Go(func() { l.release(nodes.Context(), Version{}) })
		}
		return nil, err
	}
	l.ctx, l.cancel = context.WithCancelCause(nodes.Context())
	nodes.Go(l.keep)
	return l, nil
}

// Token returns the fencing token, which exceeds those of the key's earlier holders. A holder can be paused beyond the
// loss of its lock, so the protected resource should reject a token below the highest that it has seen.
func (l *Lock) Token() uint64 { return l.token }

// Context ends when the lock is lost or unlocked, or the client is closed. Run the protected work in it.
func (l *Lock) Context() context.Context { return l.ctx }

// Held reports whether the lock is still held. It reads the clock, so it is correct directly after a pause.
func (l *Lock) Held() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.checkLease()
}

// Unlock releases the lock. It also succeeds if the lock is lost or unlocked. After an error, the TTL frees the key.
// Unlock takes no context, so that a deferred call works after a cancellation. The client's timeout applies.
func (l *Lock) Unlock() error {
	l.cancel(nil)
	l.mu.Lock()
	version, isReleased := l.version, l.isReleased
	l.mu.Unlock()
	if isReleased {
		return nil
	}
	if err := l.release(context.Background(), version); err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.isReleased = true
	return nil
}

// acquire never writes while the key has another value, so waiters cannot delay the holder's renewals.
func (l *Lock) acquire(ctx context.Context, until time.Duration) (mayOwnKey bool, _ error) {
	for backoff, lateGrants := backoffMin, 0; ; backoff = min(2*backoff, lockBackoffMax) {
		version, err := l.awaitVacancy(ctx, until)
		if err != nil {
			return mayOwnKey, err
		}
		began := cluster.Now()
		version, err = l.put(ctx, version)
		mayOwnKey = mayOwnKey || err == nil || errors.Is(err, ErrMayBeApplied)
		if err == nil {
			if cluster.Now() <= began+l.lease/2 {
				l.token, l.version, l.renewedAt = version.Timestamp, version, began
				return true, nil
			}
			if lateGrants++; lateGrants < lateGrantsMax {
				continue
			}
			err = &Error{Class: ErrNotStarted, Status: StatusExpired, Message: "writes are too slow for the lock's TTL"}
		}
		if errors.Is(err, ErrRefused) || cluster.Now() >= until {
			return mayOwnKey, err
		}
		if err := l.ns.client.sleep(ctx, rand.N(backoff)); err != nil {
			return mayOwnKey, err
		}
	}
}

// awaitVacancy returns zero once the key is absent, or the version of a value that an uncertain attempt has left.
func (l *Lock) awaitVacancy(ctx context.Context, until time.Duration) (Version, error) {
	w := watcher{ns: l.ns, key: l.key, name: "Lock", until: until}
	for {
		entry, err := w.next(ctx)
		if err != nil || len(entry.Values) == 0 || l.owns(entry) {
			return entry.version(), err
		}
		if cluster.Now() >= until {
			failure := newError(ErrConditionFalse, &wire.Failure{Status: wire.ConditionFalse, Message: "the lock is held"}, nil)
			failure.Current = entry.version()
			return Version{}, failure
		}
	}
}

// keep renews the lock until its context ends. No other goroutine changes version or renewedAt.
func (l *Lock) keep() {
	expiry := time.AfterFunc(l.renewedAt+l.lease-cluster.Now(), func() { l.Held() })
	defer expiry.Stop()
	version, due := l.version, l.renewedAt+l.lease/3
	for l.ns.client.sleep(l.ctx, due-cluster.Now()) == nil && l.Held() {
		began := cluster.Now()
		next, err := l.put(l.ctx, version)
		if err == nil {
			l.extend(next, began)
			expiry.Reset(began + l.lease - cluster.Now())
			due = began + l.lease/3
		} else if errors.Is(err, ErrConditionFalse) {
			// An uncertain renewal may have been applied. Its time is unknown, so the next one is due at once.
			next, err = l.ownVersion(l.ctx)
		}
		switch {
		case err == nil:
			version = next
		case err == errKeyChanged || errors.Is(err, ErrRefused):
			l.cancel(fmt.Errorf("%w: %w", ErrLockLost, err))
		default:
			due = cluster.Now() + renewalPause/2 + rand.N(renewalPause)
		}
	}
}

func (l *Lock) extend(version Version, began time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.version = version; l.checkLease() {
		l.renewedAt = began
	}
}

// checkLease makes the end of the lease final. The caller holds mu.
func (l *Lock) checkLease() (isHeld bool) {
	if cluster.Now() >= l.renewedAt+l.lease {
		l.cancel(errLeaseEnded)
	}
	return l.ctx.Err() == nil
}

// release deletes the key if it has this lock's value. The version is zero if it is unknown.
func (l *Lock) release(ctx context.Context, version Version) (err error) {
	for err == nil {
		if version != (Version{}) {
			if _, err := l.write(ctx, wire.Op{Verb: wire.OpDelete}, version); !errors.Is(err, ErrConditionFalse) {
				return err
			}
		}
		if version, err = l.ownVersion(ctx); err == errKeyChanged {
			return nil
		}
	}
	return err
}

func (l *Lock) ownVersion(ctx context.Context) (Version, error) {
	entry, err := l.ns.Read(ctx, l.key)
	if err == nil && !l.owns(entry) {
		err = errKeyChanged
	}
	return entry.version(), err
}

func (l *Lock) owns(entry Entry) bool {
	return len(entry.Values) == 1 && bytes.Equal(entry.Values[0].Data, l.value)
}

func (l *Lock) put(ctx context.Context, expected Version) (Version, error) {
	return l.write(ctx, wire.Op{Verb: wire.OpPut, Flags: wire.WithTTL, TTL: l.ttlMs, Value: l.value}, expected)
}

// write expects an absent key if the version is zero.
func (l *Lock) write(ctx context.Context, op wire.Op, expected Version) (Version, error) {
	if op.Key, op.Version = l.key, wire.Version(expected); expected == (Version{}) {
		op.Flags |= wire.IfAbsent
	} else {
		op.Flags |= wire.IfVersion
	}
	r := request{op: op, exactCall: "Lock"}
	timeout := l.ns.client.timeout
	if op.Verb == wire.OpPut {
		timeout = min(timeout, l.lease/2) // One lost request must not use up the lease.
	}
	err := l.ns.execute(ctx, &r, timeout)
	return Version(r.written.Version), err
}
