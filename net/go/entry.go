// What reads and writes return.

package annulus

import (
	"bytes"
	"fmt"
	"slices"
	"time"

	"annulus.invalid/annulus/internal/wire"
)

// A Version identifies one write of a key.
type Version struct {
	Timestamp uint64
	Sequence  uint64
	Origin    uint32
}

// Compare returns -1, 0 or 1 if v is less than, equal to or greater than other. In an lww namespace, the greater wins.
func (v Version) Compare(other Version) int { return wire.Version(v).Compare(wire.Version(other)) }

// String returns the text form that all drivers and the command line use.
func (v Version) String() string { return fmt.Sprintf("%x-%x-%x", v.Timestamp, v.Sequence, v.Origin) }

// MarshalText returns the text form.
func (v Version) MarshalText() ([]byte, error) { return []byte(v.String()), nil }

// UnmarshalText parses the text form.
func (v *Version) UnmarshalText(text []byte) error {
	var parsed Version
	_, err := fmt.Sscanf(string(text)+";", "%x-%x-%x;", &parsed.Timestamp, &parsed.Sequence, &parsed.Origin)
	if err != nil {
		return fmt.Errorf("annulus: invalid version %q: expected three hexadecimal numbers separated by hyphens", text)
	}
	*v = parsed
	return nil
}

// A Value is a key's value, or one of its siblings.
type Value struct {
	Data    []byte
	Version Version
	Expires time.Time // Zero if the value never expires.
}

func newValue(v wire.Value) Value {
	value := Value{Data: v.Data, Version: Version(v.Version)}
	if v.ExpiryMs != 0 {
		value.Expires = time.UnixMilli(wire.EpochUnixMs + int64(min(v.ExpiryMs, 1<<62)))
	}
	return value
}

// An Entry is everything that a read has found under one key.
type Entry struct {
	Key string

	// Values is empty if the key is absent. Only a siblings namespace returns more than one value.
	Values []Value

	// Context is opaque. A write with the option [WithContext] replaces the values that this read has seen.
	Context []byte

	// AsOf is a time up to which the entry reflects every acknowledged write, or zero if that is unknown. It advances
	// while the key is unchanged, so compare entries with [Entry.Equal], or set [Config.OmitAsOf].
	AsOf time.Time
}

func (c *Client) newEntry(key string, reply wire.GetReply) Entry {
	entry := Entry{Key: key, Context: reply.Context}
	if reply.AsOf != 0 && !c.omitsAsOf {
		entry.AsOf = time.UnixMilli(wire.EpochUnixMs).Add(wire.SinceEpoch(reply.AsOf))
	}
	for reply.Count > 0 {
		entry.Values = append(entry.Values, newValue(reply.Next()))
	}
	return entry
}

// Value returns the entry's only value, [ErrNotFound], or an error that matches [ErrSiblings].
func (e Entry) Value() ([]byte, error) {
	if err := requireOneValue(len(e.Values)); err != nil {
		return nil, err
	}
	return e.Values[0].Data, nil
}

// Equal reports whether two entries are the same except for AsOf.
func (e Entry) Equal(other Entry) bool {
	return e.Key == other.Key && bytes.Equal(e.Context, other.Context) &&
		slices.EqualFunc(e.Values, other.Values, func(a, b Value) bool {
			return a.Version == b.Version && a.Expires.Equal(b.Expires) && bytes.Equal(a.Data, b.Data)
		})
}

// version returns the version of a linearizable key, or zero if the key is absent.
func (e Entry) version() Version {
	if len(e.Values) == 0 {
		return Version{}
	}
	return e.Values[0].Version
}

func requireOneValue(count int) error {
	switch count {
	case 0:
		return ErrNotFound
	case 1:
		return nil
	}
	return newError(ErrRefused, nil, ErrSiblings)
}

// Item returns the item of a key in a namespace of ordered items.
func (e Entry) Item() string {
	_, item, _ := SplitItemKey(e.Key)
	return item
}

// Written describes a write that was applied.
type Written struct {
	Version Version

	// Context covers this write, unless the key has other siblings.
	Context []byte
}

func newWritten(reply wire.WriteReply) Written { return Written{Version(reply.Version), reply.Context} }

// ItemKey returns the key of one item in a namespace of ordered items. Every method that takes a key accepts it.
//
// Any string is a valid key in other namespaces, so they do not refuse the result: they treat it as a binary key. Use
// [Namespace.HasItems] to check the kind of a namespace.
func ItemKey(group, item string) string { return wire.ItemKey(group, item) }

// SplitItemKey reverses [ItemKey]. It returns false for a key of another form.
func SplitItemKey(key string) (group, item string, ok bool) { return wire.SplitItemKey(key) }
