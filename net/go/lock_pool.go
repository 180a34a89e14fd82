// What the locks of a client share. They have connections and budgets of their own, so no other call can delay them.
//
// Close marks all locks as lost before it releases any, and closes those connections only after the releases.

package annulus

import (
	"context"
	"fmt"
	"sync"
	"time"

	"annulus.invalid/annulus/internal/lease"
)

var errLockClosed = fmt.Errorf("%w: %w", ErrLockLost, ErrClosed)

type lockPool struct {
	owner  *Client
	leases lease.Monitor
	ctx    context.Context // The parent of all leases. It ends under mu.
	cancel context.CancelCauseFunc
	tasks  sync.WaitGroup

	mu     sync.Mutex
	client *Client // Nil until the first call of Lock.
}

func newLockPool(owner *Client) *lockPool {
	p := &lockPool{owner: owner}
	p.ctx, p.cancel = context.WithCancelCause(context.Background())
	return p
}

// enter begins a task, and returns the client for its requests. It returns nil instead if Close has begun.
func (p *lockPool) enter() *Client {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.ctx.Err() != nil {
		return nil
	}
	if p.client == nil {
		p.client = newClient(p.owner.cluster.OpenSibling(), p.owner.timeout, p.owner.counters)
	}
	p.tasks.Add(1)
	return p.client
}

func (p *lockPool) leave() { p.tasks.Done() }

// spawn starts a task from within another, also during Close.
func (p *lockPool) spawn(task func()) {
	p.tasks.Add(1)
	go func() {
		defer p.leave()
		task()
	}()
}

// isClosing returns true only once all locks are marked as lost.
func (p *lockPool) isClosing() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.ctx.Err() != nil
}

// loseAll ends all leases and waits. Their tasks then release the keys.
func (p *lockPool) loseAll() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.cancel(errLockClosed)
}

// close follows loseAll, and gives the tasks one timeout to end.
func (p *lockPool) close() {
	if p.client == nil {
		return
	}
	defer time.AfterFunc(p.client.timeout, p.client.cluster.Close).Stop()
	p.tasks.Wait()
	p.client.cluster.Close()
}
