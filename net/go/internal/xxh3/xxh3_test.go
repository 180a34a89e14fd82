package xxh3

import "testing"

// The digests fold the results of XXH3_64bits_withSeed from libxxhash 0.8.1. Long inputs are tested around the
// ends of stripes and blocks.
func TestHashMatchesTheReferenceInEveryLengthClass(t *testing.T) {
	data := make([]byte, 4096)
	for i := range data {
		data[i] = byte(i*i*31 + i*7 + i>>8)
	}
	text := string(data)
	for _, class := range []struct {
		sizeMin, sizeMax int
		digest           uint64
	}{
		{0, 0, 0x7e4566b3a7b8f564},
		{1, 3, 0xa2c13684613877b2},
		{4, 8, 0xf7216aae276a1885},
		{9, 16, 0x7cdc467f5b0dd0d7},
		{17, 128, 0x901b2e57b88ccd9a},
		{129, 240, 0x5b547d954269f8db},
		{241, 330, 0xcf450a914b81be88},
		{1020, 1095, 0xa0beb7dd521e6f6f},
		{2045, 2052, 0xa8f8c2a189163ef6},
		{4090, 4096, 0x9f6b1fcf4f68b104},
	} {
		var digest uint64
		for size := class.sizeMin; size <= class.sizeMax; size++ {
			for _, seed := range []uint64{0, 7, 0xfedcba9876543210} {
				digest = digest*31 + Hash(text[:size], seed)
			}
		}
		if digest != class.digest {
			t.Errorf("sizes %d to %d: digest %#x, want %#x", class.sizeMin, class.sizeMax, digest, class.digest)
		}
	}
}
