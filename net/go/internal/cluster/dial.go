// Opening connections: to the given addresses, to a shard on demand, and to a node that is down.

package cluster

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"syscall"
	"time"

	"annulus.invalid/annulus/internal/login"
	"annulus.invalid/annulus/internal/wire"
)

const (
	clientName = "annulus-go"

	// nextAddressDelay is how long a given address may take before the next one is tried too.
	nextAddressDelay = 250 * time.Millisecond

	reconnectPauseMin = 50 * time.Millisecond
	reconnectPauseMax = time.Second

	// reconnectPauseUrgent limits the pause while calls wait for a connection.
	reconnectPauseUrgent = 250 * time.Millisecond
)

// IsRefusal reports whether an attempt to connect has failed in a way that only another configuration can change.
func IsRefusal(err error) bool {
	var failure *wire.Failure
	var certificate *tls.CertificateVerificationError
	return errors.As(err, &failure) && failure.Status.Refused() ||
		errors.As(err, &certificate) || errors.Is(err, login.ErrInsecure)
}

// asDenial returns nil unless an attempt to connect has failed because of the login's credential or fingerprint.
func asDenial(err error) *wire.Failure {
	var failure *wire.Failure
	switch isReply := errors.As(err, &failure); {
	case isReply && failure.Status == wire.Denied:
		return &wire.Failure{Status: wire.Denied, Message: "the nodes reject the login: " + failure.Message}
	case !isReply && IsRefusal(err):
		return &wire.Failure{Status: wire.Denied, Message: err.Error()}
	}
	return nil
}

// denial returns nil unless a node rejects the login, and every other node does too or is down. Nodes learn of a new
// secret at different times, so one rejection is not enough.
func (c *Cluster) denial() (denial *wire.Failure) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, node := range c.ring.Load().nodes {
		if !node.isDown() {
			return nil
		}
		denial = cmp.Or(denial, asDenial(node.dialError), asDenial(node.givenError))
	}
	return denial
}

// open connects to an address and exchanges HELLO. An ip replaces the lookup of the host name, which TLS still verifies.
func (c *Cluster) open(ctx context.Context, address, ip string, shard uint32, lists wire.Lists) (*Conn, *wire.Hello, error) {
	ctx, cancel := context.WithTimeout(ctx, c.config.ConnectTimeout)
	defer cancel()
	target, began := address, Now()
	if _, port, err := net.SplitHostPort(address); err == nil && ip != "" {
		target = net.JoinHostPort(ip, port)
	}
	socket, err := c.config.Dial(ctx, "tcp", target)
	if err == context.DeadlineExceeded {
		return nil, nil, cannotConnect(address, err)
	} else if err != nil {
		return nil, nil, err
	}
	c.mu.Lock()
	conn := &Conn{cluster: c, login: c.login, socket: socket, wake: make(chan struct{}, 1)}
	request := wire.HelloRequest{
		Shard: shard, Features: wire.AllFeatures, Cluster: c.id, Lists: lists,
		Name: clientName, Credential: c.login.Credential,
	}
	c.mu.Unlock()

	stop := context.AfterFunc(ctx, func() { socket.Close() })
	var hello *wire.Hello
	if conn.stream, err = conn.login.Secure(ctx, socket, address, c.config.currentTLS()); err == nil {
		hello, err = conn.handshake(request)
	}
	if !stop() {
		err = ctx.Err()
	}
	if err == nil {
		err = c.adopt(hello, lists, address)
	}
	if failure, ok := err.(*wire.Failure); ok && failure.Status == wire.Denied && request.Credential == nil {
		failure.Message += "; in a Go program, pass the login to Connect as the address"
	}
	if err != nil {
		socket.Close()
		return nil, nil, cannotConnect(address, err)
	}
	c.noteHandshake(hello, Now()-began)
	return conn, hello, nil
}

func cannotConnect(address string, cause error) error {
	if cause == context.DeadlineExceeded {
		cause = connectTimeout{}
	}
	return fmt.Errorf("cannot connect to %s: %w", address, cause)
}

// A connectTimeout has its own text, because an error can also report the deadline of the call that waited for it.
type connectTimeout struct{}

func (connectTimeout) Error() string { return "no response in time" }
func (connectTimeout) Unwrap() error { return context.DeadlineExceeded }

// install puts an opened connection into service, and regards its node as up. It closes a connection that is not needed.
func (c *Cluster) install(conn *Conn, hello *wire.Hello) {
	c.mu.Lock()
	node := c.ring.Load().node(hello.Node)
	var old *Conn
	if node != nil {
		old = node.conn(hello.Shard)
	}
	isCurrent := node != nil && c.ctx.Err() == nil && conn.login == c.login
	if !isCurrent || (old != nil && old.login == c.login && !node.isDown()) {
		c.mu.Unlock()
		conn.socket.Close()
		return
	}
	conn.Node = node
	c.counts.Opened++
	c.conns[conn] = struct{}{}
	node.setConn(hello.Shard, conn)
	c.spawn(conn.readLoop)
	c.spawn(conn.writeLoop)
	node.unreachable, node.dialError, node.givenError, c.lastError = false, nil, nil, nil
	node.refusing.Store(false)
	node.failed.Store(false)
	c.broadcast()
	c.mu.Unlock()
	if old != nil {
		old.retire()
	}
	conn.noteVersion(hello.MapVersion)
}

// dialGiven tries each given address once, beginning with number first, until one answers.
func (c *Cluster) dialGiven(ctx context.Context, first int) error {
	c.mu.Lock()
	addresses := c.login.Addresses
	c.mu.Unlock()
	ctx, cancel := context.WithCancel(ctx)
	results := make(chan error)
	started, running := 0, 0
	defer func() {
		cancel()
		for range running {
			<-results
		}
	}()
	var failures error
	for started < len(addresses) || running > 0 {
		var delay <-chan time.Time
		if started < len(addresses) {
			address := addresses[(first+started)%len(addresses)]
			go func() { results <- c.dialAddress(ctx, address) }()
			started, running, delay = started+1, running+1, time.After(nextAddressDelay)
		}
		select {
		case <-delay:
		case err := <-results:
			if running--; err == nil {
				return nil
			}
			failures = join(failures, err)
		}
	}
	return failures
}

func (c *Cluster) dialAddress(ctx context.Context, address string) error {
	conn, hello, err := c.open(ctx, address, "", wire.AnyShard, wire.AllLists)
	if err != nil {
		return err
	}
	c.install(conn, hello)
	c.mu.Lock()
	defer c.mu.Unlock()
	node := c.ring.Load().node(hello.Node)
	if node == nil {
		return fmt.Errorf("node %d at %s is not in the partition map", hello.Node, address)
	}
	node.givenAddress = address
	return nil
}

// startDial opens a connection to a shard in the background, unless that is under way.
func (c *Cluster) startDial(node *Node, shard uint32) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if node.dialing[shard] || node.conn(shard) != nil {
		return
	}
	if len(node.dialing) == 0 {
		node.dialingSince.Store(int64(Now()))
	}
	node.dialing[shard] = true
	c.spawn(func() {
		c.dialNode(node, shard)
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(node.dialing, shard)
		c.broadcast()
	})
}

// dialNode makes one attempt to connect. Failures alternate between the advertised and the given address, and
// every second attempt uses the reported IP address.
func (c *Cluster) dialNode(node *Node, shard uint32) {
	c.mu.Lock()
	address, useGiven, usedLogin := node.address, node.useGiven, c.login
	var ip string
	if node.useIP {
		ip = node.ip
	} else if useGiven {
		address = node.givenAddress
	}
	c.mu.Unlock()
	conn, hello, err := c.open(c.ctx, address, ip, shard, 0)
	if err == nil && (hello.Node != node.id || (shard != wire.AnyShard && hello.Shard != shard)) {
		conn.socket.Close()
		err = fmt.Errorf("cannot connect to node %d: %s is shard %d of node %d", node.id, address, hello.Shard, hello.Node)
	}
	if err == nil {
		c.install(conn, hello)
		return
	}
	node.refusing.Store(errors.Is(err, syscall.ECONNREFUSED) || asDenial(err) != nil)
	c.mu.Lock()
	c.counts.ConnectFailures++
	node.unreachable, node.useIP = true, node.ip != ip
	if ip == "" {
		node.useGiven = !useGiven && node.givenAddress != "" && node.givenAddress != node.address
	}
	switch {
	case c.login != usedLogin:
	case ip != "" && !IsRefusal(err):
		err = join(node.dialError, err)
	case ip != "" || !useGiven:
		if node.dialError = err; !node.useGiven {
			node.givenError = nil
		}
	default:
		// The given address may be obsolete, so its error must not hide that of the advertised one.
		node.givenError, err = err, join(node.dialError, err)
	}
	c.mu.Unlock()
	c.markFailed(node, err)
}

// markFailed regards a node as down until it answers on a new connection.
func (c *Cluster) markFailed(node *Node, cause error) {
	c.mu.Lock()
	node.goingDown()
	node.failed.Store(true)
	c.lastError = cause
	if !node.reconnecting {
		node.reconnecting = true
		c.spawn(func() {
			logger := c.Logger()
			if c.isSibling {
				logger = logger.With("connections", "locks")
			}
			logger.Warn("annulus: node is down", "node", node.id, "error", cause)
			if c.reconnect(node); !node.failed.Load() {
				logger.Info("annulus: node is up", "node", node.id)
			}
		})
	}
	c.mu.Unlock()
	c.failOver(node)
}

// failOver moves the calls that wait for a node that is down to other nodes, where that is safe.
func (c *Cluster) failOver(node *Node) {
	c.mu.Lock()
	c.broadcast()
	c.mu.Unlock()
	signal(c.unreachable, struct{}{})
	for _, conn := range c.allConns() {
		if conn.Node == node {
			conn.check()
		}
	}
}

func (c *Cluster) reconnect(node *Node) {
	for bound := reconnectPauseMin; ; bound = min(2*bound, reconnectPauseMax) {
		for pause := rand.N(bound); pause > 0; pause -= reconnectPauseUrgent {
			if c.Sleep(c.ctx, min(pause, reconnectPauseUrgent)) != nil || c.waiting.Load() > 0 {
				break
			}
		}
		if c.needsReconnect(node) {
			c.dialNode(node, wire.AnyShard)
			if c.needsReconnect(node) {
				continue
			}
		}
		return
	}
}

// needsReconnect must be followed by the end of reconnect if it returns false.
func (c *Cluster) needsReconnect(node *Node) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	node.reconnecting = node.failed.Load() && !node.removed && c.ctx.Err() == nil
	return node.reconnecting
}
