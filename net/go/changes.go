// The change feed as an iterator. A page never has a cursor before the changes that the cursor covers.

package annulus

import (
	"context"
	"iter"

	"annulus.invalid/annulus/internal/feed"
	"annulus.invalid/annulus/internal/wire"
)

// A Cursor is a position in a change feed, as text that all drivers and the command line accept.
type Cursor string

// MissingNodes returns the IDs of the nodes for which the feed has not waited. With [AllowMissingNodes], the reader may
// lack their writes.
func (c Cursor) MissingNodes() []uint32 { return wire.ParseExceptions(string(c)).Nodes() }

// A Change is the latest state of one key. Changes can repeat and arrive out of order, so keep the greatest version of
// each key, even if it is a delete. A delete replaces a value of the same version.
type Change struct {
	Key     string
	Deleted bool
	Value

	// Expired marks a delete that [ReportExpiry] has attributed to the TTL. It has the value's version and expiry time.
	Expired bool
}

func newChange(record wire.Record) Change {
	return Change{Key: string(record.Key), Deleted: record.Kind == wire.KindTombstone, Value: newValue(record.Value)}
}

// A ChangePage is one step of a change feed.
type ChangePage struct {
	Changes []Change

	// Cursor covers these changes and all earlier ones, so store it only after them. It is empty until a full copy is
	// complete.
	Cursor Cursor
}

// Changes iterates over the namespace's change feed from a cursor, or from a full copy if since is empty. The iteration
// ends when its cursor covers every write that was acknowledged before it began. From format version 6, a linearizable
// feed needs only a majority for that. Otherwise, while a node has crashed, the changes arrive, but the cursor does not
// advance.
//
// Failed requests are repeated for 30 s, and an error then ends the iteration. With [Follow] and without [Timeout], they
// are repeated until a node refuses the feed or the login, or belongs to another cluster. If the error matches
// [ErrCursorInvalid], discard all changes and begin a full copy. [Namespace.Mirror] does all this for a copy in memory.
//
// Changes accepts the options [Follow], [AllowMissingNodes], [KeyPrefix], [ReportExpiry] and [Timeout].
func (ns *Namespace) Changes(ctx context.Context, since Cursor, opts ...Option) iter.Seq2[ChangePage, error] {
	o, err := applyOptions(forChanges, opts)
	var watermark wire.Watermark
	if err == nil && since != "" {
		if watermark, err = wire.ParseCursor(string(since), o.prefix); err != nil {
			err = refusal(wire.BadRequest, err.Error())
		}
	}
	return func(yield func(ChangePage, error) bool) {
		err := err
		if err == nil {
			it := feedIteration{ns: ns, options: o, yield: yield}
			err = it.run(ctx, watermark)
		}
		if err != nil {
			yield(ChangePage{}, err)
		}
	}
}

type feedIteration struct {
	options
	ns       *Namespace
	yield    func(ChangePage, error) bool
	reported wire.Watermark
	hasEnded bool
}

func (it *feedIteration) run(ctx context.Context, since wire.Watermark) (err error) {
	if !it.allowsMissing && (it.ns.Mode() != Linearizable || !it.ns.client.cluster.Coordinates()) {
		since.Missing = wire.Exceptions{}
	}
	var tracker feed.Tracker
	if it.reportsExpiry && since.Timestamp != 0 {
		if since, err = it.learnKeys(ctx, &tracker, since); err != nil || it.hasEnded {
			return err
		}
	}
	reader := it.open(ctx, feed.NewReader(since, it.prefix, !it.follow))
	defer reader.close()
	if it.reportsExpiry {
		return it.readTracked(newExpiryReader(reader, &tracker))
	}
	return it.read(reader)
}

func (it *feedIteration) open(ctx context.Context, lanes *feed.Reader) *feedReader {
	settings := feedSettings{timeout: it.timeout, allowsMissing: it.allowsMissing, isEndless: it.follow && it.timeout == 0}
	return it.ns.newFeedReader(ctx, lanes, settings)
}

func (it *feedIteration) read(reader *feedReader) error {
	for !it.hasEnded {
		records, err := reader.next()
		if err != nil {
			return err
		}
		changes := make([]Change, len(records))
		for i, record := range records {
			changes[i] = newChange(record)
		}
		it.hasEnded = !it.follow && reader.lanes.CaughtUp()
		it.deliver(changes, reader.lanes.Cursor())
	}
	return nil
}

func (it *feedIteration) readTracked(reader *expiryReader) error {
	for !it.hasEnded {
		step, err := reader.next()
		if err != nil {
			return err
		}
		it.hasEnded = !it.follow && reader.isComplete
		it.deliver(step.changes, reader.lanes.Cursor())
	}
	return nil
}

// learnKeys reads a full copy, because the keys from before since can expire too. It delivers only the deletes, which
// include the expired values that a node has compacted. It returns the watermark from which to continue.
func (it *feedIteration) learnKeys(ctx context.Context, tracker *feed.Tracker, since wire.Watermark) (wire.Watermark, error) {
	reader := it.open(ctx, feed.NewReader(wire.Watermark{}, it.prefix, false))
	defer reader.close()
	for !it.hasEnded && reader.lanes.Cursor().Timestamp == 0 {
		records, err := reader.next()
		if err != nil {
			return since, err
		}
		var deletes []wire.Record
		for _, record := range records {
			if record.Kind == wire.KindTombstone {
				deletes = append(deletes, record)
			} else {
				tracker.Learn(record)
			}
		}
		it.deliver(track(tracker, deletes).changes, wire.Watermark{})
	}
	// A replica that lags behind since may have omitted keys.
	if copied := reader.lanes.Cursor(); copied.Timestamp < since.Timestamp || copied.Reach() < since.Reach() {
		copied.Generation = since.Generation
		since = since.Min(copied)
	}
	return since, nil
}

// deliver omits a page that contains nothing new, unless it is the last.
func (it *feedIteration) deliver(changes []Change, cursor wire.Watermark) {
	if len(changes) == 0 && cursor.Timestamp == it.reported.Timestamp && cursor.Missing == it.reported.Missing && !it.hasEnded {
		return
	}
	page := ChangePage{Changes: changes}
	if it.reported = cursor; cursor.Timestamp > 0 {
		page.Cursor = Cursor(wire.FormatCursor(cursor, it.prefix))
	}
	if !it.yield(page, nil) {
		it.hasEnded = true
	}
}
