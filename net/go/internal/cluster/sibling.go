// A second set of connections to the same nodes, for the requests of locks.
//
// The sibling follows the login and the metadata of its cluster. It detects failures by itself, because a backlog can
// silence the other connections to a healthy node.

package cluster

import "slices"

// OpenSibling does not wait: the sibling connects to a shard when it first needs that shard. Call OpenSibling at most
// once, and close the sibling separately.
func (c *Cluster) OpenSibling() *Cluster {
	c.mu.Lock()
	s := newCluster(c.login, c.config, c.id)
	s.isSibling, s.offered, s.namespaces, s.listedAt = true, c.offered, c.namespaces, c.listedAt
	s.serverDelay, s.handshakeMin = c.serverDelay, c.handshakeMin
	s.wallOffsetUs.Store(c.wallOffsetUs.Load())
	r, twins := c.ring.Load().clone()
	s.ring.Store(r)
	c.sibling.Store(s)
	c.mu.Unlock()

	for node, twin := range twins {
		if node.failed.Load() {
			s.markFailed(twin, node.downError())
		}
	}
	s.Go(s.refreshMap)
	s.Go(s.discoverNodes)
	return s
}

// clone returns a ring whose nodes have no connections, and the new node for each old one. The caller holds Cluster.mu.
func (r *ring) clone() (*ring, map[*Node]*Node) {
	copied, twins := *r, map[*Node]*Node{}
	copied.nodes, copied.replicas = nil, nil
	for _, node := range r.nodes {
		twin := newNode(node.id)
		twin.address, twin.givenAddress, twin.useGiven = node.address, node.givenAddress, node.useGiven
		twin.ip, twin.useIP = node.ip, node.useIP
		twin.remote.Store(node.remote.Load())
		twins[node], copied.nodes = twin, append(copied.nodes, twin)
	}
	for _, replicas := range r.replicas {
		replicas = slices.Clone(replicas)
		for i := range replicas {
			replicas[i].node = twins[replicas[i].node]
		}
		copied.replicas = append(copied.replicas, replicas)
	}
	return &copied, twins
}
