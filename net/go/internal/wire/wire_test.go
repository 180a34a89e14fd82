package wire

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"os"
	"reflect"
	"strings"
	"testing"
)

type vector struct {
	position uint64
	frame    []byte
}

func (v vector) body() []byte { return v.frame[HeaderSize:] }

func vectors(t testing.TB) map[string]vector {
	text, err := os.ReadFile("../../../vectors.json")
	var entries []struct {
		Name, Hex string
		Position  uint64
	}
	if err != nil || json.Unmarshal(text, &entries) != nil {
		t.Fatal("cannot read net/vectors.json:", err)
	}
	all := map[string]vector{}
	for _, entry := range entries {
		frame, _ := hex.DecodeString(entry.Hex)
		all[entry.Name] = vector{entry.Position, frame}
	}
	return all
}

func equal(t *testing.T, name string, got, want any) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Errorf("%s:\n got %+v\nwant %+v", name, got, want)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

const (
	items     = 0x80000009
	timestamp = 0x03691d6afc000000
)

var (
	testCluster = [16]byte(bytes.Repeat([]byte{0xef, 0xcd, 0xab, 0x89, 0x67, 0x45, 0x23, 0x01}, 2))
	version7    = Version{timestamp + 7, 7, 1}
	version8    = Version{timestamp + 8, 8, 1}
)

func TestRequestsMatchTheVectors(t *testing.T) {
	op := func(o Op) []byte { return o.Append(nil, 1) }
	get := op(Op{Verb: OpGet, Level: 64, Key: "user:1"})
	batch := append(append(make([]byte, BatchHeaderSize), get...), op(Op{Verb: OpPut, Key: "user:2", Value: []byte("Bob")})...)
	SetBatchCount(batch, 2)
	all := vectors(t)
	for name, body := range map[string][]byte{
		"hello":       (&HelloRequest{Shard: AnyShard, Lists: AllLists, Name: "demo"}).Append(nil),
		"hello-again": (&HelloRequest{Shard: AnyShard, Features: FeatureGrowth}).Append(nil),
		"get":         get,
		"put":         op(Op{Verb: OpPut, Key: "user:1", Value: []byte("Ada")}),
		"put-long":    op(Op{Verb: OpPut, Key: "long", Value: bytes.Repeat([]byte("x"), 40_000)}),
		"put-until":   op(Op{Verb: OpPut, Flags: WithTTL, TTL: TTLAbsolute + 1096*86_400_000, Key: "user:2", Value: []byte("Bob")}),
		"put-item":    (&Op{Verb: OpPut, Key: ItemKey("room:7", "10:00"), Value: []byte("Ada")}).Append(nil, items),
		"put-if-version": op(Op{
			Verb: OpPut, Level: 64, Durable: 1, Flags: IfVersion | WithTTL | WithContext | WithOnce, Version: version7,
			TTL: 60_000, Context: []byte("ctx"), Once: Once{0xc11e47, 1}, Key: "user:1", Value: []byte("Eve"),
		}),
		"delete": op(Op{Verb: OpDelete, Key: "user:1"}),
		"batch":  batch,
		"scan":   (&Scan{CountMax: 100, Tokens: TokenRange{0, 1<<64 - 1}}).Append(nil, 1),
		"range": (&Scan{
			CountMax: 1, Flags: ScanRange | ScanReverse, After: Selection(64, "room:7", "09:00", "11:00"),
		}).Append(nil, items),
		"changes": (&Changes{
			WaitMs: 500, Since: Watermark{testCluster, 0xfeed, 5, timestamp + 7, 1, Exceptions{}}, Ranges: []TokenRange{Tokens(1)}, Prefix: "user:",
		}).Append(nil, 1),
		"add":   op(Op{Verb: OpPut, Flags: Add | WithTTL, TTL: 60_000, Key: "stock", Value: le.AppendUint64(nil, 1<<64-2)}),
		"watch": (&Watch{WaitMs: 500, Version: Version{timestamp + 6, 6, 1}, Key: "user:1"}).Append(nil, 1),
		"admin": AppendAdmin(nil, "ns.list", []byte("{}")),
	} {
		want := all[name+"-request"]
		w := Writer{Position: want.position}
		w.Append(Header{ID: le.Uint32(want.frame[4:]), Time: 1_000_000, Opcode: Opcode(want.frame[14])}, body)
		if name == "put-long" {
			w.Buffer = w.Buffer[:len(want.frame)] // The vector is the start of the first slice.
		}
		equal(t, name, w.Buffer, want.frame)
	}
}

func TestRepliesMatchTheVectors(t *testing.T) {
	all := vectors(t)
	body := func(name string) []byte {
		r := NewReader(bytes.NewReader(all[name+"-reply"].frame))
		r.position = all[name+"-reply"].position
		return must(r.Next()).Body
	}
	server := Server{0, 4096, 1 << 20, 1024, 1 << 20, 1024, 8 << 20, 512, 1 << 45}
	equal(t, "hello", must(DecodeHello(body("hello"), AllLists)), &Hello{
		Server: server, PartitionBits: 12, Node: 1, Cluster: testCluster, HashSeed: 0x5eed, MapVersion: 1, WallUs: 6e13,
		Runs:       []Run{{2048, []Replica{{1, 0}}}, {4096, []Replica{{1, 1}}}},
		Nodes:      []Node{{ID: 1, Address: "127.0.0.1:7301"}},
		Namespaces: []Namespace{{ID: 1, Name: "default"}},
	})
	server.Features = FeatureGrowth
	equal(t, "hello-again", must(DecodeHello(body("hello-again"), 0)).Server, server)

	get := must(DecodeGet(body("get")))
	equal(t, "get", []any{get.Count, string(get.Context)}, []any{1, "ctx"})
	equal(t, "get", get.Next(), Value{version7, 0, []byte("Ada")})
	equal(t, "get-absent", must(DecodeGet(body("get-absent"))).Count, 0)
	equal(t, "put", must(DecodeWrite(body("put"))), WriteReply{version8, []byte("ctx")})
	equal(t, "get-refused", must(DecodeFailure(Busy, body("get-refused"))), &Failure{Busy, 20e6, 0, "the shard's queue is full"})
	equal(t, "close", must(DecodeFailure(ShuttingDown, body("close"))).Error(), "the server is draining (SHUTTING_DOWN)")

	results := must(DecodeBatch(body("batch"), []Opcode{OpGet, OpPut}))
	equal(t, "batch", []any{must(DecodeGet(results[0].Body)).Count, results[1].Body}, []any{1, body("put")})

	record := Record{Value{version8, 0, []byte("Ada")}, KindValue, []byte("user:1")}
	equal(t, "scan", must(DecodePage(body("scan"))), Page{false, Token(1, "user:1", 0x5eed), record.Key, []Record{record}})
	record.Key = []byte(ItemKey("room:7", "10:00"))
	equal(t, "range", must(DecodePage(body("range"))), Page{false, Token(items, "room:7", 0x5eed), record.Key, []Record{record}})
	equal(t, "changes", must(DecodeChanges(body("changes"))), ChangesReply{
		Watermark: Watermark{testCluster, 0xfeed, 5, timestamp + 8, 1, Exceptions{}},
		Position:  Position{1, 0, 1<<32 | 1, 16},
		Unserved:  []TokenRange{{0x3f << 56, 1<<62 - 1}},
		Page:      Page{true, 0, []byte{}, []Record{{Value{version8, 0, []byte{}}, KindTombstone, []byte("user:1")}}},
	})
}

func TestTokenMatchesTheProtocolPage(t *testing.T) {
	equal(t, "token", Token(1, "user:1", 7), uint64(0x290e28c1a0401ea4))
}

func TestReaderDetectsEveryChangedByte(t *testing.T) {
	frame := vectors(t)["hello-reply"].frame
	for i := range frame {
		changed := bytes.Clone(frame)
		changed[i] ^= 1
		if _, err := NewReader(bytes.NewReader(changed)).Next(); err != errChecksum {
			t.Errorf("byte %d: %v", i, err)
		}
	}
	r := NewReader(bytes.NewReader(bytes.Repeat(frame, 2)))
	must(r.Next())
	_, err := r.Next()
	equal(t, "a duplicated frame", err, errChecksum)
}

type slice struct {
	id, total, offset uint32
	piece             string
}

func readerOf(slices ...slice) *Reader {
	var w Writer
	for _, s := range slices {
		h := Header{ID: s.id, Code: uint16(s.offset), Opcode: OpGet | ReplyBit, Flags: flagSlice}
		w.frame(h, le.AppendUint32(le.AppendUint32(nil, s.total), s.offset), []byte(s.piece))
	}
	return NewReader(bytes.NewReader(w.Buffer))
}

func TestReaderJoinsInterleavedSlices(t *testing.T) {
	r := readerOf(slice{1, 4, 0, "ab"}, slice{2, 2, 0, "x"}, slice{1, 4, 2, "cd"}, slice{2, 2, 1, "y"})
	var got []string
	for range 4 {
		if frame := must(r.Next()); frame.Last && frame.Code == 0 {
			got = append(got, string(frame.Body))
		}
	}
	equal(t, "messages", got, []string{"abcd", "xy"})
	equal(t, "remaining bytes", r.partialBytes, 0)
}

func TestReaderRefusesInvalidSlicesWithinBoundedMemory(t *testing.T) {
	for name, second := range map[string]slice{
		"gap": {1, 100 << 20, 3, "c"}, "other total": {1, 5, 2, "c"}, "empty": {1, 100 << 20, 2, ""},
		"no beginning": {2, 4, 2, "cd"}, "beyond total": {2, 1, 0, "ab"}, "huge": {2, 1 << 31, 0, "a"},
	} {
		r := readerOf(slice{1, 100 << 20, 0, "ab"}, second)
		must(r.Next())
		if _, err := r.Next(); err != ErrMalformed || cap(r.partials[1].body) > 64 {
			t.Errorf("%s: %v, with %d bytes allocated", name, err, cap(r.partials[1].body))
		}
	}
}

func TestCursorIsBoundToItsPrefixAndChecksum(t *testing.T) {
	w := Watermark{testCluster, 2, 3, timestamp, 5, Exceptions{}}
	text := FormatCursor(w, "us")
	equal(t, "same prefix", must(ParseCursor(text, "us")), w)
	equal(t, "longer prefix, with exceptions", must(ParseCursor(text+"-1-2-3", "user")), w)
	for _, invalid := range [][2]string{{text, "u"}, {text, "ab"}, {"1" + text, "us"}, {text[:len(text)-2], "us"}, {"", ""}} {
		if _, err := ParseCursor(invalid[0], invalid[1]); err == nil {
			t.Errorf("accepted %q", invalid)
		}
	}
}

// FuzzDecoders checks that no input makes a decoder panic, and that no decoder accepts a body without its last byte.
func FuzzDecoders(f *testing.F) {
	for name, v := range vectors(f) {
		if strings.HasSuffix(name, "-reply") {
			f.Add(v.body())
		}
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		for name, decode := range map[string]func([]byte) error{
			"hello":   func(b []byte) error { _, err := DecodeHello(b, AllLists); return err },
			"write":   func(b []byte) error { _, err := DecodeWrite(b); return err },
			"batch":   func(b []byte) error { _, err := DecodeBatch(b, []Opcode{OpGet, OpPut}); return err },
			"page":    func(b []byte) error { _, err := DecodePage(b); return err },
			"changes": func(b []byte) error { _, err := DecodeChanges(b); return err },
			"get": func(b []byte) error {
				reply, err := DecodeGet(b)
				for err == nil && reply.Count > 0 {
					reply.Next()
				}
				return err
			},
		} {
			if decode(body) == nil && decode(body[:len(body)-1]) == nil {
				t.Errorf("%s accepts a truncated body", name)
			}
		}
		DecodeFailure(Busy, body)
		DecodeClockReport(body)
		DecodeChangesWithExceptions(body)
		ParseExceptions(string(body))
		ParseCursor(string(body), "")
		if group, item, ok := SplitItemKey(string(body)); ok && ItemKey(group, item) != string(body) {
			t.Errorf("the key %q is split into %q and %q", body, group, item)
		}

		// Random bytes would fail the checksums, so the input becomes the bodies of well-formed slices.
		var w Writer
		for i, piece := range bytes.Split(body, []byte{0xff}) {
			w.frame(Header{ID: uint32(i % 2), Opcode: OpGet | ReplyBit, Flags: flagSlice}, nil, piece)
		}
		r := NewReader(bytes.NewReader(w.Buffer))
		for frame, err := r.Next(); err == nil; frame, err = r.Next() {
			if r.partialBytes+cap(frame.Body) > len(body) {
				t.Fatalf("%d bytes have produced %d and %d", len(body), r.partialBytes, cap(frame.Body))
			}
		}
	})
}
