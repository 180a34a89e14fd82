// Correct histories pass, and wrong or undecided ones fail.

package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"time"
)

// verdict runs the operations one after another.
func verdict(timeout time.Duration, history []operation) error {
	var file bytes.Buffer
	for i, op := range history {
		op.Sent, op.Replied = int64(2*i), int64(2*i+1)
		if err := json.NewEncoder(&file).Encode(op); err != nil {
			return err
		}
	}
	return run(&file, io.Discard, timeout)
}

func get(value, version string) operation {
	return operation{Verb: "get", Outcome: "ok", Value: value, Version: version}
}

func put(value, condition, outcome string) operation {
	return operation{Verb: "put", Argument: value, Condition: condition, Outcome: outcome}
}

func add(element, outcome, list string) operation {
	return operation{Verb: "append", Argument: element, Outcome: outcome, Value: list}
}

func TestWrongResultsAreRejected(t *testing.T) {
	var history []operation
	// Each row is a correct operation, followed by wrong ones in its place.
	for i, row := range [][]operation{
		{put("1", "absent", "ok"), put("1", "absent", "condition-false")},
		{get("1", "v1"), get("", ""), get("9", "")},
		{put("2", "v1", "unknown")},
		{get("1", ""), get("1", "v9")},
		{get("2", "v2")},
		{get("2", ""), get("1", "v1")},
		{put("3", "v1", "condition-false"), put("3", "v1", "ok"), put("3", "v2", "condition-false")},
		{put("4", "", "unknown")},
		{put("5", "v2", "condition-false"), put("5", "absent", "ok")},
		{put("", "", "ok")},
		{get("", ""), get("4", "")},
		{add("6.", "unknown", "")},
		{add("7.", "ok", "6.7."), add("7.", "ok", "6.6.7.")},
		{get("6.7.", ""), get("7.", ""), get("7.6.", "")},
	} {
		for _, wrong := range row[1:] {
			err := verdict(time.Minute, append(slices.Clone(history), wrong))
			if !strings.Contains(fmt.Sprint(err), "is not linearizable") {
				t.Errorf("row %d, %+v: %v", i, wrong, err)
			}
		}
		history = append(history, row[0])
		if err := verdict(time.Minute, history); err != nil {
			t.Fatalf("row %d: %v", i, err)
		}
	}
}

func TestUndecidedSearchFails(t *testing.T) {
	var history []operation
	for i := range 60 {
		history = append(history, put(fmt.Sprint(i), "", "unknown"))
	}
	err := verdict(10*time.Millisecond, append(history, get("never written", "")))
	if !strings.Contains(fmt.Sprint(err), "undecided") {
		t.Error(err)
	}
}

func TestInvalidFileFails(t *testing.T) {
	for _, text := range []string{"", "{", `{"verb":"get"}`, `{"verb":"get","outcome":"ok","values":"1"}`} {
		if run(strings.NewReader(text), io.Discard, time.Minute) == nil {
			t.Errorf("%q has passed", text)
		}
	}
}
