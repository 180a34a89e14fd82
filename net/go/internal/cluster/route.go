// The choice of a node and a connection for an attempt.

package cluster

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"annulus.invalid/annulus/internal/wire"
)

// A Route states where the attempts of a request should go.
type Route struct {
	Token    uint64
	HasToken bool
	Prefer   *Node // Without a token: the first choice, or nil.
	Tried    []*Node

	// Resident is the ID of a node that precedes the token's other replicas, or zero.
	Resident uint32

	// Unavailable is the last node that has replied UNAVAILABLE, or nil.
	Unavailable *Node

	// Delay is how long a replica may take to connect. Zero keeps the request on its node, however slow that is.
	Delay time.Duration

	replicas []replica // Of the token, as of the last choice.
}

// HasTried reports whether the route has left the node.
func (r *Route) HasTried(node *Node) bool { return slices.Contains(r.Tried, node) }

// HasAlternative reports whether the token has several replicas.
func (r *Route) HasAlternative() bool { return len(r.replicas) > 1 }

// IsDetour reports whether a request to the node passes over a replica for another reason than its data centre.
func (r *Route) IsDetour(node *Node) bool {
	first := slices.IndexFunc(r.replicas, func(r replica) bool { return !r.node.remote.Load() || node.remote.Load() })
	return first >= 0 && r.replicas[first].node != node
}

const penaltyMax = 8

// penalty is even, and less than penaltyMax.
func (r *Route) penalty(node *Node) (penalty int) {
	if node.isAvoided() {
		penalty += 4
	}
	if r.HasTried(node) {
		penalty += 2
	}
	return penalty
}

// Leave makes later attempts prefer other nodes.
func (r *Route) Leave(node *Node) {
	if !r.HasTried(node) {
		r.Tried = append(r.Tried, node)
	}
}

// A ring is an immutable partition map.
type ring struct {
	version       uint64
	hashSeed      uint64
	partitionBits uint16
	ends          []uint32 // By run: the partition after its last.
	replicas      [][]replica
	nodes         []*Node // Never empty.
}

type replica struct {
	node  *Node
	shard uint32
}

func (r *ring) hint() uint16 { return uint16(1 + r.version%65535) }

func (r *ring) node(id uint32) *Node {
	if i := slices.IndexFunc(r.nodes, func(n *Node) bool { return n.id == id }); i >= 0 {
		return r.nodes[i]
	}
	return nil
}

// allowsRemote reports whether nodes of other data centres may be used.
func (r *ring) allowsRemote() bool {
	return !slices.ContainsFunc(r.nodes, func(n *Node) bool { return !n.remote.Load() && !n.isLost() })
}

// hasWorkingNode reports whether choose would find a node.
func (r *ring) hasWorkingNode() bool {
	remote := r.allowsRemote()
	return slices.ContainsFunc(r.nodes, func(n *Node) bool { return !n.isDown() && (remote || !n.remote.Load()) })
}

// choose returns the best node that is not down, or none.
func (r *ring) choose(route *Route, remote bool) (best replica) {
	bestPenalty := penaltyMax
	isPerfect := func(candidate replica, penalty int) bool {
		if candidate.node.isDown() || (!remote && candidate.node.remote.Load()) {
			return false
		}
		if penalty += route.penalty(candidate.node); penalty < bestPenalty {
			best, bestPenalty = candidate, penalty
		}
		return penalty == 0
	}
	if route.HasToken && len(r.ends) > 0 {
		run, _ := slices.BinarySearch(r.ends, uint32(route.Token>>(64-r.partitionBits))+1)
		route.replicas = r.replicas[run]
		if route.Resident != 0 {
			i := slices.IndexFunc(route.replicas, func(r replica) bool { return r.node.id == route.Resident })
			if i >= 0 && isPerfect(route.replicas[i], 0) {
				return best
			}
		}
		for _, candidate := range route.replicas {
			if isPerfect(candidate, 0) {
				return best
			}
		}
	} else if slices.Contains(r.nodes, route.Prefer) && isPerfect(replica{route.Prefer, wire.AnyShard}, 0) {
		return best
	}
	// Any node forwards the request. Those with an open connection are preferred, and share the load.
	offset := rand.IntN(len(r.nodes))
	for i := range r.nodes {
		node, penalty := r.nodes[(offset+i)%len(r.nodes)], 0
		if node.anyConn() == nil {
			penalty = 1
		}
		if isPerfect(replica{node, wire.AnyShard}, penalty) {
			break
		}
	}
	return best
}

// IsDown reports whether the node with this ID is in the map, and down.
func (c *Cluster) IsDown(id uint32) bool {
	node := c.ring.Load().node(id)
	return node != nil && node.isDown()
}

// HasUntried reports whether the next attempt would go to a node that the route has not tried.
func (c *Cluster) HasUntried(route *Route) bool {
	r := c.ring.Load()
	node := r.choose(route, r.allowsRemote()).node
	return node != nil && !route.HasTried(node)
}

// HasUntriedReplica is like HasUntried, but the node must be a replica.
func (c *Cluster) HasUntriedReplica(route *Route) bool {
	r := c.ring.Load()
	best := r.choose(route, r.allowsRemote())
	return best.node != nil && best.shard != wire.AnyShard && !route.HasTried(best.node)
}

// find returns a connection for the route, or else the node to which one is being opened, if any.
func (c *Cluster) find(route *Route) (*Conn, *Node) {
	r := c.ring.Load()
	best, remote := r.choose(route, false), false
	if best.node == nil && r.allowsRemote() {
		best, remote = r.choose(route, true), true
	}
	if best.node == nil {
		if c.denial() != nil {
			return nil, nil // A write to a silent node would only end with an unknown outcome.
		}
		var found *Conn
		for _, node := range r.nodes {
			conn := node.anyConn()
			if conn != nil && (remote || !node.remote.Load()) && (found == nil || found.silent.Load()) {
				found = conn
			}
		}
		return found, nil
	}
	return c.avoidSlow(route, best, c.connTo(best)), best.node
}

// connTo returns the connection to a shard. While it opens that, it returns another one to the same node, or nil.
func (c *Cluster) connTo(to replica) *Conn {
	conn := to.node.conn(to.shard)
	if conn != nil {
		conn.renegotiate()
	} else if conn = to.node.anyConn(); conn == nil || to.shard != wire.AnyShard {
		c.startDial(to.node, to.shard)
	}
	return conn
}

// Pick returns the connection for the route's next attempt, and waits for one if necessary. If the nodes reject the
// login, the error is a *wire.Failure.
func (c *Cluster) Pick(ctx context.Context, route *Route, deadline time.Duration) (*Conn, error) {
	if conn, _ := c.find(route); conn != nil {
		return conn, nil
	}
	c.waiting.Add(1)
	defer c.waiting.Add(-1)
	var awaited *Node
	var giveUp time.Duration
	for {
		c.mu.Lock()
		changed, lastError := c.changed, c.lastError
		c.mu.Unlock()
		denial, before := c.denial(), Now()
		conn, node := c.find(route)
		if conn != nil {
			return conn, nil
		}
		now := Now()
		if node != awaited {
			awaited, giveUp = node, now+(deadline-now)/2
		}
		// Silent nodes recover, and remote nodes become eligible, without a broadcast.
		wake := min(deadline, now+tick)
		if node != nil && route.Delay != 0 && c.offered.has(wire.FeatureHedge) {
			// From then on, a substitute serves as soon as it is connected.
			if lateAt := time.Duration(node.dialingSince.Load()) + route.Delay; lateAt > before {
				wake = min(wake, lateAt)
			}
		}
		var err error
		switch {
		case denial != nil && c.ctx.Err() == nil:
			return nil, denial
		case now >= deadline:
			err = context.DeadlineExceeded
		case node != nil && now >= giveUp:
			c.markFailed(node, fmt.Errorf("connecting to node %d takes too long", node.id))
			awaited = nil
		case node != nil:
			err = c.SleepOr(ctx, min(wake, giveUp)-now, changed)
		default:
			err = c.SleepOr(ctx, wake-now, changed)
		}
		switch {
		case err == nil:
		case err == ErrClosed:
			return nil, err
		case lastError != nil:
			return nil, fmt.Errorf("no node is reachable: %w: %w", lastError, err)
		case node != nil:
			return nil, fmt.Errorf("the request waited for a connection to node %d: %w", node.id, err)
		default:
			return nil, fmt.Errorf("the request waited for a connection: %w", err)
		}
	}
}
