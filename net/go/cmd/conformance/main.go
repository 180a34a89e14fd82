// Command conformance is the test program of docs/reference/conformance.md for the Go driver.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"annulus.invalid/annulus"
)

const lineSizeMax = 64<<20 + 1

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run() error {
	address := os.Getenv("ANNULUS_ADDRESS")
	config := annulus.Config{CAFile: os.Getenv("ANNULUS_TLS_CA"), RepeatWrites: os.Getenv("ANNULUS_REPEAT_WRITES") == "1"}
	if text := os.Getenv("ANNULUS_TIMEOUT_MS"); text != "" {
		var err error
		if config.Timeout, err = time.ParseDuration(text + "ms"); err != nil {
			return err
		}
	}
	client, err := annulus.Connect(context.Background(), address, &config)
	if err != nil {
		return err
	}
	defer client.Close()

	s := &session{client: client}
	var running sync.WaitGroup
	defer running.Wait()
	lines := bufio.NewScanner(os.Stdin)
	lines.Buffer(nil, lineSizeMax)
	for lines.Scan() {
		words := strings.Split(lines.Text(), " ")
		if !strings.HasPrefix(words[0], "@") {
			os.Stdout.WriteString(s.execute(words) + "\n")
			continue
		}
		running.Go(func() {
			// A file writes each string as a whole, under its own lock.
			os.Stdout.WriteString(words[0] + " " + s.execute(words[1:]) + "\n")
		})
	}
	return lines.Err()
}

type session struct {
	client     *annulus.Client
	namespaces sync.Map
	locks      sync.Map // By namespace and key.
}

func (s *session) execute(words []string) string {
	c, err := parse(words)
	var result []string
	if err == nil {
		result, err = s.perform(c)
	}
	if err != nil {
		return errorWord(err)
	}
	return strings.Join(result, " ")
}

func (s *session) namespace(name string) (*annulus.Namespace, error) {
	if ns, ok := s.namespaces.Load(name); ok {
		return ns.(*annulus.Namespace), nil
	}
	ns, err := s.client.Namespace(context.Background(), name)
	if err == nil {
		s.namespaces.Store(name, ns)
	}
	return ns, err
}

func errorWord(err error) string {
	fmt.Fprintln(os.Stderr, err)
	var number *strconv.NumError
	switch {
	case errors.Is(err, errUnsupported) || errors.As(err, &number):
		return "unsupported"
	case errors.Is(err, annulus.ErrMayBeApplied):
		return "perhaps"
	case errors.Is(err, annulus.ErrNotStarted):
		return "not-started"
	case errors.Is(err, annulus.ErrConditionFalse):
		return "condition-false"
	}
	return "refused"
}
