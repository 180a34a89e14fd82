//go:build unix

// The driver against real nodes.

package annulus_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"iter"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"annulus.invalid/annulus"
	"annulus.invalid/annulus/internal/wire"
)

func TestRealNodes(t *testing.T) {
	n := startNodes(t)
	run := func(name string, test func(*testing.T, *nodes)) { t.Run(name, func(t *testing.T) { test(t, n) }) }
	run("keys", testKeys)
	run("counters, watches and locks", testCoordination)
	run("routing", testRouting)
	run("last write wins", testLastWriteWins)
	run("siblings", testSiblings)
	run("batches and scans", testBatchesAndScans)
	run("large values", testLargeValues)
	run("items", testItems)
	run("feed", testFeed)
	run("lock queue", testLockQueue)
	run("locks after a rotation", testLocksFollowTheLogin)
	run("mirror", testMirror)
	run("expiry in a feed", testReportedExpiry)
	run("cancelled readers", testCancelledReaders)
	run("namespace created again", testNamespaceCreatedAgain)
	run("TLS and users", testTLSAndUsers)
	run("resumed scans", testResumedScans)
	config := n.create(t, "config", "--mode", "lww", "--changes", "1h")
	must(config.Put(ctx, "k", nil))
	copyAll(config, "")
	survivors := startSurvivors(t, n)
	run("pause and kill", testPauseAndKill)
	t.Run("mirrors without a node", survivors.test)
	t.Run("feed without a node", func(t *testing.T) { testFeedWithoutANode(t, n, config) })
	n.client.Close()
	noGoroutineRemains(t)
}

func succeed(t *testing.T, results []annulus.Result) []annulus.Result {
	t.Helper()
	for i, result := range results {
		if result.Err != nil {
			t.Fatalf("entry %d: %v", i, result.Err)
		}
	}
	return results
}

func refused(t *testing.T, err error, status annulus.Status, text string) {
	t.Helper()
	if is(t, err, annulus.ErrRefused, status); !strings.Contains(fmt.Sprint(err), text) {
		t.Errorf("%v must contain %q", err, text)
	}
}

func collect(entries iter.Seq2[annulus.Entry, error], name func(annulus.Entry) string) (names []string) {
	for entry, err := range entries {
		names = append(names, name(must(entry, err)))
	}
	return names
}

func testCoordination(t *testing.T, n *nodes) {
	ns := n.create(t, "coordination")
	next, stop := iter.Pull2(ns.Watch(ctx, "count"))
	defer stop()
	state := func() string {
		entry, err, _ := next()
		value, _ := must(entry, err).Value()
		return string(value)
	}
	equal(t, state(), "")
	equal(t, must(ns.Add(ctx, "count", -5, annulus.TTL(time.Hour))), -5)
	equal(t, state(), "-5")
	is(t, errorOf(ns.Add(ctx, "count", -1<<63)), annulus.ErrRefused, annulus.StatusOverflow)
	must(ns.Put(ctx, "count", nil, annulus.TTL(time.Millisecond)))
	equal(t, state(), "")

	first := must(ns.Lock(ctx, "lock", annulus.TTL(time.Hour), annulus.Owner("ann")))
	is(t, errorOf(ns.Add(ctx, "lock", 1)), annulus.ErrRefused, annulus.StatusNotInteger)
	waiter := make(chan *annulus.Lock)
	go func() { waiter <- must(ns.Lock(ctx, "lock", annulus.TTL(time.Hour))) }()
	is(t, errorOf(ns.Lock(ctx, "lock", annulus.MaxWait(50*time.Millisecond))), annulus.ErrConditionFalse)
	is(t, first.Unlock(), nil)
	second := <-waiter
	equal(t, second.Token() > first.Token(), true)
	is(t, second.Unlock(), nil)
}

func keyOf(entry annulus.Entry) string { return entry.Key }

// appendDot merges siblings by joining them.
func appendDot(current annulus.Entry) (value []byte, _ error) {
	for _, sibling := range current.Values {
		value = append(value, sibling.Data...)
	}
	return append(value, '.'), nil
}

func testKeys(t *testing.T, n *nodes) {
	ns := n.create(t, "keys", "--ttl", "1h")
	expiry := func() time.Time { return must(ns.Read(ctx, "k")).Values[0].Expires }
	is(t, errorOf(ns.Get(ctx, "k")), annulus.ErrNotFound)
	first := must(ns.Put(ctx, "k", []byte("a"), annulus.IfAbsent(), annulus.TTL(48*time.Hour), annulus.Durable(annulus.Quorum)))
	equal(t, time.Until(expiry()).Round(time.Hour), 48*time.Hour)
	var e *annulus.Error
	if _, err := ns.Put(ctx, "k", nil, annulus.IfAbsent()); !errors.As(err, &e) || e.Current != first.Version {
		t.Error(err)
	}
	for _, want := range []time.Time{time.Now().Add(time.Minute).Truncate(time.Millisecond), {}} {
		must(ns.Put(ctx, "k", []byte("b"), annulus.ExpiresAt(want)))
		equal(t, string(must(ns.Update(ctx, "k", appendDot))), "b.")
		equal(t, expiry(), want)
	}
	must(ns.Put(ctx, "past", nil, annulus.ExpiresAt(time.Unix(1, 0))))
	is(t, errorOf(ns.Get(ctx, "past")), annulus.ErrNotFound)
	is(t, errorOf(ns.Delete(ctx, "k", annulus.IfVersion(first.Version))), annulus.ErrConditionFalse)
	is(t, errorOf(ns.Put(ctx, "k", nil, annulus.Consistency(9))), annulus.ErrRefused, annulus.StatusBadRequest)
	must(ns.Delete(ctx, "k", annulus.Consistency(annulus.All)))
	equal(t, len(must(ns.Read(ctx, "k", annulus.Primary(2))).Values), 0)
	is(t, errorOf(n.client.Namespace(ctx, "missing")), annulus.ErrRefused, annulus.StatusNoNamespace)
	is(t, errorOf(n.client.Admin(ctx, "ns.drop", []byte(`{"name":"missing"}`))), annulus.ErrRefused, annulus.StatusFailed)
}

// Wrong routing causes no error, so this test reads the nodes' counters of forwarded requests.
func testRouting(t *testing.T, n *nodes) {
	ns := n.create(t, "routing", "--n", "1")
	forwarded := func() (sum int) {
		for _, address := range n.addresses[:3] {
			var stats struct{ Counters map[string]int }
			user, _, _ := strings.Cut(n.login, "@")
			single := nodes{program: n.program, directory: n.directory, addresses: n.addresses, login: user + "@" + address}
			must(0, json.Unmarshal([]byte(single.run(t, "stats", "--json")), &stats))
			sum += stats.Counters["forwarded"] + stats.Counters["hops_out"]
		}
		return sum
	}
	// The client needs a moment to fetch the new map and to connect to every shard.
	eventually(t, "under 1% of the requests are forwarded", func() bool {
		before := forwarded()
		for size := 1; size <= 4096; size += 1 + size/64 {
			is(t, errorOf(ns.Get(ctx, strings.Repeat("abcdefg", 600)[:size])), annulus.ErrNotFound)
		}
		return forwarded()-before < 3
	})
}

func testLastWriteWins(t *testing.T, n *nodes) {
	ns := n.create(t, "sloppy", "--availability", "ap")
	must(ns.Put(ctx, "k", []byte("a"), annulus.Consistency(annulus.All)))
	is(t, errorOf(ns.Put(ctx, "other", nil, annulus.IfAbsent())), annulus.ErrRefused)
	is(t, errorOf(ns.Update(ctx, "k", appendDot)), annulus.ErrRefused)
	equal(t, string(must(ns.Get(ctx, "k", annulus.Consistency(annulus.One)))), "a")
	is(t, errorOf(ns.Get(ctx, "other")), annulus.ErrNotFound)
}

func testSiblings(t *testing.T, n *nodes) {
	ns, all := n.create(t, "carts", "--mode", "siblings"), annulus.Consistency(annulus.All)
	for _, key := range []string{"j", "j", "k", "k"} {
		must(ns.Put(ctx, key, []byte("x"), all))
	}
	is(t, errorOf(ns.Get(ctx, "k")), annulus.ErrRefused, annulus.ErrSiblings)
	equal(t, collect(ns.Scan(ctx), func(e annulus.Entry) string { return fmt.Sprint(len(e.Values)) }), []int{2, 2})
	entry := must(ns.Read(ctx, "k"))
	is(t, errorOf(ns.Put(ctx, "j", nil, annulus.WithContext(entry.Context))), annulus.ErrRefused, annulus.StatusBadContext)
	must(ns.Put(ctx, "k", []byte("merged"), annulus.WithContext(entry.Context)))
	must(ns.Update(ctx, "j", appendDot))
	equal(t, string(must(ns.Get(ctx, "k")))+string(must(ns.Get(ctx, "j"))), "mergedxx.")
}

func testBatchesAndScans(t *testing.T, n *nodes) {
	ns := must(n.client.Namespace(ctx, "default"))
	var keys []string
	var puts, reads []annulus.Op
	for i := range 3000 {
		keys = append(keys, fmt.Sprintf("%04d", i))
		puts, reads = append(puts, annulus.PutOp(keys[i], []byte(keys[i]))), append(reads, annulus.ReadOp(keys[i]))
	}
	succeed(t, ns.Batch(ctx, puts))
	for i, result := range succeed(t, ns.Batch(ctx, reads)) {
		equal(t, string(must(result.Entry.Value())), keys[i])
	}
	scanned := collect(ns.Scan(ctx, annulus.KeysOnly()), keyOf)
	slices.Sort(scanned)
	equal(t, scanned, keys)
	equal(t, len(collect(ns.Scan(ctx, annulus.Limit(700)), keyOf)), 700)

	results := n.create(t, "ordered").Batch(ctx, []annulus.Op{
		annulus.PutOp("a", []byte("1")), annulus.ReadOp("a"), annulus.PutOp("", nil), annulus.PutOp("b", nil), annulus.PutOp("c", nil),
		annulus.PutOp("a", nil, annulus.IfAbsent()), annulus.DeleteOp("a"), annulus.ReadOp("a"), annulus.ReadOp("c"),
	})
	is(t, results[2].Err, annulus.ErrRefused)
	is(t, results[5].Err, annulus.ErrConditionFalse)
	equal(t, results[1].Entry.Values[0].Version, results[0].Written.Version)
	equal(t, []any{len(results[7].Entry.Values), results[7].Err, len(results[8].Entry.Values)}, []any{0, nil, 1})
}

func testLargeValues(t *testing.T, n *nodes) {
	ns := n.create(t, "large")
	value := bytes.Repeat([]byte("0123456789abcde"), 70_000)
	var ops []annulus.Op
	for _, size := range []int{0, 32768 - 17, 32768 - 16, 2*32760 - 17, 1 << 20} {
		ops = append(ops, annulus.PutOp("k", value[:size]), annulus.ReadOp("k"))
		must(ns.Put(ctx, "k", value[:size]))
		equal(t, bytes.Equal(must(ns.Get(ctx, "k")), value[:size]), true)
	}
	// The results of these reads exceed what a batch may return.
	for _, result := range succeed(t, ns.Batch(ctx, append(ops, slices.Repeat(ops[9:], 11)...)))[9:] {
		equal(t, bytes.Equal(must(result.Entry.Value()), value[:1<<20]), true)
	}
	is(t, errorOf(ns.Put(ctx, "k", value[:1<<20+1])), annulus.ErrRefused, annulus.StatusTooBig)
}

func testItems(t *testing.T, n *nodes) {
	ns := n.create(t, "chat", "--items", "--mode", "siblings")
	var items []string
	var puts []annulus.Op
	for i := range 250 {
		// The values make a range span several pages.
		items = append(items, fmt.Sprintf("%03d", i))
		puts = append(puts, annulus.PutOp(annulus.ItemKey("room", items[i]), make([]byte, 5000)))
	}
	succeed(t, ns.Batch(ctx, append(puts, annulus.PutOp(annulus.ItemKey("other", "\xff\xff"), nil))))
	read := func(group string, bounds annulus.Bounds, opts ...annulus.Option) []string {
		return collect(ns.Range(ctx, group, bounds, opts...), annulus.Entry.Item)
	}
	equal(t, read("room", annulus.Bounds{}), items)
	reversed := read("room", annulus.Bounds{}, annulus.Reverse())
	slices.Reverse(reversed)
	equal(t, reversed, items)
	equal(t, read("room", annulus.Bounds{From: "105", Prefix: "10"}), items[105:110])
	equal(t, read("room", annulus.Bounds{To: "100"}, annulus.Reverse(), annulus.Limit(2)), []string{"099", "098"})
	equal(t, read("room", annulus.Bounds{From: "2", To: "1"}), []string{})
	equal(t, must(ns.DeleteRange(ctx, "room", annulus.Bounds{From: "010"})), 240)
	equal(t, read("room", annulus.Bounds{}), items[:10])
	equal(t, must(ns.DeleteGroup(ctx, "room")), 10)
	equal(t, read("other", annulus.Bounds{Prefix: "\xff"}), []string{"\xff\xff"})
	is(t, errorOf(ns.Get(ctx, "room")), annulus.ErrRefused, annulus.StatusItemsMismatch)
	must(ns.Put(ctx, annulus.ItemKey("g", strings.Repeat("i", 4093)), nil))
	refused(t, errorOf(ns.Get(ctx, annulus.ItemKey("g", strings.Repeat("i", 4094)))), annulus.StatusTooBig, "limit is 4094")
}

type mirror map[string]annulus.Change

func (m mirror) apply(page annulus.ChangePage) {
	for _, change := range page.Changes {
		if change.Version.Compare(m[change.Key].Version) > 0 {
			m[change.Key] = change
		}
	}
}

func testFeed(t *testing.T, n *nodes) {
	ctx, cancel := context.WithTimeout(ctx, 2*patience)
	defer cancel()
	ns, copied := n.create(t, "orders", "--changes", "1h"), mirror{}
	catchUp := func(since annulus.Cursor) (cursor annulus.Cursor, _ error) {
		for page, err := range ns.Changes(ctx, since, annulus.KeyPrefix("o")) {
			if err != nil {
				return "", err
			}
			copied.apply(page)
			cursor = page.Cursor
		}
		return cursor, nil
	}
	puts := []annulus.Op{annulus.PutOp("x", nil)}
	for i := range 300 {
		puts = append(puts, annulus.PutOp(fmt.Sprint("o", i), make([]byte, 10_000)))
	}
	succeed(t, ns.Batch(ctx, puts))
	cursor := must(catchUp(""))
	equal(t, len(copied), 300)

	// The command line and the driver accept each other's cursors.
	output := n.run(t, "changes", "--ns", "orders", "--prefix", "o", "--since", string(cursor))
	var last struct{ Cursor annulus.Cursor }
	must(0, json.Unmarshal([]byte(output[strings.LastIndexByte(output, '\n')+1:]), &last))
	equal(t, wire.FormatCursor(must(wire.ParseCursor(string(last.Cursor), "o")), "o"), last.Cursor)
	must(ns.Delete(ctx, "o7"))
	clear(copied)
	cursor = must(catchUp(last.Cursor))
	equal(t, []any{slices.Collect(maps.Keys(copied)), copied["o7"].Deleted}, []any{[]string{"o7"}, true})

	var written annulus.Written
	for page, err := range ns.Changes(ctx, cursor, annulus.KeyPrefix("o"), annulus.Follow()) {
		if copied.apply(must(page, err)); written.Version.Timestamp == 0 {
			written = must(ns.Put(ctx, "onew", nil))
		} else if copied["onew"].Version == written.Version {
			break
		}
	}
	late, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	for _, err := range ns.Changes(lateContext{late, time.Now().Add(50 * time.Millisecond)}, cursor, annulus.KeyPrefix("o"), annulus.Follow()) {
		if err != nil {
			is(t, err, annulus.ErrNotStarted, context.DeadlineExceeded)
		}
	}
	equal(t, late.Err(), context.DeadlineExceeded)
	n.run(t, "ns", "truncate", "orders")
	is(t, errorOf(catchUp(cursor)), annulus.ErrRefused, annulus.ErrCursorInvalid, annulus.StatusCursorOtherNamespace)
}

// A reader whose context is cancelled at any time ends with that error or with all keys, and its cursor skips nothing.
func testCancelledReaders(t *testing.T, n *nodes) {
	const rounds = 40
	ns, copied := n.create(t, "cancelled", "--items", "--changes", "1h"), mirror{}
	var cursor annulus.Cursor
	readFeed := func(ctx context.Context) (int, error) {
		for page, err := range ns.Changes(ctx, cursor) {
			if err != nil {
				return 0, err
			}
			copied.apply(page)
			cursor = page.Cursor
		}
		return len(copied), nil
	}
	count := func(entries iter.Seq2[annulus.Entry, error]) (count int, err error) {
		for _, err = range entries {
			count++
		}
		return count, err
	}
	must(readFeed(ctx))
	for round := range rounds {
		must(ns.Put(ctx, annulus.ItemKey("g", fmt.Sprint(round)), make([]byte, 60_000)))
		for _, read := range []func(context.Context) (int, error){
			readFeed,
			func(ctx context.Context) (int, error) { return count(ns.Scan(ctx)) },
			func(ctx context.Context) (int, error) { return count(ns.Range(ctx, "g", annulus.Bounds{})) },
		} {
			short, cancel := context.WithCancel(ctx)
			time.AfterFunc(10*time.Microsecond<<(round%13), cancel)
			if found, err := read(short); err != nil {
				is(t, err, annulus.ErrNotStarted, context.Canceled)
			} else {
				equal(t, found, round+1)
			}
		}
	}
	equal(t, must(readFeed(ctx)), rounds)
}

func testNamespaceCreatedAgain(t *testing.T, n *nodes) {
	ns := n.create(t, "again", "--mode", "lww")
	must(ns.Put(ctx, "k", nil))
	must(n.client.Admin(ctx, "ns.drop", []byte(`{"name":"again"}`)))
	must(n.client.Admin(ctx, "ns.create", []byte(`{"name":"again","settings":{"mode":"linearizable"}}`)))
	eventually(t, "the handle has switched", func() bool { return errorOf(ns.Get(ctx, "k")) == annulus.ErrNotFound })
	must(ns.Put(ctx, "k", nil, annulus.IfAbsent()))

	n.run(t, "ns", "drop", "again", "--yes")
	items := n.create(t, "again", "--items")
	equal(t, items.HasItems(), true)
	refused(t, errorOf(ns.Get(ctx, "k")), annulus.StatusNoNamespace, "again with ordered items; open it again")
	refused(t, errorOf(ns.DeleteGroup(ctx, "g")), annulus.StatusNoNamespace, "open it again")

	// No reply has shown this change to the client when it refuses the key.
	n.run(t, "ns", "drop", "again", "--yes")
	n.run(t, "ns", "create", "again")
	refused(t, errorOf(items.Get(ctx, "k")), annulus.StatusNoNamespace, "again without ordered items; open it again")
	is(t, errorOf(ns.Get(ctx, "k")), annulus.ErrNotFound)
}

func testTLSAndUsers(t *testing.T, n *nodes) {
	caFile := filepath.Join(t.TempDir(), "ca.pem")
	must(0, os.WriteFile(caFile, []byte(n.run(t, "cert", "ca")), 0o600))
	block, _ := pem.Decode(must(os.ReadFile(caFile)))
	pinned := fmt.Sprintf("/?ca=%x", sha256.Sum256(must(x509.ParseCertificate(block.Bytes)).RawSubjectPublicKeyInfo))
	wrongPin := "/?ca=" + strings.Repeat("0", 64)
	login := n.run(t, "user", "add", "reader", "--read", "default")

	must(n.connect(t, login+wrongPin, annulus.Config{CAFile: caFile}).Namespace(ctx, "default"))
	slow := &annulus.Config{ConnectTimeout: patience}
	is(t, errorOf(annulus.Connect(ctx, login+wrongPin, slow)), annulus.ErrRefused)
	refused(t, errorOf(annulus.Connect(ctx, n.addresses[0], slow)), annulus.StatusDenied, "as the address")
	elsewhere := &annulus.Config{ConnectTimeout: patience, DataCentre: "moon"}
	refused(t, errorOf(annulus.Connect(ctx, n.login, elsewhere)), annulus.StatusBadRequest, `"moon"; the cluster has ["d`)
	slow.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
	is(t, errorOf(annulus.Connect(ctx, login, slow)), annulus.ErrRefused)

	client := n.connect(t, login+pinned, annulus.Config{})
	ns := must(client.Namespace(ctx, "default"))
	is(t, errorOf(ns.Get(ctx, "absent")), annulus.ErrNotFound)
	is(t, errorOf(ns.Put(ctx, "absent", nil)), annulus.ErrRefused, annulus.StatusDenied)
	is(t, errorOf(client.Admin(ctx, "ns.list", nil)), annulus.ErrRefused, annulus.StatusDenied)

	must(0, client.SetLogin(ctx, n.run(t, "user", "rotate", "reader", "--old-for", "0s")+pinned))
	for i := range 20 {
		is(t, errorOf(ns.Get(ctx, fmt.Sprint("absent", i))), annulus.ErrNotFound)
	}

	mistyped := "annulus://reader:" + strings.Repeat("0", 40) + "@" + n.addresses[0]
	refused(t, client.SetLogin(ctx, mistyped), annulus.StatusDenied, "wrong secret")
	is(t, errorOf(ns.Get(ctx, "absent")), annulus.ErrNotFound)
	must(0, client.SetLogin(ctx, n.run(t, "user", "rotate", "reader")))
	is(t, errorOf(ns.Get(ctx, "absent")), annulus.ErrNotFound)
	n.run(t, "user", "drop", "reader")
	eventually(t, "the login is revoked", func() bool {
		if _, err := ns.Get(ctx, "absent"); err != annulus.ErrNotFound {
			is(t, err, annulus.ErrRefused, annulus.StatusDenied)
			return true
		}
		return false
	})
}

// Every append that succeeds must be applied exactly once, although the driver resends writes.
func testPauseAndKill(t *testing.T, n *nodes) {
	ns := n.create(t, "counters")
	var stop atomic.Bool
	var applied, perhaps [8]atomic.Int64
	var callers sync.WaitGroup
	defer callers.Wait()
	defer stop.Store(true)
	for caller := range 2 * len(applied) {
		callers.Go(func() {
			for key := caller % len(applied); !stop.Load(); {
				if _, err := ns.Update(ctx, fmt.Sprint(key), appendDot); err == nil {
					applied[key].Add(1)
				} else if errors.Is(err, annulus.ErrMayBeApplied) {
					perhaps[key].Add(1)
				} else if errors.Is(err, annulus.ErrRefused) {
					t.Error(err)
					return
				}
			}
		})
	}
	awaitProgress := func(what string) {
		for key := range applied {
			before := applied[key].Load()
			eventually(t, "every key is written "+what, func() bool { return applied[key].Load() > before+2 })
		}
	}
	awaitProgress("at the start")
	n.processes[0].Process.Signal(syscall.SIGSTOP)
	awaitProgress("during a pause")
	n.processes[0].Process.Signal(syscall.SIGCONT)
	n.kill(1)
	awaitProgress("after a kill")
	n.start(1)
	n.awaitReady(t, 1)
	n.kill(2)
	awaitProgress("after a restart")
	stop.Store(true)
	callers.Wait()
	for key := range applied {
		size, least := int64(len(must(ns.Get(ctx, fmt.Sprint(key))))), applied[key].Load()
		if size < least || size > least+perhaps[key].Load() {
			t.Errorf("key %d: %d appends, but %d succeeded and %d may have", key, size, least, perhaps[key].Load())
		}
	}
}
