// Package cluster keeps the connections to a cluster's nodes, tracks their health, and chooses one for each attempt.
// It never repeats a request: package annulus decides what is safe to retry.
//
// Choosing an open connection takes no lock. Cluster.mu and Conn.mu are never held together.
package cluster

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"annulus.invalid/annulus/internal/login"
	"annulus.invalid/annulus/internal/wire"
)

// ErrClosed ends the calls of a closed client.
var ErrClosed = errors.New("the client is closed")

var start = time.Now()

// Now reads the monotonic clock in which all deadlines are expressed.
func Now() time.Duration { return time.Since(start) }

// Config contains the settings of a client that concern connections.
type Config struct {
	Dial           func(ctx context.Context, network, address string) (net.Conn, error)
	TLS            *tls.Config
	CAFile         *login.CAFile // If set, it provides the RootCAs of TLS.
	ConnectTimeout time.Duration
	DataCentre     string
	Logger         *slog.Logger
}

// currentTLS returns the settings for a new connection, or nil.
func (c *Config) currentTLS() *tls.Config {
	if c.CAFile == nil {
		return c.TLS
	}
	config := c.TLS.Clone()
	config.RootCAs = c.CAFile.Roots()
	return config
}

// A Cluster is a client's view of the nodes.
type Cluster struct {
	config Config
	ctx    context.Context // Ends with Close.
	cancel context.CancelFunc
	tasks  sync.WaitGroup

	sibling   atomic.Pointer[Cluster] // Set under mu.
	isSibling bool

	ring         atomic.Pointer[ring]
	wallOffsetUs atomic.Int64 // The cluster's clock less Now.
	waiting      atomic.Int32 // Calls that wait for a connection.
	offered      *featureSet  // By any node, also to the sibling.
	outdated     chan *Conn   // A connection whose node has another map.
	unreachable  chan struct{}

	mu         sync.Mutex
	login      *login.Login
	id         [16]byte
	namespaces []wire.Namespace
	listedAt   uint64             // The map version of namespaces.
	conns      map[*Conn]struct{} // Including retired ones.
	changed    chan struct{}      // Closed and replaced when waiting calls should choose again.
	counts     Counts
	lastError  error // Why a node last went down.

	serverDelay  time.Duration // The hedge delay that the latest connection has reported.
	handshakeMin time.Duration // The shortest time in which a connection was opened.
}

// Connect tries the login's addresses until one answers, repeatedly for as long as patience allows.
func Connect(ctx context.Context, login *login.Login, config Config, patience time.Duration) (*Cluster, error) {
	return connect(ctx, login, config, [16]byte{}, patience)
}

func newCluster(login *login.Login, config Config, id [16]byte) *Cluster {
	c := &Cluster{
		id:          id,
		config:      config,
		login:       login,
		offered:     new(featureSet),
		outdated:    make(chan *Conn, 1),
		unreachable: make(chan struct{}, 1),
		conns:       map[*Conn]struct{}{},
		changed:     make(chan struct{}),
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c
}

// connect accepts only the cluster with the given ID, unless that is zero.
func connect(ctx context.Context, login *login.Login, config Config, id [16]byte, patience time.Duration) (*Cluster, error) {
	c := newCluster(login, config, id)
	deadline := Now() + patience
	for bound := reconnectPauseMin; ; bound = min(2*bound, reconnectPauseMax) {
		err := c.dialGiven(ctx, 0)
		if err == nil {
			break
		}
		pause := bound/2 + rand.N(bound/2)
		if IsRefusal(err) || Now()+pause >= deadline || c.Sleep(ctx, pause) != nil {
			if end, ok := ctx.Deadline(); ok && time.Until(end) <= 0 {
				c.AwaitDeadline(ctx)
			}
			c.Close()
			if ctx.Err() != nil && !errors.Is(err, ctx.Err()) {
				err = join(err, ctx.Err())
			}
			return nil, err
		}
	}
	c.Go(c.refreshMap)
	c.Go(c.discoverNodes)
	return c, nil
}

// Close ends all attempts, closes all connections, and waits for the cluster's goroutines.
func (c *Cluster) Close() {
	c.mu.Lock()
	c.cancel()
	c.mu.Unlock()
	for _, conn := range c.allConns() {
		conn.Fail(ErrClosed)
	}
	c.tasks.Wait()
}

// Logger returns the configured logger, or the present default.
func (c *Cluster) Logger() *slog.Logger { return cmp.Or(c.config.Logger, slog.Default()) }

// Counts describes the connections.
type Counts struct {
	Opened, ConnectFailures uint64
	Open, NodesDown         int
}

// Counts returns the present numbers, including those of the sibling.
func (c *Cluster) Counts() Counts {
	counts := c.ownCounts()
	if sibling := c.sibling.Load(); sibling != nil {
		more := sibling.ownCounts()
		counts.Opened += more.Opened
		counts.ConnectFailures += more.ConnectFailures
		counts.Open += more.Open
		counts.NodesDown = max(counts.NodesDown, more.NodesDown)
	}
	return counts
}

func (c *Cluster) ownCounts() Counts {
	c.mu.Lock()
	defer c.mu.Unlock()
	counts := c.counts
	counts.Open = len(c.conns)
	for _, node := range c.ring.Load().nodes {
		if node.isDown() {
			counts.NodesDown++
		}
	}
	return counts
}

// Namespace looks up a name in the latest list of namespaces.
func (c *Cluster) Namespace(name string) *wire.Namespace {
	c.mu.Lock()
	defer c.mu.Unlock()
	return FindNamespace(c.namespaces, name)
}

// FindNamespace returns nil if no namespace has the name.
func FindNamespace(namespaces []wire.Namespace, name string) *wire.Namespace {
	for _, namespace := range namespaces {
		if namespace.Name == name {
			return &namespace
		}
	}
	return nil
}

// Token returns the token of a key, or of a group of items.
func (c *Cluster) Token(namespace uint32, key string) uint64 {
	return wire.Token(namespace, key, c.ring.Load().hashSeed)
}

// WallUs estimates the cluster's clock, in microseconds since 2024.
func (c *Cluster) WallUs() uint64 { return uint64(c.wallOffsetUs.Load() + Now().Microseconds()) }

// Sleep pauses, unless ctx ends or the cluster is closed.
func (c *Cluster) Sleep(ctx context.Context, pause time.Duration) error {
	return c.SleepOr(ctx, pause, nil)
}

// AwaitDeadline returns when ctx, which has a deadline, has ended. It gives up on a context that misses its deadline.
func (c *Cluster) AwaitDeadline(ctx context.Context) {
	deadline, _ := ctx.Deadline()
	c.Sleep(ctx, max(0, time.Until(deadline))+time.Second)
}

// SleepOr is like Sleep, but also returns when wake is ready.
func (c *Cluster) SleepOr(ctx context.Context, pause time.Duration, wake <-chan struct{}) error {
	timer := time.NewTimer(pause)
	defer timer.Stop()
	select {
	case <-c.ctx.Done():
		return ErrClosed
	case <-ctx.Done():
		return ctx.Err()
	case <-timer.C:
	case <-wake:
	}
	return nil
}

// Go starts a goroutine for which Close waits, or returns false if Close has begun.
func (c *Cluster) Go(task func()) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.spawn(task)
	return c.ctx.Err() == nil
}

// spawn is Go for a caller that holds mu.
func (c *Cluster) spawn(task func()) {
	if c.ctx.Err() != nil {
		return
	}
	c.tasks.Go(func() {
		task()
	})
}

// broadcast makes waiting calls choose again. The caller holds mu.
func (c *Cluster) broadcast() {
	close(c.changed)
	c.changed = make(chan struct{})
}

func (c *Cluster) allConns() []*Conn {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Collect(maps.Keys(c.conns))
}

// join is like errors.Join, but its text is one line. The first error may be nil.
func join(first, second error) error {
	if first == nil {
		return second
	}
	return fmt.Errorf("%w; %w", first, second)
}

// signal sends a value unless one is waiting already.
func signal[T any](channel chan T, value T) {
	select {
	case channel <- value:
	default:
	}
}
