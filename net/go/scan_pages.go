// Scans that can continue after an error, or in another process.

package annulus

import (
	"context"
	"encoding/hex"
	"fmt"
	"iter"
	"strconv"
	"strings"

	"annulus.invalid/annulus/internal/wire"
)

// A ScanPosition is a place in a scan, as opaque text that can contain a key. The empty position is the beginning.
type ScanPosition string

const scanEnd ScanPosition = "end"

// A ScanPage is one step of a scan. It can be empty although more follow.
type ScanPage struct {
	Entries []Entry

	// Next is where the scan continues. Store it after the entries. Nothing follows the position of the last page.
	Next ScanPosition
}

// ScanPages is like [Namespace.Scan], but begins at a position, which must be from the same namespace and [Segment].
//
// ScanPages accepts the options [KeysOnly], [PageSize], [Segment] and [Timeout].
func (ns *Namespace) ScanPages(ctx context.Context, from ScanPosition, opts ...Option) iter.Seq2[ScanPage, error] {
	o, err := applyOptions(forScanPages, opts)
	return func(yield func(ScanPage, error) bool) {
		p, next := pager{ns: ns, options: o, err: err, ended: from == scanEnd}, from
		if err == nil && from != "" && !p.ended && !p.seek(from) {
			p.err = refusal(wire.BadRequest, "invalid position: expected one from a scan of this namespace and segment")
		}
		for p.err == nil && !p.ended {
			if entries := p.next(ctx, uint32(o.pageSize)); p.err == nil {
				if next = p.position(); !yield(ScanPage{entries, next}, nil) {
					return
				}
			}
		}
		if p.err != nil {
			yield(ScanPage{Next: next}, p.err)
		}
	}
}

// position ends with a hash under the cluster's seed, which ties it to its cluster, namespace and segment.
func (p *pager) position() ScanPosition {
	if p.ended {
		return scanEnd
	}
	text := fmt.Sprintf("%x-%x-%x", p.pinned.ID, p.token, p.after)
	scope := fmt.Sprintf("%s %s %d/%d", text, p.pinned.Name, p.options.segment, max(1, p.options.segments))
	return ScanPosition(fmt.Sprintf("%s-%x", text, p.ns.client.cluster.Token(0, scope)))
}

// seek reports whether the position is valid.
func (p *pager) seek(position ScanPosition) bool {
	parts, info := strings.Split(string(position), "-"), *p.ns.info.Load()
	if len(parts) != 4 {
		return false
	}
	id, _ := strconv.ParseUint(parts[0], 16, 32)
	p.token, _ = strconv.ParseUint(parts[1], 16, 64)
	p.after, _ = hex.DecodeString(parts[2])
	info.ID, p.pinned = uint32(id), &info
	return p.position() == position
}
