// The text of a feed's cursor, which all drivers and the command line share.

package wire

import (
	"encoding/hex"
	"errors"
	"fmt"
	"strconv"
	"strings"
)

// FormatCursor returns the text of a cursor for a reader of the given prefix.
func FormatCursor(w Watermark, prefix string) string {
	b := append(le.AppendUint64(nil, w.Timestamp), w.Cluster[:]...)
	b = le.AppendUint32(le.AppendUint64(le.AppendUint64(b, w.Feed), w.Generation), w.Namespace)
	b = le.AppendUint32(b, Checksum([]byte(prefix)))
	b = le.AppendUint32(b, Checksum(b))[8:]
	return fmt.Sprintf("%x-%x%s", w.Timestamp, b, formatExceptions(w, b))
}

// ParseCursor decodes a cursor, and checks that a reader of the given prefix may use it.
func ParseCursor(text, prefix string) (Watermark, error) {
	first, rest, _ := strings.Cut(text, "-")
	second, _, _ := strings.Cut(rest, "-")
	timestamp, timestampErr := strconv.ParseUint(first, 16, 64)
	b, err := hex.AppendDecode(le.AppendUint64(nil, timestamp), []byte(second))
	if timestampErr != nil || err != nil || timestamp == 0 || len(b) != 52 || le.Uint32(b[48:]) != Checksum(b[:48]) {
		return Watermark{}, errors.New("invalid cursor: expected the unchanged text of a cursor from a feed")
	}
	d := decoder{rest: b[8:]}
	w := Watermark{[16]byte(d.fixed(16)), d.u64(), d.u64(), timestamp, d.u32(), ParseExceptions(text)}
	if second+formatExceptions(w, b[8:]) != rest {
		w.Missing = Exceptions{} // The reader then only receives some records again.
	}
	prefixChecksum, bytes := d.u32(), []byte(prefix)
	for size := range len(prefix) + 1 {
		if Checksum(bytes[:size]) == prefixChecksum {
			return w, nil
		}
	}
	return Watermark{}, errors.New("the cursor was issued for another prefix: use that prefix or a longer one")
}
