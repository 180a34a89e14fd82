// The comparison of entries.

package annulus_test

import (
	"reflect"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"annulus.invalid/annulus"
	"annulus.invalid/annulus/internal/wire"
)

func TestReadsOfAnUnchangedKeyAreEqual(t *testing.T) {
	var asOf atomic.Uint64
	m := newMock(func(int) *mockReply {
		body := []byte{8: 1, 16: 1, 47: 0}
		le.PutUint64(body, asOf.Add(1<<32))
		return &mockReply{wire.OK, body}
	}, "")
	for _, omits := range []bool{false, true} {
		config := annulus.Config{DialContext: m.dial, Timeout: patience, ConnectTimeout: patience, OmitAsOf: omits}
		client := must(annulus.Connect(ctx, "node1", &config))
		defer client.Close()
		ns := must(client.Namespace(ctx, "default"))
		first, second := must(ns.Read(ctx, "k")), must(ns.Read(ctx, "k"))
		equal(t, first.Equal(second), true)
		equal(t, reflect.DeepEqual(first, second), omits)
		equal(t, second.AsOf.After(first.AsOf), !omits)
	}
}

func TestEntryEqualNoticesEveryOtherChange(t *testing.T) {
	entry := annulus.Entry{Key: "k", Values: []annulus.Value{{}}}
	for _, change := range []func(*annulus.Entry){
		func(e *annulus.Entry) { e.Key = "other" },
		func(e *annulus.Entry) { e.Context = []byte{1} },
		func(e *annulus.Entry) { e.Values = nil },
		func(e *annulus.Entry) { e.Values[0].Data = []byte{1} },
		func(e *annulus.Entry) { e.Values[0].Version.Origin++ },
		func(e *annulus.Entry) { e.Values[0].Expires = time.Unix(1, 0) },
	} {
		changed := entry
		changed.Values = slices.Clone(entry.Values)
		change(&changed)
		equal(t, entry.Equal(changed), false)
	}
}
