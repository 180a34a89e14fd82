// SCAN, range reads and CHANGES, which all return pages of records.

package wire

// Scan flags.
const (
	ScanKeysOnly = 1
	ScanReads    = 4
	ScanRange    = 32
	ScanReverse  = 64
)

// Kinds of records.
const (
	KindValue     = 1
	KindTombstone = 2
	KindRead      = 4
)

// Scan is the body of a SCAN request.
type Scan struct {
	CountMax uint32
	Flags    uint16
	Tokens   TokenRange
	After    []byte
}

// Append encodes the request.
func (s *Scan) Append(b []byte, namespace uint32) []byte {
	b = le.AppendUint32(le.AppendUint32(le.AppendUint32(b, namespace), s.CountMax), 0)
	b = le.AppendUint16(le.AppendUint16(b, s.Flags), uint16(len(s.After)))
	return append(le.AppendUint64(le.AppendUint64(b, s.Tokens.First), s.Tokens.Last), s.After...)
}

// Selection encodes the field After of a range read.
func Selection(level uint8, group, from, to string) []byte {
	b := le.AppendUint16([]byte{level, 0}, uint16(len(group)))
	b = le.AppendUint16(le.AppendUint16(b, uint16(len(from))), uint16(len(to)))
	return append(append(append(b, group...), from...), to...)
}

// A Page is the body of a SCAN reply.
type Page struct {
	End     bool
	Next    uint64
	After   []byte
	Records []Record
}

// A Record is an entry of a page. With KindRead, its data is the body of a GET reply.
type Record struct {
	Value
	Kind uint8
	Key  []byte
}

// DecodePage decodes a SCAN reply.
func DecodePage(body []byte) (Page, error) {
	d := &decoder{rest: body}
	page := d.page()
	return page, d.end()
}

func (d *decoder) page() Page {
	count, end := d.u32(), d.u8()
	d.require(end <= 1 && d.u8() == 0)
	afterSize := d.u16()
	page := Page{End: end == 1, Next: d.u64(), After: d.take(uint32(afterSize))}
	page.Records = list[Record](d, count, 44)
	for i := range page.Records {
		d.u64() // The token.
		version, size, expiry, keySize, kind := d.version(), d.u32(), d.u64(), d.u16(), d.u8()
		d.require(d.u8() == 0 && keySize > 0)
		key := d.take(uint32(keySize))
		page.Records[i] = Record{Value{version, expiry, d.take(size)}, kind, key}
	}
	return page
}

// RangeCountMax is the most token ranges that a CHANGES request may contain.
const RangeCountMax = 1024

// A Watermark states how far a reader of a feed has come.
type Watermark struct {
	Cluster    [16]byte
	Feed       uint64
	Generation uint64
	Timestamp  uint64
	Namespace  uint32
	Missing    Exceptions
}

// Reach returns the timestamp up to which the reader has the writes of the nodes that are not missing.
func (w Watermark) Reach() uint64 { return max(w.Timestamp, w.Missing.Timestamp) }

// Min returns the watermark that both w and other have reached.
func (w Watermark) Min(other Watermark) Watermark {
	w.Missing = NewExceptions(min(w.Reach(), other.Reach()), w.Missing.Nodes(), other.Missing.Nodes())
	w.Timestamp, w.Generation = min(w.Timestamp, other.Timestamp), min(w.Generation, other.Generation)
	return w
}

// A Position is a place in one shard's list of recently changed keys.
type Position struct {
	Node, Shard  uint32
	Ring, Offset uint64
}

// SameList reports whether the offsets of two positions are comparable.
func (p Position) SameList(other Position) bool {
	return p.Node == other.Node && p.Shard == other.Shard && p.Ring == other.Ring
}

// Changes is the body of a CHANGES request.
type Changes struct {
	WaitMs        uint32
	WantPresent   bool
	AllowsMissing bool
	WantMajority  bool // It requires AllowsMissing.
	Since         Watermark
	Position      Position
	From          uint64
	Ranges        []TokenRange
	Prefix        string
	After         []byte
}

// Append encodes the request.
func (c *Changes) Append(b []byte, namespace uint32) []byte {
	var flags uint16
	if c.WantPresent {
		flags = 1
	}
	if c.WantMajority {
		flags |= 16
	}
	after := c.After
	if c.AllowsMissing {
		flags, after = flags|4, append(c.Since.Missing.append(nil), after...)
	}
	b = le.AppendUint32(le.AppendUint32(le.AppendUint32(b, namespace), c.WaitMs), 0)
	b = le.AppendUint16(le.AppendUint16(b, flags), uint16(len(c.Ranges)))
	b = le.AppendUint32(le.AppendUint16(le.AppendUint16(b, uint16(len(c.Prefix))), uint16(len(after))), 0)
	b = append(b, c.Since.Cluster[:]...)
	for _, field := range []uint64{c.Since.Feed, c.Since.Generation, c.Since.Timestamp, uint64(c.Since.Namespace)} {
		b = le.AppendUint64(b, field)
	}
	b = le.AppendUint32(le.AppendUint32(b, c.Position.Node), c.Position.Shard)
	b = le.AppendUint64(le.AppendUint64(le.AppendUint64(b, c.Position.Ring), c.Position.Offset), c.From)
	for _, r := range c.Ranges {
		b = le.AppendUint64(le.AppendUint64(b, r.First), r.Last)
	}
	return append(append(b, c.Prefix...), after...)
}

// ChangesReply is the body of a CHANGES reply.
type ChangesReply struct {
	Watermark Watermark
	Position  Position
	Present   uint64
	Unserved  []TokenRange // Ascending and disjoint.
	Page
}

// DecodeChanges decodes a CHANGES reply.
func DecodeChanges(body []byte) (ChangesReply, error) {
	d := &decoder{rest: body}
	reply := ChangesReply{Watermark: Watermark{[16]byte(d.fixed(16)), d.u64(), d.u64(), d.u64(), d.u32(), Exceptions{}}}
	d.require(d.u32() == 0)
	reply.Position, reply.Present = Position{d.u32(), d.u32(), d.u64(), d.u64()}, d.u64()
	d.u32() // slowest_node
	reply.Unserved = list[TokenRange](d, d.u32(), 16)
	for i := range reply.Unserved {
		r := TokenRange{d.u64(), d.u64()}
		d.require(r.First <= r.Last && (i == 0 || reply.Unserved[i-1].Last < r.First))
		reply.Unserved[i] = r
	}
	reply.Page = d.page()
	for _, record := range reply.Records {
		d.require(record.Kind == KindValue || record.Kind == KindTombstone)
	}
	return reply, d.end()
}
