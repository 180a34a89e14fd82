// Porcupine gives a second opinion on the linearizable keys of driver_faults. It reads the file of `--history` from
// standard input, and shares no code with the project's own checkers.
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

const (
	searchTimeout = 10 * time.Second

	// A wrong history needs the longest search, so undecided keys can hide violations.
	undecidedPercentMax = 2
)

func main() {
	if err := run(os.Stdin, os.Stdout, searchTimeout); err != nil {
		fmt.Println("FAILED:", err)
		os.Exit(1)
	}
}

func run(input io.Reader, output io.Writer, timeout time.Duration) error {
	keys, err := read(input)
	if err != nil {
		return fmt.Errorf("cannot read the history: %w", err)
	}
	undecided := 0
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		switch check(keys[key], timeout) {
		case porcupine.Illegal:
			for _, op := range keys[key] {
				fmt.Fprintf(output, "%+v\n", op)
			}
			return fmt.Errorf("%s is not linearizable", key)
		case porcupine.Unknown:
			if undecided++; undecided*100 > len(keys)*undecidedPercentMax {
				return fmt.Errorf("at least %d of %d keys are undecided", undecided, len(keys))
			}
		}
	}
	fmt.Fprintf(output, "Porcupine: %d keys are linearizable, and %d are undecided\n", len(keys)-undecided, undecided)
	return nil
}

func read(input io.Reader) (map[string][]operation, error) {
	keys, decoder := map[string][]operation{}, json.NewDecoder(input)
	decoder.DisallowUnknownFields()
	for {
		var op operation
		switch err := decoder.Decode(&op); {
		case err == io.EOF && len(keys) == 0:
			return nil, errors.New("it is empty")
		case err == io.EOF:
			return keys, nil
		case err != nil:
			return nil, err
		case !op.isValid():
			return nil, fmt.Errorf("invalid operation %+v", op)
		}
		keys[op.Key] = append(keys[op.Key], op)
	}
}

// check first assumes that the unanswered writes whose values no reply shows were not applied, because each doubles the
// search. An order without them is also valid with them at its end.
func check(history []operation, timeout time.Duration) porcupine.CheckResult {
	var likely, all []porcupine.Operation
	for _, op := range history {
		showsIt := func(other operation) bool {
			return slices.Contains(strings.SplitAfter(other.Value, "."), op.Argument)
		}
		if all = append(all, op.timed()); op.Outcome != "unknown" || slices.ContainsFunc(history, showsIt) {
			likely = append(likely, op.timed())
		}
	}
	if porcupine.CheckOperationsTimeout(model, likely, timeout) == porcupine.Ok {
		return porcupine.Ok
	}
	return porcupine.CheckOperationsTimeout(model, all, timeout)
}
