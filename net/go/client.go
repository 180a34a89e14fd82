// Package annulus is the Go driver for the Annulus key-value store.
//
//	client, err := annulus.Connect(ctx, "db1,db2,db3", nil)
//	...
//	defer client.Close()
//	users, err := client.Namespace(ctx, "users")
//	...
//	_, err = users.Put(ctx, "user:1", []byte("Ada"), annulus.TTL(time.Hour))
//	name, err := users.Get(ctx, "user:1")
//
// Create one [Client] per process and share it. The client sends each request to a replica of its key, pipelines
// concurrent calls, fails over, and retries whatever is safe to retry. An [Error] states whether a write may have been
// applied.
//
// A call ends with its context or after its timeout, whichever comes first. Keys, groups and items are strings of
// arbitrary bytes. The driver keeps no slice that it is given, and the caller owns every slice that it returns.
package annulus

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"annulus.invalid/annulus/internal/cluster"
	"annulus.invalid/annulus/internal/login"
	"annulus.invalid/annulus/internal/wire"
)

// Config contains the settings of a [Client]. The zero value selects the defaults.
type Config struct {
	// Timeout limits each call, or each page of a scan or range, including all retries. The default is 1 s. The option
	// [Timeout] overrides it for one call.
	Timeout time.Duration

	// ConnectTimeout limits each attempt to connect to a node. The default is 1 s.
	ConnectTimeout time.Duration

	// DataCentre is where requests go, unless all of its nodes are down. The default is the data centre of the first
	// node that responds. [Connect] refuses a name that no node has.
	DataCentre string

	// CAFile is the path of a PEM file. The client uses TLS, and trusts only the certificate authorities in that file.
	// It reads the file again for each new connection, and keeps the last usable content.
	CAFile string

	// TLS turns on TLS with these settings, such as a client certificate. The client trusts the first of these that is
	// set: CAFile, RootCAs, the login's fingerprint, the system's certificate authorities.
	TLS *tls.Config

	// DialContext opens the connections. The default is that of a [net.Dialer].
	DialContext func(ctx context.Context, network, address string) (net.Conn, error)

	// RepeatWrites lets the client send an unconditional put or delete in an lww namespace to another replica if the
	// first is slow or fails. The write can then take effect twice during its call, around another client's write.
	RepeatWrites bool

	// OmitAsOf leaves [Entry.AsOf] zero, so that reads of an unchanged key are also equal under [reflect.DeepEqual], or
	// as JSON.
	OmitAsOf bool

	// Logger receives warnings, lost and restored nodes, and at level Debug every request, without its key or value. The
	// default is [slog.Default].
	Logger *slog.Logger
}

// A Client is a pool of connections to one cluster. It is safe for concurrent use.
type Client struct {
	cluster      *cluster.Cluster
	timeout      time.Duration
	repeatWrites bool
	omitsAsOf    bool

	retries, hedges budget
	latencies       latencies
	batchLatency    atomic.Pointer[latency] // Of the latest batch.
	floor           floor
	writers         writers
	counters        *counters // Shared with the client of the locks.
	locks           *lockPool // Nil in the client of the locks.
	turns           turns
	warned          sync.Map // The names of the namespaces whose inexact conditions are logged.
	rounds          sync.Pool
}

// Connect returns once one node has responded. The address is a comma-separated list such as "db1,db2:7301", or a login
// from `annulus user add`, which begins with "annulus://". The config may be nil. The context applies only to Connect.
func Connect(ctx context.Context, address string, config *Config) (*Client, error) {
	config = cmp.Or(config, &Config{})
	parsed, err := login.Parse(address)
	if err != nil {
		return nil, newError(ErrRefused, nil, err)
	}
	settings, err := config.forCluster()
	if err != nil {
		return nil, newError(ErrRefused, nil, err)
	}
	timeout := cmp.Or(config.Timeout, time.Second)
	nodes, err := cluster.Connect(ctx, parsed, settings, timeout)
	if err != nil {
		return nil, connectError(err)
	}
	client := newClient(nodes, timeout, new(counters))
	client.repeatWrites, client.omitsAsOf, client.locks = config.RepeatWrites, config.OmitAsOf, newLockPool(client)
	return client, nil
}

func newClient(nodes *cluster.Cluster, timeout time.Duration, counters *counters) *Client {
	client := &Client{cluster: nodes, timeout: timeout, counters: counters}
	client.hedges.spent.Store((budgetBurst - 1) * answersPerHedge)
	return client
}

func connectError(err error) error {
	if cluster.IsRefusal(err) {
		return newError(ErrRefused, nil, err)
	}
	return newError(ErrNotStarted, nil, err)
}

func (c *Config) forCluster() (cluster.Config, error) {
	settings := cluster.Config{
		Dial:           c.DialContext,
		TLS:            c.TLS.Clone(),
		ConnectTimeout: cmp.Or(c.ConnectTimeout, time.Second),
		DataCentre:     c.DataCentre,
		Logger:         c.Logger,
	}
	if c.Timeout < 0 || c.ConnectTimeout < 0 {
		return settings, errors.New("invalid configuration: a timeout is negative")
	}
	if settings.Dial == nil {
		settings.Dial = new(net.Dialer).DialContext
	}
	if c.CAFile != "" {
		var err error
		if settings.CAFile, err = login.OpenCAFile(c.CAFile); err != nil {
			return settings, err
		}
		settings.TLS = cmp.Or(settings.TLS, &tls.Config{})
	}
	return settings, nil
}

// Close closes all connections, and returns when the client's goroutines have ended. Running and later calls fail with
// [ErrClosed]. Close always returns nil, and may be called again.
//
// Close first marks the client's locks as lost, and then tries to release them for up to [Config.Timeout].
func (c *Client) Close() error {
	c.locks.loseAll()
	c.cluster.Close()
	c.locks.close()
	return nil
}

// SetLogin replaces the client's login after a rotation of its secret, once a node has accepted the new login.
// Running calls are not interrupted, and later calls use new connections.
//
// After an error, the old login stays in use. The error is [ErrRefused] if the nodes still reject the new login after
// 1 s, and [ErrNotStarted] if no node responds: then call SetLogin again later.
func (c *Client) SetLogin(ctx context.Context, text string) error {
	parsed, err := login.Parse(text)
	if err != nil {
		return newError(ErrRefused, nil, err)
	}
	if parsed.Credential == nil {
		return refusal(wire.BadRequest, "invalid login: expected annulus://NAME:SECRET@ADDRESS")
	}
	if err := c.cluster.SetLogin(ctx, parsed, c.timeout); err != nil {
		return connectError(fmt.Errorf("the old login stays in use: %w", err))
	}
	return nil
}

// Admin runs a command of the admin protocol, such as "ns.list". The arguments and the reply are JSON documents, and nil
// stands for no arguments. Admin accepts the option [Timeout].
func (c *Client) Admin(ctx context.Context, command string, arguments []byte, opts ...Option) ([]byte, error) {
	o, err := applyOptions(forAdmin, opts)
	if err != nil {
		return nil, err
	}
	if len(arguments) == 0 {
		arguments = []byte("{}")
	}
	var reply []byte
	r := request{opcode: wire.OpAdmin, message: &message{
		encode: func(b []byte, conn *cluster.Conn, _ uint32) ([]byte, error) {
			return wire.AppendAdmin(b, command, arguments), cmp.Or(
				checkLimit("name of the command", len(command), 64),
				checkLimit("command", 2+len(command)+len(arguments), conn.Server.MessageSizeMax))
		},
		decode: func(body []byte, _ *cluster.Conn) error {
			reply = body
			return nil
		},
	}}
	call := c.newCall(ctx, o.timeout)
	err = call.run(&r)
	return reply, err
}
