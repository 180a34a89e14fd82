// The modes of namespaces, and the checks that keep applications from relying on inexact conditions.

package annulus

import (
	"fmt"

	"annulus.invalid/annulus/internal/wire"
)

// A Mode states how a namespace resolves concurrent writes.
type Mode string

// The modes. Only a linearizable namespace has exact conditions, counters, watches and locks.
const (
	LWW          Mode = "lww"
	Siblings     Mode = "siblings"
	Linearizable Mode = "linearizable"
)

// Mode returns the namespace's mode.
func (ns *Namespace) Mode() Mode { return modeOf(ns.info.Load()) }

func modeOf(info *wire.Namespace) Mode {
	if modes := [...]Mode{LWW, Siblings, Linearizable}; int(info.Mode) < len(modes) {
		return modes[info.Mode]
	}
	return Mode(fmt.Sprint("mode ", info.Mode))
}

// checkMode ends a request that requires a linearizable namespace and has another, and then returns false.
func (c *call) checkMode(r *request) bool {
	if r.exactCall == "" || r.info.Mode == wire.Linearizable {
		return true
	}
	if c.findSuccessor(r, nil) {
		r.info = r.ns.info.Load()
		return c.checkMode(r)
	}
	r.cause, r.failure = nil, &wire.Failure{Status: wire.BadRequest, Message: fmt.Sprintf(
		"%s requires a linearizable namespace, but `%s` is %s; create one with `annulus ns create NAME --mode linearizable`",
		r.exactCall, r.info.Name, modeOf(r.info))}
	r.fail()
	return false
}

// warnOfCondition logs once per client and name.
func (ns *Namespace) warnOfCondition() {
	if ns.hasWarned.Load() {
		return
	}
	ns.hasWarned.Store(true)
	if _, isKnown := ns.client.warned.LoadOrStore(ns.Name(), nil); !isKnown {
		ns.client.cluster.Logger().Warn(fmt.Sprintf("annulus: conditions in namespace `%s` are not exact in a cluster, because its mode is %s; "+
			"use a linearizable namespace", ns.Name(), ns.Mode()))
	}
}
