// Held locks, which follow the protocol page's rules so that the locks of all drivers exclude each other.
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

	"annulus.invalid/annulus/internal/lease"
	"annulus.invalid/annulus/internal/wire"
)

const (
	lockTTLDefault = 10 * time.Second
	lockTTLMin     = 2 * time.Second
	renewalPause   = 100 * time.Millisecond // On average, after a failure.
	clockOffsetMax = 500 * time.Millisecond // Between nodes.

	// releaseTimeMin is the time for releasing a key that has expired unless an uncertain renewal was applied.
	releaseTimeMin = 250 * time.Millisecond
)

// ErrLockLost matches the [context.Cause] of a [Lock.Context] that has ended without Unlock. After [Client.Close], the
// cause also matches [ErrClosed].
var ErrLockLost = errors.New("annulus: the lock is lost")

var (
	errLeaseEnded = fmt.Errorf("%w: it was not renewed in time", ErrLockLost)
	errKeyChanged = errors.New("its key was deleted or overwritten")
)

// A Lock renews itself until it is unlocked or lost. It is safe for concurrent use.
type Lock struct {
	client *Client // That of the pool.
	ns     *Namespace
	key    string
	value  []byte // Unique to the call that has acquired the lock.
	ttl    time.Duration
	token  uint64
	lease  *lease.Lease

	releasing  chan struct{} // Contains a value while a goroutine releases the key, and guards isReleased.
	isReleased bool

	mu          sync.Mutex
	version     Version // Of the last write that is known to be applied.
	mayBeLonger bool    // A renewal that has not extended the lease may have extended the TTL.
}

// Lock waits until a key of a linearizable namespace is absent, and then holds it. Locks are not reentrant. From format
// version 6, waiters are served in order. The context applies only to the wait. If Lock fails after it has sent its
// write, the client releases the key in the background.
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
	l := &Lock{ns: ns, key: key, value: hex.AppendEncode(nil, randomBytes(16)), ttl: ttl, releasing: make(chan struct{}, 1)}
	if o.owner != "" {
		l.value = append(l.value, " "+o.owner...)
	}
	pool := ns.client.locks
	if l.client = pool.enter(); l.client == nil {
		return nil, newError(ErrNotStarted, nil, ErrClosed)
	}
	defer pool.leave()
	granted, err := l.acquire(ctx, o.wait)
	if err != nil {
		return nil, err
	}
	l.token, l.version = granted.version.Timestamp, granted.version
	l.lease = pool.leases.Start(pool.ctx, granted.began, l.leaseTime(), errLeaseEnded)
	pool.spawn(func() {
		if l.renew(granted.version); pool.isClosing() {
			l.releaseOnce()
		}
	})
	return l, nil
}

// Token returns the fencing token, which exceeds those of the key's earlier holders. A holder can be paused beyond the
// loss of its lock, so the protected resource should reject a token below the highest that it has seen.
func (l *Lock) Token() uint64 { return l.token }

// Context ends when the lock is lost or unlocked, or the client is closed. Run the protected work in it.
func (l *Lock) Context() context.Context { return l.lease.Context() }

// Held reports whether the lock is still held. It reads the clock, so it is correct directly after a pause of the
// process or a suspension of the host.
func (l *Lock) Held() bool { return l.lease.Held() }

// Unlock releases the lock. It also succeeds if the lock is lost or unlocked. After an error, the TTL frees the key.
// Unlock takes no context, so that a deferred call works after a cancellation. The client's timeout applies, but Unlock
// stops trying when the key expires.
func (l *Lock) Unlock() error {
	if pool := l.ns.client.locks; pool.enter() != nil {
		defer pool.leave()
	}
	l.lease.End(nil)
	return l.releaseOnce()
}

func (l *Lock) leaseTime() time.Duration { return l.ttl - l.ttl/10 - clockOffsetMax }

// renew returns when the lease has ended.
func (l *Lock) renew(version Version) {
	for ctx := l.lease.Context(); l.lease.AwaitRenewal(); {
		next, err := l.renewOnce(ctx, version)
		if errors.Is(err, ErrConditionFalse) {
			// An uncertain renewal may have been applied. Its time is unknown, so the next one is due at once.
			next, err = l.ownVersion(ctx, l.renewalTimeout())
		}
		switch {
		case err == nil:
			version = next
		case err == errKeyChanged || errors.Is(err, ErrRefused):
			l.lease.End(fmt.Errorf("%w: %w", ErrLockLost, err))
		default:
			l.client.sleep(ctx, renewalPause/2+rand.N(renewalPause))
		}
	}
}

func (l *Lock) renewOnce(ctx context.Context, expected Version) (Version, error) {
	l.mu.Lock()
	wasLonger := l.mayBeLonger
	l.mayBeLonger = true
	l.mu.Unlock()
	began := lease.Now()
	version, err := l.put(ctx, expected, l.renewalTimeout())
	l.mu.Lock()
	defer l.mu.Unlock()
	if err == nil {
		l.version, l.mayBeLonger = version, !l.lease.Extend(began)
	} else if !errors.Is(err, ErrMayBeApplied) {
		l.mayBeLonger = wasLonger
	}
	return version, err
}

// writeTimeout keeps one lost request from using up the lease.
func (l *Lock) writeTimeout() time.Duration { return min(l.client.timeout, l.leaseTime()/2) }

// renewalTimeout ends a call with the lease, so that no pause that a node requests outlasts the lease.
func (l *Lock) renewalTimeout() time.Duration {
	return min(l.writeTimeout(), max(l.leaseTime()-l.lease.Age(), renewalPause))
}

// releaseOnce does nothing after its first success.
func (l *Lock) releaseOnce() error {
	l.releasing <- struct{}{}
	defer func() { <-l.releasing }()
	l.mu.Lock()
	version, mayBeLonger := l.version, l.mayBeLonger
	l.mu.Unlock()
	untilExpiry := l.ttl + clockOffsetMax - l.lease.Age()
	if l.isReleased || (untilExpiry <= 0 && !mayBeLonger) {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), max(untilExpiry, releaseTimeMin))
	defer cancel()
	err := l.release(ctx, version)
	if l.isReleased = err == nil || l.lease.Age() >= l.ttl; l.isReleased {
		return nil
	}
	return err
}

// release deletes the key if it has this lock's value. The version is zero if it is unknown.
func (l *Lock) release(ctx context.Context, version Version) (err error) {
	for err == nil {
		if version != (Version{}) {
			if _, err := l.write(ctx, wire.Op{Verb: wire.OpDelete}, version, 0); !errors.Is(err, ErrConditionFalse) {
				return err
			}
		}
		if version, err = l.ownVersion(ctx, 0); err == errKeyChanged {
			return nil
		}
	}
	return err
}

func (l *Lock) ownVersion(ctx context.Context, timeout time.Duration) (Version, error) {
	r := request{op: wire.Op{Verb: wire.OpGet}}
	if err := l.execute(ctx, &r, timeout); err != nil {
		return Version{}, err
	}
	if entry := l.client.newEntry(l.key, r.read); l.owns(entry) {
		return entry.version(), nil
	}
	return Version{}, errKeyChanged
}

func (l *Lock) owns(entry Entry) bool {
	return len(entry.Values) == 1 && bytes.Equal(entry.Values[0].Data, l.value)
}

func (l *Lock) put(ctx context.Context, expected Version, timeout time.Duration) (Version, error) {
	op := wire.Op{Verb: wire.OpPut, Flags: wire.WithTTL, TTL: millisecondsIn(l.ttl), Value: l.value}
	return l.write(ctx, op, expected, timeout)
}

// write expects an absent key if the version is zero. After a false condition, it returns the key's version.
func (l *Lock) write(ctx context.Context, op wire.Op, expected Version, timeout time.Duration) (Version, error) {
	if op.Version = wire.Version(expected); expected == (Version{}) {
		op.Flags |= wire.IfAbsent
	} else {
		op.Flags |= wire.IfVersion
	}
	r := request{op: op}
	err := l.execute(ctx, &r, timeout)
	return Version(r.written.Version), err
}

func (l *Lock) execute(ctx context.Context, r *request, timeout time.Duration) error {
	r.op.Key, r.exactCall = l.key, "Lock"
	if err := r.bind(l.ns); err != nil {
		return err
	}
	call := l.client.newCall(ctx, timeout)
	return call.run(r)
}
