// Translates GET and SET into CQL, so that "compare" sends Cassandra the same load as the other systems.
//
// The commands of a pipeline run concurrently, and their replies keep their order. No client of "compare" resends a
// late request: on a saturated cluster, that would only add load.

package main

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"strconv"
	"strings"

	gocql "github.com/apache/cassandra-gocql-driver/v2"
)

const (
	pipelineDepthMax = 1024
	argumentSizeMax  = 16 << 20
)

func runGateway(o options) error {
	s, err := openStore(o)
	if err != nil {
		return err
	}
	failed := make(chan error)
	for m, port := range map[*mode]int{lww: o.lwwPort, linearizable: o.linearizablePort, loading: o.loadingPort} {
		go func() { failed <- listen(port, m, s.execute) }()
	}
	return <-failed
}

func listen(port int, m *mode, execute executor) error {
	listener, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port))
	if err != nil {
		return err
	}
	for {
		connection, err := listener.Accept()
		if err != nil {
			return err
		}
		go func() {
			defer connection.Close()
			serveCommands(connection, connection, m, execute)
		}()
	}
}

// serveCommands returns when the input has ended or is invalid, and all earlier commands have their replies.
func serveCommands(input io.Reader, output io.Writer, m *mode, execute executor) {
	replies := make(chan chan []byte, pipelineDepthMax)
	go func() {
		defer close(replies)
		reader := bufio.NewReader(input)
		for {
			words, err := readCommand(reader)
			if err != nil {
				return
			}
			reply := make(chan []byte, 1)
			replies <- reply
			go func() { reply <- respond(words, m, execute) }()
		}
	}()
	for reply := range replies {
		// A broken connection also ends the reader.
		_, _ = output.Write(<-reply)
	}
}

func readLength(reader *bufio.Reader, prefix byte, limit int) (int, error) {
	line, err := reader.ReadSlice('\n')
	if err != nil {
		return 0, err
	}
	length, err := strconv.Atoi(strings.TrimSpace(string(line[1:])))
	if err != nil || line[0] != prefix || length < 0 || length > limit {
		return 0, fmt.Errorf("invalid length %q", line)
	}
	return length, nil
}

func readCommand(reader *bufio.Reader) ([][]byte, error) {
	count, err := readLength(reader, '*', 3)
	if err != nil {
		return nil, err
	}
	words := make([][]byte, count)
	for i := range words {
		size, err := readLength(reader, '$', argumentSizeMax)
		if err != nil {
			return nil, err
		}
		line := make([]byte, size+len("\r\n"))
		if _, err := io.ReadFull(reader, line); err != nil {
			return nil, err
		}
		words[i] = line[:size]
	}
	return words, nil
}

func respond(words [][]byte, m *mode, execute executor) []byte {
	var r request
	switch {
	case len(words) == 1 && string(words[0]) == "PING":
		return []byte("+PONG\r\n")
	case len(words) == 2 && string(words[0]) == "GET":
		r = request{kind{m, false}, words[1], nil}
	case len(words) == 3 && string(words[0]) == "SET":
		r = request{kind{m, true}, words[1], words[2]}
	default:
		return []byte("-ERR unsupported command\r\n")
	}
	switch value, err := execute(r); {
	case errors.Is(err, gocql.ErrNotFound):
		return []byte("$-1\r\n")
	case err != nil:
		return fmt.Appendf(nil, "-ERR %s\r\n", oneLine(err))
	case r.isWrite:
		return []byte("+OK\r\n")
	default:
		return fmt.Appendf(nil, "$%d\r\n%s\r\n", len(value), value)
	}
}

func oneLine(err error) string {
	return strings.Join(strings.Fields(err.Error()), " ")
}
