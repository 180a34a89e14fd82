// Watches. A request is outstanding only while the application waits for the next state, so nothing is buffered.

package annulus

import (
	"context"
	"errors"
	"iter"
	"math/rand/v2"
	"time"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/wire"
)

const (
	watchWait        = 30 * time.Second
	watchIntervalMin = 100 * time.Millisecond // Between requests, while nothing changes.
	watchBackoffMin  = 50 * time.Millisecond
	watchBackoffMax  = time.Second
	watchPollPause   = 500 * time.Millisecond // On average, for nodes without WATCH.
)

// Watch iterates over the states of a key in a linearizable namespace: the present one, and then a new one after each
// write, delete or expiry. States can be skipped, but never go back. An absent key has no values.
//
// The watch outlasts failures of nodes. It ends with an error when it is refused, ctx ends or the client is closed.
func (ns *Namespace) Watch(ctx context.Context, key string) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		w := watcher{ns: ns, key: key, name: "Watch", until: timeoutMax}
		for {
			if entry, err := w.next(ctx); !yield(entry, err) || err != nil {
				return
			}
		}
	}
}

type watcher struct {
	ns      *Namespace
	key     string
	name    string        // Of the application's call.
	until   time.Duration // From this time on, next also returns an unchanged state or a passing failure.
	hasRead bool
	version Version // Of the last state.
	backoff time.Duration
}

// next returns the first state, or else waits for one that differs from the last.
func (w *watcher) next(ctx context.Context) (Entry, error) {
	for waits := w.hasRead; ; {
		began := cluster.Now()
		r := request{op: wire.Op{Verb: wire.OpGet, Key: w.key}, exactCall: w.name}
		err := w.execute(ctx, &r, waits)
		left := w.until - cluster.Now()
		mustPoll := waits && errors.Is(err, ErrRefused) && errors.Is(err, StatusUnsupported)
		var pause time.Duration
		switch {
		case err == nil:
			entry := w.ns.client.newEntry(w.key, r.read)
			if w.backoff = 0; !w.hasRead || entry.version() != w.version || left <= 0 {
				w.hasRead, w.version = true, entry.version()
				return entry, nil
			}
			if waits {
				pause = min(began+watchIntervalMin-cluster.Now(), left)
			}
		case mustPoll:
			pause = min(watchPollPause/2+rand.N(watchPollPause), left)
		case errors.Is(err, ErrRefused) || left <= 0:
			return Entry{}, err
		default:
			w.backoff = nextWatchBackoff(w.backoff)
			pause = min(r.next.after+rand.N(w.backoff), left)
		}
		if err := w.ns.client.sleep(ctx, pause); err != nil {
			return Entry{}, err
		}
		waits = w.hasRead && !mustPoll
	}
}

// execute runs a GET, or turns it into a WATCH.
func (w *watcher) execute(ctx context.Context, r *request, waits bool) error {
	if err := r.bind(w.ns); err != nil {
		return err
	}
	client, wait := w.ns.client, time.Duration(0)
	if waits {
		wait = w.wait()
		r.opcode, r.message = wire.OpChanges, &message{
			isWatch: true,
			token:   func(namespace uint32) uint64 { return client.cluster.Token(namespace, w.key) },
			encode: func(b []byte, conn *cluster.Conn, namespace uint32) ([]byte, error) {
				if !conn.Server.Has(wire.FeatureWatch) {
					return b, refusal(wire.Unsupported, "the node does not support watches")
				}
				waitMs := millisecondsIn(w.wait())
				return wire.AppendWatch(b, namespace, uint32(waitMs), wire.Version(w.version), w.key), nil
			},
		}
	}
	call := client.newCall(ctx, min(client.timeout, timeoutMax)+wait)
	call.isWatching, call.backoff = true, w.backoff
	err := call.run(r)
	w.backoff = call.backoff
	return err
}

// wait returns how long the server may hold a request.
func (w *watcher) wait() time.Duration { return min(max(w.until-cluster.Now(), 1), watchWait) }

func nextWatchBackoff(last time.Duration) time.Duration {
	return min(max(2*last, watchBackoffMin), watchBackoffMax)
}

// sleep pauses between the calls of a watch or lock.
func (c *Client) sleep(ctx context.Context, pause time.Duration) error {
	if err := c.cluster.Sleep(ctx, pause); err != nil {
		return newError(ErrNotStarted, nil, err)
	}
	return nil
}
