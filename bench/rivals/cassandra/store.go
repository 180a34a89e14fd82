// The driver's configuration, and the CQL of each request. The driver prepares all statements.

package main

import (
	"context"
	"crypto/tls"
	"errors"
	"time"

	gocql "github.com/apache/cassandra-gocql-driver/v2"
)

const keyspace = "bench"

// A mode is a table, and the consistency with which requests use it.
type mode struct {
	read, write           string
	readLevel, writeLevel gocql.Consistency
}

var (
	lww = &mode{
		read: "SELECT value FROM lww WHERE id = ?", readLevel: gocql.Quorum,
		write: "UPDATE lww SET value = ? WHERE id = ?", writeLevel: gocql.Quorum,
	}
	// Only a conditional write is linearizable. This condition always holds, even for a new key. Paxos syncs the
	// write on a quorum; ANY applies only to the commit phase that follows.
	linearizable = &mode{
		read: "SELECT value FROM linearizable WHERE id = ?", readLevel: gocql.Serial,
		write: "UPDATE linearizable SET value = ? WHERE id = ? IF unused = NULL", writeLevel: gocql.Any,
	}
	loading = &mode{
		read: linearizable.read, readLevel: gocql.All,
		write: "UPDATE linearizable SET value = ? WHERE id = ?", writeLevel: gocql.All,
	}
)

type kind struct {
	mode    *mode
	isWrite bool
}

// The kinds of requests, by their names in "annulus-bench failover".
var kinds = map[string]kind{
	"lww-get":          {lww, false},
	"lww-put":          {lww, true},
	"linearizable-get": {linearizable, false},
	"linearizable-put": {linearizable, true},
}

type request struct {
	kind
	key, value []byte
}

// An executor returns the value of a read, or gocql.ErrNotFound.
type executor func(request) ([]byte, error)

func driverConfig(o options) *gocql.ClusterConfig {
	config := gocql.NewCluster(o.hosts()...)
	config.Port = o.port
	config.Keyspace = keyspace
	config.ProtoVersion = 4
	config.Timeout = max(config.Timeout, o.timeout)
	config.SerialConsistency = gocql.Serial
	config.ReconnectInterval = time.Second
	config.RetryPolicy = &gocql.SimpleRetryPolicy{NumRetries: o.nodes - 1}
	// Transactions on a key contend less if they share a coordinator.
	config.PoolConfig.HostSelectionPolicy = gocql.TokenAwareHostPolicy(
		gocql.RoundRobinHostPolicy(), gocql.DoNotShuffleReplicas())
	if o.tls != "off" {
		config.SslOpts = &gocql.SslOptions{
			Config: &tls.Config{ServerName: "127.0.0.1"}, CaPath: o.certificate, EnableHostVerification: true,
		}
	}
	return config
}

type store struct {
	session *gocql.Session
	timeout time.Duration
	// Empty without speculative execution.
	speculations map[kind]*speculation
}

func openStore(o options) (store, error) {
	session, err := driverConfig(o).CreateSession()
	return store{session: session, timeout: o.timeout}, err
}

func (s store) query(r request) *gocql.Query {
	if !r.isWrite {
		return s.session.Query(r.mode.read, r.key).Consistency(r.mode.readLevel).Idempotent(true)
	}
	query := s.session.Query(r.mode.write, r.value, r.key).Consistency(r.mode.writeLevel)
	if r.mode == linearizable {
		// A resent transaction could be applied twice.
		return query
	}
	return query.WithTimestamp(time.Now().UnixMicro()).Idempotent(true)
}

func (s store) execute(r request) (value []byte, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), s.timeout)
	defer cancel()
	query := s.query(r)
	if policy := s.speculations[r.kind]; policy != nil {
		query.SetSpeculativeExecutionPolicy(policy).Observer(policy)
	}
	switch {
	case !r.isWrite:
		err = query.ScanContext(ctx, &value)
	case r.mode == linearizable:
		var applied bool
		if applied, err = query.ScanCASContext(ctx); err == nil && !applied {
			err = errors.New("the conditional write was not applied")
		}
	default:
		err = query.ExecContext(ctx)
	}
	return value, err
}
