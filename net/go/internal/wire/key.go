// GET, PUT, DELETE and BATCH, and the tokens of keys.

package wire

import (
	"cmp"
	"math"
	"time"

	"annulus.invalid/annulus/internal/xxh3"
)

// Operation flags.
const (
	IfAbsent    = 1 << 4
	IfVersion   = 1 << 5
	WithTTL     = 1 << 6
	WithContext = 1 << 7
	WithOnce    = 1 << 8
	VersionOnly = 1 << 9
	StaleOK     = 1 << 10
	NoContext   = 1 << 11
	Repeated    = 1 << 12
	Direct      = 1 << 13
	WithBounds  = 1 << 14
	Add         = 1 << 15
)

// Special values of the TTL field.
const (
	TTLAbsolute = 1 << 63
	TTLNever    = math.MaxUint64
)

// Version identifies a write.
type Version struct {
	Timestamp uint64
	Sequence  uint64
	Origin    uint32
}

// Compare orders versions by timestamp, then by origin, then by sequence number.
func (v Version) Compare(other Version) int {
	return cmp.Or(
		cmp.Compare(v.Timestamp, other.Timestamp),
		cmp.Compare(v.Origin, other.Origin),
		cmp.Compare(v.Sequence, other.Sequence))
}

func (d *decoder) version() Version { return Version{d.u64(), d.u64(), d.u32()} }

func (v Version) append(b []byte) []byte {
	return le.AppendUint32(le.AppendUint64(le.AppendUint64(b, v.Timestamp), v.Sequence), v.Origin)
}

// Timestamp converts a time since 2024, or a difference of two, to the unit of timestamps.
func Timestamp(d time.Duration) uint64 { return uint64(max(0, d.Microseconds())) << 12 }

// SinceEpoch reverses Timestamp.
func SinceEpoch(timestamp uint64) time.Duration {
	return time.Duration(timestamp>>12) * time.Microsecond
}

// Once is an idempotency key.
type Once struct{ Client, Number uint64 }

// An Op is a GET, PUT or DELETE. Flags selects the optional fields.
type Op struct {
	Verb                    Opcode
	Level, Primary, Durable uint8
	Flags                   uint16
	StalenessMs             uint32
	Version                 Version
	TTL                     uint64
	Context                 []byte
	Once                    Once
	Key                     string
	Value                   []byte
}

// Append encodes the operation, whose sizes the caller has checked.
func (o *Op) Append(b []byte, namespace uint32) []byte {
	argument := uint32(len(o.Value))
	if o.Verb == OpGet {
		argument = o.StalenessMs
	}
	b = append(le.AppendUint32(b, namespace), o.Level, o.Primary, o.Durable, byte(o.Verb))
	b = le.AppendUint32(le.AppendUint16(le.AppendUint16(b, o.Flags), uint16(len(o.Key))), argument)
	if o.Flags&IfVersion != 0 {
		b = o.Version.append(b)
	}
	if o.Flags&WithTTL != 0 {
		b = le.AppendUint64(b, o.TTL)
	}
	if o.Flags&WithContext != 0 {
		b = append(le.AppendUint16(b, uint16(len(o.Context))), o.Context...)
	}
	if o.Flags&WithOnce != 0 {
		b = le.AppendUint64(le.AppendUint64(b, o.Once.Client), o.Once.Number)
	}
	return append(append(b, o.Key...), o.Value...)
}

// SetFloor gives a write bounds without a cap. They take the place of an idempotency key.
func (o *Op) SetFloor(floor uint64) {
	o.Flags, o.Once = o.Flags|WithOnce|WithBounds, Once{floor, math.MaxUint64}
}

// CapOffset returns the offset of the cap in a body in which the operation ends at the given offset.
func (o *Op) CapOffset(end int) int { return end - len(o.Value) - len(o.Key) - 8 }

// SetCap overwrites the cap at the start of field.
func SetCap(field []byte, timestamp uint64) { le.PutUint64(field, timestamp) }

// A Value is a key's value or one of its siblings.
type Value struct {
	Version  Version
	ExpiryMs uint64
	Data     []byte
}

func (d *decoder) value() Value {
	version, size, expiry := d.version(), d.u32(), d.u64()
	return Value{version, expiry, d.take(size)}
}

// GetReply is the body of a reply to GET. The values stay encoded, so that decoding allocates nothing.
type GetReply struct {
	AsOf    uint64
	Count   int
	Context []byte
	values  []byte
}

// Next removes and returns the first of the Count values.
func (g *GetReply) Next() Value {
	d := decoder{rest: g.values}
	value := d.value()
	g.values, g.Count = d.rest, g.Count-1
	return value
}

// DecodeGet decodes the reply to a GET without a trace.
func DecodeGet(body []byte) (GetReply, error) {
	d := decoder{rest: body}
	asOf := d.u64()
	count, contextSize := d.u16(), d.u16()
	d.take(2) // Counts of responding nodes.
	d.require(d.u16() == 0)
	reply := GetReply{AsOf: asOf, Count: int(count), values: d.rest}
	for i := 0; i < reply.Count && !d.bad; i++ {
		d.value()
	}
	reply.Context = d.take(uint32(contextSize))
	return reply, d.end()
}

// WriteReply is the body of a reply to PUT or DELETE.
type WriteReply struct {
	Version Version
	Context []byte
}

// DecodeWrite decodes the reply to a PUT or DELETE without a trace.
func DecodeWrite(body []byte) (WriteReply, error) {
	d := decoder{rest: body}
	reply := WriteReply{Version: d.version()}
	d.take(3) // Acknowledgement counts.
	d.require(d.u8() == 0)
	d.u32() // window_ms
	contextSize := d.u16()
	d.require(d.u16() == 0)
	reply.Context = d.take(uint32(contextSize))
	return reply, d.end()
}

// BatchHeaderSize is the number of bytes that precede the operations of a batch.
const BatchHeaderSize = 8

// SetBatchCount fills in the header of a BATCH request.
func SetBatchCount(body []byte, count int) { le.PutUint64(body, uint64(count)) }

// BatchResult is the result of one operation of a batch.
type BatchResult struct {
	Status Status
	Body   []byte
}

// DecodeBatch decodes the reply to a batch with the given verbs, and returns the results in the order of the request.
func DecodeBatch(body []byte, verbs []Opcode) ([]BatchResult, error) {
	d := decoder{rest: body}
	d.require(d.u64() == uint64(len(verbs)))
	results := list[BatchResult](&d, uint32(len(verbs)), 12)
	seen := make([]bool, len(results))
	for range results {
		index, size, status, verb := d.u32(), d.u32(), Status(d.u16()), Opcode(d.u8())
		if d.require(d.u8() == 0 && index < uint32(len(verbs)) && !seen[index] && verb == verbs[index]); d.bad {
			break
		}
		results[index], seen[index] = BatchResult{status, d.take(size)}, true
	}
	return results, d.end()
}

// ItemKey joins a group and an item.
func ItemKey(group, item string) string {
	return string([]byte{byte(len(group)), byte(len(group) >> 8)}) + group + item
}

// SplitItemKey returns false unless key consists of a group and an item, neither of them empty.
func SplitItemKey(key string) (group, item string, ok bool) {
	if len(key) < 2 {
		return "", "", false
	}
	end := 2 + int(key[0]) + int(key[1])<<8
	if end == 2 || end >= len(key) {
		return "", "", false
	}
	return key[2:end], key[end:], true
}

// Token returns the token of a key, or of a group of items.
func Token(namespace uint32, key string, seed uint64) uint64 {
	return Tokens(namespace).First | xxh3.Hash(key, seed)>>3
}

// A TokenRange includes both of its ends.
type TokenRange struct{ First, Last uint64 }

// Tokens returns the range of a namespace's placement group.
func Tokens(namespace uint32) TokenRange {
	first := uint64(namespace&7) << 61
	return TokenRange{first, first + (1<<61 - 1)}
}
