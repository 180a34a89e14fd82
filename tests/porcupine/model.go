// The operations on a linearizable key, and their sequential specification.

package main

import (
	"math"
	"slices"

	"github.com/anishathalye/porcupine"
)

// An operation is one line that driver_faults has written. An empty value means that the key is absent.
type operation struct {
	Key       string
	Verb      string // "get", "put" or "append". A delete puts the empty value.
	Argument  string
	Condition string // Empty, "absent", or a version that an earlier reply has shown.
	Outcome   string // "ok", "condition-false" or "unknown".
	Value     string // What a get or an append has returned.
	Version   string // Empty if the reply has none.
	Sent      int64
	Replied   int64
}

func (op operation) isValid() bool {
	return slices.Contains([]string{"get", "put", "append"}, op.Verb) &&
		slices.Contains([]string{"ok", "condition-false", "unknown"}, op.Outcome) &&
		(op.Outcome == "unknown" || op.Sent <= op.Replied)
}

// timed lets an operation with an unknown outcome take effect at any later time. After all others, it has no effect.
func (op operation) timed() porcupine.Operation {
	if op.Outcome == "unknown" {
		op.Replied = math.MaxInt64
	}
	return porcupine.Operation{Input: op, Call: op.Sent, Return: op.Replied}
}

// The version of a register is empty until a reply shows it. No condition can name it before that.
type register struct{ value, version string }

var model = porcupine.Model{
	Init: func() any { return register{} },
	Step: func(state, input, _ any) (bool, any) { return state.(register).step(input.(operation)) },
}

// step returns whether the operation can have its result now, and the register after it.
func (r register) step(op operation) (bool, register) {
	switch {
	case op.Verb == "get":
		if r.version == "" {
			r.version = op.Version
		}
		return op.Value == r.value && (op.Version == "" || op.Version == r.version), r
	case op.Verb == "append":
		next := register{value: r.value + op.Argument}
		return op.Outcome == "unknown" || op.Value == next.value, next
	case r.satisfies(op.Condition):
		return op.Outcome != "condition-false", register{op.Argument, op.Version}
	default:
		return op.Outcome != "ok", r
	}
}

func (r register) satisfies(condition string) bool {
	if r.value == "" {
		return condition == "" || condition == "absent"
	}
	return condition == "" || condition == r.version
}
