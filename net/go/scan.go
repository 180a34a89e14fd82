// Scans, range reads and range deletes, which all read pages with SCAN.

package annulus

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"math"
	"strings"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/wire"
)

const deletePageSize = 100

// Scan iterates over all keys of the namespace, in no useful order. A scan is not a snapshot: a key that is written
// meanwhile may or may not appear. An error ends the iteration.
//
// Scan accepts the options [KeysOnly], [Limit], [Segment] and [Timeout]. [Namespace.ScanPages] can be resumed.
func (ns *Namespace) Scan(ctx context.Context, opts ...Option) iter.Seq2[Entry, error] {
	o, err := applyOptions(forScan, opts)
	return func(yield func(Entry, error) bool) {
		p := pager{ns: ns, options: o, err: err}
		p.each(ctx, yield)
	}
}

// Bounds selects items of a group. All fields that are not empty apply, so the zero value selects the whole group.
type Bounds struct {
	From   string // The lowest item.
	To     string // The first item above the range.
	Prefix string
}

// Range iterates over the items of a group in bytewise order. A range is not a snapshot. An error ends the iteration.
//
// Range accepts the options [Reverse], [Limit], [KeysOnly], [Consistency] and [Timeout].
func (ns *Namespace) Range(ctx context.Context, group string, bounds Bounds, opts ...Option) iter.Seq2[Entry, error] {
	o, err := applyOptions(forRange, opts)
	return func(yield func(Entry, error) bool) { ns.rangePager(group, bounds, o, err).each(ctx, yield) }
}

// DeleteRange deletes items of a group, and returns their number, also together with an error. It reads and deletes page
// by page, so it is not atomic, and it is safe to repeat. Empty bounds are refused; see [Namespace.DeleteGroup].
//
// DeleteRange accepts the options [Consistency] and [Timeout].
func (ns *Namespace) DeleteRange(ctx context.Context, group string, bounds Bounds, opts ...Option) (int, error) {
	if bounds == (Bounds{}) {
		return 0, refusal(wire.BadRequest, "all bounds are empty: to delete the whole group, use DeleteGroup")
	}
	return ns.deleteItems(ctx, group, bounds, opts)
}

// DeleteGroup is [Namespace.DeleteRange] for all items of a group.
func (ns *Namespace) DeleteGroup(ctx context.Context, group string, opts ...Option) (int, error) {
	return ns.deleteItems(ctx, group, Bounds{}, opts)
}

func (ns *Namespace) deleteItems(ctx context.Context, group string, bounds Bounds, opts []Option) (deleted int, _ error) {
	o, err := applyOptions(forDeleteRange, opts)
	o.scan = wire.ScanKeysOnly
	p := ns.rangePager(group, bounds, o, err)
	for p.err == nil && !p.ended {
		page := p.next(ctx, deletePageSize)
		entries := make([]batchEntry, len(page))
		for i, item := range page {
			op := wire.Op{Verb: wire.OpDelete, Level: o.op.Level, Key: item.Key, Context: item.Context}
			entries[i].request = request{opcode: op.Verb, op: op, ns: ns, info: p.pinned, pinned: true}
		}
		ns.runBatch(ctx, entries, o.timeout)
		for i := range entries {
			if err := entries[i].err; err == nil {
				deleted++
			} else if p.err == nil || errors.Is(err, ErrMayBeApplied) {
				p.err = err
			}
		}
	}
	return deleted, p.err
}

// A pager is a position in a scan or in a range.
type pager struct {
	ns      *Namespace
	options options
	pinned  *wire.Namespace // Set once a page has arrived.
	ended   bool
	err     error

	// Of a scan.
	token uint64
	after []byte

	// Of a range. An empty bound is open.
	group, from, to string
}

func (ns *Namespace) rangePager(group string, bounds Bounds, o options, err error) *pager {
	o.scan |= wire.ScanRange
	p := &pager{ns: ns, options: o, err: err, group: group, from: max(bounds.From, bounds.Prefix), to: bounds.To}
	if end := prefixEnd(bounds.Prefix); end != "" && (p.to == "" || end < p.to) {
		p.to = end
	}
	if group == "" {
		p.err = refusal(wire.BadRequest, "the group is empty")
	}
	// Without ordered items, the first page reports the error.
	p.ended = ns.HasItems() && p.to != "" && p.from >= p.to
	return p
}

// prefixEnd returns the lowest item above all that begin with prefix, or "" if there is none.
func prefixEnd(prefix string) string {
	for strings.HasSuffix(prefix, "\xff") {
		prefix = prefix[:len(prefix)-1]
	}
	end := []byte(prefix)
	if len(end) > 0 {
		end[len(end)-1]++
	}
	return string(end)
}

func (p *pager) isRange() bool { return p.options.scan&wire.ScanRange != 0 }

func (p *pager) each(ctx context.Context, yield func(Entry, error) bool) {
	for count, limit := 0, p.options.limit; p.err == nil && !p.ended; {
		for _, entry := range p.next(ctx, uint32(min(max(limit-count, 0), math.MaxInt32))) {
			if count++; !yield(entry, nil) || count == limit {
				return
			}
		}
	}
	if p.err != nil {
		yield(Entry{}, p.err)
	}
}

// next reads one page, which may be empty, or sets err. With a countMax of zero, the server chooses the size.
func (p *pager) next(ctx context.Context, countMax uint32) (entries []Entry) {
	r := request{opcode: wire.OpScan, ns: p.ns, info: cmp.Or(p.pinned, p.ns.info.Load()), pinned: p.pinned != nil}
	r.op.Level = p.options.op.Level
	r.message = &message{
		isRange: p.isRange(),
		token:   p.firstToken,
		encode: func(b []byte, conn *cluster.Conn, namespace uint32) ([]byte, error) {
			return p.encode(b, &conn.Server, namespace, countMax)
		},
		decode: func(body []byte, _ *cluster.Conn) (err error) {
			entries, err = p.decode(body)
			return err
		},
	}
	call := p.ns.client.newCall(ctx, p.options.timeout)
	p.err = call.run(&r)
	p.pinned = r.info
	return entries
}

func (p *pager) firstToken(namespace uint32) uint64 {
	if p.isRange() {
		return p.ns.client.cluster.Token(namespace, p.group)
	}
	return max(p.token, p.tokens(namespace).First)
}

// tokens returns the range of the scan's segment.
func (p *pager) tokens(namespace uint32) wire.TokenRange {
	tokens, count := wire.Tokens(namespace), max(1, p.options.segments)
	size := (tokens.Last - tokens.First + 1) / count
	if tokens.First += p.options.segment * size; p.options.segment+1 < count {
		tokens.Last = tokens.First + size - 1
	}
	return tokens
}

func (p *pager) encode(b []byte, server *wire.Server, namespace, countMax uint32) ([]byte, error) {
	scan := wire.Scan{CountMax: countMax, Flags: p.options.scan}
	if server.Has(wire.FeatureReads) {
		scan.Flags |= wire.ScanReads
	}
	if !p.isRange() {
		scan.Tokens, scan.After = wire.TokenRange{First: p.firstToken(namespace), Last: p.tokens(namespace).Last}, p.after
		return scan.Append(b, namespace), nil
	}
	if !server.Has(wire.FeatureItems) {
		return b, refusal(wire.Unsupported, "the node does not support ordered items")
	}
	scan.After = wire.Selection(p.options.op.Level, p.group, p.from, p.to)
	return scan.Append(b, namespace), cmp.Or(
		checkLimit("group", len(p.group), max(server.KeySizeMax, 3)-3),
		checkLimit("bound", max(len(p.from), len(p.to)), server.KeySizeMax))
}

// decode advances the pager only if the whole page is valid.
func (p *pager) decode(body []byte) ([]Entry, error) {
	page, err := wire.DecodePage(body)
	if err != nil {
		return nil, err
	}
	entries := make([]Entry, 0, len(page.Records))
	for _, record := range page.Records {
		switch last := len(entries) - 1; {
		case record.Kind == wire.KindRead:
			reply, err := wire.DecodeGet(record.Data)
			if err != nil {
				return nil, err
			}
			if reply.Count > 0 {
				entries = append(entries, p.ns.client.newEntry(string(record.Key), reply))
			}
		case record.Kind != wire.KindValue:
			return nil, wire.ErrMalformed
		case last >= 0 && entries[last].Key == string(record.Key):
			entries[last].Values = append(entries[last].Values, newValue(record.Value))
		default:
			entries = append(entries, Entry{Key: string(record.Key), Values: []Value{newValue(record.Value)}})
		}
	}
	_, item, isItem := wire.SplitItemKey(string(page.After))
	switch {
	case page.End:
	case !p.isRange():
		p.token, p.after = page.Next, page.After
	case !isItem:
		return nil, wire.ErrMalformed
	case p.options.scan&wire.ScanReverse != 0:
		p.to = item
	default:
		p.from = item + "\x00"
	}
	p.ended = page.End || (p.to != "" && p.from >= p.to)
	return entries, nil
}
