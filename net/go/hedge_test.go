// The races between the attempts of a call, and what an application sees while one node fails.

package annulus_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"sync"
	"testing"
	"time"

	"annulus.invalid/annulus"
	"annulus.invalid/annulus/internal/wire"
)

// A step delays the reply to one attempt. Without a reply of its own, the attempt is executed on arrival.
type step struct {
	after time.Duration
	reply *mockReply
}

// script handles the first attempts. All others succeed at once.
func (v *virtual) script(steps ...step) {
	v.respond = func(i int, a arrival) *mockReply {
		reply := a.execute(0)
		if i < len(steps) {
			if v.sleep(steps[i].after); steps[i].reply != nil {
				return steps[i].reply
			}
		}
		return reply
	}
}

// trace lists the node, the millisecond and the flags of each attempt: key, repeated, direct, floor only, or cap.
func (v *virtual) trace() string {
	var words []string
	for _, a := range v.seen() {
		word, hasBounds := fmt.Sprint(a.node, "@", a.at.Milliseconds()), a.Flags&wire.WithBounds != 0
		for i, isSet := range []bool{
			a.Flags&wire.WithOnce != 0 && !hasBounds, a.Flags&wire.Repeated != 0, a.Flags&wire.Direct != 0,
			hasBounds && a.cap() == math.MaxUint64, hasBounds && a.cap() != math.MaxUint64,
		} {
			if isSet {
				word += "krdfc"[i : i+1]
			}
		}
		words = append(words, word)
	}
	return strings.Join(words, " ")
}

func TestRacesOfOneWrite(t *testing.T) {
	const lww, exact = wire.LWW, wire.Linearizable
	none, ifAbsent, ifVersion := annulus.Option{}, annulus.IfAbsent(), annulus.IfVersion(annulus.Version{})
	isFalse, unknown, oldID := written(wire.ConditionFalse, 1), failure(128), failure(wire.OldID)
	lost, late, errFalse := step{never, nil}, step{30 * ms, nil}, annulus.ErrConditionFalse
	for _, c := range []struct {
		name   string
		mode   wire.Mode
		option annulus.Option
		steps  []step
		trace  string
		endMs  int
		err    error
	}{
		{"hedge wins", exact, none, []step{lost}, "1@0k 2@20krd", 20, nil},
		{"first attempt wins", exact, none, []step{late, lost}, "1@0k 2@20krd", 30, nil},
		{"refused hedge", exact, none, []step{late, {0, failure(wire.BadRequest)}}, "1@0k 2@20krd", 30, nil},
		{"level all", exact, annulus.Consistency(annulus.All), []step{late}, "1@0k", 30, nil},
		{"free move", exact, none, []step{{0, detailed(wire.Unavailable, 100, 0)}}, "1@0k 2@0kd", 0, nil},
		{"stored refusal", exact, ifAbsent, []step{lost, {0, isFalse}}, "1@0k 2@20krd", 20, errFalse},
		{"stored refusal after unknown", exact, ifAbsent, []step{{0, unknown}, {0, isFalse}}, "1@0k 2@0krd", 0, errFalse},
		{"unstored refusal", exact, ifAbsent, []step{{30 * ms, isFalse}, late}, "1@0k 2@20krd", 50, nil},
		{"unstored refusal after unknown", exact, ifAbsent, []step{{30 * ms, isFalse}, {0, unknown}}, "1@0k 2@20krd 1@30kr", 30, nil},
		{"false version", exact, ifVersion, []step{{30 * ms, isFalse}, lost}, "1@0k 2@20krd", 30, errFalse},
		{"old ID before a later attempt", exact, none, []step{{30 * ms, oldID}, late}, "1@0k 2@20krd", 50, nil},
		{"old ID after unknown", exact, none, []step{{30 * ms, oldID}, {0, unknown}}, "1@0k 2@20krd", 30, annulus.ErrMayBeApplied},
		{"old ID of both", exact, none, []step{{30 * ms, oldID}, {0, oldID}}, "1@0k 2@20krd 2@30d", 30, nil},
		{"fence", exact, ifAbsent, []step{lost, {0, detailed(wire.OldID, 0, 1)}, {0, isFalse}}, "1@0k 2@20krd 2@20kd", 20, errFalse},
		{"repeated write", lww, none, []step{lost}, "1@0c 2@20c", 20, nil},
		{"OK before a later OK", lww, none, []step{late, late}, "1@0c 2@20c", 50, nil},
		{"OK before a refusal", lww, none, []step{late, {30 * ms, failure(wire.BadRequest)}}, "1@0c 2@20c", 50, nil},
		{"OK before silence", lww, none, []step{late, lost}, "1@0c 2@20c 1@60c", 60, nil},
		{"OK after unknown", lww, none, []step{late, {0, unknown}}, "1@0c 2@20c 1@30c", 30, nil},
		{"OK is never final", lww, none, []step{late, lost, lost}, "1@0c 2@20c 1@60c", 1000, annulus.ErrMayBeApplied},
		{"lww condition", lww, ifAbsent, []step{late}, "1@0f", 30, nil},
		{"siblings", siblings, none, []step{{30 * ms, unknown}}, "1@0", 30, annulus.ErrMayBeApplied},
	} {
		for _, form := range []string{"single", "batch"} {
			inVirtualTime(t, c.name+"/"+form, c.mode, func(t *testing.T, v *virtual) {
				v.dataCentres = []string{"a", "a", "b"}
				v.script(c.steps...)
				var err error
				if ns := v.open(true); form == "batch" {
					err = ns.Batch(ctx, []annulus.Op{annulus.PutOp("key", []byte("v"), c.option)})[0].Err
				} else {
					_, err = ns.Put(ctx, "key", []byte("v"), c.option)
				}
				is(t, err, c.err)
				equal(t, []any{v.trace(), v.now().Milliseconds()}, []any{c.trace, c.endMs})
				seen := v.seen()
				for i, a := range seen[1:] {
					if (c.mode == lww && a.floor() < seen[i].cap()) || (a.Flags&wire.Repeated != 0 && a.Once != seen[i].Once) {
						t.Errorf("%v follows %v", a.Once, seen[i].Once)
					}
				}
			})
		}
	}
}

func TestBounds(t *testing.T) {
	inVirtualTime(t, "a cancelled write raises the floor until it lapses", wire.LWW, func(t *testing.T, v *virtual) {
		v.script(step{never, nil})
		ns := v.open(true)
		cancelled, cancel := context.WithCancel(ctx)
		time.AfterFunc(ms, cancel)
		is(t, errorOf(ns.Put(cancelled, "k", nil)), annulus.ErrMayBeApplied)
		version := must(ns.Delete(ctx, "k")).Version
		must(ns.Delete(ctx, "k"))
		v.sleep(2 * time.Second)
		must(ns.Delete(ctx, "k"))
		seen := v.seen()
		equal(t, []uint64{seen[1].floor(), seen[2].floor(), seen[3].floor()}, []uint64{seen[0].cap(), version.Timestamp, 0})
	})
	inVirtualTime(t, "a refusal corrects the estimate", wire.LWW, func(t *testing.T, v *virtual) {
		v.respond = func(_ int, a arrival) *mockReply { return a.execute(250 * ms) }
		must(v.open(true).Put(ctx, "k", nil))
		equal(t, []any{v.trace(), v.seen()[1].floor()}, []any{"1@0c 1@0c", 0})
	})
	inVirtualTime(t, "a single replica needs no cap", wire.LWW, func(t *testing.T, v *virtual) {
		v.dataCentres = []string{"a"}
		v.script(step{0, failure(128)})
		is(t, errorOf(v.open(true).Put(ctx, "k", nil)), annulus.ErrMayBeApplied)
		equal(t, v.trace(), "1@0f")
	})
	inVirtualTime(t, "detours keep the order without the option", wire.LWW, func(t *testing.T, v *virtual) {
		v.script(step{30 * ms, nil})
		ns := v.open(false)
		first := must(ns.Put(ctx, "k", nil)).Version
		must(ns.Put(ctx, "other", nil, annulus.IfAbsent()))
		second := must(ns.Put(ctx, "k", nil)).Version
		for _, pause := range []time.Duration{240 * ms, 2000 * ms} {
			v.sleep(pause)
			must(ns.Put(ctx, "k", nil))
		}
		equal(t, v.trace(), "1@0 1@30 2@30f 1@270f 1@2270")
		equal(t, v.seen()[2].floor() >= first.Timestamp && v.seen()[3].floor() == second.Timestamp, true)
	})
	inVirtualTime(t, "a cap counts from the sending", wire.LWW, func(t *testing.T, v *virtual) {
		v.dataCentres, v.window = []string{"a", "b"}, 1
		v.script(step{90 * ms, nil})
		ns := v.open(true)
		ns.Get(ctx, "k", annulus.Timeout(ms))
		must(ns.Put(ctx, "k", nil))
		equal(t, v.trace(), "1@0 1@90c")
	})
}

func TestIdempotencyKeys(t *testing.T) {
	inVirtualTime(t, "only writers of one key differ", wire.Linearizable, func(t *testing.T, v *virtual) {
		v.respond = func(_ int, a arrival) *mockReply { v.sleep(ms); return a.execute(0) }
		ns := v.open(false)
		var calls sync.WaitGroup
		for i := range 100 {
			calls.Go(func() { must(ns.Put(ctx, "hot", nil)) })
			calls.Go(func() {
				op := annulus.PutOp(fmt.Sprint(i), nil)
				ns.Batch(ctx, []annulus.Op{op, op})
				must(ns.Delete(ctx, fmt.Sprint(i)))
			})
		}
		calls.Wait()
		numbers := map[string]uint64{}
		for _, a := range v.seen() {
			slot := fmt.Sprint(a.Key, " ", a.Once.Client)
			equal(t, a.Once.Number > numbers[slot], true)
			numbers[slot] = a.Once.Number
		}
		equal(t, len(numbers), 200)
	})
	inVirtualTime(t, "a distant fence affects one call", wire.Linearizable, func(t *testing.T, v *virtual) {
		fence := wallUs() + 20e6
		v.script(step{0, detailed(wire.OldID, 0, fence)})
		ns := v.open(false)
		must(ns.Put(ctx, "k", nil, annulus.IfAbsent()))
		must(ns.Put(ctx, "k", nil))
		again, next := v.seen()[1].Once, v.seen()[2].Once
		equal(t, again.Number > fence && next.Number < fence && next.Client != again.Client, true)
	})
}

func TestHedging(t *testing.T) {
	inVirtualTime(t, "of a page", wire.LWW, func(t *testing.T, v *virtual) {
		v.script(step{never, nil}, step{never, nil})
		for _, err := range v.open(false).Scan(ctx) {
			t.Error(err)
		}
		equal(t, v.trace(), "1@0 2@20 3@60")
	})
	inVirtualTime(t, "moves an unsent write", siblings, func(t *testing.T, v *virtual) {
		v.window = 1
		v.script(step{never, nil})
		ns := v.open(false)
		ns.Get(ctx, "k", annulus.Timeout(ms))
		must(ns.Put(ctx, "k", nil))
		equal(t, v.trace(), "1@0 2@21")
	})
	inVirtualTime(t, "does not wait for a handshake", siblings, func(t *testing.T, v *virtual) {
		v.stall = func(node int) {
			if node == 2 {
				v.sleep(never)
			}
		}
		ns := v.open(false)
		v.stop(1)
		v.sleep(ms)
		must(ns.Put(ctx, "k", nil))
		equal(t, v.trace(), "3@21")
	})
	inVirtualTime(t, "begins after an upgrade", wire.LWW, func(t *testing.T, v *virtual) {
		features := v.features.Swap(0)
		v.script(step{30 * ms, failure(wire.Busy)}, step{}, step{}, step{never, nil})
		ns := v.open(true)
		time.AfterFunc(ms, func() { v.features.Store(features) })
		for range 3 {
			is(t, errorOf(ns.Get(ctx, "k")), annulus.ErrNotFound)
			v.sleep(ms)
		}
		equal(t, v.seen()[1].at >= 30*ms && v.now() < 50*ms, true)
	})
	inVirtualTime(t, "ranks an unavailable node last", wire.LWW, func(t *testing.T, v *virtual) {
		v.script(step{0, failure(wire.Unavailable)}, step{0, failure(wire.Busy)}, step{0, failure(wire.Busy)}, step{never, nil})
		is(t, errorOf(v.open(false).Get(ctx, "k")), annulus.ErrNotFound)
		equal(t, []int{v.seen()[3].node, v.seen()[4].node}, []int{2, 3})
	})
	inVirtualTime(t, "passes a node that lacks the namespace", wire.LWW, func(t *testing.T, v *virtual) {
		v.script(step{never, nil}, step{ms, failure(wire.NoNamespace)})
		is(t, errorOf(v.open(false).Get(ctx, "k")), annulus.ErrNotFound)
		equal(t, v.trace(), "1@0 2@20 3@21")
	})
	inVirtualTime(t, "leaves a stalled disk without the budget", wire.Linearizable, func(t *testing.T, v *virtual) {
		v.respond = func(_ int, a arrival) *mockReply {
			if a.Key == "drain" {
				v.sleep(30 * ms)
			} else if a.Key == "stalled" && a.node == 1 {
				v.sleep(never)
			}
			if a.Verb == wire.OpGet {
				return failure(wire.BadRequest) // This ends the silence, but earns no hedge.
			}
			return a.execute(0)
		}
		worst := v.load(v.open(false), 300, ms, func(ns *annulus.Namespace, i int) error {
			switch {
			case i < 10:
				ns.Get(ctx, "drain")
			case i >= 20 && i < 60 && i%8 != 0:
				return errorOf(ns.Put(ctx, "stalled", nil))
			default:
				ns.Get(ctx, "k")
			}
			return nil
		})
		equal(t, worst, 80*ms)
	})
	for answers, earned := range map[int]int{0: 1, 500: 10} {
		inVirtualTime(t, fmt.Sprint("keeps a reserve for stuck attempts after ", answers), wire.LWW, func(t *testing.T, v *virtual) {
			v.dataCentres = []string{"a", "a"}
			ns := v.open(false)
			for range answers {
				must(ns.Put(ctx, "k", nil))
			}
			v.respond = func(int, arrival) *mockReply { v.sleep(never); return absent }
			ns.Get(ctx, "k") // Both nodes are now slow.
			for range 30 {
				go ns.Get(ctx, "k")
			}
			v.sleep(79 * ms)
			equal(t, len(v.seen())-answers, 2+30+earned)
			v.sleep(2 * ms)
			equal(t, len(v.seen())-answers, 2+30+earned+10)
		})
	}
}

func TestHedgesAreLimitedWhenAllNodesAreSlow(t *testing.T) {
	const count = 2000
	var idleAt [4]time.Duration
	for name, latency := range map[string]func(int, arrival) time.Duration{
		"step": func(int, arrival) time.Duration { return 50 * ms },
		"tail": func(i int, _ arrival) time.Duration { return time.Duration(i%20/19) * 30 * ms },
		"pauses": func(_ int, a arrival) time.Duration {
			period := time.Duration(37+6*a.node) * ms
			return period/2 - a.at%period
		},
		"queues": func(_ int, a arrival) time.Duration {
			idleAt[a.node] = max(idleAt[a.node], a.at) + 16*ms/10
			return idleAt[a.node] - a.at
		},
	} {
		inVirtualTime(t, name, wire.LWW, func(t *testing.T, v *virtual) {
			v.respond = func(i int, a arrival) *mockReply {
				duration := ms / 4
				if v.mu.Lock(); a.at > 100*ms {
					duration = max(duration, latency(i, a))
				}
				v.mu.Unlock()
				v.sleep(duration)
				return absent
			}
			v.load(v.open(true), count, ms/2, func(ns *annulus.Namespace, _ int) error {
				return errorOf(ns.Get(ctx, "k", annulus.Timeout(time.Minute)))
			})
			// The first node to become slow still gets free hedges.
			if extra := len(v.seen()) - count; extra > count/50+20+20 {
				t.Error(extra, "hedges")
			}
		})
	}
}

func TestHedgesOfAHealthyCluster(t *testing.T) {
	// hedges makes 20 rare calls, each after 100 fast reads.
	hedges := func(v *virtual, rare func(*annulus.Namespace)) int {
		ns := v.open(false)
		for range 20 {
			for range 100 {
				ns.Get(ctx, "fast")
			}
			rare(ns)
		}
		return len(v.seen()) - 20*101
	}
	slowKeys := func(v *virtual, latency time.Duration, reply *mockReply) {
		v.respond = func(_ int, a arrival) *mockReply {
			if v.sleep(ms / 4); a.Key == "fast" {
				return absent
			}
			v.sleep(latency)
			return reply
		}
	}
	inVirtualTime(t, "a first call waits as long as the server suggests", wire.Linearizable, func(t *testing.T, v *virtual) {
		v.features.Or(uint64(wire.FeatureGrowth | wire.FeatureHedged))
		v.hedgeDelay = 200 * ms
		v.script(step{160 * ms, nil})
		must(v.open(false).Put(ctx, "k", nil))
		equal(t, v.trace(), "1@0k")
	})
	inVirtualTime(t, "a distant client waits for its round trip", wire.LWW, func(t *testing.T, v *virtual) {
		v.stall = func(int) { v.sleep(40 * ms) }
		ns := v.open(false)
		ns.Get(ctx, "k", annulus.Consistency(annulus.One))
		v.sleep(time.Second)
		ns.Get(ctx, "k")
		v.sleep(time.Second)
		equal(t, len(v.seen()), 2)
	})
	inVirtualTime(t, "a level has its own delay", wire.LWW, func(t *testing.T, v *virtual) {
		slowKeys(v, 15*ms, absent)
		equal(t, hedges(v, func(ns *annulus.Namespace) { ns.Get(ctx, "k", annulus.Consistency(annulus.Each)) }), 0)
	})
	inVirtualTime(t, "a large reply is requested twice only once", wire.LWW, func(t *testing.T, v *virtual) {
		// One value of 1 MB, after the header of the reply and that of the value.
		const size = 1_000_000
		body := make([]byte, 16+32+size)
		le.PutUint16(body[8:], 1)
		le.PutUint32(body[16+20:], size)
		slowKeys(v, 5*ms, &mockReply{wire.OK, body})
		equal(t, hedges(v, func(ns *annulus.Namespace) { must(ns.Get(ctx, "k")) }) <= 2, true)
	})
	inVirtualTime(t, "a hedge after a refused one is not marked", wire.LWW, func(t *testing.T, v *virtual) {
		v.features.Or(uint64(wire.FeatureHedged))
		v.script(step{never, nil}, step{0, failure(wire.Busy)}, step{0, absent})
		v.open(false).Get(ctx, "k")
		equal(t, len(v.seen()), 3)
		equal(t, int(v.marked.Load()), 1)
	})
	inVirtualTime(t, "a hedge is marked for the quota", wire.LWW, func(t *testing.T, v *virtual) {
		v.respond = func(i int, _ arrival) *mockReply { v.sleep(time.Duration(1-i%2) * never); return absent }
		for marked, feature := range []wire.Features{0, wire.FeatureHedged} {
			v.features.Or(uint64(feature))
			v.open(false).Get(ctx, "k")
			equal(t, int(v.marked.Load()), marked)
		}
	})
}

// load starts calls at a fixed interval, and returns the highest latency.
func (v *virtual) load(ns *annulus.Namespace, count int, interval time.Duration, call func(*annulus.Namespace, int) error) (worst time.Duration) {
	latencies := make(chan time.Duration, count)
	for i := range count {
		go func() {
			began := v.now()
			if err := call(ns, i); err != nil && !errors.Is(err, annulus.ErrNotFound) {
				v.t.Error(err)
			}
			latencies <- v.now() - began
		}()
		time.Sleep(interval)
	}
	for range count {
		worst = max(worst, <-latencies)
	}
	return worst
}

func TestFailingNodeGoesUnnoticed(t *testing.T) {
	const begin, end, count = 100*ms + ms/8, 1500 * ms, 800
	for _, event := range []string{"none", "crash", "restart", "pause", "throttle", "lost replies", "no peers", "stalled disk"} {
		for _, mode := range []wire.Mode{wire.LWW, wire.Linearizable} {
			inVirtualTime(t, fmt.Sprint(event, "/", mode), mode, func(t *testing.T, v *virtual) {
				has := func(node int, name string) bool {
					return node == 1 && event == name && v.now() >= begin && v.now() < end
				}
				drain, stops := map[string]time.Duration{"crash": 0, "restart": 100 * ms}[event]
				v.stall = func(node int) {
					if v.sleep(ms / 4); has(node, "pause") {
						v.sleep(end - v.now())
					} else if has(node, "throttle") {
						v.sleep(50*ms - v.now()%(100*ms))
					}
				}
				v.respond = func(i int, a arrival) *mockReply {
					reply := a.execute(0)
					switch {
					case stops && a.node == 1 && v.now() > end/3:
						return a.execute(250 * ms)
					case has(a.node, "restart"):
						return detailed(wire.ShuttingDown, 100, 0)
					case has(a.node, "no peers"):
						return detailed(wire.Unavailable, 100, 0)
					case has(a.node, "lost replies") && i%20 == 0:
						v.sleep(200 * ms)
					case has(a.node, "stalled disk") && a.Verb != wire.OpGet:
						v.sleep(time.Second)
						return failure(128)
					}
					return reply
				}
				ns := v.open(true)
				if stops {
					time.AfterFunc(begin+drain, func() {
						v.stop(1)
						v.sleep(end / 3)
						v.mu.Lock()
						defer v.mu.Unlock()
						clear(v.stopped)
					})
				}
				worst := v.load(ns, count, 5*ms/2, func(ns *annulus.Namespace, i int) error {
					switch key := fmt.Sprint(i); i % 4 {
					case 0:
						return errorOf(ns.Put(ctx, key, nil))
					case 1:
						results := ns.Batch(ctx, []annulus.Op{annulus.PutOp(key, []byte("v")), annulus.DeleteOp("k")})
						return errors.Join(results[0].Err, results[1].Err)
					}
					return errorOf(ns.Get(ctx, "k"))
				})
				if extra := len(v.seen()) - count*5/4; worst > 5*ms || extra > count/10 || (event == "none" && extra > 0) {
					t.Errorf("the slowest call took %v, and there were %d extra attempts", worst, extra)
				}
			})
		}
	}
}
