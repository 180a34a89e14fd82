// The client of "failover". Its replies are unordered, so that a late request delays no other.
//
// It prints "ready", and then answers each line "ID KIND KEY VALUE" with "ID ok" or "ID MESSAGE". The key and the
// value are hexadecimal, and a read ignores the value.

package main

import (
	"bufio"
	"fmt"
	"io"
	"log"
	"os"
	"sync"
)

func runClient(o options) error {
	config := driverConfig(o)
	routing := &avoidingPolicy{HostSelectionPolicy: config.PoolConfig.HostSelectionPolicy}
	config.PoolConfig.HostSelectionPolicy = routing
	// At a low rate, waiting for further requests only adds latency.
	config.WriteCoalesceWaitTime = 0
	session, err := config.CreateSession()
	if err != nil {
		return err
	}
	defer session.Close()
	s := store{session, o.timeout, map[kind]*speculation{}}
	for _, k := range kinds {
		s.speculations[k] = &speculation{routing: routing}
	}
	fmt.Println("ready")
	return serveLines(os.Stdin, os.Stdout, s.execute)
}

// The caller's rate and the timeout bound the requests in flight.
func serveLines(input io.Reader, output io.Writer, execute executor) error {
	var calls sync.WaitGroup
	defer calls.Wait()
	lines, replies := bufio.NewScanner(input), log.New(output, "", 0)
	for lines.Scan() {
		var id, name string
		var r request
		_, err := fmt.Sscanf(lines.Text(), "%s %s %x %x", &id, &name, &r.key, &r.value)
		if r.kind = kinds[name]; err != nil || r.mode == nil {
			return fmt.Errorf("invalid request %q", lines.Text())
		}
		calls.Go(func() {
			if _, err := execute(r); err != nil {
				replies.Println(id, oneLine(err))
			} else {
				replies.Println(id, "ok")
			}
		})
	}
	return lines.Err()
}
