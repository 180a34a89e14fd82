// A pipelined connection. Callers append their frames to a shared buffer, one goroutine writes that buffer to the
// socket, and another reads the replies and wakes their callers.

package cluster

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"annulus.invalid/annulus/internal/login"
	"annulus.invalid/annulus/internal/wire"
)

const (
	// A request ID consists of a counter and, in these bits, the number of its slot, which is never zero.
	slotMask = 1<<15 - 1

	remainingMax = 71 * time.Minute
	forever      = time.Duration(math.MaxInt64)
)

var (
	errRetired         = errors.New("the connection accepts no more requests")
	errUnexpectedReply = errors.New("a reply from the server matches no request")
)

// A Conn is a connection to one shard.
type Conn struct {
	Node   *Node
	Server wire.Server

	cluster *Cluster
	login   *login.Login
	hello   wire.HelloRequest
	socket  net.Conn // Closed directly, because closing a TLS stream can block.
	stream  net.Conn
	reader  *wire.Reader
	wake    chan struct{} // For writeLoop.
	health  *shardHealth

	features        featureSet // Of the latest HELLO, whereas those in Server are of the first.
	renegotiateAt   atomic.Int64
	timestampOffset atomic.Int64 // The shard's estimated timestamp, as a time since 2024, less Now.

	// Changed under mu.
	retired atomic.Bool // No further request is sent.
	silent  atomic.Bool

	mu          sync.Mutex
	closed      bool
	out         wire.Writer
	slots       []slot
	free        []uint32 // Numbers of unused slots.
	counter     uint32
	watches     watches
	outstanding int           // Without the watches.
	promptCount int           // The outstanding requests other than CHANGES, which may wait for records.
	promptSince time.Duration // When promptCount last rose from zero.
	window      int
	shares      shares
	clock       serverClock
	watchdog    watchdog
}

// A slot describes an outstanding request. It stays in use until the reply arrives, even if the call has ended.
type slot struct {
	attempt  *Attempt // Nil if nobody waits for the reply.
	share    *shareState
	used     bool
	late     bool
	stranded bool
	opcode   wire.Opcode
	hint     uint16
	id       uint32
	size     int64
	position uint64
	sentAt   time.Duration
}

func (s *slot) abandon(cause error) {
	s.attempt.end(Result{Err: cause, Sent: true})
	s.attempt = nil
}

// slot returns the current or last request with this ID, or nil.
func (c *Conn) slot(id uint32) *slot {
	if id&watchBit != 0 {
		return c.watches.slots[id]
	}
	if number := int(id & slotMask); number > 0 && number <= len(c.slots) && c.slots[number-1].id == id {
		return &c.slots[number-1]
	}
	return nil
}

func (c *Conn) release(s *slot, result Result) {
	if s.opcode != wire.OpChanges {
		c.health.release(s)
	}
	if s.attempt != nil {
		s.attempt.end(result)
	}
	s.attempt, s.used = nil, false
	if s.id&watchBit != 0 {
		delete(c.watches.slots, s.id)
		return
	}
	c.free = append(c.free, s.id&slotMask)
	if s.opcode != wire.OpChanges {
		c.promptCount--
	}
	c.outstanding--
	c.shares.count(s.share, -1, s.size)
}

func (c *Conn) handshake(request wire.HelloRequest) (*wire.Hello, error) {
	const id = 1 << 16
	timeout := uint32(min(c.cluster.config.ConnectTimeout, remainingMax).Microseconds())
	c.out.Append(wire.Header{ID: id, Time: timeout, Opcode: wire.OpHello}, request.Append(nil))
	if _, err := c.stream.Write(c.out.Buffer); err != nil {
		return nil, err
	}
	c.out.Buffer, c.reader = c.out.Buffer[:0], wire.NewReader(c.stream)
	var hello *wire.Hello
	// The first clock report usually arrives with the reply, and saves the first write a round trip.
	for hello == nil || (c.Server.Has(wire.FeatureDeadline) && !c.clock.known && c.reader.Buffered()) {
		frame, err := c.reader.Next()
		switch {
		case err != nil:
			return nil, err
		case frame.Opcode == wire.OpEvent:
			c.receiveEvent(frame.Body, Now())
		case frame.Opcode == wire.OpClose:
			return nil, failureOf(frame)
		case frame.Opcode != wire.OpHello || frame.ID != id || hello != nil:
			return nil, errUnexpectedReply
		case frame.Last && wire.Status(frame.Code) != wire.OK:
			return nil, failureOf(frame)
		case frame.Last:
			if hello, err = wire.DecodeHello(frame.Body, request.Lists); err != nil {
				return nil, err
			}
			c.Server, c.hello = hello.Server, request
			c.hello.Cluster = hello.Cluster
			c.adoptFeatures(hello)
			c.setWindow(frame.Time)
		}
	}
	return hello, nil
}

func failureOf(frame wire.Frame) error {
	failure, err := wire.DecodeFailure(wire.Status(frame.Code), frame.Body)
	if err != nil {
		return err
	}
	return failure
}

func (c *Conn) setWindow(window uint32) {
	c.window = int(max(1, min(window, c.inFlightMax())))
}

// Send queues an attempt without blocking.
func (c *Conn) Send(a *Attempt) {
	a.conn = c
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.retired.Load() {
		a.end(Result{Err: errRetired})
		return
	}
	now := Now()
	a.queuedAt, a.lateAt = now, now+a.Delay
	c.checkAt(min(c.checkLate(a, now), now+tick), now)
	a.share = c.share(a.Share)
	if (a.share.queue.isEmpty() && c.hasRoom(a.share, len(a.Body))) || wire.IsWatch(a.Opcode, a.Body) {
		c.start(a, now)
	} else {
		c.shares.push(a)
	}
}

func (c *Conn) start(a *Attempt, now time.Duration) {
	if remaining := a.Deadline - now; remaining < time.Microsecond {
		a.end(Result{Err: context.DeadlineExceeded})
	} else {
		a.sentAt = now
		a.setCaps()
		var flags uint8
		if a.IsHedge && c.features.has(wire.FeatureHedged) {
			flags = wire.FlagHedged
		}
		s := c.appendRequest(a.share, a.Opcode, flags, a.Body, now, min(remaining, remainingMax))
		s.attempt, a.id = a, s.id
	}
}

// takeSlot counts a request against the window.
func (c *Conn) takeSlot(share *shareState, opcode wire.Opcode, bodySize int, now time.Duration) *slot {
	if len(c.free) == 0 {
		c.slots = append(c.slots, slot{})
		c.free = append(c.free, uint32(len(c.slots)))
	}
	number := c.free[len(c.free)-1]
	c.free = c.free[:len(c.free)-1]
	c.counter++
	s := &c.slots[number-1]
	*s = slot{share: share, id: c.counter<<16 | number, size: int64(wire.HeaderSize + bodySize)}
	if c.outstanding == 0 {
		c.watchdog.quietSince = now
	}
	if opcode != wire.OpChanges {
		if c.promptCount++; c.promptCount == 1 {
			c.promptSince = now
		}
	}
	c.outstanding++
	c.shares.count(share, 1, s.size)
	return s
}

func (c *Conn) appendRequest(share *shareState, opcode wire.Opcode, flags uint8, body []byte, now, remaining time.Duration) (s *slot) {
	if wire.IsWatch(opcode, body) {
		s = c.watches.add()
	} else {
		s = c.takeSlot(share, opcode, len(body), now)
	}
	header := wire.Header{ID: s.id, Time: uint32(remaining.Microseconds()), Opcode: opcode, Flags: flags}
	if c.Server.Has(wire.FeatureMap) {
		header.Code = c.cluster.ring.Load().hint()
	}
	if opcode.Writes() && c.Server.Has(wire.FeatureDeadline) {
		header.Time, header.Flags = c.clock.deadline(now, remaining), flags|wire.FlagAbsolute
	}
	s.used, s.opcode, s.hint, s.position, s.sentAt = true, opcode, header.Code, c.out.Position, now
	if len(c.out.Buffer) == 0 {
		signal(c.wake, struct{}{})
	}
	c.out.Append(header, body)
	return s
}

func (c *Conn) writeLoop() {
	var buffer []byte
	for range c.wake {
		// Callers that are ready to run add their requests first, so that they share the system call.
		runtime.Gosched()
		c.mu.Lock()
		buffer, c.out.Buffer = c.out.Buffer, buffer[:0]
		c.mu.Unlock()
		if len(buffer) == 0 {
			continue
		}
		if _, err := c.stream.Write(buffer); err != nil {
			// readLoop reports the loss, after the replies that have already arrived.
			c.retire()
			return
		}
		if cap(buffer) > bufferSizeMax {
			buffer = nil
		}
	}
}

func (c *Conn) readLoop() {
	for {
		frame, err := c.reader.Next()
		if err == nil {
			err = c.receive(frame)
		}
		if err != nil {
			c.Fail(fmt.Errorf("lost the connection to node %d: %w", c.Node.id, err))
			return
		}
	}
}

func (c *Conn) receive(frame wire.Frame) error {
	status := wire.Status(frame.Code)
	if status == wire.ShuttingDown && frame.Opcode != wire.OpEvent && !c.retired.Load() {
		// The callers that are woken next must already find the node down.
		c.cluster.markFailed(c.Node, fmt.Errorf("node %d is shutting down", c.Node.id))
		c.retire()
	}
	now := Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.endSilence(now)
	c.health.receivedAt.Store(int64(now))
	switch {
	case frame.Opcode == wire.OpEvent:
		c.receiveEvent(frame.Body, now)
		return nil
	case frame.Opcode == wire.OpClose && status == wire.ShuttingDown:
		return nil
	case frame.Opcode == wire.OpClose:
		// As text only, because the status of CLOSE is not that of any request.
		return errors.New(failureOf(frame).Error())
	}
	s := c.slot(frame.ID)
	if s == nil || !s.used || s.opcode != frame.Opcode {
		return errUnexpectedReply
	}
	if frame.First {
		c.setWindow(frame.Time)
	}
	if frame.Last {
		if frame.Flags&wire.FlagOldMap != 0 && s.hint == c.cluster.ring.Load().hint() {
			signal(c.cluster.outdated, c)
		}
		if s.attempt != nil {
			s.attempt.repliedAt = now
			if status.Answered() && s.id&watchBit == 0 {
				s.share.queue.noteAnswer(now-s.sentAt, s.share.count)
			}
		}
		c.release(s, Result{Status: status, Body: frame.Body})
		c.admit(now)
		c.closeIfDrained()
	}
	return nil
}

func (c *Conn) receiveEvent(body []byte, now time.Duration) {
	if id, ns, ok := wire.DecodeClockReport(body); ok {
		var age time.Duration
		if s := c.slot(id); s != nil {
			age = now - s.sentAt
		}
		c.clock.report(ns, now, age)
	}
}

// retire stops sending, and closes the connection once the remaining replies have arrived.
func (c *Conn) retire() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stopSending(errRetired)
	c.watches.abandon(forever, errRetired)
	c.closeIfDrained()
}

// stopSending hands back the attempts of which no byte has left the client.
func (c *Conn) stopSending(cause error) {
	c.retired.Store(true)
	c.setSilent(false)
	unsent := c.out.Position - uint64(len(c.out.Buffer))
	c.out = wire.Writer{Position: unsent}
	for s := range c.usedSlots() {
		if s.position >= unsent {
			c.release(s, Result{Err: cause})
		}
	}
	for a := range c.shares.waiting() {
		c.shares.end(a, cause)
	}
}

// closeIfDrained ends readLoop, which then calls Fail.
func (c *Conn) closeIfDrained() {
	if c.outstanding == 0 && c.retired.Load() {
		c.socket.SetReadDeadline(time.Unix(1, 0))
	}
}

// Fail closes the connection. If requests are outstanding, they end with the cause, and the node is down.
func (c *Conn) Fail(cause error) {
	c.mu.Lock()
	if c.closed {
		c.mu.Unlock()
		return
	}
	c.closed = true
	isLoss := c.outstanding > 0
	c.stopSending(cause)
	close(c.wake)
	c.watchdog.stop()
	c.mu.Unlock()
	c.socket.Close()

	c.cluster.mu.Lock()
	delete(c.cluster.conns, c)
	c.cluster.mu.Unlock()
	if isLoss {
		c.cluster.markFailed(c.Node, cause)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for s := range c.usedSlots() {
		c.release(s, Result{Err: cause, Sent: true})
	}
}
