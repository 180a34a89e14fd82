// Package wire encodes the requests and decodes the replies of the client protocol (docs/reference/protocol.md).
//
// Decoders validate every byte, allocate only in proportion to their input, and return slices of that input.
package wire

import (
	"encoding/binary"
	"errors"
)

// EpochUnixMs is 2024-01-01T00:00:00Z, from which the protocol counts time.
const EpochUnixMs = 1_704_067_200_000

// ErrMalformed reports a message that violates the protocol.
var ErrMalformed = errors.New("malformed reply from the server")

var le = binary.LittleEndian

// A decoder consumes a body from the front. After the first error it returns zeros, so callers check once, with end.
type decoder struct {
	rest []byte
	bad  bool
}

func (d *decoder) require(condition bool) {
	if !condition {
		d.rest, d.bad = nil, true
	}
}

// take limits the capacity, so that an application that appends to a value cannot overwrite its neighbours.
func (d *decoder) take(size uint32) []byte {
	if d.require(uint64(size) <= uint64(len(d.rest))); d.bad {
		return nil
	}
	taken := d.rest[:size:size]
	d.rest = d.rest[size:]
	return taken
}

var zeros [16]byte

func (d *decoder) fixed(size uint32) []byte {
	if taken := d.take(size); !d.bad {
		return taken
	}
	return zeros[:size]
}

func (d *decoder) u8() uint8    { return d.fixed(1)[0] }
func (d *decoder) u16() uint16  { return le.Uint16(d.fixed(2)) }
func (d *decoder) u32() uint32  { return le.Uint32(d.fixed(4)) }
func (d *decoder) u64() uint64  { return le.Uint64(d.fixed(8)) }
func (d *decoder) text() string { return string(d.take(uint32(d.u16()))) }

// list allocates count elements, provided that the rest of the body can contain them.
func list[T any](d *decoder, count, sizeMin uint32) []T {
	if d.require(uint64(count)*uint64(sizeMin) <= uint64(len(d.rest))); d.bad {
		return nil
	}
	return make([]T, count)
}

func (d *decoder) end() error {
	if d.bad || len(d.rest) > 0 {
		return ErrMalformed
	}
	return nil
}
