// The change feed. One goroutine per request waits for a lane's page; the iterator's goroutine owns the lanes.

package annulus

import (
	"cmp"
	"context"
	"iter"
	"time"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/feed"
	"annulus.invalid/annulus/internal/wire"
)

const (
	// feedRequestsMax bounds the pages that a reader holds, each of about 1 MiB at most.
	feedRequestsMax = 32

	feedWait       = time.Second
	feedPollPause  = 10 * time.Millisecond
	feedRetryPause = 100 * time.Millisecond
	feedRetryTime  = 30 * time.Second
)

// A Cursor is a position in a change feed, as text that all drivers and the command line accept.
type Cursor string

// MissingNodes returns the IDs of the nodes whose writes the reader may lack. See [AllowMissingNodes].
func (c Cursor) MissingNodes() []uint32 { return wire.ParseExceptions(string(c)).Nodes() }

// A Change is the latest state of one key. Changes can repeat and arrive out of order, so keep the greatest version of
// each key, even if it is a delete.
type Change struct {
	Key     string
	Deleted bool
	Value
}

// A ChangePage is one step of a change feed.
type ChangePage struct {
	Changes []Change

	// Cursor covers these changes and all earlier ones, so store it only after them. It is empty until a full copy is
	// complete.
	Cursor Cursor
}

// Changes iterates over the namespace's change feed from a cursor, or from a full copy if since is empty. The iteration
// ends when its cursor covers every write that was acknowledged before it began. While a node has crashed, the changes
// arrive, but the cursor does not advance.
//
// Failed requests are repeated for 30 s, and an error then ends the iteration. If the error matches [ErrCursorInvalid],
// discard all changes and begin a full copy.
//
// Changes accepts the options [Follow], [AllowMissingNodes], [KeyPrefix] and [Timeout].
func (ns *Namespace) Changes(ctx context.Context, since Cursor, opts ...Option) iter.Seq2[ChangePage, error] {
	o, err := applyOptions(forChanges, opts)
	var watermark wire.Watermark
	if err == nil && since != "" {
		if watermark, err = wire.ParseCursor(string(since), o.prefix); err != nil {
			err = refusal(wire.BadRequest, err.Error())
		}
	}
	if !o.allowsMissing {
		watermark.Missing = wire.Exceptions{}
	}
	return func(yield func(ChangePage, error) bool) {
		err := err
		if err == nil {
			err = ns.readFeed(ctx, feed.NewReader(watermark, o.prefix, !o.follow), o, yield)
		}
		if err != nil {
			yield(ChangePage{}, err)
		}
	}
}

// A feedFetch is one request of a lane, with all its attempts.
type feedFetch struct {
	lane    *feed.Lane
	request wire.Changes
	info    *wire.Namespace // Nil before the first reply.
	reply   wire.ChangesReply
	err     error
}

func (ns *Namespace) readFeed(ctx context.Context, reader *feed.Reader, o options, yield func(ChangePage, error) bool) error {
	ctx, cancel := context.WithCancel(ctx)
	fetched, running := make(chan *feedFetch), 0
	defer func() {
		cancel()
		for range running {
			<-fetched
		}
	}()
	var pinned *wire.Namespace
	var reported wire.Watermark
	for {
		// If lanes have to take turns, none may wait long.
		wait := feedWait
		if reader.LaneCount() > feedRequestsMax {
			wait = feedRetryPause
		}
		for ; running < feedRequestsMax; running++ {
			lane := reader.Take()
			if lane == nil {
				break
			}
			f := &feedFetch{lane: lane, request: lane.Request, info: pinned}
			f.request.AllowsMissing = o.allowsMissing
			go func() {
				ns.fetchChanges(ctx, f, wait, o.timeout)
				fetched <- f
			}()
		}
		f := <-fetched
		if running--; f.err != nil {
			return f.err
		}
		if err := reader.Advance(f.lane, f.request, &f.reply); err != nil {
			return newError(ErrNotStarted, nil, err)
		}
		pinned = f.info

		page := ChangePage{Changes: make([]Change, len(f.reply.Records))}
		for i, record := range f.reply.Records {
			page.Changes[i] = Change{string(record.Key), record.Kind == wire.KindTombstone, newValue(record.Value)}
		}
		cursor, isLast := reader.Cursor(), !o.follow && reader.CaughtUp()
		if len(page.Changes) == 0 && cursor.Timestamp == reported.Timestamp && cursor.Missing == reported.Missing && !isLast {
			continue
		}
		if reported = cursor; cursor.Timestamp > 0 {
			page.Cursor = Cursor(wire.FormatCursor(cursor, o.prefix))
		}
		if !yield(page, nil) || isLast {
			return nil
		}
	}
}

func (ns *Namespace) fetchChanges(ctx context.Context, f *feedFetch, wait, timeout time.Duration) {
	changes, isFirst := &f.request, f.info == nil
	changes.WaitMs = uint32(wait.Milliseconds())
	r := request{opcode: wire.OpChanges, ns: ns, info: cmp.Or(f.info, ns.info.Load()), pinned: !isFirst}
	r.message = &message{
		token: func(namespace uint32) uint64 {
			if isFirst {
				changes.Ranges = []wire.TokenRange{wire.Tokens(namespace)}
			}
			return changes.Ranges[0].First
		},
		encode: func(b []byte, conn *cluster.Conn, namespace uint32) ([]byte, error) {
			if !conn.Server.Has(wire.FeatureChanges) {
				return b, refusal(wire.Unsupported, "the node does not support change feeds")
			}
			return changes.Append(b, namespace), checkLimit("prefix", len(changes.Prefix), conn.Server.KeySizeMax)
		},
		decode: func(body []byte, _ *cluster.Conn) (err error) {
			if changes.AllowsMissing {
				f.reply, err = wire.DecodeChangesWithExceptions(body)
			} else {
				f.reply, err = wire.DecodeChanges(body)
			}
			return err
		},
		failed: func(status wire.Status) {
			if status != wire.Busy && status != wire.RateLimited {
				changes.Position = wire.Position{}
				changes.WantPresent = changes.WantPresent && !f.lane.MayDeferPresent
			}
		},
	}
	// The server waits for at most half of a request's time.
	timeout = min(cmp.Or(timeout, ns.client.timeout), timeoutMax) + 2*wait
	started, call := cluster.Now(), ns.client.newCall(ctx, max(feedRetryTime, timeout))
	call.attemptTimeout = timeout
	f.err = call.run(&r)
	f.info = r.info

	// A server that has nothing new, but does not wait, must not be polled in a tight loop.
	reply := &f.reply
	isStalled := reply.End && len(reply.Records) == 0 && reply.Watermark.Reach() <= changes.Since.Reach()
	if f.err == nil && isStalled && !changes.WantPresent {
		ns.client.cluster.Sleep(ctx, started+feedPollPause-cluster.Now())
	}
}
