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
	watchPollPause   = 500 * time.Millisecond // On average, while a node accepts no WATCH.
)

// Watch iterates over the states of a key in a linearizable namespace: the present one, and then a new one after each
// write, delete or expiry. States can be skipped, but never go back. An absent key has no values.
//
// The watch outlasts failures of nodes. It ends with an error when it is refused, ctx ends or the client is closed.
func (ns *Namespace) Watch(ctx context.Context, key string) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		w := watcher{ticket: newTicket(ns.client, ns, key), name: "Watch", until: timeoutMax}
		for {
			if entry, err := w.next(ctx); !yield(entry, err) || err != nil {
				return
			}
		}
	}
}

type watcher struct {
	ticket
	name    string        // Of the application's call.
	until   time.Duration // From this time on, next also returns a passing failure, or an unchanged state without data.
	hasRead bool
	version Version // Of the last state.
}

// next returns the first state, or else waits for one that differs from the last.
func (w *watcher) next(ctx context.Context) (Entry, error) {
	for waits := w.hasRead; ; {
		began := cluster.Now()
		r := request{op: wire.Op{Verb: wire.OpGet, Key: w.key}, exactCall: w.name}
		err := w.execute(ctx, &r, waits)
		left := w.until - cluster.Now()
		mustPoll := waits && cannotWait(err)
		var pause time.Duration
		switch {
		case err == nil:
			entry := w.client.newEntry(w.key, r.read)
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
		if err := w.client.sleep(ctx, pause); err != nil {
			return Entry{}, err
		}
		waits = w.hasRead && !mustPoll
	}
}

// execute runs a GET, or turns it into a WATCH.
func (w *watcher) execute(ctx context.Context, r *request, waits bool) error {
	if !waits {
		return w.run(ctx, r, 0)
	}
	r.message = w.message(func(conn *cluster.Conn) (wire.Watch, error) {
		watch := wire.Watch{WaitMs: uint32(millisecondsIn(w.wait())), Version: wire.Version(w.version)}
		if conn.Coordinates() {
			watch.Kind = wire.WatchChange
		} else if !conn.Server.Has(wire.FeatureWatch) {
			return watch, refusal(wire.Unsupported, "the node does not support watches")
		}
		return watch, nil
	})
	return w.run(ctx, r, w.wait())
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
