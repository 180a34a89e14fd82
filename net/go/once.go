// Idempotency keys. The server remembers only a few client values for each key, so a write takes the lowest one that no
// other write in progress on its key uses. The numbers of a client value always increase.

package annulus

import (
	"crypto/rand"
	"encoding/binary"
	"math"
	"math/bits"
	"sync"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/wire"
	"annulus.invalid/annulus/internal/xxh3"
)

const (
	writerPoolCount = 16

	// numberLeadMaxUs is how far a fence or a wrong clock may push the numbers of later writes ahead.
	numberLeadMaxUs = 1_000_000

	// writerBlocksKeptMax limits the memory that a pool keeps after a large batch.
	writerBlocksKeptMax = 1024
)

type writers struct {
	byKey  [writerPoolCount]writerPool
	byCall writerPool // Without HEDGE, all writes of a call share a client value that no other call uses.
}

type writerPool struct {
	mu      sync.Mutex
	base    uint64 // The lowest client value.
	number  uint64 // The last one.
	used    map[writerBlock]uint64
	isLarge bool
}

// A writerBlock stands for 64 consecutive client values on one key, each with one bit.
type writerBlock struct{ keyHash, first uint64 }

// A writer is an idempotency key whose client value is reserved. The zero value has none.
type writer struct {
	wire.Once
	pool  *writerPool
	block writerBlock
	bit   uint64
}

// claim returns an idempotency key whose number is above the fence.
func (p *writerPool) claim(keyHash, wallUs, fence uint64) writer {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.number == 0 || p.number > wallUs+numberLeadMaxUs {
		p.base, p.number = binary.LittleEndian.Uint64(randomBytes(8)), 0
	}
	if p.used == nil {
		p.used = map[writerBlock]uint64{}
	}
	block := writerBlock{keyHash: keyHash}
	used := p.used[block]
	for ; used == math.MaxUint64; used = p.used[block] {
		block.first += 64
	}
	index := uint64(bits.TrailingZeros64(^used))
	p.used[block], p.number = used|1<<index, max(p.number+1, wallUs, fence+1)
	p.isLarge = p.isLarge || len(p.used) > writerBlocksKeptMax
	return writer{wire.Once{Client: p.base + block.first + index, Number: p.number}, p, block, 1 << index}
}

func randomBytes(size int) []byte {
	random := make([]byte, size)
	rand.Read(random)
	return random
}

func (w *writer) release() {
	if p := w.pool; p != nil {
		p.mu.Lock()
		defer p.mu.Unlock()
		if used := p.used[w.block] &^ w.bit; used != 0 {
			p.used[w.block] = used
		} else if delete(p.used, w.block); p.isLarge && len(p.used) == 0 {
			p.used, p.isLarge = nil, false
		}
	}
	*w = writer{}
}

// renewOnce gives the request an idempotency key of its own.
func (c *call) renewOnce(r *request, fence uint64) {
	r.once.release()
	hash := xxh3.Hash(r.op.Key, 0)
	r.once = c.client.writers.byKey[hash%writerPoolCount].claim(hash, c.client.cluster.WallUs(), fence)
}

// setOnce adds the idempotency key, which is the same in all attempts, and the flags of hedging to a linearizable write.
func (c *call) setOnce(op *wire.Op, r *request, conn *cluster.Conn) error {
	hedges, acceptsOnce := conn.Hedges(), conn.Server.Has(wire.FeatureOnce) && !r.withoutOnce
	if op.Flags&wire.Add != 0 && !conn.Coordinates() {
		acceptsOnce = false
	}
	switch {
	case !acceptsOnce || r.once.Number != 0:
	case hedges:
		c.renewOnce(r, 0)
	case !r.sharesKey: // The server would take a key's second write with the call's idempotency key for a duplicate.
		if c.once.Number == 0 {
			c.once = c.client.writers.byCall.claim(0, c.client.cluster.WallUs(), 0)
		}
		r.once.Once = c.once.Once
	}
	if acceptsOnce && r.once.Number != 0 {
		op.Flags, op.Once = op.Flags|wire.WithOnce, r.once.Once
	} else if r.hasOpenAttempt() {
		return ErrMayBeApplied // This node could not recognize the earlier attempt.
	}
	if hedges && r.hasOpenAttempt() {
		op.Flags |= wire.Repeated
	}
	if hedges && r.route.IsDetour(conn.Node) {
		op.Flags |= wire.Direct
	}
	return nil
}
