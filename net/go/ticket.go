// The WATCH requests of one watch or one call of Lock. At most one of them is awaited at a time, and a request that the
// call stops awaiting is cancelled, so that it keeps neither memory nor a place in a queue on its node.

package annulus

import (
	"context"
	"encoding/binary"
	"errors"
	"time"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/wire"
)

// A ticket identifies the requests of one call to the nodes.
type ticket struct {
	client  *Client // Whose connections the requests use.
	ns      *Namespace
	key     string
	waiter  uint64
	backoff time.Duration

	conn         *cluster.Conn // Of the last request, or nil if that cannot be cancelled or has been.
	namespaceID  uint32
	cancellation *cluster.Attempt // The last CANCEL, or nil.
}

func newTicket(client *Client, ns *Namespace, key string) ticket {
	return ticket{client: client, ns: ns, key: key, waiter: binary.LittleEndian.Uint64(randomBytes(8))}
}

// message returns a WATCH. For each attempt, describe provides the fields other than the key and the waiter.
func (t *ticket) message(describe func(*cluster.Conn) (wire.Watch, error)) *message {
	return &message{
		isWatch: true,
		token: func(namespace uint32) uint64 {
			if group, _, ok := wire.SplitItemKey(t.key); ok && t.ns.HasItems() {
				return t.client.cluster.Token(namespace, group)
			}
			return t.client.cluster.Token(namespace, t.key)
		},
		encode: func(b []byte, conn *cluster.Conn, namespace uint32) ([]byte, error) {
			watch, err := describe(conn)
			if err != nil {
				return b, err
			}
			if t.conn, t.namespaceID = conn, namespace; watch.Kind == wire.WatchPlain {
				t.conn = nil
			}
			watch.Key, watch.Waiter = t.key, t.waiter
			return watch.Append(b, namespace), nil
		},
		failed: func(status wire.Status) {
			if status == 0 {
				t.cancel()
			}
		},
	}
}

// run executes a GET, or the request's message, which the node may hold for the given time.
func (t *ticket) run(ctx context.Context, r *request, wait time.Duration) error {
	if err := r.bind(t.ns); err != nil {
		return err
	}
	if r.message != nil {
		r.opcode = wire.OpChanges
	}
	call := t.client.newCall(ctx, min(t.client.timeout, timeoutMax)+wait)
	call.isWatching, call.backoff = true, t.backoff
	err := call.run(r)
	t.backoff = call.backoff
	return err
}

// cancel does not wait. It uses the connection of the last request, because only that shard has the request.
func (t *ticket) cancel() {
	if t.conn == nil {
		return
	}
	watch := wire.Watch{Kind: wire.WatchCancel, Waiter: t.waiter, Key: t.key}
	t.cancellation = &cluster.Attempt{
		Opcode: wire.OpChanges, Body: watch.Append(nil, t.namespaceID), Repeatable: true,
		Deadline: cluster.Now() + min(t.client.timeout, timeoutMax), Wake: make(chan struct{}, 1),
	}
	t.conn.Send(t.cancellation)
	t.conn = nil
}

// cannotWait reports whether a WATCH has failed in a way that leaves polling with GET.
func cannotWait(err error) bool {
	return errors.Is(err, ErrRefused) && errors.Is(err, StatusUnsupported) || errors.Is(err, StatusBusy)
}
