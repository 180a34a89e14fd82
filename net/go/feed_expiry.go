// A feed's reader with a tracker, for the option ReportExpiry and for mirrors.
//
// One batch of due keys is read at a time, alongside the feed's requests, so a slow read delays no other change.

package annulus

import (
	"errors"
	"time"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/feed"
	"annulus.invalid/annulus/internal/wire"
)

const dueKeysMax = 1000 // In one batch.

type expiryReader struct {
	*feedReader
	tracker    *feed.Tracker
	checked    chan dueBatch
	isChecking bool

	hasCaughtUp bool          // The lanes have caught up at some time. A reader that only follows never does.
	isComplete  bool          // The keys that were due at that time have been read too.
	progressAt  time.Duration // When the lanes caught up, or a key last expired.
}

type dueBatch struct {
	checks []feed.Check
	reads  []batchEntry
}

// A trackedStep is the result of one reply of the feed, or of one batch of reads.
type trackedStep struct{ changes, renewals []Change }

func newExpiryReader(reader *feedReader, tracker *feed.Tracker) *expiryReader {
	return &expiryReader{feedReader: reader, tracker: tracker, checked: make(chan dueBatch, 1)}
}

func (r *expiryReader) next() (step trackedStep, err error) {
	r.request()
	select {
	case f := <-r.fetched:
		var records []wire.Record
		records, err = r.accept(f)
		step = track(r.tracker, records)
	case batch := <-r.checked:
		r.isChecking = false
		step.changes, err = r.confirm(batch)
	}
	if err != nil {
		return trackedStep{}, err
	}
	cursor := r.lanes.Cursor()
	r.tracker.Forget(cursor.Timestamp)
	// While the reader completes, no further keys become due, or a steady stream of them would keep it from ending.
	if !r.hasCaughtUp || r.isComplete {
		r.tracker.Reach(cursor.Reach())
	}
	if !r.hasCaughtUp && r.lanes.CaughtUp() {
		r.hasCaughtUp, r.progressAt = true, cluster.Now()
	}
	r.isComplete = r.isComplete || (r.hasCaughtUp && r.tracker.IsSettled())
	r.check()
	return step, nil
}

func track(tracker *feed.Tracker, records []wire.Record) (step trackedStep) {
	for _, record := range records {
		switch effect, expiryMs := tracker.Apply(record); effect {
		case feed.Changed:
			step.changes = append(step.changes, newChange(record))
		case feed.Renewed:
			step.renewals = append(step.renewals, newChange(record))
		case feed.Expired:
			step.changes = append(step.changes, newExpiry(string(record.Key), wire.Value{Version: record.Version, ExpiryMs: expiryMs}))
		}
	}
	return step
}

func newExpiry(key string, value wire.Value) Change {
	return Change{Key: key, Deleted: true, Expired: true, Value: newValue(value)}
}

// check starts to read the due keys, unless a batch is under way.
func (r *expiryReader) check() {
	if r.isChecking {
		return
	}
	checks := r.tracker.TakeDue(cluster.Now(), dueKeysMax)
	if r.isChecking = len(checks) > 0; !r.isChecking {
		return
	}
	reads := make([]batchEntry, len(checks))
	for i, check := range checks {
		op := wire.Op{Verb: wire.OpGet, Key: check.Key, Flags: wire.VersionOnly | wire.NoContext}
		reads[i].request = request{opcode: op.Verb, op: op, ns: r.ns, info: r.info, pinned: true}
	}
	ctx, timeout := r.ctx, r.timeout
	r.spawn(func() {
		r.ns.runBatch(ctx, reads, timeout)
		r.checked <- dueBatch{checks, reads}
	})
}

// confirm returns the expiries that a batch has shown. It fails if the reader cannot complete.
func (r *expiryReader) confirm(batch dueBatch) (expiries []Change, _ error) {
	var failure error
	now := cluster.Now()
	for i, check := range batch.checks {
		read := &batch.reads[i]
		if read.err != nil {
			failure = read.err
			r.tracker.Postpone(check, now)
			continue
		}
		var found wire.Version
		if read.read.Count > 0 {
			found = read.read.Next().Version
		}
		if r.tracker.Confirm(check, found, now) {
			r.progressAt, expiries = now, append(expiries, newExpiry(check.Key, check.Value))
		}
	}
	if failure == nil {
		return expiries, nil
	}
	if r.onFailure != nil {
		r.onFailure(failure)
	}
	isFinal := len(expiries) == 0 && (errors.Is(failure, ErrRefused) || now-r.progressAt >= feedRetryTime)
	if isFinal && r.hasCaughtUp && !r.isEndless && !r.tracker.IsSettled() {
		return nil, failure
	}
	return expiries, nil
}
