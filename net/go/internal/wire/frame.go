// Frames: checksums, stream positions, and the slices of large messages.

package wire

import (
	"bufio"
	"errors"
	"hash/crc32"
	"io"
	"slices"
)

// Opcode identifies a message. This package adds and removes the bit that marks a reply.
type Opcode uint8

// The opcodes that the driver uses.
const (
	OpHello   Opcode = 1
	OpPing    Opcode = 2
	OpGet     Opcode = 3
	OpPut     Opcode = 4
	OpDelete  Opcode = 5
	OpBatch   Opcode = 6
	OpScan    Opcode = 7
	OpAdmin   Opcode = 9
	OpChanges Opcode = 12
	OpEvent   Opcode = 0x7e
	OpClose   Opcode = 0x7f

	// ReplyBit is set in every opcode that a server sends.
	ReplyBit Opcode = 0x80
)

// Writes reports whether a request can change data.
func (o Opcode) Writes() bool { return o == OpPut || o == OpDelete || o == OpBatch || o == OpAdmin }

// Frame flags.
const (
	flagSlice    = 1
	FlagOldMap   = 2
	flagHot      = 8
	FlagAbsolute = 16
	FlagHedged   = 32
)

const (
	// HeaderSize is the size of a frame's header.
	HeaderSize = 24

	bodySizeMax  = 32 << 10
	pieceSizeMax = bodySizeMax - 8

	// partialBytesMax bounds the incomplete replies of one connection. The largest value has 16 MiB.
	partialBytesMax = 256 << 20
)

var (
	errChecksum = errors.New("a frame from the server fails its checksum")
	castagnoli  = crc32.MakeTable(crc32.Castagnoli)
)

// Checksum returns the CRC32C of data.
func Checksum(data []byte) uint32 { return crc32.Checksum(data, castagnoli) }

// headerChecksum overwrites the header's last field with the stream position, which the checksum covers in its place.
func headerChecksum(header []byte, position uint64) uint32 {
	le.PutUint32(header[20:], uint32(position))
	return Checksum(header[:HeaderSize])
}

// Header contains the fields of a frame header that describe the message.
type Header struct {
	ID     uint32
	Time   uint32 // The deadline of a request, or the window of a reply.
	Code   uint16 // The map hint of a request, or the status of a reply.
	Opcode Opcode
	Flags  uint8
}

// A Writer appends the frames of one connection to a buffer.
type Writer struct {
	Buffer   []byte
	Position uint64 // Of the next frame.
}

// IsSliced reports whether a message needs several frames.
func IsSliced(body []byte) bool { return len(body) > bodySizeMax }

// Append adds a message, in consecutive slices if it is large.
func (w *Writer) Append(h Header, body []byte) {
	if !IsSliced(body) {
		w.frame(h, nil, body)
		return
	}
	h.Flags |= flagSlice
	w.Buffer = slices.Grow(w.Buffer, len(body)+(len(body)/pieceSizeMax+1)*(HeaderSize+8))
	var prefix [8]byte
	le.PutUint32(prefix[:], uint32(len(body)))
	for offset := 0; offset < len(body); offset += pieceSizeMax {
		le.PutUint32(prefix[4:], uint32(offset))
		w.frame(h, prefix[:], body[offset:min(offset+pieceSizeMax, len(body))])
	}
}

func (w *Writer) frame(h Header, prefix, piece []byte) {
	start := len(w.Buffer)
	w.Buffer = append(append(append(w.Buffer, make([]byte, HeaderSize)...), prefix...), piece...)
	frame := w.Buffer[start:]
	le.PutUint32(frame, uint32(len(frame)-HeaderSize))
	le.PutUint32(frame[4:], h.ID)
	le.PutUint32(frame[8:], h.Time)
	le.PutUint16(frame[12:], h.Code)
	frame[14], frame[15] = byte(h.Opcode), h.Flags
	le.PutUint32(frame[16:], Checksum(frame[HeaderSize:]))
	le.PutUint32(frame[20:], headerChecksum(frame, w.Position))
	w.Position += uint64(len(frame))
}

// A Frame is a received frame. For a slice, the header is that of the message's first slice.
type Frame struct {
	Header
	First bool   // The frame begins a message.
	Last  bool   // The frame completes a message.
	Body  []byte // With Last: the whole message, which the caller owns.
}

type partial struct {
	header Header
	total  int
	body   []byte
}

// A Reader verifies the frames from a server and joins their slices. The caller must stop at a frame that it does not
// expect, which bounds the number of incomplete messages.
type Reader struct {
	source       *bufio.Reader
	position     uint64
	header       [HeaderSize]byte
	partials     map[uint32]*partial
	partialBytes int
}

// NewReader reads frames from the start of a stream.
func NewReader(source io.Reader) *Reader {
	return &Reader{source: bufio.NewReaderSize(source, HeaderSize+bodySizeMax), partials: map[uint32]*partial{}}
}

// Buffered reports whether the next frame has begun to arrive.
func (r *Reader) Buffered() bool { return r.source.Buffered() > 0 }

// Next reads one frame. After an error, the stream is unusable.
func (r *Reader) Next() (Frame, error) {
	raw := r.header[:]
	if _, err := io.ReadFull(r.source, raw); err != nil {
		return Frame{}, err
	}
	if received := le.Uint32(raw[20:]); received != headerChecksum(raw, r.position) {
		return Frame{}, errChecksum
	}
	size := le.Uint32(raw)
	h := Header{le.Uint32(raw[4:]), le.Uint32(raw[8:]), le.Uint16(raw[12:]), Opcode(raw[14]) ^ ReplyBit, raw[15]}
	if size > bodySizeMax || h.Opcode&ReplyBit != 0 || h.Flags&^(flagSlice|FlagOldMap|flagHot) != 0 {
		return Frame{}, ErrMalformed
	}
	body, err := r.source.Peek(int(size))
	if err != nil {
		return Frame{}, err
	}
	if le.Uint32(raw[16:]) != Checksum(body) {
		return Frame{}, errChecksum
	}
	r.source.Discard(len(body)) // The bytes stay valid until the next read.
	r.position += HeaderSize + uint64(size)
	if h.Flags&flagSlice != 0 {
		return r.join(h, body)
	}
	if r.partials[h.ID] != nil {
		return Frame{}, ErrMalformed
	}
	return Frame{Header: h, First: true, Last: true, Body: slices.Clone(body)}, nil
}

func (r *Reader) join(h Header, body []byte) (Frame, error) {
	d := decoder{rest: body}
	total, offset, piece := d.u32(), d.u32(), d.rest
	if len(piece) == 0 || total > partialBytesMax || h.Opcode >= OpEvent {
		return Frame{}, ErrMalformed
	}
	p := r.partials[h.ID]
	if p == nil {
		p = &partial{header: h, total: int(total)}
		r.partials[h.ID] = p
	}
	size := len(p.body) + len(piece)
	r.partialBytes += len(piece)
	continues := h.Opcode == p.header.Opcode && int(total) == p.total && offset == uint32(len(p.body))
	if !continues || size > p.total || r.partialBytes > partialBytesMax {
		return Frame{}, ErrMalformed
	}
	if size > cap(p.body) {
		// Memory follows the bytes that have arrived, not the size that the server has announced.
		p.body = append(make([]byte, 0, min(p.total, 4*size)), p.body...)
	}
	p.body = append(p.body, piece...)
	frame := Frame{Header: p.header, First: offset == 0, Last: size == p.total}
	if frame.Last {
		frame.Body = p.body
		r.partialBytes -= size
		delete(r.partials, h.ID)
	}
	return frame, nil
}

// DecodeClockReport decodes an EVENT. It returns false for an event of another kind.
func DecodeClockReport(body []byte) (requestID uint32, clockNs uint64, ok bool) {
	d := decoder{rest: body}
	d.require(d.u32() == 1)
	requestID, clockNs = d.u32(), d.u64()
	return requestID, clockNs, !d.bad
}
