// The health of a node, and the connections to it.

package cluster

import (
	"fmt"
	"sync/atomic"
	"time"
)

const (
	avoidTime = time.Second

	// remoteDelay is how long all local nodes must be down before another data centre is used.
	remoteDelay = time.Second
)

// A Node keeps its identity and its connections while the partition map changes.
type Node struct {
	id uint32

	conns      atomic.Pointer[[]*Conn] // By shard. Replaced, never modified.
	remote     atomic.Bool             // The node is in another data centre.
	failed     atomic.Bool             // Down until it answers HELLO on a new connection.
	silent     atomic.Int32            // Down while any of its connections is silent.
	refusing   atomic.Bool             // The last attempt to connect was refused by its host, or denied.
	downSince  atomic.Int64
	avoidUntil atomic.Int64

	dialingSince atomic.Int64

	// Guarded by Cluster.mu.
	address      string // As advertised.
	givenAddress string // One from the application at which the node has answered, or empty.
	useGiven     bool
	ip           string // Where another node has last reached it, in case DNS is outdated; or empty.
	useIP        bool
	dialing      map[uint32]bool // By shard.
	reconnecting bool
	unreachable  bool // The last attempt to connect has failed.
	removed      bool

	// Why the last attempts at address and givenAddress have failed, unless the login has changed since.
	dialError, givenError error
}

func newNode(id uint32) *Node {
	n := &Node{id: id, dialing: map[uint32]bool{}}
	n.conns.Store(new([]*Conn))
	return n
}

// Avoid makes calls prefer other nodes for a while.
func (n *Node) Avoid() { n.avoidUntil.Store(int64(Now() + avoidTime)) }

func (n *Node) isAvoided() bool {
	until := n.avoidUntil.Load()
	return until != 0 && int64(Now()) < until
}

func (n *Node) isDown() bool { return n.failed.Load() || n.silent.Load() > 0 }

func (n *Node) isLocalAndUp() bool { return !n.remote.Load() && !n.isDown() }

func (n *Node) downError() error { return fmt.Errorf("node %d is down", n.id) }

// goingDown must precede every change that can make isDown true.
func (n *Node) goingDown() {
	if !n.isDown() {
		n.downSince.Store(int64(Now()))
	}
}

// isLost reports whether the node is down and not worth waiting for.
func (n *Node) isLost() bool {
	return n.isDown() && (n.refusing.Load() || Now()-time.Duration(n.downSince.Load()) >= remoteDelay)
}

// conn returns the usable connection to a shard, or nil.
func (n *Node) conn(shard uint32) *Conn {
	if conns := *n.conns.Load(); shard < uint32(len(conns)) && conns[shard] != nil && !conns[shard].retired.Load() {
		return conns[shard]
	}
	return nil
}

// anyConn returns a usable connection, if possible one that is not silent, or nil.
func (n *Node) anyConn() (found *Conn) {
	for _, conn := range *n.conns.Load() {
		if conn != nil && !conn.retired.Load() {
			if found = conn; !conn.silent.Load() {
				break
			}
		}
	}
	return found
}

// setConn makes conn the connection to a shard. The caller holds Cluster.mu.
func (n *Node) setConn(shard uint32, conn *Conn) {
	old := *n.conns.Load()
	conns := make([]*Conn, max(len(old), int(shard)+1))
	copy(conns, old)
	if conn.health = new(shardHealth); conns[shard] != nil {
		conn.health = conns[shard].health
	}
	conns[shard] = conn
	n.conns.Store(&conns)
}
