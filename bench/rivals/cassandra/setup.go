// The commands that prepare a cluster for a measurement.

package main

import (
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"net"
	"sync"
	"time"

	gocql "github.com/apache/cassandra-gocql-driver/v2"
)

const (
	exerciseTime          = 5 * time.Second
	exerciseCallers       = 16
	exerciseKeysPerCaller = 100
	fillBatchKeys         = 10
)

// connectToAll opens a session that costs the nodes little, because checks also run during measurements.
func connectToAll(o options) (*gocql.Session, error) {
	for _, host := range o.hosts() {
		probe, err := net.DialTimeout("tcp", net.JoinHostPort(host, fmt.Sprint(o.port)), o.timeout)
		if err != nil {
			return nil, err
		}
		probe.Close()
	}
	config := driverConfig(o)
	config.Keyspace = ""
	config.NumConns = 1
	config.Metadata.CacheMode = gocql.Disabled
	config.PoolConfig.HostSelectionPolicy = gocql.RoundRobinHostPolicy()
	session, err := config.CreateSession()
	if err != nil {
		return nil, err
	}
	if count := len(session.GetHosts()); count != o.nodes {
		session.Close()
		return nil, fmt.Errorf("%d of %d nodes have joined", count, o.nodes)
	}
	return session, nil
}

func createTables(o options) error {
	session, err := connectToAll(o)
	if err != nil {
		return err
	}
	defer session.Close()
	// A slow replica raises the percentile, so it needs a limit. On saturated nodes, a limit would only add load.
	threshold := "MIN(99p,10ms)"
	if o.isSaturated {
		threshold = "99p"
	}
	statements := []string{fmt.Sprintf(`CREATE KEYSPACE IF NOT EXISTS %s
		WITH replication = {'class': 'NetworkTopologyStrategy', 'replication_factor': %d}`, keyspace, o.nodes)}
	for _, table := range []string{"lww", "linearizable"} {
		statements = append(statements, fmt.Sprintf(`CREATE TABLE IF NOT EXISTS %s.%s
			(id blob PRIMARY KEY, value blob, unused boolean)
			WITH compaction = {'class': 'UnifiedCompactionStrategy'}
			AND compression = {'class': 'LZ4Compressor', 'chunk_length_in_kb': 4}
			AND speculative_retry = '%s'`, keyspace, table, threshold))
	}
	for _, statement := range statements {
		if err := session.Query(statement).Exec(); err != nil {
			return err
		}
	}
	return nil
}

// fill stores keys that are big-endian 64-bit numbers from 0. It avoids Paxos, which overloads cold JVMs.
func fill(o options) error {
	session, err := driverConfig(o).CreateSession()
	if err != nil {
		return err
	}
	defer session.Close()
	for first := 0; first < o.keys; first += fillBatchKeys {
		batch := session.Batch(gocql.UnloggedBatch).Consistency(gocql.All)
		for number := first; number < min(first+fillBatchKeys, o.keys); number++ {
			key, value := binary.BigEndian.AppendUint64(nil, uint64(number)), make([]byte, o.valueSize)
			rand.Read(value)
			batch.Query(lww.write, value, key).Query(loading.write, value, key)
		}
		if err := batch.Exec(); err != nil {
			return err
		}
	}
	return nil
}

func checkNodes(o options) error {
	session, err := connectToAll(o)
	if err != nil {
		return err
	}
	defer session.Close()
	for _, host := range session.GetHosts() {
		query := session.Query("SELECT value FROM " + keyspace + ".linearizable WHERE id = 0x00")
		if err := query.Consistency(gocql.All).SetHostID(host.HostID()).Exec(); err != nil {
			return fmt.Errorf("node %s: %w", host.ConnectAddress(), err)
		}
	}
	return nil
}

// exercise is one step of the warm-up. It uses none of the keys that are measured.
func exercise(o options) error {
	s, err := openStore(o)
	if err != nil {
		return err
	}
	defer s.session.Close()
	end := time.Now().Add(exerciseTime)
	failures := make([]error, exerciseCallers)
	var callers sync.WaitGroup
	for caller := range exerciseCallers {
		callers.Go(func() {
			for failures[caller] == nil && time.Now().Before(end) {
				key := fmt.Appendf(nil, "warm-up-%03d-%04d", caller, mathrand.IntN(exerciseKeysPerCaller))
				failures[caller] = s.writeAndRead(key, o.valueSize)
			}
		})
	}
	callers.Wait()
	return errors.Join(failures...)
}

func (s store) writeAndRead(key []byte, valueSize int) error {
	value := make([]byte, valueSize)
	rand.Read(value)
	for _, m := range []*mode{lww, linearizable} {
		if _, err := s.execute(request{kind{m, true}, key, value}); err != nil {
			return err
		}
		found, err := s.execute(request{kind{m, false}, key, nil})
		if err != nil {
			return err
		}
		if string(found) != string(value) {
			return fmt.Errorf("a read of %s missed the preceding write", key)
		}
	}
	return nil
}
