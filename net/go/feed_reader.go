// The requests of a feed's reader. One goroutine per request waits for a lane's page; the reader's goroutine owns the lanes.

package annulus

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/feed"
	"annulus.invalid/annulus/internal/wire"
)

const (
	// feedRequestsMax bounds the pages that a reader holds, each of about 1 MiB at most.
	feedRequestsMax = 32

	feedWait          = time.Second
	feedPollPause     = 10 * time.Millisecond
	feedRetryPause    = 100 * time.Millisecond
	feedRetryPauseMax = time.Second
	feedRetryTime     = 30 * time.Second
)

type feedSettings struct {
	timeout       time.Duration // Zero for that of the client.
	allowsMissing bool
	isEndless     bool        // Only a final error ends the retries.
	onFailure     func(error) // Optional. It receives the other errors, on any goroutine.

	// wantsReach requests exceptions if the node supports them, although the reader does not allow missing nodes.
	wantsReach bool

	lacksMajority, lacksExceptions bool // A node has refused the flag.
}

type feedReader struct {
	feedSettings
	ns    *Namespace
	info  *wire.Namespace // Nil before the first reply.
	lanes *feed.Reader

	hasMajority bool // The last reply came from a request for a majority.

	ctx     context.Context
	cancel  context.CancelFunc
	tasks   sync.WaitGroup
	fetched chan *feedFetch // With room for all requests.
	running int
}

// A feedFetch is one request of a lane, with all its attempts.
type feedFetch struct {
	feedSettings
	lane    *feed.Lane
	request wire.Changes
	info    *wire.Namespace // Nil before the first reply.
	reply   wire.ChangesReply
	err     error
}

// newFeedReader returns a reader that the caller must close.
func (ns *Namespace) newFeedReader(ctx context.Context, lanes *feed.Reader, settings feedSettings) *feedReader {
	r := &feedReader{feedSettings: settings, ns: ns, lanes: lanes, fetched: make(chan *feedFetch, feedRequestsMax)}
	r.ctx, r.cancel = context.WithCancel(ctx)
	return r
}

func (r *feedReader) close() {
	r.cancel()
	r.tasks.Wait()
}

// spawn starts a goroutine for which close waits.
func (r *feedReader) spawn(task func()) {
	r.tasks.Go(func() {
		task()
	})
}

// next returns the records of the next reply.
func (r *feedReader) next() ([]wire.Record, error) {
	r.request()
	return r.accept(<-r.fetched)
}

// request starts a request for each lane that needs one. Pass what arrives in fetched to accept.
func (r *feedReader) request() {
	// If lanes have to take turns, none may wait long.
	wait := feedWait
	if r.lanes.LaneCount() > feedRequestsMax {
		wait = feedRetryPause
	}
	for ; r.running < feedRequestsMax; r.running++ {
		lane := r.lanes.Take()
		if lane == nil {
			return
		}
		f := &feedFetch{feedSettings: r.feedSettings, lane: lane, request: lane.Request, info: r.info}
		r.spawn(func() {
			r.ns.fetchChanges(r.ctx, f, wait)
			r.fetched <- f
		})
	}
}

func (r *feedReader) accept(f *feedFetch) ([]wire.Record, error) {
	if r.running--; f.err != nil {
		return nil, f.err
	}
	if err := r.lanes.Advance(f.lane, f.request, &f.reply); err != nil {
		return nil, newError(ErrNotStarted, nil, err)
	}
	r.info, r.hasMajority = f.info, f.request.WantMajority
	r.lacksMajority, r.lacksExceptions = r.lacksMajority || f.lacksMajority, r.lacksExceptions || f.lacksExceptions
	return f.reply.Records, nil
}

func (ns *Namespace) fetchChanges(ctx context.Context, f *feedFetch, wait time.Duration) {
	client, started := ns.client, cluster.Now()
	f.request.WaitMs = uint32(wait.Milliseconds())
	// The server waits for at most half of a request's time.
	timeout := min(cmp.Or(f.timeout, client.timeout), timeoutMax) + 2*wait
	callTime, pace := max(feedRetryTime, timeout), feedPace{max: feedRetryPause}
	if f.isEndless {
		callTime, pace.max = timeout, feedRetryPauseMax // Only the end of a call reveals why no node is reachable.
	}
	isFirst := f.info == nil
	for route := (cluster.Route{}); ; {
		r := request{opcode: wire.OpChanges, ns: ns, info: cmp.Or(f.info, ns.info.Load()), pinned: !isFirst, route: route}
		// Any other replica would forward the request to that node, and hide its failure from the client.
		r.route.Resident = f.request.Position.Node
		r.message = f.message(ns, isFirst)
		call := client.newCall(ctx, callTime)
		call.attemptTimeout, call.pace = timeout, pace
		f.err = call.run(&r)
		if f.info, pace = r.info, call.pace; f.err == nil {
			break
		}
		if f.dropRefusedFlag() {
			continue
		}
		if !f.isEndless || endsFeed(f.err) || ctx.Err() != nil {
			return
		}
		if f.onFailure != nil {
			f.onFailure(f.err)
		}
		if route = r.route; !client.cluster.HasUntried(&route) {
			route.Tried = nil
		}
		if f.err = client.sleep(ctx, max(r.next.after, pace.next())); f.err != nil {
			return
		}
	}

	// A server that has nothing new, but does not wait, must not be polled in a tight loop.
	reply := &f.reply
	isStalled := reply.End && len(reply.Records) == 0 && reply.Watermark.Reach() <= f.request.Since.Reach()
	if isStalled && !f.request.WantPresent {
		client.cluster.Sleep(ctx, started+feedPollPause-cluster.Now())
	}
}

// endsFeed reports whether an error is final even for an endless reader.
func endsFeed(err error) bool {
	return errors.Is(err, ErrRefused) || errors.Is(err, StatusWrongCluster) || errors.Is(err, ErrClosed)
}

// dropRefusedFlag returns true if the request can be repeated without a flag that the application has not requested.
func (f *feedFetch) dropRefusedFlag() bool {
	switch {
	case !errors.Is(f.err, StatusUnsupported) || f.allowsMissing || !f.request.AllowsMissing:
		return false
	case f.request.WantMajority:
		f.lacksMajority = true
	default:
		f.lacksExceptions = true
	}
	f.request.AllowsMissing, f.request.WantMajority = false, false
	return true
}

func (f *feedFetch) message(ns *Namespace, isFirst bool) *message {
	changes := &f.request
	return &message{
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
			if ns.client.cluster.IsDown(changes.Position.Node) {
				changes.Position = wire.Position{}
			}
			changes.WantMajority = ns.Mode() == Linearizable && conn.Coordinates() && !f.allowsMissing && !f.lacksMajority
			changes.AllowsMissing = f.allowsMissing || changes.WantMajority || (f.wantsReach && !f.lacksExceptions)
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
}

// A feedPace provides pauses that double from feedRetryPause to max.
type feedPace struct{ last, max time.Duration }

func (p *feedPace) next() time.Duration {
	p.last = min(max(2*p.last, feedRetryPause), p.max)
	return p.last
}
