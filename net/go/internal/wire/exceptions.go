// The exceptions of a feed's reader that allows missing nodes.

package wire

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// Exceptions state that a reader has every write up to Timestamp which none of the nodes has coordinated.
type Exceptions struct {
	Timestamp uint64
	nodes     [8]uint32
}

// NewExceptions claims no writes if there are too many nodes to name.
func NewExceptions(timestamp uint64, nodes ...[]uint32) (e Exceptions) {
	all := slices.DeleteFunc(slices.Concat(nodes...), func(id uint32) bool { return id == 0 })
	slices.Sort(all)
	if all = slices.Compact(all); copy(e.nodes[:], all) == len(all) && len(all) > 0 {
		e.Timestamp = timestamp
	}
	return e
}

// Nodes returns the IDs of the missing nodes, ascending.
func (e Exceptions) Nodes() (ids []uint32) {
	for _, id := range e.nodes {
		if id != 0 {
			ids = append(ids, id)
		}
	}
	return ids
}

func (e Exceptions) append(b []byte) []byte {
	b = le.AppendUint64(b, e.Timestamp)
	for _, id := range e.nodes {
		b = le.AppendUint32(b, id)
	}
	return b
}

// DecodeChangesWithExceptions decodes the reply to a request with AllowsMissing.
func DecodeChangesWithExceptions(body []byte) (ChangesReply, error) {
	d := decoder{rest: body}
	e := Exceptions{Timestamp: d.u64()}
	for i := range e.nodes {
		e.nodes[i] = d.u32()
	}
	d.require(e == NewExceptions(e.Timestamp, e.nodes[:]))
	reply, err := DecodeChanges(d.rest) // It is empty after an error.
	reply.Watermark.Missing = e
	return reply, err
}

// formatExceptions returns the end of a cursor's text, which follows the given bytes.
func formatExceptions(w Watermark, bytes []byte) string {
	var ids []string
	for _, id := range w.Missing.Nodes() {
		ids = append(ids, fmt.Sprint(id))
	}
	if ids == nil {
		return ""
	}
	text := fmt.Sprintf("-%x-%s", w.Reach(), strings.Join(ids, "."))
	return fmt.Sprintf("%s-%08x", text, Checksum(slices.Concat(bytes, []byte(text))))
}

// ParseExceptions reads the exceptions in the text of a cursor, without verifying them.
func ParseExceptions(cursor string) Exceptions {
	parts := strings.Split(cursor, "-")
	if len(parts) != 5 {
		return Exceptions{}
	}
	timestamp, _ := strconv.ParseUint(parts[2], 16, 64)
	var ids []uint32
	for text := range strings.SplitSeq(parts[3], ".") {
		id, _ := strconv.ParseUint(text, 10, 32)
		ids = append(ids, uint32(id))
	}
	return NewExceptions(timestamp, ids)
}
