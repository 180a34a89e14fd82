// Policies that make the driver fail over as early as the drivers of Annulus, so that "failover" compares the servers.

package main

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	gocql "github.com/apache/cassandra-gocql-driver/v2"
)

const (
	delayMin  = 2 * time.Millisecond
	avoidance = 2 * time.Second
)

// A speculation learns the usual latency of one kind of request, and sends a late request to a second node.
type speculation struct {
	routing         *avoidingPolicy
	mutex           sync.Mutex
	mean, deviation time.Duration
}

func (s *speculation) Attempts() int { return 1 }

func (s *speculation) Delay() time.Duration {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return max(delayMin, 2*s.mean+4*s.deviation)
}

// ObserveQuery receives each attempt. The driver cancels an attempt when the other one completes.
func (s *speculation) ObserveQuery(_ context.Context, attempt gocql.ObservedQuery) {
	latency, delay := attempt.End.Sub(attempt.Start), s.Delay()
	if attempt.Err != nil {
		if latency > delay || !errors.Is(attempt.Err, context.Canceled) {
			s.routing.avoid(attempt.Host)
		}
		return
	}
	latency = min(latency, 2*delay)
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.deviation += ((latency - s.mean).Abs() - s.deviation) / 32
	s.mean += (latency - s.mean) / 32
}

// An avoidingPolicy tries the node that most recently failed or was overtaken after all others. This also protects
// the transactions, which cannot be resent.
type avoidingPolicy struct {
	gocql.HostSelectionPolicy
	mutex  sync.Mutex
	hostID string
	until  time.Time
}

func (p *avoidingPolicy) avoid(host *gocql.HostInfo) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	p.hostID, p.until = host.HostID(), time.Now().Add(avoidance)
}

func (p *avoidingPolicy) isAvoided(host gocql.SelectedHost) bool {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	return host.Info().HostID() == p.hostID && time.Now().Before(p.until)
}

func (p *avoidingPolicy) Pick(statement gocql.ExecutableStatement) gocql.NextHost {
	var hosts []gocql.SelectedHost
	next := p.HostSelectionPolicy.Pick(statement)
	for host := next(); host != nil; host = next() {
		hosts = append(hosts, host)
	}
	if i := slices.IndexFunc(hosts, p.isAvoided); i >= 0 {
		hosts = slices.Concat(hosts[:i], hosts[i+1:], hosts[i:i+1])
	}
	return func() (host gocql.SelectedHost) {
		if len(hosts) > 0 {
			host, hosts = hosts[0], hosts[1:]
		}
		return host
	}
}
