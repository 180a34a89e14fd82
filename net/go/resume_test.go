//go:build unix

// Scans and feeds that continue later, against real nodes.

package annulus_test

import (
	"fmt"
	"testing"
	"time"

	"annulus.invalid/annulus"
)

func testResumedScans(t *testing.T, n *nodes) {
	ns, other := n.create(t, "resumed"), must(n.client.Namespace(ctx, "default"))
	for i := range 21 {
		must(ns.Put(ctx, fmt.Sprint(i), nil, annulus.TTL(time.Hour)))
	}
	for range 2 {
		must(ns.Update(ctx, "20", func(annulus.Entry) ([]byte, error) { return nil, annulus.ErrDeleteKey }))
	}
	keys, count := map[string]bool{}, 0
	for index := range 3 {
		var position annulus.ScanPosition
		for segment, hasMore := annulus.Segment(index, 3), true; hasMore; {
			hasMore = false
			for page, err := range ns.ScanPages(ctx, position, segment, annulus.PageSize(2)) {
				for _, entry := range must(page, err).Entries {
					keys[entry.Key], count = true, count+1
				}
				position, hasMore = page.Next, true
				break
			}
			for _, err := range other.ScanPages(ctx, position, segment) {
				refused(t, err, annulus.StatusBadRequest, "invalid position")
			}
		}
	}
	equal(t, []int{len(keys), count}, []int{20, 20})
	eventually(t, "a read reports its freshness", func() bool {
		entry := must(ns.Read(ctx, "0", annulus.MaxStaleness(time.Minute), annulus.StaleOK()))
		return time.Since(entry.AsOf).Abs() < time.Minute
	})
}

func copyAll(ns *annulus.Namespace, cursor annulus.Cursor, opts ...annulus.Option) (annulus.Cursor, mirror) {
	copied := mirror{}
	for page, err := range ns.Changes(ctx, cursor, opts...) {
		copied.apply(must(page, err))
		cursor = page.Cursor
	}
	return cursor, copied
}

func testFeedWithoutANode(t *testing.T, n *nodes, ns *annulus.Namespace) {
	for page, err := range ns.Changes(ctx, "") {
		if len(must(page, err).Changes) > 0 {
			break
		}
	}
	cursor, copied := copyAll(ns, "", annulus.AllowMissingNodes())
	equal(t, []any{len(copied), len(cursor.MissingNodes()) > 0}, []any{1, true})
	n.run(t, "changes", "--ns", "config", "--allow-missing-nodes", "--since", string(cursor))
	must(ns.Put(ctx, "later", nil))
	_, copied = copyAll(ns, cursor, annulus.AllowMissingNodes())
	equal(t, copied["later"].Key, "later")
}
