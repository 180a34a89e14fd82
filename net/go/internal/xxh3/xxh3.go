// Package xxh3 computes the seeded 64-bit XXH3 hash, from which a key's token is derived. It follows version 0.2.0 of
// the xxHash specification.
package xxh3

import (
	"encoding/binary"
	"math/bits"
)

const (
	prime32a = 0x9E3779B1
	prime32b = 0x85EBCA77
	prime32c = 0xC2B2AE3D
	prime64a = 0x9E3779B185EBCA87
	prime64b = 0xC2B2AE3D27D4EB4F
	prime64c = 0x165667B19E3779F9
	prime64d = 0x85EBCA77C2B2AE63
	prime64e = 0x27D4EB2F165667C5
	primeMxa = 0x165667919E3779F9
	primeMxb = 0x9FB21C651E98DF25

	stripeSize      = 64
	stripesPerBlock = 16
)

// secret is the specification's default secret.
const secret = "" +
	"\xb8\xfe\x6c\x39\x23\xa4\x4b\xbe\x7c\x01\x81\x2c\xf7\x21\xad\x1c\xde\xd4\x6d\xe9\x83\x90\x97\xdb" +
	"\x72\x40\xa4\xa4\xb7\xb3\x67\x1f\xcb\x79\xe6\x4e\xcc\xc0\xe5\x78\x82\x5a\xd0\x7d\xcc\xff\x72\x21" +
	"\xb8\x08\x46\x74\xf7\x43\x24\x8e\xe0\x35\x90\xe6\x81\x3a\x26\x4c\x3c\x28\x52\xbb\x91\xc3\x00\xcb" +
	"\x88\xd0\x65\x8b\x1b\x53\x2e\xa3\x71\x64\x48\x97\xa2\x0d\xf9\x4e\x38\x19\xef\x46\xa9\xde\xac\xd8" +
	"\xa8\xfa\x76\x3f\xe3\x9c\x34\x3f\xf9\xdc\xbb\xc7\xc7\x0b\x4f\x1d\x8a\x51\xe0\x4b\xcd\xb4\x59\x31" +
	"\xc8\x9f\x7e\xc9\xd9\x78\x73\x64\xea\xc5\xac\x83\x34\xd3\xeb\xc3\xc5\x81\xa0\xff\xfa\x13\x63\xeb" +
	"\x17\x0d\xdd\x51\xb7\xf0\xda\x49\xd3\x16\x55\x26\x29\xd4\x68\x9e\x2b\x16\xbe\x58\x7d\x47\xa1\xfc" +
	"\x8f\xf8\xb8\xd1\x7a\xd0\x31\xce\x45\xcb\x3a\x8f\x95\x16\x04\x28\xaf\xd7\xfb\xca\xbb\x4b\x40\x7e"

// Hash returns the XXH3-64 hash of s.
func Hash(s string, seed uint64) uint64 {
	n := len(s)
	switch {
	case n == 0:
		return avalanche64(seed ^ u64(secret, 56) ^ u64(secret, 64))
	case n <= 3:
		combined := uint64(s[n-1]) | uint64(n)<<8 | uint64(s[0])<<16 | uint64(s[n/2])<<24
		return avalanche64(((u32(secret, 0) ^ u32(secret, 4)) + seed) ^ combined)
	case n <= 8:
		seed ^= uint64(bits.ReverseBytes32(uint32(seed))) << 32
		h := ((u64(secret, 8) ^ u64(secret, 16)) - seed) ^ (u32(s, 0)<<32 | u32(s, n-4))
		h = (h ^ bits.RotateLeft64(h, 49) ^ bits.RotateLeft64(h, 24)) * primeMxb
		h = (h ^ (h>>35 + uint64(n))) * primeMxb
		return h ^ h>>28
	case n <= 16:
		low := ((u64(secret, 24) ^ u64(secret, 32)) + seed) ^ u64(s, 0)
		high := ((u64(secret, 40) ^ u64(secret, 48)) - seed) ^ u64(s, n-8)
		return avalanche(uint64(n) + bits.ReverseBytes64(low) + high + fold(low, high))
	case n <= 128:
		h := uint64(n) * prime64a
		for i := range (n + 31) / 32 {
			h += mix(s[16*i:], 32*i, seed) + mix(s[n-16*i-16:], 32*i+16, seed)
		}
		return avalanche(h)
	case n <= 240:
		h := uint64(n) * prime64a
		for i := range 8 {
			h += mix(s[16*i:], 16*i, seed)
		}
		h = avalanche(h)
		for i := 8; i < n/16; i++ {
			h += mix(s[16*i:], 16*(i-8)+3, seed)
		}
		return avalanche(h + mix(s[n-16:], 119, seed))
	}
	return hashLong(s, seed)
}

func hashLong(s string, seed uint64) uint64 {
	var key [len(secret)]byte
	for i := 0; i < len(key); i += 16 {
		binary.LittleEndian.PutUint64(key[i:], u64(secret, i)+seed)
		binary.LittleEndian.PutUint64(key[i+8:], u64(secret, i+8)-seed)
	}
	keyAt := func(offset int) uint64 { return binary.LittleEndian.Uint64(key[offset:]) }

	lanes := [8]uint64{prime32c, prime64a, prime64b, prime64c, prime64d, prime32b, prime64e, prime32a}
	accumulate := func(stripe string, offset int) {
		for i := range lanes {
			word := u64(stripe, 8*i)
			keyed := word ^ keyAt(offset+8*i)
			lanes[i^1] += word
			lanes[i] += (keyed & 0xFFFFFFFF) * (keyed >> 32)
		}
	}
	// The last stripe, full or not, is replaced by the last 64 bytes.
	for stripe := range (len(s) - 1) / stripeSize {
		accumulate(s[stripe*stripeSize:], stripe%stripesPerBlock*8)
		if stripe%stripesPerBlock == stripesPerBlock-1 {
			for i, lane := range lanes {
				lanes[i] = (lane ^ lane>>47 ^ keyAt(len(key)-stripeSize+8*i)) * prime32a
			}
		}
	}
	accumulate(s[len(s)-stripeSize:], len(key)-71)

	h := uint64(len(s)) * prime64a
	for i := 0; i < len(lanes); i += 2 {
		h += fold(lanes[i]^keyAt(11+8*i), lanes[i+1]^keyAt(19+8*i))
	}
	return avalanche(h)
}

func mix(s string, offset int, seed uint64) uint64 {
	return fold(u64(s, 0)^(u64(secret, offset)+seed), u64(s, 8)^(u64(secret, offset+8)-seed))
}

func fold(a, b uint64) uint64 {
	high, low := bits.Mul64(a, b)
	return high ^ low
}

func avalanche(h uint64) uint64 {
	h = (h ^ h>>37) * primeMxa
	return h ^ h>>32
}

func avalanche64(h uint64) uint64 {
	h = (h ^ h>>33) * prime64b
	h = (h ^ h>>29) * prime64c
	return h ^ h>>32
}

func u32(s string, i int) uint64 { return uint64(binary.LittleEndian.Uint32([]byte(s[i : i+4]))) }
func u64(s string, i int) uint64 { return binary.LittleEndian.Uint64([]byte(s[i : i+8])) }
