// Keeping the partition map, the nodes' addresses and the namespaces up to date.

package cluster

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"annulus.invalid/annulus/internal/wire"
)

const (
	refreshDelayMax = time.Second
	refreshPauseMin = time.Second
	refreshPauseMax = 64 * time.Second
	refreshTimeout  = 5 * time.Second
	discoveryPause  = time.Second
)

// adopt takes from a HELLO reply whatever is newer than the client's metadata. The address is that of the answering node.
func (c *Cluster) adopt(hello *wire.Hello, lists wire.Lists, address string) error {
	c.mu.Lock()
	old := c.ring.Load()
	if old != nil && hello.Cluster != c.id {
		c.mu.Unlock()
		return &wire.Failure{Status: wire.WrongCluster, Message: "the node belongs to another cluster"}
	}
	if old == nil {
		if err := checkDataCentre(c.config.DataCentre, hello); err != nil {
			c.mu.Unlock()
			return err
		}
	}
	c.wallOffsetUs.Store(int64(hello.WallUs) - Now().Microseconds())
	var removed []*Node
	switch {
	case old == nil:
		self := slices.IndexFunc(hello.Nodes, func(n wire.Node) bool { return n.ID == hello.Node })
		if self < 0 {
			self, hello.Nodes = len(hello.Nodes), append(hello.Nodes, wire.Node{ID: hello.Node, Address: address})
		}
		c.id, c.config.DataCentre = hello.Cluster, cmp.Or(c.config.DataCentre, hello.Nodes[self].DataCentre)
		c.replaceRing(hello, nil)
	case hello.MapVersion > old.version && lists == wire.AllLists && len(hello.Nodes) > 0:
		removed = c.replaceRing(hello, old.nodes)
	case hello.MapVersion >= old.version:
		for _, listed := range hello.Nodes {
			if node := old.node(listed.ID); node != nil {
				node.setAddress(listed.Address)
			}
		}
	}
	if lists&wire.ListNamespaces != 0 && hello.MapVersion >= c.listedAt {
		c.namespaces, c.listedAt = hello.Namespaces, hello.MapVersion
	}
	c.mu.Unlock()
	if len(removed) > 0 {
		for _, conn := range c.allConns() {
			if slices.Contains(removed, conn.Node) {
				conn.retire()
			}
		}
	}
	if sibling := c.sibling.Load(); sibling != nil {
		return sibling.adopt(hello, lists, address) // Its own map would become outdated while it is idle.
	}
	return nil
}

// checkDataCentre refuses a configured name that no node has. An incomplete map may omit the nodes that have it.
func checkDataCentre(name string, hello *wire.Hello) error {
	var names []string
	for _, node := range hello.Nodes {
		names = append(names, node.DataCentre)
	}
	if name == "" || hello.MapVersion == 0 || len(names) == 0 || slices.Contains(names, name) {
		return nil
	}
	slices.Sort(names)
	message := fmt.Sprintf("no node is in the data centre %q; the cluster has %q", name, slices.Compact(names))
	return &wire.Failure{Status: wire.BadRequest, Message: message}
}

func (n *Node) setAddress(listed string) {
	address, ip, _ := strings.Cut(listed, " ")
	if n.address != address {
		n.address, n.useGiven, n.ip, n.useIP = address, false, "", false
	}
	if ip != "" && ip != n.ip && n.unreachable {
		n.ip, n.useIP = ip, true
	}
}

// replaceRing returns the nodes that have left. The caller holds mu.
func (c *Cluster) replaceRing(hello *wire.Hello, previous []*Node) (removed []*Node) {
	r := &ring{version: hello.MapVersion, hashSeed: hello.HashSeed, partitionBits: hello.PartitionBits}
	byID := map[uint32]*Node{}
	for _, node := range previous {
		byID[node.id], node.removed = node, true
	}
	for _, listed := range hello.Nodes {
		node := byID[listed.ID]
		if node == nil {
			node = newNode(listed.ID)
		}
		byID[listed.ID], node.removed = node, false
		node.setAddress(listed.Address)
		// A node without a location counts as local.
		node.remote.Store(listed.DataCentre != "" && c.config.DataCentre != "" && listed.DataCentre != c.config.DataCentre)
		r.nodes = append(r.nodes, node)
	}
	for _, run := range hello.Runs {
		replicas := make([]replica, 0, len(run.Replicas))
		for _, listed := range run.Replicas {
			// An incomplete map can name nodes that it does not list.
			if node := byID[listed.Node]; node != nil && !node.removed {
				replicas = append(replicas, replica{node, listed.Shard})
			}
		}
		r.ends, r.replicas = append(r.ends, run.End), append(r.replicas, replicas)
	}
	c.ring.Store(r)
	c.broadcast()
	return slices.DeleteFunc(slices.Clone(previous), func(n *Node) bool { return !n.removed })
}

// AppendHello encodes a later HELLO, which must repeat the features of the first.
func (c *Conn) AppendHello(b []byte, lists wire.Lists) []byte {
	request := c.hello
	request.Lists = lists
	return request.Append(b)
}

// AdoptHello decodes the reply to a later HELLO, and updates the client's metadata.
func (c *Conn) AdoptHello(body []byte, lists wire.Lists) (*wire.Hello, error) {
	hello, err := wire.DecodeHello(body, lists)
	if err == nil {
		err = c.cluster.adopt(hello, lists, "")
	}
	if err == nil {
		c.adoptFeatures(hello)
		c.noteVersion(hello.MapVersion)
	}
	return hello, err
}

// FirstHedgeDelay returns how long a request of unknown latency may take, as far as the handshakes have shown.
func (c *Cluster) FirstHedgeDelay() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.serverDelay + 2*c.handshakeMin
}

func (c *Cluster) noteHandshake(hello *wire.Hello, duration time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.serverDelay = time.Duration(hello.HedgeDelayUs) * time.Microsecond
	if c.handshakeMin == 0 || duration < c.handshakeMin {
		c.handshakeMin = max(1, duration)
	}
}

func (c *Conn) noteVersion(mapVersion uint64) {
	if mapVersion > c.cluster.ring.Load().version {
		signal(c.cluster.outdated, c)
	}
}

// fetch sends HELLO once. A failure needs no handling, because the reason for fetching will come up again.
func (c *Conn) fetch(lists wire.Lists) {
	a := &Attempt{Wake: make(chan struct{}, 1)}
	a.Opcode, a.Body, a.Deadline, a.Repeatable = wire.OpHello, c.AppendHello(a.Body, lists), Now()+refreshTimeout, true
	c.Send(a)
	<-a.Wake // Close ends all attempts.
	if result := a.Result(c.cluster.ctx); result.Err == nil && result.Status == wire.OK {
		if _, err := c.AdoptHello(result.Body, lists); err != nil {
			c.Fail(err)
		}
	}
}

// refreshMap fetches the map from nodes that have reported another version, one at a time.
func (c *Cluster) refreshMap() {
	for pause := refreshPauseMin / 2; ; {
		var conn *Conn
		select {
		case conn = <-c.outdated:
		case <-c.ctx.Done():
			return
		}
		// The random delay keeps all clients from fetching a new map at once.
		if c.Sleep(c.ctx, rand.N(refreshDelayMax)) != nil {
			return
		}
		if conn.retired.Load() {
			continue
		}
		before := c.ring.Load()
		conn.fetch(wire.AllLists)
		if pause = min(2*pause, refreshPauseMax); c.ring.Load() != before {
			pause = refreshPauseMin
			select {
			case <-c.outdated: // That report concerned the previous map.
			default:
			}
		}
		c.Sleep(c.ctx, pause)
	}
}

// discoverNodes looks for the addresses of nodes while the map is incomplete or nodes cannot be reached.
func (c *Cluster) discoverNodes() {
	for round := 1; c.ctx.Err() == nil; round++ {
		r := c.ring.Load()
		c.mu.Lock()
		hasUnreachable := slices.ContainsFunc(r.nodes, func(n *Node) bool { return n.unreachable })
		c.mu.Unlock()
		hasSuspect := hasUnreachable || slices.ContainsFunc(r.nodes, func(n *Node) bool { return n.silent.Load() > 0 })
		switch {
		case r.version == 0 || (hasSuspect && !r.hasWorkingNode()):
			c.dialGiven(c.ctx, round)
		case hasUnreachable:
			if conn, err := c.Pick(c.ctx, &Route{}, Now()+2*c.config.ConnectTimeout); err == nil {
				lists := wire.ListNodes
				if conn.Server.Has(wire.FeatureIPs) {
					lists |= wire.ListIPs
				}
				conn.fetch(lists)
			}
		default:
			select {
			case <-c.unreachable:
			case <-c.ctx.Done():
			}
			continue
		}
		c.Sleep(c.ctx, discoveryPause)
	}
}
