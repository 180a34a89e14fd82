// Namespaces, and the operations on single keys.

package annulus

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/wire"
)

const updateTimeout = 10 * time.Second

// A Namespace is a handle for one set of keys. It is safe for concurrent use, and needs no closing. If the namespace is
// dropped and created again, the handle switches to the new one. If only one of the two has ordered items, the handle's
// calls fail with [StatusNoNamespace] instead, and you must open the namespace again.
type Namespace struct {
	client    *Client
	info      atomic.Pointer[wire.Namespace]
	hasWarned atomic.Bool
}

// Namespace returns the handle for an existing namespace, such as "default". It asks a node, so keep the handle.
func (c *Client) Namespace(ctx context.Context, name string) (*Namespace, error) {
	var info *wire.Namespace
	call := c.newCall(ctx, 0)
	// Nodes learn of a new namespace at different times.
	for lookups := 0; info == nil; lookups++ {
		if lookups == lookupsMax || (lookups > 0 && !call.pause(retry{wait: true, after: lookupPause})) {
			return nil, refusal(wire.NoNamespace, "namespace "+name+" does not exist, or the user has no permission on it")
		}
		var err error
		if info, err = call.lookUp(name, nil); err != nil {
			return nil, err
		}
	}
	if known := c.cluster.Namespace(name); known != nil && known.IsNewerThan(info) {
		info = known // The node that answered lags behind.
	}
	ns := &Namespace{client: c}
	ns.info.Store(info)
	return ns, nil
}

// Name returns the namespace's name.
func (ns *Namespace) Name() string { return ns.info.Load().Name }

// HasItems reports whether the namespace contains ordered items, whose keys come from [ItemKey].
func (ns *Namespace) HasItems() bool { return ns.info.Load().HasItems() }

// Get returns a key's value, or [ErrNotFound]. If the key has several values, the error matches [ErrSiblings].
func (ns *Namespace) Get(ctx context.Context, key string, opts ...Option) ([]byte, error) {
	o, err := applyOptions(forGet, opts)
	if err != nil {
		return nil, err
	}
	o.op.Verb, o.op.Key, o.op.Flags = wire.OpGet, key, o.op.Flags|wire.NoContext
	r := request{op: o.op}
	if err := ns.execute(ctx, &r, o.timeout); err != nil {
		return nil, err
	}
	if err := requireOneValue(r.read.Count); err != nil {
		return nil, err
	}
	return r.read.Next().Data, nil
}

// Read returns all values of a key with their versions and expiry times, and a context. An absent key is not an error.
func (ns *Namespace) Read(ctx context.Context, key string, opts ...Option) (Entry, error) {
	o, err := applyOptions(forGet, opts)
	if err != nil {
		return Entry{}, err
	}
	return ns.read(ctx, key, o.op, o.timeout)
}

// Put writes a key's value.
func (ns *Namespace) Put(ctx context.Context, key string, value []byte, opts ...Option) (Written, error) {
	o, err := applyOptions(forPut, opts)
	if err != nil {
		return Written{}, err
	}
	o.op.Verb, o.op.Key, o.op.Value = wire.OpPut, key, value
	return ns.write(ctx, o.op, o.timeout)
}

// Delete removes a key. Deleting an absent key succeeds.
func (ns *Namespace) Delete(ctx context.Context, key string, opts ...Option) (Written, error) {
	o, err := applyOptions(forDelete, opts)
	if err != nil {
		return Written{}, err
	}
	o.op.Verb, o.op.Key = wire.OpDelete, key
	return ns.write(ctx, o.op, o.timeout)
}

// Add atomically adds delta to a key of a linearizable namespace, and returns the sum. The key stores decimal text, and
// counts as 0 if it is absent. Add fails with [StatusNotInteger] or [StatusOverflow] without changing the key. It is
// retried and hedged like a put, and applied at most once. Below format version 6, an unknown outcome ends the call.
//
// Add accepts the options [Timeout], [TTL] and [ExpiresAt]. An existing key keeps its expiry time.
func (ns *Namespace) Add(ctx context.Context, key string, delta int64, opts ...Option) (int64, error) {
	o, err := applyOptions(forAdd, opts)
	if err != nil {
		return 0, err
	}
	o.op.Verb, o.op.Key, o.op.Flags = wire.OpPut, key, o.op.Flags|wire.Add
	o.op.Value = binary.LittleEndian.AppendUint64(nil, uint64(delta))
	r := request{op: o.op, exactCall: "Add"}
	if err := ns.execute(ctx, &r, o.timeout); err != nil {
		return 0, err
	}
	return int64(binary.LittleEndian.Uint64(r.written.Context)), nil
}

// Update reads a key, writes the value that change returns on the condition that the key is unchanged, and returns that
// value. The key keeps its expiry time, unless an option sets one. In a cluster, Update is atomic only in a linearizable
// namespace. A nil value is written as an empty value. To delete the key, return [ErrDeleteKey].
//
// After a conflict, Update starts again, so change must be safe to call several times. If conflicts last until the
// timeout, which is 10 s by default, the error matches [ErrConditionFalse]. An error from change is returned as it is.
//
// A client's updates of one key take turns within that timeout. If change runs for 25 ms, the next update proceeds.
// While the updates write nothing, they overlap.
func (ns *Namespace) Update(
	ctx context.Context, key string, change func(current Entry) ([]byte, error), opts ...Option,
) ([]byte, error) {
	o, err := applyOptions(forUpdate, opts)
	if err != nil {
		return nil, err
	}
	whole := ns.client.newCall(ctx, cmp.Or(o.timeout, max(updateTimeout, ns.client.timeout)))
	turns, turn := &ns.client.turns, turnKey{ns.Name(), key}
	hadTurn, pass := false, func() {}
	defer func() { pass() }()
	stepTimeout := func() time.Duration {
		return max(1, min(cmp.Or(o.timeout, ns.client.timeout), whole.deadline-cluster.Now()))
	}
	for {
		// An update that began early takes a turn after a conflict.
		if !hadTurn {
			if hadTurn, err = turns.take(&whole, turn); err != nil {
				return nil, err
			} else if hadTurn {
				pass = sync.OnceFunc(func() { turns.pass(turn) })
			}
		}
		entry, err := ns.read(ctx, key, wire.Op{Level: o.op.Level}, stepTimeout())
		if err != nil {
			return nil, err
		}
		op := o.op
		op.Verb, op.Key, op.Context = wire.OpPut, key, entry.Context
		if len(entry.Values) == 0 {
			op.Flags |= wire.IfAbsent
		} else {
			newest := slices.MaxFunc(entry.Values, func(a, b Value) int { return a.Version.Compare(b.Version) })
			op.Flags, op.Version = op.Flags|wire.IfVersion, wire.Version(newest.Version)
			if op.Flags&wire.WithTTL == 0 {
				setExpiry(&op, newest.Expires)
			}
		}
		lapse := time.AfterFunc(turnCallbackMax, pass)
		op.Value, err = change(entry)
		if lapse.Stop(); errors.Is(err, ErrDeleteKey) {
			if len(entry.Values) == 0 {
				turns.noteSkip(turn)
				return nil, nil
			}
			op.Verb, op.Flags, op.Value = wire.OpDelete, op.Flags&^wire.WithTTL, nil
		} else if err != nil {
			turns.noteSkip(turn)
			return nil, err
		}
		turns.noteWrite(turn)
		if _, err = ns.write(ctx, op, stepTimeout()); err == nil {
			return op.Value, nil
		}
		isConflict := errors.Is(err, ErrConditionFalse) || (errors.Is(err, ErrRefused) && errors.Is(err, StatusBadContext))
		// If the context ends during the pause, the next read reports that.
		if !isConflict || (!whole.pause(retry{wait: true}) && ctx.Err() == nil) {
			return nil, err
		}
	}
}

func (ns *Namespace) read(ctx context.Context, key string, op wire.Op, timeout time.Duration) (Entry, error) {
	op.Verb, op.Key = wire.OpGet, key
	r := request{op: op}
	if err := ns.execute(ctx, &r, timeout); err != nil {
		return Entry{}, err
	}
	return ns.client.newEntry(key, r.read), nil
}

func (ns *Namespace) write(ctx context.Context, op wire.Op, timeout time.Duration) (Written, error) {
	r := request{op: op}
	if err := ns.execute(ctx, &r, timeout); err != nil {
		return Written{}, err
	}
	return newWritten(r.written), nil
}

func (ns *Namespace) execute(ctx context.Context, r *request, timeout time.Duration) error {
	if err := r.bind(ns); err != nil {
		return err
	}
	call := ns.client.newCall(ctx, timeout)
	return call.run(r)
}
