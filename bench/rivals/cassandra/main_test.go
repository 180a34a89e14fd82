package main

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	gocql "github.com/apache/cassandra-gocql-driver/v2"
)

func TestPipelineRunsConcurrentlyAndRepliesInOrder(t *testing.T) {
	written := make(chan []byte)
	execute := func(r request) ([]byte, error) {
		switch string(r.key) {
		case "a":
			return <-written, nil
		case "b":
			return nil, gocql.ErrNotFound
		case "c":
			return nil, errors.New("two\nlines")
		}
		written <- r.value
		return nil, nil
	}
	input := "*2 $3 GET $1 a *2 $3 GET $1 b *2 $3 GET $1 c *3 $3 SET $1 d $4 x y "
	var output strings.Builder
	serveCommands(strings.NewReader(strings.ReplaceAll(input, " ", "\r\n")), &output, lww, execute)
	if want := "$4\r\nx\r\ny\r\n$-1\r\n-ERR two lines\r\n+OK\r\n"; output.String() != want {
		t.Errorf("got %q, want %q", output.String(), want)
	}
}

func TestInvalidCommandEndsTheConnection(t *testing.T) {
	for _, input := range []string{"\n", "*-1\r\n", "*4\r\n", "*1\r\n$99999999999\r\n", "*1\r\n$4\r\nPI"} {
		var output strings.Builder
		serveCommands(strings.NewReader(input), &output, lww, nil)
		if output.Len() > 0 {
			t.Errorf("%q got the reply %q", input, output.String())
		}
	}
}

func TestClientReportsAMissingKeyAndRejectsAnUnknownKind(t *testing.T) {
	var output strings.Builder
	execute := func(request) ([]byte, error) { return nil, gocql.ErrNotFound }
	err := serveLines(strings.NewReader("7 lww-get 00 00\n8 scan 00 00\n"), &output, execute)
	if err == nil || output.String() != "7 not found\n" {
		t.Errorf("got %q and %v", output.String(), err)
	}
}

func TestOvertakenNodeIsTriedLast(t *testing.T) {
	routing := &avoidingPolicy{HostSelectionPolicy: gocql.RoundRobinHostPolicy()}
	var last *gocql.HostInfo
	for _, address := range (options{nodes: 3}).hosts() {
		host, err := gocql.NewTestHostInfoFromRow(object{"rpc_address": address, "host_id": gocql.TimeUUID()})
		if err != nil {
			t.Fatal(err)
		}
		routing.AddHost(host)
		last = host
	}
	policy := &speculation{routing: routing}
	positionsAfter := func(latency time.Duration) (positions []int) {
		attempt := gocql.ObservedQuery{Host: last, Err: context.Canceled, End: time.Time{}.Add(latency)}
		policy.ObserveQuery(t.Context(), attempt)
		for range 3 {
			next := routing.Pick(nil)
			plan := []*gocql.HostInfo{next().Info(), next().Info(), next().Info()}
			positions = append(positions, slices.Index(plan, last))
		}
		return positions
	}
	if positions := positionsAfter(delayMin / 2); slices.Min(positions) != 0 {
		t.Errorf("an attempt that was not late led to the positions %v", positions)
	}
	if positions := positionsAfter(2 * delayMin); slices.Min(positions) != 2 {
		t.Errorf("a late attempt led to the positions %v", positions)
	}
}
